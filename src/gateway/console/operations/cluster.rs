//! Health, nodes, partitions, moves and statistics.

use super::{Operations, Result, matcher, paginate};
use crate::{
    api::{HealthReport, NodeState, OutOfSyncReason, PartitionMetadata, RaftGroupHealth},
    gateway::console::model::*,
    types::NodeId,
};
use std::collections::HashMap;

const REASONS_MAX: usize = 20;

impl Operations {
    pub(crate) async fn cluster_name(&self) -> Result<String> {
        Ok(self.admin.cluster_status().await?.name)
    }

    pub(crate) async fn cluster(&self, _: Nothing) -> Result<ClusterView> {
        let (status, health) = tokio::try_join!(self.admin.cluster_status(), self.admin.cluster_health())?;
        let nodes = status.nodes.iter().map(|node| NodeView {
            id: node.node.0,
            address: node.address.clone(),
            state: health.node_state(node.node).name().into(),
            is_serving: health.node_state(node.node).can_serve(),
            is_controller: status.controller == Some(node.node),
            leaders: node.leaders,
            replicas: node.replicas,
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
            reasons: reasons(&health),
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

    pub(crate) async fn partitions(&self, query: PartitionQuery) -> Result<PartitionList> {
        let (mut topics, health) = tokio::try_join!(self.admin.topics(), self.admin.cluster_health())?;
        let matches = matcher(query.search.as_deref());
        topics.retain(|topic| matches(topic.name.as_str()));
        topics.sort_by(|a, b| a.name.cmp(&b.name));

        let problems = Problems::of(&health);
        let mut selected = Vec::new();
        for topic in &topics {
            for (number, partition) in (0..).zip(&topic.partitions) {
                let name = topic.name.as_str();
                if query.node.is_none_or(|node| partition.replicas.contains(&NodeId(node)))
                    && (!query.unhealthy || problems.0.contains_key(&(name, number)))
                {
                    selected.push((name, number, partition));
                }
            }
        }

        let (page, paging) = paginate(selected, query.page, query.per_page)?;
        let items = page.into_iter().map(|(topic, number, partition)| problems.view(topic, number, partition));
        Ok(PartitionList { items: items.collect(), paging })
    }

    pub(crate) async fn moves(&self, query: ListQuery) -> Result<MoveList> {
        let (page, paging) = query.select(self.admin.moves().await?.moves, |it| it.name())?;
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let items = page.into_iter().map(|it| MoveView {
            name: it.name(),
            from: ids(&it.from),
            to: ids(&it.to),
            bytes: it.bytes,
            bytes_copied: it.bytes_copied,
            waiting_for: it.waiting_for,
        });
        Ok(MoveList { items: items.collect(), paging })
    }
}

fn reasons(health: &HealthReport) -> Vec<String> {
    let nodes = health.nodes.iter().filter(|(_, state)| *state != NodeState::Alive);
    let mut reasons: Vec<_> = nodes.map(|(node, state)| format!("node {node}: {}", state.name())).collect();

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

/// The unhealthy partitions of a report, by topic and number.
pub(super) struct Problems<'a>(HashMap<(&'a str, u32), &'a RaftGroupHealth>);

impl<'a> Problems<'a> {
    pub(super) fn of(health: &'a HealthReport) -> Self {
        let entry = |group: &'a RaftGroupHealth| Some(((group.topic.as_ref()?.as_str(), group.partition), group));
        Self(health.groups.iter().filter_map(entry).collect())
    }

    pub(super) fn view(&self, topic: &'a str, number: u32, partition: &PartitionMetadata) -> PartitionView {
        let health = self.0.get(&(topic, number));
        let leader = health.map_or(partition.leader, |health| health.leader);
        let out_of_sync = health.map_or(&[][..], |health| &health.out_of_sync);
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
