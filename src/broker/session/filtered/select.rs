//! Selects the records that match a filter from stored batches, and encodes them for a response.
//!
//! The offsets in a batch are consecutive, so each run of matching records becomes a batch of its own. A batch that
//! cannot be decoded, or whose records cannot be encoded again, is passed on unchanged: the client applies the filter
//! too, and reports damage as it does without one.

use crate::partition::ServedBatch;
use bytes::Bytes;
use highwater_protocol::{
    batch::{self, Batch, Builder, Compression, HEADER_LEN, Record},
    filter::Filter,
    limits,
};
use std::ops::ControlFlow;

/// Work that any record causes, in the unit of [`Bounds::work_max`].
const RECORD_WORK: u64 = 128;
/// Upper bounds of the bytes that the encoding adds to a record, and to a header.
const RECORD_OVERHEAD_BYTES: u64 = 32;
const HEADER_OVERHEAD_BYTES: u64 = 10;
/// Size before compression at which a run is split, in bytes. It bounds the memory of the decoded records.
const RUN_BYTES_MAX: u64 = 512 << 10;
/// Size of the smallest run that is worth compressing, in bytes.
const COMPRESSED_RUN_BYTES_MIN: u64 = 512;

/// Where a selection starts, and when it stops.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) from: u64,
    pub(super) high_watermark: u64,
    pub(super) records_max: u64,
    pub(super) bytes_max: u64,
    /// Whether the selection may exceed `bytes_max` to return its first batch.
    pub(super) allows_oversize: bool,
    /// Limit of the work, counted in bytes that are decoded or compared. At least one record is checked.
    pub(super) work_max: u64,
}

/// The matching records from [`Bounds::from`] up to `next_offset`.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) body: Bytes,
    /// Number of records in `body` that lie in that range.
    pub(super) records: u64,
    pub(super) next_offset: u64,
    /// Stored size of the batches that were read, in bytes.
    pub(super) scanned_bytes: u64,
    pub(super) work: u64,
    /// Size of the batch at `next_offset`, if it was left out because of [`Bounds::bytes_max`].
    pub(super) bytes_needed: Option<u64>,
}

/// Returns an upper bound of the work for these batches; `None` if one is compressed, and so of unknown size.
pub(super) fn estimate_work(batches: &[ServedBatch], filter: &Filter) -> Option<u64> {
    let estimate = |served: &ServedBatch| {
        let mut header = [0; HEADER_LEN];
        header.iter_mut().zip(served.prefix.iter().chain(&served.rest)).for_each(|(to, from)| *to = *from);
        let is_plain = batch::Header::read(&header).ok()?.compression() == Ok(Compression::None);
        is_plain.then(|| served.record_count() * RECORD_WORK + served.bytes_len() as u64 * (1 + filter.cost() as u64))
    };
    batches.iter().map(estimate).sum()
}

/// Selects from consecutive batches and gaps, the first of which contains `bounds.from`.
pub(super) fn select(batches: &[ServedBatch], filter: &Filter, mut bounds: Bounds) -> Selection {
    if let Some(first) = batches.first().filter(|_| bounds.allows_oversize) {
        // Otherwise a reader with a tiny limit would have the batch decoded once for each of its records.
        bounds.bytes_max = bounds.bytes_max.max(first.bytes_len() as u64);
    }

    let selection = Selection { next_offset: bounds.from, ..Selection::default() };
    let mut selector = Selector { filter, bounds, selection, body: Vec::new(), run: Vec::new(), run_bytes: 0 };
    let mut committed = batches.iter().take_while(|served| served.end_offset <= bounds.high_watermark);
    let _ = committed.try_for_each(|served| selector.select_from(served));
    Selection { body: selector.body.into_boxed_slice().into(), ..selector.selection }
}

struct Selector<'a> {
    filter: &'a Filter,
    bounds: Bounds,
    selection: Selection,
    body: Vec<u8>,
    /// Matching records from `selection.next_offset` on that are not in `body` yet. They come from one batch.
    run: Vec<Record>,
    run_bytes: u64,
}

