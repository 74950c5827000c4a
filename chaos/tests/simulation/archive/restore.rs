//! The restore of a whole cluster from the bucket.

use super::*;
use highwater::{
    Transaction,
    client::ClusterRestore,
    types::security::{Acl, Operation, PatternType, ResourceType, UserName},
};

tests! {
    3: cluster_is_restored_with_its_positions_and_users_without_a_download,
    1: drill_leaves_the_original_untouched_until_it_is_taken_over,
    1: restored_cluster_deletes_nothing_of_a_stopped_original,
    1: original_leaves_the_bucket_alone_after_a_take_over,
    1: aborts_stay_apart_where_a_restored_log_reuses_offsets,
    1: open_transaction_is_aborted_and_the_records_after_it_are_restored,
    1: transaction_that_holds_back_more_than_the_packs_take_is_reported,
    1: objects_stay_while_the_newest_manifest_lists_them,
    3: late_manifests_of_former_leaders_change_nothing,
    1: lost_pack_is_reported_and_no_position_is_beyond_the_records,
    3: interrupted_restore_continues_and_its_cluster_can_be_restored_too,
    1: clusters_are_listed_although_the_requests_to_the_bucket_take_over_30_s,
}

impl World {
    pub(crate) async fn restore(&self, source: u64) -> Result<ClusterRestore> {
        Ok(self.client.admin().restore_cluster(source, |_| ()).await?)
    }

    /// Begins a transaction, and writes one record to `orders`.
    pub(crate) async fn begin(&self, number: u64) -> Result<Transaction> {
        let mut transaction = self.client.transaction();
        transaction.send(Record::new(ORDERS, value(number))).await?;
        transaction.write_records().await?;
        Ok(transaction)
    }
}

pub(crate) async fn cluster_is_restored_with_its_positions_and_users_without_a_download(world: World) -> Result<()> {
    world.upload_rarely().await;
    let (admin, audit, plain) =
        (world.client.admin(), GroupName::from_static("audit"), TopicName::from_static("plain"));
    let alice: UserName = "alice".parse()?;
    let acl = Acl::allow("User:alice".parse()?, Operation::Read, ResourceType::Topic, PatternType::Literal, "orders");
    admin.set_password(&alice, "a long password").await?;
    admin.create_acls([acl.clone()]).await?;
    world.create(tiered(ORDERS).setting("retention.bytes", "123456789")).await?;
    world.create(NewTopic::new(plain.clone()).partitions(2)).await?;
    world.client.publish(Record::new(plain.clone(), "lost")).await?;
    admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
    let schedule = admin.ensure_schedule(&ORDERS).await?;

    world.produce(0..100).await?;
    let mut transaction = world.client.transaction();
    transaction.send(Record::new(ORDERS, value(999))).await?;
    transaction.write_records().await?;
    transaction.abort();
    sleep(secs(1)).await;
    world.produce(100..103).await?;
    world
        .client
        .publish(Record::new(ORDERS, value(103)).deliver_at(&schedule, world.cluster.now_ms() + 60_000))
        .await?;
    ensure!(world.work(30).await? == Vec::from_iter(0..30));
    world.client.consumer().subscribe(audit.clone(), [ORDERS]).await?.close().await?;
    admin.reset_group(&audit, &[ORDERS], Position::Offset(42)).await?;
    sleep(TWO_ROUNDS).await;
    let (source, original) = (world.cluster_id(), admin.describe_topic(&ORDERS).await?);
    ensure!(world.storage(&ORDERS).await?[0].archived_end < Some(105), "the last records are in packs only");
    world.stop();

    let second = world.second().await;
    let admin = second.client.admin();
    ensure!(admin.archived_clusters().await?.iter().any(|it| it.id == source && it.name.as_deref() == Some("test")));
    world.bucket.set_faults(StoreFaults {
        failing_percent: 100,
        only: Some(("get", RECORDS)),
        ..StoreFaults::default()
    });
    let report = second.restore(source).await?;
    world.bucket.set_faults(StoreFaults::default());

    let ends: Vec<_> =
        report.partitions.iter().map(|it| (it.topic.as_str(), it.end, it.appended_ms.is_some())).collect();
    ensure!(
        ends == [("orders", 105, true), ("orders.later", 1, true), ("plain", 0, false), ("plain", 0, false)],
        "{ends:?}"
    );
    ensure!(report.notes.len() == 1 && report.notes[0].ends_with("plain"), "{:?}", report.notes);
    let restored = admin.describe_topic(&ORDERS).await?;
    let without_queues =
        |settings: Vec<(String, String)>| Vec::from_iter(settings.into_iter().filter(|it| !it.0.starts_with("queue")));
    ensure!((restored.id, without_queues(restored.settings)) == (original.id, without_queues(original.settings)));
    ensure!(admin.committed(&audit, &ORDERS).await?[&0] == 42);
    ensure!(admin.users().await?.users[0].name == alice && admin.acls(Default::default()).await? == [acl]);

    second.expect(0..103).await?;
    second.produce(104..106).await?;
    ensure!(second.work(76).await? == Vec::from_iter(30..106));

    // A finished restore brings back nothing that was deleted since.
    admin.delete_user(&alice).await?;
    admin.delete_topic(&plain).await?;
    let repeated = second.restore(source).await?;
    ensure!(repeated.partitions == report.partitions && repeated.notes.concat().contains("nothing was changed"));
    ensure!(admin.users().await?.users.is_empty());
    ensure!(admin.describe_topic(&plain).await.is_err());
    Ok(())
}

