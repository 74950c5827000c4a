//! The records of the log. Replaced records and tombstones stay for readers that lag, each kind within a budget.
//!
//! **Invariant:** a tombstone outlives the records that it has replaced, or a new reader would take those for current.

use super::{Query, Record};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The bytes of replaced records that a log keeps: some thousand commits.
const REPLACED_BYTES_MAX: usize = 512 << 10;
/// The bytes of tombstones that a log keeps. A reader that misses one keeps the deleted key, so this is more.
const TOMBSTONE_BYTES_MAX: usize = 4 << 20;

pub(super) struct CompactedLog {
    records: BTreeMap<u64, Arc<Record>>,
    end: u64,
    replaced: Removable,
    tombstones: Removable,
}

/// The offsets and total size of records that compaction may remove.
#[derive(Default)]
struct Removable {
    offsets: BTreeSet<u64>,
    bytes: usize,
}

impl Removable {
    fn add(&mut self, record: &Record) {
        self.offsets.insert(record.offset);
        self.bytes += record.size_bytes();
    }

    /// Removes the oldest of these records, and returns its offset.
    fn remove_oldest(&mut self, records: &mut BTreeMap<u64, Arc<Record>>) -> Option<u64> {
        let offset = self.offsets.pop_first()?;
        self.bytes -= records.remove(&offset).map_or(0, |record| record.size_bytes());
        Some(offset)
    }
}

impl CompactedLog {
    pub(super) fn new(start: u64) -> Self {
        Self { records: BTreeMap::new(), end: start, replaced: Removable::default(), tombstones: Removable::default() }
    }

    pub(super) fn first_offset(&self) -> Option<u64> {
        self.records.keys().next().copied()
    }

    /// Returns the offset of the next record.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Appends a record, which must have the offset [`end`](Self::end), in place of its key's current one.
    pub(super) fn append(&mut self, record: Record, replaced: Option<&Record>) -> Arc<Record> {
        debug_assert_eq!(record.offset, self.end);
        self.end += 1;
        if let Some(replaced) = replaced {
            self.replaced.add(replaced);
        }
        if record.is_tombstone() {
            self.tombstones.add(&record);
        }
        let record = Arc::new(record);
        self.records.insert(record.offset, record.clone());

        let mut removed_tombstone = None;
        while self.tombstones.bytes > TOMBSTONE_BYTES_MAX {
            removed_tombstone = self.tombstones.remove_oldest(&mut self.records);
        }
        while let Some(&oldest) = self.replaced.offsets.first()
            && (self.replaced.bytes > REPLACED_BYTES_MAX || Some(oldest) < removed_tombstone)
        {
            self.replaced.remove_oldest(&mut self.records);
        }
        record
    }

    pub(super) fn select(&self, query: Query) -> Vec<Arc<Record>> {
        let mut all = self.records.values();
        let found = match query {
            Query::From { offset, bytes_max } => {
                let mut bytes = 0;
                let records = self.records.range(offset..).map(|(_, record)| record.clone());
                let has_room = |record: &Arc<Record>| {
                    let has_room = bytes < bytes_max;
                    bytes += record.size_bytes();
                    has_room
                };
                return records.take_while(has_room).collect();
            }
            Query::AtTime(time_ms) => all.find(|record| record.timestamp_ms >= time_ms),
            Query::LargestTimestamp => all.min_by_key(|record| Reverse(record.timestamp_ms)),
        };
        found.into_iter().cloned().collect()
    }
}
