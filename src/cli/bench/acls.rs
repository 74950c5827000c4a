//! `bench acls`: producing with many enforced ACLs, against producing with none. It changes the security mode, so it
//! starts a node of its own.

use super::{
    positive_integer_parser,
    report::{self, Samples, Target},
    routing::{self, RoutingArgs, TOPIC},
};
use crate::{CommandContext, error_with_advice};
use highwater_client::{Admin, Client, NewTopic};
use highwater_node::embed::LocalCluster;
use highwater_protocol::{
    limits, tls,
    types::security::{Acl, Effect, Operation, PatternType, Principal, ResourceType, SecurityChange, SecurityMode},
};
use std::process::ExitCode;

/// Arguments of `bench acls`.
#[derive(clap::Args)]
pub(crate) struct AclsArgs {
    /// Number of ACLs, all of which belong to the producer's principal
    #[arg(long, default_value_t = 10_000, value_parser = positive_integer_parser(limits::ACLS_MAX as u64))]
    acls: usize,
    #[command(flatten)]
    load: RoutingArgs,
}

/// Runs the benchmark. A missed target is a result, not an error.
pub(super) async fn run(context: CommandContext, args: AclsArgs) -> anyhow::Result<ExitCode> {
    // Without replication, authorization has its largest share of a request's cost.
    routing::with_cluster(&args.load, 1, async |cluster| measure(&context, &args, cluster).await).await
}

async fn measure(context: &CommandContext, args: &AclsArgs, cluster: &LocalCluster) -> anyhow::Result<ExitCode> {
    let node = &cluster.nodes()[0];
    // ACLs do not apply to a client in the node's process, so only the administration goes that way.
    let admin = node.client().admin();
    let tls = tls::client_config(&tls::Roots::read(&cluster.ca())?, None)?;
    let acls = generate_acls(args.acls);

    let mut rows = Vec::new();
    for &inflight in &args.load.inflight {
        context.print_hint(|| format!("producing with {inflight} in flight, with {} ACLs and with none", args.acls));
        let mut samples = Samples::default();
        for round in 0..args.load.rounds {
            // Each side goes first in every other round.
            for is_enforced in [round % 2 == 1, round % 2 == 0] {
                set_enforced(&admin, &acls, is_enforced).await.map_err(error_with_advice)?;
                admin.create_topic(NewTopic::new(TOPIC).partitions(1)).await.map_err(error_with_advice)?;

                let client = Client::connect([node.listeners()[0].to_string()], tls.clone()).await;
                let client = client.map_err(error_with_advice)?;
                let rate = routing::produce(&client, &args.load, inflight).await?;
                let side = if is_enforced { &mut samples.values } else { &mut samples.baselines };
                side.push(rate);

                client.disconnect().await;
                admin.purge_topic(&TOPIC).await.map_err(error_with_advice)?;
            }
        }

        let records = samples.values.iter().chain(&samples.baselines).sum::<f64>() * args.load.seconds as f64;
        let comparison = samples.compare("with ACLs against none", "records/s", Some(Target::RatioAtLeast(0.97)));
        #[allow(clippy::cast_possible_truncation, reason = "approximate value for display")]
        rows.push(comparison.into_row(format!("{inflight} in flight"), records as u64));
    }

    report::print(context.output, &rows)?;
    Ok(ExitCode::SUCCESS)
}

/// Generates one ACL that allows writing to the topic, and others of all sorts whose names begin like the topic's.
fn generate_acls(count: usize) -> Vec<Acl> {
    let write = |pattern_type, name| {
        Acl::allow(Principal::Anonymous, Operation::Write, ResourceType::Topic, pattern_type, name)
    };
    let others = (1..count).map(|n| {
        let name = format!("{}{n}", &TOPIC.as_str()[..n % TOPIC.as_str().len()]);
        Acl { effect: Effect::ALL[n / 2 % 2], ..write(PatternType::ALL[n % 2], name) }
    });
    others.chain([write(PatternType::Prefixed, TOPIC.to_string())]).collect()
}

/// Creates and enforces the ACLs, or deletes them.
async fn set_enforced(admin: &Admin, acls: &[Acl], is_enforced: bool) -> highwater_protocol::Result<()> {
    let mode = if is_enforced { SecurityMode::Enforce } else { SecurityMode::Off };
    admin.alter_security(vec![SecurityChange::SetMode(mode)]).await?;
    let change = if is_enforced { SecurityChange::CreateAcl } else { SecurityChange::DeleteAcl };
    for chunk in acls.chunks(limits::SECURITY_CHANGES_MAX) {
        admin.alter_security(chunk.iter().cloned().map(change).collect()).await?;
    }
    Ok(())
}
