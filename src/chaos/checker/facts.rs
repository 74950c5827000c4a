//! Indexes over a history, built once for several families of checks.
//!
//! A value is the unique number that a test record carries. The final read is the read of all partitions at the end of
//! a run.

use crate::chaos::history::{Event, Partition, Value, What};
use std::collections::{BTreeMap, BTreeSet};

/// The time and source of the first evidence that a value is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Known {
    pub(super) at: u64,
    /// Whether the evidence is a read rather than an acknowledgement.
    pub(super) read: bool,
}

/// The partition and time of a send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sent {
    pub(super) partition: Partition,
    pub(super) at: u64,
}

/// Time from send to acknowledgement, in microseconds, from which a send counts as late.
const LATE_US: u64 = 5_000_000;

#[derive(Default)]
pub(super) struct Facts {
    pub(super) sent: u64,
    pub(super) redelivered: u64,
    /// Number of sends without an acknowledgement; `sends_late` counts those acknowledged after [`LATE_SEND_US`] or
    /// more.
    pub(super) sends_failed: u64,
    pub(super) sends_late: u64,
    /// The values in the order in which they were sent, by producer id and partition.
    pub(super) order: BTreeMap<(u32, Partition), Vec<Value>>,
    /// When each value was handed to its producer, and for which partition.
    pub(super) sent_to: BTreeMap<Value, Sent>,
    pub(super) acked: BTreeMap<Value, (Partition, u64)>,
    pub(super) failed: BTreeSet<Value>,
    /// All values that any acknowledgement or read showed at an offset, by partition and offset.
    pub(super) seen: BTreeMap<(Partition, u64), BTreeSet<Value>>,
    /// The first evidence that each value is in the log.
    pub(super) known: BTreeMap<Value, Known>,
    /// Ids of the consumer groups that had a member.
    pub(super) groups: BTreeSet<u32>,
    /// The leader epochs that deliveries reported, by partition and offset.
    pub(super) epochs: BTreeMap<(Partition, u64), BTreeSet<u64>>,
    /// The leader epoch that each acknowledgement reported, by partition and offset.
    pub(super) acked_in: BTreeMap<(Partition, u64), u64>,
    /// Whether retention may delete records during the run.
    pub(super) retention: bool,
    /// The topic's retention time in microseconds, if the history gives one; the shortest, if it gives several.
    pub(super) keeps_us: Option<u64>,
    /// Log start of each partition in the final read.
    pub(super) starts: BTreeMap<Partition, u64>,
    pub(super) finals: BTreeMap<Partition, BTreeMap<u64, Value>>,
    /// The partition and error text of each batch that a broker served and that failed verification.
    pub(super) damaged: Vec<(Partition, String)>,
}

impl Facts {
    pub(super) fn gather(events: &[Event]) -> Self {
        let mut facts = Self::default();
        for event in events {
            facts.take(event);
        }
        facts
    }

    fn take(&mut self, event: &Event) {
        match &event.what {
            What::Send { partition, value } => {
                self.sent += 1;
                self.order.entry((event.process, *partition)).or_default().push(*value);
                self.sent_to.entry(*value).or_insert(Sent { partition: *partition, at: event.at });
            }
            What::SendOk { partition, value, offset, epoch } => {
                let is_late = self.sent_to.get(value).is_some_and(|sent| event.at.saturating_sub(sent.at) >= LATE_US);
                self.sends_late += u64::from(is_late);
                self.acked_in.insert((*partition, *offset), *epoch);
                self.acked.insert(*value, (*partition, *offset));
                self.see(event.at, *partition, *offset, *value, false);
            }
            What::SendFail { value, .. } => {
                self.sends_failed += 1;
                self.failed.insert(*value);
            }
            What::SendInfo { .. } => self.sends_failed += 1,
            What::Poll { partition, records, .. } => {
                records.iter().for_each(|(offset, value)| self.see(event.at, *partition, *offset, *value, true));
            }
            What::Joined { group } => drop(self.groups.insert(*group)),
            What::Topic { retention } => self.retention = *retention,
            What::Keeps { ms } => {
                let keeps = ms.saturating_mul(1_000);
                self.keeps_us = Some(self.keeps_us.map_or(keeps, |least| least.min(keeps)));
            }
            What::Given { group, partition, offset, value, epoch, redelivered } => {
                self.groups.insert(*group);
                self.epochs.entry((*partition, *offset)).or_default().insert(*epoch);
                self.redelivered += u64::from(*redelivered);
                self.see(event.at, *partition, *offset, *value, true);
            }
            What::Final { partition, start, records } => {
                self.starts.insert(*partition, *start);
                for (offset, value) in records {
                    self.see(event.at, *partition, *offset, *value, true);
                    self.finals.entry(*partition).or_default().insert(*offset, *value);
                }
                self.finals.entry(*partition).or_default();
            }
            What::Damaged { partition, text } => self.damaged.push((*partition, text.clone())),
            _ => {}
        }
    }

    fn see(&mut self, at: u64, partition: Partition, offset: u64, value: Value, read: bool) {
        self.seen.entry((partition, offset)).or_default().insert(value);
        self.known.entry(value).or_insert(Known { at, read });
    }
}
