//! Injection of faults into a simulated world.

use super::{
    faults::{Fault, NodeRef, OutageKind},
    jobs,
    net::{ClientTransport, NetworkQuality},
    nodes::SHUTDOWN_TIMEOUT,
    storage::{DamageKind, Target},
    world::World,
};
use highwater::types::TopicName;
use std::{rc::Rc, time::Duration};

/// Duration in milliseconds of the network partition that stands in for a broken connection when the simulation runs
/// QUIC.
const QUIC_CONNECTION_OUTAGE_MS: u64 = 700;
/// Period of `Fault::CpuThrottle` in milliseconds: the node is paused once per period, as under a CPU quota.
const THROTTLE_PERIOD_MS: u64 = 100;
/// Time for which a node counts as impaired after a read error or damage that may make a replica faulty, so that the
/// replica can be reopened or replaced.
pub(super) const RECOVERY_TIME: Duration = Duration::from_secs(20);

/// The nodes that `Fault::AssignRoles` gave the roles in a partition: leader, first and second follower.
#[derive(Default)]
pub(super) struct RoleAssignment {
    partition: u32,
    /// Incarnation of the leader, which distinguishes a restarted leader from the one that was chosen.
    incarnation: Option<u64>,
    nodes: Vec<u32>,
}

impl RoleAssignment {
    fn resolve(&self, node_ref: NodeRef) -> Option<u32> {
        match node_ref {
            NodeRef::Node(node) => Some(node),
            NodeRef::Role(role) => self.nodes.get(role as usize).copied(),
        }
    }

    /// Assigns the roles to the partition's voters, leader first. If there is no leader, chooses no node and returns
    /// false.
    fn assign(&mut self, world: &World, partition: u32, random: u64) -> bool {
        *self = RoleAssignment { partition, ..RoleAssignment::default() };
        let Some((incarnation, leader)) = world.leader_incarnation(partition) else { return false };

        let mut nodes: Vec<u32> = world.voters_of(partition).into_iter().filter(|node| *node != leader).collect();
        if !random.is_multiple_of(2) {
            nodes.reverse();
        }
        nodes.insert(0, leader);

        world.record_fault(format!("roles in partition {partition}: {nodes:?}"));
        (self.incarnation, self.nodes) = (Some(incarnation), nodes);
        true
    }

    async fn await_new_leader(&mut self, world: &World, ms: u64) -> bool {
        for _ in 0..ms {
            if let Some((incarnation, leader)) = world.leader_incarnation(self.partition)
                && Some(incarnation) != self.incarnation
                && let Some(index) = self.nodes.iter().position(|node| *node == leader)
            {
                self.incarnation = Some(incarnation);
                self.nodes.swap(0, index);
                world.record_fault(format!("roles now: {:?}", self.nodes));
                return true;
            }
            sleep_ms(1).await;
        }
        false
    }
}

pub(super) async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Injects a fault and waits until it is over. If the fault had an effect, adds it to the run's counters and returns
/// true.
pub(super) async fn inject_fault(world: &Rc<World>, roles: &mut RoleAssignment, fault: &Fault) -> bool {
    world.record_fault(serde_json::to_string(fault).unwrap_or_default());
    let had_effect = apply_fault(world, roles, fault.clone()).await;
    if had_effect {
        world.coverage.borrow_mut().count_fault(fault.name());
    }
    had_effect
}

