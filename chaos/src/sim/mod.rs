//! Deterministic simulation of a whole cluster in one thread, in virtual time: the product's own code over a simulated
//! network and simulated disks. The same seed always gives the same history (the list of events that the checker
//! reads).
//!
//! ```text
//!  seed ─▶ runtime (paused clock, seeded scheduler)
//!            ├─ nodes 1..n: Env::simulated + SimDisk + network, one TaskSet each ─▶ events ─┐
//!            ├─ clients: producers, readers, a listener, a consumer group, admins ──────▶ history ─▶ checker
//!            ├─ operator (optional): adds, drains and removes nodes, moves replicas
//!            └─ nemesis: faults drawn from the seed, or listed in a script
//! ```
//! In frames mode the network carries whole frames in memory (the transport is replaced); in full mode it carries
//! datagrams, with quinn and TLS on top.
//!
//! A run has three phases: set-up; the fault phase, in which the nemesis injects faults for `seconds` of virtual time;
//! then healing, in which everything must become available again within a bound, and all partitions are read once more.
//! Faults are drawn from the weighted kinds of a [`FaultSchedule`]. An incarnation is one run of a node's process.

mod admins;
mod clients;
mod compaction;
#[cfg(test)]
mod cost;
mod coverage;
mod degradations;
mod faults;
mod final_checks;
mod health;
mod inject;
mod jobs;
mod membership;
mod nemesis;
mod net;
mod nodes;
mod perturbations;
mod pipeline;
mod protocols;
mod quorum_guard;
mod reachability;
mod schedule;
mod script;
mod seed_set;
mod storage;
mod transactions;
mod upkeep;
mod world;

pub use coverage::{Coverage, format_coverage};
pub use faults::{Fault, NodeRef, OutageKind, Role, Step};
pub use membership::{ChangeKind, MembershipSchedule};
pub use perturbations::Perturbations;
pub use protocols::Protocol;
pub use schedule::{FaultKind, FaultSchedule};
pub use script::Script;
pub use seed_set::{SeedBudget, SeedSet, Totals, run_seeds};
pub use storage::{DamageKind, FileKind};
pub use upkeep::leader_change_cost;

use crate::{
    QueueWorkload,
    checker::{self, Verdict},
    history::History,
};
use highwater::testing::{self, link};
use std::{
    cell::{Cell, RefCell},
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    sync::Arc,
};

/// Settings of a simulation run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed of all randomness.
    pub seed: u64,
    /// Number of nodes at the start.
    pub nodes: u32,
    /// Number of partitions of the run's topic, each replicated on three nodes (or all, if there are fewer).
    pub partitions: u32,
    /// Duration of the fault phase in virtual seconds.
    pub seconds: u64,
    /// The topic's retention time in milliseconds; unlimited if absent.
    pub retention_ms: Option<u64>,
    /// The mix of faults, and the settings of disks, network and clients.
    pub schedule: Arc<FaultSchedule>,
    /// Scripted faults, used instead of those that the seed would draw.
    pub script: Option<Rc<Vec<Step>>>,
    /// Whether to run in full mode: QUIC and TLS over simulated UDP, between nodes and to clients. Otherwise frames are
    /// passed in memory.
    pub full_mode: bool,
    /// The pattern in which faults are drawn.
    pub pattern: FaultPattern,
    /// Mode of the run's work queue, if it has one.
    pub queue: Option<highwater::types::QueueMode>,
    /// The jobs and workers of that queue.
    pub queue_workload: QueueWorkload,
    /// The protocols whose clients run beside the native ones.
    pub protocols: Vec<Protocol>,
    /// Whether each node's status and metrics are sampled, and compared with the truth.
    pub checks_health: bool,
}

/// The pattern in which faults are drawn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FaultPattern {
    /// Faults are drawn by the schedule's weights, one after the other.
    #[default]
    Standard,
    /// Like `Standard`, plus pauses, bad links, failing reads and writes, simultaneous faults, and successive
    /// disk losses.
    Extended,
    /// In three of four runs a healthy cluster loses a disk; then come just one to three faults of any kind, close
    /// together. Hitting the cluster before it has recovered reveals stalls that a long run misses.
    Brief,
}

