//! Consumers: with assigned partitions or as a member of a consumer group, read by [`Consumer::poll`], as a [`Stream`],
//! or pushed to a listener.
//!
//! `cursors` keeps the read state of each partition, the `fetcher` task fetches records, and `member` talks to the
//! group's coordinator. Delivered records count as processed when the application polls again (or commits, or its
//! listener returns): only then are they committed, and only then is a revoked partition released.
//!
//! A listener gets records pushed within a credit: a limit on the records and bytes that are sent to it and not handled
//! yet.

mod builder;
pub(super) mod coordinator;
mod credit;
mod cursors;
mod fetcher;
mod listener;
mod member;
mod notice;
mod push;
mod refusals;

pub use builder::Builder;
pub use cursors::OutOfRange;
pub use listener::{Credit, Listener, Listening, fallible};
pub use notice::Notice;

use super::{ConsumeError, Delivery, Inner, Topic, cluster::Route, pool::lock};
use crate::{
    limits,
    types::{Generation, MemberId, Position, TopicName, TopicPartition},
};
use credit::Ledger;
use cursors::{Cursors, Upto};
use futures_util::{Stream, task::AtomicWaker};
use member::Membership;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    fmt::{Debug, Formatter},
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::sync::{Notify, oneshot, watch};

/// Settings for fetching and delivering records; `Builder` documents each of them.
#[derive(Clone, Debug)]
struct Options {
    prefetch_bytes: usize,
    fetch_bytes_max: usize,
    fetch_bytes_min: u32,
    fetch_wait: Duration,
    poll_records_max: usize,
    out_of_range: OutOfRange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Poll,
    Push,
}

struct Ledgers {
    records: Ledger,
    bytes: Ledger,
}

/// State that the consumer's handle and its tasks share.
struct Shared {
    inner: Arc<Inner>,
    options: Options,
    cursors: Mutex<Cursors>,
    errors: Mutex<VecDeque<ConsumeError>>,
    notices: Mutex<notice::Notices>,
    /// Topics that are consumed as a whole, including partitions added later; empty in a group, where the coordinator
    /// assigns partitions.
    followed: Vec<Arc<Topic>>,
    /// Counter that is incremented whenever the application polls, commits, seeks, pauses or resumes.
    words: AtomicU64,
    ledgers: Mutex<Option<Ledgers>>,
    /// Delivery mode (polling or push), absent before the first poll. A listener takes over from polls. Changes are
    /// made while `cursors` is locked.
    mode: Mutex<Option<Mode>>,
    /// Leader that last rejected each partition, with the version of the partition's read state at that time. An entry
    /// is removed when its partition is served again. Used only for `Stats`.
    refusers: Mutex<BTreeMap<TopicPartition, (Route, u64)>>,
    /// Wakes the fetcher.
    work: Notify,
    /// Wakes the application's poll that waits for records.
    waker: AtomicWaker,
    /// Close signal of the consumer: `Some` once it is closed, with the choice of records that a group member's final
    /// commit covers.
    closed: watch::Sender<Option<Upto>>,
    membership: Option<Arc<Membership>>,
}

/// Maximum number of errors that wait to be returned to the application; further errors are dropped.
const ERRORS_MAX: usize = 64;

impl Shared {
    fn new(
        inner: Arc<Inner>,
        options: Options,
        followed: Vec<Arc<Topic>>,
        membership: Option<Arc<Membership>>,
    ) -> Self {
        Self {
            cursors: Mutex::new(Cursors::new(options.out_of_range)),
            inner,
            options,
            errors: Mutex::default(),
            notices: Mutex::default(),
            followed,
            words: AtomicU64::new(0),
            ledgers: Mutex::default(),
            mode: Mutex::default(),
            refusers: Mutex::default(),
            work: Notify::new(),
            waker: AtomicWaker::new(),
            closed: watch::Sender::new(None),
            membership,
        }
    }

    fn is_closed(&self) -> bool {
        self.closed.borrow().is_some()
    }

