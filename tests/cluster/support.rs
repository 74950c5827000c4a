//! Test helpers: clusters of real processes, and ways to inspect them.

use highwater::{
    api::{Hello, Message},
    client::{Client, Delivery, QuicDialer},
    tls::{self, Roots},
    types::{Position, TopicName},
    wire::{Connection, Frame, FrameStream},
};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    sync::Arc,
    thread::sleep,
    time::{Duration, Instant},
};

/// The binary under test.
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_highwater");
/// Time-out for events that must happen eventually.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn env_or(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Serialises the tests of real nodes: two cores are not enough for two clusters under load.
pub(crate) fn run_exclusively() -> MutexGuard<'static, ()> {
    static CLUSTER_LOCK: Mutex<()> = Mutex::new(());
    CLUSTER_LOCK.lock()
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Polls `done` until it returns a value.
pub(crate) fn wait_until<T>(condition: &str, mut done: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(done) = done() {
            return done;
        }
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "timed out after {} s waiting for: {condition}",
            WAIT_TIMEOUT.as_secs()
        );
        sleep(POLL_INTERVAL);
    }
}

/// Like [`wait_until`], for an async condition.
pub(crate) async fn wait_until_async<T, F: Future<Output = Option<T>>>(
    condition: &str,
    mut done: impl FnMut() -> F,
) -> T {
    let started = Instant::now();
    loop {
        if let Some(done) = done().await {
            return done;
        }
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "timed out after {} s waiting for: {condition}",
            WAIT_TIMEOUT.as_secs()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the first ports of `count` ranges of five free UDP and TCP ports. They are below the ephemeral range, so
/// that a killed node can bind them again.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    let start = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let end = start.split_whitespace().next().and_then(|n| n.parse::<u16>().ok()).unwrap_or(32_768);
    let nanos = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().subsec_nanos();
    let seed = ((nanos / 1_000) ^ std::process::id().wrapping_mul(7919)) % 10_000;
    let first = end - 12_000 + u16::try_from(seed).unwrap() / 10 * 10;

    let is_free =
        |port: u16| UdpSocket::bind(("127.0.0.1", port)).is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok();
    let ranges = (0..1_000).map(|i| first - (10_000_u16).min(i * 10)).filter(|port| (0..5).all(|i| is_free(port + i)));
    let ports: Vec<u16> = ranges.take(count).collect();
    assert_eq!(ports.len(), count, "no free ports");
    ports
}

/// Returns the first port for three nodes, whose port ranges begin ten apart.
pub(crate) fn free_base_port() -> u16 {
    wait_until("three adjacent port ranges are free", || {
        let ports = free_ports(3);
        (ports[0] == ports[2] + 20).then_some(ports[2])
    })
}

/// A child process that is killed on drop.
pub(crate) struct ChildGuard(pub(crate) Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl ChildGuard {
    /// Sends a signal. After `STOP` it waits until all threads have stopped: on a busy machine they run on for a
    /// moment.
    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        use rustix::process::{Pid, Signal, WaitId, WaitIdOptions as Until, kill_process, waitid};
        let pid = Pid::from_raw(i32::try_from(self.0.id()).unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
        if signal == Signal::STOP {
            waitid(WaitId::Pid(pid), Until::STOPPED | Until::EXITED | Until::NOWAIT).unwrap();
        }
    }

    pub(crate) fn wait_for_exit(&mut self, condition: &str) -> ExitStatus {
        wait_until(condition, || self.0.try_wait().unwrap())
    }
}

/// Returns the process ids in a `dev.toml`.
pub(crate) fn dev_pids(file: &Path) -> Vec<i32> {
    let text = fs::read_to_string(file).unwrap();
    text.lines().filter_map(|line| line.strip_prefix("pid = ")?.parse().ok()).collect()
}

/// Kills a node process that `highwater dev` started, and that the test therefore cannot wait for.
pub(crate) fn kill(pid: i32) {
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
}

/// A node.
pub(crate) struct Node {
    pub(crate) id: u32,
    pub(crate) native: SocketAddr,
    pub(crate) http: SocketAddr,
    process: Option<ChildGuard>,
}

impl Node {
    /// Returns the address of the node's Kafka listener.
    pub(crate) fn kafka(&self) -> SocketAddr {
        SocketAddr::new(self.native.ip(), self.native.port() + 4)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.as_ref().expect("the node is running").0.id()
    }

    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        self.process.as_ref().expect("the node is running").signal(signal);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.process = None);
        // Keep the logs for debugging.
        if let Ok(dir) = std::env::var("HIGHWATER_LOGS") {
            let _ = fs::create_dir_all(&dir);
            for node in &self.nodes {
                let name = format!("node-{}.log", node.id);
                let _ = fs::copy(self.dir.path().join(&name), Path::new(&dir).join(&name));
            }
        }
    }
}

