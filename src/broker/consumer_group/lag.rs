//! The lag of consumer groups, in records and in time, from samples of the partitions' watermarks.
//!
//! A record's age is the time since the high watermark passed it. It does not depend on the record's timestamp, which
//! its producer chooses. Records that retention has removed do not count as lag. The age of a record that is older
//! than all samples, as after a restart, is read from its log.

use highwater_protocol::types::{Position, TopicPartition};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};
use tokio::time::Instant;

/// Maximum number of high-watermark samples kept per partition; older ones are thinned out.
const SAMPLES_MAX: usize = 120;
/// Maximum number of records whose age is read in one round.
const AGE_READS_MAX: usize = 256;

/// How far a consumer group is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lag {
    /// The number of retained records that the group has not committed.
    pub records: u64,
    /// The age of the oldest of these records.
    pub age: Duration,
}

/// One round of samples.
#[derive(Debug, Default)]
pub struct WatermarkSamples {
    /// The log start and high watermark of each partition that responded.
    pub ranges: BTreeMap<TopicPartition, Range<u64>>,
    /// The offsets of the times at which groups start, by partition and time.
    pub time_offsets: BTreeMap<(TopicPartition, i64), u64>,
}

/// The sampled watermarks of the partitions that a node has led, or that the groups it coordinates read.
#[derive(Debug, Default)]
pub struct ConsumerLagTracker {
    sampled_at: Option<Instant>,
    histories: BTreeMap<TopicPartition, WatermarkHistory>,
    time_offsets: BTreeMap<(TopicPartition, i64), u64>,
    /// The ages that were read from the logs, by partition and offset, each with the time of its round.
    read_ages: BTreeMap<(TopicPartition, u64), (Instant, Duration)>,
}

impl ConsumerLagTracker {
    /// Adds a round of samples, and forgets the partitions that `keep` rejects. A partition without a new sample keeps
    /// its last one, so that its lag goes on ageing.
    pub fn record(&mut self, now: Instant, samples: WatermarkSamples, keep: impl Fn(TopicPartition) -> bool) {
        self.sampled_at = Some(now);
        self.time_offsets = samples.time_offsets;
        for (partition, range) in samples.ranges {
            self.histories.entry(partition).or_default().record(now, range);
        }
        self.histories.retain(|partition, _| keep(*partition));
    }

    /// Returns the lag of a group that has read up to `position`, as of the last round; `None` for a partition that was
    /// never sampled. A time whose offset is not known counts as the log start.
    pub fn lag(&self, partition: TopicPartition, position: Position) -> Option<Lag> {
        let (history, Range { start: offset, end }) = self.unread_offsets(partition, position)?;
        let records = end.saturating_sub(offset);
        if records == 0 {
            return Some(Lag::default());
        }

        let now = self.sampled_at?;
        let read = self.read_age(partition, offset).filter(|_| history.starts_after(offset));
        let read = read.map(|(_, read_at, age)| age.saturating_add(now.saturating_duration_since(read_at)));
        Some(Lag { records, age: history.age(now, offset).max(read.unwrap_or_default()) })
    }

    /// Returns the offset of the record at `position`, if that is older than all samples.
    pub fn unsampled_offset(&self, partition: TopicPartition, position: Position) -> Option<u64> {
        let (history, unread) = self.unread_offsets(partition, position)?;
        history.starts_after(unread.start).then_some(unread.start)
    }

    /// Returns the `unsampled` records whose ages are to be read in this round, the most outdated first. Forgets the
    /// ages that none of them needs.
    pub fn plan_age_reads(&mut self, unsampled: &BTreeSet<(TopicPartition, u64)>) -> Vec<(TopicPartition, u64)> {
        let mut needed = BTreeMap::new();
        let mut unknown = Vec::new();
        for &(partition, offset) in unsampled {
            let known = self.read_age(partition, offset);
            needed.extend(known.map(|(read_offset, read_at, age)| ((partition, read_offset), (read_at, age))));
            if known.is_none_or(|(read_offset, ..)| read_offset != offset) {
                unknown.push((known.map(|(_, read_at, _)| read_at), (partition, offset)));
            }
        }
        self.read_ages = needed;

        unknown.sort_unstable();
        unknown.into_iter().take(AGE_READS_MAX).map(|(_, record)| record).collect()
    }

