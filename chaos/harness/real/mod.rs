//! Chaos runs on real nodes: puts a cluster under load, injects faults, and reports what the checker finds.
//!
//! A scenario describes the cluster, the load and the faults; the injector applies those faults in turn. The history
//! lists what clients observed and, optionally, the nodes' internal events. A capability is a feature that some faults
//! need from the machine, such as loop devices.
//!
//! ```text
//!  scenario ─▶ injector ─▶ target: nodes that `highwater dev` runs, or our own: behind proxies or in
//!                          namespaces, on disks that can lose power
//!              load  ─▶ history ─▶ checker ─▶ report: one line, JSON, one HTML file
//!              nodes ─▶ events ─┘
//! ```

mod cluster;
mod disks;
mod gaps;
mod html;
mod injector;
mod interrupt;
mod load;
mod memory;
mod namespaces;
mod net;
mod node_events;
mod probe;
mod processes;
mod proxy;
mod recovery;
mod report;
mod scenario;
mod slow_syncs;

pub use cluster::find_cluster_file;
pub use html::{Timeline, render_page};
pub use interrupt::{Interrupted, wait_for_signal};
pub use memory::MemorySamples;
pub use recovery::{Impact, Recovery};
pub use report::Report;
pub use scenario::{Capability, Fault, FaultTarget, Network, Port, Scenario, Step};
pub use slow_syncs::SyncDelay;

use anyhow::Context as _;
use cluster::{ManagedCluster, TargetCluster};
use disks::Disks;
use highwater_checker::{self as checker, history::History};
use highwater_client::{Builder, Client, Dialer, QuicDialer};
use highwater_protocol::{
    tls::{self, Identity, Roots},
    types::{Position, TopicName, units::parse_seconds},
};
use injector::{FaultInjector, InjectionResults};
use load::Load;
use namespaces::Namespaces;
use net::ClusterNetwork;
use node_events::NodeEventFiles;
use proxy::Proxies;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Arguments of a run on real nodes.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Scenario file with the faults to inject into newly started nodes [default: kill nodes of a running cluster]
    #[arg(value_name = "SCENARIO")]
    pub scenario: Option<PathBuf>,
    /// Duration of the run in minutes [default: the scenario's]
    #[arg(long, value_name = "M", requires = "scenario")]
    pub minutes: Option<f64>,
    /// Fail if the machine lacks one of these capabilities, or no fault used it
    #[arg(long, value_enum, value_delimiter = ',', requires = "scenario")]
    pub require: Vec<Capability>,
    /// Directory for the nodes' data and logs, kept afterwards [default: a temporary one, removed if the run passes]
    #[arg(long, value_name = "DIR", requires = "scenario")]
    pub dir: Option<PathBuf>,
    /// Also record and check the nodes' internal events (log entries, watermarks, leaders, syncs, partition owners)
    #[arg(long = "node-events", alias = "facts")]
    pub facts: bool,
    /// First port for the scenario's nodes; each node takes a range of ten
    #[arg(long, default_value_t = 7620, requires = "scenario")]
    pub port: u16,
    /// The global option `--cluster`.
    #[arg(skip)]
    pub cluster: Option<PathBuf>,
    /// The global option `--certificate`.
    #[arg(skip)]
    pub certificate: Option<PathBuf>,
    /// The global option `--key`.
    #[arg(skip)]
    pub key: Option<PathBuf>,
    /// The credentials that the global options or the environment give.
    #[arg(skip)]
    pub credentials: Option<highwater_client::Credentials>,
    /// The node to kill (SIGKILL)
    #[arg(long, value_enum, default_value_t = FaultTarget::Leader, conflicts_with = "scenario")]
    pub kill: FaultTarget,
    /// Time between kills
    #[arg(long, default_value = "5s", value_parser = parse_duration, conflicts_with = "scenario")]
    pub every: Duration,
    /// Duration of the run
    #[arg(long = "for", default_value = "1m", value_parser = parse_duration, conflicts_with = "scenario")]
    pub total: Duration,
    /// Partitions of the load's topic
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..), conflicts_with = "scenario")]
    pub partitions: u32,
    /// Number of producers
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..), conflicts_with = "scenario")]
    pub producers: u32,
    /// Maximum records per second of each producer
    #[arg(long, default_value_t = 2_000, conflicts_with = "scenario")]
    pub rate: u32,
    /// Write the history to this file, as one JSON event per line
    #[arg(long, value_name = "FILE")]
    pub history: Option<PathBuf>,
    /// Write plots of throughput, latency and memory, with the faults marked, to this file
    #[arg(long, value_name = "FILE", default_value = "highwater-chaos.html")]
    pub html: PathBuf,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// Parses a duration such as `90s`, `2m`, `1h` or `500ms`.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let time = parse_seconds(text).map_err(|error| format!("invalid duration {text:?}: {error}"))?;
    let time = Some(time).filter(|time| *time <= DURATION_MAX);
    time.ok_or_else(|| format!("invalid duration {text:?}: the maximum is one year"))
}

