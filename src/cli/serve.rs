//! `highwater serve`: runs one node from its config file. SIGTERM drains it (leaderships move to other nodes, requests
//! in flight complete), SIGINT stops it at once; both close the log cleanly and give exit code 0. A failure of the
//! node, even during shutdown, gives exit code 1. SIGHUP reloads certificates and credential files.

use super::{
    audit_file::AuditFile,
    logs,
    output::{self, OutputFormat},
};
use anyhow::Context as _;
use highwater_broker::config::{Config, Variables};
use highwater_node::{Node, NodeError};
use std::{
    os::{fd::AsFd as _, unix::fs::PermissionsExt as _},
    path::{Path, PathBuf},
    pin::pin,
    process::ExitCode,
};
use tokio::{
    io::AsyncReadExt as _,
    net::unix::pipe,
    signal::unix::{SignalKind, signal},
};

/// The log filter, unless `RUST_LOG` is set.
pub const LOG_FILTER_DEFAULT: &str = "info,openraft=error";

/// Arguments of `serve`.
#[derive(Default, clap::Args)]
pub(super) struct Args {
    /// The node's config file; HIGHWATER__SECTION__KEY variables override its keys, and may replace it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Accept nodes whose data directory was rolled back to an older copy; use for a single start after restoring the
    /// cluster from backups
    #[arg(long)]
    accept_older_copies: bool,
    /// Append the audit log to this file, as one JSON object per line, instead of the node's log
    #[arg(long, value_name = "FILE", env = "HIGHWATER_AUDIT_LOG")]
    audit_log: Option<PathBuf>,
    /// Stop immediately when stdin closes; the supervisor keeps that pipe open while it runs
    #[arg(long, hide = true)]
    supervised: bool,
    /// Record the node's internal events in this file, for `highwater chaos`
    #[arg(long, hide = true, value_name = "FILE")]
    facts: Option<PathBuf>,
}

/// Runs a node from its config file and the `HIGHWATER__*` environment variables, until a signal or a failure stops
/// it.
///
/// # Errors
/// When the config file is invalid, the node cannot start, or the node fails while running.
pub fn serve(config: &Path) -> anyhow::Result<ExitCode> {
    run_node(&Args { config: Some(config.into()), ..Args::default() }, OutputFormat::Table)
}

pub(super) fn run(args: &Args, format: OutputFormat) -> anyhow::Result<ExitCode> {
    if format == OutputFormat::Table {
        return run_node(args, format);
    }

    // Panics and the error that ends the node belong to the log too, whatever its filter.
    let log_error = |message: String| output::eprint_json(logs::json_line(tracing::Level::ERROR, &message));
    std::panic::set_hook(Box::new(move |panic| {
        let backtrace = std::backtrace::Backtrace::capture();
        match backtrace.status() {
            std::backtrace::BacktraceStatus::Captured => log_error(format!("{panic}\n{backtrace}")),
            _ => log_error(panic.to_string()),
        }
    }));
    Ok(run_node(args, format).unwrap_or_else(|error| {
        log_error(format!("{error:#}"));
        super::exit_code_for(&error)
    }))
}

