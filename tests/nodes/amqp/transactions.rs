//! Transacted sessions.

use super::fixture::{Cluster, SECOND, condition_of, run, run_with};
use bytes::Bytes;
use highwater_gateway::amqp::{
    message::TestMessage,
    protocol::{Control, Outcome, condition},
    test_client::{Received, TestClient},
};
use highwater_node::testing::TestCluster;
use highwater_protocol::types::NodeId;
use tokio::time::{Instant, sleep, sleep_until};

/// Takes the next message of the queue `input`, and sends its text to `left` and `right`, in a new transaction.
async fn process(client: &TestClient, input: &str) -> (Bytes, Received) {
    let receiver = client.receiver(input, "queue").await.unwrap();
    client.grant(receiver, 1).await;
    let received = client.receive(receiver).await.unwrap();

    let transaction = client.declare().await.unwrap();
    client.settle(received.id, Outcome::Accepted, Some(&transaction)).await;
    for output in ["left", "right"] {
        let link = client.sender(output, "queue").await.unwrap();
        client.start_send(link, TestMessage::text(&received.text()).to_bytes(), Some(&transaction)).await;
    }
    (transaction, received)
}

/// Returns the texts of the messages that wait in a queue.
async fn waiting(client: &TestClient, queue: &str) -> Vec<String> {
    let receiver = client.receiver(queue, "queue").await.unwrap();
    let messages = client.drain(receiver, 100).await.unwrap();
    client.detach(receiver, true).await.unwrap();
    messages.iter().map(Received::text).collect()
}

#[test]
fn sends_and_acknowledgements_take_effect_only_with_the_commit() {
    run(1, async |cluster: &Cluster| {
        cluster.send_texts(1, "input", "queue", &["a"]).await;
        let client = cluster.connect(1).await;

        let (transaction, _) = process(&client, "input").await;
        client.roll_back(&transaction).await.unwrap();
        assert_eq!(condition_of(client.commit(&transaction).await), condition::TRANSACTION_UNKNOWN_ID);

        process(&client, "input").await;
        drop(client);

        let client = cluster.connect(1).await;
        let (transaction, received) = process(&client, "input").await;
        assert_eq!(received.message.delivery_count, 2);
        assert!(cluster.values("left").await.is_empty());

        client.commit(&transaction).await.unwrap();
        assert_eq!(waiting(&client, "left").await, ["a"]);
        assert_eq!(waiting(&client, "right").await, ["a"]);
        drop(client);
        assert!(waiting(&cluster.connect(1).await, "input").await.is_empty());
    });
}

#[test]
fn transaction_with_a_rejected_message_is_rolled_back_at_its_commit() {
    run(1, async |cluster: &Cluster| {
        cluster.send_texts(1, "input", "queue", &["a"]).await;
        let client = cluster.connect(1).await;
        let (transaction, _) = process(&client, "input").await;

        let anonymous = client.sender("", "").await.unwrap();
        client.start_send(anonymous, TestMessage::text("no address").to_bytes(), Some(&transaction)).await;
        assert_eq!(condition_of(client.commit(&transaction).await), condition::PRECONDITION_FAILED);
        assert!(cluster.values("left").await.is_empty());
        assert_eq!(waiting(&client, "input").await, ["a"]);
    });
}

