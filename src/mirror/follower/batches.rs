//! Turns the bytes that a source has sent for a partition into the commands that append them at the same offsets.

use super::legacy::{self, FORMAT_POSITION};
use crate::{
    error::{Error, Result},
    source::Position,
};
use bytes::Bytes;
use highwater_broker::partition::machine::{Gap, MirrorStep, mirror_batch};
use highwater_protocol::{
    batch::{Batch, HEADER_LEN, Imported},
    limits,
    types::AppendTimes,
};
use highwater_raft::machine::Command;

/// The bytes of a batch's base offset and length.
const LENGTH_PREFIX_BYTES: usize = 12;
/// The longest gap. Skipping takes one command for every [`Gap::OFFSETS_MAX`] offsets.
const GAP_OFFSETS_MAX: u64 = 1 << 44;
/// The memory that a command takes beside its batch, in bytes.
const COMMAND_BYTES: usize = 256;
/// The most commands that skip offsets in one step.
const SKIPS_MAX: u64 = 256;

/// How the source removes records in the middle of its log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Compaction {
    /// See [`Gap::tombstones_kept_ms`].
    pub(super) tombstones_kept_ms: Option<u64>,
    /// See [`Gap::markers_kept_ms`]. It holds for the gaps that begin below `markers_kept_below`.
    pub(super) markers_kept_ms: Option<u64>,
    pub(super) markers_kept_below: u64,
    /// Whether this cluster stores batches with gaps as they are.
    pub(super) allows_gaps: bool,
}

/// The commands that continue a log.
#[derive(Debug)]
pub(super) struct Converted {
    pub(super) commands: Vec<Command>,
    /// The end of the log after them.
    pub(super) end: Position,
    /// Why the next batch cannot be copied.
    pub(super) error: Option<Error>,
    /// The highest timestamps of the batches so far, by which Kafka measures their age.
    pub(super) timestamps: AppendTimes,
}

/// Converts the batches from `from` on. Stops early once `budget`, the bytes that may be allocated, is used up.
pub(super) fn convert(mut records: Bytes, from: Position, compaction: Compaction, budget: &mut usize) -> Converted {
    let mut converted = Converted::new(Vec::new(), from, None);
    // The end and the epoch of the last batch, which may have lost its last records.
    let mut covered = None;
    while *budget > 0 {
        let (epoch, imported) = match import_next(&mut records, converted.end.offset, compaction.allows_gaps) {
            Ok(Some(imported)) => imported,
            Ok(None) => break,
            Err(error) => {
                converted.error = Some(error);
                break;
            }
        };

        *budget = budget.saturating_sub(imported.split_bytes + COMMAND_BYTES);
        if !imported.batches.into_iter().all(|batch| converted.append(batch, compaction, budget)) {
            return converted;
        }
        covered = Some((imported.end, epoch));
    }

    // Consumers need a batch at the end of the log to get past a gap.
    if let Some((end, epoch)) = covered.filter(|(end, _)| *end > converted.end.offset) {
        let mut marker = Vec::from(Batch::gap_marker(end - 1).into_bytes());
        marker[LENGTH_PREFIX_BYTES..FORMAT_POSITION].copy_from_slice(&epoch.to_be_bytes());
        converted.append(Batch::trusted(marker.into()).expect("only the epoch has changed"), compaction, budget);
    }
    converted
}

