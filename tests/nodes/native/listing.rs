//! Tests of listing consumer groups, topics and offsets: with silent coordinators, right after changes, and for missing
//! names.

use highwater_client::{
    Code, NewTopic, Record,
    consumer::{Credit, OutOfRange},
};
use highwater_node::testing::TestCluster;
use highwater_protocol::types::{GroupName, Position, TopicName};
use std::time::Duration;
use tokio::time::Instant;

/// Number of group coordinators in the test cluster: enough to spread over five nodes.
const COORDINATORS: u64 = 16;

#[test]
fn listing_consumer_groups_reports_which_nodes_were_unreachable() {
    TestCluster::builder().seed(31).run(|cluster| async move {
        let client = cluster.client().await;
        let builder = client.consumer().start(Position::Earliest);
        let consumer = builder.subscribe("readers".parse().unwrap(), ["orders".parse().unwrap()]).await.unwrap();
        let listing = client.admin().groups().await.unwrap();
        assert_eq!(listing.groups.iter().map(|group| group.group.as_str()).collect::<Vec<_>>(), ["readers"]);
        assert!(listing.missing.is_empty(), "{:?}", listing.missing);

        let nodes: Vec<_> = cluster.nodes().collect();
        cluster.kill(nodes[0]);
        // By then the killed node's coordinators have leaders on other nodes.
        tokio::time::sleep(Duration::from_secs(5)).await;
        let listing = client.admin().groups().await.unwrap();
        assert_eq!(listing.groups.len(), 1);
        assert_eq!(listing.missing.keys().copied().collect::<Vec<_>>(), [nodes[0]]);

        cluster.kill(nodes[1]);
        tokio::time::sleep(Duration::from_secs(5)).await;
        let error = client.admin().groups().await.unwrap_err();
        assert!(error.to_string().contains("consumer group coordinators have no reachable leader"), "{error}");
        drop(consumer);
    });
}

#[test]
fn listing_consumer_groups_returns_partial_result_and_names_unavailable_coordinators() {
    TestCluster::builder().nodes(5).coordinators(COORDINATORS).seed(37).run(|cluster| async move {
        let client = cluster.client().await;
        let names: Vec<GroupName> = (0..24).map(|n| format!("readers-{n}").parse().unwrap()).collect();
        let mut consumers = Vec::new();
        for name in &names {
            let builder = client.consumer().start(Position::Earliest);
            consumers.push(builder.subscribe(name.clone(), ["orders".parse().unwrap()]).await.unwrap());
        }

        let listing = client.admin().groups().await.unwrap();
        assert_eq!((listing.groups.len(), listing.homes_missing.len()), (24, 0));

        let nodes: Vec<_> = cluster.nodes().collect();
        cluster.kill(nodes[0]);
        cluster.kill(nodes[1]);
        tokio::time::sleep(Duration::from_secs(5)).await;
        let listing = client.admin().groups().await.unwrap();

        // A live node may be in `missing` too: it responds with an error if it has lost coordinators and has no groups
        // to list.
        assert!([nodes[0], nodes[1]].iter().all(|node| listing.missing.contains_key(node)), "{:?}", listing.missing);
        let is_lost = |name: &GroupName| {
            listing
                .homes_missing
                .contains(&(1 + highwater_broker::consumer_group::machine::coordinator_index(name, COORDINATORS)))
        };
        assert!(names.iter().any(is_lost), "{:?}", listing.homes_missing);
        assert!(!listing.groups.is_empty() && listing.groups.iter().all(|group| !is_lost(&group.group)));
        drop(consumers);
    });
}

