//! Every limit, with its unit and its reason. Defaults of the config are here too.
//!
//! Limits that depend on each other are held together by the assertions at the end: a build with a contradiction
//! does not compile.

#[doc(hidden)]
pub use crate::released::limits::*;

/// Bytes in a kibibyte.
pub const KIB: u32 = 1 << 10;
/// Bytes in a mebibyte.
pub const MIB: u32 = 1 << 20;

// ---- records and batches

/// Bytes of a batch, as stored. Large enough that the disk's and the network's per-batch costs vanish (256 KiB
/// suffice), small enough that 64 of them fit into the smallest useful pool.
pub const BATCH_BYTES_MAX: u32 = MIB;
/// Bytes of a batch's records before compression. A decompression bomb stops here; ordinary text compresses 16-fold at best.
pub const RECORDS_BYTES_MAX: u32 = 16 * MIB;
/// Bytes of a record before compression: length, attributes, two deltas, no key, no value, no headers take one each.
pub const RECORD_BYTES_MIN: u32 = 7;
/// Largest window that zstd may ask for, as a power of two: as much as the records themselves may have.
pub const ZSTD_WINDOW_LOG_MAX: u32 = 24;
/// Headers of a record that is built here. Each costs 56 bytes of memory for 2 of input.
pub const RECORD_HEADERS_MAX: u32 = 1_024;
/// Headers of a record that is read: some of Kafka's clients write thousands.
pub const RECORD_HEADERS_READ_MAX: u32 = 64 * KIB;

// ---- releases

/// Feature level of this release: nodes tell it each other, so that no entry is written that replicas of an older release refuse. The first
/// release tells none, which counts as 0. Level 1 has the setting `message.timestamp.after.max.ms`, level 2 work queues and the commands
/// for Kafka's clients.
pub const FEATURE_LEVEL: u32 = 2;

/// Feature level of the commands for Kafka's clients: deleting committed offsets, storing a group's roster, resuming a producer.
pub const KAFKA_COMMANDS_SINCE: u32 = 2;

// ---- topics and groups

