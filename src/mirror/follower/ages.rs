//! The age of mirrored records. A Highwater source reports when it appended them. Kafka goes by their timestamps.
//!
//! **Invariant:** no record is taken for older than an earlier one. So timestamps count only while those of all earlier
//! records are known: in a partition's first copy, and not after a later change of its leader.

use crate::Node;
use highwater_broker::partition::{Handle, machine::MirrorStep};
use highwater_protocol::{limits::STATE_COPIES_SINCE, types::AppendTimes};
use std::ops::Range;

#[derive(Default)]
pub(super) struct AgeCopy {
    /// The highest timestamp in the log, if it is known.
    newest_ms: Option<u64>,
}

impl AgeCopy {
    /// Returns the times of the records that Kafka has sent from the offset `from` on, given their timestamps.
    pub(super) fn estimate(
        &mut self,
        node: &Node,
        handle: &Handle,
        from: u64,
        timestamps: &AppendTimes,
    ) -> AppendTimes {
        let stored = handle.append_times().bounds().last().filter(|(end, _)| *end >= from).map(|(_, ms)| *ms);
        self.newest_ms = self.newest_ms.or(stored).or((from <= handle.watermarks().log_start).then_some(0));
        let mut times = AppendTimes::default();
        let Some(newest_ms) = &mut self.newest_ms else { return times };

        // The source keeps records with older timestamps for some other reason, and a promotion must not delete them.
        let retention_ms =
            node.metadata().topic(handle.partition().topic).and_then(|topic| topic.settings.retention_ms(None));
        let oldest_ms = retention_ms.map_or(0, |ms| node.service.env.now_ms().saturating_sub(ms));
        for (end, timestamp) in timestamps.bounds() {
            *newest_ms = (*newest_ms).max(*timestamp);
            if *newest_ms > oldest_ms {
                times.push(*end, (*newest_ms).min(node.service.env.now_ms()));
            }
        }
        times
    }
}

/// Returns the step that stores the times of the records at `offsets`, unless they are as new as their copies.
pub(super) fn step(node: &Node, times: &AppendTimes, offsets: Range<u64>) -> Option<MirrorStep> {
    let cutoff_ms = node.service.env.now_ms().saturating_sub(AppendTimes::RESOLUTION_MS);
    let is_due = times.end_before(cutoff_ms).min(offsets.end) > offsets.start;
    (is_due && node.service.controller.feature_level() >= STATE_COPIES_SINCE).then(|| {
        let mut copied = AppendTimes::default();
        copied.append(times, offsets.end);
        MirrorStep::AppendTimes(copied)
    })
}
