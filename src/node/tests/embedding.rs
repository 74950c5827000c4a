//! Opening and shutting down an embedded node, and the reports of its failure.

use super::*;
use crate::embed::LocalCluster;
use futures_util::FutureExt as _;
use highwater_client::{NewQueue, NewTopic, Record};
use highwater_protocol::{
    Error, ErrorKind,
    advice::Advice as _,
    types::{GroupName, TopicName},
};
use tokio::time::{sleep, timeout};

const ORDERS: TopicName = TopicName::from_static("orders");
const BILLING: GroupName = GroupName::from_static("billing");

/// Returns the builder of a node of a stopped world.
fn builder(world: &mut World, n: usize) -> Builder {
    let tasks = TaskSet::default();
    world.servers[n].boot(Env::simulated(world.seed * 1_000 + n as u64, EPOCH_MS, tasks.clone()), tasks)
}

#[tokio::test(start_paused = true)]
async fn failed_node_stops_by_itself_and_reports_its_error_to_every_caller_and_client() {
    run_local(async {
        let mut world = World::stopped(1, 1, |_| ());
        let node = within_secs(30, builder(&mut world, 0).open()).await.unwrap();
        let client = node.client();
        client.admin().create_topic(NewTopic::new(ORDERS)).await.unwrap();
        let jobs = GroupName::from_static("jobs");
        client.admin().ensure_queue(NewQueue::new(jobs.clone(), [ORDERS])).await.unwrap();
        let mut member = client.consumer().join(BILLING, [ORDERS]).await.unwrap();
        let producer = client.producer().build();

        let publish = async {
            sleep(secs(1)).await;
            world.servers[0].disk.fail_next_sync();
            producer.publish(Record::new(ORDERS, "lost")).await
        };
        let worker = client.worker(jobs).run(|_| async { Ok(()) });
        let waiting = async { tokio::join!(publish, member.batch(), worker, node.failed(), node.failed()) };
        let (published, batch, worked, first, second) = within_secs(3, waiting).await;
        within_secs(5, node.phases().wait_for(Phase::Stopped)).await;

        let errors: [Error; 12] = [
            first,
            second,
            published.unwrap_err(),
            batch.map(drop).unwrap_err(),
            worked.unwrap_err().into(),
            producer.publish(Record::new(ORDERS, "later")).await.unwrap_err(),
            client.admin().topics().await.unwrap_err().into(),
            node.client().topic(&ORDERS).await.unwrap_err().into(),
            node.ready().await.unwrap_err(),
            node.run().await.unwrap_err().into(),
            node.shutdown().await.unwrap_err().into(),
            node.shutdown().await.unwrap_err().into(),
        ];
        for (n, error) in errors.iter().enumerate() {
            assert!(error.to_string().contains("storage failed"), "error {n}: {error}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn open_waits_for_missing_seeds_without_a_timeout() {
    run_local(async {
        let mut world = World::stopped(3, 2, |_| ());
        let [first, second, third] = [0, 1, 2].map(|n| builder(&mut world, n));
        let mut early = Box::pin(async { tokio::try_join!(first.open(), second.open()) });
        assert!(timeout(secs(120), &mut early).await.is_err());

        let (_early, late) = within_secs(10, async { tokio::try_join!(early, third.open()) }).await.unwrap();
        late.client().admin().create_topic(NewTopic::new(ORDERS).replication_factor(3)).await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn open_returns_the_error_of_a_node_that_fails_before_it_serves() {
    run_local(async {
        let mut world = World::stopped(3, 3, |_| ());
        world.servers[1].config.cluster.home_groups += 1;
        let [first, second] = [0, 1].map(|n| builder(&mut world, n));
        let error = within_secs(10, async { tokio::try_join!(first.open(), second.open()) }).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_flushes_commits_and_leaves_before_the_node_stops() {
    run_local(async {
        let world = World::new(3, 4).await;
        let (node, admin) = (world.node(0), world.node(1).client().admin());
        admin.create_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
        let producer = node.client().producer().linger(secs(60)).build();
        drop(producer.send(Record::new(ORDERS, "first")).await.unwrap());
        producer.flush().await.unwrap();

        let mut member = node.client().consumer().join(BILLING, [ORDERS]).await.unwrap();
        within_secs(5, member.batch()).await.unwrap().finish();
        let buffered = producer.send(Record::new(ORDERS, "second")).await.unwrap();
        within_secs(20, node.shutdown()).await.unwrap();

        assert_eq!(buffered.now_or_never().unwrap().unwrap().offset, Some(1));
        assert_eq!(admin.committed(&BILLING, &ORDERS).await.unwrap().get(&0), Some(&1));
        assert!(admin.describe_group(&BILLING).await.unwrap().members.is_empty());
        assert_eq!(node.ready().await.unwrap_err().kind(), ErrorKind::Closed);
        assert_eq!(Error::from(node.client().admin().topics().await.unwrap_err()).kind(), ErrorKind::Closed);
        assert!(timeout(secs(1), node.failed()).await.is_err());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_without_a_majority_stops_the_node_and_reports_records_that_were_not_stored() {
    run_local(async {
        let mut world = World::new(3, 5).await;
        let client = world.node(0).client();
        client.admin().create_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
        let producer = client.producer().delivery_timeout(secs(5)).build();
        producer.publish(Record::new(ORDERS, "stored")).await.unwrap();

        world.crash(1);
        world.crash(2);
        drop(producer.send(Record::new(ORDERS, "not stored")).await.unwrap());
        let error = within_secs(60, world.node(0).shutdown()).await.unwrap_err();
        assert!(error.advice().contains("majority"), "{error}");
        assert_eq!(world.node(0).phases().current(), Phase::Stopped);
    })
    .await;
}

/// Opens a directory, and stores a record at `offset` in it. The node is real.
async fn append_to_directory(directory: &std::path::Path, offset: u64) -> Node {
    let node = Node::open(directory).await.unwrap();
    assert!(node.listeners().is_empty() && node.0.quic.is_none());
    let client = node.client();
    if offset == 0 {
        client.admin().create_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
    }
    let acked = client.producer().build().publish(Record::new(ORDERS, "order")).await.unwrap();
    assert_eq!(acked.offset, Some(offset));
    node.shutdown().await.unwrap();
    node
}

#[test]
fn open_with_a_directory_opens_no_port_and_keeps_records_on_tokio_and_actix_runtimes() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let _stopped = tokio::runtime::Runtime::new().unwrap().block_on(append_to_directory(&data, 0));
    actix_rt::System::new().block_on(append_to_directory(&data, 1));
}

#[test]
fn client_of_a_node_outlives_the_single_threaded_runtime_that_created_it() {
    let directory = tempfile::tempdir().unwrap();
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (node, producer, receipt) = runtime().block_on(async {
        let node = Node::open(directory.path()).await.unwrap();
        node.client().admin().create_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
        let producer = node.client().producer().build();
        let receipt = producer.send(Record::new(ORDERS, "order")).await.unwrap();
        (node, producer, receipt)
    });

    runtime().block_on(async {
        assert_eq!(receipt.await.unwrap().offset, Some(0));
        node.shutdown().await.unwrap();
        assert_eq!(producer.publish(Record::new(ORDERS, "late")).await.unwrap_err().kind(), ErrorKind::Closed);
    });
}

#[tokio::test]
async fn open_with_config_files_forms_a_cluster_and_rejects_wrong_paths() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let cluster = LocalCluster::open(directory.path(), 3).await.unwrap();
    let admin = cluster.client().await.unwrap().admin();
    admin.create_topic(NewTopic::new(ORDERS).partitions(3)).await.unwrap();
    cluster.shutdown().await.unwrap();

    let error = Node::open(path("node-1")).await.unwrap_err();
    assert!(error.to_string().contains("belongs to a cluster of 3 nodes"), "{error}");
    assert_eq!(Node::open(path("mistyped.toml")).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert!(!path("mistyped.toml").exists());

    let open = |id| Node::open(path(&format!("node-{id}.toml")));
    let nodes = futures_util::future::try_join_all([1, 2, 3].map(open)).await.unwrap();
    let producer = nodes[0].client().producer().build();
    for partition in 0..3 {
        producer.publish(Record::new(ORDERS, vec![7; 600_000]).partition(partition)).await.unwrap();
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}
