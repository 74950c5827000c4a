//! Whom the audit log and the quotas take for the author of a request.

use super::{super::access::CapturedLog, *};
use highwater_protocol::types::security::{EntityName, QuotaEntity, QuotaKind};

#[test]
fn audit_log_names_the_user_and_the_new_values_and_leaves_out_what_changes_nothing() {
    let (log, _logging) = CapturedLog::start(tracing::Level::INFO);
    on_cluster(1, async |fixture| {
        let alice = user("alice");
        fixture.request(&alice, creation("orders", &[("retention.ms", "5000")])).await.unwrap();
        let settings = vec![("retention.ms".into(), None), ("retention.bytes".into(), Some("65536".into()))];
        let alter = api::AlterTopic { name: topic("orders"), settings, partitions: 0 };
        fixture.request(&alice, api::ValidateTopic { create: None, alter: Some(alter.clone()) }).await.unwrap();
        fixture.request(&alice, alter).await.unwrap();
    });

    let text = log.text();
    let changes = Vec::from_iter(text.lines().filter(|line| line.contains("event=\"change\"")));
    let expected =
        ["create topic orders: partitions 1, retention.ms=5000", "unset retention.ms", "set retention.bytes=65536"];
    assert_eq!(changes.len(), expected.len(), "{changes:#?}");
    for (line, operation) in changes.into_iter().zip(expected) {
        assert!(line.contains("principal=\"User:alice\"") && line.contains(operation), "{line}");
    }
}

#[test]
fn clients_of_a_node_are_not_anonymous_and_no_quota_of_users_limits_them() {
    on_cluster(1, async |fixture| {
        let no_connections = |user| {
            let entity = QuotaEntity { user: Some(user), client_id: None };
            SecurityChange::SetQuota { entity, kind: QuotaKind::Connections, limit: Some(0) }
        };
        fixture.change([EntityName::Default, EntityName::Named("ANONYMOUS".into())].map(no_connections)).await;

        let admin = fixture.0.node(NODE_1).unwrap().client().admin();
        assert_eq!(admin.security().await.unwrap().principal.to_string(), "System:embedded");
        // A user of the same name is an ordinary one.
        let namesake = user("System:embedded").principal();
        assert!(!namesake.is_system() && namesake.to_string() == "User:System:embedded");
    });
}

#[test]
fn mode_audit_logs_named_topics_and_lists_that_will_be_empty_but_not_the_hidden_topics_of_others() {
    let (log, _logging) = CapturedLog::start(tracing::Level::INFO);
    on_cluster(1, async |fixture| {
        fixture.create_topic("orders", "jobs").await;
        let describe = |name| allow(name, Operation::Describe, ResourceType::Topic, "other");
        fixture.change([describe("bob"), describe("carol"), SecurityChange::SetMode(SecurityMode::Audit)]).await;
        for (name, topics) in [("alice", None), ("bob", None), ("carol", Some(vec![topic("orders")]))] {
            fixture.request(&user(name), api::Metadata { topics, ..Default::default() }).await.unwrap();
        }
    });

    let text = log.text();
    let is_logged = |name| text.lines().any(|line| line.contains("would_deny") && line.contains(name));
    assert_eq!(["User:alice", "User:bob", "User:carol"].map(is_logged), [true, false, true]);
}
