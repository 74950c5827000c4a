//! The `highwater` command line.
//!
//! **Owns:** the arguments, the output and the exit code of every command. Output is a table or lines for people, or
//! JSON (`-o json`) for machines; hints about the next step go to stderr.
//!
//! **May use:** every other crate. But its commands use the public client, as any program could; only `serve`, `dev`,
//! `cert`, `config`, `doctor` and some benchmarks work directly with nodes, certificates and config files.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "the CLI prints its results to stdout")]
#![deny(clippy::print_stderr, reason = "eprintln! panics if stderr is closed; use output::eprint_line")]

mod acl;
mod archive;
mod audit_file;
mod backup;
mod bench;
mod cert;
mod chaos;
mod client;
mod cluster;
mod config;
mod consume;
mod dev;
mod dlq;
mod doctor;
mod filter;
mod generate;
mod group;
mod huge_pages;
mod log_filter;
mod login;
mod logs;
mod mirror;
mod output;
mod produce;
mod quota;
mod record;
mod repair;
mod schedule;
mod security;
mod serve;
mod set_aside;
mod signals;
mod suggestions;
mod target;
mod time;
mod topic;
mod transaction;
mod user;
mod waiting;
mod why;
mod work;

pub use cert::create_certificates;
pub use highwater_client::locator::{ClusterFile, ClusterNode, DEV_CLUSTER_FILE, is_ready};
pub use highwater_harness::real::find_cluster_file;
pub use serve::{LOG_FILTER_DEFAULT, serve};

use clap::{Parser, Subcommand};
use highwater_client::{Admin, Client};
use highwater_protocol::{
    advice::{self, Advice},
    tls::Identity,
};
use output::OutputFormat;
use std::{
    ffi::OsString,
    path::PathBuf,
    process::{ExitCode, Termination},
};
use target::ServerOptions;

/// Help heading that separates the global options from a command's own.
const GLOBAL_OPTIONS: &str = "Global options";

/// Environment variable with the path of the client's private key inside a command that `highwater work` runs. The
/// usual `HIGHWATER_KEY` holds the record's key there.
const JOB_CLIENT_KEY_ENV: &str = "HIGHWATER_CLIENT_KEY";

fn client_key_env() -> &'static str {
    highwater_client::locator::Environment::of_process().key_variable()
}

/// A message broker with replicated streams that never lose an acknowledged record.
#[derive(Parser)]
#[command(name = "highwater", version, propagate_version = true, max_term_width = 110)]
struct Args {
    #[command(flatten)]
    context: CommandContext,
    #[command(subcommand)]
    command: Command,
}

/// The options common to all client commands.
#[derive(clap::Args)]
pub(crate) struct CommandContext {
    /// Cluster to use: addresses, a highwater:// URL, a `dev.toml`, a node's config file or @PROFILE [default:
    /// $HIGHWATER_CLUSTER, then ./highwater-dev/dev.toml]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "CLUSTER")]
    cluster: Option<PathBuf>,
    #[command(flatten)]
    target: ServerOptions,
    /// Client certificate, for clusters that require one
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "FILE", env = "HIGHWATER_CERTIFICATE")]
    certificate: Option<PathBuf>,
    /// Private key for --certificate
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "FILE", env = client_key_env())]
    key: Option<PathBuf>,
    #[command(flatten)]
    login: login::LoginOptions,
    /// Output format
    #[arg(short, long, global = true, help_heading = GLOBAL_OPTIONS, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

