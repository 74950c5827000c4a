//! The lag of consumer groups is the same in the metrics and in the group's description.

use super::*;
use highwater_broker::consumer_group::{Groups, classic};
use highwater_protocol::types::GroupName;

const READERS: GroupName = GroupName::from_static("readers");
/// A subscription to `alpha` and `beta`, in Kafka's consumer protocol.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x02\0\x05alpha\0\x04beta\xff\xff\xff\xff";
/// The assignments of `alpha/0`, and of `alpha/1` and `beta/0`.
const ASSIGNMENTS: [&[u8]; 2] = [
    b"\0\0\0\0\0\x01\0\x05alpha\0\0\0\x01\0\0\0\0\xff\xff\xff\xff",
    b"\0\0\0\0\0\x02\0\x05alpha\0\0\0\x01\0\0\0\x01\0\x04beta\0\0\0\x01\0\0\0\0\xff\xff\xff\xff",
];

fn coordinator(cluster: &TestCluster) -> NodeId {
    cluster.node(NodeId(1)).unwrap().groups().coordinator_of(&READERS).1.unwrap()
}

fn identity(member: usize) -> classic::MemberIdentity {
    classic::MemberIdentity { group: READERS, member: format!("app {member}-id"), instance_id: None, generation: 1 }
}

/// Joins two Kafka members, which get `ASSIGNMENTS`.
async fn join_kafka_members(groups: &Groups) {
    let join = |member: usize| {
        groups.join_classic(classic::JoinRequest {
            group: READERS,
            member: String::new(),
            new_member_id: identity(member).member,
            instance_id: None,
            client_id: format!("app {member}"),
            client_host: format!("/10.0.0.{member}"),
            session_timeout: secs(300),
            rebalance_timeout: secs(60),
            protocol_type: "consumer".into(),
            protocols: vec![("range".into(), Bytes::from_static(SUBSCRIPTION))],
            requires_member_id: false,
            can_skip_assignment: false,
        })
    };
    let (joined, _) = tokio::join!(join(0), join(1));
    let leader = classic::MemberIdentity { member: joined.unwrap().unwrap().leader, ..identity(0) };

    let assignments = [0, 1].map(|member| (identity(member).member, Bytes::from_static(ASSIGNMENTS[member]))).into();
    let sync = classic::SyncRequest { identity: leader, protocol_type: None, protocol: None, assignments };
    groups.sync_classic(sync).await.unwrap().unwrap();
}

async fn commit_in_first_partition(groups: &Groups, client: &Client, offset: u64) {
    let topic = client.topic(&ALPHA).await.unwrap().id;
    let offset = api::CommitOffset { topic, partition: 0, offset, leader_epoch: 0, metadata: String::new() };
    groups.commit_classic(identity(0), vec![offset]).await.unwrap().unwrap();
}

/// Waits for a round of samples, and returns the lag in a topic in records and seconds, on which the metrics and the
/// description must agree.
async fn agreed_lag(cluster: &TestCluster, client: &Client, topic: TopicName) -> (u64, u64) {
    tokio::time::sleep(secs(6)).await;
    let metric = |unit| series_values(cluster, &format!("group_lag_{unit}{{group=\"readers\",topic=\"{topic}\"}}"));
    let seconds_before = metric("seconds");
    let description = client.admin().group_description(&READERS).await.unwrap();

    let ages = description.partitions.iter().filter(|it| it.name == topic.as_str()).map(|it| it.lag_ms.unwrap());
    let seconds = ages.max().unwrap() / 1_000;
    assert!([seconds_before, metric("seconds")].contains(&vec![seconds]), "{seconds} s in the description");

    let details = client.admin().describe_group(&READERS).await.unwrap();
    let records = details.partitions.iter().filter(|it| it.topic == topic.as_str()).map(|it| it.lag.unwrap()).sum();
    assert_eq!(metric("records"), [records]);
    (records, seconds)
}

