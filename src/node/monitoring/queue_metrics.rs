//! Samples the work queues of the partitions that this node leads, for metrics and for the console.
//!
//! The depth of a dead-letter topic's own queue is reported as the dead records of the queue that fills it.

use super::activity::Round;
use crate::startup::Startup;
use futures_util::future::join_all;
use highwater_broker::{
    controller::machine::Metadata,
    metrics::{QueueLabels, QueueSample},
    partition::{Handle, Partitions, Role},
    queue::DescribeRequest,
};
use highwater_protocol::{
    api::{QueueDetails, QueuePartition},
    clock,
    types::{DEAD_LETTER_QUEUE, GroupName, QueueMode, TopicName, TopicPartition, roles::TopicRole},
};
use highwater_raft::env::Env;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::timeout;

/// Shortest and longest pause between two rounds of samples.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Ratio of a pause to the round before it, which bounds the cost of very many queues.
const PAUSE_PER_ROUND: u32 = 10;
/// Lateness of a round from which the process counts as having stalled.
const STALL_MIN: Duration = Duration::from_millis(500);
/// Number of queues that a partition describes in one turn of its actor.
const QUEUES_PER_TURN: usize = 32;
/// Timeout for a partition's response; after it, the round skips the partition's remaining queues.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Samples the queues for as long as the node runs.
pub(crate) async fn run(Startup { partitions, controller, manager, env, .. }: Startup) {
    let metrics = manager.metrics();
    let mut sampler = Sampler { partitions, env, sources: DeadLetterSources::default(), timestamps: BTreeMap::new() };
    let mut previous = None;
    loop {
        let started = clock::now();
        let mut round = Round::default();
        let metadata = controller.metadata();
        // After a restart, the metadata may lack the topics and queues at first.
        let is_current = controller.has_caught_up(&metadata);
        metrics.queue.publish(sampler.sample(&metadata, &mut round).await);
        drop(metadata);

        let ended = clock::now();
        let pause = (ended.saturating_duration_since(started) * PAUSE_PER_ROUND).clamp(PAUSE_MIN, PAUSE_MAX);
        if let Some(previous) = &previous {
            round.publish(previous, ended, pause, &metrics.activity);
        }
        tokio::time::sleep(pause).await;

        // After a stall, this node may not know yet that others lead its partitions and report their backlogs.
        if clock::now() > ended + pause + STALL_MIN {
            round.forget_counts();
        }
        previous = is_current.then_some((ended, round));
    }
}

struct Sampler {
    partitions: Partitions,
    env: Env,
    sources: DeadLetterSources,
    /// Timestamps of the queues' oldest records, each with whether this round has needed it. A record that stays the
    /// oldest is read once, for all queues.
    timestamps: BTreeMap<(TopicPartition, u64), (i64, bool)>,
}

impl Sampler {
    async fn sample(&mut self, metadata: &Metadata, round: &mut Round) -> Vec<(QueueLabels, QueueSample)> {
        let mut samples = BTreeMap::<QueueLabels, QueueSample>::new();
        let hosted = self.partitions.all();
        for handle in hosted.values() {
            let (partition, watermarks) = (handle.partition(), handle.watermarks());
            let is_leader = watermarks.role == Role::Leader;
            round.add_partition(partition, is_leader && watermarks.ready);
            if let Some(topic) = metadata.topic(partition.topic).filter(|_| is_leader || watermarks.leader.is_none()) {
                round.expect_queues(partition, topic.settings.queue_configs().map(|(_, it)| it.spec.id));
            }
            if !is_leader {
                continue;
            }
            for (labels, sample) in self.sample_partition(handle, metadata, round).await {
                samples.entry(labels).or_default().merge(sample);
            }
        }

        self.timestamps.retain(|_, (_, is_needed)| std::mem::take(is_needed));
        samples.into_iter().collect()
    }

