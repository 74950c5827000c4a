//! The nemesis: injects one fault after the other, drawn by the seed from the schedule's kinds of fault, or listed in a
//! script.
//!
//! A step is a fault with the delay before it. A role names a node as a partition's leader or follower.

use super::{
    FaultPattern,
    coverage::{DATA_LOSS_CRASHES_MIN, NETWORK_PARTITIONS_MIN},
    faults::{Fault, NodeRef, OutageKind, Role, Step},
    inject::{self, RoleAssignment},
    net::NetworkQuality,
    schedule::{FaultKind, FaultSchedule},
    storage::draw_damage,
    world::World,
};
use std::rc::Rc;

/// Weight of `FaultKind::Extended` in the extended and brief patterns.
const EXTENDED_FAULT_WEIGHT: usize = 8;

/// Injects faults until the fault phase ends, then heals the cluster.
pub(super) async fn run(world: Rc<World>) {
    let mut roles = RoleAssignment::default();
    world.net.set_quality(world.options.schedule.baseline_network());
    match world.options.script.clone() {
        Some(script) => run_steps(&world, &mut roles, &script).await,
        None if world.options.pattern == FaultPattern::Brief => inject_short_fault_burst(&world, &mut roles).await,
        None => inject_random_faults(&world, &mut roles).await,
    }

    world.heal();
    world.net.set_quality(NetworkQuality::default());
    for node in world.node_ids() {
        world.set_slow_disk(node, false);
        world.with_disk(node, |disk| {
            disk.fill_up(false);
            disk.clear_pending_failures();
            disk.slow_down_syncs("", 1);
        });
    }

    for node in world.node_ids() {
        world.start(node).await;
    }
}

async fn run_steps(world: &Rc<World>, roles: &mut RoleAssignment, steps: &[Step]) {
    for Step { pause_ms, fault } in steps {
        inject::sleep_ms(*pause_ms).await;
        inject::inject_fault(world, roles, fault).await;
    }
}

async fn inject_random_faults(world: &Rc<World>, roles: &mut RoleAssignment) {
    let schedule = world.options.schedule.clone();
    let mut pool = Vec::new();
    while !world.faults_stopped() {
        if pool.is_empty() {
            pool = schedule.weighted_fault_kinds();
            if world.options.pattern == FaultPattern::Extended {
                pool.extend([FaultKind::Extended; EXTENDED_FAULT_WEIGHT]);
            }
            pool.extend(perturbation_kinds(&schedule));
        }

        let kind = usize::try_from(world.env.random_below(pool.len() as u64)).unwrap_or(0);
        let kind = underrepresented_fault_kind(world).unwrap_or_else(|| pool.swap_remove(kind));
        let mut steps = match kind {
            FaultKind::Sequence => draw_fault_sequence(world, &schedule),
            // Peers detect a restored backup in the handshake, which frames mode does not have.
            FaultKind::RestoreBackup if world.options.full_mode && world.can_lose_any_disk() => {
                draw_backup_restore(world)
            }
            kind => expand_to_steps(world, draw_fault(world, kind)),
        };

        if let Some(first) = steps.first_mut() {
            first.pause_ms += random_between(world, schedule.pause_ms.0, schedule.pause_ms.1);
        }
        record_and_run_steps(world, roles, steps).await;
    }
}

/// Returns the extra kinds of fault for a simulation with perturbations; none if the schedule has fault sequences,
/// since it then targets a single weakness.
fn perturbation_kinds(schedule: &FaultSchedule) -> &'static [FaultKind] {
    let has_more = !schedule.perturbations.is_disabled() && schedule.sequences.is_empty() && !schedule.is_degraded();
    if has_more {
        &[
            FaultKind::CpuThrottle,
            FaultKind::CpuThrottle,
            FaultKind::CancelShutdown,
            FaultKind::FailReplicas,
            FaultKind::FdExhaustion,
            FaultKind::RestoreBackup,
        ]
    } else {
        &[]
    }
}

/// Injects the faults of `steps`, and records them so that the run can be saved as a script.
async fn record_and_run_steps(world: &Rc<World>, roles: &mut RoleAssignment, steps: Vec<Step>) {
    world.drawn_faults.borrow_mut().extend(steps.iter().cloned());
    run_steps(world, roles, &steps).await;
}

