//! Tests of dead letters: their forwarding, retention and replay. Most reject records by a command in the partition's
//! log, which makes any number of them pending at once.

use super::*;
use highwater_broker::{
    partition::{Handle, Produce, ProduceError},
    queue::machine::{DeadLetterProducer, Queues, RangeUpdate, RecordChange, SetDeadLetterProducer, UpdateRecords},
    runtime::{BytePermit, Env, ReplySlot, TaskSet},
};
use highwater_client::consumer::Credit;
use highwater_protocol::{
    batch::{self, Batch, Compression, RecordHeader},
    limits,
    types::{AckLevel, DEAD_LETTER_QUEUE, ProducerId, TopicPartition},
};
use std::ops::Range;

const DEAD: TopicName = TopicName::from_static("jobs.workers.dead");
const DLQ: GroupName = GroupName::from_static(DEAD_LETTER_QUEUE);
/// The id of the producer with which tests imitate an earlier leader.
const PRODUCER: ProducerId = ProducerId(77);

/// Returns the leader's replica of a topic's first partition, once it is ready.
async fn leader_handle(cluster: &TestCluster, topic: &TopicName) -> Handle {
    loop {
        let node = cluster.node(cluster.leader(topic, 0).await).unwrap();
        let id = node.controller().metadata().topics.get(topic).map(|topic| topic.id);
        let handle = id.and_then(|topic| node.partitions().find(TopicPartition { topic, partition: 0 }));
        if let Some(handle) = handle.filter(|handle| handle.watermarks().ready) {
            return handle;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the leader's replica of the jobs once its queues are upgraded, and the ids of the queues.
async fn upgraded_queues(cluster: &TestCluster) -> (Handle, Vec<u64>) {
    let list = |queues: &Queues| queues.cursors().keys().copied().filter(|_| queues.is_upgraded()).collect::<Vec<_>>();
    let wait = async {
        loop {
            let handle = leader_handle(cluster, &jobs_topic()).await;
            match handle.inspect_queues(list).await {
                Ok(queues) if !queues.is_empty() => return (handle, queues),
                _ => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    };
    timeout(TIMEOUT, wait).await.expect("the queues should be upgraded")
}

fn reject(offsets: Range<u64>) -> RangeUpdate {
    RangeUpdate { first: offsets.start, end: offsets.end, change: RecordChange::Reject { reason: "bad".into() } }
}

fn purge(offsets: Range<u64>) -> RangeUpdate {
    RangeUpdate { first: offsets.start, end: offsets.end, change: RecordChange::Purge }
}

/// Applies the updates to every queue of the jobs.
async fn update(cluster: &TestCluster, updates: &[RangeUpdate]) {
    let (handle, queues) = upgraded_queues(cluster).await;
    for queue in queues {
        handle.propose_and_wait(UpdateRecords { queue, updates: updates.to_vec() }.command()).await.unwrap();
    }
}

async fn append(cluster: &TestCluster, topic: &TopicName, batch: Batch) -> Result<(), ProduceError> {
    let (slot, response) = ReplySlot::channel();
    let permit = BytePermit::for_internal_request();
    leader_handle(cluster, topic).await.produce(Produce { ack: AckLevel::Quorum, batches: vec![batch], permit, slot });
    response.await.map(drop)
}

/// Creates the dead-letter topic, and makes `PRODUCER` the queue's producer.
async fn start_earlier_producer(cluster: &TestCluster, client: &Client) {
    let topic = client.admin().create_topic(NewTopic::new(DEAD).setting("queue.dlq", "")).await.unwrap().id;
    let (handle, queues) = upgraded_queues(cluster).await;
    let producer = DeadLetterProducer { producer: PRODUCER, topic, partition: 0, first_ordinal: 0 };
    handle.propose_and_wait(SetDeadLetterProducer { queue: queues[0], producer }.command()).await.unwrap();
}

/// Appends the letters with these numbers, which are also their ordinals, as an earlier leader would.
async fn append_as_earlier_leader(cluster: &TestCluster, numbers: Range<u32>) -> Result<(), ProduceError> {
    let mut builder = batch::Builder::new(Compression::None);
    builder.producer(Some(batch::Producer { id: PRODUCER, epoch: 0, sequence: numbers.start }));
    numbers.for_each(|n| builder.push(0, None, Some(n.to_string().as_bytes()), &[]).unwrap());
    append(cluster, &DEAD, builder.build().unwrap()).await
}

async fn letter_numbers(client: &Client) -> Vec<u32> {
    dead_letters(client).await.iter().map(record_number).collect()
}

async fn log_start(client: &Client, topic: &TopicName) -> u64 {
    client.admin().list_offsets(topic, Position::Earliest).await.unwrap()[&0]
}

async fn set(client: &Client, topic: &TopicName, name: &str, value: &str) {
    client.admin().alter_topic(topic, vec![(name.into(), Some(value.into()))], 0).await.unwrap();
}

fn random_bytes(len: usize) -> Vec<u8> {
    let env = Env::simulated(1, 0, TaskSet::default());
    (0..len.div_ceil(16)).flat_map(|_| env.random_bytes()).take(len).collect()
}

#[test]
fn burst_of_dead_letters_moves_in_batches_exactly_once_despite_a_leader_crash() {
    TestCluster::builder().seed(71).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 6_000).await;
        update(&cluster, &[reject(3_000..6_000), reject(0..3_000)]).await;

        let (handle, queues) = upgraded_queues(&cluster).await;
        let queue = queues[0];
        while handle.inspect_queues(move |it: &Queues| it.cursors()[&queue].pending_count()).await == Ok(6_000) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(handle.has_pending_forwards(), "the crash should interrupt the forwarding");
        replace_leader(&cluster).await;

        wait_for_state(&client, |state| state.dead == 6_000).await;
        assert!(letter_numbers(&client).await.into_iter().eq((3_000..6_000).chain(0..3_000)));

        let letters = leader_handle(&cluster, &DEAD).await;
        let batches = match letters.read(0, 8 << 20) {
            highwater_broker::partition::ReadResult::Cached(batches) => batches,
            highwater_broker::partition::ReadResult::FromDisk(batches) => batches.await.unwrap(),
            _ => panic!("the letters should be readable"),
        };
        assert!(batches.len() < 20, "{} batches", batches.len());
    });
}

#[test]
fn letters_that_an_earlier_leader_appended_in_other_batches_are_only_settled() {
    TestCluster::builder().seed(72).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 300).await;
        start_earlier_producer(&cluster, &client).await;
        for first in (0..200).step_by(25) {
            append_as_earlier_leader(&cluster, first..first + 25).await.unwrap();
        }

        update(&cluster, &[reject(0..300)]).await;
        wait_for_state(&client, |state| state.dead == 300).await;
        assert!(letter_numbers(&client).await.into_iter().eq(0..300));
    });
}

