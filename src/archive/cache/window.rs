//! The limit on the bytes of the blocks that are downloaded at a time, which follows the measured rate.
//!
//! A block can be checked only as a whole. On a narrow link, concurrent downloads would all end as late as the last.

use highwater_protocol::{clock, wire::pace::ResponseSize};
use std::time::Duration;
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};

/// Time that a download should take at most. It is far above a store's latency, which only concurrency can hide.
const DOWNLOAD_TIME: Duration = Duration::from_secs(10);
const BYTES_MIN: usize = 256 << 10;
/// Time without downloads after which the rate is measured anew.
const RATE_LIFETIME: Duration = Duration::from_secs(10);

pub(super) struct Window {
    /// Held by the download that starts next.
    turn: Semaphore,
    state: watch::Sender<State>,
}

struct State {
    limit: ResponseSize,
    running_bytes: usize,
    finished_bytes: usize,
    finished_at: Instant,
}

impl State {
    fn new() -> Self {
        let limit = ResponseSize::new(DOWNLOAD_TIME, BYTES_MIN);
        Self { limit, running_bytes: 0, finished_bytes: 0, finished_at: clock::now() }
    }
}

impl Window {
    pub(super) fn new() -> Self {
        Self { turn: Semaphore::new(1), state: watch::Sender::new(State::new()) }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.state.borrow().limit.bytes() as u64
    }

    /// Runs a download of `bytes` once it fits, or `stalled` has resolved. Not cancel safe.
    pub(super) async fn run<T, E>(
        &self,
        bytes: u64,
        stalled: impl Future<Output = ()>,
        download: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let bytes = usize::try_from(bytes).unwrap_or(BYTES_MIN);
        let fits = |state: &State| state.running_bytes == 0 || state.running_bytes + bytes <= state.limit.bytes();
        let admitted = async {
            let turn = self.turn.acquire().await;
            let _ = self.state.subscribe().wait_for(fits).await;
            turn.ok()
        };
        let turn = tokio::select! {
            biased;
            turn = admitted => turn,
            () = stalled => None,
        };
        self.state.send_modify(|state| {
            if state.running_bytes == 0 && state.finished_at.elapsed() >= RATE_LIFETIME {
                *state = State::new();
            }
            state.running_bytes += bytes;
        });
        drop(turn);

        let started = clock::now();
        let finished_before = self.state.borrow().finished_bytes;
        let result = download.await;
        self.state.send_modify(|state| {
            state.running_bytes -= bytes;
            if result.is_ok() {
                state.finished_bytes += bytes;
                state.finished_at = clock::now();
                state.limit.record(state.finished_bytes - finished_before, started.elapsed(), Duration::ZERO);
            }
        });
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    /// Returns the seconds after which three blocks have arrived.
    async fn download_three(window: &Window, seconds_each: u64, stalled_after: u64) -> Vec<u64> {
        let started = clock::now();
        let downloads = (0..3).map(|_| {
            window.run(1 << 20, sleep(Duration::from_secs(stalled_after)), async move {
                sleep(Duration::from_secs(seconds_each)).await;
                Ok::<_, ()>(started.elapsed().as_secs())
            })
        });
        join_all(downloads).await.into_iter().flatten().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn downloads_overlap_only_after_a_recent_fast_one_or_a_stall() {
        let window = Window::new();
        assert_eq!(download_three(&window, 1, 600).await, [1, 2, 2]);
        assert_eq!(download_three(&window, 1, 600).await, [1, 1, 1]);

        sleep(RATE_LIFETIME).await;
        assert_eq!(download_three(&window, 30, 600).await, [30, 60, 90]);
        assert_eq!(download_three(&window, 30, 10).await, [30, 40, 40]);
    }
}