    /// Adds the ages of records, by partition and offset, that were read in the last round.
    pub fn record_ages(&mut self, ages: Vec<((TopicPartition, u64), Duration)>) {
        if let Some(now) = self.sampled_at {
            self.read_ages.extend(ages.into_iter().map(|(record, age)| (record, (now, age))));
        }
    }

    /// Returns the offset, the time of reading and the age of the last record up to `offset` whose age was read.
    fn read_age(&self, partition: TopicPartition, offset: u64) -> Option<(u64, Instant, Duration)> {
        let last = self.read_ages.range((partition, 0)..=(partition, offset)).next_back();
        last.map(|(&(_, read_offset), &(read_at, age))| (read_offset, read_at, age))
    }

    /// Returns a partition's samples, and its retained offsets from `position` on.
    fn unread_offsets(&self, partition: TopicPartition, position: Position) -> Option<(&WatermarkHistory, Range<u64>)> {
        let history = self.histories.get(&partition)?;
        let (_, high_watermark) = *history.high_watermarks.back()?;
        let offset = match position {
            Position::Earliest => 0,
            Position::Latest => high_watermark,
            Position::Offset(offset) => offset,
            Position::Time(time) => self.time_offsets.get(&(partition, time)).copied().unwrap_or(0),
        };
        Some((history, offset.max(history.log_start)..high_watermark))
    }
}

#[derive(Debug, Default)]
struct WatermarkHistory {
    log_start: u64,
    /// Samples of the high watermark, oldest first.
    high_watermarks: VecDeque<(Instant, u64)>,
}

impl WatermarkHistory {
    fn record(&mut self, now: Instant, range: Range<u64>) {
        self.log_start = range.start;

        // Of equal samples only the last one bounds an age. The first of all stays, as the bound for older records.
        let samples = &mut self.high_watermarks;
        if samples.len() > 1 && samples.back().is_some_and(|(_, high_watermark)| *high_watermark == range.end) {
            samples.pop_back();
        }
        samples.push_back((now, range.end));

        // Of the samples up to the log start, only the last one bounds the age of a retained record.
        while samples.get(1).is_some_and(|(_, high_watermark)| *high_watermark <= range.start) {
            samples.pop_front();
        }

        if samples.len() > SAMPLES_MAX {
            // Removes the sample whose two neighbours are closest together, relative to their age.
            let age = |index: usize| (now - samples[index].0).as_secs_f64();
            let gap = |index: &usize| age(index - 1) / age(index + 1);
            if let Some(densest) = (1..samples.len() - 2).min_by(|a, b| gap(a).total_cmp(&gap(b))) {
                samples.remove(densest);
            }
        }
    }

    /// Whether the record at `offset` is older than all samples.
    fn starts_after(&self, offset: u64) -> bool {
        self.high_watermarks.front().is_some_and(|(_, high_watermark)| *high_watermark > offset)
    }

