//! Settings of a consumer, and the ways to start it: assigned partitions, whole topics, or membership in a consumer
//! group.

use super::{
    CloseOnDrop, Consumer, ConsumerState, GroupConsumer, Options, OutOfRange,
    cursors::{CommitScope, StartPosition},
    fetcher::{FETCH_CAPACITY_MIN, Fetcher},
    member::Membership,
};
use crate::{ClientState, ConsumeError, shutdown::Phase};
use futures_util::FutureExt as _;
use highwater_protocol::{
    Error, ErrorKind,
    filter::Filter,
    limits,
    types::{GroupName, Position, TopicName, TopicPartition},
};
use std::{
    collections::BTreeSet,
    fmt::{Debug, Formatter},
    sync::Arc,
    time::Duration,
};
use tokio::sync::oneshot;

/// Lower limit of `fetch_wait`: with a shorter wait an idle consumer would send fetches in a busy loop.
const FETCH_WAIT_MIN: Duration = Duration::from_millis(10);
/// Shortest interval between automatic commits: more frequent commits would only queue up.
const AUTO_COMMIT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Settings of a [`GroupConsumer`] or a [`Consumer`].
#[must_use = "a builder does nothing until `join`, `assign`, `follow` or `subscribe` is called"]
pub struct Builder {
    inner: Arc<ClientState>,
    options: Options,
    auto_commit_interval: Option<Duration>,
    session_timeout: Option<Duration>,
    start: Option<Position>,
    process_time_max: Duration,
}

impl Debug for Builder {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Builder {
    pub(crate) fn new(inner: Arc<ClientState>) -> Self {
        Self {
            inner,
            options: Options {
                prefetch_bytes: 16 << 20,
                fetch_bytes_max: 4 << 20,
                fetch_bytes_min: 1,
                fetch_wait: Duration::from_secs(1),
                poll_records_max: 1_000,
                out_of_range: OutOfRange::default(),
                filter: None,
            },
            auto_commit_interval: Some(Duration::from_secs(1)),
            session_timeout: None,
            start: None,
            process_time_max: Duration::from_secs(300),
        }
    }

    /// Limits the bytes that are fetched ahead of the application; at least 64 KiB. Default: 16 MiB. Each leader's
    /// response may exceed the limit by one batch.
    pub fn prefetch_bytes(mut self, bytes: usize) -> Self {
        self.options.prefetch_bytes = bytes.max(FETCH_CAPACITY_MIN);
        self
    }

    /// Limits the bytes of records in the response to one fetch. Default: 4 MiB. Below that, fetches start at 64 KiB
    /// and follow the rate of the link.
    pub fn fetch_bytes_max(mut self, bytes: usize) -> Self {
        self.options.fetch_bytes_max = bytes.clamp(1, limits::FETCH_BYTES_MAX as usize);
        self
    }

    /// Sets how many bytes must be available for the broker to respond to a fetch before `fetch_wait` elapses.
    /// Default: 1.
    pub fn fetch_bytes_min(mut self, bytes: u32) -> Self {
        self.options.fetch_bytes_min = bytes;
        self
    }

    /// Sets how long the broker may hold a fetch while it waits for records, from 10 ms to 2 min. Default: 1 s. A
    /// consumer with nothing to read may need that long to notice that a node died silently.
    pub fn fetch_wait(mut self, wait: Duration) -> Self {
        self.options.fetch_wait = wait.clamp(FETCH_WAIT_MIN, Duration::from_millis(limits::FETCH_WAIT_MS_MAX.into()));
        self
    }

    /// Limits the records that one [`GroupConsumer::batch`] or [`Consumer::poll`] returns. Default: 1,000.
    pub fn poll_records_max(mut self, records: usize) -> Self {
        self.options.poll_records_max = records.max(1);
        self
    }

    /// Sets what happens when the position is not in the log: below the log start, or above the end. Default: continue
    /// at the log start.
    pub fn out_of_range(mut self, policy: OutOfRange) -> Self {
        self.options.out_of_range = policy;
        self
    }

    /// Delivers only the records whose headers match `filter`. The broker evaluates it, and does not send the others.
    /// Default: all records.
    ///
    /// Positions and committed offsets advance past the other records, so **no member of the consumer group gets them
    /// later**: give all members the same filter.
    pub fn filter(mut self, filter: Filter) -> Self {
        self.options.filter = Some(filter);
        self
    }

    /// Sets the interval at which processed records are committed automatically; `None`: only by [`Consumer::commit`].
    /// Default: every second.
    ///
    /// With `None`, a [`GroupConsumer`] still commits what is done when it releases a partition and when it closes.
    pub fn auto_commit(mut self, interval: Option<Duration>) -> Self {
        self.auto_commit_interval = interval.map(|interval| interval.max(AUTO_COMMIT_INTERVAL_MIN));
        self
    }

