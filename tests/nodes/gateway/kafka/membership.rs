//! Tests of the members of Kafka's consumer groups: generations, identities, and their relation to native members.

use super::{
    codes::*,
    fixture::*,
    group_client::{Member, subscription},
};
use highwater_client::{ConsumeError, Consumer};
use highwater_gateway::kafka::wire::{self, message};
use highwater_protocol::{
    api::Code,
    clock,
    types::{GroupName, Position},
};
use std::time::Duration;

const BILLING: GroupName = GroupName::from_static("billing");

/// Sends every request that names a generation, and returns the codes of: a heartbeat, a sync, a commit, and a commit
/// that deletes an offset.
async fn codes_for(kafka: &mut Connection, member: &Member) -> [i16; 4] {
    [
        kafka.heartbeat(member).await,
        kafka.sync(member, &[]).await.0,
        kafka.commit(member, &[(ORDERS_0, 99)]).await[0],
        kafka.commit(member, &[(ORDERS_1, -1)]).await[0],
    ]
}

fn rejection(subscribed: Result<Consumer, ConsumeError>) -> Option<Code> {
    match subscribed {
        Err(ConsumeError::Group { refused, .. }) => Some(refused.code),
        _ => None,
    }
}

/// Lists a group's members as `ID INSTANCE ASSIGNMENT`.
async fn members_of(kafka: &mut Connection, group: &str) -> Vec<String> {
    let members = kafka.describe_group(group).await.members;
    let describe = |it: &wire::describe_groups_response::DescribedGroupMember| {
        let instance = it.group_instance_id.as_deref().unwrap_or("-");
        format!("{} {instance} {}", it.member_id, String::from_utf8_lossy(&it.member_assignment))
    };
    members.iter().map(describe).collect()
}

#[test]
fn kafka_requests_of_another_generation_are_rejected_after_a_rebalance() {
    on_one_node(async |fixture| {
        let (mut one, mut two) = (fixture.connect(), fixture.connect());
        let old = one.join_alone(Member::outside("billing"), &["orders"]).await;
        let other_group = two.join_alone(Member::outside("audit"), &["orders"]).await;

        let rejoin = async {
            sleep_ms(100).await;
            assert_eq!(one.heartbeat(&old).await, REBALANCE_IN_PROGRESS);
            assert_eq!(one.commit_all(&old, [1, 2, 3, 4]).await, [0; 4], "a member commits before it rejoins");
            old.after(&one.join(&old, &["orders"]).await)
        };
        let newcomer = Member::outside("billing");
        let (first, joined) = tokio::join!(rejoin, two.join(&newcomer, &["orders"]));
        let second = newcomer.after(&joined);
        assert_eq!((old.generation, first.generation, second.generation), (1, 2, 2));
        assert_eq!(one.commit(&first, &[(ORDERS_0, 99)]).await, [REBALANCE_IN_PROGRESS], "before the assignment");
        assert_eq!(codes_for(&mut one, &old).await, [ILLEGAL_GENERATION; 4]);

        assert_eq!(one.sync(&first, &[(&first, "0"), (&second, "1")]).await, (0, "0".into()));
        assert_eq!(two.sync(&second, &[]).await, (0, "1".into()));
        for generation in [-1, 0, 1, 3] {
            assert_eq!(codes_for(&mut one, &first.in_generation(generation)).await, [ILLEGAL_GENERATION; 4]);
        }
        let stranger = Member { group: "billing", ..other_group.in_generation(2) };
        assert_eq!(codes_for(&mut one, &stranger).await, [UNKNOWN_MEMBER_ID; 4]);
        assert_eq!(one.committed("billing").await, [1, 2, 3, 4]);

        assert_eq!(codes_for(&mut two, &second).await, [0; 4]);
        assert_eq!(one.committed("billing").await, [99, -1, 3, 4]);
        assert_eq!(two.heartbeat(&other_group).await, 0, "the other group does not rebalance");
    });
}

