//! Tests of the content of dead letters and scheduled records, and of what becomes of them.

use super::{TestCluster, drain_jobs};
use crate::native::two_topics::*;
use highwater_client::{Client, Delivery, Failure, NewTopic, Record};
use highwater_protocol::types::{DEAD_LETTER_QUEUE, GroupName, TopicName};

const FAILED: TopicName = TopicName::from_static("failed");
const DLQ: GroupName = GroupName::from_static(DEAD_LETTER_QUEUE);
const SHARED_TARGET: &[(&str, &str)] = &[("queue.billing", "dead=failed"), ("queue.audit", "dead=failed")];

/// Rejects the queue's records that have a key, with their key as the reason, and accepts the others.
async fn reject_keyed(client: &Client, queue: GroupName) {
    let mut worker = client.worker(queue).concurrency(20).jobs().await.unwrap();
    let jobs = drain_jobs(&mut worker).await;
    for job in jobs {
        match job.record.key.clone() {
            Some(key) => job.fail(Failure::dead(String::from_utf8_lossy(&key))).await.unwrap(),
            None => job.done().await.unwrap(),
        }
    }
    worker.close().await;
    sleep_secs(3).await;
}

async fn read_all(client: &Client, topic: &TopicName) -> Vec<Delivery> {
    let mut reader = client.read_all(topic).await.unwrap();
    let mut all = Vec::new();
    while let Some(records) = reader.next().await.unwrap() {
        all.extend(records);
    }
    all
}

/// Formats a record as `KEY VALUE HEADER=VALUE...`, without the prefix and the times of a dead letter's history.
fn describe(record: &Delivery) -> String {
    let text = |bytes: &Option<bytes::Bytes>| String::from_utf8_lossy(bytes.as_deref().unwrap_or(b"null")).into_owned();
    let headers = record.headers.iter().filter(|header| !header.name.ends_with("st-ms"));
    let headers =
        headers.map(|header| format!("{}={}", header.name.trim_start_matches("dead-letter-"), text(&header.value)));
    [text(&record.key), text(&record.value)].into_iter().chain(headers).collect::<Vec<_>>().join(" ")
}

#[test]
fn dead_letter_has_its_records_content_and_only_its_own_history() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, SHARED_TARGET).await;
        let addressed = Record::new(REFUNDS, "one").key("a").partition(1).header("trace", "1");
        let addressed = addressed.header("target-queue", "audit").expires_at(cluster.now_ms() + 60_000);
        let second_time = Record::new(ORDERS, "two").key("b").partition(0).header("dead-letter-reason", "earlier");
        send_all(&client, vec![addressed.header("trace", "2"), Record { value: None, ..second_time }]).await;
        reject_keyed(&client, BILLING).await;
        reject_keyed(&client, AUDIT).await;

        let mut letters: Vec<_> = read_all(&client, &FAILED).await.iter().map(describe).collect();
        letters.sort();
        let expected = [
            "a one trace=1 trace=2 topic=refunds partition=1 offset=5 group=audit attempts=1 reason=a",
            "b null topic=orders partition=0 offset=2 group=audit attempts=1 reason=b",
            "b null topic=orders partition=0 offset=2 group=billing attempts=1 reason=b",
        ];
        assert_eq!(letters, expected);
    });
}

#[test]
fn replay_reaches_every_queue_of_the_topic_and_removes_only_the_replayed_letters() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, SHARED_TARGET).await;
        send_all(
            &client,
            ["a", "b", "c"].map(|key| Record::new(ORDERS, "v").key(key).partition(0).header("h", "1")).into(),
        )
        .await;
        reject_keyed(&client, BILLING).await;
        reject_keyed(&client, AUDIT).await;

        let letters = read_all(&client, &FAILED).await;
        assert_eq!(client.replay(ORDERS).send(&[letters[0].clone(), letters[2].clone()]).await.unwrap(), []);
        let listed = client.browse(&DLQ, &FAILED).await.unwrap().next().await.unwrap().unwrap();
        assert_eq!(listed.iter().map(|letter| letter.offset).collect::<Vec<_>>(), [1, 3, 4, 5]);

        for queue in [BILLING, AUDIT] {
            let jobs = drain_jobs(&mut client.worker(queue).concurrency(20).jobs().await.unwrap()).await;
            let mut replayed: Vec<_> = jobs.iter().map(|job| describe(&job.record)).collect();
            replayed.sort();
            assert_eq!(replayed, ["a v h=1", "c v h=1"]);
        }
    });
}

#[test]
fn log_append_time_does_not_apply_to_dead_letters_or_scheduled_records() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, SHARED_TARGET).await;
        let failed = NewTopic::new(FAILED).setting("message.timestamp.type", "LogAppendTime");
        client.admin().create_topic(failed).await.unwrap();
        send_all(&client, vec![Record::new(ORDERS, "letter").key("a").timestamp(5)]).await;
        reject_keyed(&client, BILLING).await;

        let schedule = client.admin().ensure_schedule(&FAILED).await.unwrap();
        let scheduled = Record::new(FAILED, "scheduled").timestamp(6).deliver_at(&schedule, cluster.now_ms() + 1_000);
        send_all(&client, vec![scheduled]).await;
        sleep_secs(3).await;
        assert_eq!(read_all(&client, &FAILED).await.iter().map(|it| it.timestamp).collect::<Vec<_>>(), [5, 6]);
    });
}
