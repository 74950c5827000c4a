//! Fuzz target for recovery: the input is a program that writes a whole data directory and then damages it.

use super::{DIRECTORY, OWNER, fix_wal_crcs, run_on_sim_disk, sample_entry};
use crate::{
    GroupId,
    env::{Env, TaskSet},
    log::{
        Checkpoint, Directory, Entry, Group, Health, LogId, Options, checkpoint as files,
        entry::{self, ReplicaKey},
        frame::{self, CrcSeed, FrameRecord},
        identity,
        record::{HardState, Record, SegmentProgress, StateTable, kind},
        wal::EncodedRecord,
        wal_files,
    },
    testing::{disk::SimDisk, fuzz::Input},
};
use bytes::Bytes;
use std::{collections::BTreeMap, sync::Arc};

const OTHER_GROUP: GroupId = GroupId(1025);
/// Maximum number of corruptions of one disk: after hundreds nothing would be left to recover, and a run would take a
/// second.
const CORRUPTIONS_MAX: usize = 8;

/// Fuzzes recovery. Checks that no entry is read that was never written (unless it was forged with a valid checksum),
/// that a healthy group is healthy with the same content at the next start, and that a faulty one stays faulty.
pub(crate) fn recovery(data: &[u8]) {
    let mut input = Input::new(data);
    let (files, written) = DirectoryBuilder::default().build(&mut input);
    run_on_sim_disk(files, |disk, env| async move {
        let Some(first) = recover_groups(&disk, env, &written).await else { return };

        // Only the process crashes, so its unsynced writes survive.
        let tasks = TaskSet::default();
        let env = Env::simulated(8, 1_700_000_000_000, tasks.clone());
        let second = recover_groups(&disk.restart_keeping_unsynced(env.clone()), env, &written).await;
        assert_eq!(second.as_ref(), Some(&first), "the second recovery differs from the first");
        tasks.crash();
    });
}

/// Content of a healthy group: replica, vote, purge point, last entry, entries with their bytes.
type GroupContent = (u64, Option<Bytes>, Option<LogId>, Option<LogId>, Vec<Entry>);
/// Groups of a directory; `None` for a faulty one.
type RecoveredGroups = BTreeMap<GroupId, Option<GroupContent>>;

async fn recover_groups(disk: &Arc<SimDisk>, env: Env, written: &WrittenEntries) -> Option<RecoveredGroups> {
    let options = Options { wal_file_bytes: 16 << 10, cache_bytes: 8 << 10, ..Options::default() };
    let directory = Directory::open(disk.clone(), options, env).await.ok()?;

    let mut recovered = RecoveredGroups::new();
    for (id, replica, health) in directory.groups() {
        let content = match (health, directory.group(id)) {
            (Health::Good, Some(group)) => {
                let entries = read_entries(&group).await;
                let was_written = |entry: &Entry| written.forged || written.entries.contains(entry);
                assert!(entries.iter().all(was_written), "recovered an entry that was never written");
                Some((replica.0, group.vote(), group.purged(), group.last(), entries))
            }
            _ => None,
        };
        recovered.insert(id, content);
    }

    directory.close().await;
    Some(recovered)
}

/// Reads the entries that Raft may request. Entries in segments are left out, since this fuzz target writes no segment
/// files.
async fn read_entries(group: &Group) -> Vec<Entry> {
    let from = group.purged().max(group.applied()).map_or(0, |id| id.index + 1);
    group.read(from, u64::MAX, usize::MAX).await.unwrap_or_default()
}

#[derive(Default)]
struct DirectoryBuilder {
    files: BTreeMap<String, Vec<u8>>,
    /// Sequence number and length in bytes of each WAL file written so far.
    wal_file_lens: Vec<(u64, u64)>,
    groups: BTreeMap<GroupId, HardState>,
    next_indexes: BTreeMap<GroupId, u64>,
    sync_seq: u64,
    digest: u32,
    written: WrittenEntries,
}

/// All entries that the input wrote, and so the only ones that recovery may return unless data were forged.
#[derive(Default)]
struct WrittenEntries {
    entries: Vec<Entry>,
    /// Whether bytes were changed and their checksums corrected.
    forged: bool,
}

