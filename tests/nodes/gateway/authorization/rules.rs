//! Rules that involve several resources or items, and the guards against locking the operator out.

use super::*;
use Operation::{All, AlterConfigs, Create, Describe, Read, Write};
use ResourceType::{Cluster, Group, Topic};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{
    api::{Code, ErrorCode},
    types::security::{Effect, EntityName, Host, QuotaEntity, QuotaKind, Token, TokenId, Verifier},
};

#[test]
fn acls_deny_nothing_until_they_are_enforced_but_a_handle_without_a_caller_has_no_rights() {
    on_cluster(1, async |fixture| {
        let orders = fixture.create_topic("orders", "jobs").await;
        for (mode, is_denied) in
            [(SecurityMode::Audit, false), (SecurityMode::Enforce, true), (SecurityMode::Off, false)]
        {
            fixture.change([SecurityChange::SetMode(mode)]).await;
            assert_eq!(is_denial(&fixture.produce(anonymous(), orders).await), is_denied, "{mode}");

            let broker = fixture.gateway(NODE_1).broker().clone();
            assert!(broker.describe_topics(None).is_empty() && broker.topic_id("orders").is_none());
            assert_eq!(broker.handle_request(api::Metadata::default().into()).await.unwrap_err().code, Code::Denied);
        }
    });
}

#[test]
fn change_that_would_lock_out_its_own_caller_is_rejected() {
    on_cluster(3, async |fixture| {
        let admin = user("admin");
        let refusal = async |caller: &Caller, change: SecurityChange| {
            let error = fixture.change_as(caller, [change]).await.unwrap_err();
            assert_eq!(error.error_code(), ErrorCode::CHANGE_REFUSED, "{error:?}");
            error.message
        };

        assert!(refusal(&admin, ENFORCE).await.contains("no ACL would allow it"));
        let admins = ["admin", "ANONYMOUS"].map(|user| SecurityChange::CreateAcl(cluster_admin(user)));
        fixture.change_as(&anonymous(), admins).await.unwrap();
        assert!(refusal(&anonymous(), ENFORCE).await.contains("anonymous client"));

        fixture.0.kill(NodeId(3));
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(refusal(&admin, ENFORCE).await.contains("node 3 is unreachable"));
        fixture.0.start(NodeId(3)).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        fixture.change_as(&admin, [ENFORCE]).await.unwrap();

        assert!(refusal(&admin, SecurityChange::DeleteAcl(cluster_admin("admin"))).await.contains("locked out"));
        let disable = SecurityChange::SetDisabled { user: "admin".parse().unwrap(), disabled: true };
        assert!(refusal(&admin, disable).await.contains("could not log in"));
        fixture.change_as(&admin, [SecurityChange::DeleteAcl(cluster_admin("ANONYMOUS"))]).await.unwrap();
    });
}

#[test]
fn administrator_cannot_revoke_its_last_valid_token() {
    on_cluster(1, async |fixture| {
        let token = |id, expires_at_ms| {
            let (user, hash) = ("admin".parse().unwrap(), Verifier(vec![0; 32]));
            SecurityChange::CreateToken(Token { id: TokenId(id), user, hash, expires_at_ms, description: "".into() })
        };
        let acl = SecurityChange::CreateAcl(cluster_admin("admin"));
        fixture.change([token(1, Some(1)), token(2, None), acl, ENFORCE]).await;

        let admin = logged_in("admin", Proof::Token(TokenId(2)));
        let error = fixture.change_as(&admin, [SecurityChange::RevokeToken(TokenId(2))]).await.unwrap_err();
        assert!(error.message.contains("could not log in"), "{error:?}");
    });
}

#[test]
fn right_to_set_quotas_does_not_extend_to_other_changes_in_the_same_request() {
    on_cluster(1, async |fixture| {
        fixture.change([allow("alice", AlterConfigs, Cluster, CLUSTER_NAME), ENFORCE]).await;
        let entity = QuotaEntity { user: Some(EntityName::Default), client_id: None };
        let quota = SecurityChange::SetQuota { entity, kind: QuotaKind::Requests, limit: Some(1_000) };

        assert_eq!(fixture.change_as(&user("alice"), [quota.clone()]).await, Ok(()));
        let escalation = [quota, SecurityChange::CreateAcl(cluster_admin("alice"))];
        assert_eq!(
            fixture.change_as(&user("alice"), escalation).await.unwrap_err().error_code(),
            ErrorCode::CLUSTER_DENIED
        );
    });
}

