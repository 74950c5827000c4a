//! Tiered storage on simulated clusters, with a simulated store. `tests/interop/archive` uses a real S3 server.

mod comparison;
mod damage;
mod faults;
mod history;
mod lineage;
mod operator;
mod positions;
mod readers;
mod records;
mod restore;
mod simulation;

use crate::simulated::*;
use anyhow::{Context as _, Result, ensure};
use highwater::{
    Client, GroupName, NewQueue, NewTopic, NodeId, Position, Record, TopicName,
    client::{MirrorConfig, PartitionStorage},
    config::Config,
    testing::{
        TestCluster,
        bucket::{self, SimBucket, StoreFaults},
    },
};
use highwater_raft::testing::disk::DiskSnapshot;
use std::{collections::BTreeMap, ops::Range, time::Duration};
use tokio::time::{sleep, timeout};

const URL: &str = "bucket";
const ORDERS: TopicName = TopicName::from_static("orders");
const COPY: TopicName = TopicName::from_static("copy");
const BILLING: GroupName = GroupName::from_static("billing");
const TIERED: &str = "remote.storage.enable";
/// What the names of objects with records contain.
const RECORDS: &str = "/topics/";
/// The time in which a change of positions is saved.
const TWO_ROUNDS: Duration = Duration::from_secs(3);
/// The time in which an unused object is deleted.
const TWO_SWEEPS: Duration = Duration::from_secs(12);

fn configure(config: &mut Config) {
    config.archive.url = Some(URL.into());
    config.archive.object_bytes = 16 << 10;
    config.archive.object_age_ms = 2_000;
    config.archive.recovery_interval_ms = 1_000;
    config.archive.delete_delay_ms = 3_000;
    config.retention.check_ms = 1_000;
    config.topics.delete_grace_ms = 0;
}

/// Runs a scenario, which may be one that has to detect an injected bug.
fn run_on(nodes: u16, seed: u64, scenario: impl AsyncFnOnce(World) -> Result<()>) -> Result<()> {
    let cluster = TestCluster::builder().nodes(nodes).seed(seed).configure(configure);
    without_panics(|| cluster.run(async |cluster| scenario(World::new(cluster).await).await))
}

/// Makes a test of each scenario, on a cluster of this many nodes.
macro_rules! tests {
    ($($nodes:literal: $scenario:ident,)*) => {
        mod tests {
            $(#[test]
            fn $scenario() {
                let _without_bugs = crate::simulated::INJECTION.read();
                crate::archive::run_on($nodes, 1, super::$scenario).unwrap();
            })*
        }
    };
}
use tests;

