//! What is known of damage: ranges of entries that do not verify, whether a checksum, a read error or a missing file is
//! the cause. A group with damage keeps working. Its readers get those entries from a peer until they are
//! [repaired](super::repair).
//!
//! * **Invariant:** damage never changes a log's indexes, terms or offsets, so it does not affect Raft's decisions.

use super::{Applied, Checkpoint};
use crate::GroupId;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{
        OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64},
    },
};

/// Consecutive entries of a replica that cannot be read from its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damage {
    /// Indexes of the entries. The range is empty for the checkpoint that precedes the first retained entry.
    pub entries: Range<u64>,
    /// Offsets of their records; `None` if this process has not applied the entries.
    pub offsets: Option<Range<u64>>,
    /// The file, and what is wrong with it.
    pub reason: String,
    /// Whether no replica has an intact copy; see [`Group::set_lost`](super::Group::set_lost).
    pub is_lost: bool,
}

impl Damage {
    pub(super) fn new(entries: Range<u64>, offsets: Option<Range<u64>>, reason: String) -> Self {
        Self { entries, offsets, reason, is_lost: false }
    }

    /// Whether consecutive `entries` can be part of this range: their indexes and offsets must lie within it, and meet
    /// its ends without a gap.
    pub(super) fn fits(&self, entries: &[Applied]) -> bool {
        let (Some(first), Some(offsets)) = (entries.first(), &self.offsets) else { return false };
        let (mut index, mut offset) = (first.entry.index, first.stamp.offset);
        let begins = (index, offset) == (self.entries.start, offsets.start)
            || (index > self.entries.start && offset >= offsets.start);
        for Applied { entry, stamp } in entries {
            let continues = (entry.index, stamp.index, stamp.offset) == (index, index, offset);
            if !continues || stamp.offset_end < offset || index >= self.entries.end {
                return false;
            }
            (index, offset) = (index + 1, stamp.offset_end);
        }
        begins
            && ((index, offset) == (self.entries.end, offsets.end)
                || (index < self.entries.end && offset <= offsets.end))
    }

    /// Adds `next` to ascending ranges, as part of the last one if it continues that.
    pub(super) fn push(ranges: &mut Vec<Damage>, next: Damage) {
        let continues = |last: &&mut Damage| {
            last.entries.end == next.entries.start && last.offsets.is_some() == next.offsets.is_some()
        };
        let Some(last) = ranges.last_mut().filter(continues) else { return ranges.push(next) };
        last.entries.end = next.entries.end;
        last.offsets = last.offsets.take().zip(next.offsets).map(|(last, next)| last.start..next.end);
    }
}

/// Access to the other replicas of a directory's groups.
pub trait PeerCopies: Send + Sync + 'static {
    /// Returns consecutive applied entries of the range: from its start or, with an `offset`, from the entry that holds
    /// it. Returns none if no peer supplies them.
    fn entries(&self, group: GroupId, entries: Range<u64>, offset: Option<u64>) -> BoxFuture<'_, Vec<Applied>>;
    /// Returns a checkpoint that includes the entry `index`, as early as a peer has one.
    fn checkpoint_after(&self, group: GroupId, index: u64) -> BoxFuture<'_, Option<Checkpoint>>;
}

/// The damage of a whole directory.
#[derive(Default)]
pub(super) struct DamageState {
    /// The groups that have had damage since they were last listed. This lock is taken last.
    pub(super) groups: Mutex<BTreeSet<GroupId>>,
    pub(super) found: AtomicU64,
    pub(super) repaired: AtomicU64,
    pub(super) reads_from_peers: AtomicU64,
    pub(super) is_only_copy: AtomicBool,
    pub(super) peers: OnceLock<Weak<dyn PeerCopies>>,
}
