//! The `highwater` command line. Its commands use the public client, as any program could; only `serve`, `dev`, `cert`
//! and `config` work directly with nodes, certificates and config files.
//!
//! Output is a table or lines for people, or JSON (`-o json`) for machines; hints about the next step go to stderr.

#![allow(clippy::print_stdout, reason = "the command line speaks on stdout")]
#![deny(clippy::print_stderr, reason = "it panics where nobody reads: output::tell does not")]

mod bench;
mod cert;
mod chaos;
mod cluster;
mod config;
mod consume;
mod dev;
mod dlq;
mod find;
mod foreign;
mod group;
mod logs;
mod output;
mod produce;
mod record;
mod schedule;
mod serve;
mod signals;
mod time;
mod topic;
mod waiting;
mod why;
mod work;

pub use cert::make_certificates;
pub use dev::is_ready;
pub use find::{ClusterFile, ClusterNode, DEV_FILE, find};
pub use serve::{LOGS, serve};

use crate::{
    advice::Advice,
    client::Client,
    tls::{self, Identity, Roots},
};
use clap::{Parser, Subcommand};
use output::Output;
use std::{ffi::OsString, path::PathBuf, process::ExitCode};

/// Help heading that separates the global options from a command's own.
const EVERY: &str = "Options of every command";

/// Environment variable with the path of the client's private key inside a command that `highwater work` runs. The
/// usual `HIGHWATER_KEY` holds the record's key there.
const KEY_IN_JOB: &str = "HIGHWATER_CLIENT_KEY";

fn key_variable() -> &'static str {
    if std::env::var_os("HIGHWATER_ATTEMPT").is_some() { KEY_IN_JOB } else { "HIGHWATER_KEY" }
}

/// A message broker: replicated streams that lose nothing they acknowledged.
#[derive(Parser)]
#[command(name = "highwater", version, propagate_version = true, max_term_width = 110)]
struct Args {
    /// The cluster: a `dev.toml` or a node's config file [default: $HIGHWATER_CLUSTER, then ./highwater-dev/dev.toml]
    #[arg(long, global = true, help_heading = EVERY, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// A client's certificate, for clusters that ask for one
    #[arg(long, global = true, help_heading = EVERY, value_name = "FILE", env = "HIGHWATER_CERTIFICATE")]
    certificate: Option<PathBuf>,
    /// The private key of --certificate
    #[arg(long, global = true, help_heading = EVERY, value_name = "FILE", env = key_variable())]
    key: Option<PathBuf>,
    /// How to print results
    #[arg(short, long, global = true, help_heading = EVERY, value_enum, default_value_t = Output::Table)]
    output: Output,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a cluster on this machine, ready to use; Ctrl-C stops it
    Dev(dev::Args),
    /// Run one node from its config file
    Serve(serve::Args),
    /// Check config files, or print one to begin with
    #[command(subcommand)]
    Config(config::Command),
    /// Make a certificate authority, and certificates for nodes and clients
    #[command(subcommand)]
    Cert(cert::Command),
    /// Create, list, describe, alter and delete topics
    #[command(subcommand)]
    Topic(topic::Command),
    /// Send lines from stdin or a file to a topic
    Produce(produce::Args),
    /// Print a topic's records, alone or as a member of a group
    Consume(consume::Args),
    /// Run a command for each record of a work queue
    Work(work::Args),
    /// Records that a work queue gave up: list, show, replay and purge them
    #[command(subcommand)]
    Dlq(dlq::Command),
    /// List and cancel records that are scheduled for later
    #[command(subcommand)]
    Schedule(schedule::Command),
    /// Show what happened to one record, in each group that reads its topic
    Why(why::Args),
    /// List, describe and reset consumer groups
    #[command(subcommand)]
    Group(group::Command),
    /// Show the cluster's state
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Measure a cluster: produce, consume, latency
    #[command(subcommand)]
    Bench(bench::Command),
    /// Kill nodes under load, and check that no acknowledged record is lost
    Chaos(Box<crate::chaos::real::Args>),
}

/// The options common to all client commands.
pub(crate) struct Context {
    cluster: Option<PathBuf>,
    /// Path of the client's certificate; `key` is the path of its private key.
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    output: Output,
}

impl Context {
    /// Finds the cluster file that the options select.
    fn cluster(&self) -> anyhow::Result<ClusterFile> {
        find(self.cluster.as_deref())
    }

    /// Connects a client for the duration of `requests`, and tells the user if they take long.
    async fn ask<T>(&self, requests: impl AsyncFnOnce(&Client) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let client = self.client().await?;
        let answer = answered(requests(&client)).await;
        client.disconnect().await;
        answer
    }

