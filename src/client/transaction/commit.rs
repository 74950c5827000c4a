//! The commit of a transaction. It runs in a task of its own, which holds the jobs and the consumed records until the
//! outcome is known, even if the application has stopped waiting.
//!
//! ```text
//!  records ───┐
//!  verdicts ──┼─ all accepted ─▶ End(commit) ─▶ jobs are settled, consumed records are done
//!  offsets ───┘        else ───▶ End(abort) ──▶ both are delivered again
//! ```

use super::{Transaction, attempts::Attempts, session::timed_out_error};
use crate::{
    Admin, ClientState, Failure, Job, RequestError, Unfinished, WorkError,
    backup::Leader,
    connection::pool::unexpected_response,
    consumer::StagedOffsets,
    shutdown::{Component, Phase},
    worker::VERDICTS_PER_REQUEST_MAX,
};
use futures_util::future::{BoxFuture, join_all};
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{ErrorCode, Message, Settle, SettleInTransaction, SettlePartition, SettleResult, Verdict},
    types::{TransactionOutcome, TransactionalProducer},
};
use highwater_util::Bug;
use std::{pin::pin, sync::Arc};
use tokio::{
    sync::{oneshot, watch},
    time::timeout,
};

/// Maximum number of partitions that a transaction writes records to at a time.
pub(super) const REQUESTS_AT_ONCE: usize = 32;

/// A commit that [`Client::shutdown`](crate::Client::shutdown) waits for. The channel closes with its result.
struct RunningCommit(watch::Sender<()>);

impl Component for RunningCommit {
    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        let mut finished = self.0.subscribe();
        Box::pin(async move {
            while finished.changed().await.is_ok() {}
            Ok(())
        })
    }

    fn abandon(&self, unfinished: &mut Unfinished) {
        unfinished.transactions += 1;
    }
}

pub(super) async fn run(mut transaction: Transaction) -> Result<()> {
    let attempts = Attempts::take_records(&mut transaction);
    let (result_tx, result_rx) = oneshot::channel();
    let host = transaction.client.host.clone();
    let running = Arc::new(RunningCommit(watch::Sender::new(())));
    transaction.client.components.register(Phase::Producers, &running);
    host.spawn(Box::pin(commit(transaction, attempts, result_tx, running)));
    result_rx.await.unwrap_or_else(|_| Err(unknown_outcome(RequestError::Closed.into())))
}

async fn commit(
    mut transaction: Transaction,
    attempts: Attempts,
    result_tx: oneshot::Sender<Result<()>>,
    running: Arc<RunningCommit>,
) {
    let mut offsets = Vec::new();
    let written = match attempts.is_incomplete {
        true => {
            Err(Error::new(ErrorKind::Lost, "transaction aborted: its work was cancelled, or is no longer in progress"))
        }
        false => write(&mut transaction, &mut offsets).await,
    };

    let (wait, overdue) = match &written {
        Ok(()) => {
            let error = Error::new(ErrorKind::TimedOut, "the transaction's coordinator did not respond");
            (transaction.timeout, unknown_outcome(error))
        }
        Err(error) => (transaction.client.request_timeout, error.clone()),
    };
    let mut ending = pin!(end(transaction, attempts, offsets, written));
    match timeout(wait, &mut ending).await {
        Ok(result) => drop(result_tx.send(result)),
        Err(_) => {
            drop(result_tx.send(Err(overdue)));
            drop(running);
            drop(ending.await);
        }
    }
}

/// Writes all effects of the transaction, none of which is visible yet.
async fn write(transaction: &mut Transaction, offsets: &mut Vec<StagedOffsets>) -> Result<()> {
    let limit = transaction.timeout;
    let prepared = timeout(limit, StagedOffsets::prepare(std::mem::take(&mut transaction.consumed))).await;
    *offsets = prepared.unwrap_or_else(|_| Err(timed_out_error(limit)))?;

    let is_empty = transaction.output.is_empty() && transaction.jobs.is_empty() && offsets.is_empty();
    if is_empty { Ok(()) } else { transaction.write(offsets, true).await }
}

