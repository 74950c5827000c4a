//! Membership in a consumer group: joins at the coordinator, reports progress, and applies assignments.
//!
//! A heartbeat is a long poll: the coordinator parks (holds) it until the assignment changes or its wait elapses.
//! Cursors are the consumer's read state in each partition.
//!
//! ```text
//!  Join ─▶ Heartbeat(owned, generation) ──parked at the coordinator──▶ assignment ─▶ cursors
//!             ▲                                                    │ retained: unchanged · new: start · absent: revoke
//!             └── revoked: processed, committed, out of `owned` ◀──┘
//! ```
//! **Invariants**
//! - a partition is reported as owned until all its delivered records are processed, and committed where commits are
//!   automatic;
//! - after a session timeout without a response from the coordinator no records are delivered: other members may own
//!   the partitions. The cursors are kept, so if the coordinator still knows the member it resumes at its positions,
//!   and an outage of the coordinator causes no redelivery;
//! - no record of a partition is delivered before the coordinator has stored the group's start offset for it;
//! - one commit is in flight at a time, in call order, and each has a sequence number: a late duplicate moves no offset
//!   back;
//! - an application that does not poll although there are records for it loses its membership after `process_time_max`;
//! - before the member releases partitions or leaves the group, the coordinator knows their delivered offsets.

use super::{
    Shared, Vital,
    coordinator::{Coordinator, RETRY_BACKOFF, passes},
    cursors::{Begin, Upto},
};
use crate::{
    api::{
        Code, Commit, CommitOffset, GroupKind, Heartbeat, HeartbeatAnswer, Join, Joined, Leave, Message, Start,
        StartOffset, Started,
    },
    client::{
        ConsumeError, RequestError,
        pool::{lock, unexpected},
        stats::Counters,
    },
    clock, limits,
    types::{Generation, GroupName, MemberId, Position, TopicName, TopicPartition},
};
use futures_util::future::FutureExt as _;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

/// Number of heartbeats per session timeout. The death of a coordinator is noticed only when a response is late, and
/// the next coordinator must be found and reached before the session ends.
const HEARTBEATS_PER_SESSION: u32 = 5;
/// Longest time that the coordinator may hold a heartbeat, however long the session timeout is.
const PARK_MAX: Duration = Duration::from_secs(5);
/// Time that the response to a heartbeat may take beyond the time for which the coordinator may hold the heartbeat.
const ANSWER_SLACK: Duration = Duration::from_secs(1);

/// Membership of a consumer in a group.
pub(super) struct Membership {
    group: GroupName,
    coordinator: Coordinator,
    topics: Vec<TopicName>,
    /// Session timeout that the application set; absent: the coordinator's default.
    session: Option<Duration>,
    start: Option<Position>,
    auto_commit: bool,
    process_time_max: Duration,
    /// Member id, chosen at random by the client, so that a repeated join creates no second member.
    member: MemberId,
    state: Mutex<State>,
    /// Number of commits sent so far. The mutex stays locked while a commit is in flight, so that later commits wait in
    /// order.
    commits: Arc<tokio::sync::Mutex<u64>>,
    /// Whether this member has left the group because its application stopped polling.
    away: AtomicBool,
    /// Wakes the member's task when a revoked partition can be released.
    pub(super) wake: Notify,
    /// Wakes the member's task when start offsets may be ready to be sent to the coordinator.
    pub(super) starts: Notify,
}

struct State {
    joined: bool,
    generation: Generation,
    /// Session timeout in effect, as the coordinator reported it at the last join.
    session: Duration,
    start: Begin,
    heard_at: Instant,
}

/// Tracker of how long the application has not polled or committed although records are available.
struct Silence {
    words: u64,
    since: Instant,
}

impl Silence {
    fn begin(shared: &Shared) -> Self {
        Self { words: shared.words.load(Relaxed), since: clock::now() }
    }