#[test]
fn late_append_of_an_earlier_leader_duplicates_nothing_after_pending_letters_were_purged() {
    for stored in [0, 2] {
        TestCluster::builder().seed(73).run(|cluster| async move {
            let client = setup(&cluster, 1, "", 12).await;
            start_earlier_producer(&cluster, &client).await;
            if stored > 0 {
                append_as_earlier_leader(&cluster, 0..stored).await.unwrap();
            }

            update(&cluster, &[reject(0..12), purge(0..4), purge(7..9)]).await;
            wait_for_state(&client, |state| state.unsettled == 0).await;
            assert!(append_as_earlier_leader(&cluster, stored..12).await.is_err());
            assert!(letter_numbers(&client).await.into_iter().eq((0..stored).chain(4..7).chain(9..12)));
        });
    }
}

#[test]
fn blocked_queue_reports_its_reason_delays_no_other_and_clears_the_reason_when_it_resumes() {
    TestCluster::builder().seed(74).run(|cluster| async move {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(DEAD).replication_factor(1)).await.unwrap();
        let target_node = cluster.leader(&DEAD, 0).await;
        client.admin().create_topic(NewTopic::new("other.dead".parse().unwrap())).await.unwrap();
        let topic = NewTopic::new(jobs_topic()).setting("queue.workers", "").setting("queue.other", "dead=other.dead");
        client.admin().create_topic(topic).await.unwrap();
        produce(&client, 0..100).await;
        upgraded_queues(&cluster).await;

        cluster.kill(target_node);
        tokio::time::sleep(Duration::from_secs(5)).await;
        update(&cluster, &[reject(0..100)]).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let other = client.admin().describe_queue(&"other".parse().unwrap(), &[jobs_topic()], None).await.unwrap();
        assert_eq!(other[0].state.dead, 100);
        wait_for_state(&client, |state| state.stuck.contains("failed to append to jobs.workers.dead")).await;

        cluster.start(target_node).await;
        wait_for_state(&client, |state| state.dead == 100 && state.stuck.is_empty()).await;
        assert!(letter_numbers(&client).await.into_iter().eq(0..100));
    });
}

