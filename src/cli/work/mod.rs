//! `highwater work`: runs a command for each record (*job*) of a work queue. The command's exit code decides whether
//! the record is completed, retried, or dead-lettered.
//!
//! ```text
//!  worker ─┬─ launcher, which becomes the command ─ its descendants     a session for each job
//!          └─ watchdog                                                  kills all jobs when the worker is gone
//! ```
//! Invariants:
//! - no job outlives its worker, and a job that the worker ends is gone before its record is reported;
//! - a record is charged only for what its command did, not for the worker's output, signals or lack of resources;
//! - the worker's main thread never blocks on output, so it enforces time limits and lost leases at all times.

mod console;
mod environment;
mod job;
mod job_output;
mod launcher;
mod monitor;
mod process_tree;
mod report;
mod stop;
mod supervisor;
mod watchdog;

use super::{
    CommandContext,
    output::{self, OutputFormat},
    time,
};
use anyhow::Context as _;
use console::Console;
use environment::JobEnvironment;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use highwater_client::{Client, Jobs, Worker};
use highwater_protocol::{
    filter::Filter,
    types::{GroupName, TopicName},
};
use job::JobRunner;
use monitor::QueueMonitor;
use report::Reporter;
use std::{ffi::OsString, pin::pin, process::ExitCode, time::Duration};
use stop::{Shutdown, StopSignals};
use supervisor::Supervisor;
use tokio::runtime;

/// Timeout for ending the commands and releasing their records, once the worker no longer waits for them.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Idle time after which a worker without `--drain` says, once, that it waits for records.
const IDLE_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Arguments of `work`: the queue, and the command to run for each record.
#[derive(clap::Args)]
#[command(after_help = "\
    The command receives the record's value on stdin. Its environment contains HIGHWATER_KEY, HIGHWATER_ATTEMPT \
    (deliveries, including this one), HIGHWATER_FAILURES (earlier attempts that counted as failures), \
    HIGHWATER_REDELIVERED (1 if the record may have been processed before, else 0), HIGHWATER_TOPIC, \
    HIGHWATER_PARTITION, HIGHWATER_OFFSET, HIGHWATER_TIMESTAMP, HIGHWATER_GROUP, HIGHWATER_JOB_ID, and each header as \
    HIGHWATER_HEADER_NAME. A key or header that contains a NUL byte is in HIGHWATER_BASE64_KEY or \
    HIGHWATER_BASE64_HEADER_NAME instead. HIGHWATER_KEY holds the record's key; the path given with --key is in \
    HIGHWATER_CLIENT_KEY.\n\n\
    Exit code 0 completes the record. Exit code 65 marks a permanent failure and dead-letters it. With any other \
    code it is retried after the queue's backoff, until the attempt limit is reached.\n\n\
    Commands have no controlling terminal. They and the processes that they start end with the worker.")]
pub(super) struct Args {
    /// Topic of the work queue
    topic: TopicName,
    /// Group name of the work queue; create one with `highwater topic create TOPIC --queue GROUP`
    #[arg(short, long, value_name = "GROUP")]
    group: GroupName,
    /// Number of commands to run concurrently
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1_000))]
    workers: u16,
    /// Exit when the queue is empty; with --filter, when it has no matching record
    #[arg(long)]
    drain: bool,
    /// Terminate a command that runs for longer, such as 30s or 5m, and count a failure; if the queue has a timeout
    /// too, the shorter one applies
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Time for which a record stays with this worker after it stops responding, from 1s to 12h [default: the queue's
    /// lease]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    lease: Option<Duration>,
    /// Keep leases when the connection is lost, until they expire
    #[arg(long)]
    keep_leases: bool,
    /// Take only records whose headers match this SQL expression, such as "region = 'eu'"; the others are left for
    /// other workers
    #[arg(long, value_name = "EXPRESSION", value_parser = super::filter::FilterParser, allow_hyphen_values = true)]
    filter: Option<Filter>,
    /// Name of this worker in `group describe` and `why` [default: HOST:PID]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Command to run for each record, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    match time::parse_duration_ms(text).map_err(|error| error.to_string())? {
        0 => Err("expected a duration of at least 1ms".into()),
        ms => Ok(Duration::from_millis(ms)),
    }
}

impl Args {
    fn build_worker(&self, client: &Client) -> Worker {
        let mut worker = client.worker(self.group.clone()).topics([self.topic.clone()]);
        worker = worker.concurrency(self.workers.into());
        if let Some(timeout) = self.timeout {
            worker = worker.timeout(timeout);
        }
        if let Some(lease) = self.lease {
            worker = worker.lease(lease);
        }
        if self.keep_leases {
            worker = worker.keep_leases_on_disconnect();
        }
        if let Some(filter) = &self.filter {
            worker = worker.filter(filter.clone());
        }
        if let Some(name) = &self.name {
            worker = worker.name(name);
        }
        worker
    }
}

/// Runs this process as a worker's launcher or watchdog, if a worker started it as one.
pub(super) fn run_if_helper_process() -> Option<ExitCode> {
    let mut args = std::env::args_os();
    match args.next()?.to_str()? {
        launcher::PROCESS_NAME => Some(launcher::run(args)),
        watchdog::PROCESS_NAME => Some(watchdog::run(args)),
        _ => None,
    }
}

