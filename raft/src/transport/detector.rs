//! The failure detector.
//!
//! The module has a pure state machine (time is an argument) and the task around it. Every 100 ms each node sends each
//! peer a heartbeat with its [`BootId`] and the health of its arbiters and disk: a node whose network responds while an
//! arbiter is stuck or a flush hangs is treated as dead.
//!
//! **Invariant:** late heartbeats with a boot id that was replaced by another change nothing. The old boot id is
//! accepted again only if its heartbeats go on while the new one is silent: then the new one was a second process with
//! the same node id.
//! **Invariant:** a stall of the detector itself is not taken for the silence of its peers.
//! Acting on a suspicion, by electing a new leader, is left to each Raft group.
//!
//! A boot id is the random id of one run of a node's process; that run is a boot. An arbiter is a thread that runs
//! actors.

use super::{
    Lane,
    rpc::{HEARTBEAT, ReplySender, Rpc, Service},
};
use crate::{
    BootId, NodeId, Payload, clock,
    env::{Env, supervisor::TaskResult},
};
use bytes::{BufMut, BytesMut};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, MissedTickBehavior},
};

/// The liveness of a peer, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Life {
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
    /// No heartbeat came within `Timing::suspicion`.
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
pub struct Vouched {
    /// Time since each arbiter (a thread that runs actors) last made progress.
    pub arbiters: Vec<Duration>,
    /// How long the flush in progress has taken so far; `None` when the disk is idle.
    pub flush: Option<Duration>,
}

/// Source of the health report. Called before each heartbeat, on the detector's thread; must not block.
pub type Vouch = Arc<dyn Fn() -> Vouched + Send + Sync>;

/// A heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Beat {
    /// The sender's boot id.
    pub boot: BootId,
    /// The sender's health report.
    pub vouched: Vouched,
}

const BEAT_VERSION: u8 = 1;
const IDLE: u32 = u32::MAX;

impl Beat {
    /// Encodes the heartbeat as `version u8 │ boot u64 │ flush ms u32 │ arbiters u16 │ age ms u32 each`, little-endian.
    fn encode(&self) -> Payload {
        let ms = |age: &Duration| u32::try_from(age.as_millis()).unwrap_or(IDLE - 1).min(IDLE - 1);
        let arbiters = &self.vouched.arbiters[..self.vouched.arbiters.len().min(usize::from(u16::MAX))];
        let mut bytes = BytesMut::with_capacity(15 + 4 * arbiters.len());
        bytes.put_u8(BEAT_VERSION);
        bytes.put_u64_le(self.boot.0);
        bytes.put_u32_le(self.vouched.flush.as_ref().map_or(IDLE, ms));
        bytes.put_u16_le(u16::try_from(arbiters.len()).unwrap_or(u16::MAX));
        arbiters.iter().for_each(|age| bytes.put_u32_le(ms(age)));
        bytes.freeze().into()
    }

    /// Decodes a heartbeat. Trailing bytes are ignored, so that later versions can add fields.
    fn decode(payload: &Payload) -> Option<Beat> {
        let bytes = payload.contiguous();
        let number = |at: usize| bytes.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes);
        let age = |at: usize| number(at).map(|ms| Duration::from_millis(u64::from(ms)));

        if *bytes.first()? != BEAT_VERSION {
            return None;
        }

        let boot = BootId(u64::from_le_bytes(bytes.get(1..9)?.try_into().ok()?));
        let flush = if number(9)? == IDLE { None } else { age(9) };
        let count = usize::from(u16::from_le_bytes(bytes.get(13..15)?.try_into().ok()?));
        let arbiters = (0..count).map(|i| age(15 + 4 * i)).collect::<Option<_>>()?;
        Some(Beat { boot, vouched: Vouched { arbiters, flush } })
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
        beat: Beat,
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
    Forsake(NodeId, Ended),
}

/// The reason for giving up on a peer's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The peer is suspected and may come back.
    Suspected(Suspicion),
    /// The peer has restarted: a heartbeat came with this new boot id.
    Replaced(BootId),
}

/// The detector's state machine.
pub struct Machine {
    timing: Timing,
    peers: BTreeMap<NodeId, Seen>,
    ticked: Option<Instant>,
}

