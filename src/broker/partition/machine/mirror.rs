//! The command that makes a partition the mirror of one in another cluster, and appends that one's batches. It needs
//! feature level 4.
//!
//! Its body is a batch with the source's offset and leader epoch, or else a [`MirrorStep`] in MessagePack. Offsets are
//! not negative, so the first bit tells them apart.
//!
//! ```text
//!  Primary ──▶ Draining ──▶ Mirror ── promotion ──▶ Primary
//!     └─────────────────────▲
//! ```
//! **Invariants**
//! - A batch or step has an effect only at one end offset, so repeated and late commands change nothing.
//! - A mirror gets records from its source only, and a partition in another role never does.
//! - A role from older metadata never replaces one from newer metadata.

use super::{CommandRejection, PartitionMachine, Reply, Trim, epochs::EpochHistory, restore::SKIPPED_OFFSETS_MAX};
use crate::queue::machine::{QueueCursor, QueueEffect};
use bytes::Bytes;
use highwater_protocol::{
    batch::Batch,
    types::{
        AppendTimes, decode, encode,
        mirror::{Divergence, MirrorRole},
    },
};
use highwater_raft::machine::{Command, EntryContext};
use serde::{Deserialize, Serialize};
use std::ops::Not;

/// Number that identifies the command of a mirror in the log.
pub const MIRROR: u8 = 41;
/// The number of lost ranges that a partition remembers.
const LOSSES_MAX: usize = 8;

/// Returns the command that appends a batch of the source, if its base offset is the end of the log.
pub fn mirror_batch(batch: Batch) -> Command {
    Command { kind: MIRROR, body: batch.into_bytes() }
}

/// Offsets at which the source has no records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The first offset.
    #[serde(rename = "f")]
    pub from: u64,
    /// The offset after the last one.
    #[serde(rename = "t")]
    pub to: u64,
    /// The time for which the source keeps tombstones, in milliseconds, if it compacts.
    #[serde(rename = "d", default)]
    pub tombstones_kept_ms: Option<u64>,
    /// The same for the markers of transactions.
    #[serde(rename = "m", default)]
    pub markers_kept_ms: Option<u64>,
}

impl Gap {
    /// The most offsets that one step skips.
    pub const OFFSETS_MAX: u64 = SKIPPED_OFFSETS_MAX;
}

/// A change of a mirror's state other than a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorStep {
    /// Sets the role.
    #[serde(rename = "r")]
    SetRole {
        /// The new role.
        #[serde(rename = "r")]
        role: MirrorRole,
        /// The version of the metadata that says so.
        #[serde(rename = "v")]
        version: u64,
        /// In a promotion, whether the source's queues may have changed since their state was copied.
        #[serde(rename = "f", default)]
        is_forced: bool,
        /// Whether a primary becomes a mirror without a switchover. It needs feature level 5.
        #[serde(rename = "d", default, skip_serializing_if = "Not::not")]
        is_deposed: bool,
        /// Whether a primary leases no further jobs. It needs feature level 5.
        #[serde(rename = "l", default, skip_serializing_if = "Not::not")]
        pauses_leases: bool,
    },
    /// Continues at the source's log start, if the log ends at `from`. If that is further on, all records are removed.
    #[serde(rename = "s")]
    Start {
        /// The end of the log.
        #[serde(rename = "f")]
        from: u64,
        /// The source's log start, or `from` if that is higher.
        #[serde(rename = "t")]
        to: u64,
    },
    /// Leaves a gap.
    #[serde(rename = "g")]
    Skip(Gap),
    /// Records that the mirror has all of the source's records now.
    #[serde(rename = "y")]
    Synced,
    /// Stops the mirror for good.
    #[serde(rename = "d")]
    Diverge(Divergence),
    /// Replaces the cursors of work queues, by their ids, with the source's.
    #[serde(rename = "q")]
    Queues(Vec<(u64, QueueCursor)>),
    /// Says when the source appended the newest records. It needs feature level 5, as do batches with gaps.
    #[serde(rename = "a")]
    AppendTimes(AppendTimes),
    /// Leaves a gap for records that the source has removed, and keeps those before it. The gap's last offset stays free for
    /// the marker that gets readers past it. It needs feature level 5.
    #[serde(rename = "l")]
    Lose(Gap),
}

