//! `highwater chaos`: injects faults into real nodes under load, and prints the checker's verdict.

use super::{CommandContext, OutputFormat, output};
use highwater_harness::real::{self, Report};
use std::process::ExitCode;

pub(super) fn run(context: CommandContext, mut args: real::Args) -> anyhow::Result<ExitCode> {
    if let Some(problem) = usage_error(&context, &args) {
        // Not exit code 1, which means that the run found anomalies.
        output::eprint_line(format!("error: {problem}"));
        return Ok(ExitCode::from(2));
    }

    let json = args.json || context.output == OutputFormat::Json;
    // A scenario's nodes have a new CA, so a certificate from the environment does not apply to them.
    if args.scenario.is_none() {
        let credentials = context.login.credentials_or_environment()?;
        let CommandContext { cluster, certificate, key, .. } = context;
        args = real::Args { cluster, certificate, key, credentials, ..args };
    }

    // Client warnings are expected while nodes fail, and would hide the progress.
    super::logs::init("error,openraft=off,highwater=off,highwater_raft=off", OutputFormat::Table);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let report = match tokio::task::LocalSet::new().block_on(&runtime, real::run(args))? {
        Ok(report) => report,
        Err(stopped) => {
            output::eprint_line("interrupted by a signal before the check completed");
            return Ok(ExitCode::from(stopped.code));
        }
    };

    // A closed pipe (`| head`) is ignored: the exit code is the verdict.
    let _ = output::print_line(if json { serde_json::to_string_pretty(&report)? } else { format_summary(&report) });
    Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn usage_error(context: &CommandContext, args: &real::Args) -> Option<&'static str> {
    if context.target != Default::default() {
        return Some("--server and --ca do not apply, because the nodes must run on this machine; use --cluster FILE");
    }
    if args.scenario.is_some() {
        return context.cluster.is_some().then_some("a scenario starts its own nodes; omit the scenario or --cluster");
    }
    (context.certificate.is_some() != context.key.is_some()).then_some("--certificate and --key must be given together")
}

fn format_summary(report: &Report) -> String {
    let mut lines: Vec<_> =
        report.not_applied.iter().map(|fault| format!("skipped on this machine: {fault}")).collect();
    lines.push(report.fault_summary());
    lines.extend(report.failures.iter().cloned());
    for anomaly in &report.evidence {
        lines.push(format!("{} in partition {}: {}", anomaly.kind, anomaly.partition, anomaly.evidence));
    }
    lines.push(report.summary_line());
    lines.join("\n")
}