#[test]
fn every_version_of_kafka_join_group_gives_only_the_leader_the_subscriptions_of_all_members() {
    on_one_node(async |fixture| {
        let join = async |version: i16, delay_ms: u64, topic: &str| {
            sleep_ms(delay_ms).await;
            let mut kafka = fixture.connect();
            let mut request = Member::outside("").join_request(&[topic]);
            request.group_id = format!("group-{version}").into();
            if version >= 4 {
                let response = kafka.request(version, request.clone()).await;
                assert_eq!(response.error_code, MEMBER_ID_REQUIRED);
                request.member_id = response.member_id;
            }
            kafka.request(version, request).await
        };

        for version in 0..=9 {
            let started = clock::now();
            let (leader, follower) = tokio::join!(join(version, 0, "orders"), join(version, 300, "refunds"));
            assert_eq!(started.elapsed().as_millis() / 100, 8, "a new group waits 0.5 s after each arrival");
            for joined in [&leader, &follower] {
                assert_eq!((joined.error_code, joined.generation_id, &joined.leader), (0, 1, &leader.member_id));
                assert_eq!(joined.protocol_name.as_deref(), Some("range"));
                assert_eq!(joined.protocol_type.as_deref(), (version >= 7).then_some("consumer"));
            }

            let mut expected =
                [(leader.member_id, subscription(&["orders"])), (follower.member_id, subscription(&["refunds"]))];
            expected.sort();
            let members: Vec<_> = leader.members.into_iter().map(|it| (it.member_id, it.metadata)).collect();
            assert_eq!((members, follower.members.len()), (expected.into(), 0), "version {version}");
        }
    });
}

#[test]
fn kafka_session_lasts_at_least_a_second_and_an_emptied_group_restarts_at_generation_1() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let outside = Member::outside("billing");
        let mut request = outside.join_request(&["orders"]);
        request.session_timeout_ms = 999;
        assert_eq!(kafka.request(3, request.clone()).await.error_code, INVALID_SESSION_TIMEOUT);

        request.session_timeout_ms = 1_000;
        request.protocol_type = "connect".into();
        let member = outside.after(&kafka.request(3, request.clone()).await);
        assert_eq!(kafka.sync(&member, &[]).await.0, 0);
        request.member_id = member.id.as_str().into();
        let member = member.after(&kafka.request(3, request).await);
        assert_eq!((member.generation, kafka.sync(&member, &[]).await.0), (2, 0));

        for (pause_ms, code) in [(900, 0), (900, 0), (1_100, UNKNOWN_MEMBER_ID)] {
            sleep_ms(pause_ms).await;
            assert_eq!(kafka.heartbeat(&member).await, code);
        }
        assert_eq!(kafka.commit(&member, &[(ORDERS_0, 1)]).await, [UNKNOWN_MEMBER_ID]);
        assert_eq!(kafka.list_groups(&[], &[]).await, ["billing Empty consumer classic"]);
        assert_eq!(kafka.join(&outside, &["orders"]).await.generation_id, 1);
    });
}

#[test]
fn client_that_joins_with_an_instance_id_replaces_and_fences_its_member_whatever_its_certificate() {
    on_one_node(async |fixture| {
        let (mut shop, mut other) = (fixture.connect_as(Some("shop")), fixture.connect_as(Some("other")));
        let instance = Member { instance: Some("host-1"), ..Member::outside("billing") };
        let old = shop.join_alone(instance.clone(), &["orders"]).await;

        let joined = other.join(&instance, &["orders"]).await;
        let new = instance.after(&joined);
        assert_eq!((new.generation, joined.skip_assignment), (1, true));
        assert_eq!(other.sync(&new, &[]).await, (0, "all".into()));

        assert_eq!(codes_for(&mut shop, &old).await, [FENCED_INSTANCE_ID; 4]);
        assert_eq!(shop.join(&old, &["orders"]).await.error_code, FENCED_INSTANCE_ID);
        assert_eq!(shop.leave(&[&old]).await, [0, FENCED_INSTANCE_ID]);
        assert_eq!(members_of(&mut shop, "billing").await, [format!("{} host-1 all", new.id)]);
        assert_eq!(shop.committed("billing").await, [-1; 4]);
    });
}

#[test]
fn kafka_member_of_another_certificate_cannot_be_used_and_is_removed_only_with_manage() {
    on_one_node(async |fixture| {
        let mut shop = fixture.connect_as(Some("shop"));
        let instance = Member { instance: Some("host-1"), ..Member::outside("billing") };
        let member = shop.join_alone(instance.clone(), &["orders"]).await;
        let unowned = Member { id: "unowned".into(), ..Member::outside("billing") };

        for certificate in [Some("other"), None] {
            let mut other = fixture.connect_as(certificate);
            assert_eq!(codes_for(&mut other, &member).await, [UNKNOWN_MEMBER_ID; 4]);
            assert_eq!(other.leave(&[&unowned, &member]).await, [GROUP_AUTHORIZATION_FAILED]);
            assert_eq!(other.leave(&[&unowned]).await, [0, UNKNOWN_MEMBER_ID]);
        }
        assert_eq!(shop.leave(&[&instance]).await, [GROUP_AUTHORIZATION_FAILED], "by the instance id alone");
        assert_eq!(shop.committed("billing").await, [-1; 4]);
        assert_eq!(codes_for(&mut shop, &member).await, [0; 4]);

        let mut admin = fixture.connect();
        assert_eq!(admin.heartbeat(&member).await, UNKNOWN_MEMBER_ID, "manage does not permit using the id");
        assert_eq!(admin.leave(&[&unowned, &member]).await, [0, UNKNOWN_MEMBER_ID, 0]);
        let member = shop.join_alone(instance.clone(), &["orders"]).await;
        assert_eq!(admin.leave(&[&instance]).await, [0, 0]);
        assert_eq!(shop.heartbeat(&member).await, UNKNOWN_MEMBER_ID);
    });
}

