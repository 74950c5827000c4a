//! A node's metrics, in Prometheus' text format (`/metrics`).
//!
//! The node owns the metrics and passes clones to its parts; each field's doc names its only writer. Among them are the
//! *broker* (the request handlers), *sessions* (the fetches and subscriptions of a connection) and *gateways* (the
//! listeners).
//!
//! Counters, gauges and histograms are atomics, so hot paths take no lock, except a read lock for counters by topic or
//! error. Labels have few values, so that a scrape stays small whatever users do: no label names a client, and at
//! most [`limits::METRIC_LABEL_VALUES_MAX`] topics, work queues, or pairs of consumer group and topic, are named
//! ([`Metrics::topic_label`]).

mod activity;
mod archive;
mod formats;
mod health;
mod histogram;
mod labels;
mod mirrors;
mod paths;
mod process;
mod queues;
mod requests;
mod sampled;
mod shares;
mod sizes;
mod storage;
mod unreported;

use highwater_protocol::{limits, types::NodeId};
use parking_lot::RwLock;
use prometheus_client::{
    encoding::text,
    metrics::{counter::Counter, family::Family, gauge::Gauge, info::Info},
    registry::{Metric, Registry, Unit},
};
use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicU64},
};

pub use activity::ActivityMetrics;
pub use archive::{ArchiveMetrics, StoreRequestLabels};
pub use formats::{CONTENT_TYPE, CONTENT_TYPE_TEXT, to_prometheus_text};
pub use health::{HealthMetrics, ReplicaNodeLabel};
pub use histogram::LatencyHistogram;
pub use labels::{
    ConsumerGroupLabels, ListenerLabel, OTHER_TOPICS_LABEL, PeerStateLabel, PoolLabel, QuotaLabel, ReasonLabel,
    TopicLabel, TransactionLabel,
};
pub use mirrors::{MirrorLabel, MirrorMetrics, MirroredTopicLabels};
pub use paths::PathMetrics;
pub use process::memory_used_and_limit;
pub use queues::{QueueLabels, QueueMetrics, QueueSample};
pub use requests::{RequestClass, RequestMetrics, RequestProtocol};
pub use sampled::SampledGauges;
pub(crate) use shares::GaugeShares;
pub use sizes::label_largest;
pub use storage::{DamageLabels, StorageMetrics, TaskLabel};

/// Renamed metrics, as current name and released name. Both are exported with the same value, so that existing
/// dashboards and alerts keep working.
const DEPRECATED_ALIASES: [(&str, &str); 3] = [
    ("connections_rejected", "connections_refused"),
    ("produce_rejected", "produce_refused"),
    ("replicas_unhealthy", "replicas_unwell"),
];

/// All metrics of a node. Clones share the same values.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<MetricsInner>);

#[derive(Debug)]
struct MetricsInner {
    registry: Registry,
    families: MetricFamilies,
    /// The topics that have a label of their own.
    topics: RwLock<BTreeSet<String>>,
}

