//! The steps of work queues.

use super::Run;
use crate::{
    clients::amqp::SUBSCRIPTIONS,
    script::{Demand, Draft, GROUPS, GRPC_GROUPS, Pick, QUEUES, TENANT_PREFIX, TOPICS},
    spec::{
        Model, SECOND, Witness,
        access::{Caller, Operation, User},
        dead_letters::{Audience, Disposal, OTHER_TOPIC},
        gateway_queues::{SHARE_GROUP, ShareConfig},
        leases::{Acquire, Lease, LeaseId, Verdict},
        logic::{Answer, Reason, Truth, Undecidable, Window},
        reading::check_records,
        record::{Filter, ID, Protocol},
        settings::Mode,
    },
};
use anyhow::{Context as _, Result, ensure};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::sleep;

/// How often a worker may find a queue empty although it has a record, as during a change of leader.
const EMPTY_RESPONSES_MAX: usize = 3;
const LEADER_CHANGE_TIME: Duration = Duration::from_millis(100);
/// The time in which partitions learn of a queue's new options.
const OPTIONS_DELAY_MS: u64 = 100;

/// Returns the verdict that comes closest in a protocol.
pub(super) fn adapt(verdict: Verdict, via: Protocol) -> Verdict {
    use {Protocol::*, Verdict::*};
    match (via, verdict) {
        (_, Accept | Reject) => verdict,
        (Amqp, Fail(Some(1..))) => Undeliverable,
        (Native, Renew(_)) => Interrupt,
        (Http | Amqp, Interrupt) | (Amqp, GiveBack) => GiveBack,
        (Amqp, _) => Fail(None),
        (Kafka, _) => Fail(Some(0)),
        (Grpc, Fail(delay_ms)) => Renew(delay_ms.unwrap_or(0)),
        (Grpc, GiveBack | Interrupt) => Renew(0),
        _ => verdict,
    }
}

impl Run {
    /// Returns the queues of the topics that steps create.
    pub(super) fn queues(&self) -> Vec<(String, String)> {
        let topics =
            self.model.topics.iter().filter(|(name, topic)| !topic.is_implicit && !name.starts_with(TENANT_PREFIX));
        topics.flat_map(|(name, topic)| topic.queues.keys().map(|queue| (name.clone(), queue.clone()))).collect()
    }

    /// Picks a queue that the current protocol can use or create. It prefers those that have records.
    fn pick_queue(&self, pick: Pick) -> Option<(String, String)> {
        let topics = self.model.topics.iter().filter(|(name, it)| TOPICS.contains(&name.as_str()) && !it.is_implicit);
        let on_each = |names: &[&str]| {
            Vec::from_iter(
                topics.clone().flat_map(|(topic, _)| names.iter().map(|name| (topic.clone(), (*name).to_owned()))),
            )
        };
        let mut existing = self.queues();
        let mut queues = match self.caller().via {
            Protocol::Amqp => on_each(&[QUEUES[2], QUEUES[2], SUBSCRIPTIONS[0].1, SUBSCRIPTIONS[1].1]),
            Protocol::Grpc => on_each(&GRPC_GROUPS),
            Protocol::Kafka => {
                [on_each(&[SHARE_GROUP]), existing.extract_if(.., |it| it.1 == QUEUES[0]).collect()].concat()
            }
            _ => existing.into_iter().filter(|(_, queue)| SUBSCRIPTIONS.iter().all(|it| it.1 != queue)).collect(),
        };

        let filled =
            queues.iter().filter(|(topic, queue)| self.model.depth(topic, queue) > 0).cloned().collect::<Vec<_>>();
        queues.extend(filled.iter().cycle().take(4 * filled.len()).cloned());
        pick.of(queues)
    }

    /// Leases records, and returns their leases. `accepts`: they are all accepted right away.
    pub(super) async fn acquire(&mut self, demand: Demand, accepts: bool) -> Result<Vec<LeaseId>> {
        let Some(queue) = self.pick_queue(demand.queue) else { return Ok(Vec::new()) };
        let leases = self.acquire_from(queue.clone(), demand, accepts).await?;
        let Caller { user, via } = self.caller();
        if !leases.is_empty() || user != User::Admin || demand.filter.is_some() {
            return Ok(leases);
        }

        // Many queues start at the end of their topic, and would stay empty.
        self.observe().await?;
        self.act_as(user, Protocol::Native);
        self.send(&[(0, "a"), (0, "b"), (1, "a")].map(|(partition, key)| Draft::with_key(&queue.0, partition, key)))
            .await?;
        self.observe().await?;
        self.act_as(user, via);
        self.acquire_from(queue, demand, accepts).await
    }

