//! The bucket as a replica: in repairs, and after a return to older disks.

use super::*;
use highwater::client::WithoutSurvivor;

tests! {
    3: partition_without_a_survivor_continues_with_its_archived_records_and_queue,
    3: repair_during_an_outage_says_so_and_keeps_the_records,
    1: older_disks_take_back_the_records_that_they_lack,
    1: older_disks_take_back_a_later_round_of_compaction,
    1: older_disks_with_new_records_keep_both_histories_until_one_is_discarded,
    1: topic_that_older_disks_lack_is_kept_and_can_be_restored,
    1: topic_that_is_not_tiered_on_older_disks_is_named_and_takes_its_records_back,
    3: new_mirror_copies_records_that_were_taken_back,
    3: mirror_continues_after_a_repair_from_the_bucket,
    3: fork_stays_reported_when_the_controller_moves,
    3: only_survivor_archives_after_a_repair_that_forks,
    1: topic_deleted_just_before_a_crash_causes_no_fork,
    1: older_disks_with_a_shorter_retention_delete_no_object,
    1: deleted_topic_keeps_its_objects_for_its_grace_period,
    1: older_disks_are_noticed_after_their_metadata_has_caught_up,
    1: second_return_to_the_same_disks_names_the_history_of_the_first,
    3: repair_does_not_take_an_empty_mount_point_for_the_bucket,
    1: older_disks_keep_their_records_while_an_object_is_damaged,
    1: damaged_wal_entries_are_read_from_their_objects,
    1: damaged_wal_entries_that_are_compacted_bring_back_no_older_value,
    1: damaged_transaction_in_the_wal_stays_in_its_pack,
    1: damaged_wal_entries_return_from_objects_and_packs,
    1: damaged_wal_is_not_repaired_while_the_bucket_is_an_empty_mount_point,
    1: wal_repair_leaves_the_age_of_earlier_records,
    1: damaged_chunk_is_compacted_again_from_its_originals,
    1: plan_that_relies_on_a_pack_is_refused_once_that_is_lost,
    1: fork_for_one_damaged_partition_does_not_block_the_repair_of_another,
}

/// Gives the only replica of `orders` an empty disk, and returns the plan of the repair.
async fn lose_replica(world: &World) -> Result<highwater::client::RepairPlan> {
    let node = world.cluster.leader(&ORDERS, 0).await;
    world.cluster.kill(node);
    world.cluster.replace_disk(node);
    world.cluster.start(node).await;
    sleep(secs(10)).await;
    Ok(world.client.admin().plan_repair().await?)
}

fn controller_leader(world: &World) -> Result<NodeId> {
    world.cluster.node(NodeId(1)).and_then(|node| node.controller().leader()).context("the controller has no leader")
}

/// Raises the leader epoch of `orders` by at least `times`.
async fn replace_leader(world: &World, times: u32) {
    for _ in 0..times {
        let leader = world.cluster.leader(&ORDERS, 0).await;
        world.cluster.kill(leader);
        sleep(secs(5)).await;
        world.cluster.start(leader).await;
        sleep(TWO_ROUNDS).await;
    }
}

/// Damages the first copy of these records in the WAL of a single node.
async fn damage_wal(world: &mut World, numbers: &[u64]) {
    world.stop();
    let disk = world.cluster.disk(NodeId(1));
    let (path, _) = disk.files().into_iter().rfind(|(path, _)| path.ends_with(".wal")).unwrap();
    for value in numbers.iter().copied().map(value) {
        let position = disk.content(&path).unwrap().windows(7).position(|bytes| bytes == &value.as_bytes()[..7]);
        disk.flip_bit(&path, position.unwrap() as u64, 0);
    }
    world.start().await;
    sleep(secs(10)).await;
}

/// Confirms the repair, and returns the notes of its plan.
async fn repair(world: &World) -> Result<String> {
    let plan = world.client.admin().plan_repair().await?;
    world.client.admin().repair(&plan, WithoutSurvivor::Skip).await?;
    sleep(secs(10)).await;
    Ok(plan.lost_records.iter().map(|lost| lost.notes.concat()).collect())
}

async fn repair_wal(mut world: World, numbers: &[u64]) -> Result<World> {
    damage_wal(&mut world, numbers).await;
    repair(&world).await?;
    Ok(world)
}