#[test]
fn dead_letters_go_to_a_target_that_was_created_again() {
    TestCluster::builder().nodes(1).seed(75).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 6).await;
        update(&cluster, &[reject(0..3)]).await;
        wait_for_state(&client, |state| state.dead == 3).await;

        client.admin().delete_topic(&DEAD).await.unwrap();
        update(&cluster, &[reject(3..6)]).await;
        wait_for_state(&client, |state| state.dead == 6).await;
        assert_eq!(letter_numbers(&cluster.client().await).await, [3, 4, 5]);
    });
}

#[test]
fn record_that_cannot_be_copied_stays_in_the_queue_and_later_letters_pass_it() {
    TestCluster::builder().seed(76).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 2).await;
        let headers =
            vec![RecordHeader { name: String::new(), value: None }; limits::STORED_RECORD_HEADERS_MAX as usize];
        let mut builder = batch::Builder::for_copies(Compression::Zstd, None);
        builder.push(0, None, Some(b"2"), &headers).unwrap();
        append(&cluster, &jobs_topic(), builder.build().unwrap()).await.unwrap();
        produce(&client, 3..7).await;

        update(&cluster, &[reject(0..5)]).await;
        wait_for_state(&client, |state| state.dead == 4 && state.stuck.contains("record at offset 2")).await;
        replace_leader(&cluster).await;
        update(&cluster, &[reject(5..7)]).await;
        let state =
            wait_for_state(&client, |state| state.dead == 6 && state.stuck.contains("record at offset 2")).await;
        assert_eq!(state.unsettled, 1);
        assert_eq!(letter_numbers(&client).await, [0, 1, 3, 4, 5, 6]);

        update(&cluster, &[purge(2..3)]).await;
        wait_for_state(&client, |state| state.unsettled == 0 && state.stuck.is_empty()).await;
    });
}

#[test]
fn largest_record_reaches_every_kind_of_reader_of_the_dead_letters_and_is_replayed_whole() {
    TestCluster::builder().seed(77).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 0).await;
        let value = bytes::Bytes::from(random_bytes(limits::BATCH_BYTES_MAX as usize - 80));
        client.producer().build().send(Record::new(jobs_topic(), value.clone())).await.unwrap().await.unwrap();
        update(&cluster, &[reject(0..1)]).await;
        wait_for_state(&client, |state| state.dead == 1).await;

        let letters = dead_letters(&client).await;
        assert!(letters[0].value.as_ref() == Some(&value), "a consumer that polls");

        let (sender, mut pushed) = tokio::sync::mpsc::channel(1);
        let consumer = client.consumer().follow([DEAD], Position::Earliest).await.unwrap();
        let listening = consumer.listen(Credit { records: 1, bytes: 1 }, move |letter: Delivery| {
            let sender = sender.clone();
            async move { _ = sender.send(letter.value).await }
        });
        assert!(timeout(TIMEOUT, pushed.recv()).await.unwrap().flatten().as_ref() == Some(&value), "a listener");
        listening.stop().await.unwrap();

        let mut jobs = client.worker(DLQ).jobs().await.unwrap();
        assert!(next_job(&mut jobs).await.record.value.as_ref() == Some(&value), "a worker");
        jobs.close().await;

        assert_eq!(client.replay(jobs_topic()).send(&letters).await.unwrap(), []);
        let replayed = next_job(&mut start_worker(&client, 1).await).await.record.clone();
        assert!(replayed.value == Some(value) && replayed.headers.is_empty());
    });
}

#[test]
fn new_dead_letter_topic_expires_letters_that_are_still_listed() {
    TestCluster::builder().nodes(1).seed(78).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 3).await;
        update(&cluster, &[reject(0..3)]).await;
        wait_for_state(&client, |state| state.dead == 3).await;
        let settings = client.admin().describe_topic(&DEAD).await.unwrap().settings;
        assert!(settings.contains(&("retention.ms".into(), "2592000000".into())), "{settings:?}");
        assert!(settings.contains(&("retention.bytes".into(), "unlimited".into())), "{settings:?}");

        set(&client, &DEAD, "retention.ms", "1000").await;
        tokio::time::sleep(Duration::from_secs(65)).await;
        assert_eq!(log_start(&client, &DEAD).await, 3);
    });
}

