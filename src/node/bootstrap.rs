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
//! **Invariant:** a seed takes its first replica id in the controller group (its node id) only with the directory that
//! the founding record names, and only until it has joined. A wiped seed has another directory, so it registers like a
//! new node. So does a seed that stopped between the removal of its first replica and the creation of the replica that
//! replaces it.

use super::error::NodeError;
use crate::{
    config,
    controller::{Answer, ExecuteError, Executed, machine},
    runtime::{Env, PeerClient, Service},
    types::{NodeId, decode, encode},
};
use bytes::Bytes;
use highwater_raft::{
    DirectoryId, ReplicaId,
    log::{Directory, Health},
    machine::Command as Raw,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

const FOUNDING: &str = "founding";
/// Key of the note with the cluster's id, which every node, founders included, stores once it has joined the cluster.
const CLUSTER: &str = "cluster";
const ASK: Duration = Duration::from_millis(500);
const AGAIN: Duration = Duration::from_millis(100);

/// The founding record: the cluster's id, and its founders with their data directories. Each founder stores this
/// record; nodes that joined later store it without founders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Founding {
    #[serde(rename = "c")]
    pub(crate) cluster_id: u64,
    #[serde(rename = "f", default)]
    pub(crate) founders: BTreeMap<NodeId, DirectoryId>,
}

/// The request and the response of [`Service::Seed`]: the sender's config digest, its data directory, and its cluster
/// if it has one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seeding {
    #[serde(rename = "h")]
    pub(crate) digest: u64,
    #[serde(rename = "d")]
    pub(crate) directory: DirectoryId,
    #[serde(rename = "c", default)]
    pub(crate) cluster: Option<Founding>,
}

/// Cluster discovery: responds to other seeds, and finds or founds this node's cluster.
#[derive(Clone)]
pub(super) struct Seeds {
    node: NodeId,
    cluster: config::Cluster,
    /// A digest of the config sections that must match on all nodes.
    digest: u64,
    directory: Directory,
    peer_client: Arc<dyn PeerClient>,
    known: Arc<Mutex<Option<Founding>>>,
    env: Env,
}

impl Seeds {
    pub(super) fn new(
        config: &config::Config,
        directory: Directory,
        peer_client: Arc<dyn PeerClient>,
        env: Env,
    ) -> Self {
        let noted = directory.noted(FOUNDING).or_else(|| directory.noted(CLUSTER));
        let known = noted.and_then(|bytes| rmp_serde::from_slice(&bytes).ok());
        let node = config.node.id;
        let cluster = config.cluster.clone();
        let digest = config.digest();
        Self { node, cluster, digest, directory, peer_client, known: Arc::new(Mutex::new(known)), env }
    }

    /// Returns the founding record of the cluster that this node belongs to, if it knows one yet.
    pub(super) fn known(&self) -> Option<Founding> {
        self.known.lock().clone()
    }

    /// Returns the founding node that owns this data directory, if that is another node.
    pub(super) fn other_owner(&self) -> Option<NodeId> {
        let founders = self.known()?.founders;
        let owner = founders.iter().find(|(_, directory)| **directory == self.directory.id())?;
        Some(*owner.0).filter(|owner| *owner != self.node)
    }

    /// Returns the id that a founder's first replica of the controller group has, which equals the node id.
    pub(super) fn first(&self) -> ReplicaId {
        ReplicaId(self.node.0.into())
    }

    /// Returns the founding record if this node is a founder and has not joined yet.
    pub(super) fn founding(&self) -> Option<Founding> {
        let founds = |known: &Founding| known.founders.get(&self.node) == Some(&self.directory.id());
        self.known().filter(|known| !self.has_joined() && founds(known))
    }

    /// Serves [`Service::Seed`]: responds with this node's config digest, the id of its data directory, and its cluster
    /// if it has one.
    pub(super) fn answer(&self, _: &Bytes) -> Bytes {
        let said = Seeding { digest: self.digest, directory: self.directory.id(), cluster: self.known() };
        encode(&said)
    }

    /// Finds or founds the cluster, and returns the replica of the controller group that this node is to open.
    pub(super) async fn find(&self, register: machine::RegisterNode) -> Result<ReplicaId, NodeError> {
        let here = self.directory.groups().into_iter().find(|(group, ..)| *group == crate::controller::GROUP);
        match here {
            Some((_, replica, Health::Good)) => return Ok(replica),
            Some((group, replica, Health::Faulty(why))) => {
                debug_assert_eq!(group, crate::controller::GROUP);
                return self.replace(Some(replica), &why, register).await;
            }
            None => {}
        }

        let is_seed = self.cluster.seeds.iter().any(|seed| seed.id == self.node);
        if !is_seed {
            // Every seed that responds must have the same config. If none responds, registration waits for one.
            self.ask_seeds().await?;
            return self.register(register).await;
        }
        if self.has_joined() {
            self.ask_seeds().await?;
            return self.register(register).await;
        }

        loop {
            if self.founding().is_some() {
                return Ok(self.first());
            }

            let answers = self.ask_seeds().await?;
            if let Some(founding) =
                answers.values().find_map(|seeding| seeding.cluster.clone().filter(|f| !f.founders.is_empty()))
            {
                if founding.founders.get(&self.node) != Some(&self.directory.id()) {
                    return self.register(register).await;
                }
                self.note(FOUNDING, founding).await?;
            } else if answers.values().any(|seeding| seeding.cluster.is_some()) {
                return self.register(register).await;
            } else if answers.len() + 1 == self.cluster.seeds.len() && answers.keys().all(|seed| *seed > self.node) {
                let me = (self.node, self.directory.id());
                let founders = answers.iter().map(|(node, seeding)| (*node, seeding.directory)).chain([me]).collect();
                let cluster_id = self.env.random_u64() >> 1;
                tracing::info!(
                    cluster_id = format!("{cluster_id:016x}"),
                    "all seeds are empty; creating a new cluster"
                );
                self.note(FOUNDING, Founding { cluster_id, founders }).await?;
            } else {
                tokio::time::sleep(AGAIN).await;
            }
        }
    }

