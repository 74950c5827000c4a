//! Write gaps: how long a partition went without an acknowledgement around its leader's failure. Also finds partitions
//! that never recovered, and records that kept waiting through the pauses between faults.

use super::load::Ack;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Time after a node's failure within which a new gap is attributed to that failure: acknowledgements may still be in
/// flight, and the node's return may cost another election.
const WINDOW: Duration = Duration::from_secs(5);
/// A gap that begins less than this before the next fault is not attributed to the previous failure.
const SHORTLY: Duration = Duration::from_millis(100);
/// Limit on a record's total wait for its acknowledgement, counting only time in which no fault is active.
pub(super) const CALM_WAIT_MAX: Duration = Duration::from_secs(10);

/// The times of faults and of the node failures that they caused.
pub(super) struct Gaps {
    begun: Instant,
    faults: Vec<Instant>,
    /// End times of the faults that are over, in the order of `faults`.
    heals: Vec<Instant>,
    /// Time of each node failure, and the partitions that the node led.
    falls: Vec<(Instant, Vec<u32>)>,
}

impl Gaps {
    pub(super) fn new(begun: Instant) -> Self {
        Self { begun, faults: Vec::new(), heals: Vec::new(), falls: Vec::new() }
    }

    /// Records the start of a fault.
    pub(super) fn fault(&mut self, at: Instant) {
        self.faults.push(at);
    }

    /// Records the end of the last fault.
    pub(super) fn healed(&mut self, at: Instant) {
        self.heals.push(at);
    }

    /// Returns the time at which the last fault ended, or at which the load started if none has.
    pub(super) fn calm_since(&self) -> Instant {
        self.heals.last().copied().unwrap_or(self.begun)
    }

    /// Returns the partition and the wait of the record that waited longest outside of faults. The checker counts each
    /// wait separately after a fault, so it misses a stall that spans several short pauses.
    pub(super) fn longest_calm_wait(&self, acks: &[Ack]) -> Option<(u32, Duration)> {
        let calm = |ack: &Ack| {
            let over = self.heals.partition_point(|healed| *healed <= ack.sent);
            let faults = self.faults.iter().zip(&self.heals).skip(over).take_while(|(begun, _)| **begun < ack.at);
            let faulty = faults.map(|(begun, healed)| ack.at.min(*healed) - ack.sent.max(*begun)).sum();
            (ack.partition, (ack.at - ack.sent).saturating_sub(faulty))
        };
        acks.iter().map(calm).max_by_key(|(_, wait)| *wait)
    }

    /// Records that a node stopped serving at `at`, while it led `led_partitions`.
    pub(super) fn fell(&mut self, at: Instant, led: Vec<u32>) {
        self.falls.push((at, led));
    }

    /// Counts the failures of nodes that led a partition.
    pub(super) fn count(&self) -> u64 {
        self.falls.iter().filter(|(_, led)| !led.is_empty()).count() as u64
    }

    /// Returns the median and the maximum of the node failures' write gaps, in milliseconds. A failure's gap is the
    /// longest among the partitions that the node led. `end` is the time at which the load ended.
    pub(super) fn summary(&self, acks: &[Ack], end: Instant) -> (u64, u64) {
        let mut times: BTreeMap<u32, Vec<Instant>> = BTreeMap::new();
        for partition in self.falls.iter().flat_map(|(_, led)| led) {
            times.entry(*partition).or_insert_with(|| vec![self.begun]);
        }
        for ack in acks {
            if let Some(times) = times.get_mut(&ack.partition) {
                times.push(ack.at);
            }
        }

        // Where no acknowledgement follows, the gap lasts until the end of the load.
        times.values_mut().for_each(|times| times.push(times.last().map_or(end, |last| end.max(*last))));

        let worst =
            |(at, led): &(Instant, Vec<u32>)| led.iter().map(|partition| self.gap(*at, &times[partition])).max();
        let mut gaps: Vec<u64> = self.falls.iter().filter_map(worst).collect();
        gaps.sort_unstable();
        (gaps.get(gaps.len() / 2).copied().unwrap_or(0), gaps.last().copied().unwrap_or(0))
    }