/// Nodes in their own temporary directory.
pub(crate) struct Cluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) nodes: Vec<Node>,
}

impl Cluster {
    /// Starts three nodes from `config/node-N.toml`, with free ports and `extra_config` appended to each file.
    pub(crate) fn start_three_nodes(extra_config: &str) -> Self {
        Self::new(3, extra_config)
    }

    /// Starts one node from `config/node-1.toml`.
    pub(crate) fn start_one_node(extra_config: &str) -> Self {
        Self::new(1, extra_config)
    }

    fn new(count: u32, extra_config: &str) -> Self {
        let mut cluster = Self::prepare(count, extra_config);
        let started = Instant::now();
        for id in 1..=count {
            cluster.start(id);
        }
        cluster.wait_until_ready();
        eprintln!("{count} nodes ready after {:.1} s", started.elapsed().as_secs_f64());
        cluster
    }

    /// Writes config files and certificates, without starting any node.
    pub(crate) fn prepare(count: u32, extra_config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(count as usize);
        let nodes = (1..=count).map(|id| {
            let text = node_config(id, &ports, count) + &scaled_timeouts() + extra_config;
            fs::write(dir.path().join(format!("node-{id}.toml")), text).unwrap();
            let address = |offset| SocketAddr::from(([127, 0, 0, 1], ports[id as usize - 1] + offset));
            Node { id, native: address(0), http: address(3), process: None }
        });
        let cluster = Self { nodes: nodes.collect(), dir };

        cluster.run(&["cert", "ca"]);
        let ids: Vec<String> = (1..=count).flat_map(|id| ["--node".into(), id.to_string()]).collect();
        let mut args = vec!["cert", "node"];
        args.extend(ids.iter().map(String::as_str));
        cluster.run(&args);
        cluster
    }

    /// Starts further nodes with the `[cluster]` section of node 1, and waits until they are ready. The other nodes must
    /// be running, so that their ports are taken.
    pub(crate) fn add_nodes(&mut self, count: usize) {
        let template = fs::read_to_string(self.config_path(1)).unwrap();
        let (cluster_section, node_sections) = template.split_once("[node]\nid = 1\n").unwrap();
        let first_port = self.node(1).native.port();

        for port in free_ports(count) {
            let id = self.nodes.last().unwrap().id + 1;
            let mut text = node_sections.replace("node-1", &format!("node-{id}"));
            for offset in 0..5 {
                text = text.replace(&format!(":{}\"", first_port + offset), &format!(":{}\"", port + offset));
            }
            fs::write(self.config_path(id), format!("{cluster_section}[node]\nid = {id}\n{text}")).unwrap();
            self.run(&["cert", "node", "--node", &id.to_string()]);

            let address = |offset| SocketAddr::from(([127, 0, 0, 1], port + offset));
            self.nodes.push(Node { id, native: address(0), http: address(3), process: None });
            self.start(id);
        }
        self.wait_until_ready();
    }

    pub(crate) fn node(&self, id: u32) -> &Node {
        &self.nodes[id as usize - 1]
    }

    pub(crate) fn config_path(&self, id: u32) -> PathBuf {
        self.dir.path().join(format!("node-{id}.toml"))
    }

    pub(crate) fn data_dir(&self, id: u32) -> PathBuf {
        self.dir.path().join(format!("highwater-data/node-{id}"))
    }