/// The metrics by name, without their prefix `highwater_`.
#[derive(Debug, Default)]
pub struct MetricFamilies {
    /// Batches that were acknowledged. Written by the broker.
    pub produce_batches: Counter,
    /// Records that were not stored because their deduplication ids were in use. Written by the broker.
    pub produce_duplicates: Counter,
    /// Records that were acknowledged. Written by the broker.
    pub produce_records: Counter,
    /// Bytes of the batches that were acknowledged. Written by the broker.
    pub produce_bytes: Counter,
    /// Produce requests that were rejected, by reason. Written by the broker.
    pub produce_rejected: Family<ReasonLabel, Counter>,
    /// Time from admission of a produce request to its response. Written by the broker.
    pub produce_seconds: LatencyHistogram,
    /// Fetches that were completed. Written by sessions.
    pub fetch_requests: Counter,
    /// Partitions that fetches have read or waited for. Written by sessions.
    pub fetch_partitions: Counter,
    /// Bytes of batches that were sent to consumers. Written by the broker.
    pub fetch_bytes: Counter,
    /// Records that were acknowledged, by topic. Written by the broker.
    pub topic_produce_records: Family<TopicLabel, Counter>,
    /// Bytes of the batches that were acknowledged, by topic. Written by the broker.
    pub topic_produce_bytes: Family<TopicLabel, Counter>,
    /// Bytes of batches that were sent to consumers, by topic. Written by the broker.
    pub topic_fetch_bytes: Family<TopicLabel, Counter>,
    /// Bytes of this node's replicas, by topic. Written periodically by the node.
    pub topic_stored_bytes: SampledGauges<TopicLabel>,
    /// Records that compaction has removed. Written by the partitions' leaders.
    pub compaction_removed_records: Counter,
    /// Bytes of surviving records that compaction has written again. Written by the partitions' leaders.
    pub compaction_written_bytes: Counter,
    /// Latency and errors of client requests. Written by gateways.
    pub request: RequestMetrics,
    /// Records that a consumer group has not committed yet. Written periodically by the node that leads its
    /// coordinator.
    pub group_lag_records: SampledGauges<ConsumerGroupLabels>,
    /// Approximate age of a consumer group's oldest uncommitted record. Written periodically by the node that leads the
    /// group's coordinator.
    pub group_lag_seconds: SampledGauges<ConsumerGroupLabels>,
    /// Records of work queues by state. Written periodically by the node, for the partitions that it leads.
    pub queue: QueueMetrics,
    /// Time for which quotas held connections, by kind of quota. Written by the connections' meters.
    pub throttled_seconds: Family<QuotaLabel, Counter<f64, AtomicU64>>,
    /// Fetches that wait for records. Written by sessions.
    pub fetches_parked: Gauge,
    /// Subscriptions that records are pushed to. Written by sessions.
    pub subscriptions: Gauge,
    /// Connections of clients. Written by the node at each scrape.
    pub connections: Gauge,
    /// Connections that were rejected, by reason. Written by gateways.
    pub connections_rejected: Family<ReasonLabel, Counter>,
    /// Expiry of the certificate that a listener presents, in seconds since 1970. Written by gateways.
    pub certificate_expiration_timestamp_seconds: Family<ListenerLabel, Gauge>,
    /// Partitions that this node leads. Written by the node at each scrape.
    pub partitions_led: Gauge,
    /// Partitions of which this node has a replica. Written by the node at each scrape.
    pub partitions_hosted: Gauge,
    /// Replicas on this node that are loaded.
    pub replicas_loaded: Gauge,
    /// Loaded replicas that this node has memory for.
    pub replicas_loaded_max: Gauge,
    /// Replicas of this node that are damaged, under repair, or failed. Written by the node at each scrape.
    pub replicas_unhealthy: Gauge,
    /// The health of the cluster and of this node. Written by the node at each scrape.
    pub health: HealthMetrics,
    /// Number of times that this node became the leader of a partition. Written by the partitions' leaders.
    pub leaderships_won: Counter,
    /// Consumer groups whose coordinator this node leads. Written by coordinators.
    pub groups: Gauge,
    /// Members of the groups whose coordinator this node leads. Written by coordinators.
    pub group_members: Gauge,
    /// Transactions that have begun, and have not ended in all their participants. Written by coordinators.
    pub transactions_open: Gauge,
    /// Transactional ids that the coordinators led by this node keep.
    pub transactional_ids: Gauge,
    /// Transactions that have ended in all their participants. Written by the node that leads their coordinator.
    pub transactions: Family<TransactionLabel, Counter>,
    /// Bytes in use of each memory pool (see `PoolLabel`). Written by the node at each scrape.
    pub pool_used_bytes: Family<PoolLabel, Gauge>,
    /// Capacity of each memory pool, in bytes. Written by the node at each scrape.
    pub pool_size_bytes: Family<PoolLabel, Gauge>,
    /// Number of peers by liveness, as this node sees them. Written by the node at each scrape.
    pub peers: Family<PeerStateLabel, Gauge>,
    /// How long a flush of the write-ahead log took, `fdatasync` included. Written by the log.
    pub wal_flush_seconds: LatencyHistogram,
    /// Flushes of the write-ahead log. Written by the log.
    pub wal_flushes: Counter,
    /// Entries appended to this node's log, as a leader or a follower. Written by the node at each scrape.
    pub log_entries: Counter,
    /// Raft requests that this node has sent. Written by the node at each scrape.
    pub raft_messages: Counter,
    /// Syncs in the data directory. Written by the node at each scrape.
    pub disk_syncs: Counter,
    /// Bytes in the write-ahead log. Written by the node at each scrape.
    pub wal_bytes: Gauge,
    /// Files of the write-ahead log. Written by the node at each scrape.
    pub wal_files: Gauge,
    /// Bytes on disk of the former write-ahead log files that hold large batches. Written by the node at each scrape.
    pub shared_file_bytes: Gauge,
    /// Free bytes on the data directory's file system. Written by the node at each scrape.
    pub disk_free_bytes: Gauge,
    /// Damage, background work, scrubs and rebuilds. Written by the node at each scrape, and by the scrubber.
    pub storage: StorageMetrics,
    /// The metrics of mirrors.
    pub mirrors: MirrorMetrics,
    /// The metrics of tiered storage.
    pub archive: ArchiveMetrics,
    /// The network paths to the other nodes. Written by the node at each scrape.
    pub paths: PathMetrics,
    /// Measurements for the console, which are not exported. Written by the broker, and periodically by the node.
    pub activity: ActivityMetrics,
}

