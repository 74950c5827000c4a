use super::*;
use crate::{
    env::Env,
    env::TaskSet,
    testing::network::{Hub, Timing as Link},
    transport::Peer,
    transport::rpc::Rpc,
};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const PEER: NodeId = NodeId(2);
const MS: Duration = Duration::from_millis(1);

struct Harness {
    machine: Machine,
    start: Instant,
}

impl Harness {
    fn new() -> Self {
        let mut machine = Machine::new(Timing::default());
        let start = Instant::now();
        machine.step(start, Input::Peers([PEER].into()));
        Harness { machine, start }
    }

    fn receive_heartbeat(&mut self, at_ms: u32, boot: u64, report: HealthReport) -> Vec<Output> {
        self.machine.step(
            self.start + at_ms * MS,
            Input::Heard { from: PEER, beat: Heartbeat { boot: BootId(boot), vouched: report } },
        )
    }

    /// Ticks the detector every 100 ms of `range_ms`. Returns its outputs other than heartbeats, each with its time in
    /// milliseconds.
    fn run_ticks(&mut self, range_ms: std::ops::Range<u32>) -> Vec<(u32, Output)> {
        let mut outputs = Vec::new();
        for at in range_ms.step_by(100) {
            let step = self.machine.step(self.start + at * MS, Input::Tick);
            outputs.extend(step.into_iter().filter(|o| !matches!(o, Output::Beat(_))).map(|o| (at, o)));
        }
        outputs
    }

    /// Feeds the detector a healthy heartbeat with the boot id `boot` every 100 ms of `range_ms`, each followed by a
    /// tick.
    fn run_healthy(&mut self, range_ms: std::ops::Range<u32>, boot: u64) {
        for at in range_ms.step_by(100) {
            self.receive_heartbeat(at, boot, HealthReport::default());
            self.run_ticks(at + 50..at + 51);
        }
    }

    fn state(&self) -> State {
        self.machine.liveness()[&PEER].state
    }
}

#[test]
fn failure_detector_suspects_silent_peer_until_its_next_heartbeat() {
    let mut harness = Harness::new();
    assert_eq!(harness.state(), State::Unknown);
    harness.receive_heartbeat(50, 1, HealthReport::default());
    assert_eq!(harness.state(), State::Alive);

    let silent = Suspicion::Silent;
    let expected = vec![(600, Output::Forsake(PEER, PeerLoss::Suspected(silent))), (600, Output::Publish)];
    assert_eq!(harness.run_ticks(100..1200), expected);
    assert_eq!(harness.state(), State::Suspected(silent));

    assert_eq!(harness.receive_heartbeat(1200, 1, HealthReport::default()), [Output::Publish]);
    assert_eq!(harness.state(), State::Alive);
}

#[test]
fn failure_detector_ignores_delayed_heartbeat_sent_before_the_peer_restarted() {
    let mut harness = Harness::new();
    harness.receive_heartbeat(0, 1, HealthReport::default());
    let replaced = Output::Forsake(PEER, PeerLoss::Replaced(BootId(2)));
    assert_eq!(harness.receive_heartbeat(100, 2, HealthReport::default()), [replaced, Output::Publish]);
    assert_eq!(harness.receive_heartbeat(101, 1, HealthReport::default()), []);
    assert_eq!(
        harness.machine.liveness()[&PEER],
        PeerLiveness { boot: Some(BootId(2)), state: State::Alive, suspicions: 0 }
    );
}

#[test]
fn failure_detector_considers_peer_alive_after_duplicate_process_with_its_id_stops() {
    let mut harness = Harness::new();
    harness.run_healthy(0..1_000, 1);
    harness.receive_heartbeat(1_000, 2, HealthReport::default());
    harness.run_healthy(1_001..1_400, 1);
    assert_eq!(harness.machine.liveness()[&PEER].boot, Some(BootId(2)), "the old heartbeats may have been in flight");
    harness.run_healthy(1_401..6_000, 1);
    let liveness = harness.machine.liveness()[&PEER];
    assert_eq!((liveness.boot, liveness.state), (Some(BootId(1)), State::Alive));
}

