//! Tests of what Kafka clients see of replication: durability, leaders, coordinators and racks.

use super::{codes::*, fixture::*, group_client::Member};
use highwater_broker::config::Config;
use highwater_gateway::kafka::wire::{self, message};
use highwater_protocol::types::NodeId;

impl Fixture {
    fn other_nodes(&self, node: NodeId) -> Vec<NodeId> {
        self.cluster.nodes().filter(|other| *other != node).collect()
    }

    /// Returns the coordinator of a consumer group, on which all running nodes must agree.
    fn coordinator(&self, group: &str) -> NodeId {
        let nodes = self.cluster.nodes().filter_map(|id| self.cluster.node(id));
        let mut known: Vec<_> = nodes.map(|node| node.groups().coordinator_of(&group.parse().unwrap()).1).collect();
        known.dedup();
        assert_eq!(known.len(), 1, "{known:?}");
        known[0].unwrap()
    }

    async fn restart_after_power_loss(&self) {
        self.cluster.nodes().for_each(|node| self.cluster.lose_power(node));
        for node in self.cluster.nodes() {
            self.cluster.start(node).await;
        }
        sleep_ms(5_000).await;
    }
}

fn broker_id(node: NodeId) -> i32 {
    node.0.cast_signed()
}

fn use_own_rack(config: &mut Config) {
    config.node.rack = format!("rack-{}", config.node.id);
}

#[test]
fn kafka_produce_with_acks_1_or_all_is_acknowledged_only_after_a_majority_has_the_records() {
    for (acks, version) in [(1, 3), (1, 13), (-1, 12)] {
        on_cluster(
            3,
            |_| (),
            async move |fixture| {
                let leader = fixture.leader(ORDERS_0).await;
                let mut kafka = fixture.connect_to(leader);
                let mut produce = async |batch| {
                    let mut request = kafka.produce_request(version, &[(ORDERS_0, batch)]);
                    request.acks = acks;
                    codes_and_offsets(&kafka.send_produce(version, request).await)[0]
                };
                assert_eq!([produce(records("ab")).await, produce(sequenced("cd", 7, 0)).await], [(0, 0), (0, 2)]);

                // The leader does not know yet that it is cut off, and writes the records to its own disk.
                fixture.cluster.isolate(leader);
                let mut reader = fixture.connect_to(leader);
                let read = async {
                    sleep_ms(20).await;
                    reader.read(&[ORDERS_0]).await
                };
                let ((code, offset), visible) = tokio::join!(produce(records("xy")), read);
                assert!(code != 0 && offset == -1, "acks={acks}: acknowledged without a majority at offset {offset}");
                assert_eq!(visible, ["abcd"]);

                fixture.cluster.lose_power(leader);
                sleep_ms(3_000).await;
                let mut kafka = fixture.connect_to(fixture.leader(ORDERS_0).await);
                assert_eq!(
                    kafka.produce(&[(ORDERS_0, sequenced("cd", 7, 0))]).await,
                    [(0, 2)],
                    "a retry at the new leader"
                );
                assert_eq!(kafka.read(&[ORDERS_0]).await, ["abcd"]);
            },
        );
    }
}

#[test]
fn records_and_offsets_acknowledged_to_kafka_clients_survive_a_power_loss_on_all_nodes() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let mut coordinator = fixture.connect_to(fixture.coordinator("billing"));
            assert_eq!(coordinator.commit_all(&Member::outside("billing"), [1, 2, 3, 4]).await, [0; 4]);
            let mut kafka = fixture.connect_to(fixture.leader(ORDERS_1).await);
            let mut request = kafka.produce_request(12, &[(ORDERS_1, records("ab"))]);
            request.acks = 1;
            assert_eq!(codes_and_offsets(&kafka.send_produce(12, request).await), [(0, 0)]);

            fixture.restart_after_power_loss().await;
            assert_eq!(fixture.connect_to(fixture.leader(ORDERS_1).await).read(&[ORDERS_1]).await, ["ab"]);
            assert_eq!(fixture.connect_to(fixture.coordinator("billing")).committed("billing").await, [1, 2, 3, 4]);
        },
    );
}

#[test]
fn kafka_commit_needs_a_majority_and_the_generation_survives_the_loss_of_the_coordinator() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let coordinator = fixture.coordinator("billing");
            let mut kafka = fixture.connect_to(coordinator);
            let member = kafka.join_alone(Member::outside("billing"), &["orders"]).await;
            assert_eq!(kafka.commit_all(&member, [1, 2, 3, 4]).await, [0; 4]);

            fixture.cluster.isolate(coordinator);
            let codes = kafka.commit_all(&member, [5, 6, 7, -1]).await;
            assert!(!codes.contains(&0), "{codes:?}");
            fixture.cluster.lose_power(coordinator);
            sleep_ms(3_000).await;

            let mut kafka = fixture.connect_to(fixture.coordinator("billing"));
            assert_eq!(kafka.committed("billing").await, [1, 2, 3, 4]);
            assert_eq!(kafka.heartbeat(&member).await, 0);
            assert_eq!(kafka.sync(&member, &[]).await, (0, "all".into()));
            assert_eq!(kafka.commit(&member.in_generation(0), &[(ORDERS_0, 9)]).await, [ILLEGAL_GENERATION]);
        },
    );
}

