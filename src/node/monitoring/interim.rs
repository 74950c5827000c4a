//! Stand-ins for methods that the log does not have yet.
#![allow(dead_code)]
use highwater_raft::{GroupId, log::Directory};
use std::{ops::Range, sync::Arc, time::Duration};
pub(crate) struct Damage {
    pub offsets: Option<Range<u64>>,
    pub is_lost: bool,
}
pub(crate) struct ScrubPosition {
    pub group: u64,
    pub index: u64,
}
pub(crate) type Pacer = Arc<dyn Fn(u64) -> futures_util::future::BoxFuture<'static, ()> + Send + Sync>;
#[derive(Default)]
pub(crate) struct StorageStats {
    pub damage_found: u64,
    pub damage_repaired: u64,
    pub reads_from_peers: u64,
    pub index_cache_bytes: u64,
    pub index_cache_limit: u64,
    pub free_inodes: Option<u64>,
    pub is_low_on_inodes: bool,
    pub is_wal_over_limit: bool,
    pub recycler_delay: Duration,
}
pub(crate) trait Interim {
    fn damage(&self) -> Vec<(GroupId, Damage)> {
        Vec::new()
    }
    fn storage_stats(&self) -> StorageStats {
        StorageStats::default()
    }
    async fn scrub_next(&self, _: ScrubPosition, _: Pacer) -> std::io::Result<Option<ScrubPosition>> {
        Ok(None)
    }
    fn retention_delay(&self) -> Duration {
        Duration::ZERO
    }
}
impl Interim for Directory {}
impl Interim for crate::replicas::ReplicaManager {}
