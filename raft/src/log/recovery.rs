//! Recovery of the write-ahead log at start.
//!
//! ```text
//!  newest file whose first frame is a table ─▶ which older files are live, and where each ends
//!  older files, ascending ─▶ replay; all of it was synced, so invalid data is damage
//!  newest file            ─▶ replay; an invalid last frame is a torn write and is discarded
//!                            a valid last frame may not be synced yet, so its effects are copied to a new file
//! ```
//! Old files are never appended to. The unproven last frame (the *tail*) is copied to the new file and then ignored in
//! the old one.
//!
//! * **Invariant:** files after the newest one with a table hold nothing that was acknowledged. None of them may be
//!   missing, up to the highest sequence in the WAL directory or in `wal/newest`: a missing file may have held
//!   acknowledged data.
//!
//! A *frame* is the data of one flush. A *table* is the record with the hard state of all groups that starts each file.
//! A file's *sequence* is the number in its name.

use super::{
    OpenError,
    frame::{self, CrcSeed},
    io::read_medium,
    record::{NO_GROUP, Record, StateTable, kind},
    replay::{Replay, ReplayedEntry},
    scan::{FileScan, ScanElement, ScannedFrame, scan_frames},
    wal::EncodedRecord,
    wal_files,
};
use crate::{
    DirectoryId, GroupId,
    disk::{BLOCK, Disk, File},
    env::Env,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

/// Result of reading the write-ahead log.
pub(super) struct RecoveredWal {
    pub(super) replay: Replay,
    /// WAL files that are still needed: sequence, handle, end in bytes.
    pub(super) files: Vec<(u64, Arc<dyn File>, u64)>,
    /// Records of the last frame, which is not proven synced, each as (group, byte position in the file, length in
    /// bytes, record).
    pub(super) tail: Vec<(u64, u64, u64, EncodedRecord)>,
    /// Sequence of the file with the tail.
    pub(super) tail_file: u64,
    pub(super) next_sequence: u64,
    pub(super) sync_seq: u64,
    pub(super) digest: u32,
    /// Sequences of the WAL files that are no longer part of the WAL.
    pub(super) obsolete_files: Vec<u64>,
    /// Sequences of the shared files.
    pub(super) shared_files: Vec<u64>,
    pub(super) spares: Vec<String>,
}

/// Listing of the WAL directory: the sequences of its WAL files and shared files, and the paths of its spare files.
#[derive(Default)]
struct WalListing {
    sequences: Vec<u64>,
    shared_files: Vec<u64>,
    spares: Vec<String>,
}

async fn list_wal_files(disk: &dyn Disk) -> io::Result<WalListing> {
    let mut listing = WalListing::default();
    for name in disk.list(wal_files::WAL_DIR).await? {
        match wal_files::parse_sequence(&name) {
            Some(sequence) => listing.sequences.push(sequence),
            None if name.starts_with("spare-") => listing.spares.push(format!("{}/{name}", wal_files::WAL_DIR)),
            None => listing.shared_files.extend(wal_files::parse_shared_sequence(&name)),
        }
    }
    listing.sequences.sort_unstable();
    Ok(listing)
}

/// Reads a whole WAL file and scans it for frames; returns the scan and the open file.
async fn scan_file(disk: &dyn Disk, id: DirectoryId, sequence: u64) -> Result<(FileScan, Arc<dyn File>), OpenError> {
    let file = disk.open(&wal_files::path(sequence), false).await?;
    let seed = CrcSeed::new(id, sequence);
    let len = usize::try_from(file.len().await?).unwrap_or(usize::MAX);
    let mut scanned = scan_frames(seed, sequence, &file.read_at(0, len).await.unwrap_or_default());
    if !scanned.is_intact() {
        // Torn or damaged, or only wrong in the page cache: read again from the disk itself.
        file.forget().await?;
        let read = read_medium(&*file, 0, len).await?;
        scanned = scan_frames(seed, sequence, &read.bytes);
        if let Some((error, blocks)) = read.unreadable {
            tracing::error!(%error, blocks = blocks.len(), "parts of a WAL file cannot be read");
            scanned.note_unreadable(&blocks);
        }
    }
    match scanned.unsupported_version {
        Some(found) => Err(OpenError::Version { file: wal_files::path(sequence), found, known: frame::VERSION }),
        None => Ok((scanned, file)),
    }
}

/// Replays the files in the WAL directory. `is_new`: the data directory was never used, so there is nothing to replay.
pub(super) async fn recover(
    disk: &dyn Disk,
    id: DirectoryId,
    is_new: bool,
    env: &Env,
) -> Result<RecoveredWal, OpenError> {
    let WalListing { sequences, shared_files, spares } = list_wal_files(disk).await?;
    let mut recovered = RecoveredWal {
        replay: Replay::default(),
        files: Vec::new(),
        tail: Vec::new(),
        tail_file: 0,
        next_sequence: sequences.last().map_or(1, |s| s + 1),
        sync_seq: 0,
        digest: 0,
        obsolete_files: Vec::new(),
        shared_files,
        spares,
    };

    if is_new {
        recovered.obsolete_files = sequences;
        return Ok(recovered);
    }

    let Some((mut scan, file, table)) = find_newest_file(disk, id, &sequences, &mut recovered.replay).await? else {
        let why = format!("none of its {} files starts with a valid state table", sequences.len());
        return Err(OpenError::Damaged { file: "the write-ahead log".into(), why });
    };
    // A file that has lost its end looks like one whose last write was torn. The first frame has synced its length.
    let len = file.len().await?;
    if len < wal_files::initial_len(&table.metadata, scan.sequence) && scan.elements.len() > 1 {
        scan.note_unreadable(&[len / BLOCK * BLOCK]);
    }
    recovered.replay_older_files(disk, id, &sequences, &scan, &table).await?;
    recovered.replay_newest_file(&mut scan, file);

    // Each file's name was durable before the next file was created, so none may be missing up to the newest name.
    let recorded_newest = wal_files::newest_sequence(disk, id).await?;
    let highest_sequence = recorded_newest.into_iter().chain(sequences.last().copied()).max().unwrap_or(0);
    if let Some(missing) =
        (scan.sequence + 1..=highest_sequence).find(|sequence| sequences.binary_search(sequence).is_err())
    {
        recovered.replay.report_lost_state(missing, 0, "the newest file is missing");
    }
    recovered.next_sequence = highest_sequence + 1;

    let live: Vec<u64> = recovered.files.iter().map(|(sequence, ..)| *sequence).collect();
    recovered.obsolete_files = sequences.into_iter().filter(|sequence| !live.contains(sequence)).collect();
    recovered.replay.finish(|| DirectoryId(env.random_u64()));
    Ok(recovered)
}

/// Finds the newest file that starts with a table. Later files are empty, or their first frame is damaged.
async fn find_newest_file(
    disk: &dyn Disk,
    id: DirectoryId,
    sequences: &[u64],
    replay: &mut Replay,
) -> Result<Option<(FileScan, Arc<dyn File>, StateTable)>, OpenError> {
    for sequence in sequences.iter().rev() {
        let (scan, file) = scan_file(disk, id, *sequence).await?;
        let first = match scan.elements.first() {
            Some(ScanElement::Frame(frame)) if frame.position == 0 => frame.hard_state_table(),
            _ => None,
        };

        match first {
            Some(Record::Table(table)) => {
                // A first frame that is torn was never part of the log, table or not.
                let torn =
                    scan.elements.len() == 1 && matches!(&scan.elements[0], ScanElement::Frame(f) if !f.is_intact());
                if !torn {
                    replay.known_damage.extend(&table.damage_locations);
                    return Ok(Some((scan, file, table)));
                }
            }
            _ if matches!(scan.elements[..], [ScanElement::Gap { .. }] | [_, _, ..]) => {
                replay.report_lost_state(*sequence, 0, "first frame is corrupt");
            }
            _ => {}
        }
    }
    Ok(None)
}

impl RecoveredWal {
    async fn replay_older_files(
        &mut self,
        disk: &dyn Disk,
        id: DirectoryId,
        sequences: &[u64],
        newest: &FileScan,
        table: &StateTable,
    ) -> Result<(), OpenError> {
        let needed_from = first_needed_sequence(newest);
        for (sequence, end) in table.files.iter().filter(|(s, _)| *s >= needed_from) {
            if !sequences.contains(sequence) {
                self.replay.report_directory_damage(*sequence, 0, "the file is missing");
                continue;
            }
            let (scan, file) = scan_file(disk, id, *sequence).await?;
            self.replay.replay_file(&scan, Some(*end));
            self.files.push((*sequence, file, *end));
        }
        Ok(())
    }

    fn replay_newest_file(&mut self, scan: &mut FileScan, file: Arc<dyn File>) {
        let mut synced_end = None;
        if let Some(ScanElement::Frame(frame)) = scan.elements.last()
            && !frame.is_intact()
        {
            tracing::info!(
                file = scan.sequence,
                position = frame.position,
                "discarding torn WAL frame, which was never acknowledged"
            );
            self.sync_seq = frame.sync_seq;
            synced_end = Some(frame.position);
            scan.elements.pop();
        }

        self.replay.replay_file(scan, None);
        let mut frames =
            scan.elements.iter().filter_map(|it| if let ScanElement::Frame(it) = it { Some(it) } else { None });
        let Some(last) = frames.next_back() else { return };
        self.sync_seq = self.sync_seq.max(last.sync_seq);
        self.digest = last.digest;
        if let Some(ScanElement::Gap { .. }) = scan.elements.last() {
            return self.files.push((scan.sequence, file, last.end));
        }

        // Even an empty last frame is left out: if a power loss took it later, the file would look truncated.
        let end = synced_end.unwrap_or(last.position);
        if end == last.position {
            self.tail = tail_records(last);
            self.tail_file = scan.sequence;
        }
        if end > 0 {
            self.files.push((scan.sequence, file, end));
        }
    }

    /// Takes the tail, rewritten as records for the first frame of the next file. The records restate only those
    /// effects of the tail that the table lacks, and replaying them twice changes nothing. Returns the old location
    /// (group, position, length) of each record, and the records.
    pub(super) fn take_tail_as_records(&mut self) -> (Vec<(u64, u64, u64)>, Vec<EncodedRecord>) {
        let tail = std::mem::take(&mut self.tail);
        let Some(tail_start) = tail.iter().map(|(_, start, ..)| *start).min() else { return Default::default() };
        let in_tail = |entry: &ReplayedEntry| entry.file == self.tail_file && entry.position >= tail_start;
        let healthy_group = |group| {
            let replayed =
                self.replay.groups.get(&GroupId(group)).filter(|replayed| replayed.hard_state.faulty.is_none());
            replayed.filter(|_| group != NO_GROUP)
        };

        let mut carried: Vec<((u64, u64, u64), EncodedRecord)> = Vec::new();
        for group in tail.iter().map(|(group, ..)| *group).collect::<BTreeSet<_>>() {
            let Some(replayed) = healthy_group(group) else { continue };
            let after_older_entries =
                replayed.entries.iter().rev().find(|(_, entry)| !in_tail(entry)).map(|(index, _)| index + 1);
            let next = after_older_entries
                .unwrap_or_else(|| replayed.hard_state.moved.as_ref().map_or(0, |moved| moved.upto.index + 1));
            let mut records = vec![Record::Truncate { next }];
            let has_install = tail
                .iter()
                .any(|(record_group, .., encoded)| *record_group == group && encoded.kind == kind::INSTALL_CHECKPOINT);
            if let Some(checkpoint) = replayed.installed.clone().filter(|_| has_install) {
                records.push(Record::Install(checkpoint));
                records.extend(replayed.hard_state.purged.map(|upto| Record::Purge { upto, skip: false }));
                records.extend(replayed.hard_state.moved.clone().map(Record::MovedToSegments));
            }
            carried.extend(
                records.iter().map(|record| ((group, 0, 0), EncodedRecord::from_record(Some(GroupId(group)), record))),
            );
        }

        for (group, start, len, encoded) in &tail {
            let (Some(replayed), kind::APPEND | kind::CARRIED_FORWARD_ENTRIES) = (healthy_group(*group), encoded.kind)
            else {
                continue;
            };
            let in_record = |entry: &&ReplayedEntry| in_tail(entry) && (*start..start + len).contains(&entry.position);
            for run in split_into_contiguous_runs(replayed.entries.values().filter(in_record)) {
                let first = run[0];
                let last = run[run.len() - 1];
                let range = first.position..last.position + last.header.size();
                let position_in_record =
                    |position: u64| usize::try_from(position - start).expect("position within a record fits in usize");
                let parts =
                    vec![encoded.parts[0].slice(position_in_record(range.start)..position_in_record(range.end))];
                let first = first.header.id.index;
                let end = last.header.id.index + 1;
                let encoded = EncodedRecord { group: *group, kind: kind::CARRIED_FORWARD_ENTRIES, first, end, parts };
                carried.push(((*group, range.start, range.end - range.start), encoded));
            }
        }

        carried.into_iter().unzip()
    }

    /// Updates entry locations after the tail was copied: the record at `old_locations[i]` in `old_file` is now at
    /// `new_positions[i]` in `new_file`.
    pub(super) fn update_entry_locations(
        &mut self,
        old_locations: &[(u64, u64, u64)],
        old_file: u64,
        new_file: u64,
        new_positions: &[u64],
    ) {
        for ((group, start, len), to) in old_locations.iter().zip(new_positions) {
            self.replay.update_entry_locations(GroupId(*group), (old_file, *start, *len), (new_file, *to));
        }
    }
}

/// Splits entries into runs that are consecutive both by index and by position in their file.
fn split_into_contiguous_runs<'k>(entries: impl Iterator<Item = &'k ReplayedEntry>) -> Vec<Vec<&'k ReplayedEntry>> {
    let mut runs: Vec<Vec<&ReplayedEntry>> = Vec::new();
    for entry in entries {
        match runs.last_mut() {
            Some(run) if run.last().is_some_and(|last| last.directly_precedes(entry)) => run.push(entry),
            _ => runs.push(vec![entry]),
        }
    }
    runs
}

