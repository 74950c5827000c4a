//! What only a mirror of another Highwater cluster does. `simulation` has switchovers and failovers under load.

use super::*;
use highwater::{
    GroupName, NewQueue, NewTopic, Position, Record,
    client::{MirrorConfig, MirrorState, Promotion, PromotionMode},
    types::security::{Acl, CLUSTER_NAME, Operation, PatternType, Principal, ResourceType, SecurityMode, UserName},
};
use highwater_protocol::construct;

const BILLING: GroupName = GroupName::from_static("billing");
const DEAD: TopicName = TopicName::from_static("dead");

/// Creates the mirror of `orders` in `second`, and waits until it is up to date.
pub(crate) async fn create_mirror(first: &TestCluster, second: &TestCluster) -> Result<Admin> {
    let admin = second.client().await.admin();
    let config = construct!(MirrorConfig { reverse: Some(second.url()), ..MirrorConfig::new(first.url(), ["orders"]) });
    anyhow::ensure!(admin.create_mirror(MIRROR, config).await?.blockers.is_empty());
    wait_until_copied(&admin).await?;
    Ok(admin)
}

async fn switch_over(admin: &Admin) {
    assert_eq!(
        admin.promote_mirror(MIRROR, Promotion::new(PromotionMode::Switchover)).await.unwrap().blockers,
        [""; 0]
    );
    wait_for_status(admin, |status| status.state == MirrorState::Reversed).await.unwrap();
}

async fn user_names(admin: &Admin) -> Vec<String> {
    sleep(Duration::from_secs(10)).await;
    admin.users().await.unwrap().users.iter().map(|user| user.name.to_string()).collect()
}

#[test]
fn queues_dead_letters_offsets_and_users_follow_there_and_back() {
    on_cluster(1, async |first| {
        let second = first.start_second_cluster().await;
        let (a, b) = (first.client().await, second.client().await);
        let (audit, alice): (GroupName, UserName) = ("audit".parse().unwrap(), "alice".parse().unwrap());
        a.admin().create_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
        a.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS]).attempts(1).dead_letter(DEAD)).await.unwrap();
        a.admin().set_password(&alice, "a long password").await.unwrap();
        b.admin().set_password(&"local".parse().unwrap(), "a long password").await.unwrap();
        for value in ["done", "dead", "open"] {
            a.publish(Record::new(ORDERS, value)).await.unwrap();
        }
        let mut jobs = a.worker(BILLING).topics([ORDERS]).concurrency(1).jobs().await.unwrap();
        jobs.next().await.unwrap().unwrap().done().await.unwrap();
        jobs.next().await.unwrap().unwrap().fail("broken").await.unwrap();
        jobs.close().await;
        a.consumer().subscribe(audit.clone(), [ORDERS]).await.unwrap().close().await.unwrap();
        a.admin().reset_group(&audit, &[ORDERS], Position::Offset(2)).await.unwrap();

        let admin = create_mirror(&first, &second).await.unwrap();
        assert_eq!(user_names(&admin).await, ["alice", "local"]);
        assert_eq!(read(&b, &DEAD).await.unwrap().len(), 1);
        let lease = async { b.worker(BILLING).topics([ORDERS]).jobs().await?.next().await.unwrap() };
        assert!(lease.await.unwrap_err().to_string().contains("read-only copy"));

        switch_over(&admin).await;
        assert_eq!(admin.committed(&audit, &ORDERS).await.unwrap()[&0], 2);
        let mut jobs = b.worker(BILLING).topics([ORDERS]).jobs().await.unwrap();
        let job = jobs.next().await.unwrap().unwrap();
        assert_eq!(job.record.text().unwrap(), "open");
        job.fail("broken").await.unwrap();
        jobs.close().await;
        assert_eq!(user_names(&a.admin()).await, ["alice", "local"]);
        admin.delete_user(&alice).await.unwrap();
        admin.reset_group(&audit, &[ORDERS], Position::Offset(3)).await.unwrap();

        switch_over(&a.admin()).await;
        assert_eq!(user_names(&a.admin()).await, ["local"]);
        assert_eq!(a.admin().committed(&audit, &ORDERS).await.unwrap()[&0], 3);
        assert_eq!(read(&a, &DEAD).await.unwrap().len(), 2);
        assert_eq!(a.publish(Record::new(ORDERS, "back")).await.unwrap().offset, Some(3));
        let mut jobs = a.worker(BILLING).topics([ORDERS]).jobs().await.unwrap();
        assert_eq!(jobs.next().await.unwrap().unwrap().record.text().unwrap(), "back");
    });
}

