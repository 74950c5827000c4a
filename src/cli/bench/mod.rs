//! `highwater bench`: measures a cluster's throughput and latency. The results are shown with the raw latency of its
//! disk and, with `--beside`, with results of other brokers.

mod acls;
mod compaction;
mod consume;
mod costs;
mod group;
mod handlers;
mod load;
mod moves;
mod page_cache;
pub(super) mod probe;
mod queues;
mod quotas;
mod report;
mod routing;
mod usage;
mod work;

use super::{ClusterNode, CommandContext, output, signals::ShutdownSignals};
use anyhow::Context as _;
use bytes::Bytes;
use futures_util::TryFutureExt;
use highwater_broker::config::Config;
use highwater_client::{Admin, Client, Code, NewTopic, Record};
use highwater_protocol::types::TopicName;
use highwater_protocol::types::units::Quantity;
use load::{RunParams, RunResult};
use probe::DiskLatency;
use std::{
    cell::{Cell, RefCell},
    path::{Path, PathBuf},
    process::ExitCode,
    rc::Rc,
    time::Duration,
};
use usage::ResourceUsage;

/// Subcommands of `highwater bench`. The hidden ones check development targets.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Measure produce throughput and latency at several numbers of records in flight
    Produce(ProduceArgs),
    /// Measure read throughput in MB/s, of freshly written records or of an existing topic (--topic)
    Consume(consume::ConsumeArgs),
    /// Measure a consumer group member's records per second, with `GroupConsumer` and with `Consumer`
    #[command(hide = true)]
    Group(group::GroupArgs),
    /// Measure end-to-end latency from producer to consumer, one record at a time
    Latency(consume::LatencyArgs),
    /// Measure work queue throughput: records produced, delivered to a worker and completed per second
    Work(work::WorkArgs),
    /// Compare the rate of jobs through a closure and through actors
    #[command(hide = true)]
    Handlers(handlers::HandlersArgs),
    /// Measure work queues under difficult loads, each against a baseline from the same run
    #[command(hide = true)]
    Queues(queues::QueuesArgs),
    /// Measure moves of replicas: their rate without a throttle, and producers' latency at the default throttle
    #[command(hide = true)]
    Moves(moves::MovesArgs),
    /// Measure the time and memory that compacting a partition takes, and the rate that producers keep meanwhile
    #[command(hide = true)]
    Compaction(compaction::CompactionArgs),
    /// Measure how closely a quota holds a producer that offers ten times as much, and another producer's latency
    #[command(hide = true)]
    Quotas(quotas::QuotasArgs),
    /// Measure producing through another node against producing directly, on three nodes that it starts itself
    #[command(hide = true)]
    Routing(routing::RoutingArgs),
    /// Measure producing with 10,000 enforced ACLs against producing with none, on a node that it starts itself
    #[command(hide = true)]
    Acls(acls::AclsArgs),
}

impl Command {
    /// Whether the benchmark starts a cluster of its own.
    pub(super) fn starts_nodes(&self) -> bool {
        matches!(self, Self::Routing(_) | Self::Acls(_))
    }
}

/// Options of the temporary topic that a benchmark creates and deletes, and of the disk probe.
#[derive(clap::Args)]
pub(super) struct SetupArgs {
    /// Number of partitions of the temporary topic
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    partitions: u32,
    /// Number of replicas of each partition; 0 uses the cluster's default
    #[arg(long, default_value_t = 0)]
    replicas: u32,
    /// Size of each record's value, in bytes
    #[arg(long, default_value_t = 1024, value_parser = parse_size)]
    size: usize,
    /// Directory in which to measure raw disk latency; choose one on the nodes' disk [default: the data directory of a
    /// `dev` node, else the current directory]
    #[arg(long, value_name = "DIR")]
    probe_dir: Option<PathBuf>,
}

impl SetupArgs {
    fn probe_disk(&self, context: &CommandContext) -> anyhow::Result<DiskLatency> {
        probe::run(&self.probe_directory(context), self.size)
    }

