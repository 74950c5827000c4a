//! The pages that keep the rest of a fetch, and the rights that pulls and retries need.

use super::{super::fixture::run_with, *};
use futures_util::future::join_all;
use highwater_broker::security::auth::{Caller, Channel, Login, Proof};
use highwater_gateway::rocketmq::remoting::frame::{self, Encoding};
use highwater_node::testing::TestCluster;
use highwater_protocol::types::security::{
    Acl, Operation, PatternType, Principal, ResourceType, SecurityChange, SecurityMode,
};
use tokio::io::AsyncWriteExt as _;

fn page_bytes(cluster: &Cluster) -> u64 {
    cluster.gateway(1).rocketmq().read_ahead.pool.used()
}

/// Returns the number of fetches that node 1 has served.
fn fetches(cluster: &Cluster) -> u64 {
    let metrics = cluster.running(1).metrics();
    let count = metrics.lines().find_map(|line| line.split_once(r#"_count{protocol="native",request="fetch"} "#));
    count.unwrap().1.parse().unwrap()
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
        let mut groups = ["a", "b", "c", "d"].map(|group| (group, 0_u64));
        while groups.iter().any(|(_, offset)| *offset < 300) {
            for (group, offset) in groups.iter_mut().filter(|(_, offset)| *offset < 300) {
                let pull = Pull { group, offset: offset.cast_signed(), count: 100, expression: None, ..PULL };
                let (status, offsets, next) = summary(&pull.send(&consumer).await);
                assert_eq!((status, offsets, next), found(*offset..next.max(*offset + 1)));
                *offset = next;
                assert!(page_bytes(cluster) <= 3 << 20, "{}", page_bytes(cluster));
            }
        }
    });
}

#[test]
fn rocketmq_queues_take_turns_at_the_memory_for_pages_instead_of_reading_their_batches_for_each_pull() {
    let builder = TestCluster::builder().nodes(1).configure(|config| config.pools.response_bytes = 4 << 20);
    run_with(builder, async |cluster| {
        let consumer = start_with(cluster, &[]).await;
        produce(cluster, 1, &vec![Record::new(ORDERS, vec![b'x'; 10_000]).partition(0); 90]).await;

        let consume = async |group| {
            for offset in 0..90_u32 {
                let response = Pull { group, offset: offset.into(), count: 1, ..PULL }.send(&consumer).await;
                assert_eq!(summary(&response), found(offset.into()..u64::from(offset) + 1));
            }
        };
        join_all(["a", "b", "c", "d", "e", "f"].map(consume)).await;
        assert!(fetches(cluster) < 30, "{}", fetches(cluster));
    });
}

#[test]
fn rocketmq_responses_that_a_client_does_not_read_do_not_all_wait_for_memory() {
    let builder = TestCluster::builder().nodes(1).configure(|config| config.pools.response_bytes = 4 << 20);
    run_with(builder, async |cluster| {
        let consumer = start_with(cluster, &[]).await;
        produce(cluster, 1, &[400_000, 1].map(|bytes| Record::new(ORDERS, vec![b'x'; bytes]).partition(0))).await;

        let mut stream = cluster.running(1).local_rocketmq();
        // The first pull builds a page, so the others need no fetch, which would wait for memory.
        let pull = frame::encode(&Pull { count: 1, ..PULL }.command(), Encoding::Json);
        for count in [1, 40] {
            stream.write_all(&pull.repeat(count)).await.unwrap();
            sleep(SECOND).await;
        }

        let metrics = cluster.running(1).metrics();
        let rejected =
            metrics.lines().find_map(|line| line.split_once(r#""rocketmq",request="fetch",error="overloaded"} "#));
        assert!(rejected.is_some_and(|(_, count)| count.parse::<u32>().unwrap() >= 20), "{rejected:?}");
        assert!(metrics.contains(r#"highwater_pool_size_bytes{pool="rocketmq_waiting"} 4194304"#));
        assert_eq!(summary(&Pull { count: 1, ..PULL }.send(&consumer).await), found(0..1));
    });
}

#[test]
fn rocketmq_consumer_that_sends_back_a_whole_batch_does_not_read_it_for_each_message() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a"; 32]).await;
        for message in messages(&PULL.send(&consumer).await) {
            consumer.ok(retries::send_back(&message, -1, 1)).await;
        }
        assert_eq!(fetches(cluster), 2);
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

        let login = Login::assumed("alice".parse().unwrap(), Proof::Certificate, None);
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
