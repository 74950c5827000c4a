//! A switchover up to the promotion: it waits for the lag and for the source's workers, drains the source, and cancels itself
//! if any of these takes too long.
//!
//! **Invariants**
//! - The mirror is promoted only after every partition of the source is sealed for this attempt and copied, and the source
//!   has given up its timeout. So the two clusters never take writes or deliver jobs at the same time.
//! - Each cluster measures the timeout itself, so writers continue even if the other one is lost.

use super::{
    Mirror, connect,
    hand_over::{copy_final_state, draining_for, hand_over},
    own_offsets, topics,
};
use crate::{
    Node, POLL_INTERVAL, SWITCHOVER_POLL_INTERVAL,
    error::{Result, list},
    recovery_point::{Listing, Measurement, Needs},
    status::{self, Outcome},
};
use futures_util::future::select;
use highwater_broker::controller::machine::{Link, LinkState, MirrorEdit};
use highwater_protocol::{
    api::{HandOver, MirrorChange, MirroredTopic},
    clock,
    types::{GroupName, TopicId, TopicName, format_duration},
};
use highwater_util::{Backoff, MirrorBug};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    pin::pin,
    time::Duration,
};
use tokio::time::Instant;

/// The longest time for which writers are stopped, unless the promotion has its own.
pub(crate) const TIMEOUT_MS_DEFAULT: u64 = 30_000;
/// The longest wait for the lag, during which writers continue.
pub(crate) const LAG_WAIT_MS_MAX: u64 = 600_000;
/// The lag with which the source is drained at once.
const LAG_ACCEPTED: Duration = Duration::from_secs(1);
/// A further second of lag is accepted after this many seconds of waiting, since a distant source may never be closer.
const WAIT_PER_SECOND_OF_LAG: u32 = 30;
const JOB: &str = "switch over";

/// The state of a switchover on this coordinator. Its successor starts anew.
struct Attempt {
    timeout_ms: u64,
    deadline: Cell<Instant>,
    /// The topics that the source has been told to drain.
    drained: RefCell<Option<Vec<(TopicId, TopicId)>>>,
    /// What the last round has waited for.
    obstacle: RefCell<String>,
}

