//! Congestion control: CUBIC, which does not take random loss for congestion.
//!
//! All partitions of two nodes share one window. At 0.5% loss, CUBIC alone keeps it at about 17 packets, which carry
//! 1.2 MB/s over a round trip of 20 ms. A bottleneck that overflows shows in one of two ways, and only then does a loss
//! reach CUBIC: its queue lengthens the round trip ([`RoundTrips`]), or it drops packets often or in bursts
//! ([`Losses`]). Both allow for a path that reorders packets ([`Reordering`]).
//!
//! The window exceeds CUBIC's only for the next packet of a stalled connection ([`Flight`]). A higher floor would add up
//! over the connections that share a link.

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;
use std::{
    any::Any,
    sync::Arc,
    time::{Duration, Instant},
};

/// Random loss takes less than one of so many bytes.
const RANDOM_LOSS_DIVISOR: u64 = 50;
/// Where packets are so late that they are taken for lost, so many bytes may be for each one that is not.
const LATE_BYTES_PER_BYTE: u64 = 3;
/// The same in a burst.
const LATE_BURST_BYTES: u64 = 128 << 10;
/// Each acknowledged packet takes this fraction off the measure of reordering.
const REORDERING_DECAY_DIVISOR: u32 = 256;
/// Random loss runs ahead of that rate by at most so many packets, plus a fraction of the window.
const LOSS_BURST_PACKETS: u64 = 4;
const LOSS_BURST_WINDOW_DIVISOR: u64 = 32;
/// After congestion, the window grows by at most this fraction of the acknowledged bytes.
const REGROWTH_DIVISOR: u64 = 8;
/// The minimum window of RFC 9002.
const WINDOW_PACKETS_MIN: u64 = 2;
/// A round trip that exceeds the base by this fraction, within the two limits, shows a queue.
const QUEUE_DELAY_DIVISOR: u32 = 4;
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(1);
/// The delay at which CoDel keeps a queue.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(5);
/// The shortest period of the base round trip. BBR drains its queue at this interval.
const PERIOD_MIN: Duration = Duration::from_secs(10);
/// The fewest rounds in a period, so that neither a pause nor an idle time ends it.
const PERIOD_ROUNDS_MIN: u32 = 100;
/// The rate for which the window may grow with the round trip. A larger window only adds queueing.
const BYTES_PER_MICROSECOND_MAX: u64 = 250;
/// The time without sending after which a connection may send one packet beyond its window.
pub(crate) const STALL_MAX: Duration = Duration::from_millis(400);
/// The same if it pads its packets, as the connections with a ping every second do.
const PADDED_STALL_MAX: Duration = Duration::from_millis(900);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) initial_window: u64,
    /// The limit of the window on a short path.
    pub(crate) burst_bytes: u64,
    pub(crate) pads_packets: bool,
}

impl ControllerFactory for Settings {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(LossTolerantCubic::new(*self, now, mtu))
    }
}

/// The shortest round trip of the current and of the previous interval.
#[derive(Clone, Copy, Debug)]
struct WindowedMin {
    previous: Option<Duration>,
    current: Option<Duration>,
    started_at: Instant,
}

impl WindowedMin {
    fn new(now: Instant) -> Self {
        Self { previous: None, current: None, started_at: now }
    }

    fn start_interval(&mut self, now: Instant) {
        *self = Self { previous: self.current, ..Self::new(now) };
    }

    fn record(&mut self, sample: Duration) {
        self.current = Some(self.current.map_or(sample, |min| min.min(sample)));
    }

    fn get(&self) -> Option<Duration> {
        self.previous.into_iter().chain(self.current).min()
    }
}

/// Detects a standing queue. Unlike averages, minimums leave out a process that was paused or not scheduled.
#[derive(Clone, Copy, Debug)]
struct RoundTrips {
    /// Over two rounds. A round ends when a packet that was sent after its start is acknowledged.
    recent: WindowedMin,
    /// Over two periods. It expires because a route can become longer.
    base: WindowedMin,
    rounds_in_period: u32,
}

impl RoundTrips {
    fn new(now: Instant) -> Self {
        Self { recent: WindowedMin::new(now), base: WindowedMin::new(now), rounds_in_period: 0 }
    }

    fn on_ack(&mut self, now: Instant, sent_at: Instant, smoothed: Duration) {
        if sent_at >= self.recent.started_at {
            self.recent.start_interval(now);
            self.rounds_in_period = self.rounds_in_period.saturating_add(1);
        }
        if self.rounds_in_period >= PERIOD_ROUNDS_MIN && now >= self.base.started_at + PERIOD_MIN {
            self.base.start_interval(now);
            self.rounds_in_period = 0;
        }

        let sample = now.saturating_duration_since(sent_at);
        self.base.record(sample);
        // With few packets in flight, the receiver delays every acknowledgement. Only quinn's estimate excludes that.
        self.recent.record(sample.min(smoothed));
    }

