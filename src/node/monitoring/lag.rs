//! Samples the watermarks from which the lag of consumer groups is computed, and publishes the lag of the groups that
//! this node coordinates.
//!
//! Partitions that this node leads are sampled even if no such group reads them, so that a new group's lag is known at
//! once. Followers are never sampled: the records that one catches up on would count as new.

use crate::{startup::Startup, sweep};
use highwater_broker::{
    consumer_group::{Groups, Lag, TopicProgress, WatermarkSamples},
    metrics::{ConsumerGroupLabels, Metrics},
    partition::{Partitions, Role},
    peer::{record_ages, watermarks},
};
use highwater_protocol::{
    api::TopicReader,
    clock, limits,
    types::{Position, QueueProtocol, TopicPartition},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::timeout;

/// The interval at which high watermarks are sampled, which is also the precision of the lag in seconds.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Longest time that a round spends on searching logs for the times at which groups start.
const TIME_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Measures the lag of consumer groups for as long as the node runs.
pub(crate) async fn run(Startup { manager, partitions, controller, peer_client, env, .. }: Startup) {
    let groups = manager.groups();
    let pause = || sweep::pause_after(partitions.all().len(), SAMPLE_INTERVAL);
    let round = async || {
        let (mut progress, coordinators) = groups.progress().await;
        // RocketMQ's gRPC consumers commit no offsets. The metrics of their work queue have their backlog.
        controller.with_metadata(|metadata| {
            progress.retain(|it| {
                let queue = metadata.topic(it.topic).and_then(|topic| topic.settings.queue_config(&it.group));
                queue.is_none_or(|queue| queue.protocol(&it.name, &it.group) != QueueProtocol::RocketMq)
            });
        });
        let topics = BTreeMap::from_iter(progress.iter().map(|it| (it.topic, it.partitions)));
        let mut consumed = BTreeSet::new();
        for (topic, count) in topics {
            consumed.extend((0..count).map(|partition| TopicPartition { topic, partition }));
        }

        let mut samples = WatermarkSamples::default();
        let _ = timeout(TIME_SEARCH_TIMEOUT, find_start_times(&progress, &partitions, &mut samples)).await;
        // Without local replicas to respond, each partition's leader is asked.
        let no_replicas = Partitions::default();
        let remote = consumed.iter().copied();
        let remote = watermarks::fetch_offset_ranges(remote, &no_replicas, &controller, &*peer_client).await;
        let hosted = partitions.all();
        for (partition, handle) in hosted.iter() {
            let local = handle.watermarks();
            if local.ready && local.role == Role::Leader {
                samples.ranges.insert(*partition, local.log_start..local.high_watermark);
            }
            tokio::task::coop::consume_budget().await;
        }
        samples.ranges.extend(remote.into_iter().map(|(partition, it)| (partition, it.log_start..it.high_watermark)));

        let is_needed = |partition| consumed.contains(&partition) || hosted.contains_key(&partition);
        groups.lag_tracker().record(clock::now(), samples, is_needed);
        drop(hosted);

        let unsampled = unsampled_records(&progress, groups).await;
        let unknown = groups.lag_tracker().plan_age_reads(&unsampled);
        let ages = record_ages::fetch(unknown, &partitions, &controller, &*peer_client, &env).await;
        groups.lag_tracker().record_ages(ages);

        publish(&progress, coordinators, groups, manager.metrics()).await;
    };
    controller.background().periodic_from_now("measure consumer lag", pause, round).await;
}

/// Finds the offsets of the times at which groups start, in the local replicas of their uncommitted partitions.
async fn find_start_times(progress: &[TopicProgress], partitions: &Partitions, samples: &mut WatermarkSamples) {
    for topic in progress.iter().filter(|it| matches!(it.uncommitted_start, Position::Time(_))) {
        for (partition, position) in topic.positions() {
            if let Position::Time(time) = position
                && let Some(handle) = partitions.find(partition)
                && let Ok(found) = handle.resolve_position(position).await
            {
                samples.time_offsets.insert((partition, time), found.offset);
            }
        }
    }
}

/// Returns the partitions and offsets of the groups' oldest uncommitted records that are older than all samples.
async fn unsampled_records(progress: &[TopicProgress], groups: &Groups) -> BTreeSet<(TopicPartition, u64)> {
    let mut records = BTreeSet::new();
    for topic in progress {
        for (partition, position) in topic.positions() {
            let offset = groups.lag_tracker().unsampled_offset(partition, position);
            records.extend(offset.map(|offset| (partition, offset)));
        }
        tokio::task::coop::consume_budget().await;
    }
    records
}

/// Publishes the readers of each topic, and the lag of the pairs of group and topic that are furthest behind.
async fn publish(progress: &[TopicProgress], mut coordinators: Vec<u64>, groups: &Groups, metrics: &Metrics) {
    let mut lags = Vec::new();
    let mut readers = BTreeMap::<_, Vec<_>>::new();
    for topic in progress {
        let lag = total_lag(topic, groups);
        lags.extend(lag.map(|lag| (topic, lag)));

        // The console must not show a lag that lacks a partition as a lower one.
        let is_whole = topic.positions().all(|(partition, at)| groups.lag_tracker().lag(partition, at).is_some());
        if !is_whole {
            coordinators.clear();
        }
        let lag = lag.filter(|_| is_whole);
        readers.entry(topic.topic).or_default().push(TopicReader {
            group: topic.group.clone(),
            lag_records: lag.map(|lag| lag.records),
            lag_ms: lag.and_then(|lag| u64::try_from(lag.age.as_millis()).ok()),
        });
        tokio::task::coop::consume_budget().await;
    }

    lags.sort_by_key(|(_, lag)| Reverse(*lag));
    lags.truncate(limits::METRIC_LABEL_VALUES_MAX);
    let labels = |it: &TopicProgress| ConsumerGroupLabels { group: it.group.to_string(), topic: it.name.to_string() };
    metrics.group_lag_records.replace(lags.iter().map(|(topic, lag)| (labels(topic), lag.records)));
    metrics.group_lag_seconds.replace(lags.iter().map(|(topic, lag)| (labels(topic), lag.age.as_secs())));
    metrics.activity.publish_readers(coordinators, readers);
}

/// Adds up the lag in a topic's partitions; `None` if none of them was ever sampled.
fn total_lag(topic: &TopicProgress, groups: &Groups) -> Option<Lag> {
    let tracker = groups.lag_tracker();
    let lags = topic.positions().filter_map(|(partition, position)| tracker.lag(partition, position));
    lags.reduce(|a, b| Lag { records: a.records.saturating_add(b.records), age: a.age.max(b.age) })
}
