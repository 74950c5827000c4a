//! The target cluster of a run: one that is already running, as under `highwater dev`, or node processes that the run
//! starts itself, on a network that can inject faults.

use super::{
    Capability, Port, Scenario, disks::Disks, namespaces, net::ClusterNetwork, node_events::NodeEventFiles, processes,
    slow_syncs::SyncDelay,
};
use anyhow::{Context as _, anyhow, bail};
use highwater_broker::config::{Address, Config};
use highwater_client::{
    Client,
    locator::{self, ClusterFile, ClusterNode, Environment, Selection},
};
use highwater_protocol::{advice::message_with_advice, tls::Authority};
use highwater_raft::env::Env;
use rustix::process::{Pid, Signal};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};
use tokio::{
    process::{Child, Command},
    time::Instant,
};

/// Time limit for a started or killed node to come up.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for a node to exit after its disk has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that a process may take to stop after SIGSTOP.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of ports reserved for each node; the first seven are used.
const PORTS_PER_NODE: u16 = 10;

/// The cluster that faults are injected into.
pub(super) enum TargetCluster {
    /// Nodes of `highwater dev`, which restarts them; with the path of the cluster file, if one was given.
    Dev(Option<PathBuf>),
    /// Nodes that run from config files on this machine, under a supervisor such as systemd.
    Supervised(RefCell<ClusterFile>),
    /// Nodes that this run started.
    Managed(Box<ManagedCluster>),
}

impl TargetCluster {
    pub(super) fn cluster_file(&self) -> anyhow::Result<ClusterFile> {
        match self {
            Self::Dev(path) => {
                let mut file = find_cluster_file(path.as_deref())?;
                // A killed `dev` cluster leaves process ids behind, which other processes may have by now.
                let verified_pid =
                    |node: &ClusterNode| node.pid.filter(|pid| processes::find_by_address(&node.native) == Some(*pid));
                file.nodes.iter_mut().for_each(|node| node.pid = verified_pid(node));
                Ok(file)
            }
            Self::Managed(managed) => Ok(managed.cluster_file()),
            Self::Supervised(file) => {
                let mut file = file.borrow().clone();
                file.nodes.iter_mut().for_each(|node| node.pid = processes::find_by_address(&node.native));
                Ok(file)
            }
        }
    }

    /// Finds a running cluster. Unless it belongs to `highwater dev`, its nodes may be killed only if its path was
    /// given on the command line.
    pub(super) fn find_running(path: Option<&Path>) -> anyhow::Result<Self> {
        anyhow::ensure!(
            cfg!(target_os = "linux"),
            "finding the processes of a running cluster requires Linux; kill a node from the console instead"
        );
        let file = find_cluster_file(path)?;
        ensure_killable(&file, path.is_some())?;
        Ok(if file.from_dev { Self::Dev(path.map(Path::to_owned)) } else { Self::Supervised(RefCell::new(file)) })
    }

    /// Queries the cluster for its nodes, since a config file names only one.
    pub(super) async fn discover_nodes(&self, client: &Client) -> anyhow::Result<()> {
        let Self::Supervised(file) = self else { return Ok(()) };
        let template = file.borrow().nodes[0].clone();
        let nodes = client.admin().cluster_status().await?.nodes.into_iter();
        file.borrow_mut().nodes =
            nodes.map(|node| ClusterNode { id: node.node.0, native: node.address, ..template.clone() }).collect();
        ensure_distinct_processes(&self.cluster_file()?.nodes)
    }

