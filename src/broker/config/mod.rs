//! Configuration of a node: the keys of its file, their defaults, and their validation.
//!
//! ```toml
//! [cluster]      # the same on all nodes: name, seeds
//! [raft]         # timings of failure detection and elections
//! [node]         # this node: id, data directory, where its peers reach it
//! [[listener]]   # where clients reach it
//! [tls] [oauth] [log] [pools] [topics] [retention] [archive] [groups]
//! ```
//!
//! **Invariants**
//! - A [`Config`] that [`Config::parse`] returned has passed the rules in `check`: no port conflicts, no listener
//!   exposed to the network by accident, and consistent timings.
//! - Every key has a default ([`Config::default`], for listeners [`Listeners::file_defaults`]) and is listed in
//!   `config/highwater.toml`; a test compares the two.
//! - Once syntax and types are right, all problems of a file are found at once, each with its line;
//!   an unknown key is a problem, never ignored.
//!
//! [`Variables`] override the keys of a file. Relative paths are relative to the node's working directory.

mod archive;
mod check;
mod listener;
mod load;
mod oauth;
mod released;
#[doc(hidden)]
pub mod source;
#[cfg(test)]
mod tests;
mod variables;

pub use archive::{Archive, BucketLocation, CredentialSource};
pub use highwater_protocol::types::Address;
pub use listener::{Listener, ListenerKind, Protocol, TlsMode};
pub use load::{Problem, Problems};
pub use oauth::OAuth;
pub use variables::Variables;

use highwater_protocol::{limits, types::NodeId};
use serde::{Deserialize, Serialize};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

/// Configuration of a node. Its sections gain fields in later releases: build them with `..Default::default()`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Settings that all nodes of the cluster share.
    pub cluster: Cluster,
    /// Id, data directory and addresses of this node.
    pub node: Node,
    /// Listeners for clients.
    #[serde(rename = "listener", default = "Listeners::file_defaults")]
    pub listeners: Listeners,
    /// Certificates and key.
    pub tls: Tls,
    /// The provider of the JWTs that clients may log in with.
    #[serde(skip_serializing_if = "OAuth::is_unset")]
    pub oauth: OAuth,
    /// Sizes of the log's files on disk and of its caches in memory.
    pub log: Log,
    /// Limits on the bytes of requests in flight, and on client connections.
    pub pools: Pools,
    /// Timings of failure detection and elections.
    pub raft: Raft,
    /// Defaults of new topics.
    pub topics: Topics,
    /// Default retention, for topics without retention settings of their own.
    pub retention: Retention,
    /// The bucket of tiered topics.
    #[serde(skip_serializing_if = "Archive::is_unset")]
    pub archive: Archive,
    /// Settings of consumer groups.
    pub groups: Groups,
}

/// `[cluster]`: identical on the seeds, which compare it by [`digest`](Self::digest) before they bootstrap the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cluster {
    /// Name of the cluster; certificates carry it.
    pub name: String,
    /// Nodes that bootstrap the cluster and are the first voters of its controller; they must all have the same list. A
    /// node that joins later may list any running nodes.
    pub seeds: Vec<Seed>,
    /// Number of coordinators (Raft groups) that share the consumer groups between them.
    pub home_groups: u64,
    /// Number of voters that the controller and each coordinator grow to when there are enough nodes: 3 or 5. Lowering
    /// it does not shrink them.
    pub voters: u32,
}

/// Node that bootstraps the cluster together with the other seeds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed {
    /// Id of the node.
    pub id: NodeId,
    /// Address of the seed's replication port (UDP) for other nodes.
    pub peer: Address,
    /// Address of the seed's control port (UDP) for other nodes.
    pub control: Address,
}

