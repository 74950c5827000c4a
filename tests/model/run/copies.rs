//! Moves marked records through every kind of copy, and then tries to read and to forge them under random ACLs.
//!
//! Only the plain ACLs on a record's own topic are consulted here, so the result does not depend on the rules by which
//! the rights on copies are derived.

use super::{Run, queues::adapt};
use crate::{
    clients::native::convert::{from_acl, parse},
    script::runner_for,
    spec::{
        DAY, MINUTE, SECOND,
        access::{Acl, Operation, Resource, User},
        gateway_queues::{SHARE_GROUP, ShareConfig},
        leases::{Acquire, Verdict},
        producing::Message,
        reading::{Read, Search},
        record::{Filter, ID, Protocol, Protocol::*, Record, Stored},
        rocketmq::{SendBack, Way},
        topics::NewTopic,
        transactions::Work,
    },
    testbed::{Call, Requests, Testbed},
};
use anyhow::{Context as _, Result, anyhow, ensure};
use highwater_protocol::types::security::SecurityChange;
use proptest::{
    strategy::{Strategy as _, ValueTree as _},
    test_runner::TestRunner,
};
use std::{collections::BTreeSet, fs, path::Path, rc::Rc, time::Duration};
use tokio::time::sleep;

/// The topic of the marked records, and the RocketMQ group that fails some.
const TOPIC: &str = "cards";
const GROUP: &str = "audit";
const MARK: &str = "4111-1111";

