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
mod facts;
mod gaps;
mod html;
mod load;
mod net;
mod probe;
mod processes;
mod proxy;
mod report;
mod scenario;
mod spaces;
mod stop;
mod storm;

pub use report::Report;
pub use scenario::{Ability, Fault, Network, Scenario, Who};
pub use stop::Stopped;

use crate::chaos::{checker, history::History};
use crate::{
    client::{Builder, Client, Dialer, QuicDialer},
    tls::{self, Identity, Roots},
    types::{Position, TopicName},
};
use anyhow::Context as _;
use cluster::{Own, Target};
use disks::Disks;
use facts::Facts;
use html::Course;
use load::Load;
use net::Net;
use proxy::Proxies;
use spaces::Spaces;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use stop::stopped;
use storm::{Done, Storm};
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
    pub require: Vec<Ability>,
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
    /// The node to kill (SIGKILL)
    #[arg(long, value_enum, default_value_t = Who::Leader, conflicts_with = "scenario")]
    pub kill: Who,
    /// Time between kills
    #[arg(long, default_value = "5s", value_parser = duration, conflicts_with = "scenario")]
    pub every: Duration,
    /// Duration of the run
    #[arg(long = "for", default_value = "1m", value_parser = duration, conflicts_with = "scenario")]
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
    /// Write plots of throughput and latency, with the faults marked, to this file
    #[arg(long, value_name = "FILE", default_value = "highwater-chaos.html")]
    pub html: PathBuf,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// Parses a duration such as `90s`, `2m`, `1h` or `500ms`.
fn duration(text: &str) -> Result<Duration, String> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 =
        text[..digits].parse().map_err(|_| format!("invalid duration {text:?}: expected a value such as 90s or 2m"))?;
    let unit_ms = match &text[digits..] {
        "ms" => 1,
        "" | "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        unit => return Err(format!("invalid time unit {unit:?}: expected ms, s, m or h")),
    };
    let time = number.checked_mul(unit_ms).map(Duration::from_millis).filter(|time| *time <= TIME_MAX);
    time.ok_or_else(|| format!("invalid duration {text:?}: the maximum is one year"))
}

/// The error message for `--node-events` without a scenario.
const FACTS_OF_SCENARIOS: &str = "--node-events requires a scenario: nodes must record their internal events from \
    startup, and only a scenario starts its own nodes; pass a file from chaos/scenarios, or omit --node-events";

/// Longest duration that an option accepts.
const TIME_MAX: Duration = Duration::from_secs(366 * 24 * 3_600);

/// Runs the load and the faults, and checks the result. Failures after the nodes started are in the report; after a
/// signal there is no report.
///
/// # Errors
/// When there is no such cluster or scenario, the machine lacks a capability named by `--require`, or results cannot be
/// written.
pub async fn run(args: Args) -> anyhow::Result<Result<Report, Stopped>> {
    anyhow::ensure!(!args.facts || args.scenario.is_some(), FACTS_OF_SCENARIOS);
    [Some(&args.html), args.history.as_ref()].into_iter().flatten().try_for_each(|path| try_to_write(path))?;

    let scenario = match &args.scenario {
        Some(path) => Scenario::read(path)?,
        None => Scenario {
            about: "kills".into(),
            partitions: args.partitions,
            producers: args.producers,
            rate: args.rate,
            pause_s: args.every.as_secs_f64(),
            faults: vec![Fault::Kill { who: args.kill, down_s: 0.0 }],
            ..Scenario::default()
        },
    };

    let (mut report, course) = match args.scenario {
        // Dropping the future that owns the nodes kills them.
        Some(_) => tokio::select! {
            biased;
            stopped = stopped() => return Ok(Err(stopped)),
            ran = on_own_nodes(&args, &scenario, probe::refused) => ran?,
        },
        None => {
            let target = Target::running(args.cluster.as_deref())?;
            let load = begin(&args, &scenario, &target).await?;
            tokio::select! {
                biased;
                stopped = stopped() => {
                    // A second signal skips the cleanup.
                    tokio::select! {
                        () = load.abandon() => {}
                        _ = self::stopped() => {}
                    }
                    return Ok(Err(stopped));
                }
                ran = storm(&args, &scenario, &target, args.total, load.clone(), BTreeSet::new()) => ran,
            }
        }
    };

    match std::fs::write(&args.html, html::page(&scenario.about, &report, &course)) {
        Ok(()) => eprintln!("plots: {}", args.html.display()),
        Err(error) => report.failures.push(format!("failed to write {}: {error}", args.html.display())),
    }
    Ok(Ok(report))
}