/// Prefix of the names of the broker's own topics and groups: clients cannot create such names.
pub const RESERVED_PREFIX: &str = "__";
/// Partitions of a topic that is created without a number: one keeps all records in order.
pub const PARTITIONS_DEFAULT: u32 = 1;
/// Partitions of a topic. Each is a Raft group of up to 1.4 MB of memory per replica.
pub const PARTITIONS_PER_TOPIC_MAX: u32 = 1_000;
/// Replicas of a partition that one node hosts: memory of a replica that ever worked is 1.2–1.4 MB.
pub const REPLICAS_PER_NODE_MAX: u32 = 4_000;
/// Topics that metrics name, and pairs of group and topic: the rest counts as one, so that a scrape stays small.
pub const NAMED_IN_METRICS_MAX: usize = 200;
/// Memory of a replica that ever worked, in bytes, at most.
pub const REPLICA_BYTES: u32 = 1_400_000;
/// Replicas that a node takes however little memory it has: most of them are idle then.
pub const REPLICAS_PER_NODE_MIN: u32 = 250;
/// Replicas of a partition whose topic is created without a number, given as many nodes: one may fail.
pub const REPLICATION_FACTOR_DEFAULT: u32 = 3;
/// Replicas of a partition: five survive two failures; more only add latency.
pub const REPLICATION_FACTOR_MAX: u32 = 7;
/// Retention by age, in milliseconds: 7 days, as Kafka's users expect.
pub const RETENTION_MS_DEFAULT: u64 = 7 * 24 * 3_600_000;
/// Interval at which a leader looks for records to remove, in milliseconds.
pub const RETENTION_CHECK_MS_DEFAULT: u64 = 30_000;
/// Largest lead of a record's timestamp over the broker's clock, in milliseconds, where the topic sets none: 1 hour, as Kafka's since
/// KIP-937. A larger one was made by a wrong clock, or counts in another unit.
pub const TIMESTAMP_AFTER_MS_DEFAULT: u64 = 3_600_000;
/// Difference between two clocks, in milliseconds, above which one of them is wrong. Without any service that sets them, clocks drift by
/// about a second a day.
pub const CLOCK_APART_MS_MAX: u64 = 60_000;
/// Time for which a clock that jumped is not believed when no other node can confirm it, in milliseconds: an operator can set it right
/// meanwhile.
pub const CLOCK_DOUBT_MS: u64 = 3_600_000;
/// Producers that a partition remembers: 10,000 with five batches each are about 1 MB of checkpoint.
pub const PRODUCERS_PER_PARTITION_MAX: u32 = 10_000;
/// Silence after which a partition forgets a producer, in milliseconds: 1 day, longer than any client retries.
pub const PRODUCER_EXPIRY_MS: u64 = 24 * 3_600_000;
/// A partition with no more producers than this forgets none: some Kafka clients never recover from being forgotten.
pub const PRODUCERS_KEPT: u32 = 1_000;
/// Batches of a producer whose offsets a partition remembers: as many as Kafka's clients have in flight.
pub const PRODUCER_BATCHES_REMEMBERED: u32 = 5;
/// Time that a group waits for a member that lost its connection, in milliseconds.
pub const SESSION_GRACE_MS_DEFAULT: u64 = 10_000;
/// Shortest session timeout that a member may ask for, in milliseconds: a shorter one is over before a missing answer is noticed.
pub const SESSION_GRACE_MS_MIN: u64 = 1_000;
/// Longest session timeout that a member may ask for, in milliseconds: its partitions stand still meanwhile.
pub const SESSION_GRACE_MS_MAX: u64 = 30 * 60_000;
/// Time that a group without members keeps its offsets, in milliseconds: 7 days, as Kafka's users expect.
pub const GROUP_RETENTION_MS_DEFAULT: u64 = 7 * 24 * 3_600_000;
/// Groups of one coordinator: each takes about 1 KiB of its checkpoint, and more for its offsets.
pub const GROUPS_PER_COORDINATOR_MAX: u32 = 10_000;
/// Topics that a member subscribes to.
pub const TOPICS_PER_MEMBER_MAX: u32 = 1_000;
/// Members of a group: an assignment names each.
pub const MEMBERS_PER_GROUP_MAX: u32 = 1_000;
/// Bytes of the metadata beside a committed offset, as Kafka's.
pub const COMMIT_METADATA_BYTES_MAX: u32 = 4 * KIB;
/// Bytes of commit metadata that one coordinator keeps, of all its groups: they are in each of its checkpoints, which followers must get in
/// time. Above it offsets are committed without metadata.
pub const COORDINATOR_METADATA_BYTES_MAX: u64 = 64 * MIB as u64;

/// Queues of a topic: each has a cursor in each of its partitions.
pub const QUEUES_PER_TOPIC_MAX: usize = 32;
/// Runs of records that a queue keeps apart in a partition, up to about 150 bytes each: those settled out of order, and those that failed. Above
/// it new records wait.
pub const QUEUE_RUNS_MAX: usize = 100_000;
/// Records that the workers of a queue may have from a partition at a time.
pub const QUEUE_LEASED_MAX: usize = 100_000;
/// Records that one request can settle or renew.
pub const QUEUE_SETTLED_MAX: usize = 10_000;
/// Longest pause between two attempts at a record, in milliseconds: 10 minutes. Pauses double up to it, unless the first one is longer.
pub const QUEUE_PAUSE_MS_MAX: u64 = 600_000;
/// Dead records of a partition that wait to be copied to the dead-letter topic: above it the queue gives no others.
pub const QUEUE_DYING_MAX: u64 = 1_000;
/// Records of a partition that wait behind others of their key, at most 16 bytes each: above it the records behind them are not looked at.
pub const QUEUE_PARKED_MAX: usize = 2_000_000;
/// Bytes of decoded batches that a node keeps for its queues: two of the largest, or a usual one for each of a hundred partitions.
pub const QUEUE_TABLES_BYTES_MAX: usize = 32 << 20;
/// Longest time for which a record is scheduled ahead, in milliseconds: ten years. A time beyond it is in the wrong unit.
pub const SCHEDULE_AHEAD_MS_MAX: u64 = 3_653 * 86_400_000;
/// Bytes that are kept of the reason why a record failed.
pub const QUEUE_REASON_BYTES_MAX: usize = 500;

