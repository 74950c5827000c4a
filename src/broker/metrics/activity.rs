//! Measurements for the console. Unlike the exported metrics, they cover every topic, queue and consumer group.
//!
//! **Invariant:** only the latest measurement of each kind is kept, so memory does not grow with time.

use super::process;
use arc_swap::{ArcSwap, ArcSwapOption};
use highwater_protocol::{
    api::{Activity, NodeResources, QueueActivity, TopicActivity, TopicReader},
    clock, construct,
    types::TopicId,
};
use parking_lot::RwLock;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

/// The latest measurements of a node's topics, work queues, consumer groups, disk and memory.
#[derive(Debug, Default)]
pub struct ActivityMetrics {
    /// The topics that have had traffic in the running interval.
    traffic: RwLock<BTreeMap<TopicId, Traffic>>,
    interval: ArcSwapOption<Interval>,
    pub(crate) readers: ArcSwap<Readers>,
    pub(crate) storage: ArcSwapOption<Storage>,
}

#[derive(Debug, Default)]
struct Traffic {
    produce_records: AtomicU64,
    produce_bytes: AtomicU64,
    fetch_bytes: AtomicU64,
}

/// An interval that has ended.
#[derive(Debug)]
pub(crate) struct Interval {
    expires_at: Instant,
    pub(crate) led_partitions: u64,
    pub(crate) activity: Activity,
}

/// The consumer groups of the coordinators that this node leads.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    pub(crate) coordinators: Vec<u64>,
    pub(crate) by_topic: BTreeMap<TopicId, Vec<TopicReader>>,
}

#[derive(Debug)]
pub(crate) struct Storage {
    pub(crate) resources: NodeResources,
    pub(crate) topic_bytes: BTreeMap<TopicId, u64>,
}

impl ActivityMetrics {
    pub(crate) fn record_produce(&self, topic: TopicId, records: u64, bytes: u64) {
        self.count(topic, |traffic| {
            traffic.produce_records.fetch_add(records, Relaxed);
            traffic.produce_bytes.fetch_add(bytes, Relaxed);
        });
    }

    pub(crate) fn record_fetch(&self, topic: TopicId, bytes: u64) {
        self.count(topic, |traffic| _ = traffic.fetch_bytes.fetch_add(bytes, Relaxed));
    }

    /// Takes the write lock only for a topic's first traffic in an interval.
    fn count(&self, topic: TopicId, add: impl Fn(&Traffic)) {
        let is_counted = self.traffic.read().get(&topic).map(&add).is_some();
        if !is_counted {
            add(self.traffic.write().entry(topic).or_default());
        }
    }

    /// Ends the running interval, which has lasted for `length`, and reports it for at most `valid_for`. The node has led
    /// `led_partitions` at both of its ends, and has gained or lost a leadership in the topics `moved`.
    pub fn end_interval(
        &self,
        length: Duration,
        valid_for: Duration,
        led_partitions: u64,
        moved: &BTreeSet<TopicId>,
        queues: Vec<QueueActivity>,
    ) {
        let mut traffic = std::mem::take(&mut *self.traffic.write());
        for topic in moved {
            traffic.entry(*topic).or_default();
        }
        let topics = traffic.into_iter().map(|(topic, traffic)| {
            construct!(TopicActivity {
                topic,
                produce_records: traffic.produce_records.into_inner(),
                produce_bytes: traffic.produce_bytes.into_inner(),
                fetch_bytes: traffic.fetch_bytes.into_inner(),
                is_partial: moved.contains(&topic),
            })
        });
        let interval_ms = u64::try_from(length.as_millis()).unwrap_or(u64::MAX);
        let activity = construct!(Activity { interval_ms, topics: topics.collect(), queues });
        let expires_at = clock::now() + valid_for;
        self.interval.store(Some(Arc::new(Interval { expires_at, led_partitions, activity })));
    }

    /// Returns the interval that ended last, unless the next one is overdue: after a stall of the process, other nodes
    /// may lead its partitions.
    pub(crate) fn latest_interval(&self) -> Option<Arc<Interval>> {
        self.interval.load_full().filter(|interval| clock::now() < interval.expires_at)
    }

    /// Replaces the consumer groups by those of these coordinators.
    pub fn publish_readers(&self, coordinators: Vec<u64>, by_topic: BTreeMap<TopicId, Vec<TopicReader>>) {
        self.readers.store(Arc::new(Readers { coordinators, by_topic }));
    }

    /// Replaces the sizes of the topics, and measures memory and the file system of `data_dir`. A simulated node has no
    /// directory, and measures neither.
    pub fn publish_storage(&self, topic_bytes: BTreeMap<TopicId, u64>, data_dir: Option<&Path>) {
        let mut resources = data_dir.map(process::measure_resources).unwrap_or_default();
        resources.stored_bytes = topic_bytes.values().sum();
        self.storage.store(Some(Arc::new(Storage { resources, topic_bytes })));
    }
}