    fn probe_directory(&self, context: &CommandContext) -> PathBuf {
        let node_data_dir = || {
            let cluster = context.find_cluster().ok().filter(|cluster| cluster.from_dev)?;
            data_dir(cluster.nodes.first()?).ok().filter(|data| data.is_dir())
        };
        self.probe_dir.clone().or_else(node_data_dir).unwrap_or_else(|| ".".into())
    }

    /// Formats the disk probe's latencies as the line that is printed below a table of results.
    fn format_probe(&self, probe: &DiskLatency) -> String {
        let DiskLatency { directory, p50_ms, p99_ms } = probe;
        let path = directory.as_deref().unwrap_or(Path::new("."));
        format!(
            "\nraw disk latency in {} (append {} B and fdatasync): p50 {p50_ms:.2} ms, p99 {p99_ms:.2} ms",
            path.display(),
            self.size
        )
    }
}

/// Returns the data directory of a node of `highwater dev`. The path is relative to the directory of the node's config,
/// where the node runs.
fn data_dir(node: &ClusterNode) -> anyhow::Result<PathBuf> {
    let config_dir = node.config.parent().unwrap_or(Path::new("."));
    Ok(config_dir.join(Config::load(&node.config)?.node.data_dir))
}

#[derive(clap::Args)]
pub(super) struct ProduceArgs {
    #[command(flatten)]
    bed: SetupArgs,
    /// Numbers of records in flight; one run for each
    #[arg(long, value_delimiter = ',', default_value = "1,64,1000", value_parser = positive_integer_parser(INFLIGHT_MAX))]
    inflight: Vec<usize>,
    /// Seconds to measure in each run
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// Seconds of warm-up before each measurement
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(..=SECONDS_MAX))]
    warm: u64,
    /// Batch size in bytes; --inflight is raised to fill two batches per partition [default: determined by the records
    /// in flight, at most 262144]
    #[arg(long, value_parser = parse_size)]
    batch_bytes: Option<usize>,
    /// How long a batch waits for more records, in milliseconds [default: 0; with --batch-bytes, until it is full]
    #[arg(long)]
    linger_ms: Option<u64>,
    /// Send each record to the next partition in turn [default: each sender has one key, and so one partition]
    #[arg(long, conflicts_with = "batch_bytes")]
    spread: bool,
    /// Results of other brokers to show in the same table: JSON lines with the keys of `-o json`
    #[arg(long, value_name = "FILE")]
    beside: Option<PathBuf>,
    /// Also print CPU time, context switches and page faults per record for each thread, and UDP sends per record;
    /// needs a cluster of `highwater dev` on Linux
    #[arg(long)]
    costs: bool,
}

/// Upper limit of `--size` and `--batch-bytes`, in bytes: far more than any broker accepts.
const SIZE_BYTES_MAX: u64 = 64 << 20;
/// Upper limit of `--inflight` and `--unsettled`.
const INFLIGHT_MAX: u64 = 1_000_000;
/// Upper limit of `--seconds` and `--warm`, in seconds: a week.
const SECONDS_MAX: u64 = 7 * 24 * 3_600;

/// Builds a parser for `1..=max`; zero would leave nothing to measure.
fn positive_integer_parser(max: u64) -> clap::builder::RangedU64ValueParser<usize> {
    clap::builder::RangedU64ValueParser::new().range(1..=max)
}

fn parse_size(text: &str) -> Result<usize, String> {
    parse_size_up_to(text, SIZE_BYTES_MAX)
}

fn parse_size_up_to(text: &str, max: u64) -> Result<usize, String> {
    let bytes = Quantity::Size.parse(text).map_err(|error| error.to_string())?;
    let size = usize::try_from(bytes).ok().filter(|_| (1..=max).contains(&bytes));
    size.ok_or_else(|| format!("{bytes} is not in 1..={max}"))
}

/// Batch size limit without `--batch-bytes`, in bytes.
const BATCH_BYTES_DEFAULT: usize = 256 << 10;
/// Linger time for sending only full batches: longer than any batch takes to fill.
const FULL_BATCH_LINGER: Duration = Duration::from_secs(30);
/// An upper bound on a record's overhead in the producer's buffer, in bytes.
const RECORD_OVERHEAD_BYTES: usize = 256;

