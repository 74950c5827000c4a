//! A node's part in copying the partitions that move: it throttles the copies, limits how many run at once, and reports
//! the sizes from which plans and progress are computed.
//!
//! Only the learners that a move adds are affected. Voters and replacements of faulty replicas never wait.

use crate::replicas::{HostedReplica, ReplicaManager};
use bytes::Bytes;
use highwater_broker::{
    controller::{
        Controller,
        machine::{GroupPurpose, Metadata, Placement, Replica, ReplicaState},
        planner::throttle_of,
    },
    peer::{
        ServiceHandler,
        usage::{Scope, Usage},
    },
};
use highwater_protocol::types::{NodeId, decode, encode};
use highwater_raft::{GroupId, ReplicaId, group::MoveLimit};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The number of copies to one node that may always run at once. With several, reading, sending and syncing overlap.
const COPIES_MIN: usize = 4;
/// Further copies start while those that run are smaller than this in all, so that small partitions move quickly.
const COPY_BYTES_MAX: u64 = 128 << 20;
/// The most copies to one node that run at once.
const COPIES_MAX: usize = 256;

/// The running copies from this node to one other at one throttle.
#[derive(Default)]
struct Copies {
    count: usize,
    bytes: u64,
}

impl Copies {
    fn has_room(&self) -> bool {
        self.count < COPIES_MIN || (self.count < COPIES_MAX && self.bytes < COPY_BYTES_MAX)
    }
}

/// Sets the throttles of all moves, and returns the learners that must not be added to their Raft groups yet. Call it
/// with the metadata from which memberships are changed next, so that no learner starts without its throttle.
/// `changing` must include all Raft groups that move.
pub(crate) async fn regulate(
    manager: &ReplicaManager,
    controller: &Controller,
    metadata: &Metadata,
    changing: &BTreeSet<GroupId>,
    hosted: &BTreeMap<GroupId, HostedReplica>,
) -> BTreeSet<ReplicaId> {
    let this_node = controller.node();
    let mut senders = BTreeMap::<(NodeId, u64), BTreeSet<NodeId>>::new();
    let mut local = Vec::new();
    for (group, placement) in changing.iter().filter_map(|group| metadata.groups.get_key_value(group)) {
        for learner in joining_learners(placement) {
            let leader = controller.leaders().get(*group).and_then(|leader| leader.node);
            if let Some(leader) = leader.filter(|leader| *leader != this_node) {
                let route = (learner.node, throttle_of(metadata, placement, leader, learner.node));
                senders.entry(route).or_default().insert(leader);
            }
            // A follower needs the throttle too: it may lead at any moment.
            if let Some(hosted) = hosted.get(group) {
                let route = (learner.node, throttle_of(metadata, placement, this_node, learner.node));
                local.push((*group, learner.id, route, hosted));
            }
        }
    }

    let mut limits = BTreeMap::new();
    for (group, learner, route, _) in &local {
        let senders = u32::try_from(senders.get(route).map_or(0, BTreeSet::len) + 1).unwrap_or(u32::MAX);
        limits.insert((*group, *learner), MoveLimit { node: route.0.into(), bytes_per_s: route.1, senders });
    }
    manager.host().set_move_limits(limits);

    // Copies that run are counted first. The others start in the order of their Raft groups.
    let mut copies = BTreeMap::<(NodeId, u64), Copies>::new();
    let mut waiting = BTreeSet::new();
    for is_running in [true, false] {
        for (_, learner, route, hosted) in &local {
            let (is_leading, is_member) = {
                let role = hosted.raft.role();
                let role = role.borrow();
                (role.leading, role.members.contains_key(learner))
            };
            if is_member != is_running {
                continue;
            }

            let copies = copies.entry(*route).or_default();
            if is_leading && (is_running || copies.has_room()) {
                copies.count += 1;
                copies.bytes += hosted.raft.log().bytes().await.unwrap_or(0);
            } else if !is_running {
                waiting.insert(*learner);
            }
        }
    }
    waiting
}

/// Returns the learners that a move adds to a partition. The logs of the controller and the coordinators are small, and
/// are copied like those of replacements.
fn joining_learners(placement: &Placement) -> impl Iterator<Item = &Replica> {
    let is_moving = placement.reassignment.is_some() && matches!(placement.purpose, GroupPurpose::Partition(_));
    let replicas = if is_moving { &placement.replicas[..] } else { &[] };
    replicas.iter().filter(|replica| replica.state == ReplicaState::Learner && placement.is_joining(replica.node))
}

/// Returns the handler of `Service::Usage`.
pub(crate) fn usage_handler(manager: ReplicaManager, controller: Controller) -> ServiceHandler {
    Arc::new(move |request: Bytes| {
        let metadata = controller.metadata();
        let mut logs = manager.logs();
        let mut starts = BTreeMap::new();
        match decode(&request).unwrap_or(Scope::All) {
            Scope::All => {}
            Scope::Moving => {
                logs.retain(|group, _| metadata.groups.get(group).is_some_and(|it| it.reassignment.is_some()))
            }
            Scope::WithQuota => {
                let limited = metadata.partitions_with_byte_quota();
                logs.retain(|group, _| limited.contains(group));
                // Deleted records count no longer, even before retention has removed their files.
                let hosted = manager.hosted_replicas().into_iter().filter(|(group, _)| limited.contains(group));
                starts.extend(hosted.filter_map(|(group, it)| Some((group, it.handle?.watermarks().log_start))));
            }
        }

        let free_bytes = controller.replica_health().free_bytes_of(controller.node());
        Box::pin(async move {
            let mut replicas = Vec::with_capacity(logs.len());
            for (group, log) in logs {
                let bytes = match starts.get(&group) {
                    Some(start) => log.bytes_from(*start).await,
                    None => log.bytes().await,
                };
                replicas.extend(bytes.ok().map(|bytes| (group.0, bytes)));
            }
            encode(&Usage { free_bytes, replicas })
        })
    })
}