    pub(crate) fn read_log(&self, id: u32) -> String {
        fs::read_to_string(self.dir.path().join(format!("node-{id}.log"))).unwrap_or_default()
    }

    /// Starts a node; its output goes to `node-N.log`.
    pub(crate) fn start(&mut self, id: u32) {
        self.start_with(Command::new(BINARY), id);
    }

    /// Starts a node through `command`, which must run the binary with the arguments that are appended here.
    pub(crate) fn start_with(&mut self, mut command: Command, id: u32) {
        let dir = self.dir.path();
        let log = fs::File::options().create(true).append(true).open(dir.join(format!("node-{id}.log"))).unwrap();
        command.args(["serve", "--config", &format!("node-{id}.toml")]).current_dir(dir);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.nodes[id as usize - 1].process = Some(ChildGuard(command.spawn().unwrap()));
    }

    /// Waits until all running nodes are ready.
    pub(crate) fn wait_until_ready(&mut self) {
        for node in &mut self.nodes {
            let Some(process) = &mut node.process else { continue };
            let log = self.dir.path().join(format!("node-{}.log", node.id));
            wait_until(&format!("node {} is ready", node.id), || {
                if let Some(status) = process.0.try_wait().unwrap() {
                    panic!("node {} exited: {status}\n{}", node.id, log_tail(&log));
                }
                http_get(node.http, "/health/ready").filter(|response| response.0 == 200)
            });
        }
    }

    /// Kills a node with SIGKILL.
    pub(crate) fn kill(&mut self, id: u32) {
        self.nodes[id as usize - 1].process = None;
    }

    /// Sends SIGKILL to all nodes before waiting for any of them.
    pub(crate) fn kill_all(&mut self) {
        for node in &mut self.nodes {
            let _ = node.process.as_mut().map(|process| process.0.kill());
        }
        for node in &mut self.nodes {
            node.process = None;
        }
    }

    /// Sends a signal and waits for the node to exit.
    pub(crate) fn stop(&mut self, id: u32, signal: rustix::process::Signal) -> ExitStatus {
        let mut process = self.nodes[id as usize - 1].process.take().expect("the node is running");
        process.signal(signal);
        process.wait_for_exit(&format!("node {id} exits on {signal:?}"))
    }

    /// Waits until a node exits by itself.
    pub(crate) fn wait_for_exit(&mut self, id: u32) -> ExitStatus {
        let mut process = self.nodes[id as usize - 1].process.take().expect("the node is running");
        process.wait_for_exit(&format!("node {id} exits"))
    }

    /// Runs a CLI command against this cluster, asserts success, and returns its stdout.
    pub(crate) fn run(&self, args: &[&str]) -> String {
        let output = self.try_run(args);
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "highwater {args:?}: {}\n{error}", output.status);
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn try_run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Builds a CLI command for this cluster.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        crate::environment::isolate(&mut command, self.dir.path()).env("HIGHWATER_CLUSTER", "node-1.toml").args(args);
        command
    }

    pub(crate) fn tls(&self) -> rustls::ClientConfig {
        let roots = Roots::read(&self.dir.path().join("highwater-certs/ca.pem")).unwrap();
        tls::client_config(&roots, None).unwrap()
    }

    /// Connects a client, with all nodes as bootstrap addresses.
    pub(crate) async fn client(&self) -> Client {
        let addresses: Vec<String> = self.nodes.iter().map(|node| node.native.to_string()).collect();
        wait_until_async("a client connects", || async { Client::connect(addresses.clone(), self.tls()).await.ok() })
            .await
    }

    /// Opens a native protocol connection to a node, bypassing the client.
    pub(crate) async fn connect_raw(&self, id: u32) -> RawConnection {
        RawConnection::connect(self.node(id).native, self.tls()).await
    }
}

