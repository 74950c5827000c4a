//! `highwater doctor`: checks a machine against a node's config, before the node's first start or while it runs.
//!
//! **Invariants**
//! - It contacts only the addresses in the config and those of `--server`.
//! - It leaves no file behind, and never opens the node's data.

mod bucket;
mod certificates;
mod clocks;
mod disk;
mod limits;
mod network;
mod paths;

pub(crate) use certificates::unusable_files;

use super::{
    CommandContext,
    output::{self, OutputFormat, Row},
    waiting,
};
use highwater_broker::config::Config;
use highwater_raft::env::Env;
use serde::Serialize;
use std::{path::PathBuf, process::ExitCode};

/// Arguments of `doctor`.
#[derive(clap::Args)]
pub(super) struct Args {
    /// The node's config file, as for `serve` [default: that of --cluster]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    /// The check cannot be made here or now.
    Skipped,
    /// The node works, but more slowly or less safely than it could.
    Warning,
    /// The node will not start, or not work.
    Failed,
}

impl Status {
    fn from_conditions(has_failed: bool, needs_warning: bool) -> Self {
        match (has_failed, needs_warning) {
            (true, _) => Self::Failed,
            (false, true) => Self::Warning,
            (false, false) => Self::Ok,
        }
    }
}

/// The result of one check.
#[derive(Debug, Serialize)]
struct Finding {
    check: String,
    status: Status,
    found: String,
    wanted: String,
    /// What to do; absent if the check passed.
    remedy: Option<String>,
}

/// A check that has no result yet.
struct Check {
    name: String,
    wanted: String,
}

impl Check {
    fn new(name: impl Into<String>, wanted: impl Into<String>) -> Self {
        Self { name: name.into(), wanted: wanted.into() }
    }

    fn result(self, status: Status, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
        let remedy = (status != Status::Ok).then(|| remedy.into());
        Finding { check: self.name, status, found: found.into(), wanted: self.wanted, remedy }
    }

    fn passed(self, found: impl Into<String>) -> Finding {
        self.result(Status::Ok, found, "")
    }
}

impl Row for Finding {
    const COLUMNS: &'static [&'static str] = &["CHECK", "STATUS", "FOUND", "WANTED"];
    fn cells(&self) -> Vec<String> {
        let status = format!("{:?}", self.status).to_lowercase();
        vec![self.check.clone(), status, self.found.clone(), self.wanted.clone()]
    }
}

pub(super) async fn run(context: CommandContext, args: Args) -> anyhow::Result<ExitCode> {
    let config = super::config::load_with_environment(args.config.as_deref().or(context.cluster.as_deref()))?;
    let findings = waiting::with_wait_notice(|| Some("running the checks".into()), examine(&context, &config)).await;

    context.output.print_rows(&findings, "")?;
    if context.output == OutputFormat::Table {
        // Remedies are too long for a column.
        let remedy = |finding: &Finding| Some(format!("\n{}: {}", finding.check, finding.remedy.as_ref()?));
        let remedies: String = findings.iter().filter_map(remedy).collect();
        output::print_result(if remedies.is_empty() { "\nAll checks passed." } else { remedies.as_str() })?;
    }

    let has_failed = findings.iter().any(|finding| finding.status == Status::Failed);
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

async fn examine(context: &CommandContext, config: &Config) -> Vec<Finding> {
    let env = Env::real();
    let mut findings = limits::check(config);
    findings.extend(disk::check(config));
    findings.extend(bucket::check(config, &env).await);

    let credentials = certificates::load_credentials(config, &env);
    findings.extend(certificates::check(config, credentials.as_ref().err(), env.now_ms()));

    let is_running = network::is_peer_port_in_use(config);
    let clocks = clocks::read(context, config, is_running).await;
    let members = clocks.as_ref().ok().map(clocks::NodeClocks::nodes);
    findings.extend(network::check(config, credentials.ok().as_ref(), is_running, members.as_deref()).await);
    findings.extend(network::seeds(config, members.as_deref()));
    findings.extend(clocks.iter().flat_map(|clocks| &clocks.paths).map(paths::check));
    findings.extend(clocks::check(clocks));
    findings
}
