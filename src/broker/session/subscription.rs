//! A push subscription: its credit, its partitions, and the order in which they are read. Credit is the number of
//! records and bytes that the client allows the node to push. Each stream carries at most one
//! subscription.
//!
//! ```text
//!   granted ───────────────────────────────────────────────►
//!   ├─ delivered (outstanding at the client) ─┼─ reserved ─┼─ free
//! ```
//! Records are read only for credit that was reserved first. Partitions only send wake-ups; they are read one at a
//! time, round-robin. Unsent bytes on the stream are bounded too, so that a client that grants much and reads nothing
//! holds little of the broker's memory.

use super::{
    machine::{
        Effect, ReadOutcome, ReaderPosition, SessionMachine, StreamId, SubscriptionId, WaiterOwner, WaiterToken,
        classify_position,
    },
    view::{PartitionView, partition_of},
};
use crate::partition::WakeAt;
use highwater_protocol::{
    api::{self, Code, FetchPartition, Refused},
    filter::Filter,
    limits,
    types::TopicPartition,
    wire::pace::INITIAL_RESPONSE_BYTES,
};
use highwater_util::Bug;
use std::collections::{BTreeSet, VecDeque};

/// Bytes of a subscription's deliveries that may wait to be written to its stream; at this limit no more records are
/// read.
const UNWRITTEN_BYTES_MAX: u64 = 2 * limits::FETCH_PARTITION_BYTES_MAX as u64;

/// Returns how much a filtered delivery of this size counts against [`UNWRITTEN_BYTES_MAX`]. One without records uses
/// no credit, so only that limit keeps such deliveries from piling up.
pub(super) fn filtered_backlog_bytes(bytes: u64) -> u64 {
    bytes.max(limits::KIB.into())
}

/// Returns the byte credit that a delivery of this size uses.
pub(super) fn credit_bytes(bytes: u64) -> u64 {
    bytes.min(limits::DELIVERY_CREDIT_BYTES_MAX.into())
}

/// State of one push subscription.
#[derive(Default)]
pub(super) struct Subscription {
    stream_id: StreamId,
    filter: Option<Filter>,
    /// Whether the client continues at the `next_offset` of a delivery. Any other would lose records after a gap.
    accepts_gaps: bool,
    credit: SubscriptionCredit,
    /// The subscribed partitions; `None` for one that was removed.
    partitions: Vec<Option<SubscribedPartition>>,
    /// Indexes of the partitions believed to have data; the first is read next.
    ready: VecDeque<usize>,
    /// The index of the partition being read.
    reading: Option<usize>,
    unwritten_bytes: u64,
}

struct SubscribedPartition {
    /// The partition, with the next offset to read.
    request: FetchPartition,
    token: Option<WaiterToken>,
    /// The byte credit that the partition's first batch needs, once known.
    bytes_needed: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CreditAmount {
    records: u64,
    bytes: u64,
}

/// A subscription's credit counters since it started. All but `reserved` only rise.
#[derive(Debug, Default)]
struct SubscriptionCredit {
    granted: CreditAmount,
    delivered: CreditAmount,
    reserved: CreditAmount,
    /// The maximum byte credit that was ever free at once. No credit is saved up for a larger batch, which might never
    /// get enough.
    bytes_free_max: u64,
}

impl SubscriptionCredit {
    fn available(&self) -> CreditAmount {
        self.assert_not_overdrawn();
        CreditAmount {
            records: self.granted.records - self.delivered.records - self.reserved.records,
            bytes: self.granted.bytes - self.delivered.bytes - self.reserved.bytes,
        }
    }

    fn grant(&mut self, records: u32, bytes: u32) {
        self.granted.records = self.granted.records.saturating_add(records.into());
        self.granted.bytes = self.granted.bytes.saturating_add(bytes.into());
        self.bytes_free_max = self.bytes_free_max.max(self.available().bytes);
    }

    fn reserve(&mut self, amount: CreditAmount) {
        assert_eq!(self.reserved, CreditAmount::default(), "previous read should have released its reservation");
        self.reserved = amount;
        self.assert_not_overdrawn();
    }

    /// Counts the `used` part of the reserved credit as delivered, and frees the rest.
    fn complete_reservation(&mut self, used: CreditAmount) {
        assert!(
            used.records <= self.reserved.records && used.bytes <= self.reserved.bytes,
            "read of {used:?} exceeds the reservation of {:?}",
            self.reserved
        );

        let used = if Bug::CreditOvershot.is_injected() { CreditAmount::default() } else { used };
        self.reserved = CreditAmount::default();
        self.delivered.records += used.records;
        self.delivered.bytes += used.bytes;
        self.assert_not_overdrawn();
    }

    fn assert_not_overdrawn(&self) {
        assert!(self.delivered.records + self.reserved.records <= self.granted.records, "credit overdrawn: {self:?}");
        assert!(self.delivered.bytes + self.reserved.bytes <= self.granted.bytes, "credit overdrawn: {self:?}");
    }
}

impl SessionMachine {
    /// Whether the stream has a subscription.
    pub(super) fn is_subscribed(&self, stream_id: StreamId) -> bool {
        self.subscription_by_stream.contains_key(&stream_id)
    }

