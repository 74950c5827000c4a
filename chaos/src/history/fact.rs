//! Internal events of nodes, which no client sees. The product's `observe.rs` modules emit them on one `tracing` target.

use serde::{Deserialize, Serialize};

/// An internal event of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fact", rename_all = "snake_case")]
pub enum Fact {
    /// A replica of a partition published its marks.
    Marks {
        /// The partition's Raft group.
        group: u64,
        /// The partition's number within the topic.
        partition: u32,
        /// The replica.
        replica: u64,
        /// First offset.
        log_start: u64,
        /// Next offset.
        high_watermark: u64,
        /// Total bytes of the batches below the high watermark, from an arbitrary origin per boot.
        bytes: u64,
        /// Whether the replica leads.
        leads: bool,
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
        /// The mark at which the waiter wants to be woken.
        mark: u64,
    },
    /// A waiter left without being woken.
    Unparked {
        /// The Raft group.
        group: u64,
        /// The waiter's token.
        token: u64,
    },
    /// A waiter was woken.
    Fired {
        /// The Raft group.
        group: u64,
        /// The waiter's token.
        token: u64,
        /// Whether the waiter was woken because its mark was reached.
        ready: bool,
    },
    /// A replica leads from now on.
    Leads {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// The term.
        term: u64,
    },
    /// A replica reported entries as durable.
    Kept {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Entries below this index are durable.
        end: u64,
    },
    /// A group's voters, as of an applied entry.
    Voters {
        /// The Raft group.
        group: u64,
        /// The entry's index.
        index: u64,
        /// Voter ids, as `1,2,3`; during a membership change, the old set and the new one: `1,2,3 1,2,4`.
        sets: String,
    },
    /// A replica truncated its log for a new leader.
    Cut {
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
        /// Index after the last entry that the replica's state includes.
        state: u64,
    },
    /// A node found a replica's files damaged.
    Faulty {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Description of the damage.
        why: String,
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
    Boundary {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Index of the last entry that the checkpoint includes.
        index: u64,
        /// A hash over the checkpoint.
        digest: u64,
    },
    /// A group's coordinator sent a member its assignment.
    Told {
        /// The group.
        of: String,
        /// The member.
        member: String,
        /// The generation of this assignment.
        generation: u64,
        /// The assigned partitions, each as `topic/partition`, separated by spaces.
        partitions: String,
    },
    /// A member reported the partitions that it consumes.
    Said {
        /// The group.
        of: String,
        /// The member.
        member: String,
        /// The newest generation that the member knows.
        generation: u64,
        /// The consumed partitions, each as `topic/partition`, separated by spaces.
        partitions: String,
    },
    /// A member left or expired.
    Gone {
        /// The group.
        of: String,
        /// The member.
        member: String,
        /// The group's generation after the member's removal.
        generation: u64,
        /// Index of the log entry that removed the member.
        index: u64,
    },
    /// An offset was committed.
    Committed {
        /// The group.
        of: String,
        /// Index of the log entry that committed the offset.
        index: u64,
        /// The partition, as `topic/partition`.
        place: String,
        /// The offset.
        offset: u64,
        /// Whether this is a reset of the group, which may move offsets back.
        reset: bool,
    },
    /// A push subscription was granted credit.
    Granted {
        /// The session's id, unique on the node.
        session: u64,
        /// The subscription's link.
        link: u64,
        /// Whether this is the subscription's first grant.
        fresh: bool,
        /// Additional credit in records.
        records: u64,
        /// Additional credit in bytes.
        bytes: u64,
    },
    /// Records were sent to a push subscription.
    Delivered {
        /// The session's id, unique on the node.
        session: u64,
        /// The subscription's link.
        link: u64,
        /// Number of records.
        records: u64,
        /// Size of the delivered batches, in bytes.
        bytes: u64,
    },
    /// A coverage point was reached: a state that at least one of a set of runs must reach.
    Reached {
        /// The state's name.
        what: String,
    },
}
