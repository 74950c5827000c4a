//! Listeners: records are pushed to a function of the application, within a credit (a limit on records and bytes sent
//! and not yet handled). They arrive on subscriptions: streams on which one node each pushes records.

use super::{Consumer, QUEUED_ERRORS_MAX, cursors::CommitScope};
use crate::{
    ConsumeError, Delivery, RecordId,
    runner::{Claim, Runner},
    stats::Counters,
};
use futures_util::future::{BoxFuture, FutureExt, Shared};
use std::{
    collections::BTreeMap,
    fmt::{Debug, Display, Formatter},
    future::poll_fn,
    ops::ControlFlow,
    sync::Arc,
};
use tokio::sync::{mpsc, oneshot, watch};

/// Handler that gets records one after the other. A record counts as processed when its future completes; use
/// [`fallible`] for a closure that can fail.
pub trait Listener: Send + 'static {
    /// Handles a record. The next record, of any partition, comes when the returned future completes. `Break` means
    /// that this record was not handled and that the listener takes no more: the consumer stops without committing the
    /// record.
    fn deliver(&mut self, delivery: Delivery) -> BoxFuture<'_, ControlFlow<()>>;
}

impl<F, R> Listener for F
where
    F: FnMut(Delivery) -> R + Send + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    fn deliver(&mut self, delivery: Delivery) -> BoxFuture<'_, ControlFlow<()>> {
        Box::pin(self(delivery).map(ControlFlow::Continue))
    }
}

/// Wraps a closure that can fail as a listener. After an error the consumer stops and leaves its group: the record is
/// not committed, and goes to the next member. The error is only logged, not returned to the application.
pub fn fallible<F, R, E>(handler: F) -> impl Listener
where
    F: FnMut(Delivery) -> R + Send + 'static,
    R: Future<Output = Result<(), E>> + Send + 'static,
    E: Display + 'static,
{
    FallibleHandler(handler)
}

struct FallibleHandler<F>(F);

impl<F, R, E> Listener for FallibleHandler<F>
where
    F: FnMut(Delivery) -> R + Send + 'static,
    R: Future<Output = Result<(), E>> + Send + 'static,
    E: Display + 'static,
{
    fn deliver(&mut self, delivery: Delivery) -> BoxFuture<'_, ControlFlow<()>> {
        let topic = delivery.topic.clone();
        let partition = delivery.partition;
        let offset = delivery.offset;

        let result = self.0(delivery);
        Box::pin(result.map(move |result| match result {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                tracing::error!(%topic, partition, offset, %error, "listener failed to handle record; stopping");
                ControlFlow::Break(())
            }
        }))
    }
}

/// Credit of a listener: records and bytes that may be sent to it and not handled yet, over all connections together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit {
    /// Maximum number of records that are sent to the listener and not handled yet.
    pub records: u32,
    /// Maximum number of bytes that are sent to the listener and not handled yet. Each subscription gets at least
    /// [`DELIVERY_CREDIT_BYTES_MAX`](highwater_protocol::limits::DELIVERY_CREDIT_BYTES_MAX), and a larger batch counts
    /// as that much.
    pub bytes: u32,
}

impl Credit {
    /// Creates a credit of this many records, and the default number of bytes (8 MiB).
    pub fn records(records: u32) -> Self {
        Self { records, ..Self::default() }
    }
}

impl Default for Credit {
    fn default() -> Self {
        Self { records: 1_000, bytes: 8 << 20 }
    }
}

/// Handle of a running listener. Dropping it stops the listener like [`stop`](Self::stop), but the result is lost.
#[must_use = "dropping this handle stops the listener; keep it and call `stop`"]
pub struct Listening {
    stop: watch::Sender<bool>,
    outcome: Shared<oneshot::Receiver<Result<(), ConsumeError>>>,
    /// Receiver of the temporary errors, which do not stop the listener.
    transient_errors: mpsc::Receiver<ConsumeError>,
    pub(super) shared: Arc<super::ConsumerState>,
}