    pub(super) fn subscribe(
        &mut self,
        stream_id: StreamId,
        id: SubscriptionId,
        subscribe: api::Subscribe,
        view: &impl PartitionView,
    ) {
        let admitted = self.check_admission(subscribe.partitions.len());
        let filter = match admitted.and_then(|()| self.parse_filter(&subscribe.filter)) {
            Ok(filter) => filter,
            Err(rejection) => {
                for partition in subscribe.partitions {
                    self.effects.push(Effect::NotifyRemoval { stream_id, partition, rejection: rejection.clone() });
                }
                return;
            }
        };

        self.partition_count += subscribe.partitions.len();
        let mut credit = SubscriptionCredit::default();
        credit.grant(subscribe.records, subscribe.bytes);
        let partitions: Vec<_> = subscribe
            .partitions
            .into_iter()
            .map(|request| Some(SubscribedPartition { request, token: None, bytes_needed: 1 }))
            .collect();
        let ready = (0..partitions.len()).collect();

        let accepts_gaps = subscribe.accepts_gaps || filter.is_some();
        let previous = self.subscription_by_stream.insert(stream_id, id);
        assert!(previous.is_none(), "actor should reject a second subscription on a stream");
        let subscription =
            Subscription { stream_id, filter, accepts_gaps, credit, partitions, ready, ..Subscription::default() };
        self.subscriptions.insert(id, subscription);

        self.schedule_reads(id, view);
    }

    pub(super) fn grant_credit(&mut self, stream_id: StreamId, records: u32, bytes: u32, view: &impl PartitionView) {
        let Some(&id) = self.subscription_by_stream.get(&stream_id) else { return };
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.credit.grant(records, bytes);
            self.schedule_reads(id, view);
        }
    }