impl MirrorStep {
    /// Returns the step that sets nothing but the role.
    pub fn set_role(role: MirrorRole, version: u64, is_forced: bool) -> Self {
        Self::SetRole { role, version, is_forced, is_deposed: false, pauses_leases: false }
    }

    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: MIRROR, body: encode(self) }
    }
}

/// Records that the source removed before they were copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The first offset.
    #[serde(rename = "f")]
    pub from: u64,
    /// The offset after the last one.
    #[serde(rename = "t")]
    pub to: u64,
    /// When the loss was noticed, in milliseconds since 1970.
    #[serde(rename = "a")]
    pub at_ms: u64,
}

/// What a partition knows of its mirroring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorProgress {
    /// The number of changes so far.
    #[serde(rename = "n")]
    pub revision: u64,
    /// The role.
    #[serde(rename = "r")]
    pub role: MirrorRole,
    /// The version of the metadata that has set the role.
    #[serde(rename = "v")]
    pub version: u64,
    /// The end of the log when the partition last stopped being a mirror.
    #[serde(rename = "p")]
    pub promoted_at: u64,
    /// Whether the log has been compared with the source's since the partition became a mirror.
    #[serde(rename = "s")]
    pub has_started: bool,
    /// When the mirror started, or was last known to have all records, in milliseconds since 1970.
    #[serde(rename = "y")]
    pub synced_ms: u64,
    /// The offset from which the records may differ from the source's.
    #[serde(rename = "d")]
    pub diverged_at: Option<u64>,
    /// The last gap in which tombstones may have been missed.
    #[serde(rename = "t")]
    pub stale: Option<Loss>,
    /// The newest losses, oldest first.
    #[serde(rename = "l")]
    pub losses: Vec<Loss>,
    /// Whether the partition has become a mirror without a switchover.
    #[serde(rename = "D", skip_serializing_if = "Not::not")]
    pub was_deposed: bool,
    /// Whether the queues of such a mirror still have their own state, and not the source's.
    #[serde(rename = "Q", skip_serializing_if = "Not::not")]
    pub has_own_queues: bool,
    /// Whether the queues lease no further jobs, in the first step of a switchover.
    #[serde(rename = "L", skip_serializing_if = "Not::not")]
    pub pauses_leases: bool,
    #[serde(rename = "e")]
    source_epochs: EpochHistory,
    /// The end of the last gap.
    #[serde(rename = "g")]
    skipped_to: u64,
    /// The index of the last entry that has moved the log start past the end. An entry's batch index counts from the
    /// offset at which the entry begins, so nothing may follow in that entry.
    #[serde(rename = "j")]
    jump_index: Option<u64>,
}

impl MirrorProgress {
    /// Returns the source's leader epoch of the last batch below `offset`; `None` after a gap, in which that epoch may have ended.
    pub fn epoch_before(&self, offset: u64) -> Option<u64> {
        let entry = self.source_epochs.entries().iter().rfind(|(_, first)| *first < offset);
        entry.filter(|_| offset != self.skipped_to).map(|(epoch, _)| *epoch)
    }

    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    fn edit(&mut self) -> &mut Self {
        self.revision = self.revision.saturating_add(1);
        self
    }

    fn record_loss(&mut self, loss: Loss) {
        self.losses.drain(..self.losses.len().saturating_sub(LOSSES_MAX - 1));
        self.losses.push(loss);
    }

    pub(super) fn trim(&mut self, log_start: u64, next_offset: u64) {
        if !self.source_epochs.entries().is_empty() {
            self.edit().source_epochs.trim(log_start, next_offset);
        }
    }
}

impl PartitionMachine {
    /// Returns the state of mirroring.
    pub fn mirror(&self) -> &MirrorProgress {
        &self.mirror
    }

