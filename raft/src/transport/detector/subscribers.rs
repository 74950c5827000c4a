//! Tells each subscriber only of the nodes that it names, so that a change of one node does not wake all replicas.

use super::PeerLiveness;
use crate::NodeId;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};
use tokio::sync::Notify;

/// The subscriptions of one failure detector.
#[derive(Default)]
pub(crate) struct Subscribers {
    next_id: AtomicU64,
    by_node: Mutex<BTreeMap<(NodeId, u64), Arc<Notify>>>,
}

/// A subscription to the liveness of some nodes. It ends when it is dropped.
pub(crate) struct Subscription {
    subscribers: Arc<Subscribers>,
    id: u64,
    nodes: SmallVec<NodeId, 4>,
    changed: Arc<Notify>,
}

impl Subscribers {
    pub(crate) fn subscribe(self: &Arc<Self>) -> Subscription {
        let id = self.next_id.fetch_add(1, Relaxed);
        Subscription { subscribers: self.clone(), id, nodes: SmallVec::new(), changed: Arc::default() }
    }

    /// Wakes the subscribers of each node whose liveness differs, once `current` is published.
    pub(super) fn notify(&self, previous: &BTreeMap<NodeId, PeerLiveness>, current: &BTreeMap<NodeId, PeerLiveness>) {
        let removed = previous.keys().filter(|node| !current.contains_key(node));
        for node in current.keys().filter(|node| previous.get(node) != current.get(node)).chain(removed) {
            self.by_node.lock().range((*node, 0)..=(*node, u64::MAX)).for_each(|(_, changed)| changed.notify_one());
        }
    }
}

impl Subscription {
    /// Names the nodes of interest. Their liveness must be read afterwards.
    pub(crate) fn set_nodes(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        let nodes: SmallVec<NodeId, 4> = nodes.into_iter().collect();
        if nodes == self.nodes {
            return;
        }
        let mut by_node = self.subscribers.by_node.lock();
        self.nodes.iter().for_each(|node| drop(by_node.remove(&(*node, self.id))));
        by_node.extend(nodes.iter().map(|node| ((*node, self.id), self.changed.clone())));
        self.nodes = nodes;
    }

    pub(crate) fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Waits until the liveness of one of the nodes has changed since the previous wait. Cancel safe.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.set_nodes([]);
    }
}

#[cfg(test)]
mod tests {
    use super::{super::State, *};
    use futures_util::FutureExt as _;

    #[test]
    fn liveness_change_wakes_only_the_subscribers_of_that_node() {
        let subscribers = Arc::new(Subscribers::default());
        let mut subscriptions = [(); 2].map(|()| subscribers.subscribe());
        subscriptions[0].set_nodes([1, 2].map(NodeId));
        subscriptions[1].set_nodes([2, 3].map(NodeId));
        let alive = |nodes: &[u32]| -> BTreeMap<_, _> {
            let liveness = PeerLiveness { boot: None, state: State::Alive, suspicions: 0 };
            nodes.iter().map(|node| (NodeId(*node), liveness)).collect()
        };
        let woken = |previous, current| {
            subscribers.notify(&alive(previous), &alive(current));
            subscriptions.each_ref().map(|subscription| subscription.changed().now_or_never().is_some())
        };

        assert_eq!(woken(&[2, 3], &[1, 2, 3]), [true, false]);
        assert_eq!(woken(&[1, 2, 3], &[1, 2, 3, 4]), [false, false]);
        assert_eq!(woken(&[1, 2, 3], &[1, 3]), [true, true]);
        drop(subscriptions);
        assert!(subscribers.by_node.lock().is_empty());
    }
}
