//! Runs the command of one job, and turns the way in which it ended into the record's verdict.

use super::{
    console::Console,
    environment::JobEnvironment,
    job_output::{JobOutput, OutputSummary},
    launcher,
    monitor::QueueMonitor,
    report,
    stop::Shutdown,
    supervisor::{JobProcess, KILL_GRACE_PERIOD, ProcessEvent, Supervisor},
};
use crate::{output, time};
use anyhow::Context as _;
use futures_util::FutureExt as _;
use highwater_client::{Failure, Job, WorkError};
use std::{ffi::OsString, io, path::Path, process::ExitStatus, time::Duration};
use tokio::sync::watch;

/// Exit code by which a command reports that its record can never succeed (`EX_DATAERR` of sysexits.h).
const DEAD_LETTER_EXIT_CODE: i32 = 65;
const ENV_TOO_LARGE_REASON: &str = "key or headers too large to pass as environment variables";
const WORKER_STOPPING: &str = "command ended while the worker was stopping";
const OUTPUT_LOST: &str = "the command's output could not be written";
const OUTPUT_BLOCKED: &str = "command timed out while the worker's output was not being read";
/// Longest wait for the last output of a command that the worker has terminated, or will not wait for.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of a job.
pub(super) enum Outcome {
    Done,
    /// The attempt failed for this reason, and counts against the record.
    Failed(String),
    /// The record can never succeed, for this reason.
    Rejected(String),
    /// Something other than the record ended the attempt, which does not count.
    Interrupted(&'static str),
    /// The command was terminated because the worker no longer holds the record.
    LeaseLost,
}

/// A job whose verdict has been sent.
pub(super) struct FinishedJob {
    /// The record, as `TOPIC/PARTITION:OFFSET`.
    pub(super) location: String,
    pub(super) earlier_failures: u32,
    pub(super) outcome: Outcome,
    pub(super) settled: Result<(), WorkError>,
}

/// The event that ended the wait for a command.
enum Ending {
    Exited(ExitStatus),
    TimedOut(Duration),
    Interrupted(&'static str),
    LeaseLost,
}

/// Keeps a job from counting as failed if the worker gives up on it, or panics.
struct InterruptOnDrop(Option<Job>);

impl Drop for InterruptOnDrop {
    fn drop(&mut self) {
        // Polling once submits the verdict.
        let _ = self.0.take().map(|job| job.interrupt().now_or_never());
    }
}

/// The context shared by all runs of the command.
pub(super) struct JobRunner<'a> {
    /// The program and its arguments.
    pub(super) command: &'a [OsString],
    pub(super) environment: &'a JobEnvironment,
    pub(super) supervisor: &'a Supervisor,
    pub(super) monitor: &'a QueueMonitor<'a>,
    pub(super) shutdown: &'a Shutdown,
    pub(super) console: &'a Console,
}

impl JobRunner<'_> {
    /// Runs and settles a job. Fails if the command cannot be started, which is no fault of the record.
    pub(super) async fn run(&self, job: Job) -> anyhow::Result<FinishedJob> {
        let mut guard = InterruptOnDrop(None);
        let executed = self.execute(guard.0.insert(job)).await;
        let job = guard.0.take().context("the job has already been settled")?;

        let outcome = match executed {
            Ok(outcome) => outcome,
            Err(error) if error.kind() == io::ErrorKind::ArgumentListTooLong => {
                Outcome::Rejected(ENV_TOO_LARGE_REASON.into())
            }
            Err(error) => {
                // The worker must stop before it receives the record again, so the confirmation is not awaited.
                let _ = job.give_back().now_or_never();
                return Err(self.describe_launch_error(error));
            }
        };

        let location = report::location(&job.record);
        let earlier_failures = job.failures();
        let settled = match &outcome {
            Outcome::Done => job.done().await,
            Outcome::Failed(reason) => job.fail(Failure::again(reason.clone())).await,
            Outcome::Rejected(reason) => job.fail(Failure::dead(reason.clone())).await,
            Outcome::Interrupted(_) => job.interrupt().await,
            Outcome::LeaseLost => {
                // The leader may be unreachable, or may still consider the lease valid.
                let _ = job.interrupt().now_or_never();
                Ok(())
            }
        };
        Ok(FinishedJob { location, earlier_failures, outcome, settled })
    }

