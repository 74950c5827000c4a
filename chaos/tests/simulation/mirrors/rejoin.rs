//! A former primary that returns after a failover.

use super::{pair::*, *};
use highwater::{
    NewQueue, NewTopic, NodeId, Record,
    client::{MirrorState, Promotion, PromotionMode},
};

async fn wait_for_side_topic(site: &Site) {
    wait_for("the side topic", async || site.admin.describe_topic(&SIDE_TOPIC).await.ok()).await.unwrap();
}

#[test]
fn former_primary_keeps_the_shared_history_through_a_second_failover() {
    on_pair(async |east, west| {
        east.write_backlog(&ORDERS).await;
        east.commit(7).await;
        west.wait_until_copied().await;
        west.set_throttled(true).await;
        west.pause().await;
        east.write(&ORDERS, &["unmirrored"]).await;
        east.stop();
        west.promote(PromotionMode::Forced).await;

        east.start().await;
        wait_for_side_topic(east).await;
        west.stop();
        east.promote(PromotionMode::Forced).await;
        east.write(&ORDERS, &["new"]).await;

        let records = read(&east.client, &ORDERS).await.unwrap();
        assert_eq!(Vec::from_iter(records.iter().map(|record| record.1)), Vec::from_iter(0..=BACKLOG_RECORDS as u64));
        assert!(east.committed().await.is_some_and(|offset| offset <= 7));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(east.values(&SIDE_TOPIC).await, ["unmirrored"]);
    });
}

#[test]
fn former_primary_fetches_only_the_difference_and_keeps_its_own_settings() {
    on_pair(async |east, west| {
        let own_setting = ("local.retention.bytes".to_owned(), "5000000".to_owned());
        east.admin.alter_topic(&ORDERS, vec![(own_setting.0.clone(), Some(own_setting.1.clone()))], 0).await.unwrap();
        east.write_backlog(&ORDERS).await;
        west.wait_until_copied().await;
        west.set_throttled(true).await;
        west.pause().await;
        east.write(&ORDERS, &["unmirrored"]).await;
        west.promote(PromotionMode::Forced).await;
        west.write(&ORDERS, &["new"]).await;

        // The throttle allows a tenth of the history in this time.
        sleep(Duration::from_secs(25)).await;
        assert!(east.values(&ORDERS).await == west.values(&ORDERS).await);
        assert_eq!(east.values(&SIDE_TOPIC).await, ["unmirrored"]);
        assert!(east.admin.describe_topic(&ORDERS).await.unwrap().settings.contains(&own_setting));
        assert_eq!(status(&east.admin).await.unwrap().all_problems(), [""; 0]);
    });
}

#[test]
fn side_topic_has_the_committed_transaction_that_the_failover_has_aborted() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["shared"]).await;
        let mut transaction = east.client.transaction();
        transaction.send(Record::new(ORDERS, "booked")).await.unwrap();
        transaction.write_records().await.unwrap();
        west.wait_until_copied().await;
        west.pause().await;
        transaction.commit().await.unwrap();

        west.promote(PromotionMode::Forced).await;
        wait_for_side_topic(east).await;
        east.wait_until_copied().await;
        assert_eq!(east.values(&ORDERS).await, ["shared"]);
        assert!(east.client.publish(Record::new(SIDE_TOPIC, "late")).await.is_err());
        assert_eq!(east.values(&SIDE_TOPIC).await, ["booked"]);
    });
}

#[test]
fn former_primary_acknowledges_no_write_to_a_mirrored_name() {
    on_pair(async |east, west| {
        let [uncopied, new] = ["uncopied", "new"].map(|name| name.parse::<TopicName>().unwrap());
        let mut transaction = east.client.transaction();
        transaction.send(Record::new(ORDERS, "open")).await.unwrap();
        transaction.write_records().await.unwrap();
        west.wait_until_copied().await;
        west.pause().await;
        east.admin.create_topic(NewTopic::new(uncopied.clone()).partitions(1)).await.unwrap();
        east.write(&uncopied, &["unmirrored"]).await;

        west.promote(PromotionMode::Forced).await;
        east.wait_for_state(MirrorState::Mirroring).await;
        assert!(transaction.commit().await.is_err());
        let write = east.client.publish(Record::new(uncopied.clone(), "late")).await;
        assert!(write.unwrap_err().to_string().contains("read-only copy"));
        let create = east.admin.create_topic(NewTopic::new(new)).await;
        assert!(create.unwrap_err().to_string().contains("mirror dr"));

        // The new primary's topic of the same name replaces it.
        west.admin.create_topic(NewTopic::new(uncopied.clone()).partitions(1)).await.unwrap();
        west.write(&uncopied, &["new"]).await;
        sleep(Duration::from_secs(20)).await;
        assert_eq!(east.values(&uncopied).await, ["new"]);
        assert_eq!(east.values(&"uncopied.unmirrored".parse().unwrap()).await, ["unmirrored"]);
    });
}