async fn apply_fault(world: &Rc<World>, roles: &mut RoleAssignment, fault: Fault) -> bool {
    let damaged_node = match fault {
        Fault::Wipe { node, .. } => Some(node),
        Fault::Down { node, loses: OutageKind::Disk | OutageKind::SinceBackup } => roles.resolve(node),
        _ => None,
    };
    // A node cannot crash while it starts, and would continue on the disk that it has lost.
    while damaged_node.is_some_and(|node| world.is_starting(node) && world.may_damage(node)) {
        sleep_ms(1).await;
    }
    if damaged_node.is_some_and(|node| !world.may_damage(node)) {
        return false;
    }

    match fault {
        Fault::Crash { node, down_ms } => crash_and_restart(world, node, down_ms).await,
        Fault::CrashLeader { partition, down_ms } => match world.leader_of(partition) {
            Some(node) => crash_and_restart(world, node, down_ms).await,
            None => {
                sleep_ms(down_ms).await;
                false
            }
        },
        Fault::Kill { node, down_ms } => {
            let had_effect = world.kill(node);
            sleep_ms(down_ms).await;
            world.start(node).await;
            had_effect
        }
        Fault::Blackout { down_ms } => {
            wait_for_unsynced_writes(world, 1).await;
            let down = world.node_ids().filter(|node| world.crash(*node)).count();
            world.coverage.borrow_mut().blackouts += u64::from(down > 1);
            sleep_ms(down_ms).await;
            for node in world.node_ids() {
                world.start(node).await;
            }
            down > 1
        }
        Fault::Isolate { node, clients, ms } => {
            world.isolate_node(node);
            if clients {
                world.set_clients_blocked(node, true);
            }
            let pairs = other_nodes(world, &[node]).into_iter().map(|other| (node, other)).collect();
            let had_effect = heal_partition_after(world, pairs, ms).await;
            world.set_clients_blocked(node, false);
            had_effect
        }
        Fault::OneWay { from, to, ms } => {
            world.block(from, to);
            heal_partition_after(world, vec![(from, to)], ms).await
        }
        Fault::Bridge { node, ms } => {
            let others = other_nodes(world, &[node]);
            let (left, right) = others.split_at(others.len() / 2);
            let pairs: Vec<_> = left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))).collect();
            pairs.iter().for_each(|(a, b)| world.partition(*a, *b));
            heal_partition_after(world, pairs, ms).await
        }
        Fault::BreakConnections { from, to } => {
            if world.options.full_mode {
                // QUIC connections survive a shorter gap.
                world.partition(from, to);
                world.set_clients_blocked(from, true);
                let had_effect = heal_partition_after(world, vec![(from, to)], QUIC_CONNECTION_OUTAGE_MS).await;
                world.set_clients_blocked(from, false);
                return had_effect;
            }
            world.net.break_connection(from, to);
            world.break_client_connections(from);
            world.is_running(from) && world.is_running(to)
        }
        Fault::SlowNetwork { jitter_ms, break_one_in, ms } => {
            let baseline = world.options.schedule.baseline_network();
            world.net.set_quality(NetworkQuality {
                jitter_ms: baseline.jitter_ms.max(jitter_ms),
                break_one_in,
                ..baseline
            });
            world.set_link_degraded(0, 0, true);
            sleep_ms(ms).await;
            world.net.set_quality(baseline);
            world.set_link_degraded(0, 0, false);
            jitter_ms > baseline.jitter_ms || break_one_in > 0
        }
        Fault::LinkQuality { from, to, jitter_ms, lost, duplicated, delayed, ms } => {
            let quality = NetworkQuality { jitter_ms, lost, duplicated, delayed, ..NetworkQuality::default() };
            world.net.set_link_quality(from, to, quality);
            // In frames mode all links share one quality.
            let (from, to) = if world.options.full_mode { (from, to) } else { (0, 0) };
            world.set_link_degraded(from, to, true);
            sleep_ms(ms).await;
            world.net.set_link_quality(from, to, world.options.schedule.baseline_network());
            world.set_link_degraded(from, to, false);
            // In frames mode only the jitter has an effect.
            jitter_ms > 0 || world.options.full_mode && lost + duplicated + delayed > 0
        }
        Fault::Pause { node, ms } => {
            let Some(tasks) = world.tasks_of(node) else { return false };
            tasks.pause();
            world.set_impaired(node, true);
            world.set_stopped(node, true);
            sleep_ms(ms).await;
            tasks.resume();
            world.set_stopped(node, false);
            world.set_impaired(node, false);
            true
        }
        Fault::Degrade { how, stop, ms } => Box::pin(super::degradations::inject(world, how, stop, ms)).await,
        Fault::Concurrent { faults } => {
            // Each fault gets its own role assignment.
            let inject_one =
                async |fault: &Fault| Box::pin(inject_fault(world, &mut RoleAssignment::default(), fault)).await;
            let had_effect = futures_util::future::join_all(faults.iter().map(inject_one)).await;
            had_effect.into_iter().filter(|had_effect| *had_effect).count() > 1
        }
        Fault::DiskStall { node, ms } => {
            world.with_disk(node, |disk| disk.stall(Duration::from_millis(ms)));
            world.record_hung_disk(node, Duration::from_millis(ms));
            world.impair_for(node, Duration::from_millis(ms));
            world.is_running(node)
        }
        Fault::DiskFull { node, ms } => {
            let rejected_writes = || world.disk_failures(node).full;
            let before = rejected_writes();
            world.with_disk(node, |disk| disk.fill_up(true));
            world.set_impaired(node, true);
            sleep_ms(ms).await;
            world.with_disk(node, |disk| disk.fill_up(false));
            world.set_impaired(node, false);
            rejected_writes() > before
        }
        Fault::FdExhaustion { node, ms } => {
            world.with_disk(node, |disk| disk.run_out_of_files(Duration::from_millis(ms)));
            world.impair_for(node, Duration::from_millis(ms));
            sleep_ms(ms).await;
            world.is_running(node)
        }
        // These faults are counted only when the disk really fails, by `World::count_disk_failures`.
        Fault::SyncError { node } => {
            world.with_disk(node, |disk| disk.fail_next_sync());
            false
        }
        Fault::WriteError { node } => {
            world.with_disk(node, |disk| disk.fail_next_write());
            false
        }
        Fault::ReadError { node } => {
            world.with_disk(node, |disk| disk.fail_next_read());
            world.impair_for(node, RECOVERY_TIME);
            // The next read may come much later, as when a replica is opened again.
            let world = world.clone();
            let before = world.disk_failures(node).reads;
            tokio::task::spawn_local(async move {
                while world.disk_failures(node).reads <= before {
                    sleep_ms(100).await;
                }
                world.impair_for(node, RECOVERY_TIME);
            });
            false
        }
        Fault::ClockJump { node, by_ms } => world.jump_clock(node, by_ms),
        Fault::Damage { node, file, how, near, random } => {
            let target = if near { Target::NearPrevious(file) } else { Target::Kind(file) };
            roles.resolve(node).is_some_and(|node| world.damage_file(node, target, how, random))
        }
        Fault::BitFlip { node, path_contains, random, down_ms } => {
            let had_effect =
                world.damage_file(node, Target::PathContaining(&path_contains), DamageKind::BitError, random);
            world.crash(node);
            sleep_ms(down_ms).await;
            world.start(node).await;
            had_effect
        }
        Fault::Wipe { node, down_ms } => {
            let had_effect = world.crash(node);
            world.wipe(node);
            sleep_ms(down_ms).await;
            world.start(node).await;
            had_effect
        }
        Fault::WipeNext { random, timeout_ms, down_ms } => {
            for _ in 0..timeout_ms {
                if let Some(node) = world.next_node_to_wipe(random) {
                    world.record_fault(format!("node {node} is next to lose its disk"));
                    return Box::pin(apply_fault(world, roles, Fault::Wipe { node, down_ms })).await;
                }
                sleep_ms(1).await;
            }
            false
        }
        Fault::IsolateClient { process, ms } => world.isolate_client(process, Duration::from_millis(ms)).await,
        Fault::TransferLeader { partition, unreachable } => transfer_leader(world, partition, unreachable).await,
        Fault::CpuThrottle { node, paused_ms, ms } => {
            let mut had_effect = false;
            for _ in 0..ms / THROTTLE_PERIOD_MS {
                if let Some(tasks) = world.tasks_of(node) {
                    tasks.pause();
                    sleep_ms(paused_ms.min(THROTTLE_PERIOD_MS)).await;
                    tasks.resume();
                    had_effect = true;
                }
                sleep_ms(THROTTLE_PERIOD_MS.saturating_sub(paused_ms)).await;
            }
            had_effect
        }
        Fault::FailReplicas { node, interval_ms, ms } => {
            // The checker learns of the restart back-off that follows from the node's own events.
            world.impair_for(node, Duration::from_millis(ms));
            let first = fail_replicas(world, node, interval_ms).await;
            sleep_ms(ms).await;
            first && fail_replicas(world, node, interval_ms).await
        }
        Fault::CancelShutdown { node, cancel_after_ms, down_ms } => {
            let had_effect = world.cancel_and_retry_shutdown(node, Duration::from_millis(cancel_after_ms)).await;
            sleep_ms(down_ms).await;
            world.start(node).await;
            had_effect
        }
        Fault::Restart { node, down_ms } => {
            let had_effect = world.cancel_and_retry_shutdown(node, SHUTDOWN_TIMEOUT).await;
            sleep_ms(down_ms).await;
            world.start(node).await;
            had_effect
        }
        Fault::TransferLeaderOf { topic, partition } => match jobs::leader_of(world, &topic, partition) {
            Some(from) => request_transfer(world, &topic, partition, world.next_node(from)).await,
            None => false,
        },
        Fault::CrashLeaderOf { topic, partition, down_ms } => match jobs::leader_of(world, &topic, partition) {
            Some(node) => crash_and_restart(world, node, down_ms).await,
            None => false,
        },
        Fault::AssignRoles { partition, random } => roles.assign(world, partition, random),
        Fault::AwaitNewLeader { ms } => roles.await_new_leader(world, ms).await,
        Fault::Disconnect { node, .. }
        | Fault::Reconnect { node }
        | Fault::Down { node, .. }
        | Fault::SlowSync { node, .. }
        | Fault::BackUp { node } => match roles.resolve(node) {
            Some(node) => apply_lasting_fault(world, node, &fault),
            None => false,
        },
        Fault::DelayResponses { node, ms } => {
            let Some(node) = roles.resolve(node) else { return false };
            for (_, path) in &*world.client_transports.borrow() {
                if let ClientTransport::Frames(dialer) = path {
                    dialer.lag(node, Duration::from_millis(ms));
                }
            }
            world.impair_for(node, Duration::from_millis(ms));
            !world.options.full_mode
        }
        Fault::Up { node } => {
            let Some(node) = roles.resolve(node) else { return false };
            let had_effect = !world.is_running(node);
            world.start(node).await;
            had_effect
        }
    }
}

