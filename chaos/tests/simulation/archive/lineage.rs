//! Clusters that share objects, and the restore of single topics.

use super::*;

tests! {
    1: returning_original_keeps_what_its_descendant_uses_and_says_so,
    1: drill_holds_back_no_deletion,
    1: third_cluster_takes_over_both_ancestors,
    1: incomplete_restore_is_reported_and_takes_over_nothing,
    3: slow_restore_is_not_reported_as_incomplete_after_its_end,
    1: restore_with_a_key_warns_of_unencrypted_manifests,
    3: topic_is_restored_beside_its_original_with_positions_and_objects_of_its_own,
    1: resumed_restore_does_not_take_over_records_that_it_lacks,
    1: named_dead_letter_topic_is_restored_and_no_object_outlives_the_topics,
    1: restore_without_the_newest_key_is_refused,
    1: copy_of_a_schedule_delivers_to_the_copy_of_its_topic,
}

async fn returning_original_keeps_what_its_descendant_uses_and_says_so(mut world: World) -> Result<()> {
    world.archive(0..40).await?;
    let source = world.cluster_id();
    world.stop();
    let second = world.second().await;
    second.restore(source).await?;

    world.start().await;
    world.client.admin().delete_records(&ORDERS, 0, 40).await?;
    world.wait_for_problem(&format!("{:016x} continues the same history", second.cluster_id())).await?;
    sleep(2 * TWO_SWEEPS).await;
    world.stop();
    sleep(secs(5)).await;
    second.client.admin().take_over_archive(source).await?;
    second.expect(0..40).await
}

async fn drill_holds_back_no_deletion(world: World) -> Result<()> {
    world.archive(0..40).await?;
    let drill = world.second().await;
    drill.client.admin().restore_cluster_as_drill(world.cluster_id(), |_| ()).await?;
    world.client.admin().delete_records(&ORDERS, 0, 40).await?;
    world.expect_no_orphans(&[ORDERS]).await?;
    drill.wait_for_problem("is missing").await
}

async fn third_cluster_takes_over_both_ancestors(mut world: World) -> Result<()> {
    world.archive(0..40).await?;
    let mut ancestors = Vec::new();
    // The second cluster fails before it has saved anything.
    for _ in 0..2 {
        ancestors.insert(0, world.cluster_id());
        world.stop();
        world = world.second().await;
        world.restore(ancestors[0]).await?;
    }
    world.expect(0..40).await?;
    sleep(secs(5)).await;

    let admin = world.client.admin();
    ensure!(
        admin.archived_clusters().await?.iter().any(|cluster| cluster.is_current && cluster.ancestors == ancestors)
    );
    for ancestor in ancestors {
        admin.take_over_archive(ancestor).await?;
    }
    admin.delete_records(&ORDERS, 0, 40).await?;
    world.expect_no_orphans(&[ORDERS]).await
}

/// Stops a cluster that has ten records, and returns its id and an empty cluster that cannot upload records.
async fn prepare_stalled_restore(world: &World) -> Result<(u64, World)> {
    world.upload_rarely().await;
    world.create(tiered(ORDERS)).await?;
    world.produce(0..10).await?;
    sleep(2 * TWO_ROUNDS).await;
    let source = world.cluster_id();
    world.stop();

    let second = world.second().await;
    world.bucket.set_faults(failing("put", RECORDS));
    Ok((source, second))
}

async fn incomplete_restore_is_reported_and_takes_over_nothing(world: World) -> Result<()> {
    let (source, second) = prepare_stalled_restore(&world).await?;
    ensure!(timeout(secs(10), second.restore(source)).await.is_err());
    second.restart(NodeId(1)).await;
    world.bucket.set_faults(StoreFaults::default());
    second.wait_for_problem(&format!("archive restore {source:016x}")).await?;
    ensure!(second.client.admin().take_over_archive_and_discard_newer(source).await.is_err());

    let third = second.second().await;
    ensure!(third.restore(second.cluster_id()).await?.notes.concat().contains("from these ancestors"));
    third.expect(0..10).await?;

    second.client.admin().delete_topic(&ORDERS).await?;
    second.archive(20..22).await?;
    let fourth = third.second().await;
    fourth.restore(second.cluster_id()).await?;
    fourth.expect(20..22).await.context("after the restore was given up")
}

async fn slow_restore_is_not_reported_as_incomplete_after_its_end(world: World) -> Result<()> {
    let (source, second) = prepare_stalled_restore(&world).await?;
    let delay = async {
        let reported = second.wait_for_problem("the restore is incomplete").await;
        world.bucket.set_faults(StoreFaults::default());
        reported
    };
    tokio::try_join!(second.restore(source), delay)?;

    let problems = second.problems().await;
    ensure!(!problems.concat().contains("the restore is incomplete"), "{problems:?}");
    Ok(())
}

async fn restore_with_a_key_warns_of_unencrypted_manifests(world: World) -> Result<()> {
    world.archive(0..2).await?;
    let (second, file) = (world.second().await, tempfile::NamedTempFile::new()?);
    std::fs::write(&file, "a".repeat(64))?;
    second.cluster.configure(NodeId(1), |config| config.archive.key_file = Some(file.path().into()));
    second.restart(NodeId(1)).await;
    ensure!(second.restore(world.cluster_id()).await?.notes.concat().contains("not encrypted"));
    Ok(())
}