pub(crate) async fn drill_leaves_the_original_untouched_until_it_is_taken_over(world: World) -> Result<()> {
    world.archive(0..60).await?;
    let source = world.cluster_id();
    let originals = || world.bucket.objects(&format!("{source:016x}{RECORDS}"));
    world.expect_no_orphans(&[ORDERS]).await?;
    let before = originals();

    let drill = world.second().await;
    drill.restore(source).await?;
    drill.expect(0..60).await?;
    sleep(TWO_ROUNDS).await;
    drill.client.admin().delete_topic(&ORDERS).await?;
    sleep(2 * TWO_SWEEPS).await;
    ensure!(originals() == before);
    let refused = drill.client.admin().take_over_archive(source).await.err().context("the original is running")?;
    ensure!(refused.to_string().contains("may be running"), "{refused}");
    world.expect(0..60).await?;
    world.produce(60..61).await?;
    sleep(TWO_ROUNDS).await;

    world.stop();
    sleep(secs(5)).await;
    let refused = drill.client.admin().take_over_archive(source).await.err().context("the drill is outdated")?;
    ensure!(refused.to_string().contains("offsets 60 to 60 of orders/0"), "{refused}");

    let successor = drill.second().await;
    successor.restore(source).await?;
    let refused = successor.restore(drill.cluster_id()).await.err().context("it holds another restore")?;
    ensure!(refused.to_string().contains("was restored here"), "{refused}");
    successor.client.admin().take_over_archive(source).await?;
    successor.client.admin().delete_topic(&ORDERS).await?;
    sleep(2 * TWO_SWEEPS).await;
    let left = world.bucket.objects(&format!("{source:016x}/"));
    ensure!(
        left.keys().all(|name| name.contains("/nodes/") || name.contains("/successor/") || name.contains("/restored/")),
        "{:?}",
        left.keys()
    );
    Ok(())
}

