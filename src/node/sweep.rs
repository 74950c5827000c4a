//! The selection of replicas for one round of a periodic check, whose cost must not grow with the idle partitions.
//!
//! A round covers all loaded replicas, since only those change by themselves, and the next [`REPLICAS_PER_ROUND`] of all
//! replicas. So a node with no more than that checks all in each round. Of these, it copies only the few that the
//! check has work for.

use highwater_broker::controller::machine::{Metadata, Placement};
use highwater_raft::GroupId;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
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
    /// Returns the entries of `hosted` for the next round that pass `needs_check`, and all those in `urgent`.
    pub(super) fn select<T: Clone>(
        &mut self,
        hosted: &BTreeMap<GroupId, T>,
        loaded: &BTreeSet<GroupId>,
        urgent: impl IntoIterator<Item = GroupId>,
        needs_check: impl Fn(&T) -> bool,
    ) -> BTreeMap<GroupId, T> {
        let mut remaining = hosted.range(self.next.unwrap_or(GroupId(0))..);
        let in_turn = remaining.by_ref().take(REPLICAS_PER_ROUND).filter(|(group, _)| !loaded.contains(group));
        let candidates = in_turn.chain(loaded.iter().filter_map(|group| hosted.get_key_value(group)));
        let urgent = urgent.into_iter().filter_map(|group| hosted.get_key_value(&group));
        let selected = candidates.filter(|(_, replica)| needs_check(replica)).chain(urgent);
        let selected = selected.map(|(group, replica)| (*group, replica.clone())).collect();
        self.next = remaining.next().map(|(group, _)| *group);
        selected
    }

    /// Whether the last round reached the last replica.
    pub(super) fn is_complete(&self) -> bool {
        self.next.is_none()
    }
}

/// The Raft groups whose placement passes a test. Only placements that have changed are tested again.
pub(super) struct MatchingGroups {
    matches: fn(&Placement) -> bool,
    metadata: Arc<Metadata>,
    groups: BTreeSet<GroupId>,
}

impl MatchingGroups {
    pub(super) fn new(matches: fn(&Placement) -> bool) -> Self {
        Self { matches, metadata: Arc::default(), groups: BTreeSet::new() }
    }

    pub(super) fn update(&mut self, metadata: &Arc<Metadata>) -> &BTreeSet<GroupId> {
        if !Arc::ptr_eq(&self.metadata, metadata) {
            for group in metadata.groups_changed_since(&self.metadata) {
                if metadata.groups.get(&group).is_some_and(self.matches) {
                    self.groups.insert(group);
                } else {
                    self.groups.remove(&group);
                }
            }
            self.metadata = metadata.clone();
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
            let round = sweep.select(&hosted, &urgent, [], |_| true);
            assert!(round.contains_key(&GroupId(700)) && round.len() <= REPLICAS_PER_ROUND + 1);
            assert_eq!(sweep.is_complete(), is_last);
            seen.extend(round.into_values());
        }
        assert_eq!(seen.len(), hosted.len());
    }

    #[test]
    fn sweep_omits_replicas_that_need_no_check_unless_they_are_urgent() {
        let hosted: BTreeMap<_, _> = (0..4).map(|id| (GroupId(id), id)).collect();
        let loaded = BTreeSet::from([GroupId(0), GroupId(1)]);
        let round = Sweep::default().select(&hosted, &loaded, [GroupId(3)], |id| *id == 1);
        assert_eq!(Vec::from_iter(round.into_values()), [1, 3]);
    }

    #[test]
    fn matching_groups_follow_added_changed_and_removed_placements() {
        use highwater_broker::controller::machine::GroupPurpose;
        let matching = Placement::new(GroupPurpose::Controller, &[]);
        let partition = highwater_protocol::types::TopicPartition {
            topic: highwater_protocol::types::TopicId::from_random([1; 16]),
            partition: 0,
        };
        let other = Placement::new(GroupPurpose::Partition(partition), &[]);
        let mut groups = MatchingGroups::new(|placement| placement.purpose == GroupPurpose::Controller);
        let mut metadata = Metadata::default();

        metadata.groups.extend((0..1_000).map(|id| (GroupId(id), matching.clone())));
        assert_eq!(groups.update(&Arc::new(metadata.clone())).len(), 1_000);

        metadata.groups.insert(GroupId(7), other);
        metadata.groups.remove(&GroupId(500));
        let found = groups.update(&Arc::new(metadata));
        assert!(found.len() == 998 && !found.contains(&GroupId(7)) && !found.contains(&GroupId(500)));
    }
}