async fn topic_is_restored_beside_its_original_with_positions_and_objects_of_its_own(world: World) -> Result<()> {
    let (admin, audit, id) = (world.client.admin(), GroupName::from_static("audit"), world.cluster_id());
    world.upload_rarely().await;
    world.create(tiered(ORDERS)).await?;
    admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
    world.begin(999).await?.abort();
    world.produce(0..100).await?;
    world.work(30).await?;
    world.client.consumer().subscribe(audit.clone(), [ORDERS]).await?.close().await?;
    admin.reset_group(&audit, &[ORDERS], Position::Offset(42)).await?;
    sleep(2 * TWO_ROUNDS).await;
    ensure!(admin.restore_archived_topic(id, &ORDERS, &ORDERS, |_| ()).await.is_err());

    world.bucket.set_faults(failing("put", "/0/0000000000000000005"));
    ensure!(timeout(secs(10), admin.restore_archived_topic(id, &ORDERS, &COPY, |_| ())).await.is_err());
    world.upload_rarely().await;
    world.bucket.set_faults(StoreFaults::default());
    admin.restore_archived_topic(id, &ORDERS, &COPY, |_| ()).await?;

    admin.delete_topic(&ORDERS).await?;
    world.expect_no_orphans(&[COPY]).await?;
    ensure!(world.numbers(&COPY).await? == Vec::from_iter(0..100) && admin.committed(&audit, &COPY).await?[&0] == 42);
    let mut jobs = world.client.worker(BILLING).topics([COPY]).concurrency(1).jobs().await?;
    ensure!(number_of(jobs.next().await.context("the worker has stopped")??.record.text()?) == 30);
    Ok(())
}

async fn resumed_restore_does_not_take_over_records_that_it_lacks(mut world: World) -> Result<()> {
    world.archive(0..2).await?;
    let source = world.cluster_id();
    world.stop();
    let second = world.second().await;
    world.bucket.set_faults(failing("put", "/restored/"));
    ensure!(!timeout(secs(10), second.restore(source)).await.is_ok_and(|result| result.is_ok()));
    second.restart(NodeId(1)).await;
    world.bucket.set_faults(StoreFaults::default());

    world.start().await;
    world.produce(2..4).await?;
    sleep(TWO_SWEEPS).await;
    world.stop();
    sleep(secs(5)).await;
    second.restore(source).await?;
    second.expect(0..2).await?;
    let error = second.client.admin().take_over_archive(source).await.err().context("the take-over has succeeded")?;
    ensure!(error.to_string().contains("--discard-newer"), "{error}");
    Ok(())
}

async fn named_dead_letter_topic_is_restored_and_no_object_outlives_the_topics(mut world: World) -> Result<()> {
    let failed = TopicName::from_static("failed");
    world.archive(0..1).await?;
    world.client.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS]).dead_letter(failed.clone())).await?;
    let mut jobs = world.client.worker(BILLING).topics([ORDERS]).jobs().await?;
    jobs.next().await.context("the worker has stopped")??.fail(highwater::Failure::dead("invalid")).await?;
    jobs.close().await;
    let mut ancestors = Vec::new();
    for _ in 0..2 {
        sleep(TWO_SWEEPS).await;
        ancestors.insert(0, world.cluster_id());
        world.stop();
        world = world.second().await;
        world.restore(ancestors[0]).await?;
    }
    ensure!(world.numbers(&failed).await? == [0]);

    sleep(secs(5)).await;
    let admin = world.client.admin();
    for ancestor in ancestors {
        admin.take_over_archive(ancestor).await?;
    }
    admin.delete_topic(&ORDERS).await?;
    sleep(2 * TWO_SWEEPS).await;
    ensure!(world.bucket.objects(RECORDS).len() == 1, "the dead letter must outlive its source");
    admin.delete_topic(&failed).await?;
    world.expect_no_orphans(&[]).await
}

async fn restore_without_the_newest_key_is_refused(world: World) -> Result<()> {
    world.cluster.configure(NodeId(1), |config| config.archive.delete_delay_ms = 3_600_000);
    world.archive(0..2).await?;
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, "a".repeat(64))?;
    world.cluster.configure(NodeId(1), |config| config.archive.key_file = Some(file.path().into()));
    world.restart(NodeId(1)).await;
    sleep(2 * TWO_ROUNDS).await;

    let second = world.second().await;
    second.cluster.configure(NodeId(1), |config| config.archive.key_file = None);
    second.restart(NodeId(1)).await;
    let error = second.restore(world.cluster_id()).await.err().context("the restore has succeeded")?;
    ensure!(error.to_string().contains("key"), "{error}");
    Ok(())
}

async fn copy_of_a_schedule_delivers_to_the_copy_of_its_topic(world: World) -> Result<()> {
    world.archive(0..1).await?;
    let (admin, id) = (world.client.admin(), world.cluster_id());
    let schedule = admin.ensure_schedule(&ORDERS).await?;
    world.client.publish(Record::new(ORDERS, value(1)).deliver_at(&schedule, world.cluster.now_ms() + 30_000)).await?;
    sleep(TWO_SWEEPS).await;

    admin.restore_archived_topic(id, &ORDERS, &COPY, |_| ()).await?;
    admin.restore_archived_topic(id, &schedule, &COPY.scheduled_records_topic()?, |_| ()).await?;
    sleep(secs(30)).await;
    ensure!(world.numbers(&COPY).await? == [0, 1]);
    world.expect([0, 1]).await
}