impl DirectoryBuilder {
    fn build(mut self, input: &mut Input<'_>) -> (BTreeMap<String, Vec<u8>>, WrittenEntries) {
        let flags = input.u8();
        self.files.insert("directory".into(), identity::encode(DIRECTORY, identity::FIRST_VERSION).to_vec());
        for sequence in 1..=1 + u64::from(flags & 3) {
            self.write_wal_file(sequence, input);
        }

        let newest = self.wal_file_lens.last().map_or(0, |(sequence, _)| *sequence) + u64::from(flags >> 7);
        self.files.insert(
            wal_files::NEWEST_FILE_MARKER_PATH.into(),
            wal_files::encode_newest_file_marker(DIRECTORY, newest).to_vec(),
        );
        if flags & 16 != 0 {
            let path = files::restart_checkpoint_path(OWNER);
            self.files.insert(path, files::encode(OWNER, &arbitrary_checkpoint(input)).to_vec());
        }

        for _ in 0..CORRUPTIONS_MAX {
            if input.is_empty() {
                break;
            }
            self.corrupt_file(input);
        }

        (self.files, self.written)
    }

    fn write_wal_file(&mut self, sequence: u64, input: &mut Input<'_>) {
        let seed = CrcSeed::new(DIRECTORY, sequence);
        let mut bytes = Vec::new();
        for frame_index in 0..=input.below(5) {
            let mut records = Vec::new();
            if frame_index == 0 {
                let table = StateTable {
                    files: self.wal_file_lens.clone(),
                    groups: self.groups.clone(),
                    ..StateTable::default()
                };
                records.push(EncodedRecord::from_record(None, &Record::Table(table)));
            }
            for _ in 0..input.below(5) {
                let record = self.generate_record(input);
                records.push(record);
            }

            let pieces: Vec<FrameRecord<'_>> = records.iter().map(EncodedRecord::as_frame_record).collect();
            let frame = frame::encode(seed, self.sync_seq + 1, self.digest, &pieces);
            (self.sync_seq, self.digest) = (self.sync_seq + 1, frame.digest);
            bytes.extend(frame.parts.concat());
        }

        self.wal_file_lens.push((sequence, bytes.len() as u64));
        self.files.insert(wal_files::path(sequence), bytes);
    }

    fn generate_record(&mut self, input: &mut Input<'_>) -> EncodedRecord {
        let choice = input.u8();
        let group = if choice & 128 == 0 { OWNER.group } else { OTHER_GROUP };
        let record = match choice & 15 {
            0..5 => return self.generate_append(group, choice, input),
            5 => Record::Vote(Bytes::copy_from_slice(input.bytes(2))),
            6 | 7 => {
                let next = input.u64();
                self.next_indexes.insert(group, next);
                Record::Truncate { next }
            }
            8 => Record::Purge { upto: arbitrary_log_id(input), skip: input.u8() % 2 == 1 },
            9 => Record::Install(arbitrary_checkpoint(input)),
            10 => Record::Create(OWNER.replica),
            11 => Record::Remove,
            12 => Record::MovedToSegments(SegmentProgress {
                upto: arbitrary_log_id(input),
                offset: input.u64(),
                ..SegmentProgress::reset_after(arbitrary_log_id(input), input.u64())
            }),
            13 => Record::Metadata { key: "k".into(), value: Bytes::copy_from_slice(input.bytes(1)) },
            14 => Record::Retired { next: input.u64() },
            // Arbitrary bytes, which may not be a valid record of this kind.
            _ => {
                let kind = input.u8();
                let parts = vec![Bytes::copy_from_slice(input.bytes(40))];
                return EncodedRecord { group: group.0, kind, first: 0, end: input.u64(), parts };
            }
        };

        let group = if matches!(record, Record::Metadata { .. } | Record::Retired { .. }) { None } else { Some(group) };
        match (group, &record) {
            (Some(group), Record::Create(_)) => self.groups.entry(group).or_default().apply(&record),
            (Some(group), Record::Remove) => drop(self.groups.remove(&group)),
            (Some(group), _) => {
                if let Some(hard_state) = self.groups.get_mut(&group) {
                    hard_state.apply(&record);
                }
            }
            (None, _) => {}
        }

        EncodedRecord::from_record(group, &record)
    }