#[test]
fn cancelled_switchover_reopens_the_source() {
    on_cluster(1, async |first| {
        let second = first.start_second_cluster().await;
        let a = first.client().await;
        a.admin().create_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
        let admin = create_mirror(&first, &second).await.unwrap();
        let mut transaction = a.transaction();
        transaction.send(Record::new(ORDERS, "open")).await.unwrap();
        transaction.write_records().await.unwrap();

        admin.promote_mirror(MIRROR, Promotion::new(PromotionMode::Switchover)).await.unwrap();
        wait_for_status(&admin, |status| status.notes.iter().any(|note| note.contains("open transactions")))
            .await
            .unwrap();
        assert_eq!(status(&a.admin()).await.unwrap().state, MirrorState::Draining);
        admin.resume_mirror(MIRROR).await.unwrap();
        a.publish(Record::new(ORDERS, "later")).await.unwrap();
        transaction.commit().await.unwrap();

        wait_until_copied(&admin).await.unwrap();
        assert_eq!(
            read(&second.client().await, &ORDERS).await.unwrap(),
            [(0, 0, "open".into()), (0, 1, "later".into())]
        );
    });
}

#[test]
fn plan_and_status_warn_until_the_standby_enforces_the_acls() {
    on_cluster(1, async |first| {
        let second = first.start_second_cluster().await;
        let (source, standby) = (first.client().await.admin(), second.client().await.admin());
        let warns = |notes: &[String]| notes.iter().any(|note| note.contains("highwater security enforce"));
        let config = MirrorConfig::new(first.url(), ["*"]);
        assert!(!warns(&standby.check_mirror(MIRROR, config.clone()).await.unwrap().notes));

        let acls = [(ResourceType::Cluster, CLUSTER_NAME), (ResourceType::Topic, Acl::WILDCARD)];
        source
            .create_acls(
                acls.map(|(kind, name)| {
                    Acl::allow(Principal::Anonymous, Operation::All, kind, PatternType::Literal, name)
                }),
            )
            .await
            .unwrap();
        assert!(warns(&standby.create_mirror(MIRROR, config).await.unwrap().notes));
        sleep(Duration::from_secs(20)).await;
        assert!(warns(&status(&standby).await.unwrap().notes));

        standby.set_security_mode(SecurityMode::Enforce).await.unwrap();
        sleep(Duration::from_secs(20)).await;
        assert!(!warns(&status(&standby).await.unwrap().notes));
    });
}

#[test]
fn mirror_of_its_own_cluster_is_refused() {
    on_cluster(1, async |cluster| {
        let checked =
            cluster.client().await.admin().check_mirror(MIRROR, MirrorConfig::new(cluster.url(), ["*"])).await;
        assert!(checked.unwrap_err().to_string().contains("this cluster itself"));
    });
}