/// The error message for `--node-events` without a scenario.
const NODE_EVENTS_NEED_SCENARIO_MESSAGE: &str = "--node-events requires a scenario: nodes must record their internal events from \
    startup, and only a scenario starts its own nodes; pass a file from chaos/scenarios, or omit --node-events";

/// Longest duration that an option accepts.
const DURATION_MAX: Duration = Duration::from_secs(366 * 24 * 3_600);

/// Runs the load and the faults, and checks the result. Failures after the nodes started are in the report; after a
/// signal there is no report.
///
/// # Errors
/// When there is no such cluster or scenario, the machine lacks a capability named by `--require`, or results cannot be
/// written.
pub async fn run(args: Args) -> anyhow::Result<Result<Report, Interrupted>> {
    anyhow::ensure!(!args.facts || args.scenario.is_some(), NODE_EVENTS_NEED_SCENARIO_MESSAGE);
    [Some(&args.html), args.history.as_ref()].into_iter().flatten().try_for_each(|path| ensure_writable(path))?;

    let scenario = match &args.scenario {
        Some(path) => Scenario::read(path)?,
        None => Scenario {
            about: "kills".into(),
            partitions: args.partitions,
            producers: args.producers,
            rate: args.rate,
            pause_s: args.every.as_secs_f64(),
            faults: vec![Fault::Kill { who: args.kill, down_s: 0.0 }.into()],
            ..Scenario::default()
        },
    };

    let (mut report, timeline) = match args.scenario {
        // Dropping the future that owns the nodes kills them.
        Some(_) => tokio::select! {
            biased;
            interrupted = wait_for_signal() => return Ok(Err(interrupted)),
            result = run_on_managed_cluster(&args, &scenario, probe::unavailable_reason) => result?,
        },
        None => {
            let target = TargetCluster::find_running(args.cluster.as_deref())?;
            let load = start_load(&args, &scenario, &target).await?;
            tokio::select! {
                biased;
                interrupted = wait_for_signal() => {
                    // A second signal skips the cleanup.
                    tokio::select! {
                        () = load.clean_up_interrupted_run() => {}
                        _ = self::wait_for_signal() => {}
                    }
                    return Ok(Err(interrupted));
                }
                result = run_and_check(&args, &scenario, &target, args.total, load.clone(), BTreeSet::new()) => result,
            }
        }
    };

    match std::fs::write(&args.html, render_page(&scenario.about, &report, &timeline)) {
        Ok(()) => eprintln!("plots: {}", args.html.display()),
        Err(error) => report.failures.push(format!("failed to write {}: {error}", args.html.display())),
    }
    Ok(Ok(report))
}

/// Checks before the run that a result file can be written. Leaves an existing file unchanged.
fn ensure_writable(path: &Path) -> anyhow::Result<()> {
    let is_new = !path.exists();
    let opened = std::fs::File::options().append(true).create(true).open(path);
    opened.with_context(|| format!("failed to write {}", path.display()))?;
    if is_new {
        std::fs::remove_file(path)?;
    }
    Ok(())
}

