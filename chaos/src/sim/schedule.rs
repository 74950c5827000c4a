//! The fault schedule of a simulation as data: which faults occur, how often, and the settings of the simulated world.
//! A script may replace the default with a schedule that targets a single weakness.
//!
//! Faults are drawn without replacement from a pool, which holds each kind of fault as often as its weight.

use super::{faults::Step, membership::MembershipSchedule, net::NetworkQuality, perturbations::Perturbations};
use highwater_raft::observe::digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A kind of fault that the nemesis may draw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// A node loses power.
    Crash,
    /// A leader loses power.
    CrashLeader,
    /// All nodes lose power.
    Blackout,
    /// A node is cut off from the other nodes.
    #[serde(rename = "alone")]
    Isolate,
    /// Traffic from one node to another is blocked.
    OneWay,
    /// The connections from one node to another break.
    #[serde(rename = "break")]
    BreakConnections,
    /// A node's disk completes no I/O for a while.
    #[serde(rename = "stall")]
    DiskStall,
    /// A node's wall clock jumps.
    #[serde(rename = "jump")]
    ClockJump,
    /// A fault drawn from the rarer kinds, such as a full disk, a failed sync or a leadership transfer.
    Rare,
    /// A consumer group member is cut off from all nodes.
    #[serde(rename = "deaf")]
    IsolateClient,
    /// A bit of a file flips, and the node restarts.
    #[serde(rename = "flip")]
    BitFlip,
    /// Files on several nodes get bit errors or bad sectors, or are lost.
    Damage,
    /// A disk is lost.
    Wipe,
    /// A node is paused again and again for part of every 100 ms.
    #[serde(rename = "stutter")]
    CpuThrottle,
    /// All replicas of a node fail, twice.
    #[serde(rename = "fail")]
    FailReplicas,
    /// A node's shutdown is cancelled midway.
    #[serde(rename = "close")]
    CancelShutdown,
    /// A node runs out of file descriptors.
    #[serde(rename = "no_files")]
    FdExhaustion,
    /// A disk is restored from a backup, and wiped a while later.
    #[serde(rename = "old_disk")]
    RestoreBackup,
    /// A fault of the kinds that `FaultPattern::Extended` adds, such as a paused node, a bad link, a failed read or
    /// write, or two faults at once.
    #[serde(rename = "wide")]
    Extended,
    /// One of the schedule's [sequences](FaultSchedule::sequences).
    #[serde(rename = "group")]
    Sequence,
    /// A long fault that leaves a working majority: slow syncs, a pause, narrow links, a blocked port or a lost rack.
    Degrade,
}

/// The fault mix of a run, and the settings of its simulated world.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FaultSchedule {
    /// Number of entries in the pool for each kind of fault. Entries are drawn until the pool is empty; then it is
    /// refilled.
    #[serde(rename = "deck")]
    pub weights: BTreeMap<FaultKind, usize>,
    /// Fixed sequences of faults, of which `FaultKind::Sequence` draws one as a whole.
    #[serde(rename = "groups")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sequences: Vec<Vec<Step>>,
    /// Random variation of the delays within a sequence of faults, in per cent.
    #[serde(rename = "wobble")]
    pub delay_jitter_percent: u64,
    /// Range of the delay between two draws, in virtual milliseconds.
    pub pause_ms: (u64, u64),
    /// Maximum duration of a normal disk sync, microseconds: the longer, the more unsynced data a crash can lose.
    pub sync_us: u64,
    /// Size of a write-ahead log file in bytes: the smaller, the more often a file is recycled.
    pub wal_file_bytes: u64,
    /// Size of a log segment in bytes.
    pub segment_bytes: u64,
    /// Size of the caches of the newest entries, if not the default: the smaller, the more a running node reads its files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache_bytes: Option<u64>,
    /// Time in which nodes scrub their disks once, in milliseconds. If absent, they scrub only at the end of the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub_ms: Option<u64>,
    /// Maximum random extra delay of each message between nodes, milliseconds.
    pub jitter_ms: u64,
    /// Whether other topics are created and deleted throughout the fault phase, so that the metadata keeps changing.
    #[serde(rename = "topics")]
    pub churn_topics: bool,
    /// Number of members of the consumer group.
    pub members: u32,
    /// Minimum number of polls before a member leaves and rejoins; the maximum is six times as many.
    pub member_polls: u64,
    /// Irregularities of timing, clocks and client links.
    #[serde(rename = "uneven")]
    #[serde(skip_serializing_if = "Perturbations::is_disabled")]
    pub perturbations: Perturbations,
    /// The membership changes that run beside the faults; none, if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub membership: Option<MembershipSchedule>,
    /// Whether a compacted topic is written and read too, with crashes aimed at the steps of compaction.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub compaction: bool,
    /// Whether clients with transactions run too, with crashes aimed at the steps of a transaction.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub transactions: bool,
    /// Whether a group of Kafka's consumer protocol, a share group and a JMS subscription consume a further topic.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub subscriptions: bool,
    /// Whether nodes unload each replica as soon as it is idle, and the producers pause now and then.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unloading: bool,
    /// In full mode: whether the links between nodes have long, unequal round trips, and lose datagrams.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub distant: bool,
    /// The rack of each node, starting with node 1.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub racks: Vec<String>,
}

