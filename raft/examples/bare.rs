//! Benchmark of the bare replicated log: durable acks per second, without broker, client or protocol in front of it.
//!
//! ```text
//! cargo run --release -p highwater-raft --example bare -- [--nodes 3] [--groups 1] [--inflight 1,64,1000]
//!     [--size 1024,16384,262144] [--secs 5] [--warm 2]
//! ```
//! Starts `nodes` processes of itself on loopback (QUIC with certificates generated for the run; data in a directory
//! under `TMPDIR` that is removed at the end). The first process leads every Raft group and runs a closed loop: a total
//! of `inflight` requests of `size` bytes, each sent again when it is acknowledged. Requests are batched into entries
//! as in the broker: at most one proposal per Raft group is not yet handed to the log's writer, and all queued requests
//! join the next. A request is acknowledged in `Committed`: on disk on a majority, and applied. Each request keeps to
//! one Raft group, so at most `inflight` of them are busy.
//!
//! Prints one JSON line per workload, with the same keys as the comparison with other brokers. `raw_p50_us` and
//! `raw_p99_us` time one write and one `fdatasync` of a frame of that size over a zero-filled file on the same disk,
//! measured right before. `entries_per_s` and `flushes_per_s` (of the leader's disk) show how requests were batched.
//!
//! The first process is node 1. The others print `DATA CONTROL` (their addresses), read one line `NODE DATA CONTROL …`
//! that lists all nodes, open a Raft group and print `open` for each further line with its number, and exit when their
//! standard input closes.

#![allow(clippy::print_stdout, reason = "the benchmark prints its results")]

use bytes::Bytes;
use highwater_raft::{
    BootId, GroupId, NodeId, ReplicaId,
    disk::{Disk, RealDisk},
    env::Env,
    group::{AppliedAnswer, Committed, Event, Group, HostOptions, MachineState, Owner, RaftHost, Refusal},
    log::{Directory, Options, Stamp},
    machine::{self, Command},
    transport::{
        Peer,
        quic::{self, QuicNetwork},
        tls::{NodeIdentity, dns_name, uri_name},
    },
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    error::Error,
    io::{self, BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Stdio},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::LocalSet,
    time::Instant,
};

type Fallible<T = ()> = Result<T, Box<dyn Error>>;

const CLUSTER_NAME: &str = "bare";
/// Payload bytes of one entry, unless one request is larger.
const ENTRY_BYTES_MAX: usize = 1 << 20;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// File size and number of writes of the disk probe.
const PROBE_FILE_BYTES: u64 = 64 << 20;
const PROBE_WRITES: usize = 1000;

fn main() -> Fallible {
    let arguments = Arguments::parse(std::env::args().skip(1))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let local = LocalSet::new();
    match arguments.follower_directory.clone() {
        Some(directory) => local.block_on(&runtime, run_follower(&arguments, Path::new(&directory))),
        None => local.block_on(&runtime, run_benchmark(&arguments)),
    }
}

struct Arguments {
    nodes: u32,
    groups: u64,
    inflight: Vec<usize>,
    size: Vec<usize>,
    duration: Duration,
    warmup: Duration,
    /// The working directory, if node 1 started this process as the follower `node`.
    follower_directory: Option<String>,
    node: u32,
}

impl Arguments {
    fn parse(mut args: impl Iterator<Item = String>) -> Fallible<Self> {
        let mut arguments = Arguments {
            nodes: 3,
            groups: 1,
            inflight: vec![1, 64, 1000],
            size: vec![1024],
            duration: Duration::from_secs(5),
            warmup: Duration::from_secs(2),
            follower_directory: None,
            node: 1,
        };

        let parse_list = |list: &str| list.split(',').map(str::parse).collect::<Result<Vec<usize>, _>>();
        while let Some(key) = args.next() {
            let value = args.next().ok_or_else(|| format!("missing value for {key}"))?;
            match key.as_str() {
                "--nodes" => arguments.nodes = value.parse()?,
                "--groups" => arguments.groups = value.parse()?,
                "--inflight" => arguments.inflight = parse_list(&value)?,
                "--size" => arguments.size = parse_list(&value)?,
                "--secs" => arguments.duration = Duration::from_secs_f64(value.parse()?),
                "--warm" => arguments.warmup = Duration::from_secs_f64(value.parse()?),
                "--follower" => arguments.follower_directory = Some(value),
                "--node" => arguments.node = value.parse()?,
                _ => {
                    return Err(format!("unknown argument {key}; see the usage in examples/bare.rs").into());
                }
            }
        }

        Ok(arguments)
    }
}