/// Name of the marker file that identifies a directory as created by a run, so that a later run may reuse it.
const WORK_DIR_MARKER_FILE: &str = ".highwater-chaos";

/// Returns the run's working directory, whose content the run may remove. The directory must be new, empty, or from an
/// earlier run.
fn prepare_work_dir(requested: Option<&Path>) -> anyhow::Result<PathBuf> {
    let Some(dir) = requested else {
        let unique = highwater_raft::env::Env::real().random_u64();
        let dir = std::env::temp_dir().join(format!("highwater-chaos-{unique:016x}"));
        // Fails if the directory already exists.
        std::fs::create_dir(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
        return Ok(dir.canonicalize()?);
    };

    std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    let is_free = dir.join(WORK_DIR_MARKER_FILE).exists() || std::fs::read_dir(dir)?.next().is_none();
    anyhow::ensure!(
        is_free,
        "{} contains files that are not from an earlier run; choose a new or empty directory with --dir",
        dir.display()
    );
    Ok(dir.canonicalize()?)
}

/// Starts a cluster and runs a scenario on it. `unavailable_reason` returns why the machine lacks a capability, if it
/// does.
async fn run_on_managed_cluster(
    args: &Args,
    scenario: &Scenario,
    unavailable_reason: impl AsyncFn(Capability, &Path) -> Option<String>,
) -> anyhow::Result<(Report, Timeline)> {
    let minutes = args.minutes.unwrap_or(scenario.minutes);
    let duration = Duration::try_from_secs_f64(60.0 * minutes).ok().filter(|duration| *duration <= DURATION_MAX);
    let duration =
        duration.with_context(|| format!("invalid minutes {minutes}: expected a duration between 0 and one year"))?;

    let dir = prepare_work_dir(args.dir.as_deref())?;
    let unavailable = probe::find_unavailable_capabilities(scenario, &args.require, &dir, unavailable_reason).await?;
    std::fs::write(dir.join(WORK_DIR_MARKER_FILE), "")?;

    let needed: BTreeSet<Capability> =
        scenario.required_capabilities().into_iter().filter(|n| !unavailable.contains_key(n)).collect();
    let disks = match needed.iter().any(|capability| capability.needs_disks()) {
        true => Some(Disks::create(&dir, scenario.nodes).await?),
        false => None,
    };
    let net = match needed.contains(&Capability::Netns) {
        true => ClusterNetwork::Namespaces(Namespaces::create(scenario.nodes)?),
        false => ClusterNetwork::Proxies(Proxies::new()),
    };
    let node_events = args.facts.then(|| NodeEventFiles::create(&dir)).transpose()?;
    let managed = ManagedCluster::create(&dir, (scenario, args.port), net, disks, &needed, node_events).await?;
    let target = TargetCluster::Managed(Box::new(managed));

    let (mut report, timeline) = match start_load(args, scenario, &target).await {
        Ok(load) => run_and_check(args, scenario, &target, duration, load, unavailable.keys().copied().collect()).await,
        Err(error) => (Report::from_startup_error(&error), Timeline::default()),
    };

    drop(target);
    report.check_required_capabilities_used(&args.require);
    report.not_applied = unavailable.iter().map(|(capability, reason)| format!("{capability:?}: {reason}")).collect();
    match report.passed() && args.dir.is_none() {
        true => std::fs::remove_dir_all(&dir)?,
        false => eprintln!("logs and data are in {}", dir.display()),
    }
    Ok((report, timeline))
}

/// Connects to the cluster, after starting its nodes if the run owns them, and creates the load's topic.
async fn start_load(args: &Args, scenario: &Scenario, target: &TargetCluster) -> anyhow::Result<Rc<Load>> {
    if let TargetCluster::Managed(managed) = target {
        managed.start().await?;
    }

    let cluster = target.cluster_file()?;
    let identity_files = args.certificate.as_deref().zip(args.key.as_deref());
    let identity = identity_files.map(|(certificate, key)| Identity::read(certificate, key)).transpose()?;
    let tls = tls::client_config(&Roots::read(&cluster.ca)?, identity.as_ref())?;
    let mut dialer: Arc<dyn Dialer> = Arc::new(QuicDialer::new(tls)?);
    if let Some(credentials) = args.credentials.clone() {
        dialer = credentials.wrap_dialer(dialer);
    }
    let connect = || {
        let builder = Client::builder().dialer(dialer.clone());
        cluster.addresses().into_iter().fold(builder, Builder::bootstrap).connect()
    };
    let client = connect().await?;
    let observer_client = connect().await?;
    target.discover_nodes(&client).await?;

    let unique = highwater_raft::env::Env::real().random_u64();
    let topic: TopicName = format!("chaos-{unique:016x}").parse()?;
    let load = Load::new([client, observer_client], dialer, topic, scenario.partitions);
    load.create_topic().await?;
    Ok(Rc::new(load))
}

async fn run_and_check(
    args: &Args,
    scenario: &Scenario,
    target: &TargetCluster,
    duration: Duration,
    load: Rc<Load>,
    unavailable: BTreeSet<Capability>,
) -> (Report, Timeline) {
    let mut injector = FaultInjector::new(scenario, target, &load, unavailable);
    let memory = RefCell::default();
    let load_result = tokio::select! {
        result = inject_under_load(scenario, target, &load, &mut injector, duration) => result,
        never = memory::watch(target, load.started_at(), &memory) => never,
    };
    let restart_result = injector.restart_exited_nodes();
    let InjectionResults { gaps, faults, mut failures, recoveries } = injector.results;

    let mut history = load.take_history();
    let merge_result = merge_node_events(target, &mut history, load.started_at_us()).await;
    let write_result = args.history.as_deref().map_or(Ok(()), |path| write_history(&history, path));
    let (node_events, merge_result) =
        merge_result.map_or_else(|error| (0, Err(error)), |node_events| (node_events, Ok(())));
    let failed = [load_result, restart_result, merge_result, write_result].into_iter().filter_map(Result::err);
    failures.extend(failed.map(|error| format!("{error:#}")));

    let (gap_p50_ms, gap_max_ms) = gaps.summary(&load.acks(), load.stopped_at());
    let mut report = Report {
        seconds: (load.stopped_at() - load.started_at()).as_secs_f64(),
        faults,
        node_events,
        jobs_done: scenario.queue.map(|_| checker::count_done_jobs(&history.events)),
        transactions_committed: scenario.transactions.then(|| checker::count_committed_transactions(&history.events)),
        datagrams_lost: target.managed().map_or(0, |managed| managed.net.dropped_packet_count()),
        failures,
        recoveries,
        failovers: gaps.failover_count(),
        gap_p50_ms,
        gap_max_ms,
        ..Report::from_verdict(checker::check(&history))
    };
    report.check_faults_injected(scenario);
    (report, Timeline { memory: memory.into_inner(), ..Timeline::new(&history, load.ack_samples()) })
}

/// Stops the nodes and merges their internal events into the history; returns the number of those events.
async fn merge_node_events(target: &TargetCluster, history: &mut History, origin_us: u64) -> anyhow::Result<u64> {
    let TargetCluster::Managed(managed) = target else { return Ok(0) };
    let Some(node_events) = &managed.node_events else { return Ok(0) };
    managed.kill_all().await?;
    node_events.merge_into(history, origin_us)
}

fn write_history(history: &History, path: &Path) -> anyhow::Result<()> {
    let file = std::fs::File::create(path).with_context(|| format!("failed to write {}", path.display()))?;
    Ok(history.write(&mut std::io::BufWriter::new(file))?)
}

/// Runs producers and readers during the faults, then reads everything again.
async fn inject_under_load(
    scenario: &Scenario,
    target: &TargetCluster,
    load: &Rc<Load>,
    injector: &mut FaultInjector<'_>,
    duration: Duration,
) -> anyhow::Result<()> {
    let mut producers = tokio::task::JoinSet::new();
    for process in 1..=scenario.producers {
        producers.spawn_local(load.clone().produce(process, scenario.rate));
    }

    let mut readers = tokio::task::JoinSet::new();
    for process in 101..=102 {
        readers.spawn_local(load.clone().consume(process));
    }
    readers.spawn_local(load.clone().run_standalone_reader(201));
    readers.spawn_local(load.clone().watch_offsets(202));
    // The checker derives the true health from the nodes' internal events.
    if target.managed().is_ok_and(|managed| managed.node_events.is_some()) {
        for node in target.cluster_file()?.nodes {
            readers.spawn_local(load.clone().watch_health(node));
        }
    }
    if let Some(mode) = scenario.queue {
        readers.spawn_local(load.clone().run_queue_workload(mode, target.cluster_file()?.addresses()));
    }
    if scenario.transactions {
        readers.spawn_local(load.clone().run_transaction_workload(target.cluster_file()?.addresses()));
    }

    injector.run(Instant::now() + duration).await?;
    load.stop();
    while let Some(result) = producers.join_next().await {
        result.context("a producer panicked")??;
    }

    let unrecovered =
        gaps::unrecovered_partitions(&load.acks(), scenario.partitions, injector.results.gaps.fault_free_since())
            .into_iter();
    let describe = |partition| format!("partition {partition} acknowledged no record sent after the last fault");
    injector.results.failures.extend(unrecovered.map(describe));

    let stalled = injector
        .results
        .gaps
        .longest_fault_free_ack_wait(&load.acks())
        .filter(|(_, wait)| *wait > gaps::FAULT_FREE_ACK_WAIT_MAX);
    let describe =
        |(partition, wait)| format!("a record of partition {partition} waited {wait:.1?} while no fault was active");
    injector.results.failures.extend(stalled.map(describe));

    injector.results.failures.extend(load.wait_for_readers().await?);
    while let Some(result) = readers.join_next().await {
        result.context("a reader panicked")??;
    }
    load.finish().await
}

/// Returns the end offsets of the topic, once every partition responds.
async fn end_offsets(client: &Client, topic: &TopicName) -> anyhow::Result<BTreeMap<u32, u64>> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match client.admin().list_offsets(topic, Position::Latest).await {
            Ok(ends) => return Ok(ends),
            Err(error) if Instant::now() > deadline => {
                return Err(error).context("the cluster did not recover within 60 s");
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Reports a skipped test. Writes to stderr directly, since the test harness captures only the print macros.
#[cfg(test)]
fn report_skipped_test(reason: &str) {
    use std::io::Write as _;
    let line = format!("not run: {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    let _ = std::io::stderr().write_all(line.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    fn parse_args(argv: &[&str]) -> Args {
        Command::try_parse_from([&["run"], argv].concat()).unwrap().args
    }

    #[tokio::test]
    async fn chaos_tool_fails_if_scenario_lacks_a_fault_type_that_the_user_requires() {
        let dir = tempfile::tempdir().unwrap();
        let argv = [&kills_scenario().0, "--require", "disk-full", "--dir", dir.path().to_str().unwrap()];
        let error = run(parse_args(&argv)).await.unwrap_err().to_string();
        assert_eq!(error, "DiskFull is required, but the scenario does not use it");
    }

    #[test]
    fn chaos_tool_rejects_working_directory_that_contains_unrelated_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node-1.toml"), "mine").unwrap();
        let error = prepare_work_dir(Some(dir.path())).unwrap_err().to_string();
        assert!(error.contains("choose a new or empty directory"), "{error}");
        std::fs::write(dir.path().join(WORK_DIR_MARKER_FILE), "").unwrap();
        prepare_work_dir(Some(dir.path())).unwrap();
        prepare_work_dir(Some(&dir.path().join("new"))).unwrap();
    }

    async fn no_disks(_: Capability, _: &Path) -> Option<String> {
        Some("no loop devices".into())
    }

    #[tokio::test]
    async fn chaos_tool_fails_if_this_machine_cannot_inject_a_required_fault_type() {
        let dir = tempfile::tempdir().unwrap();
        let power = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scenarios/power.toml");
        let argv = [power.to_str().unwrap(), "--require", "power-loss", "--dir", dir.path().to_str().unwrap()];
        let result = run_on_managed_cluster(&parse_args(&argv), &Scenario::read(&power).unwrap(), no_disks).await;
        let error = result.err().unwrap().to_string();
        assert_eq!(error, "PowerLoss is required, but unavailable on this machine: no loop devices");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the run must not have started");
    }

    #[tokio::test]
    async fn chaos_tool_rejects_option_to_record_node_events_when_no_scenario_is_given() {
        for flag in ["--node-events", "--facts"] {
            let error = run(parse_args(&[flag])).await.unwrap_err().to_string();
            assert!(error.starts_with("--node-events requires a scenario"), "{flag}: {error}");
        }
    }

    #[tokio::test]
    async fn chaos_tool_rejects_unwritable_output_file_before_starting_the_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = dir.path().join("nodes");
        let existing = dir.path().join("kept.html");
        std::fs::write(&existing, "from the previous run").unwrap();
        let (scenario, port) = kills_scenario();
        let missing = dir.path().join("missing/file");

        for (flag, other) in [("--html", "--history"), ("--history", "--html")] {
            let argv = [&scenario, "--port", &port, "--dir", nodes.to_str().unwrap(), flag, missing.to_str().unwrap()];
            let argv = [&argv[..], &[other, existing.to_str().unwrap()]].concat();
            let result = tokio::task::LocalSet::new().run_until(run(parse_args(&argv))).await;
            let error = result.map(|_| "the run succeeded").unwrap_err().to_string();
            assert!(error.starts_with(&format!("failed to write {}", missing.display())), "{flag}: {error}");
        }

        assert_eq!(std::fs::read_to_string(&existing).unwrap(), "from the previous run");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "the run must not have started");
    }

    #[test]
    fn chaos_tool_rejects_out_of_range_workload_options() {
        for argv in
            [["--partitions", "0"], ["--producers", "0"], ["--for", "18446744073709551615h"], ["--every", "9000h"]]
        {
            assert!(Command::try_parse_from([&["run"], &argv[..]].concat()).is_err(), "{argv:?}");
        }
        let times = ["500ms", "90", "90s", "2m", "1h"].map(|text| parse_duration(text).unwrap().as_millis());
        assert_eq!(times, [500, 90_000, 90_000, 120_000, 3_600_000]);
    }

    /// Returns a scenario that needs no privileges, and a free first port for its nodes.
    fn kills_scenario() -> (String, String) {
        let scenario = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scenarios/kills.toml");
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        (scenario.to_str().unwrap().to_owned(), (socket.local_addr().unwrap().port() - 30).to_string())
    }

    #[tokio::test]
    async fn chaos_tool_still_writes_its_html_report_when_a_node_fails_to_start() {
        let dir = tempfile::tempdir().unwrap();
        let html = dir.path().join("page.html");
        let (scenario, port) = kills_scenario();
        let argv =
            [&scenario, "--port", &port, "--dir", dir.path().to_str().unwrap(), "--html", html.to_str().unwrap()];
        // The test binary is not a node, so the spawned processes exit at once.
        let report = tokio::task::LocalSet::new().run_until(run(parse_args(&argv))).await.unwrap().unwrap();
        assert!(!report.passed() && report.failures[0].contains("exited during startup"), "{report:?}");
        assert!(std::fs::read_to_string(html).unwrap().contains("exited during startup"));
    }
}