#[test]
fn clusters_that_fail_over_twice_find_the_records_that_differ() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["shared"]).await;
        west.wait_until_copied().await;
        west.pause().await;
        east.write(&ORDERS, &["east 1", "east 2"]).await;
        east.stop();
        west.promote(PromotionMode::Forced).await;
        west.write(&ORDERS, &["west"]).await;

        // The second failover comes before the former primary has set its records aside.
        east.start().await;
        east.wait_for_state(MirrorState::Mirroring).await;
        west.stop();
        east.promote(PromotionMode::Forced).await;
        west.start().await;
        west.wait_for_state(MirrorState::Mirroring).await;
        west.wait_until_copied().await;

        assert_eq!(west.values(&ORDERS).await, ["shared", "east 1", "east 2"]);
        assert_eq!(west.values(&SIDE_TOPIC).await, ["west"]);
    });
}

#[test]
fn work_whose_results_are_set_aside_is_repeated_after_a_second_promotion() {
    let modes = [PromotionMode::Forced, PromotionMode::Switchover];
    for (mode, diverged) in modes.into_iter().flat_map(|mode| [(mode, RESULTS), (mode, ORDERS)]) {
        on_pair(async |east, west| {
            east.admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await.unwrap();
            east.write(&ORDERS, &["first", "second"]).await;
            west.wait_until_copied().await;
            west.pause().await;
            assert_eq!(east.next_job().await, "first");
            east.commit(1).await;
            east.write(&diverged, &["unmirrored"]).await;
            east.stop();
            west.promote(PromotionMode::Forced).await;

            let transaction = west.begin(&RESULTS).await;
            east.start().await;
            sleep(Duration::from_secs(20)).await;
            match mode {
                PromotionMode::Forced => west.stop(),
                _ => transaction.commit().await.unwrap(),
            }
            east.promote(mode).await;
            sleep(Duration::from_secs(10)).await;
            assert_eq!((east.committed().await, &*east.next_job().await), (Some(0), "first"), "{mode:?}");
        });
    }
}

#[test]
fn former_primary_that_has_deleted_shared_records_is_reported_until_it_has_them_again() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first", "second"]).await;
        west.wait_until_copied().await;
        west.pause().await;
        east.admin.delete_records(&ORDERS, 0, 1).await.unwrap();
        west.promote(PromotionMode::Forced).await;

        sleep(Duration::from_secs(20)).await;
        let plan = east.admin.promote_mirror(MIRROR, Promotion::new(PromotionMode::Switchover)).await.unwrap();
        assert!(plan.blockers.concat().contains("lacks the source's oldest records"), "{plan:?}");
        sleep(Duration::from_secs(100)).await;
        let plan = east.admin.promote_mirror(MIRROR, Promotion::new(PromotionMode::Switchover)).await.unwrap();
        assert!(plan.blockers.concat().contains("deleted the offsets 0 to 0"), "{plan:?}");
        east.admin.resync_mirror(MIRROR, &[ORDERS]).await.unwrap();
        east.wait_until_copied().await;
        east.switch_over().await;
        assert_eq!(east.values(&ORDERS).await, ["first", "second"]);
    });
}

#[test]
fn former_primary_that_returns_from_a_disk_snapshot_sets_its_other_records_aside() {
    for deleted in [0, 2] {
        on_pair(async |east, west| {
            east.write(&ORDERS, &["first"]).await;
            sleep(Duration::from_secs(2)).await;
            let snapshot = east.cluster.disk(NodeId(1)).snapshot();
            east.write(&ORDERS, &["second", "third"]).await;
            west.wait_until_copied().await;
            east.stop();
            west.promote(PromotionMode::Forced).await;

            west.admin.delete_records(&ORDERS, 0, deleted).await.unwrap();
            west.stop();
            east.cluster.restore_disk(NodeId(1), &snapshot);
            east.start().await;
            east.cluster.client().await.publish(Record::new(ORDERS, "stray")).await.unwrap();
            west.start().await;
            east.wait_for_state(MirrorState::Mirroring).await;
            east.wait_until_copied().await;
            assert_eq!(east.values(&ORDERS).await, west.values(&ORDERS).await);
            assert!(east.values(&SIDE_TOPIC).await.contains(&"stray".into()));
        });
    }
}

