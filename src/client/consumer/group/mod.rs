//! The group consumer that commits only what its application has marked as done.
//!
//! It wraps a [`Consumer`], whose cursors, fetcher and member do the work. It differs in taking records under claims
//! (`cursors::claims`), which hold back commits and the release of revoked partitions.

mod batch;
mod event;
pub(super) mod handlers;
mod staged;

pub use batch::{Batch, Received};
pub use event::{Event, Leaving};
pub(crate) use staged::StagedOffsets;

use super::{
    Consumer, ConsumerState, Credit, Notice,
    cursors::{Claims, CommitScope},
};
use crate::{
    ClientState, ConsumeError, Unfinished,
    shutdown::{Component, Phase},
};
use futures_util::{Stream, future::BoxFuture};
use highwater_protocol::{
    ErrorKind, Result,
    types::{Generation, MemberId, Position, TopicName},
};
use parking_lot::Mutex;
use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

/// Number of steps in which a credit is freed. Each step wakes the fetcher, which is too costly for every record.
const CREDIT_STEPS: u32 = 16;

/// Member of a consumer group that commits only the records that the application has marked as done. Created by
/// [`Builder::join`](super::Builder::join).
///
/// ```no_run
/// # use {highwater_client::{consumer::Credit, *}, highwater_protocol::{Result, types::*}};
/// # async fn bill(_: &Delivery) -> Result<()> { Ok(()) }
/// # async fn run(client: Client, billing: GroupName, orders: TopicName) -> Result<()> {
/// let mut orders = client.consumer().join(billing, [orders]).await?;
/// loop {
///     let batch = orders.batch().await?;
///     for order in &batch {
///         bill(order).await?; // an error drops the batch, so it is delivered again
///     }
///     batch.finish();
/// }
/// # }
/// ```
///
/// A partition is committed up to its first record that is not done: every second, before the partition goes to
/// another member, and when the consumer is closed or dropped. Records may be processed concurrently, and finish in any
/// order. A crash redelivers all records from that first one on.
///
/// | Method | Delivers |
/// |---|---|
/// | [`batch`](Self::batch) | The records that are available |
/// | [`recv`](Self::recv), or as a [`Stream`] | One record, which can move to a task of its own |
/// | [`event`](Self::event) | Batches, and changes of the assignment |
/// | [`process`](Self::process) | Records that brokers push to a handler, within a credit |
///
/// Keep calling one of them: partitions move to other members only then, and a member that neither reads nor finishes
/// records for [`process_time_max`](super::Builder::process_time_max) leaves the group until it reads again.
#[must_use = "a consumer leaves its group when it is dropped"]
pub struct GroupConsumer {
    consumer: Consumer,
    /// Number of handled records whose credit is freed together; absent before the first read.
    credit_step: Option<u32>,
    has_stream_ended: bool,
    _drain: Arc<Drain>,
}

impl GroupConsumer {
    pub(super) fn new(consumer: Consumer) -> Self {
        let drain = Drain::register(&consumer.shared);
        Self { consumer, credit_step: None, has_stream_ended: false, _drain: drain }
    }

    /// Skips [requests](crate::Client::request) whose requesters have timed out, and counts them as done, for handlers
    /// that call [`Client::reply`](crate::Client::reply). [`respond`](Self::respond) does this by itself.
    pub fn skip_abandoned_requests(self) -> Self {
        self.become_responder();
        self
    }

    pub(crate) fn become_responder(&self) {
        self.consumer.shared.cursors.lock().responder_clock_ms = Some(0);
    }

    pub(crate) fn client(&self) -> &Arc<ClientState> {
        &self.consumer.shared.inner
    }

    /// Waits for records, and returns up to [`poll_records_max`](super::Builder::poll_records_max) of them. Records
    /// that were dropped come first. A partition that is temporarily unavailable is logged, and resumed later.
    ///
    /// Cancel safe: no record is lost if the future is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::Closed`] once the client is closed. Other errors concern one partition, such as
    /// [`ErrorKind::Damaged`], or a rejection by the group; the next call continues with the other partitions.
    pub async fn batch(&mut self) -> Result<Batch> {
        let max = self.consumer.shared.options.poll_records_max;
        poll_fn(|cx| self.poll_batch(cx, max)).await
    }