/// `[node]`: the settings that differ from node to node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    /// Id of the node, from 1, never used twice in the cluster.
    pub id: NodeId,
    /// Directory for all data of the node; no other node may use it.
    pub data_dir: PathBuf,
    /// Number of threads that run partitions and connections; 0 means the number of cores minus one, but at least one.
    pub arbiters: usize,
    /// Local address for replication from other nodes (UDP).
    pub peer_bind: SocketAddr,
    /// Local address for heartbeats and votes (UDP).
    pub control_bind: SocketAddr,
    /// Address at which other nodes reach `peer_bind`; a seed's is in `[cluster]`. Default: `peer_bind`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_advertised: Option<Address>,
    /// Address at which other nodes reach `control_bind`; a seed's is in `[cluster]`. Default: `control_bind`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub control_advertised: Option<Address>,
    /// Time that a stopping node waits for its clients, in milliseconds.
    pub drain_ms: u64,
    /// Rack or zone of the node; empty for none. A partition's replicas are spread over racks, and Kafka consumers with
    /// the same `client.rack` read from this node's replicas.
    pub rack: String,
    /// Directory of the files that the URLs of mirrors name: passwords, keys and certificates. Default:
    /// `highwater-secrets`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secrets_dir: Option<PathBuf>,
}

/// All `[[listener]]` tables. None by default: a node that a program embeds opens no port unless it is configured to. A
/// file without any gets [`Listeners::file_defaults`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Listeners(pub Vec<Listener>);

/// `[tls]`: certificates and key, in files as `highwater cert` writes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tls {
    /// Certificate of the cluster's CA.
    pub ca: PathBuf,
    /// Certificate of this node.
    pub certificate: PathBuf,
    /// Private key of this node.
    pub key: PathBuf,
    /// Revocation lists of the CA: certificates on them are rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revoked: Option<PathBuf>,
}

/// `[log]`: sizes of the replicated log on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Log {
    /// Bytes of a write-ahead log file.
    pub wal_file_bytes: u64,
    /// Number of write-ahead log files above which appends are slowed.
    pub wal_files_max: u32,
    /// Size of a partition's segment file, in bytes; retention by size removes whole segments.
    pub segment_bytes: u64,
    /// Memory for the newest records, in bytes: for replication, and for consumers that lag slightly.
    pub cache_bytes: u64,
    /// Memory for the newest batches, in bytes: for consumers at the end of their partitions.
    pub tail_bytes: u64,
    /// Minimum free space of the file system, in bytes. Below it, the node stores no new records.
    pub free_bytes_min: u64,
    /// Whether large batches stay in the write-ahead log's files, instead of being copied to segments.
    pub shared_files: bool,
    /// Interval at which the scrubber verifies all stored data, in milliseconds; 0: only on request.
    pub scrub_interval_ms: u64,
    /// Highest rate at which the scrubber reads, in bytes per second.
    pub scrub_bytes_per_s: u64,
}

/// `[pools]`: limits on the bytes of requests in flight and on connections. Above a byte limit requests are rejected as
/// overloaded, and clients retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pools {
    /// Limit on the bytes of produce requests in flight.
    pub produce_bytes: u64,
    /// Limit on the bytes of fetch responses that are not sent yet.
    pub response_bytes: u64,
    /// Limit on the bytes in flight of control requests: offset commits, consumer group joins and heartbeats.
    pub control_bytes: u64,
    /// Maximum number of client connections.
    pub connections: u32,
}

/// `[raft]`: timings of failure detection and elections. They may differ between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Raft {
    /// Interval between the heartbeats of an active partition's leader, in milliseconds.
    pub heartbeat_ms: u64,
    /// Time without heartbeats after which a node is suspected to be dead, in milliseconds.
    pub suspicion_ms: u64,
    /// Longest delay between a voter's election attempts, in milliseconds.
    pub election_ms_min: u64,
    /// The leader's lease, in milliseconds: a voter elects no other leader for this long after its last contact.
    pub election_ms_max: u64,
    /// Stagger of elections, in milliseconds: each voter becomes a candidate this much later than the voter ranked
    /// before it.
    pub rank_step_ms: u64,
    /// Timeout of a leadership transfer, in milliseconds.
    pub transfer_ms: u64,
}

/// `[topics]`: defaults of new topics, and how many replicas this node may host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Topics {
    /// Partitions of a new topic.
    pub partitions: u32,
    /// Replicas of each partition; fewer when there are fewer nodes.
    pub replication_factor: u32,
    /// Maximum number of replicas that this node hosts; 0: as many as it has memory for.
    pub replicas_max: u32,
    /// Number of replicas that may be loaded at once; 0: as many as the node has memory for.
    pub loaded_replicas_max: u32,
    /// Whether a topic that a Kafka client requests is created when it does not exist.
    pub auto_create: bool,
    /// Time for which a deleted topic can be undeleted, and what a repair discards is kept, in milliseconds.
    pub delete_grace_ms: u64,
}

