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

mod console;
mod exposure;
mod gateways;

use super::{ClusterFile, ClusterNode, output, signals::ShutdownSignals};
use anyhow::{Context as _, bail};
use console::{Console, ConsoleOptions};
use exposure::Exposure;
use gateways::GatewayPorts;
use highwater_broker::config::{Config, Variables};
use highwater_client::locator::{DevProfile, Environment};
use highwater_node::preflight::{PortError, check_ports};
use highwater_protocol::{clock, limits};
use rustix::process::{Pid, Signal};
use std::{
    io::ErrorKind,
    os::unix::{
        fs::OpenOptionsExt as _,
        process::{CommandExt, ExitStatusExt as _},
    },
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, Stdio},
    time::Duration,
};
use tokio::time::Instant;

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
    #[command(flatten)]
    gateway_ports: GatewayPorts,
    #[command(flatten)]
    exposure: Exposure,
    #[command(flatten)]
    console: ConsoleOptions,
    /// Do not restart nodes that exit
    #[arg(long)]
    no_restart: bool,
}

/// How long nodes may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long nodes may take to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before a node that died is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// That delay for a node that was killed from the console: long enough to watch its leaderships move.
const KILLED_RESTART_DELAY: Duration = Duration::from_secs(8);
/// Interval at which the supervisor checks its nodes.
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between readiness checks of nodes that were just started.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let mut signals = ShutdownSignals::install()?;
    if let Some(variable) = Variables::from_environment().names().next() {
        output::eprint_line(format!(
            "warning: `dev` ignores variables such as {variable}; edit its config files instead"
        ));
    }
    let cluster = prepare_cluster(&args)?;
    let path = args.data_dir.join("dev.toml");

    let mut nodes: Vec<NodeProcess> = Vec::new();
    let result = signals.run(start_and_supervise(&args, &cluster, &path, &mut nodes)).await.unwrap_or(Ok(()));

    // The nodes are stopped after a signal and after an error alike: no node outlives its supervisor.
    output::eprint_line(format!("stopping {}", output::pluralize(nodes.len() as u64, "node")));
    let is_clean = stop_nodes(nodes).await;
    let written = write_cluster_file(&path, &cluster, &[]);
    result.and(written)?;
    Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Starts the nodes and supervises them; returns only with an error. Started nodes are added to `nodes`.
async fn start_and_supervise(
    args: &Args,
    cluster: &ClusterFile,
    path: &Path,
    nodes: &mut Vec<NodeProcess>,
) -> anyhow::Result<()> {
    let started = clock::now();
    for node in &cluster.nodes {
        let child = Some(spawn_node(&args.data_dir, node)?);
        nodes.push(NodeProcess {
            child,
            exited_at: None,
            restart_delay: RESTART_DELAY,
            node: node.clone(),
            start_errors: ErrorReporter::default(),
        });
    }

    write_cluster_file(path, cluster, nodes)?;
    wait_until_ready(&args.data_dir, nodes).await?;
    let (locator, _profile) = register_profile(cluster, path);
    let (mut console, console_line) = Console::start(&args.console, first_port(cluster), path)?;
    // A closed stdout must not stop the cluster.
    let _ = print_banner(args, cluster, &locator, &console_line, started.elapsed());

    let mut is_written = true;
    let mut write_errors = ErrorReporter::default();
    loop {
        tokio::time::sleep(SUPERVISE_INTERVAL).await;
        console.serve_kills(|id| kill_node(nodes, id));
        is_written &= !restart_exited_nodes(args, nodes);
        if !is_written {
            // A failed write (a full disk, say) is retried and does not stop the running nodes.
            is_written = write_errors.report_if_new(write_cluster_file(path, cluster, nodes)).is_some();
        }
    }
}

/// Lets this user's programs find the cluster's CA by its address, for as long as the profile lives. Returns the
/// locator for programs, which is the path of the cluster file if no profile can be written.
fn register_profile(cluster: &ClusterFile, path: &Path) -> (String, Option<DevProfile>) {
    let port = first_port(cluster);
    match DevProfile::register(path, port, &Environment::of_process()) {
        Ok(profile) => (format!("localhost:{port}"), Some(profile)),
        Err(error) => {
            output::eprint_line(format!("note: programs cannot find this cluster by its address: {error}"));
            (std::path::absolute(path).unwrap_or_else(|_| path.into()).display().to_string(), None)
        }
    }
}

