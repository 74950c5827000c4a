//! Faults as data: what a storm draws from its seed, and what a script holds.

use serde::{Deserialize, Serialize};

/// A node, by its number or by its role when [`Fault::Choose`] was made last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Who {
    /// This one.
    Node(u32),
    /// Whoever had the role.
    Role(Role),
}

/// What a node was to a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// It led.
    Leader,
    /// It followed.
    First,
    /// It followed too.
    Second,
}

/// How a node goes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// Its process dies: nothing that it wrote is lost.
    Process,
    /// Power: what it had not synced is lost.
    Power,
    /// The disk with all that is on it.
    Disk,
    /// All that it wrote since its [backup](Fault::BackUp), which takes the place of its disk.
    SinceBackup,
}

/// One fault. Times are virtual milliseconds; nodes count from 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Fault {
    /// A node loses power, if possible while it has written what it has not synced, and comes back.
    Crash {
        /// Which.
        node: u32,
        /// For how long it is down.
        down_ms: u64,
    },
    /// A process dies: what it wrote survives, synced or not.
    Kill {
        /// Which node.
        node: u32,
        /// For how long it is down.
        down_ms: u64,
    },
    /// The node that leads a partition loses power with an unsynced tail.
    CrashLeader {
        /// Of which partition.
        partition: u32,
        /// For how long it is down.
        down_ms: u64,
    },
    /// All nodes lose power at once.
    Blackout {
        /// For how long.
        down_ms: u64,
    },
    /// A node is cut off from all others, and from its clients or not.
    Alone {
        /// Which.
        node: u32,
        /// From clients too.
        clients: bool,
        /// For how long.
        ms: u64,
    },
    /// Nothing goes from one node to another; the way back is open.
    OneWay {
        /// From here …
        from: u32,
        /// … to there.
        to: u32,
        /// For how long.
        ms: u64,
    },
    /// Two halves see one node and not each other.
    Bridge {
        /// Whom all see.
        node: u32,
        /// For how long.
        ms: u64,
    },
    /// Connections between two nodes, and of one to its clients, break.
    Break {
        /// Dialled by …
        from: u32,
        /// … to.
        to: u32,
    },
    /// The network is slow and uneven, and connections break now and then.
    Slow {
        /// Milliseconds on top of each message, at random from 0.
        jitter_ms: u64,
        /// One message in so many breaks its connection; 0: none.
        break_one_in: u64,
        /// For how long.
        ms: u64,
    },
    /// Links are bad: messages are late, and below QUIC also lost, repeated and overtaken.
    LinkQuality {
        /// Only what this node sends; 0: any.
        from: u32,
        /// Only what this node is sent; 0: any. In frames a single link has no quality of its own.
        to: u32,
        /// Milliseconds on top of each, at random from 0.
        jitter_ms: u64,
        /// Of a thousand.
        lost: u16,
        /// Of a thousand.
        twice: u16,
        /// Of a thousand, by up to 300 ms.
        late: u16,
        /// For how long.
        ms: u64,
    },
    /// A process stands still, as if stopped by a signal: what it is sent waits, its timers go on.
    Pause {
        /// Which node.
        node: u32,
        /// For how long.
        ms: u64,
    },
    /// Some faults at once.
    Together {
        /// They begin together; it is over when the last of them is.
        faults: Vec<Fault>,
    },
    /// A disk does nothing for a while.
    Stall {
        /// Whose.
        node: u32,
        /// For how long.
        ms: u64,
    },
    /// A disk is full for a while.
    Full {
        /// Whose.
        node: u32,
        /// For how long.
        ms: u64,
    },
    /// A node has no file descriptor left for a while (`EMFILE`).
    NoFiles {
        /// Id of the node.
        node: u32,
        /// Duration of the shortage.
        ms: u64,
    },
    /// The next sync of a disk fails: the node stops, and is started again.
    SyncError {
        /// Whose.
        node: u32,
    },
    /// The next write of a disk fails when part of it is written.
    WriteError {
        /// Whose.
        node: u32,
    },
    /// The next read of a disk fails.
    ReadError {
        /// Whose.
        node: u32,
    },
    /// A wall clock jumps.
    Jump {
        /// Whose.
        node: u32,
        /// By so much.
        by_ms: i64,
    },
    /// A bit of a file turns; then the node loses power, so that it reads its files again.
    Flip {
        /// Whose.
        node: u32,
        /// Only files whose path contains this.
        within: String,
        /// Which of them, byte and bit: from this number.
        draw: u64,
        /// For how long the node is down.
        down_ms: u64,
    },
    /// A node loses its disk and comes back with an empty one.
    Wipe {
        /// Which.
        node: u32,
        /// For how long it is down.
        down_ms: u64,
    },
    /// As soon as Raft has voters in the place of what was on the last disk that was lost, reported or not, another node loses
    /// its disk.
    WipeNext {
        /// Which of the others: from this number.
        draw: u64,
        /// Not later than this.
        within_ms: u64,
        /// For how long it is down.
        down_ms: u64,
    },
    /// A client is cut off from all nodes for a while.
    Deaf {
        /// Which process of the workload.
        process: u32,
        /// For how long.
        ms: u64,
    },
    /// The leader of a partition hands over to the next node, which does not hear it if `unreachable`.
    Transfer {
        /// Which partition.
        partition: u32,
        /// The target is cut off right before.
        unreachable: bool,
    },
    /// A node stands still for a part of each 100 ms, as one whose share of the processor is used up.
    Stutter {
        /// Which.
        node: u32,
        /// For how much of it.
        stand_ms: u64,
        /// For how long in all.
        ms: u64,
    },
    /// All replicas of a node fail one right behind the other, and once more when they are back.
    Fail {
        /// Whose.
        node: u32,
        /// From one to the next.
        apart_ms: u64,
        /// For how long they are left alone in between.
        ms: u64,
    },
    /// A node is told to close, which is given up in the middle; then it is told again.
    Close {
        /// Which.
        node: u32,
        /// When it is given up.
        patience_ms: u64,
        /// For how long the node is down.
        down_ms: u64,
    },
    /// Roles of a partition are given to its voters, the followers' by `draw`. Those that follow are over at once: what they did
    /// stays until it is undone, or the storm is over.
    Choose {
        /// Which partition.
        partition: u32,
        /// Odd: the followers' roles the other way round.
        draw: u64,
    },
    /// Waits until the partition's lead changed hands, or was won again by a node that had been down. Its new leader and its old
    /// one change roles.
    ChooseAgain {
        /// At most so long.
        ms: u64,
    },
    /// A node is cut off from all others, and from its clients or not.
    Cut {
        /// Which.
        node: Who,
        /// From clients too.
        clients: bool,
    },
    /// It is cut off no more.
    Join {
        /// Which.
        node: Who,
    },
    /// A node goes down.
    Down {
        /// Which.
        node: Who,
        /// What it loses.
        loses: Loss,
    },
    /// Syncs of some of a node's files take longer, in later lives too.
    Drag {
        /// Whose.
        node: Who,
        /// Files whose path contains this.
        within: String,
        /// So many times as long; 1: as usual again.
        times: u32,
    },
    /// Frames that a node sends to clients are held back for a while.
    Lag {
        /// The sender.
        node: Who,
        /// Duration of the lag; the next fault does not wait for it.
        ms: u64,
    },
    /// A backup of a node's disk is taken.
    BackUp {
        /// Owner of the disk.
        node: Who,
    },
    /// A node that is down starts.
    Up {
        /// Which.
        node: Who,
    },
}

