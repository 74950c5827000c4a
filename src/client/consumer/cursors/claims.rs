//! Tracking of the records that the application of a [`GroupConsumer`](crate::GroupConsumer) has not marked as
//! done.
//!
//! A claim is a run of consecutive deliveries of one partition that the application holds. Its records end as done or
//! as returned; returned records are delivered again. Only unfinished records are tracked, so memory does not grow
//! behind one old record, and offsets without a record (filtered, compacted, deleted) need no special case.
//!
//! **Invariants**
//! - no commit exceeds the first unfinished record of its partition;
//! - claim ids are never reused, so a claim that has outlived its partition's cursor changes nothing;
//! - a move backwards cuts every claim at the new position: records that are read again are tracked only once.

use super::{PartitionCursor, PartitionCursors};
use crate::{ConsumeError, Delivery};
use highwater_protocol::{
    api::CommitOffset,
    types::{TopicName, TopicPartition},
};
use smallvec::SmallVec;
use std::{collections::BTreeMap, ops::Range};

/// Records of one partition that were delivered and are not done.
#[derive(Default)]
pub(super) struct Unfinished {
    /// Offsets of each claim by its id, from its first record that is not done.
    held: BTreeMap<u64, Range<u64>>,
    /// Records that wait to be delivered again, by offset.
    returned: BTreeMap<u64, Delivery>,
}

impl Unfinished {
    pub(super) fn first_offset(&self) -> Option<u64> {
        let held = self.held.values().filter(|offsets| !offsets.is_empty()).map(|offsets| offsets.start);
        held.chain(self.returned.keys().next().copied()).min()
    }

    /// Whether the application holds records.
    pub(super) fn has_claims(&self) -> bool {
        !self.held.is_empty()
    }

    /// Stops tracking the records from `offset` on, which will be read again.
    pub(super) fn truncate(&mut self, offset: u64) {
        self.held.values_mut().for_each(|offsets| offsets.end = offsets.end.min(offset));
        self.returned.retain(|returned, _| *returned < offset);
    }

    pub(super) fn discard_returned(&mut self) {
        self.returned.clear();
    }
}

struct Claim {
    partition: TopicPartition,
    id: u64,
    /// Indexes of the claim's records, from the first that is not done. Empty once the claim is settled.
    indexes: Range<usize>,
}

/// The claims on a list of deliveries, and which of these are done.
#[derive(Default)]
pub(in crate::consumer) struct Claims {
    /// In the order of their records.
    claims: SmallVec<Claim, 1>,
    /// By index; empty until a single record is marked.
    is_done: Vec<bool>,
}

impl Claims {
    /// Returns the partition and the id of the first claim.
    pub(in crate::consumer) fn first(&self) -> (TopicPartition, u64) {
        (self.claims[0].partition, self.claims[0].id)
    }

    pub(in crate::consumer) fn is_settled(&self) -> bool {
        self.claims.iter().all(|claim| claim.indexes.is_empty())
    }
}

/// Effects of marking or returning records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::consumer) struct Settled {
    /// A revoked partition has no more claims.
    pub(in crate::consumer) can_release: bool,
    /// The partition of some records was lost after their delivery.
    pub(in crate::consumer) is_lost: bool,
}

/// The reason why no offsets cover exactly the finished records and those of some claims.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::consumer) enum ClaimsError {
    /// A partition was lost, or moved to another position, after the delivery.
    Lost,
    /// This record precedes a claim, and is neither done nor claimed.
    EarlierRecord { topic: TopicName, partition: u32, offset: u64 },
}

impl PartitionCursors {
    /// Returns the offsets that the partitions of these claims could commit if the claims' records were done.
    pub(in crate::consumer) fn offsets_covering(&self, claims: &[&Claims]) -> Result<Vec<CommitOffset>, ClaimsError> {
        let mut claims: Vec<_> = claims.iter().flat_map(|claims| &claims.claims).collect();
        claims.sort_unstable_by_key(|claim| (claim.partition, claim.id));

        let mut offsets = Vec::new();
        for own in claims.chunk_by(|a, b| a.partition == b.partition) {
            let TopicPartition { topic, partition } = own[0].partition;
            let cursor = self.by_partition.get(&own[0].partition);
            // Ids rise, so a cursor with a higher id than a claim belongs to a later assignment.
            let cursor = cursor.filter(|it| it.id < own[0].id && it.is_committable()).ok_or(ClaimsError::Lost)?;

            let mut own_end = 0;
            let mut offset = cursor.unfinished.returned.keys().next().map_or(u64::MAX, |first| *first);
            for (id, held) in &cursor.unfinished.held {
                match own.binary_search_by_key(id, |claim| claim.id) {
                    Ok(_) if held.is_empty() => return Err(ClaimsError::Lost),
                    Ok(_) => own_end = own_end.max(held.end),
                    Err(_) if held.is_empty() => {}
                    Err(_) => offset = offset.min(held.start),
                }
            }

            let offset = offset.min(cursor.processed);
            if offset < own_end {
                return Err(ClaimsError::EarlierRecord { topic: cursor.topic.clone(), partition, offset });
            }
            let leader_epoch = if offset == cursor.position { cursor.leader_epoch } else { 0 };
            offsets.push(CommitOffset { topic, partition, offset, leader_epoch, metadata: String::new() });
        }
        Ok(offsets)
    }