impl Selector<'_> {
    fn select_from(&mut self, served: &ServedBatch) -> ControlFlow<()> {
        if served.is_gap() {
            // The batches of a gap were read too, and a read has at most this many bytes.
            let read_bytes = served.record_count().saturating_mul(RECORD_WORK);
            self.selection.work += read_bytes.min(limits::FETCH_PARTITION_BYTES_MAX.into());
            self.selection.next_offset = served.end_offset;
            return ControlFlow::Continue(());
        }

        self.selection.scanned_bytes += served.bytes_len() as u64;
        let stored = Bytes::from([&served.prefix[..], &served.rest].concat());
        let Ok(batch) = Batch::trusted(stored.clone()) else { return self.pass_on(&stored, served.end_offset) };

        for record in batch.records() {
            match record {
                Ok(record) if record.offset < self.bounds.from => {}
                Ok(record) => self.check(record, &batch)?,
                Err(_) => {
                    self.finish_run(&batch)?;
                    return self.pass_on(&stored, served.end_offset);
                }
            }
        }
        self.finish_run(&batch)
    }

    fn check(&mut self, record: Record, source: &Batch) -> ControlFlow<()> {
        let len = |field: &Option<Bytes>| field.as_ref().map_or(0, |bytes| bytes.len() as u64);
        let headers = record.headers.iter();
        let header_bytes: u64 = headers.map(|it| HEADER_OVERHEAD_BYTES + it.name.len() as u64 + len(&it.value)).sum();
        let bytes = RECORD_OVERHEAD_BYTES + len(&record.key) + len(&record.value) + header_bytes;
        self.selection.work +=
            RECORD_WORK + bytes + self.filter.cost() as u64 * header_bytes.max(HEADER_OVERHEAD_BYTES);

        if self.filter.matches(&record.headers) {
            let room = self.bounds.bytes_max.saturating_sub((self.body.len() + HEADER_LEN) as u64);
            if self.run_bytes + bytes > room.min(RUN_BYTES_MAX) {
                self.finish_run(source)?;
            }
            self.run.push(record);
            self.run_bytes += bytes;
        } else {
            self.finish_run(source)?;
            self.selection.next_offset = record.offset + 1;
        }

        let records = self.selection.records + self.run.len() as u64;
        if records < self.bounds.records_max && self.selection.work < self.bounds.work_max {
            return ControlFlow::Continue(());
        }
        self.finish_run(source)?;
        ControlFlow::Break(())
    }

    fn finish_run(&mut self, source: &Batch) -> ControlFlow<()> {
        let Some(last) = self.run.last() else { return ControlFlow::Continue(()) };
        let end_offset = last.offset + 1;
        let source_end = source.header().base_offset.max(0).unsigned_abs() + u64::from(source.count());
        let is_whole_batch = self.run.len() == source.count() as usize;
        let encoded = if is_whole_batch { Some(source.bytes().clone()) } else { self.encode_run(source) };
        self.run.clear();
        self.run_bytes = 0;

        match encoded {
            Some(encoded) => self.append(&encoded, end_offset),
            None => self.pass_on(source.bytes(), source_end),
        }
    }

    /// Returns `None` if the run exceeds the limits of a batch.
    fn encode_run(&self, source: &Batch) -> Option<Bytes> {
        let mut builder = Builder::new(match self.run_bytes < COMPRESSED_RUN_BYTES_MIN {
            true => Compression::None,
            // Only Kafka clients write gzip and snappy.
            false => source.header().compression().unwrap_or(Compression::Zstd),
        });
        for Record { timestamp, key, value, headers, .. } in &self.run {
            builder.push(*timestamp, key.as_deref(), value.as_deref(), headers).ok()?;
        }

        let epoch = source.header().partition_leader_epoch.max(0).unsigned_abs();
        let (prefix, rest) = batch::patch_offset_and_epoch(builder.build().ok()?.bytes(), self.run[0].offset, epoch);
        Some([prefix, rest].concat().into())
    }

    /// Ends the selection with a stored batch whose remaining records are left to the client's filter.
    fn pass_on(&mut self, stored: &[u8], end_offset: u64) -> ControlFlow<()> {
        let records_max = self.bounds.records_max - self.selection.records;
        let end_offset = end_offset.min(self.selection.next_offset.saturating_add(records_max));
        if end_offset > self.selection.next_offset {
            self.append(stored, end_offset)?;
        }
        ControlFlow::Break(())
    }

    /// Adds a batch with the records from `selection.next_offset` up to `end_offset`, if it fits.
    fn append(&mut self, encoded: &[u8], end_offset: u64) -> ControlFlow<()> {
        let fits = (self.body.len() + encoded.len()) as u64 <= self.bounds.bytes_max;
        let is_exempt = self.bounds.allows_oversize && self.body.is_empty();
        if !fits && !is_exempt {
            self.selection.bytes_needed = Some(encoded.len() as u64);
            return ControlFlow::Break(());
        }

        self.body.extend_from_slice(encoded);
        self.selection.records += end_offset - self.selection.next_offset;
        self.selection.next_offset = end_offset;
        ControlFlow::Continue(())
    }
}
