//! Rewriting: whether a pass copies the records that still wait, and the batches of those copies.
//!
//! Copies are sorted by due time across all zones of the pass, and cut into batches of one zone each. Later passes then
//! read few records that are not due.

use super::{
    plan::{Entry, ScannedSource},
    restore_record,
    select::{Rewriting, Selection},
};
use crate::queue::machine::schedule::{DueKey, batch_cost};
use highwater_protocol::{
    batch::{Batch, Builder, Compression, Record, RecordHeader},
    limits,
    types::SCHEDULE_COPY_HEADER,
};

/// The least time between two passes that keep up, in milliseconds. Records due within it share one read of a zone.
pub(super) const PASS_INTERVAL_MS: u64 = 20;
/// The number of times that a zone must still be read to be considered for rewriting.
const READS_MIN: u64 = 8;
/// The cost of future reads below which rewriting is not worth a write.
const READ_COST_MIN: u64 = 1 << 20;
/// The cost of writing a record to all replicas, relative to that of reading it.
const WRITE_COST_FACTOR: u64 = 16;
/// The factor by which rewriting must lower the cost. It also bounds how often one record is rewritten.
pub(super) const GAIN_MIN: u64 = 4;
/// The cost of a batch of copies, however large zones may be. It leaves room for the added headers.
const COPY_BATCH_COST_MAX: u32 = limits::BATCH_BYTES_MAX / 2;

/// Returns the batches of copies that the pass appends. `sources` has the records that still wait after `released`
/// others were marked as due.
pub(super) fn rewrite(sources: &[ScannedSource], selection: &Selection, released: usize) -> Vec<Batch> {
    // A record is not rewritten when it is indexed: it may be cancelled long before its zone is read again.
    let zones = sources.iter().filter(|source| source.is_indexed);
    let chosen: Vec<_> = match selection.rewriting {
        Rewriting::Never => Vec::new(),
        Rewriting::Always(_) => zones.collect(),
        Rewriting::IfCheaper => {
            // Due records are held back when more zones overlap in time than one pass can read. Rewriting them is a
            // step of a merge sort.
            let is_held_back = |entry: &&Entry| entry.key.due_ms <= selection.now_ms;
            let held_back = zones.clone().flat_map(ScannedSource::entries).filter(is_held_back).count();
            if held_back as u64 > GAIN_MIN * released as u64 {
                zones.filter(|source| source.entries().any(|entry| is_held_back(&entry))).collect()
            } else {
                spread_out_zones(zones, selection.zone_cost_max)
            }
        }
    };
    build_copies(&chosen, selection.zone_cost_max)
}

/// Returns the zones that will be read many times, if sorting their records costs much less than those reads.
fn spread_out_zones<'a>(zones: impl Iterator<Item = &'a ScannedSource>, zone_cost_max: u32) -> Vec<&'a ScannedSource> {
    let mut chosen = Vec::new();
    let mut all = Vec::new();
    let mut cost_in_place = 0;
    for zone in zones {
        let mut entries: Vec<_> = zone.entries().copied().collect();
        entries.sort_unstable_by_key(|entry| entry.key);
        let reads = count_reads(&entries);
        if reads >= READS_MIN {
            cost_in_place += reads * zone.cost();
            chosen.push(zone);
            all.append(&mut entries);
        }
    }
    if cost_in_place < READ_COST_MIN {
        return Vec::new();
    }

    all.sort_unstable_by_key(|entry| entry.key);
    let batches = split_into_batches(&all, |entry| entry.bytes, zone_cost_max);
    let cost_sorted: u64 =
        batches.map(|(batch, cost)| u64::from(cost) * (count_reads(batch) + WRITE_COST_FACTOR)).sum();
    if cost_sorted * GAIN_MIN <= cost_in_place { chosen } else { Vec::new() }
}

/// Returns the number of passes in which these records, sorted by key, will fall due.
fn count_reads(sorted: &[Entry]) -> u64 {
    sorted.chunk_by(|a, b| a.key.due_ms / PASS_INTERVAL_MS == b.key.due_ms / PASS_INTERVAL_MS).count() as u64
}

/// Divides records into batches that cost at most `cost_max` or have one record. Returns each with its cost.
fn split_into_batches<T>(
    mut records: &[T],
    bytes_of: impl Fn(&T) -> u32,
    cost_max: u32,
) -> impl Iterator<Item = (&[T], u32)> {
    std::iter::from_fn(move || {
        let mut bytes = bytes_of(records.first()?);
        let mut count = 1;
        for record in &records[1..] {
            let with_record = bytes.saturating_add(bytes_of(record));
            if batch_cost(count + 1, with_record) > cost_max {
                break;
            }
            (count, bytes) = (count + 1, with_record);
        }

        let batch;
        (batch, records) = records.split_at(count as usize);
        Some((batch, batch_cost(count, bytes)))
    })
}

fn build_copies(zones: &[&ScannedSource], cost_max: u32) -> Vec<Batch> {
    let mut compression = Compression::None;
    let mut records: Vec<(DueKey, u32, Record)> = Vec::new();
    for scanned in zones.iter().flat_map(|zone| &zone.batches).filter(|scanned| !scanned.entries.is_empty()) {
        if scanned.batch.header().compression() != Ok(Compression::None) {
            compression = Compression::Zstd;
        }

        let mut wanted = scanned.entries.iter().peekable();
        for mut record in scanned.batch.records().map_while(Result::ok) {
            // A large record stays in place: an attempt to compress it into a copy would take seconds.
            if let Some(entry) = wanted.next_if(|entry| entry.offset == record.offset)
                && entry.bytes.min(scanned.batch.bytes_len()) <= limits::BATCH_BYTES_MAX
            {
                restore_record(&mut record);
                record.headers.shrink_to_fit();
                records.push((entry.key, entry.bytes, record));
            }
        }
    }
    records.sort_unstable_by_key(|(key, ..)| *key);

    let build = |records: &[(DueKey, u32, Record)], compression| {
        let mut builder = Builder::for_portable_copies(compression);
        for (key, _, record) in records {
            let mut headers = record.headers.clone();
            headers.push(RecordHeader::new(SCHEDULE_COPY_HEADER, format!("{},{}", key.id, record.offset)));
            builder.push(record.timestamp, record.key.as_deref(), record.value.as_deref(), &headers).ok()?;
        }
        builder.build().ok()
    };
    // A record that exceeds the limits for producers with the added header, even compressed, just stays in place.
    let batches = split_into_batches(&records, |(_, bytes, _)| *bytes, cost_max.min(COPY_BATCH_COST_MAX));
    batches
        .filter_map(|(records, _)| build(records, compression).or_else(|| build(records, Compression::Zstd)))
        .collect()
}
