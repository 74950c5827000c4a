//! Health, nodes, partitions, moves and statistics.

use super::{Operations, Result, matcher, paginate};
use crate::console::model::*;
use highwater_protocol::{
    api::{
        HealthReport, NodeState, OutOfSyncReason, OutOfSyncReplica, PartitionMetadata, RaftGroupHealth, ReplicaMove,
        StorageReport, TaskProgress,
    },
    construct,
    types::NodeId,
};
use std::collections::HashMap;

const REASONS_MAX: usize = 20;

impl Operations {
    pub(crate) async fn cluster_name(&self) -> Result<String> {
        Ok(self.admin.cluster_status().await?.name)
    }

    pub(crate) async fn cluster(&self, _: Nothing) -> Result<ClusterView> {
        let state = self.cluster_state().await?;
        let (status, health, versions) = &*state;
        let nodes = status.nodes.iter().map(|node| NodeView {
            id: node.node.0,
            address: node.address.clone(),
            state: health.node_state(node.node).name().into(),
            is_serving: health.node_state(node.node).can_serve(),
            is_controller: status.controller == Some(node.node),
            leaders: node.leaders,
            replicas: node.replicas,
            version: versions.get(node.node).map(str::to_owned),
            version_label: versions.label(node.node).to_owned(),
            storage: health.storage.iter().find(|report| report.node == node.node).map(storage_view),
        });

        let is_available = !health.may_be_stale() && health.groups.iter().all(|group| group.state.can_commit());
        let verdict = match (is_available, health.is_healthy()) {
            (false, _) => "unavailable",
            (true, false) => "degraded",
            (true, true) => "healthy",
        };
        let partitions = || health.groups.iter().filter(|group| group.topic.is_some());

        Ok(ClusterView {
            nodes: nodes.collect(),
            name: status.name.clone(),
            health: verdict.into(),
            reasons: reasons(health),
            risks: health.risks.iter().map(|risk| risk.message.clone()).collect(),
            controller: status.controller.map(|node| node.0),
            topics: status.topics,
            partitions: status.partitions,
            under_replicated: partitions().filter(|group| !group.out_of_sync.is_empty()).count() as u64,
            unavailable: partitions().filter(|group| !group.state.can_commit()).count() as u64,
        })
    }

    pub(crate) async fn history(&self, query: HistoryQuery) -> Result<History> {
        self.admin.check_statistics_access().await?;
        Ok(self.recorder.after(query.after_ms.unwrap_or(0)))
    }

    pub(crate) async fn node_usage(&self, _: Nothing) -> Result<NodeUsageList> {
        self.admin.check_statistics_access().await?;
        let items = self.recorder.resources().into_iter().map(|(node, it)| NodeUsage {
            id: node.0,
            disk_bytes: it.disk_bytes,
            disk_free_bytes: it.disk_free_bytes,
            stored_bytes: it.stored_bytes,
            memory_bytes: it.memory_bytes,
            memory_limit_bytes: it.memory_limit_bytes,
        });
        Ok(NodeUsageList { items: items.collect() })
    }

    pub(crate) async fn partitions(&self, query: PartitionQuery) -> Result<PartitionList> {
        let (topics, state, moves) = tokio::join!(self.all_topics(), self.cluster_state(), self.running_moves());
        let (topics, state, moves) = (topics?, state?, moves.unwrap_or_default());
        let matches = matcher(query.search.as_deref());

        let conditions = Conditions::of(&state.1, &moves);
        let mut selected = Vec::new();
        for topic in topics.iter().filter(|topic| matches(topic.name.as_str())) {
            for (number, partition) in (0..).zip(&topic.partitions) {
                let name = topic.name.as_str();
                if query.node.is_none_or(|node| partition.replicas.contains(&NodeId(node)))
                    && (!query.unhealthy || conditions.unhealthy.contains_key(&(name, number)))
                {
                    selected.push((name, number, partition));
                }
            }
        }

        let (page, paging) = paginate(selected, query.page, query.per_page)?;
        let items = page.into_iter().map(|(topic, number, partition)| conditions.view(topic, number, partition));
        Ok(PartitionList { items: items.collect(), paging })
    }

    pub(crate) async fn moves(&self, query: ListQuery) -> Result<MoveList> {
        let moves = self.running_moves().await?;
        let (page, paging) = query.select(moves.iter(), |it| it.name())?;
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let items = page.into_iter().map(|it| MoveView {
            name: it.name(),
            from: ids(&it.from),
            to: ids(&it.to),
            bytes: it.bytes,
            bytes_copied: it.bytes_copied,
            waiting_for: it.waiting_for.clone(),
        });
        Ok(MoveList { items: items.collect(), paging })
    }
}

