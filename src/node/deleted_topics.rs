//! Ends the grace periods of deleted topics.
//!
//! | cause | decided by | purges |
//! |---|---|---|
//! | the deadline, by a trusted clock | the controller's leader | all that are due |
//! | little disk space | each node | its largest, so that few are affected |
//! | too many replicas or deleted topics | each node | its smallest, so that short-lived topics displace no records |

use crate::{startup::Startup, sweep};
use highwater_broker::controller::{
    COMMAND_TIMEOUT, ExecuteError,
    machine::{Command, Deletion, GracePeriod, Metadata, PurgeCause},
};
use highwater_protocol::limits::DELETED_TOPICS_PER_NODE_MAX;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for the files of removed replicas to be deleted, before free space is judged again.
const RECLAIM_TIME: Duration = Duration::from_secs(3);

/// What a deleted topic occupies on this node.
struct Usage<'a> {
    deletion: &'a Deletion,
    replicas: usize,
    bytes: u64,
}

/// Runs for as long as the node does.
pub(crate) async fn run(node: Startup) {
    let round = async || {
        let metadata = node.controller.metadata();
        if metadata.deleted.iter().next().is_none() || !node.controller.has_caught_up(&metadata) {
            return Ok(());
        }
        expire(&node, &metadata).await?;
        limit_replicas(&node, &node.controller.metadata()).await?;
        free_space(&node, &node.controller.metadata()).await
    };
    let pause = || sweep::pause_after(node.manager.hosted_count(), POLL_INTERVAL);
    node.controller.background().periodic("purge deleted topics", pause, round).await;
}

async fn expire(node: &Startup, metadata: &Metadata) -> Result<(), ExecuteError> {
    let controller = &node.controller;
    let due_at = |now_ms| metadata.deleted.iter().filter(move |deletion| deletion.deadline_ms() <= Some(now_ms));
    if controller.leader() != Some(controller.node()) || due_at(node.env.now_ms()).next().is_none() {
        return Ok(());
    }
    let Some(now_ms) = controller.trusted_time(&node.env).await else { return Ok(()) };

    let (expired, unstarted): (Vec<_>, Vec<_>) = due_at(now_ms).partition(|deletion| deletion.started_ms.is_some());
    if !unstarted.is_empty() {
        controller.execute(Command::GracePeriod(GracePeriod::Start(now_ms)), COMMAND_TIMEOUT).await?;
    }
    controller.purge(&expired, PurgeCause::Expiry(now_ms)).await
}

async fn limit_replicas(node: &Startup, metadata: &Metadata) -> Result<(), ExecuteError> {
    let this_node = node.controller.node();
    let capacity = node.controller.replica_health().replica_capacity_of(this_node).unwrap_or(u32::MAX) as usize;
    if metadata.groups.len() <= capacity.min(DELETED_TOPICS_PER_NODE_MAX) {
        return Ok(());
    }

    // The controller's replica does not count.
    let mut replicas = metadata.hosted_by(this_node).skip(1).count();
    let mut hosted = hosted_deletions(node, metadata);
    let excess_topics = hosted.len().saturating_sub(DELETED_TOPICS_PER_NODE_MAX);
    if replicas <= capacity && excess_topics == 0 {
        return Ok(());
    }

    measure(node, &mut hosted).await;
    let mut purged = Vec::new();
    for usage in hosted {
        if replicas > capacity || purged.len() < excess_topics {
            replicas = replicas.saturating_sub(usage.replicas);
            purged.push(usage.deletion);
        }
    }
    node.controller.purge(&purged, PurgeCause::Capacity(this_node)).await
}

async fn free_space(node: &Startup, metadata: &Metadata) -> Result<(), ExecuteError> {
    let mut missing = missing_bytes(node);
    // The removal of replicas that are already purged may be enough.
    if missing == 0 || is_removing_replicas(node) {
        return Ok(());
    }

    let mut hosted = hosted_deletions(node, metadata);
    measure(node, &mut hosted).await;
    let mut purged = Vec::new();
    while missing > 0
        && let Some(largest) = hosted.pop()
    {
        missing = missing.saturating_sub(largest.bytes);
        purged.push(largest.deletion);
    }
    node.controller.purge(&purged, PurgeCause::DiskSpace(node.controller.node())).await?;
    tokio::time::sleep(RECLAIM_TIME).await;
    Ok(())
}

/// Returns the disk space that the node should free. It acts before it would reject records.
pub(crate) fn missing_bytes(node: &Startup) -> u64 {
    let free_bytes_min = node.config.log.free_bytes_min;
    let wanted = free_bytes_min.saturating_add(free_bytes_min / 4);
    // The node may lack inodes instead.
    wanted.saturating_sub(node.directory.stats().free_bytes).max(node.directory.is_low_on_space().into())
}

fn is_removing_replicas(node: &Startup) -> bool {
    let metadata = node.controller.metadata();
    node.manager.hosted_replicas().into_iter().any(|(group, hosted)| {
        !metadata.groups.contains_key(&group) && !metadata.recoveries.has_forgotten(group, hosted.replica)
    })
}

/// Returns the deleted topics with replicas on this node, without their sizes.
fn hosted_deletions<'a>(node: &Startup, metadata: &'a Metadata) -> Vec<Usage<'a>> {
    let usage = |deletion: &'a Deletion| {
        let hosted = deletion.groups().filter_map(|id| metadata.groups.get(&id)?.hosted_by(node.controller.node()));
        Usage { deletion, replicas: hosted.count(), bytes: 0 }
    };
    metadata.deleted.iter().map(usage).filter(|usage| usage.replicas > 0).collect()
}

/// Adds the sizes, and sorts the smallest topic first.
async fn measure(node: &Startup, hosted: &mut [Usage<'_>]) {
    for usage in hosted.iter_mut() {
        for log in usage.deletion.groups().filter_map(|group| node.directory.group(group)) {
            usage.bytes += log.bytes().await.unwrap_or(0);
            tokio::task::coop::consume_budget().await;
        }
    }
    hosted.sort_by_key(|usage| (usage.bytes, usage.deletion.version));
}
