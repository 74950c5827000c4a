//! The third step of a pass: decoding the batches that were read, and deciding what to write. It is a pure function,
//! and runs off the arbiters.

use super::{
    rewrite,
    select::{PassLimits, Rewriting, Selection, Source},
};
use crate::{
    partition::ServedBatch,
    queue::machine::{
        RecordChange, UpdateRecords,
        schedule::{DueKey, IdRun, UpdateSchedule, Zone, ZoneChange, visit_scheduled},
    },
};
use highwater_protocol::batch::Batch;

/// The assumed size of a record that was settled before it was indexed, in bytes. Such records are never read.
const UNREAD_RECORD_BYTES: u64 = 128;

/// The commands of a pass. They are proposed in the order of the fields, each after the previous one has succeeded.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The ranges of the records that cannot be decoded, and so are purged.
    pub(super) unreadable: Vec<(u64, u64)>,
    /// The ranges of offsets that have no committed record.
    pub(super) absent: Vec<(u64, u64)>,
    /// Only the last update changes the zones, so that they stay valid if the leader is lost in between.
    pub(super) updates: Vec<UpdateSchedule>,
    /// Batches of copies. These do not depend on each other.
    pub(super) copies: Vec<Batch>,
    /// Whether work is left that the next pass can do at once.
    pub(super) is_partial: bool,
}

/// An outstanding record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) key: DueKey,
    pub(super) offset: u64,
    pub(super) bytes: u32,
}

/// The outstanding records of one batch, in offset order.
pub(super) struct ScannedBatch {
    pub(super) batch: Batch,
    pub(super) entries: Vec<Entry>,
    /// The fields that a zone for these records gets, as far as they do not depend on the records.
    template: Zone,
}

/// The decoded batches of one source.
pub(super) struct ScannedSource {
    pub(super) is_indexed: bool,
    pub(super) batches: Vec<ScannedBatch>,
}

impl ScannedSource {
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> + Clone {
        self.batches.iter().flat_map(|batch| &batch.entries)
    }

    /// Returns the cost of reading the batches that hold records.
    pub(super) fn cost(&self) -> u64 {
        self.batches.iter().filter(|it| !it.entries.is_empty()).map(|it| u64::from(it.template.cost)).sum()
    }
}

/// Plans a pass over the queue `queue`. `batches` has the batches that were read for each source of `selection`.
pub(super) fn plan(queue: u64, selection: &Selection, batches: Vec<Vec<ServedBatch>>, limits: PassLimits) -> Plan {
    let mut scanner = Scanner {
        selection,
        cost_left: limits.cost,
        change: ZoneChange { indexed_end: selection.indexed_end, ..ZoneChange::default() },
        unreadable: Vec::new(),
        absent: Vec::new(),
        is_partial: false,
    };
    let mut sources = Vec::new();
    for (source, batches) in selection.sources.iter().zip(batches) {
        if !scanner.is_partial {
            sources.push(scanner.scan(source, batches));
        }
    }
    let Scanner { mut change, unreadable, absent, is_partial, .. } = scanner;

    let mut due = Vec::new();
    let mut cancelled = Vec::new();
    // Without rewriting, strict order would cost a whole pass for every few records.
    let is_unordered = matches!(selection.rewriting, Rewriting::Never) && holds_back_most(&sources, selection);
    for source in &mut sources {
        let releases_all_due = is_unordered && source.is_indexed;
        for ScannedBatch { entries, template, .. } in &mut source.batches {
            entries.retain(|entry| {
                if entry.key < selection.release_before || (releases_all_due && entry.key.due_ms <= selection.now_ms) {
                    due.push((entry.key, entry.offset, template.since_ms));
                } else if matches!(&selection.rewriting, Rewriting::Always(ids) if ids.contains(entry.key.id)) {
                    IdRun::push(&mut cancelled, entry.offset, entry.key.id);
                } else {
                    return true;
                }
                false
            });
        }
    }
    due.sort_unstable();

    for source in &sources {
        change.added.extend(zones_of(source, selection.zone_cost_max));
    }
    let copies = rewrite::rewrite(&sources, selection, due.len());

    let empty = UpdateSchedule { queue, revision: selection.revision, ..UpdateSchedule::default() };
    let mut updates: Vec<UpdateSchedule> = Vec::new();
    for (key, offset, since_ms) in due {
        if updates.last().is_none_or(|last| last.due.len() >= limits.runs_per_command) {
            updates.push(UpdateSchedule { late_from_ms: key.due_ms.max(since_ms), ..empty.clone() });
        }
        if let Some(last) = updates.last_mut() {
            IdRun::push(&mut last.due, offset, key.id);
        }
    }
    let chunks = cancelled.chunks(limits.runs_per_command);
    updates.extend(chunks.map(|runs| UpdateSchedule { cancelled: runs.to_vec(), ..empty.clone() }));

    let last = updates.pop().unwrap_or(empty);
    updates.push(UpdateSchedule { zones: Some(change), ..last });
    let is_partial = match selection.rewriting {
        // The next zones may now hold back retention.
        Rewriting::Always(_) => !(copies.is_empty() && cancelled.is_empty()),
        Rewriting::Never | Rewriting::IfCheaper => is_partial || selection.is_partial,
    };
    Plan { unreadable, absent, updates, copies, is_partial }
}

