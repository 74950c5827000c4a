//! Write gaps: how long a partition went without an acknowledgement around its leader's failure. Also finds partitions
//! that never recovered, and records that kept waiting through the pauses between faults.

use super::load::Ack;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Time after a node's failure within which a new gap is attributed to that failure: acknowledgements may still be in
/// flight, and the node's return may cost another election.
const FAILOVER_WINDOW: Duration = Duration::from_secs(5);
/// A gap that begins less than this before the next fault is not attributed to the previous failure.
const NEXT_FAULT_MARGIN: Duration = Duration::from_millis(100);
/// Limit on a record's total wait for its acknowledgement, counting only time in which no fault is active.
pub(super) const FAULT_FREE_ACK_WAIT_MAX: Duration = Duration::from_secs(10);

/// The times of faults and of the node failures that they caused.
pub(super) struct WriteGaps {
    start: Instant,
    fault_starts: Vec<Instant>,
    /// End times of the faults that are over, in the order of `faults`.
    fault_ends: Vec<Instant>,
    /// Time of each node failure, and the partitions that the node led.
    node_failures: Vec<(Instant, Vec<u32>)>,
}

impl WriteGaps {
    pub(super) fn new(start: Instant) -> Self {
        Self { start, fault_starts: Vec::new(), fault_ends: Vec::new(), node_failures: Vec::new() }
    }

    /// Records the start of a fault.
    pub(super) fn record_fault_start(&mut self, at: Instant) {
        self.fault_starts.push(at);
    }

    /// Records the end of the last fault.
    pub(super) fn record_fault_end(&mut self, at: Instant) {
        self.fault_ends.push(at);
    }

    /// Returns the time at which the last fault ended, or at which the load started if none has.
    pub(super) fn fault_free_since(&self) -> Instant {
        self.fault_ends.last().copied().unwrap_or(self.start)
    }

    /// Returns the partition and the wait of the record that waited longest outside of faults. The checker counts each
    /// wait separately after a fault, so it misses a stall that spans several short pauses.
    pub(super) fn longest_fault_free_ack_wait(&self, acks: &[Ack]) -> Option<(u32, Duration)> {
        let fault_free_wait = |ack: &Ack| {
            let finished_count = self.fault_ends.partition_point(|healed| *healed <= ack.sent_at);
            let faults = self
                .fault_starts
                .iter()
                .zip(&self.fault_ends)
                .skip(finished_count)
                .take_while(|(start, _)| **start < ack.acked_at);
            let fault_time = faults.map(|(start, healed)| ack.acked_at.min(*healed) - ack.sent_at.max(*start)).sum();
            (ack.partition, (ack.acked_at - ack.sent_at).saturating_sub(fault_time))
        };
        acks.iter().map(fault_free_wait).max_by_key(|(_, wait)| *wait)
    }

    /// Records that a node stopped serving at `at`, while it led `led_partitions`.
    pub(super) fn record_node_failure(&mut self, at: Instant, led_partitions: Vec<u32>) {
        self.node_failures.push((at, led_partitions));
    }

    /// Counts the failures of nodes that led a partition.
    pub(super) fn failover_count(&self) -> u64 {
        self.node_failures.iter().filter(|(_, led_partitions)| !led_partitions.is_empty()).count() as u64
    }

    /// Returns the median and the maximum of the node failures' write gaps, in milliseconds. A failure's gap is the
    /// longest among the partitions that the node led. `end` is the time at which the load ended.
    pub(super) fn summary(&self, acks: &[Ack], end: Instant) -> (u64, u64) {
        let mut times: BTreeMap<u32, Vec<Instant>> = BTreeMap::new();
        for partition in self.node_failures.iter().flat_map(|(_, led_partitions)| led_partitions) {
            times.entry(*partition).or_insert_with(|| vec![self.start]);
        }
        for ack in acks {
            if let Some(times) = times.get_mut(&ack.partition) {
                times.push(ack.acked_at);
            }
        }

        // Where no acknowledgement follows, the gap lasts until the end of the load.
        times.values_mut().for_each(|times| times.push(times.last().map_or(end, |last| end.max(*last))));

        let worst = |(at, led_partitions): &(Instant, Vec<u32>)| {
            led_partitions.iter().map(|partition| self.gap_ms(*at, &times[partition])).max()
        };
        let mut gaps: Vec<u64> = self.node_failures.iter().filter_map(worst).collect();
        gaps.sort_unstable();
        (gaps.get(gaps.len() / 2).copied().unwrap_or(0), gaps.last().copied().unwrap_or(0))
    }