    pub(super) fn handle_bytes_written(&mut self, stream_id: StreamId, bytes: u64, view: &impl PartitionView) {
        let Some(&id) = self.subscription_by_stream.get(&stream_id) else { return };
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.unwritten_bytes = subscription.unwritten_bytes.saturating_sub(bytes);
            self.schedule_reads(id, view);
        }
    }

    pub(super) fn unsubscribe(&mut self, stream_id: StreamId, partitions: &[TopicPartition]) {
        let Some(&id) = self.subscription_by_stream.get(&stream_id) else { return };
        let Some(subscription) = self.subscriptions.get(&id) else { return };

        let selected: BTreeSet<_> = partitions.iter().copied().collect();
        let removed: Vec<usize> = (0..subscription.partitions.len())
            .filter(|i| match &subscription.partitions[*i] {
                Some(entry) => selected.is_empty() || selected.contains(&partition_of(&entry.request)),
                None => false,
            })
            .collect();

        for index in removed {
            self.remove_partition(id, index);
        }

        if partitions.is_empty() {
            self.subscription_by_stream.remove(&stream_id);
            self.subscriptions.remove(&id);
        }
    }

    /// Removes from all subscriptions the partitions that the client cannot read here, and notifies it.
    pub(super) fn remove_rejected_partitions(&mut self, view: &impl PartitionView) {
        let mut rejected = Vec::new();
        for (id, subscription) in &self.subscriptions {
            for (index, entry) in subscription.partitions.iter().enumerate() {
                if let Some(rejection) = entry.as_ref().and_then(|entry| view.snapshot(&entry.request).err()) {
                    rejected.push((*id, index, rejection));
                }
            }
        }

        let mut affected = BTreeSet::new();
        for (id, index, rejection) in rejected {
            self.reject_partition(id, index, rejection);
            affected.insert(id);
        }
        // A removed partition may have held back the others while it saved credit.
        for id in affected {
            self.schedule_reads(id, view);
        }
    }

    /// Removes a partition from its subscription, and notifies the client.
    fn reject_partition(&mut self, id: SubscriptionId, index: usize, rejection: Refused) {
        if let Some(partition) = self.remove_partition(id, index) {
            let stream_id = self.subscriptions[&id].stream_id;
            self.effects.push(Effect::NotifyRemoval { stream_id, partition, rejection });
        }
    }

    /// Removes a partition from its subscription. Its entry in `ready` is skipped later.
    fn remove_partition(&mut self, id: SubscriptionId, index: usize) -> Option<FetchPartition> {
        let subscription = self.subscriptions.get_mut(&id)?;
        let removed = subscription.partitions[index].take()?;
        self.partition_count -= 1;
        if let Some(token) = removed.token {
            self.unpark(token);
        }
        Some(removed.request)
    }

    pub(super) fn handle_subscription_wakeup(&mut self, id: SubscriptionId, index: usize, view: &impl PartitionView) {
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return };
        let Some(entry) = &mut subscription.partitions[index] else { return };
        entry.token = None;
        subscription.ready.push_back(index);
        self.schedule_reads(id, view);
    }

    pub(super) fn handle_subscription_read(
        &mut self,
        id: SubscriptionId,
        index: usize,
        outcome: ReadOutcome,
        view: &impl PartitionView,
    ) {
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return };
        assert_eq!(
            subscription.reading.take(),
            Some(index),
            "a read completed for a partition that the subscription was not reading"
        );
        let Some(entry) = &mut subscription.partitions[index] else {
            // The partition was removed during the read: discard the result.
            subscription.credit.complete_reservation(CreditAmount::default());
            return self.schedule_reads(id, view);
        };

        entry.bytes_needed = 1;
        let outcome = match outcome {
            ReadOutcome::Filtered { .. } if !subscription.accepts_gaps => ReadOutcome::Rejected(Refused::new(
                Code::UnsupportedVersion,
                "the partition has transactions or is compacted, and this client cannot receive it by push delivery; \
                 upgrade the client, or poll",
            )),
            outcome => outcome,
        };
        match outcome {
            ReadOutcome::Batches { records, bytes } => {
                assert!(records > 0, "successful read should contain at least one record");
                subscription.credit.complete_reservation(CreditAmount { records, bytes: credit_bytes(bytes) });
                entry.request.offset += records;
                subscription.unwritten_bytes += bytes;
                subscription.ready.push_back(index);
                let stream_id = subscription.stream_id;
                self.effects.push(Effect::Deliver { stream_id, subscription: id, index, records });
            }
            ReadOutcome::Filtered { records, bytes, next_offset } => {
                assert!(next_offset > entry.request.offset, "filtered read should check at least one record");
                subscription.credit.complete_reservation(CreditAmount { records, bytes: credit_bytes(bytes) });
                entry.request.offset = next_offset;
                subscription.unwritten_bytes += filtered_backlog_bytes(bytes);
                subscription.ready.push_back(index);
                let stream_id = subscription.stream_id;
                self.effects.push(Effect::Deliver { stream_id, subscription: id, index, records });
            }
            ReadOutcome::TooLarge { bytes } => {
                entry.bytes_needed = credit_bytes(bytes);
                subscription.credit.complete_reservation(CreditAmount::default());
                subscription.ready.push_back(index);
            }
            ReadOutcome::Empty => {
                subscription.credit.complete_reservation(CreditAmount::default());
                subscription.ready.push_back(index);
            }
            ReadOutcome::Rejected(rejection) => {
                subscription.credit.complete_reservation(CreditAmount::default());
                self.reject_partition(id, index, rejection);
            }
        }

        self.schedule_reads(id, view);
    }

    /// Starts a read of the next partition that has data, if credit allows. At each partition without data, leaves a
    /// waiter for new records.
    fn schedule_reads(&mut self, id: SubscriptionId, view: &impl PartitionView) {
        let Some(subscription) = self.subscriptions.get(&id) else { return };

        // Reserve credit for a batch that needs more than is free, by holding back later partitions: small batches
        // would starve it.
        let mut saving_credit = false;
        for _ in 0..subscription.ready.len() {
            let Some(subscription) = self.subscriptions.get_mut(&id) else { return };
            let Some(index) = subscription.ready.pop_front() else { return };
            let Some(entry) = &subscription.partitions[index] else { continue };
            let partition = partition_of(&entry.request);

            let (wake_at, epoch) = match classify_position(&entry.request, view.snapshot(&entry.request)) {
                ReaderPosition::Behind(_) => {
                    let available = subscription.credit.available();
                    // Deliveries start small, so that the first records arrive soon on a slow link.
                    let read_bytes = subscription
                        .credit
                        .delivered
                        .bytes
                        .clamp(INITIAL_RESPONSE_BYTES as u64, limits::FETCH_PARTITION_BYTES_MAX.into());
                    // A batch may be larger than the limit of a read.
                    let bytes = available.bytes.min(entry.bytes_needed.max(read_bytes));
                    let busy = subscription.reading.is_some() || subscription.unwritten_bytes >= UNWRITTEN_BYTES_MAX;
                    let lacks_bytes = bytes < entry.bytes_needed;
                    saving_credit |= !busy && lacks_bytes && entry.bytes_needed <= subscription.credit.bytes_free_max;
                    if busy || saving_credit || available.records == 0 || lacks_bytes {
                        subscription.ready.push_back(index);
                        continue;
                    }

                    subscription.credit.reserve(CreditAmount { records: available.records, bytes });
                    subscription.reading = Some(index);
                    self.effects.push(Effect::ReadForSubscription {
                        subscription: id,
                        index,
                        partition: entry.request.clone(),
                        filter: subscription.filter.clone(),
                        records: available.records,
                        bytes,
                    });
                    continue;
                }
                ReaderPosition::AtEnd(snapshot) | ReaderPosition::Ahead(snapshot) => (
                    WakeAt::Offset(entry.request.offset.max(snapshot.high_watermark).saturating_add(1)),
                    snapshot.epoch,
                ),
                ReaderPosition::Rejected(rejection) => {
                    self.reject_partition(id, index, rejection);
                    continue;
                }
            };

            let token = self.park(WaiterOwner::Subscription(id, index), partition, wake_at, epoch);
            if let Some(entry) = self.subscriptions.get_mut(&id).and_then(|s| s.partitions[index].as_mut()) {
                entry.token = Some(token);
            }
        }
    }
}
