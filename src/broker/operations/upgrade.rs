//! The request that finalizes an upgrade.

use super::COMMAND_TIMEOUT;
use crate::Broker;
use highwater_protocol::{
    api::{Code, Refused, UpgradeStatus},
    limits,
};

impl Broker {
    pub(super) async fn finalize_upgrade(&self) -> Result<UpgradeStatus, Refused> {
        // A node that is down may return with another release than it last reported.
        let live = self.peer_client.live_peers();
        let down =
            self.controller.metadata().nodes.keys().copied().find(|node| *node != self.node() && !live.contains(node));
        if let Some(node) = down.filter(|_| self.controller.feature_level() < limits::FEATURE_LEVEL) {
            let message = format!("cannot finalize the upgrade while node {node} is unreachable; start or remove it");
            return Err(Refused::new(Code::NotReady, message));
        }

        self.controller.ensure_feature_level(limits::FEATURE_LEVEL, COMMAND_TIMEOUT).await?;
        Ok(UpgradeStatus::at(self.controller.feature_level()))
    }
}
