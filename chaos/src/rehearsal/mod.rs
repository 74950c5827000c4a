//! The dress rehearsal: all features together on real nodes, from an upgrade to a restore.
//!
//! ```text
//!  native clients ─┐                 mirror
//!  Java clients ───┴─▶ cluster east ◀──────▶ cluster west      plan ─▶ steps ─▶ status
//!        │                  └─▶ bucket ─▶ cluster restored
//!        └─▶ ledger ─▶ checker ─▶ report
//! ```
//!
//! Both clusters begin on the previous release. Node 3 of each is upgraded to a service that embeds its node. One step
//! runs at a time, and the next begins only when both clusters are healthy and every workload has made progress. The
//! seed decides the steps and their targets; timing and the workloads' choices differ from run to run.

mod audit;
mod cluster;
mod java;
mod ledger;
mod native;
mod plan;
mod ports;
mod service;
mod setup;
mod status;
mod steps;

pub use service::run_service;

use anyhow::{Context as _, bail, ensure};
use cluster::{Cluster, Release};
use highwater::Client;
use highwater_checker::history::EventKind;
use highwater_harness::real::{MemorySamples, Report, render_page, wait_for_signal};
use highwater_raft::env::Env;
use ledger::{Ledger, Workload};
use plan::{FOUNDERS, Side, Step};
use ports::Ports;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fs,
    path::PathBuf,
    rc::Rc,
    time::Duration,
};
use tokio::{
    task::LocalSet,
    time::{Instant, sleep, timeout},
};

/// Time limit for any state that the rehearsal waits for.
const TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The nodes' `archive.recovery_interval_ms`.
const RECOVERY_INTERVAL_MS: u64 = 5_000;
/// The nodes' `archive.delete_delay_ms`. With the default, a run would delete no object, and its listings would grow.
const DELETE_DELAY_MS: u64 = 60_000;
/// The time that is planned for one round of all steps.
const ROUND_MINUTES: u32 = 6;
/// Each round adds a node with a new id, after the three founders.
const ROUNDS_MAX: i64 = ports::NODE_ID_MAX as i64 - 3;
const MINUTES_MAX: i64 = ROUNDS_MAX * ROUND_MINUTES as i64;

/// Arguments of a rehearsal.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The `highwater` binary of the previous release
    #[arg(long, value_name = "FILE")]
    old_binary: PathBuf,
    /// The `highwater` binary to upgrade to
    #[arg(long, value_name = "FILE")]
    binary: PathBuf,
    /// Java class path, of absolute paths, with the compiled tests/rehearsal/Clients.java and its libraries
    #[arg(long, value_name = "PATH")]
    class_path: String,
    /// New directory for the logs, the histories and report.html; the nodes' data is removed if the run passes
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Decides the order of the steps, and their targets
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Time over which the steps are spread; the run takes longer if they need more
    #[arg(long, value_name = "M", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=MINUTES_MAX))]
    minutes: u32,
    /// Number of rounds, each with every kind of step [default: one per 6 minutes, and at least one]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=ROUNDS_MAX))]
    rounds: Option<u32>,
    /// File with the keys of the nodes' `[archive]` section that name a bucket [default: a directory as the bucket]
    #[arg(long, value_name = "FILE")]
    archive: Option<PathBuf>,
}

/// The state that the steps and the clients share.
struct Rehearsal {
    dir: PathBuf,
    old: Release,
    new: Release,
    service: Release,
    class_path: String,
    /// The `[archive]` section of all nodes.
    archive: String,
    /// East and west.
    clusters: [Cluster; 2],
    restored: Cluster,
    ledger: RefCell<Ledger>,
    switchovers: Cell<u32>,
    /// Whether the steps are over, so that producers stop.
    is_draining: Cell<bool>,
    has_java_stopped: Cell<bool>,
    /// What the harness's workloads last waited for.
    wait_reasons: RefCell<BTreeMap<Workload, String>>,
    /// The number of completed steps, by action.
    performed: RefCell<BTreeMap<&'static str, u64>>,
    /// The stream's longest wait for an acknowledgement in each failover.
    write_gaps: RefCell<Vec<Duration>>,
}

