//! Parallel runs of many seeds, reported in seed order.
//!
//! A seed determines one simulation; a set is all seeds of one command. A run's minimum coverage is the number of
//! acknowledged records, crashes that lose data and network partitions without which it tests too little.

use super::{Coverage, Options, Outcome, format_coverage, run};
use highwater_raft::observe::digest;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};
use tokio::time::Instant;

/// The extent of a search: a fixed range of seeds, then as many more as start before a deadline.
#[derive(Clone, Copy, Debug)]
pub struct SeedBudget {
    end: u64,
    deadline: Option<Instant>,
}

impl SeedBudget {
    /// Covers the seeds below `end`, and further ones until `minutes` from now.
    pub fn new(end: u64, minutes: Option<f64>) -> Self {
        Self { end, deadline: minutes.map(|minutes| Instant::now() + Duration::from_secs_f64(minutes * 60.0)) }
    }

    /// Returns how many seeds from `seed` on may start now, up to `max`.
    pub fn remaining(&self, seed: u64, max: u64) -> u64 {
        let in_time = self.deadline.is_some_and(|deadline| Instant::now() < deadline);
        if in_time { max } else { self.end.saturating_sub(seed).min(max) }
    }
}

/// The seeds to run, and the conditions for the set to pass.
#[derive(Clone, Debug)]
pub struct SeedSet {
    /// The first seed.
    pub seed: u64,
    /// Minimum number of seeds. Each of these seeds must reach the minimum coverage, or the set fails.
    pub runs: u64,
    /// Minutes of wall time, from the start, during which seeds beyond `runs` are started.
    pub minutes: Option<f64>,
    /// Number of seeds that run in parallel.
    pub jobs: u64,
    /// Whether to stop at the first seed with an anomaly and count that as success: for runs with an injected bug.
    pub until_anomaly: bool,
    /// Whether the set fails unless its runs together reach every coverage point and every kind of fault.
    pub require_coverage: bool,
    /// Whether to print a [`Totals`] as JSON at the end.
    pub print_totals: bool,
}

/// The combined result of a range of seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Totals {
    /// Number of seeds run.
    pub runs: u64,
    /// Seeds whose run had an anomaly, got stuck, or had another failure.
    #[serde(rename = "wrong")]
    pub failed: Vec<u64>,
    /// Seeds whose run fell short of the minimum coverage. This is no bug in the product: among many seeds a few
    /// always do.
    #[serde(rename = "mild")]
    pub low_coverage: Vec<u64>,
    /// Hash over the histories' hashes, in seed order.
    pub hash: u64,
    /// The combined coverage of the runs.
    #[serde(flatten)]
    pub coverage: Coverage,
}

impl Totals {
    fn from_run(options: &Options, outcome: &Outcome) -> Self {
        let seed_if = |condition: bool| condition.then_some(options.seed).into_iter().collect();
        let failed = seed_if(!outcome.passed());
        let low_coverage = seed_if(outcome.coverage.describe_unmet_minimum(options).is_some());
        Self { runs: 1, failed, low_coverage, hash: outcome.history.hash(), coverage: outcome.coverage.clone() }
    }

    /// Adds the result of the next range of seeds.
    pub fn add(&mut self, next: &Self) {
        self.hash = digest([&self.hash.to_be_bytes()[..], &next.hash.to_be_bytes()[..]]);
        self.runs += next.runs;
        self.failed.extend(&next.failed);
        self.low_coverage.extend(&next.low_coverage);
        self.coverage.add(&next.coverage);
    }
}

impl SeedSet {
    /// Lists the reasons why the set as a whole fails.
    fn failure_reasons(&self, totals: &Totals) -> Vec<String> {
        let unreached = totals.coverage.unreached();
        let failed = (!totals.failed.is_empty()).then(|| format!("failed seeds: {:?}", totals.failed));
        let fixed_range = self.seed..self.seed + self.runs;
        let low_coverage: Vec<_> = totals.low_coverage.iter().filter(|seed| fixed_range.contains(seed)).collect();
        let low_coverage =
            (!low_coverage.is_empty()).then(|| format!("seeds below the minimum coverage: {low_coverage:?}"));
        let uncovered = (self.require_coverage && !unreached.is_empty())
            .then(|| format!("insufficient coverage, never reached: {unreached:?}"));
        failed.into_iter().chain(low_coverage).chain(uncovered).collect()
    }
}

/// The queue of seeds that have not been started yet.
struct SeedQueue {
    budget: SeedBudget,
    next: Mutex<u64>,
}

impl SeedQueue {
    /// Takes the next seed. The clock is read under the lock, so that the started seeds have no gaps.
    fn take(&self) -> Option<u64> {
        let mut next = self.next.lock();
        let seed = (self.budget.remaining(*next, 1) > 0).then_some(*next);
        *next += u64::from(seed.is_some());
        seed
    }

    /// Returns the first seed that was not started.
    fn first_unstarted_seed(&self) -> u64 {
        *self.next.lock()
    }
}

