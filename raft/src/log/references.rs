//! The index in memory of what segments use of [shared files](super::sharing), and of the space that those waste.
//!
//! A *reference list* stands for the references that one write to a segment has made. The segment has their positions,
//! and the [reference table](super::reference_table) beside it has the lists.

use super::{entry::ReplicaKey, segment};
use crate::clock;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};
use tokio::time::Instant;

/// Exclusive upper bound of the payload bytes of one list. No WAL file reaches it, and sums of it do not overflow.
pub(super) const LIST_BYTES_UPPER_BOUND: u64 = 1 << 40;
/// Space that shared files may occupy before holes are punched, in per cent of the payloads that segments refer to. It
/// leaves room below 130 for the segments and lists themselves.
const OCCUPIED_PERCENT_MAX: i128 = 125;
/// Longest time for which deleted records stay in a file that wastes little. When partitions expire one after the other,
/// most files are deleted before that.
pub(super) const PUNCH_DELAY: Duration = Duration::from_secs(300);

/// The references of consecutive entries to one WAL file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReferenceList {
    pub(super) owner: ReplicaKey,
    /// Index of the first entry of the write.
    pub(super) first: u64,
    /// Sequence of the WAL file that holds the payloads.
    pub(super) file: u64,
    /// Total length of the payloads.
    pub(super) bytes: u64,
}

impl ReferenceList {
    /// Returns the path of the list's own file, which it has in a data directory of version 2. Only the name is used.
    pub(super) fn path(&self) -> String {
        format!("{}/{:016x}-{:016x}-{:016x}.refs", segment::replica_dir(self.owner), self.first, self.file, self.bytes)
    }

    /// Parses the name of a file in the directory of `owner`; `None` for other files.
    pub(super) fn parse(owner: ReplicaKey, name: &str) -> Option<Self> {
        let mut parts = name.strip_suffix(".refs")?.split('-').map(|part| u64::from_str_radix(part, 16).ok());
        let list = Self { owner, first: parts.next()??, file: parts.next()??, bytes: parts.next()?? };
        (parts.next().is_none() && list.bytes < LIST_BYTES_UPPER_BOUND).then_some(list)
    }
}

/// Next step in freeing the space of shared files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReclaimStep {
    /// Delete this file if nothing refers to it, and otherwise measure it.
    Check(u64),
    /// Punch holes into this file.
    Punch(u64),
}

impl ReclaimStep {
    pub(super) fn file(self) -> u64 {
        let (Self::Check(file) | Self::Punch(file)) = self;
        file
    }
}

/// Index of the reference lists of a data directory, and of the space that their files waste.
#[derive(Default)]
pub(super) struct ReferenceIndex(Mutex<IndexState>);

#[derive(Default)]
struct IndexState {
    lists: BTreeSet<ReferenceList>,
    by_file: BTreeMap<u64, Vec<ReferenceList>>,
    /// Files that have to be measured.
    unchecked: BTreeSet<u64>,
    /// Space of each measured file, and the sum of those.
    usage: BTreeMap<u64, Usage>,
    total: Usage,
    /// Files that may hold unused bytes.
    unpunched: BTreeSet<u64>,
    /// Those of `unpunched` with an excess.
    wasteful: BTreeSet<u64>,
    /// Files that became shared or lost references since the start and since they were punched.
    changed: BTreeSet<u64>,
    /// Time at which the `changed` files are punched.
    punch_at: Option<Instant>,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    occupied: u64,
    /// Bytes above `OCCUPIED_PERCENT_MAX`; negative below it.
    excess: i128,
}

impl IndexState {
    fn note_changed(&mut self, file: u64) {
        if self.changed.is_empty() {
            self.punch_at = Some(clock::now() + PUNCH_DELAY);
        }
        self.changed.insert(file);
        self.unchecked.insert(file);
    }

    fn set_usage(&mut self, file: u64, usage: Option<Usage>) {
        let old = match usage {
            Some(usage) => self.usage.insert(file, usage),
            None => self.usage.remove(&file),
        };
        let (old, new) = (old.unwrap_or_default(), usage.unwrap_or_default());
        self.total.occupied = self.total.occupied - old.occupied + new.occupied;
        self.total.excess += new.excess - old.excess;
    }

    fn lists_of(&self, owner: ReplicaKey, indexes: Range<u64>) -> impl Iterator<Item = &ReferenceList> {
        let lowest = ReferenceList { owner, first: indexes.start, file: 0, bytes: 0 };
        self.lists.range(lowest..).take_while(move |list| list.owner == owner && list.first < indexes.end)
    }
}

impl ReferenceIndex {
    pub(super) fn add(&self, list: ReferenceList) {
        let mut state = self.0.lock();
        if state.lists.insert(list) {
            state.by_file.entry(list.file).or_default().push(list);
        }
    }

