//! Archived records behave as local ones do.

use super::*;

tests! {
    3: existing_topic_is_tiered_read_by_time_and_turned_off_without_loss,
    3: replaced_node_copies_only_the_tail_and_serves_the_history,
    1: aborted_records_stay_hidden_where_archive_and_disks_meet,
    1: retention_by_age_counts_archived_records,
    1: retention_by_size_and_deletion_of_records_free_objects,
    3: compacted_topic_moves_to_the_bucket_and_back,
    1: jobs_and_scheduled_records_are_delivered_from_the_bucket,
    1: dead_letters_stay_tiered_after_their_topic_is_deleted,
    1: dead_letters_that_are_restored_under_another_name_belong_to_the_copy,
    1: mirror_copies_archived_records_and_decides_on_its_own_tiering,
}

pub(crate) async fn existing_topic_is_tiered_read_by_time_and_turned_off_without_loss(world: World) -> Result<()> {
    let (admin, start_ms) = (world.client.admin(), world.cluster.now_ms().cast_signed());
    world.create(NewTopic::new(ORDERS).partitions(1)).await?;
    for number in 0..100 {
        world
            .client
            .publish(Record::new(ORDERS, value(number)).timestamp(start_ms - 1_000 + number.cast_signed()))
            .await?;
    }
    ensure!(world.bucket.objects("").is_empty(), "a cluster without tiered topics writes nothing");

    world.set(&ORDERS, "local.retention.bytes", "20000").await?;
    world.set(&ORDERS, TIERED, "true").await?;
    sleep(secs(10)).await;
    let storage = world.storage(&ORDERS).await?[0];
    ensure!(storage.archived_end == Some(100) && (20..70).contains(&storage.local_start), "{storage:?}");
    for node in world.cluster.nodes() {
        world.restart(node).await;
    }
    world.expect(0..100).await?;
    for number in [0, 17, 99, 100] {
        let found = admin.list_offsets(&ORDERS, Position::Time(start_ms - 1_000 + number)).await?;
        ensure!(found[&0] == number.cast_unsigned(), "{number}: {found:?}");
    }

    world.set(&ORDERS, TIERED, "false").await?;
    world.produce(100..150).await?;
    sleep(secs(10)).await;
    let off = world.storage(&ORDERS).await?[0];
    ensure!(off.archived_end == Some(off.local_start), "objects of local records are released: {off:?}");
    world.expect_no_orphans(&[ORDERS]).await?;
    world.expect(0..150).await?;

    world.set(&ORDERS, "local.retention.ms", "0").await?;
    world.set(&ORDERS, TIERED, "true").await?;
    world.wait_until_evicted(&ORDERS).await?;
    ensure!(world.storage(&ORDERS).await?[0].local_bytes < 5_000, "{:?}", world.storage(&ORDERS).await);
    world.expect(0..150).await
}

pub(crate) async fn replaced_node_copies_only_the_tail_and_serves_the_history(world: World) -> Result<()> {
    world.archive(0..300).await?;
    let node = NodeId(3);
    world.cluster.kill(node);
    world.cluster.replace_disk(node);
    world.cluster.start(node).await;
    let admin = world.client.admin();
    wait_for("the transfer", async || admin.transfer_leader(&ORDERS, 0, node).await.ok()).await?;
    sleep(secs(1)).await;

    ensure!(world.cluster.leader(&ORDERS, 0).await == node);
    ensure!(world.storage(&ORDERS).await?[0].local_bytes < 5_000, "{:?}", world.storage(&ORDERS).await);
    world.expect(0..300).await
}

