//! The connections of one caller, and the replacement of its login while they are open.

use super::{
    Router,
    link::Link,
    packet::{Kind, Packet},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use highwater_broker::security::auth::Caller;
use highwater_client::Dialer;
use highwater_protocol::{
    types::{NodeId, decode, encode},
    wire::{Connection, StreamClosed},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::watch;

/// A dialer whose connections are those of one caller. It ignores addresses; a bootstrap address means this node.
pub struct RoutingDialer {
    router: Router,
    state: Mutex<DialerState>,
}

struct DialerState {
    caller: Caller,
    /// The newest connection to each node; a client uses no other.
    connections: BTreeMap<NodeId, RefreshSender>,
}

/// The way in which the serving end of a connection learns of a new login.
pub(super) enum RefreshSender {
    Local(watch::Sender<Bytes>),
    Remote { link: Arc<Link>, connection: u64 },
}

/// The later logins of a routed connection's caller.
pub struct Refreshes(pub(super) watch::Receiver<Bytes>);

impl Refreshes {
    /// Waits for the caller with its next login; `None` if there will be none. Cancel safe.
    pub async fn next(&mut self) -> Option<Caller> {
        self.0.changed().await.ok()?;
        let encoded = self.0.borrow_and_update().clone();
        decode(&encoded).ok()
    }
}

impl RoutingDialer {
    pub(super) fn new(router: Router, caller: Caller) -> Self {
        Self { router, state: Mutex::new(DialerState { caller, connections: BTreeMap::new() }) }
    }

    /// Replaces the caller's login by a newer one of the same user, on the open connections and on later ones.
    pub fn refresh(&self, caller: Caller) {
        let encoded = encode(&caller);
        let mut state = self.state.lock();
        state.caller = caller;
        for sender in state.connections.values() {
            match sender {
                RefreshSender::Local(sender) => drop(sender.send_replace(encoded.clone())),
                RefreshSender::Remote { link, connection } => {
                    let body = vec![encoded.clone()];
                    link.send(Packet { connection: *connection, body, ..Packet::new(Kind::Refresh) });
                }
            }
        }
    }
}

impl Dialer for RoutingDialer {
    fn dial(&self, node: Option<NodeId>, _: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let node = node.unwrap_or(self.router.0.node);
        let mut state = self.state.lock();
        let opened = self.router.open(node, &state.caller).map(|(connection, sender)| {
            state.connections.insert(node, sender);
            connection
        });
        Box::pin(std::future::ready(opened))
    }
}
