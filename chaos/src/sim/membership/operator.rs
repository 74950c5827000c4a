//! The simulated operator, who requests membership changes through the admin client. It does not wait for a change to
//! finish, so changes overlap, and many are refused.

use super::{ChangeKind, MembershipSchedule, roster::one_in};
use crate::{
    checker::find_unfinished_changes,
    history::{EventKind, MembershipChange, Operation},
    sim::{
        admins, clients,
        inject::sleep_ms,
        nemesis::{random_between, random_choice},
        world::World,
    },
};
use highwater::{
    api::{ClusterChange, PartitionTarget},
    client::{AdminError, Client},
    types::NodeId,
};
use std::{collections::BTreeSet, rc::Rc, time::Duration};
use tokio::time::Instant;

pub(super) const CONTROLLER_LEADER_REMOVED: &str = "removal of the controller's leader accepted";

/// The operator's id in the history.
const PROCESS: u32 = 43;
/// Maximum number of machines at a time, which bounds the cost of a run.
const MACHINES_MAX: usize = 6;
/// Highest replication factor that is requested.
const REPLICAS_MAX: u32 = 5;
/// The throttles of moves, in bytes per second: the default, none, and one at which a move takes seconds.
const THROTTLES: [Option<u64>; 3] = [None, Some(0), Some(200_000)];
/// Time after the faults within which all changes must finish.
const FINISH_TIMEOUT: Duration = Duration::from_secs(75);

/// Requests random changes until the fault phase ends.
pub(in crate::sim) async fn request_changes(world: Rc<World>) {
    let Some(schedule) = &world.options.schedule.membership else { return };
    let mut operator = Operator { world: &world, schedule, inactive: BTreeSet::new() };
    let mut pool = Vec::new();

    loop {
        sleep_ms(random_between(&world, schedule.pause_ms.0, schedule.pause_ms.1)).await;
        if pool.is_empty() {
            pool.extend(schedule.changes.iter().flat_map(|(kind, weight)| std::iter::repeat_n(*kind, *weight)));
        }
        if world.faults_stopped() || pool.is_empty() {
            return;
        }

        // An earlier request may have been refused or cancelled.
        remove_dead_node(&world).await;
        let kind = pool.swap_remove(clients::random_below(&world, pool.len() as u64) as usize);
        operator.change(kind).await;
    }
}

struct Operator<'a> {
    world: &'a World,
    schedule: &'a MembershipSchedule,
    /// Nodes that may be draining or leaving: that was requested, and not certainly undone.
    inactive: BTreeSet<u32>,
}

impl Operator<'_> {
    /// Makes a change of this kind, or adds a node if the cluster is too small for it.
    async fn change(&mut self, kind: ChangeKind) {
        let world = self.world;
        let active = self.active_nodes();
        let has_spare_node = active.len() > self.schedule.replicas_min as usize;
        let needs_spare_node = !matches!(kind, ChangeKind::Undrain | ChangeKind::Rebalance);
        let kind = match kind {
            _ if needs_spare_node && !has_spare_node => ChangeKind::Add,
            ChangeKind::Undrain if self.inactive.is_empty() && has_spare_node => ChangeKind::Drain,
            kind => kind,
        };

        let is_accepted = match kind {
            // The last id is kept for `finish_changes`.
            ChangeKind::Add if world.node_ids().len() < MACHINES_MAX && world.unused_ids() > 1 => {
                world.add_node().await
            }
            ChangeKind::Add | ChangeKind::Undrain => {
                let is_accepted = self.undrain().await;
                return count(world, ChangeKind::Undrain.coverage_point(), is_accepted);
            }
            ChangeKind::Drain => request(world, MembershipChange::Drain(self.deactivate_one_of(&active))).await,
            ChangeKind::Remove => {
                let node = self.deactivate_one_of(&active);
                remove(world, node).await
            }
            ChangeKind::RemoveDead => return self.destroy_one_of(&active).await,
            ChangeKind::Rebalance => request(world, MembershipChange::Rebalance).await,
            ChangeKind::Move => request(world, self.draw_move(active)).await,
            ChangeKind::ReplicationFactor => {
                request(world, MembershipChange::SetReplicationFactor(self.draw_replica_count(&active))).await
            }
            ChangeKind::Cancel => {
                request(world, self.draw_move(active)).await;
                sleep_ms(random_between(world, 0, 1_500)).await;
                request(world, MembershipChange::Cancel).await
            }
        };
        count(world, kind.coverage_point(), is_accepted);
    }

    /// Returns the registered nodes that are certainly neither draining nor leaving.
    fn active_nodes(&self) -> Vec<u32> {
        let Some(metadata) = self.world.newest_metadata() else { return Vec::new() };
        let is_active = |node: &u32| metadata.nodes.contains_key(&NodeId(*node)) && !self.inactive.contains(node);
        self.world.node_ids().filter(is_active).collect()
    }

    /// Picks a node to drain or remove: often the oldest, which is a seed at first, or the controller's leader.
    fn deactivate_one_of(&mut self, active: &[u32]) -> u32 {
        let preferred = match self.world.env.random_below(3) {
            0 => active.first().copied(),
            1 => self.world.controller_leader().filter(|leader| active.contains(leader)),
            _ => None,
        };
        let node = preferred.unwrap_or_else(|| random_choice(self.world, active));
        self.inactive.insert(node);
        node
    }

    async fn undrain(&mut self) -> bool {
        self.inactive.retain(|node| self.world.has_machine(*node));
        let Some(node) = self.inactive.first().copied() else { return false };
        let is_accepted = request(self.world, MembershipChange::Undrain(node)).await;
        if is_accepted {
            self.inactive.remove(&node);
        }
        is_accepted
    }

    async fn destroy_one_of(&mut self, active: &[u32]) {
        let node = random_choice(self.world, active);
        if dead_node(self.world).is_none() && self.world.may_damage(node) {
            self.world.expect_removal(node);
            self.world.destroy(node);
            sleep_ms(random_between(self.world, 0, 2_000)).await;
            remove_dead_node(self.world).await;
        }
    }

    fn draw_replica_count(&self, nodes: &[u32]) -> u32 {
        let min = self.schedule.replicas_min;
        let max = u32::try_from(nodes.len()).unwrap_or(u32::MAX).min(REPLICAS_MAX).max(min);
        min + clients::random_below(self.world, (max - min + 1).into())
    }

    /// Draws a move that keeps the partition's number of replicas, if there are enough nodes.
    fn draw_move(&self, mut nodes: Vec<u32>) -> MembershipChange {
        let world = self.world;
        let partition = clients::random_below(world, world.options.partitions.into());
        let count = world.voters_of(partition).len().max(self.schedule.replicas_min as usize).min(nodes.len());
        let draw = |_| nodes.swap_remove(clients::random_below(world, nodes.len() as u64) as usize);
        MembershipChange::Move(partition, (0..count).map(draw).collect())
    }
}

