//! Tests of requests that the nodes of an older release do not know.

use crate::client::{ClusterChange, Code, testing::FakeCluster};

#[tokio::test(start_paused = true)]
async fn change_is_not_sent_to_a_node_of_an_older_release() {
    let cluster = FakeCluster::new(1);
    let client = cluster.client().await;

    let error = client.admin().plan_change(ClusterChange::Rebalance).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::Unsupported));
    assert!(error.to_string().contains("node 1 runs an older release"), "{error}");
}
