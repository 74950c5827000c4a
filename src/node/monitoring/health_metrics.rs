//! Copies the health model into the metrics.

use highwater_broker::{
    controller::Controller,
    health::ClusterHealth,
    metrics::{DamageLabels, HealthMetrics, ReplicaNodeLabel, SampledGauges, StorageMetrics, TaskLabel},
};
use highwater_protocol::{
    api::{BackgroundTask, NodeState, TaskProgress},
    limits,
    types::NodeId,
};
use highwater_raft::log::StorageStats;
use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed};

/// The out-of-sync replicas on one node.
#[derive(Default)]
struct ReplicaLag {
    replicas: u64,
    longest_ms: u64,
    entries: u64,
}

pub(crate) fn sample(health: &ClusterHealth, controller: &Controller, metrics: &HealthMetrics) {
    let counts = health.partition_counts();
    metrics.partitions_under_replicated.set(counts.under_replicated.into());
    metrics.partitions_leaderless.set(counts.leaderless.into());
    metrics.partitions_offline.set(counts.offline.into());

    let metadata = controller.metadata();
    let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    let moving = metadata.groups.iter().filter(|(_, placement)| placement.reassignment.is_some());
    metrics.moves_running.set(gauge(moving.clone().count()));
    metrics.moves_stalled.set(gauge(moving.filter_map(|(group, _)| health.move_obstacle(*group)).count()));
    metrics.nodes_draining.set(gauge(metadata.nodes.keys().filter(|node| !metadata.is_active(**node)).count()));
    metrics.raft_groups_at_risk.set(health.risks().iter().map(|risk| i64::from(risk.raft_groups)).sum());

    let state = health.node_state(controller.node());
    metrics.isolated.set((state == NodeState::Isolated).into());
    metrics.disk_stalled.set((state == NodeState::DiskStalled).into());
    // A node has one state, but its disk can be full in any of them.
    metrics.disk_full.set(controller.replica_health().is_disk_full(controller.node()).into());

    metrics.set_problems(&controller.replica_health().node_problems_of(controller.node()).unwrap_or_default());

    // Nodes without lag get a series too, so that a graph shows 0 instead of a gap.
    let mut lags = BTreeMap::<NodeId, ReplicaLag>::new();
    lags.extend(metadata.nodes.keys().map(|node| (*node, ReplicaLag::default())));
    let mut is_controller_leaderless = false;
    let mut leaderless_coordinators = 0;
    for group in health.groups() {
        if group.topic.is_none() && !group.state.can_commit() {
            match group.group {
                limits::CONTROLLER_GROUP => is_controller_leaderless = true,
                _ => leaderless_coordinators += 1,
            }
        }

        for replica in &group.out_of_sync {
            let lag = lags.entry(replica.node).or_default();
            lag.replicas += 1;
            lag.longest_ms = lag.longest_ms.max(replica.lag_ms);
            lag.entries = lag.entries.saturating_add(replica.lag_entries);
        }
    }

    metrics.controller_leaderless.set(is_controller_leaderless.into());
    metrics.coordinators_leaderless.set(leaderless_coordinators);
    let publish = |gauges: &SampledGauges<ReplicaNodeLabel>, value: fn(&ReplicaLag) -> u64| {
        gauges.replace(lags.iter().map(|(node, lag)| (ReplicaNodeLabel { replica_node: node.0 }, value(lag))));
    };
    publish(&metrics.replicas_out_of_sync, |lag| lag.replicas);
    publish(&metrics.replica_lag_seconds, |lag| lag.longest_ms / 1_000);
    publish(&metrics.replica_lag_entries, |lag| lag.entries);
}

/// Samples the metrics of this node's storage.
pub(crate) fn sample_storage(
    health: &ClusterHealth,
    controller: &Controller,
    stats: &StorageStats,
    metrics: &StorageMetrics,
) {
    let report = controller.replica_health().storage_of(controller.node()).unwrap_or_default();
    let gauge = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    metrics.disk_free_inodes.set(stats.free_inodes.map_or(-1, gauge));

    use BackgroundTask::{Compaction, Recycler, Retention, Scrub, Wal};
    let is_behind = |task: BackgroundTask| (TaskLabel { task: task.name() }, report.behind.contains(&task).into());
    metrics.background_task_behind.replace([Wal, Recycler, Retention, Compaction, Scrub].map(is_behind));

    let mut ranges = BTreeMap::<DamageLabels, u64>::new();
    for range in health.damage_on(controller.node()).iter().take(limits::REPORTED_DAMAGE_MAX) {
        let labels =
            DamageLabels { raft_group: range.name(), offsets: range.offsets_label(), state: range.state_name() };
        *ranges.entry(labels).or_default() += 1;
    }
    metrics.damaged_offsets.replace(ranges);
    metrics.damaged_ranges.set(gauge(report.damaged_ranges));
    metrics.lost_ranges.set(gauge(report.lost_ranges));
    metrics.damage_found.inner().fetch_max(stats.damage_found, Relaxed);
    metrics.damage_repaired.inner().fetch_max(stats.damage_repaired, Relaxed);
    metrics.reads_from_peers.inner().fetch_max(stats.reads_from_peers, Relaxed);

    let remaining = |progress: TaskProgress| gauge(progress.bytes.saturating_sub(progress.bytes_done));
    metrics.scrub_remaining_bytes.set(report.scrub.progress.map_or(0, remaining));
    metrics.scrub_completed_timestamp_seconds.set(gauge(report.scrub.completed_ms.unwrap_or(0) / 1_000));

    let rebuild = report.rebuild.unwrap_or_default();
    metrics.rebuild_copied_bytes.set(gauge(rebuild.bytes_done));
    metrics.rebuild_remaining_bytes.set(remaining(rebuild));
    metrics.rebuild_bytes_per_second.set(gauge(rebuild.bytes_per_s));
    metrics.rebuild_remaining_seconds.set(report.rebuild.map_or(0, |it| it.seconds_left.map_or(-1, gauge)));
    metrics.catch_up_throttle_bytes_per_second.set(gauge(controller.metadata().catch_up_throttle()));
}
