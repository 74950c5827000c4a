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
//! - a member whose requests reach the coordinator keeps its session, however long the responses are delayed;
//! - no record of a partition is delivered before the coordinator has stored the group's start offset for it;
//! - one commit is in flight at a time, in call order, and each has a sequence number: a late duplicate moves no offset
//!   back;
//! - an application that does not poll although there are records for it loses its membership after `process_time_max`;
//! - before the member releases partitions or leaves the group, the coordinator knows their delivered offsets.

use super::{
    CloseOnDrop, ConsumerState,
    coordinator::{Coordinator, RETRY_BACKOFF, is_transient},
    cursors::{CommitScope, StartPosition},
};
use crate::{ConsumeError, RequestError, connection::requests::TypedRequest as _, stats::Counters};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use highwater_protocol::{
    api::{
        Code, Commit, CommitOffset, GroupKind, Heartbeat, HeartbeatAnswer, Join, Joined, Leave, Message, Start,
        StartOffset, Started,
    },
    clock, limits,
    types::{Generation, GroupName, MemberId, Position, TopicName, TopicPartition},
    wire::Frame,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, OwnedMutexGuard, oneshot},
    time::Instant,
};

/// Number of heartbeats per session timeout. The death of a coordinator is noticed only when a response is late, and
/// the next coordinator must be found and reached before the session ends.
const HEARTBEATS_PER_SESSION: u32 = 5;
/// Longest time that the coordinator may hold a heartbeat, however long the session timeout is.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_secs(5);
/// Time that the response to a heartbeat may take beyond the time for which the coordinator may hold the heartbeat.
const RESPONSE_TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// Name of the responding node in errors.
const COORDINATOR: &str = "the consumer group coordinator";

/// Membership of a consumer in a group.
pub(super) struct Membership {
    group: GroupName,
    coordinator: Coordinator,
    topics: Vec<TopicName>,
    /// Session timeout that the application set; absent: the coordinator's default.
    session_timeout: Option<Duration>,
    /// Start position of this member, and of the group if it creates it; absent: that of the group.
    start: Option<StartPosition>,
    auto_commit: bool,
    pub(super) process_time_max: Duration,
    /// Member id, chosen at random by the client, so that a repeated join creates no second member.
    member_id: MemberId,
    state: Mutex<MemberState>,
    /// Number of commits sent so far. The mutex stays locked while a commit is in flight, so that later commits wait in
    /// order.
    commit_sequence: Arc<tokio::sync::Mutex<u64>>,
    /// Number of transactions that may have committed offsets of this member.
    transactions: AtomicU64,
    /// Whether this member has left the group because its application stopped polling.
    suspended: AtomicBool,
    /// Wakes the member's task when a revoked partition can be released.
    pub(super) wakeup: Notify,
    /// Wakes the member's task when start offsets may be ready to be sent to the coordinator.
    pub(super) start_offsets_ready: Notify,
}

struct MemberState {
    joined: bool,
    generation: Generation,
    /// Session timeout in effect, as the coordinator reported it at the last join.
    session_timeout: Duration,
    start: StartPosition,
    session_renewed_at: Instant,
}

/// Tracker of how long the application has not polled or committed although records are available.
struct InactivityTracker {
    activity_count: u64,
    since: Instant,
}

impl InactivityTracker {
    fn new(shared: &ConsumerState) -> Self {
        Self { activity_count: shared.activity_count.load(Relaxed), since: clock::now() }
    }

    /// Returns how long the application has been inactive while it had records to work on.
    fn inactive_for(&mut self, shared: &ConsumerState) -> Duration {
        // An application that has never polled also counts as stalled if it holds partitions.
        let has_work = match shared.mode() {
            Some(_) => shared.cursors.lock().has_pending_records(),
            None => !shared.cursors.lock().partitions().is_empty(),
        };

        let activity_count = shared.activity_count.load(Relaxed);
        if activity_count != self.activity_count || !has_work {
            *self = Self { activity_count, since: clock::now() };
        } else {
            // An application that is waiting in a poll while records are withheld is not stalled: waking it makes it
            // show activity.
            shared.poll_waker.wake();
        }

        self.since.elapsed()
    }
}

