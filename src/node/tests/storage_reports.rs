//! What nodes report about damage, late background work, inodes and sole seeds.

use super::{
    reassignments::wait_until,
    repair::{produce_padded, wait_until_sealed},
    *,
};
use highwater_client::Admin;
use highwater_protocol::api::{BackgroundTask, HealthReport, NodeState, OutOfSyncReason, RaftGroupState, RiskCause};
use tokio::time::sleep;

/// The offset of the record that [`damage_record`] damages.
pub(super) const DAMAGED_OFFSET: u64 = 100;

pub(super) async fn admin_of(node: &Node) -> Admin {
    // A change that needs a feature level waits for the reports of all nodes.
    wait_until("the node is ready", || node.0.health.readiness().is_ok()).await;
    node.client().admin()
}

/// Returns the value of a series, given without its prefix `highwater_`.
pub(super) fn metric(node: &Node, series: &str) -> i64 {
    let prefix = format!("highwater_{series} ");
    let page = node.metrics();
    let value = page.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
    value.unwrap_or_else(|| panic!("{series} not found in\n{page}"))
}

pub(super) fn report_of(node: &Node) -> HealthReport {
    node.0.health.cluster_health().report(None)
}

/// Starts a cluster with a partition of 4 MB on all nodes, most of it in sealed segments.
pub(super) async fn filled_world(nodes: u16, seed: u64, configure: impl Fn(&mut Config)) -> (World, TopicPartition) {
    let configure = |config: &mut Config| {
        config.cluster.home_groups = 1;
        config.log.segment_bytes = 256 << 10;
        configure(config);
    };
    let world = World::with_config(nodes, seed, configure).await;
    let partition = TopicPartition { topic: world.create_topic("alpha", 1, nodes.into()).await, partition: 0 };
    produce_padded(&world, partition, 0, 400, 10_000).await;
    wait_until_sealed().await;
    (world, partition)
}

/// Flips a bit of one record in a segment of node `n`.
pub(super) fn damage_record(world: &World, n: usize) {
    let disk = &world.servers[n].disk;
    let value = format!("value {DAMAGED_OFFSET:06}");
    let locate = |(path, _): (String, u64)| {
        let content = disk.content(&path).filter(|_| path.ends_with(".seg"))?;
        Some((path, content.windows(value.len()).position(|window| window == value.as_bytes())?))
    };
    let (path, position) = disk.files().into_iter().find_map(locate).expect("the record is in a segment");
    disk.flip_bit(&path, position as u64, 2);
}