    /// Removes and returns the lists of a replica that begin within `indexes`. Their payloads may be freed from now on.
    pub(super) fn remove(&self, owner: ReplicaKey, indexes: Range<u64>) -> Vec<ReferenceList> {
        let mut state = self.0.lock();
        let removed: Vec<_> = state.lists_of(owner, indexes).copied().collect();
        for list in &removed {
            state.lists.remove(list);
            state.note_changed(list.file);
            let others = state.by_file.entry(list.file).or_default();
            others.retain(|other| other != list);
            if others.is_empty() {
                state.by_file.remove(&list.file);
            }
        }
        removed
    }

    /// Returns the payload bytes of a replica's lists that begin within `indexes`.
    pub(super) fn bytes(&self, owner: ReplicaKey, indexes: Range<u64>) -> u64 {
        self.0.lock().lists_of(owner, indexes).map(|list| list.bytes).sum()
    }

    /// Whether a list of a replica begins within `indexes`.
    pub(super) fn has_lists(&self, owner: ReplicaKey, indexes: Range<u64>) -> bool {
        self.0.lock().lists_of(owner, indexes).next().is_some()
    }

    /// Returns the lists of a replica that begin within `indexes`.
    pub(super) fn lists_of(&self, owner: ReplicaKey, indexes: Range<u64>) -> Vec<ReferenceList> {
        self.0.lock().lists_of(owner, indexes).copied().collect()
    }

    pub(super) fn all_lists(&self) -> Vec<ReferenceList> {
        self.0.lock().lists.iter().copied().collect()
    }

    /// Replaces the lists of a replica that begin within `indexes`. Only the recycler calls this, so no payload is
    /// freed in between.
    pub(super) fn replace(&self, owner: ReplicaKey, indexes: Range<u64>, lists: &[ReferenceList]) {
        self.remove(owner, indexes);
        lists.iter().for_each(|list| self.add(*list));
    }

    /// Returns the bytes that shared files occupy, as last measured.
    pub(super) fn occupied_bytes(&self) -> u64 {
        self.0.lock().total.occupied
    }

    pub(super) fn is_referenced(&self, file: u64) -> bool {
        self.0.lock().by_file.contains_key(&file)
    }

    pub(super) fn lists_in_file(&self, file: u64) -> Vec<ReferenceList> {
        self.0.lock().by_file.get(&file).cloned().unwrap_or_default()
    }

    pub(super) fn request_check(&self, file: u64) {
        self.0.lock().unchecked.insert(file);
    }

    /// Records that a WAL file has become a shared file.
    pub(super) fn note_shared(&self, file: u64) {
        self.0.lock().note_changed(file);
    }

    /// Returns the next step, if there is any. Holes are punched after [`PUNCH_DELAY`], and at once while the shared
    /// files as a whole waste too much or if `is_low_on_space`.
    pub(super) fn next_step(&self, is_low_on_space: bool) -> Option<ReclaimStep> {
        let state = self.0.lock();
        let is_due = state.punch_at.is_some_and(|at| at <= clock::now());
        let candidates = [
            state.wasteful.first().filter(|_| is_low_on_space || state.total.excess > 0),
            state.changed.first().filter(|_| is_low_on_space || is_due),
            state.unpunched.first().filter(|_| is_low_on_space),
        ];
        let punch = candidates.into_iter().flatten().next().copied().map(ReclaimStep::Punch);
        state.unchecked.first().copied().map(ReclaimStep::Check).or(punch)
    }

    /// Takes a step off the queues. References that are lost from now on lead to another one.
    pub(super) fn begin_step(&self, step: ReclaimStep) {
        let file = step.file();
        let mut state = self.0.lock();
        state.unchecked.remove(&file);
        state.wasteful.remove(&file);
        state.unpunched.remove(&file);
        if step == ReclaimStep::Punch(file) || !state.by_file.contains_key(&file) {
            state.changed.remove(&file);
        }
    }

    /// Records the bytes that a step's file occupies after that step; `None` if there is no such shared file.
    pub(super) fn finish_step(&self, step: ReclaimStep, occupied: Option<u64>) {
        let file = step.file();
        let mut state = self.0.lock();
        let Some(occupied) = occupied else { return state.set_usage(file, None) };

        let referenced: u64 = state.by_file.get(&file).into_iter().flatten().map(|list| list.bytes).sum();
        let excess = i128::from(occupied) - i128::from(referenced) * OCCUPIED_PERCENT_MAX / 100;
        state.set_usage(file, Some(Usage { occupied, excess }));
        if step == ReclaimStep::Check(file) {
            state.unpunched.insert(file);
            if excess > 0 {
                state.wasteful.insert(file);
            }
        }
    }
}
