//! The deadlines of requests. A timeout measures how long a node is silent, not how long its response takes.
//!
//! While a response is overdue, the node is probed with small requests that need no disk.
//!
//! Invariants:
//! - on a fast link, a request to a node that is silent, or isolated from its cluster, fails after its timeout;
//! - any other request waits up to the client's limit, which is the request timeout if the application has set one;
//! - a response that comes in time costs no probe, and a connection has at most one probe in flight.

use crate::host::Host;
use highwater_protocol::{
    api::{Message, Metadata},
    clock, limits,
    wire::{
        Connection, Frame, Traffic,
        pace::{SLOW_ROUND_TRIP, SLOW_SILENCE_MAX, transfer_time_max},
        quic::IDLE_TIMEOUT,
    },
};
use parking_lot::Mutex;
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, error::Elapsed, sleep, timeout, timeout_at};

/// Longest wait for a node that responds to probes, unless the application has set a request timeout.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(40);
/// Time that a slow link adds to a timeout: behind a full queue, a connection may lose several packets in a row.
pub(crate) const SLOW_LINK_ALLOWANCE: Duration = Duration::from_secs(8);
/// Time for which a link counts as slow after a slow round trip.
const SLOW_LINK_MEMORY: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest silence after which a node is given up that has shown progress since its response became overdue.
const SILENCE_MIN: Duration = Duration::from_secs(3);
/// The fewest arriving bytes that count as progress; keep-alives are smaller.
const PROGRESS_BYTES_MIN: u64 = 1 << 10;

/// The timeouts that the application has set, which are never extended.
#[derive(Clone, Copy, Default)]
pub(crate) struct FixedTimeouts {
    pub(crate) request: Option<Duration>,
    pub(crate) dial: Option<Duration>,
}

/// What a client has observed of the link that its connections share.
#[derive(Default)]
pub(crate) struct Link {
    pub(crate) fixed: FixedTimeouts,
    slow_at: Mutex<Option<Instant>>,
    /// The last time at which the transport of any connection reported slow round trips.
    congested_at: Mutex<Option<Instant>>,
    /// The last time at which a node with an overdue response showed progress.
    progress_at: Mutex<Option<Instant>>,
}

impl Link {
    pub(crate) fn new(fixed: FixedTimeouts) -> Self {
        Self { fixed, ..Self::default() }
    }

    /// Returns the time up to which progress extends a shorter timeout.
    pub(crate) fn response_time_max(&self) -> Duration {
        self.fixed.request.unwrap_or(RESPONSE_TIME_MAX)
    }

    /// Returns the time that a slow link adds to the wait for a batch.
    pub(crate) fn batch_allowance(&self) -> Duration {
        self.fixed.request.map_or(transfer_time_max(limits::BATCH_BYTES_MAX as usize), |_| Duration::ZERO)
    }

    pub(super) fn is_slow(&self) -> bool {
        self.slow_at.lock().is_some_and(|at| at.elapsed() < SLOW_LINK_MEMORY)
    }

    fn is_congested(&self) -> bool {
        self.congested_at.lock().is_some_and(|at| at.elapsed() < SLOW_LINK_MEMORY)
    }

    pub(super) fn record_round_trip(&self, time: Duration) {
        if time >= SLOW_ROUND_TRIP {
            *self.slow_at.lock() = Some(clock::now());
        }
    }

    /// Waits for `future` for `base`, and then for up to `allowance` more while the link is slow.
    pub(crate) async fn timeout<T>(
        &self,
        base: Duration,
        allowance: Duration,
        future: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let mut future = pin!(future);
        let mut check_at = clock::now() + base;
        let limit = check_at + allowance;
        loop {
            match timeout_at(check_at, &mut future).await {
                Err(_) if check_at < limit && self.is_slow() => check_at = clock::now() + CHECK_INTERVAL,
                result => return result,
            }
        }
    }
}

