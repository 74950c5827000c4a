//! A node's metrics, in Prometheus' text format (`/metrics`).
//!
//! The node owns the metrics and passes clones to its parts; each field's doc names its only writer. Among them are the
//! *broker* (the request handlers), *sessions* (the fetches and subscriptions of a connection) and *gateways* (the
//! listeners).
//!
//! Counters and gauges without labels are single atomics, so hot paths take no lock, except a read lock for per-topic
//! counters. Labels have few values, so that a scrape stays small whatever users do: no label names a client, and at
//! most [`limits::METRIC_LABEL_VALUES_MAX`] topics, or pairs of consumer group and topic, are named
//! ([`Metrics::topic_label`]).

use crate::{limits, types::NodeId};
use parking_lot::RwLock;
use prometheus_client::{
    encoding::{EncodeLabelSet, text},
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
        info::Info,
    },
    registry::{Metric, Registry, Unit},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The media type of [`Metrics::encode`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The media type of [`to_prometheus_text`].
pub const CONTENT_TYPE_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Renamed metrics, as current name and released name. Both are exported with the same value, so that existing
/// dashboards and alerts keep working.
const DEPRECATED_ALIASES: [(&str, &str); 3] = [
    ("connections_rejected", "connections_refused"),
    ("produce_rejected", "produce_refused"),
    ("replicas_unhealthy", "replicas_unwell"),
];

/// Converts the text of [`Metrics::encode`] to Prometheus' older format: the same samples, with families named like
/// their samples.
pub fn as_text(open_metrics: &str) -> String {
    let mut kinds = BTreeMap::new();
    let described = open_metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    kinds.extend(described);

    let named = |family: &str| match kinds.get(family) {
        Some(&"counter") => format!("{family}_total"),
        Some(&"info") => format!("{family}_info"),
        _ => family.to_owned(),
    };

    let line = |line: &str| match line.strip_prefix("# ").and_then(|said| said.split_once(' ')) {
        Some((what @ ("HELP" | "TYPE"), said)) => {
            let (family, said) = said.split_once(' ').unwrap_or((said, ""));
            let said = if what == "TYPE" && said == "info" { "gauge" } else { said };
            Some(format!("# {what} {} {said}\n", named(family)))
        }
        _ if line.starts_with('#') => None,
        _ => Some(format!("{line}\n")),
    };

    open_metrics.lines().filter_map(line).collect()
}

/// All metrics of a node. Clones share the same values.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    registry: Registry,
    families: Families,
    /// The topics that have a label of their own.
    topics: RwLock<BTreeSet<String>>,
}

