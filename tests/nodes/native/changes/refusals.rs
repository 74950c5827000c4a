//! Unsafe, impossible and outdated changes are refused with their reason, and change nothing.

use super::*;
use highwater_protocol::{
    api::{ApplyChange, Message, ReplicaMove},
    construct,
};

async fn refusal(admin: &Admin, change: ClusterChange) -> String {
    let error = admin.plan_change(change).await.unwrap_err();
    format!("{}: {error}", error.error_code().unwrap())
}

#[test]
fn impossible_changes_are_refused_with_their_reason() {
    TestCluster::builder().run(async |cluster| {
        let (_client, admin) = create_orders(&cluster, 1, 3).await;
        let version = metadata_version(&cluster);
        let changes = [
            ClusterChange::Drain(NodeId(9)),
            ClusterChange::Activate(NodeId(9)),
            ClusterChange::Remove(NodeId(9)),
            ClusterChange::Remove(NodeId(3)),
            replication_factor(0),
            replication_factor(4),
            ClusterChange::ReplicationFactor { topic: "absent".parse().unwrap(), replicas: 1 },
            move_to(&admin, 5, &ids(&[1, 2, 3])).await,
            move_to(&admin, 0, &ids(&[1, 2, 2])).await,
            move_to(&admin, 0, &ids(&[1, 2, 9])).await,
        ];
        let mut reasons = Vec::new();
        for change in changes {
            reasons.push(refusal(&admin, change).await);
        }

        insta::assert_snapshot!(reasons.join("\n"), @r"
        change_refused: node 9 is not a member of the cluster; list the nodes with `highwater cluster status`
        change_refused: node 9 is not a member of the cluster; list the nodes with `highwater cluster status`
        change_refused: node 9 is not a member of the cluster; list the nodes with `highwater cluster status`
        change_refused: topic orders needs 3 nodes for its replicas, but the cluster would have 2; add a node first, or run `highwater topic alter orders --replication-factor 2`
        change_refused: a partition cannot have 0 replicas; choose 1 to 7 replicas
        change_refused: topic orders needs 4 nodes for its replicas, but the cluster would have 3; add a node first, or run `highwater topic alter orders --replication-factor 3`
        unknown_topic: topic absent does not exist; list the topics with `highwater topic list`
        change_refused: topic orders has no partition 5; list its partitions with `highwater topic describe orders`
        change_refused: node 2 is listed twice for orders/0; list each node once
        change_refused: cannot move orders/0 to node 9: it is not a member of the cluster; choose another node, or list the nodes with `highwater cluster status`
        ");
        assert_eq!(metadata_version(&cluster), version);
    });
}

#[test]
fn only_node_can_be_neither_drained_nor_removed() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (_client, admin) = create_orders(&cluster, 1, 1).await;
        assert!(refusal(&admin, ClusterChange::Drain(NodeId(1))).await.contains("no other node is active"));
        assert!(refusal(&admin, ClusterChange::Remove(NodeId(1))).await.contains("the last node"));
    });
}

#[test]
fn changes_that_need_a_dead_node_are_refused_also_if_it_died_after_the_plan_was_made() {
    TestCluster::builder().run(async |cluster| {
        let (_client, admin) = create_orders(&cluster, 3, 1).await;
        let before = replicas(&admin).await;
        let dead = before[1][0];
        let plan = admin.plan_change(move_to(&admin, 0, &[dead]).await).await.unwrap();

        cluster.kill(dead);
        sleep(secs(5)).await;
        let error = admin.apply_plan(&plan, None).await.unwrap_err();
        assert!(error.to_string().contains("it is unreachable"), "{error}");
        let reason = refusal(&admin, ClusterChange::Remove(dead)).await;
        assert!(reason.contains("orders/1 has no quorum") && reason.contains("highwater repair"), "{reason}");
        assert_eq!(replicas(&admin).await, before);

        cluster.kill(before[2][0]);
        sleep(secs(5)).await;
        let error = admin.plan_change(ClusterChange::Rebalance).await.unwrap_err();
        assert!(error.to_string().contains("the controller has no reachable leader"), "{error}");
    });
}

#[test]
fn plan_is_outdated_once_a_partition_has_moved_or_been_added() {
    TestCluster::builder().run(async |cluster| {
        let (_client, admin) = create_orders(&cluster, 1, 1).await;
        let apply = async |plan: ChangePlan| admin.apply_plan(&plan, None).await.unwrap_err().error_code();

        let plan = admin.plan_change(replication_factor(3)).await.unwrap();
        change(&admin, move_to(&admin, 0, &plan.moves[0].to[1..2]).await).await;
        assert_eq!(apply(plan).await, Some(ErrorCode::PLAN_OUTDATED));

        let plan = admin.plan_change(replication_factor(3)).await.unwrap();
        admin.alter_topic(&orders(), Vec::new(), 2).await.unwrap();
        assert_eq!(apply(plan).await, Some(ErrorCode::PLAN_OUTDATED));
        assert!(replicas(&admin).await.iter().all(|nodes| nodes.len() == 1));
    });
}

#[test]
fn largest_plan_for_ten_thousand_partitions_fits_the_frames() {
    let nodes = |first: u32| (first..).take(7).map(NodeId).collect();
    let topic: TopicName = "t".repeat(249).parse().unwrap();
    let replica_move = |group| {
        construct!(ReplicaMove {
            group,
            topic: Some(topic.clone()),
            from: nodes(u32::MAX - 20),
            to: nodes(u32::MAX - 10),
            bytes: u64::MAX,
            ..ReplicaMove::default()
        })
    };
    let plan = construct!(ChangePlan {
        moves: (u64::MAX - 10_000..u64::MAX).map(replica_move).collect(),
        ..ChangePlan::new(ClusterChange::Rebalance)
    });
    let encoded_len = |message: Message| {
        let mut bytes = bytes::BytesMut::new();
        message.encode(&mut bytes);
        bytes.len()
    };

    let request: ApplyChange = plan.to_request(None);
    assert!(encoded_len(request.into()) <= highwater_protocol::limits::FRAME_MESSAGE_BYTES_MAX as usize);
    assert!(encoded_len(plan.into()) <= highwater_protocol::limits::RESPONSE_MESSAGE_BYTES_MAX as usize);
}
