//! What the offsets of Kafka's groups mean for a promotion.

use super::*;

const RESULTS: &str = "orders.results";
const UNSTABLE_OFFSET_COMMIT: i16 = 88;

impl Fixture {
    async fn create_pipeline(&self) {
        self.kafka.create(RESULTS, 1);
        self.kafka.log(0).append(10, "");
        self.kafka.state().offsets.insert("billing", 3);
        self.create().await;
        self.wait_for_committed(3).await;
    }

    fn edit_results(&self, edit: impl FnOnce(&mut Log)) {
        edit(&mut self.kafka.state().topics.get_mut(RESULTS).unwrap().logs[0]);
    }

    async fn promote_orders(&self, dry_run: bool) -> String {
        let promotion = construct!(Promotion { topics: vec![ORDERS], dry_run });
        self.admin.promote_mirror(MIRROR, promotion).await.unwrap().blockers.join("\n")
    }
}

#[test]
fn promotion_of_one_topic_waits_for_the_results_in_another() {
    with_kafka(1, 1, async |it| {
        it.create_pipeline().await;
        it.edit_results(|log| log.append_in_transaction(7, 1));
        sleep(Duration::from_secs(10)).await;
        assert_eq!(it.promote_orders(true).await, "");

        it.kafka.state().offsets.insert("billing", 10);
        assert_contains(&it.promote_orders(false).await, "wait for: orders.results/0 (open transaction)");
        it.wait_for_committed(3).await;

        it.edit_results(|log| log.end_transaction(7, TransactionOutcome::Commit));
        assert_eq!(it.promote_orders(false).await, "");
        it.wait_for_committed(10).await;
    });
}

#[test]
fn promotion_names_the_topic_for_which_a_log_start_waits() {
    with_kafka(1, 1, async |it| {
        it.create_pipeline().await;
        it.edit_results(|log| log.append_in_transaction(7, 1));
        it.kafka.log(0).trim(2);
        sleep(Duration::from_secs(10)).await;
        assert_contains(&it.promote_orders(true).await, "wait for: orders.results/0 (open transaction)");
    });
}

#[test]
fn pending_offsets_in_another_topic_do_not_block_a_promotion() {
    with_kafka(1, 1, async |it| {
        it.create_pipeline().await;
        it.kafka.state().failing_groups.insert("other", (RESULTS, UNSTABLE_OFFSET_COMMIT));
        assert_eq!(it.promote_orders(false).await, "");
    });
}

#[test]
fn plan_names_the_groups_that_lag_in_a_topic_with_a_size_limit() {
    with_kafka(1, 1, async |it| {
        it.kafka.topic().configs.insert("retention.bytes", "1000000");
        it.create_pipeline().await;
        for (offset, is_named) in [(3, true), (10, false)] {
            it.kafka.state().offsets.insert("billing", offset);
            let plan = it.admin.promote_mirror(MIRROR, construct!(Promotion { dry_run: true })).await.unwrap();
            assert_eq!(plan.notes.iter().any(|note| note.ends_with("billing in orders")), is_named, "{plan:?}");
        }
    });
}