// ---- nodes

/// A node: its disk, its network and its host.
struct Node {
    env: Env,
    directory: Directory,
    network: Arc<QuicNetwork>,
    host: RaftHost,
}

impl Node {
    async fn start(directory_path: &Path, node: u32) -> Fallible<Self> {
        let env = Env::real();
        let boot = BootId(env.random_u64());
        let read = |name: String| std::fs::read(directory_path.join(name));
        let identity = NodeIdentity {
            cluster_name: CLUSTER_NAME.into(),
            node: NodeId(node),
            ca_pem: read("ca.pem".into())?,
            cert_pem: read(format!("{node}.pem"))?,
            key_pem: read(format!("{node}.key"))?,
        };

        let disk = Arc::new(RealDisk::new(directory_path.join(node.to_string()))?);
        let directory = Directory::open(disk, Options::default(), env.clone()).await?;

        let any_port = "127.0.0.1:0".parse()?;
        let network = QuicNetwork::start(quic::Options::new(identity, boot, any_port, any_port), env.clone()).await?;
        let host =
            RaftHost::start(HostOptions::new(NodeId(node), boot), directory.clone(), network.clone(), env.clone())?;

        Ok(Node { env, directory, network, host })
    }

    fn addresses(&self) -> String {
        let (data, control) = self.network.local_addresses();
        format!("{data} {control}")
    }

    /// Sets the peers from the line that lists all nodes.
    fn set_peers(&self, line: &str) -> Fallible {
        let words: Vec<&str> = line.split_whitespace().collect();
        let peer = |peer: &[&str]| match peer {
            [node, data, control] => {
                let node = NodeId(node.parse()?);
                Ok(Peer { node, address: (*data).into(), control_address: (*control).into() })
            }
            _ => Err(format!("invalid node list: {line}").into()),
        };
        self.host.set_peers(words.chunks(3).map(peer).collect::<Fallible<_>>()?);
        Ok(())
    }

    async fn open_group(
        &self,
        arguments: &Arguments,
        node: u32,
        number: u64,
    ) -> Fallible<(Group, mpsc::UnboundedReceiver<Event>)> {
        let (sender, events) = mpsc::unbounded_channel();
        let owner = Arc::new(Mailbox(sender));

        let group = GroupId(1024 + number);
        let replica = ReplicaId(u64::from(node));
        let voters = (1..=arguments.nodes).map(|n| (ReplicaId(u64::from(n)), NodeId(n))).collect();

        self.host.bootstrap(group, replica, &voters).await?;
        let group = self.host.open(group, replica, owner).await?;
        Ok((group, events))
    }
}

struct Mailbox(mpsc::UnboundedSender<Event>);

impl Owner for Mailbox {
    fn event(&self, event: Event) {
        let _ = self.0.send(event);
    }
}

/// A state machine that counts commands.
#[derive(Default)]
struct CommandCounter {
    offset: u64,
}

impl CommandCounter {
    fn apply(&mut self, entries: &[Committed]) -> Fallible<Vec<Stamp>> {
        let mut stamps = Vec::with_capacity(entries.len());
        for entry in entries {
            let offset = self.offset;
            if !entry.payload.is_empty() {
                let (header, commands) = machine::decode(&entry.payload)?;
                assert_eq!(header.term, entry.term, "entry committed in a different term than it was proposed in");
                self.offset += u64::try_from(commands.len())?;
            }
            stamps.push(Stamp { index: entry.index, offset, offset_end: self.offset, ..Stamp::default() });
        }
        Ok(stamps)
    }

