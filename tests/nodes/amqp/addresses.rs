//! Addresses that mean more than a name in Artemis, and addresses that map to one topic.

use super::fixture::{Cluster, condition_of, run};
use highwater_gateway::amqp::protocol::condition;

#[test]
fn wildcards_and_queues_of_other_addresses_are_rejected_and_create_nothing() {
    run(1, async |cluster: &Cluster| {
        let client = cluster.connect(1).await;
        for address in ["prices.#", "prices.*.eu", "#", "prices::audit", "prices?consumer-priority=5"] {
            for capability in ["topic", "queue"] {
                assert_eq!(condition_of(client.receiver(address, capability).await), condition::NOT_FOUND, "{address}");
                assert_eq!(condition_of(client.sender(address, capability).await), condition::NOT_FOUND, "{address}");
            }
        }
        assert!(cluster.native(1).admin().topics().await.unwrap().is_empty());

        cluster.send_texts(1, "c#.news*", "queue", &["literal"]).await;
        assert_eq!(cluster.waiting("c#.news*").await, ["literal"]);
    });
}

#[test]
fn fully_qualified_name_of_a_queue_is_that_queue() {
    run(1, async |cluster: &Cluster| {
        cluster.send_texts(1, "work", "queue", &["a"]).await;
        cluster.send_texts(1, "work::work", "queue", &["b"]).await;
        assert_eq!(cluster.waiting("work::work").await, ["a", "b"]);
    });
}

#[test]
fn address_is_rejected_if_its_topic_belongs_to_another() {
    run(1, async |cluster: &Cluster| {
        let client = cluster.connect(1).await;
        for (first, second) in [("a/b", "a_x2Fb"), ("c_x2Fd", "c/d")] {
            cluster.send_texts(1, first, "queue", &["own"]).await;
            assert!(client.sender(second, "queue").await.is_err() && client.receiver(second, "queue").await.is_err());
            assert_eq!(cluster.waiting(first).await, ["own"]);
        }
    });
}
