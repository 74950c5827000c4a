//! What queues, schedules and seeks download, and how they do without the bucket.

use super::*;

tests! {
    1: local_jobs_and_scheduled_records_overtake_archived_ones_while_the_bucket_hangs,
    1: worker_downloads_few_partitions_at_a_time,
    1: idle_jms_queue_and_a_seek_download_few_objects,
    1: compacted_topic_without_local_retention_needs_no_download_and_stays_restorable,
    1: queues_that_scan_deliver_local_jobs_while_the_bucket_hangs,
    1: empty_mount_point_is_not_restorable_and_stops_no_worker,
    1: damaged_object_holds_back_only_its_own_jobs_and_scheduled_records,
}

/// Restarts the node with an empty cache and without sweeps, and returns the number of reads so far.
async fn restart_quietly(world: &World) -> u64 {
    world.cluster.configure(NodeId(1), |config| config.archive.delete_delay_ms = 3_600_000);
    world.restart(NodeId(1)).await;
    sleep(secs(5)).await;
    world.bucket.requests("get")
}

async fn local_jobs_and_scheduled_records_overtake_archived_ones_while_the_bucket_hangs(world: World) -> Result<()> {
    world.archive(0..1).await?;
    world.client.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
    let schedule = world.client.admin().ensure_schedule(&ORDERS).await?;
    let publish = async |number, delay_ms: u64| {
        let record = Record::new(ORDERS, value(number));
        world.client.publish(record.deliver_at(&schedule, world.cluster.now_ms() + delay_ms)).await
    };
    publish(1, 20_000).await?;
    world.wait_until_evicted(&ORDERS.scheduled_records_topic()?).await?;
    world.bucket.set_faults(StoreFaults { latency: secs(3_600), ..StoreFaults::default() });
    world.restart(NodeId(1)).await;
    sleep(secs(20)).await;

    world.produce(2..10).await?;
    publish(10, 1_000).await?;
    ensure!(timeout(secs(5), world.work(9)).await?? == Vec::from_iter(2..11));
    world.bucket.set_faults(StoreFaults::default());
    ensure!(world.work(2).await? == [0, 1]);
    Ok(())
}

async fn worker_downloads_few_partitions_at_a_time(world: World) -> Result<()> {
    world.create(tiered(ORDERS).partitions(20)).await?;
    world.client.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
    for number in 0..200 {
        world.client.publish(Record::new(ORDERS, value(number.into())).partition(number / 10)).await?;
    }
    world.wait_until_evicted(&ORDERS).await?;
    let before = restart_quietly(&world).await;
    let queues = world.client.admin().inspect_queue(&BILLING, &[ORDERS], Default::default()).await?;
    let age_ms = queues[0].1.oldest_timestamp.map(|time| world.cluster.now_ms().cast_signed() - time);
    ensure!(age_ms.is_some_and(|ms| (5_000..60_000).contains(&ms)), "{age_ms:?}");
    world.work(20).await?;
    let reads = world.bucket.requests("get") - before;
    ensure!(reads <= 20, "{reads} reads, of which each object takes two");
    world.work(180).await.map(drop)
}

async fn idle_jms_queue_and_a_seek_download_few_objects(world: World) -> Result<()> {
    world.create(tiered(ORDERS).setting("queue.jms", "protocol=jms")).await?;
    for number in 0..100 {
        let timestamp = [(0, 9_000), (99, 5_000)].iter().find(|(at, _)| *at == number).map_or(1_000, |(_, time)| *time);
        world.client.publish(Record::new(ORDERS, value(number).repeat(20)).timestamp(timestamp)).await?;
    }
    world.wait_until_evicted(&ORDERS).await?;
    world.client.admin().delete_records(&ORDERS, 0, 1).await?;
    restart_quietly(&world).await;

    let node = world.cluster.node(NodeId(1)).unwrap();
    let handle = node.partitions().all().values().next().unwrap().clone();
    ensure!(handle.record_with_max_timestamp().await? == Some((99, 5_000)));
    let metrics = node.metrics();
    let downloaded = metrics.lines().find_map(|line| line.strip_prefix("highwater_archive_downloaded_bytes_total "));
    ensure!(downloaded.unwrap().parse::<u64>()? < 400_000, "{downloaded:?} of 1 MB");
    Ok(())
}