    /// Returns the longest interval, in milliseconds, between consecutive acknowledgement `times` that overlaps the
    /// `FAILOVER_WINDOW` after the failure at `at`. The next fault ends that window early.
    fn gap(&self, at: Instant, times: &[Instant]) -> u64 {
        let next = self.faults.iter().copied().find(|fault| *fault > at);
        let until = next.map_or(at + WINDOW, |next| (at + WINDOW).min(next - SHORTLY).max(at));
        let before = times.partition_point(|time| *time <= at).saturating_sub(1);
        let overlapping = times[before..].windows(2).take_while(|pair| pair[0] <= until);
        let longest = overlapping.map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        u64::try_from(longest.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Returns the partitions that acknowledged no record sent after `since`.
pub(super) fn silent(acks: &[Ack], partitions: u32, since: Instant) -> Vec<u32> {
    let spoke = |partition: &u32| acks.iter().rev().any(|ack| ack.partition == *partition && ack.sent > since);
    (0..partitions).filter(|partition| !spoke(partition)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Builds an acknowledgement for a record sent every 10 ms within `times`, which are milliseconds since `start`.
    fn acks(partition: u32, begun: Instant, times: std::ops::Range<u64>) -> impl Iterator<Item = Ack> {
        times.step_by(10).map(move |at| Ack { partition, sent: begun + ms(at), at: begun + ms(at + 5) })
    }

    #[test]
    fn a_partition_that_never_acknowledges_again_has_a_gap_to_the_end() {
        let begun = Instant::now();
        let mut gaps = Gaps::new(begun);
        gaps.fell(begun + ms(1_000), vec![0, 1]);
        let other: Vec<Ack> = acks(0, begun, 0..30_000).collect();
        let some: Vec<Ack> = acks(1, begun, 0..1_000).chain(other.iter().copied()).collect();
        assert_eq!(gaps.summary(&some, begun + ms(30_000)).1, 29_005);
        assert_eq!(gaps.summary(&other, begun + ms(30_000)).1, 30_000, "partition 1 never acknowledged a record");
    }

    #[test]
    fn what_was_under_way_does_not_hide_a_gap() {
        let begun = Instant::now();
        let mut gaps = Gaps::new(begun);
        gaps.fell(begun + ms(1_000), vec![0]);
        // A hundred acknowledgements of one batch are noticed just after the kill.
        let late = (0..100).map(|_| Ack { partition: 0, sent: begun + ms(990), at: begun + ms(1_001) });
        let all: Vec<Ack> = acks(0, begun, 0..990).chain(late).chain(acks(0, begun, 3_000..20_000)).collect();
        assert_eq!(gaps.summary(&all, begun + ms(20_000)), (2_004, 2_004));
    }

    #[test]
    fn a_gap_belongs_to_the_fault_before_it() {
        let begun = Instant::now();
        let mut gaps = Gaps::new(begun);
        for at in [1_000, 3_000, 10_000] {
            gaps.fault(begun + ms(at));
            gaps.fell(begun + ms(at + 1), vec![0]);
        }
        gaps.fell(begun + ms(10_002), vec![]);
        let parts = [0..1_000, 1_500..3_000, 5_000..16_000, 19_000..20_000];
        let all: Vec<Ack> = parts.into_iter().flat_map(|part| acks(0, begun, part)).collect();
        // The gaps are 510 ms and 2,010 ms; the one at 16 s belongs to no fault.
        assert_eq!((gaps.count(), gaps.summary(&all, begun + ms(20_000))), (3, (510, 2_010)));
    }

    #[test]
    fn a_wait_counts_through_all_pauses_between_faults() {
        let begun = Instant::now();
        let mut gaps = Gaps::new(begun);
        // A fault of 6 s after each pause of 4 s.
        for at in [4_000, 14_000, 24_000, 34_000] {
            gaps.fault(begun + ms(at));
            gaps.healed(begun + ms(at + 6_000));
        }
        for (sent, at, calm) in [(4_500, 11_000, 1_000), (3_000, 35_000, 13_000), (41_000, 42_000, 1_000)] {
            let ack = Ack { partition: 3, sent: begun + ms(sent), at: begun + ms(at) };
            assert_eq!(gaps.longest_calm_wait(&[ack]), Some((3, ms(calm))));
        }
    }

    #[test]
    fn a_partition_is_back_when_it_acknowledges_what_was_sent_since() {
        let begun = Instant::now();
        let late = Ack { partition: 1, sent: begun + ms(999), at: begun + ms(1_005) };
        let all: Vec<Ack> = acks(0, begun, 0..2_000).chain([late]).collect();
        assert_eq!(silent(&all, 3, begun + ms(1_000)), [1, 2]);
        assert!(silent(&all, 2, begun + ms(998)).is_empty());
    }
}