fn first_needed_sequence(newest: &FileScan) -> u64 {
    let frames =
        newest.elements.iter().filter_map(|e| if let ScanElement::Frame(frame) = e { Some(frame) } else { None });
    let records = frames.flat_map(|f| f.descriptors.iter().enumerate().map(move |(i, (item, _))| (f, i, item.kind)));
    let retired =
        records.filter(|(_, _, kind)| *kind == kind::WAL_FILES_RETIRED).filter_map(
            |(frame, i, _)| match Record::decode(kind::WAL_FILES_RETIRED, frame.control_records.get(&i)?.clone())? {
                Record::Retired { next } => Some(next),
                _ => None,
            },
        );
    retired.max().unwrap_or(0)
}

fn tail_records(frame: &ScannedFrame) -> Vec<(u64, u64, u64, EncodedRecord)> {
    let bytes: BTreeMap<usize, _> =
        frame.control_records.iter().chain(&frame.entry_records).map(|(i, b)| (*i, b.clone())).collect();
    let records = frame.descriptors.iter().enumerate().filter(|(_, (item, _))| item.kind != kind::HARD_STATE_TABLE);
    records
        .filter_map(|(i, (item, start))| {
            let parts = vec![bytes.get(&i)?.clone()];
            let encoded = EncodedRecord { group: item.group, kind: item.kind, first: item.first, end: item.end, parts };
            Some((item.group, frame.position + start, item.len, encoded))
        })
        .collect()
}
