//! Simulated server: a disk, and the successive boots (runs from start to crash or stop) of one node on it. Every
//! simulated cluster starts, crashes and restarts its nodes here.

use super::link;
use crate::Node;
use highwater_broker::config::Config;
use highwater_protocol::wire::StreamClosed;
use highwater_raft::{
    BootId,
    env::{Env, TaskSet},
    testing::{
        disk::{SimDisk, SimLimits},
        network::Hub,
    },
};
use std::{rc::Rc, sync::Arc};

/// The way in which a node goes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The process dies; its unsynced writes survive in the operating system's cache.
    Killed,
    /// The machine loses power: unsynced writes are lost, in part or whole, or torn.
    PowerLost,
}

/// Simulated server of one node.
#[doc(hidden)]
pub struct Server {
    /// Config for the node's next boot.
    pub config: Config,
    /// Disk, which survives restarts. It may be replaced while the node is down.
    pub disk: Arc<SimDisk>,
    /// Clock and randomness of the node's current or last boot.
    pub env: Env,
    /// Tasks of the node's current or last boot.
    pub tasks: TaskSet,
    /// Running node, once it has started.
    pub node: Option<Rc<Node>>,
    /// Simulated network that carries whole frames; without it the node speaks QUIC over the sockets of its `env`.
    /// The number in the address at which clients reach the node.
    pub(super) number: u32,
    hub: Option<Hub>,
    last_outage: Outage,
}

impl Server {
    /// Creates a server with an empty disk; nothing runs on it.
    pub fn new(config: Config, env: Env, limits: SimLimits, hub: Option<Hub>) -> Self {
        let disk = SimDisk::new(env.clone(), limits);
        Self {
            number: config.node.id.0,
            config,
            disk,
            env,
            tasks: TaskSet::default(),
            node: None,
            hub,
            last_outage: Outage::Killed,
        }
    }

    /// Prepares a boot from what the disk kept. The caller starts the returned builder as part of the task set `tasks`,
    /// and hands the node to [`Self::serve`].
    pub fn boot(&mut self, env: Env, tasks: TaskSet) -> crate::Builder {
        self.disk = match self.last_outage {
            Outage::Killed => self.disk.restart_keeping_unsynced(env.clone()),
            Outage::PowerLost => self.disk.restart_losing_unsynced(env.clone()),
        };
        (self.env, self.tasks) = (env.clone(), tasks);
        let id = self.config.node.id;
        let boot = BootId(env.random_u64());
        let builder = Node::builder(self.config.clone()).env(env).boot(boot).disk(self.disk.clone());
        #[cfg(feature = "mirror")]
        let builder = builder.mirror_network(Arc::new(super::mirrors::SimNetwork));
        #[cfg(feature = "archive")]
        let builder =
            super::bucket::store_for(&self.config, &self.env).into_iter().fold(builder, crate::Builder::archive_store);
        match &self.hub {
            Some(hub) => {
                builder.network(hub.join(id.into(), boot, &self.env)).native_address(format!("node-{}", self.number))
            }
            None => builder,
        }
    }

    /// Lets simulated clients reach the node that has started.
    pub fn serve(&mut self, node: Node) -> Rc<Node> {
        let id = self.config.node.id;
        let node = Rc::new(node);
        let weak_node = Rc::downgrade(&node);
        let closed = move || StreamClosed(format!("node {id} is down"));
        link::set_connector(self.number, Some(Box::new(move || Ok(weak_node.upgrade().ok_or_else(closed)?.local()))));
        self.node.insert(node).clone()
    }

    /// Takes the node down: first its network connections, then its disk, then its tasks, so that its last actions have
    /// no effect.
    pub fn crash(&mut self, outage: Outage) {
        let id = self.config.node.id;
        if let Some(hub) = &self.hub {
            hub.cut(id.into());
        }
        link::set_connector(self.number, None);
        #[cfg(feature = "mirror")]
        super::mirrors::dialer().cut(self.number);
        self.disk.crash();
        self.tasks.crash();
        (self.node, self.last_outage) = (None, outage);
    }
}
