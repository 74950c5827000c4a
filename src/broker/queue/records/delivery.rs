//! Packs leased records into the body of a response.
//!
//! A worker's *credit* is the number of bytes that it is prepared to receive in one response.

use super::{
    rules::{Classifier, Disposition},
    window::{EXTRACTED_BYTES_MAX, Window},
};
use bytes::Bytes;
use highwater_protocol::{
    api::Lease,
    batch::{EncodedRecord, HEADER_LEN},
    limits,
};
use std::{collections::VecDeque, ops::Range};

/// Leased records, split into those to send to the worker and those that it does not get.
#[derive(Default)]
pub(crate) struct LeasedRecordsToSend {
    /// The leases of the records that are sent to the worker.
    pub(crate) leased: Vec<Lease>,
    /// The batches that hold the worker's records. An unreadable record may be missing; the worker rejects it.
    pub(crate) body: Vec<Bytes>,
    /// The bytes of credit that the sent records use: their size uncompressed or as sent, whichever is larger.
    pub(crate) bytes: usize,
    pub(crate) expired: Vec<Lease>,
    /// Records that the queue's filter does not match, or that are addressed to another queue.
    pub(crate) filtered: Vec<Lease>,
    /// Offsets that have no record.
    pub(crate) absent: Vec<Lease>,
    /// Records that did not fit into the worker's credit.
    pub(crate) surplus: Vec<Lease>,
}

/// The state of one response while it is filled.
pub(super) struct Packer<'a> {
    remaining: VecDeque<Lease>,
    classifier: Classifier<'a>,
    bytes_max: usize,
    is_full: bool,
    packed: LeasedRecordsToSend,
}

/// The records of one window that are to be sent.
#[derive(Default)]
struct Selection {
    leases: Vec<Lease>,
    /// The size of their keys, values and headers, in bytes.
    content_bytes: usize,
    /// Their size in batches of their own, in bytes.
    encoded_bytes: usize,
}

impl<'a> Packer<'a> {
    pub(super) fn new(granted: &[Lease], bytes_max: usize, classifier: Classifier<'a>) -> Self {
        let remaining = granted.iter().copied().filter(|lease| lease.first < lease.end).collect();
        Self { remaining, classifier, bytes_max, is_full: false, packed: LeasedRecordsToSend::default() }
    }

    pub(super) fn wants_more(&self) -> bool {
        !self.is_full && !self.remaining.is_empty()
    }

    pub(super) fn has_records(&self) -> bool {
        !self.packed.leased.is_empty()
    }

    /// Iterates over the offsets that are not packed yet.
    pub(super) fn remaining(&self) -> impl Iterator<Item = Range<u64>> {
        self.remaining.iter().map(|lease| lease.first..lease.end)
    }

    /// Packs the next records, as far as `window` holds them. Returns the offsets from the lowest to the highest used.
    pub(super) fn pack(&mut self, window: &Window) -> Range<u64> {
        let (selection, used) = self.select(window);

        let batches = batches_for(window, &selection.leases);
        let bytes = selection.content_bytes.max(batches.iter().map(Bytes::len).sum());
        let packed = &mut self.packed;
        if !packed.leased.is_empty() && bytes > 0 && packed.bytes + bytes > self.bytes_max {
            packed.surplus = selection.leases;
            self.is_full = true;
            return used;
        }

        packed.bytes += bytes;
        packed.body.extend(batches);
        selection.leases.into_iter().for_each(|lease| append_lease(&mut packed.leased, lease));
        used
    }

    pub(super) fn finish(mut self) -> LeasedRecordsToSend {
        self.remaining.into_iter().for_each(|lease| append_lease(&mut self.packed.surplus, lease));
        self.packed
    }

