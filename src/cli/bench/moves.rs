//! `bench moves`: the rate of a move without a throttle, and the latency of producers during a throttled one.

use super::{
    INFLIGHT_MAX, SECONDS_MAX, SetupArgs, consume, load, positive_integer_parser, probe,
    report::{self, Comparison, Samples, Target},
    with_temp_topics,
};
use crate::{CommandContext, error_with_advice};
use highwater_client::{Admin, ChangeOutcome, ChangePlan, Client, ClusterChange, Membership, PartitionTarget, Record};
use highwater_protocol::{
    clock,
    types::{NodeId, TopicName, units::Quantity},
};
use std::{path::PathBuf, process::ExitCode, time::Duration};

/// Size of each record's value, in bytes.
const RECORD_BYTES: usize = 1_024;
/// Time for which producers run before their latency counts. A move starts copying within it.
const WARM_UP: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `bench moves`.
#[derive(clap::Args)]
pub(crate) struct MovesArgs {
    /// Megabytes of records to move
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    megabytes: u64,
    /// Number of partitions to move
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..))]
    partitions: u32,
    /// Numbers of records that the producers keep in flight; one comparison for each
    #[arg(long, value_delimiter = ',', default_value = "1,64", value_parser = positive_integer_parser(INFLIGHT_MAX))]
    inflight: Vec<usize>,
    /// Throttle under which the producers are measured, in bytes per second [default: the default of all moves]
    #[arg(long, value_name = "BYTES", value_parser = |text: &str| Quantity::Rate.parse(text))]
    throttle: Option<u64>,
    /// Number of times that the producers run with and without a move; the medians are compared
    #[arg(long, default_value_t = 5, value_parser = positive_integer_parser(1_000))]
    rounds: usize,
    /// Seconds to measure the producers each time
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// Directory in which to measure the disk's write rate; choose one on the nodes' disk [default: the data directory
    /// of a `dev` node, else the current directory]
    #[arg(long, value_name = "DIR")]
    probe_dir: Option<PathBuf>,
}

/// The topics and nodes of one run.
struct Benchmark<'a> {
    context: &'a CommandContext,
    args: &'a MovesArgs,
    client: &'a Client,
    admin: Admin,
    /// The topic that moves. It has one replica, so that each byte is copied once.
    moved: TopicName,
    /// The topic of the producers.
    written: TopicName,
    /// The nodes on which the moved topic starts.
    sources: &'a [NodeId],
    destination: NodeId,
}

/// Runs the benchmark, and deletes its topics whatever the result. A missed target is a result, not an error.
pub(super) async fn run(context: &CommandContext, client: &Client, args: MovesArgs) -> anyhow::Result<ExitCode> {
    let members = client.admin().moves().await.map_err(error_with_advice)?.nodes;
    let nodes: Vec<_> = members.iter().filter(|it| it.membership == Membership::Active).map(|it| it.node).collect();
    let Some((&destination, sources)) = nodes.split_last().filter(|(_, sources)| !sources.is_empty()) else {
        anyhow::bail!("moving replicas takes two active nodes; start a cluster with `highwater dev --nodes 3`");
    };

    let setup = |partitions, replicas| SetupArgs {
        partitions,
        replicas,
        size: RECORD_BYTES,
        probe_dir: args.probe_dir.clone(),
    };
    let moved_setup = setup(args.partitions, 1);
    // Every node leads one of the producers' partitions.
    let written_setup = setup(u32::try_from(nodes.len())?, 0);
    let directory = moved_setup.probe_directory(context);

    with_temp_topics(client, &[&moved_setup, &written_setup], async |topics: Vec<(TopicName, u32)>| {
        let [moved, written] = [0, 1].map(|index: usize| topics[index].0.clone());
        let admin = client.admin();
        let benchmark = Benchmark { context, args: &args, client, admin, moved, written, sources, destination };
        Box::pin(benchmark.measure(directory)).await
    })
    .await
}