#[test]
fn kafka_group_without_commits_has_the_lag_of_all_retained_records_and_names_its_owners() {
    TestCluster::builder().seed(34).run(async |cluster| {
        let client = cluster.client().await;
        create_filled_topic(&client, ALPHA, &[3, 5]).await;
        create_filled_topic(&client, BETA, &[2]).await;
        tokio::time::sleep(secs(30)).await;
        let groups = cluster.node(coordinator(&cluster)).unwrap().groups().clone();
        join_kafka_members(&groups).await;

        let (records, seconds) = agreed_lag(&cluster, &client, ALPHA).await;
        assert!(records == 8 && (25..=45).contains(&seconds), "{records} records, {seconds} s");
        assert_eq!(agreed_lag(&cluster, &client, BETA).await.0, 2);

        let description = client.admin().group_description(&READERS).await.unwrap();
        let owner = |it: &api::GroupPartition| {
            let owner =
                description.kafka_members.iter().find(|owner| Some(&owner.member) == it.member.as_ref()).unwrap();
            format!("{}/{}: {}, {}, {}", it.name, it.partition, owner.member, owner.client_id, owner.host)
        };
        let mut owners: Vec<_> = description.partitions.iter().map(owner).collect();
        owners.sort();
        let expected = [
            "alpha/0: app_0-id, app 0, 10.0.0.0",
            "alpha/1: app_1-id, app 1, 10.0.0.1",
            "beta/0: app_1-id, app 1, 10.0.0.1",
        ];
        assert_eq!(owners, expected);

        commit_in_first_partition(&groups, &client, 2).await;
        assert_eq!(agreed_lag(&cluster, &client, ALPHA).await.0, 1 + 5);

        groups.leave_classic(READERS, [0, 1].map(|member| (identity(member).member, None)).into()).await.unwrap();
        assert_eq!(agreed_lag(&cluster, &client, ALPHA).await.0, 1 + 5, "the lag must not drop when members leave");
    });
}

#[test]
fn lag_of_native_group_counts_from_its_start_position_in_partitions_without_commit() {
    for (start, expected) in [(Position::Earliest, 1 + 5), (Position::Latest, 1), (Position::Offset(3), 1 + 2)] {
        TestCluster::builder().nodes(1).seed(35).run(async |cluster| {
            let client = cluster.client().await;
            create_filled_topic(&client, ALPHA, &[3, 5]).await;
            let groups = cluster.node(NodeId(1)).unwrap().groups().clone();
            let kind = api::GroupKind::Offset;
            let topics = vec![ALPHA];
            let join =
                api::Join { group: READERS, member: None, topics, session_timeout_ms: 6_000, kind, start: Some(start) };
            let member = groups.join(join).await.unwrap().member;
            groups.leave(api::Leave { group: READERS, member }).await.unwrap();

            client.admin().reset_partitions(&READERS, &[(ALPHA, 0)], Position::Offset(2)).await.unwrap();
            assert_eq!(agreed_lag(&cluster, &client, ALPHA).await.0, expected, "{start}");
        });
    }
}

#[test]
fn lag_in_seconds_keeps_growing_when_the_coordinator_moves() {
    TestCluster::builder().seed(36).run(async |cluster| {
        let client = cluster.client().await;
        create_filled_topic(&client, ALPHA, &[3, 5]).await;
        let groups = cluster.node(coordinator(&cluster)).unwrap().groups().clone();
        join_kafka_members(&groups).await;
        commit_in_first_partition(&groups, &client, 0).await;
        tokio::time::sleep(secs(60)).await;

        cluster.kill(coordinator(&cluster));
        tokio::time::sleep(secs(10)).await;
        let (records, seconds) = agreed_lag(&cluster, &client, ALPHA).await;
        assert!(records == 8 && (65..=85).contains(&seconds), "{records} records, {seconds} s");
    });
}