struct Seen {
    life: Life,
    heard: Instant,
    /// The peer's earlier boot ids, which a newer one replaced; the latest comes last.
    dead: Vec<BootId>,
    /// The replaced boot id that sent a heartbeat most recently, with the arrival times of the first and the last
    /// heartbeat of its current unbroken series.
    former: Option<(BootId, Instant, Instant)>,
}

impl Seen {
    fn suspect(&mut self, why: Suspicion) {
        let news = !matches!(self.life.state, State::Suspected(_));
        self.life.suspicions = self.life.suspicions.wrapping_add(u32::from(news));
        self.life.state = State::Suspected(why);
    }

    /// Records a heartbeat of a replaced boot. Returns whether that boot has kept sending for the time `suspicion`
    /// while its successor was silent.
    fn outlives(&mut self, now: Instant, boot: BootId, suspicion: Duration) -> bool {
        let goes_on = |(of, _, last): &(BootId, Instant, Instant)| *of == boot && now - *last < suspicion;
        let since = self.former.filter(goes_on).map_or(now, |(_, since, _)| since);
        self.former = Some((boot, since, now));
        now - since >= suspicion && now - self.heard >= suspicion
    }
}

/// Number of replaced boot ids remembered per peer: heartbeats of older boots are long gone from every buffer.
const DEAD_KEPT: usize = 8;

impl Machine {
    /// Creates a machine without peers.
    pub fn new(timing: Timing) -> Self {
        Machine { timing, peers: BTreeMap::new(), ticked: None }
    }

    /// Returns the liveness of all peers.
    pub fn lives(&self) -> BTreeMap<NodeId, Life> {
        self.peers.iter().map(|(node, seen)| (*node, seen.life)).collect()
    }

    /// Handles one input and returns the resulting actions.
    pub fn step(&mut self, now: Instant, input: Input) -> Vec<Output> {
        match input {
            Input::Peers(peers) => self.replace_peers(now, &peers),
            Input::Heard { from, beat } => self.hear(now, from, &beat),
            Input::Tick => self.tick(now),
        }
    }

    fn replace_peers(&mut self, now: Instant, peers: &BTreeSet<NodeId>) -> Vec<Output> {
        let before = self.peers.len();
        self.peers.retain(|node, _| peers.contains(node));
        let mut changed = self.peers.len() != before;
        for node in peers {
            self.peers.entry(*node).or_insert_with(|| {
                changed = true;
                let life = Life { boot: None, state: State::Unknown, suspicions: 0 };
                Seen { life, heard: now, dead: Vec::new(), former: None }
            });
        }
        changed.then_some(Output::Publish).into_iter().collect()
    }

    fn hear(&mut self, now: Instant, from: NodeId, beat: &Beat) -> Vec<Output> {
        let Some(seen) = self.peers.get_mut(&from) else { return Vec::new() };
        if seen.dead.contains(&beat.boot) {
            if !seen.outlives(now, beat.boot, self.timing.suspicion) {
                return Vec::new();
            }
            seen.dead.retain(|boot| *boot != beat.boot);
        }

        let before = seen.life;
        seen.heard = now;
        seen.life.boot = Some(beat.boot);
        match judge(&self.timing, &beat.vouched) {
            Some(why) => seen.suspect(why),
            None => seen.life.state = State::Alive,
        }

        let mut outputs = Vec::new();
        match (before.boot, seen.life.state) {
            (Some(old), _) if old != beat.boot => {
                seen.dead.push(old);
                if seen.dead.len() > DEAD_KEPT {
                    seen.dead.remove(0);
                }
                outputs.push(Output::Forsake(from, Ended::Replaced(beat.boot)));
            }
            (_, State::Suspected(why)) if !matches!(before.state, State::Suspected(_)) => {
                outputs.push(Output::Forsake(from, Ended::Suspected(why)));
            }
            _ => {}
        }

        if before != seen.life {
            outputs.push(Output::Publish);
        }
        outputs
    }

