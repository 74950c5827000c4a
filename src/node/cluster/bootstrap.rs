//! Cluster bootstrap: founding a cluster, and finding it again after a restart. The *seeds* are the nodes that the
//! config lists to found the cluster; the *lowest* is the one with the lowest node id. A *note* is a small durable
//! key-value entry of the data directory.
//!
//! ```text
//!  controller replica in the directory ─▶ open it
//!  a seed, all seeds responded, all empty ─▶ the lowest founds: generates the cluster id, stores the founders with
//!                                            their directories; the others find themselves in its response. Each
//!                                            writes the same first membership into its log, and continues without
//!                                            the lowest
//!  else ─▶ register with the cluster: a new replica id
//! ```
//! Once the cluster exists, the seeds are merely its first contacts: any member's response names all the others.
//! [`former_cluster`] handles seeds that are all empty although their cluster exists.
//!
//! **Invariant:** a seed takes its first replica id in the controller group (its node id) only with the directory that
//! the founding record names, and only until it has joined. A wiped seed has another directory, so it registers like a
//! new node. So does a seed that stopped between the removal of its first replica and the creation of the replica that
//! replaces it.

use super::{
    address_book::{ADDRESS_BOOK_KEY, AddressBook},
    former_cluster,
};
use crate::error::NodeError;
use bytes::Bytes;
use highwater_broker::{
    config,
    controller::{CONTROLLER_GROUP, CommandOutput, ExecuteError, ExecuteResponse, machine},
    runtime::{Background, Env, PeerClient, Service},
};
use highwater_protocol::{
    clock,
    types::{NodeId, decode, encode},
};
use highwater_raft::{
    DirectoryId, ReplicaId,
    log::{Directory, Health},
    machine::Command as Raw,
    transport::quic::{ClusterClaim, QuicNetwork},
};
use highwater_util::Backoff;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::watch;

const FOUNDING_RECORD_KEY: &str = "founding";
/// Key of the note with the cluster's id, which every node, founders included, stores once it has joined the cluster.
const CLUSTER_ID_KEY: &str = "cluster";
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The founding record: the cluster's id, and its founders with their data directories. Each founder stores this
/// record; nodes that joined later store it without founders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FoundingRecord {
    #[serde(rename = "c")]
    pub(crate) cluster_id: u64,
    #[serde(rename = "f", default)]
    pub(crate) founders: BTreeMap<NodeId, DirectoryId>,
    /// When a sole seed founded the cluster, in milliseconds since 1970. Older releases did not record it.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub(crate) founded_ms: Option<u64>,
}

/// The request and the response of [`Service::Seed`]: the sender's config digest, its data directory, and its cluster
/// with that cluster's nodes if it has one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeedStatus {
    #[serde(rename = "h")]
    pub(crate) digest: u64,
    #[serde(rename = "d")]
    pub(crate) directory: DirectoryId,
    #[serde(rename = "c", default)]
    pub(crate) cluster: Option<FoundingRecord>,
    #[serde(rename = "n", default, skip_serializing_if = "Option::is_none")]
    pub(crate) address_book: Option<AddressBook>,
}

/// Cluster discovery: responds to other seeds, and finds or founds this node's cluster.
#[derive(Clone)]
pub(crate) struct ClusterDiscovery {
    node: NodeId,
    cluster: config::Cluster,
    /// A digest of the config sections that nodes compare.
    config_digest: u64,
    directory: Directory,
    peer_client: Arc<dyn PeerClient>,
    record: Arc<Mutex<Option<FoundingRecord>>>,
    address_book: watch::Sender<AddressBook>,
    claims: Option<watch::Receiver<Option<ClusterClaim>>>,
    /// Time for which this node listens for an existing cluster before it founds one.
    listen_time: Duration,
    env: Env,
}

impl ClusterDiscovery {
    pub(crate) fn new(
        config: &config::Config,
        directory: Directory,
        peer_client: Arc<dyn PeerClient>,
        env: Env,
    ) -> Self {
        let record = Self::stored_founding_record(&directory);
        let address_book = directory.metadata(ADDRESS_BOOK_KEY).and_then(|bytes| decode(&bytes).ok());
        Self {
            node: config.node.id,
            cluster: config.cluster.clone(),
            config_digest: config.digest(),
            directory,
            peer_client,
            record: Arc::new(Mutex::new(record)),
            address_book: watch::Sender::new(address_book.unwrap_or_default()),
            claims: None,
            listen_time: Duration::ZERO,
            env,
        }
    }

