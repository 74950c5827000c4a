//! Gossip of leaderships, replica health, lag, free space and shutdowns. When its own state changes, a node sends that
//! state to all others, and each responds with its own.
//!
//! A message says nothing about the Raft groups that it omits, in any release. So most are *partial*: they name only
//! the leaderships that have changed.

mod sender;

pub use sender::run;

use crate::{
    controller::{
        Controller, ListenerAddress, ReplicaProblem,
        machine::{GroupPurpose, Placement},
    },
    replica::Leader,
};
use bytes::Bytes;
use highwater_protocol::{
    api::{DamagedRange, OutOfSyncReplica, Problem, StorageReport},
    limits,
    types::{NodeId, VERSION, decode, encode},
};
use highwater_raft::{GroupId, group::TERMS_PER_ERA};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What two nodes tell each other about themselves in one exchange.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipMessage {
    /// The Raft groups that the sender leads, as pairs of group id and leader epoch.
    #[serde(rename = "g", default)]
    pub led_groups: Vec<(u64, u64)>,
    /// The Raft groups whose replica at the sender has a fault, as pairs of group id and `ReplicaProblem` number.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub replica_health: Vec<(u64, u8)>,
    /// Whether the sender is shutting down, and must not be handed leaderships.
    #[serde(rename = "e", default, skip_serializing_if = "std::ops::Not::not")]
    pub shutting_down: bool,
    /// Whether the sender rejects new records because it has too little free disk space.
    #[serde(rename = "f", default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_full: bool,
    /// The number of replicas that the sender has memory for; 0 if not reported.
    #[serde(rename = "m", default, skip_serializing_if = "highwater_protocol::types::is_zero")]
    pub replica_capacity: u32,
    /// The feature level of the sender's release: a number that says which commands and settings the release knows.
    #[serde(rename = "l", default, skip_serializing_if = "highwater_protocol::types::is_zero")]
    pub feature_level: u32,
    /// The sender's addresses for Kafka clients.
    #[serde(rename = "k", default, skip_serializing_if = "Vec::is_empty")]
    pub kafka_addresses: Vec<String>,
    /// Rack of the sender.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The names of the listeners that `kafka_addresses` belong to; older releases send none.
    #[serde(rename = "n", default, skip_serializing_if = "Vec::is_empty")]
    pub kafka_listener_names: Vec<String>,
    /// The followers that are out of sync, for each of `led_groups` that has any.
    #[serde(rename = "o", default, skip_serializing_if = "Vec::is_empty")]
    pub lagging_followers: Vec<(u64, Vec<OutOfSyncReplica>)>,
    /// Whether the sender has yet to join the cluster or to open its replicas.
    #[serde(rename = "s", default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
    /// The bytes that the sender can store before it is full, rounded down; older releases send none.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// The sender's RocketMQ listeners, and its native ones after the first; older releases send none or fewer.
    #[serde(rename = "t", default, skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<ListenerAddress>,
    /// The version of the sender's release; releases before 0.1.3 send none.
    #[serde(rename = "v", default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The state of the sender's storage; releases before 0.1.3 send none.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<StorageReport>,
    /// The sender's damaged ranges, at most [`limits::REPORTED_DAMAGE_MAX`].
    #[serde(rename = "x", default, skip_serializing_if = "Vec::is_empty")]
    pub damage: Vec<DamagedRange>,
    /// Whether the sender's config lists no other seed than the sender.
    #[serde(rename = "z", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_sole_seed: bool,
    /// The problems of the mirrored partitions that the sender leads.
    #[serde(rename = "i", default, skip_serializing_if = "Vec::is_empty")]
    pub mirror_problems: Vec<String>,
    /// The `kafka_addresses` and `kafka_listener_names` of the sender's peers. A node that has just started must list
    /// them all, even one that has just failed.
    #[serde(rename = "p", default, skip_serializing_if = "Vec::is_empty")]
    pub relayed_kafka_listeners: Vec<(NodeId, Vec<String>, Vec<String>)>,
    /// The problems of the sender's links, disk and background work; releases before 0.1.4 send none.
    #[serde(rename = "q", default, skip_serializing_if = "Option::is_none")]
    pub problems: Option<Vec<Problem>>,
    /// The sender's [`Controller::baseline_level`], if it has one; releases before 0.1.4 send none.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub baseline_level: Option<u32>,
    /// Whether `led_groups` has only changes, so that the response needs none. Releases before 0.1.4 ignore it.
    #[serde(rename = "c", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

/// The leaderships of this node that a message names.
enum Leaderships {
    All,
    /// These Raft groups, each with its epoch.
    Only(Vec<(GroupId, u64)>),
}

fn encode_local_state(controller: &Controller, leaderships: Leaderships) -> Bytes {
    let node = controller.node();
    let reports = controller.replica_health();
    let (led_groups, is_partial) = match leaderships {
        Leaderships::All => (controller.leaders().led_by(node), false),
        Leaderships::Only(groups) => (groups, true),
    };
    let led_groups: Vec<_> = led_groups.into_iter().map(|(group, epoch)| (group.0, epoch)).collect();

    let replica_health =
        reports.problems_of(node).into_iter().map(|(group, problem)| (group.0, problem as u8)).collect();
    let starting = !reports.has_started(node);
    let lagging_followers = led_groups
        .iter()
        .map(|(group, _)| (*group, reports.lagging_followers(GroupId(*group))))
        .filter(|(_, followers)| !followers.is_empty())
        .collect();

    encode(&GossipMessage {
        led_groups,
        replica_health,
        shutting_down: reports.is_shutting_down(node),
        disk_full: reports.is_disk_full(node),
        replica_capacity: reports.replica_capacity_of(node).unwrap_or(0),
        feature_level: limits::FEATURE_LEVEL,
        kafka_addresses: reports.kafka_addresses_of(node),
        rack: reports.rack_of(node),
        kafka_listener_names: reports.kafka_listener_names_of(node),
        lagging_followers,
        starting,
        free_bytes: reports.free_bytes_of(node).map(round_down),
        listeners: reports.listeners_of(node),
        version: Some(VERSION.to_owned()),
        storage: reports.storage_of(node),
        damage: reports.damage_of(node),
        is_sole_seed: reports.is_sole_seed(node),
        mirror_problems: reports.mirror_problems_of(node),
        relayed_kafka_listeners: kafka_listeners_of_peers(controller),
        baseline_level: Some(controller.baseline_level()).filter(|level| *level > 0),
        problems: reports.node_problems_of(node),
        is_partial,
    })
}

fn kafka_listeners_of_peers(controller: &Controller) -> Vec<(NodeId, Vec<String>, Vec<String>)> {
    let reports = controller.replica_health();
    let metadata = controller.metadata();
    let peers = metadata.nodes.keys().copied().filter(|node| *node != controller.node());
    peers
        .filter(|node| !reports.has_session_expired(*node))
        .map(|node| (node, reports.kafka_addresses_of(node), reports.kafka_listener_names_of(node)))
        .filter(|(_, addresses, _)| !addresses.is_empty())
        .collect()
}

/// Keeps the seven highest bits of a size, so that not every write changes this node's state.
fn round_down(bytes: u64) -> u64 {
    let dropped_bits = bytes.checked_ilog2().unwrap_or(0).saturating_sub(6);
    bytes >> dropped_bits << dropped_bits
}

/// Records a message, and returns the leaderships that a response to it names.
fn apply_message(controller: &Controller, from: NodeId, message: &Bytes) -> Leaderships {
    let Ok(GossipMessage {
        led_groups,
        replica_health,
        shutting_down,
        disk_full,
        replica_capacity,
        feature_level,
        kafka_addresses,
        rack,
        kafka_listener_names,
        lagging_followers,
        starting,
        free_bytes,
        listeners,
        version,
        storage,
        damage,
        is_sole_seed,
        mirror_problems,
        relayed_kafka_listeners,
        problems,
        baseline_level,
        is_partial,
    }) = decode(message)
    else {
        return Leaderships::All;
    };

    // Before the feature level, whose report permits a raise to the baseline.
    if let Some(level) = baseline_level {
        controller.lower_baseline_level(level);
    }

    // Before the feature level, which marks the sender as heard from, and so admits Kafka clients.
    controller.replica_health().set_kafka_addresses(from, kafka_addresses);
    controller.replica_health().set_kafka_listener_names(from, kafka_listener_names);
    for (node, addresses, names) in relayed_kafka_listeners {
        if node != controller.node() {
            controller.replica_health().add_relayed_kafka_listeners(node, addresses, names);
        }
    }

    let decode_problem = |(group, problem): (u64, u8)| Some((GroupId(group), ReplicaProblem::from_u8(problem)?));
    controller.replica_health().set_problems(from, replica_health.into_iter().filter_map(decode_problem).collect());
    controller.replica_health().set_shutting_down(from, shutting_down);
    controller.replica_health().set_disk_full(from, disk_full);
    controller.replica_health().set_free_bytes(from, free_bytes);
    controller.replica_health().set_replica_capacity(from, replica_capacity);
    controller.replica_health().set_feature_level(from, feature_level);
    controller.replica_health().set_version(from, version);
    controller.replica_health().set_rack(from, rack);
    controller.replica_health().set_listeners(from, listeners);
    controller.replica_health().set_started(from, !starting);
    controller.replica_health().set_storage(from, storage);
    controller.replica_health().set_damage(from, damage);
    controller.replica_health().set_sole_seed(from, is_sole_seed);
    controller.replica_health().set_mirror_problems(from, mirror_problems);
    match problems {
        Some(problems) => drop(controller.replica_health().set_node_problems(from, problems)),
        None => controller.replica_health().forget_node_problems(from),
    }

    let metadata = controller.metadata();
    let mut lagging = BTreeMap::new();
    lagging.extend(lagging_followers);
    for (group, epoch) in led_groups {
        if can_lead(from, epoch, metadata.groups.get(&GroupId(group))) {
            controller.leaders().record(GroupId(group), Some(from), epoch);
        }
        // A leader that has been replaced does not know how far the followers are.
        if controller.leaders().get(GroupId(group)) == Some(Leader { node: Some(from), epoch }) {
            let followers = lagging.remove(&group).unwrap_or_default();
            controller.replica_health().set_lagging_followers(GroupId(group), followers);
        }
    }

    if is_partial { Leaderships::Only(Vec::new()) } else { Leaderships::All }
}

/// Checks a claim to lead a Raft group. A wrong claim would be trusted until this node restarts, and send clients to
/// the wrong leader.
fn can_lead(node: NodeId, epoch: u64, placement: Option<&Placement>) -> bool {
    // A node gets no newer metadata until it has rejoined a repaired controller, whose leader it may not know yet.
    let is_repaired_controller = |it: &Placement| it.purpose == GroupPurpose::Controller && epoch >= TERMS_PER_ERA;
    epoch <= limits::TERM_MAX && placement.is_none_or(|it| it.hosted_by(node).is_some() || is_repaired_controller(it))
}

/// Serves [`Service::Gossip`](crate::runtime::Service::Gossip): records the state of `from`, and returns this node's.
pub fn exchange(controller: &Controller, from: NodeId, message: &Bytes) -> Bytes {
    encode_local_state(controller, apply_message(controller, from, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{PeerClient, Service};
    use std::{sync::Arc, time::Duration};

    pub(super) struct UnreachablePeers;

    impl PeerClient for UnreachablePeers {
        fn send_request(
            &self,
            to: NodeId,
            _: Service,
            _: Bytes,
            _: Duration,
        ) -> futures_util::future::BoxFuture<'static, Result<Bytes, crate::runtime::PeerClientError>> {
            Box::pin(std::future::ready(Err(crate::runtime::PeerClientError::Unreachable { node: to })))
        }
        fn live_peers(&self) -> Vec<NodeId> {
            Vec::new()
        }
    }

    #[test]
    fn gossip_claiming_leadership_with_out_of_range_epoch_is_ignored() {
        let controller = Controller::new(NodeId(1), crate::replica::Leaders::default(), Arc::new(UnreachablePeers));
        let claim_leadership = |node, epoch| {
            let message =
                GossipMessage { led_groups: vec![(1_024, epoch)], replica_capacity: 300, ..GossipMessage::default() };
            apply_message(&controller, NodeId(node), &rmp_serde::to_vec_named(&message).unwrap().into());
            controller.leaders().get(GroupId(1_024)).and_then(|leader| leader.node)
        };
        assert_eq!(claim_leadership(2, u64::MAX), None);
        assert_eq!(claim_leadership(3, 7), Some(NodeId(3)));
        assert_eq!(controller.replica_health().replica_capacity_of(NodeId(3)), Some(300));
    }

    #[test]
    fn gossip_carries_the_version_and_that_of_an_older_release_clears_it() {
        let controller = Controller::new(NodeId(1), crate::replica::Leaders::default(), Arc::new(UnreachablePeers));
        let version_after = |message: Bytes| {
            apply_message(&controller, NodeId(2), &message);
            controller.replica_health().versions().remove(&NodeId(2))
        };

        assert_eq!(version_after(encode_local_state(&controller, Leaderships::All)), Some(Some(VERSION.to_owned())));
        assert_eq!(version_after(encode(&GossipMessage::default())), Some(None));
    }

    #[test]
    fn kafka_address_that_a_node_reports_itself_overrides_a_relayed_one() {
        let controller = Controller::new(NodeId(1), crate::replica::Leaders::default(), Arc::new(UnreachablePeers));
        let addresses_after = |from, message: &GossipMessage| {
            apply_message(&controller, NodeId(from), &encode(message));
            controller.replica_health().kafka_addresses_of(NodeId(3))
        };
        let relayed_kafka_listeners = vec![(NodeId(3), vec!["old:9092".into()], Vec::new())];
        let relayed = GossipMessage { relayed_kafka_listeners, ..GossipMessage::default() };
        let own = GossipMessage { kafka_addresses: vec!["new:9092".into()], ..GossipMessage::default() };

        assert_eq!(addresses_after(2, &relayed), ["old:9092"]);
        assert_eq!(addresses_after(3, &own), ["new:9092"]);
        assert_eq!(addresses_after(2, &relayed), ["new:9092"]);
    }

    #[test]
    fn gossip_carries_a_bounded_number_of_damaged_ranges() {
        let controller = Controller::new(NodeId(1), crate::replica::Leaders::default(), Arc::new(UnreachablePeers));
        controller.replica_health().set_damage(NodeId(1), vec![DamagedRange::default(); 10_000]);
        let message = encode_local_state(&controller, Leaderships::All);
        assert!(message.len() < 10_000, "{} bytes", message.len());

        apply_message(&controller, NodeId(2), &message);
        let damage = controller.replica_health().damage_of(NodeId(2));
        assert_eq!((damage.len(), damage[0].node), (limits::REPORTED_DAMAGE_MAX, NodeId(2)));
    }

    #[test]
    fn gossip_claiming_leadership_of_raft_group_is_ignored_if_sender_hosts_no_replica_of_it() {
        let placement = Placement::new(GroupPurpose::Controller, &[]);
        assert!(!can_lead(NodeId(2), 7, Some(&placement)));
        assert!(can_lead(NodeId(2), 7, None), "the Raft group may be newer than this node's metadata");
    }

    #[tokio::test]
    async fn controller_rejects_command_that_one_node_sends_on_behalf_of_another() {
        use crate::controller::{ExecuteError, ExecuteResponse, machine};
        let controller = Controller::new(NodeId(1), crate::replica::Leaders::default(), Arc::new(UnreachablePeers));
        let allocate = machine::Command::AllocateProducerIds(machine::AllocateProducerIds { node: NodeId(3) }).encode();
        let request = Bytes::from([&[allocate.kind], &allocate.body[..]].concat());
        let send_from = async |from| {
            decode::<Result<ExecuteResponse, ExecuteError>>(&controller.serve_forwarded(from, request.clone()).await)
        };

        let error = send_from(NodeId(2)).await.unwrap().unwrap_err();
        assert_eq!(error.to_string(), "node 2 cannot act on behalf of node 3; send the command from node 3");
        assert!(matches!(send_from(NodeId(3)).await.unwrap(), Err(ExecuteError::NotLeader { .. })));
    }

    #[test]
    fn gossip_message_matches_golden_file() {
        let replica_health = vec![(1_026, ReplicaProblem::Repairing as u8)];
        let message =
            GossipMessage { led_groups: vec![(1_024, 7), (1_025, 3)], replica_health, ..GossipMessage::default() };
        highwater_raft::testing::golden("peers/gossip.hex", &rmp_serde::to_vec_named(&message).unwrap());

        let problems = (0..=u8::MAX).filter_map(|n| Some((n, ReplicaProblem::from_u8(n)?)));
        let expected = [(1, ReplicaProblem::Failed), (2, ReplicaProblem::Repairing), (3, ReplicaProblem::Damaged)];
        assert_eq!(problems.collect::<Vec<_>>(), expected);
    }
}
