//! Long searches for bugs by simulation: seeds run in blocks of eight, each block in its own process, so that memory
//! use does not accumulate and a block that crashes is reported like any other failed block.

use crate::sim;
pub use crate::sim::Totals;
use anyhow::Context as _;
use std::process::{Child, Command, Stdio};
use tokio::time::Instant;

/// Number of seeds per process.
pub const SEEDS_PER_PROCESS: u64 = 8;

/// Arguments of the `soak` command.
#[derive(Clone, Debug, clap::Args)]
#[group(id = "length", required = true, multiple = false, args = ["seeds", "minutes", "hours"])]
pub struct Args {
    #[command(flatten)]
    which: SeedArgs,
    /// Number of seeds to run
    #[arg(long, value_name = "N")]
    seeds: Option<u64>,
    /// Keep starting seeds for this many minutes
    #[arg(long, value_name = "M")]
    minutes: Option<f64>,
    /// Keep starting seeds for this many hours
    #[arg(long, value_name = "H")]
    hours: Option<f64>,
    /// Number of processes to run in parallel
    #[arg(long, default_value_t = 2)]
    jobs: usize,
}

/// Arguments that choose the first seed and the kind of simulation.
#[derive(Clone, Debug, clap::Args)]
pub struct SeedArgs {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Virtual seconds of faults per seed; default: 60, with `--brief` 12
    #[arg(long)]
    pub seconds: Option<u64>,
    /// Short runs: usually a disk loss in a healthy cluster, then a few faults close together
    #[arg(long)]
    pub brief: bool,
    /// Irregular timing: time passes while code runs, tasks start late, clocks are skewed, some clients have slow links
    #[arg(long)]
    pub uneven: bool,
    /// Also add, drain and remove nodes and move replicas, with crashes aimed at the steps of a move
    #[arg(long)]
    pub membership: bool,
    /// Also write and read a compacted topic, with crashes aimed at the steps of compaction
    #[arg(long)]
    pub compaction: bool,
    /// Also run transactions, with crashes aimed at their steps
    #[arg(long)]
    pub transactions: bool,
    /// Also run JMS clients: producers, and with `--queue any` or `--transactions` consumers and transacted sessions
    #[arg(long)]
    pub amqp: bool,
    /// Also run a group of Kafka's consumer protocol, a share group and a JMS subscription
    #[arg(long)]
    pub subscriptions: bool,
    /// Unload idle replicas in all seeds, not only in every fifth
    #[arg(long)]
    pub unloading: bool,
    /// Make half of the faults bit errors, bad sectors and lost files, in small files, not only in every 15th seed
    #[arg(long)]
    pub damage: bool,
    /// Run QUIC in all seeds, with round trips of 2 to 100 ms and 0.5% loss between the nodes
    #[arg(long)]
    pub distant: bool,
    /// Inject slow syncs, long pauses, narrow links, blocked ports and lost racks in all seeds, not only in every tenth
    #[arg(long)]
    pub degraded: bool,
    /// Run every N-th seed with QUIC and TLS over simulated UDP; 1: all, 0: none
    #[arg(long, default_value_t = sim::FULL_MODE_SEED_INTERVAL, value_name = "N")]
    pub full_every: u64,
}

impl SeedArgs {
    /// Returns the simulation options for a seed.
    pub fn options(&self, seed: u64) -> sim::Options {
        let base = if self.brief { sim::Options::brief(seed) } else { sim::Options::new(seed) };
        let full_mode = self.full_every > 0 && seed.is_multiple_of(self.full_every);
        let options = sim::Options { seconds: self.seconds.unwrap_or(base.seconds), full_mode, ..base };
        let options = if self.membership { options.with_membership_changes() } else { options };
        let options = if self.compaction { options.with_compaction() } else { options };
        let options = if self.transactions { options.with_transactions() } else { options };
        let options = if self.unloading || seed % 5 == 3 { options.with_unloading() } else { options };
        let options = if self.damage || seed % 15 == 11 && !self.brief { options.with_damage() } else { options };
        let is_degraded = self.degraded || seed % 10 == 9 && !self.brief && !self.membership && !self.damage;
        let options = if is_degraded { options.with_degradations() } else { options };
        let options = if self.distant { options.with_distant_nodes() } else { options };
        let options = if self.amqp { options.with_amqp() } else { options };
        let options = if self.subscriptions { options.with_subscriptions() } else { options };
        if self.uneven { options.with_perturbations() } else { options }
    }