/// Runs a rehearsal, and returns whether it passed.
///
/// # Errors
/// When it cannot begin or write its results, or is interrupted.
#[tokio::main(flavor = "current_thread")]
pub async fn run(args: &Args, print: fn(String)) -> anyhow::Result<bool> {
    let (_claim, ports) = ports::reserve()?;
    let rehearsal = Rc::new(Rehearsal::new(args, ports).await?);
    let steps = plan::plan(args.seed, args.rounds.unwrap_or(args.minutes / ROUND_MINUTES).max(1));
    let pace = Duration::from_mins(args.minutes.into()) / u32::try_from(steps.len())?;

    let rehearse = async {
        tokio::select! {
            biased;
            _ = wait_for_signal() => bail!("interrupted"),
            Err(error) = rehearsal.watch_nodes() => Err(error),
            result = rehearsal.rehearse(&steps, pace, print) => result,
        }
    };
    let result = LocalSet::new().run_until(rehearse).await;
    for cluster in rehearsal.all_clusters() {
        cluster.destroy().await;
    }

    let report = rehearsal.report(result);
    let Rehearsal { dir, old, new, .. } = &*rehearsal;
    let title = format!("Dress rehearsal from {} to {}, seed {}", old.version, new.version, args.seed);
    fs::write(dir.join("report.html"), render_page(&title, &report, &rehearsal.ledger.borrow().timeline))?;
    rehearsal.ledger.borrow().write_histories(dir)?;

    rehearsal.ledger.borrow().timeline.checks.iter().cloned().for_each(print);
    print(report.fault_summary());
    print(report.summary_line());
    report.failures.iter().for_each(|failure| print(format!("FAILED: {failure}")));
    for anomaly in &report.evidence {
        print(format!("FAILED: {} in partition {}: {}", anomaly.kind, anomaly.partition, anomaly.evidence));
    }
    print(format!("{}: see report.html, WORKLOAD.jsonl, java.log and CLUSTER/*.log in {}", title, dir.display()));

    if report.passed() {
        let data = rehearsal.all_clusters().flat_map(|cluster| FOUNDERS.map(|node| cluster.data_dir(node)));
        data.chain([dir.join("bucket")]).try_for_each(fs::remove_dir_all)?;
    }
    Ok(report.passed())
}

impl Rehearsal {
    async fn new(args: &Args, [east, west, restored]: [Ports; 3]) -> anyhow::Result<Self> {
        let old = Release::of_binary(&args.old_binary).await?;
        let new = Release::of_binary(&args.binary).await?;
        let version = env!("CARGO_PKG_VERSION").into();
        let service = Release { program: std::env::current_exe()?, serve: &["service"], version };

        fs::create_dir(&args.dir).with_context(|| format!("failed to create {}", args.dir.display()))?;
        let dir = args.dir.canonicalize()?;
        fs::create_dir(dir.join("bucket"))?;
        let bucket = match &args.archive {
            Some(file) => fs::read_to_string(file).with_context(|| format!("failed to read {}", file.display()))?,
            None => format!("url = {:?}", dir.join("bucket")),
        };

        Ok(Self {
            old,
            new,
            service,
            class_path: args.class_path.clone(),
            archive: format!(
                "[archive]\n{bucket}\nobject_bytes = 262144\nobject_age_ms = 20000\ncache_bytes = 8388608\n\
                 recovery_interval_ms = {RECOVERY_INTERVAL_MS}\ndelete_delay_ms = {DELETE_DELAY_MS}\n"
            ),
            clusters: [Cluster::new(&dir, Side::East.name(), east), Cluster::new(&dir, Side::West.name(), west)],
            restored: Cluster::new(&dir, "restored", restored),
            dir,
            ledger: RefCell::new(Ledger::new()),
            switchovers: Cell::default(),
            is_draining: Cell::default(),
            has_java_stopped: Cell::default(),
            wait_reasons: RefCell::default(),
            performed: RefCell::default(),
            write_gaps: RefCell::default(),
        })
    }

