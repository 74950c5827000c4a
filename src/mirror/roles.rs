//! Gives each partition that this node leads the role that the metadata has for its topic.
//!
//! **Invariants**
//! - A draining partition is sealed only without open transactions and leases, so nothing that it has begun is lost.
//! - A former primary aborts its open transactions first, so its log has the outcome that each producer was told.
//! - A partition has one step in flight, so each step is decided on the result of the one before.

use crate::{Node, POLL_INTERVAL, SWITCHOVER_POLL_INTERVAL, error::Result, tasks::Tasks};
use highwater_broker::{
    controller::machine::{Detached, LinkState, Metadata},
    partition::{
        Handle,
        machine::{MirrorRole, MirrorStep},
    },
    security::auth::Caller,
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
        let is_wanted = |handle: &&Handle| {
            steps.is_running(&handle.partition())
                || next_role(&metadata, handle).is_some()
                || next_log_start(&metadata, handle).is_some()
        };
        let wanted = node.led_partitions().iter().filter(is_wanted).map(|handle| handle.partition()).collect();
        steps.set(wanted, |partition| async move {
            let attempt = || async {
                let Some(handle) = node.service.partitions.find(partition) else { return Ok(()) };
                change_role(node, &handle).await.map_err(|error| format!("{}: {error}", handle.name()))
            };
            let work = node.service.controller.background().work("change the role of mirrored partitions");
            let _ = work.retry(Backoff::constant(POLL_INTERVAL), |_| true, attempt).await;
        });

        let links = &metadata.mirrors.links;
        let interval = match links.values().any(|link| matches!(link.state, LinkState::Draining(_))) {
            true => SWITCHOVER_POLL_INTERVAL,
            false if links.is_empty() => IDLE_INTERVAL,
            false => POLL_INTERVAL,
        };
        let _ = steps.run_during(tokio::time::timeout(interval, version.changed())).await;
    }
}

/// Returns the role that the partition has to change to, or to confirm with a newer version.
fn next_role(metadata: &Metadata, handle: &Handle) -> Option<MirrorRole> {
    let topic = handle.partition().topic;
    let (role, version, pauses_leases) =
        handle.mirror_progress().map(|it| (it.role, it.version, it.pauses_leases)).unwrap_or_default();
    if metadata.version < version || metadata.topic(topic).is_none() {
        return None;
    }

    let (was_primary, since) =
        metadata.mirrors.find(topic).map_or((false, 0), |(linked, link)| (linked.was_primary, link.since));
    match (metadata.mirrors.role_of(topic), role) {
        (MirrorRole::Draining, MirrorRole::Primary) => Some(MirrorRole::Draining),
        (MirrorRole::Mirror, MirrorRole::Primary) if was_primary => Some(MirrorRole::Draining),
        (MirrorRole::Draining, MirrorRole::Draining) => Some(MirrorRole::Mirror),
        (MirrorRole::Draining, MirrorRole::Mirror) => (version < since).then_some(MirrorRole::Mirror),
        (wanted, _) => (wanted != role || pauses_leases != metadata.mirrors.pauses_leases(topic)).then_some(wanted),
    }
}

/// Returns the offset below which the partition of a side topic has records that its successor has too.
fn next_log_start(metadata: &Metadata, handle: &Handle) -> Option<u64> {
    let TopicPartition { topic, partition } = handle.partition();
    let Some(Detached::SetAside(starts)) = &metadata.mirrors.topics.get(&topic)?.detached else { return None };
    let start = if MirrorBug::UnmirroredDropped.is_injected() { u64::MAX } else { *starts.get(partition as usize)? };
    let watermarks = handle.watermarks();
    Some(start.min(watermarks.high_watermark)).filter(|start| *start > watermarks.log_start)
}

async fn change_role(node: &Node, handle: &Handle) -> Result<()> {
    let topic = handle.partition().topic;
    let metadata = node.metadata();
    if let Some(start) = next_log_start(&metadata, handle) {
        handle.trim(start).await?;
    }
    let Some(role) = next_role(&metadata, handle) else { return Ok(()) };

    let wanted = metadata.mirrors.role_of(topic);
    let is_waiting = match (wanted, handle.mirror_role()) {
        (MirrorRole::Draining, MirrorRole::Draining) => is_busy(handle).await?,
        (MirrorRole::Mirror, MirrorRole::Draining) => abort_transactions(node, &metadata, handle).await?,
        _ => false,
    };
    if is_waiting {
        return Ok(());
    }

    let linked = metadata.mirrors.find(topic);
    let is_forced = !linked.is_some_and(|(_, link)| matches!(link.state, LinkState::Promoted { is_forced: false, .. }));
    let is_promoted = (handle.mirror_role(), role) == (MirrorRole::Mirror, MirrorRole::Primary);
    let has_own_queues = handle.mirror_progress().is_some_and(|progress| progress.has_own_queues);
    if is_promoted && has_own_queues && linked.is_some_and(|(linked, _)| metadata.mirrors.has_side_topics(&linked.link))
    {
        // The results of their settled jobs may have been set aside.
        handle.rewind_frozen_queues().await?;
    }

    let is_deposed = (wanted, handle.mirror_role()) == (MirrorRole::Mirror, MirrorRole::Draining) && node.can_rejoin();
    let pauses_leases = metadata.mirrors.pauses_leases(topic);
    let step = MirrorStep::SetRole { role, version: metadata.version, is_forced, is_deposed, pauses_leases };
    handle.propose_and_wait(step.command()).await?;
    if (wanted, role) == (MirrorRole::Mirror, MirrorRole::Draining) {
        abort_transactions(node, &metadata, handle).await?;
    }
    // If this node fails first, the check for orphaned transactions aborts them.
    if role == MirrorRole::Primary && !MirrorBug::TransactionsLeftOpen.is_injected() {
        handle.abort_open_transactions(node.service.env.now_ms()).await?;
        handle.expire_copied_records(&node.service.controller, &node.service.partitions, &node.service.env).await;
    }
    Ok(())
}

/// Has the coordinators abort the open transactions that have no outcome yet. Returns whether any was open.
async fn abort_transactions(node: &Node, metadata: &Metadata, handle: &Handle) -> Result<bool> {
    let TopicPartition { topic, partition } = handle.partition();
    let Some(name) = metadata.name_of(topic) else { return Ok(false) };
    let broker = node.service.broker.for_caller(Caller::node(&node.service.controller));

    let open = handle.open_transactions(None).await?;
    let producers = open.iter().map(|transaction| &transaction.ticket.producer);
    let aborts = producers.map(|own| broker.abort_transaction_in((name.as_str(), partition), own.producer, own.epoch));
    futures_util::future::try_join_all(aborts).await?;
    Ok(!open.is_empty())
}

async fn is_busy(handle: &Handle) -> Result<bool> {
    let has_leases = handle.has_leases().await? && !MirrorBug::SealedWithLeases.is_injected();
    let has_transactions = !handle.open_transactions(None).await?.is_empty();
    Ok(has_leases || (has_transactions && !MirrorBug::SealedWithTransactions.is_injected()))
}
