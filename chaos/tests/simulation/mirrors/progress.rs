//! Progress on a standby: it never overtakes the records that the source had written by then.

use super::{pair::*, *};
use highwater::{
    NewQueue, NewTopic, Position, Record,
    client::{Promotion, PromotionMode},
};
use highwater_protocol::construct;

/// Time in which a mirror without lag copies any progress.
const COPY_TIME: Duration = Duration::from_secs(10);

#[test]
fn failover_repeats_the_work_whose_results_were_not_copied() {
    on_pair(async |east, west| {
        east.admin.ensure_queue(NewQueue::new(BILLING, [ORDERS])).await.unwrap();
        east.write(&ORDERS, &["first", "second", "third"]).await;
        assert_eq!(east.next_job().await, "first");
        east.commit(1).await;
        west.wait_until_copied().await;

        west.set_throttled(true).await;
        east.write_backlog(&RESULTS).await;
        assert_eq!(east.next_job().await, "second");
        east.commit(2).await;
        sleep(COPY_TIME * 4).await;
        let notes = status(&west.admin).await.unwrap().notes;

        east.stop();
        west.promote(PromotionMode::Forced).await;
        assert_eq!(west.committed().await, Some(1));
        assert_eq!(west.next_job().await, "second");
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
        assert_eq!(west.committed().await, Some(0));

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

#[test]
fn failover_names_the_committed_transactions_that_may_lack_records() {
    on_pair(async |east, west| {
        let commit = async || {
            let mut transaction = east.client.transaction();
            for topic in [ORDERS, RESULTS] {
                transaction.send(Record::new(topic, "value")).await.unwrap();
            }
            transaction.commit().await.unwrap();
        };
        commit().await;
        west.wait_until_copied().await;

        west.set_throttled(true).await;
        east.write_backlog(&RESULTS).await;
        commit().await;
        commit().await;
        sleep(COPY_TIME * 4).await;
        assert_eq!(west.values(&ORDERS).await.len(), 3);

        east.stop();
        let notes = west.promote(PromotionMode::Forced).await.notes;
        let places = notes.iter().filter_map(|note| note.split_once("may lack records in other partitions: "));
        let offsets = places.flat_map(|(_, places)| places.split(' ').filter_map(|word| word.parse::<u64>().ok()));
        let offsets = Vec::from_iter(offsets);
        assert!(offsets.contains(&3) && offsets.contains(&5) && !offsets.contains(&1), "{notes:?}");
        assert!(notes.iter().any(|note| note.ends_with("oldest first: results/0, orders/0")), "{notes:?}");
    });
}

#[test]
fn plan_gives_the_age_of_the_copy_after_a_restart_during_the_disaster() {
    on_pair(async |east, west| {
        east.stop();
        sleep(COPY_TIME * 3).await;
        west.stop();
        west.start().await;
        sleep(COPY_TIME).await;

        let dry_run = construct!(Promotion { dry_run: true, ..Promotion::new(PromotionMode::Forced) });
        let notes = west.admin.promote_mirror(MIRROR, dry_run).await.unwrap().notes;
        let age = notes[0].split_once("in the last ").and_then(|(_, rest)| rest.split(' ').next()?.parse::<f64>().ok());
        assert!(age.is_some_and(|seconds| (40.0..60.0).contains(&seconds)), "{notes:?}");
    });
}

#[test]
fn group_and_queue_whose_first_positions_are_held_back_begin_at_the_log_start() {
    for has_trial_read in [false, true] {
        on_pair(async |east, west| {
            let _transaction = east.begin(&RESULTS).await;
            east.admin.ensure_queue(NewQueue::new(BILLING, [ORDERS]).start(Position::Latest)).await.unwrap();
            east.write(&ORDERS, &["first", "second", "third"]).await;
            east.commit(1).await;
            sleep(COPY_TIME).await;
            if has_trial_read {
                west.commit(3).await;
            }

            east.stop();
            west.promote(PromotionMode::Forced).await;
            assert_eq!((west.committed().await, &*west.next_job().await), (Some(0), "first"));
        });
    }
}

#[test]
fn promotion_undoes_a_trial_read_in_a_topic_where_the_group_has_no_offset_at_the_source() {
    for mode in [PromotionMode::Switchover, PromotionMode::Forced] {
        on_pair(async |east, west| {
            east.write(&RESULTS, &["first", "second"]).await;
            east.commit(0).await;
            for standby in [west, east] {
                standby.wait_until_copied().await;
                standby.switch_over().await;
            }

            west.wait_until_copied().await;
            west.admin.reset_group(&AUDIT, &[RESULTS], Position::Offset(2)).await.unwrap();
            west.promote(mode).await;
            sleep(COPY_TIME).await;
            assert_eq!(west.admin.committed(&AUDIT, &RESULTS).await.unwrap()[&0], 0, "{mode:?}");
        });
    }
}

#[test]
fn rewind_of_a_group_is_not_held_back() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first", "second", "third"]).await;
        east.commit(2).await;
        west.wait_until_copied().await;

        let first = east.begin(&RESULTS).await;
        east.commit(3).await;
        sleep(COPY_TIME).await;
        let _second = east.begin(&RESULTS).await;
        east.commit(1).await;
        sleep(COPY_TIME).await;
        assert_eq!(west.committed().await, Some(1));

        // The offset from before the rewind would be due now.
        first.commit().await.unwrap();
        sleep(COPY_TIME).await;
        east.stop();
        west.promote(PromotionMode::Forced).await;
        assert_eq!(west.committed().await, Some(1));
    });
}

