//! Kafka's classic group protocol: members assign partitions among themselves, and the coordinator only brings them
//! together. Member metadata stays opaque.
//!
//! A group's *roster* is the copy of its last stable generation that is stored in the coordinator's log. *Native*
//! members speak Highwater's own protocol.
//!
//! ```text
//!  Empty ──join──▶ Preparing ──all have joined, or time is up──▶ Completing ──the leader's assignment──▶ Stable
//!                      ▲                                             │                                      │
//!                      └──────────────────── join, leave, timeout ───┴──────────────────────────────────────┘
//! ```
//! **Invariants**
//! - Members get their assignments only after the log has the generation's roster or, if that cannot be stored, has no
//!   older roster (`store`). A new leader continues from the rosters. Offsets are stored in the log like those of
//!   native members.
//! - A generation has one protocol, which all of its members support, and one leader among them.
//! - Every waiting request is answered: by the next state, or by the end of the term.
//! - The memory of all members together is bounded (`MEMBER_DATA_BYTES_MAX`).
//!
//! This module reads no clock: callers pass the current time.

mod group;
mod messages;
mod store;
#[cfg(test)]
mod tests;

pub use super::machine::KafkaOptions;
pub use messages::{
    CONSUMER_PROTOCOL_TYPE, GroupDescription, GroupError, GroupOverview, JoinRequest, JoinResponse, MemberDescription,
    MemberIdentity, SyncRequest, SyncResponse, parse_assignment, parse_subscription,
};

pub(super) use messages::{
    Request, Responder, encode_assignment, encode_subscription, has_user_data, parse_owned_partitions,
};

use group::ClassicGroup;
use highwater_protocol::{api::Refused, limits, types::GroupName};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Limit on the bytes of subscriptions and assignments that a coordinator keeps for the members of all its classic
/// groups.
const MEMBER_DATA_BYTES_MAX: usize = 64 << 20;

/// The outcome of a request to a coordinator: the outer error is the broker's, the inner one the group protocol's.
pub(crate) type Outcome<T> = Result<Result<T, GroupError>, Refused>;

/// A coordinator's groups that have members of the classic protocol.
#[derive(Default)]
pub(super) struct ClassicGroups {
    groups: BTreeMap<GroupName, ClassicGroup>,
    /// Each group's next deadline.
    deadlines: BTreeSet<(Instant, GroupName)>,
    total_bytes: usize,
    /// Groups that have lost their last member since the last call to `take_emptied_groups`.
    emptied_groups: Vec<GroupName>,
    store: store::RosterPersistenceState,
}

impl ClassicGroups {
    /// Returns the number of a group's members, including those that were given an id and have not joined with it yet.
    pub(super) fn member_count(&self, group: &GroupName) -> usize {
        self.groups.get(group).map_or(0, ClassicGroup::member_count)
    }

    /// Returns the number of groups and the total number of members.
    pub(super) fn group_and_member_counts(&self) -> (usize, usize) {
        (self.groups.len(), self.groups.values().map(ClassicGroup::member_count).sum())
    }

    /// Takes the groups that have lost their last member since the previous call.
    pub(super) fn take_emptied_groups(&mut self) -> Vec<GroupName> {
        std::mem::take(&mut self.emptied_groups)
    }

