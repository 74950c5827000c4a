//! What workers get from a queue, and what their verdicts do (`reference/guarantees.md`, "Work queues").

use super::{
    MINUTE, Model,
    access::Caller,
    gateway_queues::is_subscription,
    logic::{Answer, Objections, Reason, Truth, Window},
    queues::{Exit, Job, State},
    record::{Filter, PRIORITY, Protocol, Stored},
    settings::Mode,
    transactions::TransactionId,
};
use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

/// The time that a leader may take to notice the end of a lease.
const EXPIRY_LATENESS_MS: u64 = 300;

pub type LeaseId = u64;

#[derive(Clone, Debug)]
pub struct Lease {
    pub holder: Caller,
    pub topic: String,
    pub queue: String,
    pub position: (u32, u64),
    /// The transaction to which the worker has handed it.
    pub transaction: Option<TransactionId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseEnd {
    pub(super) at: Window,
    /// How far the wall clock has jumped since the lease began.
    pub(super) skipped_ms: u64,
}

/// A worker's request for records.
#[derive(Clone, Debug)]
pub struct Acquire {
    pub topic: String,
    pub queue: String,
    pub max: usize,
    pub filter: Option<Filter>,
    /// The length of leases that the worker does not renew.
    pub lease_ms: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct Delivery {
    pub lease: LeaseId,
    pub stored: Stored,
    /// The number of this delivery, from 1, and of the earlier failures, as far as the protocol reports them.
    pub attempt: Option<u64>,
    pub failures: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Accept,
    /// A failed attempt, with a delay that replaces the queue's backoff.
    Fail(Option<u64>),
    /// A permanent failure.
    Reject,
    /// Like `Reject`, but a record that has expired leaves as such.
    Undeliverable,
    /// Returns a record as if it had not been delivered.
    GiveBack,
    /// Returns a record without using an attempt.
    Interrupt,
    /// Lets the lease end after this time.
    Renew(u64),
}

impl Verdict {
    /// Returns the reason that workers give for a failure, if their protocol has one.
    pub fn reason(self) -> Option<&'static str> {
        match self {
            // A worker may drop its job instead.
            Self::Fail(Some(0)) => None,
            Self::Fail(_) => Some("it has failed"),
            Self::Reject => Some("it was rejected"),
            _ => None,
        }
    }
}

impl Job {
    fn priority(&self) -> u64 {
        self.entry.record.as_ref().and_then(|record| record.number(PRIORITY)).unwrap_or(4)
    }

    fn key(&self) -> Option<&[u8]> {
        self.entry.record.as_ref()?.key.as_deref()
    }
}

impl Model {
    /// Whether a request gets a job, if it has room for it. `earlier` are the jobs that its response has so far.
    fn is_deliverable(&self, request: &Acquire, (number, offset): (u32, u64), earlier: &[(u32, u64)]) -> Truth {
        let options = &self.topics[&request.topic].queues[&request.queue];
        let partition = self.partition(&request.topic, number).unwrap();
        let backlog = &partition.backlogs[&request.queue];
        let job = &backlog.jobs[&offset];

        let is_ready = match job.state {
            State::Waiting(ready) => ready.is_before(self.now),
            State::Leased(_, Some(end)) => end.at.is_before(self.now) & (job.failures + 1 < options.attempts),
            _ => Truth::No,
        };
        let is_stable = offset < partition.stable_end() && self.is_committed(&job.entry);
        let matches = job.entry.record.as_ref().is_some_and(|record| Filter::passes(request.filter, record));
        let is_expired = job.own_expiry().map_or(Truth::No, |expiry| expiry.is_before(self.now));

        // With leases of a fixed length, one response can have several records of a key.
        let has_series = options.mode == Mode::Keyed && request.lease_ms.is_some();
        let others =
            backlog.jobs.iter().filter(|(it, _)| **it != offset && !(has_series && earlier.contains(&(number, **it))));
        let is_blocked = Truth::any(others.map(|other| self.blocks(options.mode, other, (offset, job))));

        is_ready
            & (job.is_wanted && matches && (is_stable || options.reads_uncommitted))
            & job.is_unsettled(self.now)
            & !is_expired
            & !is_blocked
    }

