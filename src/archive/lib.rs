//! Tiered storage: the history of topics in an object store, and the restore of a cluster from there. It has no stable
//! API.
//!
//! Each partition's state machine lists its objects (`highwater_broker::partition::machine::archive`). This crate has
//! everything that touches the bucket:
//!
//! | module | runs | job |
//! |---|---|---|
//! | [`store`] | on a thread of its own | the requests to S3, Google Cloud Storage, Azure or a directory |
//! | `format` | | the names and the bytes of objects |
//! | `bucket` | | timeouts, metrics and encryption for all other modules |
//! | `cache` | for readers | downloads blocks, and reads ahead |
//! | `registration` | on each node | checks that the nodes share the bucket |
//! | `lineage` | | which cluster descends from which, and owns whose objects |
//! | `lists`, `inventory` | | the objects that a partition lists, and those that the bucket has |
//! | `comparison` | on each new leader | compares its state with the bucket, and adopts records or forks the archive |
//! | `uploader` | on a partition's leader | uploads and evicts its records |
//! | `recovery` | on each node | saves what a restore needs, and restores a cluster or a topic |
//! | `sweeper`, `deletion` | on the leaders | deletes the objects that nothing refers to |
//! | `damage` | on a partition's leader | verifies objects, and replaces damaged ones |
//! | `health` | on each node | reports problems, and the point that can be restored |
//!
//! **Invariants**
//! - No object with records is ever overwritten.
//! - The objects below one id belong to one history.
//! - A cluster deletes only below its own id, and below those that an operator has made it take over.
//!
//! **May use:** `highwater-broker` and `highwater-client`. It knows no gateway.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
#![forbid(unsafe_code)]

mod bucket;
mod cache;
mod comparison;
mod damage;
mod deletion;
mod format;
mod health;
mod inventory;
mod lineage;
mod lists;
mod recovery;
mod registration;
pub mod store;
mod sweeper;
mod uploader;

pub use bucket::{Bucket, BucketError};
pub use cache::BlockCache;
pub use comparison::SurvivingState;
pub use format::{fuzz, intact_blocks};

use futures_util::future::{join, join4, join5};
use highwater_broker::{
    Broker,
    consumer_group::Groups,
    controller::{COMMAND_TIMEOUT, Controller, machine::Metadata},
    partition::{FetchError, Handle, Partitions, Role, Unavailable, machine::archive::ArchiveStep},
    runtime::PeerClient,
};
use highwater_client::Client;
use highwater_protocol::limits::ARCHIVE_REPAIR_SINCE;
use std::{sync::Arc, time::Duration};

/// Interval at which tasks compare what they do with the metadata and the leaderships.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which they poll for what takes only a moment.
const SHORT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The parts of a node that its archive service works with.
#[derive(Clone)]
pub struct Service {
    /// The node's downloaded blocks, and through them its bucket.
    pub cache: BlockCache,
    /// The node's data directory.
    pub directory: highwater_raft::log::Directory,
    /// The broker, whose requests about restores the service responds to.
    pub broker: Broker,
    /// The node's view of the controller.
    pub controller: Controller,
    /// The node's partitions.
    pub partitions: Partitions,
    /// The node's coordinators of consumer groups.
    pub groups: Groups,
    /// Reaches the other nodes.
    pub peer_client: Arc<dyn PeerClient>,
    /// Creates a client of this cluster with the node's rights.
    pub connect: Arc<dyn Fn() -> Client + Send + Sync>,
    /// The name of the cluster.
    pub cluster_name: String,
}

impl Service {
    /// Runs the service until the future is dropped. Before the cluster's first tiered topic, it makes one request.
    pub async fn run(self) {
        let archive = async {
            loop {
                let cluster = self.archive_id_other_than(None).await;
                tokio::select! {
                    biased;
                    _ = self.archive_id_other_than(Some(cluster)) => self.bucket().unregister(),
                    () = Box::pin(self.write_below(cluster)) => return,
                }
            }
        };
        let expiry = self.cache.expire_periodically(&self.partitions);
        join5(recovery::serve(&self), health::publish(&self), Box::pin(damage::run(&self)), archive, expiry).await;
    }

