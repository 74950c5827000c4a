//! `highwater work`: runs a command for each record (*job*) of a work queue. The command's exit code decides whether
//! the record is completed, retried, or dead-lettered.

use super::{
    CommandContext,
    output::{self, OutputFormat},
    signals::ShutdownSignals,
    waiting::with_wait_notice_above_progress_bar,
};
use crate::{
    advice::{Advice as _, Reaction},
    client::{Client, Delivery, Failure, Job, Jobs, WorkError},
    types::{GroupName, QueueSpec, TopicName},
};
use anyhow::Context as _;
use futures_util::stream::{FuturesUnordered, StreamExt};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use rustix::process::{Pid, Signal};
use std::{
    ffi::{OsStr, OsString},
    io::{self, IsTerminal as _, Write as _},
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _, unix::process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, ExitStatus, Stdio},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::unix::pipe,
    runtime,
    signal::unix::{SignalKind, signal},
};

/// Exit code by which a command reports that its record can never succeed (`EX_DATAERR` of sysexits.h).
const DEAD_LETTER_EXIT_CODE: i32 = 65;
const ENV_TOO_LARGE_REASON: &str = "key or headers too large to pass as environment variables";
/// Time between SIGTERM and SIGKILL for a command that is terminated.
const KILL_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Longest wait for a command's remaining output after it exits; processes that it left behind may keep its pipes open.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// Timeout for releasing the records of commands that were terminated after a signal.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which `--drain` checks whether the queue is empty.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a worker without `--drain` checks whether the queue is stalled.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Number of consecutive checks that must find dead-lettering blocked before that is reported: a new dead-letter topic
/// first has to elect a leader.
const BLOCKED_CHECKS_BEFORE_WARNING: u64 = 5;

/// Arguments of `work`: the queue, and the command to run for each record.
#[derive(clap::Args)]
#[command(after_help = "\
    The command receives the record's value on stdin. Its environment contains HIGHWATER_KEY, HIGHWATER_ATTEMPT, \
    HIGHWATER_TOPIC, HIGHWATER_PARTITION, HIGHWATER_OFFSET, HIGHWATER_TIMESTAMP, HIGHWATER_GROUP, and each header as \
    HIGHWATER_HEADER_NAME. HIGHWATER_KEY holds the record's key; the path given with --key is in \
    HIGHWATER_CLIENT_KEY.\n\n\
    Exit code 0 completes the record. Exit code 65 marks a permanent failure and dead-letters it. With any other \
    code it is retried after the queue's backoff, until the attempt limit is reached.")]
pub(super) struct Args {
    /// Topic of the work queue
    topic: TopicName,
    /// Group name of the work queue; create one with `highwater topic create TOPIC --queue GROUP`
    #[arg(short, long, value_name = "GROUP")]
    group: GroupName,
    /// Number of commands to run concurrently
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1_000))]
    workers: u16,
    /// Exit when the queue is empty
    #[arg(long)]
    drain: bool,
    /// Command to run for each record, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Counts of the records' outcomes so far.
#[derive(Default, serde::Serialize)]
struct JobCounts {
    done: u64,
    /// Number of failed attempts after which the record is retried.
    failed: u64,
    dead: u64,
    #[serde(skip)]
    running: usize,
}

impl JobCounts {
    fn summary(&self) -> String {
        let Self { done, failed, dead, .. } = self;
        format!(
            "{} done, {} failed and retried, {} dead-lettered",
            output::format_count(*done),
            output::format_count(*failed),
            output::format_count(*dead)
        )
    }
}

/// How a command ended.
enum CommandOutcome {
    /// The command exited, with this status and last line on stderr.
    Exited(ExitStatus, String),
    /// The record's lease was lost, so the command was terminated; the record may be with another worker by now.
    LeaseLost,
    /// The user interrupted the command.
    Interrupted,
    /// The command could not start: the record's key or headers are too large for its environment variables.
    EnvTooLarge,
}

/// The context shared by all runs of the command.
struct JobRunner<'a> {
    args: &'a Args,
    attempts_max: u32,
    /// Environment variables with the paths of cluster file, certificate and key, so that the command can itself run
    /// `highwater`.
    path_variables: Vec<(&'static str, PathBuf)>,
    bar: ProgressBar,
}