impl crate::Client {
    /// Resolves after `base`, or a few seconds later if nodes are still working on overdue requests of this client.
    #[doc(hidden)]
    pub async fn grace_period(&self, base: Duration) {
        sleep(base).await;
        let limit = clock::now() + SLOW_LINK_ALLOWANCE;
        let is_working = || self.inner.cluster.pool.link.progress_at.lock().is_some_and(|at| at.elapsed() < base);
        while clock::now() < limit && is_working() {
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// The evidence that the node of a connection is working.
pub(crate) struct Liveness {
    pub(super) connection: Arc<dyn Connection>,
    pub(super) link: Arc<Link>,
    pub(super) host: Arc<dyn Host>,
    responses: AtomicU64,
    is_isolated: AtomicBool,
    /// The end of the last probe; `None` while one is in flight.
    probed_at: Mutex<Option<Instant>>,
}

impl Liveness {
    pub(super) fn new(connection: Arc<dyn Connection>, link: Arc<Link>, host: Arc<dyn Host>) -> Arc<Self> {
        let probed_at = Mutex::new(Some(clock::now()));
        Arc::new(Self {
            connection,
            link,
            host,
            responses: AtomicU64::new(0),
            is_isolated: AtomicBool::new(false),
            probed_at,
        })
    }

    pub(super) fn record_response(&self, response: &Message) {
        if let Message::MetadataAnswer(metadata) = response {
            self.is_isolated.store(metadata.is_isolated, Relaxed);
        }
        self.responses.fetch_add(1, Relaxed);
    }

    /// Starts a probe, unless there was one within `interval`.
    fn probe(self: &Arc<Self>, interval: Duration) {
        if self.probed_at.lock().take_if(|at| at.elapsed() >= interval).is_none() {
            return;
        }

        let this = self.clone();
        self.host.spawn(Box::pin(async move {
            let exchange = async {
                let mut stream = this.connection.open().await.ok()?;
                let sent_at = clock::now();
                let request = Metadata { topics: Some(Vec::new()), ..Metadata::default() };
                stream.sender.send(vec![Frame::new(0, request)]).await.ok()?;
                Some((stream.receiver.receive().await.ok()?, sent_at.elapsed()))
            };
            if let Ok(Some((response, round_trip))) = timeout(IDLE_TIMEOUT, exchange).await {
                this.record_response(&response.message);
                this.link.record_round_trip(round_trip);
            }
            *this.probed_at.lock() = Some(clock::now());
        }));
    }
}

/// The error of a [`Deadline`] that has passed.
pub(super) struct Expired;

/// The deadline of one response.
pub(super) struct Deadline<'a> {
    liveness: &'a Arc<Liveness>,
    /// The time at which [`check`](Self::check) is due.
    pub(super) check_at: Instant,
    /// The time at which the wait ends despite any progress.
    pub(super) limit: Instant,
    timeout: Duration,
    probe_interval: Duration,
    silent_since: Instant,
    /// The connection's responses and traffic at the last progress, or at the first check.
    seen: Option<(u64, Traffic)>,
}

impl<'a> Deadline<'a> {
    /// Creates the deadline of a response that may take `timeout` from `due_at`.
    pub(super) fn new(liveness: &'a Arc<Liveness>, due_at: Instant, timeout: Duration, limit: Instant) -> Self {
        let probe_interval = (timeout / 4).min(PROBE_INTERVAL);
        Self {
            liveness,
            check_at: due_at + probe_interval,
            limit,
            timeout,
            probe_interval,
            silent_since: due_at,
            seen: None,
        }
    }

    pub(super) fn check(&mut self) -> Result<(), Expired> {
        let Liveness { connection, link, responses, is_isolated, .. } = &**self.liveness;
        let now = clock::now();
        let (responses, traffic) = (responses.load(Relaxed), connection.traffic());
        let (seen_responses, seen) = *self.seen.get_or_insert((responses, traffic));
        let is_congested = traffic.is_slow && !is_isolated.load(Relaxed);
        if is_congested {
            *link.slow_at.lock() = Some(now);
            *link.congested_at.lock() = Some(now);
        }
        // A queue that other connections keep full drops all but the smallest packets.
        let received_min = if link.is_slow() { 1 } else { PROGRESS_BYTES_MIN };
        // The transport stops sending, and closes the connection, if its bytes are not acknowledged.
        let has_transferred = traffic.received >= seen.received + received_min
            || is_congested && traffic.sent >= seen.sent + PROGRESS_BYTES_MIN;

        if (responses > seen_responses || has_transferred) && !is_isolated.load(Relaxed) {
            self.seen = Some((responses, traffic));
            self.silent_since = now;
            self.timeout = self.timeout.max(SILENCE_MIN);
            self.probe_interval = PROBE_INTERVAL;
            *link.progress_at.lock() = Some(now);
        } else if now > self.check_at + CHECK_INTERVAL {
            // Time in which this task did not run is not the node's silence.
            self.silent_since += now - self.check_at;
        }

        // A connection that the others starve measures no round trips. Its transport decides when it is dead.
        let allowance = if link.is_congested() && !is_isolated.load(Relaxed) {
            SLOW_SILENCE_MAX
        } else if link.is_slow() {
            SLOW_LINK_ALLOWANCE
        } else {
            Duration::ZERO
        };
        let expires_at = self.limit.min(self.silent_since + self.timeout + allowance);
        if now >= expires_at {
            return Err(Expired);
        }
        self.liveness.probe(self.probe_interval);
        self.check_at = expires_at.min(now + CHECK_INTERVAL);
        Ok(())
    }

    /// Replaces a check while the response itself is arriving. The transport notices if that stops.
    pub(super) fn record_arrival(&mut self) {
        let now = clock::now();
        *self.liveness.link.slow_at.lock() = Some(now);
        if self.liveness.connection.traffic().is_slow {
            *self.liveness.link.congested_at.lock() = Some(now);
        }
        self.check_at = now + CHECK_INTERVAL;
    }

    /// Waits for `future` until the deadline has passed.
    pub(super) async fn run<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Expired> {
        let mut future = pin!(future);
        loop {
            match timeout_at(self.check_at, &mut future).await {
                Ok(output) => return Ok(output),
                Err(_) => self.check()?,
            }
        }
    }
}

/// Returns the time for which a node may hold a request on purpose.
pub(super) fn long_poll_time(request: &Message) -> Duration {
    Duration::from_millis(u64::from(match request {
        Message::Fetch(fetch) => fetch.wait_ms_max,
        Message::Acquire(acquire) => acquire.wait_ms,
        Message::Heartbeat(heartbeat) => heartbeat.wait_ms,
        Message::Metadata(metadata) => metadata.wait_ms,
        Message::ReceiveReplies(receive) => receive.wait_ms,
        _ => 0,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestHost;
    use futures_util::future::BoxFuture;
    use highwater_protocol::wire::{FrameStream, StreamClosed};
    use std::future::pending;

    struct SilentConnection(Traffic);

    impl Connection for SilentConnection {
        fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
            Box::pin(pending())
        }

        fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
            Box::pin(pending())
        }

        fn close(&self, _reason: &str) {}

        fn traffic(&self) -> Traffic {
            self.0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connection_gets_more_time_while_another_fills_the_link() {
        let base = Duration::from_secs(1);
        for (is_congested, expected) in [(false, base + SLOW_LINK_ALLOWANCE), (true, RESPONSE_TIME_MAX)] {
            let link = Arc::new(Link::default());
            let connections = [false, is_congested].map(|is_slow| {
                let mut traffic = Traffic::default();
                traffic.is_slow = is_slow;
                Liveness::new(Arc::new(SilentConnection(traffic)), link.clone(), Arc::new(TestHost::new(7)))
            });
            let started = clock::now();
            let [mut starved, mut busy] =
                connections.each_ref().map(|it| Deadline::new(it, started, base, started + RESPONSE_TIME_MAX));

            while starved.check().is_ok() {
                busy.record_arrival();
                sleep(CHECK_INTERVAL).await;
            }
            assert_eq!(started.elapsed(), expected);
        }
    }
}
