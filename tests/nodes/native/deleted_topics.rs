//! Deleted topics: what returns with them, and what ends their grace period.

mod faults;

use super::{
    TIMEOUT, TestCluster,
    transactions::{open_transaction, read_values, value_of},
};
use highwater_client::{Admin, Client, Code, NewTopic, Record};
use highwater_protocol::{
    limits::{DELETED_TOPICS_PER_NODE_MAX, PARTITION_GROUP_MIN},
    types::{GroupName, NodeId, Position, TopicName},
};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const ORDERS: TopicName = TopicName::from_static("orders");
const OTHER: TopicName = TopicName::from_static("other");
const BILLING: GroupName = GroupName::from_static("billing");
const WORKERS: GroupName = GroupName::from_static("workers");
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// Creates `orders` with three records, of which `billing` has committed the first.
async fn setup(cluster: &TestCluster, topic: NewTopic) -> (Client, Admin) {
    let client = cluster.client().await;
    let admin = client.admin();
    admin.create_topic(topic).await.unwrap();
    for value in ["a", "b", "c"] {
        client.publish(Record::new(ORDERS, value)).await.unwrap();
    }
    client.consumer().join(BILLING, [ORDERS]).await.unwrap().close().await.unwrap();
    admin.reset_group(&BILLING, &[ORDERS], Position::Offset(1)).await.unwrap();
    sleep(6 * SECOND).await;
    (client, admin)
}

async fn assert_returns_as(client: &Client, name: &TopicName) {
    client.admin().undelete_topic(&ORDERS, None, Some(name)).await.unwrap();
    assert_eq!(client.admin().committed(&BILLING, name).await.unwrap(), [(0, 1)].into());
    assert_eq!(read_values(client, name).await, ["a", "b", "c"]);
}

async fn deleted_names(admin: &Admin) -> Vec<TopicName> {
    admin.deleted_topics().await.unwrap().topics.into_iter().map(|topic| topic.name).collect()
}

/// Counts the replicas of partitions on all disks, after removals have had time.
async fn stored_replicas(cluster: &TestCluster) -> usize {
    sleep(5 * SECOND).await;
    let groups = cluster.nodes().filter_map(|node| cluster.node(node)).flat_map(|node| node.directory().groups());
    groups.filter(|(group, ..)| group.0 >= PARTITION_GROUP_MIN).count()
}

async fn assert_purged_early(admin: &Admin, name: &TopicName, reason: &str) {
    let purged = admin.deleted_topics().await.unwrap().purged_early;
    assert!(purged.iter().any(|(topic, cause)| topic == name && cause.contains(reason)), "{purged:?}");
    let error = admin.undelete_topic(name, None, None).await.unwrap_err();
    assert!(error.to_string().contains(reason), "{error}");
}

#[test]
fn deleted_topic_is_gone_for_clients_and_returns_with_its_offsets_queues_and_positions() {
    TestCluster::builder().run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS).setting("queue.workers", "")).await;
        let mut jobs = client.worker(WORKERS).jobs().await.unwrap();
        jobs.next().await.unwrap().unwrap().done().await.unwrap();
        jobs.close().await;
        let mut consumer = client.consumer().assign([(ORDERS, 0, Position::Offset(3))]).await.unwrap();
        assert!(consumer.poll(SECOND).await.unwrap().is_empty());

        cluster.client().await.admin().delete_topic(&ORDERS).await.unwrap();
        assert!(consumer.poll(TIMEOUT).await.is_err());
        assert!(client.publish(Record::new(ORDERS, "late")).await.is_err());
        assert!(admin.topics().await.unwrap().is_empty());
        assert!(admin.group_description(&BILLING).await.unwrap().partitions.is_empty());
        assert_eq!(admin.cluster_status().await.unwrap().partitions, 0);

        assert_returns_as(&client, &ORDERS).await;
        assert_eq!(client.publish(Record::new(ORDERS, "d")).await.unwrap().offset, Some(3));
        let mut jobs = client.worker(WORKERS).jobs().await.unwrap();
        assert_eq!(value_of(&timeout(TIMEOUT, jobs.next()).await.unwrap().unwrap().unwrap().record), "b");
        assert_eq!(deleted_names(&admin).await, []);
    });
}

#[test]
fn deleted_topic_frees_its_name_and_returns_under_another_with_its_schedule() {
    TestCluster::builder().run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        let schedule = admin.ensure_schedule(&ORDERS).await.unwrap();
        client.publish(Record::new(ORDERS, "due").delayed(&schedule, 5 * SECOND)).await.unwrap();
        admin.delete_topic(&ORDERS).await.unwrap();
        admin.create_topic(NewTopic::new(ORDERS)).await.unwrap();
        client.publish(Record::new(ORDERS, "new")).await.unwrap();
        sleep(10 * SECOND).await;

        assert_eq!(deleted_names(&admin).await, [ORDERS]);
        assert_eq!(admin.undelete_topic(&ORDERS, None, None).await.unwrap_err().code(), Some(Code::TopicExists));
        admin.undelete_topic(&ORDERS, None, Some(&OTHER)).await.unwrap();
        sleep(5 * SECOND).await;
        assert_eq!(read_values(&client, &OTHER).await, ["a", "b", "c", "due"]);
        assert_eq!(read_values(&client, &ORDERS).await, ["new"]);
        assert_eq!(admin.committed(&BILLING, &OTHER).await.unwrap(), [(0, 1)].into());
        assert!(admin.committed(&BILLING, &ORDERS).await.unwrap().is_empty());
    });
}

