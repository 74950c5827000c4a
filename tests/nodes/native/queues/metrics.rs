//! Metrics of work queues, summed over the nodes.

use super::*;

/// Longer than the interval at which nodes sample their queues.
const SAMPLED: Duration = Duration::from_secs(12);

/// Returns the values of a series on all running nodes that have it.
fn values(cluster: &TestCluster, metric: &str, topic: &str, queue: &str) -> Vec<u64> {
    let series = format!("highwater_queue_{metric}{{topic=\"{topic}\",queue=\"{queue}\"}} ");
    let pages: String = cluster.nodes().filter_map(|node| cluster.node(node)).map(|node| node.metrics()).collect();
    pages.lines().filter_map(|line| line.strip_prefix(&series)?.parse().ok()).collect()
}

fn sum(cluster: &TestCluster, metric: &str) -> u64 {
    values(cluster, metric, "jobs", "workers").iter().sum()
}

#[test]
fn metrics_count_a_queues_records_by_state_and_vanish_with_the_queue() {
    TestCluster::builder().seed(41).run(async |cluster| {
        let client = setup(&cluster, 1, "backoff=1h", 10).await;
        let mut jobs = start_worker(&client, 6).await;
        let mut held = drain_jobs(&mut jobs).await;
        drop(jobs);
        for job in held.drain(..2) {
            job.fail(Failure::dead("poison")).await.unwrap();
        }
        held.remove(0).fail(Failure::again("later")).await.unwrap();

        tokio::time::sleep(SAMPLED * 2).await;
        let states = ["ready_records", "leased_records", "delayed_records", "dead_records", "dead_lettered_records"];
        assert_eq!(states.map(|metric| sum(&cluster, metric)), [4, 3, 1, 2, 2]);
        assert_eq!(["pending_dead_letters", "paused_partitions"].map(|metric| sum(&cluster, metric)), [0, 0]);
        assert!((15..60).contains(&sum(&cluster, "oldest_record_age_seconds")));

        let dead_letters = "jobs.workers.dead".parse().unwrap();
        client.admin().purge_queue(&"dlq".parse().unwrap(), &dead_letters, 0, vec![(0, 1)]).await.unwrap();
        tokio::time::sleep(SAMPLED).await;
        assert_eq!(["dead_records", "dead_lettered_records"].map(|metric| sum(&cluster, metric)), [1, 2]);

        client.admin().alter_topic(&jobs_topic(), vec![("queue.workers".into(), None)], 0).await.unwrap();
        tokio::time::sleep(SAMPLED).await;
        assert_eq!(values(&cluster, "ready_records", "jobs", "workers"), [0_u64; 0]);
    });
}

#[test]
fn only_the_current_leader_reports_a_queue() {
    TestCluster::builder().seed(42).run(async |cluster| {
        let _client = setup(&cluster, 1, "", 5).await;
        tokio::time::sleep(SAMPLED).await;
        assert_eq!(values(&cluster, "ready_records", "jobs", "workers"), [5]);

        // The leadership returns to the restarted node, so the node that led meanwhile must drop its series.
        let leader = cluster.leader(&jobs_topic(), 0).await;
        cluster.kill(leader);
        tokio::time::sleep(SAMPLED).await;
        assert_eq!(values(&cluster, "ready_records", "jobs", "workers"), [5]);
        cluster.start(leader).await;
        tokio::time::sleep(SAMPLED * 5).await;
        assert_eq!(values(&cluster, "ready_records", "jobs", "workers"), [5]);
    });
}
