//! Tests of offset look-up by position or timestamp, and of a consumer group's lag.

use super::{
    groups::{Dialer, alpha_topic, connect, readers_group, register_nodes},
    *,
};
use highwater_client::{AdminError, Client, Record};

/// Sends records with these timestamps in one batch.
async fn produce_with_timestamps(client: &Client, timestamps: impl IntoIterator<Item = i64>) {
    let producer = client.producer().linger(Duration::from_millis(20)).build();
    let mut receipts = Vec::new();
    for timestamp in timestamps {
        let record = Record::new(alpha_topic(), "x").partition(0).timestamp(timestamp);
        receipts.push(producer.send(record).await.unwrap());
    }
    for receipt in receipts {
        receipt.await.unwrap();
    }
    producer.close().await.unwrap();
}

async fn offset_at(client: &Client, position: Position) -> u64 {
    client.admin().list_offsets(&alpha_topic(), position).await.unwrap()[&0]
}

#[tokio::test(start_paused = true)]
async fn timestamp_lookup_skips_deleted_records_within_batch() {
    run_local(async {
        let world = World::with_config(1, 60, |_| {}).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 1).await, partition: 0 };
        register_nodes(&world);
        produce_with_timestamps(&connect(&Dialer::default(), 1).await, [5_000, 1_000, 6_000]).await;
        let (_, handle) = world.wait_for_leader(partition).await;
        handle.propose(highwater_broker::partition::machine::Trim { offset: 1 }.command());
        tokio::time::sleep(secs(1)).await;
        assert_eq!(handle.first_record_at(5_000).await.unwrap(), Some((2, 6_000)));
        assert_eq!(handle.first_record_at(0).await.unwrap(), Some((1, 1_000)));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn timestamp_lookup_finds_first_record_at_or_after_given_time() {
    // Timestamps with their expected offsets: before all records, at and inside each batch, and between the two
    // batches.
    const EXPECTED_OFFSETS: [(i64, u64); 10] = [
        (0, 0),
        (1_000, 0),
        (1_001, 1),
        (2_000, 1),
        (3_000, 2),
        (3_001, 3),
        (5_000, 3),
        (5_500, 4),
        (6_000, 4),
        (7_000, 5),
    ];
    run_local(async {
        let mut world = World::with_config(1, 59, |config| {
            config.log.wal_file_bytes = 256 << 10;
            config.log.segment_bytes = 128 << 10;
        })
        .await;
        let topic = world.create_topic("alpha", 1, 1).await;
        let partition = TopicPartition { topic, partition: 0 };
        register_nodes(&world);
        let client = connect(&Dialer::default(), 1).await;
        produce_with_timestamps(&client, [1_000, 2_000, 3_000]).await;
        produce_with_timestamps(&client, [5_000, 6_000, 7_000]).await;

        let (_, handle) = world.wait_for_leader(partition).await;
        let ReadResult::Cached(served) = handle.read(0, 1 << 20) else { panic!("new records must be in memory") };
        assert_eq!(served.iter().map(|served| served.end_offset).collect::<Vec<_>>(), [3, 6]);
        for (time, offset) in EXPECTED_OFFSETS {
            assert_eq!(offset_at(&client, Position::Time(time)).await, offset, "hot, {time}");
        }
        assert_eq!(offset_at(&client, Position::Time(7_001)).await, 6, "expected the log end");
        assert_eq!(offset_at(&client, Position::Earliest).await, 0);
        assert_eq!(offset_at(&client, Position::Latest).await, 6);

        // Appends records with an older timestamp (1,000) until the batches lie in segments; the restart then empties
        // the caches.
        for n in 0..64 {
            produce(&handle, AckLevel::Quorum, &format!("{n:08}").repeat(1_024)).await.unwrap();
        }
        tokio::time::sleep(secs(5)).await;
        world.crash(0);
        world.start(0).await;
        within_secs(30, world.node(0).serving()).await;

        register_nodes(&world);
        let client = connect(&Dialer::default(), 2).await;
        let (_, handle) = world.wait_for_leader(partition).await;
        assert!(matches!(handle.read(0, 1 << 20), ReadResult::FromDisk(_)), "the read must go to disk");
        for (time, offset) in EXPECTED_OFFSETS {
            assert_eq!(offset_at(&client, Position::Time(time)).await, offset, "cold, {time}");
        }
        assert_eq!(offset_at(&client, Position::Time(7_001)).await, 70, "expected the log end");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn consumer_group_lag_includes_partitions_without_committed_offset() {
    run_local(async {
        let world = World::new(1, 63).await;
        world.create_topic("alpha", 2, 1).await;
        register_nodes(&world);
        let client = connect(&Dialer::default(), 1).await;
        let join = client.consumer().start(Position::Earliest).subscribe(readers_group(), [alpha_topic()]);
        within_secs(20, within_secs(20, join).await.unwrap().close()).await.unwrap();

        let admin = client.admin();
        admin.reset_partitions(&readers_group(), &[(alpha_topic(), 0)], Position::Latest).await.unwrap();
        let producer = client.producer().build();
        for partition in [0, 1, 1] {
            producer.send(Record::new(alpha_topic(), "x").partition(partition)).await.unwrap().await.unwrap();
        }

        let details = admin.describe_group(&readers_group()).await.unwrap();
        let lags: Vec<_> = details.partitions.iter().map(|p| (p.partition, p.committed, p.lag)).collect();
        assert_eq!(lags, [(0, Some(0), Some(1)), (1, None, Some(2))]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn admin_client_reports_end_offset_and_lag_as_unknown_only_for_leaderless_partition() {
    run_local(async {
        let mut world = World::new(3, 67).await;
        let topic = world.create_topic("alpha", 3, 1).await;
        register_nodes(&world);
        let dialer = Dialer::default();
        let client = connect(&dialer, 1).await;

        let producer = client.producer().build();
        let send_each = async || {
            for partition in 0..3 {
                producer.send(Record::new(alpha_topic(), "x").partition(partition)).await.unwrap().await.unwrap();
            }
        };
        send_each().await;

        let join = client.consumer().start(Position::Earliest).subscribe(readers_group(), [alpha_topic()]);
        let mut consumer = within_secs(20, join).await.unwrap();
        let mut delivered = 0;
        while delivered < 3 {
            delivered += consumer.poll(secs(5)).await.unwrap().len();
        }
        within_secs(20, consumer.close()).await.unwrap();

        send_each().await;
        let admin = client.admin();
        assert_eq!(admin.describe_group(&readers_group()).await.unwrap().lag(), Some(3));

        let (n, _) = world.wait_for_leader(TopicPartition { topic, partition: 1 }).await;
        let crashed = world.node(n).id().0;
        world.crash(n);
        register_nodes(&world);
        dialer.disconnect(crashed);

        let details = within_secs(60, admin.describe_group(&readers_group())).await.unwrap();
        let known: Vec<_> = details.partitions.iter().map(|p| (p.committed, p.high_watermark, p.lag)).collect();
        let available = (Some(1), Some(2), Some(1));
        assert_eq!(known, [available, (Some(1), None, None), available]);
        assert_eq!(details.lag(), None, "unknown lag must not be reported as zero");

        let end_offsets = within_secs(60, admin.list_known_offsets(&alpha_topic(), Position::Latest)).await.unwrap();
        assert_eq!(end_offsets, BTreeMap::from([(0, 2), (2, 2)]));
        let all_offsets = within_secs(60, admin.list_offsets(&alpha_topic(), Position::Latest)).await;
        assert!(matches!(all_offsets, Err(AdminError::NoLeader { partition: 1, .. })), "{all_offsets:?}");
        let committed = within_secs(60, admin.committed(&readers_group(), &alpha_topic())).await.unwrap();
        assert_eq!(committed, BTreeMap::from([(0, 1), (1, 1), (2, 1)]));
    })
    .await;
}