#[test]
fn queue_or_schedule_moves_records_only_where_its_creator_could() {
    on_cluster(1, async |fixture| {
        fixture.create_topic("theirs", "jobs").await;
        fixture.create_topic("shared", "jobs").await;
        fixture.create_topic("inbox", "jobs").await;
        let acls = [
            (All, "my-*"),
            (AlterConfigs, "theirs"),
            (Write, "shared"),
            (AlterConfigs, "shared"),
            (Write, "absent"),
            (Write, "inbox"),
        ];
        fixture.change(acls.map(|(operation, name)| allow("alice", operation, Topic, name))).await;
        fixture.change([ENFORCE]).await;
        let alice = user("alice");

        for (name, queue, is_allowed) in [
            ("my-a", "", true),
            ("my-b", "dead=shared", true),
            ("my-c", "dead=theirs", false),
            ("my-c", "dead=theirs timeout=5s", false),
            ("my-c", "mode=schedule dead=theirs", false),
            ("my-c", "dead=absent", false),
            // Its readers would lose it, since they may not read the new source.
            ("my-c", "dead=inbox", false),
        ] {
            let created = fixture.request(&alice, creation(name, &[("queue.q", queue)])).await;
            assert_eq!((created.is_ok(), is_denial(&created)), (is_allowed, !is_allowed), "{queue}: {created:?}");
        }

        // The right to change a topic's settings does not allow reading its records by way of a dead-letter topic.
        for (name, queue) in [("my-a", "dead=theirs"), ("theirs", "ttl=1s dead=my-a")] {
            let settings = vec![("queue.q".into(), Some(queue.into()))];
            let altered = fixture.request(&alice, api::AlterTopic { name: topic(name), settings, partitions: 0 }).await;
            assert_eq!(altered.unwrap_err().error_code(), ErrorCode::TOPIC_DENIED, "{name}");
        }
    });
}

#[test]
fn scheduling_a_record_requires_the_right_to_write_to_its_destination() {
    on_cluster(1, async |fixture| {
        fixture.create_topic("orders", "jobs").await;
        let shop = [Write, Create].map(|operation| allow("shop", operation, Topic, "orders*"));
        fixture.change([&shop[..], &[allow("mallory", Write, Topic, "orders.later"), ENFORCE]].concat()).await;

        let schedule = creation("orders.later", &[("queue.later", "mode=schedule dead=orders")]);
        let created = fixture.request(&user("shop"), schedule).await;
        let Ok(Message::TopicCreated(schedule)) = created else { panic!("{created:?}") };
        assert!(is_denial(&fixture.produce(user("mallory"), schedule.id).await));
        assert!(!is_denial(&fixture.produce(user("shop"), schedule.id).await));

        fixture.change([allow("mallory", All, Topic, "my-*")]).await;
        let detour = creation("my-a", &[("queue.q", "ttl=1s dead=orders.later")]);
        assert!(is_denial(&fixture.request(&user("mallory"), detour).await));
    });
}

#[test]
fn derived_topics_take_their_rights_from_their_consumer_group_or_topic() {
    on_cluster(1, async |fixture| {
        fixture.create_topic("plain.later", "jobs").await;
        let denial = Acl { effect: Effect::Deny, ..acl("consumer", Read, Topic, "billing.rmq-dlq") };
        fixture
            .change([
                allow("producer", Write, Topic, "orders"),
                allow("producer", Write, Topic, "plain"),
                allow("consumer", Read, Group, "billing"),
                SecurityChange::CreateAcl(denial),
                allow("neighbour", All, Topic, "billing*"),
                allow("neighbour", All, Topic, "orders.*"),
                ENFORCE,
            ])
            .await;

        // Whether the user may read, write and describe the topic.
        for (name, topic, expected) in [
            ("producer", "orders.later", [false, true, true]),
            ("producer", "orders.rmq-half", [false, true, true]),
            ("producer", "plain.later", [false; 3]),
            ("producer", "billing.rmq-retry", [false; 3]),
            ("consumer", "billing.rmq-retry", [true; 3]),
            ("consumer", "billing.rmq-retry.later", [true; 3]),
            ("consumer", "billing.rmq-dlq", [false, true, true]),
            ("consumer", "billing2.rmq-retry", [false; 3]),
            ("neighbour", "billing.rmq-retry", [false, false, true]),
            ("neighbour", "billing.rmq-retry.later", [false, false, true]),
            ("neighbour", "billing.rmq-dlq", [false, false, true]),
            ("neighbour", "orders.rmq-half", [false, false, true]),
        ] {
            let broker = fixture.broker(NODE_1, user(name));
            let allowed = [Read, Write, Describe].map(|operation| broker.may(operation, Resource::Topic(topic)));
            assert_eq!(allowed, expected, "{name} on {topic}");
        }
    });
}

