//! Requests between the RocketMQ gateways of different nodes, for tools that ask one node about the clients of another.
//!
//! **Invariant:** the sending node has authorized its caller. The receiving node learns nothing about that caller.

use crate::{
    Broker,
    peer::ServiceHandler,
    runtime::{PeerClientError, Service},
};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, ready};
use highwater_protocol::types::NodeId;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

/// The gateway's handler, once the gateway exists.
pub(super) type Slot = Arc<OnceLock<ServiceHandler>>;

impl Broker {
    /// Sets the handler of the requests of [`Self::call_gateway`]. Only the first call has an effect.
    pub fn serve_gateway_requests(&self, handler: impl Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync + 'static) {
        let _ = self.gateway_handler.set(Arc::new(handler));
    }

    /// Sends a request to the gateway of any node, including this one. The response is empty if that node has no such
    /// gateway, or runs an older release.
    pub async fn call_gateway(
        &self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerClientError> {
        self.peer_client.send_request(node, Service::Gateway, request, timeout).await
    }

    /// Returns the other nodes that this node considers alive.
    pub fn live_peers(&self) -> Vec<NodeId> {
        self.peer_client.live_peers()
    }

    /// Returns the handler of [`Service::Gateway`].
    pub fn gateway_service(&self) -> ServiceHandler {
        let slot = self.gateway_handler.clone();
        Arc::new(move |request| slot.get().map_or_else(|| ready(Bytes::new()).boxed(), |handler| handler(request)))
    }
}
