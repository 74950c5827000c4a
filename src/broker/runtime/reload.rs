//! The schedule and the reports of a task that reloads files.

use super::{Background, Work};
use std::{fmt::Display, time::Duration};

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Repeats a failed reload, and reports it as failing work: the node may not start again with such files.
pub struct Reload {
    name: &'static str,
    work: Work,
    has_failed: bool,
    is_retry: bool,
}

impl Reload {
    /// Begins work with this [name](super::FailingWork::name).
    pub fn new(background: &Background, name: &'static str) -> Self {
        Self { name, work: background.work(name), has_failed: false, is_retry: false }
    }

    /// Waits for `trigger`, or until a failed reload must be repeated. Cancel-safe if `trigger` is.
    pub async fn due(&mut self, trigger: impl Future) {
        let has_failed = self.has_failed;
        self.is_retry = tokio::select! {
            biased;
            _ = trigger => false,
            () = tokio::time::sleep(RETRY_DELAY), if has_failed => true,
        };
    }

    /// Records the result of a reload, and returns whether it has succeeded.
    pub fn record(&mut self, result: &Result<(), impl Display>) -> bool {
        if let (Err(error), false) = (result, self.is_retry) {
            tracing::warn!(%error, "failed to {}; keeping the previous ones", self.name);
        }
        self.work.record(result);
        self.has_failed = result.is_err();
        result.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    #[tokio::test(start_paused = true)]
    async fn failed_reload_is_repeated_and_reported_until_it_succeeds() {
        let background = Background::default();
        let mut reload = Reload::new(&background, "reload the keys");
        for _ in 0..10 {
            reload.record(&Err("no key"));
            reload.due(pending::<()>()).await;
        }
        assert_eq!(background.failing().len(), 1);

        reload.record(&Ok::<(), &str>(()));
        assert_eq!(background.failing(), []);
        assert!(tokio::time::timeout(RETRY_DELAY * 10, reload.due(pending::<()>())).await.is_err());
    }
}