    fn mode(&self) -> Option<Mode> {
        *lock(&self.mode)
    }

    /// Switches to polling and wakes the fetcher, unless a delivery mode is set already: nothing is fetched before the
    /// first poll.
    fn begin_polling(&self) {
        let mut mode = lock(&self.mode);
        if mode.is_none() {
            *mode = Some(Mode::Poll);
            self.work.notify_one();
        }
    }

    /// Switches to push delivery within this credit. Records that polls fetched ahead hold no credit, so they are
    /// fetched again.
    fn begin_listening(&self, credit: Credit) {
        let records = Ledger::new(credit.records, 1);
        let bytes = Ledger::new(credit.bytes, limits::BATCH_BYTES_MAX);
        *lock(&self.ledgers) = Some(Ledgers { records, bytes });

        let mut cursors = lock(&self.cursors);
        let polled = lock(&self.mode).replace(Mode::Push).is_some();
        if polled {
            cursors.fetch_again();
        }
        drop(cursors);

        // Records that earlier polls returned count as processed when the application starts listening.
        self.settle();
        self.work.notify_one();
    }

    fn report(&self, error: ConsumeError) {
        let mut errors = lock(&self.errors);
        if errors.len() < ERRORS_MAX {
            errors.push_back(error);
        }
        drop(errors);
        self.waker.wake();
    }

    /// Records activity of the application, which shows that it is not stalled.
    fn heard(&self) {
        self.words.fetch_add(1, Relaxed);
    }

    /// Marks all delivered records as processed.
    fn settle(&self) {
        self.heard();
        let leaves = lock(&self.cursors).settle();
        self.hand_back();
        if let Some(membership) = self.membership.as_ref().filter(|membership| leaves || membership.is_away()) {
            membership.wake.notify_one();
        }
    }

    /// Releases all partitions after this member has dropped out of its group, as other members may own them by now.
    fn lose_all(&self) {
        let notices = lock(&self.cursors).lose_all();
        self.notice(notices);
        self.hand_back();
        self.work.notify_one();
    }

    /// Notifies the group member's task that start offsets were resolved: the coordinator must store them before any
    /// record is delivered.
    fn positions_known(&self) {
        if let Some(membership) = &self.membership {
            membership.starts.notify_one();
        }
    }

    /// Commits the current positions, leaving out records that are delivered while the commit is in flight.
    fn commit_upto(self: &Arc<Self>, upto: Upto) -> impl Future<Output = Result<(), ConsumeError>> + Send + use<> {
        let commit = self.membership.as_ref().map(|membership| membership.commit(self, upto, None));
        async move { commit.ok_or(ConsumeError::NoGroup)?.await }
    }

    fn close(&self, upto: Upto) {
        self.closed.send_if_modified(|closed| closed.is_none() && closed.replace(upto).is_none());
        self.work.notify_one();
        self.waker.wake();
    }
}

/// Guard held by each task that the consumer needs. It closes the consumer when that task ends, even by a panic or
/// because its runtime is dropped; otherwise the application would wait forever.
struct Vital(Arc<Shared>);

impl Drop for Vital {
    fn drop(&mut self) {
        self.0.close(Upto::Done);
    }
}

/// Consumer of records, created by [`Builder::assign`], [`Builder::follow`] or [`Builder::subscribe`].
///
/// A group member that does not poll for [`process_time_max`](Builder::process_time_max), although there are records
/// for it, counts as stalled: it leaves the group, and joins again at its next poll. A member that is dropped leaves in
/// the background; the records of its last poll are not committed and go to other members.
#[must_use = "a consumer does nothing unless it is polled or given a listener"]
pub struct Consumer {
    shared: Arc<Shared>,
    /// Receiver of the result of leaving the group, which comes after the consumer is closed; absent without a group.
    left: Option<oneshot::Receiver<Result<(), ConsumeError>>>,
}

impl Debug for Consumer {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let group = self.shared.membership.as_ref().map(|membership| membership.group());
        f.debug_struct("Consumer")
            .field("group", &group)
            .field("assignment", &self.assignment())
            .finish_non_exhaustive()
    }
}

