//! Gossip of leaderships, replica health and shutdowns. When its own state changes, a node sends that state to all
//! others, and each responds with its own.

use crate::{
    controller::{Controller, ReplicaTrouble, machine::Placement},
    limits,
    runtime::{Env, PeerClient, Service},
    types::{NodeId, decode, encode},
};
use bytes::Bytes;
use highwater_raft::GroupId;
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};

/// The delay during which changes of this node's state are batched into one message.
const GATHER: Duration = Duration::from_millis(10);
/// The interval at which this node's state is sent again even if unchanged, to make up for lost messages.
const AGAIN: Duration = Duration::from_secs(5);
/// The timeout of one exchange.
const DEADLINE: Duration = Duration::from_secs(1);

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Led {
    /// The Raft groups that the sender leads, as pairs of group id and leader epoch.
    #[serde(rename = "g", default)]
    pub(crate) groups: Vec<(u64, u64)>,
    /// The Raft groups whose replica at the sender has a fault, as pairs of group id and `ReplicaProblem` number.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) replica_health: Vec<(u64, u8)>,
    /// Whether the sender is shutting down, and must not be handed leaderships.
    #[serde(rename = "e", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) ending: bool,
    /// Whether the sender rejects new records because it has too little free disk space.
    #[serde(rename = "f", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) full: bool,
    /// The number of replicas that the sender has memory for; 0 if not reported.
    #[serde(rename = "m", default, skip_serializing_if = "crate::types::is_zero")]
    pub(crate) room: u32,
    /// The feature level of the sender's release: a number that says which commands and settings the release knows.
    #[serde(rename = "l", default, skip_serializing_if = "crate::types::is_zero")]
    pub(crate) level: u32,
    /// The sender's addresses for Kafka clients.
    #[serde(rename = "k", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) kafka: Vec<String>,
    /// Rack of the sender.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub(crate) rack: Option<String>,
}

fn led(controller: &Controller) -> Bytes {
    let groups =
        controller.leaders().led_by(controller.node()).into_iter().map(|(group, epoch)| (group.0, epoch)).collect();
    let replica_health = controller
        .replica_health()
        .of(controller.node())
        .into_iter()
        .map(|(group, how)| (group.0, how as u8))
        .collect();

    let ending = controller.replica_health().is_ending(controller.node());
    let full = controller.replica_health().is_full(controller.node());
    let room = controller.replica_health().room_of(controller.node()).unwrap_or(0);
    let kafka = controller.replica_health().kafka_of(controller.node());
    let level = limits::FEATURE_LEVEL;
    let rack = controller.replica_health().rack_of(controller.node());

    encode(&Led { groups, replica_health, ending, full, room, level, kafka, rack })
}

fn note(controller: &Controller, from: NodeId, told: &Bytes) {
    let Ok(Led { groups, replica_health, ending, full, room, level, kafka, rack }) = decode(told) else { return };

    let known = |(group, how): (u64, u8)| Some((GroupId(group), ReplicaTrouble::from_u8(how)?));
    controller.replica_health().note(from, replica_health.into_iter().filter_map(known).collect());
    controller.replica_health().note_ending(from, ending);
    controller.replica_health().note_full(from, full);
    controller.replica_health().note_room(from, room);
    controller.replica_health().note_level(from, level);
    controller.replica_health().note_kafka(from, kafka);
    controller.replica_health().note_rack(from, rack);

    let metadata = controller.metadata();
    for (group, epoch) in groups {
        if can_lead(from, epoch, metadata.groups.get(&GroupId(group))) {
            controller.leaders().note(GroupId(group), Some(from), epoch);
        }
    }
}

/// Checks a claim to lead a Raft group. A wrong claim would be trusted until this node restarts, and send clients to
/// the wrong leader.
fn can_lead(node: NodeId, epoch: u64, placement: Option<&Placement>) -> bool {
    epoch <= limits::TERM_MAX && placement.is_none_or(|placement| placement.hosted_by(node).is_some())
}

/// Serves [`Service::Gossip`]: records the Raft groups that `from` leads, and returns those that this node leads.
pub fn exchange(controller: &Controller, from: NodeId, told: &Bytes) -> Bytes {
    note(controller, from, told);
    led(controller)
}

