//! The watchdog: a process that kills a worker's jobs once the worker is gone, even after SIGKILL.
//!
//! It reads a pipe that only the worker can write to. The worker sends the pid of each command that it starts, and the
//! negated pid once that command's process group is empty. The kernel closes the pipe when the worker dies.

use super::{
    launcher,
    process_tree::{ProcessTable, ProcessTree, StartTime},
    stop::STOP_SIGNALS,
};
use rustix::process::{Pid, RawPid, Signal};
use std::{
    collections::HashSet,
    ffi::OsString,
    io::{self, Read as _, Write as _},
    process::{Child, ExitCode, Stdio},
    time::Duration,
};
use tokio::signal::unix::{SignalKind, signal};

/// The watchdog's `argv[0]`. Killing `highwater` by name does not match it.
pub(super) const PROCESS_NAME: &str = "job-watchdog";
/// Interval at which the watchdog checks for processes that were started while it killed their parents.
const KILL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of such checks after which the watchdog gives up; it cannot kill the processes of other users.
const KILL_ROUNDS_MAX: u32 = 100;

/// The worker's end of its watchdog. Dropping it has the watchdog kill all jobs, and exit.
pub(super) struct Watchdog(Child);

impl Watchdog {
    pub(super) fn spawn(worker_id: &str, worker_started: Option<StartTime>) -> io::Result<Self> {
        let mut command = launcher::helper_command(PROCESS_NAME)?;
        command.arg(worker_id).args(worker_started.map(|started| started.to_string())).current_dir("/");
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        if let Some(pipe) = &child.stdin {
            rustix::io::ioctl_fionbio(pipe, true)?;
        }
        Ok(Self(child))
    }

    pub(super) fn pid(&self) -> RawPid {
        Pid::from_child(&self.0).as_raw_pid()
    }

    pub(super) fn add_session(&mut self, session: RawPid) {
        self.send(session);
    }

    pub(super) fn remove_session(&mut self, session: RawPid) {
        self.send(-session);
    }

    fn send(&mut self, message: RawPid) {
        let Some(pipe) = &mut self.0.stdin else { return };
        if pipe.write_all(&message.to_ne_bytes()).is_err() {
            // A watchdog that has missed a message must not act. The worker replaces it.
            let _ = self.0.kill();
        }
    }
}

/// Runs the watchdog.
pub(super) fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    // Signals to the worker's terminal or process group must not reach the watchdog.
    let _ = rustix::process::setsid();
    #[cfg(target_os = "linux")]
    if let Ok(name) = std::ffi::CString::new(PROCESS_NAME) {
        let _ = rustix::thread::set_name(&name);
    }

    let mut args = args.filter_map(|arg| arg.into_string().ok());
    let Some(worker_id) = args.next() else { return ExitCode::FAILURE };
    let worker_started = args.next().and_then(|started| started.parse().ok());

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.and_then(|runtime| runtime.block_on(watch(&worker_id, worker_started)));
    result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn watch(worker_id: &str, worker_started: Option<StartTime>) -> io::Result<()> {
    // A service manager sends its stop signal to every process of the service. The handlers stay installed.
    for stop_signal in STOP_SIGNALS {
        drop(signal(SignalKind::from_raw(stop_signal.as_raw()))?);
    }

    let mut sessions = HashSet::new();
    let mut message = [0; size_of::<RawPid>()];
    while io::stdin().read_exact(&mut message).is_ok() {
        match RawPid::from_ne_bytes(message) {
            session @ 1.. => sessions.insert(session),
            negated => sessions.remove(&negated.saturating_neg()),
        };
    }

    // The jobs get no grace period, since other workers may receive their records at any time.
    let mut tree = ProcessTree::new(sessions, worker_id);
    for round in 0..KILL_ROUNDS_MAX {
        if let Some(table) = worker_started.and_then(ProcessTable::read) {
            tree.update(&table);
        }
        tree.signal(Signal::KILL);
        // One snapshot can miss a process that forks and exits while it is taken.
        if round > 0 && tree.is_empty() {
            break;
        }
        tokio::time::sleep(KILL_INTERVAL).await;
    }
    Ok(())
}
