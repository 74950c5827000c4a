//! A plausibility check of this node's wall clock. Retention needs it, because records that a wrong clock expires are
//! lost on all replicas.

use crate::{limits, peer::clocks::Others, types::NodeId};
use highwater_util::Bug;
use tokio::time::Instant;

/// The reason why the wall clock is not trusted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Doubt {
    #[error(
        "the clock of node {node} is {} ms {} this node's, and no majority agrees with this node's clock",
        ahead_ms.unsigned_abs(),
        if *ahead_ms < 0 { "behind" } else { "ahead of" }
    )]
    Contradicted { node: NodeId, ahead_ms: i64 },
    #[error("no other node reported its time")]
    Unheard,
    #[error("this node's clock has jumped by {by_ms} ms")]
    Jumped { by_ms: i64 },
}

/// A monitor that compares the wall clock with other nodes' clocks and with its own earlier readings.
#[derive(Debug, Default)]
pub(super) struct Watch {
    last: Option<(Instant, u64)>,
    jumped: Option<(Instant, i64)>,
    doubt: Option<Doubt>,
}

impl Watch {
    /// Returns `now_ms`, the wall clock's reading at the instant `at`, if the clock can be trusted, and logs each
    /// change of that verdict.
    pub(super) fn believed(&mut self, at: Instant, now_ms: u64, others: &Others) -> Option<u64> {
        let doubt = self.look(at, now_ms, others);
        let same = |one: &Doubt, other: &Doubt| std::mem::discriminant(one) == std::mem::discriminant(other);
        match (&self.doubt, &doubt) {
            (Some(before), Some(now)) if same(before, now) => {}
            (_, Some(why)) => {
                tracing::warn!(reason = %why, "time-based retention paused: clock not trusted; check node clocks");
            }
            (Some(_), None) => tracing::info!("time-based retention resumed: clock trusted again"),
            (None, None) => {}
        }
        self.doubt = doubt;
        (self.doubt.is_none() || Bug::ClockBelieved.is_injected()).then_some(now_ms)
    }

    fn look(&mut self, at: Instant, now_ms: u64, others: &Others) -> Option<Doubt> {
        let is_far = |ms: i64| ms.unsigned_abs() > limits::CLOCK_APART_MS_MAX;
        if let Some((then, then_ms)) = self.last.replace((at, now_ms)) {
            let passed = u64::try_from((at - then).as_millis()).unwrap_or(u64::MAX);
            let by_ms = now_ms.wrapping_sub(then_ms.saturating_add(passed)).cast_signed();
            if is_far(by_ms) {
                self.jumped = Some((at, by_ms));
            }
        }

        if others.silent {
            return Some(Doubt::Unheard);
        }

        let apart = || others.ahead.iter().filter(|(_, ms)| is_far(*ms));
        // The clock is trusted only if this node and those that agree with it are a majority of all that responded.
        let same = 1 + others.ahead.len() - apart().count();
        if let Some((node, ahead_ms)) = apart().next().filter(|_| 2 * same <= 1 + others.ahead.len()) {
            return Some(Doubt::Contradicted { node: *node, ahead_ms: *ahead_ms });
        }

        // After a jump, other nodes can confirm the new time at the next check. Without other nodes, an operator gets
        // time to notice.
        let (when, by_ms) = self.jumped?;
        let lasts = if others.ahead.is_empty() { limits::CLOCK_DOUBT_MS } else { 0 };
        let passed = u64::try_from((at - when).as_millis()).unwrap_or(u64::MAX);
        (passed <= lasts).then_some(Doubt::Jumped { by_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const DAY: i64 = 86_400_000;

    fn others(ahead: &[i64]) -> Others {
        Others { ahead: (2..).map(NodeId).zip(ahead.iter().copied()).collect(), silent: false }
    }

    #[test]
    fn a_clock_is_right_when_most_nodes_have_its_time() {
        for (ahead, right) in [
            (&[][..], true),
            (&[500], true),
            (&[-DAY], false),
            (&[-DAY, -DAY], false),
            (&[-DAY, 0], true),
            (&[61_000, 0, DAY, 0], true),
            (&[61_000, -61_000, DAY, 0], false),
        ] {
            let believed = Watch::default().believed(Instant::now(), 5, &others(ahead));
            assert_eq!(believed, right.then_some(5), "{ahead:?}");
        }
        let silent = Others { ahead: Vec::new(), silent: true };
        assert_eq!(Watch::default().believed(Instant::now(), 5, &silent), None);
    }

    /// The test checks the clock once a minute, makes it jump before the third check, and counts the checks that
    /// distrust it.
    #[test]
    fn a_clock_that_jumps_is_not_believed_until_others_confirm_it_or_an_hour_has_passed() {
        for (ahead, jump, doubted) in
            [(&[][..], DAY, 61), (&[], -DAY, 61), (&[], 30_000, 0), (&[0], DAY, 1), (&[0, 3], -DAY, 1)]
        {
            let mut watch = Watch::default();
            let begun = Instant::now();
            let mut believes = |minute: u64| {
                let jumped = if minute >= 2 { jump } else { 0 };
                let now_ms = 1_700_000_000_000_u64.saturating_add_signed(jumped) + minute * 60_000;
                watch.believed(begun + Duration::from_secs(60 * minute), now_ms, &others(ahead)).is_some()
            };
            let looks: Vec<bool> = (0..100).map(&mut believes).collect();
            assert_eq!(looks.iter().position(|believed| !believed), (doubted > 0).then_some(2), "{ahead:?} {jump}");
            assert_eq!(looks.iter().filter(|believed| !**believed).count(), doubted, "{ahead:?} {jump}");
        }
    }
}
