//! Helpers for tests of real processes: ports for their nodes, and waiting.

#![allow(clippy::disallowed_methods, reason = "real processes run in wall-clock time")]

use std::{
    net::{TcpListener, UdpSocket},
    sync::atomic::{AtomicU16, Ordering},
    time::{Duration, Instant},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Counter that gives the tests of one process different port ranges.
static NEXT_PORT_RANGE: AtomicU16 = AtomicU16::new(0);

/// Returns the first of 30 consecutive free ports, below the ephemeral range.
pub(crate) fn free_ports() -> u16 {
    let is_free =
        |port: u16| UdpSocket::bind(("127.0.0.1", port)).is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok();
    let first = 21_000 + u16::try_from(std::process::id() % 100).unwrap() * 30;
    let mut ranges =
        std::iter::repeat_with(|| first + NEXT_PORT_RANGE.fetch_add(1, Ordering::Relaxed) % 200 * 30).take(200);
    ranges.find(|port| (0..30).all(|offset| is_free(port + offset))).unwrap()
}

/// Polls `done` until it returns a value.
pub(crate) fn wait_until<T>(condition: &str, mut done: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(done) = done() {
            return done;
        }
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "timed out after {} s waiting until {condition}",
            WAIT_TIMEOUT.as_secs()
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}