/// redpanda-data/redpanda#7819, and apache/kafka#17668 for the number of downloads.
pub(crate) async fn aborted_records_stay_hidden_where_archive_and_disks_meet(world: World) -> Result<()> {
    world.create(tiered(ORDERS)).await?;
    let mut expected = Vec::new();
    for round in 0..6 {
        let mut transaction = world.client.transaction();
        for number in 50 * round..50 * round + 50 {
            transaction.send(Record::new(ORDERS, value(number))).await?;
            transaction.write_records().await?;
            expected.extend((round % 2 == 0).then_some(number));
        }
        if round % 2 == 0 {
            transaction.commit().await?
        } else {
            transaction.abort();
        }
        // Objects of 16 KiB end within transactions, and the last ones are not evicted yet.
        sleep(secs(1)).await;
    }
    world.expect(expected.clone()).await?;

    world.wait_until_evicted(&ORDERS).await?;
    world.restart(NodeId(1)).await;
    let gets = world.bucket.requests("get");
    world.expect(expected.clone()).await?;
    let objects = world.storage(&ORDERS).await?[0].objects;
    let gets = world.bucket.requests("get") - gets;
    ensure!(gets <= 2 * objects + 20, "{gets} requests for {objects} objects");
    Ok(())
}

/// redpanda-data/redpanda#8945 for the uploads after the archive was emptied.
pub(crate) async fn retention_by_age_counts_archived_records(world: World) -> Result<()> {
    world.create(tiered(ORDERS).setting("retention.ms", "60000")).await?;
    world.produce(0..3).await?;
    sleep(secs(30)).await;
    // These share an object with the first ones.
    world.produce(3..6).await?;
    sleep(secs(20)).await;
    world.expect(0..6).await?;
    sleep(secs(15)).await;
    world.expect(3..6).await?;

    sleep(secs(30)).await;
    world.expect(0..0).await?;
    world.expect_no_orphans(&[ORDERS]).await?;
    ensure!(world.bucket.objects(RECORDS).is_empty());
    world.produce(6..9).await?;
    world.wait_until_evicted(&ORDERS).await?;
    world.expect(6..9).await
}

pub(crate) async fn retention_by_size_and_deletion_of_records_free_objects(world: World) -> Result<()> {
    world.archive(0..200).await?;
    world.set(&ORDERS, "retention.bytes", "50000").await?;
    sleep(secs(5)).await;
    let start = world.client.admin().list_offsets(&ORDERS, Position::Earliest).await?[&0];
    ensure!((80..=120).contains(&start), "the log starts at {start}");
    world.expect(start..200).await?;

    ensure!(world.client.admin().delete_records(&ORDERS, 0, 201).await.is_err());
    ensure!(world.client.admin().delete_records(&ORDERS, 1, 0).await.is_err());
    world.client.admin().delete_records(&ORDERS, 0, 190).await?;
    world.expect(190..200).await?;
    world.expect_no_orphans(&[ORDERS]).await?;
    ensure!(world.bucket.objects(RECORDS).len() <= 2);
    Ok(())
}

pub(crate) async fn compacted_topic_moves_to_the_bucket_and_back(world: World) -> Result<()> {
    world.create(compacted(NewTopic::new(ORDERS).partitions(1)).setting("delete.retention.ms", "20000")).await?;
    world.produce(0..50).await?;
    sleep(secs(5)).await;
    world.expect(40..50).await?;

    world.set(&ORDERS, "local.retention.ms", "0").await?;
    world.set(&ORDERS, TIERED, "true").await?;
    world.wait_until_evicted(&ORDERS).await?;
    world.expect(40..50).await?;
    world.client.publish(Record::tombstone(ORDERS, "9")).await?;
    world.produce(50..55).await?;
    sleep(secs(30)).await;
    world.expect((45..49).chain(50..55)).await?;
    world.expect_no_orphans(&[ORDERS]).await?;
    ensure!(world.storage(&ORDERS).await?[0].archived_bytes < 7_000);

    world.set(&ORDERS, TIERED, "false").await?;
    world.produce(55..57).await?;
    sleep(secs(5) + TWO_SWEEPS).await;
    ensure!(world.bucket.objects(RECORDS).is_empty(), "{:?}", world.storage(&ORDERS).await);
    world.expect((47..49).chain(50..57)).await
}