    /// Lets the handshakes of `quic` show that a cluster exists. With `listens`, founding waits briefly for one.
    pub(crate) fn with_network(mut self, quic: Option<Arc<QuicNetwork>>, listens: bool) -> Self {
        self.claims = quic.map(|quic| quic.cluster_claims());
        if listens && self.claims.is_some() {
            self.listen_time = former_cluster::LISTEN_TIME;
        }
        self
    }

    /// Returns a node of an existing cluster that has dialled this one, while this one has no cluster.
    fn caller_with_cluster(&self) -> Option<NodeId> {
        let claim = (*self.claims.as_ref()?.borrow())?;
        self.record.lock().is_none().then(|| claim.node.into())
    }

    /// Returns the newest address book that this node knows.
    pub(crate) fn address_book(&self) -> &watch::Sender<AddressBook> {
        &self.address_book
    }

    /// Adopts an address book if it is newer than the known one, unless this node belongs to another cluster.
    pub(crate) fn learn_addresses(&self, book: AddressBook) {
        let Some(cluster_id) = book.cluster_id else { return };
        if self.record.lock().as_ref().is_some_and(|record| record.cluster_id != cluster_id) {
            return;
        }
        self.address_book.send_if_modified(|known| {
            (known.cluster_id != book.cluster_id || known.version < book.version) && known.replace(book)
        });
    }

    /// Returns the founding record of the cluster that this node belongs to, if it knows one yet.
    pub(crate) fn founding_record(&self) -> Option<FoundingRecord> {
        self.record.lock().clone()
    }

    fn stored_founding_record(directory: &Directory) -> Option<FoundingRecord> {
        let stored = directory.metadata(FOUNDING_RECORD_KEY).or_else(|| directory.metadata(CLUSTER_ID_KEY));
        rmp_serde::from_slice(&stored?).ok()
    }

    /// Returns the node that owns a data directory, if it founded the cluster with it.
    pub(crate) fn founder_of(directory: &Directory) -> Option<NodeId> {
        let founders = Self::stored_founding_record(directory)?.founders;
        founders.into_iter().find(|(_, founded_with)| *founded_with == directory.id()).map(|(node, _)| node)
    }

    /// Returns the id that a founder's first replica of the controller group has, which equals the node id.
    pub(crate) fn first_replica_id(&self) -> ReplicaId {
        ReplicaId(self.node.0.into())
    }

    /// Returns the founding record if this node is a founder and has not joined yet.
    pub(crate) fn founding_record_if_not_joined(&self) -> Option<FoundingRecord> {
        self.founding_record().filter(|known| !self.has_joined() && self.is_founder(known))
    }

    fn is_founder(&self, founding: &FoundingRecord) -> bool {
        founding.founders.get(&self.node) == Some(&self.directory.id())
    }

    /// Serves [`Service::Seed`]: learns from the sender's status, and responds with that of this node.
    pub(crate) fn handle_seed_request(&self, request: &Bytes) -> Bytes {
        if let Ok(SeedStatus { address_book: Some(book), .. }) = decode(request) {
            self.learn_addresses(book);
        }
        self.encode_status()
    }

    fn encode_status(&self) -> Bytes {
        let cluster = self.founding_record();
        let address_book = Some(self.address_book.borrow().clone()).filter(|book| book.cluster_id.is_some());
        encode(&SeedStatus { digest: self.config_digest, directory: self.directory.id(), cluster, address_book })
    }

