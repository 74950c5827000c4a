//! A plausibility check of this node's wall clock. Retention needs it, because records that a wrong clock expires are
//! lost on all replicas.

use super::clocks::PeerClocks;
use highwater_protocol::{limits, types::NodeId};
use highwater_util::Bug;
use tokio::time::Instant;

/// The reason why the wall clock is not trusted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum DistrustReason {
    #[error(
        "the clock of node {node} is {} ms {} this node's, and no majority agrees with this node's clock",
        ahead_ms.unsigned_abs(),
        if *ahead_ms < 0 { "behind" } else { "ahead of" }
    )]
    Contradicted { node: NodeId, ahead_ms: i64 },
    #[error("no other node reported its time")]
    NoPeerResponse,
    #[error("this node's clock has jumped by {by_ms} ms")]
    Jumped { by_ms: i64 },
}

/// A monitor that compares the wall clock with other nodes' clocks and with its own earlier readings.
#[derive(Debug, Default)]
pub(crate) struct ClockMonitor {
    last_reading: Option<(Instant, u64)>,
    last_jump: Option<(Instant, i64)>,
    distrust: Option<DistrustReason>,
}

impl ClockMonitor {
    /// Returns `now_ms`, the wall clock's reading at the instant `at`, if the clock can be trusted, and logs each
    /// change of that verdict.
    pub(crate) fn trusted_time(&mut self, at: Instant, now_ms: u64, peers: &PeerClocks) -> Option<u64> {
        let distrust = self.check(at, now_ms, peers);
        let same_kind =
            |one: &DistrustReason, other: &DistrustReason| std::mem::discriminant(one) == std::mem::discriminant(other);
        match (&self.distrust, &distrust) {
            (Some(before), Some(now)) if same_kind(before, now) => {}
            (_, Some(reason)) => {
                tracing::warn!(reason = %reason, "time-based retention paused: clock not trusted; check node clocks");
            }
            (Some(_), None) => tracing::info!("time-based retention resumed: clock trusted again"),
            (None, None) => {}
        }
        self.distrust = distrust;
        (self.distrust.is_none() || Bug::ClockBelieved.is_injected()).then_some(now_ms)
    }

    fn check(&mut self, at: Instant, now_ms: u64, peers: &PeerClocks) -> Option<DistrustReason> {
        let exceeds_skew = |ms: i64| ms.unsigned_abs() > limits::CLOCK_SKEW_MS_MAX;
        if let Some((previous_at, previous_ms)) = self.last_reading.replace((at, now_ms)) {
            let elapsed_ms = u64::try_from((at - previous_at).as_millis()).unwrap_or(u64::MAX);
            let by_ms = now_ms.wrapping_sub(previous_ms.saturating_add(elapsed_ms)).cast_signed();
            if exceeds_skew(by_ms) {
                self.last_jump = Some((at, by_ms));
            }
        }

        if peers.none_responded {
            return Some(DistrustReason::NoPeerResponse);
        }

        let skewed = || peers.offsets_ms.iter().filter(|(_, ms)| exceeds_skew(*ms));
        // The clock is trusted only if this node and those that agree with it are a majority of all that responded.
        let agreeing = 1 + peers.offsets_ms.len() - skewed().count();
        if let Some((node, ahead_ms)) = skewed().next().filter(|_| 2 * agreeing <= 1 + peers.offsets_ms.len()) {
            return Some(DistrustReason::Contradicted { node: *node, ahead_ms: *ahead_ms });
        }

        // After a jump, other nodes can confirm the new time at the next check. Without other nodes, an operator gets
        // time to notice.
        let (jumped_at, by_ms) = self.last_jump?;
        let distrust_ms = if peers.offsets_ms.is_empty() { limits::CLOCK_JUMP_GRACE_MS } else { 0 };
        let elapsed_ms = u64::try_from((at - jumped_at).as_millis()).unwrap_or(u64::MAX);
        (elapsed_ms <= distrust_ms).then_some(DistrustReason::Jumped { by_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const DAY_MS: i64 = 86_400_000;

    fn peer_clocks(ahead: &[i64]) -> PeerClocks {
        PeerClocks { offsets_ms: (2..).map(NodeId).zip(ahead.iter().copied()).collect(), none_responded: false }
    }

    #[test]
    fn retention_trusts_the_local_clock_only_when_a_majority_of_nodes_agrees_with_it() {
        for (ahead, is_trusted) in [
            (&[][..], true),
            (&[500], true),
            (&[-DAY_MS], false),
            (&[-DAY_MS, -DAY_MS], false),
            (&[-DAY_MS, 0], true),
            (&[61_000, 0, DAY_MS, 0], true),
            (&[61_000, -61_000, DAY_MS, 0], false),
        ] {
            let trusted = ClockMonitor::default().trusted_time(Instant::now(), 5, &peer_clocks(ahead));
            assert_eq!(trusted, is_trusted.then_some(5), "{ahead:?}");
        }
        let silent = PeerClocks { offsets_ms: Vec::new(), none_responded: true };
        assert_eq!(ClockMonitor::default().trusted_time(Instant::now(), 5, &silent), None);
    }

    /// The test checks the clock once a minute, makes it jump before the third check, and counts the checks that
    /// distrust it.
    #[test]
    fn retention_distrusts_clock_after_a_jump_until_peers_confirm_it_or_an_hour_passes() {
        for (ahead, jump, distrusted_checks) in
            [(&[][..], DAY_MS, 61), (&[], -DAY_MS, 61), (&[], 30_000, 0), (&[0], DAY_MS, 1), (&[0, 3], -DAY_MS, 1)]
        {
            let mut monitor = ClockMonitor::default();
            let started = Instant::now();
            let mut is_trusted_at = |minute: u64| {
                let jumped = if minute >= 2 { jump } else { 0 };
                let now_ms = 1_700_000_000_000_u64.saturating_add_signed(jumped) + minute * 60_000;
                monitor.trusted_time(started + Duration::from_secs(60 * minute), now_ms, &peer_clocks(ahead)).is_some()
            };
            let checks: Vec<bool> = (0..100).map(&mut is_trusted_at).collect();
            assert_eq!(
                checks.iter().position(|trusted| !trusted),
                (distrusted_checks > 0).then_some(2),
                "{ahead:?} {jump}"
            );
            assert_eq!(checks.iter().filter(|trusted| !**trusted).count(), distrusted_checks, "{ahead:?} {jump}");
        }
    }
}
