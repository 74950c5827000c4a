//! The resource use and the failover of many idle partitions.
//!
//! `HIGHWATER_GROUPS` sets the number of partitions, and `HIGHWATER_LOADED` the nodes' `topics.loaded_replicas_max`.

use crate::support::{self, Cluster, format_seconds, topic};
use highwater::{Record, client::Client, types::TopicName};
use std::{
    fs,
    time::{Duration, Instant},
};

/// Each topic is created by one controller command.
const PARTITIONS_PER_TOPIC: u64 = 1_000;
/// Number of partitions whose latency is measured.
const SAMPLED_PARTITIONS: u32 = 50;
/// Wait before measuring: a replica is unloaded after about 20 s without activity.
const QUIESCE_TIME: Duration = Duration::from_secs(25);

/// Writes one record to each partition, a topic at a time, and returns the time until all are acknowledged.
async fn write_to_all(client: &Client, topics: &[(TopicName, u32)]) -> Duration {
    let started = Instant::now();
    let producer = client.producer().build();
    for (name, partitions) in topics {
        let mut receipts = Vec::new();
        for partition in 0..*partitions {
            receipts.push(producer.send(Record::new(name.clone(), "one").partition(partition)).await.unwrap());
        }
        for receipt in receipts {
            receipt.await.unwrap();
        }
    }
    started.elapsed()
}

/// Writes to the first partitions of a topic, one after the other, and describes the latencies.
async fn write_one_by_one(client: &Client, (name, partitions): &(TopicName, u32)) -> String {
    let producer = client.producer().build();
    let mut latencies = Vec::new();
    for partition in 0..SAMPLED_PARTITIONS.min(*partitions) {
        let started = Instant::now();
        producer.send(Record::new(name.clone(), "one").partition(partition)).await.unwrap().await.unwrap();
        latencies.push(started.elapsed());
    }
    latencies.sort();
    format!("median {:.1?}, maximum {:.1?}", latencies[latencies.len() / 2], latencies[latencies.len() - 1])
}

/// Waits until every Raft group has a leader and all replicas in sync, and returns the time since `started`.
async fn wait_until_in_sync(client: &Client, started: Instant, timeout: Duration) -> String {
    while !client.admin().cluster_health().await.is_ok_and(|report| report.groups.is_empty()) {
        assert!(started.elapsed() < timeout, "replicas are still out of sync");
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
    format_seconds(started.elapsed())
}

/// Returns the highest resident memory that a process has had, in KiB.
fn peak_rss_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Prints the memory and the CPU use of nodes that have been left alone for `wait`.
async fn print_usage(label: &str, cluster: &Cluster, nodes: &[u32], wait: Duration) {
    let duration = Duration::from_secs(support::env_or("HIGHWATER_IDLE_SECONDS", 10));
    tokio::time::sleep(wait).await;
    let pids: Vec<_> = nodes.iter().map(|id| cluster.node(*id).pid()).collect();
    let before: Vec<_> = pids.iter().map(|pid| support::resource_usage(*pid).cpu_ms).collect();
    tokio::time::sleep(duration).await;

    for ((node, pid), before) in nodes.iter().zip(pids).zip(before) {
        eprintln!(
            "{label}: node {node} uses {} MiB (peak {} MiB) and {} ms of CPU a second",
            support::rss_kib(pid) >> 10,
            peak_rss_kib(pid) >> 10,
            (support::resource_usage(pid).cpu_ms - before) / duration.as_secs().max(1),
        );
    }
}

#[test]
fn thousand_idle_raft_groups_stay_available() {
    let _guard = support::run_exclusively();
    let count = support::env_or("HIGHWATER_GROUPS", 1_000);
    let loaded_max = support::env_or("HIGHWATER_LOADED", 400);
    let mut cluster = Cluster::start_three_nodes(&format!(
        "\n[log]\nwal_file_bytes = 16_777_216\nfree_bytes_min = 134_217_728\n\
         [topics]\nreplicas_max = 51_000\nloaded_replicas_max = {loaded_max}\n"
    ));
    let timeout = support::WAIT_TIMEOUT + Duration::from_millis(count * 20);
    let topics: Vec<_> = (0..count.div_ceil(PARTITIONS_PER_TOPIC))
        .map(|n| {
            let partitions = PARTITIONS_PER_TOPIC.min(count - n * PARTITIONS_PER_TOPIC);
            (topic(&format!("idle-{n}")), u32::try_from(partitions).unwrap())
        })
        .collect();

    support::runtime().block_on(async {
        let client = cluster.client().await;
        support::wait_until_healthy(&client).await;
        print_usage("no partitions", &cluster, &[1, 2, 3], Duration::ZERO).await;

        let started = Instant::now();
        for (name, partitions) in &topics {
            support::create_topic(&client, name, *partitions).await;
        }
        support::wait_until_healthy(&client).await;
        eprintln!("created {count} partitions of three replicas in {}", format_seconds(started.elapsed()));
        eprintln!("wrote to each in {}", format_seconds(write_to_all(&client, &topics).await));
        print_usage("idle", &cluster, &[1, 2, 3], QUIESCE_TIME).await;
        eprintln!("first write to an idle partition: {}", write_one_by_one(&client, &topics[0]).await);

        cluster.kill(3);
        let latencies = write_one_by_one(&client, &topics[topics.len() / 2]).await;
        eprintln!("killed node 3; first write to an idle partition: {latencies}");
        eprintln!("wrote to each in {}", format_seconds(write_to_all(&client, &topics).await));
        print_usage("node 3 down", &cluster, &[1, 2], Duration::ZERO).await;

        let started = Instant::now();
        cluster.start(3);
        eprintln!("restarted node 3; in sync after {}", wait_until_in_sync(&client, started, timeout).await);
        print_usage("node 3 back", &cluster, &[1, 2, 3], Duration::ZERO).await;

        cluster.kill_all();
        let started = Instant::now();
        (1..=3).for_each(|node| cluster.start(node));
        eprintln!("restarted all nodes; in sync after {}", wait_until_in_sync(&client, started, timeout).await);
        assert_eq!(u64::from(client.admin().cluster_status().await.unwrap().partitions), count);
        print_usage("all nodes back", &cluster, &[1, 2, 3], QUIESCE_TIME).await;
    });
}
