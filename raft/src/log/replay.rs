//! Replay of WAL records into the state of the groups and of the data directory's metadata (small key-value pairs).
//!
//! A *frame* is the data of one flush. A *faulty* group has lost data that Raft's safety depends on, and is not opened.
//! A damaged entry does not make its group faulty as long as its term is known.

use super::{
    Entry, LogId,
    entry::{self, ENTRY_HEADER_LEN, EntryHeader, ReplicaKey},
    record::{HardState, Record, StateTable, kind},
    scan::{FileScan, ParsedRecord, ScanElement, ScannedFrame, describe_record, group_of},
    summary::Summary,
};
use crate::{DirectoryId, GroupId, ReplicaId};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Metadata key of the description of damage to the directory as a whole.
pub(super) const DAMAGE_REASON_KEY: &str = "log.damaged";
/// Metadata key of the id that the directory was given after it was found damaged as a whole.
pub(super) const REASSIGNED_DIRECTORY_ID_KEY: &str = "log.life";

/// State of groups and metadata after the records replayed so far.
#[derive(Default)]
pub(super) struct Replay {
    pub(super) groups: BTreeMap<GroupId, ReplayedGroup>,
    pub(super) metadata: BTreeMap<String, Bytes>,
    /// Locations of damage (WAL file, byte position) that an earlier recovery has reported.
    pub(super) known_damage: BTreeSet<(u64, u64)>,
    /// Locations of damage (WAL file, byte position) that this recovery is the first to find.
    pub(super) new_damage: Vec<(u64, u64)>,
    /// Reason why no group of the directory can be trusted, if such damage was found.
    pub(super) directory_fault: Option<String>,
    /// Whether that damage may have taken the hard state of whole groups.
    pub(super) lacks_state: bool,
    /// The first problem of each damaged WAL file, apart from damage to single entries.
    pub(super) damaged_files: BTreeMap<u64, String>,
    /// The replicas in the newest table, for records that follow a damaged table or a damaged creation.
    pub(super) later_replicas: BTreeMap<GroupId, ReplicaId>,
    /// The summary, until the replay has reached its limit.
    pub(super) summary: Option<Summary>,
}

#[derive(Default)]
pub(super) struct ReplayedGroup {
    pub(super) hard_state: HardState,
    pub(super) entries: BTreeMap<u64, ReplayedEntry>,
    /// The checkpoint (snapshot) that was installed last, if the record of that install is still in the WAL.
    pub(super) installed: Option<super::Checkpoint>,
    /// Whether the record that created the group is damaged.
    pub(super) is_unknown: bool,
    /// Whether this replay has made the group faulty.
    pub(super) is_newly_faulty: bool,
    /// Whether damage of unknown extent follows the group's last append.
    pub(super) may_lack_end: bool,
    /// Whether the replica is known only from the summary, so that a later replay would skip its entries.
    pub(super) lacks_creation: bool,
    /// Whether `installed` is in no record yet.
    pub(super) lacks_install: bool,
    pub(super) is_quarantined: bool,
    /// The missing entries that were [found](super::rescue) outside valid frames.
    pub(super) rescued: BTreeMap<u64, Entry>,
}

/// Header and location of an entry that the replay found in a WAL file.
#[derive(Clone, Copy)]
pub(super) struct ReplayedEntry {
    pub(super) header: EntryHeader,
    pub(super) file: u64,
    pub(super) position: u64,
    pub(super) is_damaged: bool,
}

/// The WAL file of an entry that is in none. Sequences begin at 1.
pub(super) const NO_FILE: u64 = 0;
/// Term of an entry whose header is damaged, until the end of the replay.
pub(super) const UNKNOWN_TERM: u64 = u64::MAX;

impl ReplayedEntry {
    pub(super) fn missing(id: LogId) -> Self {
        Self { header: EntryHeader::damaged(id), file: NO_FILE, position: 0, is_damaged: true }
    }

    /// Whether `next` directly follows this entry, by index and by position in the same file.
    pub(super) fn directly_precedes(&self, next: &ReplayedEntry) -> bool {
        let next_index = self.header.id.index + 1;
        let next_position = self.position + self.header.size();
        self.file == next.file && (next_index, next_position) == (next.header.id.index, next.position)
    }
}

impl Replay {
    pub(super) fn healthy_groups(&mut self) -> impl Iterator<Item = (GroupId, &mut ReplayedGroup)> {
        self.groups.iter_mut().filter(|(_, group)| group.hard_state.faulty.is_none()).map(|(id, group)| (*id, group))
    }