async fn partition_without_a_survivor_continues_with_its_archived_records_and_queue(world: World) -> Result<()> {
    let (admin, id) = (world.client.admin(), world.cluster_id());
    world.upload_rarely().await;
    world.create(tiered(ORDERS).replication_factor(1)).await?;
    admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
    world.produce(0..70).await?;
    world.work(20).await?;
    admin.delete_records(&ORDERS, 0, 5).await?;
    // The transaction would hold the queue's position back.
    sleep(TWO_ROUNDS).await;
    let _open = world.begin(999).await?;
    sleep(2 * TWO_ROUNDS).await;

    let plan = lose_replica(&world).await?;
    let archived = plan.groups[0].archived.clone().context("the plan ignores the bucket")?;
    ensure!(
        (archived.offsets, archived.aborted_transactions, &archived.problem) == (Some((5, 72)), 1, &None),
        "{archived:?}"
    );
    admin.repair(&plan, WithoutSurvivor::ContinueEmpty).await?;
    world.produce(70..110).await?;
    sleep(2 * TWO_SWEEPS).await;
    world.expect(5..110).await?;
    ensure!(world.work(90).await? == Vec::from_iter(20..110));
    ensure!(world.cluster_id() == id);
    world.wait_until_healthy().await
}

async fn repair_during_an_outage_says_so_and_keeps_the_records(world: World) -> Result<()> {
    let (admin, id) = (world.client.admin(), world.cluster_id());
    world.create(tiered(ORDERS).replication_factor(1)).await?;
    world.produce(0..10).await?;
    world.wait_until_evicted(&ORDERS).await?;
    world.bucket.set_faults(StoreFaults { failing_percent: 100, ..StoreFaults::default() });

    let plan = lose_replica(&world).await?;
    let problem = plan.groups[0].archived.clone().and_then(|archived| archived.problem);
    ensure!(problem.is_some_and(|problem| problem.contains("cannot be read")), "{plan:?}");
    admin.repair(&plan, WithoutSurvivor::ContinueEmpty).await?;
    sleep(secs(120)).await;
    world.produce(100..120).await?;
    world.bucket.set_faults(StoreFaults::default());

    world.wait_for_problem("--discard-newer").await?;
    sleep(TWO_SWEEPS).await;
    admin.restore_archived_topic(id, &ORDERS, &COPY, |_| ()).await?;
    ensure!(world.numbers(&COPY).await? == Vec::from_iter(0..10));
    world.expect(100..120).await
}

async fn older_disks_take_back_the_records_that_they_lack(mut world: World) -> Result<()> {
    world.archive(0..2).await?;
    world.produce(2..3).await?;
    let disks = world.snapshot();
    world.produce(3..4).await?;
    sleep(2 * TWO_SWEEPS).await;
    ensure!(world.bucket.objects(RECORDS).len() == 1, "a merge has replaced the object that the disks list");

    world.return_to(&disks).await;
    world.wait_for_problem("--discard-newer").await?;
    sleep(TWO_ROUNDS).await;
    world.produce(4..6).await?;
    sleep(TWO_SWEEPS).await;
    let problems = world.problems().await;
    ensure!(!problems.concat().contains("orders"), "{problems:?}");
    world.expect(0..6).await
}

async fn older_disks_take_back_a_later_round_of_compaction(mut world: World) -> Result<()> {
    world.create(compacted(tiered(ORDERS))).await?;
    world.produce(0..20).await?;
    sleep(TWO_SWEEPS).await;
    let disks = world.snapshot();
    world.produce(20..25).await?;
    sleep(2 * TWO_SWEEPS).await;

    world.return_to(&disks).await;
    sleep(TWO_SWEEPS).await;
    world.expect(15..25).await
}

