//! The check that the peer of a QUIC connection still acknowledges its pings.
//!
//! QUIC's idle timeout is fixed in the handshake, and is at least three probe timeouts. A process that was paused takes
//! the pause for a round trip, so it would keep a dead connection for several times as long.

use quinn::Connection;
use std::{ops::RangeInclusive, time::Duration};
use tokio::time::{Instant, sleep_until};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same on a busy connection, where requests wait for the verdict.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// On a busy connection, datagrams arrive at least this often.
const BUSY_DATAGRAM_INTERVAL: Duration = Duration::from_millis(40);
/// The most time that a long round trip adds to the shortest timeout.
const ROUND_TRIP_ALLOWANCE_MAX: Duration = Duration::from_secs(2);
/// The factor by which queueing delay above `QUEUE_DELAY_MIN` extends the shortest timeout.
const QUEUE_DELAYS: u32 = 30;
/// The timeout in round trips. Behind a full queue, several retransmissions in a row are lost, each after twice the
/// wait of the one before, and the congestion window holds back keep-alives.
const TIMEOUT_ROUND_TRIPS: u32 = 150;
/// A rise of the smoothed round trip that shows a full queue. The side that only receives gets few samples, and each
/// counts for an eighth.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(50);

/// Whether the smoothed `round_trip` of a path shows a full queue, given its shortest round trip.
pub fn shows_full_queue(round_trip: Duration, base_round_trip: Duration) -> bool {
    round_trip >= base_round_trip + QUEUE_DELAY_MIN
}

/// Resolves when nothing has arrived for some time, on a connection whose keep-alive interval is much shorter. The
/// slower the link, the longer the time, within about `timeout`.
pub async fn unanswered(connection: &Connection, timeout: RangeInclusive<Duration>) {
    let observe = || {
        let stats = connection.stats();
        (stats.udp_rx.datagrams, stats.path.rtt)
    };
    silent(observe, timeout).await;
}

/// Lets a connection whose whole flight is lost send a packet as often as congestion control allows that. Never resolves.
///
/// By itself, quinn tries only a few times before its peer takes it for dead, and a full queue drops most packets.
pub async fn retry_stalled_sends(connection: &Connection) {
    loop {
        tokio::time::sleep(crate::congestion::STALL_MAX).await;
        // This wakes the connection's task, and changes nothing: there are no such streams.
        connection.set_max_concurrent_uni_streams(0_u32.into());
    }
}

/// `observe` returns the number of datagrams received, and the smoothed round trip.
async fn silent(observe: impl Fn() -> (u64, Duration), timeout: RangeInclusive<Duration>) {
    let (shortest, longest) = timeout.into_inner();
    let (mut received, mut base_round_trip) = observe();
    let mut silence = Duration::ZERO;
    let mut trusted_from = Instant::now();
    let mut busy_until = Instant::now();
    loop {
        let interval = if Instant::now() < busy_until { BUSY_CHECK_INTERVAL } else { CHECK_INTERVAL };
        let due = Instant::now() + interval;
        sleep_until(due).await;
        let (total, round_trip) = observe();
        base_round_trip = base_round_trip.min(round_trip);
        if u128::from(total - received) * BUSY_DATAGRAM_INTERVAL.as_millis() >= interval.as_millis() {
            busy_until = Instant::now() + shortest + CHECK_INTERVAL;
        }

        // Time in which this thread did not run is not the peer's silence. But after a long pause, what has arrived
        // is old, and the peer has probably given up.
        silence = match std::mem::replace(&mut received, total) {
            _ if due.elapsed() > shortest => shortest.saturating_sub(CHECK_INTERVAL).max(silence),
            previous if previous == total => silence + interval,
            _ => Duration::ZERO,
        };
        if due.elapsed() > 2 * CHECK_INTERVAL {
            trusted_from = Instant::now() + longest;
        }

        let for_slow_link = if Instant::now() < trusted_from {
            Duration::ZERO
        } else if shows_full_queue(round_trip, base_round_trip) {
            longest
        } else {
            longest.min(round_trip * TIMEOUT_ROUND_TRIPS)
        };
        let allowance = round_trip * 2 + round_trip.saturating_sub(base_round_trip + QUEUE_DELAY_MIN) * QUEUE_DELAYS;
        let limit = for_slow_link.max(shortest + allowance.min(ROUND_TRIP_ALLOWANCE_MAX));
        if silence + interval / 2 > limit {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn full_queue_extends_even_a_fixed_timeout() {
        let (started, round_trip_ms) = (Instant::now(), Cell::new(1));
        let observe = || (0, Duration::from_millis(round_trip_ms.replace(120)));
        silent(observe, Duration::from_secs(3)..=Duration::from_secs(3)).await;
        assert_eq!(started.elapsed().as_secs(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_of_a_busy_connection_counts_from_its_last_datagram() {
        let started = Instant::now();
        let observe = || (u64::try_from(started.elapsed().as_millis().min(5_100)).unwrap(), Duration::ZERO);
        silent(observe, Duration::from_secs(3)..=Duration::from_secs(3)).await;
        assert_eq!(started.elapsed().as_millis(), 8_250);
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_follows_round_trips_and_queues_except_after_a_pause() {
        let cases = [(1, 1, 0, 10), (200, 200, 0, 30), (900, 900, 0, 60), (1, 80, 0, 60), (900, 900, 30, 33)];
        for (first_ms, later_ms, pause_s, expected_s) in cases {
            let started = Instant::now();
            let round_trip_ms = Cell::new(first_ms);
            let observe = || (0, Duration::from_millis(round_trip_ms.replace(later_ms)));
            let timeout = Duration::from_secs(10)..=Duration::from_secs(60);

            tokio::join!(silent(observe, timeout), tokio::time::advance(Duration::from_secs(pause_s)));
            assert_eq!(started.elapsed().as_secs(), expected_s);
        }
    }
}
