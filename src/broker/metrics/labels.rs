//! The label sets that several parts of a node write.

use prometheus_client::encoding::EncodeLabelSet;

/// Metric label that says why a request or a connection was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabel {
    /// An error code ([`Code::name`](highwater_protocol::api::Code::name)); for a rejected connection `too_many`,
    /// `handshake` or `hello`.
    pub reason: &'static str,
}

/// Metric label that says how a transaction has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TransactionLabel {
    /// `committed` or `aborted`.
    pub outcome: &'static str,
}

/// Metric label that names a kind of quota.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct QuotaLabel {
    /// The name of a quota that limits a rate.
    pub quota: &'static str,
}

/// Metric label that names a listener by its bind address.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ListenerLabel {
    /// The bind address, as in the config.
    pub listener: String,
}

/// Metric label that names a topic, or is [`OTHER_TOPICS_LABEL`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TopicLabel {
    /// The topic's name.
    pub topic: String,
}

/// Metric labels that name a consumer group and a topic that it reads.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ConsumerGroupLabels {
    /// The group's name.
    pub group: String,
    /// The topic's name.
    pub topic: String,
}

/// Label value shared by all topics without a label of their own; it is not a valid topic name.
pub const OTHER_TOPICS_LABEL: &str = "(others)";

/// Metric label that names a memory pool: a budget of bytes for requests in flight, or a cache.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PoolLabel {
    /// The pool's name. `produce`, `response` and `control` reject requests when they are full; `tail`, `cache`
    /// and `index` evict their oldest entries.
    pub pool: &'static str,
}

/// The label for a peer's liveness.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerStateLabel {
    /// `alive`, `suspected` or `unknown`.
    pub state: &'static str,
}
