//! What a follower reports of its partition.

use super::{Follower, partition::Fetches};
use crate::millis;
use highwater_broker::{
    controller::machine::Metadata,
    partition::machine::{Loss, MirrorProgress, MirrorRole},
};
use highwater_protocol::{
    api::{MirrorState, MirroredPartition},
    clock, construct, limits,
    wire::pace::transfer_time_max,
};
use std::time::Duration;
use tokio::time::Instant;

/// Time without a successful fetch after which a partition counts as stalled.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which the source's retention catches up with that of a former primary.
const RETENTION_DELAY: Duration = Duration::from_secs(90);

impl Follower {
    /// Describes the partition, but for its open transactions. Losses up to `acknowledged_ms` are no problem.
    pub(crate) fn report(&self, metadata: &Metadata, acknowledged_ms: u64) -> MirroredPartition {
        if let Some(topic) = metadata.topic(self.handle.partition().topic) {
            self.fetches.borrow_mut().queues.follow(&topic.settings);
        }
        let (fetches, progress) = (self.fetches.borrow(), self.progress());
        let is_promoted =
            matches!(self.state, MirrorState::Promoted | MirrorState::Reversed) && progress.role == MirrorRole::Primary;
        let watermarks = self.handle.watermarks();
        let end = if is_promoted { progress.promoted_at } else { watermarks.high_watermark };
        let own = construct!(MirroredPartition {
            partition: self.handle.partition().partition,
            leader_epoch: self.leader_epoch,
            end,
            diverged_at: self.diverged_at(&fetches, &progress),
            lost: progress.losses.iter().map(|loss| (loss.from, loss.to)).collect(),
            problem: self
                .problem(&fetches, &progress, acknowledged_ms)
                .filter(|_| !self.has_history(&fetches, metadata)),
            is_writable: progress.role == MirrorRole::Primary && !self.state.is_mirror(),
        });
        if self.shared_end.is_some() {
            // The source has aborted the transactions that are open here, and the side topic may have committed them.
            let is_done = self.has_history(&fetches, metadata) || progress.diverged_at.is_some();
            let shared_end = watermarks.last_stable.min(progress.diverged_at.unwrap_or(u64::MAX));
            return construct!(MirroredPartition { recovered_to: is_done.then_some(shared_end), ..own });
        }

        let ms_ago = |at: Instant| millis(clock::now() - at);
        let has_start = fetches.lacks_start_since.is_none();
        let is_complete =
            has_start && fetches.source_end == Some(end) && fetches.has_progress() && progress.has_started;
        let unchanged = fetches.succeeded_at.zip(fetches.changed_at).filter(|_| fetches.has_progress());
        construct!(MirroredPartition {
            source_end: fetches.source_end,
            fetched_ms_ago: fetches.succeeded_at.map(ms_ago),
            unchanged_ms: unchanged.map_or(0, |(succeeded_at, changed_at)| millis(succeeded_at - changed_at)),
            drained_for: fetches.sealed_for.filter(|_| is_complete && progress.diverged_at.is_none()),
            copied_ms_ago: fetches.copied.as_of(watermarks.high_watermark).map(ms_ago),
            lacks_start: !has_start,
            decided_ms_ago: fetches.decided.as_of(watermarks.last_stable).map(ms_ago),
            ..own
        })
    }

    /// Returns the time since the last successful fetch, or since this node has led the partition; 0 once it is promoted.
    pub(crate) fn fetch_age(&self) -> Duration {
        let since: Instant = self.fetches.borrow().succeeded_at.unwrap_or(self.created_at);
        if self.state.is_mirror() { clock::now() - since } else { Duration::ZERO }
    }

    /// A partition that a former primary added just before a failover differs from the source as a whole.
    fn diverged_at(&self, fetches: &Fetches, progress: &MirrorProgress) -> Option<u64> {
        progress.diverged_at.or((self.was_primary
            && !progress.has_started
            && fetches.is_missing_at_source
            && self.shared_end.is_none())
        .then_some(0))
    }

    fn problem(&self, fetches: &Fetches, progress: &MirrorProgress, acknowledged_ms: u64) -> Option<String> {
        let (link, name, promoted_at) = (&self.link, &self.name, progress.promoted_at);
        if self.state == MirrorState::Promoted {
            let end = fetches.source_end.filter(|end| *end > promoted_at)?;
            return Some(format!(
                "the source has the offsets {promoted_at} to {}, which were not copied before the promotion; stop its \
                 writers and recover these records. This check ends when mirror {link} is deleted or reversed",
                end - 1
            ));
        }
        if !self.state.is_mirror() {
            return None;
        }

        if let Some(offset) = self.diverged_at(fetches, progress) {
            return Some(format!(
                "stopped: from offset {offset} on, the records differ from the source's; run `highwater mirror resync \
                 {link} --topics {name}`"
            ));
        }
        if fetches.lacks_start_since.is_some_and(|since| since.elapsed() >= RETENTION_DELAY) {
            return Some(format!(
                "this cluster deleted the offsets {} to {} as the primary, and the source still has them; run `highwater \
                 mirror resync {link} --topics {name}`",
                fetches.source_start,
                self.handle.watermarks().log_start.saturating_sub(1)
            ));
        }
        match &fetches.error {
            _ if self.state == MirrorState::Paused => {}
            Some(error) if !error.is_transient() => return Some(format!("stopped: {error}")),
            Some(error) if self.fetch_age() >= STALL_TIMEOUT => return Some(format!("stalled: {error}")),
            // A silent source causes an error, so a batch may still be arriving.
            None if self.fetch_age() >= STALL_TIMEOUT * 2 + transfer_time_max(limits::BATCH_BYTES_MAX as usize) => {
                return Some("stalled: no fetch has completed for three minutes".into());
            }
            _ => {}
        }

        let acknowledge = format!("run `highwater mirror resume {link}` to acknowledge this");
        let is_new = |loss: &&Loss| loss.at_ms > acknowledged_ms;
        let lost = progress.losses.last().filter(is_new).map(|Loss { from, to, .. }| {
            format!("the source removed the offsets {from} to {} before they were copied; {acknowledge}", to - 1)
        });
        lost.or_else(|| {
            let Loss { from, .. } = progress.stale.as_ref().filter(is_new)?;
            Some(format!(
                "the mirror lagged for longer than delete.retention.ms, and may have missed tombstones up to offset \
                 {from}; run `highwater mirror resync {link} --topics {name}`, or {acknowledge}"
            ))
        })
    }
}
