//! The task that sends this node's gossip.
//!
//! A peer gets all leaderships when it becomes reachable, after a failed exchange, and at each [`RESEND_INTERVAL`].
//! Otherwise it gets only those that have changed.

use super::{Leaderships, apply_message, encode_local_state};
use crate::{
    controller::Controller,
    replica::{Leader, Leaders},
    runtime::{Env, PeerClient, Service},
};
use bytes::Bytes;
use highwater_protocol::{api::OutOfSyncReplica, clock, types::NodeId};
use highwater_raft::GroupId;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The shortest delay during which changes of this node's state are batched into one message.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The interval at which this node's whole state is sent, to make up for messages that were reordered, or rejected
/// because of outdated metadata.
const RESEND_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of one exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the peers have been sent about this node's leaderships.
#[derive(Default)]
struct Announced {
    /// The version of the table of leaders.
    version: u64,
    /// The followers that were out of sync.
    lagging: BTreeMap<GroupId, Vec<OutOfSyncReplica>>,
}

impl Announced {
    /// Returns the leaderships that are new or whose lagging followers have changed, each with its epoch.
    /// `lagging_groups` are the Raft groups that have such followers now.
    fn take_changes(&mut self, controller: &Controller, lagging_groups: &[GroupId]) -> Vec<(GroupId, u64)> {
        let leaders = controller.leaders();
        let is_local = |leader: &Leader| leader.node == Some(controller.node());
        let lagging: BTreeMap<_, _> = lagging_groups
            .iter()
            .filter(|group| leaders.get(**group).as_ref().is_some_and(is_local))
            .map(|group| (*group, controller.replica_health().lagging_followers(*group)))
            .collect();

        let mut changed = BTreeMap::from_iter(leaders.take_changes(&mut self.version));
        for group in lagging.keys().chain(self.lagging.keys()) {
            if lagging.get(group) != self.lagging.get(group) {
                changed.extend(leaders.get(*group).map(|leader| (*group, leader)));
            }
        }
        self.lagging = lagging;

        changed
            .into_iter()
            .filter(|(_, leader)| is_local(leader))
            .map(|(group, leader)| (group, leader.epoch))
            .collect()
    }
}

/// Gossips with all other nodes, until this node stops.
pub async fn run(controller: Controller, peer_client: Arc<dyn PeerClient>, env: Env) {
    let mut changed = controller.leaders().subscribe();
    let mut announced = Announced::default();
    // The peers that have been sent all leaderships, and each change since.
    let informed = Arc::new(Mutex::new(BTreeSet::<NodeId>::new()));
    let mut last_node_state = Bytes::new();
    let mut last_recipients = Vec::new();
    let mut resend_at = clock::now();

    loop {
        let others = peer_client.live_peers();
        let lagging_groups = controller.replica_health().groups_with_lagging_followers();
        let changes = announced.take_changes(&controller, &lagging_groups);
        let node_state = encode_local_state(&controller, Leaderships::Only(Vec::new()));
        let is_resend = clock::now() >= resend_at;
        if is_resend {
            resend_at = clock::now() + RESEND_INTERVAL;
        }

        if is_resend || !changes.is_empty() || node_state != last_node_state || others != last_recipients {
            let previously_informed = std::mem::replace(&mut *informed.lock(), others.iter().copied().collect());
            let partial = encode_local_state(&controller, Leaderships::Only(changes));
            let mut complete = None;
            for to in others.iter().copied() {
                let message = if !is_resend && previously_informed.contains(&to) {
                    partial.clone()
                } else {
                    complete.get_or_insert_with(|| encode_local_state(&controller, Leaderships::All)).clone()
                };
                let controller = controller.clone();
                let peer_client = peer_client.clone();
                let informed = informed.clone();
                env.spawn(async move {
                    let response = peer_client.send_request(to, Service::Gossip, message, EXCHANGE_TIMEOUT).await;
                    if let Ok(response) = response {
                        apply_message(&controller, to, &response);
                    } else {
                        informed.lock().remove(&to);
                    }
                });
            }
            last_node_state = node_state;
            last_recipients = others;
        }

        tokio::time::sleep(Leaders::coalescing_delay_for(lagging_groups.len(), BATCH_DELAY)).await;
        tokio::select! {
            biased;
            result = changed.changed() => if result.is_err() { return },
            () = tokio::time::sleep_until(resend_at) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{GossipMessage, exchange, tests::UnreachablePeers},
        *,
    };
    use highwater_protocol::types::decode;

    #[test]
    fn partial_exchange_carries_only_the_new_leadership_and_leaves_the_others_known() {
        let [sender, receiver] =
            [1, 2].map(|id| Controller::new(NodeId(id), Leaders::default(), Arc::new(UnreachablePeers)));
        let send = |leaderships| {
            let response = exchange(&receiver, NodeId(1), &encode_local_state(&sender, leaderships));
            decode::<GossipMessage>(&response).unwrap().led_groups
        };
        let mut announced = Announced::default();
        sender.leaders().record(GroupId(1_024), Some(NodeId(1)), 1);
        receiver.leaders().record(GroupId(1_025), Some(NodeId(2)), 1);
        announced.take_changes(&sender, &[]);
        assert_eq!(send(Leaderships::All), [(1_025, 1)]);

        sender.leaders().record(GroupId(1_025), Some(NodeId(2)), 1);
        sender.leaders().record(GroupId(1_026), Some(NodeId(1)), 3);
        let changes = announced.take_changes(&sender, &[]);
        assert_eq!(changes, [(GroupId(1_026), 3)]);
        assert!(send(Leaderships::Only(changes)).is_empty());
        assert_eq!(receiver.leaders().led_by(NodeId(1)), [(GroupId(1_024), 1), (GroupId(1_026), 3)]);
    }
}
