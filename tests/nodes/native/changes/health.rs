//! Health during moves, and the warnings about what one more failure would stop.

use super::*;
use highwater_client::RiskCause;

async fn risks(admin: &Admin) -> Vec<(RiskCause, String)> {
    admin.cluster_health().await.unwrap().risks.into_iter().map(|risk| (risk.cause, risk.message)).collect()
}

fn assert_metric(cluster: &TestCluster, node: NodeId, sample: &str) {
    let page = cluster.node(node).unwrap().metrics();
    assert!(page.contains(&format!("\nhighwater_{sample}\n")), "{sample}");
}

#[test]
fn learner_of_a_move_leaves_the_cluster_healthy() {
    TestCluster::builder().nodes(4).run(async |cluster| {
        let (_client, admin, plan) = start_slow_move(&cluster).await;
        let leader = plan.moves[0].from[0];
        sleep(secs(10)).await;

        let report = admin.cluster_health().await.unwrap();
        assert!(report.is_healthy() && report.risks.is_empty(), "{report:?}");
        assert_eq!(admin.cluster_status().await.unwrap().replicas, []);
        for node in cluster.nodes() {
            assert!(admin.safe_to_stop(node).await.unwrap().is_safe());
        }
        for sample in ["moves_running 1", "moves_stalled 0", "partitions_under_replicated 0"] {
            assert_metric(&cluster, leader, sample);
        }

        // The present voters would keep their quorum without the leader, but the target would have none.
        cluster.kill(plan.moves[0].to[2]);
        sleep(secs(10)).await;
        let blockers = admin.safe_to_stop(leader).await.unwrap().blockers;
        assert!(blockers.iter().any(|group| group.name() == "orders/0"), "{blockers:?}");
        assert_metric(&cluster, leader, "moves_stalled 1");
    });
}

#[test]
fn cluster_of_one_node_is_healthy_with_one_warning() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (_client, admin) = create_orders(&cluster, 2, 1).await;
        assert!(admin.cluster_health().await.unwrap().is_healthy());
        let message = "a cluster of one node does not survive a failure; for production, run at least 3 nodes";
        assert_eq!(risks(&admin).await, [(RiskCause::TooFewNodes, message.into())]);
    });
}

#[test]
fn too_few_replicas_and_a_dead_node_are_risks_until_they_are_remedied() {
    TestCluster::builder().run(async |cluster| {
        let (_client, admin) = create_orders(&cluster, 2, 2).await;
        let message = "the failure of one node would stop 2 of the partitions (orders): there are fewer than 3 \
                       replicas; run `highwater topic alter orders --replication-factor 3`";
        assert_eq!(risks(&admin).await, [(RiskCause::TooFewVoters, message.into())]);
        assert_metric(&cluster, NodeId(1), "raft_groups_at_risk 2");

        change(&admin, replication_factor(3)).await;
        sleep(secs(2)).await;
        assert_eq!(risks(&admin).await, []);

        cluster.kill(NodeId(3));
        sleep(secs(10)).await;
        let message = "one more failure would stop the controller, 2 of the group coordinators, 2 of the partitions \
                       (orders): replicas on node 3 are out of sync; bring them back before you stop another node";
        assert_eq!(risks(&admin).await, [(RiskCause::ReplicaOutOfSync, message.into())]);
    });
}

#[test]
fn majority_in_one_rack_is_a_risk_that_a_rebalance_removes() {
    let racks =
        |config: &mut highwater_broker::config::Config| config.node.rack = format!("rack-{}", config.node.id.0.max(2));
    TestCluster::builder().nodes(4).configure(racks).run(async |cluster| {
        let (_client, admin) = create_orders(&cluster, 1, 3).await;
        assert_eq!(admin.moves().await.unwrap().nodes[0].rack, "rack-2");
        let partition_risk = async || risks(&admin).await.into_iter().find(|(_, message)| message.contains("orders"));

        change(&admin, move_to(&admin, 0, &ids(&[1, 2, 3])).await).await;
        sleep(secs(2)).await;
        let (cause, message) = partition_risk().await.unwrap();
        assert_eq!(cause, RiskCause::SameRack);
        assert!(message.ends_with("share a rack; run `highwater cluster rebalance`"), "{message}");

        change(&admin, ClusterChange::Rebalance).await;
        sleep(secs(2)).await;
        assert_eq!(partition_risk().await, None);
    });
}