#[test]
fn change_of_settings_opens_no_copy_and_locks_nobody_out() {
    on_cluster(1, async |fixture| {
        fixture.create_topic("cards", "jobs").await;
        let schedule = creation("cards.later", &[("queue.schedule", "mode=schedule dead=cards")]);
        fixture.request(&Caller::in_process(), schedule).await.unwrap();
        fixture.create_topic("mine", "jobs").await;
        let denial = SecurityChange::CreateAcl(Acl { effect: Effect::Deny, ..acl("alice", Read, Topic, "cards") });
        fixture.change([allow("alice", All, Topic, "*"), denial, ENFORCE]).await;
        let alter = async |name, setting: &str, value: Option<&str>| {
            let settings = vec![(setting.into(), value.map(Into::into))];
            fixture.request(&user("alice"), api::AlterTopic { name: topic(name), settings, partitions: 0 }).await
        };

        alter("cards.later", "queue.schedule", None).await.unwrap();
        assert!(!fixture.broker(NODE_1, user("alice")).may(Read, Resource::Topic("cards.later")));
        assert!(is_denial(&alter("cards.later", "copy.of.cards", None).await));
        assert!(is_denial(&alter("mine", "copy.of.cards", Some("true")).await));
    });
}

#[test]
fn right_on_all_groups_cannot_lock_the_members_of_one_out_of_its_retries() {
    use highwater_broker::operations::on_demand::{Content, GroupTopic};
    on_cluster(1, async |fixture| {
        fixture.create_topic("other", "jobs").await;
        fixture
            .change([
                allow("alice", Read, Group, "shop*"),
                allow("eve", Read, Group, "*"),
                allow("eve", Read, Topic, "other"),
                ENFORCE,
            ])
            .await;
        let (eve, source) = (fixture.broker(NODE_1, user("eve")), topic("other"));
        for (name, is_allowed) in [("shop-billing", false), ("mine", true)] {
            let prepared =
                eve.ensure_group_topic(&group(name), GroupTopic::Retries, Some(&source), Content::Stored).await;
            assert_eq!(prepared.is_ok(), is_allowed, "{name}: {prepared:?}");
        }
    });
}

#[test]
fn forbidden_topics_fail_alone_in_batch_requests_and_are_hidden_in_descriptions() {
    on_cluster(1, async |fixture| {
        let mine = fixture.create_topic("mine", "jobs").await;
        let visible = fixture.create_topic("visible", "jobs").await;
        let hidden = fixture.create_topic("hidden", "jobs").await;
        let acls = [(Read, Topic, "mine"), (Describe, Topic, "visible"), (Read, Group, "billing")];
        fixture
            .change(acls.map(|(operation, resource_type, name)| allow("alice", operation, resource_type, name)))
            .await;
        fixture.change([ENFORCE]).await;
        fixture.produce(Caller::in_process(), mine).await;
        let alice = user("alice");

        let partitions = [hidden, mine, visible].into_iter().flat_map(from_start).collect();
        let mut client = fixture.connect(NODE_1, alice.clone()).await;
        let response = client.request(api::Fetch { partitions, ..Default::default() }, None).await.message;
        let Message::Fetched(api::Fetched { partitions, .. }) = response else { panic!("{response:?}") };
        let outcome = |topic| {
            let fetched = partitions.iter().find(|it| it.topic == topic).unwrap();
            (fetched.error.as_ref().map(Refused::error_code), fetched.high_watermark)
        };
        let (unknown, denied) = (ErrorCode::UNKNOWN_TOPIC, ErrorCode::TOPIC_DENIED);
        assert_eq!([hidden, mine, visible].map(outcome), [(Some(unknown), 0), (None, 1), (Some(denied), 0)]);

        let no_partition = api::CommitOffset { partition: 7, ..commit_offset(mine) };
        let offsets = vec![commit_offset(hidden), commit_offset(mine), commit_offset(visible), no_partition];
        let response = fixture.request(&alice, commit(group("billing"), offsets)).await;
        let Ok(Message::Committed(api::Committed { errors })) = response else { panic!("{response:?}") };
        let errors: Vec<_> = errors.iter().map(|(position, error)| (*position, error.error_code())).collect();
        assert_eq!(errors, [(0, unknown), (2, denied), (3, ErrorCode::UNKNOWN_PARTITION)]);

        fixture.request(&Caller::in_process(), commit(group("billing"), vec![commit_offset(hidden)])).await.unwrap();
        for request in [
            Message::from(api::DescribeGroup { group: group("billing") }),
            api::Metadata { topics: Some(vec![topic("mine"), topic("hidden")]), ..Default::default() }.into(),
        ] {
            let text = format!("{:?}", fixture.request(&alice, request).await.unwrap());
            assert!(text.contains("mine") && !text.contains("hidden"), "{text}");
        }
    });
}