#[test]
fn old_primary_reports_or_sets_aside_what_only_it_has_and_follows_revocations() {
    on_cluster(1, async |first| {
        let second = first.start_second_cluster().await;
        let (a, alice) = (first.client().await, "alice".parse().unwrap());
        a.admin().create_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
        a.admin().set_password(&alice, "a long password").await.unwrap();
        let admin = create_mirror(&first, &second).await.unwrap();
        assert!(admin.ensure_schedule(&ORDERS).await.unwrap_err().to_string().contains("read-only copy"));
        let mut config = status(&admin).await.unwrap().config;
        config.topics = vec!["*".into()];
        admin.alter_mirror(MIRROR, config).await.unwrap();
        assert_eq!(user_names(&admin).await, ["alice"]);

        highwater::testing::mirrors::dialer().isolate(Duration::from_secs(20));
        a.admin().alter_topic(&ORDERS, Vec::new(), 2).await.unwrap();
        a.publish(Record::new(ORDERS, "unmirrored").partition(1)).await.unwrap();
        a.admin().create_topic(NewTopic::new(DEAD)).await.unwrap();
        admin.promote_mirror(MIRROR, Promotion::new(PromotionMode::Forced)).await.unwrap();
        admin.delete_user(&alice).await.unwrap();

        let status = wait_for_status(&a.admin(), |status| !status.problems.is_empty()).await.unwrap();
        assert!(
            status.problems[0].contains("the primary lacks these topics") && status.problems[0].ends_with(": dead"),
            "{status:?}"
        );
        let keep = construct!(Promotion { mode: PromotionMode::Forced, topics: vec![DEAD] });
        a.admin().promote_mirror(MIRROR, keep).await.unwrap();
        a.publish(Record::new(DEAD, "local")).await.unwrap();
        wait_until_copied(&a.admin()).await.unwrap();
        let side_topic = "orders.unmirrored".parse().unwrap();
        assert_eq!(read(&a, &side_topic).await.unwrap(), [(1, 0, "unmirrored".into())]);
        assert_eq!(user_names(&a.admin()).await, [""; 0]);

        // The side topic is mirrored like any other from now on.
        switch_over(&a.admin()).await;
        sleep(Duration::from_secs(10)).await;
        switch_over(&admin).await;
        assert_eq!(read(&second.client().await, &side_topic).await.unwrap().len(), 1);
    });
}

#[test]
fn transaction_that_writes_during_a_switchover_fails_at_once() {
    on_cluster(1, async |first| {
        let second = first.start_second_cluster().await;
        let a = first.client().await;
        a.admin().create_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
        let admin = create_mirror(&first, &second).await.unwrap();
        let mut transaction = a.transaction();
        transaction.send(Record::new(ORDERS, "first")).await.unwrap();
        transaction.write_records().await.unwrap();

        let finish = async {
            wait_for_status(&a.admin(), |status| status.state == MirrorState::Draining).await.unwrap();
            transaction.send(Record::new(ORDERS, "second")).await.unwrap();
            assert!(transaction.commit().await.unwrap_err().to_string().contains("switched over"));
        };
        timeout(Duration::from_secs(10), futures_util::future::join(switch_over(&admin), finish)).await.unwrap();
        assert_eq!(read(&second.client().await, &ORDERS).await.unwrap(), []);
    });
}

#[test]
fn transactions_whose_markers_are_compacted_during_an_outage_keep_their_outcomes() {
    on_cluster(1, async |first| {
        let second = first.start_second_cluster().await;
        let (a, b) = (first.client().await, second.client().await);
        let topic = NewTopic::new(ORDERS).partitions(1).setting("cleanup.policy", "compact");
        a.admin().create_topic(topic.setting("max.compaction.lag.ms", "2000")).await.unwrap();
        let admin = create_mirror(&first, &second).await.unwrap();

        let [mut committed, mut aborted, mut replaced] = [(); 3].map(|()| a.transaction());
        for (transaction, key) in
            [(&mut committed, "committed"), (&mut aborted, "aborted"), (&mut replaced, "replaced")]
        {
            transaction.send(Record::new(ORDERS, key).key(key)).await.unwrap();
            transaction.write_records().await.unwrap();
        }
        wait_until_copied(&admin).await.unwrap();
        admin.pause_mirror(MIRROR).await.unwrap();
        sleep(Duration::from_secs(1)).await;

        committed.commit().await.unwrap();
        a.publish(Record::new(ORDERS, "between").key("between")).await.unwrap();
        drop(aborted);
        replaced.commit().await.unwrap();
        a.publish(Record::new(ORDERS, "new").key("replaced")).await.unwrap();
        sleep(Duration::from_secs(900)).await;
        let compacted = read(&a, &ORDERS).await.unwrap();
        assert_eq!(Vec::from_iter(compacted.iter().map(|record| &record.2)), ["committed", "between", "new"]);

        admin.resume_mirror(MIRROR).await.unwrap();
        let status = wait_until_copied(&admin).await.unwrap();
        assert_eq!(status.all_problems(), [""; 0]);
        assert_eq!(status.topics[0].partitions[0].open_transactions, []);
        assert_eq!(read(&b, &ORDERS).await.unwrap(), compacted);
    });
}
