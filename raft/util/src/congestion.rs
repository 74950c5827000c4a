//! Congestion control: Cubic, which does not take random loss for congestion.
//!
//! All partitions of two nodes share one window. At 0.5% loss, Cubic alone keeps it at about 17 packets, which carry
//! 1.2 MB/s over a round trip of 20 ms. A bottleneck that overflows shows in one of two ways, and only then does a loss
//! reach Cubic: its queue lengthens the round trip, or, if that queue is short, it drops many packets.

use crate::quic::PACKETS_PER_ACK;
use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;
use std::{
    any::Any,
    sync::Arc,
    time::{Duration, Instant},
};

/// A loss means congestion if one of so many bytes is lost.
const RANDOM_LOSS_DIVISOR: u64 = 50;
/// The bytes over which the rate of loss is measured: between half of this and all of it.
const LOSS_HISTORY_BYTES: u64 = 2 << 20;
/// A loss means congestion if the round trip exceeds its minimum by this fraction, and by `QUEUE_DELAY_MIN`.
const QUEUE_DELAY_DIVISOR: u32 = 4;
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(1);
/// The rate for which the window may grow with the round trip. A larger window only adds queueing.
const BYTES_PER_MICROSECOND_MAX: u64 = 250;
/// A window below this, or below `PACKETS_PER_ACK`, would wait for a delayed acknowledgement in each round trip.
const WINDOW_BYTES_MIN: u64 = 32 * 1200;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) initial_window: u64,
    /// The limit of the window on a short path.
    pub(crate) burst_bytes: u64,
}

impl ControllerFactory for Settings {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut config = CubicConfig::default();
        config.initial_window(self.initial_window);
        let cubic = Cubic::new(Arc::new(config), now, mtu);
        Box::new(LossTolerantCubic { cubic, mtu, burst_bytes: self.burst_bytes, path: Path::new(now) })
    }
}

/// What acknowledgements and losses have shown of a path.
#[derive(Clone, Copy, Debug)]
struct Path {
    round_trip_min: Option<Duration>,
    /// The shortest round trips of the previous and of the current round. Unlike an average, they leave out delayed
    /// acknowledgements and a receiver that was not scheduled.
    recent_round_trips: [Duration; 2],
    /// A round ends when a packet that was sent after its start is acknowledged.
    round_started_at: Instant,
    sent_bytes: u64,
    lost_bytes: u64,
}

impl Path {
    fn new(now: Instant) -> Self {
        Self {
            round_trip_min: None,
            recent_round_trips: [Duration::MAX; 2],
            round_started_at: now,
            // One early loss is no rate yet.
            sent_bytes: LOSS_HISTORY_BYTES / 8,
            lost_bytes: 0,
        }
    }

    fn on_ack(&mut self, now: Instant, sent_at: Instant, bytes: u64) {
        let (round_trip, [_, current]) = (now.saturating_duration_since(sent_at), self.recent_round_trips);
        self.round_trip_min = Some(self.round_trip_min.map_or(round_trip, |min| min.min(round_trip)));
        if sent_at > self.round_started_at {
            (self.recent_round_trips, self.round_started_at) = ([current, round_trip], now);
        } else {
            self.recent_round_trips[1] = current.min(round_trip);
        }
        self.count(bytes, 0);
    }

    fn count(&mut self, acknowledged_bytes: u64, lost_bytes: u64) {
        self.sent_bytes += acknowledged_bytes + lost_bytes;
        self.lost_bytes += lost_bytes;
        if self.sent_bytes > LOSS_HISTORY_BYTES {
            (self.sent_bytes, self.lost_bytes) = (self.sent_bytes / 2, self.lost_bytes / 2);
        }
    }

    fn is_congested(&self) -> bool {
        let Some(min) = self.round_trip_min else { return true };
        let queue_delay = self.recent_round_trips[0].min(self.recent_round_trips[1]).saturating_sub(min);
        queue_delay > (min / QUEUE_DELAY_DIVISOR).max(QUEUE_DELAY_MIN)
            || self.lost_bytes * RANDOM_LOSS_DIVISOR > self.sent_bytes
    }
}

#[derive(Clone)]
struct LossTolerantCubic {
    cubic: Cubic,
    mtu: u16,
    burst_bytes: u64,
    path: Path,
}

impl LossTolerantCubic {
    fn window_max(&self) -> u64 {
        let micros = u64::try_from(self.path.round_trip_min.unwrap_or_default().as_micros()).unwrap_or(u64::MAX);
        self.burst_bytes.max(micros.saturating_mul(BYTES_PER_MICROSECOND_MAX))
    }
}

impl Controller for LossTolerantCubic {
    fn on_ack(&mut self, now: Instant, sent_at: Instant, bytes: u64, is_app_limited: bool, rtt: &RttEstimator) {
        self.path.on_ack(now, sent_at, bytes);
        // A window that grew beyond its limit would not shrink at the next congestion.
        let is_limited = is_app_limited || self.cubic.window() >= self.window_max();
        self.cubic.on_ack(now, sent_at, bytes, is_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent_at: Instant, is_persistent: bool, lost_bytes: u64) {
        self.path.count(0, lost_bytes);
        // Without a loss, a router has marked a packet (ECN).
        if is_persistent || lost_bytes == 0 || self.path.is_congested() {
            self.cubic.on_congestion_event(now, sent_at, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        let min = WINDOW_BYTES_MIN.max(u64::from(PACKETS_PER_ACK + 2) * u64::from(self.mtu));
        self.cubic.window().min(self.window_max()).max(min)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a path counts as congested after 2,000 packets, which are sent at intervals of 1 ms.
    fn is_congested(round_trip_ms: impl Fn(u64) -> u64, loses_one_of: u64) -> bool {
        #[allow(clippy::disallowed_methods, reason = "any instant will do")]
        let start = Instant::now();
        let mut path = Path::new(start);
        for packet in 1..=2_000 {
            let sent_at = start + Duration::from_millis(packet);
            match packet % loses_one_of {
                0 => path.count(0, 1_400),
                _ => path.on_ack(sent_at + Duration::from_millis(round_trip_ms(packet)), sent_at, 1_400),
            }
        }
        path.is_congested()
    }

    #[test]
    fn loss_means_congestion_only_with_a_standing_queue_or_at_a_high_rate() {
        assert!(!is_congested(|_| 20, 200), "random loss");
        assert!(!is_congested(|packet| 20 + packet % 9, 200), "delayed acknowledgements");
        assert!(is_congested(|packet| 20 + packet / 200, 200), "a queue that has filled");
        assert!(is_congested(|_| 20, 30), "a short queue that overflows");
    }
}
