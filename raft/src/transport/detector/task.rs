//! The thread that runs the failure detector: it sends heartbeats, and publishes liveness and delays.

use super::{
    HealthReport, HealthReporter, Heartbeat, Input, Machine, Output, PeerLiveness, PeerLoss, State, Suspicion, Timing,
    link_probes::LinkProbes, subscribers::Subscribers, sync_times::SyncTimes,
};
use crate::{
    BootId, NodeId, Payload, clock,
    env::{Env, supervisor::TaskResult},
    transport::{
        Lane,
        delays::{Delays, Measurements, NEGLIGIBLE_DELAY},
        rpc::{HEARTBEAT, ReplySender, Rpc, Service},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, MissedTickBehavior},
};

/// The longest round trip that is believed. A process that was paused measures the pause.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// Settings of a detector.
#[derive(Clone)]
pub struct Options {
    /// This node's boot id.
    pub boot: BootId,
    /// The heartbeat interval and the thresholds for suspicion.
    pub timing: Timing,
    /// Source of this node's health report.
    pub vouch: HealthReporter,
}

/// A running detector. It stops when the last clone is dropped.
#[derive(Clone)]
pub struct Detector {
    peers: Arc<watch::Sender<BTreeSet<NodeId>>>,
    liveness: watch::Receiver<BTreeMap<NodeId, PeerLiveness>>,
    subscribers: Arc<Subscribers>,
    delays: Delays,
}

/// Maximum number of heartbeats queued for the detector's thread; further ones are dropped, as a network might drop
/// them.
const QUEUED_HEARTBEATS_MAX: usize = 1024;

impl Detector {
    /// Starts the detector's thread and serves heartbeats on `rpc`.
    pub fn start(options: Options, rpc: &Rpc, env: &Env) -> io::Result<Detector> {
        Self::start_as(None, options, rpc, env)
    }

    /// Starts a detector whose delays include the disk of this node, `node`.
    pub(crate) fn start_as(node: Option<NodeId>, options: Options, rpc: &Rpc, env: &Env) -> io::Result<Detector> {
        let (measurements, delays) = watch::channel(Measurements::default());
        let (peers, peers_receiver) = watch::channel(BTreeSet::new());
        let (publisher, liveness) = watch::channel(BTreeMap::new());
        let (heartbeats, inputs) = mpsc::channel(QUEUED_HEARTBEATS_MAX);
        rpc.serve(HEARTBEAT, Arc::new(HeartbeatService { heartbeats }));

        let subscribers = Arc::new(Subscribers::default());
        let task = DetectorTask {
            machine: Machine::new(options.timing),
            options,
            rpc: rpc.clone(),
            publisher,
            subscribers: subscribers.clone(),
            node,
            report: HealthReport::default(),
            sync_times: SyncTimes::default(),
            link_probes: LinkProbes::default(),
            round_trips: BTreeMap::new(),
            measurements,
        };
        let supervisor = env.clone();
        env.spawn_thread("highwater-detector", move || {
            Box::pin(supervisor.supervise("failure detector", task.run(peers_receiver, inputs)))
        })?;

        Ok(Detector { peers: Arc::new(peers), liveness, subscribers, delays: Delays(delays) })
    }

    pub(crate) fn delays(&self) -> Delays {
        self.delays.clone()
    }

    pub(crate) fn subscribers(&self) -> Arc<Subscribers> {
        self.subscribers.clone()
    }

    /// Sets the peers to monitor.
    pub fn set_peers(&self, peers: BTreeSet<NodeId>) {
        self.peers.send_replace(peers);
    }

    /// Subscribes to the liveness of all peers.
    pub fn liveness(&self) -> watch::Receiver<BTreeMap<NodeId, PeerLiveness>> {
        self.liveness.clone()
    }
}

/// The service that passes heartbeats from the network's thread to the detector.
struct HeartbeatService {
    heartbeats: mpsc::Sender<(NodeId, Heartbeat)>,
}

impl Service for HeartbeatService {
    fn call(&self, from: NodeId, body: Payload, _reply: ReplySender) {
        if let Some(heartbeat) = Heartbeat::decode(&body) {
            let _ = self.heartbeats.try_send((from, heartbeat));
        }
    }
}

struct DetectorTask {
    options: Options,
    machine: Machine,
    node: Option<NodeId>,
    /// This node's health at the last tick.
    report: HealthReport,
    sync_times: SyncTimes,
    link_probes: LinkProbes,
    round_trips: BTreeMap<NodeId, Duration>,
    measurements: watch::Sender<Measurements>,
    rpc: Rpc,
    publisher: watch::Sender<BTreeMap<NodeId, PeerLiveness>>,
    subscribers: Arc<Subscribers>,
}

