//! The offsets of consumed records in a transaction.
//!
//! **Invariant:** from the choice of the offsets until the transaction's outcome is known, the member sends no other
//! commit. One that took effect after the transaction could move the offsets back.

use super::{super::ConsumerState, Batch, Received};
use crate::{
    connection::pool::unexpected_response,
    consumer::{cursors::ClaimsError, member::Membership},
};
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{Commit, CommitInTransaction, Message},
    types::TransactionalProducer,
};
use highwater_util::Bug;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;

impl From<Received> for Batch {
    fn from(received: Received) -> Self {
        received.0
    }
}

/// The batches of one consumer in a transaction. Dropping this delivers their records again.
pub(crate) struct StagedOffsets {
    batches: Vec<Batch>,
    commit: Commit,
    shared: Arc<ConsumerState>,
    membership: Arc<Membership>,
    /// Declared after `batches`, so that the next commit sees their records as returned.
    _commit_sequence: OwnedMutexGuard<u64>,
}

impl StagedOffsets {
    /// Waits for the earlier commits of the batches' consumers, and chooses the offsets that cover the batches.
    pub(crate) async fn prepare(mut batches: Vec<Batch>) -> Result<Vec<Self>> {
        // Transactions with several consumers wait for them in one order, and so cannot deadlock.
        batches.sort_by_key(|batch| batch.shared.membership.as_ref().and_then(|it| it.member_id()));

        let mut prepared = Vec::new();
        while let Some(shared) = batches.first().map(|batch| batch.shared.clone()) {
            let own = batches.extract_if(.., |batch| Arc::ptr_eq(&batch.shared, &shared)).collect();
            prepared.push(Self::new(shared, own).await?);
        }
        Ok(prepared)
    }

    async fn new(shared: Arc<ConsumerState>, mut batches: Vec<Batch>) -> Result<Self> {
        let membership = shared.membership.clone().expect("a batch comes from the member of a consumer group");
        let mut sequence = membership.wait_for_commits().await;
        shared.ensure_open()?;
        shared.record_activity();

        // Read first: a later generation would also be valid for a partition that was lost and assigned again.
        let generation = membership.generation();
        let claims: Vec<_> = batches.iter_mut().map(|batch| &*batch.claims.get_mut()).collect();
        let offsets = shared.cursors.lock().offsets_covering(&claims).map_err(|error| match error {
            ClaimsError::Lost => lost_partition_error(),
            ClaimsError::EarlierRecord { topic, partition, offset } => {
                let message = format!("transaction aborted: {topic}/{partition} at offset {offset} is not done yet");
                Error::new(ErrorKind::Conflict, message)
                    .with_advice("commit the records of each partition in the order of their delivery")
            }
        })?;

        *sequence += 1;
        let (group, member) = (membership.group().clone(), membership.member_id());
        let commit = Commit { group, member, generation, sequence: *sequence, offsets };
        Ok(Self { batches, commit, shared, membership, _commit_sequence: sequence })
    }

    /// Adds the offsets to the producer's transaction.
    pub(crate) async fn stage(&self, producer: &TransactionalProducer) -> Result<()> {
        let request = CommitInTransaction { producer: producer.clone(), commit: self.commit.clone() };
        let rejection = match self.membership.request(&self.shared, request).await.map(|frame| frame.message) {
            Ok(Message::Committed(committed)) => match committed.errors.into_iter().next() {
                Some((_, rejection)) => Error::from(rejection),
                None => return Ok(()),
            },
            Ok(other) => unexpected_response("the consumer group coordinator", "CommitInTransaction", &other).into(),
            Err(error) => error.into(),
        };
        Err(if rejection.kind() == ErrorKind::Lost { lost_partition_error() } else { rejection })
    }

    /// Marks the records as done, because the transaction has committed.
    pub(crate) fn committed(mut self) {
        if !Bug::OffsetsAfterCommit.is_injected() {
            let mut cursors = self.shared.cursors.lock();
            self.commit.offsets.iter().for_each(|offset| cursors.mark_committed(offset));
        }
        self.batches.drain(..).for_each(Batch::finish);
        self.membership.record_transaction();
    }

    /// Continues where the consumer group says, because only it knows the transaction's outcome.
    pub(crate) fn resume_at_committed_offsets(self) {
        self.shared.release_all_partitions();
        self.membership.record_transaction();
        self.membership.request_assignment();
    }
}

fn lost_partition_error() -> Error {
    Error::new(ErrorKind::Lost, "transaction aborted: a partition went to another member of the consumer group")
}
