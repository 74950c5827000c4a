//! Links on which the client sends, and the creation of their destinations.

use super::fixture::{Cluster, SECOND, condition_of, run, run_with};
use bytes::Bytes;
use highwater_client::Record;
use highwater_gateway::amqp::{
    message::TestMessage,
    protocol::{Frame, Performative, Transfer, condition},
    test_client::{Handle, TestClient},
};
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    limits::AMQP_MESSAGE_BYTES_MAX,
    types::{NodeId, TopicName},
};
use tokio::time::{Instant, sleep, timeout};

const ORDERS: TopicName = TopicName::from_static("orders");

fn to(address: &str, text: &str) -> TestMessage {
    TestMessage { to: Some(address.into()), ..TestMessage::text(text) }
}

fn of_size(bytes: usize) -> TestMessage {
    TestMessage { body: vec![0xff; bytes].into(), ..TestMessage::default() }
}

/// Sends 100 KiB of a message that never ends.
async fn send_part(client: &TestClient, link: Handle) {
    let transfer = Transfer { handle: link.0, delivery_id: Some(u32::MAX), more: true, ..Transfer::default() };
    let frame = Frame { payload: vec![0; 100 << 10].into(), ..Frame::new(0, Performative::Transfer(transfer)) };
    client.write(&frame.to_bytes()).await;
}

async fn has_queue(cluster: &Cluster, topic: &str) -> bool {
    let topic = cluster.native(1).admin().describe_topic(&topic.parse().unwrap()).await.unwrap();
    topic.settings.iter().any(|(name, _)| name == "queue.jms")
}

#[test]
fn destination_is_created_on_first_use_with_a_work_queue_unless_it_is_a_topic() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic("existing", 1).await;
        for (address, capability, topic, is_queue) in [
            ("jms/orders", "queue", "jms_x2Forders", true),
            ("prices", "topic", "prices", false),
            ("plain", "", "plain", true),
            ("existing", "", "existing", false),
            ("existing", "queue", "existing", true),
        ] {
            cluster.send_texts(1, address, capability, &["a"]).await;
            assert_eq!(has_queue(cluster, topic).await, is_queue, "{address} as {capability:?}");
            assert_eq!(cluster.values(topic).await[0], "a");
        }
    });
}

#[test]
fn missing_destination_refuses_a_fixed_link_and_rejects_only_that_message_of_an_anonymous_one() {
    run_with(
        TestCluster::builder().nodes(1).configure(|config| config.topics.auto_create = false),
        async |cluster: &Cluster| {
            cluster.create_topic("orders", 1).await;
            let client = cluster.connect(1).await;
            assert_eq!(condition_of(client.sender("missing", "queue").await), condition::NOT_FOUND);

            let link = client.sender("", "").await.unwrap();
            assert_eq!(condition_of(client.send(link, &to("missing", "a"), None).await), condition::NOT_FOUND);
            assert_eq!(condition_of(client.send(link, &TestMessage::text("b"), None).await), condition::NOT_FOUND);
            let malformed = client.start_send(link, Bytes::from_static(&[0x00, 0x53]), None).await;
            assert_eq!(condition_of(client.outcome(malformed).await), condition::DECODE_ERROR);

            client.send(link, &to("orders", "c"), None).await.unwrap();
            assert_eq!(cluster.values("orders").await, ["c"]);
        },
    );
}

#[test]
fn messages_of_one_connection_keep_their_order_across_links_and_are_stored_before_its_close_is_confirmed() {
    run(3, async |cluster: &Cluster| {
        cluster.create_topic("orders", 4).await;
        let client = cluster.connect(2).await;
        let links = [client.sender("orders", "queue").await.unwrap(), client.sender("", "").await.unwrap()];

        // More messages than the credit of both links.
        let texts: Vec<_> = (0..4_500).map(|number| number.to_string()).collect();
        let mut last = None;
        for round in texts.chunks(1_500) {
            if let Some(delivery) = last {
                client.outcome(delivery).await.unwrap();
            }
            for (text, link) in round.iter().zip(links.iter().cycle()) {
                last = Some(client.start_send(*link, to("orders", text).to_bytes(), None).await);
            }
        }
        client.close().await.unwrap();

        cluster.kill(NodeId(2));
        cluster.leader(&ORDERS, 0).await;
        sleep(5 * SECOND).await;
        assert_eq!(cluster.values("orders").await, texts);
    });
}