impl DetectorTask {
    /// Runs until the last `Detector` handle is dropped.
    async fn run(
        mut self,
        mut peers: watch::Receiver<BTreeSet<NodeId>>,
        mut heartbeats: mpsc::Receiver<(NodeId, Heartbeat)>,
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
                Some((from, heartbeat)) = heartbeats.recv() => Input::Heard { from, beat: heartbeat },
                _ = ticks.tick() => Input::Tick,
            };

            let now = clock::now();
            let is_tick = input == Input::Tick;
            self.measure(now, &input);
            let outputs = self.machine.step(now, input);
            if is_tick || !outputs.is_empty() {
                self.publish_measurements(now);
            }
            outputs.into_iter().for_each(|output| self.execute(output));
        }
    }

    fn measure(&mut self, now: Instant, input: &Input) {
        let flush_max = self.options.timing.flush_age_max;
        let sync_time = |report: &HealthReport| report.flush.map(|flush| flush.min(flush_max));
        match input {
            Input::Peers(_) => {}
            Input::Heard { from, beat } => self.sync_times.record(*from, sync_time(&beat.vouched)),
            Input::Tick => {
                self.report = (self.options.vouch)();
                self.machine.observe_own_health(now, &self.report);
                self.node.into_iter().for_each(|node| self.sync_times.record(node, sync_time(&self.report)));

                let network = self.rpc.network();
                let paths = network.paths();
                self.link_probes.tick(self.options.timing.heartbeat, &paths, &self.rpc);
                let paths = paths.into_iter().filter(|path| path.round_trip >= NEGLIGIBLE_DELAY);
                self.round_trips = paths.map(|path| (path.node, path.round_trip.min(ROUND_TRIP_MAX))).collect();
                self.machine.observe_links(now, &**network, &self.round_trips);
            }
        }
    }

    fn publish_measurements(&mut self, now: Instant) {
        let is_stalled = self.report.flush > Some(self.options.timing.flush_age_max);
        let is_live = |node: NodeId| (Some(node) == self.node && !is_stalled) || self.machine.is_live(node);
        self.sync_times.update(now, is_live);
        self.round_trips.retain(|node, _| is_live(*node));
        let measured = Measurements {
            syncs: self.sync_times.recent().filter(|(_, sync)| *sync >= NEGLIGIBLE_DELAY).collect(),
            round_trips: self.round_trips.clone(),
            slow_disks: self.sync_times.slow_disks(),
            slow_links: self.link_probes.slow_links().filter(|node| is_live(*node)).collect(),
            without_data_lane: self.machine.peers_without_data_lane(),
        };
        if *self.measurements.borrow() != measured {
            self.measurements.send_replace(measured);
        }
    }

    fn publish(&self) {
        let liveness = self.machine.liveness();
        if *self.publisher.borrow() != liveness {
            let previous = self.publisher.send_replace(liveness.clone());
            self.subscribers.notify(&previous, &liveness);
        }
    }

    fn execute(&self, output: Output) {
        match output {
            Output::Beat(to) => {
                let heartbeat = Heartbeat { boot: self.options.boot, vouched: self.report.clone() };
                // An error needs no handling: a peer that is not connected is silent too, and will be suspected.
                let _ = self.rpc.send_one_way(to, Lane::Control, 0, HEARTBEAT, heartbeat.encode());
            }
            Output::Publish => self.publish(),
            Output::Forsake(node, loss) => {
                let lacks_data_lane = self.measurements.borrow().without_data_lane.contains(&node);
                match loss {
                    PeerLoss::Suspected(Suspicion::Silent) if lacks_data_lane => {
                        tracing::warn!(%node, reason = %"data lane is broken", "peer suspected");
                    }
                    PeerLoss::Suspected(reason) => tracing::warn!(%node, %reason, "peer suspected"),
                    PeerLoss::Replaced(boot) => {
                        if self.publisher.borrow().get(&node).is_some_and(|liveness| liveness.state == State::Alive) {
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
                // new boot's. So may those of a peer that has sent no heartbeat yet, whose handshakes are just slow.
                let has_sent_heartbeat = self.publisher.borrow().get(&node).is_some_and(|peer| peer.boot.is_some());
                if loss == PeerLoss::Suspected(Suspicion::Silent) && has_sent_heartbeat && !lacks_data_lane {
                    self.rpc.network().disconnect(node, Lane::Data);
                    self.rpc.network().disconnect(node, Lane::Bulk);
                }
            }
        }
    }
}
