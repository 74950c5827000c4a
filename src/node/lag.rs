//! Lag of consumer groups, for metrics: the coordinator of a group compares its committed offsets with the partitions'
//! high watermarks. Records that retention has removed do not count as lag.

use crate::{
    clock,
    consumer_group::{GroupOffset, Groups},
    controller::Controller,
    limits,
    metrics::{ConsumerGroupLabels, Metrics},
    partition::Partitions,
    peer::watermarks::{self, OffsetRange},
    runtime::PeerClient,
    types::TopicPartition,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// The interval at which high watermarks are sampled, which is also the precision of the lag in seconds.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of high-watermark samples kept per partition; older ones are thinned out.
const SAMPLES_MAX: usize = 120;

/// Samples of a partition's high watermark, oldest first.
#[derive(Default)]
struct WatermarkHistory(VecDeque<(Instant, u64)>);

impl WatermarkHistory {
    fn record(&mut self, now: Instant, high_watermark: u64) {
        self.0.push_back((now, high_watermark));
        if self.0.len() > SAMPLES_MAX {
            // Removes the sample whose two neighbours are closest together, relative to their age.
            let age = |index: usize| (now - self.0[index].0).as_secs_f64();
            let gap = |index: &usize| age(index - 1) / age(index + 1);
            let densest = (1..self.0.len() - 2).min_by(|a, b| gap(a).total_cmp(&gap(b)));
            densest.map(|index| self.0.remove(index));
        }
    }

    /// Returns an upper bound on the age of the record at `offset`, or the first sample's age if the record is older.
    fn age(&self, now: Instant, offset: u64) -> Duration {
        let before = self.0.iter().rev().find(|(_, high_watermark)| *high_watermark <= offset).or(self.0.front());
        before.map_or(Duration::ZERO, |(sampled_at, _)| now.saturating_duration_since(*sampled_at))
    }
}

/// Measures the lag of consumer groups for as long as the node runs.
pub(super) async fn run(
    groups: Groups,
    partitions: Partitions,
    controller: Controller,
    peer_client: Arc<dyn PeerClient>,
    metrics: Metrics,
) {
    let mut histories = BTreeMap::<TopicPartition, WatermarkHistory>::new();
    loop {
        let committed = groups.all_committed_offsets().await;
        let consumed: BTreeSet<_> = committed.iter().map(|commit| commit.partition).collect();
        histories.retain(|partition, _| consumed.contains(partition));
        let spans = watermarks::fetch_offset_ranges(consumed, &partitions, &controller, &*peer_client).await;
        update_lag_metrics(&committed, &mut histories, &spans, &controller, &metrics);
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

fn update_lag_metrics(
    committed: &[GroupOffset],
    histories: &mut BTreeMap<TopicPartition, WatermarkHistory>,
    spans: &BTreeMap<TopicPartition, OffsetRange>,
    controller: &Controller,
    metrics: &Metrics,
) {
    let now = clock::now();
    let metadata = controller.metadata();
    for (partition, span) in spans {
        histories.entry(*partition).or_default().record(now, span.high_watermark);
    }

    let mut lags = BTreeMap::<_, (u64, Duration)>::new();
    for GroupOffset { group, partition, offset } in committed {
        let Some(history) = histories.get(partition) else { continue };
        let Some(topic) = metadata.name_of(partition.topic) else { continue };
        let offset = spans.get(partition).map_or(*offset, |span| span.log_start.max(*offset));
        let lag_records = history.0.back().map_or(0, |(_, high_watermark)| high_watermark.saturating_sub(offset));
        let age = if lag_records > 0 { history.age(now, offset) } else { Duration::ZERO };
        let lag = lags.entry((group, topic)).or_default();
        *lag = (lag.0 + lag_records, lag.1.max(age));
    }

    let mut lags: Vec<_> = lags.into_iter().collect();
    lags.sort_by_key(|(_, lag)| Reverse(*lag));
    metrics.group_lag_records.clear();
    metrics.group_lag_seconds.clear();
    for ((group, topic), (records, age)) in lags.into_iter().take(limits::METRIC_LABEL_VALUES_MAX) {
        let labels = ConsumerGroupLabels { group: group.to_string(), topic: topic.to_string() };
        metrics.group_lag_records.get_or_create(&labels).set(i64::try_from(records).unwrap_or(i64::MAX));
        metrics.group_lag_seconds.get_or_create(&labels).set(i64::try_from(age.as_secs()).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_of_a_record_is_estimated_from_sampled_history_of_the_high_watermark() {
        let started = clock::now();
        let mut history = WatermarkHistory::default();
        let at = |seconds: u32| started + Duration::from_secs(1) * seconds;
        for n in 0..1_000_u32 {
            history.record(at(5 * n), u64::from(10 * n));
        }
        assert!(history.0.len() <= SAMPLES_MAX);

        let now = at(5_000);
        assert_eq!(history.age(now, 9_990), Duration::from_secs(5));
        assert_eq!(history.age(now, 9_985), Duration::from_secs(10));
        let age_secs = history.age(now, 5_000).as_secs();
        assert!((2_500..3_500).contains(&age_secs), "{age_secs}");
        assert_eq!(history.age(now, 0), Duration::from_secs(5_000), "age is capped at that of the first sample");
    }
}