    pub(super) fn apply_mirror(
        &mut self,
        at: EntryContext,
        body: &Bytes,
        effects: &mut Vec<QueueEffect>,
    ) -> Result<Reply, CommandRejection> {
        let malformed = |reason: String| CommandRejection::Malformed { kind: MIRROR, reason };
        if self.mirror.jump_index == Some(at.index) {
            return Ok(Reply::Applied);
        }
        let is_copying = self.mirror.role == MirrorRole::Mirror && self.mirror.diverged_at.is_none();
        if body.first().is_some_and(|byte| *byte < 0x80) {
            return if is_copying { self.append_mirrored(at, body, effects) } else { Ok(Reply::Applied) };
        }

        match decode(body).map_err(|error| malformed(error.to_string()))? {
            // A draining partition is sealed without a change of the metadata.
            MirrorStep::SetRole { role, version, .. } if (version, role) <= (self.mirror.version, self.mirror.role) => {
            }
            MirrorStep::SetRole { role, version, is_forced, is_deposed, pauses_leases } => {
                self.set_role(role, version, is_forced);
                self.mirror.pauses_leases = pauses_leases;
                self.mirror.was_deposed |= is_deposed;
                self.mirror.has_own_queues |= is_deposed;
            }
            _ if !is_copying => {}
            MirrorStep::Start { from, to } => self.start_mirror(at, from, to, effects)?,
            MirrorStep::Skip(gap) => self.skip_gap(gap),
            MirrorStep::Lose(gap) => self.skip_lost(gap),
            MirrorStep::Synced => self.mirror.edit().synced_ms = self.timestamp_ms,
            MirrorStep::Diverge(Divergence { epoch, offset }) => {
                let own_end = epoch.and_then(|epoch| self.mirror.source_epochs.end_of_epoch(epoch, self.next_offset));
                self.mirror.edit().diverged_at = Some(own_end.map_or(self.next_offset, |(_, end)| end).min(offset));
            }
            MirrorStep::AppendTimes(times) => drop(self.import_append_times(&times)),
            MirrorStep::Queues(cursors) => {
                self.queues.import(cursors, self.log_position()).map_err(malformed)?;
                if self.mirror.has_own_queues {
                    self.mirror.edit().has_own_queues = false;
                }
            }
        }
        Ok(Reply::Applied)
    }

    fn set_role(&mut self, role: MirrorRole, version: u64, is_forced: bool) {
        let was_mirror = self.mirror.role == MirrorRole::Mirror;
        if role == MirrorRole::Mirror && !was_mirror {
            let MirrorProgress { revision, promoted_at, .. } = self.mirror;
            self.mirror = MirrorProgress { revision, promoted_at, ..MirrorProgress::default() };
            self.transactions.forget_open(|open| open.first_offset.is_none());
            self.queues.freeze(self.next_offset);
        } else if role != MirrorRole::Mirror && was_mirror {
            self.mirror.promoted_at = self.next_offset;
            self.queues.thaw(is_forced, self.log_position());
        }

        let mirror = self.mirror.edit();
        (mirror.role, mirror.version) = (role, version);
    }

    fn start_mirror(
        &mut self,
        at: EntryContext,
        from: u64,
        to: u64,
        effects: &mut Vec<QueueEffect>,
    ) -> Result<(), CommandRejection> {
        if from != self.next_offset || to < from || i64::try_from(to).is_err() {
            return Ok(());
        }
        let mirror = self.mirror.edit();
        let had_started = std::mem::replace(&mut mirror.has_started, true);
        if !had_started || to > from {
            mirror.synced_ms = self.timestamp_ms;
        }
        if to == from {
            return Ok(());
        }

        if had_started || from > 0 {
            mirror.record_loss(Loss { from, to, at_ms: self.timestamp_ms });
        }
        (mirror.jump_index, mirror.skipped_to) = (Some(at.index), to);
        // The markers of open transactions may be among the lost records.
        self.transactions.forget_open(|_| true);
        self.next_offset = to;
        self.trim(Trim { offset: to }, effects).map(drop)
    }

