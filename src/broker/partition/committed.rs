//! Reads of committed records only. Transaction markers and the batches of aborted transactions become *gaps*, like
//! the offsets whose records compaction has removed.

use super::{FetchError, Handle, ReadResult, ServedBatch};
use bytes::Bytes;
use highwater_protocol::{
    batch::{HEADER_LEN, Header, PREFIX_LEN},
    types::ProducerId,
};
use highwater_util::Bug;
use std::ops::Range;

impl ServedBatch {
    /// Returns a placeholder for offsets at which a reader gets no records. It is never sent to a client.
    pub(crate) fn gap(Range { start, end }: Range<u64>) -> Self {
        Self {
            base_offset: start,
            end_offset: end,
            max_timestamp: -1,
            appended_ms: u64::MAX,
            prefix: Bytes::new(),
            rest: Bytes::new(),
        }
    }

    /// Whether this is a [gap](Self::gap).
    pub(crate) fn is_gap(&self) -> bool {
        self.rest.is_empty()
    }

    /// Decodes the batch's header; `None` for a gap.
    pub(crate) fn header(&self) -> Option<Header> {
        let mut bytes = [0; HEADER_LEN];
        bytes[..PREFIX_LEN].copy_from_slice(self.prefix.get(..PREFIX_LEN)?);
        bytes[PREFIX_LEN..].copy_from_slice(self.rest.get(..HEADER_LEN - PREFIX_LEN)?);
        Header::read(&bytes).ok()
    }

    /// Whether this is a batch of a transaction, or a marker.
    pub fn is_transactional(&self) -> bool {
        self.header().is_some_and(|header| header.is_transactional())
    }
}

impl Handle {
    /// Like [`read`](Self::read), followed by [`select_committed`](Self::select_committed).
    pub(crate) async fn read_committed(&self, offset: u64, bytes_max: usize) -> Result<Vec<ServedBatch>, FetchError> {
        self.select_committed(offset, self.read(offset, bytes_max).into_batches().await?).await
    }

    /// Turns the result of a read from `offset` into committed batches and gaps, which together cover consecutive
    /// offsets from there. They end before the first batch whose transaction may still be open.
    pub(crate) async fn select_committed(
        &self,
        offset: u64,
        mut batches: Vec<ServedBatch>,
    ) -> Result<Vec<ServedBatch>, FetchError> {
        let Some(first) = batches.iter().position(ServedBatch::is_transactional) else {
            return Ok(with_gaps(offset, batches, |_| false));
        };

        let last_stable = self.watermarks().last_stable;
        let is_undecided = |batch: &ServedBatch| batch.end_offset > last_stable && batch.is_transactional();
        batches.truncate(batches.iter().position(is_undecided).unwrap_or(batches.len()));

        let mut aborted = match batches.get(first).zip(batches.last()) {
            Some(_) if Bug::AbortedRecordsServed.is_injected() => Vec::new(),
            Some((first, last)) => {
                self.aborted_transactions(first.base_offset.max(offset)..last.end_offset.min(last_stable)).await?
            }
            None => Vec::new(),
        };
        aborted.sort_unstable_by_key(|row| (row.producer, row.marker_offset));

        Ok(with_gaps(offset, batches, |header| {
            let producer = ProducerId(header.producer_id);
            let base_offset = header.base_offset.max(0).unsigned_abs();
            let next = aborted.partition_point(|row| (row.producer, row.marker_offset) < (producer, base_offset));
            aborted.get(next).is_some_and(|row| row.covers(producer, base_offset))
        }))
    }
}

impl ReadResult {
    /// Waits for the batches; there are none at the high watermark.
    pub async fn into_batches(self) -> Result<Vec<ServedBatch>, FetchError> {
        match self {
            Self::Cached(batches) => Ok(batches),
            Self::FromDisk(batches) => batches.await,
            Self::Empty => Ok(Vec::new()),
            Self::Rejected(error) => Err(error),
        }
    }
}

/// Replaces markers and aborted batches by gaps, and fills the offsets from `offset` on that no batch has with gaps.
pub(crate) fn with_gaps(
    offset: u64,
    batches: Vec<ServedBatch>,
    is_aborted: impl Fn(&Header) -> bool,
) -> Vec<ServedBatch> {
    let is_hidden = |header: Header| header.is_control() || (header.is_transactional() && is_aborted(&header));
    let read_end = batches.last().map_or(offset, |last| last.end_offset);

    let mut covered = Vec::with_capacity(batches.len());
    let mut end = offset;
    for batch in batches.into_iter().filter(|batch| !batch.header().is_some_and(is_hidden)) {
        if end < batch.base_offset {
            covered.push(ServedBatch::gap(end..batch.base_offset));
        }
        end = batch.end_offset;
        covered.push(batch);
    }
    if end < read_end {
        covered.push(ServedBatch::gap(end..read_end));
    }
    covered
}
