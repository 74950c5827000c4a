//! The pages that keep the rest of a fetch, and the rights that pulls and retries need.

use super::{super::fixture::run_with, *};
use crate::{
    auth::{Caller, Channel, Login, Proof},
    testing::TestCluster,
    types::security::{Acl, Operation, PatternType, Principal, ResourceType, SecurityChange, SecurityMode},
};

fn page_bytes(cluster: &Cluster) -> u64 {
    cluster.gateway(1).0.rocketmq.read_ahead.get().map_or(0, |pages| pages.used_bytes())
}

#[test]
fn rocketmq_pulls_take_a_large_batch_from_one_fetch_and_release_its_memory() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a"; 1_600]).await;
        assert_eq!(summary(&PULL.send(&consumer).await), found(0..32));
        let bytes = page_bytes(cluster);
        assert!(bytes > 1_600 * 100, "{bytes}");

        // A new fetch would have built a smaller page.
        for offset in (32..1_568_u32).step_by(32) {
            let response = Pull { offset: offset.into(), ..PULL }.send(&consumer).await;
            assert_eq!(summary(&response), found(offset.into()..u64::from(offset) + 32));
            assert_eq!(page_bytes(cluster), bytes);
        }
        assert_eq!(summary(&Pull { offset: 1_568, ..PULL }.send(&consumer).await), found(1_568..1_600));
        sleep(SECOND).await;
        assert_eq!(page_bytes(cluster), 0);

        PULL.send(&consumer).await;
        assert_eq!(page_bytes(cluster), bytes);
        sleep(11 * SECOND).await;
        assert_eq!(page_bytes(cluster), 0, "a page that is no longer pulled should be dropped");
    });
}

#[test]
fn rocketmq_page_follows_a_seek_and_is_not_used_for_another_filter() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a", "b", "a", "b", "a", "b", "a"]).await;
        let offsets = async |offset: i64, tag: &'static str| {
            let (_, offsets, next) =
                summary(&Pull { offset, count: 1, expression: Some(tag), ..PULL }.send(&consumer).await);
            (offsets, next)
        };

        assert_eq!(offsets(2, "a").await, (vec![2], 4));
        assert_eq!(offsets(2, "a").await, (vec![2], 4));
        assert_eq!(offsets(0, "a").await, (vec![0], 2));
        assert_eq!(offsets(3, "a").await, (vec![4], 6));
        assert_eq!(offsets(3, "b").await, (vec![3], 5));
        assert_eq!(offsets(5, "b").await, (vec![5], 7));
    });
}

#[test]
fn rocketmq_pulls_get_every_message_of_batches_that_exceed_the_memory_for_pages() {
    let builder = TestCluster::builder().nodes(1).configure(|config| config.pools.response_bytes = 4 << 20);
    run_with(builder, async |cluster| {
        let consumer = start_with(cluster, &[]).await;
        produce(cluster, 1, &vec![Record::new(ORDERS, vec![b'x'; 3_000]).partition(0); 300]).await;

        // Each group has a page of 0.9 MiB. One connection gets little more than half of the pool's 4 MiB.
        for offset in [0_u32, 100, 200] {
            for group in ["a", "b", "c", "d"] {
                let response = Pull { group, offset: offset.into(), count: 100, ..PULL }.send(&consumer).await;
                assert_eq!(summary(&response), found(offset.into()..u64::from(offset) + 100));
                assert!(page_bytes(cluster) <= 3 << 20, "{}", page_bytes(cluster));
            }
        }
    });
}

#[test]
fn rocketmq_consumer_needs_only_to_read_its_topic_and_group_and_loses_its_page_with_either_right() {
    run(1, async |cluster| {
        drop(start_with(cluster, &["a", "b", "c"]).await);
        // Nodes report their feature levels by gossip.
        sleep(6 * SECOND).await;
        let acls = [(ResourceType::Topic, "orders"), (ResourceType::Group, "billing")].map(|(resource_type, name)| {
            let alice: Principal = "alice".parse().unwrap();
            Acl::allow(alice, Operation::Read, resource_type, PatternType::Literal, name)
        });
        let admin = cluster.client(1).admin();
        admin.create_acls(acls.clone()).await.unwrap();
        admin.alter_security(vec![SecurityChange::SetMode(SecurityMode::Enforce)]).await.unwrap();

        let login = Login { user: "alice".parse().unwrap(), proof: Proof::Certificate, expires_at_ms: None };
        let listener = Caller::for_listener(([127, 0, 0, 1], 9_876).into(), true);
        let alice = Caller { login: Some(login), address: "127.0.0.1:5000".into(), ..listener };
        let consumer = TestClient::new(cluster.gateway(1).connect_rocketmq_as(alice, Channel::Encrypted, false));

        let first = messages(&Pull { count: 1, ..PULL }.send(&consumer).await).remove(0);
        consumer.ok(retries::send_back(&first, 1, 1)).await;
        let retried = retries::next_of(&consumer, retries::RETRIES, 0).await;
        consumer.ok(retries::send_back(&retried, 1, 1)).await;
        assert_eq!(retries::next_of(&consumer, retries::DEAD_LETTERS, 0).await.body, "a");
        let foreign = Pull { topic: "%DLQ%shipping", ..PULL }.send(&consumer).await;
        assert_eq!(foreign.status(), Status::NO_PERMISSION);

        for acl in acls {
            assert_eq!(summary(&Pull { count: 1, ..PULL }.send(&consumer).await), found(0..1));
            admin.delete_acls([acl.clone()]).await.unwrap();
            assert_eq!(Pull { offset: 1, ..PULL }.send(&consumer).await.status(), Status::NO_PERMISSION);
            assert_eq!(consumer.call(retries::send_back(&first, 1, 1)).await.status(), Status::NO_PERMISSION);
            admin.create_acls([acl]).await.unwrap();
        }
    });
}
