//! Runs the examples of the client's documentation that need a cluster, which its own doc tests can only compile.

use highwater_client::{ChangeOutcome, ClusterChange, NewQueue, NewTopic, Record, Reply};
use highwater_node::testing::TestCluster;
use highwater_protocol::types::{GroupName, TopicName};
use std::time::Duration;

#[test]
fn example_of_change_cluster_raises_the_replication_factor() {
    TestCluster::builder().nodes(3).run(async |cluster| {
        let admin = cluster.client().await.admin();
        let topic = TopicName::from_static("orders");
        admin.create_topic(NewTopic::new(topic.clone()).replication_factor(1)).await.unwrap();

        let outcome = admin.change_cluster(ClusterChange::ReplicationFactor { topic, replicas: 3 }).await.unwrap();
        assert_eq!(outcome, ChangeOutcome::Done);
    });
}

#[test]
fn example_of_request_receives_the_reply_of_a_worker() {
    const WORDS: TopicName = TopicName::from_static("words");
    const SHOUT: GroupName = GroupName::from_static("shout");

    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = cluster.client().await;
        client.admin().ensure_topic(NewTopic::new(WORDS)).await.unwrap();
        client.admin().ensure_queue(NewQueue::new(SHOUT, [WORDS])).await.unwrap();
        tokio::spawn(client.worker(SHOUT).respond(async |word| Ok(Reply::new(word.text()?.to_uppercase()))));

        let reply = client.request(Record::new(WORDS, "hello")).timeout(Duration::from_secs(5)).await.unwrap();
        assert_eq!(reply.text().unwrap(), "HELLO");
    });
}