async fn older_disks_with_new_records_keep_both_histories_until_one_is_discarded(mut world: World) -> Result<()> {
    world.archive(0..2).await?;
    let (disks, old) = (world.snapshot(), world.cluster_id());
    // Both histories get the same terms and offsets.
    world.restart(NodeId(1)).await;
    world.produce(2..4).await?;
    sleep(2 * TWO_SWEEPS).await;
    world.bucket.set_faults(StoreFaults { failing_percent: 100, ..StoreFaults::default() });
    world.return_to(&disks).await;
    world.produce(12..14).await?;
    world.restart(NodeId(1)).await;
    world.bucket.set_faults(StoreFaults::default());

    world.wait_for_problem(&format!("take-over {old:016x} --discard-newer")).await?;
    sleep(2 * TWO_SWEEPS).await;
    world.expect([0, 1, 12, 13]).await?;
    world.restart(NodeId(1)).await;
    world.wait_for_problem("including records of orders").await?;
    let admin = world.client.admin();
    ensure!(admin.take_over_archive(old).await.is_err());
    admin.restore_archived_topic(old, &ORDERS, &COPY, |_| ()).await?;
    admin.take_over_archive_and_discard_newer(old).await?;
    world.wait_until_healthy().await?;
    world.expect_no_orphans(&[ORDERS, COPY]).await?;

    let second = world.second().await;
    second.restore(world.cluster_id()).await?;
    ensure!(second.numbers(&COPY).await? == [0, 1, 2, 3]);
    second.expect([0, 1, 12, 13]).await
}

async fn topic_that_older_disks_lack_is_kept_and_can_be_restored(mut world: World) -> Result<()> {
    let (disks, old) = (world.snapshot(), world.cluster_id());
    world.archive(0..40).await?;
    world.return_to(&disks).await;
    world.wait_for_problem("--discard-newer").await?;
    sleep(2 * TWO_SWEEPS).await;
    world.wait_for_problem("including records of orders").await?;
    world.client.admin().restore_archived_topic(old, &ORDERS, &ORDERS, |_| ()).await?;
    world.expect(0..40).await
}

async fn topic_that_is_not_tiered_on_older_disks_is_named_and_takes_its_records_back(mut world: World) -> Result<()> {
    world.create(tiered(COPY)).await?;
    world.create(NewTopic::new(ORDERS).partitions(1)).await?;
    world.produce(0..2).await?;
    sleep(TWO_ROUNDS).await;
    let disks = world.snapshot();
    world.set(&ORDERS, TIERED, "true").await?;
    world.produce(2..4).await?;
    sleep(TWO_SWEEPS).await;

    world.return_to(&disks).await;
    world.wait_for_problem("tier these topics again, since they may lack records too: orders").await?;
    world.set(&ORDERS, TIERED, "true").await?;
    sleep(TWO_SWEEPS).await;
    let problems = world.problems().await;
    ensure!(!problems.concat().contains("orders"), "{problems:?}");
    world.expect(0..4).await
}

async fn new_mirror_copies_records_that_were_taken_back(mut world: World) -> Result<()> {
    world.archive(0..2).await?;
    let disks = world.snapshot();
    // The lost records have a higher epoch than those that will follow them, and fill objects, which no merge rewrites.
    replace_leader(&world, 4).await;
    world.produce(2..70).await?;
    sleep(TWO_SWEEPS).await;
    world.return_to(&disks).await;
    sleep(TWO_SWEEPS).await;
    world.produce(70..72).await?;
    replace_leader(&world, 4).await;

    let standby = world.mirror().await?;
    // A new follower continues from the highest epoch that was copied.
    replace_leader(&standby, 1).await;
    world.produce(72..74).await?;
    sleep(secs(10)).await;
    standby.expect(0..74).await
}

async fn mirror_continues_after_a_repair_from_the_bucket(world: World) -> Result<()> {
    world.create(tiered(ORDERS).replication_factor(1)).await?;
    world.produce(0..10).await?;
    world.wait_until_evicted(&ORDERS).await?;
    let standby = world.mirror().await?;

    let plan = lose_replica(&world).await?;
    world.client.admin().repair(&plan, WithoutSurvivor::ContinueEmpty).await?;
    sleep(secs(30)).await;
    world.produce(10..12).await?;
    sleep(secs(30)).await;
    standby.expect(0..12).await
}

