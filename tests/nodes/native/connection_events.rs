//! What a program sees of its connection: events and log lines.

use super::{TIMEOUT, TestCluster, orders};
use highwater::{
    Client, Credit, ErrorKind, NewTopic, NodeId, Record,
    client::{ConnectionEvent, ConnectionEvents},
    embed::LocalCluster,
    node::Node,
};
use std::{process::Command, time::Duration};
use tokio::time::{sleep, timeout};

/// Runs the calling test again in a process of its own, where `program` has the default subscriber, and returns its
/// log. In that process, returns `None`.
fn log_of(program: impl FnOnce()) -> Option<Vec<String>> {
    const IS_CHILD: &str = "TEST_HAS_OWN_PROCESS";
    if std::env::var_os(IS_CHILD).is_some() {
        tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
        program();
        return None;
    }

    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.args([std::thread::current().name().unwrap(), "--exact"]).env(IS_CHILD, "1").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    Some(String::from_utf8_lossy(&output.stderr).lines().map(str::to_owned).collect())
}

#[test]
fn embedded_node_logs_at_most_twenty_lines_with_a_default_subscriber() {
    let program = async {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::open(directory.path()).await.unwrap();
        node.client().admin().ensure_topic(NewTopic::new(orders()).partitions(12)).await.unwrap();
        node.client().publish(Record::new(orders(), "a")).await.unwrap();
        node.shutdown().await.unwrap();
    };
    let Some(log) = log_of(|| tokio::runtime::Runtime::new().unwrap().block_on(program)) else { return };
    println!("{} lines", log.len());
    assert!((1..=20).contains(&log.len()), "{log:#?}");
}

#[test]
fn each_client_logs_one_warning_when_its_cluster_is_lost_and_one_line_when_it_is_back() {
    let program = async |cluster: TestCluster| {
        let (worker, reader) = (cluster.client().await, cluster.client().await);
        worker.admin().create_topic(NewTopic::new(orders()).setting("queue.workers", "")).await.unwrap();
        tokio::spawn(worker.worker("workers".parse().unwrap()).process(async |_| Ok(())));
        let consumer = reader.consumer().join("readers".parse().unwrap(), [orders()]).await.unwrap();
        tokio::spawn(consumer.process(Credit::default(), async |_| Ok(())));
        sleep(Duration::from_secs(2)).await;

        cluster.kill(NodeId(1));
        sleep(TIMEOUT).await;
        assert!(!worker.is_connected() && !reader.is_connected());
        cluster.start(NodeId(1)).await;
        sleep(Duration::from_secs(10)).await;
    };
    let Some(mut log) = log_of(|| TestCluster::builder().nodes(1).run(program)) else { return };

    log.retain(|line| line.contains("highwater_client"));
    assert_eq!(log.len(), 4, "{log:#?}");
    assert!(log[..2].iter().all(|line| line.contains("WARN") && line.contains("lost the connection")), "{log:#?}");
    assert!(log[2..].iter().all(|line| line.contains("INFO") && line.contains("reconnected")), "{log:#?}");
}

/// Returns the events of the next 15 s.
async fn collect(events: &mut ConnectionEvents) -> Vec<ConnectionEvent> {
    futures_util::StreamExt::collect(futures_util::StreamExt::take_until(events, sleep(TIMEOUT / 2))).await
}

#[test]
fn idle_client_sees_its_nodes_and_then_its_cluster_go_and_return() {
    use ConnectionEvent::*;
    TestCluster::builder().nodes(3).run(async |cluster| {
        drop(super::setup(&cluster).await);
        let client = cluster.client().await;
        let mut events = client.events();
        assert!(matches!(collect(&mut events).await[..], [NodeConnected { .. }, NodeConnected { .. }]));

        cluster.kill(NodeId(1));
        assert!(matches!(collect(&mut events).await[..], [NodeDisconnected { node: NodeId(1), .. }]));
        cluster.nodes().for_each(|node| cluster.kill(node));
        assert!(matches!(collect(&mut events).await[..], [NodeDisconnected { .. }, _, ClusterLost { .. }]));
        assert!(matches!(client.events().next().await, Some(ClusterLost { .. })));
        assert!(timeout(TIMEOUT, client.connected()).await.is_err());

        futures_util::future::join_all(cluster.nodes().map(|node| cluster.start(node))).await;
        timeout(TIMEOUT, client.connected()).await.unwrap().unwrap();
        let mut returned = collect(&mut events).await;
        returned.retain(|event| !matches!(event, NodeConnected { .. }));
        assert!(matches!(returned[..], [ClusterRestored { outage }] if outage > TIMEOUT), "{returned:?}");

        client.close();
        assert_eq!(events.next().await, None);
        assert_eq!(client.connected().await.unwrap_err().kind(), ErrorKind::Closed);
    });
}

#[test]
fn client_of_an_embedded_node_loses_its_cluster_with_the_majority() {
    TestCluster::builder().nodes(3).run(async |cluster| {
        drop(super::setup(&cluster).await);
        let client = cluster.node(NodeId(1)).unwrap().client();
        let mut events = client.events();
        cluster.kill(NodeId(2));
        collect(&mut events).await;
        assert!(client.is_connected());

        cluster.kill(NodeId(3));
        assert!(collect(&mut events).await.iter().any(|event| matches!(event, ConnectionEvent::ClusterLost { .. })));
        cluster.start(NodeId(2)).await;
        timeout(TIMEOUT, client.connected()).await.unwrap().unwrap();
    });
}

#[tokio::test]
async fn client_that_starts_before_its_cluster_waits_for_the_first_connection() {
    let directory = tempfile::tempdir().unwrap();
    LocalCluster::open(directory.path(), 1).await.unwrap().shutdown().await.unwrap();
    let builder = Client::builder().dial_timeout(Duration::from_millis(500));
    let connect = |wait| builder.clone().wait_for_cluster(wait).connect_to(directory.path().join("node-1.toml"));

    let patient = tokio::spawn(connect(10 * TIMEOUT));
    assert_eq!(connect(Duration::from_secs(2)).await.unwrap_err().kind(), ErrorKind::Unreachable);
    let cluster = LocalCluster::open(directory.path(), 1).await.unwrap();
    patient.await.unwrap().unwrap().connected().await.unwrap();
    cluster.shutdown_within(TIMEOUT).await.unwrap();
}

#[test]
fn remote_client_has_lost_its_cluster_only_if_no_node_reaches_a_majority() {
    TestCluster::builder().nodes(3).run(async |cluster| {
        let (client, ..) = super::setup(&cluster).await;
        let idle = cluster.node(NodeId(1)).unwrap().client();
        let mut events = client.events();
        let mut count_losses = async || {
            collect(&mut events)
                .await
                .iter()
                .filter(|event| matches!(event, ConnectionEvent::ClusterLost { .. }))
                .count()
        };

        cluster.isolate(NodeId(1));
        assert_eq!((count_losses().await, client.is_connected(), idle.is_connected()), (0, true, false));
        cluster.kill(NodeId(2));
        assert_eq!((count_losses().await, client.is_connected()), (1, false));
        assert!(timeout(Duration::from_secs(5), client.connected()).await.is_err());

        cluster.heal();
        assert_eq!((count_losses().await, client.is_connected(), idle.is_connected()), (0, true, true));
    });
}
