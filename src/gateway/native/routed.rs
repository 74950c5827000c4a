//! Both ends of routing in the gateway: clients for the callers of any protocol, and the serving of their connections.

use crate::{
    Gateway,
    clients::ConnectionRegistry,
    routing::{Accepted, Acceptor, Router, RoutingDialer},
};
use highwater_broker::security::auth::Caller;
use highwater_client::Client;
use highwater_protocol::types::NodeId;
use std::sync::Arc;

impl Gateway {
    /// Returns a client of the whole cluster whose requests are authorized and metered as those of `caller`, at the
    /// nodes that serve them. A gateway creates one for each of its connections, and drops it with that connection.
    /// At each node that it uses, this one included, the client counts once against the caller's connection quota,
    /// unless [`Caller::gateway`] says that the gateway has counted it.
    ///
    /// # Panics
    /// If the gateway belongs to no node, or outside of a tokio runtime.
    pub fn client_for(&self, caller: Caller) -> Client {
        self.refreshable_client_for(caller).0
    }

    /// Like [`client_for`](Self::client_for), for a protocol whose clients can log in again. The gateway passes each new
    /// login to [`RoutingDialer::refresh`]; otherwise the client's connections end when the first one expires.
    ///
    /// # Panics
    /// As `client_for` does.
    pub fn refreshable_client_for(&self, caller: Caller) -> (Client, Arc<RoutingDialer>) {
        let router = self.0.router.get().expect("a node sets its gateway's router before it opens a listener");
        router.refreshable_client(caller, Arc::new(self.0.env.clone()))
    }

    /// Connects the gateway to its node's router. The returned task serves routed connections from the nodes for which
    /// `is_member` is true, and from this node.
    pub fn serve_routed(
        &self,
        router: Router,
        acceptor: Acceptor,
        is_member: Box<dyn Fn(NodeId) -> bool>,
    ) -> impl Future<Output = ()> + use<> {
        let _ = self.0.router.set(router);
        let gateway = self.clone();
        let node = self.0.broker.node();
        // A client counts against the connection limit of the node that it has connected to, and of no other.
        let routed = ConnectionRegistry::new(u32::MAX, self.0.broker.metrics().clone());

        acceptor.run(move |Accepted { from, mut caller, refreshes, connection }| {
            if from != node && !is_member(from) {
                return connection.close(&format!("node {node} does not know node {from} as a member of its cluster"));
            }
            if from != node && caller.listener.is_none() {
                caller.address = format!("the process of node {from}");
            }

            let slot = routed.admit(None).expect("clients without an address are exempt from the connection limit");
            let serving = gateway.clone();
            gateway.spawn_on_arbiter(move || async move {
                // A rejection of the login would be final, and this node may only be lagging.
                match serving.0.broker.catch_up_with_login(&caller).await {
                    Ok(()) => serving.serve_connection(connection, slot, caller, false, Some(refreshes)).await,
                    Err(error) => connection.close(&error.message),
                }
            });
        })
    }
}
