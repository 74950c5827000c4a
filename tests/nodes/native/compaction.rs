//! Tests of the native clients on compacted topics: each kind of reader crosses the gaps.

use super::{TIMEOUT, TestCluster, two_topics::*};
use highwater_client::{Client, Consumer, Delivery, NewTopic, Record, RestoreOptions};
use highwater_protocol::types::{NodeId, Position, TopicName};
use std::time::Duration;
use tokio::time::timeout;

/// The offsets that remain of [`fill`]. The gaps are wider than a subscription's credit and a queue's scan.
const KEPT: [u64; 5] = [1, 2, 20_003, 20_004, 20_005];
const END: u64 = 20_006;

fn on_one_node(test: impl AsyncFnOnce(&TestCluster, &Client) + 'static) {
    TestCluster::builder().nodes(1).configure(|config| config.retention.check_ms = 1_000).run(async |cluster| {
        let client = cluster.client().await;
        let topic = NewTopic::new(ORDERS).partitions(1).setting("cleanup.policy", "compact");
        client.admin().create_topic(topic.setting("max.compaction.lag.ms", "1")).await.unwrap();
        test(&cluster, &client).await;
    });
}

async fn fill(client: &Client) {
    let keys = ["hot", "a", "b"].into_iter().chain(std::iter::repeat_n("hot", 20_001)).chain(["c", "d"]);
    send_all(client, keys.map(|key| Record::new(ORDERS, "").key(key).header("key", key)).collect()).await;
    sleep_secs(3).await;
}

fn offsets_of(records: &[Delivery]) -> Vec<u64> {
    records.iter().map(|record| record.offset).collect()
}

async fn drain(consumer: &mut Consumer) -> Vec<u64> {
    let mut offsets = Vec::new();
    while let polled @ [_, ..] = &consumer.poll(Duration::from_secs(1)).await.unwrap()[..] {
        offsets.extend(offsets_of(polled));
    }
    offsets
}

async fn read_all(client: &Client, topic: &TopicName) -> Vec<u64> {
    let mut browse = client.read_all(topic).await.unwrap();
    let mut offsets = Vec::new();
    while let Some(records) = timeout(TIMEOUT, browse.next()).await.unwrap().unwrap() {
        offsets.extend(offsets_of(&records));
    }
    offsets
}

#[test]
fn consumers_filters_and_groups_read_a_compacted_topic_and_commit_its_end() {
    on_one_node(async |_, client| {
        fill(client).await;
        assert_eq!(read_all(client, &ORDERS).await, KEPT);

        let mut in_gap = client.consumer().assign([(ORDERS, 0, Position::Offset(500))]).await.unwrap();
        assert_eq!(drain(&mut in_gap).await, KEPT[2..]);

        let filtered = client.consumer().filter("key IN ('b', 'c')".parse().unwrap());
        let mut filtered = filtered.assign([(ORDERS, 0, Position::Earliest)]).await.unwrap();
        assert_eq!(drain(&mut filtered).await, [2, 20_004]);

        let mut member = client.consumer().start(Position::Earliest).subscribe(BILLING, [ORDERS]).await.unwrap();
        assert_eq!(drain(&mut member).await, KEPT);
        member.close().await.unwrap();
        let partitions = client.admin().describe_group(&BILLING).await.unwrap().partitions;
        assert_eq!(partitions[0].lag, Some(0));

        let producer = client.producer().build();
        let error = producer.send(Record::new(ORDERS, "no key")).await.unwrap().await.unwrap_err();
        assert!(error.to_string().contains("needs a key"), "{error}");
        let deleted = producer.send(Record::tombstone(ORDERS, "a")).await.unwrap().await.unwrap();
        assert_eq!(deleted.offset, Some(END));
    });
}

