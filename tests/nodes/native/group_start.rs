//! Where a new consumer group starts.

use highwater_client::NewTopic;
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    api,
    types::{GroupName, NodeId, Position},
};
use std::time::Duration;

/// The group's members joined before the topic existed, so they must get all of its records, even with start `latest`.
#[test]
fn consumer_group_created_before_any_topic_exists_starts_at_offset_zero() {
    TestCluster::builder().nodes(1).seed(3).run(|cluster| async move {
        let node = cluster.node(NodeId(1)).unwrap();
        let group: GroupName = "readers".parse().unwrap();
        let join = api::Join {
            group: group.clone(),
            member: None,
            topics: vec!["orders".parse().unwrap()],
            session_timeout_ms: 6_000,
            kind: api::GroupKind::Offset,
            start: Some(Position::Latest),
        };
        let joined = loop {
            match node.groups().join(join.clone()).await {
                Ok(joined) => break joined,
                Err(error) => assert!(error.code.is_retriable(), "{error:?}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };

        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new("orders".parse().unwrap())).await.unwrap();

        let mut response = api::HeartbeatAnswer::default();
        while response.assigned.is_empty() {
            let heartbeat = api::Heartbeat {
                group: group.clone(),
                member: joined.member.clone(),
                generation: response.generation,
                owned: Vec::new(),
                wait_ms: 1_000,
            };
            response = node.groups().heartbeat(heartbeat).await.unwrap();
        }
        assert_eq!(response.assigned[0].committed, Some(0));
    });
}