async fn fork_stays_reported_when_the_controller_moves(mut world: World) -> Result<()> {
    world.archive(0..2).await?;
    let disks = world.snapshot();
    world.produce(2..4).await?;
    sleep(TWO_SWEEPS).await;
    for node in world.cluster.nodes() {
        world.cluster.configure(node, |config| {
            (config.archive.recovery_interval_ms, config.archive.delete_delay_ms) = (60_000, 3_600_000);
        });
    }
    world.return_to(&disks).await;
    world.wait_for_problem("--discard-newer").await?;

    for _ in 0..3 {
        world.restart(controller_leader(&world)?).await;
        sleep(secs(10)).await;
        let problems = world.problems().await;
        ensure!(problems.concat().contains("--discard-newer"), "{problems:?}");
    }
    Ok(())
}

async fn only_survivor_archives_after_a_repair_that_forks(world: World) -> Result<()> {
    world.archive(0..2).await?;
    let survivor = controller_leader(&world)?;
    world.cluster.kill(survivor);
    sleep(secs(5)).await;
    world.create(tiered(COPY).replication_factor(2)).await?;
    sleep(TWO_SWEEPS).await;
    world.stop();
    world.cluster.start(survivor).await;
    sleep(secs(10)).await;

    repair(&world).await?;
    world.wait_for_problem("including records of copy").await?;
    let produced_ms = world.cluster.now_ms();
    world.produce(2..4).await?;
    world.wait_until_evicted(&ORDERS).await?;
    ensure!(world.restorable_ms().await > produced_ms);
    Ok(())
}

async fn topic_deleted_just_before_a_crash_causes_no_fork(world: World) -> Result<()> {
    let id = world.cluster_id();
    world.archive(0..40).await?;
    world.client.admin().delete_topic(&ORDERS).await?;
    world.restart(NodeId(1)).await;
    world.expect_no_orphans(&[]).await?;
    ensure!(world.cluster_id() == id && world.problems().await.is_empty());
    Ok(())
}

async fn deleted_topic_keeps_its_objects_for_its_grace_period(world: World) -> Result<()> {
    let (admin, id) = (world.client.admin(), world.cluster_id());
    world.archive(0..40).await?;
    world.set(&ORDERS, "delete.grace.ms", "60000").await?;
    admin.delete_topic(&ORDERS).await?;
    sleep(2 * TWO_SWEEPS).await;
    admin.undelete_topic(&ORDERS, None, None).await?;
    world.produce(40..50).await?;
    world.wait_until_evicted(&ORDERS).await?;
    world.expect(0..50).await?;

    admin.delete_topic(&ORDERS).await?;
    world.expect_no_orphans(&[]).await?;
    ensure!(world.cluster_id() == id);
    Ok(())
}

async fn older_disks_with_a_shorter_retention_delete_no_object(mut world: World) -> Result<()> {
    world.archive(0..2).await?;
    world.set(&ORDERS, "retention.ms", "20000").await?;
    let disks = world.snapshot();
    world.set(&ORDERS, "retention.ms", "unlimited").await?;
    sleep(2 * TWO_SWEEPS).await;
    world.return_to(&disks).await;
    sleep(2 * TWO_SWEEPS).await;
    ensure!(!world.bucket.objects(RECORDS).is_empty());
    world.wait_for_problem("--discard-newer").await
}

async fn older_disks_are_noticed_after_their_metadata_has_caught_up(mut world: World) -> Result<()> {
    world.archive(0..2).await?;
    world.set(&ORDERS, "retention.ms", "20000").await?;
    let disks = world.snapshot();
    world.set(&ORDERS, "retention.ms", "unlimited").await?;
    sleep(2 * TWO_SWEEPS).await;
    world.bucket.set_faults(StoreFaults { failing_percent: 100, ..StoreFaults::default() });
    world.return_to(&disks).await;
    for bytes in ["1GB", "2GB", "3GB"] {
        world.set(&ORDERS, "retention.bytes", bytes).await?;
    }
    world.bucket.set_faults(StoreFaults::default());
    world.wait_for_problem("--discard-newer").await?;
    sleep(2 * TWO_SWEEPS).await;
    ensure!(!world.bucket.objects(RECORDS).is_empty());
    Ok(())
}