/// Injects a fault that lasts until another undoes it; returns whether the node was up.
fn apply_lasting_fault(world: &World, node: u32, fault: &Fault) -> bool {
    let was_up = world.is_running(node);
    match fault {
        Fault::Disconnect { clients, .. } => {
            world.coverage.borrow_mut().partitions += u64::from(was_up);
            world.isolate_node(node);
            if *clients {
                world.set_clients_blocked(node, true);
            }
        }
        Fault::Reconnect { .. } => {
            other_nodes(world, &[node]).into_iter().for_each(|other| world.heal_between(node, other));
            world.set_clients_blocked(node, false);
        }
        Fault::Down { loses: OutageKind::Process, .. } => drop(world.kill(node)),
        Fault::Down { loses, .. } => {
            world.crash(node);
            match loses {
                OutageKind::Disk => world.wipe(node),
                OutageKind::SinceBackup => world.restore_backup(node),
                OutageKind::Process | OutageKind::Power => {}
            }
        }
        Fault::BackUp { .. } => world.back_up(node),
        Fault::SlowSync { path_contains, factor, .. } => {
            world.with_disk(node, |disk| disk.slow_down_syncs(path_contains, *factor));
            world.set_slow_disk(node, *factor > 1);
        }
        _ => unreachable!("`apply_lasting_fault` was called with a fault that it does not handle"),
    }

    was_up
}