    fn has_queue(&self, jitter: Duration) -> bool {
        let (Some(base), Some(recent)) = (self.base.get(), self.recent.get()) else { return false };
        recent > base + jitter + (base / QUEUE_DELAY_DIVISOR).clamp(QUEUE_DELAY_MIN, QUEUE_DELAY_MAX)
    }
}

/// Measures how much longer overtaken packets take than those that overtook them. A queue does not reorder.
#[derive(Clone, Copy, Debug, Default)]
struct Reordering {
    /// When the newest acknowledged packet was sent, and its round trip.
    newest: Option<(Instant, Duration)>,
    /// The largest recent difference.
    delay: Duration,
}

impl Reordering {
    fn on_ack(&mut self, now: Instant, sent_at: Instant) {
        let round_trip = now.saturating_duration_since(sent_at);
        self.delay -= self.delay / REORDERING_DECAY_DIVISOR;
        match self.newest.filter(|(newest_sent_at, _)| sent_at < *newest_sent_at) {
            Some((_, shorter)) => self.delay = self.delay.max(round_trip.saturating_sub(shorter)),
            None => self.newest = Some((sent_at, round_trip)),
        }
    }
}

/// Detects a bottleneck without a long queue, such as a policer. It is a leaky bucket, which losses fill and
/// acknowledgements drain, so a long time without loss does not excuse a later burst.
#[derive(Clone, Copy, Debug, Default)]
struct Losses {
    excess_bytes: u64,
    has_late_packets: bool,
}

impl Losses {
    fn on_ack(&mut self, bytes: u64, has_late_packets: bool) {
        self.has_late_packets = has_late_packets;
        let excused = if has_late_packets { bytes * LATE_BYTES_PER_BYTE } else { bytes / RANDOM_LOSS_DIVISOR };
        self.excess_bytes = self.excess_bytes.saturating_sub(excused);
    }

    /// Returns whether the recent losses are too many to be random.
    fn on_loss(&mut self, bytes: u64, window: u64, mtu: u16) -> bool {
        let burst_bytes = LOSS_BURST_PACKETS * u64::from(mtu);
        let late_bytes = if self.has_late_packets { LATE_BURST_BYTES } else { 0 };
        let limit = burst_bytes + late_bytes + window / LOSS_BURST_WINDOW_DIVISOR;
        // The bound lets the bucket drain soon after an outage.
        self.excess_bytes = (self.excess_bytes + bytes).min(limit + burst_bytes);
        self.excess_bytes > limit
    }
}

/// What a connection has in flight. While that fills the window, quinn sends neither pings nor acknowledgements:
/// - If all of it is lost, only probes follow, each after twice the wait of the one before. Where other connections keep
///   a queue full, a few lost probes would silence the connection for a minute.
/// - Padded acknowledgements count too. The peer need not respond to those, and no timer runs for them.
#[derive(Clone, Copy, Debug)]
struct Flight {
    bytes: u64,
    sent_at: Instant,
}

#[derive(Clone)]
struct LossTolerantCubic {
    cubic: Cubic,
    mtu: u16,
    burst_bytes: u64,
    round_trips: RoundTrips,
    reordering: Reordering,
    losses: Losses,
    flight: Flight,
    stall_max: Duration,
    /// A limit of the window that shrinks by each byte lost to congestion. CUBIC alone gives up 30% per round trip
    /// however much was lost, so it would flood a narrow link for ten round trips after the initial window.
    recovery_window: u64,
}

impl LossTolerantCubic {
    fn new(settings: Settings, now: Instant, mtu: u16) -> Self {
        let mut config = CubicConfig::default();
        // With room for fewer packets, a connection hangs silently.
        config.initial_window(settings.initial_window.max(4 * u64::from(mtu)));
        Self {
            cubic: Cubic::new(Arc::new(config), now, mtu),
            mtu,
            burst_bytes: settings.burst_bytes,
            round_trips: RoundTrips::new(now),
            reordering: Reordering::default(),
            losses: Losses::default(),
            flight: Flight { bytes: 0, sent_at: now },
            stall_max: if settings.pads_packets { PADDED_STALL_MAX } else { STALL_MAX },
            recovery_window: u64::MAX,
        }
    }

