//! `highwater work`: runs a command for each record (*job*) of a work queue. The command's exit code decides whether
//! the record is completed, retried, or dead-lettered.

use super::{
    Context,
    output::{self, Output},
    signals::Signals,
    waiting::told_beside,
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
const HOPELESS: i32 = 65;
const TOO_LARGE: &str = "key or headers too large to pass as environment variables";
/// Time between SIGTERM and SIGKILL for a command that is terminated.
const GRACE: Duration = Duration::from_millis(500);
/// Longest wait for a command's remaining output after it exits; processes that it left behind may keep its pipes open.
const LAST_WORDS: Duration = Duration::from_millis(100);
/// Timeout for releasing the records of commands that were terminated after a signal.
const GIVE_BACK: Duration = Duration::from_secs(2);
/// Interval at which `--drain` checks whether the queue is empty.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Interval at which a worker without `--drain` checks whether the queue is stalled.
const LOOK_SELDOM: Duration = Duration::from_secs(10);
/// Number of consecutive checks that must find dead-lettering blocked before that is reported: a new dead-letter topic
/// first has to elect a leader.
const LOOKS_STUCK: u64 = 5;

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
struct Tally {
    done: u64,
    /// Number of failed attempts after which the record is retried.
    failed: u64,
    dead: u64,
    #[serde(skip)]
    working: usize,
}

impl Tally {
    fn said(&self) -> String {
        let Self { done, failed, dead, .. } = self;
        format!(
            "{} done, {} failed and retried, {} dead-lettered",
            output::count(*done),
            output::count(*failed),
            output::count(*dead)
        )
    }
}

/// How a command ended.
enum Ended {
    /// The command exited, with this status and last line on stderr.
    Exited(ExitStatus, String),
    /// The record's lease was lost, so the command was terminated; the record may be with another worker by now.
    Lost,
    /// The user interrupted the command.
    Interrupted,
    /// The command could not start: the record's key or headers are too large for its environment variables.
    TooLarge,
}

/// The context shared by all runs of the command.
struct Task<'a> {
    args: &'a Args,
    attempts_max: u32,
    /// Environment variables with the paths of cluster file, certificate and key, so that the command can itself run
    /// `highwater`.
    files: Vec<(&'static str, PathBuf)>,
    bar: ProgressBar,
}

pub(super) async fn run(context: Context, args: Args) -> anyhow::Result<ExitCode> {
    // The client's tasks and sockets have a thread of their own, so that leases are renewed even while unread output
    // blocks this thread.
    let network = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let mut working = std::pin::pin!(connect_and_work(context, args));
    let ended = std::future::poll_fn(|cx| {
        let _entered = network.enter();
        working.as_mut().poll(cx)
    })
    .await;
    network.shutdown_background();
    ended
}

async fn connect_and_work(context: Context, args: Args) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::heard()?;
    let begun = async {
        let client = context.client().await?;
        let worker = client.worker(args.group.clone()).topics([args.topic.clone()]).concurrency(args.workers.into());
        let jobs = super::answered(worker.jobs()).await.map_err(super::advise)?;
        let queues = client.admin().queues_of(&args.group).await.map_err(super::advise)?;
        Ok::<_, anyhow::Error>((client, jobs, queues))
    };
    let (client, jobs, queues) = tokio::select! {
        biased;
        code = signals.next() => return Ok(ExitCode::from(code)),
        begun = begun => begun?,
    };

    let attempts_max = queues.get(&args.topic).map_or(QueueSpec::default().attempts_max, |queue| queue.attempts_max);
    let files = [
        ("HIGHWATER_CLUSTER", &context.cluster),
        ("HIGHWATER_CERTIFICATE", &context.certificate),
        (super::KEY_IN_JOB, &context.key),
    ];
    let files = files.into_iter().filter_map(|(name, file)| Some((name, std::path::absolute(file.as_ref()?).ok()?)));
    let task = Task { args: &args, attempts_max, files: files.collect(), bar: bar() };

    let mut tally = Tally::default();
    let ended = tokio::sync::Notify::new();
    let quiet = || (!args.drain).then(|| "waiting for records (Ctrl-C to stop)".to_owned());
    let worked = told_beside(&task.bar, quiet, task.work(jobs, &client, &mut tally, &mut signals, &ended)).await;

    task.bar.finish_and_clear();
    client.disconnect().await;
    match context.output {
        Output::Json => context.output.value(&tally, String::new)?,
        Output::Table => output::tell(tally.said()),
    }
    worked.map(|()| ExitCode::SUCCESS)
}

