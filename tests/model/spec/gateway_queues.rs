//! The queues that gateways create for their consumers, and their options.

use super::{
    Model,
    access::{Caller, Operation},
    dead_letters::LIST,
    leases::Acquire,
    logic::{Answer, Objections, Reason, Truth},
    producing::Message,
    queues::Exit,
    record::{Filter, Protocol, Record},
    settings::{Mode, QueueOptions, Start},
};
use anyhow::Result;
use serde::{Deserialize, Serialize};

const JMS_QUEUE: &str = "jms";
/// The only share group that has no native queue of its name.
pub const SHARE_GROUP: &str = "share";

/// The configs of a Kafka share group.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ShareConfig {
    pub delivery_limit: u64,
    pub starts_at_earliest: bool,
    pub reads_uncommitted: bool,
}

impl Default for ShareConfig {
    fn default() -> Self {
        Self { delivery_limit: 5, starts_at_earliest: false, reads_uncommitted: true }
    }
}

impl ShareConfig {
    fn applied_to(self, options: QueueOptions) -> QueueOptions {
        let start = if self.starts_at_earliest { Start::Earliest } else { Start::Latest };
        QueueOptions { attempts: self.delivery_limit, start, reads_uncommitted: self.reads_uncommitted, ..options }
    }
}

impl Model {
    /// The configs apply to each of the share group's queues from its next fetch on.
    pub fn configure_share_group(
        &mut self,
        caller: Caller,
        group: &str,
        config: ShareConfig,
        answer: &Answer,
    ) -> Result<()> {
        if self.on_group(caller, Operation::AlterConfigs, group).judge(answer)?.is_some() {
            self.share_config = config;
        }
        Ok(())
    }

    /// Judges the answer to a request for records, and adds the consumer's queue if the topic lacks it.
    pub fn acquire<T: std::fmt::Debug>(&mut self, caller: Caller, request: &Acquire, answer: &Answer<T>) -> Result<()> {
        let Acquire { topic, queue, filter, .. } = request;
        let Some(options) = self.options_of_gateway(caller.via, topic, queue) else {
            return self.on_queue(caller, Operation::Read, topic, queue).judge(answer).map(drop);
        };

        let previous = self.subscription(queue).filter(|(own, own_filter)| (own, own_filter) != (topic, filter));
        let mut objections =
            self.on_topic(caller, Operation::Read, topic).and(self.on_group(caller, Operation::Read, queue));
        if let Some((previous, _)) = &previous {
            objections = objections.and(self.on_subscription(caller, previous, queue));
        }
        if caller.via == Protocol::Grpc && self.topics.get(topic).is_some_and(|own| !own.queues.contains_key(queue)) {
            // A new queue makes its topic a source of the group's dead-letter topic.
            let dead_letters = format!("{queue}.rmq-dlq");
            objections = objections.and(self.on_group_topic(caller, queue, &dead_letters, topic, false).optional());
        }
        if objections.judge(answer)?.is_none() {
            return Ok(());
        }

        // A subscription with another topic or selector starts afresh.
        if let Some((previous, _)) = previous {
            self.topics.get_mut(&previous).unwrap().remove_queue(queue);
        }
        if caller.via == Protocol::Amqp && queue == JMS_QUEUE {
            self.use_jms_queue(topic);
        }
        let topic = self.topics.get_mut(topic).unwrap();
        if !topic.queues.contains_key(queue) {
            topic.set_queue(queue, QueueOptions { filter: filter.filter(|_| is_subscription(queue)), ..options });
        }

        if caller.via == Protocol::Kafka && queue == SHARE_GROUP {
            topic.set_queue(queue, self.share_config.applied_to(topic.queues[queue].clone()));
        }

        // The records that a gRPC consumer's filter does not match leave the queue. A JMS consumer accepts by itself
        // what was sent to its destination's namesake.
        let backlogs = topic.partitions.iter_mut().filter_map(|partition| partition.backlogs.get_mut(queue));
        for job in backlogs.flat_map(|backlog| backlog.jobs.values_mut()) {
            let Some(record) = &job.entry.record else { continue };
            job.exits.extend(match caller.via {
                Protocol::Grpc if !Filter::passes(*filter, record) => Some(Exit::Filtered),
                Protocol::Amqp if record.is_for_namesake(&request.topic, is_subscription(queue)) => {
                    Some(Exit::Accepted)
                }
                _ => None,
            });
        }

        Ok(())
    }

