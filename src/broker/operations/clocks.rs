//! Comparison of the nodes' wall clocks at an operator's request.

use crate::{Broker, peer::clocks::read_peer_clocks};
use highwater_protocol::{api::Clocks, types::NodeId};
use std::time::Duration;

impl Broker {
    /// Extends a timeout that suits fast disks and links by the time that a few commits take now, in whole seconds.
    pub fn extend_timeout(&self, timeout: Duration) -> Duration {
        timeout + Duration::from_secs(self.peer_client.delays().extend(Duration::ZERO).as_secs())
    }

    pub(super) async fn read_clocks(&self) -> Clocks {
        let nodes = self.nodes();
        let mut offsets = read_peer_clocks(&*self.peer_client, &self.env, nodes.len()).await.offsets_ms;
        offsets.push((self.node(), 0));

        let offset_of = |node: NodeId| offsets.iter().find(|(other, _)| *other == node).map(|(_, ms)| *ms);
        let offsets_ms = nodes.into_iter().map(|node| (node, offset_of(node))).collect();
        Clocks { now_ms: self.env.now_ms(), offsets_ms, paths: self.peer_client.paths() }
    }
}
