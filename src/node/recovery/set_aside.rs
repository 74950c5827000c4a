//! Sets aside the replicas and the damaged entries that a repair discards, and purges them like deleted topics: after
//! `topics.delete_grace_ms` by a trusted clock, at an operator's request, or when the disk runs short.
//!
//! All of a node's data share one grace period, which starts again with each addition. A failure here is logged,
//! and does not stop the repair.

use crate::{deleted_topics::missing_bytes, startup::Startup};
use bytes::Bytes;
use highwater_broker::controller::{CONTROLLER_GROUP, Controller};
use highwater_protocol::types::{decode, encode};
use highwater_raft::{
    GroupId,
    group::TERMS_PER_ERA,
    log::{self, Directory},
};
use std::{io, time::Duration};

/// Key of the data directory's note with the start of the grace period, in milliseconds since 1970, or `None` until the
/// clock is trusted. The note is empty while nothing is set aside.
const STARTED_KEY: &str = "recovery.set-aside";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Sets aside a replica that is about to be removed, if a repair has restarted its Raft group without it. The caller
/// holds the manager's lock.
pub(crate) async fn keep_if_discarded(directory: &Directory, controller: &Controller, group: GroupId, name: &str) {
    let metadata = controller.metadata();
    // A discarded replica of the controller never learns of the repair, except by the term of the new leader.
    let restarted = metadata.recoveries.restart_of(group).map(|restart| restart.term);
    let term = restarted.max(controller.leaders().get(group).map(|leader| leader.epoch)).unwrap_or(0);
    let own_term = directory.loaded_group(group).and_then(|log| log.last()).map_or(0, |last| last.term);
    let is_purged = group != CONTROLLER_GROUP && !metadata.groups.contains_key(&group);
    if !is_purged && own_term / TERMS_PER_ERA < term / TERMS_PER_ERA {
        keep_replica(directory, group, name).await;
    }
}

pub(super) async fn keep_replica(directory: &Directory, group: GroupId, name: &str) {
    let keep = async {
        set_start(directory, None).await?;
        directory.set_aside(group).await
    };
    match keep.await {
        Ok(Some(path)) => tracing::info!(raft_group = name, path, "set aside the replica that a repair has discarded"),
        Ok(None) => {}
        Err(error) => tracing::warn!(raft_group = name, %error, "failed to set aside a discarded replica; deleting it"),
    }
}

/// Sets aside the files with these ranges of damaged entries.
pub(super) async fn keep_damage(node: &Startup, log: &log::Group, ranges: &[(u64, u64)]) {
    let _guard = node.manager.lock_changes().await;
    let keep = async {
        set_start(&node.directory, None).await?;
        for (first, end) in ranges {
            log.set_aside_damage(*first..*end).await?;
        }
        io::Result::Ok(())
    };
    let raft_group = node.manager.name_of(log.id());
    match keep.await {
        Ok(()) => tracing::info!(raft_group, "set aside the files with lost entries"),
        Err(error) => tracing::warn!(raft_group, %error, "failed to set aside the files with lost entries"),
    }
}

async fn set_start(directory: &Directory, started_ms: Option<u64>) -> io::Result<()> {
    directory.set_metadata(STARTED_KEY, encode(&started_ms)).await
}

/// Runs for as long as the node does.
pub(super) async fn run(node: Startup) {
    // A start sets aside damaged WAL files by itself. The storage monitor handles errors.
    let is_timed = node.directory.metadata(STARTED_KEY).is_some_and(|note| !note.is_empty());
    if (!is_timed || node.directory.storage_stats().damage_found > 0)
        && node.directory.has_set_aside().await.unwrap_or(false)
    {
        let _ = set_start(&node.directory, None).await;
    }
    node.controller
        .background()
        .periodic("purge set-aside data", POLL_INTERVAL, async || purge_if_due(&node).await)
        .await;
}

async fn purge_if_due(node: &Startup) -> io::Result<()> {
    let Some(note) = node.directory.metadata(STARTED_KEY).filter(|note| !note.is_empty()) else { return Ok(()) };
    let started_ms: Option<u64> = decode(&note).unwrap_or_default();
    let deadline_ms = started_ms.map(|ms| ms.saturating_add(node.config.topics.delete_grace_ms));

    // A node without metadata does not know which peers must confirm its clock.
    let needs_time =
        deadline_ms <= Some(node.env.now_ms()) && node.controller.has_caught_up(&node.controller.metadata());
    let now_ms = if needs_time { node.controller.trusted_time(&node.env).await } else { None };

    let _guard = node.manager.lock_changes().await;
    match (deadline_ms, now_ms) {
        _ if node.directory.metadata(STARTED_KEY) != Some(note) => return Ok(()),
        _ if missing_bytes(node) > 0 => tracing::warn!("low disk space; purging early what a repair has set aside"),
        (Some(deadline_ms), Some(now_ms)) if deadline_ms <= now_ms && node.directory.damaged_groups().is_empty() => {
            tracing::info!("purging what a repair has set aside")
        }
        (None, Some(_)) => return set_start(&node.directory, now_ms).await,
        _ => return Ok(()),
    }
    purge(node).await
}

/// The caller holds the manager's lock.
pub(super) async fn purge(node: &Startup) -> io::Result<()> {
    node.directory.purge_set_aside().await?;
    node.directory.set_metadata(STARTED_KEY, Bytes::new()).await
}