#[test]
fn temporary_and_delayed_messages_of_a_transaction_wait_for_its_commit() {
    run(1, async |cluster: &Cluster| {
        let client = cluster.connect(1).await;
        let (temporary, address) = client.create_temporary("temporary-queue").await.unwrap();
        let receiver = client.receiver(&address, "temporary-queue").await.unwrap();
        let orders = client.sender("orders", "queue").await.unwrap();

        for text in ["rolled back", "committed"] {
            let transaction = client.declare().await.unwrap();
            let delayed = TestMessage { delivery_time_ms: Some(cluster.now_ms() + 1_000), ..TestMessage::text(text) };
            client.send(orders, &delayed, Some(&transaction)).await.unwrap();
            client.send(temporary, &TestMessage::text(text), Some(&transaction)).await.unwrap();
            assert!(client.drain(receiver, 10).await.unwrap().is_empty());

            let discharge = Control::Discharge { transaction, fail: text != "committed" };
            client.outcome(client.start_control(&discharge).await.unwrap()).await.unwrap();
        }

        assert_eq!(
            client.drain(receiver, 10).await.unwrap().iter().map(Received::text).collect::<Vec<_>>(),
            ["committed"]
        );
        sleep(2 * SECOND).await;
        assert_eq!(cluster.values("orders").await, ["committed"]);
    });
}

#[test]
fn transaction_larger_than_its_pool_is_written_early_and_stays_invisible_until_its_commit() {
    run_with(
        TestCluster::builder().nodes(1).configure(|config| config.pools.produce_bytes = 8 << 20),
        async |cluster: &Cluster| {
            let client = cluster.connect(1).await;
            let link = client.sender("orders", "queue").await.unwrap();
            let message = TestMessage { body: vec![0xff; 500 << 10].into(), ..TestMessage::default() };

            let transaction = client.declare().await.unwrap();
            for _ in 0..10 {
                client.send(link, &message, Some(&transaction)).await.unwrap();
            }
            assert!(cluster.records("orders").await.is_empty());

            client.commit(&transaction).await.unwrap();
            assert_eq!(cluster.records("orders").await.len(), 10);
        },
    );
}

#[test]
fn transaction_is_atomic_when_its_node_dies_at_any_time_of_the_commit() {
    const COUNT: u32 = 40;

    run(3, async |cluster: &Cluster| {
        let texts: Vec<_> = (0..=COUNT).map(|number| format!("{number:02}")).collect();
        cluster.send_texts(1, "input", "queue", &texts.iter().map(String::as_str).collect::<Vec<_>>()).await;
        let client = cluster.connect(1).await;

        let (first, _) = process(&client, "input").await;
        let started = Instant::now();
        client.commit(&first).await.unwrap();
        let commit_time = started.elapsed();

        let mut open = Vec::new();
        for _ in 0..COUNT {
            open.push(process(&client, "input").await);
        }

        // The commits start evenly over twice the time of one, so the kill finds some in each of their steps.
        let started = Instant::now();
        let mut commits = Vec::new();
        for (number, (transaction, received)) in (0..COUNT).zip(open) {
            sleep_until(started + commit_time * 2 * number / COUNT).await;
            let delivery = client.start_control(&Control::Discharge { transaction, fail: false }).await.unwrap();
            commits.push((received.text(), delivery));
        }
        cluster.kill(NodeId(1));
        cluster.start(NodeId(1)).await;
        // The transactions time out, and then the leases.
        sleep(60 * SECOND).await;

        let redelivered = waiting(&cluster.connect(2).await, "input").await;
        let committed: Vec<_> = texts.into_iter().filter(|text| !redelivered.contains(text)).collect();
        for output in ["left", "right"] {
            let mut values = cluster.values(output).await;
            values.sort();
            assert_eq!(values, committed, "{output}");
        }

        let mut unconfirmed_commits = 0;
        for (text, delivery) in commits {
            match client.outcome(delivery).await {
                Ok(_) => assert!(committed.contains(&text), "confirmed commit of {text} is lost"),
                Err(_) => unconfirmed_commits += u32::from(committed.contains(&text)),
            }
        }
        assert!(unconfirmed_commits > 0, "no commit was interrupted after its decision: {committed:?}");

        // A committed transaction has taken two offsets: for its record and for its marker.
        cluster.send_texts(2, "left", "queue", &["end"]).await;
        let end = cluster.records("left").await.pop().unwrap().offset;
        assert!(end > 2 * committed.len() as u64, "no commit was interrupted after its writes: {committed:?}");
    });
}