    /// Takes up to `max` records under new claims: returned records if there are any, or else buffered ones.
    pub(in crate::consumer) fn claim_records(
        &mut self,
        max: usize,
        claims: &mut Claims,
    ) -> (Vec<Delivery>, Option<ConsumeError>) {
        let returned = self.claim_returned(max, claims);
        if !returned.is_empty() {
            return (returned, None);
        }

        let taken = self.take_runs(max, |cursors, partition, deliveries, start| {
            cursors.add_claim(partition, deliveries, start, claims);
        });
        // From here on the claims hold back the commits.
        self.advance_processed();
        taken
    }

    fn claim_returned(&mut self, max: usize, claims: &mut Claims) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        if self.with_returned.is_empty() {
            return deliveries;
        }

        for partition in std::mem::take(&mut self.with_returned) {
            let Some(cursor) = self.by_partition.get_mut(&partition) else { continue };
            let start = deliveries.len();
            let is_held = cursor.paused || self.being_handled.contains_key(&partition);
            if !is_held && cursor.revoked_at.is_none() && cursor.is_committable() {
                let returned = std::iter::from_fn(|| cursor.unfinished.returned.pop_first());
                let wanted =
                    returned.map(|(_, record)| record).filter(|record| !record.is_abandoned(self.responder_clock_ms));
                deliveries.extend(wanted.take(max - start));
            }

            if !cursor.unfinished.returned.is_empty() {
                self.with_returned.insert(partition);
            }
            self.add_claim(partition, &deliveries, start, claims);
        }
        deliveries
    }

    /// Claims the deliveries from index `start` on, if there are any.
    fn add_claim(&mut self, partition: TopicPartition, deliveries: &[Delivery], start: usize, claims: &mut Claims) {
        let (Some(first), Some(last)) = (deliveries.get(start), deliveries.last()) else { return };
        let id = self.allocate_cursor_version();
        if let Some(cursor) = self.by_partition.get_mut(&partition) {
            cursor.unfinished.held.insert(id, first.offset..last.offset + 1);
        }
        claims.claims.push(Claim { partition, id, indexes: start..deliveries.len() });
    }

    /// Marks `records[index]` as done.
    pub(in crate::consumer) fn finish_record(
        &mut self,
        claims: &mut Claims,
        records: &[Delivery],
        index: usize,
    ) -> Settled {
        let Claims { claims, is_done } = claims;
        is_done.resize(records.len(), false);
        is_done[index] = true;

        let mut settled = Settled::default();
        let number = claims.partition_point(|claim| claim.indexes.end <= index);
        let Some(claim) = claims.get_mut(number).filter(|claim| claim.indexes.start == index) else { return settled };

        match claim.indexes.clone().find(|index| !is_done[*index]) {
            Some(next) => {
                claim.indexes.start = next;
                let cursor = self.by_partition.get_mut(&claim.partition);
                if let Some(offsets) = cursor.and_then(|cursor| cursor.unfinished.held.get_mut(&claim.id)) {
                    offsets.start = records[next].offset;
                }
            }
            None => _ = self.remove_claim(claim, &mut settled),
        }
        settled
    }

    /// Marks all records as done.
    pub(in crate::consumer) fn finish_records(&mut self, claims: &mut Claims) -> Settled {
        let mut settled = Settled::default();
        for claim in &mut claims.claims {
            if claim.indexes.is_empty() {
                // Ids rise, so a cursor with a higher id than the claim belongs to a later assignment.
                settled.is_lost |= self.by_partition.get(&claim.partition).is_none_or(|cursor| cursor.id > claim.id);
            } else {
                self.remove_claim(claim, &mut settled);
            }
        }
        settled
    }

    /// Returns the records that are not done, so that they are delivered again.
    pub(in crate::consumer) fn return_records(&mut self, claims: &mut Claims, records: Vec<Delivery>) -> Settled {
        let Claims { claims, is_done } = claims;
        let mut settled = Settled::default();
        let mut records = records.into_iter().enumerate().peekable();

        for claim in claims.iter_mut().filter(|claim| !claim.indexes.is_empty()) {
            let indexes = claim.indexes.clone();
            let Some((cursor, offsets)) = self.remove_claim(claim, &mut settled) else { continue };
            while let Some((index, mut record)) = records.next_if(|(index, _)| *index < indexes.end) {
                if index >= indexes.start && is_done.get(index) != Some(&true) && offsets.contains(&record.offset) {
                    record.attempt = record.attempt.saturating_add(1);
                    record.redelivered = true;
                    cursor.unfinished.returned.insert(record.offset, record);
                }
            }
            self.with_returned.insert(claim.partition);
        }
        settled
    }

    /// Settles a claim. Returns its cursor and the offsets that it still covered, unless its partition was lost.
    fn remove_claim(&mut self, claim: &mut Claim, settled: &mut Settled) -> Option<(&mut PartitionCursor, Range<u64>)> {
        claim.indexes.start = claim.indexes.end;
        let removed = self.by_partition.get_mut(&claim.partition).and_then(|cursor| {
            let offsets = cursor.unfinished.held.remove(&claim.id)?;
            Some((cursor, offsets))
        });

        match &removed {
            Some((cursor, _)) => settled.can_release |= cursor.revoked_at.is_some() && !cursor.unfinished.has_claims(),
            None => settled.is_lost = true,
        }
        removed
    }

    /// Whether the application holds records of any partition, with or without a claim.
    pub(in crate::consumer) fn has_records_in_progress(&self) -> bool {
        !self.unprocessed.is_empty() || self.by_partition.values().any(|cursor| cursor.unfinished.has_claims())
    }
}

#[cfg(test)]
mod tests;
