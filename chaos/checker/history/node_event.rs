//! Internal events of nodes, which no client sees. The product's `observe.rs` modules emit them on one `tracing`
//! target.
//!
//! A partition's watermarks are its log start, high watermark and byte count. A waiter is a fetch that is parked until
//! the high watermark or the byte count reaches a threshold; a token identifies it. An incarnation is one run of a
//! node's process. A session is a node's state for one client's fetches and subscriptions.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// An internal event of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fact", rename_all = "snake_case")]
pub enum NodeEvent {
    /// A replica of a partition published its watermarks.
    #[serde(rename = "marks")]
    Watermarks {
        /// The partition's Raft group.
        group: u64,
        /// The partition's number within the topic.
        partition: u32,
        /// The replica.
        replica: u64,
        /// The offset of the first record that retention has left.
        log_start: u64,
        /// The offset after the last committed record.
        high_watermark: u64,
        /// Total bytes of the batches below the high watermark. Only differences within one incarnation are meaningful.
        bytes: u64,
        /// Whether the replica is the leader.
        #[serde(rename = "leads")]
        is_leader: bool,
    },
    /// A waiter was parked at a partition.
    Parked {
        /// The Raft group.
        group: u64,
        /// The partition.
        partition: u32,
        /// The waiter's token, unique on the node.
        token: u64,
        /// Whether the waiter waits for bytes rather than for an offset.
        by_bytes: bool,
        /// The byte count or high watermark (see `by_bytes`) at which the waiter must be woken.
        #[serde(rename = "mark")]
        threshold: u64,
    },
    /// A waiter left without being woken.
    Unparked {
        /// The Raft group.
        group: u64,
        /// The waiter's token.
        token: u64,
    },
    /// A waiter was woken.
    #[serde(rename = "fired")]
    Woken {
        /// The Raft group.
        group: u64,
        /// The waiter's token.
        token: u64,
        /// Whether the waiter was woken because its threshold was reached.
        ready: bool,
    },
    /// A replica became the leader of its Raft group.
    #[serde(rename = "leads")]
    LeaderElected {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// The term.
        term: u64,
    },
    /// A replica reported entries as durable.
    #[serde(rename = "kept")]
    Synced {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Entries below this index are durable.
        end: u64,
    },
    /// A replica applied a membership entry, which names the Raft group's voters.
    Voters {
        /// The Raft group.
        group: u64,
        /// The entry's index.
        index: u64,
        /// Voter ids, as `1,2,3`; during a membership change, the old set and the new one: `1,2,3 1,2,4`.
        sets: String,
    },
    /// A replica appended one of Raft's own entries, which starts a term or changes the membership, or installed a
    /// checkpoint. A membership takes effect on the replica now, before it is committed.
    Appended {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// The term of the entry, or of the checkpoint's last entry.
        term: u64,
        /// The index of that entry.
        index: u64,
        /// The voters, as in [`NodeEvent::Voters`]; empty for an entry that starts a term.
        sets: String,
    },
    /// A node began to delete a replica's files.
    Deleted {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
    },
    /// A replica truncated its log, to remove entries that conflict with a new leader's.
    #[serde(rename = "cut")]
    Truncated {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Index of the first removed entry.
        end: u64,
    },
    /// A replica started.
    Opened {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Index after the last entry of the replica's log.
        end: u64,
        /// Index after the last entry that the replica's state machine has applied.
        #[serde(rename = "state")]
        applied_end: u64,
    },
    /// A node found a replica's files damaged.
    Faulty {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Description of the damage.
        #[serde(rename = "why")]
        reason: String,
    },
    /// A node found entries damaged, which it will fetch from a peer.
    EntriesDamaged {
        /// The Raft group.
        group: u64,
        /// Index of the first entry.
        first: u64,
        /// Index after the last entry.
        end: u64,
        /// Description of the damage.
        reason: String,
    },
    /// A node concluded that no replica has an intact copy of damaged entries.
    EntriesLost {
        /// The Raft group.
        group: u64,
        /// Index of the first entry.
        first: u64,
        /// Index after the last entry.
        end: u64,
    },
    /// A node closed a failed replica, and will reopen it.
    Failed {
        /// The Raft group.
        group: u64,
        /// The back-off before the replica is reopened, in milliseconds.
        delay_ms: u64,
    },
    /// A replica applied an entry.
    Applied {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// The entry's index.
        index: u64,
        /// The entry's term.
        term: u64,
        /// A hash over the entry's bytes.
        digest: u64,
    },
    /// A replica's state machine was checkpointed at a segment boundary.
    #[serde(rename = "boundary")]
    Checkpointed {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Index of the last entry that the checkpoint includes.
        index: u64,
        /// A hash over the checkpoint.
        digest: u64,
    },
    /// A consumer group's coordinator sent a member its assignment.
    #[serde(rename = "told")]
    AssignmentSent {
        /// The consumer group's name.
        #[serde(rename = "of")]
        group_name: String,
        /// The member.
        member: String,
        /// The generation of this assignment.
        generation: u64,
        /// The assigned partitions, each as `topic/partition`, separated by spaces.
        partitions: String,
    },
    /// A member reported the partitions that it consumes.
    #[serde(rename = "said")]
    OwnershipReported {
        /// The consumer group's name.
        #[serde(rename = "of")]
        group_name: String,
        /// The member.
        member: String,
        /// The newest generation that the member knows.
        generation: u64,
        /// The consumed partitions, each as `topic/partition`, separated by spaces.
        partitions: String,
    },
    /// A member left its consumer group, or its session expired.
    #[serde(rename = "gone")]
    MemberRemoved {
        /// The consumer group's name.
        #[serde(rename = "of")]
        group_name: String,
        /// The member.
        member: String,
        /// The group's generation after the member's removal.
        generation: u64,
        /// Index of the log entry that removed the member.
        index: u64,
    },
    /// A consumer group's offset was committed in the coordinator's log.
    Committed {
        /// The consumer group's name.
        #[serde(rename = "of")]
        group_name: String,
        /// Index of the log entry that committed the offset.
        index: u64,
        /// The partition, as `topic/partition`.
        #[serde(rename = "place")]
        topic_partition: String,
        /// The committed offset.
        offset: u64,
        /// Whether this is a reset of the group, which may move offsets back.
        reset: bool,
    },
    /// A push subscription was granted credit.
    #[serde(rename = "granted")]
    CreditGranted {
        /// The session's id, unique on the node.
        session: u64,
        /// Id of the stream that carries the subscription.
        #[serde(rename = "link")]
        stream: u64,
        /// Whether this is the subscription's first grant.
        #[serde(rename = "fresh")]
        is_initial: bool,
        /// Additional credit in records.
        records: u64,
        /// Additional credit in bytes.
        bytes: u64,
    },
    /// Records were sent to a push subscription.
    Delivered {
        /// The session's id, unique on the node.
        session: u64,
        /// Id of the stream that carries the subscription.
        #[serde(rename = "link")]
        stream: u64,
        /// Number of records.
        records: u64,
        /// Size of the delivered batches, in bytes.
        bytes: u64,
    },
    /// The code reached a coverage point: a rare state that at least one run in a set of simulations must reach.
    #[serde(rename = "reached")]
    CoveragePoint {
        /// The state's name.
        #[serde(rename = "what")]
        name: String,
    },
}

impl NodeEvent {
    /// Parses the `sets` of [`NodeEvent::Voters`].
    pub fn parse_voter_sets(sets: &str) -> Vec<BTreeSet<u64>> {
        sets.split(' ').map(|set| set.split(',').filter_map(|replica| replica.parse().ok()).collect()).collect()
    }
}