    /// Returns the longest interval, in milliseconds, between consecutive acknowledgement `times` that overlaps the
    /// `FAILOVER_WINDOW` after the failure at `at`. The next fault ends that window early.
    fn gap_ms(&self, at: Instant, times: &[Instant]) -> u64 {
        let next = self.fault_starts.iter().copied().find(|fault| *fault > at);
        let until =
            next.map_or(at + FAILOVER_WINDOW, |next| (at + FAILOVER_WINDOW).min(next - NEXT_FAULT_MARGIN).max(at));
        let before = times.partition_point(|time| *time <= at).saturating_sub(1);
        let overlapping = times[before..].windows(2).take_while(|pair| pair[0] <= until);
        let longest = overlapping.map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        u64::try_from(longest.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Returns the partitions that acknowledged no record sent after `since`.
pub(super) fn unrecovered_partitions(acks: &[Ack], partitions: u32, since: Instant) -> Vec<u32> {
    let has_recovered =
        |partition: &u32| acks.iter().rev().any(|ack| ack.partition == *partition && ack.sent_at > since);
    (0..partitions).filter(|partition| !has_recovered(partition)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Builds an acknowledgement for a record sent every 10 ms within `times`, which are milliseconds since `start`.
    fn acks(partition: u32, start: Instant, times: std::ops::Range<u64>) -> impl Iterator<Item = Ack> {
        times.step_by(10).map(move |at| Ack { partition, sent_at: start + ms(at), acked_at: start + ms(at + 5) })
    }

    #[test]
    fn measured_write_outage_lasts_until_end_of_test_if_partition_never_recovers() {
        let start = Instant::now();
        let mut gaps = WriteGaps::new(start);
        gaps.record_node_failure(start + ms(1_000), vec![0, 1]);
        let other: Vec<Ack> = acks(0, start, 0..30_000).collect();
        let partial: Vec<Ack> = acks(1, start, 0..1_000).chain(other.iter().copied()).collect();
        assert_eq!(gaps.summary(&partial, start + ms(30_000)).1, 29_005);
        assert_eq!(gaps.summary(&other, start + ms(30_000)).1, 30_000, "partition 1 never acknowledged a record");
    }

    #[test]
    fn measured_write_outage_is_not_shortened_by_acks_in_flight_when_the_node_failed() {
        let start = Instant::now();
        let mut gaps = WriteGaps::new(start);
        gaps.record_node_failure(start + ms(1_000), vec![0]);
        // A hundred acknowledgements of one batch are noticed just after the kill.
        let late = (0..100).map(|_| Ack { partition: 0, sent_at: start + ms(990), acked_at: start + ms(1_001) });
        let all: Vec<Ack> = acks(0, start, 0..990).chain(late).chain(acks(0, start, 3_000..20_000)).collect();
        assert_eq!(gaps.summary(&all, start + ms(20_000)), (2_004, 2_004));
    }

    #[test]
    fn chaos_report_attributes_each_write_outage_to_the_fault_just_before_it() {
        let start = Instant::now();
        let mut gaps = WriteGaps::new(start);
        for at in [1_000, 3_000, 10_000] {
            gaps.record_fault_start(start + ms(at));
            gaps.record_node_failure(start + ms(at + 1), vec![0]);
        }
        gaps.record_node_failure(start + ms(10_002), vec![]);
        let parts = [0..1_000, 1_500..3_000, 5_000..16_000, 19_000..20_000];
        let all: Vec<Ack> = parts.into_iter().flat_map(|part| acks(0, start, part)).collect();
        // The gaps are 510 ms and 2,010 ms; the one at 16 s belongs to no fault.
        assert_eq!((gaps.failover_count(), gaps.summary(&all, start + ms(20_000))), (3, (510, 2_010)));
    }

    #[test]
    fn chaos_tool_excludes_duration_of_injected_faults_from_longest_ack_latency() {
        let start = Instant::now();
        let mut gaps = WriteGaps::new(start);
        // A fault of 6 s after each pause of 4 s.
        for at in [4_000, 14_000, 24_000, 34_000] {
            gaps.record_fault_start(start + ms(at));
            gaps.record_fault_end(start + ms(at + 6_000));
        }
        for (sent, at, expected) in [(4_500, 11_000, 1_000), (3_000, 35_000, 13_000), (41_000, 42_000, 1_000)] {
            let ack = Ack { partition: 3, sent_at: start + ms(sent), acked_at: start + ms(at) };
            assert_eq!(gaps.longest_fault_free_ack_wait(&[ack]), Some((3, ms(expected))));
        }
    }

    #[test]
    fn chaos_tool_considers_partition_recovered_once_a_record_sent_after_the_fault_is_acked() {
        let start = Instant::now();
        let late = Ack { partition: 1, sent_at: start + ms(999), acked_at: start + ms(1_005) };
        let all: Vec<Ack> = acks(0, start, 0..2_000).chain([late]).collect();
        assert_eq!(unrecovered_partitions(&all, 3, start + ms(1_000)), [1, 2]);
        assert!(unrecovered_partitions(&all, 2, start + ms(998)).is_empty());
    }
}
