//! The fault schedule of a simulation as data: which faults occur, how often, and the settings of the simulated world.
//! A script may replace the default with a schedule that targets a single weakness.
//!
//! Faults are drawn without replacement from a pool, which holds each kind of fault as often as its weight.

use super::{faults::Step, net::Rough, uneven::Uneven};
use highwater_raft::observe::digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A kind of fault that the nemesis may draw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Card {
    /// A node loses power.
    Crash,
    /// A leader loses power.
    CrashLeader,
    /// All nodes lose power.
    Blackout,
    /// A node is cut off from the other nodes.
    Alone,
    /// Traffic from one node to another is blocked.
    OneWay,
    /// The connections from one node to another break.
    Break,
    /// A node's disk completes no I/O for a while.
    Stall,
    /// A node's wall clock jumps.
    Jump,
    /// A fault drawn from the rarer kinds, such as a full disk, a failed sync or a leadership transfer.
    Rare,
    /// A consumer group member is cut off from all nodes.
    Deaf,
    /// A bit of a file flips.
    Flip,
    /// A disk is lost.
    Wipe,
    /// A node is paused again and again for part of every 100 ms.
    Stutter,
    /// All replicas of a node fail, twice.
    Fail,
    /// A node's shutdown is cancelled midway.
    Close,
    /// A node runs out of file descriptors.
    NoFiles,
    /// A disk is restored from a backup, and wiped a while later.
    OldDisk,
    /// A fault of the kinds that `FaultPattern::Extended` adds, such as a paused node, a bad link, a failed read or
    /// write, or two faults at once.
    Wide,
    /// One of the schedule's [sequences](FaultSchedule::sequences).
    Group,
}

/// The fault mix of a run, and the settings of its simulated world.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Storm {
    /// Number of entries in the pool for each kind of fault. Entries are drawn until the pool is empty; then it is
    /// refilled.
    pub deck: BTreeMap<Card, usize>,
    /// Fixed sequences of faults, of which `FaultKind::Sequence` draws one as a whole.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<Vec<Step>>,
    /// Random variation of the delays within a sequence of faults, in per cent.
    pub wobble: u64,
    /// Range of the delay between two draws, in virtual milliseconds.
    pub pause_ms: (u64, u64),
    /// Maximum duration of a normal disk sync, microseconds: the longer, the more unsynced data a crash can lose.
    pub sync_us: u64,
    /// Size of a write-ahead log file in bytes: the smaller, the more often a file is recycled.
    pub wal_file_bytes: u64,
    /// Size of a log segment in bytes.
    pub segment_bytes: u64,
    /// Maximum random extra delay of each message between nodes, milliseconds.
    pub jitter_ms: u64,
    /// Whether other topics are created and deleted throughout the fault phase, so that the metadata keeps changing.
    pub topics: bool,
    /// Number of members of the consumer group.
    pub members: u32,
    /// Minimum number of polls before a member leaves and rejoins; the maximum is six times as many.
    pub member_polls: u64,
    /// Irregularities of timing, clocks and client links.
    #[serde(skip_serializing_if = "Uneven::is_even")]
    pub uneven: Uneven,
}

impl Default for Storm {
    fn default() -> Self {
        let deck = [
            (Card::Crash, 3),
            (Card::CrashLeader, 3),
            (Card::Blackout, 1),
            (Card::Alone, 2),
            (Card::OneWay, 2),
            (Card::Break, 1),
            (Card::Stall, 1),
            (Card::Jump, 1),
            (Card::Rare, 4),
        ];

        Self {
            deck: deck.into(),
            groups: Vec::new(),
            wobble: 50,
            pause_ms: (200, 1_500),
            sync_us: 8_000,
            wal_file_bytes: 256 << 10,
            segment_bytes: 64 << 10,
            jitter_ms: 0,
            topics: true,
            members: 2,
            member_polls: 20,
            uneven: Uneven::default(),
        }
    }
}

impl Storm {
    /// Returns the default schedule with disk, file, network and member settings drawn from the seed.
    pub fn varied(seed: u64) -> Self {
        let mut bits = digest([b"storm", &seed.to_be_bytes()[..]]);
        let mut one_of = |of: &[u64]| {
            let many = of.len() as u64;
            let drawn = of[usize::try_from(bits % many).unwrap_or(0)];
            bits /= many;
            drawn
        };

        Self {
            sync_us: one_of(&[500, 8_000, 8_000, 40_000]),
            wal_file_bytes: one_of(&[64 << 10, 256 << 10]),
            segment_bytes: one_of(&[16 << 10, 64 << 10]),
            jitter_ms: one_of(&[0, 0, 5, 40]),
            members: u32::try_from(one_of(&[1, 2, 2, 4])).unwrap_or(2),
            member_polls: one_of(&[3, 20]),
            ..Self::default()
        }
    }

    /// Returns a full pool: each kind of fault, repeated as often as its weight.
    pub(super) fn cards(&self) -> Vec<Card> {
        self.deck.iter().flat_map(|(card, times)| std::iter::repeat_n(*card, *times)).collect()
    }

    /// Returns the network quality without faults.
    pub(super) fn usual(&self) -> Rough {
        Rough { jitter_ms: self.jitter_ms, apart_ms: self.uneven.apart_ms, ..Rough::default() }
    }

    pub(super) fn is_ordinary(&self) -> bool {
        *self == Self::default()
    }
}