impl Benchmark<'_> {
    async fn measure(&self, probe_directory: PathBuf) -> anyhow::Result<ExitCode> {
        let megabytes = self.args.megabytes;
        self.context.print_hint(|| format!("writing {megabytes} MB"));
        self.move_and_wait(self.sources).await?;
        consume::fill_topic(self.client, &self.moved, megabytes, RECORD_BYTES).await?;

        let mut comparisons = Vec::new();
        for &inflight in &self.args.inflight {
            self.context.print_hint(|| format!("producing with {inflight} in flight, with and without a move"));
            comparisons.push(("throttled", self.measure_producers(inflight).await?));
        }

        self.context.print_hint(|| "measuring the disk, then moving without a throttle".to_owned());
        #[allow(clippy::disallowed_methods, reason = "benchmarks never run in virtual time")]
        let probe = tokio::task::spawn_blocking(move || probe::measure_write_rate(&probe_directory, megabytes));
        let baseline = probe.await??;
        let rate = Comparison {
            measurement: "move against sequential write".to_owned(),
            unit: "MB/s",
            value: self.move_and_wait(&[self.destination]).await?,
            baseline,
            target: Some(Target::RatioAtLeast(0.5)),
        };
        comparisons.push(("unthrottled", rate));

        let records = (megabytes * 1_000_000).div_ceil(RECORD_BYTES as u64);
        let rows: Vec<_> = comparisons.into_iter().map(|(case, it)| it.into_row(case.to_owned(), records)).collect();
        report::print(self.context.output, &rows)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Starts to move the partitions to `nodes`, one after the other.
    async fn start_move(&self, nodes: &[NodeId], throttle: Option<u64>) -> anyhow::Result<ChangePlan> {
        let topic = self.admin.describe_topic(&self.moved).await.map_err(error_with_advice)?.id;
        let targets = (0..self.args.partitions).zip(nodes.iter().cycle());
        let targets = targets.map(|(partition, node)| PartitionTarget { topic, partition, nodes: vec![*node] });

        let plan = self.admin.plan_change(ClusterChange::Move(targets.collect())).await.map_err(error_with_advice)?;
        self.admin.apply_plan(&plan, throttle).await.map_err(error_with_advice)?;
        Ok(plan)
    }

    /// Moves the partitions without a throttle. Returns the rate in MB/s, from planning until the last move has ended.
    async fn move_and_wait(&self, nodes: &[NodeId]) -> anyhow::Result<f64> {
        let started = clock::now();
        let plan = self.start_move(nodes, Some(0)).await?;
        // `wait_for_plan` alone polls too rarely for a measurement.
        while !self.admin.topic_moves(&self.moved).await.map_err(error_with_advice)?.moves.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let outcome = self.admin.wait_for_plan(&plan, |_| {}).await.map_err(error_with_advice)?;
        anyhow::ensure!(outcome == ChangeOutcome::Done, "the move of {} was cancelled by another client", self.moved);
        Ok(plan.bytes() as f64 / 1e6 / started.elapsed().as_secs_f64())
    }

    /// Compares the producers' p99 during a throttled move with that just before. Each move is then cancelled.
    async fn measure_producers(&self, inflight: usize) -> anyhow::Result<Comparison> {
        let mut samples = Samples::default();
        for _ in 0..self.args.rounds {
            samples.baselines.push(self.produce(inflight).await?);

            let plan = self.start_move(&[self.destination], self.args.throttle).await?;
            samples.values.push(self.produce(inflight).await?);

            let running = self.admin.topic_moves(&self.moved).await.map_err(error_with_advice)?.moves;
            anyhow::ensure!(
                running.iter().any(|it| it.bytes_copied < it.bytes),
                "the move ended before the producers did; raise --megabytes, or lower --seconds or --throttle"
            );
            self.admin.cancel_moves(Some(&running)).await.map_err(error_with_advice)?;
            self.admin.wait_for_plan(&plan, |_| {}).await.map_err(error_with_advice)?;
            // Partitions that have already arrived go back.
            self.move_and_wait(self.sources).await?;
        }

        let measurement = format!("p99 with {inflight} in flight, against no move");
        Ok(samples.compare(&measurement, "µs", Some(Target::RatioAtMost(2.0))))
    }

    /// Runs the closed loop of `bench produce` over all partitions, and returns its p99 in microseconds.
    async fn produce(&self, inflight: usize) -> anyhow::Result<f64> {
        let partitions = u32::try_from(self.sources.len() + 1)?;
        let record = Record::new(self.written.clone(), vec![b'x'; RECORD_BYTES]);
        let next_partition = std::cell::Cell::new(0);
        let record = move |_| record.clone().partition(next_partition.replace((next_partition.get() + 1) % partitions));

        let duration = Duration::from_secs(self.args.seconds);
        Ok(load::produce(self.client, inflight, WARM_UP, duration, record).await?.latency.p99_ms * 1e3)
    }
}