fn first_port(cluster: &ClusterFile) -> u16 {
    let port = cluster.nodes.first().and_then(|node| node.native.rsplit(':').next()?.parse().ok());
    port.unwrap_or(limits::PORT_NATIVE)
}

/// Sends SIGKILL to a node. Returns whether it was running.
fn kill_node(nodes: &mut [NodeProcess], id: u32) -> bool {
    let Some(node) = nodes.iter_mut().find(|node| node.node.id == id) else { return false };
    let is_killed = node.child.as_mut().is_some_and(|child| child.kill().is_ok());
    if is_killed {
        node.restart_delay = KILLED_RESTART_DELAY;
    }
    is_killed
}

struct NodeProcess {
    node: ClusterNode,
    child: Option<Child>,
    exited_at: Option<Instant>,
    restart_delay: Duration,
    start_errors: ErrorReporter,
}

/// The last error of a retried operation, kept so that it is reported only once.
#[derive(Default)]
struct ErrorReporter(String);

impl ErrorReporter {
    fn report_if_new<T>(&mut self, outcome: anyhow::Result<T>) -> Option<T> {
        let message = outcome.as_ref().err().map(|error| format!("{error:#}; retrying")).unwrap_or_default();
        if !message.is_empty() && message != self.0 {
            output::eprint_line(&message);
        }
        self.0 = message;
        outcome.ok()
    }
}

/// Creates the directory, certificates and configs, where missing. Writes nothing until all ports are found free.
/// Writes `dev.toml` last, so that a partly created directory lacks that file and is set up again.
fn prepare_cluster(args: &Args) -> anyhow::Result<ClusterFile> {
    let dir = &args.data_dir;
    let path = dir.join("dev.toml");
    if path.exists() {
        let existing = ClusterFile::read(&path)?;
        let count = existing.nodes.len();
        anyhow::ensure!(
            count == usize::from(args.nodes),
            "{} holds a cluster of {count} nodes; start it with --nodes {count}, or choose another --data-dir",
            dir.display()
        );

        let mut configs: Vec<Config> =
            existing.nodes.iter().map(|node| Config::load(&node.config)).collect::<Result<_, _>>()?;
        let first_port =
            configs.first().and_then(|config| config.listeners.0.first()).map(|listener| listener.bind.port());
        if let Some((port, first_port)) = args.port.zip(first_port).filter(|(port, first_port)| port != first_port) {
            // The nodes know each other by these ports.
            bail!(
                "the cluster in {} uses ports starting at {first_port}, which cannot be changed; omit --port {port}, or \
                 create another cluster with --data-dir",
                dir.display()
            );
        }

        let stored_configs = configs.clone();
        args.exposure.apply(&mut configs)?;
        // If the cluster is running, all its ports are taken, and none should be moved.
        let advice = port_conflict_advice(&existing);
        check_ports_free(&gateways::without_movable(&configs), &advice)?;
        args.gateway_ports.assign_movable(&mut configs, first_port.filter(|port| *port != limits::PORT_NATIVE))?;
        check_ports_free(&configs, &advice)?;

        exposure::warn_if_exposed(&configs);
        if configs != stored_configs {
            return write_cluster(dir, &configs);
        }

        let stored = toml::from_str(&std::fs::read_to_string(&path)?)
            .with_context(|| format!("failed to parse {}", path.display()))?;
        return Ok(ClusterFile { debug_build: cfg!(debug_assertions), ..stored });
    }

    let port = args.port.unwrap_or(limits::PORT_NATIVE);
    let mut configs: Vec<Config> =
        (1..=args.nodes).map(|id| super::config::build_dev_config(port, args.nodes, id)).collect::<Result<_, _>>()?;
    args.exposure.apply(&mut configs)?;
    args.gateway_ports.add_kafka(&mut configs, args.port)?;
    args.gateway_ports.assign_movable(&mut configs, args.port)?;

    if let Some(data_dir) =
        configs.iter().map(|config| dir.join(&config.node.data_dir)).find(|data_dir| data_dir.exists())
    {
        bail!(
            "data directory {} exists, but its cluster file {} does not; remove the data, or choose another --data-dir",
            data_dir.display(),
            path.display()
        );
    }
    check_ports_free(&configs, "choose other ports with --port")?;
    exposure::warn_if_exposed(&configs);
    write_cluster(dir, &configs)
}

