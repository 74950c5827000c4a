//! Notices during long waits, which show what a seemingly idle command is waiting for.

use super::output;
use indicatif::ProgressBar;
use std::{pin::pin, time::Duration};

/// The delay before the first notice, and the interval at which the reason is checked again.
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);

/// Awaits `wait`. If that takes long, prints the reason that `notice` gives, and again whenever the reason changes.
pub(super) async fn with_wait_notice<T>(notice: impl FnMut() -> Option<String>, wait: impl Future<Output = T>) -> T {
    report_while_waiting(notice, output::eprint_line, wait).await
}

/// Awaits `wait` like `with_wait_notice`, but hides the progress bar while a notice is printed.
pub(super) async fn with_wait_notice_above_progress_bar<T>(
    bar: &ProgressBar,
    notice: impl FnMut() -> Option<String>,
    wait: impl Future<Output = T>,
) -> T {
    report_while_waiting(notice, |text| bar.suspend(|| output::eprint_line(text)), wait).await
}

async fn report_while_waiting<T>(
    mut notice: impl FnMut() -> Option<String>,
    mut report: impl FnMut(String),
    wait: impl Future<Output = T>,
) -> T {
    let mut wait = pin!(wait);
    let mut last_reported = None;
    loop {
        if let Ok(output) = tokio::time::timeout(NOTICE_INTERVAL, &mut wait).await {
            return output;
        }
        let current = notice();
        if current.is_some() && current != last_reported {
            current.iter().cloned().for_each(&mut report);
            last_reported = current;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cli_prints_each_reason_for_a_long_wait_only_once() {
        let short = report_while_waiting(
            || Some("x".into()),
            |_| panic!("a short wait must not print a notice"),
            tokio::time::sleep(NOTICE_INTERVAL / 2),
        );
        short.await;
        let started = tokio::time::Instant::now();
        let notice = || match started.elapsed().as_secs() {
            0..5 => Some("a connection".to_owned()),
            5..10 => None,
            _ => Some("capacity on node 1".into()),
        };
        let mut reported = Vec::new();
        report_while_waiting(notice, |text| reported.push(text), tokio::time::sleep(NOTICE_INTERVAL * 20)).await;
        assert_eq!(reported, ["a connection", "capacity on node 1"]);
    }
}
