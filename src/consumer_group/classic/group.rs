//! A consumer group of Kafka's classic protocol, and its members.
//!
//! The group's *leader* is the member that assigns partitions. The group's *roster* is the copy of its last stable
//! generation that is stored in the coordinator's log.

mod roster;

use super::{Description, GATHER, Join, Joined, Overview, Reply, Sync, Synced, Who, Wrong, subscribed};
use crate::{limits, types::GroupName};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Limit on the assignment protocols in a join. Real clients name a few; the limit bounds the cost of comparing
/// members' lists.
const PROTOCOLS_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Empty,
    /// The group waits for members to join, at most until `deadline`. `is_initial` marks the first rebalance of an
    /// empty group, which waits for more members even if all known ones have joined.
    Preparing {
        until: Instant,
        is_gathering: bool,
    },
    /// The group waits for its leader's assignment, at most until `deadline`.
    Completing {
        until: Instant,
    },
    Stable,
}

struct Member {
    instance: Option<String>,
    client: String,
    host: String,
    session: Duration,
    rebalance: Duration,
    protocols: Vec<(String, Bytes)>,
    assignment: Bytes,
    /// The pending reply to the member's join, sent with the next generation.
    joining: Option<Reply<Joined>>,
    /// The pending reply to the member's sync, sent with its assignment.
    syncing: Option<Reply<Synced>>,
    /// The deadline of the member's session.
    expires: Instant,
    /// Whether the member was restored from the roster after the coordinator moved, and has not contacted the new
    /// coordinator yet.
    is_restored: bool,
}

impl Member {
    fn bytes(&self) -> usize {
        let named = self.client.len() + self.instance.as_ref().map_or(0, String::len);
        let said: usize = self.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum();
        let fixed = size_of::<Self>() + size_of_val(self.protocols.as_slice());
        fixed + named + said + self.assignment.len()
    }

    /// Returns the session's deadline; a member that is waiting for a reply does not expire.
    fn expires(&self) -> Option<Instant> {
        (self.joining.is_none() && self.syncing.is_none()).then_some(self.expires)
    }

    fn touch(&mut self, now: Instant) {
        self.expires = now + self.session;
    }

    fn knows(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| metadata)
    }
}

pub(super) struct Group {
    state: State,
    generation: i32,
    kind: String,
    protocol: String,
    leader: String,
    members: BTreeMap<String, Member>,
    /// Member ids that were issued and have not joined yet, with their deadlines.
    pending: BTreeMap<String, Instant>,
    instances: BTreeMap<String, String>,
    begun: Instant,
    /// Whether the log is up to date with the group's members and assignments, so that assignments may be sent.
    is_stored: bool,
}

