//! Parallel runs of many seeds, reported in seed order.
//!
//! A seed determines one simulation; a set is all seeds of one command. A run's minimum coverage is the number of
//! acknowledged records, crashes that lose data and network partitions without which it tests too little.

use super::{Options, Outcome, Sums, run, table};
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
pub struct Length {
    end: u64,
    until: Option<Instant>,
}

impl Length {
    /// Covers the seeds below `end`, and further ones until `minutes` from now.
    pub fn new(end: u64, minutes: Option<f64>) -> Self {
        Self { end, until: minutes.map(|minutes| Instant::now() + Duration::from_secs_f64(minutes * 60.0)) }
    }

    /// Returns how many seeds from `seed` on may start now, up to `max`.
    pub fn left(&self, seed: u64, most: u64) -> u64 {
        let in_time = self.until.is_some_and(|until| Instant::now() < until);
        if in_time { most } else { self.end.saturating_sub(seed).min(most) }
    }
}

/// The seeds to run, and the conditions for the set to pass.
#[derive(Clone, Debug)]
pub struct Many {
    /// The first seed.
    pub seed: u64,
    /// Minimum number of seeds. Each of these seeds must reach the minimum coverage, or the set fails.
    pub runs: u64,
    /// Minutes of wall time, from the start, during which seeds beyond `runs` are started.
    pub minutes: Option<f64>,
    /// Number of seeds that run in parallel.
    pub jobs: u64,
    /// Whether to stop at the first seed with an anomaly and count that as success: for runs with an injected bug.
    pub until_caught: bool,
    /// Whether the set fails unless its runs together reach every coverage point and every kind of fault.
    pub require_sometimes: bool,
    /// Whether to print a [`Tally`] as JSON at the end.
    pub tally: bool,
}

/// The combined result of a range of seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Tally {
    /// Number of seeds run.
    pub runs: u64,
    /// Seeds whose run had an anomaly, got stuck, or had another failure.
    pub wrong: Vec<u64>,
    /// Seeds whose run fell short of the minimum coverage. This is no bug in the product: among many seeds a few
    /// always do.
    pub mild: Vec<u64>,
    /// Hash over the histories' hashes, in seed order.
    pub hash: u64,
    /// The combined coverage of the runs.
    #[serde(flatten)]
    pub sums: Sums,
}

impl Tally {
    fn of(options: &Options, outcome: &Outcome) -> Self {
        let seed_if = |told: bool| told.then_some(options.seed).into_iter().collect();
        let wrong = seed_if(!outcome.is_good());
        let mild = seed_if(outcome.sums.short_of(options).is_some());
        Self { runs: 1, wrong, mild, hash: outcome.history.hash(), sums: outcome.sums.clone() }
    }

    /// Adds the result of the next range of seeds.
    pub fn add(&mut self, next: &Self) {
        self.hash = digest([&self.hash.to_be_bytes()[..], &next.hash.to_be_bytes()[..]]);
        self.runs += next.runs;
        self.wrong.extend(&next.wrong);
        self.mild.extend(&next.mild);
        self.sums.add(&next.sums);
    }
}

impl Many {
    /// Lists the reasons why the set as a whole fails.
    fn complaints(&self, tally: &Tally) -> Vec<String> {
        let never = tally.sums.never();
        let wrong = (!tally.wrong.is_empty()).then(|| format!("failed seeds: {:?}", tally.wrong));
        let chosen = self.seed..self.seed + self.runs;
        let mild: Vec<_> = tally.mild.iter().filter(|seed| chosen.contains(seed)).collect();
        let mild = (!mild.is_empty()).then(|| format!("seeds below the minimum coverage: {mild:?}"));
        let little = (self.require_sometimes && !never.is_empty())
            .then(|| format!("insufficient coverage, never reached: {never:?}"));
        wrong.into_iter().chain(mild).chain(little).collect()
    }
}

/// The queue of seeds that have not been started yet.
struct Queue {
    length: Length,
    next: Mutex<u64>,
}

impl Queue {
    /// Takes the next seed. The clock is read under the lock, so that the started seeds have no gaps.
    fn take(&self) -> Option<u64> {
        let mut next = self.next.lock();
        let seed = (self.length.left(*next, 1) > 0).then_some(*next);
        *next += u64::from(seed.is_some());
        seed
    }

    /// Returns the first seed that was not started.
    fn end(&self) -> u64 {
        *self.next.lock()
    }
}

