//! Sessions: transactional ids that the client has generated. A session runs one transaction at a time, and then waits
//! for the next, so a client has about as many as it has concurrent commits.

use crate::{
    ClientState, RequestError,
    connection::{cluster::RequestTarget, pool::unexpected_response, requests::TypedRequest},
    consumer::is_transient,
};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{EndTransaction, InitTransactions, Message, TransactionEnded},
    clock,
    types::{TransactionOutcome, TransactionalId, TransactionalProducer},
};
use highwater_util::Backoff;
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Time for which a session is used again, or asked for an outcome: half of that for which the cluster remembers it.
const REMEMBERED_TIME: Duration = Duration::from_secs(300);
/// Time after which another node is also asked to begin a session.
const INIT_HEDGE_DELAY: Duration = Duration::from_secs(2);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// A client's sessions without a transaction, the longest idle first.
#[derive(Default)]
pub(crate) struct IdleSessions(Mutex<VecDeque<IdleSession>>);

struct IdleSession {
    producer: TransactionalProducer,
    timeout: Duration,
    since: Instant,
}

impl IdleSessions {
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    fn take(&self, timeout: Duration) -> Option<TransactionalProducer> {
        let mut idle = self.0.lock();
        while idle.front().is_some_and(|oldest| oldest.since.elapsed() >= REMEMBERED_TIME) {
            idle.pop_front();
        }
        let index = idle.iter().rposition(|session| session.timeout == timeout)?;
        idle.remove(index).map(|session| session.producer)
    }
}

/// A session with a transaction. Dropping it aborts the transaction.
pub(super) struct Session {
    client: Arc<ClientState>,
    producer: TransactionalProducer,
    timeout: Duration,
    began_at: Instant,
    is_ending: bool,
}

impl Session {
    /// Returns the session in `slot`, which gets one first if it is empty.
    pub(super) async fn get_or_begin<'a>(
        slot: &'a mut Option<Self>,
        client: &Arc<ClientState>,
        timeout: Duration,
    ) -> Result<&'a Self> {
        let session = match slot.take() {
            Some(session) => session,
            None => {
                let producer = match client.idle_sessions.take(timeout) {
                    Some(producer) => producer,
                    None => init(client, timeout).await?,
                };
                Self { client: client.clone(), producer, timeout, began_at: clock::now(), is_ending: false }
            }
        };
        Ok(slot.insert(session))
    }

    pub(super) fn producer(&self) -> &TransactionalProducer {
        &self.producer
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.began_at.elapsed() >= self.timeout
    }

    /// Runs a step of the transaction until its timeout.
    pub(super) async fn before_deadline<T>(&self, step: impl Future<Output = Result<T>>) -> Result<T> {
        timeout_at(self.began_at + self.timeout, step).await.unwrap_or_else(|_| Err(timed_out_error(self.timeout)))
    }

    /// Ends the transaction, and retries until the coordinator has answered. With `is_awaited`, also until all
    /// participants have applied the outcome.
    /// If the future is dropped, an abort continues in the background.
    pub(super) async fn end(mut self, outcome: TransactionOutcome, is_awaited: bool) -> Result<(), RequestError> {
        self.is_ending |= outcome == TransactionOutcome::Commit;
        let result = self.request_end(outcome, is_awaited).await;
        self.is_ending = true;
        result
    }

    async fn request_end(&self, outcome: TransactionOutcome, is_awaited: bool) -> Result<(), RequestError> {
        let request = EndTransaction { producer: self.producer.clone(), outcome, wait: true };
        let give_up_at = clock::now() + self.timeout + REMEMBERED_TIME;
        let mut backoff = RETRY_BACKOFF;

        loop {
            let is_last = clock::now() >= give_up_at;
            match self.client.cluster.call_any_node(request.clone()).await.map(|(_, frame)| frame.message) {
                Ok(Message::TransactionEnded(TransactionEnded { producer, epoch, is_complete: true })) => {
                    let producer = TransactionalProducer { producer, epoch, ..request.producer };
                    let idle = IdleSession { producer, timeout: self.timeout, since: clock::now() };
                    self.client.idle_sessions.0.lock().push_back(idle);
                    return Ok(());
                }
                // The session is not used again, because its next transaction would wait for the same participant.
                Ok(Message::TransactionEnded(_)) if is_last || !is_awaited => return Ok(()),
                Ok(Message::TransactionEnded(_)) => {}
                Ok(other) => return Err(unexpected_response("the node", "EndTransaction", &other)),
                Err(error) if is_last || !is_transient(&error) => return Err(error),
                Err(error) => tracing::debug!(id = %self.producer.id, %error, "failed to end transaction; retrying"),
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if !self.is_ending && !self.client.cluster.pool.is_closed() {
            let session =
                Self { client: self.client.clone(), producer: self.producer.clone(), is_ending: true, ..*self };
            // If the abort fails, the transaction's timeout ends it.
            self.client.host.spawn(Box::pin(async move { drop(session.end(TransactionOutcome::Abort, false).await) }));
        }
    }
}

#[cfg(feature = "testing")]
impl crate::Client {
    /// Gives the idle sessions an id that no coordinator knows.
    #[doc(hidden)]
    pub fn invalidate_idle_sessions(&self) {
        let id = format!("{}forgotten", TransactionalId::GENERATED_PREFIX);
        let id: TransactionalId = id.parse().expect("the id is valid");
        self.inner.idle_sessions.0.lock().iter_mut().for_each(|idle| idle.producer.id = id.clone());
    }
}

pub(super) fn timed_out_error(timeout: Duration) -> Error {
    Error::new(ErrorKind::TimedOut, format!("transaction aborted: it did not commit within {timeout:?}"))
        .with_advice("check the cluster with `highwater cluster status`, or raise `Transaction::timeout`")
}

/// Begins a session, at the first node that succeeds.
async fn init(client: &ClientState, transaction_timeout: Duration) -> Result<TransactionalProducer> {
    let started = clock::now();
    let mut targets = Vec::new().into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut backoff = RETRY_BACKOFF;

    loop {
        if targets.len() == 0 {
            targets = client.cluster.targets().into_iter();
        }
        if attempts.is_empty() || started.elapsed() < client.request_timeout {
            attempts.push(init_at(client, targets.next(), transaction_timeout));
        }

        match timeout(INIT_HEDGE_DELAY, attempts.next()).await {
            Ok(Some(Err(error))) if is_transient(&error) && started.elapsed() < client.request_timeout => {
                sleep(backoff.next_delay()).await
            }
            Ok(Some(result)) => return Ok(result?),
            Ok(None) | Err(_) => {}
        }
    }
}

/// Makes one attempt. Each has an id of its own, since a late repeat of the request would fence the session.
async fn init_at(
    client: &ClientState,
    target: Option<RequestTarget>,
    transaction_timeout: Duration,
) -> Result<TransactionalProducer, RequestError> {
    let timeout_ms = u32::try_from(transaction_timeout.as_millis()).unwrap_or(u32::MAX);
    let (high, low) = (client.host.random_u64(), client.host.random_u64());
    let id = format!("{}{high:016x}{low:016x}", TransactionalId::GENERATED_PREFIX);
    let id: TransactionalId = id.parse().expect("a generated id is valid");
    let request = Message::from(InitTransactions { id: id.clone(), timeout_ms, current: None });

    let (_, response) = client.cluster.call_hedged(Vec::from_iter(target), Duration::ZERO, |_| request.clone()).await?;
    let ready = InitTransactions::response(response.message)?;
    Ok(TransactionalProducer { id, producer: ready.producer, epoch: ready.epoch.unsigned_abs() })
}