/// Fails all replicas of a node; returns whether there were any.
async fn fail_replicas(world: &World, node: u32, interval_ms: u64) -> bool {
    let Some(running) = world.node(node) else { return false };
    let groups: Vec<_> = running.controller().metadata().groups.keys().copied().collect();
    let mut had_effect = false;
    for group in groups {
        if running.fail_replica(group) {
            had_effect = true;
            sleep_ms(interval_ms).await;
        }
    }
    had_effect
}

async fn crash_and_restart(world: &World, node: u32, down_ms: u64) -> bool {
    wait_for_unsynced_writes(world, node).await;
    let had_effect = world.crash(node);
    sleep_ms(down_ms).await;
    world.start(node).await;
    had_effect
}

/// Waits up to 100 ms until a node has unsynced writes, so that a crash loses data.
async fn wait_for_unsynced_writes(world: &World, node: u32) {
    for _ in 0..100 {
        if world.unsynced_bytes(node) > 0 {
            return;
        }
        sleep_ms(1).await;
    }
}

fn other_nodes(world: &World, excluded: &[u32]) -> Vec<u32> {
    world.node_ids().filter(|node| !excluded.contains(node)).collect()
}

/// Waits `ms`, then reconnects these pairs of nodes and no others. If both nodes of some pair were up, counts a network
/// partition and returns true.
async fn heal_partition_after(world: &World, pairs: Vec<(u32, u32)>, ms: u64) -> bool {
    let had_effect = pairs.iter().any(|(a, b)| world.is_running(*a) && world.is_running(*b));
    world.coverage.borrow_mut().partitions += u64::from(had_effect);
    sleep_ms(ms).await;
    pairs.iter().for_each(|(a, b)| world.heal_between(*a, *b));
    had_effect
}

async fn transfer_leader(world: &Rc<World>, partition: u32, unreachable: bool) -> bool {
    let Some(from) = world.leader_of(partition) else { return false };
    let to = world.next_node(from);
    if unreachable {
        world.cuts_at_transfer.borrow_mut().insert(from, to);
    }

    let done = request_transfer(world, &super::clients::topic(), partition, to).await;
    let was_cut = unreachable && world.cuts_at_transfer.borrow_mut().remove(&from).is_none();
    if unreachable {
        world.heal_between(from, to);
    }
    done || was_cut
}

impl World {
    /// Cuts a leader off from its successor, if a fault waits for that. The leader has just confirmed that the successor
    /// responds; with an earlier cut, it would refuse the transfer.
    pub(super) fn on_transfer_started(&self, from: u32) {
        let Some(to) = self.cuts_at_transfer.borrow_mut().remove(&from) else { return };
        self.coverage.borrow_mut().partitions += 1;
        self.partition(from, to);
    }
}

/// Requests a leadership transfer to node `to`; returns whether it succeeded within three seconds.
async fn request_transfer(world: &World, topic: &TopicName, partition: u32, to: u32) -> bool {
    let request = super::clients::transfer_leader(world, topic, partition, to);
    tokio::time::timeout(Duration::from_secs(3), request).await.unwrap_or(false)
}
