//! Plans changes to the cluster's shape, and starts them.
//!
//! **Invariants**
//! - Planning changes nothing, and uses metadata at least as new as the request.
//! - Applying starts the moves that the request lists, and no others. It checks them again, since the cluster may have
//!   changed after the plan was made.

use super::moves::running_moves;
use crate::{
    Broker,
    controller::{
        machine::{AdminState, Command, GroupMove, Metadata, PurgeCause, Reassign, SetAdminState},
        planner::{Facts, Plan, PlannedMove, Planner, Refusal},
    },
    health::describe_move,
    peer::usage::{Scope, fetch_facts},
};
use highwater_protocol::{
    advice::Advice as _,
    api::{
        ApplyChange, ChangeAccepted, ChangePlan, ClusterChange, Code, ErrorCode, MOVES_SINCE, PartitionTarget,
        PlanChange, Refused, ReplicaMove,
    },
    construct,
    types::{NodeId, TopicPartition},
};
use highwater_raft::GroupId;
use std::{collections::BTreeSet, sync::Arc};

/// Maximum number of warnings in a plan. A plan for many partitions may have one for each.
const WARNINGS_MAX: usize = 10;

impl Broker {
    pub(super) async fn plan_change(&self, request: PlanChange) -> Result<ChangePlan, Refused> {
        let PlanChange { mut change, allow_partial } = request;
        let (metadata, facts) = self.planning_inputs().await?;

        let mut refused = Vec::new();
        let mut named = BTreeSet::new();
        let mut plan = match &mut change {
            ClusterChange::Move(targets) => {
                let mut planner = Planner::new(&metadata, &facts);
                for (position, target) in (0..).zip(std::mem::take(targets)) {
                    match add_target(&mut planner, &metadata, &target) {
                        Ok(group) => drop(named.insert(group)),
                        Err(error) if allow_partial => refused.push((position, error)),
                        Err(error) => return Err(error),
                    }
                }
                planner.finish()
            }
            change => self.plan(change, &metadata, &facts)?,
        };

        if let hidden @ 1.. = plan.warnings.len().saturating_sub(WARNINGS_MAX) {
            plan.warnings.truncate(WARNINGS_MAX);
            plan.warnings.push(format!("and {hidden} more warnings"));
        }
        let leaderships = match change {
            ClusterChange::Drain(node) | ClusterChange::Remove(node) => self.health().member(node).leaderships,
            _ => 0,
        };
        let is_planned = |group| plan.moves.binary_search_by_key(&group, |it| it.group).is_ok();
        let running = running_moves(&metadata)
            .filter(|(group, ..)| !is_planned(*group))
            .map(|(group, _, it)| describe_move(&metadata, group, it.original.clone(), it.target.clone()))
            .filter(|it| it.topic.is_some() && (named.contains(&GroupId(it.group)) || implies(&change, it)))
            .collect();

        let describe = |PlannedMove { group, from, to, bytes }| {
            construct!(ReplicaMove { bytes, ..describe_move(&metadata, group, from, to) })
        };
        let moves = plan.moves.into_iter().map(describe).collect();
        Ok(construct!(ChangePlan {
            moves,
            running,
            leaderships,
            warnings: plan.warnings,
            refused,
            ..ChangePlan::new(change)
        }))
    }