    /// Sets the session timeout, from 1 s to 30 min. After that long without contact, the consumer group reassigns this
    /// member's partitions, and the member stops delivering records. Default: `[groups] session_grace_ms` of the nodes'
    /// config (10 s).
    pub fn session(mut self, session: Duration) -> Self {
        let max = Duration::from_millis(limits::SESSION_GRACE_MS_MAX);
        self.session_timeout = Some(session.clamp(Duration::from_millis(limits::SESSION_GRACE_MS_MIN), max));
        self
    }

    /// Sets where this member starts in partitions without a committed offset.
    ///
    /// For [`join`](Self::join), the default is the first record, and a setting must equal that of the member that
    /// created the group. For [`subscribe`](Self::subscribe), the default is the setting of that member; a group that
    /// `subscribe` creates without one starts at the end of each partition, and **never sees what was produced
    /// before**.
    ///
    /// A committed offset takes precedence over this setting ([`Notice::StartIgnored`](super::Notice));
    /// [`Admin::reset_group`](crate::Admin::reset_group) moves committed offsets.
    pub fn start(mut self, start: Position) -> Self {
        self.start = Some(start);
        self
    }

    /// Limits the time that the application may take for the records delivered to it (Kafka: `max.poll.interval.ms`).
    /// Default: 5 min; at most a year.
    ///
    /// After that time, revoked partitions are released without waiting for the application. An application that has
    /// neither polled nor committed for that long (and for at least a session), although there are records for it,
    /// counts as stalled: the member leaves the group until the application polls again, and its unfinished records go
    /// to other members.
    ///
    /// With [`GroupConsumer::process`] and with a pool of actors, this is the time limit of one record instead, and the
    /// member keeps the record's partition until the handler has stopped.
    pub fn process_time_max(mut self, time: Duration) -> Self {
        self.process_time_max = time.min(Duration::from_millis(limits::CLIENT_TIMEOUT_MS_MAX));
        self
    }

    /// Starts a consumer of these partitions, outside of any group.
    pub async fn assign(
        self,
        partitions: impl IntoIterator<Item = (TopicName, u32, Position)>,
    ) -> Result<Consumer, ConsumeError> {
        let shared = Arc::new(ConsumerState::new(self.inner, self.options, Vec::new(), None));
        let partitions = Vec::from_iter(partitions);
        let names = BTreeSet::from_iter(partitions.iter().map(|(name, ..)| name.clone()));
        shared.inner.cluster.revalidate_topics(&Vec::from_iter(names)).await;

        for (name, partition, from) in partitions {
            let topic = shared.inner.cluster.topic_with_partition(&name, partition).await?;
            if partition >= topic.partitions {
                return Err(ConsumeError::UnknownPartition { topic: name, partition });
            }
            shared.cursors.lock().add(TopicPartition { topic: topic.id, partition }, name, from);
        }

        Ok(start_fetching(shared))
    }

    /// Starts a consumer of all partitions of these topics, outside of any group. Partitions that are added later are
    /// consumed too, within some seconds and from their first record on.
    pub async fn follow(
        self,
        topics: impl IntoIterator<Item = TopicName>,
        from: Position,
    ) -> Result<Consumer, ConsumeError> {
        let cluster = &self.inner.cluster;
        let mut names = Vec::new();
        for name in topics {
            cluster.topic(&name).await?;
            names.push(name);
        }

        // Stale metadata could lack existing partitions, which would then count as added later and be read from their
        // first record.
        cluster.refresh().await?;
        let mut topics = Vec::new();
        for name in names {
            topics.push(cluster.topic(&name).await?);
        }

        let shared = Arc::new(ConsumerState::new(self.inner, self.options, topics, None));
        for topic in &shared.followed_topics {
            let mut cursors = shared.cursors.lock();
            for partition in 0..topic.partitions {
                cursors.add(TopicPartition { topic: topic.id, partition }, topic.name.clone(), from);
            }
        }

        Ok(start_fetching(shared))
    }

