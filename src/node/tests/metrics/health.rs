//! The health metrics report each fault within 10 seconds, and return to 0 after it.

use super::*;

const GAUGES: [&str; 7] = [
    "partitions_under_replicated",
    "partitions_leaderless",
    "controller_leaderless",
    "isolated",
    "disk_stalled",
    "disk_full",
    "replica_lag_seconds{replica_node=\"3\"}",
];

async fn assert_recovers(cluster: &TestCluster) {
    tokio::time::sleep(secs(20)).await;
    for gauge in GAUGES {
        assert_eq!(series_values(cluster, gauge), [0, 0, 0], "{gauge}");
    }
}

#[test]
fn health_metrics_report_a_cut_off_node_and_a_lost_majority() {
    TestCluster::builder().seed(37).run(async |cluster| {
        let client = cluster.client().await;
        create_filled_topic(&client, ALPHA, &[1, 1]).await;
        let values = |series| series_values(&cluster, series);

        cluster.isolate(NodeId(3));
        tokio::time::sleep(secs(10)).await;
        assert_eq!(values("isolated"), [0, 0, 1]);
        assert_eq!(values("partitions_under_replicated")[..2], [2, 2]);
        assert_eq!(values("partitions_leaderless")[..2], [0, 0]);
        assert_eq!(values("replicas_out_of_sync{replica_node=\"1\"}")[..2], [0, 0]);
        assert!(values("replicas_out_of_sync{replica_node=\"3\"}")[0] >= 2);

        cluster.partition(NodeId(1), NodeId(2));
        tokio::time::sleep(secs(10)).await;
        assert_eq!((values("partitions_leaderless"), values("controller_leaderless")), (vec![2; 3], vec![1; 3]));
        assert!(!values("coordinators_leaderless").contains(&0));

        cluster.heal();
        assert_recovers(&cluster).await;
    });
}

#[test]
fn health_metrics_report_a_stalled_disk_with_its_replica_lag_and_a_full_disk() {
    TestCluster::builder().seed(38).run(async |cluster| {
        let client = cluster.client().await;
        create_filled_topic(&client, ALPHA, &[1, 1]).await;
        let values = |series| series_values(&cluster, series);

        cluster.disk(NodeId(3)).stall(secs(30));
        send_records(&client, ALPHA, &[3, 3]).await;
        tokio::time::sleep(secs(10)).await;
        assert_eq!(values("disk_stalled"), [0, 0, 1]);
        assert_eq!(values("partitions_under_replicated")[..2], [2, 2]);
        assert!(values("replica_lag_seconds{replica_node=\"3\"}")[0] >= 5);
        assert!(values("replica_lag_entries{replica_node=\"3\"}")[0] >= 3);
        tokio::time::sleep(secs(20)).await;
        assert_recovers(&cluster).await;

        cluster.disk(NodeId(2)).fill_up(true);
        tokio::time::sleep(secs(10)).await;
        assert_eq!(values("disk_full"), [0, 1, 0]);
        cluster.disk(NodeId(2)).fill_up(false);
        assert_recovers(&cluster).await;
    });
}
