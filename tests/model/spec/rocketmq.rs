//! The configs of RocketMQ's consumer groups, and the retries of its Remoting consumers
//! (`reference/rocketmq-compatibility.md`).

use super::{
    Deadline, HOUR, Model, SECOND, Witness,
    access::{Caller, Operation},
    dead_letters::origin,
    logic::{Answer, Objections, Reason, Truth, Window},
    producing::{Arrival, Source},
    reading::Position,
    record::{PROPERTIES, RECONSUME_TIMES, Stored},
    settings::{Mode, QueueOptions},
    topics::Topic,
};
use anyhow::Result;
use serde::{Deserialize, Serialize};

/// The delays of the levels from 1 on.
pub const DELAY_LEVELS_S: [u64; 18] =
    [1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1_200, 1_800, 3_600, 7_200];

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct GroupConfig {
    pub retries_max: u64,
    pub is_fifo: bool,
}

impl GroupConfig {
    /// Returns the options that the group's gRPC consumers get.
    pub(super) fn applied_to(self, options: QueueOptions) -> QueueOptions {
        let mode = if self.is_fifo { Mode::Keyed } else { Mode::Any };
        QueueOptions { mode, attempts: (self.retries_max + 1).min(1_000), ..options }
    }
}

/// A message that a consumer has failed to process.
#[derive(Clone, Debug)]
pub struct SendBack {
    pub group: String,
    /// The topic from which the consumer has read it, which may be the group's retry topic.
    pub source: String,
    pub message: Stored,
    pub way: Way,
    /// The client's own limit, which replaces that of the group.
    pub retries_max: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Way {
    /// The request for it, with a delay level; 0 leaves the choice to the broker.
    Request(usize),
    /// That request, with the level −1.
    GiveUp,
    /// A send to `%RETRY%GROUP`.
    Resend,
}

impl SendBack {
    pub fn retries(&self) -> u64 {
        self.message.record.number(RECONSUME_TIMES).unwrap_or(0)
    }

    /// Returns the topic that the group has subscribed to.
    pub fn original_topic(&self) -> &str {
        let is_retry = self.source.ends_with(".rmq-retry");
        self.message.record.header("RETRY_TOPIC").filter(|_| is_retry).unwrap_or(&self.source)
    }
}

impl Model {
    pub(super) fn rocketmq_group(&self, group: &str) -> GroupConfig {
        self.rocketmq_groups.get(group).copied().unwrap_or(GroupConfig { retries_max: 16, is_fifo: false })
    }

    /// Whether a new group starts at the beginning of each partition: if that has all its messages, and the first is
    /// less than an hour old.
    pub(super) fn starts_at_zero(&self, topic: &str) -> Vec<Truth> {
        let first_recent = |now_ms: u64| self.offsets_at(topic, Position::Time(now_ms - HOUR));
        let offsets = first_recent(self.now.earliest).into_iter().zip(first_recent(self.now.latest));
        offsets.map(|(early, late)| Truth::from(late.latest == 0) | Truth::maybe_if(early.earliest == 0)).collect()
    }

    pub(super) fn new_group_deadlines(&self) -> Vec<Deadline> {
        let firsts = self
            .topics
            .iter()
            .flat_map(|(name, it)| it.partitions.iter().filter_map(move |it| Some((name, it.entries.get(&0)?))));
        let deadline = |(topic, first): (&String, &super::topics::Entry)| Deadline {
            witness: Witness::NewGroup(topic.clone()),
            ..Deadline::at(Window::at(first.timestamp + HOUR))
        };
        firsts.map(deadline).collect()
    }

    /// The objections to a change of a group that also changes the queues of its gRPC consumers.
    pub(super) fn on_group_with_queues(&self, caller: Caller, operation: Operation, group: &str) -> Objections {
        let mut topics = self.topics.iter().filter(|(_, topic)| topic.queues.contains_key(group));
        let has_hidden = topics.any(|(name, _)| !self.allows_topic(caller.user, Operation::Describe, name));
        self.on_group(caller, operation, group).add(Reason::Denied, has_hidden)
    }

    /// A new config also changes the queues that the group's gRPC consumers have created.
    pub fn configure_group(&mut self, caller: Caller, group: &str, config: GroupConfig, answer: &Answer) -> Result<()> {
        if self.on_group_with_queues(caller, Operation::AlterConfigs, group).judge(answer)?.is_none() {
            return Ok(());
        }

        self.allow_past_expiry(group);
        self.rocketmq_groups.insert(group.into(), config);
        for options in self.topics.values_mut().filter_map(|topic| topic.queues.get_mut(group)) {
            *options = config.applied_to(options.clone());
        }
        Ok(())
    }

    /// The message returns through the group's retry topic after a delay. Without a retry left, it is a dead letter.
    pub fn send_back(&mut self, caller: Caller, request: &SendBack, answer: &Answer) -> Result<()> {
        let SendBack { group, source, message, way, retries_max } = request;
        let (retry_topic, dead_letter_topic) = (format!("{group}.rmq-retry"), format!("{group}.rmq-dlq"));
        let retries = request.retries();
        let is_last = *way == Way::GiveUp || retries >= retries_max.unwrap_or(self.rocketmq_group(group).retries_max);
        let mut objections = self.on_group(caller, Operation::Read, group);
        for topic in [&retry_topic].into_iter().chain(is_last.then_some(&dead_letter_topic)) {
            objections = objections.and(self.on_group_topic(
                caller,
                group,
                topic,
                request.original_topic(),
                *way == Way::Resend,
            ));
        }
        if *way != Way::Resend {
            objections = objections.and(self.on_topic(caller, Operation::Read, source));
        }
        if objections.judge(answer)?.is_none() {
            return Ok(());
        }

        let mut copy = caller.via.shows(message).record;
        if *way != Way::Resend {
            let is_retry = *source == retry_topic;
            let (topic, _, position) =
                origin(&message.record).filter(|_| is_retry).unwrap_or((source, group, message.position.unwrap()));
            copy.headers = message.record.clone().without(|it| !PROPERTIES.contains(&it) && it != "priority").headers;
            copy = copy.with("dead-letter-topic", topic);
            if !is_retry || origin(&message.record).is_some() {
                copy = copy.with("dead-letter-partition", position.0).with("dead-letter-offset", position.1);
            } else {
                copy.headers.remove("dead-letter-topic");
            }
        }
        let copy = copy.with("dead-letter-group", group).with(RECONSUME_TIMES, retries + 1);

        self.implicit_topics.insert(retry_topic.clone(), Topic { is_implicit: true, ..Topic::default() });
        if is_last {
            self.arrivals.push(Arrival::copy(&dead_letter_topic, copy, self.now));
            self.implicit_topics.insert(dead_letter_topic, Topic::for_dead_letters(false));
            return Ok(());
        }

        let level = if let Way::Request(level @ 1..) = way { *level } else { 3 + usize::try_from(retries)? };
        let due = self.now.plus(DELAY_LEVELS_S[level.min(18) - 1] * SECOND);
        self.arrivals.push(Arrival { source: Source::Schedule, due, ..Arrival::copy(&retry_topic, copy, self.now) });
        Ok(())
    }
}
