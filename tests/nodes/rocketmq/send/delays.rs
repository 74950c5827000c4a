//! Delay levels and timers.

use super::{SEND, SendRequest, end_offset, read, run, values};
use highwater_gateway::rocketmq::{
    message::Message,
    publish::level_delay_ms,
    remoting::{Command, Status},
};
use std::time::Duration;

#[test]
fn rocketmq_delay_levels_are_those_of_a_default_broker() {
    let seconds = [0, 1, 2, 5, 14, 15, 18, 19, u32::MAX].map(|level| level_delay_ms(level) / 1_000);
    assert_eq!(seconds, [0, 1, 5, 60, 600, 1_200, 7_200, 7_200, 7_200]);
}

#[test]
fn rocketmq_delayed_messages_reach_their_queue_when_they_are_due_unless_recalled() {
    run(1, async |cluster| {
        let producer = cluster.connect(1);
        let send = async |body: &'static str, name: &str, value: &str| {
            producer.call(SendRequest { queue: 1, properties: &[(name, value)], ..SEND }.command(cluster, body)).await
        };
        assert_eq!(send("", "DELAY", "soon").await.status(), Status::MESSAGE_ILLEGAL);
        assert_eq!(send("", "TIMER_DELAY_SEC", &i64::MAX.to_string()).await.status(), Status::MESSAGE_ILLEGAL);

        let started_ms = cluster.now_ms();
        let at_ms = started_ms + 12_000;
        send("at", "TIMER_DELIVER_MS", &at_ms.to_string()).await;
        send("seconds", "TIMER_DELAY_SEC", "8").await;
        send("level", "DELAY", "2").await;
        send("past", "TIMER_DELIVER_MS", "1").await;
        let recalled = send("recalled", "TIMER_DELAY_MS", "6000").await;

        let recall = |handle: &str| Command::new(370).field("topic", "orders").field("recallHandle", handle);
        let handle = recalled.text("recallHandle").unwrap();
        producer.ok(recall(handle)).await;
        assert_eq!(producer.call(recall(handle)).await.status(), Status::SYSTEM_ERROR);
        assert_eq!(producer.call(recall("djEgYQ==")).await.status(), Status::INVALID_PARAMETER);

        tokio::time::sleep(Duration::from_millis((started_ms + 4_500).saturating_sub(cluster.now_ms()))).await;
        assert_eq!(end_offset(cluster, 1, 1).await, 1);

        let records = read(cluster, 1, 1, 4).await;
        assert_eq!(values(&records), ["past", "level", "seconds", "at"]);
        assert!(cluster.now_ms() >= at_ms);
        assert_eq!(Message::from_delivery(records[1].clone()).properties.get("DELAY"), Some("2"));
        assert_eq!(Message::from_delivery(records[3].clone()).stored_ms, at_ms.cast_signed());
    });
}