#[test]
fn lag_in_seconds_is_right_at_a_coordinator_whose_replicas_were_behind() {
    TestCluster::builder().seed(38).run(async |cluster| {
        let client = cluster.client().await;
        create_filled_topic(&client, ALPHA, &[3, 5]).await;
        tokio::time::sleep(secs(30)).await;
        let node = coordinator(&cluster);
        let groups = cluster.node(node).unwrap().groups().clone();
        join_kafka_members(&groups).await;
        commit_in_first_partition(&groups, &client, 3).await;

        cluster.isolate(node);
        tokio::time::sleep(secs(10)).await;
        send_records(&client, ALPHA, &[1]).await;
        tokio::time::sleep(secs(180)).await;
        cluster.heal();
        tokio::time::sleep(secs(40)).await;
        assert_eq!(coordinator(&cluster), node);

        let partitions = client.admin().group_description(&READERS).await.unwrap().partitions;
        let first = partitions.iter().find(|it| it.name == ALPHA.as_str() && it.partition == 0).unwrap();
        assert_eq!(first.lag_ms.unwrap() / 60_000, 3);
    });
}

#[test]
fn lag_in_seconds_survives_a_restart_of_all_nodes() {
    TestCluster::builder().seed(37).run(async |cluster| {
        let client = cluster.client().await;
        // The coordinator's node hosts only one of the partitions.
        client.admin().create_topic(NewTopic::new(ALPHA).partitions(3).replication_factor(1)).await.unwrap();
        send_records(&client, ALPHA, &[2, 1, 1]).await;
        tokio::time::sleep(secs(60)).await;
        send_records(&client, ALPHA, &[1]).await;
        let groups = cluster.node(coordinator(&cluster)).unwrap().groups().clone();
        join_kafka_members(&groups).await;
        commit_in_first_partition(&groups, &client, 2).await;
        drop(groups);
        tokio::time::sleep(secs(60)).await;

        cluster.nodes().for_each(|node| cluster.kill(node));
        futures_util::future::join_all(cluster.nodes().map(|node| cluster.start(node))).await;
        tokio::time::sleep(secs(15)).await;

        let client = cluster.client().await;
        assert_eq!(agreed_lag(&cluster, &client, ALPHA).await.0, 3);
        let mut partitions = client.admin().group_description(&READERS).await.unwrap().partitions;
        partitions.sort_by_key(|it| it.partition);
        let minutes: Vec<_> = partitions.iter().map(|it| it.lag_ms.unwrap() / 60_000).collect();
        assert_eq!(minutes, [1, 2, 2]);
    });
}

#[tokio::test(start_paused = true)]
async fn consumer_lag_metric_covers_all_partitions_and_excludes_deleted_records() {
    use crate::tests::groups::{Dialer, alpha_topic, connect, readers_group, register_nodes};
    run_local(async {
        let world = World::new(3, 32).await;
        // With one replica per partition, the coordinator's node hosts only one of the three partitions.
        world.create_topic_with_settings("alpha", 3, 1, &[("retention.ms", "40000")]).await;
        register_nodes(&world);
        let client = connect(&Dialer::default(), 1).await;

        client.consumer().subscribe(readers_group(), [alpha_topic()]).await.unwrap().close().await.unwrap();
        client.admin().reset_group(&readers_group(), &[alpha_topic()], Position::Earliest).await.unwrap();
        let producer = client.producer().build();
        for n in 0..12 {
            producer.send(Record::new(alpha_topic(), "x").partition(n % 3)).await.unwrap().await.unwrap();
        }

        let sum = |sample: &str| -> Option<u64> {
            let pages: String = world.running_nodes().map(Node::metrics).collect();
            pages.lines().filter_map(|line| line.strip_prefix(sample)?.parse().ok()).reduce(|a, b| a + b)
        };
        let lag = |unit| sum(&format!("highwater_group_lag_{unit}{{group=\"readers\",topic=\"alpha\"}} "));

        tokio::time::sleep(secs(20)).await;
        assert_eq!(sum("highwater_topic_produce_records_total{topic=\"alpha\"} "), Some(12));
        let records = lag("records");
        let seconds = lag("seconds");
        tokio::time::sleep(secs(90)).await;
        assert_eq!((records, lag("records"), lag("seconds")), (Some(12), Some(0), Some(0)));
        assert!(matches!(seconds, Some(10..=25)), "{seconds:?}");
    })
    .await;
}
