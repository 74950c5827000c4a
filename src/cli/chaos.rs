//! `highwater chaos`: injects faults into real nodes under load, and prints the checker's verdict.

use super::{CommandContext, OutputFormat, output};
use crate::chaos::real::{self, Report};
use std::process::ExitCode;

pub(super) fn run(context: CommandContext, args: real::Args) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(
        args.scenario.is_none() || context.cluster.is_none(),
        "a scenario starts its own nodes; omit either the scenario or --cluster"
    );
    context.load_identity()?;

    let json = args.json || context.output == OutputFormat::Json;
    let args = real::Args { cluster: context.cluster, certificate: context.certificate, key: context.key, ..args };

    // Client warnings are expected while nodes fail, and would hide the progress.
    super::logs::init("error,openraft=off,highwater=off,highwater_raft=off");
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