    /// In an ordered mode, a job waits for the earlier ones of its key or its partition.
    fn blocks(&self, mode: Mode, (other_offset, other): (&u64, &Job), (offset, job): (u64, &Job)) -> Truth {
        let is_related = match mode {
            Mode::Any => Truth::No,
            Mode::Keyed => {
                let (key, other_key) = (job.key().unwrap_or_default(), other.key().unwrap_or_default());
                !Truth::maybe_if(key.is_empty()) & (key == other_key)
            }
            Mode::Exclusive => Truth::Yes,
        };
        // A later job can be running since before a change of the mode.
        is_related
            & if *other_offset < offset {
                other.is_unsettled(self.now)
            } else {
                other.is_leased(self.now) & Truth::Maybe
            }
    }

    /// Returns the jobs of a request's queue, with their positions.
    fn jobs<'a>(&'a self, request: &'a Acquire) -> impl Iterator<Item = ((u32, u64), &'a Job)> {
        let backlogs = self.backlogs().filter(|it| (it.0, it.2) == (&*request.topic, &*request.queue));
        backlogs.flat_map(|(_, number, _, it)| it.jobs.iter().map(move |(offset, job)| ((number, *offset), job)))
    }

    /// Returns the jobs that a request must get, if it has room for them.
    pub fn due_jobs(&self, request: &Acquire) -> Vec<(u32, u64)> {
        // A JMS consumer keeps the keys that it has received, as message groups.
        let is_same_queue = |lease: &&Lease| (&lease.topic, &lease.queue) == (&request.topic, &request.queue);
        let has_groups = self.leases.values().filter(is_same_queue).any(|lease| lease.holder.via == Protocol::Amqp);

        let free =
            self.jobs(request).filter(|(_, job)| !has_groups || job.key().is_none()).map(|(position, _)| position);
        free.filter(|position| self.is_deliverable(request, *position, &[]).is_certain()).collect()
    }

    /// Judges the records that a worker has received, and leases them.
    pub fn deliver(&mut self, caller: Caller, request: &Acquire, deliveries: &[Delivery]) -> Result<()> {
        ensure!(deliveries.len() <= request.max, "got more than {} records", request.max);
        // The request may have created the queue, after retention had removed a record.
        self.note_lapsed_jobs();
        let due = self.due_jobs(request);
        let mut delivered = Vec::new();
        for delivery in deliveries {
            let position = self.lease(caller, request, delivery, &delivered);
            delivered.push(position.with_context(|| format!("got {:?}", delivery.stored.position))?);
        }

        // Within a partition, the highest priority goes first.
        let options = &self.topics[&request.topic].queues[&request.queue];
        let priority = |position| self.jobs(request).find(|(own, _)| *own == position).unwrap().1.priority();
        for passed in
            due.iter().filter(|it| options.has_priorities && options.mode == Mode::Any && !delivered.contains(it))
        {
            let lower = delivered.iter().find(|it| it.0 == passed.0 && priority(**it) < priority(*passed));
            ensure!(lower.is_none(), "got {lower:?} before {passed:?}, which has a higher priority");
        }
        Ok(())
    }

    fn lease(
        &mut self,
        caller: Caller,
        request: &Acquire,
        delivery: &Delivery,
        earlier: &[(u32, u64)],
    ) -> Result<(u32, u64)> {
        let is_delivered = |(position, job): &((u32, u64), &Job)| {
            let stored = job.entry.stored(position.0, position.1);
            stored.is_some_and(|stored| caller.via.shows(&stored) == caller.via.shows(&delivery.stored))
        };
        let (position, job) = self.jobs(request).find(is_delivered).context("the queue has no such record")?;
        ensure!(self.is_deliverable(request, position, earlier).is_possible(), "it is not deliverable: {job:?}");
        let is_for_namesake =
            job.entry.record.as_ref().unwrap().is_for_namesake(&request.topic, is_subscription(&request.queue));
        ensure!(caller.via != Protocol::Amqp || !is_for_namesake, "it was sent to another kind of destination");
        if let State::Leased(expired, _) = job.state {
            self.apply(expired, Verdict::Fail(Some(0)));
        }

        let now = self.now;
        let job = self.job_mut(&request.topic, &request.queue, position).unwrap();
        job.deliveries = job.deliveries.plus(1);
        ensure!(delivery.failures.is_none_or(|it| it == job.failures), "it has failed {} times", job.failures);
        if let Some(attempt) = delivery.attempt {
            ensure!(job.deliveries.contains(attempt), "its attempt must be {:?}", job.deliveries);
            job.deliveries = Window::at(attempt);
        }

        job.state = State::Leased(delivery.lease, request.lease_ms.map(|ms| LeaseEnd::after(now, ms)));
        let Acquire { topic, queue, .. } = request.clone();
        self.leases.insert(delivery.lease, Lease { holder: caller, topic, queue, position, transaction: None });
        Ok(position)
    }