#[derive(Subcommand)]
enum Command {
    /// Start a local development cluster; Ctrl-C stops it
    Dev(dev::Args),
    /// Run one node from its config file; with `-o json` it logs JSON
    Serve(serve::Args),
    /// Check this machine's limits, disk, certificates, network and clock against a node's config; exits with 1 if a
    /// check fails
    Doctor(doctor::Args),
    /// Validate config files, derive one for another node, or print a template
    #[command(subcommand)]
    Config(config::Command),
    /// Create a certificate authority, and certificates for nodes and clients
    #[command(subcommand)]
    Cert(cert::Command),
    /// Create, list, describe, alter and delete topics
    #[command(subcommand)]
    Topic(topic::Command),
    /// Send lines from stdin or a file to a topic
    Produce(produce::Args),
    /// Print a topic's records, optionally as a member of a consumer group
    Consume(consume::Args),
    /// Print the records that have a key or an id, the newest first
    Find(consume::find::Args),
    /// Run a command for each record of a work queue
    Work(work::Args),
    /// List, show, replay and purge the dead letters of a work queue or a RocketMQ consumer group
    #[command(subcommand)]
    Dlq(dlq::Command),
    /// List and cancel records scheduled for later delivery
    #[command(subcommand)]
    Schedule(schedule::Command),
    /// Show the state of one record in each consumer group and work queue that reads its topic
    Why(why::Args),
    /// List, describe, reset and delete consumer groups; list and describe work queues
    #[command(subcommand)]
    Group(group::Command),
    /// List and describe transactions
    #[command(subcommand)]
    Transaction(transaction::Command),
    /// Copy topics from Kafka or another Highwater cluster at the same offsets, and fail over to the copies
    #[command(subcommand)]
    Mirror(mirror::Command),
    /// Restore a cluster from the bucket of its tiered topics
    #[command(subcommand)]
    Archive(archive::Command),
    /// Show the cluster's state; drain and remove nodes, and rebalance replicas
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Create, list and delete users, and manage their passwords and tokens
    #[command(subcommand)]
    User(user::Command),
    /// Show and set whether the cluster enforces its ACLs; back up users, ACLs and quotas
    #[command(subcommand)]
    Security(security::Command),
    /// Add, remove, list and explain the access control lists (ACLs) that say what each user may do
    #[command(subcommand)]
    Acl(acl::Command),
    /// Limit the bytes, requests and connections of users and client ids
    #[command(subcommand)]
    Quota(quota::Command),
    /// List the connected clients and what each uses, or close their connections
    #[command(subcommand)]
    Client(client::Command),
    /// Show Raft groups that have lost their majority, and on confirmation continue from the surviving replicas
    Repair(repair::Args),
    /// Benchmark a cluster: produce, consume, latency, work
    #[command(subcommand)]
    Bench(bench::Command),
    /// Kill nodes under load, and check that no acknowledged record is lost
    Chaos(Box<highwater_harness::real::Args>),
    /// Generate shell completions or man pages
    #[command(subcommand)]
    Generate(generate::Command),
}

impl CommandContext {
    /// Connects a client for the duration of `requests`, and prints a notice if they take long.
    async fn with_client<T>(&self, requests: impl AsyncFnOnce(&Client) -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.with_connection(async |client| await_response(requests(client)).await).await
    }

    /// Like [`with_client`](Self::with_client), for admin requests.
    async fn with_admin<T>(&self, requests: impl AsyncFnOnce(&Admin) -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.with_client(async |client| requests(&client.admin()).await).await
    }

    /// Like [`with_client`](Self::with_client), for a single admin request. Its error gets advice.
    async fn request<T, E: Advice + std::error::Error>(
        &self,
        request: impl AsyncFnOnce(Admin) -> Result<T, E>,
    ) -> anyhow::Result<T> {
        self.with_client(async |client| request(client.admin()).await.map_err(error_with_advice)).await
    }

    /// Like [`with_client`](Self::with_client), for commands that report their own progress.
    async fn with_connection<T>(&self, command: impl AsyncFnOnce(&Client) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let client = self.connect().await?;
        let result = Box::pin(command(&client)).await;
        client.disconnect().await;
        result
    }

    /// Runs `command` with a client, which is disconnected whatever the result.
    async fn run<A, T>(
        &self,
        command: impl AsyncFnOnce(&Self, &Client, A) -> anyhow::Result<T>,
        args: A,
    ) -> anyhow::Result<T> {
        self.with_connection(async |client| command(self, client, args).await).await
    }

    /// Connects a client to the cluster.
    async fn connect(&self) -> anyhow::Result<Client> {
        self.connect_with(Client::builder()).await
    }

    /// Loads the client's certificate and key, if given.
    fn load_identity(&self) -> anyhow::Result<Option<Identity>> {
        match (&self.certificate, &self.key) {
            (None, None) => Ok(None),
            (Some(certificate), Some(key)) => Identity::read(certificate, key).map(Some).map_err(error_with_advice),
            (Some(_), None) => anyhow::bail!("a client certificate requires its private key; add --key FILE"),
            (None, Some(_)) => anyhow::bail!("a private key requires its client certificate; add --certificate FILE"),
        }
    }

    /// Prints a hint for a human reader, unless the output is JSON.
    fn print_hint(&self, text: impl FnOnce() -> String) {
        if self.output == OutputFormat::Table {
            output::eprint_line(text());
        }
    }
}

/// Returns the definition of the command line, from which completions, man pages and the reference are generated.
pub fn command() -> clap::Command {
    <Args as clap::CommandFactory>::command()
}

/// Runs the command line; the exit code is 0 on success, 1 on failure, 2 for a usage error.
pub fn main() -> ExitCode {
    huge_pages::forbid();
    run(std::env::args_os())
}

/// Like [`main`], with the given arguments. The first is the program's name.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    parse_and_run(args.into_iter().collect())
}