impl ProduceArgs {
    /// Raises the number of records in flight to what full batches need: per partition, one batch in flight and one
    /// filling.
    fn effective_inflight(&self, requested: usize) -> usize {
        let Some(batch) = self.batch_bytes else { return requested };
        requested.max(2 * self.bed.partitions as usize * batch.div_ceil(self.bed.size.max(1)))
    }

    /// Returns a function from a sender to the partition of its next record; `None` leaves the choice to the key.
    fn partitioner(&self) -> impl Fn(usize) -> Option<u32> + use<> {
        let partitions = self.bed.partitions;
        let next = self.spread.then(|| Cell::new(0u32));
        let fills_batches = self.batch_bytes.is_some();
        move |task: usize| match &next {
            Some(next) => Some(next.replace((next.get() + 1) % partitions)),
            // The senders are spread evenly, so that each partition can fill its batches.
            None => fills_batches.then(|| u32::try_from(task).unwrap_or(0) % partitions),
        }
    }

    fn linger(&self) -> Duration {
        let default = if self.batch_bytes.is_some() { FULL_BATCH_LINGER } else { Duration::ZERO };
        self.linger_ms.map_or(default, Duration::from_millis)
    }
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    if !command.starts_nodes()
        && let Some(warning) = debug_build_warning(cfg!(debug_assertions), context.find_cluster()?.debug_build)
    {
        output::eprint_line(warning);
    }

    match command {
        Command::Produce(args) => context.run(run_produce, args).await,
        Command::Consume(args) => context.run(consume::run, args).await,
        Command::Group(args) => context.run(group::run, args).await,
        Command::Handlers(args) => context.run(handlers::run, args).await,
        Command::Work(args) => work::run(context, args).await,
        Command::Queues(args) => queues::run(context, args).await,
        Command::Moves(args) => context.run(moves::run, args).await,
        Command::Compaction(args) => context.run(compaction::run, args).await,
        Command::Acls(args) => acls::run(context, args).await,
        Command::Routing(args) => routing::run(context, args).await,
        Command::Quotas(args) => context.run(quotas::run, args).await,
        Command::Latency(args) => context.run(consume::run_latency, args).await,
    }
}

/// Returns a warning if the benchmark would measure unoptimized code, in this program or in the nodes of `dev`.
fn debug_build_warning(in_client: bool, in_nodes: bool) -> Option<String> {
    let subject = match (in_client, in_nodes) {
        (false, false) => return None,
        (true, false) => "this program is",
        (false, true) => "the cluster runs",
        (true, true) => "this program and the cluster are",
    };
    Some(format!(
        "warning: {subject} an unoptimized debug build, which is many times slower than a release; for meaningful \
         results, run both from `cargo install --locked --path .` or `cargo build --release`"
    ))
}

/// Runs [`with_temp_topics`] for one topic.
async fn with_temp_topic(
    client: &Client,
    setup: &SetupArgs,
    measure: impl AsyncFnOnce(TopicName, u32) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    let measure = async |topics: Vec<(TopicName, u32)>| measure(topics[0].0.clone(), topics[0].1).await;
    with_temp_topics(client, &[setup], measure).await
}

/// Creates a temporary topic for each setup, runs `measure` on their names and replication factors, and deletes them
/// whatever the result. A first signal aborts the measurement, a further one aborts a deletion.
async fn with_temp_topics(
    client: &Client,
    setups: &[&SetupArgs],
    measure: impl AsyncFnOnce(Vec<(TopicName, u32)>) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    let mut signals = ShutdownSignals::install()?;
    let admin = client.admin();
    let env = highwater_raft::env::Env::real();
    let names = setups.iter().map(|_| format!("bench-{:016x}", env.random_u64()).parse());
    let names: Vec<TopicName> = names.collect::<Result<_, _>>()?;

    // Signals do not interrupt the creation: a half-created topic could not be removed.
    let create = async {
        let mut topics = Vec::new();
        for (name, setup) in names.iter().zip(setups) {
            let topic = NewTopic::new(name.clone()).partitions(setup.partitions).replication_factor(setup.replicas);
            let created = admin.create_topic(topic).await.map_err(super::error_with_advice)?;
            topics.push((name.clone(), created.replication_factor));
        }
        anyhow::Ok(topics)
    };
    let mut result = match create.await {
        Ok(topics) => signals.run(measure(topics)).await.unwrap_or_else(|code| Ok(ExitCode::from(code))),
        Err(error) => Err(error),
    };

    for name in &names {
        let deleted = signals.run(delete_temp_topic(&admin, name)).await;
        if let Err(error) = deleted.unwrap_or_else(|_| Err(anyhow::anyhow!("interrupted by a signal"))) {
            output::eprint_line(format!(
                "error: failed to delete temporary topic {name}: {error:#}; \
                 delete it with `highwater topic delete {name}`"
            ));
            result = result.map(|_| ExitCode::FAILURE);
        }
    }
    result
}