    fn record_ack(&mut self, now: Instant, sent_at: Instant, bytes: u64, smoothed_round_trip: Duration) {
        self.round_trips.on_ack(now, sent_at, smoothed_round_trip);
        self.reordering.on_ack(now, sent_at);
        self.losses.on_ack(bytes, self.reordering.delay > QUEUE_DELAY_MIN.max(smoothed_round_trip / 3));
        self.recovery_window = self.recovery_window.saturating_add(bytes / REGROWTH_DIVISOR);
    }

    fn window_min(&self) -> u64 {
        WINDOW_PACKETS_MIN * u64::from(self.mtu)
    }

    fn window_max(&self) -> u64 {
        let micros = u64::try_from(self.round_trips.base.get().unwrap_or_default().as_micros()).unwrap_or(u64::MAX);
        self.burst_bytes.max(micros.saturating_mul(BYTES_PER_MICROSECOND_MAX)).min(self.recovery_window)
    }
}

impl Controller for LossTolerantCubic {
    fn on_sent(&mut self, now: Instant, bytes: u64, _: u64) {
        self.flight = Flight { bytes: self.flight.bytes + bytes, sent_at: now };
    }

    fn on_end_acks(&mut self, _: Instant, in_flight: u64, _: bool, _: Option<u64>) {
        self.flight.bytes = in_flight;
    }