    fn job_of(&self, id: LeaseId) -> Option<&Job> {
        let Lease { topic, queue, position, .. } = &self.leases[&id];
        self.partition(topic, position.0)?.backlogs.get(queue)?.jobs.get(&position.1)
    }

    /// Returns the time by which the first of some leased records has expired.
    pub fn first_expiry_of(&self, leases: &[LeaseId]) -> Option<u64> {
        leases.iter().filter_map(|id| Some(self.job_of(*id)?.own_expiry()?.latest + 1)).min()
    }

    /// Whether a lease still holds its record.
    pub fn is_held(&self, id: LeaseId) -> Truth {
        self.job_of(id)
            .filter(|job| matches!(job.state, State::Leased(own, _) if own == id))
            .map_or(Truth::No, |it| it.is_leased(self.now))
    }

    /// Judges the answer to a verdict. `is_resent`: the client has repeated it after a lost response.
    pub fn settle(&mut self, id: LeaseId, verdict: Verdict, is_resent: bool, answer: &Answer) -> Result<()> {
        // A second copy of a verdict cannot be told from one that comes too late, unless the record is still there.
        let is_delivered_again = self
            .job_of(id)
            .is_some_and(|job| job.is_unsettled(self.now).is_certain() && job.state != State::PendingDeadLetter);
        let must_learn_of_loss = match self.leases[&id].holder.via {
            Protocol::Amqp => false,
            // A worker that drops its job learns nothing.
            Protocol::Native if verdict == Verdict::Fail(Some(0)) => false,
            Protocol::Grpc => is_delivered_again && verdict != Verdict::Reject,
            Protocol::Native if is_resent => is_delivered_again && verdict == Verdict::Accept,
            _ => true,
        };
        let objections =
            Objections::default().add(Reason::Lost, !self.is_held(id) & (Truth::Maybe | must_learn_of_loss));
        let Lease { holder, .. } = self.leases[&id];
        let is_applied = objections.judge(answer).with_context(|| format!("{:?}", self.leases[&id]))?.is_some();

        if is_applied {
            let has_reason = matches!(holder.via, Protocol::Native | Protocol::Http) && !is_resent;
            self.apply_with_reason(id, verdict, verdict.reason().filter(|_| has_reason));
        } else {
            // The lease has ended, or else its record has left the queue.
            self.expire_lease(id, Truth::is_possible);
            self.leased_job(id).into_iter().for_each(|job| job.state = State::Settled);
        }
        if !is_applied || !matches!(verdict, Verdict::Renew(_)) {
            self.leases.remove(&id);
        }
        Ok(())
    }

    fn leased_job(&mut self, id: LeaseId) -> Option<&mut Job> {
        let Lease { topic, queue, position, .. } = self.leases[&id].clone();
        self.job_mut(&topic, &queue, position).filter(|job| matches!(job.state, State::Leased(own, _) if own == id))
    }

    /// Applies a verdict, unless its lease has ended.
    pub(super) fn apply(&mut self, id: LeaseId, verdict: Verdict) {
        self.apply_with_reason(id, verdict, None);
    }