pub(super) async fn run(context: CommandContext, args: Args) -> anyhow::Result<ExitCode> {
    // The client's tasks and sockets have a thread of their own, so that leases are renewed even while unread output
    // blocks this thread.
    let network = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let mut working = std::pin::pin!(connect_and_work(context, args));
    let result = std::future::poll_fn(|cx| {
        let _entered = network.enter();
        working.as_mut().poll(cx)
    })
    .await;
    network.shutdown_background();
    result
}

async fn connect_and_work(context: CommandContext, args: Args) -> anyhow::Result<ExitCode> {
    let mut signals = ShutdownSignals::install()?;
    let startup = async {
        let client = context.connect().await?;
        let worker = client.worker(args.group.clone()).topics([args.topic.clone()]).concurrency(args.workers.into());
        let jobs = super::await_response(worker.jobs()).await.map_err(super::error_with_advice)?;
        let queues = client.admin().queues_of(&args.group).await.map_err(super::error_with_advice)?;
        Ok::<_, anyhow::Error>((client, jobs, queues))
    };
    let (client, jobs, queues) = tokio::select! {
        biased;
        code = signals.recv() => return Ok(ExitCode::from(code)),
        startup = startup => startup?,
    };

    let attempts_max = queues.get(&args.topic).map_or(QueueSpec::default().attempts_max, |queue| queue.attempts_max);
    let path_variables = [
        ("HIGHWATER_CLUSTER", &context.cluster),
        ("HIGHWATER_CERTIFICATE", &context.certificate),
        (super::JOB_CLIENT_KEY_ENV, &context.key),
    ];
    let path_variables =
        path_variables.into_iter().filter_map(|(name, file)| Some((name, std::path::absolute(file.as_ref()?).ok()?)));
    let runner =
        JobRunner { args: &args, attempts_max, path_variables: path_variables.collect(), bar: new_progress_bar() };

    let mut counts = JobCounts::default();
    let kill_notify = tokio::sync::Notify::new();
    let idle_notice = || (!args.drain).then(|| "waiting for records (Ctrl-C to stop)".to_owned());
    let result = with_wait_notice_above_progress_bar(
        &runner.bar,
        idle_notice,
        runner.run_jobs(jobs, &client, &mut counts, &mut signals, &kill_notify),
    )
    .await;

    runner.bar.finish_and_clear();
    client.disconnect().await;
    match context.output {
        OutputFormat::Json => context.output.print_value(&counts, String::new)?,
        OutputFormat::Table => output::eprint_line(counts.summary()),
    }
    result.map(|()| ExitCode::SUCCESS)
}

fn new_progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {msg}").unwrap_or_else(|_| ProgressStyle::default_spinner());
    ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_style(style)
}

