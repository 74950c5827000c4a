//! `highwater dev`: a cluster of real node processes on this machine. Creates certificates and config files, starts and
//! supervises `highwater serve` for each node, and prints example commands. Ctrl-C stops all nodes cleanly; however the
//! supervisor exits, its nodes stop with it.
//!
//! ```text
//! highwater-dev/
//!   dev.toml               where clients find the cluster
//!   certs/                 the CA and one certificate per node
//!   node-1.toml …          each node's config
//!   node-1/ …              each node's data; node-1.log its log
//! ```

use super::{
    find::{ClusterFile, ClusterNode},
    output,
};
use crate::{
    clock,
    config::{Config, Listener, ListenerKind},
    limits,
};
use anyhow::{Context as _, bail};
use rustix::process::{Pid, Signal};
use std::{
    io::ErrorKind,
    net::{TcpListener, UdpSocket},
    os::unix::{fs::OpenOptionsExt as _, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, Stdio},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    signal::unix::{SignalKind, signal},
    time::Instant,
};

/// Arguments of `dev`.
#[derive(clap::Args)]
pub(super) struct Args {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: u16,
    /// Directory for certificates, config files, data and logs
    #[arg(long, default_value = "highwater-dev", value_name = "DIR")]
    data_dir: PathBuf,
    /// First port of a new cluster; each node uses four ports, starting ten above the previous node's [default: 7420]
    #[arg(long)]
    port: Option<u16>,
    /// First Kafka port of a new cluster; each further node uses the next port [default: 9092, or 9192, 9292, … if that
    /// is in use; with --port, the port after each node's four]
    #[arg(long)]
    kafka_port: Option<u16>,
    /// Do not restart nodes that exit
    #[arg(long)]
    no_restart: bool,
}

/// How long nodes may take to become ready.
const READY_MAX: Duration = Duration::from_secs(60);
/// How long nodes may take to stop before they are killed.
const STOP_MAX: Duration = Duration::from_secs(15);
/// Delay before a node that died is restarted.
const RESTART_AFTER: Duration = Duration::from_secs(1);
/// Interval at which the supervisor checks its nodes.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Interval between readiness checks of nodes that were just started.
const ASK_EVERY: Duration = Duration::from_millis(10);

pub(super) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let cluster = prepare(&args)?;
    let path = args.data_dir.join("dev.toml");

    let mut nodes: Vec<Node> = Vec::new();
    let ended = tokio::select! {
        biased;
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        failed = keep(&args, &cluster, &path, &mut nodes) => failed,
    };

    // The nodes are stopped after a signal and after an error alike: no node outlives its supervisor.
    output::tell(format!("stopping {}", output::counted(nodes.len() as u64, "node")));
    let clean = stop(nodes).await;
    let written = write(&path, &cluster, &[]);
    ended.and(written)?;
    Ok(if clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Starts the nodes and supervises them; returns only with an error. Started nodes are added to `nodes`.
async fn keep(args: &Args, cluster: &ClusterFile, path: &Path, nodes: &mut Vec<Node>) -> anyhow::Result<()> {
    let begun = clock::now();
    for node in &cluster.nodes {
        let child = Some(start(&args.data_dir, node)?);
        nodes.push(Node { child, died: None, node: node.clone(), trouble: Trouble::default() });
    }

    write(path, cluster, nodes)?;
    wait_ready(&args.data_dir, nodes).await?;
    // A closed stdout must not stop the cluster.
    let _ = say_hello(args, cluster, begun.elapsed());

    let mut is_written = true;
    let mut trouble = Trouble::default();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        is_written &= !supervise(args, nodes);
        if !is_written {
            // A failed write (a full disk, say) is retried and does not stop the running nodes.
            is_written = trouble.told(write(path, cluster, nodes)).is_some();
        }
    }
}

struct Node {
    node: ClusterNode,
    child: Option<Child>,
    died: Option<Instant>,
    trouble: Trouble,
}

/// The last error of a retried operation, kept so that it is reported only once.
#[derive(Default)]
struct Trouble(String);