    async fn archive_id_other_than(&self, known: Option<u64>) -> u64 {
        let mut versions = self.controller.watch_metadata_version();
        loop {
            // The metadata of an old checkpoint may lack a fork.
            let current =
                |metadata: &Metadata| metadata.archive_id().filter(|_| self.controller.has_caught_up(metadata));
            match self.controller.with_metadata(current) {
                Some(id) if Some(id) != known => return id,
                Some(_) if versions.changed().await.is_ok() => {}
                _ => tokio::time::sleep(SHORT_POLL_INTERVAL).await,
            }
        }
    }

    async fn write_below(&self, cluster: u64) {
        registration::wait_until_used(self, cluster).await;
        self.bucket().findings().set_saved(0, Vec::new());
        let (saved, seen) = Default::default();
        let after_registration = async {
            self.bucket().wait_until_registered().await;
            let saves = Box::pin(recovery::save_periodically(self, cluster, &saved, &seen));
            join(saves, Box::pin(sweeper::run(self, cluster, &saved, &seen))).await;
        };
        let fork_report = Box::pin(comparison::fork_report::run(self, cluster, &seen));
        join4(registration::run(self, cluster), uploader::run(self), after_registration, fork_report).await;
    }

    /// Returns the partitions that this node leads and that use the bucket, each with its term.
    fn led_partitions(&self) -> Vec<(Handle, u64)> {
        let (metadata, hosted) = (self.metadata(), self.partitions.all());
        let led = hosted.values().filter_map(|handle| Some((handle, leader_term(handle)?)));
        let uses_bucket = |(handle, _): &(&Handle, u64)| {
            handle.archive().is_some() || metadata.tiering_of(handle.partition().topic).is_some()
        };
        led.filter(uses_bucket).map(|(handle, term)| (handle.clone(), term)).collect()
    }

    /// Fails while a node may still return to a release that cannot replace or adopt objects.
    async fn check_upgraded(&self) -> Result<(), PartitionError> {
        let is_upgraded = self.controller.has_feature_level(ARCHIVE_REPAIR_SINCE, COMMAND_TIMEOUT).await;
        if is_upgraded { Ok(()) } else { Err(PartitionError::NotUpgraded) }
    }

    fn bucket(&self) -> &Bucket {
        self.cache.bucket()
    }

    fn metadata(&self) -> Arc<Metadata> {
        self.controller.metadata()
    }

    fn leads_controller(&self) -> bool {
        self.controller.leader() == Some(self.controller.node())
    }
}

/// Returns the term in which a replica leads; `None` unless it leads and is ready.
fn leader_term(handle: &Handle) -> Option<u64> {
    let watermarks = handle.watermarks();
    (watermarks.role == Role::Leader && watermarks.ready).then_some(watermarks.epoch)
}

/// The reason why a leader's work with the bucket has failed.
#[derive(Debug, thiserror::Error)]
enum PartitionError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Read(#[from] FetchError),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error("the partition has changed meanwhile")]
    Outdated,
    #[error("the cluster's upgrade is not finalized; run `highwater cluster finalize-upgrade`")]
    NotUpgraded,
    #[error("{0}; nothing of it is saved or deleted until the cluster has a new id in the bucket: {1}")]
    Diverged(String, String),
    #[error(
        "the bucket lacks the partition's first and last object, such as {0}; check archive.url and that a directory is \
         mounted, or run `highwater repair`"
    )]
    ObjectsMissing(String),
    #[error("the bucket lacks this node's marker {0}; check that a directory is mounted, or restart the node")]
    MarkerMissing(String),
}

async fn commit(handle: &Handle, step: &ArchiveStep) -> Result<(), PartitionError> {
    if handle.change_archive(step).await? { Ok(()) } else { Err(PartitionError::Outdated) }
}