    fn on_ack(&mut self, now: Instant, sent_at: Instant, bytes: u64, is_app_limited: bool, rtt: &RttEstimator) {
        self.record_ack(now, sent_at, bytes, rtt.get());
        // A window that grew beyond its limit would not shrink at the next congestion.
        let is_limited = is_app_limited || self.cubic.window() >= self.window_max();
        self.cubic.on_ack(now, sent_at, bytes, is_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent_at: Instant, is_persistent: bool, lost_bytes: u64) {
        // quinn reports its flight before it detects losses.
        self.flight.bytes = self.flight.bytes.saturating_sub(lost_bytes);
        let window = self.cubic.window().min(self.window_max());
        let is_excessive = self.losses.on_loss(lost_bytes, window, self.mtu);
        let is_ecn_mark = lost_bytes == 0;
        // The latest packets count as lost, so their delay is not measured.
        let jitter = 2 * self.reordering.delay;

        if is_persistent || is_ecn_mark || is_excessive || self.round_trips.has_queue(jitter) {
            self.recovery_window = window.saturating_sub(lost_bytes).max(self.window_min());
            self.cubic.on_congestion_event(now, sent_at, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.recovery_window = self.recovery_window.max(self.window_min());
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        let window = self.cubic.window().min(self.window_max());
        let for_next_packet = self.flight.bytes + self.window_min();
        let is_stalled = || tokio::time::Instant::from_std(self.flight.sent_at).elapsed() >= self.stall_max;
        if for_next_packet > window && is_stalled() { for_next_packet } else { window }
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

    const MTU: u16 = 1_400;
    const PACKET: u64 = MTU as u64;
    const SETTINGS: Settings = Settings { initial_window: 100 * PACKET, burst_bytes: 2 << 20, pads_packets: false };

    /// CUBIC's own window does not grow here: that takes an `RttEstimator`, which only quinn can create.
    struct Sender {
        controller: LossTolerantCubic,
        now: Instant,
    }

    impl Sender {
        /// Returns a sender that has seen the round trip of an empty path.
        fn new(round_trip_ms: u64) -> Self {
            #[allow(clippy::disallowed_methods, reason = "any instant will do")]
            let now = Instant::now();
            let mut sender = Self { controller: LossTolerantCubic::new(SETTINGS, now, MTU), now };
            sender.deliver(200, round_trip_ms);
            sender
        }

        /// Delivers ten packets in each round.
        fn deliver(&mut self, rounds: u32, round_trip_ms: u64) {
            self.deliver_with_ack_delay(rounds, round_trip_ms, 0);
        }

        fn deliver_with_ack_delay(&mut self, rounds: u32, round_trip_ms: u64, ack_delay_ms: u64) {
            for _ in 0..rounds {
                let sent_at = self.now + Duration::from_micros(1);
                self.now = sent_at + Duration::from_millis(round_trip_ms + ack_delay_ms);
                self.controller.record_ack(self.now, sent_at, 10 * PACKET, Duration::from_millis(round_trip_ms));
            }
        }

        /// Returns whether the window shrinks.
        fn lose(&mut self, packets: u64) -> bool {
            let before = self.controller.window();
            self.controller.on_congestion_event(self.now, self.now, false, packets * PACKET);
            self.controller.window() < before
        }
    }

    #[test]
    fn window_with_random_loss_does_not_shrink() {
        let mut sender = Sender::new(20);
        for packets in [1, 1, 2, 1, 4].repeat(20) {
            assert!(!sender.lose(packets));
            sender.deliver(36, 20);
        }
    }

    #[test]
    fn window_with_lasting_congestion_shrinks_to_two_packets() {
        for (cause, rounds, round_trip_ms, lost) in [("queue", 20, 40, 1), ("policer", 3, 20, 1), ("ECN", 20, 20, 0)] {
            let mut sender = Sender::new(20);
            for _ in 0..40 {
                sender.deliver(rounds, round_trip_ms);
                sender.lose(lost);
            }
            assert_eq!(sender.controller.window(), 2 * PACKET, "{cause}");
        }
    }

    #[test]
    fn window_after_persistent_congestion_holds_two_packets_of_any_size() {
        let Sender { mut controller, now } = Sender::new(20);
        controller.on_congestion_event(now, now, true, 100 * PACKET);
        assert_eq!(controller.window(), 2 * PACKET);

        controller.on_mtu_update(6_500);
        assert_eq!(controller.window(), 13_000);
    }

    #[test]
    fn window_after_heavy_loss_shrinks_to_what_arrived_and_recovers() {
        let mut sender = Sender::new(20);
        sender.lose(95);
        assert_eq!(sender.controller.window(), 5 * PACKET);

        sender.deliver(60, 20);
        assert_eq!(sender.controller.window(), sender.controller.cubic.window());
        assert!(!sender.lose(1));
    }

    #[test]
    fn burst_of_losses_without_a_queue_is_congestion() {
        assert!(Sender::new(20).lose(8));
    }

    #[test]
    fn loss_is_congestion_if_the_queue_was_almost_full_from_the_start() {
        let mut sender = Sender::new(200);
        sender.deliver(2, 210);
        assert!(sender.lose(1));
    }

    #[test]
    fn jitter_is_no_queue_for_as_long_as_it_reorders_packets() {
        let mut sender = Sender::new(2);
        sender.deliver(3, 30);
        let overtaken = sender.now - Duration::from_millis(70);
        sender.controller.record_ack(sender.now, overtaken, PACKET, Duration::from_millis(30));
        assert!(!sender.lose(20));

        sender.deliver(400, 30);
        assert!(sender.lose(1));
    }

    #[tokio::test(start_paused = true)]
    async fn window_that_is_full_of_padded_acknowledgements_admits_the_next_ping() {
        let now = tokio::time::Instant::now().into_std();
        let mut controller = LossTolerantCubic::new(Settings { pads_packets: true, ..SETTINGS }, now, MTU);
        controller.on_sent(now, 110 * PACKET, 0);
        assert_eq!(controller.window(), 100 * PACKET);

        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(controller.window(), 112 * PACKET);
    }

    #[tokio::test(start_paused = true)]
    async fn connection_whose_whole_flight_is_lost_does_not_fall_silent() {
        let now = tokio::time::Instant::now().into_std();
        let mut controller = LossTolerantCubic::new(SETTINGS, now, MTU);
        controller.on_sent(now, 110 * PACKET, 0);
        tokio::time::advance(STALL_MAX / 2).await;
        assert_eq!(controller.window(), 100 * PACKET);

        tokio::time::advance(STALL_MAX).await;
        assert!(controller.window() > 111 * PACKET);
    }

    /// A full queue drops a burst as a whole, where it would take one packet.
    #[tokio::test(start_paused = true)]
    async fn stalled_connection_sends_no_burst_in_place_of_its_lost_packets() {
        let now = tokio::time::Instant::now().into_std();
        let mut controller = LossTolerantCubic::new(SETTINGS, now, MTU);
        controller.on_sent(now, 100 * PACKET, 0);
        controller.on_congestion_event(now, now, true, 90 * PACKET);

        tokio::time::advance(STALL_MAX).await;
        assert_eq!(controller.window(), 12 * PACKET);
    }

    #[test]
    fn delayed_acknowledgements_are_no_queue() {
        let mut sender = Sender::new(2);
        sender.deliver_with_ack_delay(10, 2, 5);
        assert!(!sender.lose(1));
    }

    #[test]
    fn longer_route_is_no_queue_after_two_periods() {
        let mut sender = Sender::new(20);
        sender.deliver(100, 80);
        assert!(sender.lose(1));

        sender.deliver(150, 80);
        assert!(!sender.lose(1));
    }

    #[test]
    fn pause_is_neither_a_queue_nor_a_longer_route() {
        let mut sender = Sender::new(20);
        for _ in 0..3 {
            sender.deliver(1, 20);
            sender.deliver(1, 60_000);
            assert!(!sender.lose(1));
        }

        sender.deliver(3, 60_000);
        sender.deliver(2, 40);
        assert!(sender.lose(1));
    }
}