/// Runs the brief pattern: a disk loss in three of four runs, then a few faults close together.
async fn inject_short_fault_burst(world: &Rc<World>, roles: &mut RoleAssignment) {
    let pause_ms = random_between(world, 300, 3_000);
    let assign_roles = Fault::AssignRoles { partition: random_partition(world), random: world.env.random_below(2) };
    let mut steps = vec![Step { pause_ms, fault: assign_roles }];
    if world.env.random_below(4) > 0 {
        let node = NodeRef::Role(random_choice(world, &[Role::Leader, Role::FirstFollower, Role::SecondFollower]));
        steps.push(Step { pause_ms: 10, fault: Fault::Down { node, loses: OutageKind::Disk } });
        steps.push(Step { pause_ms: random_choice(world, &[20, 300, 1_500]), fault: Fault::Up { node } });
    }
    record_and_run_steps(world, roles, steps).await;

    let mut pool = world.options.schedule.weighted_fault_kinds();
    pool.extend([FaultKind::Extended; EXTENDED_FAULT_WEIGHT]);
    pool.extend(perturbation_kinds(&world.options.schedule));

    for _ in 0..=world.env.random_below(3) {
        let draw_any = || draw_fault(world, random_choice(world, &pool));
        let fault = match world.env.random_below(4) {
            0 => {
                // Three replicas cannot survive the loss of two disks at once.
                let first = draw_any();
                let second =
                    std::iter::repeat_with(draw_any).find(|second| !(wipes_disk(&first) && wipes_disk(second)));
                Fault::Concurrent { faults: [Some(first), second].into_iter().flatten().collect() }
            }
            _ => draw_any(),
        };
        record_and_run_steps(
            world,
            roles,
            vec![Step { pause_ms: random_choice(world, &[0, 30, 150, 500, 1_500]), fault }],
        )
        .await;
    }
}

fn wipes_disk(fault: &Fault) -> bool {
    match fault {
        Fault::Concurrent { faults } => faults.iter().any(wipes_disk),
        fault => matches!(fault, Fault::Wipe { .. }),
    }
}

/// Turns a fault into steps. In the extended pattern a disk loss is usually followed by more, each as soon as the lost
/// voters are replaced.
fn expand_to_steps(world: &World, fault: Fault) -> Vec<Step> {
    let extra_wipes = if world.options.pattern == FaultPattern::Extended && matches!(fault, Fault::Wipe { .. }) {
        world.env.random_below(4)
    } else {
        0
    };
    let next = |_| {
        let fault = Fault::WipeNext {
            random: world.env.random_below(1_000),
            timeout_ms: 15_000,
            down_ms: random_between(world, 20, 1_000),
        };
        Step { pause_ms: random_between(world, 0, 300), fault }
    };
    let follow_ups: Vec<_> = (0..extra_wipes).map(next).collect();
    [Step { pause_ms: 0, fault }].into_iter().chain(follow_ups).collect()
}

/// Draws steps that back up a node's disk, restart the node, and restore the backup. Peers then reject the node, so the
/// last steps wipe its disk, as their error message advises.
fn draw_backup_restore(world: &World) -> Vec<Step> {
    let node = NodeRef::Node(random_node(world));
    let restart = |(pause_ms, loses)| {
        [Step { pause_ms, fault: Fault::Down { node, loses } }, Step { pause_ms: 100, fault: Fault::Up { node } }]
    };
    let outages = [
        (0, OutageKind::Process),
        (3_000, OutageKind::SinceBackup),
        (random_between(world, 500, 3_000), OutageKind::Disk),
    ];
    [Step { pause_ms: 0, fault: Fault::BackUp { node } }]
        .into_iter()
        .chain(outages.into_iter().flat_map(restart))
        .collect()
}

/// Draws one of the schedule's fault sequences, and randomises its partition, follower order and delays.
fn draw_fault_sequence(world: &World, schedule: &FaultSchedule) -> Vec<Step> {
    let index = usize::try_from(world.env.random_below(schedule.sequences.len() as u64)).unwrap_or(0);
    let mut steps = schedule.sequences.get(index).cloned().unwrap_or_default();
    let loses_disk = |step: &Step| matches!(step.fault, Fault::Down { loses: OutageKind::Disk, .. });
    if steps.iter().any(loses_disk) && !world.can_lose_any_disk() {
        return vec![Step { pause_ms: 0, fault: draw_fault(world, FaultKind::BreakConnections) }];
    }

    for step in &mut steps {
        let spread = step.pause_ms * schedule.delay_jitter_percent / 100;
        step.pause_ms = random_between(world, step.pause_ms - spread, step.pause_ms + spread + 1);
        if let Fault::AssignRoles { partition, random } = &mut step.fault {
            (*partition, *random) = (random_partition(world), world.env.random_below(2));
        }
    }
    steps
}