fn count(world: &World, point: &str, is_reached: bool) {
    world.coverage.borrow_mut().count_point(point, is_reached.into());
}

async fn remove(world: &World, node: u32) -> bool {
    world.expect_removal(node);
    let leads_controller = world.controller_leader() == Some(node);
    let is_accepted = request(world, MembershipChange::Remove(node)).await;
    count(world, CONTROLLER_LEADER_REMOVED, is_accepted && leads_controller);
    is_accepted
}

/// Returns a node whose machine was destroyed, and that is still part of the cluster.
fn dead_node(world: &World) -> Option<u32> {
    world.leaving_nodes().into_iter().find(|node| !world.has_machine(*node) && !world.is_removed(*node))
}

/// Requests the removal of the dead node; returns whether that was accepted, or there is no such node.
async fn remove_dead_node(world: &World) -> bool {
    let Some(node) = dead_node(world) else { return true };
    let is_accepted = remove(world, node).await;
    count(world, ChangeKind::RemoveDead.coverage_point(), is_accepted);
    is_accepted
}

/// Sends a request over a new connection, as the command line does. Returns whether it was accepted and, for a
/// cancellation, had an effect.
async fn request(world: &World, change: MembershipChange) -> bool {
    let client = clients::connect(world, PROCESS).await;
    let operation = Operation::Membership { change: change.clone() };
    let result = admins::run_and_record_outcome(world, PROCESS, operation, send(world, &client, &change)).await;
    client.close();

    result.inspect_err(|error| world.record_fault(format!("{change:?} failed: {error}"))).unwrap_or(false)
}

async fn send(world: &World, client: &Client, change: &MembershipChange) -> Result<bool, AdminError> {
    let admin = client.admin();
    let change = match change {
        MembershipChange::Cancel => return Ok(admin.cancel_moves(None).await?.moves > 0),
        MembershipChange::Drain(node) => ClusterChange::Drain(NodeId(*node)),
        MembershipChange::Undrain(node) => ClusterChange::Activate(NodeId(*node)),
        MembershipChange::Remove(node) => ClusterChange::Remove(NodeId(*node)),
        MembershipChange::Rebalance => ClusterChange::Rebalance,
        MembershipChange::SetReplicationFactor(replicas) => {
            ClusterChange::ReplicationFactor { topic: clients::topic(), replicas: *replicas }
        }
        MembershipChange::Move(partition, nodes) => {
            let topic = admin.describe_topic(&clients::topic()).await?.id;
            let nodes = nodes.iter().copied().map(NodeId).collect();
            ClusterChange::Move(vec![PartitionTarget { topic, partition: *partition, nodes }])
        }
    };

    let plan = admin.plan_change(change).await?;
    if one_in(&world.env, 4) {
        // The cluster changes while the operator reads the plan.
        sleep_ms(random_between(world, 0, 1_000)).await;
    }
    admin.apply_plan(&plan, random_choice(world, &THROTTLES)).await?;
    Ok(true)
}

/// After the faults: waits until all changes have finished, and records the layout. If they do not finish, that layout
/// is left to the checker.
pub(in crate::sim) async fn finish_changes(world: &World) {
    let deadline = Instant::now() + FINISH_TIMEOUT;
    loop {
        let client = clients::connect(world, PROCESS).await;
        let list = client.admin().moves().await;
        client.close();

        if let Some(layout) = list.ok().and_then(|list| world.layout(&list)) {
            let is_retiring = world.leaving_nodes().into_iter().any(|node| world.is_removed(node));
            let dead = dead_node(world);
            let unfinished = find_unfinished_changes(&layout);
            if unfinished.is_empty() && dead.is_none() && !is_retiring || Instant::now() > deadline {
                return world.record(0, EventKind::FinalLayout(layout));
            }
            world.set_wait_reason(format!("dead node: {dead:?}; {:?}", unfinished.first()));

            // The dead node's replicas may need another active node to go to.
            if dead.is_some_and(|node| !layout.removing.contains(&node)) && !remove_dead_node(world).await {
                match layout.draining.first() {
                    Some(node) => request(world, MembershipChange::Undrain(*node)).await,
                    None => world.add_node().await,
                };
            }
        }
        sleep_ms(500).await;
    }
}