    /// Returns for how many virtual seconds each seed's simulation injects faults.
    pub(crate) fn seconds(&self) -> u64 {
        self.options(self.seed).seconds
    }

    fn spawn_seed_range_process(&self, seed: u64, runs: u64, jobs: u64) -> anyhow::Result<SeedRangeProcess> {
        let mut command = Command::new(std::env::current_exe()?);
        let numbers = [seed, runs, jobs, self.seconds(), self.full_every].map(|number| number.to_string());
        command.args(["sim", "--totals"]).args(self.brief.then_some("--brief")).args(self.uneven.then_some("--uneven"));
        command.args(self.membership.then_some("--membership")).args(self.compaction.then_some("--compaction"));
        command.args(self.transactions.then_some("--transactions")).args(self.amqp.then_some("--amqp"));
        command.args(self.subscriptions.then_some("--subscriptions")).args(self.distant.then_some("--distant"));
        command.args(self.degraded.then_some("--degraded"));
        command.args(self.unloading.then_some("--unloading")).args(self.damage.then_some("--damage"));
        for (name, number) in ["--seed", "--runs", "--jobs", "--seconds", "--full-every"].into_iter().zip(&numbers) {
            command.args([name, number]);
        }
        // Panics are reported on stdout, so stderr is not needed.
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("failed to start a simulation process")?;
        Ok(SeedRangeProcess { seed, runs, child })
    }
}

/// A child process that simulates `runs` consecutive seeds, from `seed` on.
struct SeedRangeProcess {
    seed: u64,
    runs: u64,
    child: Child,
}

impl SeedRangeProcess {
    /// Waits for the process and reports its failed seeds.
    fn wait(self, print: &mut impl FnMut(String)) -> anyhow::Result<Totals> {
        let Self { seed, runs, child } = self;
        let output = child.wait_with_output()?;
        let text = String::from_utf8_lossy(&output.stdout);

        let mut failed = false;
        for line in text.lines().take_while(|line| !line.contains(" seeds in ")) {
            failed = if line.starts_with(' ') { failed } else { line.contains(" WRONG ") };
            if failed {
                print(line.to_owned());
            }
        }

        let totals = text.lines().rev().find_map(|line| serde_json::from_str(line).ok());
        Ok(totals.unwrap_or_else(|| {
            print(format!(
                "the process for seeds {seed} to {} ended without a result ({})",
                seed + runs - 1,
                output.status
            ));
            Totals { runs, failed: (seed..seed + runs).collect(), ..Totals::default() }
        }))
    }
}

/// Runs seeds until the requested count or time is reached. Returns whether every seed passed.
///
/// # Errors
/// When a process cannot be started.
pub fn run(args: &Args, mut print: impl FnMut(String)) -> anyhow::Result<bool> {
    let minutes = args.minutes.or(args.hours.map(|hours| hours * 60.0));
    let budget = sim::SeedBudget::new(args.which.seed + args.seeds.unwrap_or(0), minutes);
    let started = Instant::now();
    let mut totals = Totals::default();
    let mut next = args.which.seed;
    let mut running = std::collections::VecDeque::new();

    loop {
        while running.len() < args.jobs.max(1) {
            let runs = budget.remaining(next, SEEDS_PER_PROCESS);
            if runs == 0 {
                break;
            }
            running.push_back(args.which.spawn_seed_range_process(next, runs, 1)?);
            next += runs;
        }

        let Some(block) = running.pop_front() else { break };
        totals.add(&block.wait(&mut print)?);
        print(format!("{} min: {}", started.elapsed().as_secs() / 60, format_progress(args.which.seed, &totals)));
    }
    Ok(totals.failed.is_empty())
}

fn format_progress(first: u64, totals: &Totals) -> String {
    let Totals { runs, failed, low_coverage, coverage, .. } = totals;
    let last = first + runs - 1;
    let crashes = coverage.crashes;
    format!("seeds {first} to {last}, {crashes} crashes, {} with low coverage, failed {failed:?}", low_coverage.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soak_test_progress_line_shows_low_coverage_seeds_separately_from_failed_seeds() {
        let mut totals = Totals::default();
        totals.add(&Totals { runs: 8, low_coverage: vec![12], ..Totals::default() });
        totals.add(&Totals { runs: 8, low_coverage: vec![20, 21], failed: vec![22], ..Totals::default() });
        assert_eq!(format_progress(11, &totals), "seeds 11 to 26, 0 crashes, 3 with low coverage, failed [22]");
    }
}
