//! Sources that are old, shared with other teams, or written by other clients.

use super::*;

const UNSTABLE_OFFSET_COMMIT: i16 = 88;

#[test]
fn batches_with_stray_producer_fields_and_old_formats_keep_their_offsets() {
    with_kafka(3, 1, async |it| {
        (0..2).for_each(|_| it.kafka.log(0).append_legacy(0));
        it.kafka.log(0).end += 5;
        it.kafka.log(0).append_legacy(1);
        it.kafka.log(0).append_with_stray_producer(2);
        assert_contains(&it.check().await.notes.join("\n"), "from before Kafka 0.11 are converted");
        it.create().await;
        it.kafka.log(0).append_legacy(1);
        it.restart_all().await;
        assert_eq!(it.copied().await.all_problems(), [""; 0]);
        assert_eq!(it.offsets().await, [0, 1, 7, 8, 9, 10]);
    });
}

#[test]
fn source_without_topic_ids_is_copied_and_promoted_across_its_upgrade() {
    with_kafka(1, 1, async |it| {
        it.kafka.state().is_old = true;
        it.kafka.log(0).append(3, "");
        it.kafka.state().offsets.insert("billing", 2);
        let notes = it.check().await.notes.join("\n");
        assert_contains(&notes, "topics of the source have no ids");
        assert_contains(&notes, "offsets that a transaction is committing");
        it.create().await;
        it.wait_for_committed(2).await;

        it.kafka.state().is_down = true;
        sleep(Duration::from_secs(10)).await;
        it.kafka.state().is_old = false;
        it.kafka.state().is_down = false;
        it.kafka.log(0).elect(3);
        it.kafka.log(0).append(1, "");
        sleep(Duration::from_secs(10)).await;
        assert_eq!(it.copied().await.all_problems(), [""; 0]);
        assert_eq!(it.blockers().await, "");
        assert_eq!(it.offsets().await, [0, 1, 2, 3]);
    });
}

#[test]
fn unclean_election_at_an_old_source_stops_the_partition_and_a_clean_one_does_not() {
    with_kafka(1, 2, async |it| {
        it.kafka.state().is_old = true;
        it.kafka.log(0).append(2, "");
        it.kafka.log(0).append(2, " lost");
        it.kafka.log(1).append(1, "");
        it.create().await;
        it.kafka.state().is_down = true;
        for (partition, end) in [(0, 2), (1, 1)] {
            it.kafka.log(partition).elect(end);
            it.kafka.log(partition).append(3, " new");
        }
        it.restart_all().await;
        it.kafka.state().is_down = false;

        assert_contains(&it.problem().await, "orders/0: stopped: from offset 2 on, the records differ");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(it.offsets().await, [0, 1, 2, 3, 0, 1, 2, 3]);
    });
}

#[test]
fn recreated_topic_without_an_id_is_noticed_by_its_leader_epoch() {
    with_kafka(1, 1, async |it| {
        it.kafka.state().is_old = true;
        it.kafka.log(0).elect(0);
        it.kafka.log(0).append(2, "");
        it.create().await;
        it.kafka.create("orders", 1);
        it.kafka.log(0).append(5, " new");
        assert_contains(&it.problem().await, "deleted and created again");
        assert_eq!(it.offsets().await, [0, 1]);
    });
}

#[test]
fn only_groups_of_mirrored_topics_can_stop_a_promotion() {
    for is_old in [false, true] {
        with_kafka(1, 1, async |it| {
            it.kafka.state().is_old = is_old;
            it.kafka.log(0).append(3, "");
            it.kafka.state().offsets.extend([("billing", 2), ("", 1)]);
            it.kafka.state().failing_groups.extend([
                ("payroll", ("salaries", UNSTABLE_OFFSET_COMMIT)),
                ("secret", ("salaries", GROUP_AUTHORIZATION_FAILED)),
                ("shipping", ("orders", UNSTABLE_OFFSET_COMMIT)),
            ]);
            it.create().await;
            let dry_run = construct!(Promotion { dry_run: true });
            let plan = it.admin.promote_mirror(MIRROR, dry_run).await.unwrap();
            assert_contains(&plan.blockers.concat(), "group shipping: a transaction is committing offsets");

            it.kafka.state().failing_groups.remove("shipping");
            let plan = it.admin.promote_mirror(MIRROR, Promotion::default()).await.unwrap();
            assert_eq!(plan.blockers, [""; 0]);
            assert_contains(&plan.notes.join("\n"), "may not describe are not copied: secret");
            assert_contains(&plan.notes.join("\n"), "the offsets of group \"\" are not copied");
            assert_eq!(it.admin.committed(&BILLING, &ORDERS).await.unwrap()[&0], 2);
        });
    }
}

#[test]
fn fetches_wait_for_the_throttle_time_and_shrink_while_other_requests_continue() {
    with_kafka(1, 1, async |it| {
        it.kafka.log(0).append(5, "");
        it.create().await;
        it.kafka.state().throttle_ms = 20_000;
        sleep(Duration::from_secs(1)).await;
        it.kafka.state().throttle_ms = 0;
        let fetches = it.kafka.state().fetches;
        it.kafka.log(0).append(1, "");
        it.kafka.create("orders.eu", 1);

        sleep(Duration::from_secs(18)).await;
        assert_eq!(it.kafka.state().fetches, fetches);
        assert_eq!(it.admin.topics().await.unwrap().len(), 2);
        sleep(Duration::from_millis(1_500)).await;
        assert!(it.kafka.state().fetches.1 < fetches.1, "fetches have not shrunk");
        assert_eq!(it.offsets().await.len(), 6);
    });
}

#[test]
fn groups_without_a_coordinator_block_a_promotion() {
    with_kafka(1, 1, async |it| {
        it.create().await;
        it.kafka.state().lacks_coordinator = true;
        assert_contains(&it.blockers().await, "a group coordinator of the source is unavailable");
    });
}

#[test]
fn offsets_of_other_teams_that_exceed_a_response_are_read_in_smaller_requests() {
    with_kafka(1, 1, async |it| {
        it.kafka.log(0).append(3, "");
        it.kafka.state().offsets.extend([("audit", 1), ("billing", 2)]);
        it.kafka.state().groups_per_response_max = Some(1);
        it.create().await;
        it.wait_for_committed(2).await;
    });
}
