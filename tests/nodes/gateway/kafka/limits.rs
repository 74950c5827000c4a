//! Tests of the gateway at its limits, and while the cluster is degraded.

use super::{codes::*, fixture::*};
use highwater_gateway::kafka::wire::{self, create_topics_request::CreatableTopic, message};
use highwater_protocol::{
    api::{self, Code},
    construct,
    types::NodeId,
};

#[test]
fn kafka_create_topics_accepts_up_to_2000_topics_in_a_request() {
    on_one_node(async |fixture| {
        for (count, code) in [(2_000, 0), (2_001, INVALID_REQUEST)] {
            let topic =
                |n| message!(CreatableTopic { name: format!("t{n}").into(), num_partitions: 1, replication_factor: 1 });
            let topics = (0..count).map(topic).collect();
            let request = message!(wire::CreateTopicsRequest { topics, validate_only: true });
            let results = fixture.connect().request(7, request).await.topics;
            assert_eq!(results.iter().filter(|result| result.error_code == code).count(), count);
        }
    });
}

#[test]
fn parked_kafka_fetch_of_a_deleted_topic_gets_the_error_code_of_its_version() {
    on_one_node(async |fixture| {
        for (version, partition, code) in
            [(12, ORDERS_0, UNKNOWN_TOPIC_OR_PARTITION), (13, REFUNDS_0, UNKNOWN_TOPIC_ID)]
        {
            let mut kafka = fixture.connect();
            let mut request = kafka.fetch_request(version, &[(partition, 0)]);
            (request.min_bytes, request.max_wait_ms) = (1, 5_000);
            let delete = async {
                sleep_ms(100).await;
                fixture.native.admin().delete_topic(&topic(partition.0)).await.unwrap();
            };
            let (fetched, ()) = tokio::join!(kafka.send_fetch(version, request), delete);
            assert_eq!(contents(&fetched), [error(code)], "version {version}");
        }
    });
}

#[test]
fn follower_that_is_out_of_sync_serves_no_reads() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let leader = fixture.leader(ORDERS_0).await;
            let followers: Vec<_> = fixture.cluster.nodes().filter(|node| *node != leader).collect();
            let node = fixture.cluster.node(followers[0]).unwrap();
            let broker = fixture.connect_to(followers[0]).broker;
            let partition =
                highwater_protocol::types::TopicPartition { topic: broker.topic_id("orders").unwrap(), partition: 0 };
            let group = node.controller().metadata().group_of(partition).unwrap();

            for (lagging, expected) in [(followers[1], Ok(())), (followers[0], Err(Code::NotLeader))] {
                let report = construct!(api::OutOfSyncReplica { node: lagging, ..Default::default() });
                node.controller().replica_health().set_lagging_followers(group, vec![report]);
                assert_eq!(broker.replica_watermarks(partition).map(drop).map_err(|error| error.code), expected);
            }
        },
    );
}

#[test]
fn node_without_reachable_coordinators_does_not_report_an_empty_list_of_groups() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let list = async || fixture.connect().broker.handle_request(api::ListGroups::default().into()).await;
            list().await.unwrap();

            fixture.cluster.isolate(NodeId(1));
            sleep_ms(10_000).await;
            assert_eq!(list().await.unwrap_err().code, Code::NotReady);
        },
    );
}

#[test]
fn cluster_status_counts_the_partition_replicas_and_leaders_of_each_node() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let nodes = fixture.native.admin().cluster_status().await.unwrap().nodes;
            assert_eq!(nodes.iter().map(|node| node.replicas).collect::<Vec<_>>(), [4, 4, 4]);
            assert_eq!(nodes.iter().map(|node| node.leaders).sum::<u32>(), 4);
        },
    );
}
