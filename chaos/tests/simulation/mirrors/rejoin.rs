//! A former primary that returns after a failover.

use super::{pair::*, *};
use highwater::{
    NewTopic, Record,
    client::{MirrorState, PromotionMode},
};

async fn wait_for_side_topic(site: &Site) {
    wait_for("the side topic", async || site.admin.describe_topic(&SIDE_TOPIC).await.ok()).await.unwrap();
}

#[test]
fn former_primary_keeps_the_shared_history_and_its_offsets_through_a_second_failover() {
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
        assert_eq!(east.committed().await, Some(7));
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