impl Group {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            state: State::Empty,
            generation: 0,
            kind: String::new(),
            protocol: String::new(),
            leader: String::new(),
            members: BTreeMap::new(),
            pending: BTreeMap::new(),
            instances: BTreeMap::new(),
            begun: now,
            is_stored: false,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.members.len() + self.pending.len()
    }

    pub(super) fn bytes(&self) -> usize {
        let ids = self.members.keys().chain(self.pending.keys()).map(String::len).sum::<usize>();
        // A group without members is dropped, so its size must be 0 by then.
        let kind = if self.members.is_empty() { 0 } else { self.kind.len() };
        ids + kind + self.members.values().map(Member::bytes).sum::<usize>()
    }

    pub(super) fn due(&self) -> Option<Instant> {
        let silent = self.members.values().filter_map(Member::expires);
        let until = match self.state {
            State::Preparing { until, .. } | State::Completing { until } => Some(until),
            State::Empty | State::Stable => None,
        };
        silent.chain(self.pending.values().copied()).chain(until).min()
    }

    pub(super) fn join(&mut self, join: Join, now: Instant, reply: Reply<Joined>) {
        let refuse = |reply: Reply<Joined>, wrong| reply.answer(Ok(Err(wrong)));
        let session_ms = u64::try_from(join.session.as_millis()).unwrap_or(u64::MAX);
        if !(limits::SESSION_GRACE_MS_MIN..=limits::SESSION_GRACE_MS_MAX).contains(&session_ms) {
            return refuse(reply, Wrong::SessionTimeout);
        }
        if join.kind.is_empty() || join.protocols.len() > PROTOCOLS_MAX || !self.can_join(&join) {
            return refuse(reply, Wrong::InconsistentProtocol);
        }

        // A member that was given an id already counts towards the group's size.
        let has_place = self.members.contains_key(&join.member)
            || self.pending.contains_key(&join.member)
            || join.instance.as_ref().is_some_and(|instance| self.instances.contains_key(instance));
        if !has_place && self.len() >= limits::MEMBERS_PER_GROUP_MAX as usize {
            return refuse(reply, Wrong::Full);
        }

        let of_instance = join.instance.as_ref().and_then(|instance| self.instances.get(instance)).cloned();
        match (join.member.is_empty(), of_instance) {
            (true, Some(before)) => self.replace(&before, join, now, reply),
            (true, None) if join.is_asked_twice && join.instance.is_none() => {
                self.pending.insert(join.fresh.clone(), now + join.session);
                refuse(reply, Wrong::MemberIdRequired(join.fresh));
            }
            (true, None) => {
                let member = join.fresh.clone();
                self.take(member, join, now, reply);
                self.prepare(now);
            }
            (false, Some(member)) if member != join.member => refuse(reply, self.fenced_by(&member)),
            (false, _) if self.pending.remove(&join.member).is_some() => {
                let member = join.member.clone();
                self.take(member, join, now, reply);
                self.prepare(now);
            }
            (false, _) if self.members.contains_key(&join.member) => self.join_again(join, now, reply),
            (false, _) => refuse(reply, Wrong::UnknownMember),
        }
    }

    /// Whether the joining member supports a protocol that all other members support.
    fn can_join(&self, join: &Join) -> bool {
        let others = || {
            self.members.iter().filter(|(id, member)| {
                **id != join.member && (member.instance.is_none() || member.instance != join.instance)
            })
        };
        let is_common = |(name, _): &(String, Bytes)| others().all(|(_, member)| member.knows(name).is_some());
        let is_same_kind = self.kind == join.kind || others().next().is_none();
        is_same_kind && join.protocols.iter().any(is_common)
    }

    /// Inserts or updates a member from its join request.
    fn take(&mut self, id: String, join: Join, now: Instant, reply: Reply<Joined>) {
        let Join { instance, client, host, session, rebalance, kind, protocols, .. } = join;
        if self.members.is_empty() {
            self.kind = kind;
            self.leader.clone_from(&id);
        }

        if let Some(before) = self.members.get(&id).and_then(|member| member.instance.as_ref()) {
            self.instances.remove(before);
        }
        if let Some(instance) = &instance {
            self.instances.insert(instance.clone(), id.clone());
        }

        let assignment = self.members.remove(&id).map(|member| member.assignment).unwrap_or_default();
        let joining = Some(reply);
        let syncing = None;
        let expires = now + session;
        let member = Member {
            instance,
            client,
            host,
            session,
            rebalance,
            protocols,
            assignment,
            joining,
            syncing,
            expires,
            is_restored: false,
        };

        self.is_stored = false;
        self.members.insert(id, member);
    }

    /// Handles a known member's rejoin, which it sends because of a rebalance, a changed subscription or a lost reply.
    fn join_again(&mut self, join: Join, now: Instant, reply: Reply<Joined>) {
        let id = join.member.clone();
        let is_news = self.members[&id].protocols != join.protocols;
        let is_leader = self.leader == id;
        self.take(id.clone(), join, now, reply);

        match self.state {
            State::Completing { .. } if !is_news => self.tell(&id, now, false),
            // A leader rejoins to trigger a new assignment.
            State::Stable if !is_news && !is_leader => self.tell(&id, now, false),
            State::Empty | State::Preparing { .. } | State::Completing { .. } | State::Stable => self.prepare(now),
        }
    }

    /// Replaces the static member `old_id`, which has rejoined with the same instance id, by a new member id with the
    /// same assignment.
    fn replace(&mut self, before: &str, join: Join, now: Instant, reply: Reply<Joined>) {
        let id = join.fresh.clone();
        let may_skip = join.may_skip;
        let Some(mut old) = self.members.remove(before) else { return reply.answer(Ok(Err(Wrong::UnknownMember))) };
        old.joining.take().into_iter().for_each(|joining| joining.answer(Ok(Err(Wrong::FencedInstance))));
        old.syncing.take().into_iter().for_each(|syncing| syncing.answer(Ok(Err(Wrong::FencedInstance))));

        let was_leader = self.leader == before;
        let was_alone = self.members.is_empty();
        self.take(id.clone(), join, now, reply);
        if let Some(member) = self.members.get_mut(&id) {
            member.assignment = old.assignment;
        }
        if was_leader || was_alone {
            self.leader.clone_from(&id);
        }

        match self.state {
            State::Stable if self.vote() == self.protocol => {
                if was_leader && !may_skip {
                    // This client cannot skip assigning, and would reassign partitions that others hold: name its old
                    // id as leader.
                    before.clone_into(&mut self.leader);
                    self.tell(&id, now, false);
                    self.leader = id;
                } else {
                    self.tell(&id, now, was_leader);
                }
            }
            _ => self.prepare(now),
        }
    }

    /// Responds to a member's join with the current generation.
    fn tell(&mut self, id: &str, now: Instant, skip_assignment: bool) {
        let members = if self.leader == id { self.all() } else { Vec::new() };
        let joined = Joined {
            generation: self.generation,
            kind: self.kind.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            member: id.to_owned(),
            members,
            skip_assignment,
        };

        if let Some(member) = self.members.get_mut(id) {
            member.touch(now);
            member.joining.take().into_iter().for_each(|joining| joining.answer(Ok(Ok(joined.clone()))));
        }
    }

    fn all(&self) -> Vec<(String, Option<String>, Bytes)> {
        let said = |(id, member): (&String, &Member)| {
            (id.clone(), member.instance.clone(), member.knows(&self.protocol).cloned().unwrap_or_default())
        };
        self.members.iter().map(said).collect()
    }

    /// Starts a rebalance, in which the members must join again.
    fn prepare(&mut self, now: Instant) {
        let longest = self.members.values().map(|member| member.rebalance).max().unwrap_or_default();
        self.state = match self.state {
            State::Empty => {
                self.begun = now;
                State::Preparing { until: now + GATHER.min(longest), is_gathering: true }
            }
            State::Preparing { is_gathering: true, .. } => {
                State::Preparing { until: (now + GATHER).min(self.begun + longest), is_gathering: true }
            }
            State::Preparing { .. } => return,
            State::Completing { .. } | State::Stable => State::Preparing { until: now + longest, is_gathering: false },
        };

        for member in self.members.values_mut() {
            if let Some(syncing) = member.syncing.take() {
                // Time spent waiting for the assignment does not count against the session.
                member.touch(now);
                syncing.answer(Ok(Err(Wrong::Rebalancing)));
            }
        }
    }

    /// Starts the next generation once the rebalance has no more members to wait for.
    pub(super) fn go_on(&mut self, now: Instant) {
        let State::Preparing { until, is_gathering } = self.state else { return };
        let have_all_joined = self.pending.is_empty() && self.members.values().all(|member| member.joining.is_some());
        if now < until && (is_gathering || !have_all_joined) {
            return;
        }

        let is_late = |member: &Member| member.joining.is_none() && member.instance.is_none();
        let late: Vec<_> =
            self.members.iter().filter(|(_, member)| is_late(member)).map(|(id, _)| id.clone()).collect();
        late.iter().for_each(|id| self.remove(id));
        if self.members.is_empty() {
            self.state = State::Empty;
            return;
        }

        if self.members.get(&self.leader).is_none_or(|leader| leader.joining.is_none()) {
            let Some(joined) = self.members.iter().find(|(_, member)| member.joining.is_some()) else {
                // Only static members are left, and none has rejoined: keep waiting for them.
                let longest = self.members.values().map(|member| member.rebalance).max().unwrap_or_default();
                self.state = State::Preparing { until: now + longest.max(GATHER), is_gathering: false };
                return;
            };
            self.leader = joined.0.clone();
        }

        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.protocol = self.vote();
        let longest = self.members.values().map(|member| member.rebalance.max(member.session)).max();
        self.state = State::Completing { until: now + longest.unwrap_or_default() };

        let ids: Vec<_> = self.members.keys().cloned().collect();
        ids.iter().for_each(|id| self.tell(id, now, false));
    }

    /// Picks the protocol that most members prefer, among those that all support.
    fn vote(&self) -> String {
        let all = self
            .members
            .values()
            .map(|member| member.protocols.iter().map(|(name, _)| name.as_str()).collect::<BTreeSet<_>>());
        let common = all.reduce(|one, other| &one & &other).unwrap_or_default();

        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for member in self.members.values() {
            let best = member.protocols.iter().find(|(name, _)| common.contains(name.as_str()));
            best.into_iter().for_each(|(name, _)| *votes.entry(name).or_default() += 1);
        }
        votes.into_iter().max_by_key(|(_, votes)| *votes).map(|(name, _)| name.to_owned()).unwrap_or_default()
    }

    /// Returns the requesting member if it belongs to the current generation, or else the error to return.
    fn check(&mut self, who: &Who) -> Result<&mut Member, Wrong> {
        let of_instance = who.instance.as_ref().map(|instance| self.instances.get(instance));
        match of_instance {
            Some(None) => return Err(Wrong::UnknownMember),
            Some(Some(id)) if *id != who.member => return Err(self.fenced_by(id)),
            _ => {}
        }

        let generation = self.generation;
        let member = self.members.get_mut(&who.member).ok_or(Wrong::UnknownMember)?;
        member.is_restored = false;
        if who.generation == generation { Ok(member) } else { Err(Wrong::IllegalGeneration) }
    }

    pub(super) fn sync(&mut self, sync: Sync, now: Instant, reply: Reply<Synced>) {
        let Sync { who, kind, protocol, assignments } = sync;
        let refuse = |reply: Reply<Synced>, wrong| reply.answer(Ok(Err(wrong)));
        if let Err(wrong) = self.check(&who).map(|member| member.touch(now)) {
            return refuse(reply, wrong);
        }
        if kind.is_some_and(|kind| kind != self.kind) || protocol.is_some_and(|protocol| protocol != self.protocol) {
            return refuse(reply, Wrong::InconsistentProtocol);
        }
        match self.state {
            State::Empty => return refuse(reply, Wrong::UnknownMember),
            State::Preparing { .. } => return refuse(reply, Wrong::Rebalancing),
            State::Completing { .. } | State::Stable => {}
        }

        if let Some(member) = self.members.get_mut(&who.member) {
            member.syncing = Some(reply);
        }
        if matches!(self.state, State::Completing { .. }) && self.leader == who.member {
            let mut assignments: BTreeMap<_, _> = assignments.into_iter().collect();
            for (id, member) in &mut self.members {
                // Copy the bytes: a slice would keep the whole request in memory.
                member.assignment = Bytes::copy_from_slice(&assignments.remove(id).unwrap_or_default());
            }
            self.state = State::Stable;
            self.is_stored = false;
        }

        self.send_assignments(now);
    }

    /// Responds to the waiting sync requests once the generation is stable and the log is up to date with it.
    fn send_assignments(&mut self, now: Instant) {
        if self.state == State::Stable && self.is_stored {
            let kind = self.kind.clone();
            let protocol = self.protocol.clone();
            for member in self.members.values_mut() {
                let Some(syncing) = member.syncing.take() else { continue };
                member.touch(now);
                let assignment = member.assignment.clone();
                syncing.answer(Ok(Ok(Synced { kind: kind.clone(), protocol: protocol.clone(), assignment })));
            }
        }
    }

    pub(super) fn heartbeat(&mut self, who: &Who, now: Instant) -> Result<(), Wrong> {
        self.check(who)?.touch(now);
        match self.state {
            State::Empty => Err(Wrong::UnknownMember),
            State::Preparing { .. } => Err(Wrong::Rebalancing),
            State::Completing { .. } | State::Stable => Ok(()),
        }
    }

    pub(super) fn commit(&mut self, who: &Who, is_outside: bool, now: Instant) -> Result<(), Wrong> {
        if is_outside {
            return if self.members.is_empty() { Ok(()) } else { Err(Wrong::UnknownMember) };
        }
        self.check(who)?.touch(now);
        match self.state {
            State::Completing { .. } => Err(Wrong::Rebalancing),
            State::Empty | State::Preparing { .. } | State::Stable => Ok(()),
        }
    }

    pub(super) fn leave(&mut self, member: &str, instance: Option<&str>, now: Instant) -> Result<(), Wrong> {
        let id = match instance.map(|instance| self.instances.get(instance)) {
            Some(None) => return Err(Wrong::UnknownMember),
            Some(Some(id)) if !member.is_empty() && id != member => return Err(Wrong::FencedInstance),
            Some(Some(id)) => id.clone(),
            None => member.to_owned(),
        };
        if self.pending.remove(&id).is_some() {
            return Ok(());
        }
        if !self.members.contains_key(&id) {
            return Err(Wrong::UnknownMember);
        }

        self.remove(&id);
        self.prepare(now);
        Ok(())
    }

    fn remove(&mut self, id: &str) {
        let Some(member) = self.members.remove(id) else { return };
        member.instance.into_iter().for_each(|instance| _ = self.instances.remove(&instance));
        member.joining.into_iter().for_each(|joining| joining.answer(Ok(Err(Wrong::UnknownMember))));
        member.syncing.into_iter().for_each(|syncing| syncing.answer(Ok(Err(Wrong::UnknownMember))));
        if self.leader == id {
            self.leader = self.members.keys().next().cloned().unwrap_or_default();
        }
    }

    /// Removes members that timed out or hold up the rebalance, such as a leader that only sends heartbeats.
    pub(super) fn expire(&mut self, now: Instant) {
        self.pending.retain(|_, until| *until > now);

        let is_over = matches!(self.state, State::Completing { until } if until <= now);
        let is_silent = |member: &Member| {
            member.expires().is_some_and(|expires| expires <= now) || (is_over && member.syncing.is_none())
        };
        let silent: Vec<_> =
            self.members.iter().filter(|(_, member)| is_silent(member)).map(|(id, _)| id.clone()).collect();
        silent.iter().for_each(|id| self.remove(id));
        if !silent.is_empty() {
            self.prepare(now);
        }
    }

    pub(super) fn hear_all(&mut self, now: Instant) {
        self.members.values_mut().for_each(|member| member.expires = member.expires.max(now + member.session));
    }

    /// Fails all pending requests with `InconsistentProtocol`.
    pub(super) fn dismiss(self) {
        for member in self.members.into_values() {
            member.joining.into_iter().for_each(|joining| joining.answer(Ok(Err(Wrong::InconsistentProtocol))));
            member.syncing.into_iter().for_each(|syncing| syncing.answer(Ok(Err(Wrong::InconsistentProtocol))));
        }
    }

    /// Whether a member subscribes to one of the topics, or has metadata from which its subscription cannot be read.
    pub(super) fn may_read(&self, topics: &BTreeSet<&str>) -> bool {
        self.members.values().flat_map(|member| &member.protocols).any(|(_, metadata)| {
            let read = subscribed(metadata).filter(|_| self.kind == "consumer");
            read.is_none_or(|read| read.iter().any(|topic| topics.contains(topic)))
        })
    }

    fn state(&self) -> &'static str {
        match self.state {
            State::Empty => "Empty",
            State::Preparing { .. } => "PreparingRebalance",
            State::Completing { .. } => "CompletingRebalance",
            State::Stable => "Stable",
        }
    }

    pub(super) fn overview(&self, name: &GroupName) -> Overview {
        Overview { group: name.clone(), state: self.state(), kind: self.kind.clone(), members: self.members.len() }
    }

    pub(super) fn describe(&self) -> Description {
        // The protocol and the assignments are not valid during a rebalance.
        let is_stable = self.state == State::Stable;
        let member = |(id, member): (&String, &Member)| super::Member {
            id: id.clone(),
            instance: member.instance.clone(),
            client: member.client.clone(),
            host: member.host.clone(),
            metadata: member.knows(&self.protocol).cloned().unwrap_or_default(),
            assignment: if is_stable { member.assignment.clone() } else { Bytes::new() },
        };

        let protocol = if is_stable { self.protocol.clone() } else { String::new() };
        let members = self.members.iter().map(member).collect();
        Description { state: self.state(), kind: self.kind.clone(), protocol, members }
    }
}
