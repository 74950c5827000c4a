//! The listener for Kafka's protocol.

use crate::{Certificates, Gateway, ListenError, check_admission, tcp::Stream};
use futures_util::FutureExt;
use highwater_broker::config::Listener;
use std::net::SocketAddr;

impl Gateway {
    /// Accepts Kafka clients until the node starts to shut down, and returns the bound address. `listener_index` is the
    /// listener's index among the node's Kafka listeners. Must be called within a tokio runtime.
    pub async fn listen_kafka(
        &self,
        listener: &Listener,
        listener_index: usize,
        certificates: &Certificates,
    ) -> Result<SocketAddr, ListenError> {
        let auth = check_admission(listener)?;

        let serve = move |gateway: Self, stream: Stream, slot, sasl| {
            gateway.serve_kafka(stream, slot, sasl, listener_index).boxed_local()
        };
        let address = self.listen_tcp(listener, certificates, "the Kafka listener", Box::new(serve)).await?;

        tracing::info!(listener = %address, auth, manage = listener.manage, "listening for Kafka clients");
        Ok(address)
    }
}