    fn note_damaged_file(&mut self, (file, position): (u64, u64), problem: &str) {
        self.damaged_files.entry(file).or_insert_with(|| format!("at byte {position}: {problem}"));
    }

    /// Replays the frames of a file, up to the byte position `limit` if there is one. Damage makes the groups concerned
    /// faulty.
    pub(super) fn replay_file(&mut self, scan: &FileScan, limit: Option<u64>) {
        let mut end = 0;
        for element in &scan.elements {
            if limit.is_some_and(|limit| element.position() >= limit) {
                break;
            }
            match element {
                ScanElement::Frame(frame) => {
                    self.replay_frame(scan.sequence, frame, limit.is_some());
                    end = frame.end;
                }
                ScanElement::Gap { position } => {
                    self.report_directory_damage(scan.sequence, *position, "frames are corrupt or missing")
                }
            }
        }

        if let Some(limit) = limit
            && end != limit
        {
            self.report_directory_damage(scan.sequence, end, "synced frames are missing");
        }
    }

    /// `is_superseded` says that a later file restates the hard state.
    fn replay_frame(&mut self, file: u64, frame: &ScannedFrame, is_superseded: bool) {
        self.advance_to((file, frame.position));
        if !frame.is_footer_valid || frame.is_corrected {
            self.note_damaged_file((file, frame.position), "a frame has wrong bits");
        }
        for (i, (item, start)) in frame.descriptors.iter().enumerate() {
            let is_dispensable = match item.kind {
                // Without the first, a start only lacks a safeguard.
                kind::APPLIED => true,
                kind::VOTE | kind::PURGE | kind::MOVED_TO_SEGMENTS | kind::METADATA | kind::WAL_FILES_RETIRED => {
                    is_superseded
                }
                _ => false,
            };
            match is_dispensable && frame.invalid_records.contains(&i) {
                true => {
                    self.note_damaged_file((file, frame.position + start), "a record that is not needed is corrupt")
                }
                false => self.replay_record(file, frame, i),
            }
        }
    }

    /// Replays record `i` of a frame.
    pub(super) fn replay_record(&mut self, file: u64, frame: &ScannedFrame, i: usize) {
        let (item, start) = &frame.descriptors[i];
        // The record's own position, not the frame's: several records of one frame may be found damaged, one after the
        // other.
        let position = frame.position + start;
        let group = group_of(item);
        if let Some(group) = group.filter(|group| !self.groups.contains_key(group))
            && let Some(replica) = self.later_replicas.get(&group)
        {
            let replayed = self.groups.entry(group).or_default();
            replayed.hard_state.replica = *replica;
            replayed.may_lack_end = self.directory_fault.is_some();
        }
        let replica = group.and_then(|g| self.groups.get(&g)).map(|g| g.hard_state.replica);
        let parsed = if frame.invalid_records.contains(&i) { None } else { frame.parse_record(i, replica) };

        if let (Some(group), None, Some(_)) = (group, replica, &self.directory_fault) {
            // The record that created the group may be in the damaged frame.
            self.groups.entry(group).or_default().is_unknown = true;
        }

        match (group, parsed) {
            (Some(group), Some(parsed)) => self.apply_to_group(group, parsed, file),
            (None, Some(ParsedRecord::Record(record))) => self.apply_to_directory(record),
            // The group was removed since, so a later table does not have it.
            (Some(_), None) if replica.is_none() && item.kind != kind::CREATE => {}
            (Some(_), None) if item.kind == kind::CREATE => {
                self.report_lost_state(file, position, "corrupt create record: replica id unknown");
            }
            (Some(group), None) if self.salvage_entries(group, file, frame, i) => {}
            (Some(group), None) => {
                let reason =
                    format!("corrupt record ({}) in WAL file {file:016x} at {position}", describe_record(item));
                self.report_group_damage(group, (file, position), reason);
            }
            (None, _) => self.report_directory_damage(
                file,
                position,
                "corrupt record affects all Raft groups in the data directory",
            ),
        }
    }