/// `[retention]`: age and size above which records are removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    /// Age at which records are removed, in milliseconds; -1: never.
    pub ms: RetentionLimit,
    /// Bytes per partition above which the oldest segments are removed; -1: no limit.
    pub bytes: RetentionLimit,
    /// Interval at which a node checks for records to remove, in milliseconds.
    pub check_ms: u64,
    /// Memory for the keys of the partition that is being compacted, in bytes.
    pub compaction_bytes: u64,
}

/// Limit of retention: a number, or `None` for no limit (-1 in a file).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "i64", into = "i64")]
pub struct RetentionLimit(pub Option<u64>);

impl TryFrom<i64> for RetentionLimit {
    type Error = String;
    fn try_from(n: i64) -> Result<Self, String> {
        match (n, u64::try_from(n)) {
            (-1, _) => Ok(Self(None)),
            (_, Ok(n)) => Ok(Self(Some(n))),
            (n, Err(_)) => Err(format!("invalid limit {n}: expected a non-negative number, or -1 for no limit")),
        }
    }
}

impl From<RetentionLimit> for i64 {
    fn from(limit: RetentionLimit) -> i64 {
        limit.0.map_or(-1, |n| i64::try_from(n).unwrap_or(i64::MAX))
    }
}

/// `[groups]`: settings of consumer groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Groups {
    /// Time that a consumer group waits for a member that lost its connection, in milliseconds.
    pub session_grace_ms: u64,
    /// Time after which the offsets of a consumer group without members or commits are deleted, in milliseconds; -1:
    /// never.
    pub retention_ms: RetentionLimit,
    /// Longest timeout that a producer may set for its transactions, in milliseconds.
    pub transaction_timeout_ms_max: u32,
}

const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

impl Default for Cluster {
    fn default() -> Self {
        let seed = Seed {
            id: NodeId(1),
            peer: loopback(limits::PORT_PEER).into(),
            control: loopback(limits::PORT_CONTROL).into(),
        };
        Self { name: "highwater".into(), seeds: vec![seed], home_groups: limits::COORDINATORS_MAX, voters: 3 }
    }
}

impl Default for Node {
    fn default() -> Self {
        Self {
            id: NodeId(1),
            data_dir: "highwater-data/node-1".into(),
            secrets_dir: None,
            arbiters: 0,
            peer_bind: loopback(limits::PORT_PEER),
            control_bind: loopback(limits::PORT_CONTROL),
            peer_advertised: None,
            control_advertised: None,
            drain_ms: limits::DRAIN_MS_DEFAULT,
            rack: String::new(),
        }
    }
}

impl Listeners {
    /// Returns the default listeners for a config file without `[[listener]]` tables: native and HTTP, on loopback.
    pub fn file_defaults() -> Self {
        Self(vec![
            Listener::with_protocol(Protocol::Native, loopback(limits::PORT_NATIVE)),
            #[cfg(feature = "http")]
            Listener::with_protocol(Protocol::Http, loopback(limits::PORT_HTTP)),
        ])
    }
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            ca: "highwater-certs/ca.pem".into(),
            certificate: "highwater-certs/node-1.pem".into(),
            key: "highwater-certs/node-1.key".into(),
            revoked: None,
        }
    }
}

impl Default for Log {
    fn default() -> Self {
        Self {
            wal_file_bytes: limits::WAL_FILE_BYTES_DEFAULT,
            wal_files_max: limits::WAL_FILES_MAX_DEFAULT,
            segment_bytes: limits::SEGMENT_BYTES_DEFAULT,
            cache_bytes: limits::CACHE_BYTES_DEFAULT,
            tail_bytes: limits::TAIL_BYTES_DEFAULT,
            free_bytes_min: limits::FREE_BYTES_MIN_DEFAULT,
            shared_files: true,
            scrub_interval_ms: limits::SCRUB_INTERVAL_MS_DEFAULT,
            scrub_bytes_per_s: limits::SCRUB_BYTES_PER_S_DEFAULT,
        }
    }
}

