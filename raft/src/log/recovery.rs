//! Recovery of the write-ahead log at start.
//!
//! ```text
//!  the newest table, of a file or of the summary ─▶ which older files are live, and where each ends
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
    outline::Outline,
    record::{NO_GROUP, Record, StateTable, kind},
    replay::{Replay, ReplayedEntry},
    scan::{FileScan, ScanElement, ScannedFrame, scan_frames},
    summary::Summary,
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
    ops::Range,
    sync::Arc,
};

const NEWEST_FILE_MISSING: &str = "the newest file is missing";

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
    /// The file that the next summary may overwrite.
    pub(super) summary_slot: usize,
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
        summary_slot: 0,
        obsolete_files: Vec::new(),
        shared_files,
        spares,
    };

    if is_new {
        recovered.obsolete_files = sequences;
        return Ok(recovered);
    }

    let (summary, slot) = Summary::read(disk, id).await?.unzip();
    recovered.summary_slot = slot.unwrap_or(0);
    let (base, table, newest) = scan_newest_files(disk, id, &sequences, summary.as_ref()).await?;
    recovered.replay.summary.clone_from(&summary);
    recovered.replay.later_replicas.extend(table.groups.iter().map(|(group, state)| (*group, state.replica)));
    recovered.replay.known_damage.extend(&table.damage_locations);

    // Each file's name was durable before the next file was created, so none may be missing up to the newest name.
    let recorded_newest = wal_files::newest_sequence(disk, id).await?;
    let highest_sequence = recorded_newest.into_iter().chain(sequences.last().copied()).fold(base, u64::max);
    recovered.next_sequence = highest_sequence + 1;

    let needed_from = newest.iter().map(|(scan, _)| first_needed_sequence(scan)).max().unwrap_or(0);
    let mut lacks_older_file = false;
    for &(sequence, end) in table.files.iter().filter(|(sequence, _)| (needed_from..base).contains(sequence)) {
        if !sequences.contains(&sequence) {
            lacks_older_file = true;
            recovered.report_missing_files(sequence..sequence + 1, "the file is missing");
            continue;
        }
        let (mut scan, file) = scan_file(disk, id, sequence).await?;
        summary.iter().for_each(|summary| scan.compare_with(summary));
        recovered.replay.replay_file(&scan, Some(end));
        recovered.files.push((sequence, file, end));
    }

    let mut next = base;
    let last_used = newest.iter().rfind(|(scan, _)| !scan.elements.is_empty()).map(|(scan, _)| scan.sequence);
    for (mut scan, file) in newest {
        recovered.report_missing_files(next..scan.sequence, NEWEST_FILE_MISSING);
        lacks_older_file |= next < scan.sequence && !scan.elements.is_empty();
        next = scan.sequence + 1;
        let is_last = last_used == Some(scan.sequence);
        recovered.replay_newest_file(&mut scan, file, is_last);
    }
    recovered.report_missing_files(next..highest_sequence + 1, NEWEST_FILE_MISSING);

    let replay = &mut recovered.replay;
    replay.advance_to((u64::MAX, 0));
    replay.compare_with_root_checkpoint(disk, highest_sequence).await;
    // The older file may have been retired, by lost records that also said where its entries are now.
    replay.lacks_state |=
        lacks_older_file && replay.directory_fault.is_some() && replay.new_damage.iter().any(|(file, _)| *file >= base);
    replay.finish(|| DirectoryId(env.random_u64()));
    replay.rescue_entries(disk, &sequences).await?;
    replay.mark_lost_ends();
    replay.quarantine();
    set_outlines(replay, summary.as_ref());

    let live: Vec<u64> = recovered.files.iter().map(|(sequence, ..)| *sequence).collect();
    recovered.obsolete_files = sequences.into_iter().filter(|sequence| !live.contains(sequence)).collect();
    Ok(recovered)
}

