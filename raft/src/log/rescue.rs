//! Recovery from damage to the WAL that a [summary](super::summary) covers.
//!
//! 1. The summary replaces the replayed hard state. Entries that it lists and the replay lacks are *missing*.
//! 2. The WAL files are searched for those. An entry verifies without its frame, and in Raft its id determines its
//!    content.
//! 3. The next file's first frame *restates* them, as [damaged](super::damage) if they were not found.
//!
//! * **Invariant:** a later start gets the same logs from that frame, without the summary.

use super::{
    Entry, LogId,
    entry::{self, ENTRY_HEADER_LEN, EntryHeader, ReplicaKey},
    io::read_medium,
    record::{Record, kind},
    replay::{NO_FILE, Replay, ReplayedEntry, ReplayedGroup, UNKNOWN_TERM},
    wal::EncodedRecord,
    wal_files,
};
use crate::{GroupId, disk::Disk};
use bytes::{Buf, Bytes};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

impl Replay {
    /// Applies the summary once the replay has reached its limit, if damage has left the state in doubt.
    pub(super) fn advance_to(&mut self, location: (u64, u64)) {
        let Some(summary) = self.summary.take_if(|summary| summary.limit() <= location) else { return };
        let mut entries = self.groups.values().flat_map(|group| group.entries.values());
        if self.new_damage.is_empty() && entries.all(|entry| entry.header.id.term != UNKNOWN_TERM) {
            return;
        }

        self.directory_fault = None;
        self.lacks_state = false;
        self.metadata = summary.table.metadata;
        let mut replayed = std::mem::take(&mut self.groups);
        for (id, hard_state) in summary.table.groups {
            let known = replayed.remove(&id).filter(|group| group.hard_state.replica == hard_state.replica);
            let lacks_creation = known.is_none();
            let ReplayedGroup { entries: found, installed, .. } = known.unwrap_or_default();

            let mut entries = BTreeMap::new();
            for id in hard_state.outline.ids(hard_state.moved_end()).take_while(|_| hard_state.faulty.is_none()) {
                let found = found.get(&id.index).filter(|entry| entry.header.id == id);
                entries.insert(id.index, found.copied().unwrap_or(ReplayedEntry::missing(id)));
            }
            let group = ReplayedGroup { hard_state, entries, installed, lacks_creation, ..ReplayedGroup::default() };
            self.groups.insert(id, group);
        }
    }

    /// Searches these WAL files for the missing and damaged entries. An operator may have put a file back.
    pub(super) async fn rescue_entries(&mut self, disk: &dyn Disk, files: &[u64]) -> io::Result<()> {
        // The owners of the missing entries, by term and index.
        let mut wanted = BTreeMap::<(u64, u64), Vec<ReplicaKey>>::new();
        for (id, group) in self.healthy_groups() {
            let owner = ReplicaKey { group: id, replica: group.hard_state.replica };
            let mut ids = BTreeSet::new();
            for entry in group.entries.values_mut().filter(|entry| entry.is_damaged || group.lacks_creation) {
                let LogId { term, index } = entry.header.id;
                ids.extend([(term, index), (term, index + 1)]);
                if group.lacks_creation {
                    *entry = ReplayedEntry::missing(entry.header.id);
                }
            }
            ids.into_iter().for_each(|id| wanted.entry(id).or_default().push(owner));
        }

        let mut found = BTreeMap::new();
        for sequence in files.iter().filter(|_| !wanted.is_empty()) {
            let file = disk.open(&wal_files::path(*sequence), false).await?;
            let bytes = read_medium(&*file, 0, usize::try_from(file.len().await?).unwrap_or(usize::MAX)).await?.bytes;
            for (owner, entry) in find_entries(&bytes, &wanted) {
                found.insert((owner.group, LogId { term: entry.term, index: entry.index }), entry);
            }
        }

        for (&(owner, id), entry) in &found {
            let group = self.groups.entry(owner).or_default();
            let stored = |id: LogId| group.entries.get(&id.index).filter(|stored| stored.header.id == id);
            // An earlier start may have added the entry for a whole lost end, of which it would restore only a part.
            let next = LogId { index: id.index + 1, ..id };
            let may_mark_end = found.contains_key(&(owner, next)) && stored(next).is_none();
            if stored(id).is_some_and(|stored| stored.file == NO_FILE || (stored.is_damaged && !may_mark_end)) {
                group.entries.insert(id.index, ReplayedEntry::missing(id));
                group.rescued.insert(id.index, entry.clone());
            }
        }
        Ok(())
    }