impl Metrics {
    /// Creates the metrics of a node, all zero.
    pub fn new(node: NodeId) -> Self {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(process::ProcessCollector));

        let prefixed = registry.sub_registry_with_prefix("highwater");
        let labels = vec![("version", env!("CARGO_PKG_VERSION").to_owned()), ("node", node.to_string())];
        prefixed.register("build", "Version and id of the node", Info::new(labels));
        let families = MetricFamilies::default();
        families.register(prefixed);

        Self(Arc::new(MetricsInner { registry, families, topics: RwLock::default() }))
    }

    /// Returns a topic's label: its name for the first `METRIC_LABEL_VALUES_MAX` topics, `OTHER_TOPICS_LABEL` for the
    /// rest.
    pub fn topic_label(&self, name: &str) -> TopicLabel {
        let topics = &self.0.topics;
        let is_known = topics.read().contains(name);
        let has_own_label = is_known || {
            let mut topics = topics.write();
            topics.len() < limits::METRIC_LABEL_VALUES_MAX && (topics.insert(name.to_owned()) || topics.contains(name))
        };
        TopicLabel { topic: if has_own_label { name } else { OTHER_TOPICS_LABEL }.to_owned() }
    }

    /// Drops the series of deleted topics, which frees their labels for other topics.
    pub fn retain_topics(&self, exists: impl Fn(&str) -> bool) {
        let mut topics = self.0.topics.write();
        let deleted: Vec<_> = topics.iter().filter(|topic| !exists(topic)).cloned().collect();
        for topic in deleted {
            topics.remove(&topic);
            let label = TopicLabel { topic };
            for family in [&self.topic_produce_records, &self.topic_produce_bytes, &self.topic_fetch_bytes] {
                family.remove(&label);
            }
        }
    }

    /// Encodes all metrics as OpenMetrics text, for a scrape.
    pub fn encode(&self) -> String {
        let mut out = String::new();
        text::encode(&mut out, &self.0.registry).expect("writing to a string cannot fail");
        out
    }
}

impl std::ops::Deref for Metrics {
    type Target = MetricFamilies;
    fn deref(&self) -> &MetricFamilies {
        &self.0.families
    }
}

