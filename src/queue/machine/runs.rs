//! The runs of a work queue's cursor: ranges of consecutive records in the same state.
//!
//! Most runs are *settled* (their records have left the queue) and carry no data, so memory holds those in a compact
//! set of their own. A checkpoint has all runs in one map.

use super::{DeliveryState, ranges::RangeSet};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser::SerializeMap as _};
use std::collections::BTreeMap;

/// A run: consecutive records in the same state, up to the offset `end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeliveryStateRun {
    #[serde(rename = "e")]
    pub(super) end: u64,
    #[serde(rename = "s")]
    pub(super) state: DeliveryState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeliveryStateRuns {
    /// The unsettled runs, by their first offset. After decoding it holds the settled ones too, until
    /// `QueueCursor::validate` moves them out.
    pub(super) unsettled: BTreeMap<u64, DeliveryStateRun>,
    pub(super) settled: RangeSet,
}

impl DeliveryStateRuns {
    pub(super) fn len(&self) -> usize {
        self.unsettled.len() + self.settled.len()
    }

    /// Iterates over all runs in offset order, as `(first, end, state)`.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, u64, &DeliveryState)> {
        let mut unsettled = self.unsettled.iter().peekable();
        let mut settled = self.settled.iter().peekable();
        std::iter::from_fn(move || match settled.next_if(|range| unsettled.peek().is_none_or(|run| range.0 < *run.0)) {
            Some((first, end)) => Some((first, end, &DeliveryState::Settled)),
            None => unsettled.next().map(|(first, run)| (*first, run.end, &run.state)),
        })
    }

    /// Returns the offsets `first .. end` of the run that holds `offset`, or else of the next run.
    pub(super) fn at_or_after(&self, offset: u64) -> Option<(u64, u64)> {
        let containing = self.unsettled.range(..=offset).next_back().filter(|(_, run)| run.end > offset);
        let unsettled =
            containing.or_else(|| self.unsettled.range(offset..).next()).map(|(first, run)| (*first, run.end));
        unsettled.into_iter().chain(self.settled.at_or_after(offset)).min()
    }
}

impl Serialize for DeliveryStateRuns {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len()))?;
        for (first, end, state) in self.iter() {
            map.serialize_entry(&first, &DeliveryStateRun { end, state: state.clone() })?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for DeliveryStateRuns {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self { unsettled: BTreeMap::deserialize(deserializer)?, settled: RangeSet::default() })
    }
}