async fn second_return_to_the_same_disks_names_the_history_of_the_first(mut world: World) -> Result<()> {
    world.archive(0..2).await?;
    let disks = world.snapshot();
    let mut abandoned = 0;
    for numbers in [2..4, 4..6] {
        world.produce(numbers).await?;
        sleep(TWO_SWEEPS).await;
        abandoned = world.cluster_id();
        world.return_to(&disks).await;
        sleep(TWO_SWEEPS).await;
    }
    world.wait_for_problem(&format!("{abandoned:016x}")).await
}

async fn repair_does_not_take_an_empty_mount_point_for_the_bucket(world: World) -> Result<()> {
    world.upload_rarely().await;
    world.create(tiered(ORDERS).replication_factor(1)).await?;
    world.produce(0..10).await?;
    sleep(2 * TWO_ROUNDS).await;
    let (admin, id) = (world.client.admin(), world.cluster_id());
    let repair = async {
        let plan = lose_replica(&world).await?;
        ensure!(plan.groups[0].archived.as_ref().is_some_and(|archived| archived.problem.is_some()), "{plan:?}");
        admin.repair(&plan, WithoutSurvivor::ContinueEmpty).await?;
        sleep(secs(120)).await;
        world.produce(100..120).await
    };
    world.unmounted(repair).await?;

    world.wait_for_problem("--discard-newer").await?;
    admin.restore_archived_topic(id, &ORDERS, &COPY, |_| ()).await?;
    ensure!(world.numbers(&COPY).await? == Vec::from_iter(0..10));
    Ok(())
}

async fn older_disks_keep_their_records_while_an_object_is_damaged(mut world: World) -> Result<()> {
    world.create(NewTopic::new(ORDERS).partitions(1).setting(TIERED, "true")).await?;
    world.produce(0..100).await?;
    sleep(TWO_SWEEPS).await;
    let disks = world.snapshot();
    world.produce(100..110).await?;
    sleep(TWO_SWEEPS).await;
    world.flip_bit(world.bucket.objects(RECORDS).keys().nth(1).unwrap(), 100);

    world.return_to(&disks).await;
    sleep(TWO_SWEEPS).await;
    ensure!(world.numbers(&ORDERS).await?.starts_with(&Vec::from_iter(0..100)));
    Ok(())
}

async fn damaged_wal_entries_are_read_from_their_objects(world: World) -> Result<()> {
    world.create(NewTopic::new(ORDERS).partitions(1).setting(TIERED, "true")).await?;
    world.produce(0..60).await?;
    sleep(TWO_SWEEPS).await;
    let world = repair_wal(world, &[5, 40]).await?;
    world.wait_until_healthy().await?;
    world.produce(60..61).await?;
    world.expect(0..61).await
}

async fn damaged_wal_entries_that_are_compacted_bring_back_no_older_value(world: World) -> Result<()> {
    world.create(compacted(NewTopic::new(ORDERS).partitions(1))).await?;
    world.produce(0..20).await?;
    sleep(TWO_SWEEPS).await;
    let world = repair_wal(world, &[2, 15]).await?;
    sleep(TWO_SWEEPS).await;
    world.expect(10..20).await
}

async fn damaged_transaction_in_the_wal_stays_in_its_pack(world: World) -> Result<()> {
    world.upload_rarely().await;
    world.create(tiered(ORDERS)).await?;
    world.produce(0..12).await?;
    world.begin(12).await?.commit().await?;
    world.produce(13..20).await?;
    sleep(TWO_ROUNDS).await;
    let id = world.cluster_id();
    let world = repair_wal(world, &[12, 15]).await?;
    world.wait_for_problem("--discard-newer").await?;
    sleep(2 * TWO_SWEEPS).await;
    world.client.admin().restore_archived_topic(id, &ORDERS, &COPY, |_| ()).await?;
    ensure!(world.numbers(&COPY).await? == Vec::from_iter(0..20));
    Ok(())
}

async fn damaged_wal_entries_return_from_objects_and_packs(mut world: World) -> Result<()> {
    world.upload_rarely().await;
    world.create(NewTopic::new(ORDERS).partitions(1).setting(TIERED, "true")).await?;
    world.produce(0..40).await?;
    sleep(TWO_SWEEPS).await;
    world.produce(40..45).await?;
    sleep(TWO_ROUNDS).await;
    let (id, before) = (world.cluster_id(), read(&world.client, &ORDERS).await?);

    damage_wal(&mut world, &[5, 41, 42, 44]).await;
    let notes = repair(&world).await?;
    ensure!(notes.contains("offsets 5 to 5 are copied back"), "{notes}");
    ensure!(read(&world.client, &ORDERS).await? == before);
    world.produce(45..80).await?;
    sleep(TWO_SWEEPS).await;
    ensure!(world.cluster_id() == id);
    world.wait_until_healthy().await?;
    world.expect(0..80).await
}

