//! Progress on a standby: it never overtakes the records that the source had written by then.

use super::{pair::*, *};
use highwater::{NewQueue, NewTopic, Record, client::PromotionMode};

/// Time in which a mirror without lag copies any progress.
const COPY_TIME: Duration = Duration::from_secs(10);

async fn next_job(site: &Site) -> String {
    let mut jobs = site.client.worker(BILLING).topics([ORDERS]).concurrency(1).jobs().await.unwrap();
    let job = timeout(WAIT_TIMEOUT, jobs.next()).await.unwrap().unwrap().unwrap();
    let value = job.record.text().unwrap().to_owned();
    job.done().await.unwrap();
    jobs.close().await;
    value
}

#[test]
fn failover_repeats_the_work_whose_results_were_not_copied() {
    on_pair(async |east, west| {
        east.admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await.unwrap();
        east.write(&ORDERS, &["first", "second", "third"]).await;
        assert_eq!(next_job(east).await, "first");
        east.commit(1).await;
        west.wait_until_copied().await;

        west.set_throttled(true).await;
        east.write_backlog(&RESULTS).await;
        assert_eq!(next_job(east).await, "second");
        east.commit(2).await;
        sleep(COPY_TIME * 4).await;
        let notes = status(&west.admin).await.unwrap().notes;

        east.stop();
        west.promote(PromotionMode::Forced).await;
        assert_eq!(west.committed().await, Some(1));
        assert_eq!(next_job(west).await, "second");
        assert!(notes.iter().any(|note| note.contains("held back") && note.contains("results/0")), "{notes:?}");
    });
}

#[test]
fn failover_releases_a_scheduled_record_whose_copy_was_not_copied() {
    on_pair(async |east, west| {
        let schedule = east.admin.ensure_schedule(&ORDERS).await.unwrap();
        let reminder = Record::new(ORDERS, "reminder").deliver_at(&schedule, east.cluster.now_ms() + 30_000);
        east.client.publish(reminder).await.unwrap();
        west.wait_until_copied().await;

        west.set_throttled(true).await;
        east.write_backlog(&ORDERS).await;
        sleep(COPY_TIME * 4).await;
        assert_eq!(east.values(&ORDERS).await.last().unwrap(), "reminder");

        east.stop();
        west.promote(PromotionMode::Forced).await;
        sleep(COPY_TIME).await;
        assert!(west.values(&ORDERS).await.contains(&"reminder".into()));
    });
}

#[test]
fn deleted_records_stay_on_the_standby_until_their_results_are_copied() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first", "second"]).await;
        west.wait_until_copied().await;

        west.set_throttled(true).await;
        east.write_backlog(&RESULTS).await;
        east.admin.delete_records(&ORDERS, 0, 1).await.unwrap();
        sleep(COPY_TIME * 2).await;
        assert_eq!(west.values(&ORDERS).await, ["first", "second"]);

        west.set_throttled(false).await;
        west.wait_until_copied().await;
        assert_eq!(west.values(&ORDERS).await, ["second"]);
    });
}

#[test]
fn retention_continues_on_a_standby_whose_progress_is_held_back() {
    on_pair(async |east, west| {
        east.admin.alter_topic(&ORDERS, vec![("retention.ms".into(), Some("60000".into()))], 0).await.unwrap();
        east.write(&ORDERS, &["old"]).await;
        west.wait_until_copied().await;
        assert_eq!(west.values(&ORDERS).await, ["old"]);

        east.admin.delete_topic(&RESULTS).await.unwrap();
        east.admin.create_topic(NewTopic::new(RESULTS).partitions(1)).await.unwrap();
        sleep(Duration::from_secs(600)).await;
        assert_eq!(west.values(&ORDERS).await, [""; 0]);
    });
}

#[test]
fn offset_waits_for_the_transactions_that_were_open_when_it_was_read() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first"]).await;
        let mut transaction = east.client.transaction();
        transaction.send(Record::new(RESULTS, "result")).await.unwrap();
        transaction.write_records().await.unwrap();
        east.commit(1).await;
        sleep(COPY_TIME).await;
        assert_eq!(west.committed().await, None);

        transaction.commit().await.unwrap();
        sleep(COPY_TIME).await;
        assert_eq!(west.committed().await, Some(1));
    });
}

#[test]
fn stopped_topic_is_reported_to_hold_progress_back_and_a_deleted_one_does_not() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first", "second"]).await;
        east.admin.delete_topic(&RESULTS).await.unwrap();
        east.commit(1).await;
        sleep(COPY_TIME).await;
        assert_eq!(west.committed().await, Some(1));

        east.admin.create_topic(NewTopic::new(RESULTS).partitions(1)).await.unwrap();
        east.commit(2).await;
        let is_reported = |note: &String| note.contains("held back") && note.contains("results (stopped)");
        wait_for_status(&west.admin, |status| status.notes.iter().any(is_reported)).await.unwrap();
        assert_eq!(west.committed().await, Some(1));

        west.admin.resync_mirror(MIRROR, &[RESULTS]).await.unwrap();
        west.wait_until_copied().await;
        assert_eq!(west.committed().await, Some(2));
    });
}

#[test]
fn promotion_undoes_the_commits_of_a_trial_read() {
    for mode in [PromotionMode::Switchover, PromotionMode::Forced] {
        on_pair(async |east, west| {
            east.write(&ORDERS, &["first", "second", "third"]).await;
            east.commit(1).await;
            west.wait_until_copied().await;
            west.commit(3).await;
            west.wait_until_copied().await;
            assert_eq!(west.committed().await, Some(3));

            if mode == PromotionMode::Forced {
                east.stop();
            }
            west.promote(mode).await;
            sleep(COPY_TIME).await;
            assert_eq!(west.committed().await, Some(1), "{mode:?}");
        });
    }
}

#[test]
fn group_that_has_committed_on_the_standby_follows_the_next_commit_at_the_source() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first", "second", "third"]).await;
        west.wait_until_copied().await;
        west.commit(3).await;
        for offset in [1, 2] {
            east.commit(offset).await;
            sleep(COPY_TIME).await;
        }
        assert_eq!(west.committed().await, Some(2));
    });
}