    /// Connects a client to the cluster.
    async fn client(&self) -> anyhow::Result<Client> {
        let cluster = self.cluster()?;
        let roots = Roots::read(&cluster.ca).map_err(advise)?;
        let identity = self.identity()?;
        let tls = tls::client_config(&roots, identity.as_ref()).map_err(advise)?;
        let what = || Some(format!("waits for an answer of {}", cluster.addresses().join(" or ")));
        let client = waiting::told(what, Client::connect(cluster.addresses(), tls)).await;
        client.map_err(|error| match cluster.is_stopped() {
            true => anyhow::anyhow!("{error} (`highwater dev` was stopped here: start it again, its data is kept)"),
            false => anyhow::anyhow!("{error} ({})", error.advice()),
        })
    }

    /// Loads the client's certificate and key, if given.
    fn identity(&self) -> anyhow::Result<Option<Identity>> {
        match (&self.certificate, &self.key) {
            (None, None) => Ok(None),
            (Some(certificate), Some(key)) => Identity::read(certificate, key).map(Some).map_err(advise),
            (Some(_), None) => anyhow::bail!("a certificate is shown with its private key: add --key FILE"),
            (None, Some(_)) => anyhow::bail!("a private key belongs to a certificate: add --certificate FILE"),
        }
    }

    /// Prints a hint for a human reader, unless the output is JSON.
    fn hint(&self, text: impl FnOnce() -> String) {
        if self.output == Output::Table {
            output::tell(text());
        }
    }
}

/// Runs the command line; the exit code is 0 when all was done, 1 when something failed, 2 for a usage error.
pub fn main() -> ExitCode {
    run(std::env::args_os())
}

/// Like [`main`], with the given arguments. The first is the program's name.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = Args::try_parse_from(args).unwrap_or_else(|error| foreign::explained(error).exit());
    let context = Context { cluster: args.cluster, certificate: args.certificate, key: args.key, output: args.output };
    let result = match args.command {
        Command::Dev(args) => block_on(dev::run(args)),
        Command::Serve(args) => serve::run(&args),
        Command::Config(command) => config::run(context.output, command),
        Command::Cert(command) => cert::run(context.output, command),
        Command::Topic(command) => block_on(topic::run(context, command)),
        Command::Produce(args) => block_on(produce::run(context, args)),
        Command::Consume(args) => block_on(consume::run(context, args)),
        Command::Work(args) => block_on(work::run(context, args)),
        Command::Dlq(command) => block_on(dlq::run(context, command)),
        Command::Schedule(command) => block_on(schedule::run(context, command)),
        Command::Why(args) => block_on(why::run(context, args)),
        Command::Group(command) => block_on(group::run(context, command)),
        Command::Cluster(command) => block_on(cluster::run(context, command)),
        Command::Bench(command) => block_on(bench::run(context, command)),
        Command::Chaos(args) => chaos::run(context, *args),
    };
    match result {
        Ok(code) => code,
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            output::tell(format!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Parses an argument of the form `NAME=VALUE`.
fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("{text:?} is not NAME=VALUE"))?;
    Ok((name.into(), value.into()))
}

/// Appends an error's advice (what to do about it) to its message. A broker's refusal already has its advice, after a
/// semicolon.
pub(crate) fn advise(error: impl Advice + std::error::Error) -> anyhow::Error {
    match (error.to_string(), error.advice()) {
        (text, _) if text.contains("; ") => anyhow::anyhow!(text),
        // Nested brackets are hard to read.
        (text, advice) if advice.contains('(') => anyhow::anyhow!("{text}; {advice}"),
        (text, advice) => anyhow::anyhow!("{text} ({advice})"),
    }
}

/// Whether the error is a pipe closed by its reader (`| head`), which is not a failure.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<std::io::Error>())
        .any(|io| io.kind() == std::io::ErrorKind::BrokenPipe)
}

fn block_on(command: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    logs::start("warn");
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(command)
}

/// Awaits a request to the cluster, telling the user if it takes long.
async fn answered<T>(command: impl Future<Output = T>) -> T {
    waiting::told(|| Some("waits for the cluster's answer".into()), command).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values that `--from` and `--to` must refuse as a position in a partition.
    const NONE: [&str; 9] = ["-1", "@-1", "@x", "@", "", "1.5", "first", "-g", "18446744073709551616"];

    fn refused(words: &[&str]) -> String {
        Args::try_parse_from(words).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn arguments_that_are_no_positions_are_answered_with_what_would_do() {
        for text in NONE {
            for words in [
                ["highwater", "consume", "orders", "--from", text].as_slice(),
                ["highwater", "group", "reset", "billing", "--to", text].as_slice(),
            ] {
                let said = refused(words);
                let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
                assert!(said.contains(&format!("invalid value '{text}' for '--")), "{words:?}: {said}");
                assert!(said.contains("use earliest, latest, an offset from 0 on, a time"), "{words:?}: {said}");
            }
        }
    }
}
