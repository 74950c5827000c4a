//! The handles of a simulated network: the simulation's [`Hub`], and a [`SimNetwork`] for each *boot* (one run of a
//! node's process).

use super::{
    Timing,
    state::{DueEvent, IncarnationId, NetworkState},
};
use crate::{
    BootId, NodeId, Payload,
    env::Env,
    transport::{Inbox, Lane, Network, Peer, SendError},
};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::{sync::Notify, time::Instant};

/// The network between all nodes of a simulation. Clones share state.
#[derive(Clone)]
pub struct Hub(Arc<Mutex<NetworkState>>);

impl Hub {
    /// Creates a network without nodes; message delays and connection breaks are drawn from `seed`.
    pub fn new(seed: u64, timing: Timing) -> Hub {
        Hub(Arc::new(Mutex::new(NetworkState::new(seed, timing))))
    }

    fn state(&self) -> MutexGuard<'_, NetworkState> {
        self.0.lock()
    }

    /// Attaches a new boot of a node and detaches the previous one, as `cut` does. Dropping the result detaches the new
    /// boot too.
    pub fn join(&self, node: NodeId, boot: BootId, env: &Env) -> Arc<SimNetwork> {
        let (incarnation, wake) = self.state().join(Instant::now(), node, boot);
        env.spawn(deliver_events(self.clone(), incarnation, wake));
        Arc::new(SimNetwork { hub: self.clone(), incarnation })
    }

    /// Detaches a node's current boot: nothing that it sends from now on is delivered, and it receives nothing more.
    /// Its peers notice after [`Timing::notice`], or when the node's next boot connects.
    pub fn cut(&self, node: NodeId) {
        self.state().disconnect_node(Instant::now(), node);
    }

    /// Blocks messages from `from` to `to` until healed.
    pub fn block(&self, from: NodeId, to: NodeId) {
        let mut state = self.state();
        state.blocked.insert((from, to));
        let between = [(from, to), (to, from)];
        state.schedule_idle_timeouts(Instant::now(), |link| between.contains(&(link.0, link.1)));
    }

    /// Blocks both directions between `a` and `b` until healed.
    pub fn partition(&self, a: NodeId, b: NodeId) {
        self.block(a, b);
        self.block(b, a);
    }

    /// Partitions `node` from all other current nodes until healed.
    pub fn isolate(&self, node: NodeId) {
        let others: Vec<_> = self.state().nodes.keys().copied().filter(|other| *other != node).collect();
        others.into_iter().for_each(|other| self.partition(node, other));
    }

    /// Unblocks all links; the messages that were held back are resent.
    pub fn heal(&self) {
        let mut state = self.state();
        state.blocked.clear();
        state.resend_unblocked_messages(Instant::now());
    }

    /// Removes the blocks between two nodes.
    pub fn heal_between(&self, a: NodeId, b: NodeId) {
        let mut state = self.state();
        state.blocked.remove(&(a, b));
        state.blocked.remove(&(b, a));
        state.resend_unblocked_messages(Instant::now());
    }

    /// Breaks the connection that `from` dialled to `to` for the traffic class `lane`; `from` then dials again.
    pub fn break_connection(&self, from: NodeId, to: NodeId, lane: Lane) {
        self.state().break_link(Instant::now(), (from, to, lane));
    }

    /// From now on each send breaks its connection with a chance of 1 in `n`; 0 = never.
    pub fn break_one_in(&self, n: u64) {
        self.state().break_one_in = n;
    }

    /// Replaces the network's delays and limits from now on.
    pub fn set_timing(&self, timing: Timing) {
        self.state().timing = timing;
    }

    /// Returns the number of messages delivered so far.
    pub fn delivered(&self) -> u64 {
        self.state().delivered
    }

    /// A digest of all deliveries in their order: equal for equal histories.
    pub fn fingerprint(&self) -> u64 {
        self.state().fingerprint
    }
}

/// The network of one boot of a node on a [`Hub`].
pub struct SimNetwork {
    hub: Hub,
    incarnation: IncarnationId,
}

impl Network for SimNetwork {
    fn send(&self, to: NodeId, lane: Lane, key: u64, message: Payload) -> Result<(), SendError> {
        self.hub.state().send(Instant::now(), self.incarnation, (to, lane, key), &message)
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        let peers = peers.into_iter().map(|peer| peer.node).collect();
        self.hub.state().set_peers(Instant::now(), self.incarnation, peers);
    }

    fn set_inbox(&self, inbox: Arc<dyn Inbox>) {
        if let Some(incarnation) = self.hub.state().incarnations.get_mut(&self.incarnation) {
            incarnation.inbox = Some(inbox);
        }
    }

    fn set_cluster_id(&self, id: [u8; 16]) {
        self.hub.state().set_cluster_id(Instant::now(), self.incarnation, id);
    }

    fn disconnect(&self, peer: NodeId, lane: Lane) {
        let mut state = self.hub.state();
        let Some(node) = state.incarnations.get(&self.incarnation).map(|incarnation| incarnation.node) else { return };
        state.close_link(Instant::now(), (node, peer, lane), Some(self.incarnation));
        state.close_link(Instant::now(), (peer, node, lane), Some(self.incarnation));
    }
}

impl Drop for SimNetwork {
    fn drop(&mut self) {
        self.hub.state().disconnect_incarnation(Instant::now(), self.incarnation);
    }
}

/// Delivers a boot's due events one at a time, calling the inbox without the lock.
async fn deliver_events(hub: Hub, incarnation: IncarnationId, wake: Arc<Notify>) {
    loop {
        let (due, inbox) = {
            let mut state = hub.state();
            let Some(due) = state.next_due(Instant::now(), incarnation) else { return };
            (due, state.incarnations.get(&incarnation).and_then(|incarnation| incarnation.inbox.clone()))
        };
        match (due, inbox) {
            (DueEvent::Wait(None), _) => wake.notified().await,
            (DueEvent::Wait(Some(deadline)), _) => tokio::select! {
                biased;
                () = wake.notified() => {}
                () = tokio::time::sleep_until(deadline) => {}
            },
            (DueEvent::Message(message), Some(inbox)) => {
                inbox.message(message.from, message.boot, message.lane, message.bytes.into());
                // Other tasks run between deliveries, as they would between packets.
                tokio::task::yield_now().await;
            }
            (DueEvent::Up(peer, boot, lane), Some(inbox)) => inbox.up(peer, boot, lane),
            (DueEvent::Down(peer, lane), Some(inbox)) => inbox.down(peer, lane),
            (DueEvent::Internal | DueEvent::Message(_) | DueEvent::Up(..) | DueEvent::Down(..), _) => {}
        }
    }
}