/// `config/node-N.toml` with the ports of the cluster, and with its first `count` seeds.
pub(crate) fn node_config(id: u32, ports: &[u16], count: u32) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("config/node-{id}.toml"));
    let mut text = fs::read_to_string(path).unwrap();
    for node in (0..3).rev() {
        for offset in 0..4 {
            let before = format!("127.0.0.1:{}", 7420 + 10 * node + offset);
            let after = ports.get(usize::from(node)).map(|port| format!("127.0.0.1:{}", port + offset));
            text = text.replace(&before, after.as_deref().unwrap_or("gone"));
        }
        let kafka = ports.get(usize::from(node)).map(|port| format!(":{}", port + 4));
        text = text.replace(&format!(":{}", 9092 + node), kafka.as_deref().unwrap_or("gone"));
    }

    let is_kept = |line: &&str| !((count + 1)..=3).any(|id| line.trim_start().starts_with(&format!("{{ id = {id},")));
    text.lines().filter(is_kept).map(|line| line.to_owned() + "\n").collect()
}

/// Returns Raft timeouts scaled by `HIGHWATER_SLOWER`, for a busy machine: with the defaults, a node that gets no CPU
/// for half a second is considered dead.
fn scaled_timeouts() -> String {
    let factor = env_or("HIGHWATER_SLOWER", 1);
    if factor == 1 {
        return String::new();
    }
    let setting = |name: &str, ms: u64| format!("{name} = {}\n", ms * factor);
    let keys = [("heartbeat_ms", 200), ("suspicion_ms", 500), ("election_ms_min", 500), ("election_ms_max", 800)];
    "\n[raft]\n".to_owned()
        + &keys.map(|(name, ms)| setting(name, ms)).concat()
        + "rank_step_ms = 150\ntransfer_ms = 2000\n"
}

fn log_tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(20)..].join("\n")
}

/// Sends a GET request; returns the status and body.
pub(crate) fn http_get(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let status = response.split(' ').nth(1)?.parse().ok()?;
    Some((status, response.split_once("\r\n\r\n")?.1.to_owned()))
}

/// Resident memory, KiB.
pub(crate) fn rss_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// A process's resource use so far.
#[derive(Clone, Copy)]
pub(crate) struct ResourceUsage {
    pub(crate) cpu_ms: u64,
    /// Voluntary context switches: times that its threads went to sleep.
    pub(crate) voluntary: u64,
    /// Involuntary context switches, which other programs cause.
    pub(crate) involuntary: u64,
}

pub(crate) fn resource_usage(pid: u32) -> ResourceUsage {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    // The name in brackets may have spaces; utime and stime are fields 14 and 15, in hundredths of a second.
    let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();

    let mut usage = ResourceUsage { cpu_ms: ticks * 10, voluntary: 0, involuntary: 0 };
    for task in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let status = fs::read_to_string(task.unwrap().path().join("status")).unwrap_or_default();
        let count = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|count| count.trim().parse::<u64>().ok()).unwrap_or_default()
        };
        usage.voluntary += count("voluntary_ctxt_switches:");
        usage.involuntary += count("nonvoluntary_ctxt_switches:");
    }
    usage
}

pub(crate) fn topic(name: &str) -> TopicName {
    name.parse().unwrap()
}

/// Returns each partition's leader, once all have one.
pub(crate) async fn wait_for_leaders(client: &Client, name: &TopicName) -> BTreeMap<u32, u32> {
    wait_until_async("each partition has a leader", || async {
        let topic = client.admin().describe_topic(name).await.ok()?;
        let leaders = (0..).zip(&topic.partitions).map(|(partition, details)| Some((partition, details.leader?.0)));
        leaders.collect()
    })
    .await
}

/// Reads every partition from its start until each is read to its end.
pub(crate) async fn read_to_offsets(
    client: &Client,
    name: &TopicName,
    ends: &BTreeMap<u32, u64>,
    mut on_record: impl FnMut(Delivery),
) {
    let all = ends.keys().map(|partition| (name.clone(), *partition, Position::Earliest));
    let mut consumer = client.consumer().assign(all).await.unwrap();
    let mut next: BTreeMap<u32, u64> = ends.keys().map(|partition| (*partition, 0)).collect();

    let started = Instant::now();
    while ends.iter().any(|(partition, end)| next[partition] < *end) {
        assert!(started.elapsed() < WAIT_TIMEOUT, "timed out after reading up to {next:?} of {ends:?}");
        for record in consumer.poll(Duration::from_millis(200)).await.unwrap() {
            next.insert(record.partition, record.offset + 1);
            on_record(record);
        }
    }
    consumer.close().await.unwrap();
}