async fn damaged_wal_is_not_repaired_while_the_bucket_is_an_empty_mount_point(mut world: World) -> Result<()> {
    world.upload_rarely().await;
    world.create(tiered(ORDERS)).await?;
    world.produce(0..20).await?;
    sleep(TWO_ROUNDS).await;
    damage_wal(&mut world, &[12]).await;

    let attempt = async {
        world.restart(NodeId(1)).await;
        sleep(secs(10)).await;
        repair(&world).await
    };
    ensure!(world.unmounted(attempt).await.is_err());
    sleep(secs(10)).await;
    repair(&world).await?;
    world.expect(0..20).await
}

async fn wal_repair_leaves_the_age_of_earlier_records(world: World) -> Result<()> {
    world.create(NewTopic::new(ORDERS).partitions(1).setting("retention.ms", "3600000")).await?;
    world.produce(0..3).await?;
    sleep(TWO_ROUNDS).await;
    let world = repair_wal(world, &[2]).await?;
    sleep(TWO_SWEEPS).await;
    world.expect(0..2).await
}

async fn damaged_chunk_is_compacted_again_from_its_originals(world: World) -> Result<()> {
    world.cluster.configure(NodeId(1), |config| config.archive.url = None);
    world.restart(NodeId(1)).await;
    world.create(NewTopic::new(ORDERS).partitions(1).setting("cleanup.policy", "compact")).await?;
    world.produce(0..20).await?;
    world.set(&ORDERS, "max.compaction.lag.ms", "1000").await?;
    sleep(TWO_SWEEPS).await;
    world.expect(10..20).await?;
    let node = world.cluster.node(NodeId(1)).unwrap();
    node.partitions().all().values().next().unwrap().log()?.roll().await;
    world.restart(NodeId(1)).await;
    sleep(TWO_ROUNDS).await;

    let disk = world.cluster.disk(NodeId(1));
    let (path, _) = disk.files().into_iter().rfind(|(path, _)| path.ends_with(".seg")).unwrap();
    let position = disk.content(&path).unwrap().windows(7).rposition(|bytes| bytes == b"00015 x").unwrap();
    disk.flip_bit(&path, position as u64, 0);
    ensure!(!world.scrub_is_intact().await?);
    ensure!(repair(&world).await?.contains("originals"));
    world.expect(10..20).await
}

async fn plan_that_relies_on_a_pack_is_refused_once_that_is_lost(mut world: World) -> Result<()> {
    world.upload_rarely().await;
    world.create(tiered(ORDERS)).await?;
    world.produce(0..20).await?;
    sleep(TWO_ROUNDS).await;
    damage_wal(&mut world, &[12]).await;

    let plan = world.client.admin().plan_repair().await?;
    world.bucket.objects("/packs/").keys().for_each(|name| world.bucket.set_object(name, None));
    ensure!(world.client.admin().repair(&plan, WithoutSurvivor::Skip).await.is_err());
    Ok(())
}

async fn fork_for_one_damaged_partition_does_not_block_the_repair_of_another(mut world: World) -> Result<()> {
    world.upload_rarely().await;
    world.create(tiered(ORDERS)).await?;
    world.create(tiered(COPY)).await?;
    world.begin(0).await?.commit().await?;
    world.produce(1..3).await?;
    for number in 10..13 {
        world.client.publish(Record::new(COPY, value(number))).await?;
    }
    sleep(TWO_ROUNDS).await;
    damage_wal(&mut world, &[0, 11]).await;

    // The node may have to register again between the two partitions.
    wait_for("the repair", async || repair(&world).await.ok()).await?;
    world.expect(1..3).await?;
    let found = world.numbers(&COPY).await?;
    ensure!(found == [10, 11, 12], "{found:?}");
    Ok(())
}
