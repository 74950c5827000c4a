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
//! | `uploader` | on a partition's leader | uploads and evicts its records |
//! | `recovery` | on each node | saves what a restore needs, and restores a cluster |
//! | `sweeper` | on the leaders | deletes the objects that nothing refers to |
//! | `health` | on each node | reports problems, and samples the objects for the scrubber |
//!
//! **Invariant:** no object with records is ever overwritten, and a cluster deletes only below its own prefix and those
//! that an operator has made it take over.
//!
//! **May use:** `highwater-broker` and `highwater-client`. It knows no gateway.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
#![forbid(unsafe_code)]

mod bucket;
mod cache;
mod format;
mod health;
mod recovery;
mod registration;
pub mod store;
mod sweeper;
mod uploader;

pub use bucket::{Bucket, BucketError};
pub use cache::BlockCache;
pub use format::{fuzz, intact_blocks};

use futures_util::future::{join, join4};
use highwater_broker::{
    Broker,
    consumer_group::Groups,
    controller::{COMMAND_TIMEOUT, Controller, machine::Metadata},
    partition::{Handle, Partitions, Role},
    runtime::PeerClient,
};
use highwater_client::Client;
use std::{sync::Arc, time::Duration};

/// Interval at which tasks compare what they do with the metadata and the leaderships.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The parts of a node that its archive service works with.
#[derive(Clone)]
pub struct Service {
    /// The node's downloaded blocks, and through them its bucket.
    pub cache: BlockCache,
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
        let saved = recovery::SavedRevisions::default();
        let archive = async {
            let cluster = registration::wait_until_used(&self).await;
            let after_registration = async {
                self.bucket().wait_until_registered().await;
                join(recovery::save_periodically(&self, cluster, &saved), sweeper::run(&self, cluster, &saved)).await;
            };
            join(join(registration::run(&self, cluster), uploader::run(&self)), after_registration).await;
        };
        let expiry = self.cache.expire_periodically(&self.partitions);
        join4(recovery::serve(&self), health::publish(&self), Box::pin(archive), expiry).await;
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