/// Seeds that are multiples of this run in full mode.
pub const FULL_MODE_SEED_INTERVAL: u64 = 7;

/// Maximum number of nodes that a run with membership changes adds.
const ADDED_NODES_MAX: u32 = 9;

impl Options {
    /// Returns the options for a run of 60 virtual seconds. Every fourth seed has five nodes, every third a retention
    /// time short enough to delete records, and every seventh runs in full mode; every fifth and every seventh use the
    /// extended fault pattern. In every second, nodes scrub every few seconds.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            nodes: if seed.is_multiple_of(4) { 5 } else { 3 },
            partitions: 2,
            seconds: 60,
            retention_ms: seed.is_multiple_of(3).then_some(8_000),
            schedule: Arc::new(FaultSchedule {
                scrub_ms: schedule::scrub_interval_ms(seed),
                ..FaultSchedule::default()
            }),
            script: None,
            full_mode: seed.is_multiple_of(FULL_MODE_SEED_INTERVAL),
            pattern: if seed.is_multiple_of(7) || seed.is_multiple_of(5) {
                FaultPattern::Extended
            } else {
                FaultPattern::Standard
            },
            queue: None,
            queue_workload: QueueWorkload::default(),
            protocols: Protocol::DEFAULT.to_vec(),
            checks_health: true,
        }
    }

    /// Returns these options with a work queue of this mode, and a mixed workload.
    pub fn with_queue(self, mode: highwater::types::QueueMode) -> Self {
        Self { queue: Some(mode), queue_workload: QueueWorkload::mixed(mode), ..self }
    }

    /// Like [`Self::new`], but for 12 virtual seconds of the [brief](FaultPattern::Brief) pattern, with settings varied
    /// by the seed.
    pub fn brief(seed: u64) -> Self {
        Self {
            seconds: 12,
            pattern: FaultPattern::Brief,
            schedule: Arc::new(FaultSchedule::from_seed(seed)),
            ..Self::new(seed)
        }
    }

    /// Returns these options with [`Perturbations`] drawn from the seed.
    pub fn with_perturbations(self) -> Self {
        let schedule = FaultSchedule {
            perturbations: Perturbations::from_seed(self.seed),
            ..FaultSchedule::clone(&self.schedule)
        };
        Self { schedule: Arc::new(schedule), ..self }
    }

    /// Returns these options with membership changes. Every fourth seed starts from a single node, and allows any
    /// replication factor.
    pub fn with_membership_changes(self) -> Self {
        let (nodes, membership) = match self.seed % 4 {
            1 => (1, MembershipSchedule { replicas_min: 1, ..MembershipSchedule::default() }),
            _ => (self.nodes, MembershipSchedule::default()),
        };
        let schedule = FaultSchedule { membership: Some(membership), ..FaultSchedule::clone(&self.schedule) };
        Self { nodes, schedule: Arc::new(schedule), ..self }
    }

    /// Returns these options with a compacted topic.
    pub fn with_compaction(self) -> Self {
        Self { schedule: Arc::new(FaultSchedule { compaction: true, ..FaultSchedule::clone(&self.schedule) }), ..self }
    }

    /// Returns these options with the transaction workload.
    pub fn with_transactions(self) -> Self {
        let schedule = FaultSchedule { transactions: true, ..FaultSchedule::clone(&self.schedule) };
        Self { schedule: Arc::new(schedule), ..self }
    }

    /// Returns these options with the workload of subscriptions.
    pub fn with_subscriptions(self) -> Self {
        let schedule = FaultSchedule { subscriptions: true, ..FaultSchedule::clone(&self.schedule) };
        Self { schedule: Arc::new(schedule), ..self }
    }

    /// Returns these options with replicas that are unloaded as soon as they are idle.
    pub fn with_unloading(self) -> Self {
        Self { schedule: Arc::new(FaultSchedule { unloading: true, ..FaultSchedule::clone(&self.schedule) }), ..self }
    }

    /// Replaces the faults with long ones that leave a working majority. Five nodes get uneven racks.
    pub fn with_degradations(self) -> Self {
        let racks = if self.seed.is_multiple_of(3) { &["a", "b", "c", "c", "c"][..] } else { &[] };
        let schedule = FaultSchedule {
            weights: [(schedule::FaultKind::Degrade, 1)].into(),
            racks: racks.iter().map(ToString::to_string).collect(),
            ..FaultSchedule::clone(&self.schedule)
        };
        let nodes = if racks.is_empty() { 3 } else { 5 };
        Self { nodes, schedule: Arc::new(schedule), full_mode: true, pattern: FaultPattern::Standard, ..self }
    }

    /// Runs QUIC between nodes that have long, unequal round trips, and lose datagrams.
    pub fn with_distant_nodes(self) -> Self {
        let schedule = FaultSchedule { distant: true, ..FaultSchedule::clone(&self.schedule) };
        Self { schedule: Arc::new(schedule), full_mode: true, ..self }
    }

    /// Returns these options with damage as half of the faults, and with small files, some of which are shared. Half
    /// of the seeds also get small caches.
    pub fn with_damage(self) -> Self {
        let mut schedule =
            FaultSchedule { wal_file_bytes: 64 << 10, segment_bytes: 16 << 10, ..FaultSchedule::clone(&self.schedule) };
        schedule.cache_bytes = (self.seed % 4 >= 2).then_some(8 << 10);
        schedule.weights.insert(FaultKind::Damage, schedule.weights.values().sum());
        Self { schedule: Arc::new(schedule), ..self }
    }

    /// Returns these options with JMS clients.
    pub fn with_amqp(mut self) -> Self {
        self.protocols.push(Protocol::Amqp);
        self
    }

    fn has_amqp(&self) -> bool {
        self.protocols.contains(&Protocol::Amqp)
    }

    /// Returns the highest id that a node of the run may have.
    fn node_id_max(&self) -> u32 {
        self.nodes + if self.schedule.membership.is_some() { ADDED_NODES_MAX } else { 0 }
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The checker's verdict.
    pub verdict: Verdict,
    /// A description of what the run was still waiting for, if set-up or healing did not finish.
    pub stuck: Option<String>,
    /// Panics, each with its source location, and nodes that did not start.
    pub failures: Vec<String>,
    /// Counters of the faults and rare states that the run covered.
    pub coverage: Coverage,
    /// The faults that were drawn.
    pub faults: Vec<Step>,
    /// The history of clients' operations and nodes' internal events.
    pub history: History,
}