    /// Returns the records that restate the end of each log and its missing entries. Those entries then have their
    /// positions within the records, until [`locate_restated`](Self::locate_restated) is called.
    pub(super) fn restate(&mut self) -> Vec<EncodedRecord> {
        let may_lack_truncation = !self.new_damage.is_empty();
        let mut records = Vec::new();
        for (id, group) in self.healthy_groups() {
            let owner = ReplicaKey { group: id, replica: group.hard_state.replica };
            if let Some(checkpoint) = group.installed.clone().filter(|_| group.lacks_install) {
                records.push(EncodedRecord::from_record(Some(id), &Record::Install(checkpoint)));
            }
            if may_lack_truncation {
                records.push(EncodedRecord::from_record(Some(id), &Record::Truncate { next: group.end() }));
            }

            let mut missing: Vec<_> = group.entries.values_mut().filter(|entry| entry.file == NO_FILE).collect();
            missing.iter_mut().for_each(|entry| entry.is_damaged = !group.rescued.contains_key(&entry.header.id.index));
            for run in
                missing.chunk_by_mut(|a, b| a.header.id.index + 1 == b.header.id.index && a.is_damaged == b.is_damaged)
            {
                let first = run[0].header.id.index;
                let end = first + run.len() as u64;
                let encoded = match run[0].is_damaged {
                    true => entry::encode_damaged(owner, run.iter().map(|entry| entry.header)),
                    false => {
                        entry::encode(owner, (first..end).filter_map(|index| group.rescued.remove(&index)).collect())
                    }
                };
                for (entry, encoded) in run.iter_mut().zip(encoded.entries) {
                    (entry.header, entry.position) = (encoded.header, encoded.position);
                }
                let kind = kind::CARRIED_FORWARD_ENTRIES;
                records.push(EncodedRecord { group: id.0, kind, first, end, parts: encoded.parts });
            }
        }
        records
    }

    /// Notes that the restating `records` were written to these `positions` of `file`.
    pub(super) fn locate_restated(&mut self, records: &[EncodedRecord], file: u64, positions: &[u64]) {
        for (record, start) in
            records.iter().zip(positions).filter(|(record, _)| record.kind == kind::CARRIED_FORWARD_ENTRIES)
        {
            let group = self.groups.entry(GroupId(record.group)).or_default();
            for (_, entry) in group.entries.range_mut(record.first..record.end) {
                (entry.file, entry.position) = (file, start + entry.position);
            }
        }
    }
}

/// Returns the intact entries in `bytes` that are `wanted`, wherever they begin.
fn find_entries(bytes: &[u8], wanted: &BTreeMap<(u64, u64), Vec<ReplicaKey>>) -> Vec<(ReplicaKey, Entry)> {
    let mut found = Vec::new();
    let mut rest = bytes;
    while rest.len() >= ENTRY_HEADER_LEN {
        // Most of a new file is zeros, and a header's checksum is not.
        let mut step = if rest[0] == 0 && rest.starts_with(&[0; 512]) { 512 - ENTRY_HEADER_LEN } else { 1 };
        if rest[5] | rest[6] | rest[7] == 0
            && let Some(owners) = wanted.get(&((&rest[8..]).get_u64_le(), (&rest[16..]).get_u64_le()))
            && let Some((owner, header)) =
                owners.iter().find_map(|owner| Some((*owner, EntryHeader::parse(rest, *owner)?)))
            && let Some(payload) = rest[ENTRY_HEADER_LEN..].get(..header.len as usize)
            && let Some(entry) = header.to_entry(Bytes::copy_from_slice(payload).into())
        {
            step = ENTRY_HEADER_LEN + payload.len();
            found.push((owner, entry));
        }
        rest = &rest[step..];
    }
    found
}