/// Writes the certificates and config files of the nodes, and then `dev.toml`.
fn write_cluster(dir: &Path, configs: &[Config]) -> anyhow::Result<ClusterFile> {
    std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    let nodes = configs.iter().map(super::config::dev_node).collect();
    let cluster = ClusterFile {
        name: "dev".into(),
        ca: "certs/ca.pem".into(),
        nodes,
        fallback_addresses: Vec::new(),
        from_dev: true,
        debug_build: cfg!(debug_assertions),
    };

    let host = |id: u32| {
        let config = configs.iter().find(|config| config.node.id.0 == id)?;
        Some(config.listeners.0.first()?.advertised().host().to_owned())
    };
    super::cert::create_certificates(&dir.join("certs"), &cluster.name, u16::try_from(configs.len())?, host)?;
    for (config, node) in configs.iter().zip(&cluster.nodes) {
        let path = dir.join(&node.config);
        let written = std::fs::write(&path, super::config::render_dev_config(config));
        written.with_context(|| format!("failed to write {}", path.display()))?;
    }

    cluster.write(&dir.join("dev.toml"))?;
    Ok(cluster)
}

/// Returns advice for when the cluster's ports are in use: another `dev` may be running, and paused nodes outlive
/// a `dev` that was killed.
fn port_conflict_advice(existing: &ClusterFile) -> String {
    let running = existing.nodes.iter().filter_map(|node| node.pid.filter(|pid| is_node_process(*pid, node)));
    let running: Vec<_> = running.map(|pid| pid.to_string()).collect();
    let alternative = "create another cluster with --data-dir and --port";
    match running.is_empty() {
        true => format!("stop the process that uses the port, or {alternative}"),
        false => format!(
            "the cluster's nodes may still be running, under another `highwater dev` or orphaned by one that was \
             killed: stop that `highwater dev`, or kill {}; or {alternative}",
            running.join(" ")
        ),
    }
}

/// Checks that a process is this node, by its working directory and arguments: the id of a process that exited may have
/// been reused. Without `/proc` the result is always false.
fn is_node_process(pid: u32, node: &ClusterNode) -> bool {
    let Some(name) = node.config.file_name() else { return false };
    let Ok(config) = Path::new(&format!("/proc/{pid}/cwd")).join(name).canonicalize() else { return false };
    let cmdline = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    node.config.canonicalize().is_ok_and(|own| own == config)
        && cmdline.ends_with(&format!("\0{}\0--supervised\0", name.display()))
}

/// Checks that all ports of the nodes are free.
fn check_ports_free(configs: &[Config], advice: &str) -> anyhow::Result<()> {
    let Err(PortError { address, transport, error }) = configs.iter().try_for_each(check_ports) else { return Ok(()) };
    if error.kind() == ErrorKind::AddrInUse {
        bail!("{address} ({transport}) is in use: is another cluster running? ({advice})");
    }
    bail!("failed to listen on {address} ({transport}): {error} ({advice})")
}