    fn state(&self) -> MachineState {
        MachineState { machine: Bytes::copy_from_slice(&self.offset.to_le_bytes()), offset: self.offset }
    }

    fn reply(&self, stamps: Vec<Stamp>, with_state: bool) -> AppliedAnswer {
        AppliedAnswer { stamps, machine: with_state.then(|| self.state()) }
    }
}

/// Runs a follower node until its standard input closes.
async fn run_follower(arguments: &Arguments, directory: &Path) -> Fallible {
    let node = Node::start(directory, arguments.node).await?;
    println!("{}", node.addresses());

    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    node.set_peers(&line)?;

    let (sender, mut lines) = mpsc::unbounded_channel();
    node.env.spawn_thread("stdin", move || {
        Box::pin(async move {
            let _ = std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.send(line));
        })
    })?;

    while let Some(number) = lines.recv().await {
        let (_, mut events) = node.open_group(arguments, arguments.node, number.parse()?).await?;
        node.env.spawn_local(async move {
            let mut counter = CommandCounter::default();
            while let Some(event) = events.recv().await {
                match event {
                    Event::Committed { entries, checkpoint_after, done } => {
                        let stamps = counter.apply(&entries).expect("the leader proposes only valid entries");
                        let _ = done.send(counter.reply(stamps, checkpoint_after));
                    }
                    Event::Checkpoint { reply } => drop(reply.send(counter.state())),
                    _ => {}
                }
            }
        });
        println!("open");
    }

    node.host.shutdown().await;
    Ok(())
}

/// A node in a process of its own.
struct Follower {
    process: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
}