#[test]
fn purged_letters_are_deleted_once_no_queue_needs_them_but_records_of_other_topics_are_not() {
    TestCluster::builder().nodes(1).seed(79).run(|cluster| async move {
        let client = setup(&cluster, 1, "dead=failed", 10).await;
        let admin = client.admin();
        let failed: TopicName = "failed".parse().unwrap();
        let topic = NewTopic::new(failed.clone()).setting("retention.ms", "unlimited").setting("queue.dlq", "");
        admin.create_topic(topic.setting("queue.audit", "")).await.unwrap();
        update(&cluster, &[reject(0..10)]).await;
        wait_for_state(&client, |state| state.dead == 10).await;

        // A schedule names its topic in the option `dead`.
        admin.ensure_schedule(&jobs_topic()).await.unwrap();
        set(&client, &jobs_topic(), "queue.dlq", "").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        admin.purge_queue(&DLQ, &jobs_topic(), 0, vec![(0, 10)]).await.unwrap();
        admin.purge_queue(&DLQ, &failed, 0, vec![(0, 6), (7, 10)]).await.unwrap();
        for (audited, expected) in [(2, 2), (10, 6)] {
            admin.purge_queue(&"audit".parse().unwrap(), &failed, 0, vec![(0, audited)]).await.unwrap();
            tokio::time::sleep(Duration::from_secs(30)).await;
            assert_eq!(log_start(&client, &failed).await, expected);
        }
        assert_eq!(log_start(&client, &jobs_topic()).await, 0);
    });
}

#[test]
fn replay_to_the_failed_queue_reaches_no_other_queue() {
    TestCluster::builder().nodes(1).seed(80).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 2).await;
        set(&client, &jobs_topic(), "queue.other", "").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        update(&cluster, &[reject(0..2)]).await;
        wait_for_state(&client, |state| state.dead == 2).await;

        let letters = dead_letters(&client).await;
        assert!(client.replay(jobs_topic()).only_queue("nobody".parse().unwrap()).send(&letters).await.is_err());
        assert_eq!(client.replay(jobs_topic()).only_queue(workers_group()).send(&letters).await.unwrap(), []);
        assert_eq!(accept_jobs(&client, 2).await, [0, 1]);
        assert!(drain_jobs(&mut client.worker("other".parse().unwrap()).jobs().await.unwrap()).await.is_empty());
    });
}

#[test]
fn blocked_forwarding_shows_in_health_until_its_target_is_back() {
    TestCluster::builder().run(async |cluster| {
        let client = setup(&cluster, 1, "", 1).await;
        let admin = client.admin();
        admin.create_topic(NewTopic::new(DEAD).replication_factor(1)).await.unwrap();
        upgraded_queues(&cluster).await;
        let target = cluster.leader(&DEAD, 0).await;
        cluster.kill(target);
        tokio::time::sleep(Duration::from_secs(5)).await;

        update(&cluster, &[reject(0..1)]).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        let problems = admin.cluster_health().await.unwrap().problems;
        assert!(problems.iter().any(|problem| problem.message.contains("cannot forward dead letters")), "{problems:?}");

        cluster.start(target).await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        let health = admin.cluster_health().await.unwrap();
        assert!(health.is_healthy() && health.problems.is_empty(), "{health:?}");
        assert_eq!(letter_numbers(&client).await, [0]);
    });
}

#[test]
fn dead_letters_and_scheduled_records_are_forwarded_with_slow_syncs() {
    TestCluster::builder().run(async |cluster| {
        let client = setup(&cluster, 1, "", 3).await;
        upgraded_queues(&cluster).await;
        crate::native::slow_disks::delay_syncs(&cluster);

        let schedule = client.admin().ensure_schedule(&jobs_topic()).await.unwrap();
        client.publish(Record::new(jobs_topic(), "3").deliver_at(&schedule, cluster.now_ms() + 10_000)).await.unwrap();
        update(&cluster, &[reject(0..3)]).await;

        tokio::time::sleep(Duration::from_secs(120)).await;
        assert_eq!(letter_numbers(&client).await, [0, 1, 2]);
        assert_eq!(leader_handle(&cluster, &jobs_topic()).await.watermarks().high_watermark, 4);
    });
}