#[test]
fn send_is_stored_once_when_its_partition_loses_its_leader() {
    run(3, async |cluster: &Cluster| {
        cluster.send_texts(1, "orders", "queue", &["a"]).await;
        let leader = cluster.leader(&ORDERS, 0).await;
        let client = cluster.connect(leader.0 % 3 + 1).await;
        let link = client.sender("orders", "queue").await.unwrap();
        client.send(link, &TestMessage::text("b"), None).await.unwrap();

        let delivery = client.start_send(link, TestMessage::text("c").to_bytes(), None).await;
        cluster.kill(leader);
        client.outcome(delivery).await.unwrap();
        assert_eq!(cluster.values("orders").await, ["a", "b", "c"]);
    });
}

#[test]
fn message_of_many_frames_is_stored_even_if_it_exceeds_the_pool_and_one_above_the_limit_is_rejected() {
    run_with(
        TestCluster::builder().nodes(1).configure(|config| config.pools.produce_bytes = 8 << 20),
        async |cluster: &Cluster| {
            let client = cluster.connect(1).await;
            let link = client.sender("orders", "queue").await.unwrap();

            let too_large = client.send(link, &of_size(AMQP_MESSAGE_BYTES_MAX as usize), None).await;
            assert_eq!(condition_of(too_large), condition::MESSAGE_SIZE_EXCEEDED);
            client.send(link, &of_size(5 << 20), None).await.unwrap();

            let sizes: Vec<_> =
                cluster.records("orders").await.iter().map(|it| it.value.as_ref().map(Bytes::len)).collect();
            assert_eq!(sizes, [Some(5 << 20)]);
            assert!(!cluster.gateway(1).has_records_in_flight());
        },
    );
}

#[test]
fn incomplete_message_times_out_even_if_its_client_completes_others() {
    run(1, async |cluster: &Cluster| {
        let client = cluster.connect(1).await;
        let stalled = client.sender("orders", "queue").await.unwrap();
        let active = client.sender("orders", "queue").await.unwrap();
        for _ in 0..10 {
            send_part(&client, stalled).await;
        }

        for _ in 0..3 {
            client.send(active, &of_size(150 << 10), None).await.unwrap();
            sleep(25 * SECOND).await;
        }
        assert_eq!(condition_of(timeout(SECOND, client.closed()).await.unwrap()), condition::FRAMING_ERROR);
        assert!(!cluster.gateway(1).has_records_in_flight());
    });
}

#[test]
fn clients_that_fill_the_pool_with_incomplete_messages_are_evicted_for_a_healthy_one() {
    run_with(
        TestCluster::builder().nodes(1).configure(|config| config.pools.produce_bytes = 8 << 20),
        async |cluster: &Cluster| {
            let healthy = cluster.connect(1).await;
            let link = healthy.sender("orders", "queue").await.unwrap();
            let mut stalled = Vec::new();
            for _ in 0..45 {
                let client = cluster.connect(1).await;
                send_part(&client, client.sender("", "").await.unwrap()).await;
                stalled.push(client);
            }

            timeout(5 * SECOND, healthy.send(link, &of_size(90 << 10), None)).await.unwrap().unwrap();
        },
    );
}

#[test]
fn lone_send_takes_no_longer_than_that_of_a_native_producer() {
    run(1, async |cluster: &Cluster| {
        let client = cluster.connect(1).await;
        let link = client.sender("orders", "queue").await.unwrap();
        let producer = cluster.native(1).producer().build();

        let mut elapsed = [SECOND; 2];
        for _ in 0..50 {
            let started = Instant::now();
            client.send(link, &TestMessage::text("a"), None).await.unwrap();
            elapsed[0] = elapsed[0].min(started.elapsed());

            let started = Instant::now();
            producer.publish(Record::new(ORDERS, "b")).await.unwrap();
            elapsed[1] = elapsed[1].min(started.elapsed());
        }
        assert!(elapsed[0] <= elapsed[1], "in virtual time: {elapsed:?}");
    });
}

#[test]
fn delayed_message_reaches_its_topic_at_its_delivery_time() {
    run(1, async |cluster: &Cluster| {
        let client = cluster.connect(1).await;
        let link = client.sender("orders", "queue").await.unwrap();
        let at = |time_ms| TestMessage { delivery_time_ms: Some(time_ms), ..TestMessage::text("later") };

        client.send(link, &at(cluster.now_ms() + 20_000), None).await.unwrap();
        assert_eq!(condition_of(client.send(link, &at(1 << 60), None).await), condition::INVALID_FIELD);
        client.send(link, &TestMessage::text("now"), None).await.unwrap();
        assert_eq!(cluster.values("orders").await, ["now"]);

        assert_eq!(condition_of(client.sender("orders.later", "queue").await), condition::NOT_ALLOWED);

        sleep(20 * SECOND).await;
        assert_eq!(cluster.values("orders").await, ["now", "later"]);
    });
}
