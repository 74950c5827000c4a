//! The history of clients' operations and results: one event per line of JSON. It is the checker's only input.
//!
//! Outcomes follow Jepsen's: `ok` certainly happened, `fail` certainly did not, `info` is unknown. `fail` is written
//! only when it is certain. Times are microseconds since the start of the run (virtual in simulation); a sequence
//! number orders events of one instant.
//!
//! A process is a client or a node, by its numeric id. A fault is a failure that the run injects; healing is the end of
//! all faults. "At the end" marks events of the last phase of a run, after healing.

mod compaction;
mod health;
mod membership;
mod node_event;
mod operation;
mod queue_event;
mod storage;
mod subscription;
mod transaction;

pub use compaction::{CompactionEvent, FoundWrite};
pub use health::{HealthSample, Outages, UnhealthyPartitions};
pub use membership::{ClusterLayout, GroupLayout, MembershipChange};
pub use node_event::NodeEvent;
pub use operation::{FailureReason, Operation};
pub use queue_event::{JobDetails, QueueEvent};
pub use storage::StorageEvent;
pub use subscription::{Subscription, SubscriptionEvent};
pub use transaction::{TransactionEvent, TransactionTopic};

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of a partition of the run's main topic.
pub type Partition = u32;
/// A record's value, unique in the run: the producer's id in the upper 32 bits, its record counter in the lower.
pub type Value = u64;

/// The value that stands for a record whose bytes no producer could have written. No producer sends this value.
pub const CORRUPT_VALUE: Value = 0;

/// The epoch in an acknowledgement whose protocol reports none. No record has a higher one.
pub const UNKNOWN_EPOCH: u64 = u64::MAX;

/// An event of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Time at which the event was recorded, in microseconds.
    pub at: u64,
    /// Id of the client or node that acted.
    pub process: u32,
    /// The event's kind and data.
    #[serde(flatten)]
    pub kind: EventKind,
}