    fn apply_with_reason(&mut self, id: LeaseId, verdict: Verdict, reason: Option<&str>) {
        let (now, Lease { topic, queue, position, .. }) = (self.now, self.leases[&id].clone());
        let Some(options) = self.topics.get(&topic).and_then(|topic| topic.queues.get(&queue)).cloned() else { return };
        let Some(job) = self.leased_job(id) else { return };

        match verdict {
            Verdict::Accept => job.settle(Exit::Accepted),
            Verdict::Renew(ms) => job.state = State::Leased(id, Some(LeaseEnd::after(now, ms))),
            Verdict::Interrupt => job.state = State::Waiting(now),
            Verdict::GiveBack => {
                job.state = State::Waiting(now);
                job.deliveries = Window { earliest: job.deliveries.earliest - 1, latest: job.deliveries.latest - 1 };
            }
            Verdict::Fail(delay_ms) if job.failures + 1 < options.attempts => {
                let doubled_ms = options.backoff_ms.saturating_mul(1 << job.failures.min(32));
                let backoff_ms = doubled_ms.min((10 * MINUTE).max(options.backoff_ms));
                job.state = State::Waiting(now.plus(delay_ms.unwrap_or(backoff_ms)));
                job.failures += 1;
            }
            Verdict::Undeliverable if job.own_expiry().is_some_and(|it| it.is_before(now).is_certain()) => {
                job.settle(Exit::Expired)
            }
            Verdict::Fail(_) | Verdict::Reject | Verdict::Undeliverable => {
                job.failures += 1;
                self.dead_letter(&topic, &queue, position, reason);
            }
        }
    }

    /// The end of a lease that is not renewed counts as a failure, and its record is ready at once.
    pub(super) fn expire_lease(&mut self, id: LeaseId, is_met: fn(Truth) -> bool) {
        let now = self.now;
        if let Some(State::Leased(_, Some(end))) = self.leased_job(id).map(|job| job.state)
            && is_met(end.at.is_before(now))
        {
            self.now = Window { earliest: end.at.earliest - end.skipped_ms, latest: end.at.latest.min(now.latest) };
            self.apply(id, Verdict::Fail(Some(0)));
            self.now = now;
        }
    }

    pub(super) fn expire_leases(&mut self) {
        let ids: Vec<_> = self.leases.keys().copied().collect();
        ids.into_iter().for_each(|id| self.expire_lease(id, Truth::is_certain));
    }

    /// Concludes from what became of a record that its lease has ended, if that is possible.
    pub(super) fn expire_lease_of(&mut self, topic: &str, queue: &str, position: (u32, u64)) {
        if let Some(State::Leased(id, _)) = self.job_mut(topic, queue, position).map(|job| job.state) {
            self.expire_lease(id, Truth::is_possible);
        }
    }

    /// Returns the ends of the leases in the selected partitions.
    pub(super) fn lease_ends_mut(&mut self, is_selected: impl Fn(&str, u32) -> bool) -> Vec<&mut LeaseEnd> {
        let partitions =
            self.topics.iter_mut().flat_map(|(name, it)| (0..).zip(&mut it.partitions).map(move |it| (name, it)));
        let selected = partitions.filter(|(topic, (number, _))| is_selected(topic, *number));
        let jobs = selected.flat_map(|(_, (_, it))| it.backlogs.values_mut()).flat_map(|it| it.jobs.values_mut());
        jobs.filter_map(|job| if let State::Leased(_, end) = &mut job.state { end.as_mut() } else { None }).collect()
    }

    /// A new leader may count deliveries that its dead predecessor never made.
    pub fn node_crashed(&mut self) {
        for backlog in
            self.topics.values_mut().flat_map(|it| &mut it.partitions).flat_map(|it| it.backlogs.values_mut())
        {
            backlog.has_lost_leader = true;
            backlog.jobs.values_mut().for_each(|job| job.deliveries.latest += 1);
        }
    }
}

impl LeaseEnd {
    fn after(now: Window, ms: u64) -> Self {
        Self { at: Window { earliest: now.earliest, latest: now.latest + EXPIRY_LATENESS_MS }.plus(ms), skipped_ms: 0 }
    }

    /// A new leader takes the end from the wall clock, and may add 15 s to that.
    pub(super) fn change_leader(&mut self) {
        self.at = Window { earliest: self.at.earliest - self.skipped_ms, latest: self.at.latest + 15_000 };
        self.skipped_ms = 0;
    }
}
