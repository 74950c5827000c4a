//! Gives each partition that this node leads the role that the metadata has for its topic.
//!
//! **Invariants**
//! - A draining partition is sealed only without open transactions and leases, so nothing that it has begun is lost.
//! - A partition has one step in flight, so each step is decided on the result of the one before.

use crate::{Node, POLL_INTERVAL, error::Result, tasks::Tasks};
use highwater_broker::{
    controller::machine::{Detached, LinkState, Metadata},
    partition::{
        Handle,
        machine::{MirrorRole, MirrorStep},
    },
};
use highwater_protocol::types::TopicPartition;
use highwater_util::{Backoff, MirrorBug};
use std::time::Duration;

/// Interval of the checks once all mirrors are deleted. A partition that had no leader then may still have its old role.
const IDLE_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) async fn run(node: &Node) {
    let mut steps = Tasks::<TopicPartition>::new();
    let mut version = node.service.controller.watch_metadata_version();
    loop {
        let metadata = node.metadata();
        let is_wanted =
            |handle: &&Handle| steps.is_running(&handle.partition()) || next_role(&metadata, handle).is_some();
        let wanted = node.led_partitions().iter().filter(is_wanted).map(|handle| handle.partition()).collect();
        steps.set(wanted, |partition| async move {
            let attempt = || async {
                let Some(handle) = node.service.partitions.find(partition) else { return Ok(()) };
                change_role(node, &handle).await.map_err(|error| format!("{}: {error}", handle.name()))
            };
            let work = node.service.controller.background().work("change the role of mirrored partitions");
            let _ = work.retry(Backoff::constant(POLL_INTERVAL), |_| true, attempt).await;
        });

        let interval = if metadata.mirrors.links.is_empty() { IDLE_INTERVAL } else { POLL_INTERVAL };
        let _ = steps.run_during(tokio::time::timeout(interval, version.changed())).await;
    }
}

/// Returns the role that the partition has to change to, or to confirm with a newer version.
fn next_role(metadata: &Metadata, handle: &Handle) -> Option<MirrorRole> {
    let topic = handle.partition().topic;
    let (role, version) = handle.mirror_progress().map(|it| (it.role, it.version)).unwrap_or_default();
    if metadata.version < version || metadata.topic(topic).is_none() {
        return None;
    }

    let since = metadata.mirrors.find(topic).map_or(0, |(_, link)| link.since);
    match (metadata.mirrors.role_of(topic), role) {
        (MirrorRole::Draining, MirrorRole::Primary) => Some(MirrorRole::Draining),
        (MirrorRole::Draining, MirrorRole::Draining) => Some(MirrorRole::Mirror),
        (MirrorRole::Draining, MirrorRole::Mirror) => (version < since).then_some(MirrorRole::Mirror),
        (wanted, _) => (wanted != role).then_some(wanted),
    }
}

async fn change_role(node: &Node, handle: &Handle) -> Result<()> {
    let TopicPartition { topic, partition } = handle.partition();
    let metadata = node.metadata();
    let Some(role) = next_role(&metadata, handle) else { return Ok(()) };

    let is_sealing =
        metadata.mirrors.role_of(topic) == MirrorRole::Draining && handle.mirror_role() == MirrorRole::Draining;
    if is_sealing && is_busy(handle).await? {
        return Ok(());
    }

    let linked = metadata.mirrors.find(topic);
    if let Some(Detached::SetAside(starts)) = linked.and_then(|(linked, _)| linked.detached.as_ref()) {
        let start = starts.get(partition as usize).copied().unwrap_or(0);
        let start = if MirrorBug::UnmirroredDropped.is_injected() { u64::MAX } else { start };
        handle.trim(start.min(handle.watermarks().high_watermark)).await?;
    }

    let is_forced = !linked.is_some_and(|(_, link)| matches!(link.state, LinkState::Promoted { is_forced: false, .. }));
    handle.propose_and_wait(MirrorStep::SetRole { role, version: metadata.version, is_forced }.command()).await?;
    // If this node fails first, the check for orphaned transactions aborts them.
    if role == MirrorRole::Primary && !MirrorBug::TransactionsLeftOpen.is_injected() {
        handle.abort_open_transactions(node.service.env.now_ms()).await?;
        handle.expire_copied_records(&node.service.controller, &node.service.partitions, &node.service.env).await;
    }
    Ok(())
}

async fn is_busy(handle: &Handle) -> Result<bool> {
    let has_leases = handle.has_leases().await? && !MirrorBug::SealedWithLeases.is_injected();
    let has_transactions = !handle.open_transactions(None).await?.is_empty();
    Ok(has_leases || (has_transactions && !MirrorBug::SealedWithTransactions.is_injected()))
}