impl Consumer {
    /// Waits for records, and returns up to `poll_records_max` of them as soon as there are any; none when `max_wait`
    /// is over. Records that earlier calls returned count as processed. The future may be dropped while it waits:
    /// nothing is lost.
    ///
    /// An error usually concerns one partition, and the next call continues with the others; if
    /// [`ConsumeError::is_transient`] is true, that partition resumes too, once it can. After [`ConsumeError::Closed`]
    /// no more records come.
    pub async fn poll(&mut self, max_wait: Duration) -> Result<Vec<Delivery>, ConsumeError> {
        self.shared.begin_polling();
        self.shared.settle();

        let max = self.shared.options.poll_records_max;
        match tokio::time::timeout(max_wait, poll_fn(|cx| self.poll_take(cx, max))).await {
            Ok(given) => given,
            Err(_) => Ok(Vec::new()),
        }
    }

    fn poll_take(&mut self, cx: &mut Context<'_>, max: usize) -> Poll<Result<Vec<Delivery>, ConsumeError>> {
        let shared = &self.shared;
        shared.waker.register(cx.waker());

        if let Some(error) = lock(&shared.errors).pop_front() {
            return Poll::Ready(Err(error));
        }
        if shared.is_closed() {
            return Poll::Ready(Err(ConsumeError::Closed));
        }
        if shared.membership.as_ref().is_some_and(|membership| membership.is_silent()) {
            // Other members may own the partitions, so nothing is delivered. Records delivered earlier still count as
            // processed.
            shared.settle();
            return Poll::Pending;
        }

        let (given, failed, before, after) = {
            let mut cursors = lock(&shared.cursors);
            let before = cursors.buffered();
            let (given, failed) = cursors.take(max);
            (given, failed, before, cursors.buffered())
        };

        // The fetcher is woken when it may have capacity again: at each eighth of the buffer.
        let step = (shared.options.prefetch_bytes / 8).max(1);
        if before / step != after / step || (before > 0 && after == 0) {
            shared.work.notify_one();
        }

        match (given.is_empty(), failed) {
            (false, failed) => {
                failed.into_iter().for_each(|error| shared.report(error));
                shared.count_given(&given);
                Poll::Ready(Ok(given))
            }
            (true, Some(error)) => Poll::Ready(Err(error)),
            (true, None) => {
                // An application that waits for more has finished all records that were delivered before.
                shared.settle();
                Poll::Pending
            }
        }
    }

    /// Lists the partitions that are consumed now, as topic name and partition number.
    pub fn assignment(&self) -> Vec<(TopicName, u32)> {
        lock(&self.shared.cursors).names()
    }

    /// Id of this member; absent outside of a group.
    pub fn member(&self) -> Option<MemberId> {
        self.shared.membership.as_ref()?.member()
    }

    /// Newest generation of the group that this member knows.
    pub fn generation(&self) -> Option<Generation> {
        self.shared.membership.as_ref().map(|membership| membership.generation())
    }

    /// Returns the offset of the next record to deliver; `None` while that offset is being looked up, or if the
    /// partition is not assigned.
    pub fn position(&self, topic: &TopicName, partition: u32) -> Option<u64> {
        let cursors = lock(&self.shared.cursors);
        cursors.position(cursors.find(topic, partition)?)
    }

    /// Returns the largest high watermark that leaders have reported to this consumer for a partition; 0 before the
    /// first report.
    pub fn high_watermark(&self, topic: &TopicName, partition: u32) -> Option<u64> {
        let cursors = lock(&self.shared.cursors);
        cursors.high_watermark(cursors.find(topic, partition)?)
    }

    /// Pauses a partition until [`resume`](Self::resume). Its records that were fetched ahead are dropped, and fetched
    /// again after the pause.
    pub fn pause(&self, topic: &TopicName, partition: u32) -> Result<(), ConsumeError> {
        self.with(topic, partition, |cursors, at| cursors.pause(at, true))
    }

