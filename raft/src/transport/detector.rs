//! The failure detector.
//!
//! The module has a pure state machine (time is an argument) and the task around it. Every 100 ms each node sends each
//! peer a heartbeat with its [`BootId`] and the health of its arbiters and disk: a node whose network responds while an
//! arbiter is stuck, a flush hangs or its data lane is broken is treated as dead. A slow node is not: its
//! [delays](super::delays) are measured instead.
//!
//! **Invariant:** late heartbeats with a boot id that was replaced by another change nothing. The old boot id is
//! accepted again only if its heartbeats go on while the new one is silent: then the new one was a second process with
//! the same node id.
//! **Invariant:** a stall of the detector itself is not taken for the silence of its peers.
//! Acting on a suspicion, by electing a new leader, is left to each Raft group.
//!
//! A boot id is the random id of one run of a node's process; that run is a boot. An arbiter is a thread that runs
//! actors.

mod link_probes;
mod subscribers;
mod sync_times;
mod task;

use super::{Lane, Network};
use crate::{BootId, NodeId, Payload};
use bytes::{BufMut, BytesMut};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

pub(crate) use subscribers::{Subscribers, Subscription};
pub use task::{Detector, Options};

#[doc(hidden)]
pub use crate::released::detector::*;

/// The liveness of a peer, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerLiveness {
    /// The peer's boot id; `None` before its first heartbeat. A change means that the former process is dead, even when
    /// the state is `Alive` before and after.
    pub boot: Option<BootId>,
    /// Whether the peer is alive, suspected or has sent no heartbeat yet.
    pub state: State,
    /// Number of times that the peer became suspected, so that an observer also notices a suspicion that is already
    /// over.
    pub suspicions: u32,
}

/// The failure detector's verdict on a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// No heartbeat has come yet, and `Timing::suspicion` has not passed.
    Unknown,
    /// Heartbeats arrive and report healthy arbiters and disk.
    Alive,
    /// The peer is to be treated as dead.
    Suspected(Suspicion),
}

/// Why a peer is suspected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspicion {
    /// No heartbeat came within `Timing::suspicion`, or the data lane is broken.
    Silent,
    /// The peer's arbiter (a thread that runs actors) with this number made no progress.
    Arbiter(u16),
    /// The peer's oldest unfinished flush takes too long.
    Disk,
}

impl fmt::Display for Suspicion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Suspicion::Silent => f.write_str("no heartbeat"),
            Suspicion::Arbiter(n) => write!(f, "arbiter thread {n} is stalled"),
            Suspicion::Disk => f.write_str("disk flush is stalled"),
        }
    }
}

/// The heartbeat interval and the thresholds for suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between heartbeats to each peer.
    pub heartbeat: Duration,
    /// Silence after which a peer is suspected.
    pub suspicion: Duration,
    /// Time without arbiter progress after which a peer is suspected.
    pub arbiter_age_max: Duration,
    /// Age of an unfinished flush at which a peer is suspected.
    pub flush_age_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Timing { heartbeat: ms(100), suspicion: ms(500), arbiter_age_max: ms(300), flush_age_max: ms(500) }
    }
}

/// A node's health report on its arbiters and disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// Time since each arbiter (a thread that runs actors) last made progress.
    pub arbiters: Vec<Duration>,
    /// The longest flush since the previous report, finished or not; `None` if the disk was idle.
    pub flush: Option<Duration>,
}

/// Source of the health report. Called before each heartbeat, on the detector's thread; must not block.
pub type HealthReporter = Arc<dyn Fn() -> HealthReport + Send + Sync>;

/// A heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender's boot id.
    pub boot: BootId,
    /// The sender's health report.
    pub vouched: HealthReport,
}

const HEARTBEAT_VERSION: u8 = 1;
const NO_FLUSH_IN_PROGRESS: u32 = u32::MAX;
/// Flushes that are slow, but not stalled. Releases before 0.1.4 would disconnect a node that reports them, so they
/// follow the other fields, and the flush field holds `FAST_FLUSH_MS_MAX`.
const SLOW_FLUSH_MS: std::ops::Range<u32> = FAST_FLUSH_MS_MAX + 1..5_000;
const FAST_FLUSH_MS_MAX: u32 = 400;

