//! Simulated nodes: their start, crash and restart, and their disks. An incarnation is one run of a node's process.

use super::{
    Options,
    net::{self, Net},
    quorum_guard::Damage,
    world::World,
};
use crate::history::What;
use highwater::{
    config::{Config, Listener, ListenerKind},
    node::Node,
    runtime::Phase,
    testing::{Outage, Server},
};
use highwater_raft::{
    env::{Env, TaskSet},
    testing::disk::{Failures, OldCopy, SimDisk, SimLimits},
};
use std::{cell::Cell, rc::Rc, time::Duration};
use tokio::{sync::mpsc, time::Instant};

/// Wall-clock time at which every simulation begins, in Unix milliseconds: 2026-01-01.
pub(super) const EPOCH_MS: u64 = 1_767_225_600_000;
/// Number of failed starts in a row after which a node counts as a failure of the run.
const STARTS_MAX: u32 = 12;

/// Deadline for a node's shutdown, allowing for leadership transfers and a slow disk.
const CLOSES: Duration = Duration::from_secs(60);

/// Waits until the node starts closing, and 2 ms longer.
async fn closes(node: &Node) {
    node.phases().reached(Phase::Closing).await;
    tokio::time::sleep(Duration::from_millis(2)).await;
}

/// A node's slot, which keeps its disk across restarts.
pub(super) struct Place {
    server: Server,
    /// A backup of the disk, which a fault may restore.
    backup: Option<OldCopy>,
    /// Whether the disk was restored from the backup: peers reject the node until it has an empty disk.
    went_back: bool,
    starting: bool,
    life: Option<Boot>,
}

impl Place {
    /// Creates a slot with an empty disk and no running node.
    pub(super) fn new(world: &World, id: u32) -> Self {
        let config = config(&world.options, &world.net, id);
        let env = world.env_of(TaskSet::default());
        let server = Server::new(config, env, limits(&world.options), world.net.hub());
        Self { server, backup: None, went_back: false, starting: false, life: None }
    }
}

struct Boot {
    number: u64,
    /// Whether the node is being shut down on request, so that it is not restarted automatically.
    closes: Cell<bool>,
}

/// Restarts nodes that stopped by themselves, as an operator would.
pub(super) async fn start_again(world: std::rc::Weak<World>, mut stops: mpsc::UnboundedReceiver<(u32, u64, String)>) {
    while let Some((id, number, why)) = stops.recv().await {
        let Some(world) = world.upgrade() else { return };
        if !world.is_life(id, number) || world.closes(id) {
            continue;
        }

        world.fault(format!("node {id} stopped: {why}"));
        if world.is_refused_copy(id, &why) {
            world.end(id, Outage::Killed);
            continue;
        }

        let disk_failed = Failures { files: 0, ..world.failures_of(id) } != Failures::default();
        world.note(id, What::Stopped { why, disk_failed });
        world.end(id, Outage::PowerLost);
        tokio::time::sleep(Duration::from_millis(500 + world.env.random_below(1_000))).await;
        world.start(id).await;
    }
}

impl World {
    pub(super) fn env_of(&self, tasks: TaskSet) -> Env {
        Env::simulated(self.env.random_u64(), EPOCH_MS + self.now() / 1000, tasks)
    }

    pub(super) fn is_life(&self, node: u32, number: u64) -> bool {
        self.nodes.borrow().get(&node).and_then(|place| place.life.as_ref()).is_some_and(|life| life.number == number)
    }

    /// Returns the node, if it is up.
    pub(super) fn node(&self, node: u32) -> Option<Rc<Node>> {
        self.nodes.borrow().get(&node)?.server.node.clone()
    }

    /// Whether the error `reason` says that peers reject the node because its disk was restored from a backup. Such a
    /// node stays down until it gets an empty disk.
    fn is_refused_copy(&self, id: u32, why: &str) -> bool {
        why.contains("is an older copy") && self.on_place(id, |place| place.went_back)
    }

