//! The check that the peer of a QUIC connection still acknowledges its pings.
//!
//! QUIC's idle timeout is at least three probe timeouts. A process that was paused takes the pause for a round trip, so
//! it would keep a dead connection for several times as long.

use quinn::Connection;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most time that a long round trip adds to the timeout.
const ROUND_TRIP_ALLOWANCE_MAX: Duration = Duration::from_secs(2);

/// Resolves when nothing has arrived for about `timeout`, on a connection whose keep-alive interval is much shorter.
pub async fn unanswered(connection: &Connection, timeout: Duration) {
    let mut received = connection.stats().udp_rx.datagrams;
    let mut silence = Duration::ZERO;
    loop {
        let due = Instant::now() + CHECK_INTERVAL;
        sleep(CHECK_INTERVAL).await;
        let stats = connection.stats();
        // Time in which this thread did not run is not the peer's silence. But after a long pause, what has arrived
        // is old, and the peer has probably given up.
        silence = match std::mem::replace(&mut received, stats.udp_rx.datagrams) {
            _ if due.elapsed() > timeout => timeout.saturating_sub(CHECK_INTERVAL).max(silence),
            previous if previous == received => silence + CHECK_INTERVAL,
            _ => Duration::ZERO,
        };
        if silence + CHECK_INTERVAL / 2 > timeout + (stats.path.rtt * 2).min(ROUND_TRIP_ALLOWANCE_MAX) {
            return;
        }
    }
}
