//! Signals that stop a worker, and what they mean for its running commands.

use super::console::Console;
use rustix::process::Signal;
use std::{
    io,
    os::unix::process::ExitStatusExt as _,
    process::{ExitCode, ExitStatus},
    time::Duration,
};
use tokio::{
    signal::unix::{self, SignalKind},
    sync::watch,
};

/// Shells report a process that signal N has killed with this exit code plus N.
const SIGNAL_EXIT_CODE_BASE: i32 = 128;
/// How long after a command has died of a stop signal the same signal may still reach the worker. A service manager
/// signals the processes one by one, in any order.
const SIGNAL_SPREAD_MAX: Duration = Duration::from_secs(1);
/// The signals with which terminals and service managers stop a process.
pub(super) const STOP_SIGNALS: [Signal; 4] = [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT];

/// One of [`STOP_SIGNALS`], received by the worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StopSignal(Signal);

impl StopSignal {
    /// Returns the exit code that a shell reports for a process that this signal has killed.
    pub(super) fn exit_code(self) -> ExitCode {
        u8::try_from(SIGNAL_EXIT_CODE_BASE + self.0.as_raw()).map_or(ExitCode::FAILURE, ExitCode::from)
    }

    fn lets_commands_finish(self) -> bool {
        [Signal::INT, Signal::TERM].contains(&self.0)
    }
}

/// The worker's signal handlers. Process 1 of a container receives only the signals that it handles.
pub(super) struct StopSignals {
    listeners: Vec<(Signal, unix::Signal)>,
    console: Console,
}

impl StopSignals {
    pub(super) fn install(console: Console) -> io::Result<Self> {
        let mut listeners = Vec::new();
        for signal in STOP_SIGNALS.into_iter().chain([Signal::TSTP]) {
            if signal != Signal::HUP || is_hangup_fatal() {
                listeners.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
            }
        }
        Ok(Self { listeners, console })
    }

    /// Waits for a stop signal. Declines Ctrl-Z: a suspended worker would lose its leases while its commands run on.
    pub(super) async fn recv(&mut self) -> StopSignal {
        loop {
            let signal = std::future::poll_fn(|cx| {
                let mut listeners = self.listeners.iter_mut();
                let received = listeners.find_map(|(signal, it)| it.poll_recv(cx).is_ready().then_some(*signal));
                received.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
            });
            match signal.await {
                Signal::TSTP => self.console.report("not suspended: the worker would lose its leases (Ctrl-C to stop)"),
                signal => return StopSignal(signal),
            }
        }
    }
}

/// Whether SIGHUP is known not to be ignored, as it is under `nohup`. Otherwise it keeps its inherited action, and the
/// watchdog ends the commands if that kills the worker.
fn is_hangup_fatal() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    ignored.map_or_else(|| rustix::process::getpid().is_init(), |mask| mask & (1 << (Signal::HUP.as_raw() - 1)) == 0)
}

/// Progress of the worker's shutdown, shared with its jobs.
#[derive(Default)]
pub(super) struct Shutdown {
    /// The latest stop signal.
    signal: watch::Sender<Option<StopSignal>>,
    is_terminating: watch::Sender<bool>,
}

impl Shutdown {
    pub(super) fn handle(&self, signal: StopSignal) {
        self.signal.send_replace(Some(signal));
        if !signal.lets_commands_finish() {
            self.terminate();
        }
    }

    /// Has all jobs terminate their commands.
    pub(super) fn terminate(&self) {
        self.is_terminating.send_replace(true);
    }

    pub(super) fn is_terminating(&self) -> bool {
        *self.is_terminating.borrow()
    }

    /// Resolves once the worker no longer waits for its commands.
    pub(super) async fn terminating(&self) {
        let _ = self.is_terminating.subscribe().wait_for(|is_terminating| *is_terminating).await;
    }

    /// Whether the worker's shutdown may have caused a command's failure. Waits briefly for the worker's own signal if
    /// the command died of a stop signal.
    pub(super) async fn may_have_caused(&self, status: ExitStatus) -> bool {
        let is_killed_by_stop_signal = STOP_SIGNALS.into_iter().any(|signal| is_killed_by(status, signal));
        if is_killed_by_stop_signal {
            let _ = tokio::time::timeout(SIGNAL_SPREAD_MAX, self.signal.subscribe().wait_for(Option::is_some)).await;
        }

        match *self.signal.borrow() {
            None => false,
            // Ctrl-C does not reach the commands.
            Some(StopSignal(Signal::INT)) => is_killed_by_stop_signal || is_killed_by(status, Signal::KILL),
            // A command that handles the signal may exit with any code.
            Some(_) => true,
        }
    }

    /// Returns the worker's exit code: success, unless a signal other than SIGINT or SIGTERM has ended it.
    pub(super) fn exit_code(&self) -> ExitCode {
        let signal = self.signal.borrow().filter(|signal| !signal.lets_commands_finish());
        signal.map_or(ExitCode::SUCCESS, StopSignal::exit_code)
    }
}

/// Whether a signal killed the command, or the process that the command's shell waited for.
fn is_killed_by(status: ExitStatus, signal: Signal) -> bool {
    status.signal() == Some(signal.as_raw()) || status.code() == Some(SIGNAL_EXIT_CODE_BASE + signal.as_raw())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exit_code(code: i32) -> ExitStatus {
        ExitStatus::from_raw(code << 8)
    }

    #[tokio::test(start_paused = true)]
    async fn command_killed_by_a_stop_signal_is_excused_only_if_the_worker_receives_one_too() {
        for status in [ExitStatus::from_raw(Signal::TERM.as_raw()), exit_code(143)] {
            let shutdown = Shutdown::default();
            assert!(!shutdown.may_have_caused(status).await);

            let late_signal = async {
                tokio::time::sleep(SIGNAL_SPREAD_MAX / 2).await;
                shutdown.handle(StopSignal(Signal::TERM));
            };
            assert!(tokio::join!(shutdown.may_have_caused(status), late_signal).0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ordinary_failure_counts_after_ctrl_c_but_not_after_sigterm() {
        let shutdown = Shutdown::default();
        shutdown.handle(StopSignal(Signal::INT));
        assert!(!shutdown.may_have_caused(exit_code(1)).await);
        shutdown.handle(StopSignal(Signal::TERM));
        assert!(shutdown.may_have_caused(exit_code(1)).await);
    }
}
