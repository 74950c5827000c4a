//! The cost of many topics: their creation, one record to each, and the shutdown of a node that hosts them.

use crate::support::{self, Cluster, format_seconds, topic};
use highwater::{Record, client::Client};
use rustix::process::Signal;
use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::{Duration, Instant},
};

const TOPICS_PER_REQUEST: usize = 100;
/// Wait before the records are sent, so that the Raft groups are idle and their leaders are balanced.
const QUIESCE_TIME: Duration = Duration::from_secs(10);
const CONFIG: &str = "\n[log]\nfree_bytes_min = 134_217_728\n[topics]\nreplicas_max = 4_000\n";

/// Sends Kafka's CreateTopics, version 2, and checks the error code of each topic.
fn create_topics(kafka: &mut TcpStream, names: &[String], partitions: i32) {
    let mut request = b"\0\x13\0\x02\0\0\0\x01\0\0".to_vec();
    request.extend(i32::try_from(names.len()).unwrap().to_be_bytes());
    for name in names {
        request.extend(i16::try_from(name.len()).unwrap().to_be_bytes());
        request.extend(name.bytes());
        request.extend(partitions.to_be_bytes());
        // Three replicas, no assignments, no configs.
        request.extend(b"\0\x03\0\0\0\0\0\0\0\0");
    }
    request.extend(b"\0\0\xea\x60\0");
    kafka.write_all(&[&i32::try_from(request.len()).unwrap().to_be_bytes()[..], &request].concat()).unwrap();

    let mut length = [0; 4];
    kafka.read_exact(&mut length).unwrap();
    let mut response = vec![0; u32::from_be_bytes(length) as usize];
    kafka.read_exact(&mut response).unwrap();

    // After 12 bytes, each result has its name, an error code, and a message that is null unless there is an error.
    let expected_length: usize = names.iter().map(|name| 2 + name.len() + 4).sum();
    assert_eq!(response.len(), 12 + expected_length, "{}", String::from_utf8_lossy(&response));
}

/// Starts a cluster and creates the topics. Returns the time until all their partitions have leaders.
async fn cluster_with_topics(names: &[String], partitions: i32, per_request: usize) -> (Cluster, Client, Duration) {
    let cluster = Cluster::start_three_nodes(CONFIG);
    let client = cluster.client().await;
    support::wait_until_healthy(&client).await;
    let native = cluster.node(1).native;
    let mut kafka = TcpStream::connect((native.ip(), native.port() + 4)).unwrap();

    let started = Instant::now();
    names.chunks(per_request).for_each(|names| create_topics(&mut kafka, names, partitions));
    support::wait_until_healthy(&client).await;
    (cluster, client, started.elapsed())
}

async fn leader_epochs(client: &Client) -> Vec<u64> {
    let topics = client.admin().topics().await.unwrap();
    topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.leader_epoch).collect()
}

#[test]
#[ignore = "a measurement; `HIGHWATER_TOPICS` sets its size"]
fn many_topics_cost_about_as_much_as_their_partitions() {
    let _guard = support::run_exclusively();
    let count = usize::try_from(support::env_or("HIGHWATER_TOPICS", 2_000)).unwrap();
    let names: Vec<_> = (0..count).map(|n| format!("topic-{n}")).collect();

    support::runtime().block_on(async {
        let (_, _, few_time) = cluster_with_topics(&names[..4], i32::try_from(count / 4).unwrap(), 1).await;
        let (mut cluster, client, many_time) = cluster_with_topics(&names, 1, TOPICS_PER_REQUEST).await;
        eprintln!(
            "{count} partitions: {} in 4 topics, {} in {count} topics (ratio {:.1})",
            format_seconds(few_time),
            format_seconds(many_time),
            many_time.as_secs_f64() / few_time.as_secs_f64()
        );

        tokio::time::sleep(QUIESCE_TIME).await;
        let epochs = leader_epochs(&client).await;
        let started = Instant::now();
        let producer = client.producer().build();
        let mut receipts = Vec::new();
        for name in &names {
            receipts.push(producer.send(Record::new(topic(name), "one")).await.unwrap());
        }
        for receipt in receipts {
            receipt.await.unwrap();
        }
        let produce_time = started.elapsed();

        tokio::time::sleep(QUIESCE_TIME).await;
        let elections =
            leader_epochs(&client).await.iter().zip(&epochs).filter(|(after, before)| after != before).count();
        eprintln!("one record to each: {}, {elections} leaders changed", format_seconds(produce_time));

        let started = Instant::now();
        assert!(cluster.stop(3, Signal::TERM).success());
        eprintln!("shutdown: {}", format_seconds(started.elapsed()));
        assert_eq!(elections, 0);
    });
}