    /// Returns how long the application has been inactive while it had records to work on.
    fn lasts(&mut self, shared: &Shared) -> Duration {
        // An application that has never polled also counts as stalled if it holds partitions.
        let awaited = match shared.mode() {
            Some(_) => lock(&shared.cursors).is_awaited(),
            None => !lock(&shared.cursors).partitions().is_empty(),
        };

        let words = shared.words.load(Relaxed);
        if words != self.words || !awaited {
            *self = Self { words, since: clock::now() };
        } else {
            // An application that is waiting in a poll while records are withheld is not stalled: waking it makes it
            // show activity.
            shared.waker.wake();
        }

        self.since.elapsed()
    }
}

impl Membership {
    pub(super) fn new(
        group: GroupName,
        topics: Vec<TopicName>,
        session: Option<Duration>,
        start: Option<Position>,
        auto_commit: bool,
        process_time_max: Duration,
        random: u64,
    ) -> Self {
        let state = State {
            joined: false,
            generation: Generation::default(),
            session: session.unwrap_or(Duration::from_millis(limits::SESSION_GRACE_MS_DEFAULT)),
            start: start.map_or(Begin::Groups(Position::Latest), Begin::Asked),
            heard_at: clock::now(),
        };
        let member = format!("member-{random:016x}").parse().expect("generated member id should be valid");

        Self {
            coordinator: Coordinator::new(group.clone()),
            group,
            topics,
            session,
            start,
            auto_commit,
            process_time_max,
            member,
            state: Mutex::new(state),
            commits: Arc::default(),
            away: AtomicBool::new(false),
            wake: Notify::new(),
            starts: Notify::new(),
        }
    }

    /// Id of this member, once it has joined.
    pub(super) fn member(&self) -> Option<MemberId> {
        lock(&self.state).joined.then(|| self.member.clone())
    }

    pub(super) fn group(&self) -> &GroupName {
        &self.group
    }

    /// Whether this member has left the group until its application becomes active again.
    pub(super) fn is_away(&self) -> bool {
        self.away.load(Relaxed)
    }

    pub(super) fn generation(&self) -> Generation {
        lock(&self.state).generation
    }

    /// Records that the coordinator responded to a request that was sent at `sent_at`: the session counts as renewed
    /// from that time on.
    fn heard(&self, sent_at: Instant) {
        let mut state = lock(&self.state);
        state.heard_at = state.heard_at.max(sent_at);
    }

    /// Joins the group, at the start or after the coordinator has dropped this member.
    pub(super) async fn join(&self, shared: &Shared) -> Result<(), ConsumeError> {
        let join = Join {
            group: self.group.clone(),
            member: Some(self.member.clone()),
            topics: self.topics.clone(),
            session_ms: self.session.map_or(0, |session| u32::try_from(session.as_millis()).unwrap_or(u32::MAX)),
            kind: GroupKind::Offset,
            start: self.start,
        };

        let (frame, sent_at) = self.coordinator.ask(&shared.inner, join).await.map_err(|e| self.refused(e))?;
        let Message::Joined(Joined { start, session_ms, .. }) = frame.message else {
            return Err(unexpected("the consumer group coordinator", "Join", &frame.message).into());
        };
        Counters::one(&shared.inner.counters.joins);

        let mut state = lock(&self.state);
        let start = self.start.map_or(Begin::Groups(start), Begin::Asked);
        state.joined = true;
        state.start = start;
        state.generation = Generation::default();
        if session_ms > 0 {
            state.session = Duration::from_millis(session_ms.into());
        }
        state.heard_at = state.heard_at.max(sent_at);
        Ok(())
    }

    fn refused(&self, error: RequestError) -> ConsumeError {
        match error {
            RequestError::Refused { refused } => ConsumeError::Group { group: self.group.clone(), refused },
            other => other.into(),
        }
    }

    /// Maintains the membership until the consumer is closed; then leaves the group, and sends the result to
    /// `leave_tx`.
    pub(super) async fn run(self: Arc<Self>, shared: Arc<Shared>, left: oneshot::Sender<Result<(), ConsumeError>>) {
        let _vital = Vital(shared.clone());
        let mut closed = shared.closed.subscribe();
        tokio::select! {
            biased;
            _ = closed.wait_for(Option::is_some) => {}
            () = self.live(&shared) => {}
            () = self.fix_starts(&shared) => {}
        }

        let upto = closed.borrow().unwrap_or(Upto::Done);
        // The receiver is gone when the consumer was dropped.
        let _ = left.send(self.part(&shared, upto).await);
    }

