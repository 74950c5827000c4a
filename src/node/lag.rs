//! Lag of consumer groups, for metrics: the coordinator of a group compares its committed offsets with the partitions'
//! high watermarks. Records that retention has removed do not count as lag.

use crate::{
    clock,
    consumer_group::{Committed, Groups},
    controller::Controller,
    limits,
    metrics::{Metrics, OfGroup},
    partition::Partitions,
    peer::marks::{self, Span},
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
const LOOK_AGAIN: Duration = Duration::from_secs(5);
/// Maximum number of high-watermark samples kept per partition; older ones are thinned out.
const LOOKS_MAX: usize = 120;

/// Samples of a partition's high watermark, oldest first.
#[derive(Default)]
struct Course(VecDeque<(Instant, u64)>);

impl Course {
    fn note(&mut self, now: Instant, high_watermark: u64) {
        self.0.push_back((now, high_watermark));
        if self.0.len() > LOOKS_MAX {
            // Removes the sample whose two neighbours are closest together, relative to their age.
            let age = |place: usize| (now - self.0[place].0).as_secs_f64();
            let gap = |place: &usize| age(place - 1) / age(place + 1);
            let dense = (1..self.0.len() - 2).min_by(|a, b| gap(a).total_cmp(&gap(b)));
            dense.map(|place| self.0.remove(place));
        }
    }

    /// Returns an upper bound on the age of the record at `offset`, or the first sample's age if the record is older.
    fn age(&self, now: Instant, offset: u64) -> Duration {
        let before = self.0.iter().rev().find(|(_, high_watermark)| *high_watermark <= offset).or(self.0.front());
        before.map_or(Duration::ZERO, |(at, _)| now.saturating_duration_since(*at))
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
    let mut courses = BTreeMap::<TopicPartition, Course>::new();
    loop {
        let committed = groups.positions().await;
        let read: BTreeSet<_> = committed.iter().map(|one| one.at).collect();
        courses.retain(|at, _| read.contains(at));
        let spans = marks::find(read, &partitions, &controller, &*peer_client).await;
        measure(&committed, &mut courses, &spans, &controller, &metrics);
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

fn measure(
    committed: &[Committed],
    courses: &mut BTreeMap<TopicPartition, Course>,
    spans: &BTreeMap<TopicPartition, Span>,
    controller: &Controller,
    metrics: &Metrics,
) {
    let now = clock::now();
    let metadata = controller.metadata();
    for (at, span) in spans {
        courses.entry(*at).or_default().note(now, span.high_watermark);
    }

    let mut lags = BTreeMap::<_, (u64, Duration)>::new();
    for Committed { group, at, offset } in committed {
        let Some(course) = courses.get(at) else { continue };
        let Some(topic) = metadata.name_of(at.topic) else { continue };
        let offset = spans.get(at).map_or(*offset, |span| span.log_start.max(*offset));
        let behind = course.0.back().map_or(0, |(_, high_watermark)| high_watermark.saturating_sub(offset));
        let age = if behind > 0 { course.age(now, offset) } else { Duration::ZERO };
        let lag = lags.entry((group, topic)).or_default();
        *lag = (lag.0 + behind, lag.1.max(age));
    }

    let mut lags: Vec<_> = lags.into_iter().collect();
    lags.sort_by_key(|(_, lag)| Reverse(*lag));
    metrics.group_lag_records.clear();
    metrics.group_lag_seconds.clear();
    for ((group, topic), (records, age)) in lags.into_iter().take(limits::NAMED_IN_METRICS_MAX) {
        let of = OfGroup { group: group.to_string(), topic: topic.to_string() };
        metrics.group_lag_records.get_or_create(&of).set(i64::try_from(records).unwrap_or(i64::MAX));
        metrics.group_lag_seconds.get_or_create(&of).set(i64::try_from(age.as_secs()).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_as_old_as_the_last_look_without_it() {
        let begun = clock::now();
        let mut course = Course::default();
        let at = |seconds: u32| begun + Duration::from_secs(1) * seconds;
        for n in 0..1_000_u32 {
            course.note(at(5 * n), u64::from(10 * n));
        }
        assert!(course.0.len() <= LOOKS_MAX);

        let now = at(5_000);
        assert_eq!(course.age(now, 9_990), Duration::from_secs(5));
        assert_eq!(course.age(now, 9_985), Duration::from_secs(10));
        let old = course.age(now, 5_000).as_secs();
        assert!((2_500..3_500).contains(&old), "{old}");
        assert_eq!(course.age(now, 0), Duration::from_secs(5_000), "age is capped at that of the first sample");
    }
}