    /// Returns the next time at which [`tick`](Self::tick) or [`rosters_to_store`](Self::rosters_to_store) must be
    /// called.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline).into_iter().chain(self.store.paused_until).min()
    }

    /// Handles deadlines: expires timed-out members and advances groups whose wait is over.
    pub(super) fn tick(&mut self, now: Instant) {
        while let Some((_, name)) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now).cloned() {
            self.update_group(&name, now, |group| group.expire_members(now));
        }
    }

    /// Restarts every member's session timer at `now`, after a period in which the coordinator could not receive
    /// heartbeats.
    pub(super) fn restart_session_timers(&mut self, now: Instant) {
        let names: Vec<_> = self.groups.keys().cloned().collect();
        for name in &names {
            self.update_group(name, now, |group| group.restart_session_timers(now));
        }
    }

    pub(super) fn join(&mut self, join: JoinRequest, now: Instant, responder: Responder<JoinResponse>) {
        let name = join.group.clone();
        let bytes = join.size_bytes();
        let is_new = !self.groups.contains_key(&name);
        if bytes + self.total_bytes > MEMBER_DATA_BYTES_MAX
            || (is_new && self.groups.len() >= limits::GROUPS_PER_COORDINATOR_MAX as usize)
        {
            return responder.respond(Ok(Err(GroupError::CapacityExceeded)));
        }

        if is_new {
            if !join.member.is_empty() {
                return responder.respond(Ok(Err(GroupError::UnknownMember)));
            }
            self.groups.insert(name.clone(), ClassicGroup::new(now));
        }

        self.update_group(&name, now, |group| group.join(join, now, responder));
    }

    pub(super) fn sync(&mut self, sync: SyncRequest, now: Instant, responder: Responder<SyncResponse>) {
        let name = sync.identity.group.clone();
        let bytes: usize = sync.assignments.iter().map(|(_, assignment)| assignment.len()).sum();
        if bytes + self.total_bytes > MEMBER_DATA_BYTES_MAX {
            return responder.respond(Ok(Err(GroupError::CapacityExceeded)));
        }

        match self.groups.contains_key(&name) {
            true => _ = self.update_group(&name, now, |group| group.sync(sync, now, responder)),
            false => responder.respond(Ok(Err(GroupError::UnknownMember))),
        }
    }

    pub(super) fn heartbeat(&mut self, identity: &MemberIdentity, now: Instant) -> Result<(), GroupError> {
        self.update_group(&identity.group, now, |group| group.heartbeat(identity, now))
            .unwrap_or(Err(GroupError::UnknownMember))
    }

    /// Removes members, each named by its member id or its instance id, and returns a result for each.
    pub(super) fn leave(
        &mut self,
        name: &GroupName,
        members: &[(String, Option<String>)],
        now: Instant,
    ) -> Vec<Result<(), GroupError>> {
        let results = self.update_group(name, now, |group| {
            members.iter().map(|(member, instance)| group.leave(member, instance.as_deref(), now)).collect()
        });
        results.unwrap_or_else(|| members.iter().map(|_| Err(GroupError::UnknownMember)).collect())
    }

    /// Checks that the sender may commit offsets now. A client that is not a member may commit only while the group has
    /// no members.
    pub(super) fn validate_commit(&mut self, identity: &MemberIdentity, now: Instant) -> Result<(), GroupError> {
        match self.update_group(&identity.group, now, |group| group.validate_commit(identity, now)) {
            Some(allowed) => allowed,
            None if identity.generation < 0 => Ok(()),
            None => Err(GroupError::UnknownMember),
        }
    }

    /// Whether a member of the group subscribes to one of the topics, or has a subscription that cannot be parsed.
    pub(super) fn may_subscribe_to(&self, name: &GroupName, topics: &BTreeSet<&str>) -> bool {
        self.groups.get(name).is_some_and(|group| group.may_subscribe_to(topics))
    }

    pub(super) fn describe(&self, name: &GroupName) -> Option<GroupDescription> {
        self.groups.get(name).map(ClassicGroup::describe)
    }

    pub(super) fn overview(&self) -> impl Iterator<Item = GroupOverview> {
        self.groups.iter().map(|(name, group)| group.overview(name))
    }

    /// Drops a group's classic members because the state machine has members of it. Waiting requests get `error`.
    pub(super) fn evict_group(&mut self, name: &GroupName, error: &GroupError) {
        if let Some(group) = self.groups.remove(name) {
            self.total_bytes -= group.size_bytes();
            group.next_deadline().into_iter().for_each(|deadline| _ = self.deadlines.remove(&(deadline, name.clone())));
            group.reject_pending_requests(error);
            self.store.dirty_groups.insert(name.clone());
        }
    }

    /// Runs `change` on a group, then updates its deadline and the byte count. A group left without members is removed.
    fn update_group<T>(
        &mut self,
        name: &GroupName,
        now: Instant,
        change: impl FnOnce(&mut ClassicGroup) -> T,
    ) -> Option<T> {
        let group = self.groups.get_mut(name)?;
        let bytes = group.size_bytes();
        let old_deadline = group.next_deadline();
        let had_members = group.member_count() > 0;

        let result = change(group);
        group.try_complete_join(now);

        self.total_bytes = self.total_bytes - bytes + group.size_bytes();
        let new_deadline = group.next_deadline().filter(|_| group.member_count() > 0);
        if old_deadline != new_deadline {
            old_deadline.into_iter().for_each(|deadline| _ = self.deadlines.remove(&(deadline, name.clone())));
            new_deadline.into_iter().for_each(|deadline| _ = self.deadlines.insert((deadline, name.clone())));
        }

        if group.has_unstored_roster() || (had_members && group.member_count() == 0) {
            self.store.dirty_groups.insert(name.clone());
        }
        if group.member_count() == 0 {
            self.groups.remove(name);
            self.emptied_groups.extend(had_members.then(|| name.clone()));
        }

        Some(result)
    }
}

/// Initial rebalance delay: the time that a group's first members wait for more, counted from each arrival.
const INITIAL_REBALANCE_DELAY: Duration = Duration::from_millis(500);
