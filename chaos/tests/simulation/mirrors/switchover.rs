//! The bounds of a switchover, and its plan.

use super::{pair::*, *};
use highwater::{
    NewQueue, NewTopic, NodeId, Record,
    client::{MirrorState, Promotion, PromotionMode},
    testing::AmqpSession,
};
use tokio::time::Instant;

/// Starts a switchover that waits for a job, and returns the job.
async fn switch_over_during_a_job(east: &Site, west: &Site) -> impl Sized {
    east.admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await.unwrap();
    east.write(&ORDERS, &["long"]).await;
    let mut jobs = east.client.worker(BILLING).topics([ORDERS]).jobs().await.unwrap();
    let job = jobs.next().await.unwrap().unwrap();
    west.wait_until_copied().await;

    let plan = west.promote(PromotionMode::Switchover).await;
    east.wait_for_state(MirrorState::Draining).await;
    assert!(plan.notes.iter().any(|note| note.contains("hold jobs") && note.contains("orders")), "{plan:?}");
    (jobs, job)
}

#[test]
fn switchover_that_waits_too_long_shows_on_both_clusters_and_is_cancelled() {
    on_pair(async |east, west| {
        let _job = switch_over_during_a_job(east, west).await;
        sleep(Duration::from_secs(5)).await;
        for site in [east, west] {
            let problems = site.admin.cluster_health().await.unwrap().mirror_problems;
            assert!(problems.iter().any(|problem| problem.contains("switchover")), "{problems:?}");
        }
        timeout(Duration::from_secs(2), east.write(&ORDERS, &["meanwhile"])).await.unwrap();

        let status = west.wait_for_state(MirrorState::Mirroring).await;
        assert!(status.notes.iter().any(|note| note.contains("cancelled") && note.contains("orders")), "{status:?}");
        east.write(&RESULTS, &["later"]).await;
        west.wait_until_copied().await;
        assert_eq!(west.values(&RESULTS).await, ["later"]);
        assert_eq!(east.next_job().await, "meanwhile");
    });
}

#[test]
fn worker_writes_its_result_during_a_switchover_and_gets_no_further_job() {
    on_pair(async |east, west| {
        east.admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await.unwrap();
        east.write(&ORDERS, &["first", "second"]).await;
        let mut jobs = east.client.worker(BILLING).topics([ORDERS]).concurrency(1).jobs().await.unwrap();
        let job = jobs.next().await.unwrap().unwrap();
        west.wait_until_copied().await;

        west.promote(PromotionMode::Switchover).await;
        sleep(Duration::from_secs(5)).await;
        timeout(Duration::from_secs(2), east.write(&RESULTS, &["result"])).await.unwrap();
        job.done().await.unwrap();
        let second = timeout(Duration::from_secs(1), jobs.next()).await;
        assert!(!matches!(second, Ok(Some(Ok(_)))));

        west.wait_for_state(MirrorState::Reversed).await;
        assert_eq!((west.values(&RESULTS).await, &*west.next_job().await), (vec!["result".into()], "second"));
    });
}

#[test]
fn worker_that_disconnects_during_a_switchover_does_not_hold_it_up() {
    on_pair(async |east, west| {
        let queue = NewQueue::new(BILLING, [ORDERS]).lease(Duration::from_secs(300));
        east.admin.ensure_queue(queue).await.unwrap();
        east.write(&ORDERS, &["first"]).await;
        let worker = east.cluster.client().await;
        let mut jobs = worker.worker(BILLING).topics([ORDERS]).jobs().await.unwrap();
        let _job = jobs.next().await.unwrap().unwrap();
        west.wait_until_copied().await;

        west.promote(PromotionMode::Switchover).await;
        sleep(Duration::from_secs(3)).await;
        worker.close();
        west.wait_for_state(MirrorState::Reversed).await;
        assert_eq!(west.next_job().await, "first");
    });
}

/// Qpid JMS drains its link before it rolls back, and keeps its messages until the drain is answered.
#[test]
fn jms_consumer_is_drained_at_once_during_a_switchover_and_continues_if_that_is_cancelled() {
    on_pair(async |east, west| {
        let stream = east.cluster.node(NodeId(1)).unwrap().local_amqp();
        let session = AmqpSession::connect(stream, "billing", None).await.unwrap();
        let session = session.consume(&ORDERS, None).await.unwrap();
        east.write(&ORDERS, &["held", "waiting"]).await;
        assert_eq!(session.drain(1).await.unwrap()[0].body(), b"held");
        west.wait_until_copied().await;

        west.promote(PromotionMode::Switchover).await;
        sleep(Duration::from_secs(5)).await;
        assert!(timeout(Duration::from_secs(1), session.drain(1)).await.unwrap().unwrap().is_empty());

        let asked_at = Instant::now();
        assert_eq!(session.receive(1, WAIT_TIMEOUT).await.unwrap()[0].body(), b"waiting");
        assert!(asked_at.elapsed() < Duration::from_secs(35), "{:?}", asked_at.elapsed());
        west.wait_for_state(MirrorState::Mirroring).await;
    });
}

#[test]
fn draining_source_creates_no_selected_topic() {
    on_pair(async |east, west| {
        let transaction = east.begin(&RESULTS).await;
        west.wait_until_copied().await;
        let plan = west.promote(PromotionMode::Switchover).await;
        east.wait_for_state(MirrorState::Draining).await;

        let created = east.admin.create_topic(NewTopic::new(TopicName::from_static("new"))).await;
        assert!(created.unwrap_err().to_string().contains("switching over"));
        assert!(
            plan.notes.iter().any(|note| note.contains("open transactions") && note.ends_with("results")),
            "{plan:?}"
        );
        transaction.commit().await.unwrap();
        west.wait_for_state(MirrorState::Reversed).await;
    });
}

