//! Nodes in one process: a node's failure does not affect the host or the other nodes, and a panic affects one replica.

use crate::support::{self, Cluster, format_seconds, topic};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use highwater::{
    client::{Client, Record},
    config::Config,
    node::{Node, NodeError},
    partition::Role,
    types::TopicPartition,
};
use highwater_raft::disk::{Disk, File, RealDisk};
use std::{
    collections::BTreeSet,
    fs, io,
    net::UdpSocket,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

/// A real disk whose syncs can be made to fail.
struct FailingDisk {
    disk: RealDisk,
    fail_syncs: Arc<AtomicBool>,
}

struct FailingFile {
    file: Arc<dyn File>,
    fail_syncs: Arc<AtomicBool>,
}

impl Disk for FailingDisk {
    fn open<'a>(&'a self, path: &'a str, create: bool) -> BoxFuture<'a, io::Result<Arc<dyn File>>> {
        Box::pin(async move {
            let file = self.disk.open(path, create).await?;
            Ok(Arc::new(FailingFile { file, fail_syncs: self.fail_syncs.clone() }) as Arc<dyn File>)
        })
    }
    fn list<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        self.disk.list(path)
    }
    fn create_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.disk.create_directory(path)
    }
    fn sync_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.disk.sync_directory(path)
    }
    fn rename<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.disk.rename(from, to)
    }
    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.disk.remove(path)
    }
    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }
}

impl File for FailingFile {
    fn write_at<'a>(&'a self, position: u64, parts: &'a [Bytes]) -> BoxFuture<'a, io::Result<()>> {
        self.file.write_at(position, parts)
    }
    fn read_at<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        self.file.read_at(position, len)
    }
    fn sync<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        match self.fail_syncs.load(Relaxed) {
            true => Box::pin(async { Err(io::Error::other("injected sync failure")) }),
            false => self.file.sync(),
        }
    }
    fn len<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        self.file.len()
    }
    fn set_len<'a>(&'a self, len: u64) -> BoxFuture<'a, io::Result<()>> {
        self.file.set_len(len)
    }
}

/// Starts a node of the cluster in this process; returns it and the flag that makes its syncs fail.
async fn start_node(cluster: &Cluster, id: u32) -> (Node, Arc<AtomicBool>) {
    let mut config = Config::load(&cluster.config_path(id)).unwrap();
    let dir = cluster.dir.path();
    config.listeners.0.clear();
    config.node.data_dir = dir.join(&config.node.data_dir);
    for path in [&mut config.tls.ca, &mut config.tls.certificate, &mut config.tls.key] {
        *path = dir.join(&*path);
    }

    let fail_syncs = Arc::<AtomicBool>::default();
    let disk = FailingDisk { disk: RealDisk::new(&config.node.data_dir).unwrap(), fail_syncs: fail_syncs.clone() };
    let node = Node::builder(config).disk(Arc::new(disk)).start().await.unwrap();
    (node, fail_syncs)
}

async fn produce(client: &Client, partition: u32, count: u64, expected: &mut u64) {
    let producer = client.producer().build();
    for _ in 0..count {
        let record = Record::new(topic("ledger"), expected.to_string()).partition(partition);
        let ack = producer.send(record).await.unwrap().await.unwrap();
        assert_eq!(ack.offset, Some(*expected), "offsets are consecutive, without duplicates");
        *expected += 1;
    }
    producer.close().await.unwrap();
}

