//! The invariants of a coordinator, which builds with debug assertions check after each command.

use super::{CoordinatorMachine, Group, Roster, state::PartitionProgress};

/// The size of the state above which it is not checked, because a check visits all of it.
const CHECKED_ITEMS_MAX: usize = 200;

fn require(holds: bool, invariant: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(invariant) }
}

impl CoordinatorMachine {
    /// Whether the state is small enough to be checked after each command.
    pub(super) fn is_small(&self) -> bool {
        let items = self.groups.len() + self.rosters.len() + self.transactions.staged_count();
        let items_of = |group: &Group| group.members.len() + group.target.len() + group.progress.len();
        items <= CHECKED_ITEMS_MAX && items + self.groups.values().map(items_of).sum::<usize>() <= CHECKED_ITEMS_MAX
    }

    /// Returns the first invariant that does not hold.
    pub(super) fn check_invariants(&self) -> Result<(), &'static str> {
        self.groups.values().try_for_each(|group| self.check_group(group))?;

        let progress = self.groups.values().flat_map(|group| group.progress.values());
        let metadata_bytes: u64 = progress.map(PartitionProgress::metadata_bytes).sum();
        let roster_bytes: usize = self.rosters.values().map(Roster::size_bytes).sum();
        require(metadata_bytes == self.metadata_bytes, "the metadata of offsets is counted")?;
        require(roster_bytes == self.roster_bytes, "the rosters are counted")?;
        require(self.topic_ids.len() == self.topics.len(), "each topic has a name of its own")?;
        require(self.transactions.is_consistent(), "staged offsets are counted, and belong to open transactions")
    }

    fn check_group(&self, group: &Group) -> Result<(), &'static str> {
        let mut assignees = group.target.values().chain(group.owners.values().map(|owner| &owner.member));
        require(assignees.all(|member| group.members.contains_key(member)), "only members have partitions")?;

        let is_past = |generation| generation <= group.generation;
        require(
            group
                .owners
                .values()
                .all(|it| is_past(it.assigned_generation) && it.revoked_generation.is_none_or(is_past)),
            "no partition is granted or revoked in a future generation",
        )?;
        require(
            group.retained.keys().all(|partition| self.retained_topics.contains_key(&partition.topic)),
            "a purged topic leaves no offsets",
        )?;
        require(
            group.progress.keys().all(|partition| self.topics.contains_key(&partition.topic)),
            "a deleted topic leaves no offsets",
        )
    }
}