impl Membership {
    pub(super) fn new(
        group: GroupName,
        topics: Vec<TopicName>,
        session_timeout: Option<Duration>,
        start: Option<StartPosition>,
        auto_commit: bool,
        process_time_max: Duration,
        random_id: u64,
    ) -> Self {
        let state = MemberState {
            joined: false,
            generation: Generation::default(),
            session_timeout: session_timeout.unwrap_or(Duration::from_millis(limits::SESSION_GRACE_MS_DEFAULT)),
            start: start.unwrap_or(StartPosition::Default(Position::Latest)),
            session_renewed_at: clock::now(),
        };
        let member = format!("member-{random_id:016x}").parse().expect("generated member id should be valid");

        Self {
            coordinator: Coordinator::new(group.clone()),
            group,
            topics,
            session_timeout,
            start,
            auto_commit,
            process_time_max,
            member_id: member,
            state: Mutex::new(state),
            commit_sequence: Arc::default(),
            transactions: AtomicU64::new(0),
            suspended: AtomicBool::new(false),
            wakeup: Notify::new(),
            start_offsets_ready: Notify::new(),
        }
    }

    /// Id of this member, once it has joined.
    pub(super) fn member_id(&self) -> Option<MemberId> {
        self.state.lock().joined.then(|| self.member_id.clone())
    }

    pub(super) fn group(&self) -> &GroupName {
        &self.group
    }

    /// Whether this member has left the group until its application becomes active again.
    pub(super) fn is_suspended(&self) -> bool {
        self.suspended.load(Relaxed)
    }

    pub(super) fn generation(&self) -> Generation {
        self.state.lock().generation
    }

    /// Records that the coordinator responded to a request that was sent at `sent_at`: the session counts as renewed
    /// from that time on.
    fn renew_session(&self, sent_at: Instant) {
        let mut state = self.state.lock();
        state.session_renewed_at = state.session_renewed_at.max(sent_at);
    }

    /// Joins the group, at the start or after the coordinator has dropped this member. Returns the group's start
    /// position.
    pub(super) async fn join(&self, shared: &ConsumerState) -> Result<Position, ConsumeError> {
        let join = Join {
            group: self.group.clone(),
            member: Some(self.member_id.clone()),
            topics: self.topics.clone(),
            session_timeout_ms: self
                .session_timeout
                .map_or(0, |session| u32::try_from(session.as_millis()).unwrap_or(u32::MAX)),
            kind: GroupKind::Offset,
            start: self.start.map(StartPosition::position),
        };

        let (frame, sent_at) =
            self.coordinator.request(&shared.inner, join).await.map_err(|e| self.to_consume_error(e))?;
        let Joined { start, session_timeout_ms: session_ms, .. } = Join::response_from(COORDINATOR, frame.message)?;
        Counters::increment(&shared.inner.counters.joins);

        let mut state = self.state.lock();
        state.joined = true;
        state.start = self.start.unwrap_or(StartPosition::Default(start));
        state.generation = Generation::default();
        if session_ms > 0 {
            state.session_timeout = Duration::from_millis(session_ms.into());
        }
        state.session_renewed_at = state.session_renewed_at.max(sent_at);
        Ok(start)
    }

    fn to_consume_error(&self, error: RequestError) -> ConsumeError {
        match error {
            RequestError::Refused { refused: rejection } => {
                ConsumeError::Group { group: self.group.clone(), refused: rejection }
            }
            other => other.into(),
        }
    }

    /// Maintains the membership until the consumer is closed; then leaves the group, and sends the result to
    /// `leave_tx`.
    pub(super) async fn run(
        self: Arc<Self>,
        shared: Arc<ConsumerState>,
        leave_tx: oneshot::Sender<Result<(), ConsumeError>>,
    ) {
        let _close_on_drop = CloseOnDrop(shared.clone());
        let mut closed = shared.closed.subscribe();
        tokio::select! {
            biased;
            _ = closed.wait_for(Option::is_some) => {}
            () = self.run_heartbeats(&shared) => {}
            () = self.keep_session_alive(&shared) => {}
            () = self.sync_start_offsets(&shared) => {}
        }

        let scope = closed.borrow().unwrap_or(CommitScope::Processed);
        // The receiver is gone when the consumer was dropped.
        let _ = leave_tx.send(self.commit_and_leave(&shared, scope).await);
    }

