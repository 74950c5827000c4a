//! The selection of replicas for one round of a periodic check, whose cost must not grow with the idle partitions.
//!
//! A round covers all loaded replicas, since only those change by themselves, and the next [`REPLICAS_PER_ROUND`] of all
//! replicas. So a node with no more than that checks all in each round.

use highwater_broker::controller::machine::{Metadata, Placement};
use highwater_raft::GroupId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const REPLICAS_PER_ROUND: usize = 512;
/// Pause for each replica after a pass over all of them, which takes 1 to 3 µs for each.
const PAUSE_PER_REPLICA: Duration = Duration::from_micros(200);

/// Returns the pause after a check that cannot be split into rounds, and has covered this many replicas.
pub(super) fn pause_after(replicas: usize, shortest: Duration) -> Duration {
    shortest.max(PAUSE_PER_REPLICA * u32::try_from(replicas).unwrap_or(u32::MAX))
}

/// The position of a periodic check in the replicas of its node.
#[derive(Default)]
pub(super) struct Sweep {
    /// The Raft group at which the next round starts; `None` for the first.
    next: Option<GroupId>,
}

impl Sweep {
    /// Returns the entries of `hosted` for the next round, with those of the Raft groups in `urgent`.
    pub(super) fn select<T: Clone>(
        &mut self,
        hosted: &BTreeMap<GroupId, T>,
        urgent: &BTreeSet<GroupId>,
    ) -> BTreeMap<GroupId, T> {
        let mut remaining = hosted.range(self.next.unwrap_or(GroupId(0))..);
        let urgent = urgent.iter().filter_map(|group| hosted.get_key_value(group));
        let selected = remaining.by_ref().take(REPLICAS_PER_ROUND).chain(urgent);
        let selected = selected.map(|(group, replica)| (*group, replica.clone())).collect();
        self.next = remaining.next().map(|(group, _)| *group);
        selected
    }

    /// Whether the last round reached the last replica.
    pub(super) fn is_complete(&self) -> bool {
        self.next.is_none()
    }
}

/// The Raft groups whose placement passes a test, searched once per version of the metadata.
pub(super) struct MatchingGroups {
    matches: fn(&Placement) -> bool,
    version: Option<u64>,
    groups: BTreeSet<GroupId>,
}

impl MatchingGroups {
    pub(super) fn new(matches: fn(&Placement) -> bool) -> Self {
        Self { matches, version: None, groups: BTreeSet::new() }
    }

    pub(super) fn update(&mut self, metadata: &Metadata) -> &BTreeSet<GroupId> {
        if self.version.replace(metadata.version) != Some(metadata.version) {
            let matching = metadata.groups.iter().filter(|(_, placement)| (self.matches)(placement));
            self.groups = matching.map(|(group, _)| *group).collect();
        }
        &self.groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweep_covers_urgent_replicas_in_each_round_and_the_others_in_turn() {
        let hosted: BTreeMap<_, _> = (0..1_200).map(|id| (GroupId(id), id)).collect();
        let urgent = BTreeSet::from([GroupId(700), GroupId(5_000)]);
        let mut sweep = Sweep::default();
        let mut seen = BTreeSet::new();

        for is_last in [false, false, true] {
            let round = sweep.select(&hosted, &urgent);
            assert!(round.contains_key(&GroupId(700)) && round.len() <= REPLICAS_PER_ROUND + 1);
            assert_eq!(sweep.is_complete(), is_last);
            seen.extend(round.into_values());
        }
        assert_eq!(seen.len(), hosted.len());
    }
}
