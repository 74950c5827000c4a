//! What the check of a new mirror finds by trying its steps.

use super::*;
use highwater::{
    NodeId,
    limits::{ACLS_MAX, SECURITY_CHANGES_MAX},
    types::security::{Acl, Operation, PatternType, Principal, ResourceType},
};

const NOT_LEADER: i16 = 6;

async fn principals(admin: &Admin, name: &str) -> Vec<String> {
    sleep(Duration::from_secs(12)).await;
    let acls = admin.acls(AclFilter { name: Some(name.into()), ..AclFilter::default() }).await.unwrap();
    acls.iter().map(|acl| acl.principal.to_string()).collect()
}

#[test]
fn check_fetches_and_converts_from_each_partition() {
    with_kafka(1, 40, async |it| {
        for partition in 0..40 {
            // Only the first partition of a fetch gets a batch of this size.
            (0..2).for_each(|_| it.kafka.log(partition).append(1, &"x".repeat(40_000)));
        }
        it.kafka.log(37).trim(1);
        assert_eq!(it.check().await.blockers, [""; 0]);

        it.kafka.log(37).batches[0].1[70] ^= 1;
        assert_contains(&it.check().await.blockers[0], "orders/37: the source's batch at offset 1 is invalid");
        it.kafka.log(3).error_code = TOPIC_AUTHORIZATION_FAILED;
        let plan = it.admin.create_mirror(MIRROR, MirrorConfig::new(URL, ["orders"])).await.unwrap();
        assert_contains(
            &plan.blockers[0],
            "orders/3 and 1 more: the source has refused a fetch: the mirror's user lacks",
        );
        assert_eq!(status(&it.admin).await, None);
    });
}

#[test]
fn check_tests_the_right_to_each_topic_even_if_it_runs_out_of_time() {
    with_kafka(1, 200, async |it| {
        it.kafka.state().fetch_delay = Duration::from_secs(6);
        it.kafka.create("orders.secret", 1);
        it.kafka.state().topics.get_mut("orders.secret").unwrap().logs[0].error_code = TOPIC_AUTHORIZATION_FAILED;

        let plan = it.check().await;
        assert_contains(&plan.notes.join("\n"), "partitions were not tried");
        assert_contains(&plan.blockers.join("\n"), "orders.secret/0: the source has refused a fetch");
    });
}

#[test]
fn check_outlasts_an_election_but_reports_a_partition_that_stays_unavailable() {
    with_kafka(1, 1, async |it| {
        it.kafka.log(0).error_code = NOT_LEADER;
        assert_contains(&it.check().await.blockers[0], "orders/0: the source has refused a fetch");
        let elect = async {
            sleep(Duration::from_secs(5)).await;
            it.kafka.log(0).error_code = 0;
        };
        assert_eq!(futures_util::future::join(it.check(), elect).await.0.blockers, [""; 0]);
    });
}

#[test]
fn check_notes_hidden_groups_and_schemas_that_are_not_selected() {
    with_kafka(1, 1, async |it| {
        let warnings =
            ["the source hides any groups", "whose coordinator is down", "_schemas, which the mirror does not select"];
        let notes = it.check().await.notes.join("\n");
        assert!(!warnings.iter().any(|warning| notes.contains(warning)), "{notes}");

        it.kafka.state().hides_groups = true;
        it.kafka.state().hides_coordinators = true;
        it.kafka.create("_schemas", 1);
        let notes = it.check().await.notes.join("\n");
        warnings.iter().for_each(|warning| assert_contains(&notes, warning));
        let notes = it.admin.check_mirror(MIRROR, MirrorConfig::new(URL, ["*"])).await.unwrap().notes.join("\n");
        assert!(!notes.contains("_schemas"), "{notes}");
    });
}

#[test]
fn check_adds_up_the_replicas_of_all_topics() {
    with_kafka(1, 60, async |it| {
        it.cluster.node(NodeId(1)).unwrap().controller().replica_health().set_replica_capacity(NodeId(1), 100);
        assert_eq!(it.check().await.blockers, [""; 0]);
        it.kafka.create("orders.eu", 60);
        assert_contains(&it.check().await.blockers[0], "and it has room for 100");
    });
}

#[test]
fn unusable_reverse_link_blocks_the_mirror() {
    on_cluster(1, async |first| {
        let second = first.start_second_cluster().await;
        let admin = second.client().await.admin();
        let config =
            |reverse| construct!(MirrorConfig { reverse: Some(reverse), ..MirrorConfig::new(first.url(), ["*"]) });
        let plan = admin.create_mirror(MIRROR, config(first.url())).await.unwrap();
        assert_contains(&plan.blockers[0], "with the URL of --reverse");
        assert_contains(&plan.blockers[0], "this cluster itself");
        assert_eq!(status(&admin).await, None);
        assert_eq!(admin.check_mirror(MIRROR, config(second.url())).await.unwrap().blockers, [""; 0]);

        // This is the request of a third cluster, whose reverse link leads to the second one.
        let to_second = MirrorConfig::new(second.url(), ["*"]);
        let checked = first.client().await.admin().check_mirror("reverse-link-to-cluster-1", to_second).await;
        assert_contains(&checked.unwrap_err().to_string(), "a third cluster");
    });
}

#[test]
fn allow_acl_is_not_copied_without_a_deny_acl_that_has_no_equivalent() {
    with_kafka(1, 1, async |it| {
        it.kafka.state().readers = vec!["User:*", "User:alice", "User:intern"];
        it.create().await;
        assert_eq!(principals(&it.admin, "orders").await.len(), 3);

        it.kafka.state().denied_readers = vec!["User:CN=intern,O=shop"];
        assert_eq!(principals(&it.admin, "orders").await, ["User:alice"]);
        assert_contains(&it.check().await.notes.join("\n"), "a deny ACL that restricts them has no equivalent here");
    });
}

#[test]
fn allow_acl_is_removed_while_its_deny_acls_find_no_room() {
    with_kafka(1, 1, async |it| {
        it.kafka.state().readers = vec!["User:*"];
        it.create().await;
        assert_eq!(principals(&it.admin, "orders").await, ["User:*"]);
        let filler = |number: usize| {
            Acl::allow(
                Principal::Anonymous,
                Operation::Read,
                ResourceType::Group,
                PatternType::Literal,
                number.to_string(),
            )
        };
        for numbers in Vec::from_iter(1..ACLS_MAX).chunks(SECURITY_CHANGES_MAX) {
            it.admin.create_acls(numbers.iter().copied().map(filler)).await.unwrap();
        }

        it.kafka.state().denied_readers = vec!["User:intern"];
        assert_eq!(principals(&it.admin, "orders").await, ["User:intern"]);
        assert_contains(&it.problem().await, "ACLs");
        assert_contains(&it.blockers().await, "the users and ACLs cannot be copied");
    });
}
