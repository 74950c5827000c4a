//! The ageing test: years of use in minutes, to find costs that grow while the live data stays the same.
//!
//! ```text
//!  generation: all workloads do the same work again ─▶ the wall clock jumps by a month ─▶ the cluster cleans up ─▶ idle
//!              └──────────────────────────────── work is counted ─────────────────────────────────┘      state is measured
//! ```
//! The cluster is simulated, and no node restarts, because that would hide leaks of memory. All figures are counts, so
//! they do not depend on the machine.

mod cluster;
mod disk;
mod report;
mod workloads;

use anyhow::{Context as _, anyhow};
use cluster::Cluster;
use indicatif::{ProgressBar, ProgressStyle};
use report::{GENERATIONS_MIN, Report, Sample};
use std::{rc::Rc, time::Duration};
use tokio::{
    runtime::Runtime,
    task::LocalSet,
    time::{sleep, timeout},
};
use workloads::{Generation, Running, Workload};

/// The jump of the wall clock in each generation. It exceeds every default expiry.
const GENERATION_TIME: Duration = Duration::from_secs(32 * 86_400);
/// Virtual time after a jump in which the cluster deletes what has expired.
const CLEANUP_TIME: Duration = Duration::from_secs(13);
/// Virtual time for which the idle cluster is observed.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// Virtual time after which a step counts as stuck.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// Options of `highwater-chaos age`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Number of generations, each a month of simulated use
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(i64::from(GENERATIONS_MIN)..=9_999))]
    generations: u32,
    /// Run only this workload, to find the cause of a growth; may be repeated
    #[arg(long, value_name = "WORKLOAD", value_parser = workloads::names())]
    only: Vec<String>,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Output format; JSON includes the figures of every generation
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Output {
    Table,
    Json,
}

/// Runs the test and prints its report. Returns whether nothing has grown.
///
/// # Errors
/// If a workload fails or gets stuck.
pub fn run(args: &Args, print: impl Fn(String)) -> anyhow::Result<bool> {
    let is_chosen = |workload: &Workload| args.only.is_empty() || args.only.iter().any(|name| name == workload.name);
    let chosen: Vec<_> = workloads::ALL.iter().copied().filter(is_chosen).collect();

    let style = ProgressStyle::with_template("generation {pos}/{len} {bar:40} {eta} left")?;
    let progress = ProgressBar::new(args.generations.into()).with_style(style);
    let report = age(&chosen, args.generations, args.seed, |finished| {
        progress.set_position(finished.into());
        if progress.is_hidden() && finished.is_multiple_of(args.generations.div_ceil(25)) {
            eprintln!("generation {finished}/{}", args.generations);
        }
    });
    progress.finish_and_clear();

    let report = report?;
    print(match args.output {
        Output::Table => report.to_string(),
        Output::Json => serde_json::to_string(&report)?,
    });
    Ok(report.passed)
}

/// Ages a cluster, and calls `on_progress` with the number of finished generations.
fn age(workloads: &[Workload], generations: u32, seed: u64, on_progress: impl Fn(u32)) -> anyhow::Result<Report> {
    let mut executor = Executor::new(seed)?;
    let cluster = Rc::new(executor.run(Cluster::start(seed)).context("failed to start the cluster")?);
    let mut running = executor.run(Running::start(workloads, &cluster)).context("failed to set up the workloads")?;

    let mut samples = Vec::new();
    for number in 1..=generations {
        let sample = run_generation(&mut executor, &cluster, &mut running, Generation(number));
        samples.push(sample.with_context(|| format!("generation {number} failed"))?);
        on_progress(number);
    }

    executor.run(async move {
        cluster.stop();
        Ok(())
    })?;
    Ok(Report::new(&samples))
}

