//! Reports on this node's storage, requests for scrubs, and the cluster's catch-up throttle.

use super::COMMAND_TIMEOUT;
use crate::{
    Broker,
    controller::machine::{Command, SetCatchUpRate},
};
use highwater_protocol::{
    api::{Done, Refused, SetThrottle, StartScrub, StorageReport},
    limits,
};

impl Broker {
    pub(super) fn describe_storage(&self) -> StorageReport {
        self.controller.replica_health().edit_storage(self.node(), |report| report.clone())
    }

    /// Notes the request in this node's report, where the scrubber finds it.
    pub(super) fn start_scrub(&self, request: &StartScrub) -> StorageReport {
        self.controller.replica_health().edit_storage(self.node(), |report| {
            report.scrub.requested_rate = Some(request.rate.unwrap_or(self.config.log.scrub_bytes_per_s));
            report.scrub.is_failing = false;
            report.clone()
        })
    }

    pub(super) async fn set_throttle(&self, SetThrottle { rate }: SetThrottle) -> Result<Done, Refused> {
        self.controller.ensure_feature_level(limits::CATCH_UP_RATE_SINCE, COMMAND_TIMEOUT).await?;
        self.execute_command(Command::SetCatchUpRate(SetCatchUpRate { rate })).await?;
        Ok(Done {})
    }
}
