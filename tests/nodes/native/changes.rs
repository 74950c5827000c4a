//! Changes to the cluster's shape through `Admin`: plans, progress, cancelling, and waiting through faults.

mod health;
mod refusals;

use super::*;
use highwater_client::{
    Admin, ChangeOutcome, ChangePlan, ChangeProgress, ClusterChange, ErrorCode, Membership, PartitionTarget,
};
use tokio::time::sleep;

/// Records that `start_slow_move` writes, and the size of each.
const RECORDS: usize = 40;
const RECORD_BYTES: usize = 100_000;
/// A throttle at which copying those records takes 40 s.
const SLOW: u64 = 100_000;

fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

/// Creates `orders`, and waits until all nodes have reported to each other.
async fn create_orders(cluster: &TestCluster, partitions: u32, replicas: u32) -> (Client, Admin) {
    let client = cluster.client().await;
    let admin = client.admin();
    admin.create_topic(NewTopic::new(orders()).partitions(partitions).replication_factor(replicas)).await.unwrap();
    sleep(secs(6)).await;
    (client, admin)
}

async fn replicas(admin: &Admin) -> Vec<Vec<NodeId>> {
    admin.describe_topic(&orders()).await.unwrap().partitions.into_iter().map(|it| it.replicas).collect()
}

async fn move_to(admin: &Admin, partition: u32, nodes: &[NodeId]) -> ClusterChange {
    let topic = admin.describe_topic(&orders()).await.unwrap().id;
    ClusterChange::Move(vec![PartitionTarget { topic, partition, nodes: nodes.to_vec() }])
}

fn replication_factor(replicas: u32) -> ClusterChange {
    ClusterChange::ReplicationFactor { topic: orders(), replicas }
}

async fn change(admin: &Admin, change: ClusterChange) -> ChangeOutcome {
    timeout(secs(120), admin.change_cluster(change)).await.expect("the change should end").unwrap()
}

async fn wait(admin: &Admin, plan: &ChangePlan) -> ChangeOutcome {
    let mut last = ChangeProgress::default();
    let outcome = timeout(secs(120), admin.wait_for_plan(plan, |progress| last = progress.clone())).await;
    outcome.unwrap_or_else(|_| panic!("the change should end: {last:?}")).unwrap()
}

async fn fill(client: &Client) {
    let producer = client.producer().build();
    for _ in 0..RECORDS {
        producer.send(Record::new(orders(), "x".repeat(RECORD_BYTES))).await.unwrap().await.unwrap();
    }
}

/// In a cluster of four nodes, starts to move the last replica of a filled partition to the node that has none.
async fn start_slow_move(cluster: &TestCluster) -> (Client, Admin, ChangePlan) {
    let (client, admin) = create_orders(cluster, 1, 3).await;
    fill(&client).await;

    let mut target = replicas(&admin).await.remove(0);
    target[2] = cluster.nodes().find(|node| !target.contains(node)).unwrap();
    let plan = admin.plan_change(move_to(&admin, 0, &target).await).await.unwrap();
    assert_eq!(admin.apply_plan(&plan, Some(SLOW)).await.unwrap().moves, 1);
    (client, admin, plan)
}

fn metadata_version(cluster: &TestCluster) -> u64 {
    cluster.nodes().filter_map(|node| cluster.node(node)).map(|it| it.controller().metadata().version).max().unwrap()
}