/// Returns a leader crash or a network partition if the run has had too few so far to reach its required
/// minimum of them. Aims a little higher, so that the minimum is reached well before the end.
fn underrepresented_fault_kind(world: &World) -> Option<FaultKind> {
    let total = world.options.seconds.max(1) * 1_000_000;
    let due = |min: u64| min * world.now_us() / total;
    let coverage = world.coverage.borrow();
    match () {
        () if world.options.seconds < 60 || world.options.schedule.is_degraded() => None,
        () if coverage.lossy_crashes < due(DATA_LOSS_CRASHES_MIN + 2) => Some(FaultKind::CrashLeader),
        () if coverage.partitions < due(NETWORK_PARTITIONS_MIN + 1) => Some(FaultKind::Isolate),
        () => None,
    }
}

fn draw_fault(world: &World, kind: FaultKind) -> Fault {
    match kind {
        FaultKind::Crash => Fault::Crash { node: random_node(world), down_ms: random_downtime_ms(world) },
        FaultKind::CrashLeader => {
            Fault::CrashLeader { partition: random_partition(world), down_ms: random_downtime_ms(world) }
        }
        FaultKind::Blackout => Fault::Blackout { down_ms: random_between(world, 100, 1_000) },
        FaultKind::Isolate => Fault::Isolate {
            node: random_node(world),
            clients: world.env.random_below(2) == 0,
            ms: random_between(world, 300, 4_000),
        },
        FaultKind::OneWay => {
            let (from, to) = random_node_pair(world);
            Fault::OneWay { from, to, ms: random_between(world, 300, 3_000) }
        }
        FaultKind::BreakConnections => {
            let (from, to) = random_node_pair(world);
            Fault::BreakConnections { from, to }
        }
        FaultKind::DiskStall => Fault::DiskStall { node: random_node(world), ms: random_between(world, 50, 1_500) },
        FaultKind::ClockJump => {
            let by_ms = i64::try_from(world.env.random_below(20_000)).unwrap_or(0) - 10_000;
            Fault::ClockJump { node: random_node(world), by_ms }
        }
        FaultKind::IsolateClient => {
            let process =
                21 + u32::try_from(world.env.random_below(world.options.schedule.members.into())).unwrap_or(0);
            Fault::IsolateClient { process, ms: random_between(world, 1_000, 6_000) }
        }
        FaultKind::BitFlip => match world.env.random_below(6) {
            0 | 1 => draw_bit_flip(world, ".seg"),
            2 => draw_bit_flip(world, ".shared"),
            _ => draw_bit_flip(world, ".wal"),
        },
        FaultKind::Degrade => super::degradations::draw(world),
        FaultKind::Damage => draw_damage(world),
        FaultKind::Wipe => match world.pick_node_to_damage() {
            Some(node) => Fault::Wipe { node, down_ms: random_between(world, 100, 2_000) },
            None => Fault::BreakConnections { from: 2, to: 1 },
        },
        FaultKind::CpuThrottle => Fault::CpuThrottle {
            node: random_node(world),
            paused_ms: random_between(world, 30, 81),
            ms: random_between(world, 1_000, 5_000),
        },
        FaultKind::FailReplicas => Fault::FailReplicas {
            node: random_node(world),
            interval_ms: random_between(world, 0, 10),
            ms: random_between(world, 500, 2_000),
        },
        FaultKind::CancelShutdown => Fault::CancelShutdown {
            node: random_node(world),
            cancel_after_ms: random_between(world, 0, 1_000),
            down_ms: random_between(world, 20, 1_000),
        },
        FaultKind::FdExhaustion => {
            Fault::FdExhaustion { node: random_node(world), ms: random_between(world, 100, 3_000) }
        }
        FaultKind::Rare | FaultKind::Sequence | FaultKind::RestoreBackup => draw_rare_fault(world),
        FaultKind::Extended => draw_extended_fault(world),
    }
}