impl Outcome {
    /// Whether the run had no anomaly or failure and did not get stuck.
    pub fn passed(&self) -> bool {
        self.verdict.is_clean() && self.stuck.is_none() && self.failures.is_empty()
    }

    /// Returns the findings that count as detecting an injected bug: anomalies, or a livelock. A panic or a stuck run
    /// does not count.
    pub fn injected_bug_evidence(&self) -> Vec<String> {
        let livelock = self.stuck.iter().filter(|stuck| stuck.starts_with(LIVELOCK_MESSAGE_PREFIX));
        self.verdict.lines().chain(livelock.cloned()).collect()
    }
}

thread_local! {
    static STARTED_AT: Cell<Option<tokio::time::Instant>> = const { Cell::new(None) };
    static FAILURES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Prefix of the message of a run that was stopped for too many task polls or too much wall time.
pub(crate) const LIVELOCK_MESSAGE_PREFIX: &str = "livelock";

/// Records a failure of the current run.
fn record_failure(message: String) {
    FAILURES.with_borrow_mut(|failures| failures.push(message));
}

/// Installs a hook that records panics as failures, since tasks would swallow them.
fn install_panic_hook() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if STARTED_AT.get().is_some() {
                record_failure(panic.to_string());
            }
            if STARTED_AT.get().is_none() || tracing::enabled!(tracing::Level::DEBUG) {
                previous_hook(panic);
            }
        }));
    });
}