impl Default for Pools {
    fn default() -> Self {
        Self {
            produce_bytes: limits::PRODUCE_POOL_BYTES_DEFAULT,
            response_bytes: limits::RESPONSE_POOL_BYTES_DEFAULT,
            control_bytes: limits::CONTROL_POOL_BYTES_DEFAULT,
            connections: limits::CONNECTIONS_DEFAULT,
        }
    }
}

impl Default for Raft {
    fn default() -> Self {
        Self {
            heartbeat_ms: limits::HEARTBEAT_MS_DEFAULT,
            suspicion_ms: limits::SUSPICION_MS_DEFAULT,
            election_ms_min: limits::ELECTION_MS_MIN_DEFAULT,
            election_ms_max: limits::ELECTION_MS_MAX_DEFAULT,
            rank_step_ms: limits::RANK_STEP_MS_DEFAULT,
            transfer_ms: limits::TRANSFER_MS_DEFAULT,
        }
    }
}

impl Default for Topics {
    fn default() -> Self {
        Self {
            partitions: limits::PARTITIONS_DEFAULT,
            replication_factor: limits::REPLICATION_FACTOR_DEFAULT,
            replicas_max: 0,
            loaded_replicas_max: 0,
            auto_create: true,
            delete_grace_ms: 86_400_000,
        }
    }
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            ms: RetentionLimit(Some(limits::RETENTION_MS_DEFAULT)),
            bytes: RetentionLimit(None),
            check_ms: limits::RETENTION_CHECK_MS_DEFAULT,
            compaction_bytes: limits::COMPACTION_BYTES_DEFAULT,
        }
    }
}

impl Default for Groups {
    fn default() -> Self {
        Self {
            session_grace_ms: limits::SESSION_GRACE_MS_DEFAULT,
            retention_ms: RetentionLimit(Some(limits::GROUP_RETENTION_MS_DEFAULT)),
            transaction_timeout_ms_max: limits::TRANSACTION_TIMEOUT_MS_MAX,
        }
    }
}

impl Config {
    /// Creates the config of node `id` (from 1) in a cluster of `nodes` nodes on this machine, as in
    /// `config/node-N.toml` and as `dev` starts them: ports 7420 and up, ten apart.
    ///
    /// # Panics
    /// When `id` is not in `1..=nodes`, or there are more nodes than ports for them.
    pub fn local(id: u16, nodes: u16) -> Self {
        assert!((1..=nodes).contains(&id), "node id {id} is not in 1..={nodes}");
        let port = |id: u16, base: u16| base + (id - 1) * limits::PORT_STEP;
        let seed = |id: u16| Seed {
            id: NodeId(id.into()),
            peer: loopback(port(id, limits::PORT_PEER)).into(),
            control: loopback(port(id, limits::PORT_CONTROL)).into(),
        };

        let mut config = Self::default();
        config.cluster.seeds = (1..=nodes).map(seed).collect();
        config.listeners = Listeners::file_defaults();
        config.node.id = NodeId(id.into());
        config.node.data_dir = format!("highwater-data/node-{id}").into();
        config.node.peer_bind.set_port(port(id, limits::PORT_PEER));
        config.node.control_bind.set_port(port(id, limits::PORT_CONTROL));
        for listener in &mut config.listeners.0 {
            listener.bind.set_port(port(id, listener.bind.port()));
        }

        config.tls.certificate = format!("highwater-certs/node-{id}.pem").into();
        config.tls.key = format!("highwater-certs/node-{id}.key").into();
        config
    }