fn failing(operation: &'static str, part: &'static str) -> StoreFaults {
    StoreFaults { failing_percent: 100, only: Some((operation, part)), ..StoreFaults::default() }
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns a topic with one partition, whose records leave the disks as soon as they are archived.
fn tiered(name: TopicName) -> NewTopic {
    NewTopic::new(name).partitions(1).setting(TIERED, "true").setting("local.retention.ms", "0")
}

/// Lets compaction reach each record after a second.
fn compacted(topic: NewTopic) -> NewTopic {
    topic.setting("cleanup.policy", "compact").setting("max.compaction.lag.ms", "1000")
}

fn value(number: u64) -> String {
    format!("{number:05} {}", "x".repeat(500))
}

fn number_of(value: &str) -> u64 {
    value[..5].parse().unwrap()
}

struct World {
    cluster: TestCluster,
    client: Client,
    bucket: SimBucket,
}

impl World {
    async fn new(cluster: TestCluster) -> Self {
        Self { client: cluster.client().await, cluster, bucket: bucket::bucket(URL) }
    }

    async fn create(&self, topic: NewTopic) -> Result<()> {
        Ok(self.client.admin().create_topic(topic).await.map(drop)?)
    }

    async fn set(&self, topic: &TopicName, name: &str, value: &str) -> Result<()> {
        Ok(self.client.admin().alter_topic(topic, vec![(name.into(), Some(value.into()))], 0).await?)
    }

    /// Appends a record for each number to `orders`, one at a time. Ten keys take turns.
    async fn produce(&self, numbers: Range<u64>) -> Result<()> {
        for number in numbers {
            self.client.publish(Record::new(ORDERS, value(number)).key((number % 10).to_string()).partition(0)).await?;
        }
        Ok(())
    }

    /// Checks the numbers of the records in `orders`.
    async fn expect(&self, expected: impl IntoIterator<Item = u64>) -> Result<()> {
        let found = self.numbers(&ORDERS).await?;
        ensure!(found == Vec::from_iter(expected), "found the records {found:?}");
        Ok(())
    }

    async fn storage(&self, topic: &TopicName) -> Result<Vec<PartitionStorage>> {
        let admin = self.client.admin();
        let count = admin.describe_topic(topic).await?.partitions.len();
        let describe =
            async || Some(admin.describe_archive(topic).await.ok()?.partitions).filter(|it| it.len() == count);
        wait_for("all leaders", describe).await
    }

    /// Waits until all of a topic's records are in the bucket only, and the replicas have deleted their segments.
    async fn wait_until_evicted(&self, topic: &TopicName) -> Result<()> {
        let ends = self.client.admin().list_offsets(topic, Position::Latest).await?;
        let is_evicted = |it: &PartitionStorage| it.local_start >= ends[&it.partition];
        wait_for("the eviction", async || self.storage(topic).await.ok()?.iter().all(is_evicted).then_some(())).await?;
        sleep(secs(3)).await;
        Ok(())
    }

    /// Creates `orders`, and has these records evicted.
    async fn archive(&self, numbers: Range<u64>) -> Result<()> {
        self.create(tiered(ORDERS)).await?;
        self.produce(numbers).await?;
        self.wait_until_evicted(&ORDERS).await
    }

    /// Checks that the bucket comes to hold exactly the objects that these topics list, and has had none overwritten.
    async fn expect_no_orphans(&self, topics: &[TopicName]) -> Result<()> {
        let matches = async || {
            let mut listed = (0, 0);
            for topic in topics {
                for partition in self.storage(topic).await.ok()? {
                    listed = (listed.0 + partition.objects, listed.1 + partition.archived_bytes);
                }
            }
            let stored = self.bucket.objects(RECORDS);
            (listed == (stored.len() as u64, stored.values().map(|bytes| bytes.len() as u64).sum())).then_some(())
        };
        wait_for("the bucket to match the partitions", matches).await?;
        let overwritten = self.bucket.overwritten();
        ensure!(overwritten.iter().all(|name| name.contains("/nodes/")), "overwritten: {overwritten:?}");
        Ok(())
    }

    async fn problems(&self) -> Vec<String> {
        self.client.admin().cluster_health().await.iter().flat_map(|report| report.storage_problems()).collect()
    }

    async fn wait_for_problem(&self, part: &str) -> Result<()> {
        let found =
            wait_for(part, async || self.problems().await.iter().any(|it| it.contains(part)).then_some(())).await;
        let problems = self.problems().await;
        found.with_context(|| format!("{problems:?}"))
    }

    async fn wait_until_healthy(&self) -> Result<()> {
        let healthy = wait_for("health", async || self.problems().await.is_empty().then_some(())).await;
        let problems = self.problems().await;
        healthy.with_context(|| format!("{problems:?}"))
    }

    async fn restorable_ms(&self) -> u64 {
        self.client.admin().cluster_health().await.ok().and_then(|report| report.restorable_ms()).unwrap_or(0)
    }

    /// Returns the numbers of a topic's records.
    async fn numbers(&self, topic: &TopicName) -> Result<Vec<u64>> {
        Ok(read(&self.client, topic).await?.iter().map(|(.., value)| number_of(value)).collect())
    }

    async fn restart(&self, node: NodeId) {
        self.cluster.lose_power(node);
        self.cluster.start(node).await;
    }

    fn stop(&self) {
        self.cluster.nodes().for_each(|node| self.cluster.kill(node));
    }

    /// Restarts the nodes so that they upload full objects only, and the newest records are in packs.
    async fn upload_rarely(&self) {
        for node in self.cluster.nodes() {
            self.cluster.configure(node, |config| config.archive.object_age_ms = 3_600_000);
            self.restart(node).await;
        }
    }

    /// Starts the nodes that are down, and a client that knows nothing of their earlier state.
    async fn start(&mut self) {
        self.client.close();
        futures_util::future::join_all(self.cluster.nodes().map(|node| self.cluster.start(node))).await;
        self.client = self.cluster.client().await;
    }

    /// Runs `work` while the bucket is an empty mount point. What is written to that stays hidden afterwards.
    async fn unmounted<T>(&self, work: impl Future<Output = T>) -> T {
        let take_all = || {
            let objects = self.bucket.objects("");
            objects.keys().for_each(|name| self.bucket.set_object(name, None));
            objects
        };
        let objects = take_all();
        let result = work.await;
        take_all();
        objects.into_iter().for_each(|(name, bytes)| self.bucket.set_object(&name, Some(bytes)));
        result
    }

    fn snapshot(&self) -> Vec<DiskSnapshot> {
        self.cluster.nodes().map(|node| self.cluster.disk(node).snapshot()).collect()
    }

    async fn return_to(&mut self, disks: &[DiskSnapshot]) {
        self.stop();
        sleep(secs(1)).await;
        self.cluster.nodes().zip(disks).for_each(|(node, disk)| self.cluster.restore_disk(node, disk));
        self.start().await;
    }

    fn cluster_id(&self) -> u64 {
        let nodes = self.cluster.nodes().filter_map(|node| self.cluster.node(node));
        nodes
            .map(|node| node.controller().metadata())
            .max_by_key(|metadata| metadata.version)
            .unwrap()
            .archive_id()
            .unwrap()
    }

    /// Starts another cluster with the same bucket.
    async fn second(&self) -> Self {
        Self::after(&self.cluster).await
    }

    /// Starts another cluster, and lets it copy `orders`.
    async fn mirror(&self) -> Result<Self> {
        let second = self.second().await;
        second.client.admin().create_mirror("dr", MirrorConfig::new(self.cluster.url(), ["orders"])).await?;
        sleep(secs(10)).await;
        Ok(second)
    }

    async fn after(first: &TestCluster) -> Self {
        let second = first.start_second_cluster().await;
        second.advance_wall_clock(Duration::from_millis(first.now_ms().saturating_sub(second.now_ms())));
        Self::new(second).await
    }

    /// Settles the next `count` jobs of `billing`, and returns their numbers in order.
    async fn work(&self, count: usize) -> Result<Vec<u64>> {
        let mut jobs = self.client.worker(BILLING).topics([ORDERS]).concurrency(1).jobs().await?;
        let mut numbers = Vec::new();
        while numbers.len() < count {
            let job = timeout(WAIT_TIMEOUT, jobs.next()).await?.context("the worker has stopped")??;
            numbers.push(number_of(job.record.text()?));
            job.done().await?;
        }
        jobs.close().await;
        numbers.sort_unstable();
        Ok(numbers)
    }
}

#[cfg(feature = "injected-bugs")]
#[test]
#[ignore = "takes minutes in a debug build; `tests/run full archive` runs it"]
fn every_injected_bug_is_detected() {
    use highwater_util::ArchiveBug::{self, *};

    let _alone = INJECTION.write();
    let mut missed = Vec::new();
    for bug in ArchiveBug::ALL {
        let scenario = async |world| match bug {
            RepairIgnoresBucket | DefaultsNotRestored | DescendantsIgnored | BucketNotCompared => unreachable!(),
            EvictedBeforeUpload | UploadNotAwaited => {
                faults::records_stay_on_disk_while_their_uploads_fail(world).await
            }
            StaleUploadAccepted => faults::upload_of_an_earlier_term_is_rejected_and_deleted(world).await,
            UploadUndoesCompaction => faults::slow_upload_does_not_undo_compaction(world).await,
            AbortsNotArchived => records::aborted_records_stay_hidden_where_archive_and_disks_meet(world).await,
            RetentionIgnoresArchive => records::retention_by_age_counts_archived_records(world).await,
            MissingObjectResets => faults::missing_or_damaged_object_is_named_and_resets_no_consumer(world).await,
            OrphansKept => faults::upload_of_an_earlier_term_is_rejected_and_deleted(world).await,
            UploadInFlightDeleted => faults::slow_upload_is_not_taken_for_an_orphan(world).await,
            DeletedBeforeManifest => restore::objects_stay_while_the_newest_manifest_lists_them(world).await,
            OriginalSwept => restore::restored_cluster_deletes_nothing_of_a_stopped_original(world).await,
        };

        bug.set_injected(true);
        let failure =
            if matches!(bug, RepairIgnoresBucket | DefaultsNotRestored | DescendantsIgnored | BucketNotCompared) {
                (0..100).find_map(|seed| {
                    bug.set_injected(true);
                    let failure = operator::failures(seed..seed + 1).next()?;
                    bug.set_injected(false);
                    assert_eq!(operator::failures(seed..seed + 1).next(), None, "this seed fails without the bug too");
                    Some(failure)
                })
            } else {
                run_on(3, 1, scenario).err().map(|error| format!("{error:#}"))
            };
        bug.set_injected(false);
        match failure {
            Some(failure) => println!("{}: {failure:.300}", bug.name()),
            None => missed.push(bug.name()),
        }
    }
    assert!(missed.is_empty(), "not detected: {missed:?}");
}
