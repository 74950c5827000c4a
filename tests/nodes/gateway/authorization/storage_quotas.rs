//! Quotas of partitions and stored bytes.

use super::*;
use highwater_protocol::{
    api::ErrorCode,
    types::security::{EntityName, QuotaEntity, QuotaKind},
};
use tokio::time::sleep;

fn prefix_quota(kind: QuotaKind, limit: u64) -> SecurityChange {
    SecurityChange::SetPrefixQuota { prefix: "shop.".into(), kind, limit: Some(limit) }
}

#[test]
fn partitions_are_limited_by_prefix_and_by_creator() {
    on_cluster(1, async |fixture| {
        let entity = QuotaEntity { user: Some(EntityName::Default), client_id: None };
        let of_users = SecurityChange::SetQuota { entity, kind: QuotaKind::Partitions, limit: Some(3) };
        fixture.change([prefix_quota(QuotaKind::Partitions, 4), of_users]).await;
        let create = |name, partitions| Message::from(api::CreateTopic { partitions, ..creation(name, &[]) });
        let grow = |name, partitions| api::AlterTopic { name: topic(name), settings: Vec::new(), partitions }.into();

        for (name, request, is_allowed) in [
            ("alice", create("shop.a", 4), false),
            ("alice", create("shop.a", 2), true),
            ("alice", create("mine", 2), false),
            ("alice", create("mine", 1), true),
            ("bob", grow("shop.a", 3), false),
            ("bob", create("shop.b", 3), false),
            ("bob", create("shop.b", 2), true),
            ("bob", grow("shop.b", 3), false),
            ("bob", api::DeleteTopic { name: topic("shop.a"), id: None }.into(), true),
            ("bob", grow("shop.b", 3), true),
        ] {
            let description = format!("{name}: {request:?}");
            let error = fixture.request(&user(name), request).await.err().map(|error| error.error_code());
            assert_eq!(error, (!is_allowed).then_some(ErrorCode::STORAGE_QUOTA_EXCEEDED), "{description}");
        }
    });
}

#[test]
fn topics_at_their_quota_of_bytes_keep_their_records_and_reject_new_ones_until_there_is_room() {
    on_cluster(1, async |fixture| {
        let (own, other) = (fixture.create_topic("shop.a", "jobs").await, fixture.create_topic("bank", "jobs").await);
        let full = fixture.create_topic("shop.b", "jobs").await;
        fixture.change([prefix_quota(QuotaKind::StoredBytes, 10_000)]).await;
        let mut client = fixture.connect(NODE_1, user("alice")).await;
        let mut send = async |topic, records| {
            sleep(Duration::from_secs(2)).await;
            match client.request(produce(topic), Some(batch(records))).await.message {
                Message::Refused(error) => Err(error),
                _ => Ok(()),
            }
        };

        assert_eq!((send(own, 1).await, send(full, 2_000).await), (Ok(()), Ok(())));
        let error = send(own, 1).await.unwrap_err();
        assert_eq!(error.error_code(), ErrorCode::STORAGE_QUOTA_EXCEEDED);
        assert!(error.message.contains("shop.") && error.message.contains("quota set"), "{error:?}");
        assert_eq!(send(other, 1).await, Ok(()));

        let admin = fixture.0.client().await.admin();
        assert!(admin.storage_quotas().await.unwrap()[0].used > 10_000);
        let fetch = api::Fetch { partitions: from_start(own), ..Default::default() };
        assert!(!fixture.connect(NODE_1, user("alice")).await.request(fetch, None).await.body.is_empty());

        let newest = fixture.create_topic("shop.c", "jobs").await;
        assert!(matches!(fixture.produce(user("alice"), newest).await, Message::Refused(_)));

        // The records are still in the write-ahead log.
        let delete = api::DeleteRecords { topic: full, partition: 0, offset: 2_000 };
        fixture.request(&user("alice"), delete).await.unwrap();
        assert_eq!(send(own, 1).await, Ok(()));
    });
}