    async fn sample_partition(
        &mut self,
        handle: &Handle,
        metadata: &Metadata,
        round: &mut Round,
    ) -> Vec<(QueueLabels, QueueSample)> {
        let topic_id = handle.partition().topic;
        let Some((name, topic)) = metadata.name_of(topic_id).zip(metadata.topic(topic_id)) else { return Vec::new() };
        let queues: Vec<_> =
            topic.settings.queue_configs().map(|(group, it)| (group, it.spec.id, it.spec.mode)).collect();

        let mut samples = Vec::new();
        for queues in queues.chunks(QUEUES_PER_TURN) {
            let requests = queues.iter().map(|(_, id, _)| handle.describe_queue(*id, DescribeRequest::default()));
            let Ok(responses) = timeout(RESPONSE_TIMEOUT, join_all(requests)).await else { break };

            for (&(group, id, mode), response) in queues.iter().zip(responses) {
                // The leader has changed, or has not attached the queue yet.
                let Ok((state, details)) = response else { continue };
                round.add_queue(handle.partition(), id, &state);
                if let Some(labels) = self.sources.labels_of_dead_letters(name, group, metadata) {
                    samples.push((labels, QueueSample { dead: state.unsettled, ..QueueSample::default() }));
                    continue;
                }

                let mut sample = to_sample(&state, &details);
                if mode == QueueMode::Schedule {
                    // A schedule forwards its records when they are due, not when they have failed.
                    sample = QueueSample { ready: state.dying, pending_dead_letters: 0, dead_lettered: 0, ..sample };
                } else if state.unsettled > 0 {
                    sample.oldest_age_ms = self.age_ms(handle, state.start, mode).await.unwrap_or(0);
                }
                samples.push((labels(name, group), sample));
            }
        }
        samples
    }

    async fn age_ms(&mut self, handle: &Handle, offset: u64, mode: QueueMode) -> Option<u64> {
        let record = (handle.partition(), offset);
        let known = self.timestamps.get(&record).map(|(timestamp, _)| *timestamp);
        let timestamp = match known.or_else(|| handle.estimate_archived_time(offset)) {
            Some(timestamp) => timestamp,
            None => {
                let read = self.partitions.record_tables().timestamp_of(handle, offset, mode, &self.env);
                timeout(RESPONSE_TIMEOUT, read).await.ok()??
            }
        };
        self.timestamps.insert(record, (timestamp, true));
        Some(self.env.now_ms().saturating_sub(u64::try_from(timestamp).ok()?))
    }
}

fn to_sample(state: &QueuePartition, details: &QueueDetails) -> QueueSample {
    QueueSample {
        ready: details.ready,
        leased: state.leased,
        delayed: details.delayed,
        pending_dead_letters: state.dying,
        dead_lettered: state.dead,
        removed_by_retention: details.removed_by_retention,
        lateness_ms: details.lateness_ms,
        paused_partitions: u64::from(!details.pauses.is_empty()),
        ..QueueSample::default()
    }
}

fn labels(topic: &TopicName, queue: &GroupName) -> QueueLabels {
    QueueLabels { topic: topic.to_string(), queue: queue.to_string() }
}

/// The queues that fill each dead-letter topic, as of one metadata version.
#[derive(Default)]
struct DeadLetterSources {
    version: Option<u64>,
    /// `None` for a topic that several queues share.
    by_topic: BTreeMap<TopicName, Option<QueueLabels>>,
}

impl DeadLetterSources {
    /// Returns the labels for the records of a queue, if it is the one that lists a dead-letter topic's letters.
    fn labels_of_dead_letters(
        &mut self,
        topic: &TopicName,
        queue: &GroupName,
        metadata: &Metadata,
    ) -> Option<QueueLabels> {
        if queue.as_str() != DEAD_LETTER_QUEUE {
            return None;
        }

        self.update(metadata);
        let source = self.by_topic.get(topic);
        // The letters outlive the queue that they came from.
        let role = TopicRole::of(topic.as_str(), &metadata.topics.get(topic)?.settings);
        let holds_dead_letters = source.is_some() || role == TopicRole::DeadLetters;
        holds_dead_letters.then(|| source.cloned().flatten().unwrap_or_else(|| labels(topic, queue)))
    }

    fn update(&mut self, metadata: &Metadata) {
        if self.version.replace(metadata.version) == Some(metadata.version) {
            return;
        }

        self.by_topic.clear();
        for (name, topic) in &metadata.topics {
            for (group, config) in topic.settings.queue_configs().filter(|(_, it)| it.spec.mode != QueueMode::Schedule)
            {
                let Ok(dead_letter_topic) = config.spec.dead_letter_of(name, group) else { continue };
                let source = self.by_topic.entry(dead_letter_topic).and_modify(|source| *source = None);
                source.or_insert_with(|| Some(labels(name, group)));
            }
        }
    }
}