impl Heartbeat {
    /// Encodes the heartbeat as `version u8 │ boot u64 │ flush ms u32 │ arbiters u16 │ age ms u32 each`, little-endian.
    fn encode(&self) -> Payload {
        let ms = |age: &Duration| {
            u32::try_from(age.as_millis()).unwrap_or(NO_FLUSH_IN_PROGRESS - 1).min(NO_FLUSH_IN_PROGRESS - 1)
        };
        let arbiters = &self.vouched.arbiters[..self.vouched.arbiters.len().min(usize::from(u16::MAX))];
        let mut bytes = BytesMut::with_capacity(15 + 4 * arbiters.len());
        bytes.put_u8(HEARTBEAT_VERSION);
        bytes.put_u64_le(self.boot.0);
        let flush_ms = self.vouched.flush.as_ref().map_or(NO_FLUSH_IN_PROGRESS, ms);
        let is_slow = SLOW_FLUSH_MS.contains(&flush_ms);
        bytes.put_u32_le(if is_slow { FAST_FLUSH_MS_MAX } else { flush_ms });
        bytes.put_u16_le(u16::try_from(arbiters.len()).unwrap_or(u16::MAX));
        arbiters.iter().for_each(|age| bytes.put_u32_le(ms(age)));
        if is_slow {
            bytes.put_u32_le(flush_ms);
        }
        bytes.freeze().into()
    }

    /// Decodes a heartbeat. Trailing bytes are ignored, so that later versions can add fields.
    fn decode(payload: &Payload) -> Option<Heartbeat> {
        let bytes = payload.contiguous();
        let u32_at = |at: usize| bytes.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes);
        let age_at = |at: usize| u32_at(at).map(|ms| Duration::from_millis(u64::from(ms)));

        if *bytes.first()? != HEARTBEAT_VERSION {
            return None;
        }

        let boot = BootId(u64::from_le_bytes(bytes.get(1..9)?.try_into().ok()?));
        let count = usize::from(u16::from_le_bytes(bytes.get(13..15)?.try_into().ok()?));
        let arbiters = (0..count).map(|i| age_at(15 + 4 * i)).collect::<Option<_>>()?;
        let end = 15 + 4 * count;
        let flush = match u32_at(9)? {
            NO_FLUSH_IN_PROGRESS => None,
            FAST_FLUSH_MS_MAX if u32_at(end).is_some_and(|ms| SLOW_FLUSH_MS.contains(&ms)) => age_at(end),
            _ => age_at(9),
        };
        Some(Heartbeat { boot, vouched: HealthReport { arbiters, flush } })
    }
}

/// An input to the detector's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The new set of peers to monitor.
    Peers(BTreeSet<NodeId>),
    /// A heartbeat came.
    Heard {
        /// The sender.
        from: NodeId,
        /// The heartbeat.
        beat: Heartbeat,
    },
    /// The heartbeat interval has passed.
    Tick,
}

/// An action for the detector's task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a heartbeat to this peer.
    Beat(NodeId),
    /// Publish the liveness of the peers, which has changed.
    Publish,
    /// A peer restarted or is suspected: fail all pending calls to it.
    Forsake(NodeId, PeerLoss),
}

/// The reason for giving up on a peer's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerLoss {
    /// The peer is suspected and may come back.
    Suspected(Suspicion),
    /// The peer has restarted: a heartbeat came with this new boot id.
    Replaced(BootId),
}

/// The detector's state machine.
pub struct Machine {
    timing: Timing,
    peers: BTreeMap<NodeId, PeerState>,
    last_tick: Option<Instant>,
    /// When an arbiter of this node was last stalled.
    stalled_at: Option<Instant>,
}