impl Follower {
    fn start(arguments: &Arguments, directory: &Path, node: u32) -> Fallible<Self> {
        let mut process = std::process::Command::new(std::env::current_exe()?)
            .arg("--follower")
            .arg(directory)
            .args(["--node", &node.to_string(), "--nodes", &arguments.nodes.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdin = process.stdin.take();
        let stdout = BufReader::new(process.stdout.take().ok_or("follower stdout is not piped")?);
        Ok(Follower { process, stdin, stdout })
    }

    fn write_line(&mut self, line: &str) -> Fallible {
        Ok(writeln!(self.stdin.as_mut().ok_or("follower stdin is not piped")?, "{line}")?)
    }

    fn read_line(&mut self) -> Fallible<String> {
        let mut line = String::new();
        if self.stdout.read_line(&mut line)? == 0 {
            return Err("follower exited unexpectedly".into());
        }
        Ok(line.trim().into())
    }
}

/// Stops the follower's process, also when the measurement fails.
impl Drop for Follower {
    fn drop(&mut self) {
        drop(self.stdin.take());
        let _ = self.process.wait();
    }
}

/// Writes a CA certificate, and a certificate and key per node, into `directory`.
fn generate_certificates(directory: &Path, nodes: u32) -> Fallible {
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType};
    let key = || KeyPair::generate_for(&rcgen::PKCS_ED25519);
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_key = key()?;
    std::fs::write(directory.join("ca.pem"), params.self_signed(&ca_key)?.pem())?;
    let ca = Issuer::new(params, ca_key);

    for node in 1..=nodes {
        let key = key()?;
        let mut params = CertificateParams::new(vec![dns_name(CLUSTER_NAME, NodeId(node))])?;
        params.subject_alt_names.push(SanType::URI(uri_name(CLUSTER_NAME, NodeId(node)).try_into()?));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        std::fs::write(directory.join(format!("{node}.pem")), params.signed_by(&key, &ca)?.pem())?;
        std::fs::write(directory.join(format!("{node}.key")), key.serialize_pem())?;
    }
    Ok(())
}

// ---- measuring

async fn run_benchmark(arguments: &Arguments) -> Fallible {
    let directory = tempfile::Builder::new().prefix("highwater-bare-").tempdir()?;
    generate_certificates(directory.path(), arguments.nodes)?;
    let node = Node::start(directory.path(), 1).await?;

    let mut followers = (2..=arguments.nodes)
        .map(|node| Follower::start(arguments, directory.path(), node))
        .collect::<Fallible<Vec<_>>>()?;

    let mut node_list = format!("1 {}", node.addresses());
    for (number, follower) in (2..).zip(&mut followers) {
        node_list += &format!(" {number} {}", follower.read_line()?);
    }
    node.set_peers(&node_list)?;
    for follower in &mut followers {
        follower.write_line(&node_list)?;
    }

    let mut leaders = Vec::new();
    for number in 0..arguments.groups {
        // One Raft group at a time: followers that wait longer than a lease for node 1 elect one of themselves.
        for follower in &mut followers {
            follower.write_line(&number.to_string())?;
            follower.read_line()?;
        }
        let (group, events) = node.open_group(arguments, 1, number).await?;
        group.campaign_first();
        let (workloads, workload_receiver) = mpsc::unbounded_channel();
        let mut role = group.role();
        let leader = Leader::new(group, node.env.clone());
        node.env.spawn_local(leader.run(events, workload_receiver));
        let elected = tokio::time::timeout(ELECTION_TIMEOUT, role.wait_for(|role| role.ready)).await;
        elected.map_err(|_| format!("node 1 did not become the leader of Raft group {number}; run it again"))??;
        leaders.push(workloads);
    }

    let raw = DiskProbe::new(&node.env, RealDisk::new(directory.path().join("raw"))?)?;
    for &size in &arguments.size {
        for &inflight in &arguments.inflight {
            let raw = raw.measure(size).await?;
            run_workload(arguments, &leaders, &node.directory, inflight, size, &raw).await?;
        }
    }

    drop(followers);
    node.host.shutdown().await;
    node.network.shutdown().await;
    node.directory.close().await;
    Ok(())
}

/// Handle of a thread that measures the disk's write latency.
struct DiskProbe(mpsc::UnboundedSender<(usize, oneshot::Sender<io::Result<Vec<u64>>>)>);

impl DiskProbe {
    fn new(env: &Env, disk: RealDisk) -> Fallible<Self> {
        let (sender, mut requests) = mpsc::unbounded_channel::<(usize, oneshot::Sender<_>)>();
        env.spawn_thread("raw", move || {
            Box::pin(async move {
                while let Some((size, reply)) = requests.recv().await {
                    let _ = reply.send(measure_sync_latency(&disk, size).await);
                }
            })
        })?;
        Ok(DiskProbe(sender))
    }

    async fn measure(&self, size: usize) -> Fallible<Vec<u64>> {
        let (reply, latencies) = oneshot::channel();
        self.0.send((size, reply))?;
        Ok(latencies.await??)
    }
}

/// Returns the sorted latencies of writes with `fdatasync`, in microseconds.
async fn measure_sync_latency(disk: &RealDisk, size: usize) -> io::Result<Vec<u64>> {
    let file = disk.open("raw", true).await?;
    if file.len().await? < PROBE_FILE_BYTES {
        let zeros = Bytes::from(vec![0; 1 << 20]);
        for position in (0..PROBE_FILE_BYTES).step_by(zeros.len()) {
            file.write_at(position, std::slice::from_ref(&zeros)).await?;
        }
        file.sync().await?;
        disk.sync_directory("").await?;
    }

    let frame = size.next_multiple_of(4096);
    let bytes = Bytes::from(vec![0x5a; frame]);
    let mut micros = Vec::new();
    for position in (0..=PROBE_FILE_BYTES - frame as u64).step_by(frame).cycle().take(PROBE_WRITES) {
        let started = Instant::now();
        file.write_at(position, std::slice::from_ref(&bytes)).await?;
        file.sync().await?;
        micros.push(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX));
    }

    micros.sort_unstable();
    Ok(micros)
}

/// Returns a quantile, given as numerator and denominator, of sorted values.
fn percentile(sorted: &[u64], quantile: (usize, usize)) -> u64 {
    sorted.get(sorted.len().saturating_sub(1) * quantile.0 / quantile.1).copied().unwrap_or(0)
}

