//! Tests of requests that the nodes of an older release do not know.

use crate::{ClusterChange, ClusterStatus, Code, NodeStatus, testing::FakeCluster};
use highwater_protocol::types::NodeId;

#[tokio::test(start_paused = true)]
async fn change_is_not_sent_to_a_node_of_an_older_release() {
    let cluster = FakeCluster::new(1);
    let client = cluster.client().await;

    let error = client.admin().plan_change(ClusterChange::Rebalance).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::Unsupported));
    assert!(error.to_string().contains("node 1 runs an older release"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn node_of_an_older_release_has_no_version_but_is_told_apart_from_one_that_is_down() {
    let cluster = FakeCluster::new(2);
    let client = cluster.client().await;
    let node = |id: u32, alive: bool| NodeStatus { node: NodeId(id), alive, ..NodeStatus::default() };
    let status = ClusterStatus { nodes: vec![node(1, true), node(2, false)], ..ClusterStatus::default() };

    let versions = client.admin().node_versions(&status, None).await;
    assert_eq!((versions.get(NodeId(1)), versions.label(NodeId(1))), (None, "<0.1.3"));
    assert_eq!((versions.get(NodeId(2)), versions.label(NodeId(2))), (None, "-"));
}
