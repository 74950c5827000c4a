//! Dead-letter topics, which keep the records that a queue has given up on. `forwarding` moves them there.
//!
//! A dead-letter topic has a queue of its own, [`DEAD_LETTER_QUEUE`], whose unsettled records are the letters that were
//! not replayed or purged yet.

use super::machine::Queues;
use crate::{
    controller::{
        Controller, ExecuteError,
        machine::{AlterTopic, Command, CreateTopic, Metadata, Topic},
    },
    partition::{Handle, Partitions, Role, machine::Trim},
    runtime::Env,
};
use highwater_protocol::{
    api::{Code, Refused},
    clock, limits,
    types::{
        DEAD_LETTER_QUEUE, GroupName, QueueProtocol, TopicId, TopicName,
        roles::TopicRole,
        settings::{ANY_JMS_ADDRESS, Setting},
    },
};
use highwater_util::Backoff;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The timeout for creating a dead-letter topic.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a node does not try again to create a dead-letter topic that the controller rejected.
const REJECTION_CACHE_TIME: Duration = Duration::from_secs(5);
/// The interval at which replayed and purged letters are deleted. Each stays for at least one interval, during which
/// `highwater why` can still explain its record.
const DELETE_INTERVAL: Duration = Duration::from_secs(12);

/// A node's attempts to create dead-letter topics. All partitions and queues that need a topic share one attempt.
#[derive(Default)]
pub(super) struct TopicCreations(Mutex<BTreeMap<TopicName, Creation>>);

struct Creation {
    next_attempt: Instant,
    /// The result of the last completed attempt; `Ok` during the first one.
    result: Result<(), Refused>,
}

impl TopicCreations {
    /// Awaits `create`, unless another attempt is running or was just rejected: then returns the last result at once.
    /// After `Ok` the topic exists or is being created. A cancelled attempt counts as running until its timeout.
    pub(super) async fn attempt(
        &self,
        name: &TopicName,
        create: impl Future<Output = Result<(), ExecuteError>>,
    ) -> Result<(), Refused> {
        {
            let now = clock::now();
            let mut creations = self.0.lock();
            if let Some(creation) = creations.get(name).filter(|creation| now < creation.next_attempt) {
                return creation.result.clone();
            }
            // A failure outlasts its delay, so that the reported reason does not change during the next attempt.
            creations.retain(|_, creation| now < creation.next_attempt + REJECTION_CACHE_TIME);
            let result = creations.remove(name).map_or(Ok(()), |creation| creation.result);
            creations.insert(name.clone(), Creation { next_attempt: now + CREATE_TIMEOUT, result });
        }

        let created = create.await;
        let is_rejected = matches!(created, Err(ExecuteError::Rejected(_)));
        match created.map_err(|error| error.to_api_error()) {
            Err(error) if error.code != Code::TopicExists => {
                let next_attempt = clock::now() + if is_rejected { REJECTION_CACHE_TIME } else { Duration::ZERO };
                self.0.lock().insert(name.clone(), Creation { next_attempt, result: Err(error.clone()) });
                Err(error)
            }
            _ => {
                self.0.lock().remove(name);
                Ok(())
            }
        }
    }
}

/// Whether a topic has the role of dead letters, or a queue sends its dead letters there. Only the latter takes a pass
/// over all topics.
pub(crate) fn holds_dead_letters(metadata: &Metadata, id: TopicId) -> bool {
    let Some((name, topic)) = metadata.name_of(id).zip(metadata.topic(id)) else { return false };
    let mut queues = metadata.topics.values().flat_map(|topic| topic.settings.queue_configs());
    TopicRole::of(name.as_str(), &topic.settings) == TopicRole::DeadLetters
        || queues.any(|(_, queue)| !queue.is_schedule() && queue.spec.dead_letter.as_ref() == Some(name))
}

/// Returns the settings of a new dead-letter topic. That of a JMS queue keeps its letters until they are removed.
pub(crate) fn topic_settings(protocol: QueueProtocol, feature_level: u32) -> Vec<(String, String)> {
    let hold = match protocol {
        QueueProtocol::Jms if feature_level >= limits::QUEUE_HOLD_SINCE => Setting::JmsDestination(ANY_JMS_ADDRESS),
        // Otherwise the topic's queue would keep every listed letter past its retention.
        _ => Setting::NoRetentionHold,
    };
    [
        Setting::RetentionMs(Some(limits::DEAD_LETTER_RETENTION_MS_DEFAULT)),
        // Otherwise the node's default would delete letters that are still listed.
        Setting::RetentionBytes(None),
        hold,
        Setting::DefaultQueue(&GroupName::from_static(DEAD_LETTER_QUEUE)),
    ]
    .map(Setting::entry)
    .into()
}