impl Listening {
    /// Stops the listener: it finishes the record that it is handling, commits if commits are automatic, and leaves the
    /// group.
    pub async fn stop(self) -> Result<(), ConsumeError> {
        self.stop.send_replace(true);
        self.outcome.clone().await.unwrap_or(Err(ConsumeError::Closed))
    }

    /// Waits for an error, of the kind that [`Consumer::poll`] returns.
    ///
    /// After an error that [is transient](ConsumeError::is_transient) the listener keeps running: it reads the other
    /// partitions, and the failed one as soon as it can. Call this again for the next error. After any other error the
    /// listener has stopped, and has left its group. [`Closed`](ConsumeError::Closed) is also the error after the
    /// listener failed or panicked; its record is not committed.
    pub async fn failed(&mut self) -> ConsumeError {
        tokio::select! {
            biased;
            Some(error) = self.transient_errors.recv() => error,
            outcome = self.outcome.clone() => match outcome {
                Ok(Err(error)) => error,
                Ok(Ok(())) | Err(_) => ConsumeError::Closed,
            },
        }
    }

    /// Number of records that were sent to this listener and are not handled yet.
    pub fn held(&self) -> u32 {
        self.shared.ledgers.lock().as_ref().map_or(0, |ledgers| ledgers.records.unhandled_record_credit())
    }

    /// Lists the partitions that are consumed now, as topic name and partition number.
    pub fn assignment(&self) -> Vec<(highwater_protocol::types::TopicName, u32)> {
        self.shared.cursors.lock().assignment()
    }
}

impl Debug for Listening {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let assignment = self.assignment();
        let held = self.held();
        f.debug_struct("Listening").field("assignment", &assignment).field("held", &held).finish_non_exhaustive()
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

impl Consumer {
    /// Pushes records to `listener` from now on. Records that earlier polls returned count as processed, and the
    /// listener starts after them.
    ///
    /// In a consumer group, prefer [`GroupConsumer::process`](super::GroupConsumer::process), whose handler can fail.
    pub fn listen(self, credit: Credit, listener: impl Listener) -> Listening {
        let shared = self.shared.clone();
        shared.start_listening(credit);

        let (stop, stopped) = watch::channel(false);
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let (error_tx, error_rx) = mpsc::channel(QUEUED_ERRORS_MAX);
        let spawner = shared.inner.handler_threads.spawner(&shared.inner.host);
        let drain = super::group::Drain::register(&shared);
        spawner.spawn(Box::pin(async move {
            let outcome = self.run_listener(listener, stopped, error_tx).await;
            drop(drain);
            let _ = outcome_tx.send(outcome);
        }));

        Listening { stop, outcome: outcome_rx.shared(), transient_errors: error_rx, shared }
    }

    async fn run_listener(
        mut self,
        mut listener: impl Listener,
        mut stopped: watch::Receiver<bool>,
        error_tx: mpsc::Sender<ConsumeError>,
    ) -> Result<(), ConsumeError> {
        let runner = Runner::new(self.shared.inner.clone());
        loop {
            poll_fn(|cx| self.reads.poll_proceed(cx)).await;
            let deliveries = tokio::select! {
                biased;
                () = wait_for_stop(&mut stopped) => return self.close().await,
                deliveries = poll_fn(|cx| self.poll_records(cx, 1)) => deliveries,
            };

            let deliveries = match deliveries {
                Ok(deliveries) => deliveries,
                Err(error) if error.is_transient() => {
                    // When the channel is full the application does not read errors, and loses this one.
                    let _ = error_tx.try_send(error);
                    continue;
                }
                Err(error) => {
                    // Leaving hands the partitions to others at once, after the handled records. The first error is the
                    // one to report.
                    let _ = self.shut_down(CommitScope::Processed).await;
                    return Err(error);
                }
            };

            for delivery in deliveries {
                let record = RecordId::of(&delivery);
                let claim = || (record, Box::new(ListenerClaim) as Box<dyn Claim>);
                let flow = runner.run_inline(std::pin::pin!(listener.deliver(delivery)), claim).await;
                match flow {
                    Some(ControlFlow::Continue(())) => self.shared.mark_processed(),
                    Some(ControlFlow::Break(())) => return self.shut_down(CommitScope::Processed).await,
                    None => return self.shut_down(CommitScope::Processed).await.and(Err(ConsumeError::Closed)),
                }
            }
        }
    }
}

/// The claim of a listener, which cannot have a record delivered again, and so is cancelled only with its client.
struct ListenerClaim;

impl Claim for ListenerClaim {
    fn check_lost(&mut self) -> bool {
        false
    }
}

async fn wait_for_stop(stopped: &mut watch::Receiver<bool>) {
    // A dropped handle stops the listener too.
    drop(stopped.wait_for(|stop| *stop).await);
}

impl super::ConsumerState {
    pub(super) fn add_subscription_to_credit_ledgers(&self, subscription_id: u64) {
        if let Some(ledgers) = &mut *self.ledgers.lock() {
            ledgers.records.open_subscription(subscription_id);
            ledgers.bytes.open_subscription(subscription_id);
        }
    }

