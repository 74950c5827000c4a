//! Send-back, retries and dead letters, and what `highwater dlq` and `highwater why` make of them.

use super::*;
use highwater_client::{DeadLetter, RecordHistory, RecordProgress};

pub(super) const RETRIES: &str = "%RETRY%billing";
pub(super) const DEAD_LETTERS: &str = "%DLQ%billing";

/// Builds request 36. Clients name the original topic, also for a retried message.
pub(super) fn send_back(message: &Received, delay_level: i32, retries_max: i32) -> Command {
    Command::new(36)
        .field("group", "billing")
        .field("originTopic", "orders")
        .field("offset", message.physical_offset)
        .field("delayLevel", delay_level)
        .field("maxReconsumeTimes", retries_max)
}

/// Waits for the message at an offset.
pub(super) async fn next_of(consumer: &TestClient, topic: &str, offset: i64) -> Received {
    let response = consumer.ok(Pull { topic, offset, count: 1, wait_ms: 60_000, ..PULL }.command()).await;
    messages(&response).remove(0)
}

async fn commit(consumer: &TestClient, topic: &str, offset: u64) {
    let request = Command::new(15).field("consumerGroup", "billing").field("topic", topic).field("queueId", 0);
    consumer.ok(request.field("commitOffset", offset)).await;
}

async fn dead_letters(cluster: &Cluster) -> Vec<DeadLetter> {
    let mut letters = cluster.client(1).admin().dead_letters(&ORDERS, &BILLING).await.unwrap();
    letters.next().await.unwrap().unwrap_or_default()
}

async fn why(cluster: &Cluster, offset: u64) -> RecordHistory {
    cluster.client(1).admin().explain_record(&ORDERS, 0, offset).await.unwrap().histories.remove(0)
}

#[test]
fn rocketmq_message_that_is_sent_back_returns_after_its_delay_and_ends_as_a_dead_letter() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a", "b"]).await;
        let original = next_of(&consumer, "orders", 1).await;
        let waiting = consumer.start(Pull { topic: RETRIES, wait_ms: 20_000, ..PULL }.command()).await;
        assert_waiting(&consumer, waiting).await;

        let started = Instant::now();
        consumer.ok(send_back(&original, 0, 2)).await;
        let first = messages(&consumer.response(waiting).await).remove(0);
        assert!((9 * SECOND..13 * SECOND).contains(&started.elapsed()), "{:?}", started.elapsed());
        assert_eq!((&*first.topic, &*first.body, first.reconsume_times), (RETRIES, "b", 1));
        assert_eq!((first.properties.get("RETRY_TOPIC"), first.properties.get("TAGS")), (Some("orders"), Some("b")));
        assert_eq!(first.properties.get("UNIQ_KEY"), original.properties.get("UNIQ_KEY"));
        assert_eq!(first.properties.get("DELAY"), Some("3"));
        assert!(first.properties.get("ORIGIN_MESSAGE_ID").is_some());

        consumer.ok(send_back(&first, 1, 2)).await;
        let second = next_of(&consumer, RETRIES, 1).await;
        assert_eq!(second.reconsume_times, 2);
        consumer.ok(send_back(&second, 1, 2)).await;
        let dead = next_of(&consumer, DEAD_LETTERS, 0).await;
        assert_eq!((&*dead.topic, &*dead.body, dead.reconsume_times), (DEAD_LETTERS, "b", 3));
        assert_eq!(dead.properties.get("DELAY"), None);

        let letter = dead_letters(cluster).await.remove(0);
        assert_eq!(
            (letter.origin(), letter.queue(), letter.attempts()),
            (Some((ORDERS, 0, 1)), Some(BILLING), Some(3))
        );
        assert!(letter.reason().unwrap().contains("no retry was left") && letter.failed_at().is_some());

        let missing = consumer.call(send_back(&Received { physical_offset: 2, ..original }, 0, 2)).await;
        assert!(missing.remark.contains("orders/0:2 not found"), "{missing:?}");
    });
}

#[test]
fn rocketmq_message_that_an_orderly_consumer_sends_to_its_retry_topic_is_a_dead_letter() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &[]).await;
        produce(cluster, 1, &[tagged("a").header("UNIQ_KEY", "A1"), tagged("b").header("UNIQ_KEY", "B2")]).await;
        commit(&consumer, "orders", 2).await;

        // After two retries, newer clients count three failures, and older ones two.
        for (id, failures) in [("A1", 3), ("C3", 2)] {
            let properties = format!("UNIQ_KEY\u{1}{id}\u{2}RETRY_TOPIC\u{1}orders\u{2}DELAY\u{1}5\u{2}");
            let send = Command::new(310).field("a", "CLIENT_INNER_PRODUCER").field("b", RETRIES).field("e", 0);
            let send = send.field("f", 0).field("g", cluster.now_ms()).field("h", 0).field("i", properties);
            consumer.ok(send.field("j", failures).field("l", 2).body("a")).await;
        }

        let attempts: Vec<_> = dead_letters(cluster).await.iter().map(DeadLetter::attempts).collect();
        assert_eq!(attempts, [Some(3), Some(3)]);
        assert_eq!(why(cluster, 0).await.progress, RecordProgress::DeadLettered);
        assert_eq!(why(cluster, 1).await.progress, RecordProgress::Committed);
    });
}

