//! Work queues and their schedules.

use super::{DETAIL_TIMEOUT, Error, Operations, Result, await_detail, check_confirmed, fetch_details};
use crate::console::model::*;
use highwater_client::{self as client, Admin, NewQueue, QueueState};
use highwater_protocol::{
    api::{QueueDetails, TopicMetadata},
    types::{DEAD_LETTER_QUEUE, GroupName, QueueSpec, TopicName, roles::TopicRole, settings::TopicSettings as _},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::timeout;

/// The scheduled records that a queue's view shows, and the bytes of each.
const SCHEDULE_RECORDS_MAX: usize = 20;
const SCHEDULE_RECORD_BYTES: usize = 1 << 10;

type Partitions = Vec<(QueueState, QueueDetails)>;

/// Returns the queues in a topic's settings, except those that track dead letters and scheduled records.
pub(super) fn queues_of(topic: &TopicName, settings: &[(String, String)]) -> Vec<(GroupName, QueueSpec)> {
    let lists_letters = |name: &GroupName| {
        name.as_str() == DEAD_LETTER_QUEUE && TopicRole::of(topic.as_str(), settings) == TopicRole::DeadLetters
    };
    let queues = settings.queues().filter(|(name, queue)| !lists_letters(name) && !queue.is_schedule());
    queues.map(|(name, queue)| (name, queue.spec)).collect()
}

/// Finds a topic among those of [`Operations::all_topics`].
pub(super) fn find_topic<'a>(topics: &'a [TopicMetadata], name: &TopicName) -> Option<&'a TopicMetadata> {
    topics.binary_search_by(|topic| topic.name.cmp(name)).ok().map(|index| &topics[index])
}

impl Operations {
    pub(crate) async fn queues(&self, query: ListQuery) -> Result<QueueList> {
        let topics = self.all_topics().await?;
        let mut all = Vec::new();
        for topic in topics.iter() {
            all.extend(queues_of(&topic.name, &topic.settings).into_iter().map(|(queue, spec)| (topic, queue, spec)));
        }
        let (page, paging) = query.select(all, |(topic, queue, _)| format!("{} {queue}", topic.name))?;

        let mut requests = Vec::new();
        for (topic, queue, spec) in &page {
            let dead = spec.dead_letter_of(&topic.name, queue).ok().and_then(|name| find_topic(&topics, &name));
            requests.push(self.summarize_queue(topic, queue, spec, dead));
        }
        let items = fetch_details(requests).await.into_iter().map(|(summary, _)| summary).collect();
        Ok(QueueList { items, paging })
    }

    pub(crate) async fn queue(&self, query: QueueQuery) -> Result<QueueView> {
        let (topic, queue, spec) = self.find_queue(&query.topic, &query.queue).await?;
        // A lookup of a topic that does not exist would wait for it to appear.
        let topics = self.all_topics().await?;
        let find = |name: Option<TopicName>| find_topic(&topics, &name?);
        let dead_letter_topic = spec.dead_letter_of(&topic.name, &queue).ok();
        let (dead, schedule) = (find(dead_letter_topic.clone()), find(topic.name.scheduled_records_topic().ok()));

        let ((summary, partitions), (scheduled, schedule)) =
            tokio::join!(self.summarize_queue(&topic, &queue, &spec, dead), self.read_schedule(schedule));
        let partitions = match partitions {
            Err(error) if error.status.is_client_error() => return Err(error),
            partitions => partitions.unwrap_or_default(),
        };

        let mut workers: BTreeMap<&str, WorkerView> = BTreeMap::new();
        for worker in partitions.iter().flat_map(|(_, details)| &details.workers) {
            let view = workers.entry(&worker.name).or_default();
            view.name.clone_from(&worker.name);
            view.records += worker.records;
            view.held_ms = view.held_ms.max(worker.held_ms);
        }
        let views =
            partitions.chunks(1).map(|it| QueuePartition { partition: it[0].0.partition, depth: self.depth(it) });

        Ok(QueueView {
            summary,
            attempts: spec.attempts_max,
            lease_ms: spec.lease_ms,
            backoff_ms: spec.backoff_ms,
            ttl_ms: spec.ttl_ms,
            dead_letter_topic: dead_letter_topic.map(|name| name.to_string()),
            partitions: views.collect(),
            workers: workers.into_values().collect(),
            scheduled,
            schedule,
        })
    }