    /// Serializes the config as TOML text, which [`Config::parse`] reads back to an equal config.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("every config value is a string, number, list or table")
    }

    /// Addresses at which other nodes reach this one: for replication and for control.
    pub fn advertised_to_peers(&self) -> (Address, Address) {
        let seed = self.cluster.seeds.iter().find(|seed| seed.id == self.node.id);
        let choose = |configured: &Option<Address>, seed: Option<&Address>, bind: SocketAddr| {
            configured.as_ref().or(seed).cloned().unwrap_or_else(|| bind.into())
        };
        (
            choose(&self.node.peer_advertised, seed.map(|s| &s.peer), self.node.peer_bind),
            choose(&self.node.control_advertised, seed.map(|s| &s.control), self.node.control_bind),
        )
    }

    /// Returns a hash of the sections that nodes compare: `[cluster]` in the upper 32 bits, `[raft]` in the lower 32.
    pub fn digest(&self) -> u64 {
        (self.cluster.digest() & !RAFT_DIGEST_MASK) | (self.raft.digest() & RAFT_DIGEST_MASK)
    }

    /// Whether two nodes differ in `[cluster]`, by their [digests](Self::digest).
    #[doc(hidden)]
    pub fn cluster_section_differs(left: u64, right: u64) -> bool {
        (left ^ right) & !RAFT_DIGEST_MASK != 0
    }

    /// Names the sections in which two nodes differ, by their [digests](Self::digest); `None` when they agree.
    pub fn sections_that_differ(left: u64, right: u64) -> Option<&'static str> {
        match (Self::cluster_section_differs(left, right), (left ^ right) & RAFT_DIGEST_MASK != 0) {
            (false, false) => None,
            (true, false) => Some("[cluster]"),
            (false, true) => Some("[raft]"),
            (true, true) => Some("[cluster] and [raft]"),
        }
    }
}

/// Bits of a digest that belong to `[raft]`.
const RAFT_DIGEST_MASK: u64 = u32::MAX as u64;

/// Hashes text with FNV-1a.
fn fnv1a(canonical: &str) -> u64 {
    canonical.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

impl Cluster {
    /// Whether `node` is the only seed.
    pub fn is_only(&self, node: NodeId) -> bool {
        self.seeds.len() == 1 && self.seeds[0].id == node
    }

    /// Returns a hash of the section that ignores `voters` and the order of the seeds; nodes with equal hashes are
    /// configured for the same cluster. It detects mistakes, not attacks: nodes authenticate by certificate.
    pub fn digest(&self) -> u64 {
        let mut seeds: Vec<_> = self.seeds.iter().collect();
        seeds.sort_by_key(|seed| seed.id);
        let mut canonical = format!("1\n{}\n{}\n", self.name, self.home_groups);
        for seed in seeds {
            canonical += &format!("{} {} {}\n", seed.id, seed.peer, seed.control);
        }
        fnv1a(&canonical)
    }
}

impl Raft {
    /// Digest of the section: nodes with the same digest have the same timings.
    pub fn digest(&self) -> u64 {
        let Self { heartbeat_ms, suspicion_ms, election_ms_min, election_ms_max, rank_step_ms, transfer_ms } = self;
        fnv1a(&format!(
            "1\n{heartbeat_ms}\n{suspicion_ms}\n{election_ms_min}\n{election_ms_max}\n{rank_step_ms}\n{transfer_ms}\n"
        ))
    }
}

#[cfg(test)]
mod digest_tests {
    use super::*;

    fn differing_sections(change: impl Fn(&mut Config)) -> Option<&'static str> {
        let one = Config::local(1, 3);
        let mut other = Config::local(2, 3);
        change(&mut other);
        Config::sections_that_differ(one.digest(), other.digest())
    }

    #[test]
    fn config_digest_shows_which_section_differs_between_nodes() {
        assert_eq!(differing_sections(|_| ()), None, "per-node settings should not count as a config mismatch");
        assert_eq!(differing_sections(|c| c.log.cache_bytes += 1), None);
        assert_eq!(differing_sections(|c| c.cluster.home_groups = 4), Some("[cluster]"));

        let raft: [fn(&mut Raft) -> &mut u64; 6] = [
            |raft| &mut raft.heartbeat_ms,
            |raft| &mut raft.suspicion_ms,
            |raft| &mut raft.election_ms_min,
            |raft| &mut raft.election_ms_max,
            |raft| &mut raft.rank_step_ms,
            |raft| &mut raft.transfer_ms,
        ];
        for timing in raft {
            assert_eq!(differing_sections(|c| *timing(&mut c.raft) += 1), Some("[raft]"));
        }

        assert_eq!(
            differing_sections(|c| {
                c.cluster.name.push('x');
                c.raft.election_ms_max += 1;
            }),
            Some("[cluster] and [raft]")
        );

        // Nodes of different releases exchange the digest: it may change only with the version number that leads the
        // hashed text.
        assert_eq!(format!("{:016x}", Config::local(1, 3).digest()), "fb289f62ae30d267");
    }
}
