//! `highwater mirror`: copies topics from Kafka or from another Highwater cluster, and promotes the copies.

mod promote;
mod status;

use super::{
    CommandContext, await_response,
    cluster::moves::parse_throttle,
    error_with_advice,
    output::{self, format_table, pluralize},
};
use highwater_client::{Admin, Client, MirrorConfig, MirrorPlan, MirrorStatus, Promotion, PromotionMode};
use highwater_protocol::{construct, types::TopicName};
use serde::Serialize;
use std::process::ExitCode;

/// Subcommands of `highwater mirror`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List what a mirror would copy and what it would not, without creating it; exits with 1 if it cannot be created
    Check {
        /// Name of the mirror
        #[arg(default_value = "check")]
        name: String,
        #[command(flatten)]
        config: ConfigArgs,
    },
    /// Start copying topics, with their offsets, settings, group offsets and ACLs
    Create {
        /// Name of the mirror
        name: String,
        #[command(flatten)]
        config: ConfigArgs,
    },
    /// Change a mirror's URLs, topics or throttle
    Alter(AlterArgs),
    /// Show the lag and the problems of each topic; exits with 1 if there is a problem
    #[command(aliases = ["list", "ls"])]
    Status(status::Args),
    /// Stop copying; the topics stay read-only
    Pause {
        /// Name of the mirror
        name: String,
    },
    /// Continue a paused mirror, cancel a switchover, or acknowledge the losses that a running mirror reports
    Resume {
        /// Name of the mirror
        name: String,
    },
    /// Make the topics writable, once the source has stopped growing and everything is copied
    Promote {
        /// Name of the mirror
        name: String,
        /// Promote only these topics, separated by commas
        #[arg(long, value_name = "TOPICS", value_delimiter = ',')]
        topics: Vec<TopicName>,
        /// Fail over: promote without the source, and report what may be missing
        #[arg(long)]
        force: bool,
        /// Show the plan, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Exchange the roles of two Highwater clusters without losing anything; run it on the mirror
    Switchover {
        /// Name of the mirror
        name: String,
        /// Cancel the switchover once it has stopped writers for this long [default: 30s]
        #[arg(long, value_name = "DURATION", value_parser = super::time::parse_duration_ms)]
        timeout: Option<u64>,
        /// Show the plan, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Make topics equal to the source's again; the records that differ stay in TOPIC.unmirrored
    Resync {
        /// Name of the mirror
        name: String,
        /// The topics, separated by commas
        #[arg(long, value_name = "TOPICS", value_delimiter = ',', required = true)]
        topics: Vec<TopicName>,
    },
    /// Delete a mirror; its topics stay
    Delete {
        /// Name of the mirror
        name: String,
        /// Also if topics are not promoted; they become writable as they are
        #[arg(long)]
        force: bool,
    },
}

/// The config of a new mirror.
#[derive(clap::Args)]
pub(super) struct ConfigArgs {
    /// The source: kafka://HOST:PORT or highwater://HOST:PORT. The parameters ca, certificate, key, secret_file and
    /// token_file name files in each node's node.secrets_dir, as in
    /// kafka://HOST:PORT?ca=ca.pem&user=NAME&secret_file=password&mechanism=scram-sha-512
    #[arg(long, value_name = "URL")]
    from: String,
    /// Names of the topics, separated by commas; * stands for any text
    #[arg(long, value_name = "PATTERNS", value_delimiter = ',', required = true)]
    topics: Vec<String>,
    /// Names of the topics to leave out
    #[arg(long, value_name = "PATTERNS", value_delimiter = ',')]
    exclude: Vec<String>,
    /// Limit in bytes per second and node, as in 50MB or 1GiB
    #[arg(long, value_name = "RATE", value_parser = parse_throttle, default_value = "unlimited")]
    throttle: u64,
    /// URL at which a Highwater source reaches this cluster; with it, the source becomes the mirror after a promotion
    #[arg(long, value_name = "URL")]
    reverse: Option<String>,
    /// Copy no users, ACLs or quotas
    #[arg(long)]
    no_security: bool,
}

impl From<ConfigArgs> for MirrorConfig {
    fn from(ConfigArgs { from, topics, exclude, throttle, reverse, no_security }: ConfigArgs) -> Self {
        construct!(Self { exclude, throttle, reverse, skips_security: no_security, ..Self::new(from, topics) })
    }
}

/// Arguments of `highwater mirror alter`.
#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("changes").required(true).multiple(true)))]
pub(super) struct AlterArgs {
    /// Name of the mirror
    name: String,
    /// New URL of the same source
    #[arg(long, value_name = "URL", group = "changes")]
    from: Option<String>,
    /// New names or patterns of the topics; those that are mirrored already stay so
    #[arg(long, value_name = "PATTERNS", value_delimiter = ',', group = "changes")]
    topics: Option<Vec<String>>,
    /// New names or patterns of the topics to leave out; "" for none
    #[arg(long, value_name = "PATTERNS", value_delimiter = ',', group = "changes")]
    exclude: Option<Vec<String>>,
    /// Limit in bytes per second and node, as in 50MB or 1GiB; or `unlimited`
    #[arg(long, value_name = "RATE", value_parser = parse_throttle, group = "changes")]
    throttle: Option<u64>,
    /// URL at which a Highwater source reaches this cluster; "" for none
    #[arg(long, value_name = "URL", group = "changes")]
    reverse: Option<String>,
    /// Whether users, ACLs and quotas are copied from now on
    #[arg(long, value_name = "BOOL", group = "changes")]
    security: Option<bool>,
}

impl AlterArgs {
    fn apply(self, mut config: MirrorConfig) -> MirrorConfig {
        config.source = self.from.unwrap_or(config.source);
        config.topics = self.topics.unwrap_or(config.topics);
        config.exclude = self.exclude.unwrap_or(config.exclude);
        config.exclude.retain(|pattern| !pattern.is_empty());
        config.throttle = self.throttle.unwrap_or(config.throttle);
        config.reverse = self.reverse.or(config.reverse).filter(|url| !url.is_empty());
        config.skips_security = self.security.map_or(config.skips_security, |copies| !copies);
        config
    }
}

pub(super) async fn run(context: &CommandContext, client: &Client, command: Command) -> anyhow::Result<ExitCode> {
    let admin = &client.admin();
    let (name, action, result) = match command {
        Command::Check { name, config } => {
            let plan = await_response(admin.check_mirror(&name, config.into())).await.map_err(error_with_advice)?;
            let conclusion = format!("{} can be mirrored", pluralize(plan.topics.len() as u64, "topic"));
            return print_plan(context, &plan, &conclusion);
        }
        Command::Create { name, config } => {
            let plan = await_response(admin.create_mirror(&name, config.into())).await.map_err(error_with_advice)?;
            let conclusion = format!("created mirror {name}; `highwater mirror status` shows its lag");
            return print_plan(context, &plan, &conclusion);
        }
        Command::Resync { name, topics } => {
            let plan = await_response(admin.resync_mirror(&name, &topics)).await.map_err(error_with_advice)?;
            return print_plan(context, &plan, "the topics are copied again, as far as the source has them");
        }
        Command::Status(args) => return status::run(context, admin, args).await,
        Command::Promote { name, topics, force, dry_run } => {
            let mode = if force { PromotionMode::Forced } else { PromotionMode::Checked };
            return promote::run(context, admin, &name, construct!(Promotion { mode, topics, dry_run })).await;
        }
        Command::Switchover { name, timeout, dry_run } => {
            let promotion = construct!(Promotion { mode: PromotionMode::Switchover, dry_run, timeout_ms: timeout });
            return promote::run(context, admin, &name, promotion).await;
        }
        Command::Alter(args) => {
            let name = args.name.clone();
            let config = args.apply(find(admin, &name).await?.config);
            (name.clone(), "altered", await_response(admin.alter_mirror(&name, config)).await)
        }
        Command::Pause { name } => (name.clone(), "paused", await_response(admin.pause_mirror(&name)).await),
        Command::Resume { name } => (name.clone(), "resumed", await_response(admin.resume_mirror(&name)).await),
        Command::Delete { name, force } => {
            (name.clone(), "deleted", await_response(admin.delete_mirror(&name, force)).await)
        }
    };
    result.map_err(error_with_advice)?;
    context
        .output
        .print_value(&serde_json::json!({ "mirror": name, action: true }), || format!("{action} mirror {name}"))?;
    Ok(ExitCode::SUCCESS)
}

async fn find(admin: &Admin, name: &str) -> anyhow::Result<MirrorStatus> {
    let mirrors = await_response(admin.mirrors()).await.map_err(error_with_advice)?;
    let found = mirrors.into_iter().find(|mirror| mirror.name == name);
    found.ok_or_else(|| anyhow::anyhow!("mirror {name} does not exist; `highwater mirror status` lists the mirrors"))
}

#[derive(Serialize)]
struct PlanOutput<'a> {
    topics: Vec<status::TopicRow>,
    notes: &'a [String],
    blockers: &'a [String],
}