async fn run_workload(
    arguments: &Arguments,
    leaders: &[mpsc::UnboundedSender<Workload>],
    directory: &Directory,
    inflight: usize,
    size: usize,
    disk_latencies: &[u64],
) -> Fallible {
    let started = Instant::now();
    let from = started + arguments.warmup;
    let until = started + arguments.warmup + arguments.duration;
    let results = Rc::new(RefCell::new(Measurements {
        last_ack: from,
        from,
        until,
        gap_max: Duration::ZERO,
        latencies_us: Vec::new(),
        entries: 0,
        errors: 0,
    }));

    let mut completions = Vec::new();
    for (number, leader) in leaders.iter().enumerate() {
        let share = inflight / leaders.len() + usize::from(number < inflight % leaders.len());
        let (done, finished) = oneshot::channel();
        let workload =
            Workload { inflight: share, body: Bytes::from(vec![0x61; size]), results: results.clone(), done };
        leader.send(workload).map_err(|_| "leader task stopped unexpectedly")?;
        completions.push(finished);
    }

    tokio::time::sleep_until(from).await;
    let flushes = directory.stats().sync_seq;
    tokio::time::sleep_until(until).await;
    let flushes = directory.stats().sync_seq - flushes;
    for finished in completions {
        finished.await.map_err(|_| "leader task stopped unexpectedly")?;
    }

    let mut results = results.borrow_mut();
    results.latencies_us.sort_unstable();
    let secs = arguments.duration.as_secs_f64();
    let ms = |per_mille| percentile(&results.latencies_us, (per_mille, 1000)) as f64 / 1e3;
    let acks = results.latencies_us.len() as f64 / secs;

    println!(
        "{{\"peer\":\"highwater-raft\",\"inflight\":{inflight},\"size\":{size},\"partitions\":{},\"replicas\":{},\
         \"acks_per_s\":{acks:.0},\"mb_per_s\":{:.1},\"p50_ms\":{:.2},\"p99_ms\":{:.2},\"p999_ms\":{:.2},\
         \"max_ms\":{:.1},\"errors\":{},\"gap_ms\":{},\"entries_per_s\":{:.0},\"flushes_per_s\":{:.0},\
         \"raw_p50_us\":{},\"raw_p99_us\":{}}}",
        leaders.len(),
        arguments.nodes,
        acks * size as f64 / 1e6,
        ms(500),
        ms(990),
        ms(999),
        ms(1000),
        results.errors,
        results.gap_max.as_millis(),
        results.entries as f64 / secs,
        flushes as f64 / secs,
        percentile(disk_latencies, (50, 100)),
        percentile(disk_latencies, (99, 100)),
    );
    Ok(())
}

/// Results of a workload over all Raft groups; requests that complete outside of `from..until` are not counted.
struct Measurements {
    from: Instant,
    until: Instant,
    last_ack: Instant,
    gap_max: Duration,
    latencies_us: Vec<u64>,
    entries: u64,
    errors: u64,
}

impl Measurements {
    fn record_acks(&mut self, sent: &[Instant], now: Instant) {
        if !(self.from..self.until).contains(&now) {
            return;
        }
        self.gap_max = self.gap_max.max(now - self.last_ack);
        self.last_ack = now;
        self.entries += 1;
        let micros = |sent: &Instant| u64::try_from((now - *sent).as_micros()).unwrap_or(u64::MAX);
        self.latencies_us.extend(sent.iter().map(micros));
    }
}

/// The workload of one Raft group.
struct Workload {
    inflight: usize,
    body: Bytes,
    results: Rc<RefCell<Measurements>>,
    done: oneshot::Sender<()>,
}

/// A minimal stand-in for the broker's partition leader.
struct Leader {
    group: Group,
    env: Env,
    counter: CommandCounter,
    workload: Option<Workload>,
    /// Send times of the requests that are not yet in an entry.
    waiting: VecDeque<Instant>,
    /// Proposals without an outcome, with the times of their requests.
    proposed: BTreeMap<u64, Vec<Instant>>,
    last_proposal: u64,
    /// Whether a proposal has not yet been handed to the log's writer.
    handover_pending: bool,
}