/// The metrics by name, without their prefix `highwater_`.
#[derive(Debug)]
pub struct Families {
    /// Batches that were acknowledged. Written by the broker.
    pub produce_batches: Counter,
    /// Records that were acknowledged. Written by the broker.
    pub produce_records: Counter,
    /// Bytes of the batches that were acknowledged. Written by the broker.
    pub produce_bytes: Counter,
    /// Produce requests that were rejected, by reason. Written by the broker.
    pub produce_refused: Family<Reason, Counter>,
    /// Time from admission of a produce request to its response. Written by the broker.
    pub produce_seconds: Histogram,
    /// Fetches that were completed. Written by sessions.
    pub fetch_requests: Counter,
    /// Bytes of batches that were sent to consumers. Written by the broker.
    pub fetch_bytes: Counter,
    /// Records that were acknowledged, by topic. Written by the broker.
    pub topic_produce_records: Family<OfTopic, Counter>,
    /// Bytes of the batches that were acknowledged, by topic. Written by the broker.
    pub topic_produce_bytes: Family<OfTopic, Counter>,
    /// Bytes of batches that were sent to consumers, by topic. Written by the broker.
    pub topic_fetch_bytes: Family<OfTopic, Counter>,
    /// Records that a consumer group has not committed yet. Written periodically by the node that leads its
    /// coordinator.
    pub group_lag_records: Family<OfGroup, Gauge>,
    /// Approximate age of a consumer group's oldest uncommitted record. Written periodically by the node that leads the
    /// group's coordinator.
    pub group_lag_seconds: Family<OfGroup, Gauge>,
    /// Fetches that wait for records. Written by sessions.
    pub fetches_parked: Gauge,
    /// Subscriptions that records are pushed to. Written by sessions.
    pub subscriptions: Gauge,
    /// Connections of clients. Written by the node at each scrape.
    pub connections: Gauge,
    /// Connections that were rejected, by reason. Written by gateways.
    pub connections_refused: Family<Reason, Counter>,
    /// Expiry of the certificate that a listener presents, in seconds since 1970. Written by gateways.
    pub certificate_expiration_timestamp_seconds: Family<OfListener, Gauge>,
    /// Partitions that this node leads. Written by the node at each scrape.
    pub partitions_led: Gauge,
    /// Partitions of which this node has a replica. Written by the node at each scrape.
    pub partitions_hosted: Gauge,
    /// Replicas of this node that are damaged, under repair, or failed. Written by the node at each scrape.
    pub replicas_unwell: Gauge,
    /// Number of times that this node became the leader of a partition. Written by the partitions' leaders.
    pub leaderships_won: Counter,
    /// Consumer groups whose coordinator this node leads. Written by coordinators.
    pub groups: Gauge,
    /// Members of the groups whose coordinator this node leads. Written by coordinators.
    pub group_members: Gauge,
    /// Bytes in use of each memory pool (see `PoolLabel`). Written by the node at each scrape.
    pub pool_used_bytes: Family<Pool, Gauge>,
    /// Capacity of each memory pool, in bytes. Written by the node at each scrape.
    pub pool_size_bytes: Family<Pool, Gauge>,
    /// Number of peers by liveness, as this node sees them. Written by the node at each scrape.
    pub peers: Family<PeerState, Gauge>,
    /// How long a flush of the write-ahead log took, `fdatasync` included. Written by the log.
    pub wal_flush_seconds: Histogram,
    /// Bytes in the write-ahead log. Written by the node at each scrape.
    pub wal_bytes: Gauge,
    /// Files of the write-ahead log. Written by the node at each scrape.
    pub wal_files: Gauge,
    /// Free bytes on the data directory's file system. Written by the node at each scrape.
    pub disk_free_bytes: Gauge,
}

/// Metric label that says why a request or a connection was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Reason {
    /// An error code ([`Code::name`](crate::api::Code::name)); for a rejected connection `too_many`, `handshake` or
    /// `hello`.
    pub reason: &'static str,
}

/// Metric label that names a listener by its bind address.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct OfListener {
    /// The bind address, as in the config.
    pub listener: String,
}

/// Metric label that names a topic, or is [`OTHER_TOPICS`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct OfTopic {
    /// The topic's name.
    pub topic: String,
}

/// Metric labels that name a consumer group and a topic that it reads.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct OfGroup {
    /// The group's name.
    pub group: String,
    /// The topic's name.
    pub topic: String,
}

/// Label value shared by all topics without a label of their own; it is not a valid topic name.
pub const OTHERS: &str = "(others)";

/// Metric label that names a memory pool: a budget of bytes for requests in flight, or a cache.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Pool {
    /// The pool's name. `produce`, `response` and `control` reject requests when they are full; `tail` and `cache`
    /// evict their oldest entries.
    pub pool: &'static str,
}

/// The label for a peer's liveness.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerState {
    /// `alive`, `suspected` or `unknown`.
    pub state: &'static str,
}

impl Metrics {
    /// Creates the metrics of a node, all zero.
    pub fn new(node: NodeId) -> Self {
        let mut registry = Registry::with_prefix("highwater");
        let labels = vec![("version", env!("CARGO_PKG_VERSION").to_owned()), ("node", node.to_string())];
        registry.register("build", "Version and id of the node", Info::new(labels));
        let families = Families::default();
        families.register(&mut registry);
        Self(Arc::new(Inner { registry, families, topics: RwLock::default() }))
    }