    fn tick(&mut self, now: Instant) -> Vec<Output> {
        // Silence while this detector was stalled says nothing about the peers. Each tick still counts as one interval,
        // or a detector that is always late would never suspect a peer.
        let gap = self.ticked.map_or(Duration::ZERO, |last| now - last);
        let slept = if gap > 2 * self.timing.heartbeat { gap - self.timing.heartbeat } else { Duration::ZERO };
        self.ticked = Some(now);

        let mut outputs: Vec<_> = self.peers.keys().map(|node| Output::Beat(*node)).collect();
        let mut changed = false;
        for (node, seen) in &mut self.peers {
            seen.heard = (seen.heard + slept).min(now);
            let silent = now - seen.heard >= self.timing.suspicion;
            if silent && !matches!(seen.life.state, State::Suspected(_)) {
                seen.suspect(Suspicion::Silent);
                outputs.push(Output::Forsake(*node, Ended::Suspected(Suspicion::Silent)));
                changed = true;
            }
        }
        outputs.extend(changed.then_some(Output::Publish));
        outputs
    }
}

fn judge(timing: &Timing, vouched: &Vouched) -> Option<Suspicion> {
    if let Some(n) = vouched.arbiters.iter().position(|age| *age > timing.arbiter_age_max) {
        return Some(Suspicion::Arbiter(u16::try_from(n).unwrap_or(u16::MAX)));
    }
    vouched.flush.is_some_and(|age| age > timing.flush_age_max).then_some(Suspicion::Disk)
}

/// Settings of a detector.
#[derive(Clone)]
pub struct Options {
    /// This node's boot id.
    pub boot: BootId,
    /// The heartbeat interval and the thresholds for suspicion.
    pub timing: Timing,
    /// Source of this node's health report.
    pub vouch: Vouch,
}

/// A running detector. It stops when the last clone is dropped.
#[derive(Clone)]
pub struct Detector {
    peers: Arc<watch::Sender<BTreeSet<NodeId>>>,
    lives: watch::Receiver<BTreeMap<NodeId, Life>>,
}

/// Maximum number of heartbeats queued for the detector's thread; further ones are dropped, as a network might drop
/// them.
const WAITING_MAX: usize = 1024;

impl Detector {
    /// Starts the detector's thread and serves heartbeats on `rpc`.
    pub fn start(options: Options, rpc: &Rpc, env: &Env) -> io::Result<Detector> {
        let (peers, peers_seen) = watch::channel(BTreeSet::new());
        let (publish, lives) = watch::channel(BTreeMap::new());
        let (heard, inputs) = mpsc::channel(WAITING_MAX);
        rpc.serve(HEARTBEAT, Arc::new(Ear { heard }));

        let task = Task { machine: Machine::new(options.timing), options, rpc: rpc.clone(), publish };
        let supervisor = env.clone();
        env.spawn_thread("highwater-detector", move || {
            Box::pin(supervisor.supervise("failure detector", task.run(peers_seen, inputs)))
        })?;

        Ok(Detector { peers: Arc::new(peers), lives })
    }

    /// Sets the peers to monitor.
    pub fn set_peers(&self, peers: BTreeSet<NodeId>) {
        self.peers.send_replace(peers);
    }

    /// Subscribes to the liveness of all peers.
    pub fn liveness(&self) -> watch::Receiver<BTreeMap<NodeId, Life>> {
        self.lives.clone()
    }
}

/// The service that passes heartbeats from the network's thread to the detector.
struct Ear {
    heard: mpsc::Sender<(NodeId, Beat)>,
}

impl Service for Ear {
    fn call(&self, from: NodeId, body: Payload, _answer: ReplySender) {
        if let Some(beat) = Beat::decode(&body) {
            let _ = self.heard.try_send((from, beat));
        }
    }
}

struct Task {
    options: Options,
    machine: Machine,
    rpc: Rpc,
    publish: watch::Sender<BTreeMap<NodeId, Life>>,
}