/// Not generic, so that a crate that calls [`run`] does not compile every command again.
fn parse_and_run(args: Vec<OsString>) -> ExitCode {
    if let Some(code) = work::run_if_helper_process() {
        return code;
    }

    let args = Args::try_parse_from(args).unwrap_or_else(|error| suggestions::add_suggestion(error).exit());
    let Args { context, command } = args;

    let result = match command {
        Command::Dev(args) => block_on(dev::run(args)),
        Command::Serve(args) => serve::run(&args, context.output),
        Command::Doctor(args) => block_on(doctor::run(context, args)),
        Command::Config(command) => config::run(context.output, command),
        Command::Cert(command) => cert::run(context.output, command),
        Command::Topic(command) => block_on(topic::run(context, command)),
        Command::Produce(args) => block_on(produce::run(context, args)),
        Command::Find(args) => block_on(consume::find::run(context, args)),
        Command::Consume(args) => block_on(consume::run(context, args)),
        Command::Work(args) => block_on(work::run(context, args)),
        Command::Dlq(command) => block_on(dlq::run(context, command)),
        Command::Schedule(command) => block_on(schedule::run(context, command)),
        Command::Why(args) => block_on(why::run(context, args)),
        Command::Group(command) => block_on(group::run(context, command)),
        Command::Mirror(command) => block_on(context.run(mirror::run, command)),
        Command::Archive(command) => block_on(context.run(archive::run, command)),
        Command::Transaction(command) => block_on(transaction::run(context, command)),
        Command::Cluster(command) => block_on(cluster::run(context, command)),
        Command::Acl(command) => block_on(acl::run(context, command)),
        Command::Quota(command) => block_on(quota::run(context, command)),
        Command::Client(command) => block_on(client::run(context, command)),
        Command::User(command) => block_on(user::run(context, command)),
        Command::Security(command) => block_on(security::run(context, command)),
        Command::Repair(args) => block_on(repair::run(context, args)),
        Command::Bench(command) => {
            if command.starts_nodes() {
                // Nodes warn of their missing peers while a cluster starts and stops.
                logs::init("error", OutputFormat::Table);
            }
            block_on(bench::run(context, command))
        }
        Command::Chaos(args) => chaos::run(context, *args),
        Command::Generate(command) => generate::run(command),
    };

    match result {
        Ok(code) => code,
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            output::eprint_line(format!("error: {error:#}"));
            exit_code_for(&error)
        }
    }
}

/// A usage error that the parser cannot detect, because it depends on the environment.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct UsageError(&'static str);

fn exit_code_for(error: &anyhow::Error) -> ExitCode {
    ExitCode::from(if error.is::<UsageError>() { 2 } else { 1 })
}

/// Parses an argument of the form `NAME=VALUE`.
fn parse_name_value(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("expected NAME=VALUE, got {text:?}"))?;
    Ok((name.into(), value.into()))
}

/// Converts an error, with its advice (what to do about it) appended to its message.
pub(crate) fn error_with_advice(error: impl Advice + std::error::Error) -> anyhow::Error {
    anyhow::anyhow!(advice::message_with_advice(error))
}

/// Whether the error is a pipe closed by its reader (`| head`), which is not a failure.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<std::io::Error>())
        .any(|io| io.kind() == std::io::ErrorKind::BrokenPipe)
}

/// Runs a command. One that has no exit codes of its own returns `()`.
fn block_on<T: Termination>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<ExitCode> {
    logs::init("warn", OutputFormat::Table);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(command).map(T::report)
}

/// Awaits a request to the cluster, printing a notice if it takes long.
async fn await_response<T>(request: impl Future<Output = T>) -> T {
    waiting::with_wait_notice(|| Some("waiting for the cluster to respond".into()), request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values that `--from` and `--to` must reject as a position in a partition.
    const INVALID_POSITIONS: [&str; 9] = ["-1", "@-1", "@x", "@", "", "1.5", "first", "-g", "18446744073709551616"];

    fn parse_error(words: &[&str]) -> String {
        Args::try_parse_from(words).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn cli_error_for_invalid_start_position_lists_the_accepted_formats() {
        for text in INVALID_POSITIONS {
            for words in [
                ["highwater", "consume", "orders", "--from", text].as_slice(),
                ["highwater", "group", "reset", "billing", "--to", text].as_slice(),
            ] {
                let message = parse_error(words);
                let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
                assert!(message.contains(&format!("invalid value '{text}' for '--")), "{words:?}: {message}");
                assert!(message.contains("expected earliest, latest, a non-negative offset"), "{words:?}: {message}");
            }
        }
    }
}