#[test]
fn failure_detector_still_shows_that_a_peer_was_suspected_after_it_recovers() {
    let mut harness = Harness::new();
    harness.receive_heartbeat(0, 1, HealthReport::default());
    let before = harness.machine.liveness();
    harness.run_ticks(100..700);
    harness.receive_heartbeat(700, 1, HealthReport::default());
    assert_eq!(harness.state(), State::Alive);
    assert_ne!(harness.machine.liveness(), before);

    let before = harness.machine.liveness();
    harness.receive_heartbeat(800, 1, HealthReport { arbiters: vec![], flush: Some(501 * MS) });
    harness.receive_heartbeat(900, 1, HealthReport::default());
    assert_eq!(harness.state(), State::Alive);
    assert_ne!(harness.machine.liveness(), before);
}

#[test]
fn failure_detector_suspects_peer_that_reports_a_stalled_thread_or_disk() {
    let mut harness = Harness::new();
    harness.receive_heartbeat(0, 1, HealthReport { arbiters: vec![300 * MS; 3], flush: Some(500 * MS) });
    assert_eq!(harness.state(), State::Alive);

    let stalled = HealthReport { arbiters: vec![MS, 301 * MS], flush: None };
    let reason = Suspicion::Arbiter(1);
    assert_eq!(
        harness.receive_heartbeat(100, 1, stalled),
        [Output::Forsake(PEER, PeerLoss::Suspected(reason)), Output::Publish]
    );
    harness.receive_heartbeat(200, 1, HealthReport { arbiters: vec![], flush: Some(501 * MS) });
    assert_eq!(harness.state(), State::Suspected(Suspicion::Disk));
}

#[test]
fn node_with_a_recent_stall_of_its_own_tolerates_longer_ones_of_a_peer() {
    let mut harness = Harness::new();
    let stalled_for = |ms| HealthReport { arbiters: vec![MS * ms], flush: None };
    harness.machine.observe_own_health(harness.start, &stalled_for(400));

    for (at_ms, stall_ms, is_alive) in [(0, 2_000, true), (100, 3_001, false), (9_900, 400, true), (10_000, 400, false)]
    {
        harness.receive_heartbeat(at_ms, 1, stalled_for(stall_ms));
        assert_eq!(harness.state() == State::Alive, is_alive, "at {at_ms} ms");
    }
}

#[test]
fn failure_detector_does_not_count_its_own_stall_as_silence_of_a_peer() {
    let mut harness = Harness::new();
    harness.receive_heartbeat(0, 1, HealthReport::default());
    harness.run_ticks(0..400);
    assert_eq!(harness.run_ticks(9000..9100), []);
    assert_eq!(harness.state(), State::Alive);
    // Silence counted: 300 ms before the stall, one interval for the stall, and 100 ms after it.
    assert_eq!(harness.run_ticks(9100..9200).len(), 2);
}

#[test]
fn failure_detector_suspects_silent_peer_even_if_its_own_timer_fires_late() {
    let mut harness = Harness::new();
    harness.receive_heartbeat(0, 1, HealthReport::default());
    let output_times =
        (1..=6).flat_map(|n| harness.run_ticks(n * 250..n * 250 + 1)).map(|(at, _)| at).collect::<Vec<_>>();
    assert_eq!(output_times, [1000, 1000], "expected one suspicion, at the fourth tick");
}

#[test]
fn peer_heartbeat_decodes_to_its_original_value_unless_truncated() {
    let report = HealthReport { arbiters: vec![MS, 70_000 * MS], flush: Some(3 * MS) };
    for heartbeat in [
        Heartbeat { boot: BootId(u64::MAX), vouched: report },
        Heartbeat { boot: BootId(0), vouched: HealthReport::default() },
    ] {
        let encoded = heartbeat.encode();
        assert_eq!(Heartbeat::decode(&encoded), Some(heartbeat));
        for length in 0..encoded.len() {
            assert_eq!(Heartbeat::decode(&encoded.slice(0..length).unwrap().into()), None);
        }
    }
}