impl Trouble {
    fn told<T>(&mut self, outcome: anyhow::Result<T>) -> Option<T> {
        let trouble = outcome.as_ref().err().map(|error| format!("{error:#}; retrying")).unwrap_or_default();
        if !trouble.is_empty() && trouble != self.0 {
            output::tell(&trouble);
        }
        self.0 = trouble;
        outcome.ok()
    }
}

/// Creates the directory, certificates and configs, where missing. Writes nothing until all ports are found free.
/// Writes `dev.toml` last, so that a partly created directory lacks that file and is set up again.
fn prepare(args: &Args) -> anyhow::Result<ClusterFile> {
    let dir = &args.data_dir;
    let path = dir.join("dev.toml");
    if path.exists() {
        let before = ClusterFile::read(&path)?;
        if before.nodes.len() != usize::from(args.nodes) {
            bail!(
                "{} holds a cluster of {} nodes; start it with --nodes {}, or choose another --data-dir",
                dir.display(),
                before.nodes.len(),
                before.nodes.len()
            );
        }

        let configs: Vec<Config> =
            before.nodes.iter().map(|node| super::config::load(&node.config)).collect::<Result<_, _>>()?;
        let first = configs.first().and_then(|config| config.listeners.0.first()).map(|listener| listener.bind.port());
        if let Some((port, first)) = args.port.zip(first).filter(|(port, first)| port != first) {
            // The nodes know each other by these ports.
            bail!(
                "the cluster in {} uses ports starting at {first}, which cannot be changed; omit --port {port}, or \
                 create another cluster with --data-dir",
                dir.display()
            );
        }

        are_free(&configs, &in_use(&before))?;
        return toml::from_str(&std::fs::read_to_string(&path)?)
            .with_context(|| format!("failed to parse {}", path.display()));
    }

    let port = args.port.unwrap_or(limits::PORT_NATIVE);
    let mut configs: Vec<Config> =
        (1..=args.nodes).map(|id| super::config::dev(port, args.nodes, id)).collect::<Result<_, _>>()?;
    for (config, port) in configs.iter_mut().zip(kafka_ports(args)?) {
        config.listeners.0.push(Listener::new(ListenerKind::Kafka, ([127, 0, 0, 1], port).into()));
    }

    if let Some(data) = configs.iter().map(|config| dir.join(&config.node.data_dir)).find(|data| data.exists()) {
        bail!(
            "data directory {} exists, but its cluster file {} does not; remove the data, or choose another --data-dir",
            data.display(),
            path.display()
        );
    }
    are_free(&configs, "choose other ports with --port")?;

    std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    let nodes = configs.iter().map(super::config::dev_node).collect();
    let cluster = ClusterFile { name: "dev".into(), ca: "certs/ca.pem".into(), nodes, from_dev: true };
    super::cert::make_certificates(&dir.join("certs"), &cluster.name, args.nodes, |_| None)?;
    for (config, node) in configs.iter().zip(&cluster.nodes) {
        let path = dir.join(&node.config);
        let written = std::fs::write(&path, super::config::dev_config(config));
        written.with_context(|| format!("failed to write {}", path.display()))?;
    }

    cluster.write(&path)?;
    Ok(cluster)
}

/// Chooses the port of each node's Kafka listener in a new cluster.
fn kafka_ports(args: &Args) -> anyhow::Result<Vec<u16>> {
    let next_to_each_other = |first: u16| first.checked_add(args.nodes).map(|end| (first..end).collect::<Vec<_>>());
    let ports = match (args.kafka_port, args.port) {
        (Some(first), _) => next_to_each_other(first),
        // An explicit port suggests a second cluster on this machine, so the Kafka ports derive from it.
        (None, Some(port)) => (0..args.nodes).map(|node| port.checked_add(4 + node * limits::PORT_STEP)).collect(),
        (None, None) => {
            // If the default ports are taken, by Kafka itself for example, the next free hundred is used.
            let is_free = |ports: &Vec<u16>| ports.iter().all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
            let all = (0..10).filter_map(|hundred| next_to_each_other(limits::PORT_KAFKA + 100 * hundred));
            all.into_iter().find(is_free).or_else(|| next_to_each_other(limits::PORT_KAFKA))
        }
    };
    ports.with_context(|| format!("not enough ports for {} nodes", args.nodes))
}

