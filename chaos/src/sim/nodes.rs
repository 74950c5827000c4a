//! Simulated nodes: their start, crash and restart, and their disks. An incarnation is one run of a node's process.

use super::{
    Options,
    net::{self, Net},
    quorum_guard::LatestDiskDamage,
    world::World,
};
use crate::history::EventKind;
use highwater::{
    config::{Config, Listener, ListenerKind},
    node::Node,
    runtime::Phase,
    testing::{Outage, Server},
};
use highwater_raft::{
    env::{Env, TaskSet},
    testing::disk::{DiskSnapshot, Failures, SimDisk, SimLimits},
};
use std::{cell::Cell, rc::Rc, time::Duration};
use tokio::{sync::mpsc, time::Instant};

/// Wall-clock time at which every simulation begins, in Unix milliseconds: 2026-01-01.
pub(super) const SIMULATION_START_UNIX_MS: u64 = 1_767_225_600_000;
/// Number of failed starts in a row after which a node counts as a failure of the run.
const START_ATTEMPTS_MAX: u32 = 12;

/// Deadline for a node's shutdown, allowing for leadership transfers and a slow disk.
pub(super) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the node starts closing, and 2 ms longer.
async fn wait_until_closing(node: &Node) {
    node.phases().wait_for(Phase::Closing).await;
    tokio::time::sleep(Duration::from_millis(2)).await;
}

/// A node's slot, which keeps its disk across restarts.
pub(super) struct NodeSlot {
    server: Server,
    /// A backup of the disk, which a fault may restore.
    backup: Option<DiskSnapshot>,
    /// Whether the disk was restored from the backup: peers reject the node until it has an empty disk.
    restored_from_backup: bool,
    starting: bool,
    incarnation: Option<Incarnation>,
}

impl NodeSlot {
    /// Creates a slot with an empty disk and no running node. Its config lists the current nodes as seeds.
    pub(super) fn new(world: &World, id: u32) -> Self {
        let config = node_config(&world.options, &world.net, id, world.node_ids().as_slice());
        let env = world.new_env(TaskSet::default());
        let server = Server::new(config, env, disk_limits(&world.options), world.net.hub());
        Self { server, backup: None, restored_from_backup: false, starting: false, incarnation: None }
    }
}

struct Incarnation {
    number: u64,
    /// Whether the node is being shut down on request, so that it is not restarted automatically.
    shutdown_requested: Cell<bool>,
}

/// Restarts nodes that stopped by themselves, as an operator would.
pub(super) async fn restart_stopped_nodes(
    world: std::rc::Weak<World>,
    mut stops: mpsc::UnboundedReceiver<(u32, u64, String)>,
) {
    while let Some((id, number, reason)) = stops.recv().await {
        let Some(world) = world.upgrade() else { return };
        if !world.is_current_incarnation(id, number) || world.is_shutdown_requested(id) {
            continue;
        }

        world.record_fault(format!("node {id} stopped: {reason}"));
        if world.is_rejected_as_stale_backup(id, &reason) || world.is_rejected_as_removed(id, &reason) {
            world.take_down(id, Outage::Killed);
            continue;
        }

        let disk_failed = Failures { files: 0, full: 0, ..world.disk_failures(id) } != Failures::default();
        world.record(id, EventKind::Stopped { reason, disk_failed });
        world.take_down(id, Outage::PowerLost);
        tokio::time::sleep(Duration::from_millis(500 + world.env.random_below(1_000))).await;
        world.start(id).await;
    }
}

impl World {
    pub(super) fn new_env(&self, tasks: TaskSet) -> Env {
        Env::simulated(self.env.random_u64(), SIMULATION_START_UNIX_MS + self.now_us() / 1000, tasks)
    }

    pub(super) fn is_current_incarnation(&self, node: u32, number: u64) -> bool {
        self.nodes
            .borrow()
            .get(&node)
            .and_then(|slot| slot.incarnation.as_ref())
            .is_some_and(|incarnation| incarnation.number == number)
    }

    /// Returns the node, if it is up.
    pub(super) fn node(&self, node: u32) -> Option<Rc<Node>> {
        self.nodes.borrow().get(&node)?.server.node.clone()
    }

    /// Whether the error `reason` says that peers reject the node because its disk was restored from a backup. Such a
    /// node stays down until it gets an empty disk.
    fn is_rejected_as_stale_backup(&self, id: u32, reason: &str) -> bool {
        reason.contains("is an older copy") && self.with_slot(id, |slot| slot.restored_from_backup)
    }