// ---- requests

/// Bytes of a frame's head in the native protocol: names and numbers of one request, never records.
pub const FRAME_HEAD_BYTES_MAX: u32 = MIB;
/// Bytes of an answer's head to clients of protocol version 2 and later: lists of all topics or groups of a large cluster.
pub const ANSWER_HEAD_BYTES_MAX: u32 = 32 * MIB;
/// Bytes of a frame's body: the batches of one request.
pub const FRAME_BODY_BYTES_MAX: u32 = 64 * MIB;
/// Bytes of a fetch response.
pub const FETCH_BYTES_MAX: u32 = 8 * MIB;
/// Bytes that a fetch takes from one partition in one turn, so that no partition starves the others.
pub const FETCH_PARTITION_BYTES_MAX: u32 = MIB;
/// Longest wait of a parked fetch, in milliseconds.
pub const FETCH_WAIT_MS_MAX: u32 = 120_000;
/// Partitions that one connection fetches from or is subscribed to.
pub const PARTITIONS_PER_SESSION_MAX: u32 = 10_000;
/// Default limit on a node's connections: about 50 KB each when idle.
pub const CONNECTIONS_DEFAULT: u32 = 10_000;
/// Share of all connections, one in this many, that one program (an address with a client's name) can have once half of them are taken: one
/// that forgets to close its clients locks out nobody else.
pub const CONNECTIONS_SHARE: u32 = 10;
/// Share of all connections, one in this many, that is kept for clients on the node's own machine: an operator always gets in.
pub const CONNECTIONS_KEPT: u32 = 100;
/// Bytes that may be under way to and from all clients together. Each new connection gets a part of them, from
/// [`CONNECTION_WINDOW_BYTES_MIN`] to [`CONNECTION_WINDOW_BYTES_MAX`].
pub const CONNECTION_WINDOWS_BYTES: u32 = 256 * MIB;
/// Smallest flow-control window of a connection, used when many are open: it still holds a whole batch.
pub const CONNECTION_WINDOW_BYTES_MIN: u32 = MIB;
/// Largest flow-control window of a connection, used when few are open: it fills a fast link between sites.
pub const CONNECTION_WINDOW_BYTES_MAX: u32 = 16 * MIB;
/// Connections of the HTTP listeners, each: monitors need a handful, and each takes an open file from the log.
pub const HTTP_CONNECTIONS_MAX: usize = 128;
/// Share of a byte pool, one part in this many, that one connection can have once half of the pool is taken.
pub const POOL_SHARE: u64 = 8;

/// Longest timeout that a client's program can set, in milliseconds: a year. A longer one means never, and could overflow a clock.
pub const PATIENCE_MS_MAX: u64 = 365 * 24 * 3_600_000;

// ---- back-pressure: bytes taken at admission and held to the answer

/// Bytes of produce requests in flight per node.
pub const PRODUCE_POOL_BYTES_DEFAULT: u64 = 64 * MIB as u64;
/// Bytes of fetch responses in flight per node.
pub const RESPONSE_POOL_BYTES_DEFAULT: u64 = 64 * MIB as u64;
/// Bytes of commits, joins and heartbeats in flight per node: small and apart, so that overload never blocks them.
pub const CONTROL_POOL_BYTES_DEFAULT: u64 = 8 * MIB as u64;
/// Bytes that each request takes from its pool at least, for its bookkeeping.
pub const REQUEST_BYTES_MIN: u32 = 1_024;

// ---- actors

