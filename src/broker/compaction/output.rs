//! Where the survivors of a round go: through the Raft log as chunks, or into the bucket as objects.

use super::round::RoundError;
use crate::partition::{
    Handle,
    archive::ObjectContents,
    handle::Request,
    machine::{Reply, archive::ArchiveStep, compaction::decode_chunk},
    observe,
};
use highwater_raft::machine::Command;
use std::time::Duration;

const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// The place to which a round writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The partition's Raft log.
    Log,
    /// The bucket. The compacted records leave the disks at once.
    Bucket,
}

/// Commits the chunks of one round.
pub(super) struct Output<'a> {
    handle: &'a Handle,
    destination: Destination,
    epoch: u64,
    /// The sequence number of the next object.
    sequence: u64,
    /// The chunks that are collected for the next object, and their size.
    pending: Option<(ObjectContents, u64)>,
}

impl<'a> Output<'a> {
    pub(super) fn new(handle: &'a Handle, destination: Destination, epoch: u64, sequence: u64) -> Self {
        Self { handle, destination, epoch, sequence, pending: None }
    }

    pub(super) async fn push(&mut self, chunk: Command) -> Result<(), RoundError> {
        if self.destination == Destination::Log {
            return self.propose(chunk).await;
        }

        let chunk_bytes = chunk.body.len() as u64;
        let (header, batches) = decode_chunk(chunk.body).ok_or(RoundError::Interrupted)?;
        let empty = || (ObjectContents { offsets: header.offsets.clone(), ..ObjectContents::default() }, 0);
        let (contents, bytes) = self.pending.get_or_insert_with(empty);
        contents.offsets.end = header.offsets.end;
        contents.has_tombstones |= header.has_tombstones;
        contents.batches.extend(batches);
        *bytes += chunk_bytes;

        if *bytes >= self.handle.bucket()?.object_bytes() { self.flush().await } else { Ok(()) }
    }

    /// Commits the chunks that are still collected.
    pub(super) async fn flush(&mut self) -> Result<(), RoundError> {
        let Some((contents, _)) = self.pending.take() else { return Ok(()) };
        let upload = self.handle.bucket()?.upload(self.handle.partition(), self.epoch, contents).await?;
        observe::reached("compaction: object stored");
        if self.handle.change_archive(&ArchiveStep::Compact(upload.object, self.sequence)).await != Ok(true) {
            return Err(RoundError::Interrupted);
        }
        drop(upload.guard);
        self.sequence += 1;
        Ok(())
    }

    async fn propose(&self, chunk: Command) -> Result<(), RoundError> {
        observe::reached("compaction: chunk proposed");
        match self.handle.delays().timeout(CHUNK_TIMEOUT, self.handle.call(|slot| Request::Execute(chunk, slot))).await
        {
            Ok(Ok(Reply::Applied)) => {
                observe::reached("compaction: chunk applied");
                Ok(())
            }
            _ => Err(RoundError::Interrupted),
        }
    }
}
