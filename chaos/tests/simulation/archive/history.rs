//! A history that is long enough for object lists.

use super::*;

tests! {
    1: lists_serve_readers_retention_and_restores,
    1: lost_list_is_rebuilt_and_a_lost_member_costs_only_its_records,
    1: deleted_topics_are_forgotten_only_after_their_objects_are_gone,
}

/// Archives about 200 objects of two records, and returns the time between the two halves.
async fn archive_many_objects(world: &World) -> Result<u64> {
    world.cluster.configure(NodeId(1), |config| config.archive.object_bytes = 1_024);
    world.restart(NodeId(1)).await;
    world.archive(0..200).await?;
    let time_ms = world.cluster.now_ms();
    world.produce(200..210).await?;
    world.begin(999).await?.abort();
    world.produce(210..400).await?;
    world.wait_until_evicted(&ORDERS).await?;
    world.expect_no_orphans(&[ORDERS]).await?;
    world.restart(NodeId(1)).await;
    Ok(time_ms)
}

async fn lists_serve_readers_retention_and_restores(world: World) -> Result<()> {
    let (time_ms, admin) = (archive_many_objects(&world).await?, world.client.admin());
    world.expect(0..400).await?;
    let archive =
        world.cluster.node(NodeId(1)).unwrap().partitions().all().values().find_map(|handle| handle.archive());
    ensure!(archive.is_some_and(|archive| archive.objects().len() < 100 && archive.count() > 200));
    ensure!(admin.list_offsets(&ORDERS, Position::Time(time_ms.cast_signed())).await?[&0] == 200);

    let second = world.second().await;
    ensure!(second.client.admin().restore_cluster_as_drill(world.cluster_id(), |_| ()).await?.notes.is_empty());
    second.expect(0..400).await?;
    second.stop();

    world.set(&ORDERS, "retention.bytes", "120000").await?;
    sleep(TWO_SWEEPS).await;
    world.expect_no_orphans(&[ORDERS]).await?;
    let bytes = world.storage(&ORDERS).await?[0].archived_bytes;
    ensure!((120_000..122_000).contains(&bytes), "{bytes}");

    world.set(&ORDERS, "max.compaction.lag.ms", "1000").await?;
    world.set(&ORDERS, "cleanup.policy", "compact").await?;
    sleep(TWO_SWEEPS).await;
    world.expect(390..400).await
}

async fn lost_list_is_rebuilt_and_a_lost_member_costs_only_its_records(world: World) -> Result<()> {
    archive_many_objects(&world).await?;
    let (list, _) = world.bucket.objects(RECORDS).into_iter().max_by_key(|(_, bytes)| bytes.len()).unwrap();
    world.bucket.set_object(&list, None);
    world.wait_for_problem(&list).await?;
    world.wait_until_healthy().await?;
    world.expect(0..400).await?;
    world.expect_no_orphans(&[ORDERS]).await?;

    world.bucket.set_object(&world.bucket.objects("/00000000000000000150-").pop_first().unwrap().0, None);
    ensure!(world.skip_lost_object().await? == (150..152));
    world.expect((0..150).chain(152..400)).await
}

async fn deleted_topics_are_forgotten_only_after_their_objects_are_gone(world: World) -> Result<()> {
    world.archive(0..2).await?;
    world.bucket.set_faults(failing("delete", RECORDS));
    let admin = world.client.admin();
    let first = admin.describe_topic(&ORDERS).await?.id;
    for _ in 0..40 {
        admin.delete_topic(&ORDERS).await?;
        world.create(tiered(ORDERS)).await?;
    }
    let deleted = || world.cluster.node(NodeId(1)).unwrap().controller().metadata().archive.deleted.clone();
    sleep(2 * TWO_SWEEPS).await;
    ensure!(deleted().contains(&first));

    world.bucket.set_faults(StoreFaults::default());
    world.restart(NodeId(1)).await;
    world.expect_no_orphans(&[ORDERS]).await?;
    wait_for("the oldest to be forgotten", async || (deleted().len() == 32).then_some(())).await?;
    world.wait_until_healthy().await
}