/// Finds the newest table, in the summary or at the start of a file. Returns the sequence of its file, the table, and
/// the files from there on, ascending. The later ones are empty, or their first frame is damaged.
async fn scan_newest_files(
    disk: &dyn Disk,
    id: DirectoryId,
    sequences: &[u64],
    summary: Option<&Summary>,
) -> Result<(u64, StateTable, Vec<(FileScan, Arc<dyn File>)>), OpenError> {
    let mut scans = Vec::new();
    for &sequence in
        sequences.iter().rev().filter(|sequence| summary.is_none_or(|summary| summary.sequence <= **sequence))
    {
        let (mut scan, file) = scan_file(disk, id, sequence).await?;
        let summary = summary.filter(|summary| summary.sequence == sequence);
        match (summary, &scan.elements[..]) {
            (Some(summary), _) => scan.compare_with(summary),
            // A first frame that is torn was never part of the log, table or not.
            (None, [ScanElement::Frame(frame)]) if !frame.is_intact() => scan.elements.clear(),
            (None, _) => {}
        }

        let first = scan.frames().next().filter(|frame| frame.position == 0).and_then(ScannedFrame::hard_state_table);
        let table = match (summary, first) {
            (Some(summary), _) => summary.table.clone(),
            (None, Some(Record::Table(table))) => table,
            (None, _) => {
                scans.insert(0, (scan, file));
                continue;
            }
        };

        // A file that has lost its end looks like one whose last write was torn. The first frame has synced its length.
        let len = file.len().await?;
        if len < wal_files::initial_len(&table.metadata, sequence) && scan.elements.len() > 1 {
            scan.note_unreadable(&[len / BLOCK * BLOCK]);
        }
        scans.insert(0, (scan, file));
        return Ok((sequence, table, scans));
    }

    summary.map(|summary| (summary.sequence, summary.table.clone(), scans)).ok_or_else(|| {
        let why = format!("none of its {} files starts with a valid state table", sequences.len());
        OpenError::Damaged { file: "the write-ahead log".into(), why }
    })
}

/// Gives each group the outline of its replayed entries.
fn set_outlines(replay: &mut Replay, summary: Option<&Summary>) {
    for (id, group) in replay.healthy_groups() {
        let stored = summary.and_then(|summary| summary.table.groups.get(&id));
        let stored = stored.filter(|stored| stored.replica == group.hard_state.replica);
        let mut outline = Outline::default();
        outline.note_applied(stored.and_then(|stored| stored.outline.applied_offset));
        group.entries.iter().for_each(|(index, entry)| outline.append(entry.header.id, index + 1));
        group.hard_state.outline = outline;
    }
}

impl RecoveredWal {
    /// Reports both ends of the files, since the summary may cover only the first.
    fn report_missing_files(&mut self, sequences: Range<u64>, reason: &str) {
        if !sequences.is_empty() {
            self.replay.report_directory_damage(sequences.start, 0, reason);
            self.replay.report_directory_damage(sequences.end - 1, u64::MAX - 1, reason);
        }
    }

    /// Replays a file whose end no table has recorded. Only the last such file can have a tail.
    fn replay_newest_file(&mut self, scan: &mut FileScan, file: Arc<dyn File>, is_last: bool) {
        let synced_below = self.replay.summary.as_ref().map_or((0, 0), Summary::limit);
        let mut is_end_synced = !is_last;
        if let Some(ScanElement::Frame(frame)) = scan.elements.last()
            && !frame.is_intact()
            && (scan.sequence, frame.position) >= synced_below
        {
            tracing::info!(
                file = scan.sequence,
                position = frame.position,
                "discarding torn WAL frame, which was never acknowledged"
            );
            self.sync_seq = frame.sync_seq;
            is_end_synced = true;
            scan.elements.pop();
        }

        self.replay.replay_file(scan, None);
        let Some(last) = scan.frames().next_back() else { return };
        self.sync_seq = self.sync_seq.max(last.sync_seq);
        self.digest = last.digest;
        if is_end_synced || !last.is_intact() || matches!(scan.elements.last(), Some(ScanElement::Gap { .. })) {
            return self.files.push((scan.sequence, file, last.end));
        }

        // Even an empty last frame is left out: if a power loss took it later, the file would look truncated.
        self.tail = tail_records(last);
        self.tail_file = scan.sequence;
        if last.position > 0 {
            self.files.push((scan.sequence, file, last.position));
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
    let records =
        newest.frames().flat_map(|f| f.descriptors.iter().enumerate().map(move |(i, (item, _))| (f, i, item.kind)));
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
