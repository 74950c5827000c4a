//! The listener for RocketMQ's Remoting protocol.

use super::connection::Endpoints;
use crate::{Certificates, Gateway, ListenError, check_admission, tcp::Stream};
use futures_util::FutureExt;
use highwater_broker::config::Listener;
use std::net::SocketAddr;

impl Gateway {
    /// Accepts RocketMQ's classic clients until the node starts to shut down, and returns the bound address.
    /// `listener_index` is the listener's index among the node's Remoting listeners. Must be called within a tokio
    /// runtime.
    pub async fn listen_rocketmq(
        &self,
        listener: &Listener,
        listener_index: usize,
        certificates: &Certificates,
    ) -> Result<SocketAddr, ListenError> {
        let auth = check_admission(listener)?;

        let serve = move |gateway: Self, stream: Stream, slot, sasl| {
            async move {
                let Ok((local, peer)) = stream.addresses() else { return };
                let [local, peer] = [local, peer].map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
                gateway.serve_remoting(stream, slot, sasl, Endpoints { local, peer, listener_index }).await;
            }
            .boxed_local()
        };
        let address = self.listen_tcp(listener, certificates, "the RocketMQ listener", Box::new(serve)).await?;

        tracing::info!(listener = %address, auth, manage = listener.manage, "listening for RocketMQ Remoting clients");
        Ok(address)
    }
}