pub(crate) async fn restored_cluster_deletes_nothing_of_a_stopped_original(world: World) -> Result<()> {
    world.archive(0..60).await?;
    let source = world.cluster_id();
    world.stop();
    sleep(secs(1)).await;
    let originals = || world.bucket.objects(&format!("{source:016x}/"));
    let before = originals();

    let second = world.second().await;
    second.restore(source).await?;
    // A cluster begins to sweep only after it has seen a tiered topic.
    sleep(TWO_ROUNDS).await;
    second.client.admin().delete_topic(&ORDERS).await?;
    sleep(2 * TWO_SWEEPS).await;
    let after = originals();
    ensure!(
        before.iter().all(|(name, bytes)| after.get(name) == Some(bytes)),
        "only these are left: {:?}",
        after.keys()
    );
    Ok(())
}

pub(crate) async fn original_leaves_the_bucket_alone_after_a_take_over(world: World) -> Result<()> {
    world.archive(0..60).await?;
    let source = world.cluster_id();
    world.stop();
    sleep(secs(5)).await;
    let successor = world.second().await;
    successor.restore(source).await?;
    successor.client.admin().take_over_archive(source).await?;

    world.cluster.start(NodeId(1)).await;
    world.wait_for_problem("has taken over").await?;
    world.client.admin().delete_topic(&ORDERS).await?;
    sleep(2 * TWO_SWEEPS).await;
    successor.expect(0..60).await
}

pub(crate) async fn aborts_stay_apart_where_a_restored_log_reuses_offsets(world: World) -> Result<()> {
    world.create(tiered(ORDERS)).await?;
    world.produce(0..1).await?;
    // The archive ends at the open transaction, offset 2, and lists an abort at offset 3.
    let (aborted, _open) = (world.begin(1).await?, world.begin(2).await?);
    aborted.abort();
    sleep(2 * TWO_ROUNDS).await;
    let source = world.cluster_id();
    world.stop();
    world.bucket.objects("/packs/").keys().for_each(|name| world.bucket.set_object(name, None));

    let second = world.second().await;
    ensure!(second.restore(source).await?.partitions[0].end == 2);
    second.begin(3).await?.abort();
    sleep(secs(1)).await;
    second.produce(4..5).await?;
    second.wait_until_evicted(&ORDERS).await?;
    second.expect([0, 4]).await
}

pub(crate) async fn open_transaction_is_aborted_and_the_records_after_it_are_restored(world: World) -> Result<()> {
    world.create(tiered(ORDERS)).await?;
    world.produce(0..1).await?;
    let (_open, aborted, committed) = (world.begin(1).await?, world.begin(2).await?, world.begin(3).await?);
    // Their markers are in a later pack than their records.
    sleep(TWO_ROUNDS).await;
    aborted.abort();
    committed.commit().await?;
    world.produce(4..6).await?;
    sleep(2 * TWO_ROUNDS).await;
    ensure!(world.problems().await.is_empty());
    let source = world.cluster_id();
    world.stop();

    let second = world.second().await;
    ensure!(second.restore(source).await?.notes.is_empty());
    second.expect([0, 3, 4, 5]).await?;
    second.begin(6).await?.commit().await?;
    second.produce(7..8).await?;
    second.wait_until_evicted(&ORDERS).await?;
    second.expect([0, 3, 4, 5, 6, 7]).await
}

pub(crate) async fn transaction_that_holds_back_more_than_the_packs_take_is_reported(world: World) -> Result<()> {
    world.create(tiered(ORDERS)).await?;
    let open = world.begin(0).await?;
    world.produce(1..100).await?;
    world.wait_for_problem("because a transaction is open").await?;
    open.commit().await?;
    world.wait_until_healthy().await
}

pub(crate) async fn objects_stay_while_the_newest_manifest_lists_them(world: World) -> Result<()> {
    world.archive(0..60).await?;
    world.bucket.set_faults(StoreFaults {
        failing_percent: 100,
        only: Some(("put", "/manifests/")),
        ..StoreFaults::default()
    });
    world.set(&ORDERS, "retention.bytes", "0").await?;
    sleep(2 * TWO_SWEEPS).await;
    world.wait_for_problem("no manifest can be saved").await?;
    let source = world.cluster_id();
    world.stop();
    world.bucket.set_faults(StoreFaults::default());

    let second = world.second().await;
    second.restore(source).await?;
    second.expect(0..60).await
}