    /// Returns a topic's label: its name for the first `METRIC_LABEL_VALUES_MAX` topics, `OTHER_TOPICS` for the rest.
    pub fn topic(&self, name: &str) -> OfTopic {
        let topics = &self.0.topics;
        let is_known = topics.read().contains(name);
        let is_named = is_known || {
            let mut topics = topics.write();
            topics.len() < limits::NAMED_IN_METRICS_MAX && (topics.insert(name.to_owned()) || topics.contains(name))
        };
        OfTopic { topic: if is_named { name } else { OTHERS }.to_owned() }
    }

    /// Drops the series of deleted topics, which frees their labels for other topics.
    pub fn keep_topics(&self, exists: impl Fn(&str) -> bool) {
        let mut topics = self.0.topics.write();
        let gone: Vec<_> = topics.iter().filter(|topic| !exists(topic)).cloned().collect();
        for topic in gone {
            topics.remove(&topic);
            let of = OfTopic { topic };
            for family in [&self.topic_produce_records, &self.topic_produce_bytes, &self.topic_fetch_bytes] {
                family.remove(&of);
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
    type Target = Families;
    fn deref(&self) -> &Families {
        &self.0.families
    }
}

impl Default for Families {
    fn default() -> Self {
        // 0.1 ms to 6.5 s: a flush of a fast disk is at the lower end, an election at the upper.
        let seconds = || Histogram::new(exponential_buckets(0.000_1, 2.0, 17));
        Self {
            produce_batches: Counter::default(),
            produce_records: Counter::default(),
            produce_bytes: Counter::default(),
            produce_refused: Family::default(),
            produce_seconds: seconds(),
            fetch_requests: Counter::default(),
            fetch_bytes: Counter::default(),
            topic_produce_records: Family::default(),
            topic_produce_bytes: Family::default(),
            topic_fetch_bytes: Family::default(),
            group_lag_records: Family::default(),
            group_lag_seconds: Family::default(),
            fetches_parked: Gauge::default(),
            subscriptions: Gauge::default(),
            connections: Gauge::default(),
            connections_refused: Family::default(),
            certificate_expiration_timestamp_seconds: Family::default(),
            partitions_led: Gauge::default(),
            partitions_hosted: Gauge::default(),
            replicas_unwell: Gauge::default(),
            leaderships_won: Counter::default(),
            groups: Gauge::default(),
            group_members: Gauge::default(),
            pool_used_bytes: Family::default(),
            pool_size_bytes: Family::default(),
            peers: Family::default(),
            wal_flush_seconds: seconds(),
            wal_bytes: Gauge::default(),
            wal_files: Gauge::default(),
            disk_free_bytes: Gauge::default(),
        }
    }
}

impl Families {
    fn register(&self, to: &mut Registry) {
        to.register("produce_batches", "Batches acknowledged", self.produce_batches.clone());
        to.register("produce_records", "Records acknowledged", self.produce_records.clone());
        to.register_with_unit("produce", "Bytes of batches acknowledged", Unit::Bytes, self.produce_bytes.clone());
        register_with_alias(to, "produce_rejected", "Produce requests rejected, by reason", &self.produce_refused);
        let help = "Produce request latency, from admission to response";
        to.register_with_unit("produce", help, Unit::Seconds, self.produce_seconds.clone());
        to.register("fetch_requests", "Fetch requests completed", self.fetch_requests.clone());
        to.register_with_unit("fetch", "Bytes of batches sent to consumers", Unit::Bytes, self.fetch_bytes.clone());

        to.register("topic_produce_records", "Records acknowledged, by topic", self.topic_produce_records.clone());
        let help = "Bytes of batches acknowledged, by topic";
        to.register_with_unit("topic_produce", help, Unit::Bytes, self.topic_produce_bytes.clone());
        let help = "Bytes of batches sent to consumers, by topic";
        to.register_with_unit("topic_fetch", help, Unit::Bytes, self.topic_fetch_bytes.clone());

        let help = "Records that a consumer group has not committed yet";
        to.register("group_lag_records", help, self.group_lag_records.clone());
        let help = "Age of the oldest record that a consumer group has not committed yet";
        to.register_with_unit("group_lag", help, Unit::Seconds, self.group_lag_seconds.clone());

        to.register("fetches_parked", "Fetch requests waiting for records", self.fetches_parked.clone());
        to.register("subscriptions", "Active push subscriptions", self.subscriptions.clone());
        to.register("connections", "Open client connections", self.connections.clone());
        register_with_alias(to, "connections_rejected", "Connections rejected, by reason", &self.connections_refused);
        to.register_with_unit(
            "certificate_expiration_timestamp",
            "Expiry time of the listener's certificate, in seconds since the Unix epoch",
            Unit::Seconds,
            self.certificate_expiration_timestamp_seconds.clone(),
        );

        to.register("partitions_led", "Partitions that this node leads", self.partitions_led.clone());
        to.register("partitions_hosted", "Partitions with a replica on this node", self.partitions_hosted.clone());
        let help = "Replicas on this node that are damaged, under repair or failed";
        register_with_alias(to, "replicas_unhealthy", help, &self.replicas_unwell);
        to.register("leaderships_won", "Times that this node became a partition leader", self.leaderships_won.clone());
        to.register("groups", "Consumer groups coordinated by this node", self.groups.clone());
        let help = "Members of the consumer groups coordinated by this node";
        to.register("group_members", help, self.group_members.clone());

        to.register_with_unit("pool_used", "Bytes in use, by memory pool", Unit::Bytes, self.pool_used_bytes.clone());
        to.register_with_unit("pool_size", "Capacity, by memory pool", Unit::Bytes, self.pool_size_bytes.clone());
        to.register("peers", "Peer nodes by liveness state, as seen by this node", self.peers.clone());

        let help = "Duration of write-ahead log flushes";
        to.register_with_unit("wal_flush", help, Unit::Seconds, self.wal_flush_seconds.clone());
        to.register_with_unit("wal", "Bytes in the write-ahead log", Unit::Bytes, self.wal_bytes.clone());
        to.register("wal_files", "Number of write-ahead log files", self.wal_files.clone());
        let help = "Free space on the data directory's file system";
        to.register_with_unit("disk_free", help, Unit::Bytes, self.disk_free_bytes.clone());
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
    fn what_is_counted_is_shown() {
        let metrics = Metrics::new(NodeId(3));
        metrics.clone().produce_bytes.inc_by(1_234);
        metrics.fetches_parked.set(7);
        metrics.produce_refused.get_or_create(&Reason { reason: "full" }).inc();
        metrics.pool_used_bytes.get_or_create(&Pool { pool: "produce" }).set(99);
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
    fn deprecated_aliases_export_the_same_values() {
        let metrics = Metrics::new(NodeId(1));
        metrics.connections_refused.get_or_create(&Reason { reason: "too_many" }).inc();
        metrics.produce_refused.get_or_create(&Reason { reason: "overloaded" }).inc_by(2);
        metrics.replicas_unwell.set(3);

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
    fn topics_are_named_up_to_a_number() {
        let metrics = Metrics::new(NodeId(1));
        for n in 0..=limits::NAMED_IN_METRICS_MAX {
            for _ in 0..2 {
                metrics.topic_produce_records.get_or_create(&metrics.topic(&format!("t{n}"))).inc();
            }
        }

        let shown = |line: &str| metrics.encode().lines().any(|found| found == line);
        assert!(shown("highwater_topic_produce_records_total{topic=\"t0\"} 2"));
        assert!(shown("highwater_topic_produce_records_total{topic=\"(others)\"} 2"));

        metrics.keep_topics(|topic| topic != "t0");
        assert!(!metrics.encode().contains("\"t0\""));
        assert_eq!(metrics.topic("t-new").topic, "t-new");
    }

    #[test]
    fn every_family_has_a_name_of_its_own() {
        let text = Metrics::new(NodeId(1)).encode();
        let mut names: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
        let registered = names.len();
        names.sort_unstable();
        names.dedup();
        // Families with labels are not shown until they have a value, so they are not counted here.
        assert_eq!((names.len(), registered), (21, 21), "{names:#?}");
    }
}