    async fn acquire_from(
        &mut self,
        (topic, queue): (String, String),
        Demand { max, filter, lease_ms, .. }: Demand,
        accepts: bool,
    ) -> Result<Vec<LeaseId>> {
        let own_lease_ms = self.model.topics[&topic].queues.get(&queue).map_or(30 * SECOND, |options| options.lease_ms);
        let (filter, lease_ms) = match self.caller().via {
            // Most consumers of a subscription keep its selector.
            Protocol::Amqp if max > 1 => (self.model.subscription(&queue).map_or(filter, |(_, own)| own), None),
            Protocol::Native | Protocol::Amqp => (filter, None),
            Protocol::Grpc => (filter, Some(lease_ms.unwrap_or(0).max(10 * SECOND))),
            Protocol::Http => (None, lease_ms.or(Some(own_lease_ms))),
            _ => (None, Some(own_lease_ms)),
        };

        // An AMQP message does not show its offset, so the model could not tell two copies of a record apart.
        let records = match self.model.topics[&topic].queues.contains_key(&queue) {
            true => self.model.browse(&topic, &queue, Truth::is_possible),
            false => self.model.visible(&self.model.whole(&topic)),
        };
        let has_copies = BTreeSet::from_iter(records.iter().map(|it| it.record.number(ID))).len() < records.len();
        if has_copies && self.caller().via == Protocol::Amqp {
            return Ok(Vec::new());
        }

        // Of several records of a key that are leased at once, the model describes only the acceptance in order.
        let has_series =
            lease_ms.is_some() && self.model.mode_of(self.caller().via, &topic, &queue) == Some(Mode::Keyed);
        self.lease(Acquire { topic, queue, max: if has_series && !accepts { 1 } else { max }, filter, lease_ms }).await
    }

    /// Asks for records until the request has enough, or the model has no more for it.
    pub(super) async fn lease(&mut self, mut request: Acquire) -> Result<Vec<LeaseId>> {
        let (caller, wanted) = (self.caller(), request.max);
        let (mut leases, mut empty_responses) = (Vec::new(), 0);
        while leases.len() < wanted {
            request.max = wanted - leases.len();
            self.expect(
                &self.model.on_queue(caller, Operation::Read, &request.topic, &request.queue),
                self.model.due_jobs(&request).len().min(request.max),
            );
            let answer = call!(self, acquire(&request));
            self.model.acquire(caller, &request, &answer)?;
            let Ok(deliveries) = answer else { break };

            if self.model.may_grow(&request.topic, 0) {
                self.refresh_logs().await?;
                // The request may also have filtered the new records.
                self.model.acquire(caller, &request, &Ok(()))?;
            }
            self.model.deliver(caller, &request, &deliveries)?;
            leases.extend(deliveries.iter().map(|delivery| delivery.lease));

            let missed = self.model.due_jobs(&request);
            empty_responses += usize::from(deliveries.is_empty());
            ensure!(
                missed.is_empty() || empty_responses < EMPTY_RESPONSES_MAX,
                "the queue does not deliver {missed:?}"
            );
            if missed.is_empty() {
                break;
            }

            // A request that does not wait skips a partition whose leader is changing.
            let is_moving = |partition| self.model.moves().contains_key(&(request.topic.clone(), partition));
            if deliveries.is_empty() && missed.iter().all(|(partition, _)| is_moving(*partition)) {
                sleep(LEADER_CHANGE_TIME).await;
            }
        }
        if caller.via == Protocol::Kafka && request.queue == SHARE_GROUP {
            // The fetch may have changed the queue's options.
            sleep(Duration::from_millis(OPTIONS_DELAY_MS)).await;
        }
        Ok(leases)
    }

    pub(super) async fn work(&mut self, demand: Demand, verdict: Option<Verdict>) -> Result<()> {
        // A share consumer loses its locks with its leader, so it does not keep them.
        let verdict = verdict.or((self.caller().via == Protocol::Kafka).then_some(Verdict::Accept));
        let leases = self.acquire(demand, verdict == Some(Verdict::Accept)).await?;
        let Some(verdict) = verdict else { return Ok(()) };

        // A worker that is too slow holds a record until it expires.
        let expiry = self.model.first_expiry_of(&leases).filter(|_| self.caller().via != Protocol::Kafka);
        if let Some(expiry_ms) = expiry.and_then(|at_ms| at_ms.checked_sub(self.bed.now_ms())) {
            self.skip(expiry_ms).await?;
        }
        self.settle(&leases, verdict).await
    }