/// Commits the transaction if it was written, and otherwise aborts it. Passes the outcome on to its inputs.
async fn end(
    transaction: Transaction,
    attempts: Attempts,
    mut offsets: Vec<StagedOffsets>,
    written: Result<()>,
) -> Result<()> {
    let Transaction { client, jobs, consumed, session, timeout: limit, .. } = transaction;
    drop(consumed);
    let result = match (session, written) {
        (None, written) => written,
        (Some(session), Ok(())) => {
            session.end(TransactionOutcome::Commit, false).await.map_err(|error| match error.error_code() {
                Some(ErrorCode::TRANSACTION_ABORTED) => timed_out_error(limit),
                _ => unknown_outcome(error.into()),
            })
        }
        (Some(session), Err(error)) => {
            // The transaction will never commit, so its consumers need not wait for the abort.
            offsets.clear();
            // A leader accepts other verdicts only once the staged ones are gone. If that takes too long, the leases
            // expire instead.
            drop(timeout(client.request_timeout, session.end(TransactionOutcome::Abort, !jobs.is_empty())).await);
            Err(aborted(error, limit))
        }
    };

    let jobs = jobs.into_iter().map(|(job, _)| job);
    match &result {
        Ok(()) => {
            offsets.into_iter().for_each(StagedOffsets::committed);
            jobs.for_each(Job::forget);
            attempts.end(&Ok(()), Vec::new());
        }
        // If the transaction was aborted, the leases expire.
        Err(error) if error.maybe_done() => {
            offsets.into_iter().for_each(StagedOffsets::resume_at_committed_offsets);
            jobs.for_each(Job::forget);
            attempts.end(&Err(Failure::interrupted_by(error)), Vec::new());
        }
        Err(error) => {
            drop(offsets);
            let was_overdue = attempts.was_overdue;
            // A job whose results are rejected, or always come too late, would otherwise be retried for ever.
            let is_rejected = matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Denied | ErrorKind::NotFound);
            let failure = || {
                if is_rejected || was_overdue {
                    Failure::again(error.to_string())
                } else {
                    Failure::interrupted_by(error)
                }
            };
            let mut jobs: Vec<_> = jobs.collect();
            let of_attempts = jobs.split_off(jobs.len() - attempts.of_jobs.len());
            attempts.end(&Err(failure()), of_attempts);
            join_all(jobs.into_iter().map(|job| job.fail(failure()))).await;
        }
    }
    result
}

fn unknown_outcome(error: Error) -> Error {
    Error::new(error.kind(), format!("outcome of transaction unknown: {error}"))
        .with_advice("do not repeat the transaction: its jobs and consumed records are delivered again if it failed")
        .with_original(Some(Arc::new(error)))
        .maybe_stored()
}

/// Describes the failure of a write. Whatever became of that, the transaction has no effect.
fn aborted(error: Error, timeout: std::time::Duration) -> Error {
    match error.code() {
        // No other producer has this id, so the timeout, or an operator, has ended the transaction.
        Some(ErrorCode::TRANSACTION_ABORTED | ErrorCode::PRODUCER_FENCED) => timed_out_error(timeout),
        _ => error.with_maybe_done(false),
    }
}

pub(super) async fn stage_offsets(producer: &TransactionalProducer, offsets: &[StagedOffsets]) -> Result<()> {
    if !Bug::OffsetsAfterCommit.is_injected() {
        for offsets in offsets {
            offsets.stage(producer).await?;
        }
    }
    Ok(())
}

pub(super) async fn stage_verdicts(
    client: &Arc<ClientState>,
    producer: &TransactionalProducer,
    jobs: &[(Job, Verdict)],
) -> Result<()> {
    let mut sorted: Vec<_> = jobs.iter().collect();
    sorted.sort_by(|(a, _), (b, _)| (a.queue(), a.record.offset).cmp(&(b.queue(), b.record.offset)));

    let admin = Admin::new(client.clone());
    let mut requests = Vec::new();
    for jobs in sorted.chunk_by(|(a, _), (b, _)| a.queue() == b.queue()) {
        for jobs in jobs.chunks(VERDICTS_PER_REQUEST_MAX) {
            requests.push(stage_in_partition(&admin, producer, jobs));
        }
    }
    futures_util::future::try_join_all(requests).await.map(drop)
}

/// Stages the verdicts on jobs of one queue and partition.
async fn stage_in_partition(admin: &Admin, producer: &TransactionalProducer, jobs: &[&(Job, Verdict)]) -> Result<()> {
    let Some((first, _)) = jobs.first() else { return Ok(()) };
    let (group, at) = first.queue();
    let topic = &first.record.topic;
    let verdicts = jobs.iter().map(|(job, verdict)| (job.lease(), verdict.clone())).collect();
    let partitions = vec![SettlePartition { topic: at.topic, partition: at.partition, verdicts }];
    let request =
        SettleInTransaction { producer: producer.clone(), settle: Settle { group: group.clone(), partitions } };

    // The job may come from a worker of another client.
    let cluster = &admin.client().cluster;
    cluster.topic(topic).await?;
    let mut leader = Leader::new(admin, topic, at);
    let results = loop {
        let (route, connection) = leader.connect().await?;
        let call = connection.call(request.clone(), leader.request_timeout());
        let error = match cluster.await_while_leader(route.node, vec![at], call).await.map(|frame| frame.message) {
            Ok(Message::Settled(mut settled)) if settled.partitions.len() == 1 => {
                let partition = settled.partitions.remove(0);
                match partition.error {
                    Some(refused) => RequestError::Refused { refused },
                    None => break partition.results,
                }
            }
            Ok(other) => unexpected_response("the partition leader", "SettleInTransaction", &other),
            Err(error) => error,
        };
        leader.prepare_retry(route, error).await?;
    };

    let lost = jobs.iter().enumerate().find(|(index, _)| results.get(*index) != Some(&SettleResult::Applied));
    match lost.filter(|_| !Bug::LostLeaseCommitted.is_injected()) {
        Some((_, (job, _))) => {
            Err(WorkError::Lost { topic: topic.clone(), partition: at.partition, offset: job.record.offset }.into())
        }
        None => Ok(()),
    }
}
