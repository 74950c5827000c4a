//! Rights, quotas and the audit log for deleted topics.

use super::{super::access::CapturedLog, *};
use highwater_protocol::types::security::QuotaKind;

#[test]
fn undeletion_under_another_name_needs_the_right_to_read_and_room_in_the_quota_and_is_audited() {
    let (log, _logging) = CapturedLog::start(tracing::Level::INFO);
    on_cluster(1, async |fixture| {
        let root = Caller::in_process();
        let bob = user("bob");
        fixture.request(&root, creation("orders", &[])).await.unwrap();
        fixture.request(&root, creation("bob.own", &[])).await.unwrap();
        fixture.request(&root, api::DeleteTopic { name: topic("orders"), id: None }).await.unwrap();
        let grant = |operation, name| allow("bob", operation, ResourceType::Topic, name);
        let quota =
            SecurityChange::SetPrefixQuota { prefix: "bob.".into(), kind: QuotaKind::Partitions, limit: Some(1) };
        fixture.change([grant(Operation::All, "bob.*"), grant(Operation::Delete, "orders"), quota, ENFORCE]).await;

        let undelete = |name| api::UndeleteTopic { name: topic("orders"), id: None, new_name: topic(name) };
        assert!(is_denial(&fixture.request(&bob, undelete("bob.orders")).await));
        assert!(fixture.request(&root, undelete("__highwater-orders")).await.is_err());
        fixture.change([grant(Operation::Read, "orders")]).await;
        let error = fixture.request(&bob, undelete("bob.orders")).await.unwrap_err();
        assert_eq!(error.error_code(), api::ErrorCode::STORAGE_QUOTA_EXCEEDED);

        fixture.request(&bob, api::DeleteTopic { name: topic("bob.own"), id: None }).await.unwrap();
        fixture.request(&bob, undelete("bob.orders")).await.unwrap();
        fixture.request(&bob, api::PurgeTopic { name: topic("bob.own"), id: None, is_deleted: true }).await.unwrap();
    });

    for operation in ["undelete topic orders as bob.orders", "purge deleted topic bob.own"] {
        assert!(log.text().lines().any(|line| line.contains("User:bob") && line.contains(operation)), "{operation}");
    }
}