#[test]
fn group_has_either_kafka_or_native_members_and_keeps_its_offsets_when_it_switches() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let admin = fixture.native.admin();
        kafka.produce(&[(ORDERS_0, records("abc")), (ORDERS_1, records("de"))]).await;
        let subscribe = || fixture.native.consumer().subscribe(BILLING, [topic("orders")]);

        let member = kafka.join_alone(Member::outside("billing"), &["orders"]).await;
        assert_eq!(kafka.commit_all(&member, [1, 2, 0, 0]).await, [0; 4]);
        assert_eq!(rejection(subscribe().await), Some(Code::GroupNotEmpty));
        let reset = admin.reset_group(&BILLING, &[], Position::Latest).await;
        assert_eq!(reset.unwrap_err().code(), Some(Code::GroupNotEmpty));
        assert_eq!(admin.delete_group(&BILLING).await.unwrap_err().code(), Some(Code::GroupNotEmpty));
        let described = admin.describe_group(&BILLING).await.unwrap();
        assert_eq!((described.members.len(), described.lag()), (1, Some(2)));
        assert_eq!(kafka.leave(&[&member]).await, [0, 0]);

        let mut consumer = subscribe().await.unwrap();
        let polled = consumer.poll(Duration::from_secs(5)).await.unwrap();
        assert_eq!(polled.iter().map(|it| (it.partition, it.offset)).collect::<Vec<_>>(), [(0, 1), (0, 2)]);
        let outside = Member::outside("billing");
        assert_eq!(kafka.join(&outside, &["refunds"]).await.error_code, INCONSISTENT_GROUP_PROTOCOL);
        assert_eq!(kafka.commit(&outside, &[(ORDERS_0, 0), (REFUNDS_0, -1)]).await, [UNKNOWN_MEMBER_ID; 2]);
        let subscribed = GROUP_SUBSCRIBED_TO_TOPIC;
        assert_eq!(kafka.delete_offsets("billing", &[ORDERS_0, REFUNDS_0]).await, [0, subscribed, subscribed]);
        assert_eq!(kafka.delete_groups(&["billing"]).await, [NON_EMPTY_GROUP]);
        assert_eq!(kafka.list_groups(&[], &[]).await, ["billing Stable consumer classic"]);
        consumer.close().await.unwrap();

        kafka.join_alone(outside, &["orders"]).await;
        assert_eq!(kafka.committed("billing").await, [3, 2, 0, 0]);
    });
}

#[test]
fn work_queue_excludes_only_the_group_of_its_name_and_only_from_its_topic() {
    on_one_node(async |fixture| {
        fixture.set("refunds", "queue.billing", "").await;
        let mut kafka = fixture.connect();
        let (billing, audit) = (Member::outside("billing"), Member::outside("audit"));
        assert_eq!(kafka.join(&billing, &["orders", "refunds"]).await.error_code, INCONSISTENT_GROUP_PROTOCOL);
        assert_eq!(kafka.commit_all(&billing, [1, 2, 3, 4]).await, [0, 0, INVALID_GROUP_ID, INVALID_GROUP_ID]);
        assert_eq!(kafka.committed("billing").await, [1, 2, -1, -1]);

        let subscribe = |group, topics: &[&'static str]| {
            fixture.native.consumer().subscribe(group, topics.iter().copied().map(topic).collect::<Vec<_>>())
        };
        assert_eq!(rejection(subscribe(BILLING, &["orders", "refunds"]).await), Some(Code::Unsupported));
        drop(subscribe(BILLING, &["orders"]).await.unwrap());
        drop(subscribe(GroupName::from_static("mail"), &["orders", "refunds"]).await.unwrap());

        let member = kafka.join_alone(audit, &["orders", "refunds"]).await;
        assert_eq!(kafka.commit_all(&member, [1, 2, 3, 4]).await, [0; 4]);
    });
}