    /// Waits for one record. Cancel safe, and fails like [`batch`](Self::batch).
    ///
    /// The application limits how many records it processes at a time:
    /// ```no_run
    /// # use {highwater_client::*, highwater_protocol::Result, std::sync::Arc, tokio::sync::Semaphore};
    /// # async fn bill(_: &Delivery) -> Result<()> { Ok(()) }
    /// # async fn run(mut orders: GroupConsumer) -> Result<(), Box<dyn std::error::Error>> {
    /// let slots = Arc::new(Semaphore::new(8));
    /// loop {
    ///     let slot = slots.clone().acquire_owned().await?;
    ///     let order = orders.recv().await?;
    ///     tokio::spawn(async move {
    ///         match bill(&order).await {
    ///             Ok(()) => order.done(),
    ///             // A dropped record is delivered again at once, so this is the delay before the retry.
    ///             Err(_) => tokio::time::sleep(std::time::Duration::from_secs(1)).await,
    ///         }
    ///         drop(slot);
    ///     });
    /// }
    /// # }
    /// ```
    pub async fn recv(&mut self) -> Result<Received> {
        poll_fn(|cx| self.poll_batch(cx, 1)).await.map(Received)
    }

    /// Waits for records or a change of the assignment, for applications that keep state per partition. The other
    /// reading methods discard these changes. Cancel safe, and fails like [`batch`](Self::batch).
    pub async fn event(&mut self) -> Result<Event> {
        let max = self.consumer.shared.options.poll_records_max;
        poll_fn(|cx| self.poll_event(cx, max)).await
    }

    fn poll_batch(&mut self, cx: &mut Context<'_>, max: usize) -> Poll<Result<Batch>> {
        loop {
            match std::task::ready!(self.poll_event(cx, max))? {
                Event::Records(batch) => return Poll::Ready(Ok(batch)),
                Event::Unavailable(error) => tracing::warn!(%error, "partition unavailable; reading the others"),
                Event::Lost(partitions) => tracing::warn!(?partitions, "partitions lost to other members"),
                Event::Assigned(_) | Event::Leaving(_) => {}
            }
        }
    }

    fn poll_event(&mut self, cx: &mut Context<'_>, max: usize) -> Poll<Result<Event>> {
        // An application that drops a record and reads it again never waits, and must not starve the heartbeats.
        let budget = std::task::ready!(tokio::task::coop::poll_proceed(cx));
        std::task::ready!(self.consumer.reads.poll_proceed(cx));
        let shared = &self.consumer.shared;
        shared.record_activity();
        let credit_step = *self.credit_step.get_or_insert_with(|| {
            shared.start_polling();
            0
        });

        // Changes and records are taken under one lock, so that no record overtakes the event for its partition.
        let mut change = None;
        let mut claims = Claims::default();
        let mut has_freed_credit = false;
        let polled = shared.poll_deliveries(cx, |cursors| {
            // The claims of earlier records, if any, still hold back commits. An idle poll frees the rest.
            has_freed_credit = cursors.free_delivered_credit(credit_step);
            change = cursors.next_change();
            match change.is_some() || cursors.is_draining {
                true => (Vec::new(), None),
                false => cursors.claim_records(max, &mut claims),
            }
        });
        if has_freed_credit {
            shared.release_freed_credit();
        }

        let event = match polled {
            Poll::Ready(Ok(records)) => {
                if records[0].redelivered {
                    budget.made_progress();
                }
                Ok(Event::Records(Batch { records, claims: Mutex::new(claims), shared: shared.clone() }))
            }
            Poll::Ready(Err(ConsumeError::Closed)) => Err(shared.closed_error().into()),
            Poll::Ready(Err(error)) if error.is_transient() => Ok(Event::Unavailable(error.into())),
            Poll::Ready(Err(error)) => Err(error.into()),
            // After a session timeout the cursors were not consulted, and may report lost partitions.
            Poll::Pending => match change.or_else(|| shared.cursors.lock().next_change()) {
                Some(change) => Ok(Event::from_change(change, shared)),
                None => {
                    self.consumer.reads.end();
                    return Poll::Pending;
                }
            },
        };
        Poll::Ready(event)
    }

    /// Commits what is done, and waits until the consumer group has stored the offsets. If the future is dropped, the
    /// commit may still take effect; otherwise a later one includes these records.
    ///
    /// # Errors
    /// [`ErrorKind::Lost`] if the group rejects the commit because partitions went to other members,
    /// [`ErrorKind::Closed`], or the last error of a coordinator that is unavailable for the whole request timeout.
    pub async fn commit(&self) -> Result<()> {
        self.consumer.shared.commit_done().await
    }

    /// Commits what is done, and leaves the group. Records that the application still holds go to other members.
    /// Dropping the consumer, or this future, does the same in the background.
    ///
    /// # Errors
    /// Those of [`commit`](Self::commit).
    pub async fn close(self) -> Result<()> {
        Ok(self.consumer.shared.close_and_leave(CommitScope::Processed).await?)
    }