#[test]
fn second_standby_does_not_end_the_switchover_of_the_first() {
    on_pair(async |east, west| {
        let north = Site::new(west.cluster.start_second_cluster().await).await;
        north.mirror(east).await;
        // This raises the number that its own switchover would have above the other's.
        for _ in 0..10 {
            north.pause().await;
            north.admin.resume_mirror(MIRROR).await.unwrap();
        }

        let transaction = east.begin(&RESULTS).await;
        west.promote(PromotionMode::Switchover).await;
        sleep(Duration::from_secs(15)).await;
        transaction.commit().await.unwrap();
        west.wait_for_state(MirrorState::Reversed).await;
    });
}

#[test]
fn source_reopens_by_itself_if_the_standby_is_lost_during_a_switchover() {
    on_pair(async |east, west| {
        let job = switch_over_during_a_job(east, west).await;
        west.stop();
        drop(job);
        east.wait_for_state(MirrorState::Reversed).await;
        east.write(&RESULTS, &["later"]).await;

        // The standby must not continue an attempt that the source has ended.
        west.start().await;
        west.wait_for_state(MirrorState::Mirroring).await;
        assert_eq!(status(&east.admin).await.unwrap().state, MirrorState::Reversed);
        west.switch_over().await;
        assert_eq!(west.values(&RESULTS).await, ["later"]);
    });
}

#[test]
fn switchover_copies_the_backlog_before_it_stops_writers() {
    on_pair(async |east, west| {
        east.admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await.unwrap();
        west.set_throttled(true).await;
        east.write_backlog(&RESULTS).await;
        west.promote(PromotionMode::Switchover).await;

        let stopped = async {
            while status(&east.admin).await.is_none() {
                sleep(Duration::from_millis(20)).await;
            }
            Instant::now()
        };
        let stopped_at = timeout(WAIT_TIMEOUT * 3, stopped).await.unwrap();
        let write = async || west.client.publish(Record::new(ORDERS, "new")).await.ok();
        wait_for("a write", write).await.unwrap();
        let pause = stopped_at.elapsed();
        assert!(pause < Duration::from_secs(8), "{pause:?}");
        assert_eq!(west.values(&RESULTS).await.len(), BACKLOG_RECORDS);
    });
}

#[test]
fn switchover_works_towards_a_rebuilt_cluster() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first"]).await;
        west.wait_until_copied().await;
        east.stop();
        west.promote(PromotionMode::Forced).await;

        let rebuilt = Site::new(west.cluster.start_second_cluster().await).await;
        rebuilt.mirror(west).await;
        rebuilt.switch_over().await;
        rebuilt.write(&ORDERS, &["second"]).await;
        west.wait_until_copied().await;
        assert_eq!(west.values(&ORDERS).await, ["first", "second"]);
    });
}

#[test]
fn topic_that_the_source_has_deleted_does_not_block_a_switchover() {
    on_pair(async |east, west| {
        east.admin.delete_topic(&RESULTS).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        let plan = west.promote(PromotionMode::Switchover).await;
        assert!(plan.notes.iter().any(|note| note.contains("source lacks") && note.contains("results")), "{plan:?}");
        west.wait_for_state(MirrorState::Reversed).await;
    });
}

#[test]
fn switchover_to_the_mirror_of_a_standby_is_blocked_in_its_plan() {
    on_pair(async |_, west| {
        let third = Site::new(west.cluster.start_second_cluster().await).await;
        third.mirror(west).await;
        let plan = third.admin.promote_mirror(MIRROR, Promotion::new(PromotionMode::Switchover)).await.unwrap();
        assert!(plan.blockers.iter().any(|blocker| blocker.contains("not the primary")), "{plan:?}");
    });
}

#[test]
fn drill_on_a_third_cluster_leaves_the_primary_and_the_standby_alone() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first"]).await;
        east.commit(1).await;
        let drill = Site::new(west.cluster.start_second_cluster().await).await;
        let config = highwater::client::MirrorConfig::new(west.cluster.url(), ["*"]);
        assert_eq!(drill.admin.create_mirror("drill", config).await.unwrap().blockers, [""; 0]);
        drill.wait_until_copied().await;

        drill.admin.promote_mirror("drill", Promotion::new(PromotionMode::Forced)).await.unwrap();
        drill.write(&ORDERS, &["drill"]).await;
        assert_eq!(drill.committed().await, Some(1));
        east.write(&ORDERS, &["second"]).await;
        west.wait_until_copied().await;
        assert_eq!(west.values(&ORDERS).await, ["first", "second"]);
    });
}

#[test]
fn switchover_is_planned_although_the_round_trips_to_the_source_take_over_30_s() {
    on_pair(async |_, west| {
        let round_trip = Duration::from_millis(1_500);
        let slow_down = async {
            loop {
                highwater::testing::mirrors::dialer().lag(1, round_trip);
                sleep(Duration::from_millis(10)).await;
            }
        };

        let started = Instant::now();
        tokio::select! {
            biased;
            () = slow_down => {}
            _ = west.promote(PromotionMode::Switchover) => {}
        }
        assert!(started.elapsed() > Duration::from_secs(30), "the plan took only {:?}", started.elapsed());
        west.wait_for_state(MirrorState::Reversed).await;
    });
}