/// Runs on the mirror, until the state changes.
pub(super) async fn run(node: &Node, name: &str, link: &Link) {
    let attempt = Attempt {
        timeout_ms: if link.timeout_ms == 0 { TIMEOUT_MS_DEFAULT } else { link.timeout_ms },
        deadline: Cell::new(clock::now() + Duration::from_millis(LAG_WAIT_MS_MAX)),
        drained: RefCell::default(),
        obstacle: RefCell::new("the source is unreachable".into()),
    };
    let work = async {
        let Some(source) = connect(node, name, link).await else { return };
        let mirror = Mirror { node, name, link, source: &source };
        let prepare = async {
            attempt.wait_for_lag(&mirror).await;
            attempt.deadline.set(clock::now() + Duration::from_millis(attempt.timeout_ms));
            attempt.wait_for_workers(&mirror).await;
        };
        select(pin!(prepare), pin!(mirror.copy_state())).await;

        node.findings.forget(|mirror| mirror == name);
        attempt.deadline.set(clock::now() + Duration::from_millis(attempt.timeout_ms));
        mirror.repeat(JOB, SWITCHOVER_POLL_INTERVAL, async || attempt.record(attempt.drain(&mirror).await)).await;
    };
    let expiry = async {
        while clock::now() < attempt.deadline.get() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    select(Box::pin(work), pin!(expiry)).await;

    let reason = format!("the last switchover took too long, and has been cancelled: {}", attempt.obstacle.take());
    tracing::warn!(mirror = name, %reason, "cancelling switchover");
    let edit = match node.can_rejoin() {
        true => MirrorEdit::CancelSwitchover(link.since, reason),
        false => MirrorEdit::SetState(LinkState::Mirroring, link.since),
    };
    edit_until_stored(node, name, edit).await;
}

/// Runs on the source, and makes it writable again unless the mirror has taken over in time.
pub(super) async fn expire_drain(node: &Node, name: &str, link: &Link, attempt: u64) {
    tokio::time::sleep(Duration::from_millis(link.timeout_ms)).await;
    edit_until_stored(node, name, MirrorEdit::ExpireDrain(attempt)).await;
}

async fn edit_until_stored(node: &Node, name: &str, edit: MirrorEdit) {
    let work = node.service.controller.background().work("cancel a switchover");
    let _ = work.retry(Backoff::constant(POLL_INTERVAL), |_| true, || node.edit(name, edit.clone())).await;
}

impl Attempt {
    /// Remembers what a round waits for, and says that writers wait too.
    fn record(&self, mut result: Result<Outcome>) -> Result<Outcome> {
        self.obstacle.replace(match &result {
            Ok(outcome) => match outcome.problems.first().or(outcome.notes.last()) {
                Some(obstacle) => list([obstacle]),
                None => "nothing was left to wait for when the timeout passed; raise `--timeout`".into(),
            },
            Err(error) => error.to_string(),
        });
        if let (Ok(outcome), Some(_)) = (&mut result, &*self.drained.borrow()) {
            let timeout = format_duration(self.timeout_ms);
            outcome
                .problems
                .push(format!("a switchover has stopped the writers of both clusters, for up to {timeout}"));
        }
        result
    }

    async fn wait_for_lag(&self, mirror: &Mirror<'_>) {
        let (started, mut listing) = (clock::now(), Listing::default());
        loop {
            let round_started = clock::now();
            let accepted = LAG_ACCEPTED + started.elapsed() / WAIT_PER_SECOND_OF_LAG;
            let timeout = Duration::from_millis(self.timeout_ms);
            let lagging = find_lagging(mirror, accepted.min(timeout / 2), &mut listing).await;
            if lagging.as_ref().is_ok_and(String::is_empty) {
                return;
            }

            let note = |lagging| format!("writers continue at the source, until these have caught up: {lagging}");
            let outcome = lagging.map(|lagging| Outcome { problems: Vec::new(), notes: vec![note(lagging)] });
            mirror.node.findings.record(mirror.name, JOB, self.record(outcome));
            tokio::time::sleep(POLL_INTERVAL.max(round_started.elapsed())).await;
        }
    }

    /// Stops the leasing of jobs, and waits for the workers while they can still write their results.
    async fn wait_for_workers(&self, mirror: &Mirror<'_>) {
        let queues = work_queues(mirror);
        let has_queues = !queues.is_empty() && !MirrorBug::SealedWithLeases.is_injected();
        let Some(source) = mirror.source.as_highwater().filter(|_| has_queues) else { return };
        // The first round may see a partition that has not stopped leasing yet.
        let mut idle_rounds = 0;
        while idle_rounds < 2 {
            let round = async {
                let request = HandOver { timeout_ms: self.timeout_ms, keeps_writers: true, ..hand_over(mirror)? };
                source.alter(mirror.name, MirrorChange::Drain(request)).await?;
                let leased = list(source.topics_with_leases(queues.clone()).await);
                let note =
                    format!("writers continue at the source, until workers have finished their jobs of: {leased}");
                Ok(Outcome { problems: Vec::new(), notes: Vec::from_iter((!leased.is_empty()).then_some(note)) })
            };
            let outcome = round.await;
            idle_rounds =
                if outcome.as_ref().is_ok_and(|outcome| outcome.notes.is_empty()) { idle_rounds + 1 } else { 0 };
            let mut outcome = self.record(outcome);
            outcome
                .iter_mut()
                .for_each(|outcome| outcome.problems.push("a switchover has stopped the leasing of jobs".into()));
            mirror.node.findings.record(mirror.name, JOB, outcome);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn drain(&self, mirror: &Mirror<'_>) -> Result<Outcome> {
        let Mirror { node, name, link, .. } = *mirror;
        let is_current = node.metadata().mirrors.links.get(name).is_some_and(|stored| stored.since == link.since);
        let Some(source) = mirror.source.as_highwater().filter(|_| is_current) else { return Ok(Outcome::default()) };

        let request = HandOver { timeout_ms: self.timeout_ms, ..hand_over(mirror)? };
        if self.drained.borrow().as_ref() != Some(&request.topics) {
            source.alter(name, MirrorChange::Drain(request.clone())).await?;
            self.drained.replace(Some(request.topics.clone()));
        }

        // The drained topics have their final settings and partitions now.
        let outcome = topics::copy(mirror).await?;
        if !outcome.problems.is_empty() || hand_over(mirror)?.topics != request.topics {
            return Ok(outcome);
        }
        let waiting = find_undrained(mirror).await?;
        if !waiting.is_empty() && !MirrorBug::PromotedBeforeDrained.is_injected() {
            let note = format!("waiting for the last records, open transactions and leased jobs of: {}", list(waiting));
            return Ok(Outcome { problems: Vec::new(), notes: vec![note] });
        }

        self.obstacle.replace("copying the last group offsets and users".into());
        copy_final_state(mirror, &[]).await?;
        own_offsets::prepare_promotion(node, name, link, &[]).await?;
        source.alter(name, MirrorChange::Drain(HandOver { is_final: true, ..request })).await?;
        let promoted = LinkState::Promoted { is_forced: false, is_reversed: false };
        node.edit(name, MirrorEdit::SetState(promoted, link.since)).await?;
        self.drained.take();
        Ok(Outcome::default())
    }
}

/// Returns the topics of each queue that workers of the source may take jobs from.
pub(crate) fn work_queues(mirror: &Mirror<'_>) -> BTreeMap<GroupName, Vec<TopicName>> {
    let metadata = mirror.node.metadata();
    let mut queues = BTreeMap::<_, Vec<_>>::new();
    for (id, _) in metadata.mirrors.attached_to(mirror.name) {
        let Some((name, topic)) = metadata.name_of(id).zip(metadata.topic(id)) else { continue };
        for (group, queue) in topic.settings.queue_configs() {
            if !queue.is_schedule() && metadata.mirrors.follows_queue(id, group) {
                queues.entry(group.clone()).or_default().push(name.clone());
            }
        }
    }
    queues
}

/// Lists the partitions that lag by more than `accepted`; none if an earlier coordinator has drained the source.
async fn find_lagging(mirror: &Mirror<'_>, accepted: Duration, listing: &mut Listing) -> Result<String> {
    if let Some(source) = mirror.source.as_highwater()
        && draining_for(mirror, &source.describe(mirror.name, None).await?) == Some(mirror.link.since)
    {
        return Ok(String::new());
    }
    Ok(Measurement::take(mirror, Needs::Records, listing).await?.older_than(accepted))
}

/// Returns the topics that the source has, and that are not both sealed there and copied.
async fn find_undrained(mirror: &Mirror<'_>) -> Result<Vec<String>> {
    let status = status::gather(mirror.node, mirror.name).await?;
    let is_drained = |name: &TopicName, partitions: usize| {
        let is_copied = |topic: &MirroredTopic| {
            topic.partitions.len() == partitions
                && topic.partitions.iter().all(|partition| partition.drained_for == Some(mirror.link.since))
        };
        status.topics.iter().any(|topic| topic.name == name.as_str() && is_copied(topic))
    };

    let metadata = mirror.node.metadata();
    let attached =
        metadata.mirrors.attached_to(mirror.name).filter_map(|(id, _)| metadata.name_of(id).zip(metadata.topic(id)));
    let waiting = attached.filter(|(name, topic)| !is_drained(name, topic.partitions.len()));
    let waiting: Vec<_> = waiting.map(|(name, _)| name.clone()).collect();
    if waiting.is_empty() {
        return Ok(Vec::new());
    }

    let at_source = mirror.source.topics(Some(waiting.clone())).await?;
    let is_at_source = |name: &&TopicName| at_source.iter().any(|topic| topic.name == name.as_str());
    Ok(waiting.iter().filter(is_at_source).map(ToString::to_string).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switchover_that_expires_after_a_round_without_obstacles_has_a_reason() {
        let attempt = Attempt {
            timeout_ms: TIMEOUT_MS_DEFAULT,
            deadline: Cell::new(clock::now()),
            drained: RefCell::default(),
            obstacle: RefCell::default(),
        };
        attempt.record(Ok(Outcome::default())).unwrap();
        assert!(attempt.obstacle.take().contains("--timeout"));
    }
}