#[tokio::test(start_paused = true)]
async fn lost_range_of_a_single_replica_is_reported_with_its_offsets_and_the_partition_stays_available() {
    run_local(async {
        let (world, partition) = filled_world(1, 321, |_| ()).await;
        let node = world.node(0);
        damage_record(&world, 0);
        let scrubs = admin_of(node).await.scrub(&[], None, |_| {}).await.unwrap();
        assert!(!scrubs[0].is_intact() && scrubs[0].storage.lost_ranges == 1, "{scrubs:?}");

        let report = node.0.health.cluster_health().report("alpha".parse().ok().as_ref());
        let [range] = &report.damage[..] else { panic!("{report:?}") };
        let (first, end) = range.offsets.unwrap();
        assert!(range.is_lost && (first..end).contains(&DAMAGED_OFFSET) && !report.is_healthy(), "{report:?}");
        assert_eq!(node.0.health.cluster_health().report("beta".parse().ok().as_ref()).damage, []);

        let offsets = range.offsets_label();
        let warning = format!("node 1: alpha/0 is damaged (offsets: {offsets}); no replica has an intact copy; run");
        assert!(node.0.health.warnings().iter().any(|it| it.starts_with(&warning)), "{:?}", node.0.health.warnings());
        let series = format!(r#"damaged_offsets{{raft_group="alpha/0",offsets="{offsets}",state="lost"}}"#);
        assert_eq!([&series, "lost_ranges", "damage_found_total"].map(|it| metric(node, it)), [1; 3]);

        let health = node.0.health.cluster_health().partition(partition).unwrap();
        assert_eq!((health.state, health.leader), (RaftGroupState::Ok, Some(node.id())));
        assert_eq!(node.0.health.readiness(), Ok(()));
        produce_with_retry(&world, partition, "after").await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn peers_of_a_damaged_replica_are_not_safe_to_stop_until_it_is_repaired() {
    run_local(async {
        let (world, partition) = filled_world(3, 323, |_| ()).await;
        let admin = admin_of(world.node(0)).await;
        damage_record(&world, 2);
        // The repair cannot finish while its writes do not.
        world.servers[2].disk.slow_down_syncs(".seg", 100_000);
        admin.start_scrub(&[NodeId(3)], None).await.unwrap();
        wait_until("node 1 knows the damage", || !report_of(world.node(0)).damage.is_empty()).await;

        let health = world.node(0).0.health.cluster_health();
        assert_eq!(health.partition(partition).unwrap().state, RaftGroupState::Ok);
        let blockers = health.safe_to_stop(NodeId(1)).blockers;
        let reasons: Vec<_> = blockers.iter().flat_map(|it| &it.out_of_sync).map(|it| (it.node, it.reason)).collect();
        assert_eq!(reasons, [(NodeId(3), OutOfSyncReason::Damaged)]);
        assert!(health.safe_to_stop(NodeId(3)).is_safe());

        world.servers[2].disk.slow_down_syncs(".seg", 1);
        within_secs(600, async {
            while world.node(0).0.health.safe_to_stop().is_err() {
                sleep(secs(1)).await;
            }
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn all_nodes_report_a_write_ahead_log_that_stays_over_its_limit() {
    run_local(async {
        let (world, partition) = filled_world(3, 325, |config| config.log.wal_files_max = 2).await;
        let is_reported = || {
            let report = report_of(world.node(0));
            report.storage.iter().any(|it| it.node == NodeId(3) && it.behind.contains(&BackgroundTask::Wal))
        };
        world.servers[2].disk.slow_down_syncs(".seg", 20_000);
        produce_padded(&world, partition, 400, 500, 10_000).await;
        wait_until("node 1 knows that node 3 is behind", is_reported).await;

        assert!(!report_of(world.node(0)).is_healthy());
        let warnings = world.node(0).0.health.warnings();
        assert!(warnings.iter().any(|it| it.starts_with("node 3: the write-ahead log is over")), "{warnings:?}");
        assert_eq!(metric(world.node(2), r#"background_task_behind{task="wal"}"#), 1);

        world.servers[2].disk.slow_down_syncs(".seg", 1);
        sleep(secs(120)).await;
        assert!(report_of(world.node(0)).is_healthy(), "{:?}", report_of(world.node(0)));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_that_runs_out_of_inodes_is_full_and_the_reports_name_the_inodes() {
    run_local(async {
        let world = World::with_config(3, 327, |config| config.cluster.home_groups = 1).await;
        let names_inodes = || world.node(0).0.health.warnings().iter().any(|it| it.ends_with("low on inodes"));

        world.servers[2].disk.set_free_inodes(Some(3));
        wait_until("node 1 names the inodes", names_inodes).await;
        wait_until("node 3 is full", || report_of(world.node(0)).node_state(NodeId(3)) == NodeState::DiskFull).await;
        assert_eq!(["disk_free_inodes", "disk_full"].map(|it| metric(world.node(2), it)), [3, 1]);

        world.servers[2].disk.set_free_inodes(None);
        wait_until("the cluster is healthy", || report_of(world.node(0)).is_healthy()).await;
        assert!(metric(world.node(2), r#"pool_size_bytes{pool="index"}"#) > 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn sole_seed_is_a_risk_once_its_cluster_has_other_nodes() {
    run_local(async {
        let mut world = World::stopped(2, 329, |config| {
            config.cluster.home_groups = 1;
            config.cluster.seeds.truncate(1);
        });
        let sole_seeds = |node: &Node| {
            let risks = node.0.health.cluster_health().risks().into_iter();
            risks.filter(|risk| risk.cause == RiskCause::SoleSeed).map(|risk| risk.message).collect::<Vec<_>>()
        };
        world.start(0).await;
        within_secs(30, world.node(0).serving()).await;
        assert_eq!(sole_seeds(world.node(0)), [""; 0]);

        world.start(1).await;
        wait_until("both nodes warn", || world.running_nodes().all(|node| sole_seeds(node).len() == 1)).await;
        assert!(sole_seeds(world.node(1))[0].starts_with("node 1 is the sole seed"));
    })
    .await;
}