    /// Lets a worker fail two records of a queue repeatedly, to see the effect of the queue's options.
    pub(super) async fn try_options(&mut self, via: Protocol, queue: (String, String)) -> Result<()> {
        self.wait_until(self.bed.now_ms() + OPTIONS_DELAY_MS).await?;
        for verdict in [Verdict::Fail(None), Verdict::Fail(Some(0))] {
            self.act_as(User::Admin, via);
            let demand = Demand { queue: Pick(0), max: 2, filter: None, lease_ms: None };
            let leases = self.acquire_from(queue.clone(), demand, false).await?;
            if leases.is_empty() {
                break;
            }
            self.settle(&leases, verdict).await?;
            self.observe().await?;

            let witness = Witness::Worker(queue.0.clone(), queue.1.clone());
            let retries =
                self.model.deadlines().into_iter().flatten().filter(|it| it.witness == witness && !it.is_monotonic);
            if let Some(retry) = retries.min_by_key(|it| it.at.earliest).filter(|_| verdict == Verdict::Fail(None)) {
                self.pass(retry).await?;
            }
        }
        Ok(())
    }

    /// Like `try_options`, for the first queue of a gateway's group.
    pub(super) async fn try_group(&mut self, via: Protocol, group: &str) -> Result<()> {
        match self.queues().into_iter().find(|(_, queue)| queue == group) {
            Some(queue) if self.caller().user == User::Admin => self.try_options(via, queue).await,
            _ => self.wait_until(self.bed.now_ms() + OPTIONS_DELAY_MS).await,
        }
    }

    pub(super) async fn purge_at(&mut self, topic: &str, queue: &str, positions: &[(u32, u64)]) -> Result<()> {
        let answer = call!(self, purge(topic, queue, Some(positions)));
        self.model.purge(self.caller(), (topic, queue), positions, &answer)
    }

    /// Settles leases of one queue and one holder.
    pub(super) async fn settle(&mut self, leases: &[LeaseId], verdict: Verdict) -> Result<()> {
        let Some(holder) = leases.first().map(|lease| self.model.leases[lease].holder) else { return Ok(()) };
        self.act_as(holder.user, holder.via);
        let verdict = adapt(verdict, holder.via);
        let is_resent = self.bed.call.get().loses_response;
        let answers = call!(self, settle(leases, verdict));

        // A share consumer loses its locks when a move changes the leader, and is not told what has become of them.
        let is_moving = self.model.moves().keys().any(|(topic, _)| *topic == self.model.leases[&leases[0]].topic);
        let has_lost_leader =
            |answer: &Answer| answer.as_ref().is_err_and(|refusal| refusal.reason == Reason::NotLeader);
        ensure!(!is_moving || !answers.iter().any(has_lost_leader), Undecidable);

        // The first copy of a resent request has settled a record under its latest lease before the second one arrives.
        let position = |lease: &LeaseId| self.model.leases[lease].position;
        let is_replaced = |lease| leases.iter().any(|later| later > lease && position(later) == position(lease));
        let mut answers = Vec::from_iter(leases.iter().zip(&answers));
        answers.sort_by_key(|(lease, _)| is_resent && is_replaced(*lease));
        answers.into_iter().try_for_each(|(lease, answer)| self.model.settle(*lease, verdict, is_resent, answer))
    }

    /// Returns the leases that can be settled together with one, from that one on.
    fn companions(&self, id: LeaseId) -> Vec<LeaseId> {
        let owner = |lease: &Lease| (lease.holder, lease.topic.clone(), lease.queue.clone(), lease.transaction);
        let later = self.model.leases.range(id..);
        later.filter(|(_, lease)| owner(lease) == owner(&self.model.leases[&id])).map(|(id, _)| *id).collect()
    }

    pub(super) async fn settle_some(&mut self, first: Pick, count: usize, verdict: Verdict) -> Result<()> {
        let free = self.model.leases.iter().filter(|(_, lease)| lease.transaction.is_none());
        let Some((&first, _)) = first.of(free) else { return Ok(()) };
        self.settle(&Vec::from_iter(self.companions(first).into_iter().take(count)), verdict).await
    }

    /// Ends the selected leases, before a step that would leave open what becomes of them.
    pub(super) async fn release(&mut self, is_selected: impl Fn(&Lease) -> bool) -> Result<()> {
        let call = self.bed.call.get();
        while let Some((&id, lease)) = self.model.leases.iter().find(|(_, lease)| is_selected(lease)) {
            match (lease.transaction, lease.holder.via) {
                (Some(transaction), _) => self.end(transaction, crate::spec::transactions::Ending::Commit).await?,
                (None, Protocol::Grpc) => self.settle(&self.companions(id), Verdict::Accept).await?,
                (None, _) => self.settle(&self.companions(id), Verdict::GiveBack).await?,
            }
            self.observe().await?;
        }
        self.bed.call.set(call);
        Ok(())
    }