    /// Continues a partition at another position. Its dropped records are not delivered again, unless they follow that
    /// position. Records before it that the application still holds must be done before the position is committed.
    ///
    /// # Errors
    /// Fails if the partition is not assigned to this member.
    pub fn seek(&self, topic: &TopicName, partition: u32, to: Position) -> Result<()> {
        Ok(self.consumer.seek(topic, partition, to)?)
    }

    /// Delivers no records of a partition, not even dropped ones, until [`resume`](Self::resume) or its next
    /// assignment.
    ///
    /// # Errors
    /// Fails if the partition is not assigned to this member.
    pub fn pause(&self, topic: &TopicName, partition: u32) -> Result<()> {
        Ok(self.consumer.pause(topic, partition)?)
    }

    /// Resumes a paused partition.
    ///
    /// # Errors
    /// Fails if the partition is not assigned to this member.
    pub fn resume(&self, topic: &TopicName, partition: u32) -> Result<()> {
        Ok(self.consumer.resume(topic, partition)?)
    }

    /// Lists the partitions that are consumed now, as topic name and partition number.
    pub fn assignment(&self) -> Vec<(TopicName, u32)> {
        self.consumer.assignment()
    }

    /// Returns the offset up to which a partition was read, dropped records included; see [`Consumer::position`].
    pub fn position(&self, topic: &TopicName, partition: u32) -> Option<u64> {
        self.consumer.position(topic, partition)
    }

    /// Returns the largest high watermark that leaders have reported for a partition; 0 before the first report.
    pub fn high_watermark(&self, topic: &TopicName, partition: u32) -> Option<u64> {
        self.consumer.high_watermark(topic, partition)
    }

    /// Returns the id of this member.
    pub fn member(&self) -> Option<MemberId> {
        self.consumer.member()
    }

    /// Returns the newest generation of the group that this member knows.
    pub fn generation(&self) -> Generation {
        self.consumer.generation().unwrap_or_default()
    }

    /// Returns the notices that were queued since the last call, such as of records that retention deleted unread.
    pub fn notices(&self) -> Vec<Notice> {
        self.consumer.notices()
    }
}

/// The records of [`recv`](GroupConsumer::recv), until the client is closed. Only those that are marked as done are
/// committed, so adaptors that read ahead or run concurrently lose nothing.
impl Stream for GroupConsumer {
    type Item = Result<Received>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_stream_ended {
            return Poll::Ready(None);
        }

        let result = std::task::ready!(self.poll_batch(cx, 1)).map(Received);
        // The failure of an embedded node is the last item.
        self.has_stream_ended = result.is_err() && self.consumer.shared.is_closed();
        let is_plain_close = self.client().cluster.node_failure().is_none()
            && result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Closed);
        Poll::Ready((!is_plain_close).then_some(result))
    }
}

impl fmt::Debug for GroupConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GroupConsumer").field(&self.consumer).finish()
    }
}

/// First stage of a shutdown for a group consumer or a listener: it delivers no more records, and waits for those in
/// progress. Reads wait instead of failing, or the application would drop the consumer before its last commit.
pub(super) struct Drain(Arc<ConsumerState>);

impl Drain {
    pub(super) fn register(shared: &Arc<ConsumerState>) -> Arc<Self> {
        let drain = Arc::new(Self(shared.clone()));
        shared.inner.components.register(Phase::Handlers, &drain);
        drain
    }
}

impl Component for Drain {
    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let shared = &self.0;
            shared.cursors.lock().is_draining = true;
            loop {
                let settled = shared.records_settled.notified();
                if shared.is_closed() || !shared.cursors.lock().has_records_in_progress() {
                    return Ok(());
                }
                settled.await;
            }
        })
    }

    fn abandon(&self, unfinished: &mut Unfinished) {
        unfinished.running.extend(self.0.cursors.lock().records_in_progress());
    }
}

impl ConsumerState {
    fn ensure_open(&self) -> Result<(), ConsumeError> {
        if self.is_closed() { Err(self.closed_error()) } else { Ok(()) }
    }

    /// Returns the failure of the embedded node that closed the client, if any.
    fn closed_error(&self) -> ConsumeError {
        self.inner.cluster.node_failure().map_or(ConsumeError::Closed, ConsumeError::Request)
    }

    /// Wakes the member's task, because a revoked partition may be ready for release.
    fn wake_member(&self) {
        if let Some(membership) = &self.membership {
            membership.wakeup.notify_one();
        }
    }
}