/// Creates a dead-letter topic. This node's metadata may show it only a moment later.
pub(super) async fn create_topic(
    controller: &Controller,
    name: &TopicName,
    (source_name, source): (&TopicName, &Topic),
    protocol: QueueProtocol,
    env: &Env,
) -> Result<(), ExecuteError> {
    // Until an upgrade is finalized, the topic gets the settings of the earlier release.
    let is_upgraded = controller.has_feature_level(limits::COPY_SOURCES_SINCE, CREATE_TIMEOUT).await;
    let mut settings = topic_settings(protocol, controller.feature_level());
    settings.extend(is_upgraded.then(|| Setting::CopyOf(source_name).entry()));
    let create = CreateTopic {
        name: name.clone(),
        id: TopicId::from_random(env.random_bytes()),
        partitions: 1,
        replication_factor: source.replication_factor,
        settings,
        avoid: BTreeSet::new(),
        creator: source.creator.clone(),
    };
    controller.execute(Command::CreateTopic(create), CREATE_TIMEOUT).await.map(drop)
}

/// Makes the dead-letter topics of earlier releases name their sources, if this node sees the cluster reach the feature
/// level for that. Every node does so, which tolerates a crash.
pub(super) async fn add_sources_after_upgrade(controller: &Controller) {
    const POLL_INTERVAL: Duration = Duration::from_secs(1);
    let is_upgraded = || controller.feature_level() >= limits::COPY_SOURCES_SINCE;
    let mut is_due = false;
    while !is_upgraded() {
        let metadata = controller.metadata();
        is_due |= controller.has_caught_up(&metadata) && !metadata.topics.is_empty();
        tokio::time::sleep_until(controller.background().tick_after(POLL_INTERVAL)).await;
    }

    let attempt = || async {
        let mut result = Ok(());
        for command in missing_sources(&controller.metadata()).collect::<Vec<_>>() {
            result = result.and(controller.execute(command, CREATE_TIMEOUT).await.map(drop));
        }
        result
    };
    if is_due {
        let work = controller.background().work("record the sources of dead-letter topics");
        let _ = work.retry(Backoff::constant(POLL_INTERVAL), |_| true, attempt).await;
    }
}

/// Returns the commands that make each dead-letter topic name the topics whose queues have it as their target.
fn missing_sources(metadata: &Metadata) -> impl Iterator<Item = Command> {
    let sources = metadata.topics.iter().flat_map(|(name, topic)| {
        let queues = topic.settings.queue_configs().filter(|(_, queue)| !queue.is_schedule());
        queues.filter_map(move |(group, queue)| Some((name, queue.spec.dead_letter_of(name, group).ok()?)))
    });
    let is_missing = |(source, target): &(&TopicName, TopicName)| {
        metadata.topics.get(target).is_some_and(|target| !target.settings.holds_copies_of(source.as_str()))
    };
    sources.filter(is_missing).map(|(source, target)| add_source(target, source))
}

/// Returns the command that names a source of a dead-letter topic's records.
pub(super) fn add_source(name: TopicName, source: &TopicName) -> Command {
    let settings = vec![Setting::CopyOf(source).change()];
    Command::AlterTopic(AlterTopic { name, settings, partitions: 0, avoid: BTreeSet::new() })
}

/// Deletes replayed and purged letters from the partitions that this node leads, for as long as the node runs: advances
/// each log start to the first record that one of the topic's queues has not settled.
pub(super) async fn delete_removed_letters(partitions: &Partitions, controller: &Controller) {
    let mut previous = BTreeMap::new();
    let round = async || {
        let metadata = controller.metadata();
        let mut current = BTreeMap::new();
        for (partition, handle) in partitions.all().iter() {
            let Some(offset) = first_needed_offset(handle, &metadata).await else { continue };
            // Any topic may have a queue that happens to have the name of the dead-letter queue.
            if !holds_dead_letters(&metadata, partition.topic) {
                continue;
            }

            let deletable = previous.get(partition).map_or(0, |earlier: &u64| offset.min(*earlier));
            if deletable > handle.watermarks().log_start {
                handle.propose(Trim { offset: deletable }.command());
            }
            current.insert(*partition, offset);
        }
        previous = current;
    };
    controller.background().periodic("delete removed dead letters", DELETE_INTERVAL, round).await;
}

/// Returns the first offset that a queue of the partition needs, if this node leads the partition, letters were purged
/// from it, and the log starts earlier. Returns `None` until its queues are upgraded: a rollback must find all letters.
async fn first_needed_offset(handle: &Handle, metadata: &Metadata) -> Option<u64> {
    let watermarks = handle.watermarks();
    if watermarks.role != Role::Leader || !watermarks.ready || handle.first_unsettled_offset()? <= watermarks.log_start
    {
        return None;
    }

    let settings = &metadata.topic(handle.partition().topic)?.settings;
    let letters = settings.queue_config(&GroupName::from_static(DEAD_LETTER_QUEUE))?.spec.id;
    let all: Vec<u64> = settings.queue_configs().map(|(_, queue)| queue.spec.id).collect();
    let inspect = move |queues: &Queues| {
        let cursors = queues.cursors();
        // A queue that has no cursor yet may start at the oldest record.
        let start_of = |queue: &u64| (*queue, cursors.get(queue).map_or(0, |cursor| cursor.start()));
        let has_purged = cursors.get(&letters).is_some_and(|cursor| cursor.counts().purged > 0);
        (has_purged && queues.is_upgraded()).then(|| Vec::from_iter(all.iter().map(start_of)))
    };
    let starts = handle.inspect_queues(inspect).await.ok()??;
    starts.into_iter().map(|(queue, start)| handle.restorable_start(metadata, queue, start)).min()
}
