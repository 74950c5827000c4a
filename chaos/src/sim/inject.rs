//! Injection of faults into a simulated world.

use super::{
    faults::{Fault, Loss, Who},
    net::{ClientPath, Rough},
    world::World,
};
use std::{rc::Rc, time::Duration};

/// Duration in milliseconds of the network partition that stands in for a broken connection when the simulation runs
/// QUIC.
const GAP_MS: u64 = 700;
/// Period of `Fault::Stutter` in milliseconds: the node is paused once per period, as under a CPU quota.
const BEAT_MS: u64 = 100;
/// Time allowed for a replica that failed twice to wait out its restart back-off and return.
const STAYS_OUT: Duration = Duration::from_secs(12);
/// Time for which a node counts as impaired after a read error or a flipped bit, so that a damaged replica can be
/// replaced.
const RECOVERS: Duration = Duration::from_secs(20);

/// The nodes that `Fault::Choose` gave the roles in a partition: leader, first and second follower.
#[derive(Default)]
pub(super) struct Chosen {
    partition: u32,
    /// Incarnation of the leader, which distinguishes a restarted leader from the one that was chosen.
    life: Option<u64>,
    nodes: Vec<u32>,
}

impl Chosen {
    fn node(&self, who: Who) -> Option<u32> {
        match who {
            Who::Node(node) => Some(node),
            Who::Role(role) => self.nodes.get(role as usize).copied(),
        }
    }

    /// Assigns the roles to the partition's voters, leader first. If there is no leader, chooses no node and returns
    /// false.
    fn choose(&mut self, world: &World, partition: u32, draw: u64) -> bool {
        *self = Chosen { partition, ..Chosen::default() };
        let Some((life, leader)) = world.leading(partition) else { return false };

        let mut nodes: Vec<u32> = world.voters_of(partition).into_iter().filter(|node| *node != leader).collect();
        if !draw.is_multiple_of(2) {
            nodes.reverse();
        }
        nodes.insert(0, leader);

        world.fault(format!("roles in partition {partition}: {nodes:?}"));
        (self.life, self.nodes) = (Some(life), nodes);
        true
    }

    async fn change(&mut self, world: &World, ms: u64) -> bool {
        for _ in 0..ms {
            if let Some((life, leader)) = world.leading(self.partition)
                && Some(life) != self.life
                && let Some(place) = self.nodes.iter().position(|node| *node == leader)
            {
                self.life = Some(life);
                self.nodes.swap(0, place);
                world.fault(format!("roles now: {:?}", self.nodes));
                return true;
            }
            wait(1).await;
        }
        false
    }
}