struct TestNode {
    detector: Detector,
    arbiter_age_ms: Arc<AtomicU64>,
    rpc: Arc<Rpc>,
}

fn start_node(hub: &Hub, id: u32, boot: u64) -> TestNode {
    let env = Env::simulated(u64::from(id), 0, TaskSet::default());
    let rpc = Rpc::new(hub.join(NodeId(id), BootId(boot), &env), env.clone());

    let arbiter_age_ms = Arc::<AtomicU64>::default();
    let age = arbiter_age_ms.clone();
    let reporter: HealthReporter =
        Arc::new(move || HealthReport { arbiters: vec![Duration::from_millis(age.load(Relaxed))], flush: None });
    let options = Options { boot: BootId(boot), timing: Timing::default(), vouch: reporter };
    let detector = Detector::start(options, &rpc, &env).unwrap();

    let others = (1..=3).map(NodeId).filter(|other| *other != NodeId(id));
    detector.set_peers(others.clone().collect());
    let peer = |node| Peer { node, address: String::new(), control_address: String::new() };
    rpc.network().set_peers(others.map(peer).collect());
    TestNode { detector, arbiter_age_ms, rpc }
}

impl TestNode {
    fn state_of(&self, other: u32) -> State {
        self.detector.liveness().borrow()[&NodeId(other)].state
    }

