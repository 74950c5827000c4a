//! Faults of a simulation as data. They are drawn from the run's seed, or listed in a script.
//!
//! In frames mode the simulated network carries whole messages in memory; in full mode it carries datagrams, with QUIC
//! and TLS on top.

use serde::{Deserialize, Serialize};

/// A node, by its number or by its role at the last [`Fault::Choose`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Who {
    /// The node with this number.
    Node(u32),
    /// The node that had this role.
    Role(Role),
}

/// A node's role in a partition at the last `Fault::Choose`, by which later faults can name the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The leader.
    Leader,
    /// The first of the followers, in the order that `Fault::Choose` drew.
    First,
    /// The second of the followers, in the order that `Fault::Choose` drew.
    Second,
}

/// The way in which a node goes down, and thus the data that it loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// The node's process dies: nothing that it wrote is lost.
    Process,
    /// A power loss: unsynced writes are lost.
    Power,
    /// The whole disk is lost.
    Disk,
    /// Writes since the node's [backup](Fault::BackUp) are lost: the backup replaces its disk.
    SinceBackup,
}

/// A fault to inject. Times are virtual milliseconds; node ids count from 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Fault {
    /// A node loses power, if possible while it has unsynced writes, and restarts.
    Crash {
        /// The target node.
        node: u32,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// A node's process is killed and restarts: all that it wrote survives, synced or not.
    Kill {
        /// The node.
        node: u32,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// The node that leads a partition loses power, if possible while it has unsynced writes, and restarts.
    CrashLeader {
        /// The partition.
        partition: u32,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// All nodes lose power at once.
    Blackout {
        /// Milliseconds until the nodes restart.
        down_ms: u64,
    },
    /// A node is cut off from all other nodes for a while, and optionally from clients too.
    Alone {
        /// The target node.
        node: u32,
        /// Whether the node is cut off from clients too.
        clients: bool,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// Traffic from one node to another is blocked; the reverse direction stays open.
    OneWay {
        /// The sending node.
        from: u32,
        /// The receiving node.
        to: u32,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// All nodes but one are split into two halves that both reach that node but not each other.
    Bridge {
        /// The node that both halves reach.
        node: u32,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// The connections from one node to another break, and so do the connections of clients to node `from`.
    Break {
        /// The dialling node.
        from: u32,
        /// The dialled node.
        to: u32,
    },
    /// Messages on all links are delayed at random, and connections break now and then.
    Slow {
        /// Maximum random extra delay per message, milliseconds.
        jitter_ms: u64,
        /// A message breaks its connection with a chance of 1 in this number; 0: never.
        break_one_in: u64,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// Links degrade: messages are delayed, and in full mode (QUIC) datagrams are also lost, duplicated and reordered.
    LinkQuality {
        /// The sending node; 0: any.
        from: u32,
        /// The receiving node; 0: any. Frames mode ignores `from` and `to`, and degrades all links.
        to: u32,
        /// Maximum random extra delay per message, milliseconds.
        jitter_ms: u64,
        /// Datagrams lost, per thousand.
        lost: u16,
        /// Datagrams duplicated, per thousand.
        twice: u16,
        /// Datagrams delayed by up to 300 ms, per thousand.
        late: u16,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// A node's process is paused, as by SIGSTOP: incoming messages queue up, and time passes for its timers.
    Pause {
        /// The node.
        node: u32,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// Several faults at once.
    Together {
        /// The faults, which begin at the same time; the next fault waits for the last of them to end.
        faults: Vec<Fault>,
    },
    /// A disk completes no I/O for a while.
    Stall {
        /// The target node.
        node: u32,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// A disk is full for a while.
    Full {
        /// The target node.
        node: u32,
        /// Duration in milliseconds.
        ms: u64,
    },
    /// A node has no file descriptor left for a while (`EMFILE`).
    NoFiles {
        /// Id of the node.
        node: u32,
        /// Duration of the shortage in milliseconds.
        ms: u64,
    },
    /// The next sync of a disk fails: the node stops, and is started again.
    SyncError {
        /// The target node.
        node: u32,
    },
    /// The next write to a node's disk fails after only part of its data was written.
    WriteError {
        /// The target node.
        node: u32,
    },
    /// The next read of a disk fails.
    ReadError {
        /// The target node.
        node: u32,
    },
    /// A node's wall clock jumps.
    Jump {
        /// The target node.
        node: u32,
        /// Size of the jump in milliseconds; negative: backwards.
        by_ms: i64,
    },
    /// A bit of a file flips; then the node loses power, so that it reads its files again.
    Flip {
        /// The target node.
        node: u32,
        /// Text that the path of the damaged file must contain.
        within: String,
        /// Random number that selects the file, byte and bit.
        draw: u64,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// A node loses its disk and comes back with an empty one.
    Wipe {
        /// The target node.
        node: u32,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// A second disk loss: another node loses its disk as soon as Raft has replaced the voters that were on the last
    /// lost disk, even if the cluster's metadata does not show that yet.
    WipeNext {
        /// Random number that selects the node.
        draw: u64,
        /// Longest wait for the replacement of the voters, in milliseconds; after it the fault is skipped.
        within_ms: u64,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// A client is cut off from all nodes for a while.
    Deaf {
        /// The client's id in the history.
        process: u32,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// A partition's leadership is transferred to the next node, which is cut off from the leader if `unreachable`.
    Transfer {
        /// The partition.
        partition: u32,
        /// Whether the target is cut off from the leader right before the transfer.
        unreachable: bool,
    },
    /// A node is paused for part of every 100 ms, as if its CPU quota were used up.
    Stutter {
        /// The target node.
        node: u32,
        /// Length of each pause in milliseconds.
        stand_ms: u64,
        /// Total duration in milliseconds.
        ms: u64,
    },
    /// All replicas on a node fail in quick succession, as if each had panicked; after a pause, those that are back
    /// fail again.
    Fail {
        /// The target node.
        node: u32,
        /// Milliseconds between the failures of two replicas.
        apart_ms: u64,
        /// Milliseconds between the two rounds of failures.
        ms: u64,
    },
    /// A node's shutdown is cancelled midway, then requested again.
    Close {
        /// The target node.
        node: u32,
        /// Milliseconds after which the first shutdown is cancelled.
        patience_ms: u64,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// Assigns a `Role` to each node with a voter of a partition, for later faults to refer to. The variants from `Cut`
    /// on do not delay the next fault: their effect lasts until it is undone or the fault phase ends.
    Choose {
        /// The partition.
        partition: u32,
        /// Random number; an odd one swaps the followers' roles.
        draw: u64,
    },
    /// Waits until the partition of the last `Choose` has a new leader, or the same node leads again after a restart.
    /// The new leader and the old one swap roles.
    ChooseAgain {
        /// Longest wait for the new leader, in milliseconds.
        ms: u64,
    },
    /// A node is cut off from all other nodes, and optionally from clients too, until a `Join`.
    Cut {
        /// The target node.
        node: Who,
        /// Whether the node is cut off from clients too.
        clients: bool,
    },
    /// A node that was cut off is reconnected.
    Join {
        /// The target node.
        node: Who,
    },
    /// A node goes down, and stays down until an `Up` or the end of the fault phase.
    Down {
        /// The target node.
        node: Who,
        /// The kind of outage.
        loses: Loss,
    },
    /// Syncs of some of a node's files take longer, also after restarts.
    Drag {
        /// The target node.
        node: Who,
        /// Text that the paths of the slowed files must contain.
        within: String,
        /// Slowdown factor; 1 restores normal speed.
        times: u32,
    },
    /// Messages that a node sends to clients are held back for a while. Has no effect in full mode.
    Lag {
        /// The sender.
        node: Who,
        /// Duration of the lag in milliseconds; the next fault does not wait for its end.
        ms: u64,
    },
    /// A backup of a node's disk is taken.
    BackUp {
        /// The node whose disk is copied.
        node: Who,
    },
    /// A node that is down starts.
    Up {
        /// The target node.
        node: Who,
    },
}

impl Fault {
    /// Names of the kinds of fault that must each have an effect at least once in a set of runs, if coverage is
    /// required.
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

/// A fault with the delay before it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Delay before the fault, in virtual milliseconds.
    pub pause_ms: u64,
    /// The fault.
    #[serde(flatten)]
    pub fault: Fault,
}