    async fn execute(&self, job: &mut Job) -> io::Result<Outcome> {
        let mut command = launcher::command(self.command)?;
        self.environment.apply(&mut command, job)?;
        let mut process = self.supervisor.spawn(command)?;
        let is_output_lost = watch::Sender::new(false);
        let mut output = JobOutput::new(&mut process, self.console, &is_output_lost)?;

        let forward_output = async {
            output.forward().await;
            std::future::pending::<!>().await
        };
        let ending = tokio::select! {
            biased;
            ending = self.supervise(job, &mut process, is_output_lost.subscribe()) => ending,
            never = forward_output => never,
        };

        let stop_waiting = async {
            if matches!(ending, Ending::Exited(_)) {
                self.shutdown.terminating().await;
            }
            tokio::time::sleep(LAST_OUTPUT_TIMEOUT).await;
        };
        let summary = tokio::select! {
            biased;
            summary = output.finish() => Some(summary),
            () = stop_waiting => None,
        };

        let is_output_written = summary.is_some() && !*is_output_lost.borrow();
        let OutputSummary { last_line, launch_error } = summary.unwrap_or_default();
        if let Some(error) = launch_error {
            return Err(error);
        }

        let with_last_line = |cause: String| if last_line.is_empty() { cause } else { format!("{cause}: {last_line}") };
        Ok(match ending {
            Ending::LeaseLost => Outcome::LeaseLost,
            Ending::Interrupted(cause) => Outcome::Interrupted(cause),
            Ending::TimedOut(limit) => {
                let limit = time::format_duration(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX));
                Outcome::Failed(with_last_line(format!("timed out after {limit}")))
            }
            Ending::Exited(_) if !is_output_written => Outcome::Interrupted(OUTPUT_LOST),
            Ending::Exited(status) => match status.code() {
                Some(0) => Outcome::Done,
                Some(DEAD_LETTER_EXIT_CODE) => Outcome::Rejected(with_last_line(describe_exit(status))),
                _ if self.shutdown.may_have_caused(status).await => Outcome::Interrupted(WORKER_STOPPING),
                _ => Outcome::Failed(with_last_line(describe_exit(status))),
            },
        })
    }

    /// Waits until a command exits or has to be terminated. Unless it exited by itself, none of its processes remain.
    async fn supervise(
        &self,
        job: &mut Job,
        process: &mut JobProcess<'_>,
        mut is_output_lost: watch::Receiver<bool>,
    ) -> Ending {
        let location = report::location(&job.record);
        let time_limit = job.time_limit();
        let timed_out = async {
            let Some(limit) = time_limit else { return std::future::pending().await };
            tokio::time::sleep(limit).await;
            let is_blocked = self.console.blocked_for() >= limit / 2;
            if is_blocked { Ending::Interrupted(OUTPUT_BLOCKED) } else { Ending::TimedOut(limit) }
        };

        let ending = tokio::select! {
            biased;
            status = self.wait_for_exit(process, &location) => Ending::Exited(status),
            ending = timed_out => ending,
            () = job.lost() => Ending::LeaseLost,
            () = self.shutdown.terminating() => Ending::Interrupted("command terminated"),
            _ = is_output_lost.wait_for(|is_lost| *is_lost) => Ending::Interrupted(OUTPUT_LOST),
        };

        match ending {
            Ending::Exited(status) if status.code().is_some() => {}
            // In ordered modes, the key's next job may start a fifth of the lease from now.
            Ending::LeaseLost => process.terminate(KILL_GRACE_PERIOD.min(self.monitor.lease() / 10)).await,
            // Even the children of a command that was killed must not run beside the record's next attempt.
            _ => process.terminate(KILL_GRACE_PERIOD).await,
        }
        ending
    }

    async fn wait_for_exit(&self, process: &mut JobProcess<'_>, location: &str) -> ExitStatus {
        loop {
            match process.next_event().await {
                ProcessEvent::Exited(status) => return status,
                ProcessEvent::Stopped(signal) => self.console.report(format!(
                    "{location}: command stopped by signal {signal}, and still holds the record; continue it with \
                     `kill -CONT -{}`",
                    process.pid()
                )),
            }
        }
    }

    fn describe_launch_error(&self, error: io::Error) -> anyhow::Error {
        let program = self.command.first().map_or(Path::new(""), Path::new);
        let lacks_interpreter =
            error.kind() == io::ErrorKind::NotFound && program.components().count() > 1 && program.is_file();
        let hint = match lacks_interpreter {
            true => " (the file exists, but its #! interpreter does not; check for Windows line endings)",
            false => "",
        };
        anyhow::Error::new(error).context(format!("failed to run {}{hint}", output::escape(&program.to_string_lossy())))
    }
}

fn describe_exit(status: ExitStatus) -> String {
    status.code().map_or_else(|| status.to_string(), |code| format!("exit code {code}"))
}
