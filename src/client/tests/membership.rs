//! Tests of clients while nodes join and leave the cluster.

use crate::{Record, testing::FakeCluster};
use highwater_protocol::types::NodeId;

fn remove_node(cluster: &FakeCluster, node: u32) {
    cluster.with_state(|state| {
        state.unlisted.insert(NodeId(node));
        state.down.insert(NodeId(node));
        state.metadata_version += 1;
    });
    cluster.disconnect(node);
}

#[tokio::test(start_paused = true)]
async fn client_forgets_removed_nodes_and_outlives_its_bootstrap_nodes() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("orders", 1);
    let client = cluster.client().await;
    let producer = client.producer().build();
    let send = async |value| producer.send(Record::new(topic.clone(), value)).await.unwrap().await.unwrap();
    send("a").await;

    // The client first hears of node 3 as the new leader.
    cluster.with_state(|state| {
        state.nodes = 3;
        state.metadata_version += 1;
        state.set_leader(&topic, 0, 3);
    });
    send("b").await;

    remove_node(&cluster, 1);
    remove_node(&cluster, 2);
    send("c").await;
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), ["a", "b", "c"]);
    assert!(client.nodes().await.unwrap().into_keys().eq([NodeId(3)]));
    assert_eq!(client.inner.cluster.pool.nodes(), [NodeId(3)], "listings would report removed nodes as unreachable");
}