/// apache/rocketmq#9006 for the scheduled records.
pub(crate) async fn jobs_and_scheduled_records_are_delivered_from_the_bucket(world: World) -> Result<()> {
    let admin = world.client.admin();
    world.create(tiered(ORDERS)).await?;
    admin.ensure_queue(NewQueue::new(BILLING, [ORDERS]).ttl(secs(3_600))).await?;
    let schedule = admin.ensure_schedule(&ORDERS).await?;
    world.produce(0..40).await?;
    for number in 40..80 {
        world
            .client
            .publish(Record::new(ORDERS, value(number)).deliver_at(&schedule, world.cluster.now_ms() + 30_000))
            .await?;
    }
    world.wait_until_evicted(&ORDERS).await?;
    world.wait_until_evicted(&schedule).await?;
    world.restart(NodeId(1)).await;
    ensure!(world.work(80).await? == Vec::from_iter(0..80));
    Ok(())
}

pub(crate) async fn dead_letters_stay_tiered_after_their_topic_is_deleted(world: World) -> Result<()> {
    let [dead, other] = ["orders.billing.dead", "orders2.billing.dead"].map(TopicName::from_static);
    world.create(tiered(ORDERS).setting("queue.billing", "")).await?;
    for topic in [&dead, &other] {
        world.create(NewTopic::new(topic.clone()).partitions(1)).await?;
    }
    world.client.admin().delete_topic(&ORDERS).await?;

    world.client.publish(Record::new(dead.clone(), value(0))).await?;
    world.wait_until_evicted(&dead).await?;
    ensure!(!world.client.admin().describe_archive(&other).await?.is_tiered);
    Ok(())
}

async fn dead_letters_that_are_restored_under_another_name_belong_to_the_copy(world: World) -> Result<()> {
    let [dead, restored] = ["orders.billing.dead", "copy.billing.dead"].map(TopicName::from_static);
    let (admin, id) = (world.client.admin(), world.cluster_id());
    world.upload_rarely().await;
    world.create(tiered(ORDERS)).await?;
    admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
    // The first letters fill an object, and the others stay in packs.
    world.produce(0..30).await?;
    let mut jobs = world.client.worker(BILLING).topics([ORDERS]).concurrency(1).jobs().await?;
    for _ in 0..30 {
        jobs.next().await.context("the worker has stopped")??.fail(highwater::Failure::dead("invalid")).await?;
    }
    jobs.close().await;
    sleep(TWO_SWEEPS).await;
    let storage = world.storage(&dead).await?;
    ensure!((1..30).contains(&storage[0].local_start), "{storage:?}");

    admin.restore_archived_topic(id, &ORDERS, &COPY, |_| ()).await?;
    admin.restore_archived_topic(id, &dead, &restored, |_| ()).await?;
    let mut letters = admin.dead_letters(&COPY, &BILLING).await?;
    let mut origins = Vec::new();
    while let Some(page) = letters.next().await? {
        origins.extend(page.iter().filter_map(|letter| letter.origin()));
    }
    ensure!(origins == Vec::from_iter((0..30).map(|offset| (COPY, 0, offset))), "{origins:?}");
    Ok(())
}

pub(crate) async fn mirror_copies_archived_records_and_decides_on_its_own_tiering(world: World) -> Result<()> {
    world.archive(0..60).await?;
    let second = world.mirror().await?;
    ensure!(!second.client.admin().describe_archive(&ORDERS).await?.is_tiered);

    second.set(&ORDERS, "local.retention.ms", "0").await?;
    second.set(&ORDERS, TIERED, "true").await?;
    world.produce(60..70).await?;
    sleep(secs(10)).await;
    second.wait_until_evicted(&ORDERS).await?;
    second.expect(0..70).await
}