    pub(super) async fn apply_change(&self, request: ApplyChange) -> Result<ChangeAccepted, Refused> {
        let ApplyChange { change, moves, throttle } = request;
        let (metadata, facts) = self.planning_inputs().await?;

        let mut planner = Planner::new(&metadata, &facts);
        let mut plan = Reassign { moves: Vec::new(), throttle };
        let mut listed = BTreeSet::new();
        for (group, from, to) in moves {
            let group = GroupId(group);
            listed.insert(group);
            // The topic was deleted, or an earlier attempt of this request has started the move.
            let placement = metadata.groups.get(&group).filter(|placement| !metadata.is_deleted(placement.purpose));
            let current = placement.map(|placement| placement.target_nodes());
            let Some(current) = current.filter(|current| *current != to) else { continue };

            if current != from {
                return Err(outdated_error(&metadata, group, "has moved"));
            }
            planner.add_move(group, &to).map_err(refusal_error)?;
            plan.moves.push(GroupMove { group, from, to });
        }

        // A rebalance is optional for each partition. Any other change fails its purpose if it leaves one out.
        if change != ClusterChange::Rebalance
            && let Some(missing) =
                self.plan(&change, &metadata, &facts)?.moves.iter().find(|it| !listed.contains(&it.group))
        {
            return Err(outdated_error(&metadata, missing.group, "has been created or moved"));
        }

        let moves = u32::try_from(plan.moves.len()).unwrap_or(u32::MAX);
        let command = match change {
            ClusterChange::Drain(node) => set_state(node, AdminState::Draining, plan),
            ClusterChange::Activate(node) => set_state(node, AdminState::Active, plan),
            ClusterChange::Remove(node) => {
                let immovable = planner.immovable_deleted_topics(node);
                let purged = self.controller.purge(&immovable, PurgeCause::NodeRemoval(node)).await;
                purged.map_err(|error| error.to_api_error())?;
                set_state(node, AdminState::Removing, plan)
            }
            _ if moves == 0 => return Ok(construct!(ChangeAccepted { version: metadata.version, moves })),
            _ => Command::Reassign(plan),
        };
        self.submit_change(command, moves).await
    }

    /// Executes a command, and returns a version of the metadata that includes it.
    pub(super) async fn submit_change(&self, command: Command, moves: u32) -> Result<ChangeAccepted, Refused> {
        self.execute_command(command).await.map_err(|error| match error.code {
            // The command was valid a moment ago, so another one has come between.
            Code::BadRequest => Refused::with_error_code(ErrorCode::PLAN_OUTDATED, error.message),
            _ => error,
        })?;
        // A command succeeds even if this node's metadata does not show it in time.
        let version = self.current_metadata().await?.version;
        Ok(construct!(ChangeAccepted { version, moves }))
    }

    /// Returns metadata that includes every change made before the call, if the cluster can change its shape.
    pub(super) async fn current_metadata(&self) -> Result<Arc<Metadata>, Refused> {
        self.check_follows_controller()?;
        self.sync_metadata().await?;

        // Dead nodes are left to the controller's leader, which lets them be removed.
        for node in self.peer_client.live_peers().into_iter().filter(|_| self.controller.feature_level() < MOVES_SINCE)
        {
            let (code, problem) = match self.controller.replica_health().feature_level_of(node) {
                Some(MOVES_SINCE..) => continue,
                Some(_) => (Code::Unsupported, "runs an older release, which cannot move replicas; upgrade all nodes"),
                None => (Code::NotReady, "has not reported its release yet; try again"),
            };
            return Err(Refused::new(code, format!("node {node} {problem}")));
        }
        Ok(self.controller.metadata())
    }

    pub(super) fn check_follows_controller(&self) -> Result<(), Refused> {
        if !self.is_member() || !self.controller.replica_health().has_started(self.node()) {
            return Err(Refused::new(Code::NotReady, format!("node {} is not serving yet; try again", self.node())));
        }
        if !self.controller.leader().is_some_and(|leader| self.is_alive(leader)) {
            let message = "the controller has no reachable leader; start a majority of its nodes, which `highwater \
                           cluster status` lists, or run `highwater repair` if they are lost for good";
            return Err(Refused::new(Code::NoQuorum, message));
        }
        Ok(())
    }

    async fn planning_inputs(&self) -> Result<(Arc<Metadata>, Facts), Refused> {
        let metadata = self.current_metadata().await?;
        Ok((metadata, fetch_facts(&self.controller, &*self.peer_client, Scope::All).await))
    }