/// Draws one of the faults that only `FaultKind::Extended` adds.
fn draw_extended_fault(world: &World) -> Fault {
    match world.env.random_below(12) {
        0..3 => Fault::Pause { node: random_node(world), ms: random_between(world, 100, 4_000) },
        3 | 4 => draw_link_quality(world),
        5 => Fault::WriteError { node: random_node(world) },
        6 => Fault::ReadError { node: random_node(world) },
        7 => {
            let by_ms = i64::try_from(world.env.random_below(1_200_000)).unwrap_or(0) - 600_000;
            Fault::ClockJump { node: random_node(world), by_ms }
        }
        8 | 9 => draw_fault(world, FaultKind::Wipe),
        _ => Fault::Concurrent { faults: vec![draw_combinable_fault(world), draw_combinable_fault(world)] },
    }
}

fn draw_link_quality(world: &World) -> Fault {
    // One direction of one link, everything that one node sends, or all links.
    let (from, to) = match world.env.random_below(3) {
        0 => random_node_pair(world),
        1 => (random_node(world), 0),
        _ => (0, 0),
    };
    let per_thousand = |max: u64| u16::try_from(world.env.random_below(max)).unwrap_or(0);
    let lost = per_thousand(300);
    let duplicated = per_thousand(200);
    let delayed = per_thousand(200);
    Fault::LinkQuality {
        from,
        to,
        jitter_ms: random_between(world, 0, 80),
        lost,
        duplicated,
        delayed,
        ms: random_between(world, 1_000, 6_000),
    }
}

/// Draws a fault that can be combined with any other.
fn draw_combinable_fault(world: &World) -> Fault {
    match world.env.random_below(7) {
        0 => Fault::Pause { node: random_node(world), ms: random_between(world, 300, 3_000) },
        1 => Fault::Kill { node: random_node(world), down_ms: random_downtime_ms(world) },
        2 => draw_fault(world, FaultKind::Crash),
        3 => draw_fault(world, FaultKind::CrashLeader),
        4 => draw_fault(world, FaultKind::Isolate),
        5 => Fault::DiskFull { node: random_node(world), ms: random_between(world, 500, 5_000) },
        _ => draw_fault(world, FaultKind::DiskStall),
    }
}

fn draw_bit_flip(world: &World, path_contains: &str) -> Fault {
    let node = random_node(world);
    let random = world.env.random_u64() >> 1;
    Fault::BitFlip { node, path_contains: path_contains.to_owned(), random, down_ms: random_downtime_ms(world) }
}

fn draw_rare_fault(world: &World) -> Fault {
    match world.env.random_below(12) {
        0 => Fault::Kill { node: random_node(world), down_ms: random_downtime_ms(world) },
        1 => Fault::Bridge { node: random_node(world), ms: random_between(world, 300, 3_000) },
        2 => Fault::SlowNetwork {
            jitter_ms: random_between(world, 10, 60),
            break_one_in: 200,
            ms: random_between(world, 500, 3_000),
        },
        3 => Fault::DiskFull { node: random_node(world), ms: random_between(world, 500, 3_000) },
        4 => Fault::SyncError { node: random_node(world) },
        5 => Fault::TransferLeader { partition: random_partition(world), unreachable: false },
        6 | 7 => Fault::TransferLeader { partition: random_partition(world), unreachable: true },
        8 | 9 => draw_fault(world, FaultKind::IsolateClient),
        10 => draw_bit_flip(world, ".wal"),
        _ => draw_fault(world, FaultKind::Wipe),
    }
}

pub(super) fn random_choice<T: Copy>(world: &World, choices: &[T]) -> T {
    choices[usize::try_from(world.env.random_below(choices.len() as u64)).unwrap_or(0)]
}

pub(super) fn random_between(world: &World, min: u64, max: u64) -> u64 {
    min + world.env.random_below(max - min)
}

/// Draws a node's downtime in milliseconds, now and then too short for its peers to suspect a failure.
pub(super) fn random_downtime_ms(world: &World) -> u64 {
    let max = if world.env.random_below(3) == 0 { 300 } else { 2_500 };
    random_between(world, 20, max)
}

pub(super) fn random_node(world: &World) -> u32 {
    random_choice(world, world.node_ids().as_slice())
}

fn random_partition(world: &World) -> u32 {
    u32::try_from(world.env.random_below(world.options.partitions.into())).unwrap_or(0)
}

/// Draws two different nodes.
fn random_node_pair(world: &World) -> (u32, u32) {
    let from = random_node(world);
    let others = world.node_ids().len().saturating_sub(1).max(1);
    let steps = 1 + world.env.random_below(others as u64);
    (from, (0..steps).fold(from, |node, _| world.next_node(node)))
}
