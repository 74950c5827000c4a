//! Copies the state of a partition's work queues from a Highwater source.
//!
//! **Invariant:** a state is applied only once the log has all the records that it refers to.

use crate::{
    error::{Error, Result, printable},
    recovery_point::RecoveryPoint,
};
use highwater_broker::{
    controller::machine::{Metadata, Settings},
    partition::machine::MirrorStep,
    queue::machine::QueueCursor,
};
use highwater_protocol::{
    api::SourcePartition,
    types::{GroupName, decode},
};
use highwater_util::MirrorBug;
use tokio::time::Instant;

/// The checksum of the state of a partition without queues.
const NO_QUEUES: u32 = 0;

#[derive(Default)]
pub(super) struct QueueCopy {
    /// The checksum of the state in this log. A new leader takes it to be [`NO_QUEUES`], and so copies any state again.
    copied: u32,
    /// The checksum of the source's state, as last seen.
    at_source: u32,
    waiting: Option<Waiting>,
    /// The ids of the queues here, as last seen.
    ids: Vec<u64>,
}

/// A state that waits for the recovery point, and for the log to reach `end`.
struct Waiting {
    state: Vec<u8>,
    checksum: u32,
    end: u64,
    read_at: Instant,
}

impl QueueCopy {
    pub(super) fn new(settings: &Settings) -> Self {
        Self { ids: queue_ids(settings).collect(), ..Self::default() }
    }

    /// Starts anew if the queues have changed. A state names its queues, so it may be that of a predecessor.
    pub(super) fn follow(&mut self, settings: &Settings) {
        if !queue_ids(settings).eq(self.ids.iter().copied()) {
            *self = Self { at_source: self.at_source, ..Self::new(settings) };
        }
    }

    pub(super) fn checksum_to_send(&self) -> Option<u32> {
        self.waiting.is_none().then_some(self.copied)
    }

    /// Returns when the state was read that waits, if there is one.
    pub(super) fn read_at(&self) -> Option<Instant> {
        self.waiting.as_ref().map(|waiting| waiting.read_at)
    }

    pub(super) fn is_current(&self) -> bool {
        self.copied == self.at_source && self.waiting.is_none()
    }

    /// Takes the state from a comparison. Returns whether it has changed at the source.
    pub(super) fn observe(&mut self, comparison: &mut SourcePartition, now: Instant) -> bool {
        let Some(checksum) = comparison.queues_checksum else { return false };
        if checksum == NO_QUEUES || MirrorBug::QueuesNotCopied.is_injected() {
            self.copied = checksum;
        } else if let Some(state) = comparison.queues.take().filter(|_| checksum != self.copied) {
            self.waiting = Some(Waiting { state: state.0, checksum, end: comparison.end, read_at: now });
        }
        std::mem::replace(&mut self.at_source, checksum) != checksum
    }

    /// Returns the step that applies the waiting state to a log that ends at `end`, and the checksum to confirm then.
    pub(super) fn take_step(
        &mut self,
        point: &RecoveryPoint,
        end: u64,
        metadata: &Metadata,
        settings: &Settings,
    ) -> Result<Option<(MirrorStep, u32)>> {
        self.follow(settings);
        let is_due = |waiting: &mut Waiting| waiting.end <= end && point.has_passed(waiting.read_at);
        let Some(Waiting { state, checksum, .. }) = self.waiting.take_if(is_due) else { return Ok(None) };
        let cursors: Vec<(GroupName, QueueCursor)> = decode(&state).map_err(|error| {
            Error::Invalid(format!("the source's state of the work queues is malformed: {}", printable(error)))
        })?;

        let mut imported = Vec::new();
        for (group, mut cursor) in cursors {
            // The queue is new; the next comparison brings the state again.
            let Some(queue) = settings.queue(&group) else { return Ok(None) };
            let mut linked = metadata.mirrors.topics.iter().filter(|(_, linked)| linked.detached.is_none());
            cursor.map_target(|target| {
                linked.find(|(_, linked)| linked.source_id == target).map_or(target, |(id, _)| *id)
            });
            imported.push((queue.id, cursor.without_leases()));
        }
        Ok(Some((MirrorStep::Queues(imported), checksum)))
    }

    pub(super) fn confirm(&mut self, checksum: u32) {
        self.copied = checksum;
    }
}

fn queue_ids(settings: &Settings) -> impl Iterator<Item = u64> {
    settings.queue_configs().map(|(_, queue)| queue.spec.id)
}
