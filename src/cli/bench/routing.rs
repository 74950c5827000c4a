//! `bench routing`: producing through another node, against producing to the leader's listener. Only a program that
//! embeds a node can route, so this benchmark starts a cluster of its own.

use super::{
    INFLIGHT_MAX, SECONDS_MAX, debug_build_warning,
    load::{self, RunParams},
    parse_size, positive_integer_parser,
    report::{self, Samples, Target},
};
use crate::{CommandContext, error_with_advice, output, signals::ShutdownSignals};
use anyhow::Context as _;
use bytes::Bytes;
use highwater_client::{Client, NewTopic, Record};
use highwater_node::embed::LocalCluster;
use highwater_protocol::{tls, types::TopicName};
use std::{path::PathBuf, process::ExitCode, rc::Rc, time::Duration};

pub(super) const TOPIC: TopicName = TopicName::from_static("bench");
/// Time for which a producer runs before its records count.
const WARM_UP: Duration = Duration::from_millis(500);

/// Arguments of `bench routing`, which `bench acls` shares.
#[derive(clap::Args)]
pub(crate) struct RoutingArgs {
    /// Numbers of records in flight; one comparison for each
    #[arg(long, value_delimiter = ',', default_value = "1,64,1000", value_parser = positive_integer_parser(INFLIGHT_MAX))]
    pub(super) inflight: Vec<usize>,
    /// Size of each record's value, in bytes
    #[arg(long, default_value_t = 1024, value_parser = parse_size)]
    size: usize,
    /// Number of times that each producer runs; the medians are compared
    #[arg(long, default_value_t = 5, value_parser = positive_integer_parser(1_000))]
    pub(super) rounds: usize,
    /// Seconds to measure each time
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    pub(super) seconds: u64,
    /// Directory in which the nodes' temporary data directory is created
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
}

/// Runs the benchmark. A missed target is a result, not an error.
pub(super) async fn run(context: CommandContext, args: RoutingArgs) -> anyhow::Result<ExitCode> {
    with_cluster(&args, 3, async |cluster| measure(&context, &args, cluster).await).await
}

/// Starts a cluster in this process, runs `measure` on it, and deletes it whatever the result.
pub(super) async fn with_cluster(
    args: &RoutingArgs,
    nodes: u16,
    measure: impl AsyncFnOnce(&LocalCluster) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    if let Some(warning) = debug_build_warning(cfg!(debug_assertions), false) {
        output::eprint_line(warning);
    }
    let mut signals = ShutdownSignals::install()?;
    let directory = args.dir.join(format!("highwater-bench-{:016x}", highwater_raft::env::Env::real().random_u64()));
    std::fs::create_dir(&directory).with_context(|| format!("failed to create {}", directory.display()))?;

    let run_cluster = async {
        let cluster = LocalCluster::open(&directory, nodes).await.map_err(error_with_advice)?;
        let result = tokio::select! {
            biased;
            code = signals.recv() => Ok(ExitCode::from(code)),
            error = cluster.failed() => Err(error_with_advice(error)),
            result = Box::pin(measure(&cluster)) => result,
        };
        let stopped = cluster.shutdown().await.map_err(error_with_advice);
        result.and_then(|code| stopped.map(|()| code))
    };
    let result = Box::pin(run_cluster).await;
    std::fs::remove_dir_all(&directory).with_context(|| format!("failed to delete {}", directory.display()))?;
    result
}

async fn measure(context: &CommandContext, args: &RoutingArgs, cluster: &LocalCluster) -> anyhow::Result<ExitCode> {
    let nodes = cluster.nodes();
    let tls = tls::client_config(&tls::Roots::read(&cluster.ca())?, None)?;
    let direct = Client::connect([nodes[0].listeners()[0].to_string()], tls).await.map_err(error_with_advice)?;

    let mut rows = Vec::new();
    for &inflight in &args.inflight {
        context.print_hint(|| format!("producing with {inflight} in flight, direct and routed"));
        let mut samples = Samples::default();
        for _ in 0..args.rounds {
            let admin = direct.admin();
            admin.create_topic(NewTopic::new(TOPIC).partitions(1)).await.map_err(error_with_advice)?;
            samples.baselines.push(produce(&direct, args, inflight).await?);

            let leader = admin.describe_topic(&TOPIC).await.map_err(error_with_advice)?.partitions[0].leader;
            let follower = nodes.iter().find(|node| Some(node.id()) != leader).context("no follower")?;
            samples.values.push(produce(&follower.client(), args, inflight).await?);

            let is_same_leader = admin.describe_topic(&TOPIC).await?.partitions[0].leader == leader;
            anyhow::ensure!(is_same_leader, "the leader changed during the measurement; run it on an idle machine");
            admin.purge_topic(&TOPIC).await.map_err(error_with_advice)?;
        }

        let records = samples.values.iter().chain(&samples.baselines).sum::<f64>() * args.seconds as f64;
        let comparison = samples.compare("routed against direct", "records/s", Some(Target::RatioAtLeast(0.6)));
        #[allow(clippy::cast_possible_truncation, reason = "approximate value for display")]
        rows.push(comparison.into_row(format!("{inflight} in flight"), records as u64));
    }

    direct.disconnect().await;
    report::print(context.output, &rows)?;
    Ok(ExitCode::SUCCESS)
}

/// Runs the closed loop of `bench produce`, and returns its acknowledgements per second.
pub(super) async fn produce(client: &Client, args: &RoutingArgs, inflight: usize) -> anyhow::Result<f64> {
    let producer = Rc::new(client.producer().linger(Duration::ZERO).build());
    let value = Bytes::from(vec![b'x'; args.size]);
    let sender = producer.clone();
    let send = move |_| {
        let (producer, record) = (sender.clone(), Record::new(TOPIC, value.clone()));
        async move { producer.publish(record).await.map(drop).map_err(|error| error.to_string()) }
    };

    let params = RunParams { peer: String::new(), inflight, size: args.size, partitions: 1, replicas: 3 };
    let result = load::run(params, WARM_UP, Duration::from_secs(args.seconds), || None, async {}, send).await;
    producer.close().await.map_err(error_with_advice)?;
    match result.first_error {
        Some(error) => anyhow::bail!("a record failed: {error}"),
        None => Ok(result.acks_per_s),
    }
}