impl MetricFamilies {
    fn register(&self, registry: &mut Registry) {
        registry.register("produce_batches", "Batches acknowledged", self.produce_batches.clone());
        let help = "Records not stored because their deduplication id was in use";
        registry.register("produce_duplicates", help, self.produce_duplicates.clone());
        registry.register("produce_records", "Records acknowledged", self.produce_records.clone());
        let help = "Bytes of batches acknowledged";
        registry.register_with_unit("produce", help, Unit::Bytes, self.produce_bytes.clone());
        let help = "Produce requests rejected, by reason";
        register_with_alias(registry, "produce_rejected", help, &self.produce_rejected);
        let help = "Produce request latency, from admission to response";
        registry.register_with_unit("produce", help, Unit::Seconds, self.produce_seconds.clone());
        registry.register("fetch_requests", "Fetch requests completed", self.fetch_requests.clone());
        let help = "Partitions that fetch requests have read or waited for";
        registry.register("fetch_partitions", help, self.fetch_partitions.clone());
        let help = "Bytes of batches sent to consumers";
        registry.register_with_unit("fetch", help, Unit::Bytes, self.fetch_bytes.clone());

        let help = "Records acknowledged, by topic";
        registry.register("topic_produce_records", help, self.topic_produce_records.clone());
        let help = "Bytes of batches acknowledged, by topic";
        registry.register_with_unit("topic_produce", help, Unit::Bytes, self.topic_produce_bytes.clone());
        let help = "Bytes of batches sent to consumers, by topic";
        registry.register_with_unit("topic_fetch", help, Unit::Bytes, self.topic_fetch_bytes.clone());
        let help = "Bytes that the replicas on this node store, by topic";
        registry.register_with_unit("topic_stored", help, Unit::Bytes, self.topic_stored_bytes.clone());
        let help = "Records that compaction has removed from the partitions that this node leads";
        registry.register("compaction_removed_records", help, self.compaction_removed_records.clone());
        let help = "Bytes of surviving records that compaction has written again";
        registry.register_with_unit("compaction_written", help, Unit::Bytes, self.compaction_written_bytes.clone());
        self.request.register(registry);
        let help = "Time for which quotas held client connections, by kind of quota";
        registry.register_with_unit("throttled", help, Unit::Seconds, self.throttled_seconds.clone());

        let help = "Records that a consumer group has not committed yet";
        registry.register("group_lag_records", help, self.group_lag_records.clone());
        let help = "Age of the oldest record that a consumer group has not committed yet";
        registry.register_with_unit("group_lag", help, Unit::Seconds, self.group_lag_seconds.clone());
        self.queue.register(registry);

        registry.register("fetches_parked", "Fetch requests waiting for records", self.fetches_parked.clone());
        registry.register("subscriptions", "Active push subscriptions", self.subscriptions.clone());
        registry.register("connections", "Open client connections", self.connections.clone());
        let help = "Connections rejected, by reason";
        register_with_alias(registry, "connections_rejected", help, &self.connections_rejected);
        registry.register_with_unit(
            "certificate_expiration_timestamp",
            "Expiry time of the listener's certificate, in seconds since the Unix epoch",
            Unit::Seconds,
            self.certificate_expiration_timestamp_seconds.clone(),
        );

        registry.register("partitions_led", "Partitions that this node leads", self.partitions_led.clone());
        let help = "Partitions with a replica on this node";
        registry.register("partitions_hosted", help, self.partitions_hosted.clone());
        registry.register("replicas_loaded", "Replicas on this node that are loaded", self.replicas_loaded.clone());
        let help = "Loaded replicas that this node has memory for";
        registry.register("replicas_loaded_max", help, self.replicas_loaded_max.clone());
        let help = "Replicas on this node that are damaged, under repair or failed";
        register_with_alias(registry, "replicas_unhealthy", help, &self.replicas_unhealthy);
        self.health.register(registry);
        let help = "Times that this node became a partition leader";
        registry.register("leaderships_won", help, self.leaderships_won.clone());
        registry.register("groups", "Consumer groups coordinated by this node", self.groups.clone());
        let help = "Members of the consumer groups coordinated by this node";
        registry.register("group_members", help, self.group_members.clone());
        let help = "Transactions coordinated by this node that are open or ending";
        registry.register("transactions_open", help, self.transactions_open.clone());
        let help = "Transactional ids kept by the coordinators that this node leads";
        registry.register("transactional_ids", help, self.transactional_ids.clone());
        let help = "Transactions coordinated by this node that have ended, by outcome";
        registry.register("transactions", help, self.transactions.clone());

        let help = "Bytes in use, by memory pool";
        registry.register_with_unit("pool_used", help, Unit::Bytes, self.pool_used_bytes.clone());
        registry.register_with_unit("pool_size", "Capacity, by memory pool", Unit::Bytes, self.pool_size_bytes.clone());
        registry.register("peers", "Peer nodes by liveness state, as seen by this node", self.peers.clone());

        let help = "Duration of write-ahead log flushes";
        registry.register_with_unit("wal_flush", help, Unit::Seconds, self.wal_flush_seconds.clone());
        registry.register("wal_flushes", "Flushes of the write-ahead log", self.wal_flushes.clone());
        let help = "Entries appended to this node's log, as a leader or a follower";
        registry.register("log_entries", help, self.log_entries.clone());
        let help = "Raft requests sent: appends, heartbeats, votes and checkpoints";
        registry.register("raft_messages", help, self.raft_messages.clone());
        let help = "Syncs of files, directories and the file system, including flushes";
        registry.register("disk_syncs", help, self.disk_syncs.clone());
        registry.register_with_unit("wal", "Bytes in the write-ahead log", Unit::Bytes, self.wal_bytes.clone());
        registry.register("wal_files", "Number of write-ahead log files", self.wal_files.clone());
        let help = "Disk space of the former write-ahead log files that hold large batches";
        registry.register_with_unit("shared_file", help, Unit::Bytes, self.shared_file_bytes.clone());
        let help = "Free space on the data directory's file system";
        registry.register_with_unit("disk_free", help, Unit::Bytes, self.disk_free_bytes.clone());
        self.storage.register(registry);
        self.mirrors.register(registry);
        self.archive.register(registry);
        self.paths.register(registry);
    }
}