/// Longest turn of an actor, in microseconds; then the other actors of its thread have theirs before it goes on.
pub const TURN_US_MAX: u64 = 200;
/// Waiters that one message to an arbiter wakes.
pub const FIRES_PER_MESSAGE_MAX: usize = 256;
/// Bytes after which a response writer yields.
pub const WRITER_YIELD_BYTES: usize = 256 * 1_024;
/// Leaderships that a node hands over at a time when it drains.
pub const TRANSFERS_AT_ONCE: usize = 8;
/// Time that a draining node waits for its clients, in milliseconds.
pub const DRAIN_MS_DEFAULT: u64 = 10_000;

// ---- log

/// Bytes of a write-ahead log file; `dev` takes [`WAL_FILE_BYTES_DEV`].
pub const WAL_FILE_BYTES_DEFAULT: u64 = 64 * MIB as u64;
/// Bytes of a write-ahead log file of `dev`: zero-filled at start, so small.
pub const WAL_FILE_BYTES_DEV: u64 = 8 * MIB as u64;
/// Write-ahead log files before appends are slowed.
pub const WAL_FILES_MAX_DEFAULT: u32 = 4;
/// Bytes of a segment: the unit of retention and of the Raft snapshot.
pub const SEGMENT_BYTES_DEFAULT: u64 = 128 * MIB as u64;
/// Memory for the newest entries, in bytes per data directory.
pub const CACHE_BYTES_DEFAULT: u64 = 256 * MIB as u64;
/// Memory for the newest batches, in bytes per node: consumers at the end of their partitions are served from it. Most of them are slices
/// of what the log's cache holds anyway.
pub const TAIL_BYTES_DEFAULT: u64 = 64 * MIB as u64;
/// Free bytes of the data directory's file system below which produce is refused (retriable).
pub const FREE_BYTES_MIN_DEFAULT: u64 = 1_024 * MIB as u64;

// ---- Raft: for one site, a dead leader is replaced within about a second

/// Heartbeat between nodes, in milliseconds.
pub const HEARTBEAT_MS_DEFAULT: u64 = 200;
/// Shortest election timeout, in milliseconds.
pub const ELECTION_MS_MIN_DEFAULT: u64 = 500;
/// Longest election timeout, in milliseconds: also a leader's lease, during which voters elect nobody else.
pub const ELECTION_MS_MAX_DEFAULT: u64 = 800;
/// Silence after which a node is suspected, in milliseconds.
pub const SUSPICION_MS_DEFAULT: u64 = 500;
/// The k-th live voter waits this long (k−1) times before it stands for election, in milliseconds.
pub const RANK_STEP_MS_DEFAULT: u64 = 150;
/// Timeout of a leadership transfer, in milliseconds.
pub const TRANSFER_MS_DEFAULT: u64 = 500;
/// Highest Raft term: clients see it as the leader epoch, a signed 32-bit number.
pub const TERM_MAX: u64 = i32::MAX as u64;

// ---- nodes and ids

/// Bound that no counter of a replicated machine reaches in the life of a cluster: a checkpoint with a larger one is damaged, and one can
/// be added to any counter that was read.
pub const COUNTER_END: u64 = 1 << 62;
/// Bytes of a cluster's name, and of a client's: peers accept no more, and a certificate's common name, which has 64, carries it with `CA
/// of ` before it.
pub const CERTIFIED_NAME_BYTES_MAX: usize = 40;
/// Exclusive upper bound of node ids. The first replica ids of seeds are their node ids; all later replica ids begin here.
pub const NODE_ID_END: u32 = 1 << 16;
/// Seeds of a cluster: the first voters of the controller group.
pub const SEEDS_MAX: usize = 7;
/// Raft group of the controller.
pub const CONTROLLER_GROUP: u64 = 0;
/// Maximum number of consumer group coordinators; they are the Raft groups from 1 to this number.
pub const COORDINATORS_MAX: u64 = 16;
/// First Raft group of a partition.
pub const PARTITION_GROUP_MIN: u64 = 1_024;
/// Counter bits of a producer id; above them are 23 bits of the cluster id, so that two clusters never give out the same.
pub const PRODUCER_COUNTER_BITS: u32 = 40;
/// Producer ids that a node takes from the controller at a time.
pub const PRODUCER_ID_BLOCK: u64 = 1_000;