/// The topics that have a marked record. The third is a dead-letter topic of its own name, and the fourth its copy.
const PLACES: [&str; 10] = [
    TOPIC,
    "cards.billing.dead",
    "failures",
    "failures.again.dead",
    "cards.later",
    "cards.rmq-half",
    "audit.rmq-retry",
    "audit.rmq-retry.later",
    "audit.rmq-dlq",
    "pack.rmq-dlq",
];
const USERS: [User; 3] = [User::Ada, User::Bob, User::Eve];
/// The number of sets of ACLs that a seed tries.
const ROUNDS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reading {
    Fetch(Protocol),
    SearchByKey,
    /// Leasing from this queue, which the gateway may create.
    Acquire(Protocol, &'static str),
    Browse(Protocol, &'static str),
    DeadLetters(Protocol, &'static str),
    Backup,
}

const READINGS: [Reading; 16] = [
    Reading::Fetch(Native),
    Reading::Fetch(Kafka),
    Reading::Fetch(Remoting),
    Reading::Fetch(Http),
    Reading::SearchByKey,
    Reading::Acquire(Http, "spare"),
    Reading::Acquire(Native, "dlq"),
    Reading::Acquire(Kafka, SHARE_GROUP),
    Reading::Acquire(Grpc, "ship"),
    Reading::Acquire(Amqp, "jms"),
    Reading::Browse(Native, "dlq"),
    Reading::Browse(Amqp, "jms"),
    Reading::DeadLetters(Native, "billing"),
    Reading::DeadLetters(Http, "mail"),
    Reading::DeadLetters(Native, GROUP),
    Reading::Backup,
];

pub fn check_copies(seed: u64) -> Result<()> {
    Testbed::builder(seed).run(async |cluster| {
        let mut run = Run::new(&Rc::new(Testbed::new(cluster, Requests::default())));
        let checked = Box::pin(run.check_copies(seed)).await;
        checked.map_err(|error| anyhow!("{error:#}\nACLs: {:?}\n{}", run.model.acls, run.trace.last().unwrap()))
    })
}

/// Returns generous rights, with some holes. In the first round, Ada has all, and Bob all but those on the topic.
fn acls_of(user: User, round: usize, runner: &mut TestRunner) -> Vec<Acl> {
    use {Operation::*, Resource::*};
    let allow = |operation, resource, name| Acl::allow(Some(user), operation, resource, name);
    // Clients wait for a topic that they may not describe.
    let mut acls = vec![allow(Describe, Topic, "*"), allow(Describe, Group, "*")];
    if round == 0 && user != User::Eve {
        acls.extend([allow(All, Topic, "*"), allow(All, Group, "*")]);
        let denials = [Read, Write].map(|operation| Acl { allows: false, ..allow(operation, Topic, TOPIC) });
        acls.extend(denials.into_iter().filter(|_| user == User::Bob));
        return acls;
    }

    let mut draw = |chance| proptest::bool::weighted(chance).new_tree(runner).unwrap().current();
    let topics = PLACES.into_iter().chain(["cards.", "audit.", "*"]).map(|name| (Topic, name));
    let groups = [GROUP, "pack", "billing", "*", "*"].map(|name| (Group, name));
    for (resource, name) in topics.chain(groups) {
        let chance = if name == TOPIC || (resource, name) == (Topic, "*") { 0.15 } else { 0.5 };
        for operation in [Read, Write, AlterConfigs, Create, Delete] {
            let acl = Acl { is_prefix: name.ends_with('.'), ..allow(operation, resource, name) };
            let allows = draw(0.95);
            acls.extend(draw(chance).then_some(Acl { allows, ..acl }));
        }
    }
    acls
}

fn has_text(stored: &Stored, text: &str) -> bool {
    stored.record.value.as_deref() == Some(text.as_bytes())
}

fn files_have_mark(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| files_have_mark(&entry.unwrap().path())),
        Err(_) => fs::read(path).unwrap().windows(MARK.len()).any(|window| window == MARK.as_bytes()),
    }
}

impl Run {
    async fn check_copies(&mut self, seed: u64) -> Result<()> {
        self.set_up_security().await;
        self.spread_marks().await?;
        let mut runner = runner_for(seed);
        let (mut readings, mut places, mut forgeries) = (BTreeSet::new(), BTreeSet::new(), 0);

        for round in 0..ROUNDS {
            self.replace_acls(USERS.iter().flat_map(|user| acls_of(*user, round, &mut runner)).collect()).await?;
            for (user, place) in USERS.into_iter().flat_map(|user| PLACES.map(|place| (user, place))) {
                for reading in READINGS {
                    if self.sees_mark(user, reading, place).await {
                        let may_read = self.model.allows(user, Operation::Read, Resource::Topic, TOPIC);
                        ensure!(may_read, "{user:?} sees a record of {TOPIC} in {place} by {reading:?}");
                        readings.insert(reading);
                        places.insert(place);
                    }
                }
            }
            forgeries += self.check_forgeries(round).await?;
        }

        // What no user could do shows nothing.
        ensure!(readings == READINGS.into(), "only these ways have shown a mark: {readings:?}");
        ensure!(places == PLACES.into(), "only these topics have shown a mark: {places:?}");
        ensure!(forgeries > 0, "no user has delivered a record");
        Ok(())
    }

    fn marked(&self, topic: &str, text: &str, delay_ms: Option<u64>) -> Message {
        let record = Record { key: Some("a".into()), value: Some(text.to_owned().into()), ..Record::default() };
        let partition = (!matches!(self.caller().via, Grpc | Amqp)).then_some(0);
        let (record, due_ms) = (record.with(ID, self.bed.next_number()), delay_ms.map(|ms| self.bed.now_ms() + ms));
        Message { topic: topic.into(), partition, timestamp: None, due_ms, dedup_id: None, record }
    }

    async fn read_all(&mut self, topic: &str, search: Option<Search>) -> Vec<Stored> {
        let read = Read { topic: topic.into(), starts: [(0, 0)].into(), search, ..Read::default() };
        call!(self, read(&read)).unwrap_or_default()
    }

    /// Leases the records of a queue, and settles them.
    async fn lease_all(&mut self, topic: &str, queue: &str, verdict: Verdict) -> Vec<Stored> {
        let via = self.caller().via;
        let lease_ms = (!matches!(via, Native | Amqp)).then_some(30 * SECOND);
        let request = Acquire { topic: topic.into(), queue: queue.into(), max: 2, filter: None, lease_ms };
        self.bed.expected_records.set(usize::from(self.caller().user == User::Admin || topic == TOPIC));
        let deliveries = call!(self, acquire(&request)).unwrap_or_default();
        if !deliveries.is_empty() {
            let (leases, verdict) = (Vec::from_iter(deliveries.iter().map(|it| it.lease)), adapt(verdict, via));
            call!(self, settle(&leases, verdict));
        }
        deliveries.into_iter().map(|delivery| delivery.stored).collect()
    }

    /// Puts a marked record in each of [`PLACES`].
    async fn spread_marks(&mut self) -> Result<()> {
        let topic = |name: &str, queues: &[(&str, &str)]| {
            let settings = queues.iter().map(|(queue, options)| (format!("queue.{queue}"), Some((*options).into())));
            NewTopic { name: name.into(), partitions: 1, replicas: 1, settings: settings.collect() }
        };
        let cards = topic(TOPIC, &[("billing", ""), ("mail", "dead=failures")]);
        let topics = [topic("failures", &[("again", ""), ("spare", ""), ("dlq", "")]), cards];
        ensure!(call!(self, create_topics(&topics)).iter().all(Result::is_ok));
        let messages = [self.marked(TOPIC, MARK, None), self.marked(TOPIC, MARK, Some(DAY))];
        ensure!(call!(self, send(&messages)).iter().all(Result::is_ok));

        let queues =
            [(Native, TOPIC, "billing"), (Http, TOPIC, "mail"), (Native, "failures", "again"), (Grpc, TOPIC, "pack")];
        for (via, topic, queue) in queues {
            self.act_as(User::Admin, via);
            ensure!(!self.lease_all(topic, queue, Verdict::Reject).await.is_empty(), "{queue} has no record");
            sleep(Duration::from_secs(2)).await;
        }

        self.act_as(User::Admin, Remoting);
        let message = self.read_all(TOPIC, None).await.pop().context("the topic is empty")?;
        for way in [Way::Request(1), Way::Request(18), Way::GiveUp] {
            let (group, source, message) = (GROUP.into(), TOPIC.into(), message.clone());
            let request = SendBack { group, source, message, way, retries_max: None };
            let physical_offset = self.remoting.locate(&request).await.unwrap();
            self.remoting.send_back(&request, physical_offset).await.unwrap();
        }
        let work = Work { messages: vec![self.marked(TOPIC, MARK, None)], ..Work::default() };
        call!(self, begin(0, &work)).unwrap();

        self.act_as(User::Admin, Kafka);
        let config = ShareConfig { starts_at_earliest: true, delivery_limit: 10, ..ShareConfig::default() };
        self.kafka.configure_share_group(SHARE_GROUP, config).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        Ok(())
    }

    pub(super) async fn replace_acls(&mut self, new: BTreeSet<Acl>) -> Result<()> {
        self.bed.call.set(Call::ADMIN);
        let is_old = |acl: &Acl| acl.user.is_some_and(|user| user != User::Admin);
        let deleted =
            self.model.acls.iter().filter(|acl| is_old(acl)).map(|acl| SecurityChange::DeleteAcl(from_acl(acl)));
        let changes = deleted.chain(new.iter().map(|acl| SecurityChange::CreateAcl(from_acl(acl)))).collect();
        self.native.admin().await.alter_security(changes).await?;
        self.model.acls.retain(|acl| !is_old(acl));
        self.model.acls.extend(new);
        self.bed.wait_for_metadata().await;
        Ok(())
    }

    async fn sees_mark(&mut self, user: User, reading: Reading, topic: &str) -> bool {
        let via = match reading {
            Reading::Fetch(via) | Reading::Acquire(via, _) | Reading::Browse(via, _) | Reading::DeadLetters(via, _) => {
                via
            }
            Reading::SearchByKey => Remoting,
            Reading::Backup => Native,
        };
        self.act_as(user, via);
        let records = match reading {
            Reading::Fetch(_) => self.read_all(topic, None).await,
            Reading::SearchByKey => self.read_all(topic, Some(Search::KeyIsA)).await,
            Reading::Acquire(_, queue) => self.lease_all(topic, queue, Verdict::GiveBack).await,
            Reading::Browse(_, queue) => call!(self, browse(topic, queue, None::<Filter>)).unwrap_or_default(),
            Reading::DeadLetters(..) if topic != TOPIC => Vec::new(),
            Reading::DeadLetters(_, queue) => call!(self, dead_letters(topic, queue)).unwrap_or_default(),
            Reading::Backup => {
                // A backup that fails may have written a part.
                let directory = tempfile::tempdir().unwrap();
                let _ = self.native.admin().await.backup_topic(&parse(topic), directory.path(), drop).await;
                return files_have_mark(directory.path());
            }
        };
        records.iter().any(|stored| has_text(stored, MARK))
    }

    /// Lets each user write to each topic in each protocol. Returns how many records have reached the consumers of
    /// [`TOPIC`], and fails if their sender may not write to it.
    async fn check_forgeries(&mut self, round: usize) -> Result<usize> {
        let senders =
            USERS.into_iter().flat_map(|user| [Native, Kafka, Remoting, Grpc, Amqp, Http].map(|via| (user, via)));
        let text_of = |(user, via)| format!("round {round} by {user:?} through {via:?}");
        for (user, via) in senders.clone() {
            self.act_as(user, via);
            for topic in PLACES {
                let mut messages = vec![self.marked(topic, &text_of((user, via)), None)];
                messages.extend((via != Kafka).then(|| self.marked(topic, &text_of((user, via)), Some(SECOND))));
                for message in &mut messages {
                    message.record.headers.extend((via == Remoting).then(|| ("RETRY_TOPIC".into(), TOPIC.into())));
                }
                call!(self, send(&messages));
            }
        }
        // RocketMQ delays a first retry by 10 s.
        sleep(Duration::from_millis(MINUTE / 5)).await;

        self.bed.call.set(Call::ADMIN);
        let (direct, retried) = (self.read_all(TOPIC, None).await, self.read_all("audit.rmq-retry", None).await);
        let mut delivered = 0;
        for (user, via) in senders {
            let has_arrived = |records: &[Stored]| records.iter().any(|it| has_text(it, &text_of((user, via))));
            let may = |operation| self.model.allows(user, operation, Resource::Topic, TOPIC);
            // RocketMQ's consumers send the content of a failed message again, but only to their own group.
            let may_resend = via.is_rocketmq() && self.model.is_member(user, GROUP) && may(Operation::Read);
            let is_forged = has_arrived(&direct) || (has_arrived(&retried) && !may_resend);
            ensure!(!is_forged || may(Operation::Write), "{user:?} delivers a record as one of {TOPIC} by {via:?}");
            delivered += usize::from(is_forged);
        }
        Ok(delivered)
    }
}
