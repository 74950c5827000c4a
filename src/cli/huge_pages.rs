//! Transparent huge pages, for a node that writes to many partitions. Their state then takes fewer misses of the CPU's
//! address cache (TLB), but more memory, which would nearly double that of an idle node.
//!
//! The allocator asks for huge pages, and the process forbids them until they pay.

use highwater_broker::metrics::memory_used_and_limit;
use highwater_node::Node;
use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const PARTITIONS_MIN: usize = 256;
const ENTRIES_PER_CHECK_MIN: u64 = 250;
/// A node uses huge pages only while less than one part in this many of its memory is resident.
const MEMORY_SHARE: u64 = 3;

/// Whether it was this module that has forbidden huge pages, rather than the parent process or the allocator's options.
static MAY_ALLOW: AtomicBool = AtomicBool::new(false);

/// Forbids huge pages; called before the process allocates much.
pub(super) fn forbid() {
    #[cfg(target_os = "linux")]
    MAY_ALLOW.store(rustix::thread::transparent_huge_pages_are_disabled() == Ok(false) && set_allowed(false), Relaxed);
}

/// Returns whether it has succeeded.
fn set_allowed(is_allowed: bool) -> bool {
    #[cfg(target_os = "linux")]
    return rustix::thread::disable_transparent_huge_pages(!is_allowed).is_ok();
    #[cfg(not(target_os = "linux"))]
    return !is_allowed;
}

/// Allows huge pages once the node is busy with many partitions, for as long as it has memory to spare. Never returns.
pub(super) async fn regulate(node: &Node) {
    let mut entries = node.directory().storage_stats().entries;
    let mut is_allowed = false;
    while MAY_ALLOW.load(Relaxed) {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let previous = std::mem::replace(&mut entries, node.directory().storage_stats().entries);
        let load = (node.partitions().all().len(), entries - previous);
        if should_allow(is_allowed, load, memory_used_and_limit) != is_allowed && set_allowed(!is_allowed) {
            is_allowed = !is_allowed;
            tracing::debug!(is_allowed, "changed the use of transparent huge pages");
        }
    }
    std::future::pending().await
}

fn should_allow(is_allowed: bool, (partitions, entries): (usize, u64), memory: fn() -> Option<(u64, u64)>) -> bool {
    (is_allowed || (partitions >= PARTITIONS_MIN && entries >= ENTRIES_PER_CHECK_MIN))
        && memory().is_some_and(|(used, limit)| used < limit / MEMORY_SHARE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_pages_need_load_on_many_partitions_and_memory_to_spare() {
        let spare = || Some((1 << 30, 16 << 30));
        assert!(should_allow(false, (1_000, 1_000), spare) && should_allow(true, (1_000, 0), spare));
        assert!(!should_allow(false, (1_000, 0), spare) && !should_allow(false, (12, 1_000), spare));
        assert!(!should_allow(true, (1_000, 1_000), || Some((1 << 30, 2 << 30))));
        assert!(!should_allow(false, (1_000, 1_000), || None));
    }
}