#[test]
fn why_follows_a_record_through_the_retries_of_a_rocketmq_consumer_group() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a", "b"]).await;
        let assert_history = async |progress: RecordProgress, attempts: u32, details: &'static str| {
            let history = why(cluster, 0).await;
            assert_eq!((history.progress, history.attempts), (progress, Some(attempts)), "{}", history.details);
            assert!(history.details.contains(details), "{}", history.details);
        };

        consumer.ok(send_back(&next_of(&consumer, "orders", 0).await, 3, 1)).await;
        commit(&consumer, "orders", 2).await;
        assert_history(RecordProgress::Failed, 1, "next attempt in").await;

        let retried = next_of(&consumer, RETRIES, 0).await;
        assert_history(RecordProgress::Failed, 1, "billing.rmq-retry/0:0 waits for a consumer").await;
        commit(&consumer, RETRIES, 1).await;
        assert_history(RecordProgress::Committed, 1, "was consumed").await;

        consumer.ok(send_back(&retried, 0, 1)).await;
        assert_history(RecordProgress::DeadLettered, 2, "highwater dlq list orders -g billing").await;
        let other = why(cluster, 1).await;
        assert_eq!((other.progress, other.attempts), (RecordProgress::Committed, None));
    });
}

#[test]
fn dead_letters_of_a_rocketmq_consumer_group_are_replayed_with_new_retries_or_purged() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a", "b", "c"]).await;
        let client = cluster.client(1);
        let admin = client.admin();
        assert!(admin.dead_letters(&ORDERS, &BILLING).await.is_err());
        commit(&consumer, "orders", 3).await;
        assert!(dead_letters(cluster).await.is_empty());

        for message in messages(&PULL.send(&consumer).await) {
            consumer.ok(send_back(&message, -1, 16)).await;
        }
        assert_eq!(admin.consumer_groups_with_dead_letters(&ORDERS).await.unwrap(), [BILLING]);
        let select = async |number: u64| admin.dead_letters(&ORDERS, &BILLING).await.unwrap().numbers([number]);

        assert_eq!(select(0).await.replay().await.unwrap(), 1);
        let replayed = next_of(&consumer, "orders", 3).await;
        assert_eq!((&*replayed.body, replayed.reconsume_times), ("a", 0));
        assert!(!replayed.properties.iter().any(|(name, _)| name == "RETRY_TOPIC" || name.starts_with("dead-letter")));

        let only_billing = client.replay(ORDERS).only_queue(BILLING);
        assert_eq!(select(1).await.replay_with(&only_billing).await.unwrap(), 1);
        let retried = next_of(&consumer, RETRIES, 0).await;
        assert_eq!((&*retried.body, retried.reconsume_times), ("b", 0));
        assert_eq!(retried.properties.get("RETRY_TOPIC"), Some("orders"));

        assert_eq!(select(2).await.purge().await.unwrap(), 1);
        assert!(dead_letters(cluster).await.is_empty());

        consumer.ok(send_back(&retried, 0, 0)).await;
        assert_eq!(dead_letters(cluster).await[0].origin(), Some((ORDERS, 0, 1)));
    });
}

#[test]
fn rocketmq_message_of_the_largest_size_is_retried_and_dead_lettered() {
    run(1, async |cluster| {
        let consumer = cluster.connect(1);
        let topic = highwater_gateway::rocketmq::publish::new_topic(ORDERS, 1);
        cluster.client(1).admin().create_topic(topic).await.unwrap();
        produce(cluster, 1, &[Record::new(ORDERS, vec![b'x'; 4 << 20]).partition(0)]).await;

        consumer.ok(send_back(&next_of(&consumer, "orders", 0).await, 1, 1)).await;
        consumer.ok(send_back(&next_of(&consumer, RETRIES, 0).await, 1, 1)).await;
        assert_eq!(next_of(&consumer, DEAD_LETTERS, 0).await.body.len(), 4 << 20);
    });
}

#[test]
fn failed_send_back_of_the_go_client_gets_no_response_before_the_clients_timeout() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a"]).await;
        let missing = Received { physical_offset: 1, ..next_of(&consumer, "orders", 0).await };
        let opaque = consumer.start(Command { language: "GO", ..send_back(&missing, 0, 2) }).await;

        assert!(timeout(3 * SECOND, consumer.response(opaque)).await.is_err());
        assert_eq!(consumer.response(opaque).await.status(), Status::SYSTEM_ERROR);
    });
}