/// A leader that was replaced without knowing it would report offsets that are too low.
#[test]
fn leader_that_is_cut_off_answers_no_kafka_request_about_offsets() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let leader = fixture.leader(ORDERS_0).await;
            assert_eq!(fixture.connect_to(leader).produce(&[(ORDERS_0, records("ab"))]).await, [(0, 0)]);
            fixture.cluster.isolate(leader);

            let list = async |timestamp| fixture.connect_to(leader).list_offsets(&[(ORDERS_0, timestamp)]).await[0].0;
            let fetch_beyond_the_end = async {
                let mut kafka = fixture.connect_to(leader);
                let request = kafka.fetch_request(12, &[(ORDERS_0, 3)]);
                kafka.send_fetch(12, request).await[0].error_code
            };
            let codes: [i16; 4] = tokio::join!(list(-1), list(-3), list(5_000), fetch_beyond_the_end).into();
            assert!(!codes.contains(&0) && !codes.contains(&OFFSET_OUT_OF_RANGE), "{codes:?}");
        },
    );
}

#[test]
fn follower_sends_kafka_clients_to_the_leader_on_every_request_about_a_partition() {
    use wire::{describe_producers_request::TopicRequest, offset_for_leader_epoch_request::*};
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let mut kafka = fixture.connect_to(fixture.other_nodes(fixture.leader(ORDERS_0).await)[0]);
            assert_eq!(kafka.produce(&[(ORDERS_0, records("ab"))]).await, [(NOT_LEADER_OR_FOLLOWER, -1)]);
            assert_eq!(kafka.read(&[ORDERS_0]).await, [error(NOT_LEADER_OR_FOLLOWER)]);
            assert_eq!(
                kafka.list_offsets(&[(ORDERS_0, -1), (ORDERS_0, 5)]).await,
                [(NOT_LEADER_OR_FOLLOWER, -1, -1); 2]
            );
            assert_eq!(kafka.delete_records(&[(ORDERS_0, 0)]).await, [(NOT_LEADER_OR_FOLLOWER, -1)]);

            let topics =
                vec![message!(OffsetForLeaderTopic { topic: "orders".into(), partitions: vec![Default::default()] })];
            let response = kafka.request(4, message!(OffsetForLeaderEpochRequest { topics })).await;
            assert_eq!(response.topics[0].partitions[0].error_code, NOT_LEADER_OR_FOLLOWER);

            let topics = vec![message!(TopicRequest { name: "orders".into(), partition_indexes: vec![0] })];
            let response = kafka.request(0, message!(wire::DescribeProducersRequest { topics })).await;
            assert_eq!(response.topics[0].partitions[0].error_code, NOT_LEADER_OR_FOLLOWER);
        },
    );
}

#[test]
fn every_node_names_the_same_coordinator_and_only_that_node_serves_the_kafka_group() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            fixture.announce_listeners().await;
            let groups = ["billing", "audit", "shipping", "mail"];
            let expected =
                groups.map(|group| fixture.coordinator(group)).map(|node| format!("0 {node} node-{node}:9092"));
            for node in fixture.cluster.nodes() {
                let mut kafka = fixture.connect_to(node);
                let coordinator_keys = groups.map(Into::into).into();
                let found =
                    kafka.request(6, message!(wire::FindCoordinatorRequest { coordinator_keys })).await.coordinators;
                assert!(found.iter().map(|it| it.key.as_str()).eq(groups));
                let found = found.iter().map(|it| format!("{} {} {}:{}", it.error_code, it.node_id, it.host, it.port));
                assert_eq!(found.collect::<Vec<_>>(), expected);

                let it = kafka.request(3, message!(wire::FindCoordinatorRequest { key: "audit".into() })).await;
                assert_eq!(format!("{} {} {}:{}", it.error_code, it.node_id, it.host, it.port), expected[1]);
            }

            let coordinator = fixture.coordinator("billing");
            let member = fixture.connect_to(coordinator).join_alone(Member::outside("billing"), &["orders"]).await;
            let mut kafka = fixture.connect_to(fixture.other_nodes(coordinator)[0]);
            let codes = [
                kafka.join(&member, &["orders"]).await.error_code,
                kafka.sync(&member, &[]).await.0,
                kafka.heartbeat(&member).await,
                kafka.commit(&member, &[(ORDERS_0, 1)]).await[0],
                kafka.leave(&[&member]).await[0],
                kafka.describe_group("billing").await.error_code,
                kafka.delete_offsets("billing", &[ORDERS_0]).await[0],
                kafka.delete_groups(&["billing"]).await[0],
            ];
            assert_eq!(codes, [NOT_COORDINATOR; 8]);
            assert_eq!(kafka.list_groups(&[], &[]).await, [""; 0]);
        },
    );
}