/// Prints a plan, and `conclusion` unless something blocks it.
fn print_plan(context: &CommandContext, plan: &MirrorPlan, conclusion: &str) -> anyhow::Result<ExitCode> {
    let value = PlanOutput {
        topics: plan.topics.iter().map(Into::into).collect(),
        notes: &plan.notes,
        blockers: &plan.blockers,
    };
    let conclusion = if plan.blockers.is_empty() { conclusion } else { "nothing has changed" };
    context.output.print_value(&value, || format_plan(plan) + conclusion)?;
    Ok(if plan.blockers.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn format_plan(plan: &MirrorPlan) -> String {
    let mut text = match &plan.topics[..] {
        [] => String::new(),
        topics if topics.iter().all(|topic| topic.partitions.is_empty()) => {
            let row =
                |topic: &highwater_client::MirroredTopic| vec![topic.name.clone(), topic.partition_count.to_string()];
            format_table(&["TOPIC", "PARTITIONS"], topics.iter().map(row)) + "\n\n"
        }
        topics => status::format_topics(topics) + "\n\n",
    };
    text += &format_lines("note", &plan.notes);
    text + &format_lines("blocked", &plan.blockers)
}

fn format_lines(label: &str, lines: &[String]) -> String {
    lines.iter().map(|line| format!("{label}: {}\n", output::escape(line))).collect()
}