/// Checks the next batch, or converts the next messages of an old format. Returns them with their leader epoch.
fn import_next(records: &mut Bytes, offset: u64, allows_gaps: bool) -> Result<Option<(i32, Imported)>> {
    let invalid = |what: &str, error: &dyn std::fmt::Display| {
        Error::Invalid(format!("the source's {what} at offset {offset} is invalid: {error}"))
    };
    if !legacy::is_next(records) {
        let Some(bytes) = split_batch(records, offset)? else { return Ok(None) };
        let import = |batch: Batch| Ok((batch.header().partition_leader_epoch, batch.import(offset, allows_gaps)?));
        return Batch::trusted(bytes).and_then(import).map(Some).map_err(|error| invalid("batch", &error));
    }

    let what = "message of format 0 or 1";
    let Some(batches) = legacy::convert_next(records, offset).map_err(|error| invalid(what, &error))? else {
        return Ok(None);
    };
    let mut all = Imported { batches: Vec::new(), end: offset, split_bytes: 0 };
    for batch in batches {
        all.split_bytes += batch.bytes().len();
        let Imported { batches, end, split_bytes } =
            batch.import(offset, allows_gaps).map_err(|error| invalid(what, &error))?;
        all.batches.extend(batches);
        (all.end, all.split_bytes) = (end, all.split_bytes + split_bytes);
    }
    Ok(Some((-1, all)))
}

/// Returns the next batch; `None` if it is incomplete, as the last one of Kafka's responses may be.
fn split_batch(records: &mut Bytes, offset: u64) -> Result<Option<Bytes>> {
    let (Some(&[.., a, b, c, d]), Some(&magic)) =
        (records.first_chunk::<LENGTH_PREFIX_BYTES>(), records.get(FORMAT_POSITION))
    else {
        return Ok(None);
    };
    let bytes = u32::from_be_bytes([a, b, c, d]) as usize + LENGTH_PREFIX_BYTES;
    let problem = match magic {
        2 if bytes > limits::LARGE_BATCH_BYTES_MAX as usize => {
            format!("has {bytes} bytes, and the limit is {}", limits::LARGE_BATCH_BYTES_MAX)
        }
        2 if bytes >= HEADER_LEN => return Ok((bytes <= records.len()).then(|| records.split_to(bytes))),
        _ => "is malformed".into(),
    };
    Err(Error::Invalid(format!("the source's batch at offset {offset} {problem}")))
}

impl Converted {
    pub(super) fn new(commands: Vec<Command>, end: Position, error: Option<Error>) -> Self {
        Self { commands, end, error, timestamps: AppendTimes::default() }
    }

    /// Adds a batch, and the gap before it. Returns `false` if the batch has to wait for a later step.
    fn append(&mut self, batch: Batch, compaction: Compaction, budget: &mut usize) -> bool {
        let header = *batch.header();
        let (from, base_offset) = (self.end.offset, header.base_offset.unsigned_abs());
        let epoch = u64::try_from(header.partition_leader_epoch).ok();
        if base_offset < from || base_offset - from > GAP_OFFSETS_MAX {
            self.error = Some(Error::Invalid(format!("the source has sent offset {base_offset} in place of {from}")));
            return false;
        }

        let Compaction { tombstones_kept_ms, markers_kept_ms, markers_kept_below, .. } = compaction;
        let skipped_end = base_offset.min(from + SKIPS_MAX * Gap::OFFSETS_MAX);
        while self.end.offset < skipped_end {
            let (from, to) = (self.end.offset, skipped_end.min(self.end.offset + Gap::OFFSETS_MAX));
            let markers_kept_ms = markers_kept_ms.filter(|_| from < markers_kept_below);
            self.commands.push(MirrorStep::Skip(Gap { from, to, tombstones_kept_ms, markers_kept_ms }).command());
            self.end = Position { offset: to, epoch: None };
            *budget = budget.saturating_sub(COMMAND_BYTES);
        }
        if skipped_end < base_offset {
            return false;
        }

        if batch.has_gaps() && base_offset == from {
            // The gaps within a batch may have held tombstones too.
            self.commands
                .push(MirrorStep::Skip(Gap { from, to: from, tombstones_kept_ms, markers_kept_ms: None }).command());
        }
        self.end = Position { offset: batch.offsets().end, epoch };
        self.timestamps.push(self.end.offset, u64::try_from(header.max_timestamp).unwrap_or(u64::MAX));
        self.commands.push(mirror_batch(batch));
        true
    }
}