pub(super) async fn wait(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Injects a fault and waits until it is over. If the fault had an effect, adds it to the run's counters and returns
/// true.
pub(super) async fn make(world: &Rc<World>, chosen: &mut Chosen, fault: &Fault) -> bool {
    world.fault(serde_json::to_string(fault).unwrap_or_default());
    let bit = bite(world, chosen, fault.clone()).await;
    if bit {
        world.sums.borrow_mut().make(fault.name());
    }
    bit
}

async fn bite(world: &Rc<World>, chosen: &mut Chosen, fault: Fault) -> bool {
    match fault {
        Fault::Crash { node, down_ms } => crash(world, node, down_ms).await,
        Fault::CrashLeader { partition, down_ms } => match world.leader_of(partition) {
            Some(node) => crash(world, node, down_ms).await,
            None => {
                wait(down_ms).await;
                false
            }
        },
        Fault::Kill { node, down_ms } => {
            let bit = world.kill(node);
            wait(down_ms).await;
            world.start(node).await;
            bit
        }
        Fault::Blackout { down_ms } => {
            until_unsynced(world, 1).await;
            let down = world.everybody().filter(|node| world.crash(*node)).count();
            world.sums.borrow_mut().blackouts += u64::from(down > 1);
            wait(down_ms).await;
            for node in world.everybody() {
                world.start(node).await;
            }
            down > 1
        }
        Fault::Alone { node, clients, ms } => {
            world.isolate(node);
            if clients {
                world.part_clients(node, true);
            }
            let pairs = others(world, &[node]).into_iter().map(|other| (node, other)).collect();
            let bit = parted(world, pairs, ms).await;
            world.part_clients(node, false);
            bit
        }
        Fault::OneWay { from, to, ms } => {
            world.block(from, to);
            parted(world, vec![(from, to)], ms).await
        }
        Fault::Bridge { node, ms } => {
            let others = others(world, &[node]);
            let (left, right) = others.split_at(others.len() / 2);
            let pairs: Vec<_> = left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))).collect();
            pairs.iter().for_each(|(a, b)| world.partition(*a, *b));
            parted(world, pairs, ms).await
        }
        Fault::Break { from, to } => {
            if world.options.full {
                // QUIC connections survive a shorter gap.
                world.partition(from, to);
                world.part_clients(from, true);
                let bit = parted(world, vec![(from, to)], GAP_MS).await;
                world.part_clients(from, false);
                return bit;
            }
            world.net.break_connection(from, to);
            world.cut_clients(from);
            world.lives(from) && world.lives(to)
        }
        Fault::Slow { jitter_ms, break_one_in, ms } => {
            let usual = world.options.storm.usual();
            world.net.be(Rough { jitter_ms: usual.jitter_ms.max(jitter_ms), break_one_in, ..usual });
            world.is_rough(0, 0, true);
            wait(ms).await;
            world.net.be(usual);
            world.is_rough(0, 0, false);
            jitter_ms > usual.jitter_ms || break_one_in > 0
        }
        Fault::LinkQuality { from, to, jitter_ms, lost, twice, late, ms } => {
            let rough = Rough { jitter_ms, lost, twice, late, ..Rough::default() };
            world.net.be_between(from, to, rough);
            // In frames mode all links share one quality.
            let (from, to) = if world.options.full { (from, to) } else { (0, 0) };
            world.is_rough(from, to, true);
            wait(ms).await;
            world.net.be_between(from, to, world.options.storm.usual());
            world.is_rough(from, to, false);
            // In frames mode only the jitter has an effect.
            jitter_ms > 0 || world.options.full && lost + twice + late > 0
        }
        Fault::Pause { node, ms } => {
            let Some(tasks) = world.tasks_of(node) else { return false };
            tasks.pause();
            world.is_ill(node, true);
            wait(ms).await;
            tasks.resume();
            world.is_ill(node, false);
            true
        }
        Fault::Together { faults } => {
            // Each fault gets its own role assignment.
            let alone = async |fault: &Fault| Box::pin(make(world, &mut Chosen::default(), fault)).await;
            let bit = futures_util::future::join_all(faults.iter().map(alone)).await;
            bit.into_iter().filter(|bit| *bit).count() > 1
        }
        Fault::Stall { node, ms } => {
            world.on_disk(node, |disk| disk.stall(Duration::from_millis(ms)));
            world.is_ill_for(node, Duration::from_millis(ms));
            world.lives(node)
        }
        Fault::Full { node, ms } => {
            let refused = || world.failures_of(node).full;
            let before = refused();
            world.on_disk(node, |disk| disk.fill_up(true));
            world.is_ill(node, true);
            wait(ms).await;
            world.on_disk(node, |disk| disk.fill_up(false));
            world.is_ill(node, false);
            refused() > before
        }
        Fault::NoFiles { node, ms } => {
            world.on_disk(node, |disk| disk.run_out_of_files(Duration::from_millis(ms)));
            world.is_ill_for(node, Duration::from_millis(ms));
            wait(ms).await;
            world.lives(node)
        }
        // These faults are counted only when the disk really fails, by `World::count_failures`.
        Fault::SyncError { node } => {
            world.on_disk(node, |disk| disk.fail_next_sync());
            false
        }
        Fault::WriteError { node } => {
            world.on_disk(node, |disk| disk.fail_next_write());
            false
        }
        Fault::ReadError { node } => {
            world.on_disk(node, |disk| disk.fail_next_read());
            world.is_ill_for(node, RECOVERS);
            // The next read may come much later, as when a replica is opened again.
            let world = world.clone();
            let before = world.failures_of(node).reads;
            tokio::task::spawn_local(async move {
                while world.failures_of(node).reads <= before {
                    wait(100).await;
                }
                world.is_ill_for(node, RECOVERS);
            });
            false
        }
        Fault::Jump { node, by_ms } => world.jump(node, by_ms),
        Fault::Flip { node, within, draw, down_ms } => {
            let bit = world.flip(node, &within, draw);
            world.is_ill_for(node, RECOVERS);
            world.crash(node);
            wait(down_ms).await;
            world.start(node).await;
            bit
        }
        Fault::Wipe { node, down_ms } => {
            let bit = world.crash(node);
            world.wipe(node);
            wait(down_ms).await;
            world.start(node).await;
            bit
        }
        Fault::WipeNext { draw, within_ms, down_ms } => {
            for _ in 0..within_ms {
                if let Some(node) = world.next_to_lose(draw) {
                    world.fault(format!("node {node} is next to lose its disk"));
                    return Box::pin(bite(world, chosen, Fault::Wipe { node, down_ms })).await;
                }
                wait(1).await;
            }
            false
        }
        Fault::Deaf { process, ms } => world.deafen(process, Duration::from_millis(ms)).await,
        Fault::Transfer { partition, unreachable } => transfer(world, partition, unreachable).await,
        Fault::Stutter { node, stand_ms, ms } => {
            let mut bit = false;
            for _ in 0..ms / BEAT_MS {
                if let Some(tasks) = world.tasks_of(node) {
                    tasks.pause();
                    wait(stand_ms.min(BEAT_MS)).await;
                    tasks.resume();
                    bit = true;
                }
                wait(BEAT_MS.saturating_sub(stand_ms)).await;
            }
            bit
        }
        Fault::Fail { node, apart_ms, ms } => {
            world.is_ill_for(node, STAYS_OUT + Duration::from_millis(ms));
            let first = fail(world, node, apart_ms).await;
            wait(ms).await;
            first && fail(world, node, apart_ms).await
        }
        Fault::Close { node, patience_ms, down_ms } => {
            let bit = world.close(node, Duration::from_millis(patience_ms)).await;
            wait(down_ms).await;
            world.start(node).await;
            bit
        }
        Fault::Choose { partition, draw } => chosen.choose(world, partition, draw),
        Fault::ChooseAgain { ms } => chosen.change(world, ms).await,
        Fault::Cut { node, .. }
        | Fault::Join { node }
        | Fault::Down { node, .. }
        | Fault::Drag { node, .. }
        | Fault::BackUp { node } => match chosen.node(node) {
            Some(node) => lasting(world, node, &fault),
            None => false,
        },
        Fault::Lag { node, ms } => {
            let Some(node) = chosen.node(node) else { return false };
            for (_, way) in &*world.ways.borrow() {
                if let ClientPath::Frames(dialer) = way {
                    dialer.lag(node, Duration::from_millis(ms));
                }
            }
            world.is_ill_for(node, Duration::from_millis(ms));
            !world.options.full
        }
        Fault::Up { node } => {
            let Some(node) = chosen.node(node) else { return false };
            let bit = !world.lives(node);
            world.start(node).await;
            bit
        }
    }
}