fn run_node(args: &Args, format: OutputFormat) -> anyhow::Result<ExitCode> {
    // The node has threads of its own; this one waits for signals.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // A SIGHUP that arrives while the node starts takes effect afterwards.
    let mut reload = runtime.block_on(async { signal(SignalKind::hangup()) })?;

    let config = super::config::load_with_environment(args.config.as_deref())?;
    match &args.facts {
        Some(path) => highwater_harness::recorder::install(path, LOG_FILTER_DEFAULT)?,
        None => {
            let audit = args.audit_log.as_deref().map(AuditFile::open).transpose()?;
            logs::init_with_audit_file(LOG_FILTER_DEFAULT, format, audit);
        }
    }

    let variables = Variables::from_environment();
    if !variables.is_empty() {
        let variables = variables.names().collect::<Vec<_>>().join(",");
        tracing::info!(variables, "config keys set by the environment");
    }

    // Supervised nodes get no warning: those of `dev` share one machine and one certificate directory.
    if let Some(keys) = find_other_private_keys(&config).filter(|_| !args.supervised) {
        tracing::warn!(
            keys,
            "private keys of the CA or other nodes found next to this node's key: anyone who can read this disk can \
             impersonate them; if the nodes run on separate machines, keep only the files that `highwater cert node` \
             lists for this node"
        );
    }

    // Group permissions are not checked: keys are commonly shared with a service account through the file's group.
    if std::fs::metadata(&config.tls.key).is_ok_and(|key| key.permissions().mode() & 0o004 != 0) {
        let path = config.tls.key.display();
        tracing::warn!(%path, "private key is world-readable; restrict it with chmod 600");
    }

    highwater_raft::disk::raise_files_limit();
    runtime.block_on(async {
        let mut drain = signal(SignalKind::terminate())?;
        let mut stop = signal(SignalKind::interrupt())?;
        let supervisor_pipe = args.supervised.then(open_supervisor_pipe).transpose()?;
        let node = Node::builder(config.clone())
            .unfiltered_log()
            .accept_older_copies(args.accept_older_copies)
            // `dev` starts all nodes of its cluster together.
            .listen_before_founding(!args.supervised)
            .start()
            .await
            .map_err(super::error_with_advice)?;

        let reload_on_signal = async {
            while reload.recv().await.is_some() {
                node.reload_credentials();
            }
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            _ = drain.recv() => {
                tracing::info!("draining; send a second signal to stop immediately");
                let second_signal = async {
                    tokio::select! {
                        _ = drain.recv() => {}
                        _ = stop.recv() => {}
                    }
                };
                shut_down(&node, second_signal).await
            }
            _ = stop.recv() => node.stop().await,
            () = super::huge_pages::regulate(&node) => unreachable!("it never returns"),
            () = wait_for_pipe_close(supervisor_pipe) => {
                tracing::warn!("supervisor exited; stopping the node");
                node.stop().await
            }
            result = node.run() => result,
            never = reload_on_signal => never,
        };

        result.map(|()| ExitCode::SUCCESS).map_err(super::error_with_advice)
    })
}

/// Lists private keys of the CA or of other nodes that are in the same directory as this node's key.
fn find_other_private_keys(config: &Config) -> Option<String> {
    let own_key = config.tls.key.file_name()?;
    let dir = config.tls.key.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let names = std::fs::read_dir(dir).ok()?.filter_map(|file| file.ok()?.file_name().into_string().ok());
    let is_key = |name: &String| name == "ca.key" || (name.starts_with("node-") && name.ends_with(".key"));
    let mut others: Vec<_> = names.filter(|name| is_key(name) && own_key != name.as_str()).collect();
    others.sort();
    (!others.is_empty()).then(|| others.join(", "))
}

/// Opens stdin as a pipe whose closing shows that the supervisor has exited. This way needs neither a parent-death
/// signal nor a thread.
fn open_supervisor_pipe() -> anyhow::Result<pipe::Receiver> {
    let stdin = std::io::stdin().as_fd().try_clone_to_owned()?;
    pipe::Receiver::from_owned_fd(stdin).context("--supervised requires stdin to be a pipe")
}

/// Resolves when the writing end of the pipe is closed.
async fn wait_for_pipe_close(supervisor_pipe: Option<pipe::Receiver>) {
    let Some(mut supervisor_pipe) = supervisor_pipe else { return std::future::pending().await };
    while matches!(supervisor_pipe.read(&mut [0; 64]).await, Ok(1..)) {}
}

/// Drains the node, and switches to an immediate stop when `force_stop` resolves.
async fn shut_down(node: &Node, force_stop: impl Future<Output = ()>) -> Result<(), NodeError> {
    let mut drained = pin!(node.shutdown());
    tokio::select! {
        biased;
        () = force_stop => {}
        result = &mut drained => return result,
    }
    // The drain is still polled beside the stop: only it can finish closing what it has begun to close.
    tokio::select! {
        biased;
        result = drained => result,
        result = node.stop() => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_serve_detects_private_keys_of_ca_and_other_nodes_next_to_its_own_key() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.tls.key = dir.path().join("node-1.key");
        let touch = |name: &str| std::fs::write(dir.path().join(name), "").unwrap();
        let _ = ["node-1.key", "node-1.pem", "node-2.pem", "ca.pem", "client-shop.key"].map(touch);
        assert_eq!(find_other_private_keys(&config), None);
        let _ = ["node-2.key", "ca.key"].map(touch);
        assert_eq!(find_other_private_keys(&config).unwrap(), "ca.key, node-2.key");
    }
}
