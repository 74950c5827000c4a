//! Tests of a consumer that keeps several fetches in flight while it has a backlog.

use crate::{
    Consumer,
    host::splitmix64,
    testing::{ClusterState, FakeCluster},
};
use highwater_protocol::{
    api::Code,
    types::{Position, TopicName},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const ROUND_TRIP: Duration = Duration::from_millis(20);
const FETCH_BYTES: usize = 16 << 10;
const PREFETCH_BYTES: usize = 4 * FETCH_BYTES;
/// Number of records in each partition, each in a batch of about 1 KiB.
const RECORDS: u64 = 600;

struct Fixture {
    cluster: FakeCluster,
    topic: TopicName,
    consumer: Consumer,
}

impl Fixture {
    async fn start(nodes: u32, partitions: u32, prepare: impl FnOnce(&mut ClusterState, &TopicName)) -> Self {
        let cluster = FakeCluster::new(nodes);
        let topic = cluster.create_topic("t", partitions);
        cluster.with_state(|state| {
            let value = "x".repeat(1_000);
            for partition in 0..partitions {
                (0..RECORDS).for_each(|_| state.append(&topic, partition, &[&value]));
            }
            state.fetch_delays = [ROUND_TRIP].into();
            prepare(state, &topic);
        });

        let builder = cluster.client().await.consumer().fetch_bytes_max(FETCH_BYTES).poll_records_max(1);
        let positions = (0..partitions).map(|partition| (topic.clone(), partition, Position::Offset(0)));
        let consumer = builder.prefetch_bytes(PREFETCH_BYTES * nodes as usize).assign(positions).await.unwrap();
        Self { cluster, topic, consumer }
    }

    /// Reads exactly these offsets of the only partition, and returns how many round trips that took.
    async fn read(&mut self, offsets: impl IntoIterator<Item = u64>) -> u128 {
        let started = Instant::now();
        let expected: Vec<u64> = offsets.into_iter().collect();
        let mut read = Vec::new();
        while read.len() < expected.len() {
            let records = self.consumer.poll(Duration::from_secs(20)).await.unwrap();
            assert!(!records.is_empty(), "stalled after {:?}", read.last());
            read.extend(records.iter().map(|record| record.offset));
        }
        assert_eq!(read, expected);
        started.elapsed().as_millis() / ROUND_TRIP.as_millis()
    }

    fn fetched_bytes(&self) -> usize {
        self.cluster.with_state(|state| state.fetched_bytes)
    }

    fn log_bytes(&self) -> usize {
        self.cluster.with_state(|state| state.batches(&self.topic, 0).iter().map(|(bytes, _)| bytes).sum())
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_takes_a_third_of_the_round_trips_of_an_older_node_and_no_byte_is_fetched_twice() {
    let mut round_trips = Vec::new();
    for is_older in [true, false] {
        let mut fixture = Fixture::start(1, 1, |state, _| state.lacks_fetch_sequences = is_older).await;
        round_trips.push(fixture.read(0..RECORDS).await);
        assert_eq!(fixture.fetched_bytes(), fixture.log_bytes());
    }
    assert!(round_trips[1] * 3 <= round_trips[0], "{round_trips:?}");
}

#[tokio::test(start_paused = true)]
async fn responses_that_overtake_each_other_are_delivered_in_order_and_not_fetched_again() {
    let delays = [70, 5, 40, 20, 1].map(Duration::from_millis);
    let mut fixture = Fixture::start(1, 1, |state, _| state.fetch_delays = delays.into()).await;
    fixture.read(0..RECORDS).await;
    assert_eq!(fixture.fetched_bytes(), fixture.log_bytes());
}

#[tokio::test(start_paused = true)]
async fn consumer_that_has_caught_up_keeps_one_long_poll() {
    let mut fixture = Fixture::start(1, 1, |_, _| ()).await;
    fixture.read(0..RECORDS).await;
    sleep(ROUND_TRIP * 5).await;

    fixture.cluster.with_state(|state| state.fetches.clear());
    sleep(Duration::from_millis(5_500)).await;
    assert_eq!(fixture.cluster.with_state(|state| state.fetches.len()), 5);

    fixture.cluster.with_state(|state| state.append(&fixture.topic, 0, &["new"]));
    assert_eq!(fixture.read([RECORDS]).await, 1);
}

#[tokio::test(start_paused = true)]
async fn consumer_that_stops_polling_fetches_at_most_its_prefetch_limit_and_one_batch() {
    const LARGE_BYTES: usize = 2 * FETCH_BYTES;
    for (polled, large_batches) in [(100, 0), (RECORDS, 10)] {
        let large = "x".repeat(LARGE_BYTES);
        let append = |state: &mut ClusterState, topic: &TopicName| {
            (0..large_batches).for_each(|_| state.append(topic, 0, &[&large]));
        };
        let mut fixture = Fixture::start(1, 1, append).await;
        fixture.consumer.seek(&fixture.topic, 0, Position::Offset(polled - 90)).unwrap();
        fixture.read(polled - 90..polled).await;
        sleep(Duration::from_secs(5)).await;

        let batches = fixture.cluster.with_state(|state| state.batches(&fixture.topic, 0));
        let ahead = fixture.fetched_bytes() - 90 * batches[0].0;
        assert!(ahead <= PREFETCH_BYTES + batches[batches.len() - 1].0, "{ahead}");
    }
}

#[tokio::test(start_paused = true)]
async fn retention_that_overtakes_a_sequence_skips_only_the_records_that_were_not_fetched() {
    let mut fixture = Fixture::start(1, 1, |_, _| ()).await;
    fixture.read(0..90).await;

    let batch_bytes = fixture.log_bytes() / usize::try_from(RECORDS).unwrap();
    let fetched = (fixture.fetched_bytes() / batch_bytes) as u64;
    fixture.cluster.with_state(|state| state.partitions.values_mut().for_each(|log| log.start_offset = 400));
    fixture.read((90..fetched).chain(400..RECORDS)).await;
}

#[tokio::test(start_paused = true)]
async fn backlog_with_gaps_is_read_in_order_through_random_seeks_pauses_errors_and_leader_changes() {
    const PARTITIONS: u32 = 3;
    let is_kept = |offset: u64| offset % 50 < 40 || offset == RECORDS - 1;

    for seed in 0..40 {
        let mut rng = seed;
        let mut random = |bound: u64| splitmix64(&mut rng) % bound;
        let Fixture { cluster, topic, mut consumer } = Fixture::start(2, PARTITIONS, |state, _| {
            state.fetch_delays = (0..17).map(|_| Duration::from_millis(random(60))).collect();
            state.partitions.values_mut().for_each(|replica| replica.log.retain(|(offset, _)| is_kept(*offset)));
        })
        .await;

        let mut positions = [0; PARTITIONS as usize];
        let deadline = Instant::now() + Duration::from_secs(120);
        let mut faults = 0;
        while positions != [RECORDS; PARTITIONS as usize] {
            assert!(Instant::now() < deadline, "seed {seed}: stalled at {positions:?}");
            for record in consumer.poll(Duration::from_millis(100)).await.unwrap() {
                let position = &mut positions[record.partition as usize];
                assert_eq!(Some(record.offset), (*position..).find(|offset| is_kept(*offset)), "seed {seed}");
                *position = record.offset + 1;
            }
            if faults == 12 || random(100) > 0 {
                continue;
            }

            faults += 1;
            let partition = u32::try_from(random(PARTITIONS.into())).unwrap();
            let node = u32::try_from(random(2)).unwrap() + 1;
            match random(6) {
                0 => {
                    positions[partition as usize] = random(RECORDS);
                    consumer.seek(&topic, partition, Position::Offset(positions[partition as usize])).unwrap();
                }
                1 => {
                    consumer.pause(&topic, partition).unwrap();
                    sleep(Duration::from_millis(random(30))).await;
                    consumer.resume(&topic, partition).unwrap();
                }
                2 => cluster.with_state(|state| state.set_leader(&topic, partition, node)),
                3 => cluster.disconnect(node),
                4 => cluster.with_state(|state| state.lost_fetch_responses += 1),
                _ => {
                    let key = cluster.with_state(|state| state.topic_partition(&topic, partition));
                    cluster.with_state(|state| state.failing_partitions.insert(key, Code::Overloaded));
                    sleep(Duration::from_millis(random(30))).await;
                    cluster.with_state(|state| state.failing_partitions.clear());
                }
            }
        }
        assert!(cluster.with_state(|state| state.sequence_fetches) > 10, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_with_a_backlog_take_turns() {
    let mut fixture = Fixture::start(1, 8, |_, _| ()).await;
    let mut served = std::collections::BTreeSet::new();
    for _ in 0..RECORDS / 2 {
        let records = fixture.consumer.poll(Duration::from_secs(20)).await.unwrap();
        served.extend(records.iter().map(|record| record.partition));
    }
    assert_eq!(served.len(), 8, "{served:?}");
}