struct PeerState {
    liveness: PeerLiveness,
    last_heartbeat: Instant,
    /// The time until which other packets count for a late heartbeat.
    excusable_until: Instant,
    round_trip: Duration,
    /// The count of received packets at the previous tick, if the heartbeat was late then.
    packets: Option<u64>,
    /// The number of heartbeats in a row that came while the data lane was broken.
    heartbeats_without_data_lane: u32,
    has_data_lane: bool,
    /// The round trip when the data lane last worked.
    data_round_trip: Option<Duration>,
    /// The peer's earlier boot ids, which a newer one replaced; the latest comes last.
    replaced_boots: Vec<BootId>,
    /// The replaced boot id that sent a heartbeat most recently, with the arrival times of the first and the last
    /// heartbeat of its current unbroken series.
    replaced_boot_series: Option<(BootId, Instant, Instant)>,
}

/// The longest wait for a heartbeat while other packets arrive. A peer that has removed this node still pings it.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_secs(10);
/// Number of heartbeats during which a broken data lane may connect again, before its peer is suspected.
const HEARTBEATS_WITHOUT_DATA_LANE_MAX: u32 = 25;
/// The same on a fast link, where only the wait between two attempts takes time.
const FAST_HEARTBEATS_WITHOUT_DATA_LANE_MAX: u32 = 12;
/// The round trip for which a handshake gets one heartbeat more.
const ROUND_TRIP_PER_HEARTBEAT: Duration = Duration::from_millis(15);

/// The time after a stall of its own for which a node tolerates longer ones of its peers. When all nodes are short of
/// CPU time, elections only add load.
const OWN_STALL_MEMORY: Duration = Duration::from_secs(10);
/// The factor by which those stalls may be longer.
const OVERLOAD_TOLERANCE: u32 = 10;

impl PeerState {
    fn lacks_data_lane(&self) -> bool {
        let late = self.heartbeats_without_data_lane.saturating_sub(FAST_HEARTBEATS_WITHOUT_DATA_LANE_MAX);
        self.heartbeats_without_data_lane > HEARTBEATS_WITHOUT_DATA_LANE_MAX
            || self.data_round_trip.is_some_and(|round_trip| ROUND_TRIP_PER_HEARTBEAT * late > round_trip)
    }

    fn suspect(&mut self, reason: Suspicion) {
        let is_new = !matches!(self.liveness.state, State::Suspected(_));
        self.liveness.suspicions = self.liveness.suspicions.wrapping_add(u32::from(is_new));
        self.liveness.state = State::Suspected(reason);
    }

    /// Records a heartbeat of a replaced boot. Returns whether that boot has kept sending for the time `suspicion`
    /// while its successor was silent.
    fn record_stale_boot_heartbeat(&mut self, now: Instant, boot: BootId, suspicion: Duration) -> bool {
        let continues_series =
            |(series_boot, _, last): &(BootId, Instant, Instant)| *series_boot == boot && now - *last < suspicion;
        let since = self.replaced_boot_series.filter(continues_series).map_or(now, |(_, since, _)| since);
        self.replaced_boot_series = Some((boot, since, now));
        now - since >= suspicion && now - self.last_heartbeat >= suspicion
    }
}

/// Number of replaced boot ids remembered per peer: heartbeats of older boots are long gone from every buffer.
const PREVIOUS_BOOT_IDS_MAX: usize = 8;

impl Machine {
    /// Creates a machine without peers.
    pub fn new(timing: Timing) -> Self {
        Machine { timing, peers: BTreeMap::new(), last_tick: None, stalled_at: None }
    }

    /// Returns the liveness of all peers.
    pub fn liveness(&self) -> BTreeMap<NodeId, PeerLiveness> {
        self.peers.iter().map(|(node, peer)| (*node, peer.liveness)).collect()
    }

    /// Handles one input and returns the resulting actions.
    pub fn step(&mut self, now: Instant, input: Input) -> Vec<Output> {
        match input {
            Input::Peers(peers) => self.replace_peers(now, &peers),
            Input::Heard { from, beat: heartbeat } => self.on_heartbeat(now, from, &heartbeat),
            Input::Tick => self.tick(now),
        }
    }

