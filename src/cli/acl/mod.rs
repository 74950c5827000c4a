//! `highwater acl`: adds, removes and lists ACLs, and explains how they decide a request.

mod rules;

use super::{CommandContext, UsageError, error_with_advice, output::Row};
use highwater_client::{AccessExplanation, AccessStep, AccessTrace, Admin};
use highwater_protocol::{
    limits,
    types::security::{
        Acl, AclFilter, CLUSTER_NAME, Host, Operation, PatternFilter, Principal, ResourceType, SecurityMode, UserName,
    },
};
use rules::RuleArgs;
use serde::Serialize;
use std::process::ExitCode;

/// Subcommands of `highwater acl`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Allow or deny operations to a user, by role or one by one
    Add(RuleArgs),
    /// Remove the ACLs that `acl add` creates with the same options; exits with 1 if there are none
    #[command(alias = "rm")]
    Remove {
        #[command(flatten)]
        rules: RuleArgs,
        /// Remove all ACLs of the user
        #[arg(long, conflicts_with_all = [
            "roles", "operations", "topics", "groups", "prefixes", "topic_prefixes", "group_prefixes", "on_cluster",
            "transactional_ids", "transactional_id_prefixes", "host", "deny",
        ])]
        all: bool,
    },
    /// List ACLs
    #[command(alias = "ls")]
    List {
        /// Show only the ACLs that name this user
        #[arg(value_name = "USER")]
        principal: Option<Principal>,
        /// Show only the ACLs that cover this topic
        #[arg(long, value_name = "NAME", conflicts_with = "group")]
        topic: Option<String>,
        /// Show only the ACLs that cover this consumer group or work queue
        #[arg(long, value_name = "NAME")]
        group: Option<String>,
        /// Show only the ACLs that cover this transactional id
        #[arg(long, value_name = "ID", conflicts_with_all = ["topic", "group"])]
        transactional_id: Option<String>,
    },
    /// Show whether the ACLs allow an operation to a user, and which one decides; exits with 1 if they do not
    Explain(ExplainArgs),
}

#[derive(clap::Args)]
pub(super) struct ExplainArgs {
    /// User name; ANONYMOUS for a client without a login
    #[arg(value_name = "USER")]
    principal: Principal,
    /// read, write, create, delete, alter, describe, describe-configs or alter-configs
    operation: Operation,
    /// topic, group, transactional-id or cluster
    #[arg(value_name = "RESOURCE")]
    resource_type: ResourceType,
    /// Name of the topic, consumer group or work queue, or the transactional id
    name: Option<String>,
    /// IP address that the client connects from [default: ACLs for single addresses are ignored]
    #[arg(long, value_name = "IP")]
    host: Option<Host>,
    /// Group that the user's JWT lists; can be repeated
    #[arg(long = "member-of", value_name = "GROUP")]
    groups: Vec<UserName>,
}

#[derive(Serialize)]
struct AclRow {
    user: String,
    effect: &'static str,
    operation: &'static str,
    resource: &'static str,
    pattern: &'static str,
    name: String,
    host: String,
}

impl From<&Acl> for AclRow {
    fn from(acl: &Acl) -> Self {
        Self {
            user: label(&acl.principal),
            effect: acl.effect.name(),
            operation: acl.operation.name(),
            resource: acl.resource_type.name(),
            pattern: acl.pattern_type.name(),
            name: acl.name.clone(),
            host: acl.host.to_string(),
        }
    }
}

/// Returns a principal as the command line takes it.
fn label(principal: &Principal) -> String {
    if matches!(principal, Principal::Group(_)) { principal.to_string() } else { principal.name().to_owned() }
}

impl Row for AclRow {
    const COLUMNS: &'static [&'static str] = &["USER", "EFFECT", "OPERATION", "RESOURCE", "PATTERN", "NAME", "HOST"];

    fn cells(&self) -> Vec<String> {
        let Self { user, effect, operation, resource, pattern, name, host } = self;
        [user.as_str(), effect, operation, resource, pattern, name, host].map(str::to_owned).into()
    }
}

/// One right that the decision about a copy has looked up.
#[derive(Serialize)]
struct StepRow {
    operation: &'static str,
    resource: &'static str,
    name: String,
    reason: String,
    acl: Option<String>,
}

impl From<&AccessStep> for StepRow {
    fn from(step: &AccessStep) -> Self {
        Self {
            operation: step.operation.name(),
            resource: step.resource_type.name(),
            name: step.name.clone(),
            reason: step.reason.clone(),
            acl: step.acl.as_ref().map(Acl::to_string),
        }
    }
}

impl Row for StepRow {
    const COLUMNS: &'static [&'static str] = &["OPERATION", "RESOURCE", "NAME", "WHY", "ACL"];

    fn cells(&self) -> Vec<String> {
        let Self { operation, resource, name, reason, acl } = self;
        [*operation, resource, name, reason, acl.as_deref().unwrap_or("none")].map(str::to_owned).into()
    }
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Add(rules) => add(&context, rules.acls()?).await,
        Command::Remove { rules, all } => {
            let selected = if all { None } else { Some(rules.acls()?) };
            remove(&context, rules.principal, selected).await
        }
        Command::List { principal, topic, group, transactional_id } => {
            let resource = topic.map(|name| (ResourceType::Topic, name));
            let resource = resource.or(transactional_id.map(|id| (ResourceType::TransactionalId, id)));
            let (resource_type, name) = resource.or(group.map(|name| (ResourceType::Group, name))).unzip();
            let filter =
                AclFilter { principal, resource_type, name, pattern: PatternFilter::Match, ..AclFilter::default() };
            let acls = context.request(async |admin| admin.acls(filter).await);
            print_acls(&context, &acls.await?, "no such ACLs; add one with `highwater acl add`")?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Explain(args) => explain(&context, args).await,
    }
}