/// Deletes the topic, if it was created.
async fn delete_temp_topic(admin: &Admin, name: &TopicName) -> anyhow::Result<()> {
    match admin.purge_topic(name).await {
        Err(error) if error.code() == Some(Code::UnknownTopic) => Ok(()),
        deleted => deleted.map_err(super::error_with_advice),
    }
}

/// Measurements taken before the first run.
struct Baseline {
    disk: DiskLatency,
    /// Highest resident memory of any node, in megabytes; absent if unknown.
    idle_rss_mb: Option<f64>,
    binary_mb: Option<f64>,
}

async fn run_produce(context: &CommandContext, client: &Client, args: ProduceArgs) -> anyhow::Result<ExitCode> {
    let peer_results = args.beside.as_deref().map(read_peer_results).transpose()?.unwrap_or_default();
    anyhow::ensure!(
        !args.costs || costs::Sample::read(&context.find_cluster()?).is_some(),
        "--costs cannot read the nodes' counters in /proc; run it on Linux against a running `highwater dev`"
    );
    let disk = args.bed.probe_disk(context)?;
    let idle_rss_mb = ResourceUsage::sample(&context.find_cluster()?).map(|usage| usage.node_rss_mb);
    let baseline = Baseline { disk, idle_rss_mb, binary_mb: usage::executable_size_mb() };

    with_temp_topic(client, &args.bed, async |topic: TopicName, replicas: u32| {
        let mut results = Vec::new();
        for (run, &requested) in (1..).zip(&args.inflight) {
            context.print_hint(|| {
                let runs = args.inflight.len();
                let records = output::pluralize(args.effective_inflight(requested) as u64, "record");
                format!("run {run} of {runs}: {records} in flight for {} s", args.warm + args.seconds)
            });
            let figures = measure_run(context, &args, client, (&topic, replicas), requested, &baseline).await?;
            if context.output == output::OutputFormat::Json {
                output::print_line(serde_json::to_string(&figures)?)?;
            }
            results.push(figures);
        }

        print_results(context, &args, &results, &peer_results, &baseline)?;
        Ok(report_failures(&results))
    })
    .await
}

