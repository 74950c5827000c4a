//! Faults of a simulation as data. They are drawn from the run's seed, or listed in a script.
//!
//! In frames mode the simulated network carries whole messages in memory; in full mode it carries datagrams, with QUIC
//! and TLS on top.

use super::{
    degradations::{Degradation, Stop},
    storage::{DamageKind, FileKind},
};
use highwater::types::TopicName;
use serde::{Deserialize, Serialize};

/// A node, by its number or by its role at the last [`Fault::AssignRoles`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum NodeRef {
    /// The node with this number.
    Node(u32),
    /// The node that had this role.
    Role(Role),
}

/// A node's role in a partition at the last `Fault::AssignRoles`, by which later faults can name the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The leader.
    Leader,
    /// The first of the followers, in the order that `Fault::AssignRoles` drew.
    #[serde(rename = "first")]
    FirstFollower,
    /// The second of the followers, in the order that `Fault::AssignRoles` drew.
    #[serde(rename = "second")]
    SecondFollower,
}

/// The way in which a node goes down, and thus the data that it loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutageKind {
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
    #[serde(rename = "alone")]
    Isolate {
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
    #[serde(rename = "break")]
    BreakConnections {
        /// The dialling node.
        from: u32,
        /// The dialled node.
        to: u32,
    },
    /// Messages on all links are delayed at random, and connections break now and then.
    #[serde(rename = "slow")]
    SlowNetwork {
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
        #[serde(rename = "twice")]
        duplicated: u16,
        /// Datagrams delayed by up to 300 ms, per thousand.
        #[serde(rename = "late")]
        delayed: u16,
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
    /// A long fault during which the cluster must make progress. Ten seconds after its end, all nodes must report health.
    Degrade {
        /// What is degraded.
        how: Degradation,
        /// A node that is stopped meanwhile.
        stop: Stop,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// Several faults at once.
    #[serde(rename = "together")]
    Concurrent {
        /// The faults, which begin at the same time; the next fault waits for the last of them to end.
        faults: Vec<Fault>,
    },
    /// A disk completes no I/O for a while.
    #[serde(rename = "stall")]
    DiskStall {
        /// The target node.
        node: u32,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// A disk is full for a while.
    #[serde(rename = "full")]
    DiskFull {
        /// The target node.
        node: u32,
        /// Duration in milliseconds.
        ms: u64,
    },
    /// A node has no file descriptor left for a while (`EMFILE`).
    #[serde(rename = "no_files")]
    FdExhaustion {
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
    #[serde(rename = "jump")]
    ClockJump {
        /// The target node.
        node: u32,
        /// Size of the jump in milliseconds; negative: backwards.
        by_ms: i64,
    },
    /// A file is damaged, whether or not the node runs. Skipped if that would destroy the last intact copy of an entry,
    /// or endanger a majority.
    Damage {
        /// The target node.
        node: NodeRef,
        /// The kind of file.
        file: FileKind,
        /// The kind of damage.
        how: DamageKind,
        /// Whether to aim at the entry that the previous damage hit, or at one of its neighbours.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        near: bool,
        /// Random number that selects the file and the place in it.
        #[serde(rename = "draw")]
        random: u64,
    },
    /// A bit of a file flips, as by [`Fault::Damage`]; then the node loses power, so that it reads its files again.
    #[serde(rename = "flip")]
    BitFlip {
        /// The target node.
        node: u32,
        /// Text that the path of the damaged file must contain.
        #[serde(rename = "within")]
        path_contains: String,
        /// Random number that selects the file, byte and bit.
        #[serde(rename = "draw")]
        random: u64,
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
        #[serde(rename = "draw")]
        random: u64,
        /// Longest wait for the replacement of the voters, in milliseconds; after it the fault is skipped.
        #[serde(rename = "within_ms")]
        timeout_ms: u64,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// A client is cut off from all nodes for a while.
    #[serde(rename = "deaf")]
    IsolateClient {
        /// The client's id in the history.
        process: u32,
        /// Duration of the fault in milliseconds.
        ms: u64,
    },
    /// A partition's leadership is transferred to the next node, which is cut off from the leader if `unreachable`.
    #[serde(rename = "transfer")]
    TransferLeader {
        /// The partition.
        partition: u32,
        /// Whether the target is cut off from the leader in the instant in which the transfer starts.
        unreachable: bool,
    },
    /// A node is paused for part of every 100 ms, as if its CPU quota were used up.
    #[serde(rename = "stutter")]
    CpuThrottle {
        /// The target node.
        node: u32,
        /// Length of each pause in milliseconds.
        #[serde(rename = "stand_ms")]
        paused_ms: u64,
        /// Total duration in milliseconds.
        ms: u64,
    },
    /// All replicas on a node fail in quick succession, as if each had panicked; after a pause, those that are back
    /// fail again.
    #[serde(rename = "fail")]
    FailReplicas {
        /// The target node.
        node: u32,
        /// Milliseconds between the failures of two replicas.
        #[serde(rename = "apart_ms")]
        interval_ms: u64,
        /// Milliseconds between the two rounds of failures.
        ms: u64,
    },
    /// A node's shutdown is cancelled midway, then requested again.
    #[serde(rename = "close")]
    CancelShutdown {
        /// The target node.
        node: u32,
        /// Milliseconds after which the first shutdown is cancelled.
        #[serde(rename = "patience_ms")]
        cancel_after_ms: u64,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// A node shuts down gracefully, handing over its leaderships, and restarts.
    Restart {
        /// The target node.
        node: u32,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// The leadership of a partition of any topic, such as the work queue's, is transferred to the next node.
    TransferLeaderOf {
        /// The topic.
        topic: TopicName,
        /// The partition.
        partition: u32,
    },
    /// The node that leads a partition of any topic loses power, if possible while it has unsynced writes, and
    /// restarts.
    CrashLeaderOf {
        /// The topic.
        topic: TopicName,
        /// The partition.
        partition: u32,
        /// Milliseconds until the node restarts.
        down_ms: u64,
    },
    /// Assigns a `Role` to each node with a voter of a partition, for later faults to refer to. The variants from
    /// `Disconnect` on do not delay the next fault: their effect lasts until it is undone or the fault phase ends.
    #[serde(rename = "choose")]
    AssignRoles {
        /// The partition.
        partition: u32,
        /// Random number; an odd one swaps the followers' roles.
        #[serde(rename = "draw")]
        random: u64,
    },
    /// Waits until the partition of the last `AssignRoles` has a new leader, or the same node leads again after a
    /// restart. The new leader and the old one swap roles.
    #[serde(rename = "choose_again")]
    AwaitNewLeader {
        /// Longest wait for the new leader, in milliseconds.
        ms: u64,
    },
    /// A node is cut off from all other nodes, and optionally from clients too, until a `Reconnect`.
    #[serde(rename = "cut")]
    Disconnect {
        /// The target node.
        node: NodeRef,
        /// Whether the node is cut off from clients too.
        clients: bool,
    },
    /// A node that was cut off is reconnected.
    #[serde(rename = "join")]
    Reconnect {
        /// The target node.
        node: NodeRef,
    },
    /// A node goes down, and stays down until an `Up` or the end of the fault phase.
    Down {
        /// The target node.
        node: NodeRef,
        /// The kind of outage.
        loses: OutageKind,
    },
    /// Syncs of some of a node's files take longer, also after restarts.
    #[serde(rename = "drag")]
    SlowSync {
        /// The target node.
        node: NodeRef,
        /// Text that the paths of the slowed files must contain.
        #[serde(rename = "within")]
        path_contains: String,
        /// Slowdown factor; 1 restores normal speed.
        #[serde(rename = "times")]
        factor: u32,
    },
    /// Messages that a node sends to clients are held back for a while. Has no effect in full mode.
    #[serde(rename = "lag")]
    DelayResponses {
        /// The sender.
        node: NodeRef,
        /// Duration of the lag in milliseconds; the next fault does not wait for its end.
        ms: u64,
    },
    /// A backup of a node's disk is taken.
    BackUp {
        /// The node whose disk is copied.
        node: NodeRef,
    },
    /// A node that is down starts.
    Up {
        /// The target node.
        node: NodeRef,
    },
}

impl Fault {
    /// Names of the kinds of fault that must each have an effect at least once in a set of runs, if coverage is
    /// required.
    pub const REQUIRED_KINDS: [&str; 24] = [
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
        "damage",
        "flip",
        "wipe",
        "wipe_next",
        "deaf",
        "transfer",
    ];

    /// Whether this is routine operation rather than a failure: leaders move only by handing over.
    pub(super) fn is_planned(&self) -> bool {
        matches!(self, Fault::Restart { .. } | Fault::TransferLeaderOf { .. })
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            Fault::Crash { .. } => "crash",
            Fault::Kill { .. } => "kill",
            Fault::CrashLeader { .. } => "crash_leader",
            Fault::Blackout { .. } => "blackout",
            Fault::Isolate { .. } => "alone",
            Fault::OneWay { .. } => "one_way",
            Fault::Bridge { .. } => "bridge",
            Fault::BreakConnections { .. } => "break",
            Fault::SlowNetwork { .. } => "slow",
            Fault::LinkQuality { .. } => "link_quality",
            Fault::Pause { .. } => "pause",
            Fault::Degrade { how, .. } => how.name(),
            Fault::Concurrent { .. } => "together",
            Fault::DiskStall { .. } => "stall",
            Fault::DiskFull { .. } => "full",
            Fault::SyncError { .. } => "sync_error",
            Fault::WriteError { .. } => "write_error",
            Fault::ReadError { .. } => "read_error",
            Fault::ClockJump { .. } => "jump",
            Fault::Damage { .. } => "damage",
            Fault::BitFlip { .. } => "flip",
            Fault::Wipe { .. } => "wipe",
            Fault::WipeNext { .. } => "wipe_next",
            Fault::IsolateClient { .. } => "deaf",
            Fault::TransferLeader { .. } => "transfer",
            Fault::CpuThrottle { .. } => "stutter",
            Fault::FailReplicas { .. } => "fail",
            Fault::CancelShutdown { .. } => "close",
            Fault::Restart { .. } => "restart",
            Fault::TransferLeaderOf { .. } => "transfer_leader_of",
            Fault::CrashLeaderOf { .. } => "crash_leader_of",
            Fault::AssignRoles { .. } => "choose",
            Fault::AwaitNewLeader { .. } => "choose_again",
            Fault::Disconnect { .. } => "cut",
            Fault::Reconnect { .. } => "join",
            Fault::Down { .. } => "down",
            Fault::SlowSync { .. } => "drag",
            Fault::Up { .. } => "up",
            Fault::DelayResponses { .. } => "lag",
            Fault::FdExhaustion { .. } => "no_files",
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
