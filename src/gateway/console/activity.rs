//! The recent rates of each topic and work queue.
//!
//! One task per console adds up the nodes' latest intervals into *snapshots*. Idle topics and empty queues are not in
//! them, so they cost nothing.
//!
//! **Invariants**
//! - The snapshots take at most [`BYTES_MAX`], or there is only one. With many busy topics, the history gets shorter.
//! - A figure that lacks the share of a node is unknown, never too low.

use super::model::{QueueHistory, QueueSample, TrafficHistory, TrafficSample};
use highwater_broker::runtime::Env;
use highwater_protocol::{
    api::{Activity, Coverage},
    clock,
    types::{NodeId, TopicId},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

/// No longer than a node's interval, so that none is missed.
const INTERVAL_MS: u64 = 5_000;
/// The snapshots of 15 minutes.
const SNAPSHOTS_MAX: usize = 180;
const BYTES_MAX: usize = 16 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The snapshots, oldest first.
#[derive(Default)]
pub(super) struct ActivityRecorder(Mutex<VecDeque<Snapshot>>);

/// A queue's topic and its own id.
pub(super) type QueueId = (TopicId, u64);

struct Snapshot {
    time_ms: u64,
    /// Whether the nodes that responded serve all partitions.
    is_complete: bool,
    topics: Table<TopicId>,
    queues: Table<QueueId>,
}

/// Three figures of a topic or a queue, in the order of the fields of its sample. They are NaN if unknown, which sums
/// preserve.
type Figures = [f64; 3];

/// Figures, sorted by their keys.
struct Table<K>(Box<[(K, Figures)]>);

impl<K: Ord> Table<K> {
    /// Adds up the rows with equal keys.
    fn sum(rows: impl Iterator<Item = (K, Figures)>) -> Self {
        let mut sums = BTreeMap::<K, Figures>::new();
        for (key, figures) in rows {
            let sum = sums.entry(key).or_default();
            *sum = add(*sum, figures);
        }
        Self(sums.into_iter().collect())
    }

    fn get(&self, key: &K) -> Figures {
        self.0.binary_search_by(|row| row.0.cmp(key)).map_or([0.0; 3], |index| self.0[index].1)
    }
}

fn add(a: Figures, b: Figures) -> Figures {
    [a[0] + b[0], a[1] + b[1], a[2] + b[2]]
}

/// Whether the reports with these coverages include the traffic of every partition: all nodes have responded, or the
/// others have led nothing for a whole interval. An older release reports no coverage, and a node that has restarted
/// may know no nodes yet.
pub(super) fn covers_all_partitions<'a>(reports: impl Iterator<Item = Option<&'a Coverage>>) -> bool {
    let reports: Vec<_> = reports.collect();
    let coverages = || reports.iter().flatten();
    let led: u64 = coverages().map(|it| it.led_partitions).sum();
    !reports.is_empty()
        && coverages().all(|it| it.cluster_nodes > 0)
        && (coverages().all(|it| reports.len() as u64 >= it.cluster_nodes)
            || coverages().all(|it| led >= it.cluster_partitions))
}

impl Snapshot {
    fn new(time_ms: u64, reports: &BTreeMap<NodeId, Activity>) -> Self {
        let reports = || reports.values().filter(|report| report.interval_ms > 0);
        let rate = |report: &Activity, count: u64| count as f64 * 1_000.0 / report.interval_ms as f64;
        let unless_partial = |is_partial: bool, figures: Figures| if is_partial { [f64::NAN; 3] } else { figures };

        let topics = reports().flat_map(|report| {
            report.topics.iter().map(move |it| {
                let figures = [it.produce_records, it.produce_bytes, it.fetch_bytes].map(|count| rate(report, count));
                (it.topic, unless_partial(it.is_partial, figures))
            })
        });
        let queues = reports().flat_map(|report| {
            report.queues.iter().map(move |it| {
                let figures = [rate(report, it.accepted), rate(report, it.dead_lettered), it.unsettled as f64];
                ((it.topic, it.queue), unless_partial(it.is_partial, figures))
            })
        });
        let is_complete = covers_all_partitions(reports().map(|report| Some(&report.coverage)));
        Self { time_ms, is_complete, topics: Table::sum(topics), queues: Table::sum(queues) }
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.topics.0) + size_of_val(&*self.queues.0)
    }

    fn known(&self, figures: Figures) -> [Option<f64>; 3] {
        figures.map(|figure| (self.is_complete && !figure.is_nan()).then_some(figure))
    }

    fn traffic_sample(&self, figures: Figures) -> TrafficSample {
        let [produce_records_per_s, produce_bytes_per_s, fetch_bytes_per_s] = self.known(figures);
        TrafficSample { time_ms: self.time_ms, produce_records_per_s, produce_bytes_per_s, fetch_bytes_per_s }
    }

    /// Adds up the traffic of these topics, in time that grows with the smaller of them and the busy topics.
    fn traffic_of(&self, topics: &BTreeSet<TopicId>) -> TrafficSample {
        let sum = if topics.len() < self.topics.0.len() {
            topics.iter().map(|topic| self.topics.get(topic)).fold([0.0; 3], add)
        } else {
            self.topics.0.iter().filter(|row| topics.contains(&row.0)).map(|row| row.1).fold([0.0; 3], add)
        };
        self.traffic_sample(sum)
    }

    fn queue_sample(&self, queue: QueueId) -> QueueSample {
        let [produce_records_per_s, ..] = self.known(self.topics.get(&queue.0));
        let [accepted_per_s, dead_lettered_per_s, unsettled] = self.known(self.queues.get(&queue));
        QueueSample { time_ms: self.time_ms, produce_records_per_s, accepted_per_s, dead_lettered_per_s, unsettled }
    }
}