#[test]
fn admin_client_sees_its_own_topic_changes_even_when_one_node_has_stale_metadata() {
    TestCluster::builder().seed(32).run(|cluster| async move {
        let orders: TopicName = "orders".parse().unwrap();
        cluster.client().await.admin().create_topic(NewTopic::new(orders.clone())).await.unwrap();

        // The isolated node still serves clients, but receives no metadata changes.
        cluster.isolate(cluster.nodes().last().unwrap());
        tokio::time::sleep(Duration::from_secs(5)).await;

        let mut changed = 0;
        for n in 0..12 {
            let admin = cluster.client().await.admin();
            let settings = vec![("retention.ms".to_owned(), (1_000 + n).to_string())];
            let changes = settings.iter().cloned().map(|(name, value)| (name, Some(value))).collect();
            // A change requested of the isolated node does not take effect.
            if admin.alter_topic(&orders, changes, 0).await.is_ok() {
                assert_eq!(admin.describe_topic(&orders).await.unwrap().settings, settings);
                assert_eq!(admin.topics().await.unwrap()[0].settings, settings);
                changed += 1;
            }
        }
        assert!(changed > 5, "{changed}");
    });
}

#[test]
fn list_offsets_includes_partitions_added_by_another_client() {
    TestCluster::builder().seed(34).run(|cluster| async move {
        let orders: TopicName = "orders".parse().unwrap();
        let client = cluster.client().await;
        let other = cluster.client().await;
        other.admin().create_topic(NewTopic::new(orders.clone())).await.unwrap();
        let listed = async || client.admin().list_offsets(&orders, Position::Latest).await.unwrap();
        assert_eq!(listed().await.into_keys().collect::<Vec<_>>(), [0]);

        other.admin().alter_topic(&orders, Vec::new(), 3).await.unwrap();
        // By then every node knows the new partitions.
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(listed().await.into_keys().collect::<Vec<_>>(), [0, 1, 2]);
    });
}

#[test]
fn resetting_consumer_group_to_offset_past_log_end_fails_immediately() {
    TestCluster::builder().seed(33).run(|cluster| async move {
        let client = cluster.client().await;
        let admin = client.admin();
        let orders: TopicName = "orders".parse().unwrap();
        admin.create_topic(NewTopic::new(orders.clone())).await.unwrap();
        client.producer().build().send(Record::new(orders.clone(), "one")).await.unwrap().await.unwrap();

        let group = "readers".parse().unwrap();
        let builder = client.consumer().start(Position::Earliest);
        let mut consumer = builder.subscribe("readers".parse().unwrap(), [orders.clone()]).await.unwrap();
        while consumer.poll(Duration::from_secs(1)).await.unwrap().is_empty() {}
        consumer.close().await.unwrap();

        let started = Instant::now();
        let error = admin.reset_group(&group, &[], Position::Offset(2)).await.unwrap_err();
        assert_eq!(error.code(), Some(Code::OffsetOutOfRange), "{error}");
        assert!(error.to_string().contains("offset 2 is above the high watermark 1"), "{error}");
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
        assert_eq!(admin.reset_group(&group, &[], Position::Offset(1)).await.unwrap(), [(orders, 0, 1)]);
    });
}

#[test]
fn consumer_gets_out_of_range_error_past_log_end_but_not_exactly_at_log_end() {
    TestCluster::builder().seed(34).run(|cluster| async move {
        let client = cluster.client().await;
        let orders: TopicName = "orders".parse().unwrap();
        client.admin().create_topic(NewTopic::new(orders.clone())).await.unwrap();
        let producer = client.producer().build();
        let send = async || producer.send(Record::new(orders.clone(), "one")).await.unwrap().await.unwrap();
        send().await;

        let consumer_at = async |offset| {
            let builder = client.consumer().out_of_range(OutOfRange::Error);
            builder.assign([(orders.clone(), 0, Position::Offset(offset))]).await.unwrap()
        };
        let minute = Duration::from_secs(60);
        let expected = "offset 2 is out of range: orders/0 currently ends at offset 1";
        assert_eq!(consumer_at(2).await.poll(minute).await.unwrap_err().to_string(), expected);
        let mut listening = consumer_at(2).await.listen(Credit::default(), |_| async {});
        assert_eq!(listening.failed().await.to_string(), expected);

        let mut at_end = consumer_at(1).await;
        for _ in 0..3 {
            let leader = cluster.leader(&orders, 0).await;
            cluster.lose_power(leader);
            assert_eq!(at_end.poll(Duration::from_secs(5)).await.unwrap(), []);
            cluster.start(leader).await;
        }

        send().await;
        assert_eq!(at_end.poll(minute).await.unwrap()[0].offset, 1);
    });
}