fn storage_view(report: &StorageReport) -> StorageView {
    let progress = |it: TaskProgress| ProgressView {
        bytes_done: it.bytes_done,
        bytes: it.bytes,
        bytes_per_s: it.bytes_per_s,
        left_ms: it.seconds_left.map(|seconds| seconds.max(1).saturating_mul(1_000)),
    };
    StorageView {
        scrub: report.scrub.progress.map(progress),
        is_scrub_failing: report.scrub.is_failing,
        scrubbed_ms: report.scrub.completed_ms,
        rebuild: report.rebuild.map(progress),
        damaged_ranges: report.damaged_ranges,
        lost_ranges: report.lost_ranges,
        damage_repaired: report.damage_repaired,
    }
}

fn reasons(health: &HealthReport) -> Vec<String> {
    let nodes = health.nodes.iter().filter(|(_, state)| *state != NodeState::Alive);
    let mut reasons: Vec<_> = nodes.map(|(node, state)| format!("node {node}: {}", state.name())).collect();
    reasons.extend(health.storage_problems());
    reasons.extend(health.problems.iter().map(ToString::to_string));
    reasons.extend(health.mirror_problems.iter().cloned());

    let mut groups: Vec<_> = health.groups.iter().collect();
    groups.sort_by_key(|group| (group.state.can_commit(), group.topic.is_none()));
    let total = reasons.len() + groups.len();
    reasons.extend(groups.into_iter().take(REASONS_MAX).map(|group| {
        let replicas: String = group.out_of_sync.iter().map(|replica| format!("; {replica}")).collect();
        format!("{}: {}{replicas}", group.name(), group.state.name())
    }));

    if total > REASONS_MAX {
        reasons.truncate(REASONS_MAX - 1);
        reasons.push(format!("and {} more", total - reasons.len()));
    }
    reasons
}

/// The partitions that are unhealthy or moving, by topic and number.
pub(super) struct Conditions<'a> {
    unhealthy: HashMap<(&'a str, u32), &'a RaftGroupHealth>,
    moving: HashMap<(&'a str, u32), &'a ReplicaMove>,
}

impl<'a> Conditions<'a> {
    pub(super) fn of(health: &'a HealthReport, moves: &'a [ReplicaMove]) -> Self {
        let unhealthy = health.groups.iter().filter_map(|it| Some(((it.topic.as_ref()?.as_str(), it.partition), it)));
        let moving = moves.iter().filter_map(|it| Some(((it.topic.as_ref()?.as_str(), it.partition), it)));
        Self { unhealthy: unhealthy.collect(), moving: moving.collect() }
    }

    pub(super) fn view(&self, topic: &'a str, number: u32, partition: &PartitionMetadata) -> PartitionView {
        let health = self.unhealthy.get(&(topic, number));
        let leader = health.map_or(partition.leader, |health| health.leader);
        let mut out_of_sync = health.map(|health| health.out_of_sync.clone()).unwrap_or_default();
        // Until they vote, the replicas that a move adds are neither in the metadata nor in the report.
        let joining = self.moving.get(&(topic, number)).into_iter().flat_map(|it| it.adding());
        out_of_sync.extend(joining.filter(|node| !partition.replicas.contains(node)).map(|node| {
            construct!(OutOfSyncReplica { node, reason: OutOfSyncReason::Joining, ..OutOfSyncReplica::default() })
        }));

        let mut nodes = partition.replicas.clone();
        nodes.extend(out_of_sync.iter().map(|replica| replica.node));
        nodes.sort_unstable();
        nodes.dedup();

        let replicas = nodes.into_iter().map(|node| {
            let problem = out_of_sync.iter().find(|replica| replica.node == node);
            let role = match problem {
                _ if leader == Some(node) => "leader",
                Some(problem) if problem.reason == OutOfSyncReason::Joining => "learner",
                _ => "follower",
            };
            ReplicaView {
                node: node.0,
                role: role.into(),
                in_sync: problem.is_none(),
                reason: problem.map(|problem| problem.reason.name().into()),
                lag_entries: problem.map_or(0, |problem| problem.lag_entries),
                lag_ms: problem.map_or(0, |problem| problem.lag_ms),
            }
        });

        PartitionView {
            topic: topic.into(),
            partition: number,
            leader: leader.map(|node| node.0),
            state: health.map_or("ok", |health| health.state.name()).into(),
            replicas: replicas.collect(),
            start_offset: None,
            end_offset: None,
        }
    }
}