    /// Ends the leases that can expire, before their queue becomes keyed: only the first of a key counts a failure.
    pub(super) async fn release_timed(&mut self, queue: &str) -> Result<()> {
        self.release(|lease| lease.queue == queue && matches!(lease.holder.via, Protocol::Http | Protocol::Grpc)).await
    }

    pub(super) async fn browse(&mut self, queue: Pick, filter: Option<Filter>) -> Result<()> {
        let is_jms = self.caller().via == Protocol::Amqp;
        let Some((topic, queue)) = queue.of(self.queues().into_iter().filter(|it| !is_jms || it.1 == QUEUES[2])) else {
            return Ok(());
        };
        // A browser waits for open transactions.
        if self.model.topics[&topic].partitions.iter().any(|partition| partition.stable_end() < partition.end) {
            return Ok(());
        }

        let records = |model: &Model, is_met| {
            let mut records = model.browse(&topic, &queue, is_met);
            records.retain(|it| {
                !is_jms || (Filter::passes(filter, &it.record) && !it.record.is_for_namesake(&topic, false))
            });
            records
        };
        // The native client only reads the topic, and skips what the queue has settled.
        let objections = match is_jms {
            true => self.model.on_queue(self.caller(), Operation::Read, &topic, &queue),
            false => self
                .model
                .on_topic(self.caller(), Operation::Read, &topic)
                .and(self.model.on_queue(self.caller(), Operation::Describe, &topic, &queue).optional()),
        };
        let before = records(&self.model, Truth::is_possible);
        // The native client reads nothing from an empty queue.
        let objections = if before.is_empty() && !is_jms { objections.optional() } else { objections };
        let answer = call!(self, browse(&topic, &queue, filter));
        let Some(got) = objections.judge(&answer)? else { return Ok(()) };
        if is_jms {
            self.model.use_jms_queue(&topic);
        }
        self.judge_read(|model, caller| check_records(caller.via, got, &before, &records(model, Truth::is_certain)))
            .await
    }

    pub(super) async fn describe_queue(&mut self, queue: Pick) -> Result<()> {
        let Some((topic, queue)) = self.pick_queue(queue) else { return Ok(()) };
        let before = self.model.figures(&topic, &queue);
        let objections = self.model.on_depth(self.caller(), &topic, &queue);
        let answer = call!(self, figures(&topic, &queue));
        let Some(figures) = objections.judge(&answer)? else { return Ok(()) };

        self.judge_read(|model, _| {
            let after = model.figures(&topic, &queue);
            // A lease that has just ended may not count any more.
            let ending = model.leases.keys().filter(|id| !model.is_held(**id).is_certain()).count() as u64;
            let agrees = |(name, figure): (&&str, &u64)| {
                let lowest = after[name].saturating_sub(if *name == "leased" { ending } else { 0 });
                Window::at(before[name]).union(Window { earliest: lowest, latest: after[name] }).contains(*figure)
            };
            ensure!(figures.iter().all(agrees), "the queue has {after:?}");
            Ok(())
        })
        .await
    }

    pub(super) async fn explain(&mut self, queue: Pick, record: Pick) -> Result<()> {
        let Some((topic, _)) = self.pick_queue(queue) else { return Ok(()) };
        let Some(position) = record.of(self.model.visible(&self.model.whole(&topic))).and_then(|it| it.position) else {
            return Ok(());
        };
        self.act_as(User::Admin, Protocol::Native);
        let admin = self.native.admin().await;
        let explained = timed!(
            self,
            explain(topic, position),
            admin.explain_record(&topic.parse()?, position.0, position.1).await
        )?;

        self.judge_read(|model, _| {
            model.topics[&topic].queues.keys().try_for_each(|queue| {
                let history =
                    explained.histories.iter().find(|it| it.group.as_str() == queue).context("a queue is missing")?;
                model.explain(
                    &topic,
                    queue,
                    position,
                    (&format!("{:?}", history.progress), history.attempts.map(u64::from)),
                )
            })
        })
        .await
    }

