//! Notices during long waits, which show what a seemingly idle command is waiting for.

use super::output;
use indicatif::ProgressBar;
use std::{pin::pin, time::Duration};

/// The delay before the first notice, and the interval at which the reason is checked again.
const LONG: Duration = Duration::from_secs(1);

/// Awaits `wait`. If that takes long, prints the reason that `notice` gives, and again whenever the reason changes.
pub(super) async fn told<T>(what: impl FnMut() -> Option<String>, wait: impl Future<Output = T>) -> T {
    watched(what, output::tell, wait).await
}

/// Awaits `wait` like `with_wait_notice`, but hides the progress bar while a notice is printed.
pub(super) async fn told_beside<T>(
    bar: &ProgressBar,
    what: impl FnMut() -> Option<String>,
    wait: impl Future<Output = T>,
) -> T {
    watched(what, |text| bar.suspend(|| output::tell(text)), wait).await
}

async fn watched<T>(
    mut what: impl FnMut() -> Option<String>,
    mut tell: impl FnMut(String),
    wait: impl Future<Output = T>,
) -> T {
    let mut wait = pin!(wait);
    let mut told = None;
    loop {
        if let Ok(done) = tokio::time::timeout(LONG, &mut wait).await {
            return done;
        }
        let now = what();
        if now.is_some() && now != told {
            now.iter().cloned().for_each(&mut tell);
            told = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_waits_say_once_what_they_wait_for() {
        let short = watched(
            || Some("x".into()),
            |_| panic!("a short wait must not print a notice"),
            tokio::time::sleep(LONG / 2),
        );
        short.await;
        let begun = tokio::time::Instant::now();
        let what = || match begun.elapsed().as_secs() {
            0..5 => Some("a connection".to_owned()),
            5..10 => None,
            _ => Some("capacity on node 1".into()),
        };
        let mut said = Vec::new();
        watched(what, |text| said.push(text), tokio::time::sleep(LONG * 20)).await;
        assert_eq!(said, ["a connection", "capacity on node 1"]);
    }
}
