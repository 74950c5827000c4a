//! The listener for AMQP 1.0.

use crate::{Certificates, Gateway, ListenError, check_admission, tcp::Stream};
use futures_util::FutureExt as _;
use highwater_broker::config::Listener;
use std::net::SocketAddr;

impl Gateway {
    /// Accepts clients of AMQP 1.0 until the node starts to shut down, and returns the bound address. Must be called
    /// within a tokio runtime.
    pub async fn listen_amqp(
        &self,
        listener: &Listener,
        certificates: &Certificates,
    ) -> Result<SocketAddr, ListenError> {
        let auth = check_admission(listener)?;

        let serve = |gateway: Self, stream: Stream, slot, sasl| gateway.serve_amqp(stream, slot, sasl).boxed_local();
        let address = self.listen_tcp(listener, certificates, "the AMQP listener", Box::new(serve)).await?;
        self.start_amqp_sweeper();

        tracing::info!(listener = %address, auth, manage = listener.manage, "listening for AMQP 1.0 clients");
        Ok(address)
    }
}