#[test]
fn kafka_metadata_and_describe_cluster_name_every_node_with_its_rack_and_every_leader() {
    on_cluster(3, use_own_rack, async |fixture| {
        fixture.announce_listeners().await;
        let brokers = [1, 2, 3].map(|node| format!("{node} node-{node}:9092 rack-{node}"));
        let mut partitions = Vec::new();
        for topic in fixture.native.admin().topics().await.unwrap() {
            for (index, it) in topic.partitions.iter().enumerate() {
                let replicas: Vec<_> = it.replicas.iter().copied().map(broker_id).collect();
                partitions.push(format!(
                    "{}/{index} 0 {} {} {replicas:?}",
                    topic.name,
                    it.leader.unwrap(),
                    it.leader_epoch
                ));
            }
        }

        let mut kafka = fixture.connect_to(NodeId(2));
        let metadata = kafka.request(13, message!(wire::MetadataRequest { topics: None })).await;
        let listed = metadata.brokers.iter();
        let listed = listed.map(|it| format!("{} {}:{} {}", it.node_id, it.host, it.port, it.rack.as_ref().unwrap()));
        assert_eq!(listed.collect::<Vec<_>>(), brokers);

        let mut listed = Vec::new();
        for topic in metadata.topics.iter().filter(|topic| !topic.is_internal) {
            let name = topic.name.as_ref().unwrap();
            assert_eq!(topic.topic_id, kafka.topic_id(name));
            for it in &topic.partitions {
                assert_eq!((&it.isr_nodes, it.offline_replicas.len()), (&it.replica_nodes, 0));
                let (index, code, replicas) = (it.partition_index, it.error_code, &it.replica_nodes);
                listed.push(format!("{name}/{index} {code} {} {} {replicas:?}", it.leader_id, it.leader_epoch));
            }
        }
        assert_eq!(listed, partitions);

        let cluster = kafka.request(2, wire::DescribeClusterRequest::default()).await;
        let listed = cluster.brokers.iter();
        let listed = listed.map(|it| format!("{} {}:{} {}", it.broker_id, it.host, it.port, it.rack.as_ref().unwrap()));
        assert_eq!(listed.collect::<Vec<_>>(), brokers);
        assert_eq!((cluster.controller_id, metadata.controller_id, cluster.cluster_id.len()), (2, 2, 22));
        assert_eq!(metadata.cluster_id, Some(cluster.cluster_id));
    });
}

#[test]
fn kafka_consumer_reads_from_the_replica_in_its_rack() {
    on_cluster(3, use_own_rack, async |fixture| {
        let leader = fixture.leader(ORDERS_0).await;
        let followers = fixture.other_nodes(leader);
        assert_eq!(fixture.connect_to(leader).produce(&[(ORDERS_0, records("ab"))]).await, [(0, 0)]);
        fixture.announce_listeners().await;

        let fetch = async |node, rack, offset| fetch_in_rack(&mut fixture.connect_to(node), rack, offset).await;
        for &follower in &followers {
            assert_eq!(fetch(leader, follower, 0).await, (broker_id(follower), String::new()));
            assert_eq!(fetch(follower, follower, 0).await, (-1, "ab".into()));
            assert_eq!(fetch(follower, follower, 2).await, (-1, String::new()));
            assert_eq!(fetch(follower, follower, 3).await, (broker_id(leader), String::new()));
        }
        assert_eq!(fetch(leader, leader, 0).await, (-1, "ab".into()));
        assert_eq!(fetch(leader, NodeId(9), 0).await, (-1, "ab".into()), "a rack without a replica");

        fixture.cluster.kill(followers[0]);
        sleep_ms(3_000).await;
        assert_eq!(fetch(leader, followers[0], 0).await, (-1, "ab".into()), "a rack whose replica is down");
    });
}

/// Fetches as a consumer in the rack of node `rack`. Returns the preferred replica, and the values or the error.
async fn fetch_in_rack(kafka: &mut Connection, rack: NodeId, offset: i64) -> (i32, String) {
    let mut request = kafka.fetch_request(12, &[(ORDERS_0, offset)]);
    request.rack_id = format!("rack-{rack}").into();
    let fetched = kafka.send_fetch(12, request).await;
    (fetched[0].preferred_read_replica, contents(&fetched).remove(0))
}