    /// A JMS client that sends to a queue adds the work queue `jms` to its topic.
    pub(super) fn add_jms_queues(&mut self, caller: Caller, messages: &[Message]) {
        for Message { topic, .. } in messages.iter().filter(|it| it.record.is_for_queue()) {
            if !self.on_topic(caller, Operation::Write, topic).refuses().is_possible() {
                self.use_jms_queue(topic);
            }
        }
    }

    /// Adds the work queue `jms` to a topic, or gives an existing one the rules of JMS.
    pub fn use_jms_queue(&mut self, topic: &str) {
        let defaults = self.options_of_gateway(Protocol::Amqp, topic, JMS_QUEUE).unwrap();
        let topic = self.topics.get_mut(topic).unwrap();
        let options = QueueOptions { is_of_jms: true, ..topic.queues.get(JMS_QUEUE).cloned().unwrap_or(defaults) };

        let backlogs = topic.partitions.iter_mut().filter_map(|partition| partition.backlogs.get_mut(JMS_QUEUE));
        for job in backlogs.flat_map(|backlog| backlog.jobs.values_mut()) {
            if job.entry.record.as_ref().is_some_and(|record| !obeys_expiry(JMS_QUEUE, &options, record)) {
                job.expiry_ms = None;
            }
        }
        topic.set_queue(JMS_QUEUE, options);
    }

    /// Returns the mode of the queue that a consumer uses or creates.
    pub fn mode_of(&self, via: Protocol, topic: &str, queue: &str) -> Option<Mode> {
        let options = self.topics[topic].queues.get(queue).cloned();
        Some(options.or_else(|| self.options_of_gateway(via, topic, queue))?.mode)
    }

    /// Returns the options of the queue that a protocol creates, if it creates any.
    fn options_of_gateway(&self, via: Protocol, topic: &str, queue: &str) -> Option<QueueOptions> {
        // All topics of scripts exist before their first JMS client, so no such queue holds their records back.
        let defaults = QueueOptions { holds: false, ..QueueOptions::default() };
        match via {
            Protocol::Kafka => Some(self.share_config.applied_to(QueueOptions { backoff_ms: 0, ..defaults })),
            Protocol::Amqp => {
                let start = if is_subscription(queue) { Start::Latest } else { Start::Earliest };
                Some(QueueOptions {
                    attempts: 10,
                    backoff_ms: 0,
                    has_priorities: true,
                    is_of_jms: true,
                    start,
                    ..defaults
                })
            }
            Protocol::Grpc => {
                let is_new = self.starts_at_zero(topic).into_iter().all(Truth::is_possible);
                let start = if is_new { Start::Earliest } else { Start::Latest };
                let options = QueueOptions { start, dead: Some(format!("{queue}.rmq-dlq")), ..defaults };
                Some(self.rocketmq_group(queue).applied_to(options))
            }
            Protocol::Native | Protocol::Http | Protocol::Remoting => None,
        }
    }

    /// Returns the topic and the selector of a durable subscription.
    pub fn subscription(&self, queue: &str) -> Option<(String, Option<Filter>)> {
        let mut topics = self.topics.iter().filter(|_| is_subscription(queue));
        topics.find_map(|(name, topic)| Some((name.clone(), topic.queues.get(queue)?.filter)))
    }

    /// The objections to the removal of a subscription. A consumer exists for as long as it has unsettled messages.
    fn on_subscription(&self, caller: Caller, topic: &str, queue: &str) -> Objections {
        let has_consumer = self.leases.values().any(|lease| lease.queue == queue);
        self.on_queue(caller, Operation::Read, topic, queue).add(Reason::Invalid, has_consumer)
    }

    pub fn unsubscribe(&mut self, caller: Caller, queue: &str, answer: &Answer) -> Result<()> {
        let topic = self.subscription(queue).unwrap_or_default().0;
        if self.on_subscription(caller, &topic, queue).judge(answer)?.is_some() {
            self.topics.get_mut(&topic).unwrap().remove_queue(queue);
        }
        Ok(())
    }
}

pub(super) fn is_subscription(queue: &str) -> bool {
    queue.starts_with("jms.")
}

/// Whether a record's expiry time means something to a queue: to native ones, and to those of JMS in its own messages.
pub(super) fn obeys_expiry(queue: &str, options: &QueueOptions, record: &Record) -> bool {
    let is_of_rocketmq = options.dead == Some(format!("{queue}.rmq-dlq"));
    match options.is_of_jms {
        true => record.headers.contains_key("amqp-envelope"),
        false => ![SHARE_GROUP, LIST].contains(&queue) && !is_of_rocketmq,
    }
}
