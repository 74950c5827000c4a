//! What nodes report about replica lag, lost quorums and disks, and whether a node may stop.

use super::{repair::produce_padded, *};
use highwater_protocol::api::{NodeState, OutOfSyncReason, RaftGroupHealth, RaftGroupState};
use tokio::time::sleep;

/// The time within which all nodes must report a fault, or its end.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(10);

/// Starts a cluster with two partitions of three replicas. Returns the first partition and the index of its leader.
async fn healthy_world(nodes: u16, seed: u64) -> (World, TopicPartition, usize) {
    let world = World::with_config(nodes, seed, |config| config.cluster.home_groups = 2).await;
    let partition = TopicPartition { topic: world.create_topic("alpha", 2, 3).await, partition: 0 };
    produce_with_retry(&world, partition, "first").await;
    sleep(secs(8)).await;
    assert_all_is_well(&world);

    let (leader, _) = world.wait_for_leader(partition).await;
    (world, partition, leader)
}

fn assert_all_is_well(world: &World) {
    for node in world.running_nodes() {
        let health = &node.0.health;
        let report = health.cluster_health().report(None);
        assert!(report.is_healthy(), "{report:?}");
        assert_eq!((health.readiness(), health.safe_to_stop(), health.warnings()), (Ok(()), Ok(()), Vec::new()));
    }
}

fn partition_health(node: &Node, partition: TopicPartition) -> RaftGroupHealth {
    node.0.health.cluster_health().partition(partition).unwrap()
}

fn reasons(health: &RaftGroupHealth) -> Vec<(NodeId, OutOfSyncReason)> {
    health.out_of_sync.iter().map(|replica| (replica.node, replica.reason)).collect()
}

