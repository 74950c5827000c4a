//! `highwater topic move`: chooses the nodes of a topic's partitions.

use crate::{
    CommandContext,
    cluster::change::{self, ChangeOptions},
    error_with_advice,
};
use highwater_client::{Admin, ClusterChange, PartitionTarget};
use highwater_protocol::types::{NodeId, TopicName};
use std::{collections::BTreeSet, process::ExitCode};

/// Arguments of `highwater topic move`.
#[derive(clap::Args)]
pub(crate) struct MoveArgs {
    /// Topic name
    topic: TopicName,
    /// Partitions to move, separated by commas [default: all]
    #[arg(short, long = "partition", value_name = "PARTITIONS", value_delimiter = ',')]
    partitions: Vec<u32>,
    /// Nodes that are to host the partitions, separated by commas. The first is the preferred leader of the first
    /// partition; further partitions are spread over the nodes in turn
    #[arg(long, value_name = "NODES", value_delimiter = ',', required = true)]
    to: Vec<u32>,
    #[command(flatten)]
    options: ChangeOptions,
}

pub(super) async fn run(context: &CommandContext, args: MoveArgs) -> anyhow::Result<ExitCode> {
    change::run(context, args.options, async |admin| choose_targets(admin, &args).await).await
}

async fn choose_targets(admin: &Admin, args: &MoveArgs) -> anyhow::Result<ClusterChange> {
    let topic = admin.describe_topic(&args.topic).await.map_err(error_with_advice)?;
    let replicas = topic.replication_factor as usize;
    let mut partitions = BTreeSet::new();
    match &args.partitions[..] {
        [] => partitions.extend((0..).take(topic.partitions.len())),
        named => partitions.extend(named),
    }

    let repeated = args.to.iter().enumerate().find(|(i, node)| args.to[..*i].contains(node));
    if let Some((_, node)) = repeated {
        anyhow::bail!("--to names node {node} twice; name each node once");
    }
    // Every named node must get a replica: ignoring one would hide a mistake.
    anyhow::ensure!(
        (replicas..replicas + partitions.len()).contains(&args.to.len()),
        "topic {} has replication factor {replicas}, which does not fit the {} in --to; to change the factor, use \
         `highwater topic alter {} --replication-factor N`",
        topic.name,
        crate::output::pluralize(args.to.len() as u64, "node"),
        topic.name
    );

    let target = |(turn, partition): (usize, u32)| {
        let nodes = args.to.iter().cycle().skip(turn % args.to.len()).take(replicas).copied().map(NodeId).collect();
        PartitionTarget { topic: topic.id, partition, nodes }
    };
    Ok(ClusterChange::Move(partitions.into_iter().enumerate().map(target).collect()))
}