/// Injects a fault that lasts until another undoes it; returns whether the node was up.
fn lasting(world: &World, node: u32, fault: &Fault) -> bool {
    let lives = world.lives(node);
    match fault {
        Fault::Cut { clients, .. } => {
            world.sums.borrow_mut().partitions += u64::from(lives);
            world.isolate(node);
            if *clients {
                world.part_clients(node, true);
            }
        }
        Fault::Join { .. } => {
            others(world, &[node]).into_iter().for_each(|other| world.heal_between(node, other));
            world.part_clients(node, false);
        }
        Fault::Down { loses: Loss::Process, .. } => drop(world.kill(node)),
        Fault::Down { loses, .. } => {
            world.crash(node);
            match loses {
                Loss::Disk => world.wipe(node),
                Loss::SinceBackup => world.go_back(node),
                Loss::Process | Loss::Power => {}
            }
        }
        Fault::BackUp { .. } => world.back_up(node),
        Fault::Drag { within, times, .. } => {
            world.on_disk(node, |disk| disk.drag(within, *times));
            world.is_dragged(node, *times > 1);
        }
        _ => unreachable!("not a lasting fault"),
    }

    lives
}

/// Fails all replicas of a node; returns whether there were any.
async fn fail(world: &World, node: u32, apart_ms: u64) -> bool {
    let Some(lives) = world.node(node) else { return false };
    let groups: Vec<_> = lives.controller().metadata().groups.keys().copied().collect();
    let mut bit = false;
    for group in groups {
        if lives.fail_replica(group) {
            bit = true;
            wait(apart_ms).await;
        }
    }
    bit
}

async fn crash(world: &World, node: u32, down_ms: u64) -> bool {
    until_unsynced(world, node).await;
    let bit = world.crash(node);
    wait(down_ms).await;
    world.start(node).await;
    bit
}

/// Waits up to 100 ms until a node has unsynced writes, so that a crash loses data.
async fn until_unsynced(world: &World, node: u32) {
    for _ in 0..100 {
        if world.unsynced_bytes(node) > 0 {
            return;
        }
        wait(1).await;
    }
}

fn others(world: &World, than: &[u32]) -> Vec<u32> {
    world.everybody().filter(|node| !than.contains(node)).collect()
}

/// Waits `ms`, then reconnects these pairs of nodes and no others. If both nodes of some pair were up, counts a network
/// partition and returns true.
async fn parted(world: &World, pairs: Vec<(u32, u32)>, ms: u64) -> bool {
    let bit = pairs.iter().any(|(a, b)| world.lives(*a) && world.lives(*b));
    world.sums.borrow_mut().partitions += u64::from(bit);
    wait(ms).await;
    pairs.iter().for_each(|(a, b)| world.heal_between(*a, *b));
    bit
}

async fn transfer(world: &Rc<World>, partition: u32, unreachable: bool) -> bool {
    let Some(from) = world.leader_of(partition) else { return false };
    let to = from % world.options.nodes + 1;
    if unreachable {
        world.sums.borrow_mut().partitions += u64::from(world.lives(to));
        world.partition(from, to);
    }

    let asked = super::clients::transfer(world, partition, to);
    let done = tokio::time::timeout(Duration::from_secs(3), asked).await.unwrap_or(false);
    if unreachable {
        world.heal_between(from, to);
    }
    done || unreachable
}
