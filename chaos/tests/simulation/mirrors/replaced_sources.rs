//! A source, or a topic of it, that is no longer what the standby has copied.

use super::{pair::*, *};
use highwater::{NewTopic, NodeId, Position, Record, types::security::UserName};

#[test]
fn empty_cluster_at_the_address_of_the_source_changes_nothing() {
    on_pair(async |east, west| {
        let alice: UserName = "alice".parse().unwrap();
        east.admin.set_password(&alice, "a long password").await.unwrap();
        east.write(&ORDERS, &["first"]).await;
        west.wait_until_copied().await;
        let _transaction = east.begin(&RESULTS).await;
        east.commit(1).await;
        sleep(Duration::from_secs(5)).await;

        east.stop();
        east.cluster.replace_disk(NodeId(1));
        east.start().await;
        // A client that has known the source rejects its replacement, but a new one cannot tell.
        east.cluster.client().await.admin().create_topic(NewTopic::new(TopicName::from_static("new"))).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        let problems = status(&west.admin).await.unwrap().all_problems();
        assert!(!problems.concat().contains("delete it here"), "{problems:?}");
        for _ in 0..2 {
            west.stop();
            west.start().await;
            sleep(Duration::from_secs(30)).await;
        }
        assert_eq!(west.committed().await, Some(0));
        assert_eq!(west.admin.users().await.unwrap().users.len(), 1);
        let problems = status(&west.admin).await.unwrap().all_problems();
        assert!(problems.concat().contains("another cluster has taken the source's place"), "{problems:?}");
    });
}

#[test]
fn topic_that_is_undeleted_under_another_name_gets_its_own_offsets() {
    on_pair(async |east, west| {
        // The copies are ordered by random ids, so either could be taken for the source's topic.
        for (name, new_name) in [(ORDERS, "old-orders"), (RESULTS, "old-results")] {
            let new_name = TopicName::from_static(new_name);
            east.write(&name, &["first"]).await;
            east.admin.delete_topic(&name).await.unwrap();
            east.admin.undelete_topic(&name, None, Some(&new_name)).await.unwrap();
            east.client.consumer().subscribe(AUDIT, [new_name.clone()]).await.unwrap().close().await.unwrap();
            east.admin.reset_group(&AUDIT, std::slice::from_ref(&new_name), Position::Offset(1)).await.unwrap();
            sleep(Duration::from_secs(20)).await;
            assert_eq!(west.admin.committed(&AUDIT, &new_name).await.unwrap().get(&0), Some(&1));
        }

        west.switch_over().await;
        sleep(Duration::from_secs(60)).await;
        let problems = status(&east.admin).await.unwrap().all_problems();
        assert!(!problems.concat().contains("created again"), "{problems:?}");
    });
}

#[test]
fn source_that_starts_twice_from_one_disk_snapshot_stops_the_copy() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["shared"]).await;
        east.stop();
        let snapshot = east.cluster.disk(NodeId(1)).snapshot();
        east.start().await;
        east.write(&ORDERS, &["only on the standby"]).await;
        west.wait_until_copied().await;

        west.stop();
        east.stop();
        east.cluster.restore_disk(NodeId(1), &snapshot);
        east.start().await;
        let client = east.cluster.client().await;
        for value in ["other", "further"] {
            client.publish(Record::new(ORDERS, value)).await.unwrap();
        }
        west.start().await;
        wait_for_status(&west.admin, |status| status.all_problems().concat().contains("differ")).await.unwrap();
        assert_eq!(west.values(&ORDERS).await, ["shared", "only on the standby"]);
    });
}