/// The kind and data of an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "e", rename_all = "snake_case")]
pub enum EventKind {
    /// A producer hands a record to the client library. A producer's values for one partition are sent in the order of
    /// these events.
    Send {
        /// The partition.
        partition: Partition,
        /// The record's value.
        value: Value,
    },
    /// A send was acknowledged.
    SendOk {
        /// The partition.
        partition: Partition,
        /// The record's value.
        value: Value,
        /// The record's offset.
        offset: u64,
        /// Epoch of the acknowledging leader, or [`UNKNOWN_EPOCH`].
        epoch: u64,
    },
    /// A send was acknowledged as durable, by a response without an offset.
    SendOkWithoutOffset {
        /// The partition.
        partition: Partition,
        /// The record's value.
        value: Value,
    },
    /// A send failed and certainly was not appended.
    SendFail {
        /// The partition.
        partition: Partition,
        /// The record's value.
        value: Value,
    },
    /// A send's outcome is unknown.
    SendInfo {
        /// The partition.
        partition: Partition,
        /// The record's value.
        value: Value,
    },
    /// Records were delivered to a consumer.
    Poll {
        /// The partition.
        partition: Partition,
        /// The records as `(offset, value)`, in the order of delivery.
        records: Vec<(u64, Value)>,
        /// Whether the reader consumes assigned partitions without a group; such a reader may not skip records.
        assigned: bool,
    },
    /// A reader moved to another offset or was replaced by a new one: the check for consecutive offsets restarts.
    Seek {
        /// The partition.
        partition: Partition,
    },
    /// A consumer received an out-of-range error.
    OutOfRange {
        /// The partition.
        partition: Partition,
        /// The offset that the consumer requested.
        offset: u64,
    },
    /// A client queried the high watermark.
    #[serde(rename = "latest")]
    WatermarkQueried {
        /// The partition.
        partition: Partition,
        /// Time of the request, in microseconds.
        #[serde(rename = "asked")]
        requested_at: u64,
        /// The high watermark in the response.
        offset: u64,
    },
    /// A member of a consumer group started: the group must receive every record.
    Joined {
        /// The consumer group's id in this history.
        group: u32,
    },
    /// An administrator requests a change.
    Admin {
        /// The requested change.
        operation: Operation,
    },
    /// An administrator's change was acknowledged.
    AdminOk {
        /// The requested change.
        operation: Operation,
    },
    /// An administrator's change was rejected.
    AdminFail {
        /// The requested change.
        operation: Operation,
        /// The reason for the rejection.
        #[serde(rename = "because")]
        reason: FailureReason,
    },
    /// The outcome of an administrator's change is unknown; it may still take effect.
    AdminInfo {
        /// The requested change.
        operation: Operation,
    },
    /// A client listed the topics.
    #[serde(rename = "topics")]
    TopicsListed {
        /// Number of partitions of each topic, by name.
        topics: BTreeMap<String, u32>,
        /// Whether this is the run's final listing, from an up-to-date node after healing; earlier listings may be
        /// stale.
        #[serde(rename = "last")]
        is_final: bool,
    },
    /// A client queried a consumer group's committed offset.
    #[serde(rename = "committed")]
    CommitQueried {
        /// The consumer group's id in this history.
        group: u32,
        /// The partition.
        partition: Partition,
        /// Time of the request, in microseconds.
        #[serde(rename = "asked")]
        requested_at: u64,
        /// The committed offset in the response.
        offset: u64,
    },
    /// A member's commit was acknowledged.
    CommitOk {
        /// The consumer group's id in this history.
        group: u32,
        /// The partition.
        partition: Partition,
        /// Time at which the member requested the commit, in microseconds.
        #[serde(rename = "asked")]
        requested_at: u64,
        /// The committed offset.
        offset: u64,
    },
    /// A commit's outcome is unknown. This includes rejected commits, since an earlier attempt may have been accepted.
    CommitInfo {
        /// The consumer group's id in this history.
        group: u32,
        /// The partition.
        partition: Partition,
        /// The offset that the member tried to commit.
        offset: u64,
    },
    /// A group member's poll returned records. They follow as the member's `Delivered` events for this group, up to its
    /// next `MemberPolled`.
    #[serde(rename = "polled")]
    MemberPolled {
        /// The consumer group's id in this history.
        group: u32,
    },
    /// A record was delivered to a group member.
    #[serde(rename = "given")]
    Delivered {
        /// The consumer group's id in this history.
        group: u32,
        /// The partition.
        partition: Partition,
        /// The record's offset.
        offset: u64,
        /// The record's value.
        value: Value,
        /// Epoch of the leader that appended the record.
        epoch: u64,
        /// Whether the delivery was marked as a possible redelivery.
        redelivered: bool,
    },
    /// A summary of one replica's content, read at the end of the run, after healing.
    #[serde(rename = "replica")]
    ReplicaDigest {
        /// Id of the node that hosts the replica.
        node: u32,
        /// The partition.
        partition: Partition,
        /// The offset of the first record that the replica served.
        log_start: u64,
        /// The offset after the last record that the replica served.
        high_watermark: u64,
        /// A hash over all served bytes.
        digest: u64,
    },
    /// A served batch failed verification.
    #[serde(rename = "damaged")]
    DamagedBatch {
        /// The partition.
        partition: Partition,
        /// Description of the problem.
        text: String,
    },
    /// A node reported an internal event. `process` is the node.
    #[serde(rename = "saw")]
    Node {
        /// Identifies the run of the node's process; it changes with each restart.
        #[serde(rename = "life")]
        incarnation: u64,
        /// The internal event.
        #[serde(flatten)]
        node_event: NodeEvent,
    },
    /// At the end: a read of everything from the log start, by a fresh reader.
    #[serde(rename = "final")]
    FinalRead {
        /// The partition.
        partition: Partition,
        /// The log start: retention removed the records below this offset.
        start: u64,
        /// The records read, as `(offset, value)`.
        records: Vec<(u64, Value)>,
    },
    /// Declares that time passes while code runs (real nodes, `--uneven` simulations), so a node's reaction to an event
    /// may take any time.
    RealTime,
    /// A node's files were changed by a fault, so the node may lack data that it had reported as synced. `process` is
    /// the node.
    Tampered,
    /// A node's files were damaged or repaired. `process` is the node.
    Storage(StorageEvent),
    /// The run's topic was created.
    #[serde(rename = "topic")]
    TopicCreated {
        /// Whether retention may delete records during the run.
        retention: bool,
    },
    /// The retention time of the run's topic.
    #[serde(rename = "keeps")]
    RetentionTime {
        /// Duration in milliseconds.
        ms: u64,
    },
    /// The Raft groups of the run's partitions, in partition order.
    #[serde(rename = "groups")]
    RaftGroups {
        /// The ids of the Raft groups.
        groups: Vec<u64>,
    },
    /// The health and reachability of nodes and clients from here on. Healthy, connected nodes and clients must make
    /// progress; before the first of these events no latency is checked.
    #[serde(rename = "reach")]
    Reachability {
        /// Nodes that are running and are not slowed by a fault.
        #[serde(rename = "well")]
        healthy: BTreeSet<u32>,
        /// Links `(from, to)` between nodes that lose or delay messages.
        #[serde(rename = "apart")]
        cut_links: BTreeSet<(u32, u32)>,
        /// Nodes that no client reaches.
        #[serde(rename = "parted")]
        unreachable_nodes: BTreeSet<u32>,
        /// Ids of the clients that reach no node.
        #[serde(rename = "deaf")]
        isolated_clients: BTreeSet<u32>,
    },
    /// The faults that are certainly in effect from here on.
    Outages(Outages),
    /// A node reported the cluster's health. `process` is the node.
    HealthReported(HealthSample),
    /// Declares how long `process` may wait. For a producer: its delivery timeout, counted from when the client library
    /// took a record. For a reader: the time by which a delivery may exceed the checker's usual limit.
    #[serde(rename = "patience")]
    Timeout {
        /// Duration in milliseconds.
        ms: u64,
    },
    /// A leadership transfer was requested for a partition.
    #[serde(rename = "transfer")]
    LeaderTransfer {
        /// The partition.
        partition: Partition,
    },
    /// The run has a work queue.
    #[serde(rename = "queue")]
    QueueCreated {
        /// Whether jobs of one key are delivered one at a time, in order.
        is_keyed: bool,
        /// Maximum number of jobs that a worker may hold at a time.
        credit: usize,
        /// Lease time in milliseconds, after which a silent worker loses its jobs.
        lease_ms: u64,
        /// Number of failed attempts after which a job is dead-lettered; absent in older histories.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        attempts_max: Option<u32>,
    },
    /// A write or a read of the compacted topic.
    Compaction(CompactionEvent),
    /// A write or a read of the topic that a group of each protocol consumes.
    Subscription(SubscriptionEvent),
    /// A step of the transaction workload.
    Transaction(TransactionEvent),
    /// A step in the life of a job, or a declaration about the work queue workload.
    #[serde(rename = "job")]
    Queue(QueueEvent),
    /// A worker started a job.
    #[serde(rename = "job_begun")]
    JobStarted {
        /// Partition of the queue's topic.
        partition: Partition,
        /// The record's offset.
        offset: u64,
        /// The job's key.
        key: u64,
        /// Number of deliveries of the job, this one included.
        attempt: u32,
        /// The rest of what the worker was told; absent in older histories.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        details: Option<JobDetails>,
    },
    /// A worker stopped working on a job, with any outcome.
    #[serde(rename = "job_ended")]
    JobStopped {
        /// The partition.
        partition: Partition,
        /// The record's offset.
        offset: u64,
    },
    /// A job's completion was acknowledged.
    JobDone {
        /// The partition.
        partition: Partition,
        /// The record's offset.
        offset: u64,
    },
    /// The failure of a job's attempt was acknowledged.
    JobFailed {
        /// The partition.
        partition: Partition,
        /// The record's offset.
        offset: u64,
    },
    /// At the end: a job that was scheduled for later delivery was found in the queue's topic.
    JobReleased {
        /// Partition that holds the job.
        partition: Partition,
        /// The sequence number that the job's producer gave it.
        job: u64,
    },
    /// At the end: the broker's own count of the jobs that the schedule (the topic of delayed jobs) released into the
    /// queue.
    #[serde(rename = "schedule_left")]
    ScheduleTotals {
        /// Number of jobs that the schedule released.
        released: u64,
    },
    /// At the end: a job was found in the dead-letter topic.
    DeadLetter {
        /// The job's partition in the queue's topic.
        partition: Partition,
        /// The job's offset in the queue's topic.
        offset: u64,
        /// A hash over the key, the value and the producer's headers; absent in older histories.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        digest: Option<u64>,
    },
    /// At the end: the broker's own counts of the ways in which a partition's jobs left the queue.
    #[serde(rename = "queue_left")]
    QueueTotals {
        /// The partition.
        partition: Partition,
        /// Total number of jobs.
        end: u64,
        /// Numbers of jobs that were accepted (done), dead-lettered, expired and purged, in this order.
        settled: [u64; 4],
    },
    /// A reader stops reading until its next `Seek`.
    #[serde(rename = "rests")]
    ReaderPaused,
    /// A node's disk was replaced by an empty one. `process` is the node.
    #[serde(rename = "wiped")]
    DiskWiped,
    /// A node was removed from the cluster and shut down: its absence is no fault. `process` is the node.
    NodeRetired,
    /// Disks or links became slow, or fast again. Their nodes count as healthy, and must make progress.
    Slowed {
        /// The time that a commit may take now, in milliseconds; 0: nothing is slow.
        commit_ms: u64,
    },
    /// Some node said that a node is safe to stop. `process` is the latter.
    StopApproved,
    /// Ten seconds after a fault began or ended, a node's health was not what it should be. `process` is the node.
    WrongHealth {
        /// What the node reported.
        report: String,
    },
    /// At the end: the nodes and replicas, once all membership changes have had time to finish.
    FinalLayout(ClusterLayout),
    /// The last fault is over and all nodes run: from here on every request must be served.
    Healed,
    /// A request that probes availability after healing succeeded.
    Served {
        /// Description of the request.
        #[serde(rename = "what")]
        description: String,
        /// Time of the request, microseconds.
        #[serde(rename = "asked")]
        requested_at: u64,
    },
    /// A node's wall clock is wrong from now on. `process` is the node.
    #[serde(rename = "clock")]
    ClockSkew {
        /// Milliseconds by which the clock is ahead of the true time; negative when it is behind.
        ahead_ms: i64,
    },
    /// A node stopped on its own. `process` is the node.
    Stopped {
        /// The reason that the node gave.
        #[serde(rename = "why")]
        reason: String,
        /// Whether the node's disk had failed before. A full disk is no failure.
        disk_failed: bool,
    },
    /// A fault was injected. Only for reports; the checker ignores it.
    Fault {
        /// Description of the fault.
        text: String,
    },
}