/// Returns advice for when the cluster's ports are in use: another `dev` may be running, and paused nodes outlive
/// a `dev` that was killed.
fn in_use(before: &ClusterFile) -> String {
    let running = before.nodes.iter().filter_map(|node| node.pid.filter(|pid| runs(*pid, node)));
    let running: Vec<_> = running.map(|pid| pid.to_string()).collect();
    let other = "create another cluster with --data-dir and --port";
    match running.is_empty() {
        true => format!("stop the process that uses the port, or {other}"),
        false => format!(
            "the cluster's nodes may still be running, under another `highwater dev` or orphaned by one that was \
             killed: stop that `highwater dev`, or kill {}; or {other}",
            running.join(" ")
        ),
    }
}

fn pid_of(pid: u32) -> Option<Pid> {
    i32::try_from(pid).ok().and_then(Pid::from_raw)
}

/// Checks that a process is this node, by its working directory and arguments: the id of a process that exited may have
/// been reused. Without `/proc` the result is always false.
fn runs(pid: u32, node: &ClusterNode) -> bool {
    let Some(name) = node.config.file_name() else { return false };
    let Ok(config) = Path::new(&format!("/proc/{pid}/cwd")).join(name).canonicalize() else { return false };
    let words = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    node.config.canonicalize().is_ok_and(|own| own == config)
        && words.ends_with(&format!("\0{}\0--supervised\0", name.display()))
}

/// Checks that all ports of the nodes are free.
fn are_free(configs: &[Config], advice: &str) -> anyhow::Result<()> {
    for config in configs {
        let (udp, tcp) = super::config::ports(config);
        let udp = udp.into_iter().map(|address| (address, "UDP", UdpSocket::bind(address).err()));
        let tcp = tcp.into_iter().map(|address| (address, "TCP", TcpListener::bind(address).err()));
        for (address, protocol, refused) in udp.chain(tcp) {
            match refused {
                Some(error) if error.kind() == ErrorKind::AddrInUse => {
                    bail!("{address} ({protocol}) is in use: is another cluster running? ({advice})")
                }
                Some(error) => bail!("failed to listen on {address} ({protocol}): {error} ({advice})"),
                None => {}
            }
        }
    }
    Ok(())
}

fn start(dir: &Path, node: &ClusterNode) -> anyhow::Result<Child> {
    let path = dir.join(format!("node-{}.log", node.id));
    let log = std::fs::File::options().create(true).append(true).mode(0o600).open(&path);
    let log = log.with_context(|| format!("failed to open {}", path.display()))?;
    let config = node.config.file_name().context("the config path has no file name")?;

    // The node gets its own process group, so that Ctrl-C in the terminal reaches only the supervisor. Its stdin pipe
    // closes when the supervisor exits, even by SIGKILL, and the node then stops.
    Command::new(std::env::current_exe()?)
        .arg("serve")
        .arg("--config")
        .arg(config)
        .arg("--supervised")
        .current_dir(dir)
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("failed to start node {}", node.id))
}

/// Restarts nodes that died. Returns whether a process id changed.
fn supervise(args: &Args, nodes: &mut [Node]) -> bool {
    let mut changed = false;
    for node in nodes {
        if let Some(child) = &mut node.child
            && let Ok(Some(status)) = child.try_wait()
        {
            output::tell(format!("node {} exited ({status})", node.node.id));
            node.child = None;
            node.died = Some(clock::now());
            changed = true;
        }

        if node.child.is_none() && !args.no_restart && node.died.is_some_and(|died| died.elapsed() >= RESTART_AFTER) {
            node.child = node.trouble.told(start(&args.data_dir, &node.node));
            if node.child.is_none() {
                node.died = Some(clock::now());
                continue;
            }

            node.died = None;
            output::tell(format!("node {} restarted", node.node.id));
            changed = true;
        }
    }
    changed
}

fn write(path: &Path, cluster: &ClusterFile, nodes: &[Node]) -> anyhow::Result<()> {
    let mut file = cluster.clone();
    for node in &mut file.nodes {
        node.pid = nodes.iter().find(|n| n.node.id == node.id).and_then(|n| n.child.as_ref()).map(Child::id);
    }
    file.write(path)
}