fn set_started_at(at: Option<tokio::time::Instant>) {
    STARTED_AT.set(at);
}

/// Returns the virtual time since this thread's simulation began, if one is running. Used for logs.
pub fn virtual_time() -> Option<std::time::Duration> {
    STARTED_AT.get().map(|started| started.elapsed())
}

/// Runs the simulation of one seed and checks its history.
///
/// # Errors
/// When the build cannot run a seed deterministically: tokio must be built with `--cfg tokio_unstable`.
pub fn run(options: &Options) -> Result<Outcome, String> {
    crate::observe::install();
    install_panic_hook();
    let runtime = seeded_runtime(options.seed)?;
    Perturbations::configure_clock(options);

    let history = Rc::new(RefCell::new(History::default()));
    let local = tokio::task::LocalSet::new();
    let running = AssertUnwindSafe(|| local.block_on(&runtime, world::run(options.clone(), history.clone())));
    let panicked = |_| (Some("the run panicked".into()), Coverage::default(), Vec::new());
    let (stuck, coverage, faults) = catch_unwind(running).unwrap_or_else(panicked);

    drop(local);
    drop(runtime);
    crate::observe::set_sink(None);
    set_started_at(None);

    let failures = FAILURES.take();
    let history = history.take();
    Ok(Outcome { verdict: checker::check(&history), stuck, failures, coverage, faults, history })
}

fn seeded_runtime(seed: u64) -> Result<tokio::runtime::Runtime, String> {
    if !testing::REPLAYS {
        return Err(format!("this build cannot replay a seed: {}", testing::HOW_TO_REPLAY));
    }

    let mut builder = testing::runtime_builder(seed);
    // A thread races with the simulation. This hook runs on the thread that starts it, where failures are recorded.
    builder.thread_name_fn(|| {
        record_failure("the run cannot be replayed: it used tokio's blocking pool (a file or a name lookup)".into());
        "blocking".into()
    });
    builder.build().map_err(|error| format!("failed to build the runtime: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::EventKind;

    #[test]
    fn use_of_the_blocking_pool_fails_a_run() {
        let runtime = seeded_runtime(1).unwrap();
        runtime.block_on(tokio::net::lookup_host("")).map(drop).unwrap_err();
        assert_eq!(FAILURES.take().len(), 1);
    }

    #[test]
    fn injected_bug_counts_as_detected_on_history_anomaly_or_livelock_but_not_on_panic() {
        let coverage = Coverage::default();
        let faults = Vec::new();
        let history = History::default();
        let failures = vec!["panicked at log.rs: a frame went back".into()];
        let stuck = Some("the run panicked".into());
        let mut outcome = Outcome { verdict: checker::check(&history), stuck, failures, coverage, faults, history };
        assert!(outcome.verdict.is_clean() && !outcome.passed());
        assert_eq!(outcome.injected_bug_evidence(), [""; 0]);

        outcome.stuck = Some("timed out after 90 virtual s waiting for fault injection to end".into());
        assert_eq!(outcome.injected_bug_evidence(), [""; 0]);
        outcome.stuck = Some(format!("{LIVELOCK_MESSAGE_PREFIX}: task poll budget exceeded"));
        assert_eq!(outcome.injected_bug_evidence(), ["livelock: task poll budget exceeded"]);

        outcome.history.push(0, 1, EventKind::SendOk { partition: 0, value: 10, offset: 0, epoch: 2 });
        outcome.history.push(1, 99, EventKind::FinalRead { partition: 0, start: 0, records: Vec::new() });
        outcome.verdict = checker::check(&outcome.history);
        assert!(outcome.injected_bug_evidence().len() > 1, "{:?}", outcome.injected_bug_evidence());
    }
}