impl Leader {
    fn new(group: Group, env: Env) -> Self {
        Leader {
            group,
            env,
            counter: CommandCounter::default(),
            workload: None,
            waiting: VecDeque::new(),
            proposed: BTreeMap::new(),
            last_proposal: 0,
            handover_pending: false,
        }
    }

    async fn run(
        mut self,
        mut events: mpsc::UnboundedReceiver<Event>,
        mut workloads: mpsc::UnboundedReceiver<Workload>,
    ) {
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                biased;
                count = events.recv_many(&mut batch, 64) => if count == 0 { return },
                Some(workload) = workloads.recv() => {
                    self.waiting.extend(std::iter::repeat_n(Instant::now(), workload.inflight));
                    self.workload = Some(workload);
                }
            }

            for event in batch.drain(..) {
                if let Err(error) = self.handle_event(event).await {
                    // Raft is stopped after the last workload, so an error is expected then.
                    if self.workload.is_some() {
                        eprintln!("workload aborted: {error}");
                    }
                    return;
                }
            }

            self.propose();
            if self.waiting.is_empty()
                && self.proposed.is_empty()
                && let Some(workload) = self.workload.take()
            {
                let _ = workload.done.send(());
            }
        }
    }

    async fn handle_event(&mut self, event: Event) -> Fallible {
        match event {
            Event::Committed { entries, checkpoint_after, done } => {
                let stamps = self.counter.apply(&entries)?;
                let _ = done.send(self.counter.reply(stamps, checkpoint_after));
                entries.iter().filter(|entry| !entry.payload.is_empty()).for_each(|_| self.acknowledge());
            }
            Event::Checkpoint { reply } => drop(reply.send(self.counter.state())),
            Event::HandedOver { .. } => self.handover_pending = false,
            Event::Refused { proposal, why: Refusal::NotNow } => {
                // The leader lease had expired: retry after a short delay, as a client would.
                tokio::time::sleep(Duration::from_millis(20)).await;
                self.handover_pending = false;
                let retries = self.proposed.remove(&proposal).unwrap_or_default();
                if let Some(workload) = &self.workload {
                    workload.results.borrow_mut().errors += 1;
                }
                self.waiting.extend(retries);
            }
            Event::Refused { why, .. } => return Err(format!("leadership lost: {why:?}").into()),
            Event::Failed { why } => return Err(format!("replica failed: {why}").into()),
            Event::Restore { .. } | Event::Flushed { .. } | Event::Role(_) => {}
        }
        Ok(())
    }

    /// Acknowledges the requests of the oldest proposal, which was applied, and sends them again.
    fn acknowledge(&mut self) {
        let now = Instant::now();
        let (Some((_, sent)), Some(workload)) = (self.proposed.pop_first(), &self.workload) else { return };
        let mut results = workload.results.borrow_mut();
        results.record_acks(&sent, now);
        if now < results.until {
            self.waiting.extend(std::iter::repeat_n(now, sent.len()));
        }
    }

    /// Proposes all waiting requests as one entry.
    fn propose(&mut self) {
        let Some(workload) = &self.workload else { return };
        if self.handover_pending || self.waiting.is_empty() {
            return;
        }

        let count = (ENTRY_BYTES_MAX / workload.body.len().max(1)).clamp(1, self.waiting.len());
        let sent: Vec<Instant> = self.waiting.drain(..count).collect();
        let command = Command { kind: 1, body: workload.body.clone() };
        let commands = vec![command; count];
        let term = self.group.role().borrow().term;

        self.last_proposal += 1;
        let payload = machine::encode(term, self.last_proposal, self.env.now_ms(), &commands);
        self.proposed.insert(self.last_proposal, sent);
        self.handover_pending = true;
        self.group.propose(self.last_proposal, term, payload);
    }
}