    /// Waits until the supervisor has restarted the killed nodes.
    pub(super) async fn wait_for_restart(&self, nodes: &[u32]) -> anyhow::Result<()> {
        if !matches!(self, Self::Supervised(_)) {
            return Ok(());
        }

        let started = Instant::now();
        while self.cluster_file()?.nodes.iter().any(|node| nodes.contains(&node.id) && node.pid.is_none()) {
            anyhow::ensure!(
                started.elapsed() < READY_TIMEOUT,
                "nodes {nodes:?} were killed and not restarted within 60 s; \
                 run them under a supervisor (systemd: Restart=always)"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    pub(super) fn node_ids(&self) -> anyhow::Result<Vec<u32>> {
        Ok(self.cluster_file()?.nodes.iter().map(|node| node.id).collect())
    }

    /// Sends a signal to a node's process; returns `false` when the node is down.
    pub(super) fn signal(&self, node: u32, signal: Signal) -> anyhow::Result<bool> {
        let file = self.cluster_file()?;
        if file.nodes.iter().all(|node| node.pid.is_none()) && matches!(self, Self::Dev(_)) {
            bail!("the cluster file has no process ids: `highwater dev` has exited; start it again");
        }

        let pid = file.nodes.iter().find(|n| n.id == node).and_then(|n| n.pid);
        let Some(pid) = pid.and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw) else { return Ok(false) };
        match rustix::process::kill_process(pid, signal) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn managed(&self) -> anyhow::Result<&ManagedCluster> {
        match self {
            Self::Managed(managed) => Ok(managed),
            Self::Dev(_) | Self::Supervised(_) => bail!("this fault requires nodes that were started by a scenario"),
        }
    }
}

/// A cluster of node processes that the run starts itself, with their network and disks.
pub(super) struct ManagedCluster {
    dir: PathBuf,
    configs: Vec<Config>,
    children: RefCell<Vec<Option<Child>>>,
    pub(super) net: ClusterNetwork,
    pub(super) disks: Option<Disks>,
    pub(super) node_events: Option<NodeEventFiles>,
    libfaketime: Option<PathBuf>,
    /// By node; empty unless the scenario delays syncs.
    sync_delays: BTreeMap<u32, SyncDelay>,
}

/// The exit of a node that was not killed.
pub(super) struct NodeExit {
    pub(super) node: u32,
    pub(super) status: ExitStatus,
}

/// Finds libfaketime, which gives a process another wall clock.
pub(super) fn find_libfaketime() -> Option<PathBuf> {
    let dirs = std::fs::read_dir("/usr/lib").ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    dirs.map(|dir| dir.join("faketime/libfaketime.so.1")).find(|path| path.exists())
}

/// Makes the command run under libfaketime (`library`) and read its wall-clock offset from `file`.
pub(super) fn use_fake_clock(command: &mut Command, library: &Path, file: &Path) {
    command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", file);
    command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_NO_CACHE", "1");
}

/// Writes a wall-clock offset of `offset_s` seconds to `file`, for libfaketime.
pub(super) fn write_clock_offset(file: &Path, offset_s: i64) -> anyhow::Result<()> {
    Ok(std::fs::write(file, format!("{offset_s:+}s\n"))?)
}

impl ManagedCluster {
    /// Writes the nodes' certificates and config files into `dir`, and opens their proxies if the network uses any.
    /// Starts no node.
    pub(super) async fn create(
        dir: &Path,
        (scenario, port): (&Scenario, u16),
        net: ClusterNetwork,
        disks: Option<Disks>,
        capabilities: &BTreeSet<Capability>,
        node_events: Option<NodeEventFiles>,
    ) -> anyhow::Result<Self> {
        let nodes = scenario.nodes;
        let certificates = dir.join("certs");
        let host = |node| (!net.is_proxied()).then(|| namespaces::address(node).to_string());
        Authority::write_local_cluster(&certificates, "chaos", nodes, Env::real().now_ms(), host)
            .map_err(|error| anyhow!(message_with_advice(error)))?;

        let address = |node: u16, offset: u16| net.bind_address(node, port + PORTS_PER_NODE * (node - 1) + offset);
        // Port offsets at which peers reach a node: those of its proxies, or its own.
        let (peer, control) = if net.is_proxied() { (4, 5) } else { (1, 2) };
        let mut configs = Vec::new();
        for id in 1..=nodes {
            let mut config = Config::local(id, nodes);
            config.cluster.name = "chaos".into();
            config.node.rack = scenario.racks.get(usize::from(id) - 1).cloned().unwrap_or_default();

            for (seed, id) in config.cluster.seeds.iter_mut().zip(1..) {
                (seed.peer, seed.control) = (Address::from(address(id, peer)), Address::from(address(id, control)));
            }
            (config.node.peer_bind, config.node.control_bind) = (address(id, 1), address(id, 2));
            for (listener, offset) in config.listeners.0.iter_mut().zip([0, 3]) {
                listener.bind = address(id, offset);
                // Anonymous access is safe in a namespace, which is unreachable from outside.
                listener.anonymous = !net.is_proxied();
            }

            let node_dir =
                disks.as_ref().map_or_else(|| dir.join(format!("node-{id}")), |disks| disks.mount_point(id.into()));
            config.node.data_dir = node_dir.join("data");
            config.tls.ca = certificates.join("ca.pem");
            config.tls.certificate = certificates.join(format!("node-{id}.pem"));
            config.tls.key = certificates.join(format!("node-{id}.key"));

            // Small sizes, so that log files are recycled within minutes.
            (config.log.wal_file_bytes, config.log.free_bytes_min) = (8 << 20, 64 << 20);
            config.log.segment_bytes = 4 << 20;

            if let ClusterNetwork::Proxies(proxies) = &net {
                let mut forwards = vec![
                    (4, Some(Port::Peer), config.node.peer_bind),
                    (5, Some(Port::Control), config.node.control_bind),
                ];
                if scenario.cuts_off_clients() {
                    let native = &mut config.listeners.0[0];
                    native.advertised = Some(address(id, 6).into());
                    forwards.push((6, None, native.bind));
                }
                for (offset, kind, upstream) in forwards {
                    proxies
                        .open(id.into(), kind, address(id, offset), upstream)
                        .await
                        .with_context(|| address_in_use_message(address(id, offset)))?;
                }
            }

            std::fs::write(dir.join(format!("node-{id}.toml")), config.to_toml())?;
            configs.push(config);
        }

        let libfaketime = if capabilities.contains(&Capability::Clock) { find_libfaketime() } else { None };
        let delayed = (1..=u32::from(nodes)).filter(|_| capabilities.contains(&Capability::SlowSync));
        let sync_delays = delayed.map(|node| (node, SyncDelay::default())).collect();
        let children = RefCell::new((0..nodes).map(|_| None).collect());
        Ok(Self { dir: dir.to_owned(), configs, children, net, disks, node_events, libfaketime, sync_delays })
    }

    /// Starts all nodes.
    pub(super) async fn start(&self) -> anyhow::Result<()> {
        for id in self.node_ids() {
            self.set_clock_offset(id, 0)?;
            self.spawn(id)?;
        }
        for id in self.node_ids() {
            self.wait_until_ready(id).await?;
        }
        Ok(())
    }

    fn node_ids(&self) -> impl Iterator<Item = u32> + use<> {
        1..=u32::try_from(self.configs.len()).unwrap_or(0)
    }

    fn config(&self, node: u32) -> &Config {
        &self.configs[node as usize - 1]
    }

    fn cluster_file(&self) -> ClusterFile {
        let children = self.children.borrow();
        let nodes = self.configs.iter().zip(children.iter()).map(|(config, child)| ClusterNode {
            id: config.node.id.0,
            native: config.listeners.0[0].advertised().to_string(),
            http: config.listeners.0[1].bind.to_string(),
            config: self.dir.join(format!("node-{}.toml", config.node.id.0)),
            pid: child.as_ref().and_then(Child::id),
            ..ClusterNode::default()
        });
        let ca = self.configs[0].tls.ca.clone();
        ClusterFile {
            fallback_addresses: Vec::new(),
            name: "chaos".into(),
            ca,
            nodes: nodes.collect(),
            from_dev: false,
            debug_build: false,
        }
    }

    /// Starts a node that is down.
    pub(super) fn spawn(&self, node: u32) -> anyhow::Result<()> {
        let name = format!("node-{node}");
        let log = self.dir.join(format!("{name}.log"));
        let log = std::fs::File::options().create(true).append(true).open(log)?;

        let mut command = Command::new(std::env::current_exe()?);
        for name in highwater_broker::config::Variables::from_environment().names() {
            command.env_remove(name);
        }
        command.arg("serve").arg("--config").arg(format!("{name}.toml")).current_dir(&self.dir);
        if let Some(node_events) = &self.node_events {
            command.arg("--facts").arg(node_events.add_incarnation(node));
        }
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
        if let Some(library) = &self.libfaketime {
            use_fake_clock(&mut command, library, &self.clock_file(node));
        }

        // Own process group, so that Ctrl-C in the terminal reaches only this process, not the nodes.
        command.process_group(0);

        let spawn = || match self.sync_delays.get(&node) {
            Some(delay) => delay.apply_to(|| command.spawn()),
            None => command.spawn(),
        };
        self.children.borrow_mut()[node as usize - 1] = Some(self.net.run_in_namespace(node, spawn)??);
        Ok(())
    }

    /// Adds a delay to each sync of a node, also after a restart. The cluster must have [`Capability::SlowSync`].
    pub(super) fn delay_syncs(&self, node: u32, delay: Duration) {
        self.sync_delays[&node].set(delay);
    }

    fn clock_file(&self, node: u32) -> PathBuf {
        self.dir.join(format!("clock-{node}"))
    }

    /// Shifts a node's wall clock to `offset_s` seconds ahead of the true time.
    pub(super) fn set_clock_offset(&self, node: u32, offset_s: i64) -> anyhow::Result<()> {
        write_clock_offset(&self.clock_file(node), offset_s)
    }

    /// Waits until a node is ready.
    pub(super) async fn wait_until_ready(&self, node: u32) -> anyhow::Result<()> {
        let started = Instant::now();
        let address = self.config(node).listeners.0[1].bind.to_string();
        while !locator::is_ready(&address).await {
            let log = || self.dir.join(format!("node-{node}.log"));
            if let Some(status) = self.exit_status(node)? {
                bail!("node {node} exited during startup ({status}); see {}", log().display());
            }
            anyhow::ensure!(
                started.elapsed() < READY_TIMEOUT,
                "timed out waiting for node {node} to become ready; see {}",
                log().display()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Whether the node's process is running.
    pub(super) fn is_up(&self, node: u32) -> anyhow::Result<bool> {
        let was_started = self.children.borrow()[node as usize - 1].is_some();
        Ok(was_started && self.exit_status(node)?.is_none())
    }

    fn exit_status(&self, node: u32) -> anyhow::Result<Option<ExitStatus>> {
        match &mut self.children.borrow_mut()[node as usize - 1] {
            Some(child) => Ok(child.try_wait()?),
            None => Ok(None),
        }
    }

    /// Sends SIGSTOP and waits until the process can do nothing more, even when a pending system call returns.
    pub(super) async fn freeze(&self, node: u32) -> anyhow::Result<()> {
        let pid = self.children.borrow()[node as usize - 1].as_ref().and_then(tokio::process::Child::id);
        let Some(pid) = pid.and_then(|pid| i32::try_from(pid).ok()) else { return Ok(()) };
        let Some(process) = Pid::from_raw(pid) else { return Ok(()) };
        rustix::process::kill_process(process, Signal::STOP)?;

        let until = Instant::now() + FREEZE_TIMEOUT;
        while !processes::is_stopped(pid) {
            anyhow::ensure!(
                Instant::now() < until,
                "node {node} did not stop within {} s of SIGSTOP",
                FREEZE_TIMEOUT.as_secs()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Sends SIGKILL and reaps the process; returns its exit if it had already exited on its own.
    pub(super) async fn kill(&self, node: u32) -> anyhow::Result<Option<NodeExit>> {
        let child = self.children.borrow_mut()[node as usize - 1].take();
        let Some(mut child) = child else { return Ok(None) };
        // The process may have exited already; its exit status shows that.
        let _ = child.start_kill();
        let status = child.wait().await?;
        let is_killed = status.signal() == Some(Signal::KILL.as_raw());
        Ok((!is_killed).then_some(NodeExit { node, status }))
    }

    /// Kills all nodes.
    pub(super) async fn kill_all(&self) -> anyhow::Result<()> {
        for node in self.node_ids() {
            self.kill(node).await?;
        }
        Ok(())
    }

    /// Waits until a node has exited on its own; returns false on a timeout.
    pub(super) async fn wait_for_exit(&self, node: u32) -> anyhow::Result<bool> {
        let started = Instant::now();
        while self.exit_status(node)?.is_none() {
            if started.elapsed() > EXIT_TIMEOUT {
                return Ok(false);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        self.children.borrow_mut()[node as usize - 1] = None;
        Ok(true)
    }

    /// Restarts the nodes that exited on their own, and returns their exits.
    pub(super) fn restart_exited(&self) -> anyhow::Result<Vec<NodeExit>> {
        let mut exits = Vec::new();
        for node in self.node_ids() {
            if let Some(status) = self.exit_status(node)? {
                exits.push(NodeExit { node, status });
                self.spawn(node)?;
            }
        }
        Ok(exits)
    }
}

impl Drop for ManagedCluster {
    fn drop(&mut self) {
        for child in self.children.borrow_mut().iter_mut().flatten() {
            let _ = child.start_kill();
        }
    }
}

fn ensure_killable(file: &ClusterFile, is_explicit: bool) -> anyhow::Result<()> {
    anyhow::ensure!(
        file.from_dev || is_explicit,
        "cluster {:?} was not started by `highwater dev`; to kill its nodes, pass --cluster FILE \
         ($HIGHWATER_CLUSTER is not sufficient)",
        file.name
    );
    Ok(())
}

/// Checks that each node is a separate process on this machine.
fn ensure_distinct_processes(nodes: &[ClusterNode]) -> anyhow::Result<()> {
    let mut seen = BTreeMap::new();
    for ClusterNode { id, native, pid, .. } in nodes {
        let Some(pid) = pid else {
            bail!(
                "cannot kill node {id}: found no local process on {native} that this user may signal; \
                 run `highwater chaos` on the nodes' machine, as their user or as root"
            );
        };
        if let Some(other) = seen.insert(pid, id) {
            bail!(
                "process {pid} listens on the addresses of nodes {other} and {id}, \
                 so it is not a node and will not be killed"
            );
        }
    }
    Ok(())
}

fn address_in_use_message(address: SocketAddr) -> String {
    format!("{address} is already in use, possibly by another run; choose other ports with --port")
}

/// Finds the file that describes a cluster's nodes: the given one, else `$HIGHWATER_CLUSTER`, else that of `dev`.
pub fn find_cluster_file(cluster: Option<&Path>) -> anyhow::Result<ClusterFile> {
    let selection = Selection { locator: cluster.map(Into::into), ..Selection::default() };
    let target = selection.read_locator(&Environment::of_process());
    let file = target.map_err(|error| anyhow!(message_with_advice(error)))?.cluster;
    anyhow::ensure!(!file.nodes.is_empty(), "this command needs a dev.toml or a node's config file, not addresses");
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::proxy::Proxies;

    #[test]
    fn chaos_tool_rejects_cluster_whose_nodes_are_not_distinct_local_processes() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let node = |id, host: &str| ClusterNode { id, native: format!("{host}:{port}"), ..ClusterNode::default() };
        let check_hosts = |hosts: [&str; 2]| {
            let nodes = hosts.into_iter().zip(1..).map(|(host, id)| node(id, host)).collect();
            let file = ClusterFile {
                fallback_addresses: Vec::new(),
                name: "x".into(),
                ca: PathBuf::new(),
                nodes,
                from_dev: false,
                debug_build: false,
            };
            ensure_distinct_processes(&TargetCluster::Supervised(RefCell::new(file)).cluster_file().unwrap().nodes)
                .map_err(|e| e.to_string())
        };

        // 192.0.2.0/24 is reserved and never local: matching by port alone would find this test's process.
        assert!(check_hosts(["192.0.2.1", "192.0.2.2"]).unwrap_err().contains("192.0.2.1"));
        assert!(check_hosts(["127.0.0.1", "192.0.2.2"]).unwrap_err().contains("node 2"));
        assert!(check_hosts(["127.0.0.1", "127.0.0.1"]).unwrap_err().contains("nodes 1 and 2"));
        let _other = std::net::UdpSocket::bind(("127.0.0.2", port)).unwrap();
        assert!(
            check_hosts(["127.0.0.1", "127.0.0.2"]).unwrap_err().contains("nodes 1 and 2"),
            "two nodes cannot share a process"
        );
    }

    #[test]
    fn chaos_tool_refuses_to_kill_nodes_of_non_dev_cluster_unless_it_is_named_explicitly() {
        let file = |from_dev| ClusterFile {
            fallback_addresses: Vec::new(),
            name: "shop".into(),
            ca: PathBuf::new(),
            nodes: Vec::new(),
            from_dev,
            debug_build: false,
        };
        assert!(ensure_killable(&file(false), false).unwrap_err().to_string().contains("--cluster FILE"));
        ensure_killable(&file(false), true).unwrap();
        ensure_killable(&file(true), false).unwrap();
    }

    #[tokio::test]
    async fn chaos_tool_distinguishes_node_that_exited_by_itself_from_node_it_killed() {
        let dir = tempfile::tempdir().unwrap();
        let local = tokio::task::LocalSet::new();
        let port = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port() - 30;
        let net = ClusterNetwork::Proxies(Proxies::new());
        let scenario = Scenario { nodes: 1, ..Scenario::default() };
        let managed = local
            .run_until(ManagedCluster::create(dir.path(), (&scenario, port), net, None, &BTreeSet::new(), None))
            .await
            .unwrap();
        assert!(!managed.is_up(1).unwrap());

        // The test binary is not a node, so the spawned process exits at once.
        let spawn_and_wait_for_exit = async || {
            managed.spawn(1).unwrap();
            while managed.exit_status(1).unwrap().is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };

        spawn_and_wait_for_exit().await;
        let exit = managed.restart_exited().unwrap();
        assert!(exit[0].node == 1 && !exit[0].status.success());

        spawn_and_wait_for_exit().await;
        assert!(managed.kill(1).await.unwrap().is_some());
        assert!(!managed.is_up(1).unwrap());

        managed.children.borrow_mut()[0] = Some(Command::new("sleep").arg("600").kill_on_drop(true).spawn().unwrap());
        assert!(managed.is_up(1).unwrap());
        managed.freeze(1).await.unwrap();
        assert!(managed.is_up(1).unwrap());
        assert!(managed.kill(1).await.unwrap().is_none());
        managed.freeze(1).await.unwrap();
    }
}