#[test]
fn kafka_group_id_with_other_characters_works_in_every_request_and_is_escaped_for_native_clients() {
    on_one_node(async |fixture| {
        fixture.announce_listeners().await;
        let mut kafka = fixture.connect();
        assert_eq!(kafka.request(3, message!(wire::FindCoordinatorRequest { key: "a:b".into() })).await.node_id, 1);
        let member = kafka.join_alone(Member::outside("a:b"), &["orders"]).await;
        assert_eq!(kafka.heartbeat(&member).await, 0);
        assert_eq!(kafka.commit_all(&member, [1, 2, 3, 4]).await, [0; 4]);
        assert_eq!(kafka.commit_all(&Member::outside("a_b"), [5, 6, 7, 8]).await, [0; 4]);
        assert_eq!(kafka.delete_offsets("a:b", &[REFUNDS_1]).await, [0, 0]);
        assert_eq!(kafka.committed("a:b").await, [1, 2, 3, -1]);
        assert_eq!(members_of(&mut kafka, "a:b").await, [format!("{} - all", member.id)]);
        assert_eq!(kafka.list_groups(&[], &[]).await, ["a:b Stable consumer classic", "a_b Empty consumer classic"]);

        let groups = fixture.native.admin().groups().await.unwrap().groups;
        let groups: Vec<_> = groups.iter().map(|it| (it.group.as_str(), it.members)).collect();
        assert_eq!(groups, [("a_b", 0), ("kafka--a_3ab", 1)]);

        assert_eq!(kafka.leave(&[&member]).await, [0, 0]);
        assert_eq!(kafka.delete_groups(&["a:b"]).await, [0]);
        assert_eq!(kafka.list_groups(&[], &[]).await, ["a_b Empty consumer classic"]);
    });
}

#[test]
fn kafka_tools_list_describe_and_delete_only_the_groups_that_they_select() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let member = kafka.join_alone(Member::outside("billing"), &["orders"]).await;
        for group in ["audit", "mail"] {
            assert_eq!(kafka.commit_all(&Member::outside(group), [1, 2, 3, 4]).await, [0; 4]);
        }
        let [audit, billing, mail] =
            ["audit Empty", "billing Stable", "mail Empty"].map(|group| format!("{group} consumer classic"));
        assert_eq!(kafka.list_groups(&[], &["Classic"]).await, [&*audit, &billing, &mail]);
        assert_eq!(kafka.list_groups(&["stable", "Dead"], &[]).await, [&*billing]);
        assert_eq!(kafka.list_groups(&["Empty"], &["consumer", "classic"]).await, [&*audit, &mail]);
        assert_eq!(kafka.list_groups(&["Empty"], &["consumer"]).await, [""; 0]);

        for (version, not_found) in [(5, 0), (6, GROUP_ID_NOT_FOUND)] {
            let groups = ["billing", "audit", "missing"].map(Into::into).into();
            let groups = kafka.request(version, message!(wire::DescribeGroupsRequest { groups })).await.groups;
            let described: Vec<_> = groups
                .iter()
                .map(|it| (it.error_code, &*it.group_state, &*it.protocol_data, it.members.len()))
                .collect();
            assert_eq!(described, [(0, "Stable", "range", 1), (0, "Empty", "", 0), (not_found, "Dead", "", 0)]);
            let described = &groups[0].members[0];
            assert_eq!((&*described.member_id, &described.member_metadata), (&*member.id, &subscription(&["orders"])));
        }

        let codes = kafka.delete_groups(&["billing", "audit", "missing", ""]).await;
        assert_eq!(codes, [NON_EMPTY_GROUP, 0, GROUP_ID_NOT_FOUND, INVALID_GROUP_ID]);
        assert_eq!(kafka.list_groups(&[], &[]).await, [billing, mail]);
        assert_eq!([kafka.committed("audit").await, kafka.committed("mail").await], [[-1; 4], [1, 2, 3, 4]]);
    });
}

#[test]
fn kafka_group_with_or_without_offsets_is_deleted_once_it_was_unused_for_the_retention_time() {
    let configure = |config: &mut highwater_broker::config::Config| {
        config.groups.retention_ms = highwater_broker::config::RetentionLimit(Some(20_000));
        config.retention.check_ms = 1_000;
    };
    on_cluster(1, configure, async |fixture| {
        let mut kafka = fixture.connect();
        kafka.join_alone(Member::outside("active"), &["orders"]).await;
        let member = kafka.join_alone(Member::outside("left"), &["orders"]).await;
        assert_eq!(kafka.leave(&[&member]).await, [0, 0]);
        for group in ["idle", "recent"] {
            assert_eq!(kafka.commit_all(&Member::outside(group), [1, 2, 3, 4]).await, [0; 4]);
        }

        sleep_ms(15_000).await;
        assert_eq!(kafka.list_groups(&[], &[]).await.len(), 4);
        assert_eq!(kafka.commit(&Member::outside("recent"), &[(ORDERS_0, 5)]).await, [0]);
        sleep_ms(10_000).await;
        assert_eq!(
            kafka.list_groups(&[], &[]).await,
            ["active Stable consumer classic", "recent Empty consumer classic"]
        );
    });
}