#[test]
fn running_group_member_continues_at_its_committed_offset_after_an_undeletion() {
    TestCluster::builder().run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        let mut member = client.consumer().join(BILLING, [ORDERS]).await.unwrap();
        admin.delete_topic(&ORDERS).await.unwrap();
        sleep(5 * SECOND).await;
        assert_returns_as(&client, &ORDERS).await;
        let batch = timeout(TIMEOUT, member.batch()).await.unwrap().unwrap();
        assert_eq!((&batch).into_iter().next().unwrap().offset, 1);
    });
}

#[test]
fn purge_frees_only_the_topic_that_it_names() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        let mut ids = Vec::new();
        for _ in 0..2 {
            admin.delete_topic(&ORDERS).await.unwrap();
            ids.push(admin.create_topic(NewTopic::new(ORDERS)).await.unwrap().id);
        }
        assert_eq!(admin.undelete_topic(&ORDERS, None, Some(&OTHER)).await.unwrap_err().code(), Some(Code::BadRequest));
        for (id, code) in [(None, Code::BadRequest), (Some(ids[1]), Code::UnknownTopic)] {
            assert_eq!(admin.purge_deleted_topic(&ORDERS, id).await.unwrap_err().code(), Some(code));
        }
        assert_eq!(stored_replicas(&cluster).await, 3);

        admin.purge_deleted_topic(&ORDERS, Some(ids[0])).await.unwrap();
        assert_eq!(stored_replicas(&cluster).await, 2);
        admin.purge_topic(&ORDERS).await.unwrap();
        assert_eq!(stored_replicas(&cluster).await, 1);
        assert_returns_as(&client, &ORDERS).await;
    });
}

#[test]
fn grace_period_lasts_a_day_unless_the_topic_sets_another() {
    TestCluster::builder().run(async |cluster| {
        let (_client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        admin.delete_topic(&ORDERS).await.unwrap();
        for grace in ["0", "2h"] {
            admin.create_topic(NewTopic::new(OTHER).setting("delete.grace.ms", grace)).await.unwrap();
            admin.delete_topic(&OTHER).await.unwrap();
        }
        let listed = admin.deleted_topics().await.unwrap().topics.remove(0);
        assert_eq!(listed.deadline_ms.unwrap() - listed.deleted_at_ms.unwrap(), 86_400_000);

        for (hours, expected) in [(1, &[ORDERS, OTHER][..]), (22, &[ORDERS]), (1, &[])] {
            cluster.advance_wall_clock(hours * HOUR);
            assert_eq!(stored_replicas(&cluster).await, 3 * expected.len());
            assert_eq!(deleted_names(&admin).await, expected);
        }
        assert_eq!(admin.undelete_topic(&ORDERS, None, None).await.unwrap_err().code(), Some(Code::UnknownTopic));
    });
}

#[test]
fn node_config_turns_grace_periods_off() {
    TestCluster::builder().nodes(1).configure(|config| config.topics.delete_grace_ms = 0).run(async |cluster| {
        let (_client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        admin.delete_topic(&ORDERS).await.unwrap();
        assert_eq!((deleted_names(&admin).await.len(), stored_replicas(&cluster).await), (0, 0));
    });
}

#[test]
fn new_topics_displace_deleted_ones_at_the_replica_limit() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        client.publish(Record::new(ORDERS, "x".repeat(10_000))).await.unwrap();
        // Two replicas are the coordinators'.
        cluster.node(NodeId(1)).unwrap().controller().replica_health().set_replica_capacity(NodeId(1), 6);
        admin.delete_topic(&ORDERS).await.unwrap();
        admin.create_topic(NewTopic::new(OTHER).partitions(3)).await.unwrap();
        admin.delete_topic(&OTHER).await.unwrap();
        assert_eq!(stored_replicas(&cluster).await, 4);

        admin.create_topic(NewTopic::new(ORDERS).partitions(3)).await.unwrap();
        assert_eq!(stored_replicas(&cluster).await, 4);
        assert_eq!(deleted_names(&admin).await, [ORDERS]);
        assert_purged_early(&admin, &OTHER, "limit of replicas").await;
    });
}

#[test]
fn many_short_lived_topics_stay_within_the_limit_and_displace_no_records() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        admin.delete_topic(&ORDERS).await.unwrap();
        let churn = async |n| {
            let topic = admin.create_topic(NewTopic::new(format!("test-{n}").parse().unwrap())).await.unwrap();
            admin.delete_topic(&topic.name).await.unwrap();
        };
        for _ in 0..=DELETED_TOPICS_PER_NODE_MAX / 50 {
            futures_util::future::join_all((0..50).map(&churn)).await;
        }
        assert_eq!(stored_replicas(&cluster).await, DELETED_TOPICS_PER_NODE_MAX);
        assert_returns_as(&client, &ORDERS).await;
    });
}