/// Checks before the run that a result file can be written. Leaves an existing file unchanged.
fn try_to_write(path: &Path) -> anyhow::Result<()> {
    let is_new = !path.exists();
    let opened = std::fs::File::options().append(true).create(true).open(path);
    opened.with_context(|| format!("failed to write {}", path.display()))?;
    if is_new {
        std::fs::remove_file(path)?;
    }
    Ok(())
}

/// Name of the marker file that identifies a directory as created by a run, so that a later run may reuse it.
const MARK: &str = ".highwater-chaos";

/// Returns the run's working directory, whose content the run may remove. The directory must be new, empty, or from an
/// earlier run.
fn folder(given: Option<&Path>) -> anyhow::Result<PathBuf> {
    let Some(dir) = given else {
        let unique = highwater_raft::env::Env::real().random_u64();
        let dir = std::env::temp_dir().join(format!("highwater-chaos-{unique:016x}"));
        // Fails if the directory already exists.
        std::fs::create_dir(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
        return Ok(dir.canonicalize()?);
    };

    std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    let is_free = dir.join(MARK).exists() || std::fs::read_dir(dir)?.next().is_none();
    anyhow::ensure!(
        is_free,
        "{} contains files that are not from an earlier run; choose a new or empty directory with --dir",
        dir.display()
    );
    Ok(dir.canonicalize()?)
}

/// Starts a cluster and runs a scenario on it. `unavailable_reason` returns why the machine lacks a capability, if it
/// does.
async fn on_own_nodes(
    args: &Args,
    scenario: &Scenario,
    refused: impl AsyncFn(Ability, &Path) -> Option<String>,
) -> anyhow::Result<(Report, Course)> {
    let folder = folder(args.dir.as_deref())?;
    let without = probe::probe(scenario, &args.require, &folder, refused).await?;
    std::fs::write(folder.join(MARK), "")?;

    let needed: BTreeSet<Ability> = scenario.needs().into_iter().filter(|n| !without.contains_key(n)).collect();
    let disks = match needed.iter().any(|ability| ability.is_of_disks()) {
        true => Some(Disks::make(&folder, scenario.nodes).await?),
        false => None,
    };
    let clocks = needed.contains(&Ability::Clock);
    let net = match needed.contains(&Ability::Netns) {
        true => Net::Spaces(Spaces::make(scenario.nodes)?),
        false => Net::Proxies(Proxies::new()),
    };
    let facts = args.facts.then(|| Facts::make(&folder)).transpose()?;
    let own = Own::make(&folder, (scenario, args.port), net, disks, clocks, facts).await?;
    let target = Target::Own(Box::new(own));

    let total = Duration::from_secs_f64(60.0 * args.minutes.unwrap_or(scenario.minutes));
    let (mut report, course) = match begin(args, scenario, &target).await {
        Ok(load) => storm(args, scenario, &target, total, load, without.keys().copied().collect()).await,
        Err(error) => (Report::failed(&error), Course::default()),
    };

    drop(target);
    report.require(&args.require);
    report.not_applied = without.iter().map(|(ability, why)| format!("{ability:?}: {why}")).collect();
    match report.is_good() && args.dir.is_none() {
        true => std::fs::remove_dir_all(&folder)?,
        false => eprintln!("logs and data are in {}", folder.display()),
    }
    Ok((report, course))
}

/// Connects to the cluster, after starting its nodes if the run owns them, and creates the load's topic.
async fn begin(args: &Args, scenario: &Scenario, target: &Target) -> anyhow::Result<Rc<Load>> {
    if let Target::Own(own) = target {
        own.start().await?;
    }

    let cluster = target.file()?;
    let shown = args.certificate.as_deref().zip(args.key.as_deref());
    let identity = shown.map(|(certificate, key)| Identity::read(certificate, key)).transpose()?;
    let tls = tls::client_config(&Roots::read(&cluster.ca)?, identity.as_ref())?;
    let dialer: Arc<dyn Dialer> = Arc::new(QuicDialer::new(tls)?);
    let connect = || {
        let builder = Client::builder().dialer(dialer.clone());
        cluster.addresses().into_iter().fold(builder, Builder::bootstrap).connect()
    };
    let client = connect().await?;
    let onlooker = connect().await?;
    target.learn(&client).await?;

    let unique = highwater_raft::env::Env::real().random_u64();
    let topic: TopicName = format!("chaos-{unique:016x}").parse()?;
    let load = Load::new([client, onlooker], dialer, topic, scenario.partitions);
    load.create().await?;
    Ok(Rc::new(load))
}

async fn storm(
    args: &Args,
    scenario: &Scenario,
    target: &Target,
    total: Duration,
    load: Rc<Load>,
    without: BTreeSet<Ability>,
) -> (Report, Course) {
    let mut storm = Storm::new(scenario, target, &load, without);
    let ended = under_load(scenario, target, &load, &mut storm, total).await;
    let looked = storm.look();
    let Done { gaps, faults, mut failures } = storm.done;

    let mut history = load.history();
    let heard = hear(target, &mut history, load.begun_us()).await;
    let written = args.history.as_deref().map_or(Ok(()), |path| write(&history, path));
    let (facts, heard) = heard.map_or_else(|error| (0, Err(error)), |facts| (facts, Ok(())));
    let failed = [ended, looked, heard, written].into_iter().filter_map(Result::err);
    failures.extend(failed.map(|error| format!("{error:#}")));

    let (gap_p50_ms, gap_max_ms) = gaps.summary(&load.acks(), load.end());
    let report = Report {
        seconds: (load.end() - load.begun()).as_secs_f64(),
        faults,
        facts,
        jobs_done: scenario.queue.map(|_| checker::jobs_done(&history.events)),
        datagrams_lost: target.own().map_or(0, |own| own.net.dropped()),
        failures,
        failovers: gaps.count(),
        gap_p50_ms,
        gap_max_ms,
        ..Report::of(checker::check(&history))
    };
    (report, Course::of(&history, load.acked_at()))
}

/// Stops the nodes and merges their internal events into the history; returns the number of those events.
async fn hear(target: &Target, history: &mut History, begun_us: u64) -> anyhow::Result<u64> {
    let Target::Own(own) = target else { return Ok(0) };
    let Some(facts) = &own.facts else { return Ok(0) };
    own.end().await?;
    facts.merge_into(history, begun_us)
}

fn write(history: &History, path: &Path) -> anyhow::Result<()> {
    let file = std::fs::File::create(path).with_context(|| format!("failed to write {}", path.display()))?;
    Ok(history.write(&mut std::io::BufWriter::new(file))?)
}

/// Runs producers and readers during the faults, then reads everything again.
async fn under_load(
    scenario: &Scenario,
    target: &Target,
    load: &Rc<Load>,
    storm: &mut Storm<'_>,
    total: Duration,
) -> anyhow::Result<()> {
    let mut producers = tokio::task::JoinSet::new();
    for process in 1..=scenario.producers {
        producers.spawn_local(load.clone().produce(process, scenario.rate));
    }

    let mut readers = tokio::task::JoinSet::new();
    for process in 101..=102 {
        readers.spawn_local(load.clone().consume(process));
    }
    readers.spawn_local(load.clone().read(201));
    readers.spawn_local(load.clone().watch(202));
    if let Some(mode) = scenario.queue {
        readers.spawn_local(load.clone().work(mode, target.file()?.addresses()));
    }

    storm.run(Instant::now() + total).await?;
    load.stop();
    while let Some(ended) = producers.join_next().await {
        ended.context("a producer panicked")??;
    }

    let silent = gaps::silent(&load.acks(), scenario.partitions, storm.done.gaps.calm_since()).into_iter();
    let told = |partition| format!("partition {partition} acknowledged no record sent after the last fault");
    storm.done.failures.extend(silent.map(told));

    let stalled = storm.done.gaps.longest_calm_wait(&load.acks()).filter(|(_, wait)| *wait > gaps::CALM_WAIT_MAX);
    let told =
        |(partition, wait)| format!("a record of partition {partition} waited {wait:.1?} while no fault was active");
    storm.done.failures.extend(stalled.map(told));

    storm.done.failures.extend(load.catch_up().await?);
    while let Some(ended) = readers.join_next().await {
        ended.context("a reader panicked")??;
    }
    load.finish().await
}

/// Returns the end offsets of the topic, once every partition responds.
async fn ends(client: &Client, topic: &TopicName) -> anyhow::Result<BTreeMap<u32, u64>> {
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
fn not_run(why: &str) {
    use std::io::Write as _;
    let line = format!("not run: {}: {why}\n", std::thread::current().name().unwrap_or("a test"));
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

    fn args(words: &[&str]) -> Args {
        Command::try_parse_from([&["run"], words].concat()).unwrap().args
    }

    #[tokio::test]
    async fn a_scenario_has_what_is_required_of_it() {
        let dir = tempfile::tempdir().unwrap();
        let words = [&kills().0, "--require", "disk-full", "--dir", dir.path().to_str().unwrap()];
        let error = run(args(&words)).await.unwrap_err().to_string();
        assert_eq!(error, "DiskFull is required, but the scenario does not use it");
    }

    #[test]
    fn a_folder_in_use_stays_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node-1.toml"), "mine").unwrap();
        let refused = folder(Some(dir.path())).unwrap_err().to_string();
        assert!(refused.contains("choose a new or empty directory"), "{refused}");
        std::fs::write(dir.path().join(MARK), "").unwrap();
        folder(Some(dir.path())).unwrap();
        folder(Some(&dir.path().join("new"))).unwrap();
    }

    async fn no_disks(_: Ability, _: &Path) -> Option<String> {
        Some("no loop devices".into())
    }

    #[tokio::test]
    async fn what_is_required_and_not_possible_here_fails_the_run() {
        let dir = tempfile::tempdir().unwrap();
        let power = Path::new(env!("CARGO_MANIFEST_DIR")).join("chaos/scenarios/power.toml");
        let words = [power.to_str().unwrap(), "--require", "power-loss", "--dir", dir.path().to_str().unwrap()];
        let ran = on_own_nodes(&args(&words), &Scenario::read(&power).unwrap(), no_disks).await;
        let error = ran.err().unwrap().to_string();
        assert_eq!(error, "PowerLoss is required, but unavailable on this machine: no loop devices");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the run must not have started");
    }

    #[tokio::test]
    async fn facts_of_a_cluster_that_runs_are_refused_with_the_reason() {
        for flag in ["--node-events", "--facts"] {
            let error = run(args(&[flag])).await.unwrap_err().to_string();
            assert!(error.starts_with("--node-events requires a scenario"), "{flag}: {error}");
        }
    }

    #[tokio::test]
    async fn files_that_cannot_be_written_are_refused_before_anything_is_begun() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = dir.path().join("nodes");
        let kept = dir.path().join("kept.html");
        std::fs::write(&kept, "from the previous run").unwrap();
        let (scenario, port) = kills();
        let missing = dir.path().join("missing/file");

        for (flag, other) in [("--html", "--history"), ("--history", "--html")] {
            let words = [&scenario, "--port", &port, "--dir", nodes.to_str().unwrap(), flag, missing.to_str().unwrap()];
            let words = [&words[..], &[other, kept.to_str().unwrap()]].concat();
            let ran = tokio::task::LocalSet::new().run_until(run(args(&words))).await;
            let said = ran.map(|_| "the run succeeded").unwrap_err().to_string();
            assert!(said.starts_with(&format!("failed to write {}", missing.display())), "{flag}: {said}");
        }

        assert_eq!(std::fs::read_to_string(&kept).unwrap(), "from the previous run");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "the run must not have started");
    }

    #[test]
    fn words_that_make_no_load_are_refused() {
        for words in
            [["--partitions", "0"], ["--producers", "0"], ["--for", "18446744073709551615h"], ["--every", "9000h"]]
        {
            assert!(Command::try_parse_from([&["run"], &words[..]].concat()).is_err(), "{words:?}");
        }
        let times = ["500ms", "90", "90s", "2m", "1h"].map(|text| duration(text).unwrap().as_millis());
        assert_eq!(times, [500, 90_000, 90_000, 120_000, 3_600_000]);
    }

    /// Returns a scenario that needs no privileges, and a free first port for its nodes.
    fn kills() -> (String, String) {
        let scenario = Path::new(env!("CARGO_MANIFEST_DIR")).join("chaos/scenarios/kills.toml");
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        (scenario.to_str().unwrap().to_owned(), (socket.local_addr().unwrap().port() - 30).to_string())
    }

    #[tokio::test]
    async fn nodes_that_never_serve_are_a_report_with_a_page() {
        let dir = tempfile::tempdir().unwrap();
        let html = dir.path().join("page.html");
        let (scenario, port) = kills();
        let words =
            [&scenario, "--port", &port, "--dir", dir.path().to_str().unwrap(), "--html", html.to_str().unwrap()];
        // The test binary is not a node, so the spawned processes exit at once.
        let report = tokio::task::LocalSet::new().run_until(run(args(&words))).await.unwrap().unwrap();
        assert!(!report.is_good() && report.failures[0].contains("exited during startup"), "{report:?}");
        assert!(std::fs::read_to_string(html).unwrap().contains("exited during startup"));
    }
}