    fn generate_append(&mut self, group: GroupId, choice: u8, input: &mut Input<'_>) -> EncodedRecord {
        let shape = input.u8();
        let next = self.next_indexes.entry(group).or_default();
        // Mostly the next index; sometimes one that leaves a hole or replaces entries.
        let first = if choice & 64 == 0 { *next } else { input.u64() };

        let count = u64::from(shape & 3) + 1;
        let indexes = first..first.saturating_add(count);
        let entry = |index| sample_entry(index % (1 << 40), u64::from(shape >> 4), usize::from(shape & 12) * 3);
        let entries: Vec<Entry> = indexes.map(|index| Entry { index, ..entry(index) }).collect();
        *next = entries.last().map_or(first, |last| last.index.saturating_add(1));
        let end = if choice & 32 == 0 { *next } else { input.u64() };

        self.written.entries.extend(entries.iter().cloned());
        let kind = if choice & 16 == 0 { kind::APPEND } else { kind::CARRIED_FORWARD_ENTRIES };
        let owner = ReplicaKey { group, replica: OWNER.replica };
        EncodedRecord { group: group.0, kind, first, end, parts: entry::encode(owner, entries).parts }
    }

    /// Damages the disk once: removes, truncates, extends or changes a file, and sometimes corrects the checksums after
    /// a change.
    fn corrupt_file(&mut self, input: &mut Input<'_>) {
        let mode = input.u8();
        let names: Vec<String> = self.files.keys().cloned().collect();
        let Some(name) = names.get(input.below(names.len())) else { return };
        let position = usize::from(input.u16());
        let Some(file) = self.files.get_mut(name) else { return };

        match mode % 8 {
            0 => drop(self.files.remove(name)),
            1 => file.truncate(position),
            2 => file.extend(std::iter::repeat_n(0, position.min(8192))),
            3 => {
                let start = (position / 512 * 512).min(file.len());
                let end = (start + 512).min(file.len());
                file[start..end].fill(0);
            }
            4 => {
                let byte = input.u8();
                if let (Some(target), Some(sequence)) = (file.get_mut(position), wal_sequence(name)) {
                    *target = byte;
                    self.written.forged = true;
                    fix_wal_crcs(CrcSeed::new(DIRECTORY, sequence), file);
                }
            }
            _ => {
                let mask = input.u8();
                if let Some(target) = file.get_mut(position) {
                    *target ^= mask;
                }
            }
        }
    }
}

fn wal_sequence(path: &str) -> Option<u64> {
    wal_files::parse_sequence(path.strip_prefix("wal/")?)
}

fn arbitrary_log_id(input: &mut Input<'_>) -> LogId {
    // Indexes may be above the bound that readers accept; only `u64::MAX` could not be written, since one is added to
    // it.
    LogId { term: u64::from(input.u8() % 8), index: input.u64().min(u64::MAX - 1) }
}

fn arbitrary_checkpoint(input: &mut Input<'_>) -> Checkpoint {
    let last = arbitrary_log_id(input);
    let offset = input.u64();
    let machine = Bytes::copy_from_slice(input.bytes(3));
    Checkpoint { last, offset, membership: Bytes::from_static(b"members"), machine }
}

/// Returns seed inputs for the fuzzer.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    // One file, one frame: create, vote, two appends.
    let plain = vec![0, 0, 4, 10, 5, b'a', b'b', 0, 0x11, 0, 0x12];
    // Two files, frames with appends of two groups, a truncation, a seal.
    let two_files = vec![1, 2, 3, 10, 138, 0, 0x13, 2, 0, 0x12, 128, 0x15, 0, 1, 2, 6, 2, 0, 0x21, 1, 5, b'v', b'w'];
    let install =
        vec![16, 1, 3, 10, 0, 0x13, 9, 1, 40, 80, b'm', b'm', b'm', 1, 64, 0x11, 41, 1, 40, 80, b'm', b'm', b'm'];
    let purge = vec![2, 1, 3, 10, 0, 0x13, 8, 1, 1, 0, 0, 0, 0, 2, 12, 1, 1, 7, 1, 1, 7, 14, 1, 0, 2, 13, b'n', 11];

    let damaged = |base: &[u8], corruption: &[u8]| [base, corruption].concat();
    vec![
        damaged(&plain, &[5, 2, 0x40, 0, 1]),
        damaged(&two_files, &[3, 2, 0, 16]),
        damaged(&two_files, &[0, 2, 0, 0]),
        damaged(&two_files, &[1, 3, 0, 16]),
        damaged(&plain, &[4, 2, 0x50, 0, 9]),
        plain,
        two_files,
        install,
        purge,
    ]
}
