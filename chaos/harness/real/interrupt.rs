//! Interruption of a run by a signal.

use tokio::signal::unix::{SignalKind, signal};

/// The result of a run that a signal interrupted: the nodes that the run had started are gone, and there is no report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interrupted {
    /// The exit code that a shell gives for this signal.
    pub code: u8,
}

/// Waits for Ctrl-C or SIGTERM. From the first poll on, these signals no longer end this process at once, so that it
/// can stop its nodes first: those have their own process groups and would outlive it.
pub async fn wait_for_signal() -> Interrupted {
    let signals = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    let (Ok(mut interrupt), Ok(mut terminate)) = signals else { return std::future::pending().await };
    let code = tokio::select! {
        _ = interrupt.recv() => 130,
        _ = terminate.recv() => 143,
    };
    Interrupted { code }
}