/// Waits until all nodes are alive and no partition is leaderless or offline.
pub(crate) async fn wait_until_healthy(client: &Client) {
    wait_until_async("all nodes are alive and all partitions have leaders", || async {
        let status = client.admin().cluster_status().await.ok()?;
        let is_healthy = status.leaderless + status.offline == 0 && status.nodes.iter().all(|node| node.alive);
        is_healthy.then_some(())
    })
    .await;
}

/// Waits until every replica is a healthy member of its Raft group; returns the repair states observed meanwhile.
pub(crate) async fn wait_until_repaired(client: &Client) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    let started = Instant::now();
    let mut healthy_polls = 0;
    // A node's health report reaches the others within five seconds: it must stay healthy for longer than that.
    while healthy_polls < 60 {
        assert!(started.elapsed() < 2 * WAIT_TIMEOUT, "timed out waiting for repair: {seen:?}");
        if let Ok(status) = client.admin().cluster_status().await {
            let is_healthy = status.leaderless + status.offline == 0 && status.nodes.iter().all(|node| node.alive);
            healthy_polls = if is_healthy && status.replicas.is_empty() { healthy_polls + 1 } else { 0 };
            seen.extend(status.replicas.iter().map(|replica| {
                let subject = replica
                    .topic
                    .as_ref()
                    .map_or(format!("Raft group {}", replica.group), |t| format!("{t}/{}", replica.partition));
                format!("{subject} at node {}: {:?}", replica.node, replica.state)
            }));
        }
        tokio::time::sleep(2 * POLL_INTERVAL).await;
    }
    seen
}

/// Creates a topic, retrying while leaders are being elected.
pub(crate) async fn create_topic(client: &Client, name: &TopicName, partitions: u32) {
    wait_until_async("the topic is created", || async {
        let new_topic = highwater::client::NewTopic::new(name.clone()).partitions(partitions);
        match client.admin().create_topic(new_topic).await {
            Ok(_) => Some(()),
            Err(error) if error.code() == Some(highwater::api::Code::TopicExists) => Some(()),
            Err(_) => None,
        }
    })
    .await;
    wait_for_leaders(client, name).await;
}

/// A native protocol connection on which tests send their own frames.
pub(crate) struct RawConnection {
    pub(crate) connection: Arc<dyn Connection>,
    pub(crate) stream: FrameStream,
}

impl RawConnection {
    /// Connects and completes the Hello handshake.
    pub(crate) async fn connect(address: SocketAddr, tls: rustls::ClientConfig) -> Self {
        use highwater::client::Dialer as _;
        let dialer = QuicDialer::new(tls).unwrap();
        let address = address.to_string();
        let connection = wait_until_async("a connection", || async { dialer.dial(None, &address).await.ok() }).await;

        let mut stream = connection.open().await.unwrap();
        let hello = Hello { version_min: 1, version_max: 1, client_name: "test".into() };
        stream.sender.send(vec![Frame::new(0, hello)]).await.unwrap();
        let welcome = stream.receiver.receive().await.unwrap();
        assert!(matches!(welcome.message, Message::Welcome(_)), "{:?}", welcome.message);
        Self { connection, stream }
    }

    /// Sends a request and awaits its response on the first stream.
    pub(crate) async fn request(&mut self, frame: Frame) -> Frame {
        self.stream.sender.send(vec![frame]).await.unwrap();
        tokio::time::timeout(WAIT_TIMEOUT, self.stream.receiver.receive())
            .await
            .expect("timed out waiting for a response")
            .unwrap()
    }
}

/// Formats a duration for test output.
pub(crate) fn format_seconds(duration: Duration) -> String {
    format!("{:.2} s", duration.as_secs_f64())
}

/// Returns up to ten members of `expected` that are missing from `actual`.
pub(crate) fn missing<T: Ord + Clone>(expected: &BTreeSet<T>, actual: &BTreeSet<T>) -> Vec<T> {
    expected.difference(actual).take(10).cloned().collect()
}
