//! Indexes over a history, built once for several families of checks.
//!
//! A value is the unique number that a test record carries. The final read is the read of all partitions at the end of
//! a run.

use crate::history::{Event, EventKind, Partition, Value};
use std::collections::{BTreeMap, BTreeSet};

/// The time and source of the first evidence that a value is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FirstObservation {
    pub(super) at: u64,
    /// Whether the evidence is a read rather than an acknowledgement.
    pub(super) by_read: bool,
}

/// The partition and time of a send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SendInfo {
    pub(super) partition: Partition,
    pub(super) at: u64,
}

/// Time from send to acknowledgement, in microseconds, from which a send counts as late.
const LATE_ACK_THRESHOLD_US: u64 = 5_000_000;

#[derive(Default)]
pub(super) struct HistoryIndex {
    pub(super) sent: u64,
    pub(super) redelivered: u64,
    /// Number of sends without an acknowledgement; `sends_late` counts those acknowledged after
    /// [`LATE_ACK_THRESHOLD_US`] or more.
    pub(super) sends_failed: u64,
    pub(super) sends_late: u64,
    /// The values in the order in which they were sent, by producer id and partition.
    pub(super) send_order: BTreeMap<(u32, Partition), Vec<Value>>,
    /// When each value was handed to its producer, and for which partition.
    pub(super) sends: BTreeMap<Value, SendInfo>,
    pub(super) acked: BTreeMap<Value, (Partition, u64)>,
    /// The partition of each value that was acknowledged without an offset.
    pub(super) acked_without_offset: BTreeMap<Value, Partition>,
    pub(super) failed: BTreeSet<Value>,
    /// All values that any acknowledgement or read showed at an offset, by partition and offset.
    pub(super) values_at_offset: BTreeMap<(Partition, u64), BTreeSet<Value>>,
    /// The first evidence that each value is in the log.
    pub(super) first_seen: BTreeMap<Value, FirstObservation>,
    /// Ids of the consumer groups that had a member.
    pub(super) groups: BTreeSet<u32>,
    /// The leader epochs that deliveries reported, by partition and offset.
    pub(super) epochs: BTreeMap<(Partition, u64), BTreeSet<u64>>,
    /// The leader epoch that each acknowledgement reported, by partition and offset.
    pub(super) ack_epochs: BTreeMap<(Partition, u64), u64>,
    /// Whether retention may delete records during the run.
    pub(super) retention: bool,
    /// The topic's retention time in microseconds, if the history gives one; the shortest, if it gives several.
    pub(super) retention_us: Option<u64>,
    /// Log start of each partition in the final read.
    pub(super) log_starts: BTreeMap<Partition, u64>,
    pub(super) final_reads: BTreeMap<Partition, BTreeMap<u64, Value>>,
    /// The partition and error text of each batch that a broker served and that failed verification.
    pub(super) damaged: Vec<(Partition, String)>,
}

impl HistoryIndex {
    pub(super) fn build(events: &[Event]) -> Self {
        let mut index = Self::default();
        for event in events {
            index.add_event(event);
        }
        index
    }

    fn add_event(&mut self, event: &Event) {
        match &event.kind {
            EventKind::Send { partition, value } => {
                self.sent += 1;
                self.send_order.entry((event.process, *partition)).or_default().push(*value);
                self.sends.entry(*value).or_insert(SendInfo { partition: *partition, at: event.at });
            }
            EventKind::SendOk { partition, value, offset, epoch } => {
                let is_late =
                    self.sends.get(value).is_some_and(|sent| event.at.saturating_sub(sent.at) >= LATE_ACK_THRESHOLD_US);
                self.sends_late += u64::from(is_late);
                self.ack_epochs.insert((*partition, *offset), *epoch);
                self.acked.insert(*value, (*partition, *offset));
                self.record_value(event.at, *partition, *offset, *value, false);
            }
            EventKind::SendOkWithoutOffset { partition, value } => {
                self.acked_without_offset.insert(*value, *partition);
            }
            EventKind::SendFail { value, .. } => {
                self.sends_failed += 1;
                self.failed.insert(*value);
            }
            EventKind::SendInfo { .. } => self.sends_failed += 1,
            EventKind::Poll { partition, records, .. } => {
                records
                    .iter()
                    .for_each(|(offset, value)| self.record_value(event.at, *partition, *offset, *value, true));
            }
            EventKind::Joined { group } => drop(self.groups.insert(*group)),
            EventKind::TopicCreated { retention } => self.retention = *retention,
            EventKind::RetentionTime { ms } => {
                let retention_us = ms.saturating_mul(1_000);
                self.retention_us = Some(self.retention_us.map_or(retention_us, |shortest| shortest.min(retention_us)));
            }
            EventKind::Delivered { group, partition, offset, value, epoch, redelivered } => {
                self.groups.insert(*group);
                self.epochs.entry((*partition, *offset)).or_default().insert(*epoch);
                self.redelivered += u64::from(*redelivered);
                self.record_value(event.at, *partition, *offset, *value, true);
            }
            EventKind::FinalRead { partition, start, records } => {
                self.log_starts.insert(*partition, *start);
                for (offset, value) in records {
                    self.record_value(event.at, *partition, *offset, *value, true);
                    self.final_reads.entry(*partition).or_default().insert(*offset, *value);
                }
                self.final_reads.entry(*partition).or_default();
            }
            EventKind::DamagedBatch { partition, text } => self.damaged.push((*partition, text.clone())),
            _ => {}
        }
    }

    fn record_value(&mut self, at: u64, partition: Partition, offset: u64, value: Value, by_read: bool) {
        self.values_at_offset.entry((partition, offset)).or_default().insert(value);
        self.first_seen.entry(value).or_insert(FirstObservation { at, by_read });
    }
}