/// redpanda-data/redpanda#9759.
pub(crate) async fn late_manifests_of_former_leaders_change_nothing(world: World) -> Result<()> {
    world.archive(0..30).await?;
    let late = StoreFaults {
        failing_percent: 100,
        late_writes: Some(secs(40)),
        only: Some(("put", "/manifests/")),
        ..StoreFaults::default()
    };
    world.bucket.set_faults(late);
    world.produce(30..60).await?;
    sleep(secs(8)).await;
    world.bucket.set_faults(StoreFaults::default());
    world.cluster.kill(world.cluster.leader(&ORDERS, 0).await);
    world.produce(60..90).await?;
    sleep(secs(45)).await;
    let source = world.cluster_id();
    world.stop();

    let second = world.second().await;
    second.restore(source).await?;
    second.expect(0..90).await
}

pub(crate) async fn lost_pack_is_reported_and_no_position_is_beyond_the_records(world: World) -> Result<()> {
    world.upload_rarely().await;
    world.create(tiered(ORDERS)).await?;
    world.client.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS])).await?;
    world.produce(0..5).await?;
    sleep(TWO_ROUNDS).await;
    world.produce(5..10).await?;
    world.work(8).await?;
    sleep(TWO_ROUNDS).await;
    let source = world.cluster_id();
    world.stop();
    world.bucket.set_object(&world.bucket.objects("/packs/").pop_last().unwrap().0, Some("damaged".into()));

    let second = world.second().await;
    second.create(NewTopic::new("early".parse()?)).await?;
    let refused = second.restore(source).await.err().context("the cluster has a topic")?;
    ensure!(refused.to_string().contains("early"), "{refused}");
    second.client.admin().delete_topic(&"early".parse()?).await?;

    let report = second.restore(source).await?;
    ensure!(report.partitions[0].end == 5 && report.notes.len() == 3, "{report:?}");
    second.produce(10..12).await?;
    ensure!(second.work(2).await? == [10, 11]);
    Ok(())
}

pub(crate) async fn interrupted_restore_continues_and_its_cluster_can_be_restored_too(world: World) -> Result<()> {
    world.upload_rarely().await;
    world.create(compacted(tiered(ORDERS))).await?;
    world.produce(0..50).await?;
    sleep(secs(10)).await;
    world.set(&ORDERS, "max.compaction.lag.ms", "9000000").await?;
    world.produce(50..53).await?;
    sleep(TWO_ROUNDS).await;
    let source = world.cluster_id();
    world.stop();

    let second = world.second().await;
    tokio::select! {
        biased;
        result = second.restore(source) => anyhow::bail!("the restore has not stored its tail: {result:?}"),
        () = world.bucket.next_request("put", RECORDS) => second.stop(),
    }
    for node in second.cluster.nodes() {
        second.cluster.start(node).await;
    }
    second.restore(source).await?;
    second.expect(40..53).await?;
    second.set(&ORDERS, "max.compaction.lag.ms", "1000").await?;
    second.produce(53..55).await?;
    sleep(secs(10)).await;
    let source = second.cluster_id();
    second.stop();

    let third = world.second().await;
    third.restore(source).await?;
    third.expect(45..55).await
}

async fn clusters_are_listed_although_the_requests_to_the_bucket_take_over_30_s(world: World) -> Result<()> {
    world.create(tiered(ORDERS)).await?;
    world.produce(0..10).await?;
    sleep(TWO_ROUNDS).await;
    world.bucket.set_faults(StoreFaults { latency: secs(6), ..StoreFaults::default() });

    let started = tokio::time::Instant::now();
    ensure!(world.client.admin().archived_clusters().await?.len() == 1);
    ensure!(started.elapsed() > secs(30), "the list took only {:?}", started.elapsed());
    world.bucket.set_faults(StoreFaults::default());
    Ok(())
}
