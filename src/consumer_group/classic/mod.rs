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

pub use messages::{Description, Join, Joined, Member, Overview, Sync, Synced, Who, Wrong, subscribed};
pub(super) use messages::{Reply, Request};

use crate::{limits, types::GroupName};
use group::Group;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Limit on the bytes of subscriptions and assignments that a coordinator keeps for the members of all its classic
/// groups.
const BYTES_MAX: usize = 64 << 20;

/// A coordinator's groups that have members of the classic protocol.
#[derive(Default)]
pub(super) struct Classic {
    groups: BTreeMap<GroupName, Group>,
    /// Each group's next deadline.
    due: BTreeSet<(Instant, GroupName)>,
    bytes: usize,
    /// Groups that have lost their last member since the last call to `take_emptied`.
    emptied: Vec<GroupName>,
    store: store::Store,
}

impl Classic {
    /// Returns the number of a group's members, including those that were given an id and have not joined with it yet.
    pub(super) fn members(&self, group: &GroupName) -> usize {
        self.groups.get(group).map_or(0, Group::len)
    }

    /// Returns the number of groups and the total number of members.
    pub(super) fn count(&self) -> (usize, usize) {
        (self.groups.len(), self.groups.values().map(Group::len).sum())
    }

    /// Takes the groups that have lost their last member since the previous call.
    pub(super) fn take_emptied(&mut self) -> Vec<GroupName> {
        std::mem::take(&mut self.emptied)
    }

    /// Returns the next time at which [`tick`](Self::tick) or [`rosters_to_store`](Self::rosters_to_store) must be
    /// called.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at).into_iter().chain(self.store.paused_until).min()
    }

    /// Handles deadlines: expires timed-out members and advances groups whose wait is over.
    pub(super) fn tick(&mut self, now: Instant) {
        while let Some((_, name)) = self.due.first().filter(|(at, _)| *at <= now).cloned() {
            self.with(&name, now, |group| group.expire(now));
        }
    }

    /// Restarts every member's session timer at `now`, after a period in which the coordinator could not receive
    /// heartbeats.
    pub(super) fn hear_all(&mut self, now: Instant) {
        let names: Vec<_> = self.groups.keys().cloned().collect();
        for name in &names {
            self.with(name, now, |group| group.hear_all(now));
        }
    }

    pub(super) fn join(&mut self, join: Join, now: Instant, reply: Reply<Joined>) {
        let name = join.group.clone();
        let bytes = join.bytes();
        let is_new = !self.groups.contains_key(&name);
        if bytes + self.bytes > BYTES_MAX
            || (is_new && self.groups.len() >= limits::GROUPS_PER_COORDINATOR_MAX as usize)
        {
            return reply.answer(Ok(Err(Wrong::Full)));
        }

        if is_new {
            if !join.member.is_empty() {
                return reply.answer(Ok(Err(Wrong::UnknownMember)));
            }
            self.groups.insert(name.clone(), Group::new(now));
        }

        self.with(&name, now, |group| group.join(join, now, reply));
    }

    pub(super) fn sync(&mut self, sync: Sync, now: Instant, reply: Reply<Synced>) {
        let name = sync.who.group.clone();
        let bytes: usize = sync.assignments.iter().map(|(_, assignment)| assignment.len()).sum();
        if bytes + self.bytes > BYTES_MAX {
            return reply.answer(Ok(Err(Wrong::Full)));
        }

        match self.groups.contains_key(&name) {
            true => _ = self.with(&name, now, |group| group.sync(sync, now, reply)),
            false => reply.answer(Ok(Err(Wrong::UnknownMember))),
        }
    }

    pub(super) fn heartbeat(&mut self, who: &Who, now: Instant) -> Result<(), Wrong> {
        self.with(&who.group, now, |group| group.heartbeat(who, now)).unwrap_or(Err(Wrong::UnknownMember))
    }

    /// Removes members, each named by its member id or its instance id, and returns a result for each.
    pub(super) fn leave(
        &mut self,
        name: &GroupName,
        members: &[(String, Option<String>)],
        now: Instant,
    ) -> Vec<Result<(), Wrong>> {
        let left = self.with(name, now, |group| {
            members.iter().map(|(member, instance)| group.leave(member, instance.as_deref(), now)).collect()
        });
        left.unwrap_or_else(|| members.iter().map(|_| Err(Wrong::UnknownMember)).collect())
    }

    /// Checks that the sender may commit offsets now. A client that is not a member may commit only while the group has
    /// no members.
    pub(super) fn commit(&mut self, who: &Who, now: Instant) -> Result<(), Wrong> {
        let is_outside = who.generation < 0 && who.member.is_empty() && who.instance.is_none();
        match self.with(&who.group, now, |group| group.commit(who, is_outside, now)) {
            Some(allowed) => allowed,
            None if is_outside || who.generation < 0 => Ok(()),
            None => Err(Wrong::UnknownMember),
        }
    }

    /// Whether a member of the group subscribes to one of the topics, or has a subscription that cannot be parsed.
    pub(super) fn may_read(&self, name: &GroupName, topics: &BTreeSet<&str>) -> bool {
        self.groups.get(name).is_some_and(|group| group.may_read(topics))
    }

    pub(super) fn describe(&self, name: &GroupName) -> Option<Description> {
        self.groups.get(name).map(Group::describe)
    }

    pub(super) fn overview(&self) -> impl Iterator<Item = Overview> {
        self.groups.iter().map(|(name, group)| group.overview(name))
    }

    /// Drops a group's classic members because it has native ones, with which they cannot share partitions.
    pub(super) fn dismiss(&mut self, name: &GroupName) {
        if let Some(group) = self.groups.remove(name) {
            self.bytes -= group.bytes();
            group.due().into_iter().for_each(|at| _ = self.due.remove(&(at, name.clone())));
            group.dismiss();
            self.store.changed.insert(name.clone());
        }
    }

    /// Runs `change` on a group, then updates its deadline and the byte count. A group left without members is removed.
    fn with<T>(&mut self, name: &GroupName, now: Instant, change: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let group = self.groups.get_mut(name)?;
        let bytes = group.bytes();
        let before = group.due();
        let had_members = group.len() > 0;

        let done = change(group);
        group.go_on(now);

        self.bytes = self.bytes - bytes + group.bytes();
        let after = group.due().filter(|_| group.len() > 0);
        if before != after {
            before.into_iter().for_each(|at| _ = self.due.remove(&(at, name.clone())));
            after.into_iter().for_each(|at| _ = self.due.insert((at, name.clone())));
        }

        if group.awaits_store() || (had_members && group.len() == 0) {
            self.store.changed.insert(name.clone());
        }
        if group.len() == 0 {
            self.groups.remove(name);
            self.emptied.extend(had_members.then(|| name.clone()));
        }

        Some(done)
    }
}

/// Initial rebalance delay: the time that a group's first members wait for more, counted from each arrival.
const GATHER: Duration = Duration::from_millis(500);