    fn select(&mut self, window: &Window) -> (Selection, Range<u64>) {
        let content_bytes_max = self.bytes_max.saturating_sub(self.packed.bytes);
        // A small credit is not spent on the encoding of the first batches.
        let encoded_bytes_max = match self.packed.leased.is_empty() {
            true => content_bytes_max.max(limits::BATCH_BYTES_MAX as usize),
            false => content_bytes_max,
        };

        let mut selection = Selection::default();
        let start = self.remaining.front().map_or(window.offsets.start, |lease| lease.first);
        let mut used = start..start;
        while let Some(lease) = self.remaining.front_mut().filter(|lease| window.offsets.contains(&lease.first)) {
            let offset = lease.first;
            let single = Lease { end: offset + 1, ..*lease };
            let if_unreadable = if window.is_gap { Disposition::Absent } else { Disposition::Deliver };
            let (disposition, content_bytes) = window.records_at(offset).map_or((if_unreadable, 0), |records| {
                let record = records.get(offset);
                (self.classifier.classify_headers(records, &record).disposition, content_len(&record))
            });

            match disposition {
                Disposition::Expired => append_lease(&mut self.packed.expired, single),
                Disposition::Filtered => append_lease(&mut self.packed.filtered, single),
                Disposition::Absent => append_lease(&mut self.packed.absent, single),
                Disposition::Deliver => {
                    let starts_batch = selection.leases.last().is_none_or(|last| last.end != offset);
                    let encoded_bytes = window.bytes_len(offset..offset + 1) + usize::from(starts_batch) * HEADER_LEN;
                    let is_first = self.packed.leased.is_empty() && selection.leases.is_empty();
                    let fits = selection.content_bytes + content_bytes <= content_bytes_max
                        && selection.encoded_bytes + encoded_bytes <= encoded_bytes_max;
                    if !is_first && !fits {
                        self.is_full = true;
                        break;
                    }
                    selection.content_bytes += content_bytes;
                    selection.encoded_bytes += encoded_bytes;
                    append_lease(&mut selection.leases, single);
                }
            }

            used = used.start.min(offset)..used.end.max(offset + 1);
            lease.first += 1;
            if lease.first == lease.end {
                self.remaining.pop_front();
            }
        }
        (selection, used)
    }
}

/// Returns batches that hold the leased records of a window. That is the stored batch if all its records are leased, or
/// if one is too large for an uncompressed batch; the worker then picks its records out of it.
fn batches_for(window: &Window, leases: &[Lease]) -> Vec<Bytes> {
    let stored = || window.stored.iter().flat_map(|batch| [batch.prefix.clone(), batch.rest.clone()]).collect();
    let count: u64 = leases.iter().map(|lease| lease.end - lease.first).sum();
    if window.stored.is_some() && count == window.offsets.end - window.offsets.start {
        return stored();
    }

    let mut batches = Vec::new();
    for adjacent in leases.chunk_by(|lease, next| lease.end == next.first) {
        let mut first = adjacent[0].first;
        let end = adjacent[adjacent.len() - 1].end;
        while let Some(records) = window.records_at(first).filter(|_| first < end) {
            let batch_end = records.end_within(first, EXTRACTED_BYTES_MAX).min(end);
            if batch_end == first {
                return stored();
            }
            batches.push(records.to_batch(first..batch_end));
            first = batch_end;
        }
    }
    batches
}

/// Counts the bytes of a record's key, value and headers, as a worker does.
fn content_len(record: &EncodedRecord<'_>) -> usize {
    let len = |field: Option<&[u8]>| field.map_or(0, <[u8]>::len);
    len(record.key) + len(record.value) + record.headers().map(|(name, value)| name.len() + len(value)).sum::<usize>()
}

/// Appends a lease to a list, and merges it into the last one if it continues that.
fn append_lease(leases: &mut Vec<Lease>, next: Lease) {
    match leases.last_mut() {
        Some(last) if (last.end, last.id, last.attempt) == (next.first, next.id, next.attempt) => last.end = next.end,
        _ => leases.push(next),
    }
}
