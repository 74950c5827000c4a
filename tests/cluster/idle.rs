//! The resource use of many idle Raft groups.

use crate::support::{self, Cluster, format_seconds, topic};
use std::time::{Duration, Instant};

/// Raft groups per topic: each topic is created by one controller command.
const PARTITIONS_PER_TOPIC: u64 = 100;
/// Wait before measuring: a Raft group sends heartbeats for five seconds after its last entry.
const QUIESCE_TIME: Duration = Duration::from_secs(8);

#[test]
fn thousand_idle_raft_groups_stay_available() {
    let _guard = support::run_exclusively();
    let groups = support::env_or("HIGHWATER_GROUPS", 1_000);
    let duration = Duration::from_secs(support::env_or("HIGHWATER_IDLE_SECONDS", 10));
    let cluster = Cluster::start_three_nodes("\n[log]\nwal_file_bytes = 16_777_216\nfree_bytes_min = 134_217_728\n");
    let runtime = support::runtime();
    runtime.block_on(async {
        let client = cluster.client().await;
        support::wait_until_healthy(&client).await;

        let sample = || -> Vec<_> {
            let sample_node =
                |node: &support::Node| (support::resource_usage(node.pid()).cpu_ms, support::rss_kib(node.pid()));
            cluster.nodes.iter().map(sample_node).collect()
        };
        let measure = async || {
            tokio::time::sleep(QUIESCE_TIME).await;
            let before = sample();
            let started = Instant::now();
            tokio::time::sleep(duration).await;
            let after = sample();
            let wall_ms = u64::try_from(started.elapsed().as_millis()).unwrap();
            let usage = |(before, after): (&(u64, u64), &(u64, u64))| ((after.0 - before.0) * 1_000 / wall_ms, after.1);
            before.iter().zip(&after).map(usage).collect::<Vec<_>>()
        };

        let without = measure().await;
        let started = Instant::now();
        for n in 0..groups.div_ceil(PARTITIONS_PER_TOPIC) {
            let partitions = u32::try_from(PARTITIONS_PER_TOPIC.min(groups - n * PARTITIONS_PER_TOPIC)).unwrap();
            support::create_topic(&client, &topic(&format!("idle-{n}")), partitions).await;
        }
        support::wait_until_healthy(&client).await;
        let creation_time = started.elapsed();
        let with = measure().await;

        eprintln!("{groups} Raft groups of three replicas created in {}", format_seconds(creation_time));
        for (node, (without, with)) in (1..).zip(without.iter().zip(&with)) {
            eprintln!(
                "node {node}: {} ms of CPU a second without, {} with them; RSS {} -> {} KiB ({:.0} KiB a replica)",
                without.0,
                with.0,
                without.1,
                with.1,
                with.1.saturating_sub(without.1) as f64 / groups as f64,
            );
        }

        let status = client.admin().cluster_status().await.unwrap();
        assert_eq!((u64::from(status.partitions), status.leaderless, status.offline), (groups, 0, 0));
    });
}