    /// Takes what the network knows of each peer. On a congested link heartbeats are lost or queued, so any other
    /// packet counts for a late one, as long as the control lane is connected.
    fn observe_links(&mut self, now: Instant, network: &dyn Network, round_trips: &BTreeMap<NodeId, Duration>) {
        for (node, peer) in &mut self.peers {
            peer.round_trip = round_trips.get(node).copied().unwrap_or_default();
            peer.has_data_lane = network.is_connected(*node, Lane::Data);
            if peer.has_data_lane {
                peer.data_round_trip = Some(peer.round_trip);
            }

            let is_late = peer.packets.is_some() || now - peer.last_heartbeat > self.timing.heartbeat * 3 / 2;
            let is_excusable = is_late
                && now < peer.excusable_until
                && peer.liveness.state == State::Alive
                && network.is_connected(*node, Lane::Control);
            let packets = is_excusable.then(|| network.packets_received(*node));
            if std::mem::replace(&mut peer.packets, packets).is_some_and(|previous| packets > Some(previous)) {
                peer.last_heartbeat = now;
            }
        }
    }

    fn observe_own_health(&mut self, now: Instant, report: &HealthReport) {
        if matches!(check_health(&self.timing, report), Some(Suspicion::Arbiter(_))) {
            self.stalled_at = Some(now);
        }
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.liveness.state == State::Alive)
    }

    fn peers_without_data_lane(&self) -> BTreeSet<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.lacks_data_lane()).map(|(node, _)| *node).collect()
    }

    fn replace_peers(&mut self, now: Instant, peers: &BTreeSet<NodeId>) -> Vec<Output> {
        let previous_len = self.peers.len();
        self.peers.retain(|node, _| peers.contains(node));
        let mut changed = self.peers.len() != previous_len;
        for node in peers {
            self.peers.entry(*node).or_insert_with(|| {
                changed = true;
                let liveness = PeerLiveness { boot: None, state: State::Unknown, suspicions: 0 };
                PeerState {
                    liveness,
                    last_heartbeat: now,
                    excusable_until: now,
                    round_trip: Duration::ZERO,
                    packets: None,
                    heartbeats_without_data_lane: 0,
                    has_data_lane: true,
                    data_round_trip: None,
                    replaced_boots: Vec::new(),
                    replaced_boot_series: None,
                }
            });
        }
        changed.then_some(Output::Publish).into_iter().collect()
    }

    fn on_heartbeat(&mut self, now: Instant, from: NodeId, heartbeat: &Heartbeat) -> Vec<Output> {
        let Some(peer) = self.peers.get_mut(&from) else { return Vec::new() };
        if peer.replaced_boots.contains(&heartbeat.boot) {
            if !peer.record_stale_boot_heartbeat(now, heartbeat.boot, self.timing.suspicion) {
                return Vec::new();
            }
            peer.replaced_boots.retain(|boot| *boot != heartbeat.boot);
        }

        let previous = peer.liveness;
        peer.last_heartbeat = now;
        peer.liveness.boot = Some(heartbeat.boot);
        peer.packets = None;
        peer.excusable_until = now + HEARTBEAT_DELAY_MAX;
        peer.heartbeats_without_data_lane =
            if peer.has_data_lane { 0 } else { peer.heartbeats_without_data_lane.saturating_add(1) };

        let mut timing = self.timing;
        if self.stalled_at.is_some_and(|at| now - at < OWN_STALL_MEMORY) {
            timing.arbiter_age_max = timing.arbiter_age_max.saturating_mul(OVERLOAD_TOLERANCE);
        }
        match check_health(&timing, &heartbeat.vouched).or(peer.lacks_data_lane().then_some(Suspicion::Silent)) {
            Some(reason) => peer.suspect(reason),
            None => peer.liveness.state = State::Alive,
        }

        let mut outputs = Vec::new();
        match (previous.boot, peer.liveness.state) {
            (Some(old), _) if old != heartbeat.boot => {
                peer.replaced_boots.push(old);
                if peer.replaced_boots.len() > PREVIOUS_BOOT_IDS_MAX {
                    peer.replaced_boots.remove(0);
                }
                outputs.push(Output::Forsake(from, PeerLoss::Replaced(heartbeat.boot)));
            }
            (_, State::Suspected(reason)) if !matches!(previous.state, State::Suspected(_)) => {
                outputs.push(Output::Forsake(from, PeerLoss::Suspected(reason)));
            }
            _ => {}
        }

        if previous != peer.liveness {
            outputs.push(Output::Publish);
        }
        outputs
    }

    fn tick(&mut self, now: Instant) -> Vec<Output> {
        // Silence while this detector was stalled says nothing about the peers. Each tick still counts as one interval,
        // or a detector that is always late would never suspect a peer.
        let gap = self.last_tick.map_or(Duration::ZERO, |last| now - last);
        let stalled = if gap > 2 * self.timing.heartbeat { gap - self.timing.heartbeat } else { Duration::ZERO };
        self.last_tick = Some(now);

        let mut outputs: Vec<_> = self.peers.keys().map(|node| Output::Beat(*node)).collect();
        let mut changed = false;
        for (node, peer) in &mut self.peers {
            peer.last_heartbeat = (peer.last_heartbeat + stalled).min(now);
            // A lost heartbeat holds up the next ones until it is sent again.
            let silent = now - peer.last_heartbeat >= self.timing.suspicion + peer.round_trip * 2;
            if silent && peer.liveness.state != State::Suspected(Suspicion::Silent) {
                peer.suspect(Suspicion::Silent);
                outputs.push(Output::Forsake(*node, PeerLoss::Suspected(Suspicion::Silent)));
                changed = true;
            }
        }
        outputs.extend(changed.then_some(Output::Publish));
        outputs
    }
}

