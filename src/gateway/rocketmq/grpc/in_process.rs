//! In-memory gRPC connections for tests and simulations.

use super::call::METHODS;
use crate::{Gateway, tcp::Sasl};
use highwater_broker::security::auth::{Caller, Channel};
use tokio::io::DuplexStream;

/// Capacity of each direction of a connection, like a socket's buffer.
const BUFFER_BYTES: usize = 16 << 10;

impl Gateway {
    /// Opens an in-memory connection of RocketMQ's gRPC protocol.
    pub fn connect_rocketmq_grpc_as(&self, caller: Caller, requires_login: bool) -> DuplexStream {
        let (client, server) = tokio::io::duplex(BUFFER_BYTES);
        if let Ok(slot) = self.0.clients.admit(None) {
            let gateway = self.clone();
            self.spawn_on_arbiter(move || {
                let sasl = Sasl::new(gateway.0.broker.clone(), caller, Channel::Encrypted, requires_login);
                gateway.serve_rocketmq_grpc(Box::new(server), sasl, slot)
            });
        }
        client
    }
}

/// Returns the names of the calls that are served.
pub fn served_calls() -> impl Iterator<Item = &'static str> {
    METHODS.iter().map(|method| method.name).chain(["Telemetry"])
}