    /// Finds or founds the cluster, and returns the replica of the controller group that this node is to open.
    pub(crate) async fn find_or_found_cluster(
        &self,
        registration: machine::RegisterNode,
    ) -> Result<ReplicaId, NodeError> {
        former_cluster::wait_if_stopped_before(&self.directory).await?;
        let local_replica = self.directory.groups().into_iter().find(|(group, ..)| *group == CONTROLLER_GROUP);
        match local_replica {
            Some((_, replica, Health::Good)) => return Ok(replica),
            Some((group, replica, Health::Faulty(reason))) => {
                // Without a majority, a repair may continue from this replica.
                let repaired = async {
                    while self.directory.group(group).is_none() {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                };
                return tokio::select! {
                    biased;
                    () = repaired => Ok(replica),
                    replaced = self.replace_controller_replica(Some(replica), &reason, registration) => replaced,
                };
            }
            None => {}
        }

        let is_seed = self.cluster.seeds.iter().any(|seed| seed.id == self.node);
        if !is_seed || self.has_joined() {
            // Every node that responds must have a matching config. If none responds, registration waits for one.
            self.query_seeds().await?;
            return self.register(registration).await;
        }

        let listen_until = clock::now() + self.listen_time;
        let mut has_logged_caller = false;
        loop {
            if self.founding_record_if_not_joined().is_some() {
                return Ok(self.first_replica_id());
            }

            let responses = self.query_seeds().await?;
            // A member of an existing cluster may have contacted this node, although all seeds were wiped or removed.
            let known_cluster = self.address_book.borrow().cluster_id;
            if let Some(founding) =
                responses.values().find_map(|status| status.cluster.clone().filter(|f| !f.founders.is_empty()))
            {
                if !self.is_founder(&founding) || known_cluster.is_some_and(|known| known != founding.cluster_id) {
                    return self.register(registration).await;
                }
                self.store_record(FOUNDING_RECORD_KEY, founding).await?;
            } else if known_cluster.is_some() || responses.values().any(|status| status.cluster.is_some()) {
                return self.register(registration).await;
            } else if let Some(caller) = self.caller_with_cluster() {
                if !std::mem::replace(&mut has_logged_caller, true) {
                    tracing::info!(node = caller.0, "a node of an existing cluster has dialled; waiting to join it");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            } else if responses.len() + 1 == self.cluster.seeds.len()
                && responses.keys().all(|seed| *seed > self.node)
                && clock::now() >= listen_until
            {
                let me = (self.node, self.directory.id());
                let founders = responses.iter().map(|(node, status)| (*node, status.directory)).chain([me]).collect();
                let cluster_id = self.env.random_u64() >> 1;
                tracing::info!(
                    cluster_id = format!("{cluster_id:016x}"),
                    "no seed node has cluster data; creating a new cluster"
                );
                let founded_ms = responses.is_empty().then(|| self.env.now_ms());
                self.store_record(FOUNDING_RECORD_KEY, FoundingRecord { cluster_id, founders, founded_ms }).await?;
            } else {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Obtains a new replica id in the controller group to replace a damaged replica.
    pub(crate) async fn replace_controller_replica(
        &self,
        damaged: Option<ReplicaId>,
        reason: &str,
        registration: machine::RegisterNode,
    ) -> Result<ReplicaId, NodeError> {
        tracing::error!(reason = reason, "controller replica is damaged; replacing it");
        let assigned = self.register(registration.clone()).await?;
        if damaged != Some(assigned) {
            // The controller already assigns this node another replica, as it does when the directory's id has changed.
            return Ok(assigned);
        }
        let faulty = machine::ReplicaFaulty { group: CONTROLLER_GROUP, replica: assigned };
        self.execute(&machine::Command::ReplicaFaulty(faulty)).await?;
        self.register(registration).await
    }

    /// Durably records which cluster this node has joined. Fails if the data directory belongs to another cluster.
    pub(crate) async fn record_joined(&self, cluster_id: u64) -> Result<(), NodeError> {
        match self.founding_record() {
            Some(known) if known.cluster_id != cluster_id => {
                Err(NodeError::OtherCluster { stored: known.cluster_id, found: cluster_id })
            }
            _ if self.has_joined() => Ok(()),
            _ => self.store_record(CLUSTER_ID_KEY, FoundingRecord { cluster_id, ..FoundingRecord::default() }).await,
        }
    }

    /// Whether this data directory has joined an existing cluster, and so has had a replica of the controller group.
    pub(crate) fn has_joined(&self) -> bool {
        self.directory.metadata(CLUSTER_ID_KEY).is_some()
    }

    async fn store_record(&self, key: &str, founding: FoundingRecord) -> Result<(), NodeError> {
        self.directory.set_metadata(key, encode(&founding)).await.map_err(NodeError::Storage)?;
        let mut known = self.record.lock();
        if key == FOUNDING_RECORD_KEY || known.is_none() {
            *known = Some(founding);
        }
        Ok(())
    }

    /// Returns the other seeds, followed by the other nodes of the address book and one that has dialled this node.
    fn contacts(&self) -> Vec<NodeId> {
        let book = self.address_book.borrow().clone();
        let mut contacts: Vec<_> = self.cluster.seeds.iter().map(|seed| seed.id).collect();
        contacts.extend(book.nodes.keys().filter(|id| self.cluster.seeds.iter().all(|seed| seed.id != **id)));
        let caller = self.caller_with_cluster().filter(|caller| !contacts.contains(caller));
        contacts.extend(caller);
        contacts.retain(|id| *id != self.node && !book.removed.contains(id));
        contacts
    }

    /// Exchanges statuses with these nodes, and returns those of the nodes that responded.
    pub(crate) async fn exchange(&self, nodes: Vec<NodeId>) -> BTreeMap<NodeId, SeedStatus> {
        let requests = nodes.into_iter().map(|id| async move {
            let response =
                self.peer_client.send_request(id, Service::Seed, self.encode_status(), REQUEST_TIMEOUT).await;
            let mut status = decode::<SeedStatus>(&response.ok()?).ok()?;
            self.learn_addresses(status.address_book.take().unwrap_or_default());
            Some((id, status))
        });
        futures_util::future::join_all(requests).await.into_iter().flatten().collect()
    }

    /// Returns the statuses of the contacts that respond. Fails if the config of one of them does not match.
    async fn query_seeds(&self) -> Result<BTreeMap<NodeId, SeedStatus>, NodeError> {
        let responses = self.exchange(self.contacts()).await;
        let is_mismatch = |status: &SeedStatus| {
            // `[cluster]` says how to found a cluster, so it does not matter to a node that joins one.
            status.cluster.as_ref().is_none_or(|cluster| self.is_founder(cluster))
                && config::Config::cluster_section_differs(self.config_digest, status.digest)
        };
        match responses.iter().find(|(_, status)| is_mismatch(status)) {
            Some((node, _)) => Err(NodeError::OtherConfig { node: *node, sections: "[cluster]" }),
            None => Ok(responses),
        }
    }

    async fn register(&self, registration: machine::RegisterNode) -> Result<ReplicaId, NodeError> {
        match self.execute(&machine::Command::RegisterNode(registration)).await? {
            CommandOutput::Registered { cluster_id, controller } => {
                self.record_joined(cluster_id).await?;
                Ok(controller)
            }
            other => Err(NodeError::Refused { why: format!("unexpected response to registration: {other:?}") }),
        }
    }

    /// Runs a controller command before this node has a controller replica: tries its contacts in turn, and follows
    /// their leader hints.
    async fn execute(&self, command: &machine::Command) -> Result<CommandOutput, NodeError> {
        let Raw { kind, body } = command.encode();
        let request: Bytes = [&[kind], &body[..]].concat().into();

        let attempt = || async {
            let mut candidates = self.contacts();
            candidates.reverse();
            let mut redirects = 0;
            while let Some(node) = candidates.pop() {
                let Ok(response) =
                    self.peer_client.send_request(node, Service::Execute, request.clone(), REQUEST_TIMEOUT * 4).await
                else {
                    continue;
                };
                match decode::<Result<ExecuteResponse, ExecuteError>>(&response) {
                    Ok(Ok(executed)) => return Ok(executed.output),
                    Ok(Err(error)) if !error.is_transient() => return Err(error),
                    Ok(Err(ExecuteError::NotLeader { leader: Some(leader) })) if redirects < 3 => {
                        redirects += 1;
                        candidates.push(leader);
                    }
                    _ => {}
                }
            }

            // The leader may be a node whose address this node has yet to learn.
            self.exchange(self.contacts()).await;
            Err(ExecuteError::TimedOut)
        };
        // Only the log shows this work: a node without a controller replica is not ready anyway.
        let work = Background::default().work("join the cluster");
        let result = work.retry(Backoff::constant(RETRY_DELAY), ExecuteError::is_transient, attempt).await;
        result.map_err(|error| NodeError::Refused { why: error.to_api_error().message })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_raft::testing::golden;

    #[test]
    fn encodings_of_cluster_bootstrap_record_and_seed_node_status_match_golden_files() {
        let founders = [(NodeId(1), DirectoryId(0x11)), (NodeId(2), DirectoryId(0x22))].into();
        let founding = FoundingRecord { cluster_id: 0x1234, founders, founded_ms: None };
        golden("log/founding-note.hex", &rmp_serde::to_vec_named(&founding).unwrap());
        let status =
            SeedStatus { digest: 7, directory: DirectoryId(0x11), cluster: Some(founding), address_book: None };
        golden("peers/seeding.hex", &rmp_serde::to_vec_named(&status).unwrap());
    }
}