    /// Replays the damaged record `i` of a frame entry by entry. Returns false if it is not a record of entries.
    fn salvage_entries(&mut self, group: GroupId, file: u64, frame: &ScannedFrame, i: usize) -> bool {
        let (item, start) = &frame.descriptors[i];
        let holds_entries = matches!(item.kind, kind::APPEND | kind::CARRIED_FORWARD_ENTRIES);
        let (Some(replayed), Some(bytes)) =
            (self.groups.get_mut(&group), frame.damaged_records.get(&i).or(frame.entry_records.get(&i)))
        else {
            return false;
        };
        let count_max = (bytes.len() / ENTRY_HEADER_LEN) as u64;
        if !holds_entries
            || item.first >= item.end
            || item.end - item.first > count_max
            || item.end >= entry::INDEX_UPPER_BOUND
        {
            return false;
        }

        let base = frame.position + start;
        let unknown = |index| {
            let header = EntryHeader::damaged(LogId { term: UNKNOWN_TERM, index });
            ReplayedEntry { header, file, position: base, is_damaged: true }
        };
        let mut entries: BTreeMap<_, _> = (item.first..item.end).map(|index| (index, unknown(index))).collect();
        let owner = ReplicaKey { group, replica: replayed.hard_state.replica };
        for (header, position, is_intact) in entry::salvage(owner, bytes, item.first..item.end) {
            entries.insert(
                header.id.index,
                ReplayedEntry { header, file, position: base + position, is_damaged: !is_intact },
            );
        }
        replayed.add_entries(item.kind == kind::CARRIED_FORWARD_ENTRIES, entries.into_values());
        true
    }

    fn apply_to_group(&mut self, group: GroupId, parsed: ParsedRecord, file: u64) {
        if let ParsedRecord::Record(Record::Create(_)) = &parsed {
            self.groups.insert(group, ReplayedGroup::default());
        }
        let Some(replayed) = self.groups.get_mut(&group) else { return };
        match parsed {
            ParsedRecord::Entries { is_carried, entries } => {
                let entry = |(header, position)| ReplayedEntry { header, file, position, is_damaged: false };
                replayed.add_entries(is_carried, entries.into_iter().map(entry));
            }
            ParsedRecord::Record(Record::Remove) => {
                self.groups.remove(&group);
                self.later_replicas.remove(&group);
            }
            ParsedRecord::Record(record) => replayed.apply_record(record),
        }
    }

    fn apply_to_directory(&mut self, record: Record) {
        match record {
            Record::Metadata { key, value } => drop(self.metadata.insert(key, value)),
            Record::Table(table) => self.apply_hard_state_table(table),
            _ => {}
        }
    }

    fn apply_hard_state_table(&mut self, table: StateTable) {
        self.metadata = table.metadata;
        self.known_damage.extend(table.damage_locations);
        self.groups.retain(|group, _| table.groups.contains_key(group));
        for (group, hard_state) in table.groups {
            let replayed = self.groups.entry(group).or_default();
            if replayed.hard_state.replica != hard_state.replica {
                *replayed = ReplayedGroup { may_lack_end: self.directory_fault.is_some(), ..ReplayedGroup::default() };
            }
            let faulty = replayed.hard_state.faulty.take();
            let applied = replayed.hard_state.applied;
            replayed.hard_state = HardState { applied, ..hard_state };
            replayed.hard_state.faulty = replayed.hard_state.faulty.take().or(faulty);
            // An installed checkpoint above the purge point is of an earlier replica of the same id.
            replayed.installed =
                replayed.installed.take().filter(|installed| replayed.hard_state.purged >= Some(installed.last));
            replayed.drop_entries_moved_to_segments();
        }
    }

    fn report_group_damage(&mut self, group: GroupId, location: (u64, u64), reason: String) {
        if self.known_damage.contains(&location) {
            return;
        }
        self.new_damage.push(location);
        self.note_damaged_file(location, &reason);
        let replayed = self.groups.entry(group).or_default();
        replayed.is_newly_faulty |= replayed.hard_state.faulty.is_none();
        replayed.hard_state.faulty.get_or_insert(reason);
    }

    /// Reports damage that may have taken the hard state of whole groups.
    fn report_lost_state(&mut self, file: u64, position: u64, reason: &str) {
        self.lacks_state |= !self.known_damage.contains(&(file, position));
        self.report_directory_damage(file, position, reason);
    }

    /// Reports damage after which no group of the directory can be trusted.
    pub(super) fn report_directory_damage(&mut self, file: u64, position: u64, reason: &str) {
        self.advance_to((file, position));
        if !self.known_damage.contains(&(file, position)) {
            self.note_damaged_file((file, position), reason);
            self.groups.values_mut().for_each(|group| group.may_lack_end = true);
            self.new_damage.push((file, position));
            self.directory_fault.get_or_insert_with(|| format!("WAL file {file:016x} at {position}: {reason}"));
        }
    }