fn check_health(timing: &Timing, report: &HealthReport) -> Option<Suspicion> {
    if let Some(n) = report.arbiters.iter().position(|age| *age > timing.arbiter_age_max) {
        return Some(Suspicion::Arbiter(u16::try_from(n).unwrap_or(u16::MAX)));
    }
    report.flush.is_some_and(|age| age > timing.flush_age_max).then_some(Suspicion::Disk)
}

/// Fuzzes heartbeats. Checks that a decoded one round-trips without growing, and that the machine learns the sender's
/// boot id from it.
#[cfg(feature = "testing")]
pub(crate) fn fuzz(data: &[u8]) {
    // Split the payload in two, so that a number may straddle the parts.
    let (front, rest) = data.split_at(data.len() / 3);
    let payload = Payload::new([front, rest].map(bytes::Bytes::copy_from_slice));
    let Some(mut heartbeat) = Heartbeat::decode(&payload) else { return };

    let encoded = heartbeat.encode();
    // An older release sends a slow flush without the last field.
    assert!(
        encoded.len() <= payload.len() + 4,
        "re-encoding gave {} bytes, original had {}",
        encoded.len(),
        payload.len()
    );

    // Encoding caps ages below `NO_FLUSH_IN_PROGRESS`, the marker for no flush.
    let age_max = Duration::from_millis(u64::from(NO_FLUSH_IN_PROGRESS - 1));
    heartbeat.vouched.arbiters.iter_mut().for_each(|age| *age = age_max.min(*age));
    assert_eq!(Heartbeat::decode(&encoded).as_ref(), Some(&heartbeat));

    let from = NodeId(2);
    let now = crate::clock::now();
    let boot = heartbeat.boot;
    let mut machine = Machine::new(Timing::default());
    machine.step(now, Input::Peers([from].into()));
    machine.step(now, Input::Heard { from, beat: heartbeat });
    machine.step(now, Input::Tick);
    assert_eq!(machine.liveness()[&from].boot, Some(boot));
}

/// Returns seed inputs for the fuzzer.
#[cfg(feature = "testing")]
pub(crate) fn fuzz_seeds() -> Vec<Vec<u8>> {
    let ms = Duration::from_millis;
    let reports = [
        HealthReport::default(),
        HealthReport { arbiters: vec![ms(1), ms(301)], flush: None },
        HealthReport { arbiters: vec![ms(3)], flush: Some(ms(501)) },
    ];
    let heartbeats =
        reports.map(|report| Heartbeat { boot: BootId(99), vouched: report }.encode().contiguous().to_vec());
    let appended = [&heartbeats[0][..], b"of a later version"].concat();
    heartbeats.into_iter().chain([appended]).collect()
}

#[cfg(test)]
mod tests;