    pub(crate) async fn create_queue(&self, input: CreateQueue) -> Result<QueueCreation> {
        let name: GroupName = input.queue.parse()?;
        let topic = self.admin.describe_topic(&input.topic.parse()?).await?;
        let created = !queues_of(&topic.name, &topic.settings).iter().any(|(existing, _)| *existing == name);

        let mut queue = NewQueue::new(name, [topic.name]);
        if let Some(attempts) = input.attempts {
            queue = queue.attempts(attempts);
        }
        if let Some(lease_ms) = input.lease_ms {
            queue = queue.lease(Duration::from_millis(lease_ms));
        }
        if let Some(backoff_ms) = input.backoff_ms {
            queue = queue.backoff(Duration::from_millis(backoff_ms));
        }
        self.admin.ensure_queue(queue).await?;
        Ok(QueueCreation { created })
    }

    pub(crate) async fn purge_queue(&self, input: PurgeQueue) -> Result<Affected> {
        check_confirmed(Some(&input.confirm), &input.queue)?;
        let (topic, queue, _) = self.find_queue(&input.topic, &input.queue).await?;

        let mut records = 0;
        for (partition, _) in self.inspect(&topic, &queue).await? {
            let range = (partition.state.start, partition.state.end);
            if range.0 < range.1 {
                records += self.admin.purge_queue(&queue, &topic.name, partition.partition, vec![range]).await?;
            }
        }
        Ok(Affected { records, skipped: Vec::new() })
    }

    /// Fails unless a queue exists. Leaders report an unknown queue as a transient error, which requests would retry.
    pub(super) async fn check_queue_exists(&self, topic: &TopicName, queue: &GroupName) -> Result<()> {
        self.find_queue(topic.as_str(), queue.as_str()).await.map(drop)
    }

    /// Returns the topics that have a queue of this name, and the number of records that have not left those queues.
    pub(super) async fn queue_backlog(&self, queue: &GroupName) -> Result<(Vec<String>, Option<u64>)> {
        let topics = self.all_topics().await?;
        let mut names = Vec::new();
        let mut requests = Vec::new();
        for topic in topics.iter() {
            if topic.settings.has_queue(queue) {
                names.push(topic.name.to_string());
                requests.push(self.count_unsettled(Some(topic), queue.clone()));
            }
        }
        let counts = timeout(DETAIL_TIMEOUT, fetch_details(requests)).await;
        Ok((names, counts.ok().and_then(|counts| counts.into_iter().sum())))
    }

    pub(super) async fn find_queue(&self, topic: &str, queue: &str) -> Result<(TopicMetadata, GroupName, QueueSpec)> {
        let queue: GroupName = queue.parse()?;
        let topic = self.admin.describe_topic(&topic.parse()?).await?;
        match queues_of(&topic.name, &topic.settings).into_iter().find(|(name, _)| *name == queue) {
            Some((_, spec)) => Ok((topic, queue, spec)),
            None => {
                Err(Error::not_found(format!("topic {} has no queue {queue}", topic.name), "create the queue first"))
            }
        }
    }

    pub(super) async fn inspect(&self, topic: &TopicMetadata, queue: &GroupName) -> Result<Partitions> {
        // The client knows the leaders only of topics that it has looked up.
        if self.client.topic(&topic.name).await?.id != topic.id {
            client::Routes(self.client.clone()).current_topic(&topic.name).await?;
        }
        let request = self.admin.inspect_queue_in(queue, std::slice::from_ref(topic), client::QueueQuery::default());
        await_detail(request, || format!("a partition of {} has no leader that responds", topic.name)).await
    }

