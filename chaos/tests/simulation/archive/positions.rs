//! Positions in the bucket: they never overtake the results of their work.

use super::*;

tests! {
    1: restore_repeats_the_work_whose_results_are_not_uploaded,
    3: restore_repeats_the_work_whose_results_another_node_has_not_uploaded,
    1: position_waits_for_the_transactions_that_were_open_when_it_was_read,
    1: scrub_finds_no_damage_while_positions_wait_for_an_open_transaction,
    1: settled_job_outlives_its_retention_until_its_results_are_saved,
    1: settled_job_outlives_compaction_until_its_results_are_saved,
    1: group_whose_offset_is_not_saved_or_is_deleted_continues_at_the_log_start,
    1: rewind_is_saved_while_positions_are_held_back,
    1: rewind_is_saved_by_a_leader_that_has_saved_no_position_yet,
    1: positions_keep_advancing_in_a_topic_whose_records_never_fill_an_object,
}

const AUDIT: GroupName = GroupName::from_static("audit");

impl World {
    /// Creates `orders` with a queue and a consumer group that have each finished one of three records, and `copy`.
    async fn start_pipeline(&self, orders: NewTopic) -> Result<()> {
        self.create(orders).await?;
        self.create(tiered(COPY)).await?;
        self.client.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
        self.client.consumer().subscribe(AUDIT, [ORDERS]).await?.close().await?;
        self.produce(0..3).await?;
        self.finish(0).await?;
        sleep(2 * TWO_ROUNDS).await;
        Ok(())
    }

    async fn finish(&self, number: u64) -> Result<()> {
        ensure!(self.work(1).await? == [number]);
        self.client.admin().reset_group(&AUDIT, &[ORDERS], Position::Offset(number + 1)).await?;
        Ok(())
    }

    /// Writes more to `copy` than the packs take, while its objects cannot be uploaded.
    async fn write_unsaved_results(&self) -> Result<()> {
        self.bucket.set_faults(failing("put", RECORDS));
        for number in 0..200 {
            self.client.publish(Record::new(COPY, value(number))).await?;
        }
        Ok(())
    }

    async fn expect_saved_rewind(&self, restarts: bool) -> Result<()> {
        self.start_pipeline(tiered(ORDERS)).await?;
        self.client.admin().reset_group(&AUDIT, &[ORDERS], Position::Offset(3)).await?;
        sleep(2 * TWO_ROUNDS).await;

        self.write_unsaved_results().await?;
        if restarts {
            self.restart(NodeId(1)).await;
        }
        self.client.admin().reset_group(&AUDIT, &[ORDERS], Position::Offset(1)).await?;
        sleep(2 * TWO_ROUNDS).await;
        self.expect_restore_at(1).await
    }

    /// Restores the cluster, and checks that its queue and its consumer group continue with this record.
    async fn expect_restore_at(&self, number: u64) -> Result<()> {
        let source = self.cluster_id();
        self.stop();
        self.bucket.set_faults(StoreFaults::default());
        let second = self.second().await;
        second.restore(source).await?;

        let positions = (second.client.admin().committed(&AUDIT, &ORDERS).await?[&0], second.work(1).await?[0]);
        ensure!(positions == (number, number), "the group and the queue continue at {positions:?}");
        Ok(())
    }
}

async fn restore_repeats_the_work_whose_results_are_not_uploaded(world: World) -> Result<()> {
    world.start_pipeline(tiered(ORDERS)).await?;
    world.write_unsaved_results().await?;
    world.finish(1).await?;
    sleep(secs(40)).await;
    let problems = world.problems().await;

    world.expect_restore_at(1).await?;
    ensure!(problems.iter().any(|it| it.contains("would repeat all work") && it.ends_with("copy/0")), "{problems:?}");
    Ok(())
}

async fn restore_repeats_the_work_whose_results_another_node_has_not_uploaded(world: World) -> Result<()> {
    restore_repeats_the_work_whose_results_are_not_uploaded(world).await
}

