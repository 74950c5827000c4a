//! Long faults that leave a working majority. The checker requires progress throughout, and true health reports.

use super::{
    faults::Fault,
    inject::{RoleAssignment, inject_fault, sleep_ms},
    nemesis::{random_between, random_choice, random_node},
    net::{CONTROL_PORT, PEER_PORT},
    world::World,
};
use crate::history::EventKind;
use highwater::{
    api::{DescribeHealth, HealthReport, Message, Problem, ProblemCause, RiskCause, SafeToStop},
    types::NodeId,
    wire::Connection as _,
};
use highwater_harness::health::{SAMPLE_TIMEOUT, call};
use serde::{Deserialize, Serialize};
use std::{net::SocketAddr, rc::Rc, time::Duration};

/// Time after the start or end of a fault by which the nodes must have noticed.
const DETECTION_MS: u64 = 10_000;
/// Time by which the voters of a cluster without faults must be spread over its racks.
const SPREADING_MS: u64 = 20_000;
/// The time that a commit may take over narrow links, on which the workload queues up.
const NARROW_LINK_COMMIT_MS: u64 = 4_000;

/// What a [`Fault::Degrade`] degrades.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Degradation {
    /// Each sync of a node takes this many milliseconds longer; node 0 stands for all.
    SlowSyncs { node: u32, sync_ms: u64 },
    /// A node's process is paused.
    LongPause { node: u32 },
    /// In full mode, the links to and from a node carry this many kilobits per second; node 0 stands for all.
    NarrowLinks { node: u32, kbit: u32 },
    /// In full mode, nothing reaches one port of a node.
    BlockedPort { node: u32, port: u16 },
    /// Two nodes do not reach each other.
    CutLink { node: u32, other: u32 },
    /// All nodes in a node's rack are killed.
    LostRack { node: u32 },
}

/// The node that is killed during a degradation. It starts again when that ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stop {
    /// No node.
    None,
    /// This node, whether or not a majority remains.
    Node(u32),
    /// Each node that any node calls safe to stop, one after the other, starting the search with this one.
    WhileSafe(u32),
}

impl Degradation {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::SlowSyncs { .. } => "slow_syncs",
            Self::LongPause { .. } => "long_pause",
            Self::NarrowLinks { .. } => "narrow_links",
            Self::BlockedPort { .. } => "blocked_port",
            Self::CutLink { .. } => "cut_link",
            Self::LostRack { .. } => "lost_rack",
        }
    }
}

pub(super) fn draw(world: &World) -> Fault {
    let node = random_node(world);
    let one_or_all = random_choice(world, &[node, 0]);
    let kinds = if world.options.schedule.racks.is_empty() { 8 } else { 11 };
    let how = match world.env.random_below(kinds) {
        0..3 => Degradation::SlowSyncs { node: one_or_all, sync_ms: random_choice(world, &[150, 450, 1_000, 2_000]) },
        3 => Degradation::LongPause { node },
        4 => Degradation::NarrowLinks { node: one_or_all, kbit: random_choice(world, &[256, 1_000, 4_000]) },
        5 | 6 => Degradation::BlockedPort { node, port: random_choice(world, &[PEER_PORT, CONTROL_PORT]) },
        7 => Degradation::CutLink { node, other: world.next_node(node) },
        _ => Degradation::LostRack { node },
    };
    let other = random_node(world);
    let stop = random_choice(world, &[Stop::None, Stop::Node(other), Stop::WhileSafe(other), Stop::WhileSafe(other)]);
    Fault::Degrade { how, stop, ms: random_between(world, 25_000, 65_000) }
}

pub(super) async fn inject(world: &Rc<World>, how: Degradation, stop: Stop, ms: u64) -> bool {
    let _permit = world.degradation.acquire().await;
    if world.faults_stopped() {
        return false;
    }

    if matches!(how, Degradation::LostRack { .. }) {
        // A new cluster first has to move its own voters apart.
        sleep_ms(SPREADING_MS).await;
        check_health(world, |report| report.risks.iter().all(|risk| risk.cause != RiskCause::SameRack)).await;
    }

    let stopping = async {
        sleep_ms(DETECTION_MS).await;
        // One fault leaves a quorum everywhere, so each node that it has not hit must serve.
        if matches!(how, Degradation::SlowSyncs { .. } | Degradation::LostRack { .. } | Degradation::CutLink { .. }) {
            check_health(world, |report| !report.may_be_stale()).await;
        }
        match stop {
            Stop::None => {}
            Stop::Node(node) => drop(world.kill(node)),
            Stop::WhileSafe(first) => stop_while_safe(world, first).await,
        }
        std::future::pending().await
    };
    let had_effect = tokio::select! {
        biased;
        had_effect = degrade(world, how, ms) => had_effect,
        never = stopping => never,
    };

    for node in world.node_ids() {
        world.start(node).await;
    }
    sleep_ms(DETECTION_MS).await;
    // A request that has failed during the fault is rightly reported for some time after it.
    let is_past = |problem: &Problem| problem.cause == ProblemCause::UnreportedFailure;
    check_health(world, |report| report.is_healthy() && report.problems.iter().all(is_past)).await;
    had_effect
}