#[test]
fn work_queue_skips_the_gaps_and_holds_back_compaction_of_its_unsettled_records() {
    on_one_node(async |_, client| {
        fill(client).await;
        set(client, &ORDERS, "queue.billing", "start=earliest").await;
        sleep_secs(2).await;
        send_all(client, vec![Record::new(ORDERS, "").key("a"); 2]).await;
        sleep_secs(3).await;

        let mut jobs = client.worker(BILLING).jobs().await.unwrap();
        let mut done = Vec::new();
        while done.len() < KEPT.len() + 2 {
            let job = timeout(TIMEOUT, jobs.next()).await.unwrap().unwrap().unwrap();
            done.push(job.record.offset);
            job.done().await.unwrap();
        }
        done.sort_unstable();
        assert_eq!(done, [&KEPT[..], &[END, END + 1]].concat());

        sleep_secs(3).await;
        assert_eq!(read_all(client, &ORDERS).await, [&KEPT[1..], &[END + 1]].concat());
    });
}

#[test]
fn backup_of_a_compacted_topic_is_restored_with_its_offsets_and_compacted_further() {
    on_one_node(async |cluster, client| {
        fill(client).await;
        let directory = tempfile::tempdir().unwrap();
        let summary = client.admin().backup_topic(&ORDERS, directory.path(), |_| {}).await.unwrap();
        assert_eq!(summary.topics[0].records, KEPT.len() as u64);

        // Restored as it is, and then read from the disk.
        let options = RestoreOptions::default().name(REFUNDS);
        client.admin().restore_topic(directory.path(), &options, |_| {}).await.unwrap();
        set(client, &REFUNDS, "cleanup.policy", "delete").await;
        assert_eq!(read_all(client, &REFUNDS).await, KEPT);
        for node in cluster.nodes() {
            cluster.kill(node);
            cluster.start(node).await;
        }
        assert_eq!(read_all(client, &REFUNDS).await, KEPT);

        set(client, &REFUNDS, "cleanup.policy", "compact").await;
        send_all(client, vec![Record::new(REFUNDS, "").key("b")]).await;
        sleep_secs(3).await;
        assert_eq!(read_all(client, &REFUNDS).await, [1, 20_003, 20_004, 20_005, END]);
    });
}

async fn open_transaction(client: &Client, keys: &[&'static str]) -> highwater_client::Transaction {
    let mut transaction = client.transaction();
    for key in keys {
        transaction.send(Record::new(ORDERS, "").key(*key)).await.unwrap();
    }
    transaction.write_records().await.unwrap();
    transaction
}

#[test]
fn compaction_removes_aborted_records_and_markers_and_stops_at_an_open_transaction() {
    on_one_node(async |cluster, client| {
        let node = cluster.node(NodeId(1)).unwrap();
        let handle = || node.partitions().all().values().next().unwrap().clone();

        // Offsets 0 to 2, 3 to 5, and 6 to 8; each transaction ends with a marker.
        open_transaction(client, &["a", "b"]).await.commit().await.unwrap();
        drop(open_transaction(client, &["a", "c"]).await);
        sleep_secs(1).await;
        let open = open_transaction(client, &["b", "d"]).await;
        sleep_secs(3).await;
        assert_eq!(handle().compacted_end(), 5, "the last marker below the open transaction stays");
        let stored = handle().read(0, 1 << 20).into_batches().await.unwrap();
        assert_eq!(stored.iter().map(|it| (it.end_offset, it.is_transactional())).collect::<Vec<_>>(), [(2, false)]);

        open.commit().await.unwrap();
        sleep_secs(3).await;
        assert_eq!((handle().compacted_end(), read_all(client, &ORDERS).await), (8, vec![0, 6, 7]));

        // The restored log also ends with a marker.
        let directory = tempfile::tempdir().unwrap();
        client.admin().backup_topic(&ORDERS, directory.path(), |_| {}).await.unwrap();
        let options = RestoreOptions::default().name(REFUNDS);
        client.admin().restore_topic(directory.path(), &options, |_| {}).await.unwrap();
        sleep_secs(3).await;
        assert_eq!(read_all(client, &REFUNDS).await, [0, 6, 7]);
        assert_eq!(client.admin().list_offsets(&REFUNDS, Position::Latest).await.unwrap()[&0], 9);
    });
}