#[tokio::test(start_paused = true)]
async fn each_node_reports_the_version_that_each_other_node_has_sent() {
    run_local(async {
        let (world, ..) = healthy_world(3, 201).await;
        let current = |n: u32| (NodeId(n), Some(highwater_protocol::types::VERSION.to_owned()));
        for node in world.running_nodes() {
            assert_eq!(node.0.health.cluster_health().versions(), [1, 2, 3].map(current));
        }

        // As during a rolling upgrade.
        let reporter = world.node(0);
        reporter.controller().replica_health().set_version(NodeId(2), None);
        reporter.controller().replica_health().set_version(NodeId(3), Some("9.0.0".to_owned()));
        let expected = [current(1), (NodeId(2), None), (NodeId(3), Some("9.0.0".to_owned()))];
        assert_eq!(reporter.0.health.cluster_health().versions(), expected);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_that_reaches_all_others_reports_follower_that_its_leader_does_not_reach() {
    run_local(async {
        let (world, partition, leader) = healthy_world(3, 201).await;
        let [leader, witness, follower] = [0, 1, 2].map(|n| world.node((leader + n) % 3));

        let refuse_leaderships = |refuses| {
            witness.controller().replica_health().set_shutting_down(witness.id(), refuses);
            witness.controller().leaders().notify_subscribers();
        };

        refuse_leaderships(true);
        world.hub.partition(leader.id().into(), follower.id().into());
        produce_with_retry(&world, partition, "second").await;
        sleep(REPORT_DELAY_MAX).await;

        let health = partition_health(witness, partition);
        assert_eq!(health.state, RaftGroupState::UnderReplicated);
        assert_eq!(reasons(&health), [(follower.id(), OutOfSyncReason::Lagging)]);
        assert!(health.out_of_sync[0].lag_entries > 0 && health.out_of_sync[0].lag_ms > 0, "{health:?}");
        assert!(witness.0.health.safe_to_stop().is_err());

        refuse_leaderships(false);
        sleep(REPORT_DELAY_MAX).await;
        let health = partition_health(witness, partition);
        assert_eq!((health.state, health.leader), (RaftGroupState::Ok, Some(witness.id())));
        assert!(witness.0.health.safe_to_stop().is_err());

        world.hub.heal();
        sleep(REPORT_DELAY_MAX).await;
        assert_all_is_well(&world);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn restarted_node_is_not_ready_and_no_other_is_safe_to_stop_until_it_has_caught_up() {
    run_local(async {
        let (mut world, partition, leader) = healthy_world(3, 203).await;
        let [other, restarted] = [1, 2].map(|n| (leader + n) % 3);
        world.crash(restarted);
        produce_padded(&world, partition, 0, 12, 500_000).await;
        sleep(secs(2)).await;

        world.servers[restarted].disk.slow_down_syncs("", 400);
        world.start(restarted).await;
        let caught_up = || {
            let handle = world.node(restarted).partitions().find(partition);
            handle.is_some_and(|handle| handle.watermarks().high_watermark == 13)
        };
        // The leader may hear of the follower's last flush before the follower has applied it.
        let is_stored = || {
            let log = |n: usize| {
                let group = world.node(n).controller().metadata().group_of(partition)?;
                world.node(n).directory().group(group)?.last()
            };
            log(restarted) == log(leader)
        };

        let deadline = Instant::now() + secs(60);
        let mut checks = 0;
        while !caught_up() && !is_stored() {
            assert!(Instant::now() < deadline, "the node did not catch up");
            let health = &world.node(restarted).0.health;
            assert!(health.readiness().is_err(), "{:?}", health.cluster_health().report(None));
            for node in world.running_nodes() {
                assert!(!node.0.health.cluster_health().safe_to_stop(world.node(other).id()).is_safe());
            }
            checks += u32::from(world.node(restarted).phases().current() == Phase::Serving);
            sleep(Duration::from_millis(10)).await;
        }
        assert!(checks > 0, "the node should serve while it is behind");

        world.servers[restarted].disk.slow_down_syncs("", 1);
        sleep(2 * REPORT_DELAY_MAX).await;
        assert_all_is_well(&world);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn partition_with_one_replica_down_and_one_lost_has_no_quorum_although_it_has_a_leader() {
    run_local(async {
        let (mut world, partition, leader) = healthy_world(5, 205).await;
        let mut followers = partition_health(world.node(leader), partition).in_sync;
        followers.retain(|node| *node != world.node(leader).id());
        let [down, lost] = [0, 1].map(|n| followers[n].0 as usize - 1);

        world.crash(down);
        world.crash(lost);
        world.servers[lost].disk = SimDisk::new(world.servers[lost].env.clone(), SimLimits::default());
        world.start(lost).await;
        within_secs(60, world.node(lost).serving()).await;
        sleep(REPORT_DELAY_MAX).await;

        for node in world.running_nodes() {
            let health = partition_health(node, partition);
            assert_eq!((health.state, &health.in_sync[..]), (RaftGroupState::NoQuorum, &[world.node(leader).id()][..]));
            assert!(node.0.health.cluster_health().partition_counts().leaderless > 0);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_with_stalled_disk_is_live_but_not_ready_and_all_nodes_name_the_disk() {
    run_local(async {
        let (world, partition, leader) = healthy_world(3, 207).await;
        let stalled = world.node(leader);
        world.servers[leader].disk.stall(secs(20));
        let _ = produce(&world.wait_for_leader(partition).await.1, AckLevel::None, "second").await;
        sleep(REPORT_DELAY_MAX).await;

        assert_eq!(stalled.0.health.liveness(), Ok(()));
        assert!(stalled.0.health.readiness().unwrap_err().contains("disk is stalled"));
        for node in world.running_nodes() {
            assert_eq!(node.0.health.cluster_health().node_state(stalled.id()), NodeState::DiskStalled);
            let health = partition_health(node, partition);
            assert_eq!(reasons(&health), [(stalled.id(), OutOfSyncReason::DiskStalled)]);
            assert!(health.leader.is_some_and(|leader| leader != stalled.id()), "{health:?}");
            assert!(node.0.health.safe_to_stop().is_err());
        }

        sleep(secs(10) + 2 * REPORT_DELAY_MAX).await;
        assert_all_is_well(&world);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn isolated_node_is_not_ready_and_says_that_its_view_may_be_stale() {
    run_local(async {
        let (world, partition, leader) = healthy_world(3, 209).await;
        let [isolated, other] = [0, 1].map(|n| world.node((leader + n) % 3));
        world.hub.isolate(isolated.id().into());
        sleep(REPORT_DELAY_MAX).await;

        let report = isolated.0.health.cluster_health().report(None);
        assert!(report.may_be_stale() && report.node_state(isolated.id()) == NodeState::Isolated, "{report:?}");
        assert_eq!(partition_health(isolated, partition).state, RaftGroupState::NoQuorum);
        assert!(isolated.0.health.readiness().unwrap_err().contains("majority"));

        assert_eq!(other.0.health.readiness(), Ok(()));
        assert_eq!(partition_health(other, partition).state, RaftGroupState::UnderReplicated);
        let warnings = [
            format!("node {}: unreachable", isolated.id()),
            format!(
                "node {}: link to node {} is broken: its heartbeats or its data do not arrive",
                other.id(),
                isolated.id()
            ),
            "under-replicated: the controller, 2 of the group coordinators, 2 of the partitions".into(),
        ];
        assert_eq!(other.0.health.warnings(), warnings);
        assert!(other.0.health.cluster_health().safe_to_stop(isolated.id()).is_safe());

        world.hub.heal();
        sleep(2 * REPORT_DELAY_MAX).await;
        assert_all_is_well(&world);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_with_full_disk_is_out_of_sync_for_partitions_only() {
    run_local(async {
        let (world, partition, leader) = healthy_world(3, 211).await;
        let full = (leader + 1) % 3;
        world.servers[full].disk.fill_up(true);
        sleep(secs(2)).await;

        let health = &world.node(leader).0.health;
        let expected = [(world.node(full).id(), OutOfSyncReason::DiskFull)];
        assert_eq!(reasons(&partition_health(world.node(leader), partition)), expected);
        assert!(health.safe_to_stop().unwrap_err().starts_with("no quorum without this node: 2 of the partitions;"));
        assert_eq!(world.node(full).0.health.safe_to_stop(), Ok(()));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn cluster_without_topics_is_not_safe_to_stop_while_another_node_shuts_down() {
    run_local(async {
        let world = World::with_config(3, 213, |config| config.cluster.home_groups = 2).await;
        sleep(secs(2)).await;
        assert_all_is_well(&world);

        let node = world.node(1).clone();
        let _in_flight = node.pools().produce.try_acquire(100).unwrap();
        tokio::task::spawn_local(async move { node.shutdown().await });
        sleep(secs(2)).await;

        let reason = world.node(0).0.health.safe_to_stop().unwrap_err();
        assert!(reason.contains("the controller, 2 of the group coordinators;"), "{reason}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_stays_unstarted_while_it_lags_behind_a_leader_that_reports_no_lag() {
    run_local(async {
        let (world, partition, leader) = healthy_world(3, 215).await;
        let follower = (leader + 1) % 3;
        let node = world.node(follower);
        let monitor = crate::monitoring::health_monitor::HealthMonitor(node.0.components.clone());
        let keeps_up = async || {
            node.controller().replica_health().set_feature_level(world.node(leader).id(), 2);
            monitor.keeps_up_with_older_leaders().await
        };
        assert!(keeps_up().await);

        // A closed replica stands for one that is far behind.
        let group = node.controller().metadata().group_of(partition).unwrap();
        node.0.manager.hosted_replicas()[&group].raft.close().await;
        produce_with_retry(&world, partition, "second").await;
        assert!(!keeps_up().await);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn no_node_is_safe_to_stop_while_the_disk_of_an_idle_peer_hangs() {
    run_local(async {
        let (world, ..) = healthy_world(3, 208).await;
        world.servers[2].disk.stall(secs(20));
        sleep(REPORT_DELAY_MAX).await;

        let health = &world.node(0).0.health;
        assert_eq!(health.cluster_health().node_state(NodeId(3)), NodeState::DiskStalled);
        assert!(health.safe_to_stop().is_err());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leadership_stays_on_a_slow_node_that_alone_reaches_all_others() {
    run_local(async {
        let (world, partition, _) = healthy_world(3, 209).await;
        world.hub.partition(NodeId(1).into(), NodeId(2).into());
        world.servers[2].disk.delay_syncs(Duration::from_millis(600));

        let mut leaders = Vec::new();
        for _ in 0..30 {
            produce_with_retry(&world, partition, "value").await;
            sleep(secs(1)).await;
            leaders.push(world.node(2).controller().leader_of(partition));
        }
        assert!(leaders[15..].iter().all(|leader| leader.is_some() && *leader == leaders[15]), "{leaders:?}");
    })
    .await;
}