    /// Commits if commits are automatic, and leaves the group.
    async fn commit_and_leave(
        self: &Arc<Self>,
        shared: &Arc<ConsumerState>,
        scope: CommitScope,
    ) -> Result<(), ConsumeError> {
        // Without automatic commits an empty one is queued, so that commits that the application requested finish
        // before leaving.
        let committed = self.commit(shared, scope, if self.auto_commit { None } else { Some(&[]) }).await;

        if shared.cursors.lock().has_uncommitted_deliveries(|_| true) {
            // Without this report the next owner could not mark records as redelivered.
            self.report_delivered_offsets(shared).await?;
        }

        // A handler that has outlasted a shutdown keeps its partition until the session ends, when its process has too.
        if !(shared.is_closed() && shared.cursors.lock().is_handling()) {
            self.leave(shared).await?;
        }
        committed
    }

    async fn run_heartbeats(self: &Arc<Self>, shared: &Arc<ConsumerState>) {
        let mut backoff = RETRY_BACKOFF;
        let mut wait_override = None;
        let mut inactivity = InactivityTracker::new(shared);

        loop {
            // A stalled application gets at least a session timeout, like a process that has died.
            if inactivity.inactive_for(shared) >= self.process_time_max.max(self.state.lock().session_timeout) {
                self.suspend_until_active(shared, inactivity.activity_count).await;
                inactivity = InactivityTracker::new(shared);
            }

            // A coordinator that was restarted may have a different session timeout.
            let max_wait = (self.state.lock().session_timeout / HEARTBEATS_PER_SESSION).min(HEARTBEAT_WAIT_MAX);
            self.release_revoked_partitions(shared).await;
            match self.send_heartbeat(shared, wait_override.unwrap_or(max_wait)).await {
                Ok(Some(response)) => {
                    backoff.reset();
                    wait_override = None;
                    self.apply_assignment(shared, &response);
                    continue;
                }
                // The heartbeat was interrupted: a revoked partition may be ready for release.
                Ok(None) => continue,
                Err(RequestError::Refused { refused: rejection })
                    if matches!(rejection.code, Code::UnknownMember | Code::UnknownGroup) =>
                {
                    // The session has expired: other members may own all partitions by now.
                    if !shared.cursors.lock().partitions().is_empty() {
                        tracing::warn!(group = %self.group, "session expired; rejoining at the committed offsets");
                    }
                    shared.release_all_partitions();
                    match self.join(shared).await {
                        Ok(_) => {}
                        Err(ConsumeError::Request(error)) if is_transient(&error) => {
                            tracing::debug!(group = %self.group, %error, "failed to rejoin consumer group; retrying");
                        }
                        Err(ConsumeError::Group { refused: rejection, .. }) if rejection.code.is_retriable() => {
                            let error = rejection.message;
                            tracing::debug!(group = %self.group, error, "failed to rejoin consumer group; retrying");
                        }
                        Err(error) => shared.report_error(error),
                    }
                }
                Err(error) => {
                    tracing::debug!(group = %self.group, %error, "heartbeat failed");
                    // The next heartbeat is not parked: only a response confirms the session, which may be about to
                    // end.
                    wait_override = Some(Duration::ZERO);
                    // Another client has this member's id: no retry helps while that one lives.
                    if error.code() == Some(Code::Denied) {
                        shared.report_error(self.to_consume_error(error));
                    }
                }
            }

            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Sends additional heartbeats while half a session has passed without a response. A regular heartbeat waits for
    /// the response to the previous one, which a slow link may deliver only after the fetched records. Never returns.
    async fn keep_session_alive(&self, shared: &ConsumerState) {
        let mut in_flight = FuturesUnordered::new();
        let mut coordinator = None;
        let mut earliest = clock::now();
        loop {
            let MemberState { session_timeout, session_renewed_at, .. } = *self.state.lock();
            let (now, due_at) = (clock::now(), earliest.max(session_renewed_at + session_timeout / 2));
            coordinator = self.coordinator.node().or(coordinator);
            if now < due_at {
                tokio::select! {
                    biased;
                    Some(_) = in_flight.next() => {}
                    () = tokio::time::sleep_until(due_at) => {}
                }
                continue;
            }

            earliest = now + (session_timeout / HEARTBEATS_PER_SESSION).max(RETRY_BACKOFF.peek());
            let Some(node) = coordinator.filter(|_| !self.is_suspended()) else { continue };
            let request =
                shared.inner.cluster.call(node, self.build_heartbeat(shared, Duration::ZERO), session_timeout * 2);
            // The response is ignored: the regular heartbeats confirm the session, and report assignments and errors.
            in_flight.push(tokio::time::timeout(session_timeout, request));
        }
    }

    /// Leaves the group because the application is stalled, and waits until the application polls or commits again. The
    /// next heartbeat then finds that the member has to rejoin.
    async fn suspend_until_active(self: &Arc<Self>, shared: &Arc<ConsumerState>, activity_count: u64) {
        let group = &self.group;
        let waited_s = self.process_time_max.as_secs();
        tracing::warn!(%group, waited_s, "application stopped polling; leaving consumer group until the next poll");

        self.suspended.store(true, Relaxed);
        if let Err(error) = self.commit_and_leave(shared, CommitScope::Processed).await {
            tracing::debug!(%group, %error, "failed to leave consumer group cleanly; session will expire");
        }
        shared.release_all_partitions();

        while shared.activity_count.load(Relaxed) == activity_count {
            self.wakeup.notified().await;
        }

        // A coordinator that was not reached still knows the member, and has to send its assignment again.
        self.state.lock().generation = Generation::default();
        self.suspended.store(false, Relaxed);
    }

    /// Sends start offsets to the coordinator as soon as they are looked up, for partitions without a committed offset.
    /// Never returns.
    async fn sync_start_offsets(&self, shared: &ConsumerState) {
        loop {
            self.start_offsets_ready.notified().await;
            let mut backoff = RETRY_BACKOFF;
            loop {
                let offsets = shared.cursors.lock().unconfirmed_start_offsets();
                if offsets.is_empty() {
                    break;
                }

                if let Err(error) = self.store_start_offsets(shared, offsets).await {
                    tracing::debug!(group = %self.group, %error, "failed to store start offsets; retrying");
                }
                if shared.cursors.lock().unconfirmed_start_offsets().is_empty() {
                    break;
                }

                // The remaining partitions belong to another member (the next heartbeat will say so), or the
                // coordinator is not ready yet.
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    async fn store_start_offsets(&self, shared: &ConsumerState, offsets: Vec<StartOffset>) -> Result<(), RequestError> {
        let group = self.group.clone();
        let member = self.member_id.clone();
        let generation = self.generation();
        let (frame, sent_at) =
            self.coordinator.request(&shared.inner, Start { group, member, generation, offsets }).await?;
        let Started { offsets } = Start::response_from(COORDINATOR, frame.message)?;
        self.renew_session(sent_at);

        let mut cursors = shared.cursors.lock();
        offsets.iter().for_each(|start| cursors.confirm_start_offset(start));
        drop(cursors);

        shared.fetcher_wakeup.notify_one();
        Ok(())
    }

    /// Whether other members may have the partitions by now: this one is leaving because its application has stalled,
    /// or a whole session timeout has passed without a response from the coordinator.
    pub(super) fn may_have_lost_partitions(&self) -> bool {
        let state = self.state.lock();
        self.is_suspended() || state.session_renewed_at.elapsed() >= state.session_timeout
    }

    /// Reports to the coordinator, by an immediate heartbeat, up to which offset each partition's records were
    /// delivered to the application.
    pub(super) async fn report_delivered_offsets(&self, shared: &ConsumerState) -> Result<(), ConsumeError> {
        let heartbeat = self.build_heartbeat(shared, Duration::ZERO);
        let (_, sent_at) =
            self.coordinator.request(&shared.inner, heartbeat).await.map_err(|e| self.to_consume_error(e))?;
        self.renew_session(sent_at);
        Ok(())
    }

    fn build_heartbeat(&self, shared: &ConsumerState, max_wait: Duration) -> Heartbeat {
        Heartbeat {
            group: self.group.clone(),
            member: self.member_id.clone(),
            generation: self.generation(),
            owned: shared.cursors.lock().owned_partitions(),
            wait_ms: u32::try_from(max_wait.as_millis()).unwrap_or(u32::MAX),
        }
    }

    /// Sends a heartbeat that the coordinator may hold for `max_wait`. Returns `None` when the wait was interrupted
    /// because a revoked partition can be released.
    async fn send_heartbeat(
        &self,
        shared: &ConsumerState,
        max_wait: Duration,
    ) -> Result<Option<HeartbeatAnswer>, RequestError> {
        let heartbeat = self.build_heartbeat(shared, max_wait);
        let sent_at = clock::now();
        let release_deadline =
            shared.cursors.lock().has_revoked_partitions().then_some(sent_at + self.process_time_max);

        let response = tokio::select! {
            biased;
            response = self.coordinator.request_once(&shared.inner, heartbeat, max_wait, RESPONSE_TIMEOUT_MARGIN) => response?,
            () = self.wakeup.notified() => return Ok(None),
            () = tokio::time::sleep_until(release_deadline.unwrap_or(sent_at)), if release_deadline.is_some() => return Ok(None),
        };
        self.renew_session(sent_at);

        Heartbeat::response_from(COORDINATOR, response.message).map(Some)
    }

    fn apply_assignment(&self, shared: &ConsumerState, response: &HeartbeatAnswer) {
        let start = {
            let mut state = self.state.lock();
            if response.generation < state.generation {
                return;
            }
            state.generation = response.generation;
            state.start
        };

        let notices = shared.cursors.lock().apply_assignment(&response.assigned, start, clock::now());
        shared.queue_notices(notices);
        for assigned in &response.assigned {
            shared.inner.cluster.track_topic(&assigned.name);
        }

        shared.release_freed_credit();
        shared.fetcher_wakeup.notify_one();
        self.start_offsets_ready.notify_one();
        // A waiting poll is woken, so that it marks earlier records as processed and revoked partitions can be
        // released.
        shared.poll_waker.wake();
    }

    /// Releases the revoked partitions whose records are processed, or whose `process_time_max` is over. Commits their
    /// offsets first if commits are automatic.
    async fn release_revoked_partitions(self: &Arc<Self>, shared: &Arc<ConsumerState>) {
        let revoked_cutoff = clock::now().checked_sub(self.process_time_max);
        let releasable = shared.cursors.lock().releasable_partitions(revoked_cutoff);
        if releasable.is_empty() {
            return;
        }

        let is_releasable = |partition: &TopicPartition| releasable.binary_search(partition).is_ok();
        if self.auto_commit
            && let Err(error) = self.commit(shared, CommitScope::Processed, Some(&releasable)).await
        {
            if matches!(&error, ConsumeError::Request(error) if is_transient(error)) {
                tracing::debug!(group = %self.group, %error, "commit failed; delaying release of revoked partitions");
                return;
            }
            tracing::warn!(
            group = %self.group,
            %error,
            "final commit of revoked partitions failed; their next owner will receive some records again"
                    );
        }

        if shared.cursors.lock().has_uncommitted_deliveries(is_releasable)
            && let Err(error) = self.report_delivered_offsets(shared).await
        {
            tracing::debug!(
            group = %self.group,
            %error,
            "failed to report delivered offsets; delaying release of revoked partitions"
                    );
            return;
        }

        for partition in releasable {
            let uncommitted = shared.cursors.lock().release(partition);
            shared.queue_notices(uncommitted);
        }
        shared.release_freed_credit();
    }

    /// Commits the positions at the time of the call; `partitions`, which is sorted, limits the commit to some
    /// partitions. Commits are sent in the order of the calls, no matter in which order their futures are polled.
    pub(super) fn commit(
        self: &Arc<Self>,
        shared: &Arc<ConsumerState>,
        scope: CommitScope,
        partitions: Option<&[TopicPartition]>,
    ) -> impl Future<Output = Result<(), ConsumeError>> + Send + use<> {
        let mut pending_lock = Box::pin(self.commit_sequence.clone().lock_owned());
        let cursors = shared.cursors.lock();
        let mut offsets = cursors.uncommitted_offsets(scope);
        let transactions = self.transactions.load(Relaxed);

        // The place in the commit queue is taken under the cursors' lock, or a later commit could get ahead.
        // Unconstrained, as a task that has used up its tokio budget would not be let into the queue.
        let acquired = tokio::task::unconstrained(&mut pending_lock).now_or_never();
        drop(cursors);

        let partition_of = |o: &CommitOffset| TopicPartition { topic: o.topic, partition: o.partition };
        offsets.retain(|offset| {
            partitions.is_none_or(|partitions| partitions.binary_search(&partition_of(offset)).is_ok())
        });
        let generation = self.generation();
        let membership = self.clone();
        let shared = shared.clone();

        async move {
            let mut sequence = match acquired {
                Some(sequence) => sequence,
                None => pending_lock.await,
            };
            // A transaction that this commit has waited for has committed later offsets.
            if membership.transactions.load(Relaxed) != transactions {
                let mut current = shared.cursors.lock().uncommitted_offsets(scope);
                current.retain(|new| offsets.binary_search_by_key(&partition_of(new), partition_of).is_ok());
                offsets = current;
            }
            if offsets.is_empty() {
                return Ok(());
            }

            *sequence += 1;
            membership.send_commit(&shared, generation, *sequence, offsets).await
        }
    }

    /// Waits for the commits that were requested so far. Later ones wait for the returned guard.
    pub(super) async fn wait_for_commits(&self) -> OwnedMutexGuard<u64> {
        self.commit_sequence.clone().lock_owned().await
    }

    /// Makes the commits that are waiting choose their offsets again.
    pub(super) fn record_transaction(&self) {
        self.transactions.fetch_add(1, Relaxed);
    }

    /// Makes the coordinator send the whole assignment again, with the committed offsets.
    pub(super) fn request_assignment(&self) {
        self.state.lock().generation = Generation::default();
        self.wakeup.notify_one();
    }

    /// Sends an idempotent request that names this member to the coordinator.
    pub(super) async fn request(
        &self,
        shared: &ConsumerState,
        message: impl Into<Message>,
    ) -> Result<Frame, RequestError> {
        self.coordinator.request(&shared.inner, message).await.map(|(frame, _)| frame)
    }

    async fn send_commit(
        &self,
        shared: &ConsumerState,
        generation: Generation,
        sequence: u64,
        offsets: Vec<CommitOffset>,
    ) -> Result<(), ConsumeError> {
        let group = self.group.clone();
        let member = Some(self.member_id.clone());
        let commit = Commit { group, member, generation, sequence, offsets: offsets.clone() };
        let (frame, sent_at) =
            self.coordinator.request(&shared.inner, commit).await.map_err(|e| self.to_consume_error(e))?;
        let committed = Commit::response_from(COORDINATOR, frame.message)?;
        self.renew_session(sent_at);

        let rejection: BTreeMap<_, _> = committed.errors.into_iter().collect();
        let mut first_rejection = None;
        for (i, offset) in offsets.iter().enumerate() {
            match u32::try_from(i).ok().and_then(|i| rejection.get(&i)) {
                None => {
                    Counters::increment(&shared.inner.counters.commits);
                    shared.cursors.lock().mark_committed(offset);
                }
                Some(rejection) => drop(first_rejection.get_or_insert_with(|| rejection.clone())),
            }
        }

        first_rejection.map_or(Ok(()), |refused| Err(ConsumeError::Group { group: self.group.clone(), refused }))
    }

    /// Leaves the group, so that other members get this member's partitions at once.
    pub(super) async fn leave(&self, shared: &ConsumerState) -> Result<(), ConsumeError> {
        let leave = Leave { group: self.group.clone(), member: self.member_id.clone() };
        match self.coordinator.request(&shared.inner, leave).await {
            Ok(_) => Ok(()),
            Err(error) if matches!(error.code(), Some(Code::UnknownMember | Code::UnknownGroup)) => Ok(()),
            Err(error) => Err(self.to_consume_error(error)),
        }
    }
}
