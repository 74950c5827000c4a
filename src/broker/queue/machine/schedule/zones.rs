//! A zone map: ranges of offsets, each with bounds on the due times of its records. Its size depends on the bytes that
//! are scheduled, not on the number of records.
//!
//! **Invariant:** zones are not empty and do not overlap.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use std::collections::{BTreeMap, BTreeSet};

/// The cost up to which adjacent zones merge in a small map. Reading a zone for a single record should be cheap.
const ZONE_COST_MAX: u32 = 64 << 10;
/// The number of zones after which that cost doubles, so that a very large schedule gets coarser zones.
const ZONES_PER_DOUBLING: usize = 32 << 10;
/// Limit on these doublings: no batch is split, so zones as large as a batch must be acceptable anyway.
const DOUBLINGS_MAX: usize = 4;

/// The order in which scheduled records are delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DueKey {
    /// The due time, in milliseconds since 1970.
    #[serde(rename = "t", default)]
    pub due_ms: u64,
    /// The record's id: the offset at which it was first stored.
    #[serde(rename = "i", default)]
    pub id: u64,
}

/// A summary of the outstanding records at the offsets `first .. end`. It stays valid when some of them leave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zone {
    /// The offset of the first record.
    #[serde(rename = "f", default)]
    pub first: u64,
    /// The offset after the last record.
    #[serde(rename = "e", default)]
    pub end: u64,
    /// A lower bound of the records' keys.
    #[serde(rename = "k", default)]
    pub earliest: DueKey,
    /// An upper bound of the due times, in milliseconds since 1970.
    #[serde(rename = "l", default)]
    pub latest_due_ms: u64,
    /// The [cost](super::batch_cost) of reading the batches that hold the records.
    #[serde(rename = "c", default)]
    pub cost: u32,
    /// An upper bound of the number of records.
    #[serde(rename = "n", default)]
    pub records: u32,
    /// The mean size of a record, in bytes.
    #[serde(rename = "b", default)]
    pub record_bytes: u32,
    /// An estimate of the bytes of all records that the partition stored before this zone.
    #[serde(rename = "p", default)]
    pub position: u64,
    /// The time at which the oldest record was indexed or rewritten, in milliseconds since 1970.
    #[serde(rename = "s", default)]
    pub since_ms: u64,
    /// Whether the records are copies. A zone never mixes copies with produced records.
    #[serde(rename = "r", default, skip_serializing_if = "std::ops::Not::not")]
    pub has_copies: bool,
}

impl Zone {
    /// Returns an estimate of the bytes of the outstanding records.
    pub fn live_bytes(&self) -> u64 {
        u64::from(self.records) * u64::from(self.record_bytes)
    }

    /// Returns the union with the next zone, unless it would cost more than `cost_max`. Zones of copies stay apart:
    /// they are sorted, and unindexed records may lie between them.
    pub fn merged_with(&self, next: &Self, cost_max: u32) -> Option<Self> {
        let cost = self.cost.checked_add(next.cost).filter(|cost| *cost <= cost_max)?;
        let records = self.records.checked_add(next.records)?;
        let record_bytes = self.live_bytes().saturating_add(next.live_bytes()).checked_div(records.into())?;
        (!self.has_copies && !next.has_copies).then(|| Self {
            end: next.end,
            earliest: self.earliest.min(next.earliest),
            latest_due_ms: self.latest_due_ms.max(next.latest_due_ms),
            cost,
            records,
            record_bytes: u32::try_from(record_bytes).unwrap_or(u32::MAX),
            since_ms: self.since_ms.min(next.since_ms),
            ..*self
        })
    }
}

/// The zones of one schedule, by offset and by due time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZoneMap {
    by_offset: BTreeMap<u64, Zone>,
    /// The earliest key and the first offset of each zone.
    by_key: BTreeSet<(DueKey, u64)>,
    zones_with_copies: usize,
}

impl ZoneMap {
    /// Returns the number of zones.
    pub fn len(&self) -> usize {
        self.by_offset.len()
    }

    /// Whether there are no zones.
    pub fn is_empty(&self) -> bool {
        self.by_offset.is_empty()
    }

    /// Returns the cost up to which new zones should grow.
    pub fn zone_cost_max(&self) -> u32 {
        ZONE_COST_MAX << (self.len() / ZONES_PER_DOUBLING).min(DOUBLINGS_MAX)
    }

    /// Iterates over the zones in the order of their earliest keys.
    pub fn earliest_first(&self) -> impl Iterator<Item = &Zone> {
        self.by_key.iter().filter_map(|(_, first)| self.by_offset.get(first))
    }

    /// Iterates in offset order over the zones that overlap `first .. end`.
    pub fn overlapping(&self, first: u64, end: u64) -> impl Iterator<Item = &Zone> {
        let from = self.containing(first).map_or(first, |zone| zone.first);
        self.by_offset.range(from..).map(|(_, zone)| zone).take_while(move |zone| first < end && zone.first < end)
    }

    pub(super) fn containing(&self, offset: u64) -> Option<&Zone> {
        self.by_offset.range(..=offset).next_back().map(|(_, zone)| zone).filter(|zone| offset < zone.end)
    }

    pub(super) fn has_copies(&self) -> bool {
        self.zones_with_copies > 0
    }

    /// Adds a zone, merged with the previous one if both are small. Ignores a zone that would break the invariant.
    pub(super) fn insert(&mut self, zone: Zone) {
        if !self.has_room_for(&zone) {
            return;
        }
        let previous = self.by_offset.range(..zone.first).next_back();
        let zone = previous.and_then(|(_, previous)| previous.merged_with(&zone, self.zone_cost_max())).unwrap_or(zone);
        self.remove(zone.first);
        self.insert_unmerged(zone);
    }

    pub(super) fn remove(&mut self, first: u64) {
        if let Some(zone) = self.by_offset.remove(&first) {
            self.by_key.remove(&(zone.earliest, first));
            self.zones_with_copies -= usize::from(zone.has_copies);
        }
    }

    /// Notes that `records` outstanding records have left the zone that starts at `first`, and drops it after the last.
    pub(super) fn subtract(&mut self, first: u64, records: u64) {
        let Some(zone) = self.by_offset.get_mut(&first) else { return };
        zone.records = zone.records.saturating_sub(u32::try_from(records).unwrap_or(u32::MAX));
        if zone.records == 0 {
            self.remove(first);
        }
    }

    fn has_room_for(&self, zone: &Zone) -> bool {
        zone.first < zone.end && zone.records > 0 && self.overlapping(zone.first, zone.end).next().is_none()
    }

    fn insert_unmerged(&mut self, zone: Zone) {
        self.by_key.insert((zone.earliest, zone.first));
        self.zones_with_copies += usize::from(zone.has_copies);
        self.by_offset.insert(zone.first, zone);
    }
}

impl Serialize for ZoneMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.by_offset.values())
    }
}

impl<'de> Deserialize<'de> for ZoneMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut zones = Self::default();
        for zone in Vec::<Zone>::deserialize(deserializer)? {
            if !zones.has_room_for(&zone) {
                return Err(D::Error::custom(format!("invalid zone {}..{} in a schedule", zone.first, zone.end)));
            }
            zones.insert_unmerged(zone);
        }
        Ok(zones)
    }
}