    /// Whether the node is being shut down on request.
    fn closes(&self, node: u32) -> bool {
        self.nodes.borrow().get(&node).and_then(|place| place.life.as_ref()).is_some_and(|life| life.closes.get())
    }

    pub(super) fn lives(&self, node: u32) -> bool {
        self.node(node).is_some()
    }

    /// Returns the tasks of a node's current incarnation, if it is up.
    pub(super) fn tasks_of(&self, node: u32) -> Option<TaskSet> {
        self.nodes.borrow().get(&node).filter(|place| place.life.is_some()).map(|place| place.server.tasks.clone())
    }

    /// Starts a node that is down; tries again when its disk is full or fails.
    pub(super) async fn start(&self, id: u32) {
        for attempt in 1.. {
            {
                let mut nodes = self.nodes.borrow_mut();
                let place = nodes.get_mut(&id).expect("every node has a slot");
                if place.life.is_some() || place.starting {
                    return;
                }
                place.starting = true;
            }

            let started = self.try_start(id).await;
            if let Some(place) = self.nodes.borrow_mut().get_mut(&id) {
                place.starting = false;
            }
            let Err(why) = started else { return };

            self.net.cut(id);
            self.fault(format!("node {id} does not start: {why}"));
            if self.is_refused_copy(id, &why) {
                return;
            }

            if self.damaged.get().is_some_and(|damage| damage.node == id) && attempt > 1 {
                // A damaged disk may be unusable: then the node gets an empty one.
                self.wipe(id);
            } else if attempt == STARTS_MAX {
                return super::note_failure(format!("failed to start node {id}: {why}"));
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    async fn try_start(&self, id: u32) -> Result<(), String> {
        self.note_failures(id);
        let number = self.lives.get() + 1;
        self.lives.set(number);
        let tasks = TaskSet::labelled((number << 8) | u64::from(id));
        let env = self.env_of(tasks.clone());
        env.let_dawdle();
        self.let_be_late(&tasks);
        if self.wrong_by(id) != 0 {
            env.jump_clock(self.wrong_by(id));
            self.note(id, What::Clock { ahead_ms: self.wrong_by(id) });
        }

        let builder = self.on_place(id, |Place { server, .. }| {
            let lost = server.disk.lost_bytes();
            let torn = server.disk.torn_writes();
            let builder = server.boot(env.clone(), tasks.clone());
            let lost = server.disk.lost_bytes() - lost;
            let mut sums = self.sums.borrow_mut();
            sums.lossy_crashes += u64::from(lost > 0);
            sums.bytes_lost += lost;
            sums.reach(super::sometimes::TORN, server.disk.torn_writes() - torn);
            builder
        });
        let builder = match self.net.plug_in(id, &env) {
            Some(pem) => builder.certificates(pem),
            None => builder,
        };

        let node =
            tasks.tag(builder.start()).await.inspect_err(|_| tasks.crash()).map_err(|error| error.to_string())?;
        let runs = self.on_place(id, |place| {
            place.life = Some(Boot { number, closes: Cell::default() });
            place.server.serve(node)
        });

        let stopped = self.stopped.clone();
        let gives_up = self.gives_up(number);
        tasks.spawn_local(async move {
            let ran = tokio::select! {
                biased;
                ran = runs.run() => ran,
                // Drops `run` and calls `shutdown`, like a host program that gets a signal while its node closes.
                () = closes(&runs), if gives_up => runs.shutdown().await,
            };
            let why = ran.err().map_or_else(|| "it was closed".into(), |error| error.to_string());
            let _ = stopped.send((id, number, why));
        });

        self.fault(format!("node {id} is up"));
        self.is_up(id, true);
        Ok(())
    }

    /// Cuts a node's power: ends its network links first, then its disk, then its tasks. Returns whether the node was
    /// up.
    pub(super) fn crash(&self, id: u32) -> bool {
        let lived = self.end(id, Outage::PowerLost);
        if lived {
            self.sums.borrow_mut().crashes += 1;
            self.fault(format!("node {id} loses power"));
        }
        lived
    }

    /// Kills a node's process; unsynced writes survive. Returns whether the node was up.
    pub(super) fn kill(&self, id: u32) -> bool {
        let lived = self.end(id, Outage::Killed);
        if lived {
            self.fault(format!("node {id} is killed"));
        }
        lived
    }

    /// Starts a node's shutdown and cancels it after `cancel_after`; a second shutdown must then finish. Returns
    /// whether the node was up.
    pub(super) async fn close(&self, id: u32, patience: Duration) -> bool {
        let (Some(node), Some(tasks)) = (self.node(id), self.tasks_of(id)) else { return false };
        if let Some(life) = self.nodes.borrow().get(&id).and_then(|place| place.life.as_ref()) {
            life.closes.set(true);
        }
        self.fault(format!("node {id} closes"));
        self.is_up(id, false);

        let given_up = tokio::time::timeout(patience, tasks.tag(node.shutdown())).await.is_err();
        if given_up && tokio::time::timeout(CLOSES, tasks.tag(node.shutdown())).await.is_err() && self.lives(id) {
            super::note_failure(format!("shutdown of node {id} timed out after an earlier shutdown was cancelled"));
        }
        self.kill(id)
    }

    fn on_place<T>(&self, id: u32, act: impl FnOnce(&mut Place) -> T) -> T {
        act(self.nodes.borrow_mut().get_mut(&id).expect("every node has a slot"))
    }

    fn end(&self, id: u32, outage: Outage) -> bool {
        self.note_known(id);
        if self.nodes.borrow_mut().get_mut(&id).and_then(|place| place.life.take()).is_none() {
            return false;
        }
        self.net.cut(id);
        self.on_place(id, |place| place.server.end(outage));
        self.is_up(id, false);
        if !self.options.full {
            // In full mode (QUIC) clients must notice the outage themselves.
            self.cut_clients(id);
        }
        true
    }

    /// Gives a node that is down an empty disk.
    pub(super) fn wipe(&self, id: u32) {
        self.damaged.set(Some(Damage { node: id, at: Instant::now(), disk: true }));
        self.note(id, What::Wiped);
        self.votes.borrow_mut().lose(id);
        self.failed.borrow_mut().remove(&id);
        self.count_failures(id);

        let disk = SimDisk::new(self.env_of(TaskSet::default()), limits(&self.options));
        let went_back = self.on_place(id, |place| {
            (place.server.disk, place.backup) = (disk, None);
            std::mem::take(&mut place.went_back)
        });
        if went_back {
            self.is_ill(id, false);
        }
    }

    /// Takes a backup of a node's disk.
    pub(super) fn back_up(&self, id: u32) {
        self.on_place(id, |place| place.backup = Some(place.server.disk.copy()));
    }

    /// Replaces the disk of a node that is down with its backup, if there is one.
    pub(super) fn go_back(&self, id: u32) {
        let Some(backup) = self.on_place(id, |place| place.backup.take()) else { return };
        let env = self.env_of(TaskSet::default());
        self.on_place(id, |place| {
            (place.server.disk, place.went_back) = (place.server.disk.restart_from(&backup, env), true)
        });
        self.note(id, What::Tampered);
        self.is_ill(id, true);
    }

    /// Flips a bit, chosen by the random number `random`, in one of the node's files whose path contains
    /// `path_contains`. Returns whether there was such a file.
    pub(super) fn flip(&self, id: u32, within: &str, draw: u64) -> bool {
        let mut bit = false;
        self.on_disk(id, |disk| {
            let files: Vec<_> =
                disk.files().into_iter().filter(|(path, len)| *len > 0 && path.contains(within)).collect();
            let Some((path, len)) = usize::try_from(draw).ok().and_then(|draw| files.get(draw % files.len().max(1)))
            else {
                return;
            };

            let byte = (draw >> 8) % len;
            disk.flip_bit(path, byte, u8::try_from(draw >> 40 & 7).unwrap_or(0));
            self.note(id, What::Tampered);
            self.fault(format!("a bit of {path} turns at byte {byte}"));
            bit = true;
        });

        if bit {
            // Damage in a segment stays unnoticed until it is read, so no other node's files may be damaged for the
            // rest of the run.
            let hidden = if within.contains("wal") { Duration::ZERO } else { Duration::from_secs(86_400) };
            let now = Instant::now() + hidden;
            let at = self.damaged.get().filter(|damage| damage.node == id).map_or(now, |damage| damage.at.max(now));
            self.damaged.set(Some(Damage { node: id, at, disk: false }));
        }
        bit
    }

    pub(super) fn unsynced_bytes(&self, node: u32) -> u64 {
        let nodes = self.nodes.borrow();
        let life = nodes.get(&node).filter(|place| place.life.is_some());
        life.map_or(0, |place| place.server.disk.unsynced_bytes())
    }

    /// Calls `act` with a node's disk.
    pub(super) fn on_disk(&self, node: u32, act: impl FnOnce(&SimDisk)) {
        let disk = self.nodes.borrow().get(&node).map(|place| place.server.disk.clone());
        if let Some(disk) = disk {
            act(&disk);
        }
    }

    /// Returns the injected failures of a node's disk so far.
    pub(super) fn failures_of(&self, node: u32) -> Failures {
        self.nodes.borrow().get(&node).map(|place| place.server.disk.failures()).unwrap_or_default()
    }

    /// Adds a `Tampered` event to the history if the node's disk has failed since the last call, so that the checker
    /// accepts damaged files.
    pub(super) fn note_failures(&self, node: u32) {
        let Failures { syncs, writes, reads, .. } = self.failures_of(node);
        let before = self.failed.borrow_mut().insert(node, syncs + writes + reads).unwrap_or(0);
        if syncs + writes + reads > before {
            self.note(node, What::Tampered);
        }
    }

    /// Adds the injected failures of a node's disk to the run's totals. Called once per disk, when it is no longer
    /// used.
    pub(super) fn count_failures(&self, node: u32) {
        let Failures { syncs, writes, reads, .. } = self.failures_of(node);
        let mut sums = self.sums.borrow_mut();
        for (kind, times) in [("sync_error", syncs), ("write_error", writes), ("read_error", reads)] {
            (0..times).for_each(|_| sums.make(kind));
        }
    }

    pub(super) fn jump(&self, node: u32, ms: i64) -> bool {
        let nodes = self.nodes.borrow();
        let Some(Place { server, .. }) = nodes.get(&node).filter(|place| place.life.is_some()) else { return false };
        server.env.jump_clock(ms);
        self.note(node, What::Clock { ahead_ms: server.env.now_ms().wrapping_sub(self.env.now_ms()).cast_signed() });
        ms != 0
    }
}

fn limits(options: &Options) -> SimLimits {
    SimLimits { sync_max: Duration::from_micros(options.storm.sync_us), ..SimLimits::default() }
}

/// Builds a node's config, with log files and segments small enough to be recycled and sealed within a run.
fn config(options: &Options, net: &Net, id: u32) -> Config {
    let small = |n: u32| u16::try_from(n).expect("node count fits in u16");
    let mut config = Config::local(small(id), small(options.nodes));
    config.cluster.name = "sim".into();
    config.cluster.home_groups = 2;
    config.log.wal_file_bytes = options.storm.wal_file_bytes;
    config.log.segment_bytes = options.storm.segment_bytes;
    config.log.free_bytes_min = 1 << 20;
    config.retention.check_ms = 1_000;
    config.listeners.0.clear();

    if let Some(address) = net.address_of(id) {
        (config.node.peer_bind, config.node.control_bind) =
            ((address, net::PEER).into(), (address, net::CONTROL).into());
        for seed in &mut config.cluster.seeds {
            if let Some(address) = net.address_of(seed.id.0) {
                seed.peer = std::net::SocketAddr::new(address, net::PEER).into();
                seed.control = std::net::SocketAddr::new(address, net::CONTROL).into();
            }
        }
        let bind = (address, net::NATIVE).into();
        let native = Listener { anonymous: true, ..Listener::new(ListenerKind::Native, bind) };
        config.listeners.0.push(native);
    }
    config
}
