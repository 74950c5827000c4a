//! Timeouts of requests to the store, which count from the last byte that was sent or received.
//!
//! `object_store` lies between the caller that waits and the HTTP client that sees the bytes, so a request's
//! [`Progress`] travels as a task-local value. A store that reports none has plain timeouts.

use highwater_protocol::{clock, wire::pace::SLOW_SILENCE_MAX};
use highwater_util::slowest_transfer;
use parking_lot::Mutex;
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// The bytes of a request that may still be in the buffers of HTTP, TLS and TCP when they count as sent.
const BUFFERED_BYTES_MAX: u64 = 512 << 10;
/// A request that still transfers bytes this long after its first ones shows that the link is congested.
const SLOW_TRANSFER: Duration = Duration::from_secs(3);
/// Longest time for which other requests may starve one.
const STARVATION_MAX: Duration = Duration::from_secs(600);

tokio::task_local! {
    static CURRENT: Progress;
}

/// The link to a store. Each request in flight holds one clone.
#[derive(Clone, Default)]
pub(crate) struct Link(Arc<Mutex<Activity>>);

#[derive(Default)]
struct Activity {
    received_at: Option<Instant>,
    /// The last progress of a slow transfer.
    congested_at: Option<Instant>,
}

impl Link {
    /// Begins a request.
    pub(crate) fn begin(&self) -> Progress {
        Progress(Arc::new(Mutex::new(Transfer {
            link: self.clone(),
            active_at: clock::now(),
            first_bytes_at: None,
            sent_bytes: 0,
        })))
    }

    pub(crate) fn has_received_within(&self, time: Duration) -> bool {
        self.0.lock().received_at.is_some_and(|at| at.elapsed() < time)
    }

    fn requests_in_flight(&self) -> u64 {
        Arc::strong_count(&self.0) as u64 - 1
    }
}

/// The progress of one request. Clones share it.
#[derive(Clone)]
pub(crate) struct Progress(Arc<Mutex<Transfer>>);

struct Transfer {
    link: Link,
    active_at: Instant,
    first_bytes_at: Option<Instant>,
    /// The bytes that were sent since the last ones arrived.
    sent_bytes: u64,
}

impl Transfer {
    fn record_progress(&mut self) {
        self.active_at = clock::now();
        if self.first_bytes_at.get_or_insert(self.active_at).elapsed() >= SLOW_TRANSFER {
            self.link.0.lock().congested_at = Some(self.active_at);
        }
    }
}

impl Progress {
    /// Returns the progress of the request that this task works on.
    pub(super) fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_else(|_| Link::default().begin())
    }

    /// Calls `start`, which begins the request at the store.
    pub(crate) fn track<T>(&self, start: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self.clone(), start)
    }

    /// Continues the request in another task.
    pub(super) fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    pub(super) fn record_sent(&self, bytes: usize) {
        let mut transfer = self.0.lock();
        transfer.record_progress();
        transfer.sent_bytes += bytes as u64;
    }

    pub(super) fn record_received(&self) {
        let mut transfer = self.0.lock();
        transfer.record_progress();
        transfer.sent_bytes = 0;
        transfer.link.0.lock().received_at = Some(transfer.active_at);
    }

    /// Waits for `future`, until the request has made no progress for `timeout`, or for as long as its buffered bytes
    /// can take on its share of a narrow link. Other slow transfers extend that time, which is the error.
    pub(crate) async fn timeout<T>(&self, timeout: Duration, future: impl Future<Output = T>) -> Result<T, Duration> {
        let mut future = pin!(future);
        let mut deadline = clock::now() + timeout;
        let mut sharing = 1;
        loop {
            if let Ok(output) = timeout_at(deadline, &mut future).await {
                return Ok(output);
            }

            let transfer = self.0.lock();
            sharing = transfer.link.requests_in_flight().max(sharing);
            // A quarter is added for headers and retransmissions.
            let buffered_bytes = transfer.sent_bytes.min(BUFFERED_BYTES_MAX) * 5 / 4;
            let others_at = transfer.link.0.lock().congested_at.filter(|at| *at != transfer.active_at);
            let starved = others_at
                .map_or(Duration::ZERO, |at| (at + SLOW_SILENCE_MAX).saturating_duration_since(transfer.active_at));
            let silence_max = timeout.max(slowest_transfer(buffered_bytes * sharing)).max(starved.min(STARVATION_MAX));
            deadline = transfer.active_at + silence_max;
            if clock::now() >= deadline {
                return Err(silence_max);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::http::Http;
    use futures_util::future::join_all;
    use object_store::client::HttpService as _;
    use std::future::pending;
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
        time::sleep,
    };

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn http_client_reports_the_bytes_of_request_and_response() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = hyper::Request::put(format!("http://{}/object", listener.local_addr().unwrap()));
        let request = request.body(format!("{}!", "x".repeat(199_999)).into()).unwrap();
        let link = Link::default();
        let progress = link.begin();

        let serve = async {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            stream.read_until(b'!', &mut Vec::new()).await.unwrap();
            assert_eq!((progress.0.lock().sent_bytes, link.has_received_within(Duration::MAX)), (200_000, false));
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
        };
        let http = Http::new(None).unwrap();
        let (response, ()) = tokio::join!(progress.clone().scope(http.call(request)), serve);

        assert_eq!(response.unwrap().into_body().bytes().await.unwrap(), "ok");
        assert!(link.has_received_within(Duration::MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn download_times_out_only_after_its_last_byte() {
        let progress = Link::default().begin();
        let started = clock::now();
        let download = async {
            for _ in 0..100 {
                sleep(TIMEOUT / 2).await;
                progress.record_received();
            }
            pending::<()>().await;
        };
        assert_eq!(progress.timeout(TIMEOUT, download).await, Err(TIMEOUT));
        assert_eq!(started.elapsed(), 51 * TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn starved_request_waits_while_a_slow_upload_progresses() {
        let link = Link::default();
        let upload = async {
            let progress = link.begin();
            for _ in 0..20 {
                progress.record_sent(16_000);
                sleep(TIMEOUT / 2).await;
            }
            pending::<()>().await;
        };
        assert_eq!(link.begin().timeout(TIMEOUT, upload).await, Err(TIMEOUT / 2 * 19 + SLOW_SILENCE_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn small_uploads_that_fit_in_buffers_finish_on_a_shared_narrow_link() {
        let link = Link::default();
        let upload = async |_| {
            let progress = link.begin();
            progress.record_sent(200_000);
            progress.timeout(TIMEOUT, sleep(slowest_transfer(16 * 200_000))).await
        };
        assert_eq!(join_all((0..16).map(upload)).await, [Ok(()); 16]);
    }
}