pub(super) async fn run(context: CommandContext, args: Args) -> anyhow::Result<ExitCode> {
    // The client's tasks and sockets have a thread of their own, so that leases are renewed even while this thread
    // starts many commands.
    let network = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let mut working = pin!(connect_and_work(context, args));
    let result = std::future::poll_fn(|cx| {
        let _entered = network.enter();
        working.as_mut().poll(cx)
    })
    .await;
    network.shutdown_background();
    result
}

async fn connect_and_work(context: CommandContext, args: Args) -> anyhow::Result<ExitCode> {
    super::filter::print_warning(args.filter.as_ref());
    let console = Console::start()?;
    let mut signals = StopSignals::install(console.clone())?;
    let supervisor = Supervisor::start(args.workers, console.clone());

    let startup = async {
        let client = context.connect().await?;
        let jobs = super::await_response(args.build_worker(&client).jobs()).await.map_err(super::error_with_advice)?;
        let monitor = super::await_response(QueueMonitor::new(&client, &args, console.clone())).await?;
        Ok::<_, anyhow::Error>((client, monitor, jobs))
    };
    let (client, monitor, jobs) = tokio::select! {
        biased;
        signal = signals.recv() => return Ok(signal.exit_code()),
        startup = startup => startup?,
    };

    let environment = JobEnvironment::new(&context, args.group.clone(), console.clone());
    let shutdown = Shutdown::default();
    let runner = JobRunner {
        command: &args.command,
        environment: &environment,
        supervisor: &supervisor,
        monitor: &monitor,
        shutdown: &shutdown,
        console: &console,
    };
    let mut reporter = Reporter::new(&monitor, console.clone());
    let working = async {
        let result = run_jobs(&client, &args, jobs, &runner, &mut reporter, &mut signals).await;
        supervisor.terminate_all().await;
        result
    };
    let result = tokio::select! {
        biased;
        result = working => result,
        error = supervisor.reap_children() => Err(error).context("failed to wait for commands"),
    };

    client.disconnect().await;
    let is_flushed = tokio::select! {
        biased;
        () = console.close() => true,
        _ = signals.recv() => false,
        () = tokio::time::sleep(RELEASE_TIMEOUT), if shutdown.is_terminating() => false,
    };
    // Output that nobody reads would block the summary as well.
    if is_flushed {
        match context.output {
            OutputFormat::Json if console.stdout_error().is_some() => {}
            OutputFormat::Json => context.output.print_value(&reporter.counts, String::new)?,
            OutputFormat::Table => output::eprint_line(&reporter.counts),
        }
    }

    result?;
    if let Some(error) = console.stdout_error() {
        anyhow::bail!("cannot write to stdout: {error}; the unfinished records stay in the queue");
    }
    Ok(shutdown.exit_code())
}

/// Runs jobs until the queue is drained, a signal comes, or an error affects more than one record.
async fn run_jobs(
    client: &Client,
    args: &Args,
    mut jobs: Jobs,
    runner: &JobRunner<'_>,
    reporter: &mut Reporter<'_>,
    signals: &mut StopSignals,
) -> anyhow::Result<()> {
    let JobRunner { monitor, shutdown, console, .. } = runner;
    let mut running = FuturesUnordered::new();
    let mut drained = Box::pin(monitor.run());
    let mut is_idle_notice_due = !args.drain;

    let result = loop {
        console.set_status(|| format!("{}, {} running", reporter.counts, running.len()));
        tokio::select! {
            biased;
            signal = signals.recv() => {
                shutdown.handle(signal);
                break Ok(());
            }
            () = console.stdout_failed() => break Ok(()),
            Some(finished) = running.next(), if !running.is_empty() => match finished {
                Ok(finished) => reporter.record(finished),
                Err(error) => break Err(error),
            },
            job = jobs.next() => match job {
                Some(Ok(job)) => running.push(runner.run(job)),
                Some(Err(error)) => break Err(super::error_with_advice(error)),
                None => break Ok(()),
            },
            drained = &mut drained => break drained,
            () = tokio::time::sleep(IDLE_NOTICE_DELAY), if is_idle_notice_due && running.is_empty() => {
                console.report("waiting for records (Ctrl-C to stop)");
                is_idle_notice_due = false;
            }
        }
    };

    // A queue check left suspended while it connects to a node would block the reports of job outcomes to that node.
    drop(drained);
    // No more jobs are taken; those buffered in the client go to other workers.
    let closed = jobs.close();
    if !running.is_empty() && !shutdown.is_terminating() && console.stdout_error().is_none() {
        let commands = output::pluralize(running.len() as u64, "command");
        console.report(format!("waiting for {commands} to finish (Ctrl-C to terminate)"));
    }

    let finish = async {
        while let Some(finished) = running.next().await {
            finished.into_iter().for_each(|finished| reporter.record(finished));
        }
        closed.await;
    };
    let give_up = async {
        if !shutdown.is_terminating() {
            shutdown.handle(signals.recv().await);
            shutdown.terminate();
        }
        client.grace_period(RELEASE_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        () = give_up => {}
        () = finish => {}
    }
    result
}