/// Measures one run, with a fixed number of records in flight for a fixed time.
async fn measure_run(
    context: &CommandContext,
    args: &ProduceArgs,
    client: &Client,
    (topic, replicas): (&TopicName, u32),
    requested: usize,
    baseline: &Baseline,
) -> anyhow::Result<RunResult> {
    let inflight = args.effective_inflight(requested);
    let peer = "highwater".to_owned();
    let params = RunParams { peer, inflight, size: args.bed.size, partitions: args.bed.partitions, replicas };

    let buffer_bytes = (32 << 20).max(inflight * (args.bed.size + RECORD_OVERHEAD_BYTES));
    let producer = client.producer().batch_bytes(args.batch_bytes.unwrap_or(BATCH_BYTES_DEFAULT)).linger(args.linger());
    let producer = producer.buffer_bytes(buffer_bytes).build();
    let record = Record::new(topic.clone(), vec![b'x'; args.bed.size]);
    let sender = producer.clone();

    // The mean batch size counts all acknowledged records, warm-up included, because the client's batch counter does
    // too.
    let acknowledged = Rc::new(Cell::new(0u64));
    let batches_before = client.stats().batches_acknowledged;
    let acknowledged_total = acknowledged.clone();

    let next_partition = args.partitioner();
    let send = move |task: usize| {
        let mut record = record.clone().key(Bytes::copy_from_slice(&task.to_be_bytes()));
        record.partition = next_partition(task);
        let count = acknowledged.clone();
        load::publish(sender.clone(), record).map_ok(move |()| count.set(count.get() + 1))
    };

    let cluster = context.find_cluster()?;
    let cost_samples = Rc::new(RefCell::new(Vec::new()));
    let samples = args.costs.then(|| cost_samples.clone());
    let sample_usage = move || {
        if let Some(samples) = &samples {
            samples.borrow_mut().extend(costs::Sample::read(&cluster));
        }
        ResourceUsage::sample(&cluster)
    };
    let warm_up = Duration::from_secs(args.warm);
    let duration = Duration::from_secs(args.seconds);
    let flush = async {
        // Failures are counted by the tasks that await the receipts.
        let _ = producer.flush().await;
    };
    let mut result = load::run(params, warm_up, duration, sample_usage, flush, send).await;

    let batches = client.stats().batches_acknowledged - batches_before;
    let mean_batch_bytes = (acknowledged_total.get() * args.bed.size as u64) as f64 / batches.max(1) as f64;
    result.batch_bytes = Some(mean_batch_bytes);
    result.node_idle_rss_mb = baseline.idle_rss_mb;
    result.binary_mb = baseline.binary_mb;
    result.disk = Some(baseline.disk.clone());
    if let [before, after] = &cost_samples.take()[..] {
        let records = result.acks_per_s * duration.as_secs_f64();
        result.costs = (records > 0.0).then(|| after.costs_since(before, records));
    }

    producer.close().await.map_err(super::error_with_advice)?;
    Ok(result)
}

fn print_results(
    context: &CommandContext,
    args: &ProduceArgs,
    results: &[RunResult],
    peer_results: &[RunResult],
    baseline: &Baseline,
) -> anyhow::Result<()> {
    match context.output {
        output::OutputFormat::Table => {
            print_table(results.iter().chain(peer_results))?;
            output::print_line(args.bed.format_probe(&baseline.disk))?;
            if let Some((idle, binary)) = baseline.idle_rss_mb.zip(baseline.binary_mb) {
                output::print_line(format!("highest idle node memory: {idle:.0} MB; executable size: {binary:.1} MB"))?;
            }
            for costs in results.iter().filter_map(|result| Some(result.costs.as_ref()?.format(result.params.inflight)))
            {
                output::print_line(costs)?;
            }
        }
        // Highwater's own results were already printed after each run.
        output::OutputFormat::Json => {
            for result in peer_results {
                output::print_line(serde_json::to_string(result)?)?;
            }
        }
    }
    Ok(())
}

/// Reports failed records, which the results exclude, and returns the exit code.
fn report_failures(results: &[RunResult]) -> ExitCode {
    let Some(first) = results.iter().find_map(|row| row.first_error.as_ref()) else { return ExitCode::SUCCESS };
    let failed = output::pluralize(results.iter().map(|row| row.errors).sum(), "record");
    output::eprint_line(format!("error: {failed} failed; first error: {first}"));
    ExitCode::FAILURE
}

fn print_table<'a>(results: impl Iterator<Item = &'a RunResult>) -> anyhow::Result<()> {
    let columns = [
        "BROKER",
        "IN FLIGHT",
        "SIZE",
        "PARTITIONS",
        "REPLICAS",
        "ACKS/S",
        "MB/S",
        "P50 MS",
        "P99 MS",
        "P99.9 MS",
        "MAX MS",
        "GAP MS",
        "ERRORS",
        "CPU S/GB",
        "NODE MB",
        "BATCH KIB",
    ];

    let format_optional = |value: Option<f64>| value.map_or_else(|| "-".into(), |value| format!("{value:.1}"));
    let cells = results.map(|row| {
        vec![
            row.params.peer.clone(),
            row.params.inflight.to_string(),
            row.params.size.to_string(),
            row.params.partitions.to_string(),
            row.params.replicas.to_string(),
            format!("{:.0}", row.acks_per_s),
            format!("{:.1}", row.mb_per_s),
            format!("{:.2}", row.latency.p50_ms),
            format!("{:.2}", row.latency.p99_ms),
            format!("{:.2}", row.latency.p999_ms),
            format!("{:.1}", row.latency.max_ms),
            format!("{:.1}", row.gap_ms),
            row.errors.to_string(),
            format_optional(row.cpu_s_per_gb),
            format_optional(row.node_rss_mb),
            format_optional(row.batch_bytes.map(|bytes| bytes / 1024.0)),
        ]
    });

    output::print_line(output::format_table(&columns, cells))
}

