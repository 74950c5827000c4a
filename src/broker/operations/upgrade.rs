//! The request that finalizes an upgrade.

use super::COMMAND_TIMEOUT;
use crate::Broker;
use highwater_protocol::{
    api::{Refused, UpgradeStatus},
    limits,
};

impl Broker {
    pub(super) async fn finalize_upgrade(&self) -> Result<UpgradeStatus, Refused> {
        self.controller.ensure_feature_level(limits::FEATURE_LEVEL, COMMAND_TIMEOUT).await?;
        Ok(UpgradeStatus::at(self.controller.feature_level()))
    }
}