/// Returns whether keeping the order holds back most of the due records in the pass's zones.
fn holds_back_most(sources: &[ScannedSource], selection: &Selection) -> bool {
    let entries = sources.iter().filter(|source| source.is_indexed).flat_map(ScannedSource::entries);
    let due = entries.filter(|entry| entry.key.due_ms <= selection.now_ms);
    let released = due.clone().filter(|entry| entry.key < selection.release_before).count();
    (due.count() - released) as u64 > rewrite::GAIN_MIN * released as u64
}

/// Returns the command with which a leader marks an update's records as due before the upgrade.
pub(super) fn to_rejections(update: &UpdateSchedule) -> UpdateRecords {
    let ranges = update.due.iter().map(|run| (run.first, run.end));
    UpdateRecords::uniform(update.queue, ranges, &RecordChange::Reject { reason: "it was due".into() })
}

/// Returns the zones of a source's remaining records, in offset order.
fn zones_of(source: &ScannedSource, cost_max: u32) -> Vec<Zone> {
    let zone_of = |ScannedBatch { entries, template, .. }: &ScannedBatch| {
        let bytes: u64 = entries.iter().map(|entry| u64::from(entry.bytes)).sum();
        Some(Zone {
            first: entries.first()?.offset,
            end: entries.last()?.offset + 1,
            earliest: entries.iter().map(|entry| entry.key).min()?,
            latest_due_ms: entries.iter().map(|entry| entry.key.due_ms).max()?,
            records: u32::try_from(entries.len()).unwrap_or(u32::MAX),
            record_bytes: u32::try_from(bytes / entries.len() as u64).unwrap_or(u32::MAX),
            ..*template
        })
    };

    let mut zones: Vec<_> = source.batches.iter().filter_map(zone_of).collect();
    zones.dedup_by(|next, zone| zone.merged_with(next, cost_max).map(|merged| *zone = merged).is_some());
    zones
}

/// Decodes sources, and notes how far that extends the index.
struct Scanner<'a> {
    selection: &'a Selection,
    /// The cost that unindexed batches may still have. It is known only after decompression.
    cost_left: u64,
    change: ZoneChange,
    unreadable: Vec<(u64, u64)>,
    absent: Vec<(u64, u64)>,
    /// Whether an unindexed source was not decoded to its end.
    is_partial: bool,
}

impl Scanner<'_> {
    fn scan(&mut self, source: &Source, batches: Vec<ServedBatch>) -> ScannedSource {
        let mut scanned = ScannedSource { is_indexed: source.zone.is_some(), batches: Vec::new() };
        if let Some(zone) = source.zone {
            self.change.removed.push(zone.first);
            // The part that was not read keeps the bounds of the whole.
            self.change.added.extend((zone.first < source.first).then_some(Zone { end: source.first, ..zone }));
            scanned.batches.extend(batches.iter().filter_map(|served| self.scan_batch(source, served, zone)));
            return scanned;
        }

        let mut offset = source.first;
        for served in batches {
            if self.cost_left == 0 {
                break;
            }

            self.count_unread(served.base_offset.saturating_sub(offset));
            offset = served.end_offset.min(source.end);
            let position = self.selection.end_position.saturating_add(self.change.indexed_bytes);
            let template = Zone { position, since_ms: self.selection.now_ms, ..Zone::default() };
            scanned.batches.extend(self.scan_batch(source, &served, template));
        }

        self.is_partial = source.outstanding.last().is_some_and(|(_, end)| *end > offset);
        if !self.is_partial {
            self.count_unread(source.end.saturating_sub(offset));
            offset = source.end;
        }
        self.change.indexed_end = offset;
        scanned
    }

    fn count_unread(&mut self, records: u64) {
        let bytes = records.saturating_mul(UNREAD_RECORD_BYTES);
        self.change.indexed_bytes = self.change.indexed_bytes.saturating_add(bytes);
    }

    fn scan_batch(&mut self, source: &Source, served: &ServedBatch, template: Zone) -> Option<ScannedBatch> {
        let from = source.outstanding.partition_point(|(_, end)| *end <= served.base_offset);
        let ranges = source.outstanding[from..].iter().take_while(|(first, _)| *first < served.end_offset);
        let ranges = ranges.map(|(first, end)| (served.base_offset.max(*first), served.end_offset.min(*end)));
        if served.is_gap() {
            self.absent.extend(ranges);
            return None;
        }

        let mut entries = Vec::new();
        let mut source_bytes = 0;
        let mut wanted = ranges.clone().flat_map(|(first, end)| first..end).peekable();
        let batch = Batch::trusted([&served.prefix[..], &served.rest[..]].concat().into()).ok();
        let cost = batch.as_ref().and_then(|batch| {
            let cost = visit_scheduled(batch, |record| {
                let offset = served.base_offset + u64::from(record.index);
                if (source.first..source.end).contains(&offset) {
                    source_bytes += u64::from(record.bytes);
                }
                if wanted.next_if_eq(&offset).is_some() {
                    // Only the leader's own copies are believed: older releases accepted any header from producers.
                    let id = record.copy_of.filter(|_| template.has_copies).map_or(offset, |(id, _)| id);
                    entries.push(Entry { key: DueKey { due_ms: record.due_ms, id }, offset, bytes: record.bytes });
                }
            });
            cost.ok()
        });

        let Some((batch, cost)) = batch.zip(cost) else {
            self.unreadable.extend(ranges);
            return None;
        };
        if source.zone.is_none() {
            self.cost_left = self.cost_left.saturating_sub(cost.into());
            self.change.indexed_bytes = self.change.indexed_bytes.saturating_add(source_bytes);
        }
        Some(ScannedBatch { batch, entries, template: Zone { cost, ..template } })
    }
}