#[test]
fn compacted_topic_keeps_its_shared_history_while_the_new_primary_has_all_tombstones() {
    on_pair(async |east, west| {
        let settings = [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1000")];
        let table = TopicName::from_static("table");
        let topic = settings
            .iter()
            .fold(NewTopic::new(table.clone()).partitions(1), |topic, (name, value)| topic.setting(*name, *value));
        east.admin.create_topic(topic).await.unwrap();
        let put = async |site: &Site, key: &str, value: &str| {
            site.client.publish(Record::new(table.clone(), value.to_owned()).key(key.to_owned())).await.unwrap();
        };
        put(east, "a", "shared").await;
        west.wait_until_copied().await;
        west.pause().await;
        put(east, "b", "unmirrored").await;
        east.stop();
        west.promote(PromotionMode::Forced).await;
        put(west, "c", "old").await;
        put(west, "c", "new").await;
        wait_for("compaction", async || (west.values(&table).await.len() == 2).then_some(())).await.unwrap();

        east.start().await;
        east.wait_for_state(MirrorState::Mirroring).await;
        east.wait_until_copied().await;
        assert_eq!(east.values(&table).await, ["shared", "new"]);
        assert_eq!(east.values(&"table.unmirrored".parse().unwrap()).await, ["unmirrored"]);
    });
}

#[test]
fn offsets_of_groups_move_from_the_side_topic_to_its_successor() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first", "second"]).await;
        east.commit(1).await;
        west.wait_until_copied().await;
        west.pause().await;
        east.write(&ORDERS, &["unmirrored"]).await;
        west.promote(PromotionMode::Forced).await;
        wait_for_side_topic(east).await;
        east.wait_until_copied().await;
        assert!(east.admin.committed(&AUDIT, &SIDE_TOPIC).await.unwrap().is_empty());
        assert_eq!(east.committed().await, Some(1));
    });
}

#[test]
fn primary_that_is_promoted_by_force_does_not_yield_to_a_stale_cluster() {
    on_pair(async |east, west| {
        west.switch_over().await;
        east.wait_until_copied().await;
        west.stop();
        east.promote(PromotionMode::Forced).await;
        east.stop();

        west.start().await;
        west.promote(PromotionMode::Forced).await;
        west.write(&ORDERS, &["live"]).await;
        east.start().await;
        wait_for_status(&west.admin, |status| status.all_problems().concat().contains("both clusters")).await.unwrap();
        west.promote(PromotionMode::Forced).await;
        east.wait_for_state(MirrorState::Mirroring).await;
        east.wait_until_copied().await;
        assert_eq!(east.values(&ORDERS).await, ["live"]);
    });
}

#[test]
fn copy_that_begins_within_a_batch_is_not_taken_for_different() {
    on_cluster(1, async |first| {
        let west = Site::new(first.start_second_cluster().await).await;
        let east = Site::new(first).await;
        east.admin.create_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
        let records = (0..10).map(|number| east.client.publish(Record::new(ORDERS, number.to_string())));
        futures_util::future::try_join_all(records).await.unwrap();
        east.admin.delete_records(&ORDERS, 0, 7).await.unwrap();

        west.mirror(&east).await;
        west.switch_over().await;
        east.wait_until_copied().await;
        assert!(east.admin.describe_topic(&SIDE_TOPIC).await.is_err());
    });
}

#[test]
fn producer_that_outlives_a_rejoin_is_not_taken_for_repeating_its_first_record() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["shared"]).await;
        west.wait_until_copied().await;
        west.pause().await;
        east.write(&ORDERS, &["unmirrored"]).await;
        west.promote(PromotionMode::Forced).await;
        wait_for_side_topic(east).await;
        east.wait_until_copied().await;
        east.switch_over().await;

        // The first attempts may still go to the side topic.
        wait_for("a write", async || east.client.publish(Record::new(ORDERS, "new")).await.ok()).await.unwrap();
        assert_eq!(east.values(&ORDERS).await, ["shared", "new"]);
    });
}