fn read_peer_results(path: &Path) -> anyhow::Result<Vec<RunResult>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
    let lines = text.lines().filter(|line| line.starts_with('{'));
    lines.map(|line| serde_json::from_str(line).with_context(|| format!("invalid benchmark result: {line}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        args: ProduceArgs,
    }

    #[test]
    fn cli_bench_warning_says_whether_the_client_or_the_cluster_is_a_debug_build() {
        assert_eq!(debug_build_warning(false, false), None);
        assert!(debug_build_warning(true, false).unwrap().starts_with("warning: this program is an unoptimized"));
        assert!(debug_build_warning(false, true).unwrap().starts_with("warning: the cluster runs an unoptimized"));
    }

    fn parse_args(arguments: &[&str]) -> ProduceArgs {
        CommandLine::try_parse_from([&["bench"], arguments].concat()).map(|line| line.args).unwrap()
    }

    #[test]
    fn cli_bench_rejects_out_of_range_option_values() {
        for arguments in [
            ["--inflight", "0"],
            ["--inflight", "1,99999999999999999"],
            ["--seconds", "0"],
            ["--seconds", "18446744073709551615"],
            ["--warm", "18446744073709551615"],
            ["--size", "0"],
            ["--partitions", "0"],
            ["--batch-bytes", "0"],
        ] {
            assert!(CommandLine::try_parse_from([&["bench"], &arguments[..]].concat()).is_err(), "{arguments:?}");
        }
        assert_eq!((parse_args(&["--warm", "0"]).warm, parse_args(&["--inflight", "1,64"]).inflight), (0, vec![1, 64]));
    }

    #[test]
    fn cli_bench_raises_in_flight_limit_enough_to_fill_batches_of_the_requested_size() {
        let plain = parse_args(&["--partitions", "300"]);
        assert_eq!((plain.effective_inflight(1_000), plain.linger()), (1_000, Duration::ZERO));
        let full = parse_args(&["--partitions", "300", "--batch-bytes", "16384"]);
        assert_eq!((full.effective_inflight(1_000), full.linger()), (300 * 16 * 2, FULL_BATCH_LINGER));
        assert_eq!(parse_args(&["--batch-bytes", "16384"]).effective_inflight(1_000), 1_000);
    }

    #[test]
    fn cli_bench_moves_a_sender_to_other_partitions_only_with_spread() {
        let partitions = |arguments: &[&str]| [4usize; 4].map(parse_args(arguments).partitioner());
        assert_eq!(partitions(&["--partitions", "3"]), [None; 4]);
        assert_eq!(partitions(&["--partitions", "3", "--batch-bytes", "4096"]), [Some(1); 4]);
        assert_eq!(partitions(&["--partitions", "3", "--spread"]), [Some(0), Some(1), Some(2), Some(0)]);
    }

    #[test]
    fn cli_bench_parses_results_of_other_brokers_with_or_without_optional_fields() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("peers");
        let line = r#"{"peer":"nats","inflight":1,"size":1024,"partitions":1,"replicas":3,"acks_per_s":508.0,"mb_per_s":0.5,"p50_ms":1.9,"p99_ms":3.0,"p999_ms":4.0,"max_ms":9.0,"errors":0,"gap_ms":10.0"#;
        let disk = r#","batch_bytes":1024.0,"disk":{"p50_ms":0.18,"p99_ms":0.4}"#;
        std::fs::write(&path, format!("# made today\n{line}}}\n{line}{disk}}}\n")).unwrap();
        let results = read_peer_results(&path).unwrap();
        assert_eq!((results.len(), results[0].disk.is_none()), (2, true));
        // The rows are printed with the same keys as they were read with.
        assert!(serde_json::to_string(&results[1]).unwrap().contains(disk));
    }
}