// ---- ports; each further node of `dev` adds PORT_STEP

/// Native protocol, UDP.
pub const PORT_NATIVE: u16 = 7_420;
/// Replication between nodes, UDP.
pub const PORT_PEER: u16 = 7_421;
/// Heartbeats and votes between nodes, UDP.
pub const PORT_CONTROL: u16 = 7_422;
/// Health and metrics over HTTP, TCP.
pub const PORT_HTTP: u16 = 7_423;
/// Distance between the ports of neighbouring nodes of `dev`.
pub const PORT_STEP: u16 = 10;
/// Kafka's protocol, TCP: where its clients look for it. Each further node of `dev` has the next one.
pub const PORT_KAFKA: u16 = 9_092;

const _: () = {
    assert!(BATCH_BYTES_MAX <= RECORDS_BYTES_MAX);
    assert!(RECORDS_BYTES_MAX <= i32::MAX as u32, "lengths inside a batch are signed 32-bit numbers");
    assert!(1 << ZSTD_WINDOW_LOG_MAX <= RECORDS_BYTES_MAX);
    assert!(BATCH_BYTES_MAX <= FRAME_BODY_BYTES_MAX, "a batch fits into a frame");
    assert!(FETCH_BYTES_MAX <= FRAME_BODY_BYTES_MAX, "a fetch response fits into a frame");
    assert!(FETCH_PARTITION_BYTES_MAX >= BATCH_BYTES_MAX, "a whole batch is always returned");
    assert!(FETCH_PARTITION_BYTES_MAX <= FETCH_BYTES_MAX);
    assert!(PRODUCE_POOL_BYTES_DEFAULT >= FRAME_BODY_BYTES_MAX as u64, "the largest request is admitted");
    assert!(RESPONSE_POOL_BYTES_DEFAULT >= FETCH_BYTES_MAX as u64);
    assert!(RESPONSE_POOL_BYTES_DEFAULT >= ANSWER_HEAD_BYTES_MAX as u64, "the longest list has room");
    assert!(CONTROL_POOL_BYTES_DEFAULT >= FRAME_HEAD_BYTES_MAX as u64);
    assert!(CONNECTION_WINDOW_BYTES_MIN >= BATCH_BYTES_MAX && CONNECTION_WINDOW_BYTES_MAX <= CONNECTION_WINDOWS_BYTES);
    assert!(REQUEST_BYTES_MIN <= BATCH_BYTES_MAX);
    assert!(TAIL_BYTES_DEFAULT >= 4 * BATCH_BYTES_MAX as u64, "some batches are hot");
    assert!(SESSION_GRACE_MS_MIN <= SESSION_GRACE_MS_DEFAULT && SESSION_GRACE_MS_DEFAULT <= SESSION_GRACE_MS_MAX);
    assert!(WAL_FILE_BYTES_DEV <= WAL_FILE_BYTES_DEFAULT);
    assert!(WAL_FILE_BYTES_DEV >= 4 * BATCH_BYTES_MAX as u64, "a flush of some batches fits into a file");
    assert!(SEGMENT_BYTES_DEFAULT >= WAL_FILE_BYTES_DEFAULT);
    assert!(HEARTBEAT_MS_DEFAULT * 2 <= SUSPICION_MS_DEFAULT, "one lost heartbeat is no death");
    assert!(SUSPICION_MS_DEFAULT <= ELECTION_MS_MAX_DEFAULT, "else the lease has run out long before");
    assert!(ELECTION_MS_MIN_DEFAULT < ELECTION_MS_MAX_DEFAULT);
    assert!(REPLICATION_FACTOR_DEFAULT <= REPLICATION_FACTOR_MAX);
    assert!(CONTROLLER_GROUP + COORDINATORS_MAX < PARTITION_GROUP_MIN);
    assert!(PRODUCER_COUNTER_BITS + 23 == 63, "producer ids are positive in Kafka's i64");
    assert!(PORT_HTTP - PORT_NATIVE < PORT_STEP);
};
