//! Sends clients away from a node that is cut off from its cluster, or was removed from it.
//!
//! A producer tries another broker only if its send fails within the 3 s that it has in all. A client keeps its name
//! server for as long as that connection is open.

use highwater_broker::Broker;
use highwater_protocol::{api::NodeState, clock};
use std::{cell::Cell, time::Duration};
use tokio::time::Instant;

/// Time for which a connection reuses the node's state, which is behind a lock.
const STATE_LIFETIME: Duration = Duration::from_millis(100);
/// Time for which a connection still gets routes, which name the other nodes.
const ROUTE_GRACE: Duration = Duration::from_secs(1);

pub(super) const CUT_OFF: &str =
    "this node is cut off from its cluster; use another node, and see `highwater cluster status`";

/// The state of one connection.
#[derive(Default)]
pub(super) struct Redirector {
    /// When the node was last checked, and whether it was cut off.
    checked: Cell<Option<(Instant, bool)>>,
    /// When the client first requested a route while the node was cut off.
    route_requested_at: Cell<Option<Instant>>,
}

impl Redirector {
    pub(super) fn is_cut_off(&self, broker: &Broker, now: Instant) -> bool {
        if let Some((_, is_cut_off)) = self.checked.get().filter(|(at, _)| now < *at + STATE_LIFETIME) {
            return is_cut_off;
        }
        let is_cut_off = !broker.is_member() || broker.node_fault() == Some(NodeState::Isolated);
        self.checked.set(Some((now, is_cut_off)));
        is_cut_off
    }

    /// Whether the connection is to be closed instead of responding to a request for a route.
    pub(super) fn closes_for_route(&self, broker: &Broker) -> bool {
        let now = clock::now();
        let first = self.is_cut_off(broker, now).then(|| self.route_requested_at.get().unwrap_or(now));
        self.route_requested_at.set(first);
        first.is_some_and(|first| now >= first + ROUTE_GRACE)
    }
}