    pub(super) async fn configure_share_group(&mut self, mut config: ShareConfig) -> Result<()> {
        // The manual does not say what a new start or isolation level does to a queue that exists.
        if self.queues().iter().any(|(_, queue)| queue == SHARE_GROUP) {
            config = ShareConfig { delivery_limit: config.delivery_limit, ..self.model.share_config };
        }
        let answer =
            timed!(self, configure_share_group(config), self.kafka.configure_share_group(SHARE_GROUP, config).await);
        self.model.configure_share_group(self.caller(), SHARE_GROUP, config, &answer)?;
        self.try_group(Protocol::Kafka, SHARE_GROUP).await
    }

    pub(super) async fn purge(&mut self, queue: Pick, picks: &[Pick]) -> Result<()> {
        let Some((topic, queue)) = self.pick_queue(queue) else { return Ok(()) };
        let all = self.model.positions(&topic, &queue);
        let picked = Vec::from_iter(BTreeSet::from_iter(picks.iter().filter_map(|pick| pick.of(all.clone()))));
        // A purge of everything would also take records that the model has not seen yet.
        self.use_native_if(self.model.may_grow(&topic, SECOND));
        if picked.is_empty() {
            return Ok(());
        }

        let positions = (self.caller().via == Protocol::Native).then_some(&picked[..]);
        let answer = call!(self, purge(&topic, &queue, positions));
        self.judge(&answer, |model, caller| model.purge(caller, (&topic, &queue), positions.unwrap_or(&all), &answer))
    }

    /// Gives each queue that operators have created a dead letter.
    async fn reject_in_each_queue(&mut self) -> Result<()> {
        let call = self.bed.call.get();
        self.act_as(User::Admin, Protocol::Native);
        for (topic, queue) in self.queues().into_iter().filter(|(_, queue)| QUEUES.contains(&queue.as_str())) {
            let leases = self.lease(Acquire { topic, queue, max: 1, filter: None, lease_ms: None }).await?;
            self.settle(&leases, Verdict::Reject).await?;
        }
        self.bed.call.set(call);
        self.observe().await
    }

    pub(super) async fn dispose(
        &mut self,
        queue: Pick,
        picks: &[Pick],
        (reason, key): (&Option<String>, &Option<String>),
        replay: Option<Audience>,
    ) -> Result<()> {
        if self.bed.endpoint().1 == 1 {
            self.reject_in_each_queue().await?;
        }
        let topics = self.model.topics.iter().filter(|(_, topic)| !topic.is_implicit);
        let groups = topics.flat_map(|(topic, _)| GROUPS.map(|group| (topic.clone(), group.to_owned())));
        let has_letters =
            |(topic, queue): &(String, String)| !self.model.dead_letters(topic, queue, Truth::is_certain).is_empty();
        let Some((topic, queue)) = queue.of(self.queues().into_iter().chain(groups).filter(has_letters)) else {
            return Ok(());
        };
        self.use_native_if(GROUPS.contains(&queue.as_str()));

        let before = self.model.dead_letters(&topic, &queue, Truth::is_possible);
        let answer = call!(self, dead_letters(&topic, &queue));
        let certain = |model: &Model| model.dead_letters(&topic, &queue, Truth::is_certain);
        if let Some(got) = self.model.on_dead_letters(self.caller(), &topic, &queue).judge(&answer)? {
            self.judge_read(|model, caller| check_records(caller.via, got, &before, &certain(model))).await?;
        }

        // The request must not meet letters that arrive or expire meanwhile.
        let letters = certain(&self.model);
        if letters != before || self.model.may_grow(&self.model.dead_letter_topic(&topic, &queue), SECOND) {
            return Ok(());
        }
        let numbers =
            Vec::from_iter(BTreeSet::from_iter(picks.iter().filter_map(|pick| Some(pick.of(&letters)?.position?.1))));
        let (key, replay) = match (self.caller().via, replay) {
            // The HTTP API replays a letter only to its own queue.
            (Protocol::Http, _) => (None, replay.and(Some(Audience::FailedQueue))),
            (_, Some(Audience::OtherTopic)) if !self.model.topics.contains_key(OTHER_TOPIC) => (key.clone(), None),
            _ => (key.clone(), replay),
        };

        let disposal = Disposal { topic, queue, numbers, reason: reason.clone(), key, replay };
        let answer = call!(self, dispose(&disposal));
        self.judge(&answer, |model, caller| model.dispose(caller, &disposal, &answer))
    }

    pub(super) async fn unsubscribe(&mut self, subscription: Pick) -> Result<()> {
        let (name, queue) = subscription.of(SUBSCRIPTIONS).unwrap();
        let answer = timed!(self, unsubscribe(name), self.amqp.unsubscribe(name).await);
        self.model.unsubscribe(self.caller(), queue, &answer)
    }
}
