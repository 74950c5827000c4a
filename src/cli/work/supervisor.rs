//! Starts, reaps and terminates the processes of a worker's jobs.
//!
//! The supervisor waits for all children of the worker, including the orphans that it adopts as process 1 or as a
//! subreaper, so no other code may wait for a child. The watchdog knows every session that may have a process.

use super::{
    console::Console,
    launcher::JOB_ID_ENV,
    process_tree::{self, ProcessTable, ProcessTree, StartTime},
    stop::STOP_SIGNALS,
    watchdog::Watchdog,
};
use highwater_protocol::clock;
use highwater_raft::env::Env;
use rustix::{
    io::Errno,
    process::{self, Pid, RawPid, Resource, Signal, WaitOptions},
};
use std::{
    cell::RefCell,
    collections::{HashMap, HashSet},
    io,
    os::{fd::OwnedFd, unix::process::ExitStatusExt as _},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::Instant,
};

/// Usual time between SIGTERM and SIGKILL for a command that is terminated.
pub(super) const KILL_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Longest wait for processes to exit after SIGKILL; the worker cannot kill those of other users.
const KILL_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which terminated processes are checked. Jobs that check within one interval share a snapshot.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// File descriptors that the worker needs beside the two pipes of each job.
const OWN_FILES_MAX: u64 = 256;

/// A change in the state of a command's process.
pub(super) enum ProcessEvent {
    Exited(ExitStatus),
    /// The process was stopped by the signal with this number.
    Stopped(i32),
}

/// Owner of the worker's child processes.
pub(super) struct Supervisor {
    worker_id: String,
    /// `None` if processes cannot be listed.
    worker_started: Option<StartTime>,
    console: Console,
    state: RefCell<SupervisorState>,
}

#[derive(Default)]
struct SupervisorState {
    jobs_started: u64,
    running: HashMap<RawPid, mpsc::UnboundedSender<ProcessEvent>>,
    /// Sessions whose commands have exited, and have left processes behind.
    lingering: HashSet<RawPid>,
    watchdog: Option<Watchdog>,
    /// The latest snapshot, and when it was begun.
    table: Option<(Instant, ProcessTable)>,
}

impl Supervisor {
    pub(super) fn start(concurrency: u16, console: Console) -> Self {
        raise_file_limit(2 * u64::from(concurrency) + OWN_FILES_MAX);
        // If this fails, the orphans of jobs go to process 1 instead.
        #[cfg(target_os = "linux")]
        let _ = process::set_child_subreaper(Some(process::getpid()));

        let supervisor = Self {
            worker_id: format!("{:016x}", Env::real().random_u64()),
            worker_started: process_tree::own_start_time(),
            console,
            state: RefCell::default(),
        };
        // When process 1 ends, the kernel kills all others.
        if !process::getpid().is_init() {
            supervisor.start_watchdog(&mut supervisor.state.borrow_mut());
        }
        supervisor
    }

    fn start_watchdog(&self, state: &mut SupervisorState) {
        match Watchdog::spawn(&self.worker_id, self.worker_started) {
            Ok(mut watchdog) => {
                state.sessions().for_each(|session| watchdog.add_session(session));
                state.watchdog = Some(watchdog);
            }
            Err(error) => self.report_missing_watchdog(error),
        }
    }

    fn report_missing_watchdog(&self, cause: impl std::fmt::Display) {
        self.console.report(format!("the watchdog failed ({cause}); jobs may outlive this worker if it is killed"));
    }

    /// Starts a launcher, with its output in pipes.
    pub(super) fn spawn(&self, mut command: Command) -> io::Result<JobProcess<'_>> {
        let mut state = self.state.borrow_mut();
        state.jobs_started += 1;
        let job_id = format!("{}-{}", self.worker_id, state.jobs_started);
        let child = command.env(JOB_ID_ENV, &job_id).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;