#[test]
fn planning_changes_nothing_and_applying_executes_the_plan_once() {
    TestCluster::builder().nodes(4).run(async |cluster| {
        let (_client, admin) = create_orders(&cluster, 3, 1).await;
        let version = metadata_version(&cluster);
        for change in [ClusterChange::Drain(NodeId(1)), ClusterChange::Remove(NodeId(1)), ClusterChange::Rebalance] {
            admin.plan_change(change).await.unwrap();
        }
        let plan = admin.plan_change(replication_factor(3)).await.unwrap();
        sleep(secs(2)).await;
        assert_eq!(metadata_version(&cluster), version);

        assert_eq!(admin.apply_plan(&plan, None).await.unwrap().moves, 3);
        assert_eq!(admin.apply_plan(&plan, None).await.unwrap().moves, 0);
        assert_eq!(wait(&admin, &plan).await, ChangeOutcome::Done);
        assert_eq!(admin.apply_plan(&plan, None).await.unwrap().moves, 0);

        assert_eq!(replicas(&admin).await, plan.moves.iter().map(|it| it.to.clone()).collect::<Vec<_>>());
        assert_eq!(admin.describe_topic(&orders()).await.unwrap().replication_factor, 3);
    });
}

#[test]
fn progress_counts_copied_bytes_and_a_higher_throttle_takes_effect() {
    TestCluster::builder().nodes(4).run(async |cluster| {
        let (client, admin, plan) = start_slow_move(&cluster).await;
        assert!(plan.bytes() >= (RECORDS * RECORD_BYTES) as u64, "{plan:?}");

        sleep(secs(20)).await;
        let running = admin.topic_moves(&orders()).await.unwrap().moves.remove(0);
        assert!(running.bytes_copied > 0 && running.bytes_copied < running.bytes, "{running:?}");
        assert_eq!((running.throttle, running.waiting_for), (SLOW, None));

        assert_eq!(admin.throttle_moves(None, 0).await.unwrap().moves, 1);
        assert_eq!(timeout(secs(10), wait(&admin, &plan)).await, Ok(ChangeOutcome::Done));
        assert_eq!(read_values(&client, RECORDS).await.len(), RECORDS);
    });
}

#[test]
fn repeated_change_waits_for_the_moves_that_it_has_started_before() {
    TestCluster::builder().nodes(4).run(async |cluster| {
        let (_client, admin, plan) = start_slow_move(&cluster).await;
        let target = plan.moves[0].to.clone();
        let repeated = move_to(&admin, 0, &target).await;
        for change in [repeated.clone(), replication_factor(3), ClusterChange::Rebalance] {
            let plan = admin.plan_change(change).await.unwrap();
            assert_eq!((plan.moves.len(), plan.running.len()), (0, 1));
        }

        assert_eq!(change(&admin, repeated).await, ChangeOutcome::Done);
        assert_eq!(replicas(&admin).await, [target]);
    });
}

#[test]
fn cancelled_move_restores_the_replicas_and_ends_the_wait() {
    TestCluster::builder().nodes(4).run(async |cluster| {
        let (_client, admin, plan) = start_slow_move(&cluster).await;
        let cancel = async {
            sleep(secs(3)).await;
            let other = cluster.client().await;
            assert_eq!(other.admin().cancel_moves(None).await.unwrap().moves, 1);
            assert_eq!(other.admin().cancel_moves(Some(&plan.moves)).await.unwrap().moves, 0);
        };

        assert_eq!(tokio::join!(wait(&admin, &plan), cancel).0, ChangeOutcome::Cancelled);
        assert_eq!(replicas(&admin).await, [plan.moves[0].from.clone()]);
    });
}

#[test]
fn wait_names_an_unreachable_target_and_outlasts_a_restart_of_all_nodes() {
    TestCluster::builder().nodes(4).run(async |cluster| {
        let (_client, admin, plan) = start_slow_move(&cluster).await;
        let target = plan.moves[0].to[2];
        let faults = async {
            cluster.kill(target);
            sleep(secs(5)).await;
            cluster.nodes().filter(|node| *node != target).for_each(|node| cluster.lose_power(node));
            sleep(secs(25)).await;
            for node in cluster.nodes() {
                cluster.start(node).await;
            }
        };

        let mut reports = Vec::new();
        let waiting = timeout(secs(120), admin.wait_for_plan(&plan, |progress| reports.push(progress.clone())));
        assert_eq!(tokio::join!(waiting, faults).0, Ok(Ok(ChangeOutcome::Done)));

        let obstacle = Some(format!("node {target} (unreachable)"));
        assert!(reports.iter().flat_map(|report| &report.running).any(|it| it.waiting_for == obstacle));
        assert!(reports.iter().any(|report| report.error.is_some()));
    });
}