    /// Resumes a paused partition.
    pub fn resume(&self, topic: &TopicName, partition: u32) -> Result<(), ConsumeError> {
        self.with(topic, partition, |cursors, at| cursors.pause(at, false))
    }

    /// Moves the position from which a partition is read, and drops the partition's records that were fetched ahead.
    pub fn seek(&self, topic: &TopicName, partition: u32, to: Position) -> Result<(), ConsumeError> {
        self.with(topic, partition, |cursors, at| cursors.seek(at, to))
    }

    fn with(
        &self,
        topic: &TopicName,
        partition: u32,
        change: impl FnOnce(&mut Cursors, TopicPartition),
    ) -> Result<(), ConsumeError> {
        let mut cursors = lock(&self.shared.cursors);
        let at = cursors.find(topic, partition);
        let at = at.ok_or_else(|| ConsumeError::NotAssigned { topic: topic.clone(), partition })?;
        change(&mut cursors, at);
        drop(cursors);

        self.shared.heard();
        self.shared.hand_back();
        self.shared.positions_known();
        self.shared.work.notify_one();
        Ok(())
    }

    /// Commits all records delivered so far, and waits until the group's coordinator has stored the offsets.
    ///
    /// Partitions that went to other members meanwhile are left out, and their records are delivered again there. That
    /// is reported as a notice ([`Notice::Uncommitted`]), not as an error.
    pub async fn commit(&self) -> Result<(), ConsumeError> {
        let membership = self.shared.membership.as_ref().ok_or(ConsumeError::NoGroup)?;
        self.shared.heard();

        // Not `ConsumerState::mark_processed`, which wakes the member's task at once: a revoked partition is released
        // only after this commit.
        let leaves = lock(&self.shared.cursors).settle();
        let committed = self.shared.commit_upto(Upto::Done).await;

        self.shared.hand_back();
        if leaves {
            membership.wake.notify_one();
        }
        committed
    }

    /// Commits, in the background, all records delivered so far and none that are delivered later. If the commit fails,
    /// a later [`poll`](Self::poll) returns the error. [`close`](Self::close) waits for the commit.
    pub fn commit_async(&self) {
        self.shared.heard();
        let shared = self.shared.clone();
        let commit = self.shared.commit_upto(Upto::Given);
        self.shared.inner.host.spawn(Box::pin(async move {
            if let Err(error) = commit.await {
                shared.report(error);
            }
        }));
    }

    /// Closes the consumer: commits the delivered records if commits are automatic, and leaves the group, so that
    /// others get its partitions at once. If the future is dropped while it waits, closing continues in the background.
    ///
    /// **All** delivered records are committed, also those that the application has not processed. An application that
    /// stops in the middle of a poll's records should [`seek`](Self::seek) back to the first unprocessed one, or drop
    /// the consumer instead.
    pub async fn close(self) -> Result<(), ConsumeError> {
        self.end(Upto::Given).await
    }

    async fn end(mut self, upto: Upto) -> Result<(), ConsumeError> {
        self.shared.close(upto);
        match self.left.take() {
            Some(left) => left.await.unwrap_or(Err(ConsumeError::Closed)),
            None => Ok(()),
        }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.shared.close(Upto::Done);
    }
}

/// Stream of records, one by one. A record counts as processed when the next one is requested, so adaptors that read
/// ahead (`buffered`, `buffer_unordered`, `chunks`, `ready_chunks`) cause records to be committed before they are
/// processed. In a group use them only with [`auto_commit(None)`](Builder::auto_commit), and commit while no record is
/// being processed.
impl Stream for Consumer {
    type Item = Result<Delivery, ConsumeError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.shared.begin_polling();
        self.shared.settle();

        match std::task::ready!(self.poll_take(cx, 1)) {
            Ok(given) => Poll::Ready(given.into_iter().next().map(Ok)),
            Err(ConsumeError::Closed) => Poll::Ready(None),
            Err(error) => Poll::Ready(Some(Err(error))),
        }
    }
}