#[test]
fn follower_that_cannot_serve_names_the_leader_and_the_leader_keeps_the_consumer() {
    fn set_shutting_down(fixture: &Fixture, node: NodeId) {
        fixture.cluster.node(node).unwrap().controller().replica_health().set_shutting_down(node, true);
    }
    type Fault = fn(&Fixture, NodeId);
    let faults: [(&str, Fault); 4] = [
        ("full", |fixture, node| fixture.cluster.disk(node).fill_up(true)),
        ("stalled", |fixture, node| fixture.cluster.disk(node).stall(std::time::Duration::from_secs(60))),
        ("isolated", |fixture, node| fixture.cluster.isolate(node)),
        ("shutting down", set_shutting_down),
    ];

    for (fault, inject) in faults {
        on_cluster(3, use_own_rack, async move |fixture| {
            let leader = fixture.leader(ORDERS_0).await;
            let follower = fixture.other_nodes(leader)[0];
            fixture.announce_listeners().await;
            let mut at_leader = fixture.connect_to(leader);
            let mut at_follower = fixture.connect_to(follower);
            assert_eq!(at_leader.produce(&[(ORDERS_0, records("a"))]).await, [(0, 0)]);
            assert_eq!(fetch_in_rack(&mut at_leader, follower, 0).await.0, broker_id(follower));
            while fetch_in_rack(&mut at_follower, follower, 0).await != (-1, "a".into()) {
                sleep_ms(10).await;
            }

            inject(&fixture, follower);
            assert_eq!(at_leader.produce(&[(ORDERS_0, records("b"))]).await, [(0, 1)]);
            // A disk is only slow for its first 5 s.
            sleep_ms(if fault == "stalled" { 6_000 } else { 5_000 }).await;
            let sent_back = (broker_id(leader), String::new());
            assert_eq!(fetch_in_rack(&mut at_follower, follower, 1).await, sent_back, "{fault}");
            assert_eq!(fetch_in_rack(&mut at_leader, follower, 1).await, (-1, "b".into()), "{fault}");
        });
    }
}

#[test]
fn leader_serves_a_consumer_that_returns_from_a_follower_without_records_and_later_redirects_it_again() {
    on_cluster(3, use_own_rack, async |fixture| {
        let leader = fixture.leader(ORDERS_0).await;
        let follower = fixture.other_nodes(leader)[0];
        fixture.announce_listeners().await;
        let mut kafka = fixture.connect_to(leader);
        assert_eq!(kafka.produce(&[(ORDERS_0, records("ab"))]).await, [(0, 0)]);

        let redirected = (broker_id(follower), String::new());
        assert_eq!(fetch_in_rack(&mut kafka, follower, 0).await, redirected);
        assert_eq!(fetch_in_rack(&mut kafka, follower, 1).await, redirected, "the follower has served a record");
        assert_eq!(fetch_in_rack(&mut kafka, follower, 1).await, (-1, "ab".into()));
        assert_eq!(fetch_in_rack(&mut kafka, follower, 2).await, (-1, String::new()));

        sleep_ms(121_000).await;
        assert_eq!(fetch_in_rack(&mut kafka, follower, 2).await, redirected);
    });
}

#[test]
fn new_partitions_are_on_the_nodes_that_a_kafka_request_assigns() {
    use wire::{create_partitions_request::*, create_topics_request::*};
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let assign = |(partition_index, node)| {
                message!(CreatableReplicaAssignment { partition_index, broker_ids: vec![node] })
            };
            let topics = vec![message!(CreatableTopic {
                name: "placed".into(),
                num_partitions: -1,
                replication_factor: -1,
                assignments: [(2, 2), (0, 3), (1, 3)].map(assign).into()
            })];
            let mut kafka = fixture.connect();
            let request = message!(CreateTopicsRequest { topics, timeout_ms: 30_000 });
            let created = kafka.request(7, request).await.topics.remove(0);
            assert_eq!((created.error_code, created.num_partitions, created.replication_factor), (0, 3, 1));

            let assignments = Some(vec![message!(CreatePartitionsAssignment { broker_ids: vec![3] }); 2]);
            let topics = vec![message!(CreatePartitionsTopic { name: "placed".into(), count: 5, assignments })];
            let request = message!(CreatePartitionsRequest { topics, timeout_ms: 30_000 });
            assert_eq!(kafka.request(3, request).await.results[0].error_code, 0);

            let partitions = fixture.native.admin().describe_topic(&topic("placed")).await.unwrap().partitions;
            let nodes: Vec<_> = partitions.into_iter().flat_map(|partition| partition.replicas).collect();
            assert_eq!(nodes, [3, 3, 2, 3, 3].map(NodeId));
        },
    );
}