    /// Counts the records that have not left a queue of a topic, which may not exist yet.
    async fn count_unsettled(&self, topic: Option<&TopicMetadata>, queue: GroupName) -> Option<u64> {
        let Some(topic) = topic else { return Some(0) };
        Some(self.depth(&self.inspect(topic, &queue).await.ok()?).unsettled)
    }

    async fn summarize_queue(
        &self,
        topic: &TopicMetadata,
        queue: &GroupName,
        spec: &QueueSpec,
        dead: Option<&TopicMetadata>,
    ) -> (QueueSummary, Result<Partitions>) {
        let dead_letters = self.count_unsettled(dead, GroupName::from_static(DEAD_LETTER_QUEUE));
        let (partitions, dead_letters) = tokio::join!(self.inspect(topic, queue), dead_letters);

        let known = partitions.as_deref().unwrap_or_default();
        let mut problems: Vec<_> = partitions.as_ref().err().map(|error| error.message.clone()).into_iter().collect();
        for (partition, details) in known {
            let refusal = partition.state.refused.as_ref().map(|refused| &refused.message);
            let texts = details.pauses.iter().chain([&partition.state.stuck]).chain(refusal);
            problems.extend(texts.filter(|text| !text.is_empty()).cloned());
        }
        problems.sort();
        problems.dedup();

        let depth = partitions.is_ok().then(|| self.depth(known));
        // A dead-letter topic that is not listed may also be hidden from the caller.
        let is_known = dead.is_some() || depth.as_ref().is_some_and(|depth| depth.dead_lettered == 0);
        // The leaders have checked that the caller may describe the queue.
        let traffic = self.recorder.activity.latest_of_queue((topic.id, spec.id)).filter(|_| partitions.is_ok());
        let summary = QueueSummary {
            topic: topic.name.to_string(),
            queue: queue.to_string(),
            mode: spec.mode.name().into(),
            depth,
            dead_letters: dead_letters.filter(|_| is_known),
            problems,
            traffic,
        };
        (summary, partitions)
    }

    fn depth(&self, partitions: &[(QueueState, QueueDetails)]) -> QueueDepth {
        let mut depth = QueueDepth::default();
        for (QueueState { state, .. }, details) in partitions {
            depth.ready += details.ready;
            depth.leased += state.leased;
            depth.delayed += details.delayed;
            depth.unsettled += state.unsettled;
            depth.accepted += state.accepted;
            depth.dead_lettered += state.dead;
            let age_ms =
                details.oldest_timestamp.map(|time| self.env.now_ms().saturating_sub(time.max(0).unsigned_abs()));
            depth.oldest_age_ms = depth.oldest_age_ms.max(age_ms);
        }
        depth
    }

    /// Returns the number of a schedule's records, and the first ones that the caller may read.
    async fn read_schedule(&self, schedule: Option<&TopicMetadata>) -> (Option<u64>, Vec<RecordView>) {
        let count = self.count_unsettled(schedule, Admin::schedule_group()).await;
        let Some(schedule) = schedule.filter(|_| count > Some(0)) else { return (count, Vec::new()) };

        let mut views = Vec::new();
        let read = async {
            let mut browse = self.client.browse(&Admin::schedule_group(), &schedule.name).await.ok()?;
            while views.len() < SCHEDULE_RECORDS_MAX {
                for record in browse.next().await.ok()??.iter().take(SCHEDULE_RECORDS_MAX - views.len()) {
                    views.push(RecordView::of(record, SCHEDULE_RECORD_BYTES));
                }
            }
            Some(())
        };
        let _ = timeout(DETAIL_TIMEOUT, read).await;
        (count, views)
    }
}