#[test]
fn health_and_status_name_only_the_topics_that_the_caller_may_describe() {
    on_cluster(3, async |fixture| {
        fixture.create_topic("mine", "jobs").await;
        fixture.create_topic("hidden", "jobs").await;
        let operator = allow("operator", Describe, Cluster, CLUSTER_NAME);
        fixture.change([allow("alice", Read, Topic, "mine"), operator, ENFORCE]).await;
        fixture.0.kill(NodeId(3));
        tokio::time::sleep(Duration::from_secs(15)).await;

        for (name, topics) in [("alice", 1), ("operator", 2)] {
            let health = format!("{:?}", fixture.request(&user(name), api::DescribeHealth { topic: None }).await);
            assert_eq!((health.contains("mine"), health.contains("hidden")), (true, topics == 2), "{health}");

            let status = fixture.request(&user(name), api::ClusterStatus {}).await;
            let Ok(Message::ClusterStatusAnswer(status)) = status else { panic!("{status:?}") };
            assert_eq!((status.topics, status.partitions, status.nodes[0].replicas), (topics, topics, topics));
        }
    });
}

#[test]
fn acl_for_one_host_applies_to_forwarded_callers_and_to_mapped_addresses() {
    on_cluster(1, async |fixture| {
        let host: Host = "10.0.0.7".parse().unwrap();
        fixture.change([SecurityChange::CreateAcl(Acl { host, ..acl("alice", Read, Topic, "*") }), ENFORCE]).await;
        for (address, is_allowed) in [
            ("10.0.0.7:1", true),
            ("[::ffff:10.0.0.7]:1", true),
            ("10.0.0.7:1 via node 2", true),
            ("10.0.0.8:1", false),
        ] {
            let broker = fixture.broker(NODE_1, Caller { address: address.into(), ..user("alice") });
            assert_eq!(broker.may(Read, Resource::Topic("orders")), is_allowed, "{address}");
        }
    });
}

#[test]
fn request_that_is_routed_to_another_node_has_only_the_rights_of_its_caller() {
    on_cluster(3, async |fixture| {
        fixture.create_topic("orders", "jobs").await;
        fixture.change([allow("alice", Write, Topic, "orders"), allow("bob", Read, Topic, "orders"), ENFORCE]).await;
        let leader = fixture.0.leader(&topic("orders"), 0).await;
        let entry = fixture.gateway(fixture.0.nodes().find(|node| *node != leader).unwrap());

        for (name, expected) in [("alice", None), ("bob", Some(highwater_protocol::ErrorKind::Denied))] {
            let producer = entry.client_for(user(name)).producer().build();
            let published = producer.publish(highwater_client::Record::new(topic("orders"), "value")).await;
            assert_eq!(published.err().map(|error| error.kind()), expected, "{name}");
        }
    });
}

#[test]
fn acl_whose_name_looks_like_a_pattern_can_be_deleted_but_not_created() {
    on_cluster(1, async |fixture| {
        for (resource_type, pattern_type, name) in [
            (Topic, PatternType::Literal, "shop.*"),
            (Topic, PatternType::Literal, "*.orders"),
            (Group, PatternType::Literal, "shop.*"),
            (Topic, PatternType::Prefixed, "*"),
        ] {
            let acl = Acl::allow("shop".parse().unwrap(), Read, resource_type, pattern_type, name);
            let error = fixture.change_as(&anonymous(), [SecurityChange::CreateAcl(acl.clone())]).await.unwrap_err();
            assert!(error.message.contains("not patterns"), "{error:?}");
            fixture.change_as(&anonymous(), [SecurityChange::DeleteAcl(acl)]).await.unwrap();
        }
    });
}