fn print_acls(context: &CommandContext, acls: &[Acl], empty_notice: &str) -> anyhow::Result<()> {
    context.output.print_rows(&acls.iter().map(AclRow::from).collect::<Vec<_>>(), empty_notice)
}

async fn add(context: &CommandContext, acls: Vec<Acl>) -> anyhow::Result<ExitCode> {
    let mode = context.with_admin(async |admin| {
        admin.create_acls(acls.clone()).await.map_err(error_with_advice)?;
        Ok(security_mode(admin).await)
    });
    let mode = mode.await?;

    print_acls(context, &acls, "")?;
    if let Some(mode) = mode.filter(|mode| *mode != SecurityMode::Enforce) {
        context.print_hint(|| format_mode_notice(mode));
    }
    Ok(ExitCode::SUCCESS)
}

async fn security_mode(admin: &Admin) -> Option<SecurityMode> {
    let explained = admin.explain_access(Principal::Anonymous, Host::Any, Operation::Alter, ResourceType::Cluster, "");
    explained.await.ok().map(|explanation| explanation.mode)
}

fn format_mode_notice(mode: SecurityMode) -> String {
    format!("note: the security mode is {mode}, so ACLs deny nothing yet; see `highwater security enforce`")
}

/// Removes the `selected` ACLs of a principal, or all of them, and prints those that existed.
async fn remove(
    context: &CommandContext,
    principal: Principal,
    selected: Option<Vec<Acl>>,
) -> anyhow::Result<ExitCode> {
    let filter = AclFilter { principal: Some(principal.clone()), ..AclFilter::default() };
    let removed = context.with_admin(async |admin| {
        let mut existing = admin.acls(filter).await.map_err(error_with_advice)?;
        existing.retain(|acl| selected.as_ref().is_none_or(|selected| selected.contains(acl)));

        // The list may come from a node that lags, so ACLs that it lacks are removed too.
        let mut doomed = selected.unwrap_or_else(|| existing.clone());
        // A `Deny` goes last, so that no step grants more than before.
        doomed.sort_by_key(|acl| std::cmp::Reverse(acl.effect));
        for acls in doomed.chunks(limits::SECURITY_CHANGES_MAX) {
            admin.delete_acls(acls.to_vec()).await.map_err(error_with_advice)?;
        }
        Ok(existing)
    });
    let removed = removed.await?;

    let user = label(&principal);
    anyhow::ensure!(!removed.is_empty(), "user {user} has no such ACL; see `highwater acl list`");
    print_acls(context, &removed, "")?;
    context.print_hint(|| "removed these ACLs".into());
    Ok(ExitCode::SUCCESS)
}

async fn explain(context: &CommandContext, args: ExplainArgs) -> anyhow::Result<ExitCode> {
    #[derive(Serialize)]
    struct Verdict {
        is_allowed: bool,
        is_user_disabled: bool,
        mode: &'static str,
        deciding_acl: Option<AclRow>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        derivation: Vec<StepRow>,
    }

    let ExplainArgs { principal, operation, resource_type, name, host, groups } = args;
    let (name, resource) = match (resource_type, name) {
        (ResourceType::Cluster, _) => (CLUSTER_NAME.to_owned(), "the cluster".to_owned()),
        (_, Some(name)) => (name.clone(), format!("{resource_type} {name:?}")),
        (_, None) => return Err(UsageError("the resource has no name; add it as the last argument").into()),
    };
    let explanation = context.request(async |admin| {
        admin.trace_access((principal.clone(), groups), host.unwrap_or_default(), operation, resource_type, &name).await
    });
    let AccessTrace { explanation, steps, .. } = explanation.await?;
    let AccessExplanation { mode, is_allowed, is_disabled, deciding } = explanation;
    let derivation = if steps.len() > 1 { steps.iter().map(StepRow::from).collect() } else { Vec::new() };

    let is_allowed = is_allowed && !is_disabled;
    let deciding_acl = deciding.as_ref().map(AclRow::from);
    let verdict = Verdict { is_allowed, is_user_disabled: is_disabled, mode: mode.name(), deciding_acl, derivation };
    let summary = match &deciding {
        _ if is_disabled => format!("denied: user {} is disabled", principal.name()),
        Some(acl) => format!("{} by this ACL: {acl}", if is_allowed { "allowed" } else { "denied" }),
        None if steps.len() > 1 => format!("denied: {principal} lacks a right that it needs to {operation} {resource}"),
        None => format!("denied: no ACL allows {principal} to {operation} {resource}"),
    };
    context.output.print_value(&verdict, || match verdict.derivation.is_empty() {
        true => summary,
        false => format!("{summary}\n{}", super::output::format_rows(&verdict.derivation)),
    })?;
    if mode != SecurityMode::Enforce {
        context.print_hint(|| format_mode_notice(mode));
    }
    Ok(if is_allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