    async fn rehearse(self: &Rc<Self>, steps: &[Step], pace: Duration, print: fn(String)) -> anyhow::Result<()> {
        let begin = |step: String| {
            let (seconds, acked) = (self.now().as_secs(), self.ledger.borrow().acked());
            print(format!("{} UTC {seconds:>5} s {acked:>7} acknowledged  {step}", time_of_day()));
            self.ledger.borrow_mut().begin_step(step);
        };
        self.set_up().await?;

        let perform_steps = async {
            self.wait_for_recovery().await?;
            for (index, step) in (0..).zip(steps) {
                sleep((pace * index).saturating_sub(self.now())).await;
                begin(format!("step {} of {}: {step}", index + 1, steps.len()));
                self.perform(*step).await?;
                self.wait_for_recovery().await?;
                self.ledger.borrow_mut().end_step();
                *self.performed.borrow_mut().entry(step.action.name()).or_default() += 1;
            }

            begin("the final read".into());
            self.is_draining.set(true);
            anyhow::Ok(())
        };
        let native = tokio::task::spawn_local(native::run(self.clone()));
        let perform_and_read = async {
            perform_steps.await?;
            let drained = timeout(TIMEOUT, native).await;
            drained.with_context(|| format!("the native clients wait for {:?}", self.wait_reasons.borrow()))??;
            timeout(TIMEOUT, self.wait_for(|| self.has_java_stopped.get())).await.context("a Java producer hangs")?;
            self.read_finally().await
        };
        tokio::select! {
            result = perform_and_read => result?,
            result = java::run(self.clone()) => result?,
            () = native::read_stream(self.clone()) => {}
        }

        begin("the restore from the bucket".into());
        self.restore().await?;
        self.performed.borrow_mut().insert("restore", 1);
        Ok(())
    }

    /// Samples the nodes' memory until one of them exits on its own.
    async fn watch_nodes(&self) -> anyhow::Result<!> {
        loop {
            self.all_clusters().try_for_each(Cluster::ensure_running)?;
            for cluster in &self.clusters {
                for (node, pid) in cluster.pids() {
                    let name = match node {
                        steps::SERVICE_NODE => format!("{} {node} (service)", cluster.name),
                        _ if FOUNDERS.contains(&node) => format!("{} {node}", cluster.name),
                        _ => format!("{}, added node", cluster.name),
                    };
                    let now = self.now();
                    self.ledger.borrow_mut().timeline.memory.sample(&name, pid, now);
                }
            }
            sleep(MemorySamples::INTERVAL).await;
        }
    }

    fn report(&self, result: anyhow::Result<()>) -> Report {
        let mut ledger = self.ledger.borrow_mut();
        let failure = result.err().map(|error| format!("in {}: {error:#}", ledger.step_at(ledger.now())));
        let logs =
            self.all_clusters().flat_map(|cluster| (1..=ports::NODE_ID_MAX).map(|node| cluster.log(node.into())));
        let panicked = logs.filter(|log| fs::read_to_string(log).is_ok_and(|text| text.contains("panicked at")));

        let mut gaps = self.write_gaps.take();
        gaps.sort();
        let to_ms = |gap: Option<&Duration>| gap.map_or(0, |gap| u64::try_from(gap.as_millis()).unwrap_or(u64::MAX));
        Report {
            faults: self.performed.take(),
            failures: failure.into_iter().chain(panicked.map(|log| format!("a node panicked; see {log:?}"))).collect(),
            failovers: gaps.len() as u64,
            gap_p50_ms: to_ms(gaps.get(gaps.len() / 2)),
            gap_max_ms: to_ms(gaps.last()),
            ..ledger.judge()
        }
    }

    fn all_clusters(&self) -> impl Iterator<Item = &Cluster> {
        self.clusters.iter().chain([&self.restored])
    }

    fn cluster(&self, side: Side) -> &Cluster {
        &self.clusters[side as usize]
    }

    fn primary_side(&self) -> Side {
        Side::BOTH[self.switchovers.get() as usize % 2]
    }

    fn primary(&self) -> &Cluster {
        self.cluster(self.primary_side())
    }

    /// Connects to the primary as the applications' user, however long that takes.
    async fn connect(&self) -> Client {
        loop {
            match highwater::connect(self.primary().url(Some("shop"))).await {
                Ok(client) => return client,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn wait_for(&self, condition: impl Fn() -> bool) {
        while !condition() {
            sleep(RETRY_DELAY).await;
        }
    }

    fn now(&self) -> Duration {
        self.ledger.borrow().now()
    }

    fn record(&self, workload: Workload, process: u32, event: EventKind) {
        self.ledger.borrow_mut().record(workload, process, event);
    }

    /// Adds a check that has passed to the report.
    fn note(&self, text: String) {
        self.ledger.borrow_mut().timeline.checks.push(text);
    }
}

/// Repeats a check until it succeeds. After [`TIMEOUT`], returns its last error.
async fn wait_until<T>(check: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match check().await {
            Ok(value) => return Ok(value),
            Err(error) => ensure!(Instant::now() < deadline, "after {TIMEOUT:?}: {error:#}"),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns the time in UTC, by which the nodes' logs can be searched.
fn time_of_day() -> String {
    let seconds = Env::real().now_ms() / 1_000;
    format!("{:02}:{:02}:{:02}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60)
}