fn spawn_node(dir: &Path, node: &ClusterNode) -> anyhow::Result<Child> {
    let path = dir.join(format!("node-{}.log", node.id));
    let log = std::fs::File::options().create(true).append(true).mode(0o600).open(&path);
    let log = log.with_context(|| format!("failed to open {}", path.display()))?;
    let config = node.config.file_name().context("the config path has no file name")?;

    let mut command = Command::new(std::env::current_exe()?);
    Variables::from_environment().names().for_each(|name| _ = command.env_remove(name));

    // The node gets its own process group, so that Ctrl-C in the terminal reaches only the supervisor. Its stdin pipe
    // closes when the supervisor exits, even by SIGKILL, and the node then stops.
    command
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
fn restart_exited_nodes(args: &Args, nodes: &mut [NodeProcess]) -> bool {
    let mut changed = false;
    for node in nodes {
        if let Some(child) = &mut node.child
            && let Ok(Some(status)) = child.try_wait()
        {
            output::eprint_line(format!("node {} exited ({status})", node.node.id));
            node.child = None;
            node.exited_at = Some(clock::now());
            changed = true;
        }

        if node.child.is_none()
            && !args.no_restart
            && node.exited_at.is_some_and(|exited_at| exited_at.elapsed() >= node.restart_delay)
        {
            node.child = node.start_errors.report_if_new(spawn_node(&args.data_dir, &node.node));
            if node.child.is_none() {
                node.exited_at = Some(clock::now());
                continue;
            }

            node.exited_at = None;
            node.restart_delay = RESTART_DELAY;
            output::eprint_line(format!("node {} restarted", node.node.id));
            changed = true;
        }
    }
    changed
}

fn write_cluster_file(path: &Path, cluster: &ClusterFile, nodes: &[NodeProcess]) -> anyhow::Result<()> {
    let mut file = cluster.clone();
    for node in &mut file.nodes {
        node.pid = nodes.iter().find(|n| n.node.id == node.id).and_then(|n| n.child.as_ref()).map(Child::id);
    }
    Ok(file.write(path)?)
}

async fn wait_until_ready(dir: &Path, nodes: &mut [NodeProcess]) -> anyhow::Result<()> {
    let start = clock::now();
    loop {
        let mut waiting = Vec::new();
        for node in nodes.iter_mut() {
            if let Some(child) = &mut node.child
                && let Some(status) = child.try_wait()?
            {
                let id = node.node.id;
                let log = dir.join(format!("node-{id}.log"));
                bail!(
                    "node {id} exited during startup ({status}); last lines of {}:\n{}",
                    log.display(),
                    read_log_tail(&log)
                );
            }
            if !crate::is_ready(&node.node.http).await {
                waiting.push(node.node.id.to_string());
            }
        }

        if waiting.is_empty() {
            return Ok(());
        }
        if start.elapsed() > READY_TIMEOUT {
            bail!(
                "node {} did not become ready within {} s; see {}",
                waiting.join(" and "),
                READY_TIMEOUT.as_secs(),
                dir.join("node-*.log").display()
            );
        }
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

fn read_log_tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

/// Stops all nodes at once, without moving leaderships, since no node stays to take them. Returns whether all exited by
/// themselves.
async fn stop_nodes(nodes: Vec<NodeProcess>) -> bool {
    let mut children: Vec<(u32, Child)> =
        nodes.into_iter().filter_map(|n| n.child.map(|child| (n.node.id, child))).collect();
    for (_, child) in &children {
        let _ = rustix::process::kill_process(Pid::from_child(child), Signal::INT);
    }

    let start = clock::now();
    let mut is_clean = true;
    while !children.is_empty() && start.elapsed() < STOP_TIMEOUT {
        children.retain_mut(|(id, child)| match child.try_wait() {
            // A node that has only just started does not handle the signal yet.
            Ok(Some(status)) if !status.success() && status.signal() != Some(Signal::INT.as_raw()) => {
                output::eprint_line(format!("node {id} exited ({status})"));
                false
            }
            other => matches!(other, Ok(None)),
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    for (id, mut child) in children {
        output::eprint_line(format!("node {id} did not stop within {} s and was killed", STOP_TIMEOUT.as_secs()));
        is_clean = child.kill().is_err() && is_clean;
        let _ = child.wait();
    }
    is_clean
}

fn print_banner(
    args: &Args,
    cluster: &ClusterFile,
    locator: &str,
    console: &str,
    elapsed: Duration,
) -> anyhow::Result<()> {
    let rows = cluster
        .nodes
        .iter()
        .map(|node| vec![format!("node {}", node.id), node.native.clone(), format!("http://{}/metrics", node.http)]);
    let table = output::format_table(&["", "ADDRESS", "METRICS"], rows);

    let gateways = gateways::format_addresses(&cluster.nodes);

    let flag = if args.data_dir == Path::new("highwater-dev") && !super::target::is_selected_by_environment() {
        String::new()
    } else {
        format!(" --cluster {}", output::shell_quote(&args.data_dir.join("dev.toml").display().to_string()))
    };

    output::print_line(format!(
        "A cluster of {} is ready after {:.2} s.

{table}{gateways}{console}

Try these commands in another terminal:
  highwater{flag} topic create orders --partitions 3
  seq 1000 | highwater{flag} produce orders
  highwater{flag} consume orders -g billing --count 1000
  highwater{flag} cluster status

Rust programs connect with highwater::connect({locator:?}).
Other clients verify the nodes with the CA certificate {}.
Press Ctrl-C to stop; the data is kept in {}.",
        output::pluralize(cluster.nodes.len() as u64, "node"),
        elapsed.as_secs_f64(),
        args.data_dir.join(&cluster.ca).display(),
        args.data_dir.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, UdpSocket};
    use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

    fn dev_args(dir: &Path, port: Option<u16>) -> Args {
        Args {
            nodes: 1,
            data_dir: dir.join("dev"),
            port,
            gateway_ports: GatewayPorts::default(),
            exposure: Exposure::default(),
            console: ConsoleOptions::default(),
            no_restart: false,
        }
    }

    /// Returns the first of eight consecutive ports that are free now.
    fn find_free_ports() -> u16 {
        let is_free = |port: &u16| {
            let at = |n: u16| ("127.0.0.1", port + n);
            (0..8).all(|n| UdpSocket::bind(at(n)).is_ok() && TcpListener::bind(at(n)).is_ok())
        };
        // Tests run in parallel, so each call searches its own port range.
        static CALLS: AtomicU16 = AtomicU16::new(0);
        let from = 14_000 + u16::try_from(std::process::id() % 100).unwrap() * 100;
        let from = from + CALLS.fetch_add(1, Relaxed) * 2_000;
        (from..from + 2_000).step_by(10).find(is_free).unwrap()
    }

    fn prepare_error(args: &Args) -> String {
        prepare_cluster(args).unwrap_err().to_string()
    }

    #[test]
    fn cli_dev_creates_no_files_when_a_port_is_already_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let port = find_free_ports();
        let args = dev_args(dir.path(), Some(port));

        for n in 0..3 {
            let taken = UdpSocket::bind(("127.0.0.1", port + n)).unwrap();
            let message = prepare_error(&args);
            assert!(
                message.contains(&format!("127.0.0.1:{} (UDP) is in use", port + n)) && message.contains("--port"),
                "{message}"
            );
            drop(taken);
        }

        let taken = TcpListener::bind(("127.0.0.1", port + 3)).unwrap();
        assert!(prepare_error(&args).contains("(TCP) is in use"));
        drop(taken);

        assert!(!args.data_dir.exists());
        assert_eq!(prepare_cluster(&args).unwrap().nodes.len(), 1);
    }

    #[test]
    fn cli_dev_recreates_cluster_directory_left_incomplete_by_an_interrupted_setup() {
        let dir = tempfile::tempdir().unwrap();
        let port = find_free_ports();
        let args = dev_args(dir.path(), Some(port));
        super::super::cert::create_certificates(&args.data_dir.join("certs"), "dev", 1, |_| None).unwrap();
        std::fs::write(args.data_dir.join("node-1.toml"), "half").unwrap();

        prepare_cluster(&args).unwrap();
        let config = Config::load(&args.data_dir.join("node-1.toml")).unwrap();
        assert_eq!(config.node.peer_bind.port(), port + 1);

        // A directory that has node data but no `dev.toml` is rejected.
        std::fs::remove_file(args.data_dir.join("dev.toml")).unwrap();
        std::fs::create_dir(args.data_dir.join("node-1")).unwrap();
        assert!(prepare_error(&args).contains("remove the data"));
    }

    #[test]
    fn cli_dev_advertises_and_certifies_another_host_for_a_new_or_existing_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let port = find_free_ports();
        let prepare = |host: Option<&str>| {
            let exposure = Exposure { bind: None, advertise: host.map(str::to_owned) };
            prepare_cluster(&Args { exposure, ..dev_args(dir.path(), Some(port)) }).unwrap().nodes.remove(0)
        };

        for (option, host) in [(Some("one"), "one"), (Some("two"), "two"), (None, "two")] {
            let node = prepare(option);
            assert_eq!((node.native, node.kafka), (format!("{host}:{port}"), format!("{host}:{}", port + 4)));
            Config::load(&dir.path().join("dev/node-1.toml")).unwrap();
            let certificate =
                highwater_protocol::tls::Certificate::read(&dir.path().join("dev/certs/node-1.pem")).unwrap();
            assert!(certificate.is_valid_for(host));
        }
    }

    #[test]
    fn cli_dev_opens_rocketmq_listeners_and_avoids_ports_that_are_taken() {
        let dir = tempfile::tempdir().unwrap();
        let port = find_free_ports();
        let _taken = TcpListener::bind(("127.0.0.1", port + 6));
        let gateway_ports = GatewayPorts { rocketmq_port: Some(port + 7), ..GatewayPorts::default() };
        prepare_cluster(&Args { gateway_ports, ..dev_args(dir.path(), Some(port)) }).unwrap();

        let nodes = ClusterFile::read(&dir.path().join("dev/dev.toml")).unwrap().nodes;
        assert_eq!(nodes[0].rocketmq, format!("127.0.0.1:{}", port + 7));
        assert!(nodes[0].rocketmq_grpc.starts_with("127.0.0.1:"));
        assert_ne!(nodes[0].rocketmq_grpc, format!("127.0.0.1:{}", port + 6));
        assert!(gateways::format_addresses(&nodes).contains(&format!("\nrocketmq {}\n", nodes[0].rocketmq)));
        Config::load(&nodes[0].config).unwrap();
    }

    #[test]
    fn cli_dev_adds_missing_gateway_listeners_to_an_existing_cluster_and_moves_them_off_taken_ports() {
        let dir = tempfile::tempdir().unwrap();
        let port = find_free_ports();
        let args = dev_args(dir.path(), Some(port));
        let mut config = super::super::config::build_dev_config(port, 1, 1).unwrap();
        config.listeners.0[0].require_login = true;
        config.listeners.0[0].advertised = Some(format!("host:{port}").parse().unwrap());
        write_cluster(&args.data_dir, &[config]).unwrap();

        let added = prepare_cluster(&args).unwrap().nodes.remove(0);
        assert_eq!((&added.rocketmq, added.kafka.as_str()), (&format!("host:{}", port + 5), ""));
        assert_eq!(added.amqp, format!("host:{}", port + 7));
        assert!(
            gateways::format_addresses(std::slice::from_ref(&added))
                .ends_with(&format!("\namqp amqp://{}", added.amqp))
        );
        let config = Config::load(&args.data_dir.join("node-1.toml")).unwrap();
        assert!(config.listeners.0.last().unwrap().require_login);

        let _taken = TcpListener::bind(("127.0.0.1", port + 6)).unwrap();
        let moved = prepare_cluster(&args).unwrap().nodes.remove(0);
        assert_eq!(moved.rocketmq, added.rocketmq);
        assert_ne!(moved.rocketmq_grpc, added.rocketmq_grpc);
    }

    /// A failed restart (full disk, no file descriptors) is retried after a delay and does not stop the supervisor.
    #[tokio::test(start_paused = true)]
    async fn dev_cluster_supervisor_keeps_retrying_when_a_node_fails_to_restart() {
        let dir = tempfile::tempdir().unwrap();
        let args = dev_args(dir.path(), None);
        let config = super::super::config::build_dev_config(14_000, 1, 1).unwrap();
        let node = super::super::config::dev_node(&config);
        let mut nodes = [NodeProcess {
            node,
            child: None,
            exited_at: Some(clock::now()),
            restart_delay: RESTART_DELAY,
            start_errors: ErrorReporter::default(),
        }];

        for _ in 0..3 {
            tokio::time::sleep(RESTART_DELAY).await;
            assert!(!restart_exited_nodes(&args, &mut nodes));
            let is_backing_off = nodes[0].exited_at.is_some_and(|exited_at| exited_at.elapsed() < RESTART_DELAY);
            assert!(is_backing_off, "each failed restart starts a new delay");
        }
    }

    #[test]
    fn cli_dev_refuses_to_change_the_ports_of_an_existing_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let port = find_free_ports();
        prepare_cluster(&dev_args(dir.path(), Some(port))).unwrap();

        let message = prepare_error(&dev_args(dir.path(), Some(port + 100)));
        assert!(message.contains(&format!("ports starting at {port}")) && message.contains("--data-dir"), "{message}");
        assert_eq!(
            prepare_cluster(&dev_args(dir.path(), Some(port))).unwrap(),
            prepare_cluster(&dev_args(dir.path(), None)).unwrap()
        );

        let _taken = TcpListener::bind(("127.0.0.1", port + 3)).unwrap();
        assert!(prepare_error(&dev_args(dir.path(), None)).contains("stop the process"));

        // A supervisor that was killed left a process id behind, which another program has reused.
        let path = dir.path().join("dev/dev.toml");
        let mut stale = ClusterFile::read(&path).unwrap();
        stale.nodes[0].pid = Some(std::process::id());
        stale.write(&path).unwrap();
        let message = prepare_error(&dev_args(dir.path(), None));
        assert!(message.contains("stop the process") && !message.contains("kill"), "{message}");
    }
}
