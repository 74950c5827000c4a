//! The handle's part in mirroring: the published state, and the submission of `machine::mirror`'s command.

use super::{
    FetchError, Handle, ProduceError, RestoreStep, Unavailable,
    machine::{MirrorProgress, MirrorRole, MirrorStep},
};
use crate::{
    queue::{DescribeRequest, machine::Queues},
    runtime::BytePermit,
};
use highwater_protocol::batch::Batch;
use highwater_raft::machine::Command;
use std::sync::{Arc, atomic::Ordering::Relaxed};

impl Handle {
    /// Returns the state of mirroring; `None` if the partition has never been part of a mirror.
    pub fn mirror_progress(&self) -> Option<Arc<MirrorProgress>> {
        self.shared().mirror.load_full()
    }

    /// Returns where the partition's records come from.
    pub fn mirror_role(&self) -> MirrorRole {
        self.shared().mirror.load().as_ref().map_or(MirrorRole::Primary, |progress| progress.role)
    }

    /// Records the log start at the source of a mirror.
    pub fn set_source_log_start(&self, offset: u64) {
        self.shared().source_log_start.store(offset, Relaxed);
    }

    /// Returns the offset from which retention must keep the records, since a mirror's source has them.
    pub fn retention_limit(&self) -> u64 {
        match self.mirror_role() {
            MirrorRole::Primary => u64::MAX,
            MirrorRole::Draining => 0,
            MirrorRole::Mirror => self.shared().source_log_start.load(Relaxed),
        }
    }

    /// Submits the source's batches and gaps before returning, so that calls keep their order. Resolves to the end of
    /// the log. `commands` must not be empty.
    pub fn append_mirrored(&self, commands: Vec<Command>) -> impl Future<Output = Result<u64, ProduceError>> + use<> {
        self.restore(RestoreStep::Commands(commands), BytePermit::for_internal_request())
    }

    /// Returns a checksum of the record before `end`. There is none if that is deleted, compacted, lost, or only in the
    /// bucket. Its batch does not count, since a copy that begins within a batch has only a part of it.
    pub async fn checksum_before(&self, end: u64) -> Option<u32> {
        let offset = end.checked_sub(1).filter(|offset| *offset >= self.local_start().max(self.compacted_end()))?;
        let served = self.read(offset, 1).into_batches().await.ok()?.into_iter().next()?;
        let batch = Batch::trusted([served.prefix, served.rest].concat().into()).ok()?;
        let record = batch.records().starting_at(offset).next()?.ok()?;

        let (key, value) = (record.key.unwrap_or_default(), record.value.unwrap_or_default());
        let fields = [&record.timestamp.to_be_bytes()[..], &key, &value];
        (record.offset == offset && !batch.is_gap_marker()).then(|| fields.into_iter().fold(0, crc32c::crc32c_append))
    }

    /// Returns the leader epoch that the bucket has for the record before `end`, if that is evicted.
    pub(crate) async fn archived_epoch_before(&self, end: u64) -> Result<Option<u64>, FetchError> {
        let Some(offset) = end.checked_sub(1).filter(|offset| *offset < self.evicted_end()) else { return Ok(None) };
        let batches = self.read_timed(offset, 0).await?;
        Ok(batches.first().and_then(|timed| timed.batch.header().partition_leader_epoch.try_into().ok()))
    }

    /// Makes the frozen queues of a mirror deliver all of its records again after a promotion.
    pub async fn rewind_frozen_queues(&self) -> Result<(), Unavailable> {
        let log_start = self.watermarks().log_start;
        let rewind = move |queues: &Queues| {
            let frozen = queues.cursors().iter().filter(|(id, _)| queues.frozen().contains(id));
            frozen.map(|(id, cursor)| (*id, cursor.rewound_to(log_start))).collect()
        };
        let cursors = self.inspect_queues(rewind).await?;
        self.propose_and_wait(MirrorStep::Queues(cursors).command()).await.map(drop)
    }

    /// Whether a worker holds a record of any work queue. Only a leader responds.
    pub async fn has_leases(&self) -> Result<bool, Unavailable> {
        for queue in self.inspect_queues(|queues| Vec::from_iter(queues.cursors().keys().copied())).await? {
            if self.describe_queue(queue, DescribeRequest::default()).await?.0.leased > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Aborts the transactions that a promoted mirror has copied the start of.
    pub async fn abort_open_transactions(&self, now_ms: u64) -> Result<(), Unavailable> {
        let open = self.open_transactions(None).await?;
        // A producer of this cluster may have begun one already; the number of that one is not 0.
        let markers: Vec<_> =
            open.iter().filter(|it| it.ticket.number == 0).map(|it| it.ticket.abort_marker()).collect();
        futures_util::future::try_join_all(markers.iter().map(|marker| self.end_transaction(marker, now_ms)))
            .await
            .map(drop)
    }
}
