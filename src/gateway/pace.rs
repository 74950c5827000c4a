//! The size of the responses to a connection's polls. Kafka and RocketMQ clients drop a response that takes longer than
//! their request timeout, and poll again, so on a slow link they must get less than they request.
//!
//! The socket's buffers hide when a response has arrived; the next poll of the same loop shows it.
//!
//! A loopback address may be the end of a slow tunnel, so it is paced too, until it has proved fast.

use highwater_protocol::{
    clock,
    wire::{
        pace::{INITIAL_RESPONSE_BYTES, ResponseSize},
        quic::NetworkPath,
    },
};
use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    time::Duration,
};
use tokio::time::Instant;

/// Time that a response should take: well below the 20 to 30 s that clients allow, as other nodes share the link.
const RESPONSE_TIME: Duration = Duration::from_secs(5);
/// The lowest limit for one queue. A client polls all its queues at once.
const QUEUE_RESPONSE_BYTES_MIN: usize = 8 << 10;
/// The most queues of a connection that are measured separately.
const QUEUES_MAX: u64 = 1_024;
/// The limit that proves a loopback connection fast. It takes a response of 256 KiB, which is more than a link's burst.
const FAST_RESPONSE_BYTES: usize = 4 << 20;

/// A sequence of polls, each of which follows the response to the previous one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PollLoop {
    Connection,
    Queue(u64),
}

impl PollLoop {
    pub(crate) fn for_queue(group: &str, topic: &str, queue: u32) -> Self {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one((group, topic));
        Self::Queue(hash.wrapping_add(queue.into()) % QUEUES_MAX)
    }
}

pub(crate) struct ResponsePace {
    /// Absent if the connection is not paced.
    path: Option<NetworkPath>,
    loops: BTreeMap<PollLoop, Measured>,
}

struct Measured {
    size: ResponseSize,
    last_response: Option<(usize, Instant)>,
}

impl ResponsePace {
    pub(crate) fn new(client_address: &str) -> Self {
        Self { path: client_address.parse().ok().map(NetworkPath::for_address), loops: BTreeMap::new() }
    }

    /// Returns the size limit for the poll that has just arrived, in bytes.
    pub(crate) fn start_poll(&mut self, poll_loop: PollLoop) -> u32 {
        if self.path.is_none() {
            return u32::MAX;
        }

        let bytes_min = match poll_loop {
            PollLoop::Connection => INITIAL_RESPONSE_BYTES,
            PollLoop::Queue(_) => QUEUE_RESPONSE_BYTES_MIN,
        };
        let initial = Measured { size: ResponseSize::new(RESPONSE_TIME, bytes_min), last_response: None };
        let Measured { size, last_response } = self.loops.entry(poll_loop).or_insert(initial);
        if let Some((bytes, sent_at)) = last_response.take() {
            size.record(bytes, sent_at.elapsed(), Duration::ZERO);
        }
        if self.path == Some(NetworkPath::Loopback) && size.bytes() >= FAST_RESPONSE_BYTES {
            self.path = None;
        }
        u32::try_from(size.bytes()).unwrap_or(u32::MAX)
    }

    pub(crate) fn record_response(&mut self, poll_loop: PollLoop, bytes: usize) {
        if let Some(measured) = self.loops.get_mut(&poll_loop) {
            measured.last_response = Some((bytes, clock::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn loopback_connection_is_paced_until_it_has_proved_fast() {
        let mut pace = ResponsePace::new("127.0.0.1:1");
        let mut limits = Vec::new();
        for milliseconds in [5_000, 1, 1, 60_000, 1] {
            let limit = pace.start_poll(PollLoop::Connection);
            limits.push(limit);
            pace.record_response(PollLoop::Connection, limit as usize);
            tokio::time::sleep(Duration::from_millis(milliseconds)).await;
        }
        assert_eq!(limits, [64 << 10, 64 << 10, 1 << 20, 16 << 20, u32::MAX]);
    }

    #[tokio::test(start_paused = true)]
    async fn responses_to_concurrent_polls_follow_the_rate_of_their_shared_link() {
        let mut pace = ResponsePace::new("192.0.2.1:1");
        let mut poll_all = async |bytes_per_ms: u64| {
            let mut total = 0;
            for queue in (0..16).map(|queue| PollLoop::for_queue("group", "topic", queue)) {
                let bytes = pace.start_poll(queue).min(1 << 20);
                pace.record_response(queue, bytes as usize);
                total += u64::from(bytes);
            }
            tokio::time::sleep(Duration::from_millis(total / bytes_per_ms)).await;
            total
        };

        for _ in 0..5 {
            assert!(poll_all(32).await < 200_000);
        }
        poll_all(100_000).await;
        poll_all(100_000).await;
        assert_eq!(poll_all(32).await, 16 << 20);
        assert!(poll_all(32).await < 200_000);
    }
}