/// Runs all seeds, configured by `options`, and reports each through `print`. Returns whether the set passed, and the
/// last run.
///
/// # Errors
/// When this build cannot run a seed deterministically.
pub fn run_seeds(
    set: &SeedSet,
    options: impl Fn(u64) -> Options + Sync,
    mut print: impl FnMut(String),
) -> anyhow::Result<(bool, Option<(Options, Outcome)>)> {
    if !cfg!(debug_assertions) {
        print("warning: this build does not assert invariants or check for overflows; use `--profile quick`".into());
    }

    let started = Instant::now();
    let budget = SeedBudget::new(set.seed + set.runs, set.minutes);
    let queue = SeedQueue { budget, next: Mutex::new(set.seed) };
    let stop = AtomicBool::new(false);
    let (done, outcomes) = mpsc::channel();

    std::thread::scope(|scope| {
        for _ in 0..set.jobs.max(1) {
            let done = done.clone();
            let queue = &queue;
            let stop = &stop;
            let options = &options;
            scope.spawn(move || {
                while let Some(seed) = queue.take() {
                    if stop.load(Relaxed) || done.send((seed, run(&options(seed)))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(done);

        let mut waiting = BTreeMap::new();
        let mut last = None;
        let mut anomalous_seed = None;
        let mut totals = Totals::default();
        for seed in set.seed.. {
            let Some(result) = wait_for_result(seed, &mut waiting, &outcomes) else {
                anyhow::ensure!(seed == queue.first_unstarted_seed(), "the run of seed {seed} panicked");
                break;
            };
            let result = result.inspect_err(|_| stop.store(true, Relaxed));
            let run_options = options(seed);
            let outcome = result.map_err(anyhow::Error::msg)?;
            totals.add(&Totals::from_run(&run_options, &outcome));
            report_run(&run_options, &outcome, &mut print);

            let clean = outcome.verdict.is_clean();
            last = Some((run_options, outcome));
            if set.until_anomaly && !clean {
                anomalous_seed = Some(seed);
                stop.store(true, Relaxed);
                break;
            }
        }

        let seconds = started.elapsed().as_secs();
        let coverage = &totals.coverage;
        print(format!(
            "{} seeds in {seconds} s: {}",
            totals.runs,
            serde_json::to_string(&Coverage { reached: BTreeMap::new(), ..coverage.clone() })?
        ));
        print(coverage.format_hours());
        print(format_coverage(coverage));
        if set.print_totals {
            print(serde_json::to_string(&totals)?);
        }

        if set.until_anomaly {
            print(anomalous_seed.map_or_else(
                || "no anomaly found: no history of these seeds shows the injected bug".into(),
                |seed| format!("anomaly found in the history of seed {seed}"),
            ));
            return Ok((anomalous_seed.is_some(), last));
        }

        let reasons = set.failure_reasons(&totals);
        let passed = reasons.is_empty();
        reasons.into_iter().for_each(print);
        Ok((passed, last))
    })
}

type RunResult = Result<Outcome, String>;

/// Waits for a seed's outcome; `None` when no more outcomes will come.
fn wait_for_result(
    seed: u64,
    waiting: &mut BTreeMap<u64, RunResult>,
    outcomes: &mpsc::Receiver<(u64, RunResult)>,
) -> Option<RunResult> {
    loop {
        if let Some(outcome) = waiting.remove(&seed) {
            return Some(outcome);
        }
        let (finished_seed, outcome) = outcomes.recv().ok()?;
        waiting.insert(finished_seed, outcome);
    }
}

/// Prints a line for the seed, and one for each problem.
fn report_run(options: &Options, outcome: &Outcome, print: &mut impl FnMut(String)) {
    let seed = options.seed;
    let shortfall = outcome.coverage.describe_unmet_minimum(options);
    let status = match (outcome.passed(), &shortfall) {
        (false, _) => "WRONG",
        (true, Some(_)) => "mild",
        (true, None) => "ok",
    };
    let Coverage { acked, crashes, lossy_crashes, partitions, .. } = outcome.coverage;
    print(format!(
        "seed {seed} {status} hash {:016x} acked {acked} crashes {crashes} lossy {lossy_crashes} partitions {partitions}",
        outcome.history.hash(),
    ));

    shortfall.into_iter().for_each(|shortfall| print(format!("  low coverage: {shortfall}")));
    outcome.stuck.iter().for_each(|stuck| print(format!("  stuck: {stuck}")));
    outcome.failures.iter().for_each(|failure| print(format!("  {failure}")));
    outcome.verdict.lines().for_each(|line| print(format!("  {line}")));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::soak::SeedArgs;

    fn seed_queue(runs: u64, minutes: Option<f64>) -> SeedQueue {
        SeedQueue { budget: SeedBudget::new(10 + runs, minutes), next: Mutex::new(10) }
    }

    #[tokio::test(start_paused = true)]
    async fn simulator_continues_past_requested_seed_count_until_time_limit() {
        let fixed = seed_queue(2, None);
        assert_eq!([(); 4].map(|()| fixed.take()), [Some(10), Some(11), None, None]);

        let longer = seed_queue(2, Some(4.0));
        assert_eq!([(); 4].map(|()| longer.take()), [10, 11, 12, 13].map(Some));
        tokio::time::advance(Duration::from_secs(239)).await;
        assert_eq!(longer.take(), Some(14));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!((longer.take(), longer.first_unstarted_seed()), (None, 15));

        let slow = seed_queue(2, Some(0.5));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(
            [(); 3].map(|()| slow.take()),
            [Some(10), Some(11), None],
            "the fixed seeds run even after the deadline"
        );
    }

    #[test]
    fn simulation_batch_passes_only_if_all_seeds_pass_and_required_scenarios_occur() {
        let set = SeedSet {
            seed: 1,
            runs: 1,
            minutes: None,
            jobs: 1,
            until_anomaly: false,
            require_coverage: true,
            print_totals: false,
        };
        let all = Totals { coverage: Coverage::complete(), ..Totals::default() };
        assert_eq!(set.failure_reasons(&all), [""; 0]);

        let mut incomplete = all.clone();
        incomplete.coverage.reached.remove("split vote");
        assert_eq!(set.failure_reasons(&incomplete), ["insufficient coverage, never reached: [\"split vote\"]"]);
        let reached = [("split vote".to_owned(), 1)].into();
        incomplete.add(&Totals { coverage: Coverage { reached, ..Coverage::default() }, ..Totals::default() });
        assert_eq!(set.failure_reasons(&incomplete), [""; 0], "one seed that reaches the point is enough");

        let any = SeedSet { require_coverage: false, ..set };
        assert_eq!(any.failure_reasons(&Totals::default()), [""; 0]);
        assert_eq!(any.failure_reasons(&Totals { failed: vec![7], ..Totals::default() }), ["failed seeds: [7]"]);
    }

    #[test]
    fn low_fault_coverage_fails_simulation_batch_only_for_seeds_in_the_requested_range() {
        let report = |seed, lossy_crashes, stuck| {
            let coverage = Coverage { acked: 9_000, partitions: 9, lossy_crashes, ..Coverage::default() };
            let history = crate::history::History::default();
            let verdict = crate::checker::check(&history);
            let failures = Vec::new();
            let outcome = Outcome { verdict, stuck, failures, coverage, faults: Vec::new(), history };
            let mut lines = Vec::new();
            report_run(&Options::new(seed), &outcome, &mut |line| lines.push(line));
            (Totals::from_run(&Options::new(seed), &outcome), lines)
        };

        let mut all = Totals::default();
        let prefix = |seed| format!("seed {seed}");
        for (seed, lossy, stuck, status) in
            [(4, 5, None, "ok"), (5, 3, None, "mild"), (6, 3, Some("it".into()), "WRONG")]
        {
            let (totals, lines) = report(seed, lossy, stuck);
            assert!(lines[0].starts_with(&format!("{} {status} ", prefix(seed))), "{lines:?}");
            let is_flagged =
                lines.iter().any(|line| line == "  low coverage: 3 crashes that lose bytes, expected at least 5");
            assert_eq!(is_flagged, lossy < 5, "{lines:?}");
            all.add(&totals);
        }
        assert_eq!((&all.failed, &all.low_coverage), (&vec![6], &vec![5, 6]));

        let mut set = SeedSet {
            seed: 1,
            runs: 5,
            minutes: None,
            jobs: 1,
            until_anomaly: false,
            require_coverage: false,
            print_totals: false,
        };
        let low_coverage = Totals { low_coverage: vec![5, 6], ..Totals::default() };
        assert_eq!(
            set.failure_reasons(&low_coverage),
            ["seeds below the minimum coverage: [5]"],
            "seed 5 is in the fixed range"
        );
        set.runs = 4;
        assert_eq!(set.failure_reasons(&low_coverage), [""; 0], "both seeds are past the fixed range");
    }

    #[test]
    fn at_least_a_tenth_of_seeds_and_simulated_time_use_quic_instead_of_in_memory_messages() {
        for (brief, runs) in [(false, 100), (true, 150)] {
            let seeds = SeedArgs {
                seed: 1,
                seconds: None,
                brief,
                uneven: false,
                membership: false,
                compaction: false,
                transactions: false,
                amqp: false,
                subscriptions: false,
                unloading: false,
                damage: false,
                distant: false,
                degraded: false,
                full_every: super::super::FULL_MODE_SEED_INTERVAL,
            };
            let mut full = (0, 0);
            let mut all = (0, 0);
            for options in (1..=runs).map(|seed| seeds.options(seed)) {
                for (count, seconds) in [Some(&mut all), options.full_mode.then_some(&mut full)].into_iter().flatten() {
                    (*count, *seconds) = (*count + 1, *seconds + options.seconds);
                }
            }
            assert_eq!(all.0, runs);
            assert!(full.0 * 10 >= all.0 && full.1 * 10 >= all.1, "{full:?} of {all:?}");
        }
    }
}