impl Fault {
    /// All kinds: a set of storms has each of them.
    pub const KINDS: [&str; 23] = [
        "crash",
        "kill",
        "crash_leader",
        "blackout",
        "alone",
        "one_way",
        "bridge",
        "break",
        "slow",
        "link_quality",
        "pause",
        "together",
        "stall",
        "full",
        "read_error",
        "sync_error",
        "write_error",
        "jump",
        "flip",
        "wipe",
        "wipe_next",
        "deaf",
        "transfer",
    ];

    pub(super) fn name(&self) -> &'static str {
        match self {
            Fault::Crash { .. } => "crash",
            Fault::Kill { .. } => "kill",
            Fault::CrashLeader { .. } => "crash_leader",
            Fault::Blackout { .. } => "blackout",
            Fault::Alone { .. } => "alone",
            Fault::OneWay { .. } => "one_way",
            Fault::Bridge { .. } => "bridge",
            Fault::Break { .. } => "break",
            Fault::Slow { .. } => "slow",
            Fault::LinkQuality { .. } => "link_quality",
            Fault::Pause { .. } => "pause",
            Fault::Together { .. } => "together",
            Fault::Stall { .. } => "stall",
            Fault::Full { .. } => "full",
            Fault::SyncError { .. } => "sync_error",
            Fault::WriteError { .. } => "write_error",
            Fault::ReadError { .. } => "read_error",
            Fault::Jump { .. } => "jump",
            Fault::Flip { .. } => "flip",
            Fault::Wipe { .. } => "wipe",
            Fault::WipeNext { .. } => "wipe_next",
            Fault::Deaf { .. } => "deaf",
            Fault::Transfer { .. } => "transfer",
            Fault::Stutter { .. } => "stutter",
            Fault::Fail { .. } => "fail",
            Fault::Close { .. } => "close",
            Fault::Choose { .. } => "choose",
            Fault::ChooseAgain { .. } => "choose_again",
            Fault::Cut { .. } => "cut",
            Fault::Join { .. } => "join",
            Fault::Down { .. } => "down",
            Fault::Drag { .. } => "drag",
            Fault::Up { .. } => "up",
            Fault::Lag { .. } => "lag",
            Fault::NoFiles { .. } => "no_files",
            Fault::BackUp { .. } => "back_up",
        }
    }
}

/// What lies between two faults, and the second of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Virtual milliseconds before it.
    pub pause_ms: u64,
    /// What is done then.
    #[serde(flatten)]
    pub fault: Fault,
}