    pub(super) fn close_subscription_in_credit_ledgers(&self, subscription_id: u64) {
        if let Some(ledgers) = &mut *self.ledgers.lock() {
            ledgers.records.close_subscription(subscription_id);
            ledgers.bytes.close_subscription(subscription_id);
        }
    }

    pub(super) fn charge_credit_for_received_records(&self, subscription_id: u64, records: u32, bytes: u32) {
        if let Some(ledgers) = &mut *self.ledgers.lock() {
            ledgers.records.record_received(subscription_id, records);
            ledgers.bytes.record_received(subscription_id, bytes);
        }
    }

    pub(super) fn free_credit_for_handled_records(&self, subscription_id: u64, records: u32, bytes: u32) {
        if let Some(ledgers) = &mut *self.ledgers.lock() {
            ledgers.records.record_handled(subscription_id, records);
            ledgers.bytes.record_handled(subscription_id, bytes);
        }
        self.fetcher_wakeup.notify_one();
    }

    pub(super) fn find_idle_subscription_with_excess_credit(&self) -> Option<u64> {
        let ledgers = self.ledgers.lock();
        let ledgers = ledgers.as_ref()?;
        ledgers
            .records
            .find_idle_subscription_with_excess_credit()
            .or_else(|| ledgers.bytes.find_idle_subscription_with_excess_credit())
    }

    /// Frees the credit of handled or dropped records in the ledgers, and wakes the fetching task to grant it again.
    pub(super) fn release_freed_credit(&self) {
        let freed = self.cursors.lock().take_freed_credit();
        for (subscription_id, (records, bytes)) in freed {
            self.free_credit_for_handled_records(subscription_id, records, bytes);
        }
    }

    pub(super) fn grant_credit(&self, subscriptions: &BTreeMap<u64, super::push::Subscription>) {
        let Some(ledgers) = &mut *self.ledgers.lock() else { return };

        let mut grants: BTreeMap<u64, (u32, u32)> = BTreeMap::new();
        for (subscription_id, records) in ledgers.records.grant_available() {
            grants.entry(subscription_id).or_default().0 = records;
        }
        for (subscription_id, bytes) in ledgers.bytes.grant_available() {
            grants.entry(subscription_id).or_default().1 = bytes;
        }

        for (subscription_id, (records, bytes)) in grants {
            if let Some(subscription) = subscriptions.get(&subscription_id) {
                subscription.grant(records, bytes);
            }
        }
    }

    pub(super) fn count_deliveries(&self, deliveries: &[Delivery]) {
        let redelivered = deliveries.iter().filter(|delivery| delivery.redelivered).count();
        Counters::add(&self.inner.counters.records_delivered, u64::try_from(deliveries.len()).unwrap_or(0));
        Counters::add(&self.inner.counters.records_redelivered, u64::try_from(redelivered).unwrap_or(0));
    }
}