async fn degrade(world: &Rc<World>, how: Degradation, ms: u64) -> bool {
    let nodes = |node: u32| world.node_ids().filter(move |other| node == 0 || *other == node);
    let slow_down = async |commit_ms| {
        world.record(0, EventKind::Slowed { commit_ms });
        world.slow_commit_ms.set(commit_ms);
        sleep_ms(ms).await;
        world.slow_commit_ms.set(0);
        world.record(0, EventKind::Slowed { commit_ms: 0 });
    };

    match how {
        Degradation::SlowSyncs { node, sync_ms } => {
            let delay = |ms| {
                nodes(node).for_each(|node| world.with_disk(node, |disk| disk.delay_syncs(Duration::from_millis(ms))))
            };
            delay(sync_ms);
            slow_down(2 * sync_ms).await;
            delay(0);
        }
        Degradation::LongPause { node } => {
            return inject_fault(world, &mut RoleAssignment::default(), &Fault::Pause { node, ms }).await;
        }
        Degradation::NarrowLinks { node, kbit } => {
            let Some(wire) = world.net.wire() else { return false };
            let addresses = |node| nodes(node).filter_map(|node| world.net.address_of(node));
            for (one, other) in addresses(node).flat_map(|one| addresses(0).map(move |other| (one, other))) {
                wire.limit_rate(one, other, kbit * 1_000);
                wire.limit_rate(other, one, kbit * 1_000);
            }
            slow_down(NARROW_LINK_COMMIT_MS).await;
            wire.remove_rate_limits();
        }
        Degradation::BlockedPort { node, port } => {
            let Some((wire, address)) = world.net.wire().zip(world.net.address_of(node)) else { return false };
            wire.block_port(SocketAddr::new(address, port));
            world.set_link_degraded(0, node, true);
            sleep_ms(ms).await;
            wire.unblock_port(SocketAddr::new(address, port));
            world.set_link_degraded(0, node, false);
        }
        Degradation::CutLink { node, other } => {
            world.partition(node, other);
            sleep_ms(ms).await;
            world.heal_between(node, other);
        }
        Degradation::LostRack { node } => {
            let rack_of = |node: u32| world.options.schedule.racks.get(node as usize - 1);
            for lost in world.node_ids().filter(|other| rack_of(*other) == rack_of(node)) {
                world.kill(lost);
            }
            sleep_ms(ms).await;
        }
    }
    true
}

/// Asks all nodes about each node in turn, and kills it if any of them approves.
async fn stop_while_safe(world: &World, mut node: u32) {
    loop {
        for reporter in world.node_ids() {
            if let Some(Message::StopVerdict(verdict)) = ask(world, reporter, SafeToStop { node: NodeId(node) }).await
                && verdict.is_safe()
                && world.is_running(node)
            {
                world.record_fault(format!("node {reporter} calls node {node} safe to stop"));
                world.record(node, EventKind::StopApproved);
                world.kill(node);
                sleep_ms(DETECTION_MS).await;
            }
        }
        node = world.next_node(node);
        sleep_ms(300).await;
    }
}

/// Records each running node whose report `is_expected` rejects.
async fn check_health(world: &World, is_expected: impl Fn(&HealthReport) -> bool) {
    for node in world.node_ids().filter(|node| world.is_running(*node)) {
        // A topic that has just been created has no leader yet.
        for is_last_attempt in [false, false, true] {
            match ask(world, node, DescribeHealth { topic: None }).await {
                Some(Message::HealthReport(report)) if is_expected(&report) => break,
                other if is_last_attempt => world.record(node, EventKind::WrongHealth { report: format!("{other:?}") }),
                _ => sleep_ms(150).await,
            }
        }
    }
}

async fn ask(world: &World, node: u32, request: impl Into<Message>) -> Option<Message> {
    let connection = world.node(node)?.local();
    let response = tokio::time::timeout(SAMPLE_TIMEOUT, call(&connection, NodeId(node), request.into())).await;
    connection.close("done");
    response.ok()?
}
