//! Internal events of nodes, which no client sees. The product's `observe.rs` modules emit them on one `tracing` target.

use serde::{Deserialize, Serialize};

/// An internal event of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fact", rename_all = "snake_case")]
pub enum Fact {
    /// A replica of a partition published its marks.
    Marks {
        /// Its Raft group.
        group: u64,
        /// Its number within the topic.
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
        /// The mark at which it wants to be woken.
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
        /// Because its mark was reached.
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
    /// A replica said that entries are on its disk.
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
        /// Replicas, `1,2,3`; while they change, the former ones and the next ones: `1,2,3 1,2,4`.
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
        /// Its log ends before this.
        end: u64,
        /// Its state holds the entries below this.
        state: u64,
    },
    /// A replica's files seem damaged to its node.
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
        /// The entry's index …
        index: u64,
        /// … and term.
        term: u64,
        /// A hash over its bytes.
        digest: u64,
    },
    /// A replica's machine at a boundary of segments.
    Boundary {
        /// The Raft group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Index of the last entry in it.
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
        /// `topic/partition`, separated by spaces.
        partitions: String,
    },
    /// A member said what it consumes.
    Said {
        /// The group.
        of: String,
        /// The member.
        member: String,
        /// The newest generation that it knows.
        generation: u64,
        /// `topic/partition`, separated by spaces.
        partitions: String,
    },
    /// A member left or expired.
    Gone {
        /// The group.
        of: String,
        /// The member.
        member: String,
        /// The group's generation after it.
        generation: u64,
        /// Index of the entry that did it.
        index: u64,
    },
    /// An offset was committed.
    Committed {
        /// The group.
        of: String,
        /// Index of the entry that did it.
        index: u64,
        /// `topic/partition`.
        place: String,
        /// The offset.
        offset: u64,
        /// Whether this is a reset of the group, which may move offsets back.
        reset: bool,
    },
    /// Credit came for a push subscription.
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
        /// Their batches' bytes.
        bytes: u64,
    },
    /// A state was reached that a set of runs must reach.
    Reached {
        /// The state's name.
        what: String,
    },
}