impl Default for FaultSchedule {
    fn default() -> Self {
        let weights = [
            (FaultKind::Crash, 3),
            (FaultKind::CrashLeader, 3),
            (FaultKind::Blackout, 1),
            (FaultKind::Isolate, 2),
            (FaultKind::OneWay, 2),
            (FaultKind::BreakConnections, 1),
            (FaultKind::DiskStall, 1),
            (FaultKind::ClockJump, 1),
            (FaultKind::Rare, 4),
            (FaultKind::Damage, 2),
        ];

        Self {
            weights: weights.into(),
            sequences: Vec::new(),
            delay_jitter_percent: 50,
            pause_ms: (200, 1_500),
            sync_us: 8_000,
            wal_file_bytes: 256 << 10,
            segment_bytes: 64 << 10,
            cache_bytes: None,
            scrub_ms: None,
            jitter_ms: 0,
            churn_topics: true,
            members: 2,
            member_polls: 20,
            perturbations: Perturbations::default(),
            membership: None,
            compaction: false,
            subscriptions: false,
            transactions: false,
            unloading: false,
            distant: false,
            racks: Vec::new(),
        }
    }
}

/// Returns a short scrub interval for every second seed.
pub(super) fn scrub_interval_ms(seed: u64) -> Option<u64> {
    seed.is_multiple_of(2).then_some(5_000)
}

impl FaultSchedule {
    /// Returns the default schedule with disk, file, network and member settings drawn from the seed.
    pub fn from_seed(seed: u64) -> Self {
        let mut bits = digest([b"storm", &seed.to_be_bytes()[..]]);
        let mut one_of = |choices: &[u64]| {
            let count = choices.len() as u64;
            let drawn = choices[usize::try_from(bits % count).unwrap_or(0)];
            bits /= count;
            drawn
        };

        Self {
            sync_us: one_of(&[500, 8_000, 8_000, 40_000]),
            wal_file_bytes: one_of(&[64 << 10, 256 << 10]),
            segment_bytes: one_of(&[16 << 10, 64 << 10]),
            jitter_ms: one_of(&[0, 0, 5, 40]),
            members: u32::try_from(one_of(&[1, 2, 2, 4])).unwrap_or(2),
            member_polls: one_of(&[3, 20]),
            scrub_ms: scrub_interval_ms(seed),
            ..Self::default()
        }
    }

    /// Returns a full pool: each kind of fault, repeated as often as its weight.
    pub(super) fn weighted_fault_kinds(&self) -> Vec<FaultKind> {
        self.weights.iter().flat_map(|(kind, weight)| std::iter::repeat_n(*kind, *weight)).collect()
    }

    /// Returns the network quality without faults.
    pub(super) fn baseline_network(&self) -> NetworkQuality {
        NetworkQuality {
            jitter_ms: self.jitter_ms,
            detection_skew_ms: self.perturbations.detection_skew_ms,
            ..NetworkQuality::default()
        }
    }

    pub(super) fn is_degraded(&self) -> bool {
        self.weights.contains_key(&FaultKind::Degrade)
    }

    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
