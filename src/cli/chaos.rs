//! `highwater chaos`: injects faults into real nodes under load, and prints the checker's verdict.

use super::{CommandContext, OutputFormat, output};
use highwater_harness::real::{self, Recovery, Report};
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
    if !report.recoveries.is_empty() {
        let columns = ["FAULT", "NODES", "KILLED", "LASTED", "WRITES", "WRITE GAP", "WRITABLE AFTER", "HEALTHY AFTER"];
        lines.push(output::format_table(&columns, report.recoveries.iter().map(recovery_cells)));
    }
    lines.push(report.fault_summary());
    lines.extend(report.failures.iter().cloned());
    for anomaly in &report.evidence {
        lines.push(format!("{} in partition {}: {}", anomaly.kind, anomaly.partition, anomaly.evidence));
    }
    lines.push(report.summary_line());
    lines.join("\n")
}

fn recovery_cells(recovery: &Recovery) -> Vec<String> {
    let seconds = |ms: u128| format!("{}.{} s", ms / 1_000, ms / 100 % 10);
    let or_never = |ms: Option<u128>| ms.map_or_else(|| "never".into(), seconds);
    let list =
        |nodes: &[u32]| output::or_dash(nodes.iter().map(u32::to_string).reduce(|all, node| format!("{all} {node}")));

    let impact = &recovery.impact;
    let writes = match (impact.stalled.len(), impact.without_majority.len()) {
        (0, 0) => "continued".into(),
        (0, count) => format!("no majority in {count}"),
        (count, _) => format!("stalled in {count}"),
    };
    vec![
        recovery.fault.to_string(),
        list(&recovery.nodes),
        list(&impact.killed),
        seconds(impact.lasted_ms),
        writes,
        output::or_dash(impact.write_gap_ms.map(seconds)),
        or_never(recovery.writable_after_ms),
        or_never(recovery.healthy_after_ms),
    ]
}
