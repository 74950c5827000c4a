//! Tests of consumers and raw requests with a filter, in a simulated cluster.

use highwater_client::{Client, Consumer, Delivery, NewTopic, Record, consumer::Credit};
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    api::{Code, Fetch, FetchPartition, FetchedPartition, Grant, Hello, Message, Subscribe},
    batch::{self, Compression},
    filter::Filter,
    types::{GroupName, Position, TopicName},
    wire::{Connection as _, Frame, FrameStream},
};
use std::{ops::Range, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

const ORDERS: TopicName = TopicName::from_static("orders");
const TIMEOUT: Duration = Duration::from_secs(60);
const FILTER: &str = "region = 'eu'";

fn filter() -> Filter {
    FILTER.parse().unwrap()
}

fn group() -> GroupName {
    "billing".parse().unwrap()
}

async fn create_topic(cluster: &TestCluster, partitions: u32) -> Client {
    let client = cluster.client().await;
    client.admin().create_topic(NewTopic::new(ORDERS).partitions(partitions)).await.unwrap();
    client
}

/// Produces the records at these offsets of a partition; those in `matching` match the filter.
async fn produce(client: &Client, partition: u32, compression: Compression, offsets: Range<u64>, matching: &[u64]) {
    let producer = client.producer().compression(compression).build();
    let mut receipts = Vec::new();
    for offset in offsets {
        let region = if matching.contains(&offset) { "eu" } else { "us" };
        let record = Record::new(ORDERS, format!("{offset:100}")).header("region", region).partition(partition);
        receipts.push(producer.send(record).await.unwrap());
    }
    for receipt in receipts {
        receipt.await.unwrap();
    }
}

fn offset_of(record: &Delivery) -> u64 {
    assert_eq!(record.value, Some(format!("{:100}", record.offset).into()));
    record.offset
}

/// Polls until the consumer is at `end` in each of the first `partitions`.
async fn poll_to(consumer: &mut Consumer, partitions: u32, end: u64) -> Vec<Delivery> {
    let deadline = Instant::now() + TIMEOUT;
    let mut records = Vec::new();
    while (0..partitions).any(|partition| consumer.position(&ORDERS, partition) != Some(end)) {
        assert!(Instant::now() < deadline, "stalled at {:?}", consumer.position(&ORDERS, 0));
        records.extend(consumer.poll(Duration::from_millis(100)).await.unwrap());
    }
    records
}

async fn committed(client: &Client) -> Vec<u64> {
    client.admin().committed(&group(), &ORDERS).await.unwrap().into_values().collect()
}

async fn wait_for_commit(client: &Client, expected: &[u64]) {
    let deadline = Instant::now() + TIMEOUT;
    while committed(client).await != expected {
        assert!(Instant::now() < deadline, "committed {:?}", committed(client).await);
        sleep(Duration::from_millis(200)).await;
    }
}

/// Opens a stream to the leader of partition 0, and returns it with the request for that partition from offset 0.
async fn connect(cluster: &TestCluster, client: &Client) -> (impl Sized + use<>, FrameStream, FetchPartition) {
    let connection = cluster.node(cluster.leader(&ORDERS, 0).await).unwrap().local();
    let mut stream = connection.open().await.unwrap();
    send(&mut stream, Hello { version_min: 1, version_max: 1, client_name: "raw".into() }).await;
    stream.receiver.receive().await.unwrap();
    let topic = client.topic(&ORDERS).await.unwrap().id;
    (connection, stream, FetchPartition { topic, partition: 0, offset: 0, bytes_max: 0, from_follower: false })
}

async fn send(stream: &mut FrameStream, message: impl Into<Message>) {
    stream.sender.send(vec![Frame::new(1, message.into())]).await.unwrap();
}

/// Receives a response or delivery for one partition; also returns the offsets of all records in its body.
async fn receive(stream: &mut FrameStream) -> (FetchedPartition, Vec<u64>) {
    let frame = timeout(TIMEOUT, stream.receiver.receive()).await.unwrap().unwrap();
    let records = batch::split(frame.body()).flat_map(|batch| batch.unwrap().records());
    let offsets: Vec<_> = records.map(|record| record.unwrap().offset).collect();
    match frame.message {
        Message::Fetched(mut fetched) => (fetched.partitions.remove(0), offsets),
        Message::Delivery(delivery) => {
            assert_eq!(delivery.records as usize, offsets.len());
            (delivery.partition, offsets)
        }
        other => panic!("{other:?}"),
    }
}

fn fetch(partition: &FetchPartition, offset: u64, filter: &str) -> Fetch {
    let partitions = vec![FetchPartition { offset, ..partition.clone() }];
    Fetch { wait_ms_max: 100_000, partitions, filter: filter.into(), ..Fetch::default() }
}

#[test]
fn filtered_group_member_gets_only_matching_records_and_commits_the_end_of_each_partition() {
    TestCluster::builder().seed(1).run(|cluster| async move {
        let client = create_topic(&cluster, 3).await;
        let matching = [0, 1, 2, 700, 702, 1_500];
        for (partition, compression) in (0..).zip(Compression::ALL) {
            produce(&client, partition, compression, 0..2_000, &matching).await;
        }

        let builder = client.consumer().filter(filter()).start(Position::Earliest).poll_records_max(2);
        let mut consumer = builder.subscribe(group(), [ORDERS]).await.unwrap();
        let records = poll_to(&mut consumer, 3, 2_000).await;
        for partition in 0..3 {
            let offsets = records.iter().filter(|record| record.partition == partition).map(offset_of);
            assert_eq!(offsets.collect::<Vec<_>>(), matching);
        }
        assert!(records.iter().all(|record| record.leader_epoch > 0 && !record.redelivered));

        consumer.close().await.unwrap();
        assert_eq!(committed(&client).await, [2_000; 3]);
    });
}

#[test]
fn filtered_group_member_does_not_commit_past_a_record_that_it_has_not_processed() {
    TestCluster::builder().seed(2).run(|cluster| async move {
        let client = create_topic(&cluster, 1).await;
        produce(&client, 0, Compression::None, 0..100, &[50]).await;
        let builder = client.consumer().filter(filter()).start(Position::Earliest);
        let mut consumer = builder.subscribe(group(), [ORDERS]).await.unwrap();
        assert_eq!(consumer.poll(TIMEOUT).await.unwrap()[0].offset, 50);

        produce(&client, 0, Compression::None, 100..200, &[]).await;
        sleep(Duration::from_secs(5)).await;
        assert!(committed(&client).await[0] <= 50);

        assert_eq!(poll_to(&mut consumer, 1, 200).await, []);
        consumer.poll(Duration::ZERO).await.unwrap();
        wait_for_commit(&client, &[200]).await;
    });
}

#[test]
fn filtered_consumer_and_listener_miss_and_repeat_nothing_when_the_leader_fails() {
    TestCluster::builder().seed(3).run(|cluster| async move {
        let client = create_topic(&cluster, 1).await;
        let matching: Vec<u64> = (100..120).chain([900, 1_001, 1_003, 1_700]).collect();
        produce(&client, 0, Compression::Lz4, 0..1_000, &matching).await;

        let builder = || client.consumer().filter(filter());
        let mut consumer = builder().follow([ORDERS], Position::Earliest).await.unwrap();
        let member = builder().start(Position::Earliest).subscribe(group(), [ORDERS]).await.unwrap();
        let (pushed_tx, mut pushed) = mpsc::unbounded_channel();
        let listening = member.listen(Credit { records: 3, ..Credit::default() }, move |record: Delivery| {
            pushed_tx.send(offset_of(&record)).unwrap();
            sleep(Duration::from_millis(10))
        });
        let mut polled = poll_to(&mut consumer, 1, 1_000).await;

        cluster.kill(cluster.leader(&ORDERS, 0).await);
        produce(&client, 0, Compression::Zstd, 1_000..2_000, &matching).await;
        polled.extend(poll_to(&mut consumer, 1, 2_000).await);
        wait_for_commit(&client, &[2_000]).await;

        assert_eq!(polled.iter().map(offset_of).collect::<Vec<_>>(), matching);
        assert_eq!(std::iter::from_fn(|| pushed.try_recv().ok()).collect::<Vec<_>>(), matching);
        assert_eq!(listening.held(), 0);
    });
}

#[test]
fn filtered_fetch_reports_progress_through_a_long_run_in_bounded_steps() {
    TestCluster::builder().seed(4).run(|cluster| async move {
        let client = create_topic(&cluster, 1).await;
        produce(&client, 0, Compression::Zstd, 0..3_000, &[2_990]).await;
        let (_connection, mut stream, partition) = connect(&cluster, &client).await;

        // An expensive filter reaches the limit of work after few records.
        let filter = format!("{FILTER} AND ({}TRUE)", "a OR ".repeat(1_000));
        let mut offset = 0;
        let mut responses = Vec::new();
        while offset < 3_000 {
            send(&mut stream, fetch(&partition, offset, &filter)).await;
            let (response, offsets) = receive(&mut stream).await;
            offset = response.next_offset.unwrap();
            responses.push(offsets);
        }
        assert!((4..20).contains(&responses.len()), "{responses:?}");
        assert_eq!(responses.concat(), [2_990]);
    });
}

#[test]
fn filtered_long_poll_keeps_waiting_while_other_records_arrive_but_reports_them_soon() {
    TestCluster::builder().seed(5).run(|cluster| async move {
        let client = create_topic(&cluster, 1).await;
        let (_connection, mut stream, partition) = connect(&cluster, &client).await;
        produce(&client, 0, Compression::None, 0..1, &[]).await;

        send(&mut stream, fetch(&partition, 1, FILTER)).await;
        assert!(timeout(Duration::from_secs(5), stream.receiver.receive()).await.is_err());
        let started = Instant::now();
        for offset in 1..4 {
            produce(&client, 0, Compression::None, offset..offset + 1, &[]).await;
        }
        let (response, offsets) = receive(&mut stream).await;
        assert_eq!((response.next_offset, offsets), (Some(4), vec![]));
        assert!(started.elapsed() < Duration::from_secs(1));

        send(&mut stream, fetch(&partition, 4, FILTER)).await;
        produce(&client, 0, Compression::None, 4..5, &[]).await;
        produce(&client, 0, Compression::None, 5..6, &[5]).await;
        let (response, offsets) = receive(&mut stream).await;
        assert_eq!((response.next_offset, offsets), (Some(6), vec![5]));
    });
}

#[test]
fn filtered_subscription_uses_credit_only_for_matching_records() {
    TestCluster::builder().seed(6).run(|cluster| async move {
        let client = create_topic(&cluster, 1).await;
        produce(&client, 0, Compression::None, 0..500, &[100, 300, 301]).await;
        let (_connection, mut stream, partition) = connect(&cluster, &client).await;
        let receive_to = async |stream: &mut FrameStream, end| {
            let mut received = Vec::new();
            loop {
                let (response, offsets) = receive(stream).await;
                received.extend(offsets);
                if response.next_offset == Some(end) {
                    return received;
                }
            }
        };

        send(
            &mut stream,
            Subscribe {
                partitions: vec![partition],
                records: 2,
                bytes: 2_000,
                filter: FILTER.into(),
                accepts_gaps: false,
            },
        )
        .await;
        assert_eq!(receive_to(&mut stream, 301).await, [100, 300]);
        assert!(timeout(Duration::from_secs(5), stream.receiver.receive()).await.is_err());
        send(&mut stream, Grant { records: 2, bytes: 0 }).await;
        assert_eq!(receive_to(&mut stream, 500).await, [301]);

        produce(&client, 0, Compression::None, 500..600, &[]).await;
        assert!(receive_to(&mut stream, 600).await.is_empty());
    });
}

#[test]
fn invalid_filter_in_a_fetch_or_subscription_is_rejected_with_its_position() {
    TestCluster::builder().seed(7).run(|cluster| async move {
        let client = create_topic(&cluster, 1).await;
        let (_connection, mut stream, partition) = connect(&cluster, &client).await;
        let filter = "(".repeat(1_000);

        send(&mut stream, fetch(&partition, 0, &filter)).await;
        let Message::Refused(rejection) = stream.receiver.receive().await.unwrap().message else { panic!() };
        assert!(rejection.code == Code::BadRequest && rejection.message.contains("position 65"), "{rejection:?}");

        send(&mut stream, Subscribe { partitions: vec![partition], records: 1, bytes: 1, filter, accepts_gaps: false })
            .await;
        assert_eq!(receive(&mut stream).await.0.error, Some(rejection));
    });
}

#[test]
fn fetches_of_a_sequence_continue_each_other_with_and_without_a_filter() {
    TestCluster::builder().seed(1).run(|cluster| async move {
        let client = create_topic(&cluster, 1).await;
        let matching: Vec<u64> = (0..200).filter(|offset| offset % 10 != 3).collect();
        for first in (0..200).step_by(10) {
            produce(&client, 0, Compression::None, first..first + 10, &matching).await;
        }

        let (_connection, mut stream, partition) = connect(&cluster, &client).await;
        for (sequence, filter, expected) in [(1, "", (0..200).collect::<Vec<u64>>()), (2, FILTER, matching)] {
            let mut read = Vec::new();
            while read.len() < expected.len() {
                send(&mut stream, Fetch { sequence, bytes_max: 4_096, ..fetch(&partition, 0, filter) }).await;
                let (response, offsets) = receive(&mut stream).await;
                assert!(response.next_offset > offsets.last().copied() && offsets.len() < 100, "{response:?}");
                read.extend(offsets);
            }
            assert_eq!(read, expected);
        }

        let builder = client.consumer().fetch_bytes_max(4_096);
        let mut consumer = builder.assign([(ORDERS, 0, Position::Earliest)]).await.unwrap();
        assert!(poll_to(&mut consumer, 1, 200).await.iter().map(offset_of).eq(0..200));
    });
}