impl ActivityRecorder {
    /// Takes snapshots for as long as it is polled.
    pub(super) async fn run<F: Future<Output = BTreeMap<NodeId, Activity>>>(
        &self,
        read_activity: impl Fn(Duration) -> F,
        env: Env,
    ) {
        loop {
            let started = clock::now();
            let reports = read_activity(REQUEST_TIMEOUT).await;
            self.push(Snapshot::new(env.now_ms(), &reports));
            drop(reports);
            tokio::time::sleep_until(started + Duration::from_millis(INTERVAL_MS)).await;
        }
    }

    fn push(&self, snapshot: Snapshot) {
        let mut snapshots = self.0.lock();
        // The history does not begin with the gap of the nodes' start.
        if snapshots.is_empty() && !snapshot.is_complete {
            return;
        }

        let mut bytes = snapshot.bytes() + snapshots.iter().map(Snapshot::bytes).sum::<usize>();
        while (bytes > BYTES_MAX || snapshots.len() >= SNAPSHOTS_MAX)
            && let Some(oldest) = snapshots.pop_front()
        {
            bytes -= oldest.bytes();
        }
        snapshots.push_back(snapshot);
    }

    /// Returns the history of the sum of these topics.
    pub(super) fn traffic_history(&self, topics: &BTreeSet<TopicId>, after_ms: u64) -> TrafficHistory {
        TrafficHistory { interval_ms: INTERVAL_MS, samples: self.after(after_ms, |it| it.traffic_of(topics)) }
    }

    pub(super) fn queue_history(&self, queue: QueueId, after_ms: u64) -> QueueHistory {
        QueueHistory { interval_ms: INTERVAL_MS, samples: self.after(after_ms, |it| it.queue_sample(queue)) }
    }

    pub(super) fn latest_traffic(&self, topic: TopicId) -> Option<TrafficSample> {
        self.0.lock().back().map(|latest| latest.traffic_sample(latest.topics.get(&topic)))
    }

    pub(super) fn latest_of_queue(&self, queue: QueueId) -> Option<QueueSample> {
        self.0.lock().back().map(|latest| latest.queue_sample(queue))
    }

    fn after<T>(&self, time_ms: u64, sample: impl Fn(&Snapshot) -> T) -> Vec<T> {
        self.0.lock().iter().filter(|snapshot| snapshot.time_ms > time_ms).map(sample).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::{
        api::{QueueActivity, TopicActivity},
        construct,
    };

    fn topic(number: u128) -> TopicId {
        TopicId(number.to_be_bytes())
    }

    /// Returns the report of one of two nodes, on which each topic got 10 records and its queue accepted 5.
    fn report(topics: u128, led_partitions: u64, is_partial: bool) -> Activity {
        let ids = || (0..topics).map(topic);
        construct!(Activity {
            interval_ms: 5_000,
            coverage: construct!(Coverage { cluster_nodes: 2, cluster_partitions: 2, led_partitions }),
            topics: ids().map(|topic| construct!(TopicActivity { topic, produce_records: 10, is_partial })).collect(),
            queues: ids().map(|topic| construct!(QueueActivity { topic, queue: 1, accepted: 5, is_partial })).collect(),
        })
    }

    fn snapshot(time_ms: u64, reports: Vec<Activity>) -> Snapshot {
        Snapshot::new(time_ms, &(1..).map(NodeId).zip(reports).collect())
    }

    #[test]
    fn console_rates_are_unknown_while_a_node_is_missing_or_a_leadership_moves() {
        let recorder = ActivityRecorder::default();
        recorder.push(snapshot(1, vec![report(1, 1, false), report(1, 1, false)]));
        recorder.push(snapshot(2, vec![report(1, 1, false)]));
        recorder.push(snapshot(3, vec![report(1, 2, false)]));
        recorder.push(snapshot(4, vec![report(1, 1, true), report(1, 0, false)]));
        recorder.push(snapshot(5, vec![report(0, 1, false), report(0, 1, false)]));

        let traffic = recorder.traffic_history(&[topic(0)].into(), 0).samples;
        let rates: Vec<_> = traffic.iter().map(|it| it.produce_records_per_s).collect();
        assert_eq!(rates, [Some(4.0), None, Some(2.0), None, Some(0.0)]);
        let rates: Vec<_> =
            recorder.queue_history((topic(0), 1), 2).samples.iter().map(|it| it.accepted_per_s).collect();
        assert_eq!(rates, [Some(1.0), None, Some(0.0)]);
    }

    #[test]
    fn console_history_of_ten_thousand_busy_topics_and_queues_is_bounded_in_bytes() {
        for (topics, snapshots, expected) in [(10, 200, SNAPSHOTS_MAX), (10_000, 25, 19)] {
            let recorder = ActivityRecorder::default();
            (1..=snapshots).for_each(|time_ms| recorder.push(snapshot(time_ms, vec![report(topics, 2, false)])));

            assert!(recorder.0.lock().iter().map(Snapshot::bytes).sum::<usize>() <= BYTES_MAX);
            let samples = recorder.traffic_history(&[topic(topics - 1)].into(), 0).samples;
            assert_eq!(samples.len(), expected);
            assert_eq!(samples.last().map(|it| (it.time_ms, it.produce_records_per_s)), Some((snapshots, Some(2.0))));
        }
    }
}