/// The history of a run: its events, in the order in which they were recorded.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The events, oldest first.
    pub events: Vec<Event>,
}

impl History {
    /// Appends an event.
    pub fn push(&mut self, at: u64, process: u32, kind: EventKind) {
        self.events.push(Event { at, process, kind });
    }

    /// Returns a hash over all events: equal histories have equal hashes.
    pub fn hash(&self) -> u64 {
        let mut hash = 0xcbf2_9ce4_8422_2325u64;
        for event in &self.events {
            let line = serde_json::to_string(event).unwrap_or_default();
            for byte in line.bytes().chain(*b"\n") {
                hash = (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
            }
        }
        hash
    }

    /// Writes one JSON line per event.
    pub fn write(&self, out: &mut impl std::io::Write) -> std::io::Result<()> {
        for event in &self.events {
            serde_json::to_writer(&mut *out, event)?;
            out.write_all(b"\n")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_test_history_is_unchanged_after_being_written_as_json_lines_and_parsed() {
        let parked = NodeEvent::Parked { group: 1024, partition: 0, token: 7, by_bytes: true, threshold: 11 };
        let mut history = History::default();
        history.push(5, 2, EventKind::Node { incarnation: 3, node_event: parked });
        history.push(6, 2, EventKind::RealTime);
        history.push(6, 2, EventKind::Storage(StorageEvent::NotRepaired { text: "entry 4".into() }));
        history.push(7, 71, EventKind::Queue(QueueEvent::Sent { job: 1, digest: u64::MAX, delay_ms: Some(5) }));
        history.push(8, 98, EventKind::Queue(QueueEvent::Audited));
        history.push(9, 0, EventKind::Outages(Outages { blocked_links: [(1, 2)].into(), ..Outages::default() }));
        history.push(9, 2, EventKind::HealthReported(HealthSample::default()));
        let change = MembershipChange::Move(0, vec![1, 2]);
        history.push(9, 43, EventKind::Admin { operation: Operation::Membership { change } });
        let groups = vec![GroupLayout { voters: vec![(1, 2)], ..GroupLayout::default() }];
        history.push(9, 0, EventKind::FinalLayout(ClusterLayout { groups, ..ClusterLayout::default() }));
        let mut text = Vec::new();
        history.write(&mut text).unwrap();
        let events = text.split_inclusive(|byte| *byte == b'\n').map(|line| serde_json::from_slice(line).unwrap());
        assert_eq!(events.collect::<Vec<Event>>(), history.events, "field names must be unique within a line");
    }

    #[test]
    fn queue_events_of_older_histories_are_parsed() {
        let lines = [
            r#"{"at":1,"process":0,"e":"queue","is_keyed":true,"credit":3,"lease_ms":5000}"#,
            r#"{"at":2,"process":72,"e":"job_begun","partition":0,"offset":4,"key":1,"attempt":1}"#,
            r#"{"at":3,"process":98,"e":"dead_letter","partition":0,"offset":4}"#,
        ];
        for line in lines {
            let event: Event = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&event).unwrap(), line);
        }
    }
}