#[test]
fn removal_of_the_controller_and_then_of_a_dead_node_completes_and_can_be_repeated() {
    TestCluster::builder().nodes(5).run(async |cluster| {
        let (client, admin) = create_orders(&cluster, 3, 3).await;
        let controller = admin.cluster_status().await.unwrap().controller.unwrap();
        assert_eq!(change(&admin, ClusterChange::Remove(controller)).await, ChangeOutcome::Done);

        let dead = replicas(&admin).await[0][0];
        cluster.kill(dead);
        sleep(secs(5)).await;
        for node in [dead, controller] {
            assert_eq!(change(&admin, ClusterChange::Remove(node)).await, ChangeOutcome::Done);
        }

        let members: Vec<_> = admin.moves().await.unwrap().nodes.iter().map(|it| it.node).collect();
        assert_eq!(members, cluster.nodes().filter(|node| ![dead, controller].contains(node)).collect::<Vec<_>>());
        assert_eq!(send(&client.producer().build(), "after").await, Some(0));
        sleep(secs(10)).await;
        let report = admin.cluster_health().await.unwrap();
        assert!(report.is_healthy() && report.risks.is_empty(), "{report:?}");
    });
}

#[test]
fn removal_is_cancelled_as_a_whole_but_not_move_by_move() {
    TestCluster::builder().nodes(4).run(async |cluster| {
        let (client, admin) = create_orders(&cluster, 1, 3).await;
        fill(&client).await;
        let before = replicas(&admin).await;
        let node = before[0][1];

        for cancels_all in [false, true] {
            let plan = admin.plan_change(ClusterChange::Remove(node)).await.unwrap();
            admin.apply_plan(&plan, Some(SLOW)).await.unwrap();
            let error = admin.cancel_moves(Some(&plan.moves)).await.unwrap_err();
            assert!(error.to_string().contains("--undo"), "{error}");
            let error = admin.plan_change(ClusterChange::Drain(node)).await.unwrap_err();
            assert!(error.to_string().contains("is being removed"), "{error}");

            if cancels_all {
                admin.cancel_moves(None).await.unwrap();
            } else {
                change(&admin, ClusterChange::Activate(node)).await;
            }
            assert_eq!(wait(&admin, &plan).await, ChangeOutcome::Cancelled);
            timeout(secs(30), admin.wait_for_moves(|_| {})).await.unwrap().unwrap();
            assert_eq!(replicas(&admin).await, before);
        }
    });
}

#[test]
fn drain_returns_when_the_node_leads_nothing_or_names_what_cannot_move() {
    TestCluster::builder().run(async |cluster| {
        let (_client, admin) = create_orders(&cluster, 3, 1).await;
        let node = replicas(&admin).await[0][0];
        let member = async || admin.moves().await.unwrap().nodes.into_iter().find(|it| it.node == node).unwrap();

        let plan = admin.plan_change(ClusterChange::Drain(node)).await.unwrap();
        assert!(plan.warnings[0].contains("will keep leading orders/0"), "{plan:?}");
        let outcome = change(&admin, ClusterChange::Drain(node)).await;
        let ChangeOutcome::LeadershipsPinned(pinned) = outcome else { panic!("{outcome:?}") };
        assert_eq!(pinned.iter().map(|group| group.name()).collect::<Vec<_>>(), ["orders/0"]);

        change(&admin, ClusterChange::Activate(node)).await;
        assert_eq!(member().await.membership, Membership::Active);
        change(&admin, replication_factor(3)).await;

        assert_eq!(change(&admin, ClusterChange::Drain(node)).await, ChangeOutcome::Done);
        sleep(secs(20)).await;
        let member = member().await;
        assert_eq!((member.membership, member.leaderships), (Membership::Draining, 0));
    });
}