async fn compacted_topic_without_local_retention_needs_no_download_and_stays_restorable(world: World) -> Result<()> {
    world.create(compacted(NewTopic::new(ORDERS).partitions(1).setting(TIERED, "true"))).await?;
    world.produce(0..30).await?;
    sleep(TWO_SWEEPS).await;
    world.bucket.set_faults(failing("get", RECORDS));
    world.expect(20..30).await?;

    world.bucket.set_faults(failing("put", RECORDS));
    world.produce(30..35).await?;
    sleep(2 * TWO_SWEEPS).await;
    world.expect(25..35).await?;
    let source = world.cluster_id();
    world.stop();
    world.bucket.set_faults(StoreFaults::default());
    let second = world.second().await;
    second.restore(source).await?;
    ensure!(second.numbers(&ORDERS).await?.contains(&25));
    Ok(())
}

async fn queues_that_scan_deliver_local_jobs_while_the_bucket_hangs(world: World) -> Result<()> {
    let filter: highwater::Filter = "kind IS NULL".parse()?;
    let names = ["urgent", "filtered", "plain"].map(GroupName::from_static);
    let [urgent, filtered, plain] = names.clone().map(|name| NewQueue::new(name, [ORDERS]));
    world.archive(0..2).await?;
    world.client.publish(Record::new(ORDERS, value(2)).header("kind", "other")).await?;
    world.wait_until_evicted(&ORDERS).await?;
    for queue in [urgent.priorities(), filtered.filter(filter.clone()), plain] {
        world.client.admin().ensure_queue(queue).await?;
    }
    world.bucket.set_faults(StoreFaults { latency: secs(3_600), ..StoreFaults::default() });
    world.restart(NodeId(1)).await;
    world.produce(3..5).await?;

    let [urgent, filtered, plain] = names.map(|name| world.client.worker(name).topics([ORDERS]));
    let mut workers = [urgent.jobs().await?, filtered.jobs().await?, plain.filter(filter).jobs().await?];
    for expected in [[3..5, 3..5, 3..5], [0..3, 0..2, 0..2]] {
        for (jobs, expected) in workers.iter_mut().zip(expected) {
            let mut numbers = Vec::new();
            while let Ok(Some(job)) = timeout(secs(if expected.start == 0 { 90 } else { 5 }), jobs.next()).await {
                let job = job?;
                numbers.push(number_of(job.record.text()?));
                job.done().await?;
            }
            ensure!(numbers == Vec::from_iter(expected), "{numbers:?}");
        }
        world.bucket.set_faults(StoreFaults::default());
    }
    Ok(())
}

async fn empty_mount_point_is_not_restorable_and_stops_no_worker(world: World) -> Result<()> {
    world.archive(0..2).await?;
    world.client.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
    restart_quietly(&world).await;
    let work = async {
        sleep(TWO_SWEEPS).await;
        ensure!(world.restorable_ms().await == 0 && !world.problems().await.is_empty());
        world.produce(2..10).await?;
        world.work(8).await
    };
    ensure!(world.unmounted(work).await? == Vec::from_iter(2..10));
    world.wait_until_healthy().await?;
    ensure!(world.work(2).await? == [0, 1]);
    Ok(())
}

async fn damaged_object_holds_back_only_its_own_jobs_and_scheduled_records(world: World) -> Result<()> {
    world.archive(0..40).await?;
    world.client.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS]).priorities()).await?;
    let schedule = world.client.admin().ensure_schedule(&ORDERS).await?;
    let due_ms = world.cluster.now_ms() + 60_000;
    for number in 100..140 {
        world.client.publish(Record::new(ORDERS, value(number)).deliver_at(&schedule, due_ms)).await?;
    }
    world.wait_until_evicted(&schedule).await?;
    sleep(TWO_SWEEPS).await;
    world.bucket.objects("/00000000000000000000-").keys().for_each(|name| world.flip_bit(name, 100));
    restart_quietly(&world).await;

    let mut jobs = world.client.worker(BILLING).topics([ORDERS]).jobs().await?;
    let mut numbers = Vec::new();
    while !(numbers.contains(&39) && numbers.contains(&139)) {
        let job = timeout(secs(60), jobs.next()).await?.context("the worker has stopped")??;
        numbers.push(number_of(job.record.text()?));
        job.done().await?;
    }
    world.wait_for_problem("is damaged").await
}