    async fn wait_for_state(&self, other: u32, state: State) -> Duration {
        let start = Instant::now();
        let mut liveness = self.detector.liveness();
        liveness
            .wait_for(|liveness| liveness.get(&NodeId(other)).is_some_and(|peer| peer.state == state))
            .await
            .unwrap();
        start.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn failure_detector_notices_stalled_silent_and_restarted_peers() {
    tokio::task::LocalSet::new()
        .run_until(async {
            let hub = Hub::new(3, Link::default());
            let nodes = [start_node(&hub, 1, 1), start_node(&hub, 2, 1), start_node(&hub, 3, 1)];
            assert!(nodes[0].wait_for_state(2, State::Alive).await < 300 * MS);
            nodes[0].wait_for_state(3, State::Alive).await;

            // A stalled arbiter.
            nodes[1].arbiter_age_ms.store(400, Relaxed);
            assert!(nodes[0].wait_for_state(2, State::Suspected(Suspicion::Arbiter(0))).await < 200 * MS);
            nodes[1].arbiter_age_ms.store(0, Relaxed);
            nodes[0].wait_for_state(2, State::Alive).await;

            // Silence: pending calls fail with the suspicion, long before their deadline.
            hub.cut(NodeId(3));
            let call = nodes[0].rpc.call(NodeId(3), Lane::Data, 0, 77, Payload::default(), 60_000 * MS);
            let elapsed = nodes[0].wait_for_state(3, State::Suspected(Suspicion::Silent)).await;
            assert!((400 * MS..700 * MS).contains(&elapsed), "{elapsed:?}");
            assert!(call.await.is_err());
            assert_eq!(nodes[0].state_of(2), State::Alive);

            // A restart is noticed soon.
            let _restarted = start_node(&hub, 3, 2);
            assert!(nodes[0].wait_for_state(3, State::Alive).await < 500 * MS);
            assert_eq!(nodes[0].detector.liveness().borrow()[&NodeId(3)].boot, Some(BootId(2)));
        })
        .await;
}

#[derive(Default)]
struct DisconnectCount(AtomicU64);

impl crate::transport::Inbox for DisconnectCount {
    fn message(&self, _: NodeId, _: BootId, _: Lane, _: Payload) {}
    fn up(&self, _: NodeId, _: BootId, _: Lane) {}
    fn down(&self, _: NodeId, _: Lane) {
        self.0.fetch_add(1, Relaxed);
    }
}

#[tokio::test(start_paused = true)]
async fn starting_node_keeps_its_new_data_lane_while_the_first_heartbeat_is_late() {
    tokio::task::LocalSet::new()
        .run_until(async {
            let hub = Hub::new(3, Link::default());
            let nodes = [start_node(&hub, 1, 1), start_node(&hub, 2, 1)];
            nodes[1].detector.set_peers(BTreeSet::new());
            let disconnects = Arc::new(DisconnectCount::default());
            nodes[0].rpc.network().set_inbox(disconnects.clone());

            nodes[0].wait_for_state(2, State::Suspected(Suspicion::Silent)).await;
            tokio::time::sleep(100 * MS).await;
            assert_eq!(disconnects.0.load(Relaxed), 0);
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn one_way_network_partition_makes_only_the_node_that_hears_nothing_suspect_its_peer() {
    tokio::task::LocalSet::new()
        .run_until(async {
            let hub = Hub::new(3, Link::default());
            let nodes = [start_node(&hub, 1, 1), start_node(&hub, 2, 1), start_node(&hub, 3, 1)];
            nodes[0].wait_for_state(2, State::Alive).await;
            nodes[1].wait_for_state(1, State::Alive).await;

            hub.block(NodeId(1), NodeId(2));
            nodes[1].wait_for_state(1, State::Suspected(Suspicion::Silent)).await;
            assert_eq!(nodes[0].state_of(2), State::Alive);
            assert_eq!(nodes[2].state_of(1), State::Alive);

            hub.heal();
            nodes[1].wait_for_state(1, State::Alive).await;
        })
        .await;
}

#[test]
fn peer_heartbeat_v1_encoding_matches_golden_file() {
    let ms = Duration::from_millis;
    let report = HealthReport { arbiters: vec![ms(3), ms(70_000)], flush: Some(ms(12)) };
    crate::testing::golden(
        "peers/heartbeat-v1.hex",
        &Heartbeat { boot: BootId(0x1234), vouched: report }.encode().contiguous(),
    );
    assert_eq!(HEARTBEAT_VERSION, 1);
}

#[test]
fn older_release_reads_a_slow_flush_as_fast_and_a_stalled_one_as_it_is() {
    for (actual_ms, read_ms) in [(30, 30), (2_000, 400), (6_000, 6_000)] {
        let report = HealthReport { arbiters: Vec::new(), flush: Some(Duration::from_millis(actual_ms)) };
        let heartbeat = Heartbeat { boot: BootId(1), vouched: report };
        let released_fields = Heartbeat::decode(&heartbeat.encode().slice(0..15).unwrap().into()).unwrap();
        assert_eq!(released_fields.vouched.flush, Some(Duration::from_millis(read_ms)));
        assert_eq!(Heartbeat::decode(&heartbeat.encode()), Some(heartbeat));
    }
}

/// A network on which packets keep arriving.
struct BusyNetwork(AtomicU64);

impl Network for BusyNetwork {
    fn packets_received(&self, _: NodeId) -> u64 {
        self.0.fetch_add(1, Relaxed)
    }
    fn send(&self, _: NodeId, _: Lane, _: u64, _: Payload) -> Result<(), crate::transport::SendError> {
        Ok(())
    }
    fn set_peers(&self, _: Vec<Peer>) {}
    fn set_inbox(&self, _: Arc<dyn crate::transport::Inbox>) {}
    fn disconnect(&self, _: NodeId, _: Lane) {}
}

#[test]
fn other_packets_count_for_heartbeats_only_for_a_limited_time() {
    let mut harness = Harness::new();
    harness.receive_heartbeat(0, 1, HealthReport::default());

    let network = BusyNetwork(AtomicU64::new(0));
    let suspected_at_ms = (0..60_000).step_by(100).find(|at: &u32| {
        harness.machine.observe_links(harness.start + *at * MS, &network, &BTreeMap::new());
        harness.run_ticks(*at..at + 1);
        !harness.machine.is_live(PEER)
    });
    assert!(matches!(suspected_at_ms, Some(10_000..11_000)), "{suspected_at_ms:?}");
}