        let pid = Pid::from_child(&child);
        let (event_tx, events) = mpsc::unbounded_channel();
        state.running.insert(pid.as_raw_pid(), event_tx);
        if let Some(watchdog) = &mut state.watchdog {
            watchdog.add_session(pid.as_raw_pid());
        }
        Ok(JobProcess { supervisor: self, child, pid, job_id, events })
    }

    /// Reaps children and passes on their events. Must be polled while jobs run; returns only after an error.
    pub(super) async fn reap_children(&self) -> io::Error {
        let mut sigchld = match signal(SignalKind::child()) {
            Ok(sigchld) => sigchld,
            Err(error) => return error,
        };
        loop {
            match process::wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some((pid, status))) => self.dispatch(pid.as_raw_pid(), ExitStatus::from_raw(status.as_raw())),
                Ok(None) | Err(Errno::CHILD) => {
                    self.state.borrow_mut().forget_empty_sessions();
                    sigchld.recv().await;
                }
                Err(Errno::INTR) => {}
                Err(error) => return error.into(),
            }
        }
    }

    fn dispatch(&self, pid: RawPid, status: ExitStatus) {
        let mut state = self.state.borrow_mut();
        if let Some(signal) = status.stopped_signal() {
            if let Some(events) = state.running.get(&pid) {
                let _ = events.send(ProcessEvent::Stopped(signal));
            }
        } else if let Some(events) = state.running.remove(&pid) {
            state.lingering.insert(pid);
            let _ = events.send(ProcessEvent::Exited(status));
        } else if state.watchdog.take_if(|watchdog| watchdog.pid() == pid).is_some() {
            // A watchdog that has failed by itself would fail again.
            let is_killed = STOP_SIGNALS.iter().chain([&Signal::KILL]).any(|it| status.signal() == Some(it.as_raw()));
            if is_killed { self.start_watchdog(&mut state) } else { self.report_missing_watchdog(status) }
        }
    }

    /// Terminates all processes that jobs have left behind.
    pub(super) async fn terminate_all(&self) {
        let tree = ProcessTree::new(self.state.borrow().sessions(), &self.worker_id);
        self.terminate(tree, KILL_GRACE_PERIOD).await;
    }

    /// Sends SIGTERM to a tree, and SIGKILL to what remains after the grace period.
    async fn terminate(&self, mut tree: ProcessTree, grace_period: Duration) {
        self.refresh(&mut tree).await;
        tree.signal(Signal::TERM);
        // A stopped process handles SIGTERM only once it continues.
        tree.signal(Signal::CONT);

        let kill_at = clock::now() + grace_period;
        while !tree.is_empty() {
            let now = clock::now();
            if now >= kill_at {
                tree.signal(Signal::KILL);
            }
            if now >= kill_at + KILL_TIMEOUT {
                break;
            }
            self.refresh(&mut tree).await;
        }
    }

    /// Waits for one interval, and updates a tree from a snapshot that is newer than this call.
    async fn refresh(&self, tree: &mut ProcessTree) {
        let requested_at = clock::now();
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;

        let mut state = self.state.borrow_mut();
        if state.table.as_ref().is_none_or(|(read_at, _)| *read_at < requested_at) {
            state.table = Some(clock::now()).zip(self.worker_started.and_then(ProcessTable::read));
        }
        if let Some((_, table)) = &state.table {
            tree.update(table);
        }
    }
}

impl SupervisorState {
    fn sessions(&self) -> impl Iterator<Item = RawPid> {
        self.running.keys().chain(&self.lingering).copied()
    }

    /// Forgets the sessions whose ids the kernel may now give to unrelated processes.
    fn forget_empty_sessions(&mut self) {
        let is_empty = |session: &RawPid| {
            Pid::from_raw(*session).is_none_or(|group| process::test_kill_process_group(group) == Err(Errno::SRCH))
        };
        for session in self.lingering.extract_if(is_empty) {
            if let Some(watchdog) = &mut self.watchdog {
                watchdog.remove_session(session);
            }
        }
    }
}

/// Raises the soft limit on open files to `files`, as far as the hard limit allows.
fn raise_file_limit(files: u64) {
    let mut limit = process::getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < files) {
        limit.current = Some(limit.maximum.map_or(files, |maximum| maximum.min(files)));
        let _ = process::setrlimit(Resource::Nofile, limit);
    }
}

/// The process of one job's command. Dropping it kills the command and its process group, if the command still runs.
pub(super) struct JobProcess<'a> {
    supervisor: &'a Supervisor,
    child: Child,
    pid: Pid,
    pub(super) job_id: String,
    events: mpsc::UnboundedReceiver<ProcessEvent>,
}

impl JobProcess<'_> {
    pub(super) fn pid(&self) -> RawPid {
        self.pid.as_raw_pid()
    }

    /// Takes the reading ends of the command's stdout and stderr.
    pub(super) fn take_pipes(&mut self) -> (Option<OwnedFd>, Option<OwnedFd>) {
        (self.child.stdout.take().map(OwnedFd::from), self.child.stderr.take().map(OwnedFd::from))
    }

    /// Waits for the next event; there is none after the exit. Cancel safe.
    pub(super) async fn next_event(&mut self) -> ProcessEvent {
        match self.events.recv().await {
            Some(event) => event,
            None => std::future::pending().await,
        }
    }

    /// Terminates the command and all processes that it started.
    pub(super) async fn terminate(&self, grace_period: Duration) {
        self.supervisor.terminate(ProcessTree::new([self.pid()], &self.job_id), grace_period).await;
    }
}

impl Drop for JobProcess<'_> {
    fn drop(&mut self) {
        // The channel closes when the process is reaped.
        if !self.events.is_closed() {
            // The launcher may not have started its session yet.
            let _ = process::kill_process(self.pid, Signal::KILL);
            let _ = process::kill_process_group(self.pid, Signal::KILL);
        }
    }
}