fn bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {msg}").unwrap_or_else(|_| ProgressStyle::default_spinner());
    ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_style(style)
}

impl Task<'_> {
    /// Runs jobs until the queue is drained, a signal comes, or an error affects more than one record.
    async fn work(
        &self,
        mut jobs: Jobs,
        client: &Client,
        tally: &mut Tally,
        signals: &mut Signals,
        killed: &tokio::sync::Notify,
    ) -> anyhow::Result<()> {
        let mut running = FuturesUnordered::new();
        let mut drained = Box::pin(self.drained(client));

        let ended = loop {
            tally.working = running.len();
            self.bar.set_message(format!("{}, {} running", tally.said(), tally.working));
            tokio::select! {
                biased;
                _ = signals.next() => break Ok(()),
                Some(ended) = running.next(), if !running.is_empty() => if let Err(error) = self.count(ended, tally) {
                    break Err(error);
                },
                job = jobs.next() => match job {
                    Some(Ok(job)) => running.push(self.run(job, killed)),
                    Some(Err(error)) => break Err(super::advise(error)),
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
            let left = output::counted(running.len() as u64, "command");
            self.bar.suspend(|| output::tell(format!("waiting for {left} to finish (Ctrl-C to terminate)")));
        }

        while !running.is_empty() {
            tokio::select! {
                biased;
                _ = signals.next() => {
                    killed.notify_waiters();
                    let _ = tokio::time::timeout(GIVE_BACK, async {
                        while let Some(ended) = running.next().await {
                            drop(self.count(ended, tally));
                        }
                        closed.await;
                    })
                    .await;
                    return ended;
                }
                Some(ended) = running.next() => drop(self.count(ended, tally)),
            }
        }

        tokio::select! {
            biased;
            _ = signals.next() => {}
            () = closed => {}
        }
        ended
    }

    /// Reports stalls of the queue that no worker can resolve. Returns only with `--drain`, once the queue is empty.
    async fn drained(&self, client: &Client) -> anyhow::Result<()> {
        let Args { group, topic, drain, .. } = self.args;
        let admin = client.admin();
        let mut said = None::<String>;
        let mut looks_stuck = 0;

        loop {
            let trouble = match admin.describe_queue(group, std::slice::from_ref(topic), None).await {
                Ok(states) if *drain && states.iter().all(|partition| partition.state.unsettled == 0) => return Ok(()),
                Ok(states) => {
                    let stuck = states.into_iter().map(|partition| partition.state.stuck).find(|why| !why.is_empty());
                    looks_stuck = if stuck.is_some() { looks_stuck + 1 } else { 0 };
                    stuck
                        .filter(|_| looks_stuck >= LOOKS_STUCK || said.is_some())
                        .map(|why| format!("dead-lettering is blocked: {why}"))
                }
                Err(error) if *drain && matches!(error.reaction(), Reaction::Reject | Reaction::Stop) => {
                    return Err(super::advise(error));
                }
                Err(error) => Some(format!("waiting: {}", super::advise(error))),
            };

            if let Some(trouble) = trouble.as_ref().filter(|_| trouble != said) {
                self.bar.suspend(|| output::tell(trouble.clone()));
            }
            if said.is_some() && trouble.is_none() {
                self.bar.suspend(|| output::tell("the queue has recovered".to_owned()));
            }
            said = trouble;

            let is_in_doubt = (1..LOOKS_STUCK).contains(&looks_stuck);
            tokio::time::sleep(if *drain || is_in_doubt { LOOK_EVERY } else { LOOK_SELDOM }).await;
        }
    }

    fn count(
        &self,
        ended: anyhow::Result<(Delivery, Ended, Result<(), WorkError>)>,
        tally: &mut Tally,
    ) -> anyhow::Result<()> {
        let (record, ended, told) = ended?;
        let place = format!("{}/{}:{}", record.topic, record.partition, record.offset);
        let say = |said: String| self.bar.suspend(|| output::tell(said));
        if let Err(error) = told {
            say(super::advise(error).to_string());
            return Ok(());
        }

        match ended {
            Ended::Lost => say(format!(
                "{place}: lease lost: the cluster was unreachable for too long; another worker may have the record"
            )),
            Ended::Interrupted => say(format!("{place}: command terminated; the record will be redelivered")),
            Ended::TooLarge => {
                tally.dead += 1;
                say(format!("{place}: {TOO_LARGE}; dead-lettered"));
            }
            Ended::Exited(status, _) if status.success() => tally.done += 1,
            Ended::Exited(status, last) => {
                let is_dead = status.code() == Some(HOPELESS) || record.attempt >= self.attempts_max;
                *(if is_dead { &mut tally.dead } else { &mut tally.failed }) += 1;
                let then = if is_dead { "dead-lettered" } else { "will be retried" };
                let attempt = format!("attempt {} of {}", record.attempt, self.attempts_max);
                say(format!("{place}, {attempt}: {}; {then}", reason(status, &last)));
            }
        }
        Ok(())
    }

    async fn run(
        &self,
        mut job: Job,
        killed: &tokio::sync::Notify,
    ) -> anyhow::Result<(Delivery, Ended, Result<(), WorkError>)> {
        let record = job.record.clone();
        let mut ends = signal(SignalKind::child())?;

        let mut child = match self.start(&record) {
            Ok(child) => child,
            Err(error)
                if error
                    .downcast_ref::<io::Error>()
                    .is_some_and(|error| error.kind() == io::ErrorKind::ArgumentListTooLong) =>
            {
                return Ok((record, Ended::TooLarge, job.fail(Failure::dead(TOO_LARGE)).await));
            }
            Err(error) => {
                // The record is not to blame for the failed start, so it is released instead of failed.
                let _ = job.give_back().await;
                return Err(error);
            }
        };

        let ended = tokio::select! {
            ended = self.accompany(&mut child, &record, &mut ends) => ended?,
            () = job.lost() => {
                end(&mut child, &mut ends).await;
                Ended::Lost
            }
            () = killed.notified() => {
                end(&mut child, &mut ends).await;
                return Ok((record, Ended::Interrupted, job.give_back().await));
            }
        };

        let told = match &ended {
            Ended::Lost | Ended::Interrupted | Ended::TooLarge => Ok(()),
            Ended::Exited(status, _) if status.success() => job.done().await,
            Ended::Exited(status, last) if status.code() == Some(HOPELESS) => {
                job.fail(Failure::dead(reason(*status, last))).await
            }
            Ended::Exited(status, last) => job.fail(Failure::again(reason(*status, last))).await,
        };
        Ok((record, ended, told))
    }

    fn start(&self, record: &Delivery) -> anyhow::Result<Child> {
        let Args { command, group, .. } = self.args;
        let (program, arguments) = command.split_first().context("the command is empty")?;

        let mut command = Command::new(program);
        command.args(arguments).envs(self.files.iter().map(|(name, file)| (name, file))).env_remove("HIGHWATER_KEY");
        command.envs([
            ("HIGHWATER_TOPIC", record.topic.to_string()),
            ("HIGHWATER_PARTITION", record.partition.to_string()),
            ("HIGHWATER_OFFSET", record.offset.to_string()),
            ("HIGHWATER_TIMESTAMP", record.timestamp.to_string()),
            ("HIGHWATER_ATTEMPT", record.attempt.to_string()),
            ("HIGHWATER_GROUP", group.to_string()),
        ]);

        let headers = record.headers.iter().map(|header| (variable(&header.name), header.value.as_deref()));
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
    async fn accompany(
        &self,
        child: &mut Child,
        record: &Delivery,
        ends: &mut tokio::signal::unix::Signal,
    ) -> anyhow::Result<Ended> {
        let stdin = child.stdin.take().map(|pipe| pipe::Sender::from_owned_fd(OwnedFd::from(pipe))).transpose()?;
        let stdout = child.stdout.take().map(|pipe| pipe::Receiver::from_owned_fd(OwnedFd::from(pipe))).transpose()?;
        let stderr = child.stderr.take().map(|pipe| pipe::Receiver::from_owned_fd(OwnedFd::from(pipe))).transpose()?;

        let mut last = String::new();
        let mut unheard = String::new();
        let status = {
            let fed = async {
                if let Some(mut stdin) = stdin {
                    // A command need not read its stdin, so write errors are ignored.
                    let _ = stdin.write_all(record.value.as_deref().unwrap_or_default()).await;
                }
            };
            let printed = async {
                let out = self.print(stdout, false, &mut unheard);
                let error = self.print(stderr, true, &mut last);
                tokio::join!(fed, out, error);
            };
            let mut printed = std::pin::pin!(printed);
            let mut is_printed = false;

            loop {
                if let Some(status) = child.try_wait()? {
                    if !is_printed {
                        let _ = tokio::time::timeout(LAST_WORDS, printed).await;
                    }
                    break status;
                }
                tokio::select! {
                    _ = ends.recv() => {}
                    () = &mut printed, if !is_printed => is_printed = true,
                }
            }
        };
        Ok(Ended::Exited(status, last))
    }

    /// Prints a command's output as it arrives, and keeps the last line in `last_line`.
    async fn print(&self, from: Option<pipe::Receiver>, is_error: bool, last: &mut String) {
        let Some(mut from) = from else { return };
        let mut buffer = vec![0; 8 << 10];
        let mut line = Vec::<u8>::new();
        let mut is_ended = false;

        while let Ok(read @ 1..) = from.read(&mut buffer).await {
            let bytes = &buffer[..read];
            self.bar.suspend(|| match is_error {
                true => drop(io::stderr().write_all(bytes)),
                false => drop(io::stdout().write_all(bytes)),
            });

            for part in bytes.split_inclusive(|byte| *byte == b'\n') {
                if std::mem::replace(&mut is_ended, part.ends_with(b"\n")) {
                    line.clear();
                }
                let room = crate::limits::QUEUE_REASON_BYTES_MAX - line.len();
                line.extend(part.iter().take(room));
                let text = String::from_utf8_lossy(&line);
                if !text.trim().is_empty() {
                    text.trim().clone_into(last);
                }
            }
        }
    }
}

/// Terminates a command and all processes that it started.
async fn end(child: &mut Child, ends: &mut tokio::signal::unix::Signal) {
    let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) else { return };
    for signal in [Signal::TERM, Signal::KILL] {
        let _ = rustix::process::kill_process_group(group, signal);
        let reaped = async {
            while matches!(child.try_wait(), Ok(None)) {
                ends.recv().await;
            }
        };
        let _ = tokio::time::timeout(GRACE, reaped).await;
    }
}

fn reason(status: ExitStatus, last: &str) -> String {
    let how = match status.code() {
        Some(code) => format!("exit code {code}"),
        None => status.to_string(),
    };
    if last.is_empty() { how } else { format!("{how}: {last}") }
}

/// Names the environment variable for a header: `content-type` becomes `HIGHWATER_HEADER_CONTENT_TYPE`.
fn variable(header: &str) -> String {
    let letter = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    format!("HIGHWATER_HEADER_{}", header.chars().map(letter).collect::<String>())
}
