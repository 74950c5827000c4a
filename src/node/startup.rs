//! A node's start-up and background tasks: finding its cluster, registering, following the metadata, and watching for
//! failures.

use super::{
    Failure, NodeError,
    bootstrap::{Founding, Seeds},
    burials, membership, older_copies, queues,
    replicas::{FailedReplica, ReplicaManager},
    retention, segment_repair,
};
use crate::{
    config::Config,
    controller::{
        self, Answer, Controller, ExecuteError,
        machine::{Addresses, Bootstrap, Command, Metadata, Purpose, RegisterNode, Seed},
    },
    partition::Partitions,
    peer::gossip,
    runtime::{Env, PeerClient, Phase, Phases, catch_panic, restart_on_panic},
};
use highwater_raft::{
    ReplicaId,
    group::{Group, RaftHost},
    log::Directory,
    transport::{Peer, quic::QuicNetwork},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::sync::mpsc;

/// The timeout of one attempt at a start-up command, which is retried until it succeeds.
const EXECUTE: Duration = Duration::from_secs(5);
const MEASURE: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Startup {
    pub(super) config: Config,
    pub(super) env: Env,
    pub(super) directory: Directory,
    pub(super) host: RaftHost,
    pub(super) quic: Option<Arc<QuicNetwork>>,
    pub(super) controller: Controller,
    pub(super) manager: ReplicaManager,
    pub(super) partitions: Partitions,
    pub(super) peer_client: Arc<dyn PeerClient>,
    pub(super) seeds: Seeds,
    pub(super) addresses: Addresses,
    pub(super) phases: Phases,
    pub(super) failure: Failure,
}

impl Startup {
    /// Starts the node's background tasks on the current arbiter (actor thread).
    pub(super) fn begin(self, mut failures: mpsc::UnboundedReceiver<FailedReplica>) {
        self.set_peers(&Metadata::default());

        let directory = self.directory.clone();
        let failure = self.failure.clone();
        self.until_closed("storage monitor", async move {
            failure.set(NodeError::Storage(directory.failed().await));
        });

        if let Some(quic) = self.quic.clone() {
            self.until_closed(
                "rollback detector",
                older_copies::run(quic, self.directory.clone(), self.phases.clone(), self.failure.clone()),
            );
        }

        let vital = self.env.clone();
        let failure = self.failure.clone();
        self.until_closed("critical task monitor", async move {
            failure.set(NodeError::Threads(vital.failed().await));
        });

        let startup = self.clone();
        self.until_closed("replica failure handler", async move {
            let mut replaced = BTreeSet::new();
            while let Some(failed_replica) = failures.recv().await {
                match startup.manager.fault(failed_replica.group).filter(|_| failed_replica.group == controller::GROUP)
                {
                    // The same failure may be reported more than once.
                    Some(_) if !replaced.insert(failed_replica.replica) => {}
                    // A replacement needs a leader of the controller group, so it gets its own task: other failures
                    // must not wait.
                    Some(why) => {
                        let replacing = startup.clone();
                        startup.until_closed("controller replica replacement", async move {
                            if let Err(error) = replacing.replace_controller(&why).await {
                                replacing.failure.set(error);
                            }
                        });
                    }
                    None => startup.manager.fail(failed_replica).await,
                }
            }
        });

        let startup = self.clone();
        let failure = self.failure.clone();
        self.until_closed("node main task", async move {
            if let Err(error) = startup.join().await {
                failure.set(error);
            }
        });
    }

    /// Runs a task until the node closes. A panic in the task stops the node: a restarted task would miss the events
    /// already received.
    fn until_closed(&self, what: &'static str, task: impl Future<Output = ()> + 'static) {
        let phases = self.phases.clone();
        let failure = self.failure.clone();
        self.env.spawn_local(async move {
            tokio::select! {
                biased;
                () = phases.reached(Phase::Closing) => {}
                ended = catch_panic(what, task) => if let Err(why) = ended {
                    failure.set(NodeError::Threads(why));
                }
            }
        });
    }

    /// Runs a task that periodically inspects current state, restarting it after a panic.
    pub(super) fn keep<F: Future<Output = ()> + 'static>(
        &self,
        what: &'static str,
        begin: impl FnMut() -> F + 'static,
    ) {
        let phases = self.phases.clone();
        self.env.spawn_local(async move {
            tokio::select! {
                biased;
                () = phases.reached(Phase::Closing) => {}
                () = restart_on_panic(what, begin) => {}
            }
        });
    }

    async fn join(self) -> Result<(), NodeError> {
        let register = self.registration();
        if let Some(known) = self.seeds.known() {
            self.set_cluster_id(known.cluster_id);
        }

        let replica = self.seeds.find(register.clone()).await?;
        let founding = self.seeds.founding().filter(|_| replica == self.seeds.first());
        let founded = match &founding {
            // A damaged replica gets no initial membership; opening the replica fails below, and it is replaced.
            Some(founding) if self.manager.fault(controller::GROUP).is_none() => {
                let voters = founding.founders.keys().map(|node| (ReplicaId(node.0.into()), *node)).collect();
                self.manager.found(controller::GROUP, replica, &voters).await?
            }
            _ => false,
        };

        let raft = match self.manager.open(controller::GROUP, replica, Purpose::Controller).await {
            Ok(raft) => raft,
            Err(error) => match self.manager.fault(controller::GROUP) {
                Some(why) => self.replace_controller(&why).await?,
                None => return Err(error),
            },
        };
        if founded && founding.is_some_and(|founding| founding.founders.keys().next() == Some(&self.config.node.id)) {
            raft.stand_first();
        }

        // From here on the reconciler runs, and reopens the controller's replica if it fails.
        tokio::select! {
            biased;
            followed = restart_on_panic("replica reconciler", || self.manager.clone().follow()) => followed,
            failed = self.serve(&raft, register) => failed,
        }
    }

    /// Joins the cluster and serves; ends only with an error.
    async fn serve(&self, raft: &Group, register: RegisterNode) -> Result<(), NodeError> {
        if let Some(founding) = self.seeds.founding() {
            self.bootstrap(&founding).await?;
        }
        if !self.seeds.has_joined() {
            let cluster_id = self.cluster_id().await;
            self.set_cluster_id(cluster_id);
            self.seeds.joined(cluster_id).await?;
        }

        let controller = self.register(register).await?;
        if raft.replica() < controller {
            // The node ran with another directory meanwhile, so the replica in this one is no longer a member of the
            // group.
            tracing::warn!(
                replica = controller.0,
                "controller replica was replaced while the node used another data directory"
            );
            self.manager.replace(controller::GROUP, controller, Purpose::Controller).await?;
        }

        let cluster_id = self.cluster_id().await;
        self.seeds.joined(cluster_id).await?;
        self.phases.enter(Phase::Serving);
        tracing::info!(node = self.config.node.id.0, cluster_id = format!("{cluster_id:016x}"), "serving");

        let manager = self.manager.clone();
        let controller = self.controller.clone();
        let peer_client = self.peer_client.clone();
        let parts = move || (manager.clone(), controller.clone(), peer_client.clone());
        let startup = self.clone();
        let of = parts.clone();
        self.keep("gossip", move || gossip::run(of().1, of().2, startup.env.clone()));
        let of = parts.clone();
        self.keep("membership manager", move || membership::run(of().0, of().1, of().2));
        let of = parts.clone();
        self.keep("segment repair", move || segment_repair::run(of().0, of().1, of().2));
        let of = parts.clone();
        self.keep("queue sync", move || queues::run(of().0, of().1));
        let startup = self.clone();
        let of = parts.clone();
        self.keep("dead-letter forwarder", move || {
            let (manager, controller, peer_client) = of();
            burials::run(manager, controller, peer_client, startup.partitions.clone(), startup.env.clone())
        });
        let startup = self.clone();
        self.keep("retention", move || {
            retention::run(parts().0, parts().1, parts().2, startup.env.clone(), startup.config.retention.clone())
        });
        let startup = self.clone();
        self.keep("free space monitor", move || startup.clone().watch_space());
        let startup = self.clone();
        self.keep("peer address updater", move || startup.clone().follow_peers());

        std::future::pending().await
    }

    /// Replaces this node's damaged replica of the controller group. Without that replica the node gets no metadata, so
    /// it asks the other nodes for the id of the new replica.
    async fn replace_controller(&self, why: &str) -> Result<Group, NodeError> {
        let damaged = self.directory.group(controller::GROUP).map(|log| log.replica());
        self.manager.close(controller::GROUP).await;
        let replica = self.seeds.replace(damaged, why, self.registration()).await?;
        self.manager.replace(controller::GROUP, replica, Purpose::Controller).await
    }

    fn registration(&self) -> RegisterNode {
        RegisterNode { node: self.config.node.id, directory: self.directory.id(), addresses: self.addresses.clone() }
    }

    async fn cluster_id(&self) -> u64 {
        let mut changed = self.controller.changed();
        loop {
            if let Some(cluster_id) = self.controller.metadata().cluster_id {
                return cluster_id;
            }
            // The sender is in the controller: it lives as long as this node.
            let _ = changed.changed().await;
        }
    }

    async fn bootstrap(&self, founding: &Founding) -> Result<(), NodeError> {
        let seed = |seed: &crate::config::Seed| Seed {
            node: seed.id,
            directory: founding.founders.get(&seed.id).copied(),
            addresses: Addresses {
                peer: seed.peer.to_string(),
                control: seed.control.to_string(),
                ..Addresses::default()
            },
        };
        let command = Command::Bootstrap(Bootstrap {
            cluster_id: founding.cluster_id,
            seeds: self.config.cluster.seeds.iter().map(seed).collect(),
            coordinators: self.config.cluster.home_groups,
        });

        while self.controller.metadata().cluster_id.is_none() {
            match self.controller.execute(command.clone(), EXECUTE).await {
                Ok(_) => return Ok(()),
                // An earlier attempt succeeded, or the cluster was bootstrapped long ago and this node is catching up.
                Err(ExecuteError::Refused(_)) if self.controller.leader().is_some() => return Ok(()),
                Err(error) => tracing::debug!(%error, "failed to bootstrap the cluster; retrying"),
            }
        }
        Ok(())
    }

    /// Registers this node and returns the id of its replica of the controller group.
    async fn register(&self, register: RegisterNode) -> Result<ReplicaId, NodeError> {
        loop {
            match self.controller.execute(Command::RegisterNode(register.clone()), EXECUTE).await {
                Ok(Answer::Registered { controller, .. }) => return Ok(controller),
                Ok(other) => {
                    return Err(NodeError::Refused { why: format!("unexpected response to registration: {other:?}") });
                }
                Err(ExecuteError::Refused(refused)) if !refused.code.is_retriable() => {
                    return Err(NodeError::Refused { why: refused.message });
                }
                Err(error) => tracing::debug!(%error, "failed to register the node; retrying"),
            }
        }
    }

    /// Gives the network the peers' addresses: those in the metadata, and for seeds (founding nodes) not yet in it,
    /// those in the config.
    fn set_peers(&self, metadata: &Metadata) {
        let me = self.config.node.id;
        let mut peers: BTreeMap<_, _> = self
            .config
            .cluster
            .seeds
            .iter()
            .map(|seed| (seed.id, (seed.peer.to_string(), seed.control.to_string())))
            .collect();
        let known = metadata.nodes.iter().filter(|(_, node)| !node.addresses.peer.is_empty());
        peers.extend(known.map(|(id, node)| (*id, (node.addresses.peer.clone(), node.addresses.control.clone()))));
        peers.remove(&me);

        let peer = |(node, (address, control_address)): (crate::types::NodeId, (String, String))| Peer {
            node: node.into(),
            address,
            control_address,
        };
        self.host.set_peers(peers.into_iter().map(peer).collect());
    }

    async fn follow_peers(self) {
        let mut changed = self.controller.changed();
        let mut nodes = None;
        loop {
            let metadata = self.controller.metadata();
            if nodes.as_ref() != Some(&metadata.nodes) {
                self.set_peers(&metadata);
                nodes = Some(metadata.nodes.clone());
            }
            if changed.changed().await.is_err() {
                return;
            }
        }
    }

    fn set_cluster_id(&self, cluster_id: u64) {
        if let Some(quic) = &self.quic {
            quic.set_cluster_id(u128::from(cluster_id).to_be_bytes());
        }
    }

    /// Measures free space even while nothing is written, so that produce requests are accepted again once there is
    /// space.
    async fn watch_space(self) {
        let mut low = self.controller.replica_health().is_full(self.controller.node());
        loop {
            self.directory.measure();
            if low != self.directory.is_low() {
                low = !low;
                self.controller.replica_health().note_full(self.controller.node(), low);
                self.controller.leaders().stir();
                let free_bytes = self.directory.stats().free_bytes;
                let free_bytes_min = self.config.log.free_bytes_min;
                match low {
                    true => tracing::warn!(free_bytes, free_bytes_min, "low disk space; rejecting produce requests"),
                    false => tracing::info!(free_bytes, free_bytes_min, "disk space freed; accepting produce requests"),
                }
            }
            tokio::time::sleep(MEASURE).await;
        }
    }
}