    /// Finishes the replay and marks groups that must not be opened as faulty. After damage to the directory as a whole
    /// it is unknown which replicas were created in it, so the directory gets a new id, which `new_id` returns.
    pub(super) fn finish(&mut self, new_id: impl FnOnce() -> DirectoryId) {
        let salvaged = self.salvage();
        if let Some(reason) = &self.directory_fault {
            self.metadata.insert(DAMAGE_REASON_KEY.into(), reason.clone().into());
            self.metadata.insert(REASSIGNED_DIRECTORY_ID_KEY.into(), Bytes::copy_from_slice(&new_id().0.to_be_bytes()));
        }
        for (group, replayed) in &mut self.groups {
            if let Some(reason) = self.directory_fault.as_ref().filter(|_| !salvaged.contains(group)) {
                replayed.hard_state.faulty.get_or_insert_with(|| reason.clone());
            } else if let Some(index) = replayed.first_missing_index() {
                replayed
                    .hard_state
                    .faulty
                    .get_or_insert_with(|| format!("entry {index} is missing from the write-ahead log"));
            } else if let Some(index) = replayed.infer_terms() {
                let reason = || format!("entry {index} is corrupt in the write-ahead log, and its term is unknown");
                replayed.hard_state.faulty.get_or_insert_with(reason);
            }
        }
    }

    /// Updates the locations of a group's entries whose bytes `from..from + len` of `file` were copied to position `to`
    /// of `new_file`.
    pub(super) fn update_entry_locations(
        &mut self,
        group: GroupId,
        (file, from, len): (u64, u64, u64),
        (new_file, to): (u64, u64),
    ) {
        let Some(replayed) = self.groups.get_mut(&group) else { return };
        for entry in replayed.entries.values_mut() {
            if entry.file == file && (from..from + len).contains(&entry.position) {
                entry.file = new_file;
                entry.position = to + (entry.position - from);
            }
        }
    }
}

impl ReplayedGroup {
    /// Returns the index after the last entry.
    pub(super) fn end(&self) -> u64 {
        self.entries.keys().next_back().map_or(self.hard_state.moved_end(), |last| last + 1)
    }

    fn add_entries(&mut self, is_carried: bool, entries: impl Iterator<Item = ReplayedEntry>) {
        let mut entries = entries.peekable();
        if !is_carried && let Some(first) = entries.peek() {
            self.entries.split_off(&first.header.id.index);
            self.may_lack_end = false;
        }
        for entry in entries {
            // The original of a carried entry is the better copy, for as long as its file is live.
            let LogId { term, index } = entry.header.id;
            let is_original =
                |other: &ReplayedEntry| !other.is_damaged && [other.header.id.term, UNKNOWN_TERM].contains(&term);
            if !entry.is_damaged || !self.entries.get(&index).is_some_and(is_original) {
                self.entries.insert(entry.header.id.index, entry);
            }
        }
        self.drop_entries_moved_to_segments();
    }

    /// Gives each entry whose header is damaged the term of the entries around it. Returns the index of the first for
    /// which those have different terms.
    fn infer_terms(&mut self) -> Option<u64> {
        let mut previous = self.hard_state.moved.as_ref().map_or(0, |moved| moved.upto.term);
        let applied = self.hard_state.applied;
        let mut unknown: Vec<&mut LogId> = Vec::new();
        for id in self.entries.values_mut().map(|entry| &mut entry.header.id) {
            if let Some(applied) = applied.filter(|applied| applied.index == id.index && id.term == UNKNOWN_TERM) {
                id.term = applied.term;
            }
            if id.term == UNKNOWN_TERM {
                unknown.push(id);
                continue;
            }
            if let Some(first) = unknown.first().filter(|_| id.term != previous) {
                return Some(first.index);
            }
            previous = id.term;
            unknown.drain(..).for_each(|id| id.term = previous);
        }
        unknown.first().map(|first| first.index)
    }

    pub(super) fn apply_record(&mut self, record: Record) {
        self.hard_state.apply(&record);
        match record {
            Record::Truncate { next } => drop(self.entries.split_off(&next)),
            Record::Install(checkpoint) => self.installed = Some(checkpoint),
            _ => {}
        }
        self.drop_entries_moved_to_segments();
    }

    fn drop_entries_moved_to_segments(&mut self) {
        if let Some(moved) = &self.hard_state.moved {
            self.entries = self.entries.split_off(&(moved.upto.index + 1));
        }
    }

    /// Returns the index of the first gap in the entries that follow the segments; `None` when there is no gap.
    pub(super) fn first_missing_index(&self) -> Option<u64> {
        let first = self.hard_state.moved_end();
        (first..).zip(self.entries.keys()).find(|(expected, index)| expected != *index).map(|(expected, _)| expected)
    }
}