    fn skip_gap(&mut self, Gap { from, to, tombstones_kept_ms, markers_kept_ms }: Gap) {
        if from != self.next_offset || !(from..=from + Gap::OFFSETS_MAX).contains(&to) || i64::try_from(to).is_err() {
            return;
        }

        let timestamp_ms = self.timestamp_ms;
        let has_expired =
            |since_ms: u64, kept_ms: Option<u64>| kept_ms.is_some_and(|ms| timestamp_ms.saturating_sub(since_ms) >= ms);
        let last_append_ms = |producer| self.producers.states().get(producer).map_or(0, |state| state.timestamp_ms);
        let undecidable =
            self.open_transactions().iter().filter(|(id, _)| has_expired(last_append_ms(id), markers_kept_ms));
        if let Some(offset) = undecidable.filter_map(|(_, open)| open.first_offset).min() {
            // The gap may have held the marker, and the producer's next one would then decide these records too.
            self.mirror.edit().diverged_at = Some(offset);
            return;
        }

        if self.log_start < from && has_expired(self.mirror.synced_ms, tombstones_kept_ms) {
            self.mirror.edit().stale = Some(Loss { from, to, at_ms: timestamp_ms });
        }
        (self.next_offset, self.mirror.edit().skipped_to) = (to, to);
    }

    fn skip_lost(&mut self, gap: Gap) {
        let Gap { from, to, .. } = gap;
        let Some(last) = to.checked_sub(1).filter(|_| from == self.next_offset) else { return };
        self.skip_gap(Gap { to: last, ..gap });
        if self.next_offset == last {
            let from =
                self.mirror.edit().losses.pop_if(|earlier| earlier.to >= from).map_or(from, |earlier| earlier.from);
            self.mirror.record_loss(Loss { from, to, at_ms: self.timestamp_ms });
            self.mirror.skipped_to = to;
        }
    }

    fn append_mirrored(
        &mut self,
        at: EntryContext,
        body: &Bytes,
        effects: &mut Vec<QueueEffect>,
    ) -> Result<Reply, CommandRejection> {
        let batch = Batch::trusted(body.clone())?;
        let records = batch.copied_span()?;
        let outcome = batch.is_valid_marker().then(|| batch.marker_outcome()).flatten();
        if outcome.is_none() {
            batch.check_produced_or_transactional()?;
        }

        let header = batch.header();
        let base_offset = header.base_offset.unsigned_abs();
        let follows_loss = self.loss.is_some_and(|loss| at.index <= loss.last_index)
            && base_offset.checked_sub(self.next_offset).is_some_and(|lost| lost <= SKIPPED_OFFSETS_MAX);
        if follows_loss {
            self.next_offset = base_offset;
        }
        if base_offset != self.next_offset {
            return Ok(Reply::Applied);
        }

        if i64::try_from(base_offset + u64::from(records)).is_err() {
            return Err(CommandRejection::OffsetOverflow { next_offset: base_offset, records });
        }
        let producer = batch.producer().filter(|_| outcome.is_none());
        if let Some(producer) = producer.filter(|_| header.is_transactional()) {
            self.transactions.open_mirrored(producer)?;
        }
        self.assign_offsets(at.term, records)?;

        if let Ok(epoch) = u64::try_from(header.partition_leader_epoch)
            && self.mirror.epoch_before(u64::MAX) < Some(epoch)
        {
            self.mirror.edit().source_epochs.record_append(epoch, base_offset);
        }
        if let Some(producer) = producer {
            self.producers.record_append(producer, records, base_offset, self.timestamp_ms);
            self.transactions.record_append(header, base_offset);
        }
        if let Some(outcome) = outcome {
            self.end_mirrored_transaction(header, outcome, effects);
        }
        Ok(Reply::Produced { base_offset, records, max_timestamp: header.max_timestamp, duplicate: false })
    }
}