async fn position_waits_for_the_transactions_that_were_open_when_it_was_read(world: World) -> Result<()> {
    world.start_pipeline(tiered(ORDERS)).await?;
    let mut transaction = world.client.transaction();
    transaction.send(Record::new(COPY, value(1))).await?;
    transaction.write_records().await?;
    world.finish(1).await?;
    sleep(2 * TWO_ROUNDS).await;
    world.expect_restore_at(1).await
}

async fn scrub_finds_no_damage_while_positions_wait_for_an_open_transaction(world: World) -> Result<()> {
    world.start_pipeline(tiered(ORDERS)).await?;
    let mut transaction = world.client.transaction();
    transaction.send(Record::new(COPY, value(1))).await?;
    transaction.write_records().await?;
    world.finish(1).await?;
    sleep(secs(40)).await;
    ensure!(world.scrub_is_intact().await?);
    let problems = world.problems().await;
    ensure!(problems.iter().any(|it| it.contains("would repeat all work")), "{problems:?}");

    world.bucket.set_faults(failing("list", RECORDS));
    ensure!(!world.scrub_is_intact().await?);
    Ok(())
}

async fn settled_job_outlives_its_retention_until_its_results_are_saved(world: World) -> Result<()> {
    world.start_pipeline(tiered(ORDERS).setting("retention.ms", "5000")).await?;
    world.expect(1..3).await?;
    world.write_unsaved_results().await?;
    world.finish(1).await?;
    sleep(2 * TWO_ROUNDS).await;
    world.expect_restore_at(1).await
}

async fn settled_job_outlives_compaction_until_its_results_are_saved(world: World) -> Result<()> {
    world.start_pipeline(compacted(tiered(ORDERS))).await?;
    let mut transaction = world.client.transaction();
    transaction.send(Record::new(COPY, value(1))).await?;
    transaction.write_records().await?;

    // It has the key of the second record.
    world.produce(11..12).await?;
    world.work(3).await?;
    sleep(secs(20)).await;
    world.expect_restore_at(1).await
}

async fn group_whose_offset_is_not_saved_or_is_deleted_continues_at_the_log_start(world: World) -> Result<()> {
    let (admin, new) = (world.client.admin(), GroupName::from_static("new"));
    world.start_pipeline(tiered(ORDERS)).await?;
    world.write_unsaved_results().await?;
    world.finish(1).await?;
    world.client.consumer().subscribe(new.clone(), [ORDERS]).await?.close().await?;
    admin.reset_group(&new, &[ORDERS], Position::Offset(3)).await?;
    admin.delete_records(&ORDERS, 0, 2).await?;
    sleep(TWO_ROUNDS).await;

    let source = world.cluster_id();
    world.stop();
    world.bucket.set_faults(StoreFaults::default());
    let second = world.second().await;
    let notes = second.restore(source).await?.notes;
    for group in [AUDIT, new] {
        ensure!(second.client.admin().committed(&group, &ORDERS).await?.get(&0) == Some(&2), "{group}");
    }
    let named = notes.iter().filter_map(|note| Some(note.split_once("their results may be missing: ")?.1));
    ensure!(named.eq(["billing on orders", "audit"]), "{notes:?}");
    Ok(())
}

async fn rewind_is_saved_while_positions_are_held_back(world: World) -> Result<()> {
    world.expect_saved_rewind(false).await
}

async fn rewind_is_saved_by_a_leader_that_has_saved_no_position_yet(world: World) -> Result<()> {
    world.expect_saved_rewind(true).await
}

async fn positions_keep_advancing_in_a_topic_whose_records_never_fill_an_object(world: World) -> Result<()> {
    world.upload_rarely().await;
    world.create(NewTopic::new(ORDERS).partitions(1).setting(TIERED, "true").setting("retention.ms", "3000")).await?;
    world.client.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
    // Together, they are three times what the packs take.
    for first in (0..180).step_by(3) {
        world.produce(first..first + 3).await?;
        world.work(3).await?;
        sleep(secs(1)).await;
    }
    sleep(secs(40)).await;
    ensure!(world.problems().await.is_empty(), "{:?}", world.problems().await);
    world.expect([]).await
}