    /// Whether the node is being shut down on request.
    fn is_shutdown_requested(&self, node: u32) -> bool {
        self.nodes
            .borrow()
            .get(&node)
            .and_then(|slot| slot.incarnation.as_ref())
            .is_some_and(|incarnation| incarnation.shutdown_requested.get())
    }

    pub(super) fn is_running(&self, node: u32) -> bool {
        self.node(node).is_some()
    }

    /// Returns the tasks of a node's current incarnation, if it is up.
    pub(super) fn tasks_of(&self, node: u32) -> Option<TaskSet> {
        self.nodes.borrow().get(&node).filter(|slot| slot.incarnation.is_some()).map(|slot| slot.server.tasks.clone())
    }

    pub(super) fn is_starting(&self, node: u32) -> bool {
        self.nodes.borrow().get(&node).is_some_and(|slot| slot.starting)
    }

    /// Starts a node that is down, if its machine still exists; tries again when its disk fails.
    pub(super) async fn start(&self, id: u32) {
        for attempt in (1..).take_while(|_| self.has_machine(id)) {
            {
                let mut nodes = self.nodes.borrow_mut();
                let slot = nodes.get_mut(&id).expect("every node has a slot");
                if slot.incarnation.is_some() || slot.starting {
                    return;
                }
                slot.starting = true;
            }

            let started = self.try_start(id).await;
            if let Some(slot) = self.nodes.borrow_mut().get_mut(&id) {
                slot.starting = false;
            }
            let Err(reason) = started else { return };

            self.net.detach(id);
            self.record_fault(format!("node {id} does not start: {reason}"));
            if self.is_rejected_as_stale_backup(id, &reason) || self.is_rejected_as_removed(id, &reason) {
                return;
            }

            if self.last_damage.get().is_some_and(|damage| damage.node == id) && attempt > 1 {
                // A damaged disk may be unusable: then the node gets an empty one.
                self.wipe(id);
            } else if attempt == START_ATTEMPTS_MAX {
                return super::record_failure(format!("failed to start node {id}: {reason}"));
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    async fn try_start(&self, id: u32) -> Result<(), String> {
        self.record_disk_failures(id);
        let number = self.last_incarnation.get() + 1;
        self.last_incarnation.set(number);
        let tasks = TaskSet::labelled((number << 8) | u64::from(id));
        let env = self.new_env(tasks.clone());
        env.enable_injected_delays();
        self.net.choose_arbiters(number, &env);
        self.enable_poll_delays(&tasks);
        if self.clock_skew_ms(id) != 0 {
            env.jump_clock(self.clock_skew_ms(id));
            self.record(id, EventKind::ClockSkew { ahead_ms: self.clock_skew_ms(id) });
        }

        let builder = self.with_slot(id, |NodeSlot { server, .. }| {
            let lost = server.disk.lost_bytes();
            let torn = server.disk.torn_writes();
            let builder = server.boot(env.clone(), tasks.clone());
            let lost = server.disk.lost_bytes() - lost;
            let mut coverage = self.coverage.borrow_mut();
            coverage.lossy_crashes += u64::from(lost > 0);
            coverage.bytes_lost += lost;
            coverage.count_point(super::coverage::TORN_WRITE, server.disk.torn_writes() - torn);
            builder
        });
        let builder = match self.net.attach(id, &env) {
            Some(pem) => builder.certificates(pem),
            None => builder,
        };

        self.set_stopped(id, false);
        let node = tasks.tag(builder.start()).await.map_err(|error| {
            tasks.crash();
            self.set_stopped(id, true);
            error.to_string()
        })?;
        self.options.protocols.iter().for_each(|protocol| protocol.on_node_started(&node));
        let running = self.with_slot(id, |slot| {
            slot.incarnation = Some(Incarnation { number, shutdown_requested: Cell::default() });
            slot.server.serve(node)
        });

        let stopped = self.stop_sender.clone();
        let cancels_run = self.should_cancel_node_run(number);
        tasks.spawn_local(async move {
            let result = tokio::select! {
                biased;
                result = running.run() => result,
                // Drops `run` and calls `shutdown`, like a host program that gets a signal while its node closes.
                () = wait_until_closing(&running), if cancels_run => running.shutdown().await,
            };
            let reason = result.err().map_or_else(|| "it was closed".into(), |error| error.to_string());
            let _ = stopped.send((id, number, reason));
        });

        self.record_fault(format!("node {id} is up"));
        self.set_running(id, true);
        Ok(())
    }

    /// Cuts a node's power: ends its network links first, then its disk, then its tasks. Returns whether the node was
    /// up.
    pub(super) fn crash(&self, id: u32) -> bool {
        let was_up = self.take_down(id, Outage::PowerLost);
        if was_up {
            self.coverage.borrow_mut().crashes += 1;
            self.record_fault(format!("node {id} loses power"));
        }
        was_up
    }

    /// Kills a node's process; unsynced writes survive. Returns whether the node was up.
    pub(super) fn kill(&self, id: u32) -> bool {
        let was_up = self.take_down(id, Outage::Killed);
        if was_up {
            self.record_fault(format!("node {id} is killed"));
        }
        was_up
    }

    /// Starts a node's shutdown and cancels it after `cancel_after`; a second shutdown must then finish. Returns
    /// whether the node was up.
    pub(super) async fn cancel_and_retry_shutdown(&self, id: u32, cancel_after: Duration) -> bool {
        let (Some(node), Some(tasks)) = (self.node(id), self.tasks_of(id)) else { return false };
        if let Some(incarnation) = self.nodes.borrow().get(&id).and_then(|slot| slot.incarnation.as_ref()) {
            incarnation.shutdown_requested.set(true);
        }
        self.record_fault(format!("node {id} closes"));
        self.set_running(id, false);

        let cancelled = tokio::time::timeout(cancel_after, tasks.tag(node.shutdown())).await.is_err();
        if cancelled
            && tokio::time::timeout(SHUTDOWN_TIMEOUT, tasks.tag(node.shutdown())).await.is_err()
            && self.is_running(id)
        {
            super::record_failure(format!("shutdown of node {id} timed out after an earlier shutdown was cancelled"));
        }
        self.kill(id)
    }

    fn with_slot<T>(&self, id: u32, act: impl FnOnce(&mut NodeSlot) -> T) -> T {
        act(self.nodes.borrow_mut().get_mut(&id).expect("every node has a slot"))
    }

    fn take_down(&self, id: u32, outage: Outage) -> bool {
        self.remember_metadata_version(id);
        if self.nodes.borrow_mut().get_mut(&id).and_then(|slot| slot.incarnation.take()).is_none() {
            return false;
        }
        self.net.detach(id);
        self.with_slot(id, |slot| slot.server.crash(outage));
        self.set_running(id, false);
        self.update_outages(|outages| {
            outages.stopped.insert(id);
            outages.hung_disks.remove(&id);
        });
        if !self.options.full_mode {
            // In full mode (QUIC) clients must notice the outage themselves.
            self.break_client_connections(id);
        }
        true
    }

    /// Gives a node that is down an empty disk.
    pub(super) fn wipe(&self, id: u32) {
        self.last_damage.set(Some(LatestDiskDamage { node: id, at: Instant::now(), whole_disk: true }));
        self.record(id, EventKind::DiskWiped);
        self.voters.borrow_mut().on_disk_lost(id);
        self.forget_disk(id);
        self.disk_error_counts.borrow_mut().remove(&id);
        self.count_disk_failures(id);

        let disk = SimDisk::new(self.new_env(TaskSet::default()), disk_limits(&self.options));
        let was_restored = self.with_slot(id, |slot| {
            (slot.server.disk, slot.backup) = (disk, None);
            std::mem::take(&mut slot.restored_from_backup)
        });
        if was_restored {
            self.set_impaired(id, false);
        }
    }

    /// Takes a backup of a node's disk.
    pub(super) fn back_up(&self, id: u32) {
        self.with_slot(id, |slot| slot.backup = Some(slot.server.disk.snapshot()));
    }

    /// Replaces the disk of a node that is down with its backup, if there is one.
    pub(super) fn restore_backup(&self, id: u32) {
        let Some(backup) = self.with_slot(id, |slot| slot.backup.take()) else { return };
        let env = self.new_env(TaskSet::default());
        self.with_slot(id, |slot| {
            (slot.server.disk, slot.restored_from_backup) = (slot.server.disk.restart_from(&backup, env), true)
        });
        self.last_damage.set(Some(LatestDiskDamage { node: id, at: Instant::now(), whole_disk: false }));
        self.record(id, EventKind::Tampered);
        self.set_impaired(id, true);
    }

    pub(super) fn unsynced_bytes(&self, node: u32) -> u64 {
        let nodes = self.nodes.borrow();
        let running = nodes.get(&node).filter(|slot| slot.incarnation.is_some());
        running.map_or(0, |slot| slot.server.disk.unsynced_bytes())
    }

    /// Calls `act` with a node's disk.
    pub(super) fn with_disk(&self, node: u32, act: impl FnOnce(&SimDisk)) {
        let disk = self.nodes.borrow().get(&node).map(|slot| slot.server.disk.clone());
        if let Some(disk) = disk {
            act(&disk);
        }
    }

    /// Returns the injected failures of a node's disk so far.
    pub(super) fn disk_failures(&self, node: u32) -> Failures {
        self.nodes.borrow().get(&node).map(|slot| slot.server.disk.failures()).unwrap_or_default()
    }

    /// Adds a `Tampered` event to the history if the node's disk has failed since the last call, so that the checker
    /// accepts damaged files.
    pub(super) fn record_disk_failures(&self, node: u32) {
        let Failures { syncs, writes, reads, .. } = self.disk_failures(node);
        let before = self.disk_error_counts.borrow_mut().insert(node, syncs + writes + reads).unwrap_or(0);
        if syncs + writes + reads > before {
            self.record(node, EventKind::Tampered);
        }
    }

    /// Adds the injected failures of a node's disk to the run's totals. Called once per disk, when it is no longer
    /// used.
    pub(super) fn count_disk_failures(&self, node: u32) {
        let Failures { syncs, writes, reads, .. } = self.disk_failures(node);
        let mut coverage = self.coverage.borrow_mut();
        for (kind, count) in [("sync_error", syncs), ("write_error", writes), ("read_error", reads)] {
            (0..count).for_each(|_| coverage.count_fault(kind));
        }
    }

    pub(super) fn jump_clock(&self, node: u32, ms: i64) -> bool {
        let nodes = self.nodes.borrow();
        let Some(NodeSlot { server, .. }) = nodes.get(&node).filter(|slot| slot.incarnation.is_some()) else {
            return false;
        };
        server.env.jump_clock(ms);
        self.record(
            node,
            EventKind::ClockSkew { ahead_ms: server.env.now_ms().wrapping_sub(self.env.now_ms()).cast_signed() },
        );
        ms != 0
    }
}

fn disk_limits(options: &Options) -> SimLimits {
    SimLimits { sync_max: Duration::from_micros(options.schedule.sync_us), ..SimLimits::default() }
}

/// Builds a node's config, with log files and segments small enough to be recycled and sealed within a run.
pub(super) fn node_config(options: &Options, net: &Net, id: u32, seeds: &[u32]) -> Config {
    let to_u16 = |n: u32| u16::try_from(n).expect("node count fits in u16");
    let mut config = Config::local(to_u16(id), to_u16(options.node_id_max()));
    config.cluster.seeds.retain(|seed| seeds.contains(&seed.id.0));
    if !options.schedule.racks.is_empty() {
        // All seeds vote in the controller, and five would put its majority into one rack.
        config.cluster.seeds.truncate(3);
    }
    config.cluster.name = "sim".into();
    config.cluster.home_groups = 2;
    config.node.rack = options.schedule.racks.get(id as usize - 1).cloned().unwrap_or_default();
    config.log.wal_file_bytes = options.schedule.wal_file_bytes;
    config.log.segment_bytes = options.schedule.segment_bytes;
    config.log.free_bytes_min = 1 << 20;
    if let Some(bytes) = options.schedule.cache_bytes {
        (config.log.cache_bytes, config.log.tail_bytes) = (bytes, bytes);
    }
    config.log.scrub_interval_ms = options.schedule.scrub_ms.unwrap_or(0);
    config.log.scrub_bytes_per_s = 1 << 30;
    config.retention.check_ms = 1_000;
    config.retention.compaction_bytes = super::compaction::MEMORY_BYTES;
    config.topics.loaded_replicas_max = u32::from(options.schedule.unloading);
    config.listeners.0.clear();

    if let Some(address) = net.address_of(id) {
        (config.node.peer_bind, config.node.control_bind) =
            ((address, net::PEER_PORT).into(), (address, net::CONTROL_PORT).into());
        for seed in &mut config.cluster.seeds {
            if let Some(address) = net.address_of(seed.id.0) {
                seed.peer = std::net::SocketAddr::new(address, net::PEER_PORT).into();
                seed.control = std::net::SocketAddr::new(address, net::CONTROL_PORT).into();
            }
        }
        let bind = (address, net::NATIVE_PORT).into();
        let native = Listener { anonymous: true, ..Listener::new(ListenerKind::Native, bind) };
        config.listeners.0.push(native);
    }
    config
}