#[test]
fn embedded_cluster_survives_replica_panic_and_disk_failure() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::prepare(3, "\n[log]\nwal_file_bytes = 8_388_608\nfree_bytes_min = 134_217_728\n");
    let runtime = support::runtime();
    runtime.block_on(async {
        let mut nodes = Vec::new();
        for id in 1..=3 {
            nodes.push(start_node(&cluster, id).await);
        }
        for (node, _) in &nodes {
            tokio::time::timeout(support::WAIT_TIMEOUT, node.serving())
                .await
                .expect("timed out waiting for the node to serve");
        }

        let client = Client::in_process(nodes.iter().map(|(node, _)| node)).await.unwrap();
        let name = topic("ledger");
        support::create_topic(&client, &name, 2).await;
        let id = client.topic(&name).await.unwrap().id;
        let mut counts = [0, 0];
        for partition in [0, 1] {
            produce(&client, partition, 20, &mut counts[partition as usize]).await;
        }

        // A partition's leader panics: another replica takes over, and the rest of the node keeps running.
        let first = TopicPartition { topic: id, partition: 0 };
        let find_leader = |at: TopicPartition| {
            nodes.iter().position(|(node, _)| {
                node.partitions().find(at).is_some_and(|handle| handle.watermarks().role == Role::Leader)
            })
        };
        let victim = support::wait_until_async("a leader", || async { find_leader(first) }).await;
        let at = Instant::now();
        #[cfg(feature = "testing")]
        nodes[victim].0.partitions().find(first).unwrap().panic();
        for partition in [0, 1] {
            produce(&client, partition, 20, &mut counts[partition as usize]).await;
        }
        let end = counts[0];
        support::wait_until_async("the replica is reopened", || async {
            let handle = nodes[victim].0.partitions().find(first)?;
            (handle.watermarks().role != Role::Gone && handle.watermarks().high_watermark >= end).then_some(())
        })
        .await;
        eprintln!("a replica panicked: caught up again after {}", format_seconds(at.elapsed()));

        // A disk fails: its node stops with an error, while the host and the other nodes keep running.
        let victim = support::wait_until_async("a leader", || async { find_leader(first) }).await;
        nodes[victim].1.store(true, Relaxed);
        let at = Instant::now();
        for partition in [0, 1] {
            produce(&client, partition, 20, &mut counts[partition as usize]).await;
        }
        let result = tokio::time::timeout(support::WAIT_TIMEOUT, nodes[victim].0.run())
            .await
            .expect("timed out waiting for the node to stop");
        assert!(matches!(result, Err(NodeError::Storage(_))), "{result:?}");
        eprintln!(
            "a disk failed: writes resumed on the other nodes and its node stopped after {}",
            format_seconds(at.elapsed())
        );

        client.close();
        for (n, (node, _)) in nodes.iter().enumerate() {
            if n != victim {
                node.stop().await.unwrap();
                assert!(node.run().await.is_ok());
            }
        }
    });
}

/// Returns the inodes of this process's TCP and UDP sockets.
fn open_sockets() -> BTreeSet<String> {
    let listed = ["tcp", "tcp6", "udp", "udp6"].map(|kind| fs::read_to_string(format!("/proc/self/net/{kind}")));
    let listed: BTreeSet<String> = listed
        .into_iter()
        .flatten()
        .flat_map(|text| {
            text.lines().filter_map(|line| Some(line.split_whitespace().nth(9)?.to_owned())).collect::<Vec<_>>()
        })
        .collect();

    let own = fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let own = own.filter_map(|to| Some(to.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned()));
    own.filter(|inode| listed.contains(inode)).collect()
}

#[test]
fn embedded_node_with_default_config_opens_no_network_port() {
    let _guard = support::run_exclusively();
    let files = tempfile::tempdir().unwrap();
    let before = open_sockets();
    let probe = UdpSocket::bind("127.0.0.1:0").unwrap();
    assert_eq!(open_sockets().len(), before.len() + 1, "an open socket is detected");
    drop(probe);

    support::runtime().block_on(async {
        let mut config = Config::default();
        config.node.data_dir = files.path().join("data");
        config.log.free_bytes_min = 1 << 20;
        let node = Node::builder(config).start().await.unwrap();
        tokio::time::timeout(support::WAIT_TIMEOUT, node.serving())
            .await
            .expect("timed out waiting for the node to serve");
        let client = Client::in_process([&node]).await.unwrap();
        support::create_topic(&client, &topic("ledger"), 1).await;
        produce(&client, 0, 3, &mut 0).await;
        assert_eq!(open_sockets(), before);
        assert!(node.listeners().is_empty());
        client.close();
        node.stop().await.unwrap();
    });
}