fn run_generation(
    executor: &mut Executor,
    cluster: &Cluster,
    workloads: &mut Running,
    generation: Generation,
) -> anyhow::Result<Sample> {
    let before = cluster.work(executor.allocations);
    executor.run(async {
        workloads.run(generation).await?;
        cluster.jump_clocks(GENERATION_TIME);
        sleep(CLEANUP_TIME).await;
        Ok(())
    })?;

    let after = cluster.work(executor.allocations);
    executor.run(async {
        sleep(IDLE_TIME).await;
        cluster.forget_finished_tasks();
        Ok(())
    })?;

    Ok(Sample {
        memory_bytes: executor.heap_bytes.try_into()?,
        heap_objects: executor.heap_objects.try_into()?,
        storage: cluster.storage()?,
        work: after.since(before),
        idle_work: cluster.work(executor.allocations).since(after),
    })
}

/// Runs the nodes and their clients on this thread, and counts their allocations. What the test allocates between two
/// steps is not counted.
struct Executor {
    tasks: LocalSet,
    runtime: Runtime,
    heap_bytes: i64,
    heap_objects: i64,
    allocations: u64,
}

impl Executor {
    fn new(seed: u64) -> anyhow::Result<Self> {
        Ok(Self {
            tasks: LocalSet::new(),
            runtime: highwater::testing::runtime(seed)?,
            heap_bytes: 0,
            heap_objects: 0,
            allocations: 0,
        })
    }

    fn run<T>(&mut self, step: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        // Clients start local tasks, also from a task of `tokio::spawn`.
        let _context = self.tasks.enter();
        let mut result = None;
        let counted = allocation_counter::measure(|| {
            result = self.tasks.block_on(&self.runtime, async { timeout(STEP_TIMEOUT, Box::pin(step)).await.ok() });
        });

        self.heap_bytes += counted.bytes_current;
        self.heap_objects += counted.count_current;
        self.allocations += counted.count_total;
        result.ok_or_else(|| anyhow!("timed out after {} s of virtual time", STEP_TIMEOUT.as_secs()))?
    }
}

#[cfg(test)]
mod tests {
    use super::{workloads::Life, *};
    use highwater::{NewTopic, Record, TopicName};

    async fn keep_topics(mut life: Life) -> anyhow::Result<()> {
        let client = life.cluster.connect().await?;
        while let Some(generation) = life.next().await {
            let topic: TopicName = generation.name("kept")?;
            client.admin().create_topic(NewTopic::new(topic.clone()).setting("retention.ms", "-1")).await?;
            for _ in 0..8 {
                client.publish(Record::new(topic.clone(), vec![0; 64 << 10])).await?;
            }
        }
        Ok(())
    }

    async fn keep_memory(mut life: Life) -> anyhow::Result<()> {
        let mut kept = Vec::new();
        while life.next().await.is_some() {
            kept.extend((0..100).map(|_| vec![0_u8; 300]));
        }
        Ok(())
    }

    fn grown(workload: Workload) -> Vec<&'static str> {
        age(&[workload], GENERATIONS_MIN, 1, |_| ()).unwrap().grown().collect()
    }

    #[test]
    fn workload_that_never_deletes_its_topics_fails_the_ageing_test() {
        let grown = grown(Workload { name: "leak", run: |life| Box::pin(keep_topics(life)) });
        for metric in ["memory_bytes", "files", "disk_bytes", "checkpoint_bytes"] {
            assert!(grown.contains(&metric), "{metric} is not among {grown:?}");
        }
    }

    #[test]
    fn workload_that_leaks_memory_fails_the_ageing_test() {
        let grown = grown(Workload { name: "leak", run: |life| Box::pin(keep_memory(life)) });
        assert!(grown.starts_with(&["memory_bytes", "heap_objects"]), "{grown:?}");
    }

    #[test]
    fn failure_of_a_workload_is_reported_with_its_name() {
        let failing = Workload { name: "broken", run: |_| Box::pin(async { Err(anyhow!("no luck")) }) };
        let error = age(&[failing], GENERATIONS_MIN, 1, |_| ()).unwrap_err();
        assert!(format!("{error:#}").ends_with("workload broken: no luck"), "{error:#}");
    }
}
