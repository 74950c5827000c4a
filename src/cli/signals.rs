//! Handling of Ctrl-C and SIGTERM for commands that shut down cleanly.

use std::io;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The shell's exit code after Ctrl-C.
const SIGINT_EXIT_CODE: u8 = 130;
/// The shell's exit code after SIGTERM.
const SIGTERM_EXIT_CODE: u8 = 143;

/// The signals that end a command early.
pub(super) struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl ShutdownSignals {
    /// Installs the handlers; from then on these signals no longer kill the process.
    pub(super) fn install() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    /// Waits for a signal and returns its exit code.
    pub(super) async fn recv(&mut self) -> u8 {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => SIGINT_EXIT_CODE,
            _ = self.terminate.recv() => SIGTERM_EXIT_CODE,
        }
    }

    /// Awaits `work`, unless a signal arrives first: then drops it, and returns the signal's exit code.
    pub(super) async fn run<T>(&mut self, work: impl Future<Output = T>) -> Result<T, u8> {
        tokio::select! {
            biased;
            code = self.recv() => Err(code),
            output = work => Ok(output),
        }
    }
}