async fn wait_ready(dir: &Path, nodes: &mut [Node]) -> anyhow::Result<()> {
    let start = clock::now();
    loop {
        let mut waiting = Vec::new();
        for node in nodes.iter_mut() {
            if let Some(child) = &mut node.child
                && let Some(status) = child.try_wait()?
            {
                let id = node.node.id;
                let log = dir.join(format!("node-{id}.log"));
                bail!("node {id} exited during startup ({status}); last lines of {}:\n{}", log.display(), tail(&log));
            }
            if !is_ready(&node.node.http).await {
                waiting.push(node.node.id.to_string());
            }
        }

        if waiting.is_empty() {
            return Ok(());
        }
        if start.elapsed() > READY_MAX {
            bail!(
                "node {} did not become ready within {} s; see {}",
                waiting.join(" and "),
                READY_MAX.as_secs(),
                dir.join("node-*.log").display()
            );
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

fn tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

/// Returns whether the node whose HTTP listener is at `address` (`host:port`) reports itself ready within a second.
pub async fn is_ready(address: &str) -> bool {
    let ask = async {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
        stream
            .write_all(format!("GET /health/ready HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").as_bytes())
            .await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>(answer.starts_with(b"HTTP/1.1 200"))
    };
    matches!(tokio::time::timeout(Duration::from_secs(1), ask).await, Ok(Ok(true)))
}

/// Stops all nodes at once, without moving leaderships, since no node stays to take them. Returns whether all exited by
/// themselves.
async fn stop(nodes: Vec<Node>) -> bool {
    let mut children: Vec<(u32, Child)> =
        nodes.into_iter().filter_map(|n| n.child.map(|child| (n.node.id, child))).collect();
    for (_, child) in &children {
        send(child.id(), Signal::INT);
    }

    let start = clock::now();
    let mut clean = true;
    while !children.is_empty() && start.elapsed() < STOP_MAX {
        children.retain_mut(|(_, child)| matches!(child.try_wait(), Ok(None)));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    for (id, mut child) in children {
        output::tell(format!("node {id} did not stop within {} s and was killed", STOP_MAX.as_secs()));
        clean = child.kill().is_err() && clean;
        let _ = child.wait();
    }
    clean
}

fn send(pid: u32, signal: Signal) {
    if let Some(pid) = pid_of(pid) {
        let _ = rustix::process::kill_process(pid, signal);
    }
}

fn say_hello(args: &Args, cluster: &ClusterFile, took: Duration) -> anyhow::Result<()> {
    let rows = cluster
        .nodes
        .iter()
        .map(|node| vec![format!("node {}", node.id), node.native.clone(), format!("http://{}/metrics", node.http)]);
    let table = output::table(&["", "ADDRESS", "METRICS"], rows);

    let kafka: Vec<_> = cluster.nodes.iter().map(|node| node.kafka.as_str()).filter(|it| !it.is_empty()).collect();
    // Comma-separated, as Kafka's `bootstrap.servers` takes it.
    let kafka = if kafka.is_empty() { String::new() } else { format!("\nkafka {}", kafka.join(",")) };

    let flag = if args.data_dir == Path::new("highwater-dev") {
        String::new()
    } else {
        format!(" --cluster {}", output::quoted(&args.data_dir.join("dev.toml").display().to_string()))
    };

    output::say(format!(
        "A cluster of {} is ready after {:.2} s.

{table}{kafka}

Try these commands in another terminal:
  highwater{flag} topic create orders --partitions 3
  seq 1000 | highwater{flag} produce orders
  highwater{flag} consume orders -g billing --count 1000
  highwater{flag} cluster status

Rust clients connect with the CA certificate {}.
Press Ctrl-C to stop; the data is kept in {}.",
        output::counted(cluster.nodes.len() as u64, "node"),
        took.as_secs_f64(),
        args.data_dir.join(&cluster.ca).display(),
        args.data_dir.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

    fn args(dir: &Path, port: Option<u16>) -> Args {
        Args { nodes: 1, data_dir: dir.join("dev"), port, kafka_port: None, no_restart: false }
    }

    /// Returns the first of five consecutive ports that are free now.
    fn free() -> u16 {
        let is_free = |port: &u16| {
            let at = |n: u16| ("127.0.0.1", port + n);
            (0..5).all(|n| UdpSocket::bind(at(n)).is_ok() && TcpListener::bind(at(n)).is_ok())
        };
        // Tests run in parallel, so each call searches its own port range.
        static CALLS: AtomicU16 = AtomicU16::new(0);
        let from = 14_000 + u16::try_from(std::process::id() % 100).unwrap() * 100;
        let from = from + CALLS.fetch_add(1, Relaxed) * 2_000;
        (from..from + 2_000).step_by(10).find(is_free).unwrap()
    }

    fn refused(args: &Args) -> String {
        prepare(args).unwrap_err().to_string()
    }

    #[test]
    fn a_port_in_use_leaves_nothing_behind() {
        let folder = tempfile::tempdir().unwrap();
        let port = free();
        let args = args(folder.path(), Some(port));

        for n in 0..3 {
            let taken = UdpSocket::bind(("127.0.0.1", port + n)).unwrap();
            let said = refused(&args);
            assert!(
                said.contains(&format!("127.0.0.1:{} (UDP) is in use", port + n)) && said.contains("--port"),
                "{said}"
            );
            drop(taken);
        }

        let taken = TcpListener::bind(("127.0.0.1", port + 3)).unwrap();
        assert!(refused(&args).contains("(TCP) is in use"));
        drop(taken);

        assert!(!args.data_dir.exists());
        assert_eq!(prepare(&args).unwrap().nodes.len(), 1);
    }

    #[test]
    fn a_half_made_folder_is_made_anew() {
        let folder = tempfile::tempdir().unwrap();
        let port = free();
        let args = args(folder.path(), Some(port));
        super::super::cert::make_certificates(&args.data_dir.join("certs"), "dev", 1, |_| None).unwrap();
        std::fs::write(args.data_dir.join("node-1.toml"), "half").unwrap();

        prepare(&args).unwrap();
        let config = super::super::config::load(&args.data_dir.join("node-1.toml")).unwrap();
        assert_eq!(config.node.peer_bind.port(), port + 1);

        // A directory that has node data but no `dev.toml` is rejected.
        std::fs::remove_file(args.data_dir.join("dev.toml")).unwrap();
        std::fs::create_dir(args.data_dir.join("node-1")).unwrap();
        assert!(refused(&args).contains("remove the data"));
    }

    /// A failed restart (full disk, no file descriptors) is retried after a delay and does not stop the supervisor.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_cannot_be_started_again_takes_no_other_along() {
        let folder = tempfile::tempdir().unwrap();
        let args = args(folder.path(), None);
        let config = super::super::config::dev(14_000, 1, 1).unwrap();
        let node = super::super::config::dev_node(&config);
        let mut nodes = [Node { node, child: None, died: Some(clock::now()), trouble: Trouble::default() }];

        for _ in 0..3 {
            tokio::time::sleep(RESTART_AFTER).await;
            assert!(!supervise(&args, &mut nodes));
            let waits = nodes[0].died.is_some_and(|died| died.elapsed() < RESTART_AFTER);
            assert!(waits, "each failed restart starts a new delay");
        }
    }

    #[test]
    fn a_cluster_keeps_its_ports() {
        let folder = tempfile::tempdir().unwrap();
        let port = free();
        prepare(&args(folder.path(), Some(port))).unwrap();

        let said = refused(&args(folder.path(), Some(port + 100)));
        assert!(said.contains(&format!("ports starting at {port}")) && said.contains("--data-dir"), "{said}");
        assert_eq!(prepare(&args(folder.path(), Some(port))).unwrap(), prepare(&args(folder.path(), None)).unwrap());

        let _taken = TcpListener::bind(("127.0.0.1", port + 3)).unwrap();
        assert!(refused(&args(folder.path(), None)).contains("stop the process"));

        // A supervisor that was killed left a process id behind, which another program has reused.
        let path = folder.path().join("dev/dev.toml");
        let mut left = ClusterFile::read(&path).unwrap();
        left.nodes[0].pid = Some(std::process::id());
        left.write(&path).unwrap();
        let said = refused(&args(folder.path(), None));
        assert!(said.contains("stop the process") && !said.contains("kill"), "{said}");
    }
}