    /// Joins a consumer group, which shares the partitions of these topics among its members. Returns when the group
    /// has accepted the new member. Partitions without a committed offset are read from their first record, unless
    /// [`start`](Self::start) is set. If the future is dropped, the member leaves again.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if a topic does not exist, and [`ErrorKind::Conflict`] if `start` is set and the group
    /// was created with another start position. Also fails if the coordinator rejects the member, or is unavailable
    /// for the whole request timeout.
    pub async fn join(
        self,
        group: GroupName,
        topics: impl IntoIterator<Item = TopicName>,
    ) -> highwater_protocol::Result<GroupConsumer> {
        // The coordinator accepts any name, and the member would wait for a misspelled topic forever.
        let topics: Vec<_> = topics.into_iter().collect();
        futures_util::future::try_join_all(topics.iter().map(|topic| self.inner.cluster.topic(topic))).await?;

        let requested = self.start;
        let start = requested.map_or(StartPosition::Default(Position::Earliest), StartPosition::Explicit);
        let membership = self.membership(group.clone(), topics, Some(start), true);
        let (consumer, group_start) = self.start_member(membership).await?;

        if let Some(requested) = requested.filter(|requested| *requested != group_start) {
            // If this fails, the member's session expires at the coordinator.
            let _ = consumer.close().await;
            let message = format!("consumer group {group} starts at {group_start:?}, not at {requested:?}");
            let advice = "remove the `start` setting, and move the group's offsets with `highwater group reset`";
            return Err(Error::new(ErrorKind::Conflict, message).with_advice(advice));
        }
        Ok(GroupConsumer::new(consumer))
    }

    /// Starts a consumer as a member of a group, which shares the partitions of these topics among its members. Returns
    /// when the group has accepted the new member.
    ///
    /// Superseded by [`join`](Self::join), which starts at the first record and commits only what is marked as done.
    pub async fn subscribe(
        self,
        group: GroupName,
        topics: impl IntoIterator<Item = TopicName>,
    ) -> Result<Consumer, ConsumeError> {
        let start = self.start.map(StartPosition::Explicit);
        let membership =
            self.membership(group, topics.into_iter().collect(), start, self.auto_commit_interval.is_some());
        Ok(self.start_member(membership).await?.0)
    }

    fn membership(
        &self,
        group: GroupName,
        topics: Vec<TopicName>,
        start: Option<StartPosition>,
        auto_commit: bool,
    ) -> Arc<Membership> {
        let id = self.inner.host.random_u64();
        Arc::new(Membership::new(group, topics, self.session_timeout, start, auto_commit, self.process_time_max, id))
    }

    /// Joins the group and starts the member's tasks. Also returns the group's start position.
    async fn start_member(self, membership: Arc<Membership>) -> Result<(Consumer, Position), ConsumeError> {
        let shared = Arc::new(ConsumerState::new(self.inner, self.options, Vec::new(), Some(membership.clone())));

        let mut join_guard = JoinGuard { membership: membership.clone(), shared: shared.clone(), is_joined: false };
        let group_start = membership.join(&shared).await?;
        join_guard.is_joined = true;

        let (leave_tx, leave_rx) = oneshot::channel();
        shared.leave_result.get_or_init(|| leave_rx.shared());
        let consumer = start_fetching(shared.clone());

        let host = &shared.inner.host;
        host.spawn(Box::pin(membership.run(shared.clone(), leave_tx)));
        if let Some(interval) = self.auto_commit_interval {
            host.spawn(Box::pin(run_auto_commit(shared.clone(), interval)));
        }
        Ok((consumer, group_start))
    }
}

fn start_fetching(shared: Arc<ConsumerState>) -> Consumer {
    shared.inner.components.register(Phase::Consumers, &shared);
    shared.inner.host.spawn(Box::pin(Fetcher::new(shared.clone()).run()));
    Consumer { in_use: Some(shared.in_use.clone()), shared, reads: Default::default() }
}

/// Guard of a join in progress. If the join is cancelled, the guard leaves the group, which would otherwise wait for
/// this member until its session times out.
struct JoinGuard {
    membership: Arc<Membership>,
    shared: Arc<ConsumerState>,
    is_joined: bool,
}

impl Drop for JoinGuard {
    fn drop(&mut self) {
        if !self.is_joined {
            let membership = self.membership.clone();
            let shared = self.shared.clone();
            let host = shared.inner.host.clone();
            host.spawn(Box::pin(async move {
                // If this fails, the member's session expires at the coordinator.
                let _ = membership.leave(&shared).await;
            }));
        }
    }
}

async fn run_auto_commit(shared: Arc<ConsumerState>, interval: Duration) {
    let _close_on_drop = CloseOnDrop(shared.clone());
    let mut closed = shared.closed.subscribe();
    loop {
        tokio::select! {
            biased;
            _ = closed.wait_for(Option::is_some) => return,
            () = tokio::time::sleep(interval) => {}
        }

        if let Err(error) = shared.commit_positions(CommitScope::Processed).await {
            tracing::debug!(%error, "auto-commit failed; retrying at the next interval");
        }
    }
}