#[test]
fn queue_that_is_added_again_does_not_get_the_state_of_its_predecessor() {
    on_pair(async |east, west| {
        let queue = NewQueue::new(BILLING, [ORDERS]).start(Position::Earliest);
        east.admin.ensure_queue(queue.clone()).await.unwrap();
        east.write(&ORDERS, &["first", "second", "third"]).await;
        assert_eq!(east.next_job().await, "first");
        west.wait_until_copied().await;

        let first = east.begin(&RESULTS).await;
        assert_eq!(east.next_job().await, "second");
        sleep(COPY_TIME).await;
        let _second = east.begin(&RESULTS).await;
        east.admin.alter_topic(&ORDERS, vec![(queue.setting().0, None)], 0).await.unwrap();
        east.admin.ensure_queue(queue).await.unwrap();
        sleep(COPY_TIME).await;

        first.commit().await.unwrap();
        sleep(COPY_TIME).await;
        east.stop();
        west.promote(PromotionMode::Forced).await;
        assert_eq!(west.next_job().await, "first");
    });
}

#[test]
fn held_back_group_that_is_deleted_on_the_standby_gets_the_log_start_again() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first", "second"]).await;
        east.admin.delete_topic(&RESULTS).await.unwrap();
        east.admin.create_topic(NewTopic::new(RESULTS).partitions(1)).await.unwrap();
        east.commit(1).await;
        sleep(COPY_TIME).await;

        west.admin.delete_group(&AUDIT).await.unwrap();
        sleep(COPY_TIME * 4).await;
        assert_eq!(west.committed().await, Some(0));
    });
}

#[test]
fn held_back_offset_rises_with_the_log_start() {
    on_pair(async |east, west| {
        east.admin.alter_topic(&ORDERS, vec![("retention.ms".into(), Some("60000".into()))], 0).await.unwrap();
        east.write(&ORDERS, &["first", "second"]).await;
        east.commit(1).await;
        west.wait_until_copied().await;

        east.admin.delete_topic(&RESULTS).await.unwrap();
        east.admin.create_topic(NewTopic::new(RESULTS).partitions(1)).await.unwrap();
        east.commit(2).await;
        sleep(Duration::from_secs(200)).await;
        east.stop();
        west.promote(PromotionMode::Forced).await;
        assert_eq!(west.committed().await, Some(2));
    });
}

#[test]
fn records_before_a_loss_stay_until_their_results_are_copied() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first"]).await;
        west.wait_until_copied().await;
        west.pause().await;
        east.write(&ORDERS, &["lost", "third"]).await;
        let transaction = east.begin(&RESULTS).await;
        east.admin.delete_records(&ORDERS, 0, 2).await.unwrap();

        west.admin.resume_mirror(MIRROR).await.unwrap();
        sleep(COPY_TIME).await;
        assert_eq!(west.values(&ORDERS).await, ["first", "third"]);
        assert!(status(&west.admin).await.unwrap().all_problems().concat().contains("offsets 1 to 1"));

        transaction.commit().await.unwrap();
        sleep(COPY_TIME).await;
        assert_eq!(west.values(&ORDERS).await, ["third"]);
    });
}

#[test]
fn readers_get_past_a_loss_at_the_end_of_a_promoted_copy() {
    on_pair(async |east, west| {
        east.write(&ORDERS, &["first"]).await;
        west.wait_until_copied().await;
        west.pause().await;
        east.write(&ORDERS, &["lost", "lost"]).await;
        let _transaction = east.begin(&RESULTS).await;
        east.admin.delete_records(&ORDERS, 0, 3).await.unwrap();
        west.admin.resume_mirror(MIRROR).await.unwrap();
        sleep(COPY_TIME).await;

        east.stop();
        west.promote(PromotionMode::Forced).await;
        assert_eq!(west.values(&ORDERS).await, ["first"]);
    });
}

#[test]
fn failover_names_a_committed_transaction_whose_other_topic_has_no_copy() {
    on_pair(async |east, west| {
        let conflicting = TopicName::from_static("conflicting");
        for site in [west, east] {
            site.admin.create_topic(NewTopic::new(conflicting.clone()).partitions(1)).await.unwrap();
        }
        let mut transaction = east.begin(&ORDERS).await;
        transaction.send(Record::new(conflicting, "value")).await.unwrap();
        transaction.commit().await.unwrap();
        sleep(COPY_TIME * 4).await;

        east.stop();
        let notes = west.promote(PromotionMode::Forced).await.notes.join("\n");
        assert!(notes.contains("ends at offset 1 of orders/0") && notes.contains("topic conflicting: "), "{notes}");
    });
}

#[test]
fn steady_creation_of_topics_holds_back_neither_progress_nor_a_switchover() {
    on_pair(async |east, west| {
        let create = async {
            for number in 0..120 {
                let name: TopicName = format!("new-{number}").parse().unwrap();
                let _ = east.admin.create_topic(NewTopic::new(name).partitions(1)).await;
                sleep(Duration::from_millis(400)).await;
            }
        };
        let check = async {
            east.write(&ORDERS, &["first"]).await;
            east.commit(1).await;
            sleep(COPY_TIME * 2).await;
            assert_eq!(west.committed().await, Some(1));
            timeout(COPY_TIME * 2, west.switch_over()).await.unwrap();
        };
        futures_util::future::join(create, check).await;

        // Every topic that the former primary has accepted has moved.
        let count = async |site: &Site| site.admin.topics().await.unwrap().len();
        assert_eq!(count(east).await, count(west).await);
    });
}