    /// Obtains a new replica id in the controller group to replace a damaged replica.
    pub(super) async fn replace(
        &self,
        damaged: Option<ReplicaId>,
        why: &str,
        register: machine::RegisterNode,
    ) -> Result<ReplicaId, NodeError> {
        tracing::error!(reason = why, "controller replica is damaged; replacing it");
        let known = self.register(register.clone()).await?;
        if damaged != Some(known) {
            // The controller already assigns this node another replica, as it does when the directory's id has changed.
            return Ok(known);
        }
        let faulty = machine::ReplicaFaulty { group: crate::controller::GROUP, replica: known };
        self.execute(&machine::Command::ReplicaFaulty(faulty)).await?;
        self.register(register).await
    }

    /// Durably records which cluster this node has joined. Fails if the data directory belongs to another cluster.
    pub(super) async fn joined(&self, cluster_id: u64) -> Result<(), NodeError> {
        match self.known() {
            Some(known) if known.cluster_id != cluster_id => {
                Err(NodeError::OtherCluster { stored: known.cluster_id, found: cluster_id })
            }
            _ if self.has_joined() => Ok(()),
            _ => self.note(CLUSTER, Founding { cluster_id, founders: BTreeMap::new() }).await,
        }
    }

    /// Whether this data directory has joined an existing cluster, and so has had a replica of the controller group.
    pub(super) fn has_joined(&self) -> bool {
        self.directory.noted(CLUSTER).is_some()
    }

    async fn note(&self, key: &str, founding: Founding) -> Result<(), NodeError> {
        self.directory.note(key, encode(&founding)).await.map_err(NodeError::Storage)?;
        let mut known = self.known.lock();
        if key == FOUNDING || known.is_none() {
            *known = Some(founding);
        }
        Ok(())
    }

    async fn ask_seeds(&self) -> Result<BTreeMap<NodeId, Seeding>, NodeError> {
        let others = self.cluster.seeds.iter().map(|seed| seed.id).filter(|id| *id != self.node);
        let asked = others.map(|id| async move {
            let answer = self.peer_client.ask(id, Service::Seed, self.answer(&Bytes::new()), ASK).await.ok()?;
            Some((id, decode::<Seeding>(&answer).ok()?))
        });

        let answers: BTreeMap<_, _> = futures_util::future::join_all(asked).await.into_iter().flatten().collect();
        let differs = |(node, seeding): (&NodeId, &Seeding)| {
            Some((*node, config::Config::sections_that_differ(self.digest, seeding.digest)?))
        };
        match answers.iter().find_map(differs) {
            Some((node, sections)) => Err(NodeError::OtherConfig { node, sections }),
            None => Ok(answers),
        }
    }

    async fn register(&self, register: machine::RegisterNode) -> Result<ReplicaId, NodeError> {
        match self.execute(&machine::Command::RegisterNode(register)).await? {
            Answer::Registered { cluster_id, controller } => {
                self.joined(cluster_id).await?;
                Ok(controller)
            }
            other => Err(NodeError::Refused { why: format!("unexpected response to registration: {other:?}") }),
        }
    }

    /// Runs a controller command before this node has a controller replica: tries the seeds in turn, and follows their
    /// leader hints.
    async fn execute(&self, command: &machine::Command) -> Result<Answer, NodeError> {
        let Raw { kind, body } = command.encode();
        let request: Bytes = [&[kind], &body[..]].concat().into();

        loop {
            let mut next: Vec<NodeId> =
                self.cluster.seeds.iter().map(|seed| seed.id).filter(|id| *id != self.node).rev().collect();
            let mut hints = 0;
            while let Some(node) = next.pop() {
                let Ok(answer) = self.peer_client.ask(node, Service::Execute, request.clone(), ASK * 4).await else {
                    continue;
                };
                match decode::<Result<Executed, ExecuteError>>(&answer) {
                    Ok(Ok(executed)) => return Ok(executed.answer),
                    Ok(Err(ExecuteError::Refused(refused))) if !refused.code.is_retriable() => {
                        return Err(NodeError::Refused { why: refused.message });
                    }
                    Ok(Err(ExecuteError::NotLeader { leader: Some(leader) })) if hints < 3 => {
                        hints += 1;
                        next.push(leader);
                    }
                    _ => {}
                }
            }

            tokio::time::sleep(AGAIN).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_raft::testing::golden;

    #[test]
    fn what_is_noted_and_asked_is_what_it_was() {
        let founders = [(NodeId(1), DirectoryId(0x11)), (NodeId(2), DirectoryId(0x22))].into();
        let founding = Founding { cluster_id: 0x1234, founders };
        golden("log/founding-note.hex", &rmp_serde::to_vec_named(&founding).unwrap());
        let seeding = Seeding { digest: 7, directory: DirectoryId(0x11), cluster: Some(founding) };
        golden("peers/seeding.hex", &rmp_serde::to_vec_named(&seeding).unwrap());
    }
}
