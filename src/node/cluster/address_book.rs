//! The address book: where the cluster's nodes are, and which have been removed. It lets a node find its cluster
//! without the seeds, before it has current metadata.
//!
//! A node takes its book from the metadata, stores it in the data directory, and exchanges it with each peer that has
//! started or is not alive. That is how a wiped node learns of the others, and a removed node of its removal.

use crate::{NodeError, startup::Startup};
use highwater_broker::{
    controller::machine::{Metadata, Rejection},
    runtime::Phase,
};
use highwater_protocol::{
    advice::Advice as _,
    types::{NodeId, encode},
};
use highwater_raft::transport::{Peer, detector::State};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Key of the data directory's note with the address book.
pub(crate) const ADDRESS_BOOK_KEY: &str = "cluster.nodes";
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// The nodes of a cluster as of one version of its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddressBook {
    #[serde(rename = "c", default)]
    pub(crate) cluster_id: Option<u64>,
    #[serde(rename = "v", default)]
    pub(crate) version: u64,
    /// Each node's addresses for data and for control traffic.
    #[serde(rename = "n", default)]
    pub(crate) nodes: BTreeMap<NodeId, (String, String)>,
    #[serde(rename = "x", default)]
    pub(crate) removed: BTreeSet<NodeId>,
}

impl AddressBook {
    pub(crate) fn from_metadata(metadata: &Metadata) -> Self {
        let mut nodes = BTreeMap::new();
        for (id, node) in metadata.nodes.iter().filter(|(_, node)| !node.addresses.peer.is_empty()) {
            nodes.insert(*id, (node.addresses.peer.clone(), node.addresses.control.clone()));
        }
        let removed = metadata.removed_nodes.clone();
        Self { cluster_id: metadata.cluster_id, version: metadata.version, nodes, removed }
    }

    /// Replaces this book, and returns whether more than the version has changed.
    pub(crate) fn replace(&mut self, other: Self) -> bool {
        self.version = other.version;
        let changed = *self != other;
        *self = other;
        changed
    }
}

/// Keeps the address book and the network's peers current for as long as the node runs. Ends only with an error, such
/// as this node's removal.
pub(crate) async fn run(node: &Startup) -> NodeError {
    tokio::select! {
        biased;
        error = apply_changes(node) => error,
        error = super::former_cluster::watch(node) => error,
        never = follow_metadata(node) => never,
        never = exchange_with_peers(node) => never,
    }
}

/// Gives the network the peers' addresses. Until the node serves, the config's seeds take precedence over the address
/// book, so that an operator can tell a stopped cluster its new addresses.
pub(crate) fn set_peers(node: &Startup) {
    let book = node.discovery.address_book().borrow().clone();
    let mut peers = book.nodes.clone();
    let is_serving = node.phases.current() >= Phase::Serving;
    for seed in &node.config.cluster.seeds {
        if !is_serving || !peers.contains_key(&seed.id) {
            peers.insert(seed.id, (seed.peer.to_string(), seed.control.to_string()));
        }
    }
    peers.retain(|id, _| *id != node.config.node.id && !book.removed.contains(id));
    // A peer may stop only if this node's disk works.
    if !peers.is_empty() {
        node.directory.probe_when_idle();
    }

    if let Some(quic) = &node.quic {
        let unconfirmed = peers.iter().filter(|(id, addresses)| book.nodes.get(id) != Some(addresses));
        quic.set_unconfirmed_peers(unconfirmed.map(|(id, _)| (*id).into()).collect());
    }

    let peer = |(id, (address, control_address)): (NodeId, (String, String))| Peer {
        node: id.into(),
        address,
        control_address,
    };
    node.host.set_peers(peers.into_iter().map(peer).collect());
}

async fn apply_changes(node: &Startup) -> NodeError {
    let mut changes = node.discovery.address_book().subscribe();
    let mut stored = changes.borrow_and_update().clone();
    loop {
        let book = changes.borrow_and_update().clone();
        let was_serving = node.phases.current() >= Phase::Serving;
        set_peers(node);

        let (id, cluster) = (node.config.node.id, &node.config.cluster);
        let is_alone = cluster.is_only(id) && book.cluster_id.is_some() && book.nodes.keys().all(|other| *other == id);
        if let Err(error) = node.directory.set_only_copy(is_alone).await {
            return NodeError::Storage(error);
        }
        if stored.replace(book.clone())
            && let Err(error) = node.directory.set_metadata(ADDRESS_BOOK_KEY, encode(&book)).await
        {
            return NodeError::Storage(error);
        }
        if book.removed.contains(&node.config.node.id) {
            let rejection = Rejection::NodeRemoved { node: node.config.node.id };
            return NodeError::Refused { why: format!("{rejection}; {}", rejection.advice()) };
        }

        tokio::select! {
            biased;
            // The sender is in `node`, so this does not fail.
            _ = changes.changed() => {}
            () = node.phases.wait_for(Phase::Serving), if !was_serving => {}
        }
    }
}

async fn follow_metadata(node: &Startup) -> ! {
    let mut changes = node.controller.watch_metadata_version();
    loop {
        // The sender is in the controller, so this does not fail.
        let _ = changes.changed().await;
        let book = AddressBook::from_metadata(&node.controller.metadata());
        // While the node replays its log, the stored book may be newer than its metadata.
        if node.phases.current() >= Phase::Serving {
            node.discovery.address_book().send_if_modified(|known| known.replace(book));
        } else {
            node.discovery.learn_addresses(book);
        }
    }
}

async fn exchange_with_peers(node: &Startup) -> ! {
    let mut exchanged = BTreeMap::new();
    loop {
        tokio::time::sleep_until(node.controller.background().tick_after(EXCHANGE_INTERVAL)).await;
        let liveness = node.manager.liveness_snapshot();
        let due =
            liveness.iter().filter(|(id, peer)| peer.state != State::Alive || exchanged.get(*id) != Some(&peer.boot));

        for id in node.discovery.exchange(due.map(|(id, _)| *id).collect()).await.into_keys() {
            exchanged.insert(id, liveness.get(&id).and_then(|peer| peer.boot));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_of_address_book_matches_golden_file() {
        let nodes = [(NodeId(2), ("two:7421".into(), "two:7422".into()))].into();
        let book = AddressBook { cluster_id: Some(0x1234), version: 9, nodes, removed: [NodeId(1)].into() };
        highwater_raft::testing::golden("log/address-book.hex", &encode(&book));
    }
}