/// Registers a metric under `name`, and under its released name from [`DEPRECATED_ALIASES`].
fn register_with_alias(registry: &mut Registry, name: &str, help: &str, metric: &(impl Metric + Clone)) {
    registry.register(name, help, metric.clone());
    for (_, alias) in DEPRECATED_ALIASES.into_iter().filter(|(current, _)| *current == name) {
        registry.register(alias, format!("Deprecated alias of highwater_{name}"), metric.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_metric_values_appear_in_openmetrics_output() {
        let metrics = Metrics::new(NodeId(3));
        metrics.clone().produce_bytes.inc_by(1_234);
        metrics.fetches_parked.set(7);
        metrics.produce_rejected.get_or_create(&ReasonLabel { reason: "full" }).inc();
        metrics.pool_used_bytes.get_or_create(&PoolLabel { pool: "produce" }).set(99);
        metrics.wal_flush_seconds.observe(0.001);

        let text = metrics.encode();
        for line in [
            "highwater_produce_bytes_total 1234",
            "highwater_fetches_parked 7",
            "highwater_produce_rejected_total{reason=\"full\"} 1",
            "highwater_pool_used_bytes{pool=\"produce\"} 99",
            "highwater_wal_flush_seconds_count 1",
            &format!("highwater_build_info{{version=\"{}\",node=\"3\"}} 1", env!("CARGO_PKG_VERSION")),
        ] {
            assert!(text.lines().any(|found| found == line), "{line} not found in\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }

    #[test]
    fn deprecated_metric_names_export_the_same_values_as_their_replacements() {
        let metrics = Metrics::new(NodeId(1));
        metrics.connections_rejected.get_or_create(&ReasonLabel { reason: "too_many" }).inc();
        metrics.produce_rejected.get_or_create(&ReasonLabel { reason: "overloaded" }).inc_by(2);
        metrics.replicas_unhealthy.set(3);

        let text = metrics.encode();
        let samples = |name: &str| {
            let prefix = format!("highwater_{name}");
            text.lines().filter_map(|line| line.strip_prefix(&prefix)).collect::<Vec<_>>()
        };
        for (name, alias) in DEPRECATED_ALIASES {
            assert_eq!(samples(name).len(), 1, "{name} not found in\n{text}");
            assert_eq!(samples(alias), samples(name), "{alias}");
            assert!(text.contains(&format!("# HELP highwater_{alias} Deprecated alias of highwater_{name}")), "{text}");
        }
    }

    #[test]
    fn metrics_of_topics_beyond_the_cardinality_limit_share_one_label_value() {
        let metrics = Metrics::new(NodeId(1));
        for n in 0..=limits::METRIC_LABEL_VALUES_MAX {
            for _ in 0..2 {
                metrics.topic_produce_records.get_or_create(&metrics.topic_label(&format!("t{n}"))).inc();
            }
        }

        let has_line = |line: &str| metrics.encode().lines().any(|found| found == line);
        assert!(has_line("highwater_topic_produce_records_total{topic=\"t0\"} 2"));
        assert!(has_line("highwater_topic_produce_records_total{topic=\"(others)\"} 2"));

        metrics.retain_topics(|topic| topic != "t0");
        assert!(!metrics.encode().contains("\"t0\""));
        assert_eq!(metrics.topic_label("t-new").topic, "t-new");
    }

    #[test]
    fn metric_family_names_are_unique() {
        let text = Metrics::new(NodeId(1)).encode();
        let mut names: Vec<_> =
            text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
        let registered = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), registered, "{names:#?}");
    }
}