    /// Commits if commits are automatic, and leaves the group.
    async fn part(self: &Arc<Self>, shared: &Arc<Shared>, upto: Upto) -> Result<(), ConsumeError> {
        // Without automatic commits an empty one is queued, so that commits that the application requested finish
        // before leaving.
        let committed = self.commit(shared, upto, if self.auto_commit { None } else { Some(&[]) }).await;

        if lock(&shared.cursors).is_untold(|_| true) {
            // Without this report the next owner could not mark records as redelivered.
            self.report(shared).await?;
        }

        self.leave(shared).await?;
        committed
    }

    async fn live(self: &Arc<Self>, shared: &Arc<Shared>) {
        let mut backoff = RETRY_BACKOFF;
        let mut wait = None;
        let mut silence = Silence::begin(shared);

        loop {
            // A stalled application gets at least a session timeout, like a process that has died.
            if silence.lasts(shared) >= self.process_time_max.max(lock(&self.state).session) {
                self.stay_away(shared, silence.words).await;
                silence = Silence::begin(shared);
            }

            // A coordinator that was restarted may have a different session timeout.
            let park = (lock(&self.state).session / HEARTBEATS_PER_SESSION).min(PARK_MAX);
            self.release(shared).await;
            match self.heartbeat(shared, wait.unwrap_or(park)).await {
                Ok(Some(answer)) => {
                    backoff.reset();
                    wait = None;
                    self.assigned(shared, &answer);
                    continue;
                }
                // The heartbeat was interrupted: a revoked partition may be ready for release.
                Ok(None) => continue,
                Err(RequestError::Refused { refused })
                    if matches!(refused.code, Code::UnknownMember | Code::UnknownGroup) =>
                {
                    // The session has expired: other members may own all partitions by now.
                    shared.lose_all();
                    match self.join(shared).await {
                        Ok(()) => {}
                        Err(ConsumeError::Request(error)) if passes(&error) => {
                            tracing::debug!(group = %self.group, %error, "failed to rejoin consumer group; retrying");
                        }
                        Err(ConsumeError::Group { refused, .. }) if refused.code.is_retriable() => {
                            tracing::debug!(
                            group = %self.group,
                            error = refused.message,
                            "failed to rejoin consumer group; retrying"
                                                    );
                        }
                        Err(error) => shared.report(error),
                    }
                }
                Err(error) => {
                    tracing::debug!(group = %self.group, %error, "heartbeat failed");
                    // The next heartbeat is not parked: only a response confirms the session, which may be about to
                    // end.
                    wait = Some(Duration::ZERO);
                    // Another client has this member's id: no retry helps while that one lives.
                    if error.code() == Some(Code::Denied) {
                        shared.report(self.refused(error));
                    }
                }
            }

            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Leaves the group because the application is stalled, and waits until the application polls or commits again. The
    /// next heartbeat then finds that the member has to rejoin.
    async fn stay_away(self: &Arc<Self>, shared: &Arc<Shared>, words: u64) {
        let group = &self.group;
        let waited_s = self.process_time_max.as_secs();
        tracing::warn!(%group, waited_s, "application stopped polling; leaving consumer group until the next poll");

        self.away.store(true, Relaxed);
        if let Err(error) = self.part(shared, Upto::Done).await {
            tracing::debug!(%group, %error, "failed to leave consumer group cleanly; session will expire");
        }
        shared.lose_all();

        while shared.words.load(Relaxed) == words {
            self.wake.notified().await;
        }

        // A coordinator that was not reached still knows the member, and has to send its assignment again.
        lock(&self.state).generation = Generation::default();
        self.away.store(false, Relaxed);
    }

    /// Sends start offsets to the coordinator as soon as they are looked up, for partitions without a committed offset.
    /// Never returns.
    async fn fix_starts(&self, shared: &Shared) {
        loop {
            self.starts.notified().await;
            let mut backoff = RETRY_BACKOFF;
            loop {
                let offsets = lock(&shared.cursors).starts();
                if offsets.is_empty() {
                    break;
                }

                if let Err(error) = self.fix(shared, offsets).await {
                    tracing::debug!(group = %self.group, %error, "failed to store start offsets; retrying");
                }
                if lock(&shared.cursors).starts().is_empty() {
                    break;
                }

                // The remaining partitions belong to another member (the next heartbeat will say so), or the
                // coordinator is not ready yet.
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    async fn fix(&self, shared: &Shared, offsets: Vec<StartOffset>) -> Result<(), RequestError> {
        let group = self.group.clone();
        let member = self.member.clone();
        let generation = self.generation();
        let (frame, sent_at) =
            self.coordinator.ask(&shared.inner, Start { group, member, generation, offsets }).await?;
        let Message::Started(Started { offsets }) = frame.message else {
            return Err(unexpected("the consumer group coordinator", "Start", &frame.message));
        };
        self.heard(sent_at);

        let mut cursors = lock(&shared.cursors);
        offsets.iter().for_each(|start| cursors.started(start));
        drop(cursors);

        shared.work.notify_one();
        Ok(())
    }

    /// Whether a whole session timeout has passed without a response from the coordinator: other members may have the
    /// partitions by now.
    pub(super) fn is_silent(&self) -> bool {
        let state = lock(&self.state);
        state.heard_at.elapsed() >= state.session
    }

    /// Reports to the coordinator, by an immediate heartbeat, up to which offset each partition's records were
    /// delivered to the application.
    pub(super) async fn report(&self, shared: &Shared) -> Result<(), ConsumeError> {
        let heartbeat = self.news(shared, Duration::ZERO);
        let (_, sent_at) = self.coordinator.ask(&shared.inner, heartbeat).await.map_err(|e| self.refused(e))?;
        self.heard(sent_at);
        Ok(())
    }

    fn news(&self, shared: &Shared, park: Duration) -> Heartbeat {
        Heartbeat {
            group: self.group.clone(),
            member: self.member.clone(),
            generation: self.generation(),
            owned: lock(&shared.cursors).owned(),
            wait_ms: u32::try_from(park.as_millis()).unwrap_or(u32::MAX),
        }
    }

    /// Sends a heartbeat that the coordinator may hold for `max_wait`. Returns `None` when the wait was interrupted
    /// because a revoked partition can be released.
    async fn heartbeat(&self, shared: &Shared, park: Duration) -> Result<Option<HeartbeatAnswer>, RequestError> {
        let heartbeat = self.news(shared, park);
        let sent_at = clock::now();
        let patience = lock(&shared.cursors).is_leaving().then_some(sent_at + self.process_time_max);

        let answer = tokio::select! {
            biased;
            answer = self.coordinator.ask_once(&shared.inner, heartbeat, park, ANSWER_SLACK) => answer?,
            () = self.wake.notified() => return Ok(None),
            () = tokio::time::sleep_until(patience.unwrap_or(sent_at)), if patience.is_some() => return Ok(None),
        };
        self.heard(sent_at);

        match answer.message {
            Message::HeartbeatAnswer(answer) => Ok(Some(answer)),
            other => Err(unexpected("the consumer group coordinator", "Heartbeat", &other)),
        }
    }

    fn assigned(&self, shared: &Shared, answer: &HeartbeatAnswer) {
        let start = {
            let mut state = lock(&self.state);
            if answer.generation < state.generation {
                return;
            }
            state.generation = answer.generation;
            state.start
        };

        let notices = lock(&shared.cursors).assign(&answer.assigned, start, clock::now());
        shared.notice(notices);
        for assigned in &answer.assigned {
            shared.inner.cluster.interested(&assigned.name);
        }

        shared.hand_back();
        shared.work.notify_one();
        self.starts.notify_one();
        // A waiting poll is woken, so that it marks earlier records as processed and revoked partitions can be
        // released.
        shared.waker.wake();
    }

    /// Releases the revoked partitions whose records are processed, or whose `process_time_max` is over. Commits their
    /// offsets first if commits are automatic.
    async fn release(self: &Arc<Self>, shared: &Arc<Shared>) {
        let late = clock::now().checked_sub(self.process_time_max);
        let leaving = lock(&shared.cursors).releasable(late);
        if leaving.is_empty() {
            return;
        }

        let among = |partition: &TopicPartition| leaving.binary_search(partition).is_ok();
        if self.auto_commit
            && let Err(error) = self.commit(shared, Upto::Done, Some(&leaving)).await
        {
            if matches!(&error, ConsumeError::Request(error) if passes(error)) {
                tracing::debug!(group = %self.group, %error, "commit failed; delaying release of revoked partitions");
                return;
            }
            tracing::warn!(
            group = %self.group,
            %error,
            "final commit of revoked partitions failed; their next owner will receive some records again"
                    );
        }

        if lock(&shared.cursors).is_untold(among)
            && let Err(error) = self.report(shared).await
        {
            tracing::debug!(
            group = %self.group,
            %error,
            "failed to report delivered offsets; delaying release of revoked partitions"
                    );
            return;
        }

        for partition in leaving {
            let uncommitted = lock(&shared.cursors).lose(partition);
            shared.notice(uncommitted);
        }
        shared.hand_back();
    }

    /// Commits the positions at the time of the call; `partitions`, which is sorted, limits the commit to some
    /// partitions. Commits are sent in the order of the calls, no matter in which order their futures are polled.
    pub(super) fn commit(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        upto: Upto,
        among: Option<&[TopicPartition]>,
    ) -> impl Future<Output = Result<(), ConsumeError>> + Send + use<> {
        let mut turn = Box::pin(self.commits.clone().lock_owned());
        let cursors = lock(&shared.cursors);
        let mut offsets = cursors.uncommitted(upto);

        // The place in the commit queue is taken under the cursors' lock, or a later commit could get ahead.
        // Unconstrained, as a task that has used up its tokio budget would not be let into the queue.
        let now = tokio::task::unconstrained(&mut turn).now_or_never();
        drop(cursors);

        let partition = |o: &CommitOffset| TopicPartition { topic: o.topic, partition: o.partition };
        offsets.retain(|offset| among.is_none_or(|among| among.binary_search(&partition(offset)).is_ok()));
        let generation = self.generation();
        let membership = self.clone();
        let shared = shared.clone();

        async move {
            let mut n = match now {
                Some(n) => n,
                None => turn.await,
            };
            if offsets.is_empty() {
                return Ok(());
            }

            *n += 1;
            membership.send_commit(&shared, generation, *n, offsets).await
        }
    }

    async fn send_commit(
        &self,
        shared: &Shared,
        generation: Generation,
        n: u64,
        offsets: Vec<CommitOffset>,
    ) -> Result<(), ConsumeError> {
        let group = self.group.clone();
        let member = Some(self.member.clone());
        let commit = Commit { group, member, generation, n, offsets: offsets.clone() };
        let (frame, sent_at) = self.coordinator.ask(&shared.inner, commit).await.map_err(|e| self.refused(e))?;
        let Message::Committed(committed) = frame.message else {
            return Err(unexpected("the consumer group coordinator", "Commit", &frame.message).into());
        };
        self.heard(sent_at);

        let refused: BTreeMap<_, _> = committed.refused.into_iter().collect();
        let mut first = None;
        for (i, offset) in offsets.iter().enumerate() {
            match u32::try_from(i).ok().and_then(|i| refused.get(&i)) {
                None => {
                    Counters::one(&shared.inner.counters.commits);
                    lock(&shared.cursors).committed(offset);
                }
                Some(refused) => drop(first.get_or_insert_with(|| refused.clone())),
            }
        }

        match first {
            None => Ok(()),
            Some(refused) => Err(ConsumeError::Group { group: self.group.clone(), refused }),
        }
    }

    /// Leaves the group, so that other members get this member's partitions at once.
    pub(super) async fn leave(&self, shared: &Shared) -> Result<(), ConsumeError> {
        let leave = Leave { group: self.group.clone(), member: self.member.clone() };
        match self.coordinator.ask(&shared.inner, leave).await {
            Ok(_) => Ok(()),
            Err(error) if matches!(error.code(), Some(Code::UnknownMember | Code::UnknownGroup)) => Ok(()),
            Err(error) => Err(self.refused(error)),
        }
    }
}
