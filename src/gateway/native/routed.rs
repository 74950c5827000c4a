//! Both ends of routing in the gateway: clients for the callers of any protocol, and the serving of their connections.

use crate::{
    auth::Caller,
    client::Client,
    gateway::{Gateway, clients::ConnectionRegistry},
    routing::{Accepted, Acceptor, Router},
    types::NodeId,
};
use std::sync::Arc;

impl Gateway {
    /// Returns a client of the whole cluster whose requests are authorized and metered as those of `caller`, at the
    /// nodes that serve them. A gateway creates one for each of its connections, and drops it with that connection.
    /// At each node that it uses, this one included, the client counts once against the caller's connection quota.
    ///
    /// # Panics
    /// If the gateway belongs to no node, or outside of a tokio runtime.
    pub fn client_for(&self, caller: Caller) -> Client {
        let router = self.0.router.get().expect("a node sets its gateway's router before it opens a listener");
        router.client(caller, Arc::new(self.0.env.clone()))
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

        acceptor.run(move |Accepted { from, mut caller, connection }| {
            if from != node && !is_member(from) {
                return connection.close(&format!("node {node} does not know node {from} as a member of its cluster"));
            }
            if from != node && caller.listener.is_none() {
                caller.address = format!("the process of node {from}");
            }

            let slot = routed.admit(None).expect("clients without an address are exempt from the connection limit");
            let serving = gateway.clone();
            gateway.spawn_on_arbiter(move || serving.serve_native(connection, slot, caller));
        })
    }
}