    /// Returns an upper bound on the age of the record at `offset`, or the first sample's age if the record is older.
    fn age(&self, now: Instant, offset: u64) -> Duration {
        let samples = &self.high_watermarks;
        let before = samples.iter().rev().find(|(_, high_watermark)| *high_watermark <= offset).or(samples.front());
        before.map_or(Duration::ZERO, |(sampled_at, _)| now.saturating_duration_since(*sampled_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::{clock, types::TopicId};

    const PARTITION: TopicPartition = TopicPartition { topic: TopicId([1; 16]), partition: 0 };

    /// Records one round every 5 seconds; `None` is a round in which the partition does not respond.
    fn tracker(rounds: impl IntoIterator<Item = Option<Range<u64>>>) -> ConsumerLagTracker {
        let started = clock::now();
        let mut tracker = ConsumerLagTracker::default();
        for (round, range) in (0_u32..).zip(rounds) {
            let mut samples = WatermarkSamples::default();
            samples.ranges.extend(range.map(|range| (PARTITION, range)));
            samples.time_offsets.insert((PARTITION, 1_000), 8);
            tracker.record(started + Duration::from_secs(5) * round, samples, |_| true);
        }
        tracker
    }

    fn lag(tracker: &ConsumerLagTracker, position: Position) -> (u64, u64) {
        let lag = tracker.lag(PARTITION, position).unwrap();
        (lag.records, lag.age.as_secs())
    }

    #[test]
    fn age_of_a_record_is_estimated_from_sampled_history_of_the_high_watermark() {
        let tracker = tracker((0..=1_000).map(|n| Some(0..10 * n)));
        assert!(tracker.histories[&PARTITION].high_watermarks.len() <= SAMPLES_MAX);

        assert_eq!(lag(&tracker, Position::Offset(9_990)), (10, 5));
        assert_eq!(lag(&tracker, Position::Offset(9_985)), (15, 10));
        let (_, age) = lag(&tracker, Position::Offset(5_000));
        assert!((2_500..3_500).contains(&age), "{age}");
        assert_eq!(lag(&tracker, Position::Earliest), (10_000, 5_000));
    }

    #[test]
    fn lag_counts_from_each_kind_of_position_but_not_from_before_the_log_start() {
        let tracker = tracker([0..5, 0..5, 0..5, 2..10, 2..10].map(Some));
        assert_eq!(lag(&tracker, Position::Earliest), (8, 20), "older than the first sample");
        assert_eq!(lag(&tracker, Position::Offset(1)), (8, 20));
        assert_eq!(lag(&tracker, Position::Offset(5)), (5, 10));
        assert_eq!(lag(&tracker, Position::Offset(11)), (0, 0));
        assert_eq!(lag(&tracker, Position::Latest), (0, 0));
        assert_eq!(lag(&tracker, Position::Time(1_000)), (2, 10));
    }

    #[test]
    fn age_of_a_record_before_the_first_sample_is_read_once_and_follows_the_group() {
        let mut tracker = tracker([0..5, 0..5, 0..9].map(Some));
        let at = |offset: u64| (PARTITION, offset);
        assert_eq!([4, 5].map(|offset| tracker.unsampled_offset(PARTITION, Position::Offset(offset))), [Some(4), None]);

        assert_eq!(tracker.plan_age_reads(&[at(1)].into()), [at(1)]);
        tracker.record_ages(vec![(at(1), Duration::from_secs(900))]);
        assert!(tracker.plan_age_reads(&[at(1)].into()).is_empty());
        assert_eq!([1, 3, 5].map(|offset| lag(&tracker, Position::Offset(offset)).1), [900, 900, 5]);

        assert_eq!(tracker.plan_age_reads(&[at(3)].into()), [at(3)]);
        tracker.record_ages(vec![(at(3), Duration::from_secs(60))]);
        assert!(tracker.plan_age_reads(&[at(3)].into()).is_empty());
        assert_eq!((lag(&tracker, Position::Offset(3)), tracker.read_ages.len()), ((6, 60), 1));
    }

    #[test]
    fn lag_tracker_drops_the_samples_of_deleted_records() {
        let tracker = tracker((0..100).map(|n| Some(10 * n..10 * n + 25)));
        assert_eq!(tracker.histories[&PARTITION].high_watermarks.len(), 4);
        assert_eq!(lag(&tracker, Position::Earliest), (25, 15));
    }

    #[test]
    fn lag_in_a_partition_that_stops_responding_goes_on_ageing() {
        assert_eq!(lag(&tracker([Some(0..0), Some(0..3), None, None]), Position::Earliest), (3, 15));
        assert_eq!(tracker([None]).lag(PARTITION, Position::Earliest), None);
    }
}