impl Task {
    /// Runs until the last `Detector` handle is dropped.
    async fn run(
        mut self,
        mut peers: watch::Receiver<BTreeSet<NodeId>>,
        mut heard: mpsc::Receiver<(NodeId, Beat)>,
    ) -> TaskResult {
        let mut ticks = tokio::time::interval(self.options.timing.heartbeat);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Queued heartbeats go before the tick, so that a peer whose heartbeat has arrived is not judged silent.
            let input = tokio::select! {
                biased;
                changed = peers.changed() => match changed {
                    Ok(()) => Input::Peers(peers.borrow_and_update().clone()),
                    Err(_) => return Ok(()),
                },
                Some((from, beat)) = heard.recv() => Input::Heard { from, beat },
                _ = ticks.tick() => Input::Tick,
            };

            for output in self.machine.step(clock::now(), input) {
                self.act(output);
            }
        }
    }

    fn publish(&self) {
        let lives = self.machine.lives();
        self.publish.send_if_modified(|published| {
            let news = *published != lives;
            *published = lives;
            news
        });
    }

    fn act(&self, output: Output) {
        match output {
            Output::Beat(to) => {
                let beat = Beat { boot: self.options.boot, vouched: (self.options.vouch)() };
                // An error needs no handling: a peer that is not connected is silent too, and will be suspected.
                let _ = self.rpc.tell(to, Lane::Control, 0, HEARTBEAT, beat.encode());
            }
            Output::Publish => self.publish(),
            Output::Forsake(node, ended) => {
                match ended {
                    Ended::Suspected(why) => tracing::warn!(%node, %why, "peer suspected"),
                    Ended::Replaced(boot) => {
                        if self.publish.borrow().get(&node).is_some_and(|life| life.state == State::Alive) {
                            crate::observe::reached("node back before it was suspected");
                        }
                        tracing::info!(%node, %boot, "peer restarted");
                    }
                }

                // The verdict is published first: a caller whose call fails checks at once whether the node is
                // suspected.
                self.publish();
                self.rpc.fail_pending(node);
                // After a restart the new boot's HELLO ends the old connections; the current ones may already be the
                // new boot's.
                if matches!(ended, Ended::Suspected(_)) {
                    self.rpc.network().disconnect(node, Lane::Data);
                    self.rpc.network().disconnect(node, Lane::Bulk);
                }
            }
        }
    }
}

/// Fuzzes heartbeats. Checks that a decoded one round-trips without growing, and that the machine learns the sender's
/// boot id from it.
#[cfg(feature = "testing")]
pub(crate) fn fuzz(data: &[u8]) {
    // Split the payload in two, so that a number may straddle the parts.
    let (front, rest) = data.split_at(data.len() / 3);
    let payload = Payload::new([front, rest].map(bytes::Bytes::copy_from_slice));
    let Some(mut beat) = Beat::decode(&payload) else { return };

    let again = beat.encode();
    assert!(again.len() <= payload.len(), "re-encoding gave {} bytes, original had {}", again.len(), payload.len());

    // Encoding caps ages below `IDLE`, the marker for no flush.
    let longest = Duration::from_millis(u64::from(IDLE - 1));
    beat.vouched.arbiters.iter_mut().for_each(|age| *age = longest.min(*age));
    assert_eq!(Beat::decode(&again).as_ref(), Some(&beat));

    let from = NodeId(2);
    let now = clock::now();
    let boot = beat.boot;
    let mut machine = Machine::new(Timing::default());
    machine.step(now, Input::Peers([from].into()));
    machine.step(now, Input::Heard { from, beat });
    machine.step(now, Input::Tick);
    assert_eq!(machine.lives()[&from].boot, Some(boot));
}

/// Returns seed inputs for the fuzzer.
#[cfg(feature = "testing")]
pub(crate) fn fuzz_seeds() -> Vec<Vec<u8>> {
    let ms = Duration::from_millis;
    let vouched = [
        Vouched::default(),
        Vouched { arbiters: vec![ms(1), ms(301)], flush: None },
        Vouched { arbiters: vec![ms(3)], flush: Some(ms(501)) },
    ];
    let beats = vouched.map(|report| Beat { boot: BootId(99), vouched: report }.encode().contiguous().to_vec());
    let appended = [&beats[0][..], b"of a later version"].concat();
    beats.into_iter().chain([appended]).collect()
}

#[cfg(test)]
mod tests;