impl JobRunner<'_> {
    /// Runs jobs until the queue is drained, a signal comes, or an error affects more than one record.
    async fn run_jobs(
        &self,
        mut jobs: Jobs,
        client: &Client,
        counts: &mut JobCounts,
        signals: &mut ShutdownSignals,
        kill_notify: &tokio::sync::Notify,
    ) -> anyhow::Result<()> {
        let mut running = FuturesUnordered::new();
        let mut drained = Box::pin(self.monitor_queue(client));

        let result = loop {
            counts.running = running.len();
            self.bar.set_message(format!("{}, {} running", counts.summary(), counts.running));
            tokio::select! {
                biased;
                _ = signals.recv() => break Ok(()),
                Some(result) = running.next(), if !running.is_empty() => if let Err(error) = self.record_outcome(result, counts) {
                    break Err(error);
                },
                job = jobs.next() => match job {
                    Some(Ok(job)) => running.push(self.run_job(job, kill_notify)),
                    Some(Err(error)) => break Err(super::error_with_advice(error)),
                    None => break Ok(()),
                },
                drained = &mut drained => break drained,
            }
        };

        // A queue check left suspended while it connects to a node would block the reports of job outcomes to that
        // node.
        drop(drained);
        // No more jobs are taken; those buffered in the client go to other workers.
        let closed = jobs.close();
        if !running.is_empty() {
            let commands = output::pluralize(running.len() as u64, "command");
            self.bar.suspend(|| output::eprint_line(format!("waiting for {commands} to finish (Ctrl-C to terminate)")));
        }

        while !running.is_empty() {
            tokio::select! {
                biased;
                _ = signals.recv() => {
                    kill_notify.notify_waiters();
                    let _ = tokio::time::timeout(RELEASE_TIMEOUT, async {
                        while let Some(result) = running.next().await {
                            drop(self.record_outcome(result, counts));
                        }
                        closed.await;
                    })
                    .await;
                    return result;
                }
                Some(result) = running.next() => drop(self.record_outcome(result, counts)),
            }
        }

        tokio::select! {
            biased;
            _ = signals.recv() => {}
            () = closed => {}
        }
        result
    }

    /// Reports stalls of the queue that no worker can resolve. Returns only with `--drain`, once the queue is empty.
    async fn monitor_queue(&self, client: &Client) -> anyhow::Result<()> {
        let Args { group, topic, drain, .. } = self.args;
        let admin = client.admin();
        let mut last_reported = None::<String>;
        let mut blocked_checks = 0;

        loop {
            let problem = match admin.describe_queue(group, std::slice::from_ref(topic), None).await {
                Ok(states) if *drain && states.iter().all(|partition| partition.state.unsettled == 0) => return Ok(()),
                Ok(states) => {
                    let blocked_reason =
                        states.into_iter().map(|partition| partition.state.stuck).find(|reason| !reason.is_empty());
                    blocked_checks = if blocked_reason.is_some() { blocked_checks + 1 } else { 0 };
                    blocked_reason
                        .filter(|_| blocked_checks >= BLOCKED_CHECKS_BEFORE_WARNING || last_reported.is_some())
                        .map(|reason| format!("dead-lettering is blocked: {reason}"))
                }
                Err(error) if *drain && matches!(error.reaction(), Reaction::Reject | Reaction::Stop) => {
                    return Err(super::error_with_advice(error));
                }
                Err(error) => Some(format!("waiting: {}", super::error_with_advice(error))),
            };

            if let Some(problem) = problem.as_ref().filter(|_| problem != last_reported) {
                self.bar.suspend(|| output::eprint_line(problem.clone()));
            }
            if last_reported.is_some() && problem.is_none() {
                self.bar
                    .suspend(|| output::eprint_line("the previously reported queue problem is resolved".to_owned()));
            }
            last_reported = problem;

            let may_be_blocked = (1..BLOCKED_CHECKS_BEFORE_WARNING).contains(&blocked_checks);
            tokio::time::sleep(if *drain || may_be_blocked { DRAIN_POLL_INTERVAL } else { STALL_POLL_INTERVAL }).await;
        }
    }

    fn record_outcome(
        &self,
        outcome: anyhow::Result<(Delivery, CommandOutcome, Result<(), WorkError>)>,
        counts: &mut JobCounts,
    ) -> anyhow::Result<()> {
        let (record, outcome, settle_result) = outcome?;
        let location = format!("{}/{}:{}", record.topic, record.partition, record.offset);
        let report = |message: String| self.bar.suspend(|| output::eprint_line(message));
        if let Err(error) = settle_result {
            report(super::error_with_advice(error).to_string());
            return Ok(());
        }

        match outcome {
            CommandOutcome::LeaseLost => report(format!(
                "{location}: lease lost: the cluster was unreachable for too long; another worker may have the record"
            )),
            CommandOutcome::Interrupted => {
                report(format!("{location}: command terminated; the record will be redelivered"))
            }
            CommandOutcome::EnvTooLarge => {
                counts.dead += 1;
                report(format!("{location}: {ENV_TOO_LARGE_REASON}; dead-lettered"));
            }
            CommandOutcome::Exited(status, _) if status.success() => counts.done += 1,
            CommandOutcome::Exited(status, last_line) => {
                let is_dead = status.code() == Some(DEAD_LETTER_EXIT_CODE) || record.attempt >= self.attempts_max;
                *(if is_dead { &mut counts.dead } else { &mut counts.failed }) += 1;
                let action = if is_dead { "dead-lettered" } else { "will be retried" };
                let attempt = format!("attempt {} of {}", record.attempt, self.attempts_max);
                report(format!("{location}, {attempt}: {}; {action}", failure_reason(status, &last_line)));
            }
        }
        Ok(())
    }

    async fn run_job(
        &self,
        mut job: Job,
        kill_notify: &tokio::sync::Notify,
    ) -> anyhow::Result<(Delivery, CommandOutcome, Result<(), WorkError>)> {
        let record = job.record.clone();
        let mut sigchld = signal(SignalKind::child())?;

        let mut child = match self.spawn_command(&record) {
            Ok(child) => child,
            Err(error)
                if error
                    .downcast_ref::<io::Error>()
                    .is_some_and(|error| error.kind() == io::ErrorKind::ArgumentListTooLong) =>
            {
                return Ok((record, CommandOutcome::EnvTooLarge, job.fail(Failure::dead(ENV_TOO_LARGE_REASON)).await));
            }
            Err(error) => {
                // The record is not to blame for the failed start, so it is released instead of failed.
                let _ = job.give_back().await;
                return Err(error);
            }
        };

        let outcome = tokio::select! {
            outcome = self.wait_for_command(&mut child, &record, &mut sigchld) => outcome?,
            () = job.lost() => {
                terminate_command(&mut child, &mut sigchld).await;
                CommandOutcome::LeaseLost
            }
            () = kill_notify.notified() => {
                terminate_command(&mut child, &mut sigchld).await;
                return Ok((record, CommandOutcome::Interrupted, job.give_back().await));
            }
        };

        let settle_result = match &outcome {
            CommandOutcome::LeaseLost | CommandOutcome::Interrupted | CommandOutcome::EnvTooLarge => Ok(()),
            CommandOutcome::Exited(status, _) if status.success() => job.done().await,
            CommandOutcome::Exited(status, last_line) if status.code() == Some(DEAD_LETTER_EXIT_CODE) => {
                job.fail(Failure::dead(failure_reason(*status, last_line))).await
            }
            CommandOutcome::Exited(status, last_line) => {
                job.fail(Failure::again(failure_reason(*status, last_line))).await
            }
        };
        Ok((record, outcome, settle_result))
    }

    fn spawn_command(&self, record: &Delivery) -> anyhow::Result<Child> {
        let Args { command, group, .. } = self.args;
        let (program, arguments) = command.split_first().context("the command is empty")?;

        let mut command = Command::new(program);
        command
            .args(arguments)
            .envs(self.path_variables.iter().map(|(name, file)| (name, file)))
            .env_remove("HIGHWATER_KEY");
        command.envs([
            ("HIGHWATER_TOPIC", record.topic.to_string()),
            ("HIGHWATER_PARTITION", record.partition.to_string()),
            ("HIGHWATER_OFFSET", record.offset.to_string()),
            ("HIGHWATER_TIMESTAMP", record.timestamp.to_string()),
            ("HIGHWATER_ATTEMPT", record.attempt.to_string()),
            ("HIGHWATER_GROUP", group.to_string()),
        ]);

        let headers = record.headers.iter().map(|header| (header_env_name(&header.name), header.value.as_deref()));
        let key = std::iter::once(("HIGHWATER_KEY".to_owned(), record.key.as_deref()));
        for (name, value) in headers.chain(key) {
            // Environment variables cannot contain a NUL byte.
            if let Some(value) = value.filter(|value| !value.contains(&0)) {
                command.env(name, OsStr::from_bytes(value));
            }
        }

        // The command's output would garble the progress line on a terminal.
        let stdout = if io::stdout().is_terminal() { Stdio::piped() } else { Stdio::inherit() };
        // The command gets its own process group, so that Ctrl-C reaches only the worker, which lets the command
        // finish.
        command.process_group(0).stdin(Stdio::piped()).stdout(stdout).stderr(Stdio::piped());

        command.spawn().map_err(|error| {
            let program = Path::new(program);
            let hint = match error.kind() == io::ErrorKind::NotFound
                && program.components().count() > 1
                && program.is_file()
            {
                true => " (the file exists, but its #! interpreter does not; check for Windows line endings)",
                false => "",
            };
            anyhow::Error::new(error).context(format!("failed to run {}{hint}", program.display()))
        })
    }

    /// Writes a command's input, prints its output, and waits for it to exit.
    async fn wait_for_command(
        &self,
        child: &mut Child,
        record: &Delivery,
        sigchld: &mut tokio::signal::unix::Signal,
    ) -> anyhow::Result<CommandOutcome> {
        let stdin = child.stdin.take().map(|pipe| pipe::Sender::from_owned_fd(OwnedFd::from(pipe))).transpose()?;
        let stdout = child.stdout.take().map(|pipe| pipe::Receiver::from_owned_fd(OwnedFd::from(pipe))).transpose()?;
        let stderr = child.stderr.take().map(|pipe| pipe::Receiver::from_owned_fd(OwnedFd::from(pipe))).transpose()?;

        let mut last_line = String::new();
        let mut last_stdout_line = String::new();
        let status = {
            let write_stdin = async {
                if let Some(mut stdin) = stdin {
                    // A command need not read its stdin, so write errors are ignored.
                    let _ = stdin.write_all(record.value.as_deref().unwrap_or_default()).await;
                }
            };
            let printed = async {
                let out = self.forward_output(stdout, false, &mut last_stdout_line);
                let error = self.forward_output(stderr, true, &mut last_line);
                tokio::join!(write_stdin, out, error);
            };
            let mut printed = std::pin::pin!(printed);
            let mut is_printed = false;

            loop {
                if let Some(status) = child.try_wait()? {
                    if !is_printed {
                        let _ = tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, printed).await;
                    }
                    break status;
                }
                tokio::select! {
                    _ = sigchld.recv() => {}
                    () = &mut printed, if !is_printed => is_printed = true,
                }
            }
        };
        Ok(CommandOutcome::Exited(status, last_line))
    }

    /// Prints a command's output as it arrives, and keeps the last line in `last_line`.
    async fn forward_output(&self, source: Option<pipe::Receiver>, is_stderr: bool, last_line: &mut String) {
        let Some(mut source) = source else { return };
        let mut buffer = vec![0; 8 << 10];
        let mut line = Vec::<u8>::new();
        let mut is_line_complete = false;

        while let Ok(read @ 1..) = source.read(&mut buffer).await {
            let bytes = &buffer[..read];
            self.bar.suspend(|| match is_stderr {
                true => drop(io::stderr().write_all(bytes)),
                false => drop(io::stdout().write_all(bytes)),
            });

            for part in bytes.split_inclusive(|byte| *byte == b'\n') {
                if std::mem::replace(&mut is_line_complete, part.ends_with(b"\n")) {
                    line.clear();
                }
                let capacity = crate::limits::QUEUE_REASON_BYTES_MAX - line.len();
                line.extend(part.iter().take(capacity));
                let text = String::from_utf8_lossy(&line);
                if !text.trim().is_empty() {
                    text.trim().clone_into(last_line);
                }
            }
        }
    }
}

/// Terminates a command and all processes that it started.
async fn terminate_command(child: &mut Child, sigchld: &mut tokio::signal::unix::Signal) {
    let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) else { return };
    for signal in [Signal::TERM, Signal::KILL] {
        let _ = rustix::process::kill_process_group(group, signal);
        let reaped = async {
            while matches!(child.try_wait(), Ok(None)) {
                sigchld.recv().await;
            }
        };
        let _ = tokio::time::timeout(KILL_GRACE_PERIOD, reaped).await;
    }
}

fn failure_reason(status: ExitStatus, last_line: &str) -> String {
    let exit = match status.code() {
        Some(code) => format!("exit code {code}"),
        None => status.to_string(),
    };
    if last_line.is_empty() { exit } else { format!("{exit}: {last_line}") }
}

/// Names the environment variable for a header: `content-type` becomes `HIGHWATER_HEADER_CONTENT_TYPE`.
fn header_env_name(header: &str) -> String {
    let normalize = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    format!("HIGHWATER_HEADER_{}", header.chars().map(normalize).collect::<String>())
}