    /// Plans the moves that a change implies, as opposed to those that it lists.
    fn plan(&self, change: &ClusterChange, metadata: &Metadata, facts: &Facts) -> Result<Plan, Refused> {
        let planner = || Planner::new(metadata, facts);
        let warnings = match change {
            ClusterChange::Move(_) => Vec::new(),
            ClusterChange::Rebalance => return Ok(planner().rebalance()),
            ClusterChange::ReplicationFactor { topic, replicas } => {
                return planner().set_replication_factor(topic, *replicas).map_err(refusal_error);
            }
            ClusterChange::Remove(node) if metadata.removed_nodes.contains(node) => {
                vec![format!("node {node} has already been removed")]
            }
            ClusterChange::Remove(node) => {
                let mut plan = planner().remove_node(*node).map_err(refusal_error)?;
                let staying = metadata.nodes.iter().filter(|(id, it)| *id != node && it.state != AdminState::Removing);
                if staying.count() < 3 {
                    plan.warnings.push("fewer than 3 nodes remain, so one failure can stop the cluster".into());
                }
                return Ok(plan);
            }
            ClusterChange::Drain(node) => self.check_drain(*node, metadata)?,
            ClusterChange::Activate(node) => match state_of(metadata, *node)? {
                AdminState::Active => vec![format!("node {node} is neither draining nor being removed")],
                AdminState::Draining => Vec::new(),
                AdminState::Removing => vec![format!(
                    "replicas that have already left node {node} stay where they are; `highwater cluster rebalance` \
                     brings replicas back"
                )],
            },
            _ => return Err(change_refused(format!("this node does not support the change: {change}"))),
        };
        Ok(Plan { moves: Vec::new(), warnings })
    }

    /// Checks that a node may be drained, and returns the warnings.
    fn check_drain(&self, node: NodeId, metadata: &Metadata) -> Result<Vec<String>, Refused> {
        if state_of(metadata, node)? == AdminState::Removing {
            return Err(change_refused(format!(
                "node {node} is being removed; to keep it, run `highwater cluster remove {node} --undo` first"
            )));
        }
        if !self.alive_nodes().into_iter().any(|other| other != node && metadata.is_active(other)) {
            return Err(change_refused(format!(
                "no other node is active and reachable, so none can take over from node {node}; add or start a node, \
                 or undo the drain of another"
            )));
        }

        let pinned = self.health().pinned_leaderships(node);
        let warning = pinned.first().map(|first| {
            let others = if pinned.len() > 1 { format!(" and {} more", pinned.len() - 1) } else { String::new() };
            format!("node {node} will keep leading {}{others}: no other replica can take over", first.name())
        });
        Ok(warning.into_iter().collect())
    }
}

/// Whether a change is incomplete until a running move ends, although it does not name the partition.
fn implies(change: &ClusterChange, running: &ReplicaMove) -> bool {
    match change {
        ClusterChange::Rebalance => true,
        ClusterChange::ReplicationFactor { topic, .. } => running.topic.as_ref() == Some(topic),
        ClusterChange::Remove(node) => running.from.contains(node),
        _ => false,
    }
}

pub(super) fn set_state(node: NodeId, state: AdminState, plan: Reassign) -> Command {
    Command::SetAdminState(SetAdminState { node, state, plan })
}

fn state_of(metadata: &Metadata, node: NodeId) -> Result<AdminState, Refused> {
    metadata.nodes.get(&node).map(|it| it.state).ok_or_else(|| refusal_error(Refusal::UnknownNode { node }))
}

fn add_target(planner: &mut Planner<'_>, metadata: &Metadata, target: &PartitionTarget) -> Result<GroupId, Refused> {
    let PartitionTarget { topic, partition, ref nodes } = *target;
    let Some(name) = metadata.name_of(topic) else {
        return Err(Refused::new(Code::UnknownTopic, format!("topic {topic} does not exist; check the name")));
    };
    // The code `UnknownPartition` would make clients retry, but this metadata is up to date.
    let group = metadata.group_of(TopicPartition { topic, partition }).ok_or_else(|| {
        change_refused(format!(
            "topic {name} has no partition {partition}; list its partitions with `highwater topic describe {name}`"
        ))
    })?;
    planner.add_move(group, nodes).map_err(refusal_error)?;
    Ok(group)
}

pub(super) fn change_refused(message: String) -> Refused {
    Refused::with_error_code(ErrorCode::CHANGE_REFUSED, message)
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn refusal_error(refusal: Refusal) -> Refused {
    let message = format!("{refusal}; {}", refusal.advice());
    match refusal {
        Refusal::UnknownTopic { .. } => Refused::new(Code::UnknownTopic, message),
        _ => change_refused(message),
    }
}

fn outdated_error(metadata: &Metadata, group: GroupId, event: &str) -> Refused {
    let name = describe_move(metadata, group, Vec::new(), Vec::new()).name();
    let message = format!("{name} {event} since the plan was made, so nothing was changed; plan the change again");
    Refused::with_error_code(ErrorCode::PLAN_OUTDATED, message)
}