/// Runs all seeds, configured by `options`, and reports each through `print`. Returns whether the set passed, and the
/// last run.
///
/// # Errors
/// When this build cannot run a seed deterministically.
pub fn run_many(
    many: &Many,
    options: impl Fn(u64) -> Options + Sync,
    mut say: impl FnMut(String),
) -> anyhow::Result<(bool, Option<(Options, Outcome)>)> {
    let begun = Instant::now();
    let length = Length::new(many.seed + many.runs, many.minutes);
    let queue = Queue { length, next: Mutex::new(many.seed) };
    let stop = AtomicBool::new(false);
    let (done, outcomes) = mpsc::channel();

    std::thread::scope(|scope| {
        for _ in 0..many.jobs.max(1) {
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
        let mut caught = None;
        let mut tally = Tally::default();
        for seed in many.seed.. {
            let Some(came) = next_of(seed, &mut waiting, &outcomes) else {
                anyhow::ensure!(seed == queue.end(), "the run of seed {seed} panicked");
                break;
            };
            let came = came.inspect_err(|_| stop.store(true, Relaxed));
            let ran = options(seed);
            let outcome = came.map_err(anyhow::Error::msg)?;
            tally.add(&Tally::of(&ran, &outcome));
            tell(&ran, &outcome, &mut say);

            let clean = outcome.verdict.is_clean();
            last = Some((ran, outcome));
            if many.until_caught && !clean {
                caught = Some(seed);
                stop.store(true, Relaxed);
                break;
            }
        }

        let seconds = begun.elapsed().as_secs();
        let sums = &tally.sums;
        say(format!(
            "{} seeds in {seconds} s: {}",
            tally.runs,
            serde_json::to_string(&Sums { reached: BTreeMap::new(), ..sums.clone() })?
        ));
        say(sums.hours());
        say(table(sums));
        if many.tally {
            say(serde_json::to_string(&tally)?);
        }

        if many.until_caught {
            say(caught.map_or_else(
                || "no anomaly found: no history of these seeds shows the injected bug".into(),
                |seed| format!("anomaly found in the history of seed {seed}"),
            ));
            return Ok((caught.is_some(), last));
        }

        let complaints = many.complaints(&tally);
        let good = complaints.is_empty();
        complaints.into_iter().for_each(say);
        Ok((good, last))
    })
}

type Came = Result<Outcome, String>;

/// Waits for a seed's outcome; `None` when no more outcomes will come.
fn next_of(seed: u64, waiting: &mut BTreeMap<u64, Came>, outcomes: &mpsc::Receiver<(u64, Came)>) -> Option<Came> {
    loop {
        if let Some(outcome) = waiting.remove(&seed) {
            return Some(outcome);
        }
        let (of, outcome) = outcomes.recv().ok()?;
        waiting.insert(of, outcome);
    }
}

/// Prints a line for the seed, and one for each problem.
fn tell(options: &Options, outcome: &Outcome, say: &mut impl FnMut(String)) {
    let seed = options.seed;
    let short = outcome.sums.short_of(options);
    let word = match (outcome.is_good(), &short) {
        (false, _) => "WRONG",
        (true, Some(_)) => "mild",
        (true, None) => "ok",
    };
    let Sums { acked, crashes, lossy_crashes, partitions, .. } = outcome.sums;
    say(format!(
        "seed {seed} {word} hash {:016x} acked {acked} crashes {crashes} lossy {lossy_crashes} partitions {partitions}",
        outcome.history.hash(),
    ));

    short.into_iter().for_each(|short| say(format!("  low coverage: {short}")));
    outcome.stuck.iter().for_each(|stuck| say(format!("  stuck: {stuck}")));
    outcome.failures.iter().for_each(|failure| say(format!("  {failure}")));
    outcome.verdict.lines().for_each(|line| say(format!("  {line}")));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::soak::Seeds;

    fn queue(runs: u64, minutes: Option<f64>) -> Queue {
        Queue { length: Length::new(10 + runs, minutes), next: Mutex::new(10) }
    }

    #[tokio::test(start_paused = true)]
    async fn behind_its_runs_a_set_goes_on_until_its_minutes_are_over() {
        let fixed = queue(2, None);
        assert_eq!([(); 4].map(|()| fixed.take()), [Some(10), Some(11), None, None]);

        let longer = queue(2, Some(4.0));
        assert_eq!([(); 4].map(|()| longer.take()), [10, 11, 12, 13].map(Some));
        tokio::time::advance(Duration::from_secs(239)).await;
        assert_eq!(longer.take(), Some(14));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!((longer.take(), longer.end()), (None, 15));

        let slow = queue(2, Some(0.5));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(
            [(); 3].map(|()| slow.take()),
            [Some(10), Some(11), None],
            "the fixed seeds run even after the deadline"
        );
    }

    #[test]
    fn a_set_is_good_when_each_seed_is_and_all_that_is_interesting_was_reached() {
        let many = Many {
            seed: 1,
            runs: 1,
            minutes: None,
            jobs: 1,
            until_caught: false,
            require_sometimes: true,
            tally: false,
        };
        let all = Tally { sums: Sums::of_everything(), ..Tally::default() };
        assert_eq!(many.complaints(&all), [""; 0]);

        let mut less = all.clone();
        less.sums.reached.remove("split vote");
        assert_eq!(many.complaints(&less), ["insufficient coverage, never reached: [\"split vote\"]"]);
        let reached = [("split vote".to_owned(), 1)].into();
        less.add(&Tally { sums: Sums { reached, ..Sums::default() }, ..Tally::default() });
        assert_eq!(many.complaints(&less), [""; 0], "one seed that reaches the point is enough");

        let any = Many { require_sometimes: false, ..many };
        assert_eq!(any.complaints(&Tally::default()), [""; 0]);
        assert_eq!(any.complaints(&Tally { wrong: vec![7], ..Tally::default() }), ["failed seeds: [7]"]);
    }

    #[test]
    fn a_mild_storm_is_no_violation_and_fails_a_set_only_where_it_was_chosen() {
        let of = |seed, lossy_crashes, stuck| {
            let sums = Sums { acked: 9_000, partitions: 9, lossy_crashes, ..Sums::default() };
            let history = crate::history::History::default();
            let verdict = crate::checker::check(&history);
            let failures = Vec::new();
            let outcome = Outcome { verdict, stuck, failures, sums, faults: Vec::new(), history };
            let mut said = Vec::new();
            tell(&Options::new(seed), &outcome, &mut |line| said.push(line));
            (Tally::of(&Options::new(seed), &outcome), said)
        };

        let mut all = Tally::default();
        let word = |seed| format!("seed {seed}");
        for (seed, lossy, stuck, told) in [(4, 5, None, "ok"), (5, 3, None, "mild"), (6, 3, Some("it".into()), "WRONG")]
        {
            let (tally, said) = of(seed, lossy, stuck);
            assert!(said[0].starts_with(&format!("{} {told} ", word(seed))), "{said:?}");
            let little =
                said.iter().any(|line| line == "  low coverage: 3 crashes that lose bytes, expected at least 5");
            assert_eq!(little, lossy < 5, "{said:?}");
            all.add(&tally);
        }
        assert_eq!((&all.wrong, &all.mild), (&vec![6], &vec![5, 6]));

        let mut many = Many {
            seed: 1,
            runs: 5,
            minutes: None,
            jobs: 1,
            until_caught: false,
            require_sometimes: false,
            tally: false,
        };
        let mild = Tally { mild: vec![5, 6], ..Tally::default() };
        assert_eq!(many.complaints(&mild), ["seeds below the minimum coverage: [5]"], "seed 5 is in the fixed range");
        many.runs = 4;
        assert_eq!(many.complaints(&mild), [""; 0], "both seeds are past the fixed range");
    }

    #[test]
    fn at_least_a_tenth_of_seeds_and_of_simulated_time_is_in_full_mode() {
        for (brief, runs) in [(false, 100), (true, 150)] {
            let seeds = Seeds { seed: 1, seconds: None, brief, uneven: false, full_every: super::super::FULL_EVERY };
            let mut full = (0, 0);
            let mut all = (0, 0);
            for options in (1..=runs).map(|seed| seeds.options(seed)) {
                for (count, seconds) in [Some(&mut all), options.full.then_some(&mut full)].into_iter().flatten() {
                    (*count, *seconds) = (*count + 1, *seconds + options.seconds);
                }
            }
            assert_eq!(all.0, runs);
            assert!(full.0 * 10 >= all.0 && full.1 * 10 >= all.1, "{full:?} of {all:?}");
        }
    }
}