/// Gossips with all other nodes, until this node stops.
pub async fn run(controller: Controller, peer_client: Arc<dyn PeerClient>, env: Env) {
    let mut changed = controller.leaders().changed();
    let mut told = Bytes::new();
    let mut told_to = Vec::new();

    loop {
        let others = peer_client.others();
        let mine = led(&controller);
        if mine != told || others != told_to {
            for to in &others {
                let controller = controller.clone();
                let peer_client = peer_client.clone();
                let mine = mine.clone();
                let to = *to;
                env.spawn(async move {
                    if let Ok(answer) = peer_client.ask(to, Service::Leaders, mine, DEADLINE).await {
                        note(&controller, to, &answer);
                    }
                });
            }
            told = mine;
            told_to = others;
        }

        tokio::time::sleep(GATHER).await;
        tokio::select! {
            biased;
            gone = changed.changed() => if gone.is_err() { return },
            () = tokio::time::sleep(AGAIN) => told = Bytes::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Nobody;

    impl PeerClient for Nobody {
        fn ask(
            &self,
            to: NodeId,
            _: Service,
            _: Bytes,
            _: Duration,
        ) -> futures_util::future::BoxFuture<'static, Result<Bytes, crate::runtime::PeerClientError>> {
            Box::pin(std::future::ready(Err(crate::runtime::PeerClientError::Unreachable { node: to })))
        }
        fn others(&self) -> Vec<NodeId> {
            Vec::new()
        }
    }

    #[test]
    fn an_epoch_that_cannot_be_is_not_believed() {
        let controller = Controller::new(NodeId(1), crate::replica::Leaders::default(), Arc::new(Nobody));
        let tell = |node, epoch| {
            let told = Led { groups: vec![(1_024, epoch)], room: 300, ..Led::default() };
            note(&controller, NodeId(node), &rmp_serde::to_vec_named(&told).unwrap().into());
            controller.leaders().of(GroupId(1_024)).and_then(|leader| leader.node)
        };
        assert_eq!(tell(2, u64::MAX), None);
        assert_eq!(tell(3, 7), Some(NodeId(3)));
        assert_eq!(controller.replica_health().room_of(NodeId(3)), Some(300));
    }

    #[test]
    fn a_node_without_a_replica_is_not_believed_to_lead() {
        let purpose = crate::controller::machine::Purpose::Controller;
        let placement = Placement { purpose, founders: [].into(), replicas: Vec::new() };
        assert!(!can_lead(NodeId(2), 7, Some(&placement)));
        assert!(can_lead(NodeId(2), 7, None), "the Raft group may be newer than this node's metadata");
    }

    #[tokio::test]
    async fn a_node_registers_itself_alone() {
        use crate::controller::{ExecuteError, Executed, machine};
        let controller = Controller::new(NodeId(1), crate::replica::Leaders::default(), Arc::new(Nobody));
        let take = machine::Command::TakeProducerBlock(machine::TakeProducerBlock { node: NodeId(3) }).encode();
        let request = Bytes::from([&[take.kind], &take.body[..]].concat());
        let ask = async |from| decode::<Result<Executed, ExecuteError>>(&controller.serve(from, request.clone()).await);

        let refused = ask(NodeId(2)).await.unwrap().unwrap_err();
        assert_eq!(refused.to_string(), "node 2 cannot act on behalf of node 3; send the command from node 3");
        assert!(matches!(ask(NodeId(3)).await.unwrap(), Err(ExecuteError::NotLeader { .. })));
    }

    #[test]
    fn what_is_told_is_what_it_was() {
        let replica_health = vec![(1_026, ReplicaTrouble::Repairing as u8)];
        let told = Led { groups: vec![(1_024, 7), (1_025, 3)], replica_health, ..Led::default() };
        highwater_raft::testing::golden("peers/gossip.hex", &rmp_serde::to_vec_named(&told).unwrap());

        let troubles = (0..=u8::MAX).filter_map(|n| Some((n, ReplicaTrouble::from_u8(n)?)));
        let expected = [(1, ReplicaTrouble::Failed), (2, ReplicaTrouble::Repairing), (3, ReplicaTrouble::Damaged)];
        assert_eq!(troubles.collect::<Vec<_>>(), expected);
    }
}
