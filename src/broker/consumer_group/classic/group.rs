//! A consumer group of Kafka's classic protocol, and its members.
//!
//! The group's *leader* is the member that assigns partitions. The group's *roster* is the copy of its last stable
//! generation that is stored in the coordinator's log.

mod roster;

use super::{
    GroupDescription, GroupError, GroupOverview, INITIAL_REBALANCE_DELAY, JoinRequest, JoinResponse, MemberIdentity,
    Responder, SyncRequest, SyncResponse, parse_subscription,
};
use crate::consumer_group::machine::GroupType;
use bytes::Bytes;
use highwater_protocol::{limits, types::GroupName};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GroupState {
    Empty,
    /// The group waits for members to join, at most until `deadline`. `is_initial` marks the first rebalance of an
    /// empty group, which waits for more members even if all known ones have joined.
    Preparing {
        deadline: Instant,
        is_initial: bool,
    },
    /// The group waits for its leader's assignment, at most until `deadline`.
    Completing {
        deadline: Instant,
    },
    Stable,
}

struct Member {
    instance_id: Option<String>,
    client_id: String,
    client_host: String,
    session_timeout: Duration,
    rebalance_timeout: Duration,
    protocols: Vec<(String, Bytes)>,
    assignment: Bytes,
    /// The pending reply to the member's join, sent with the next generation.
    pending_join: Option<Responder<JoinResponse>>,
    /// The pending reply to the member's sync, sent with its assignment.
    pending_sync: Option<Responder<SyncResponse>>,
    /// The deadline of the member's session.
    session_deadline: Instant,
    /// Whether the member was restored from the roster after the coordinator moved, and has not contacted the new
    /// coordinator yet.
    is_restored: bool,
}

impl Member {
    fn size_bytes(&self) -> usize {
        let id_bytes = self.client_id.len() + self.instance_id.as_ref().map_or(0, String::len);
        let protocol_bytes: usize = self.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum();
        let fixed_bytes = size_of::<Self>() + size_of_val(self.protocols.as_slice());
        fixed_bytes + id_bytes + protocol_bytes + self.assignment.len()
    }

    /// Returns the session's deadline; a member that is waiting for a reply does not expire.
    fn expires_at(&self) -> Option<Instant> {
        (self.pending_join.is_none() && self.pending_sync.is_none()).then_some(self.session_deadline)
    }

    fn restart_session_timer(&mut self, now: Instant) {
        self.session_deadline = now + self.session_timeout;
    }

    fn reject_pending_requests(&mut self, error: &GroupError) {
        if let Some(pending_join) = self.pending_join.take() {
            pending_join.respond(Ok(Err(error.clone())));
        }
        if let Some(pending_sync) = self.pending_sync.take() {
            pending_sync.respond(Ok(Err(error.clone())));
        }
    }

    fn protocol_metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| metadata)
    }
}

pub(super) struct ClassicGroup {
    state: GroupState,
    generation: i32,
    protocol_type: String,
    protocol: String,
    leader: String,
    members: BTreeMap<String, Member>,
    /// Member ids that were issued and have not joined yet, with their deadlines.
    pending_members: BTreeMap<String, Instant>,
    static_members: BTreeMap<String, String>,
    initial_rebalance_started: Instant,
    /// Whether the log is up to date with the group's members and assignments, so that assignments may be sent.
    is_stored: bool,
}

impl ClassicGroup {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            state: GroupState::Empty,
            generation: 0,
            protocol_type: String::new(),
            protocol: String::new(),
            leader: String::new(),
            members: BTreeMap::new(),
            pending_members: BTreeMap::new(),
            static_members: BTreeMap::new(),
            initial_rebalance_started: now,
            is_stored: false,
        }
    }

    pub(super) fn member_count(&self) -> usize {
        self.members.len() + self.pending_members.len()
    }

    pub(super) fn size_bytes(&self) -> usize {
        let id_bytes = self.members.keys().chain(self.pending_members.keys()).map(String::len).sum::<usize>();
        // A group without members is dropped, so its size must be 0 by then.
        let protocol_type_bytes = if self.members.is_empty() { 0 } else { self.protocol_type.len() };
        id_bytes + protocol_type_bytes + self.members.values().map(Member::size_bytes).sum::<usize>()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let session_deadlines = self.members.values().filter_map(Member::expires_at);
        let deadline = match self.state {
            GroupState::Preparing { deadline, .. } | GroupState::Completing { deadline } => Some(deadline),
            GroupState::Empty | GroupState::Stable => None,
        };
        session_deadlines.chain(self.pending_members.values().copied()).chain(deadline).min()
    }

    pub(super) fn join(&mut self, join: JoinRequest, now: Instant, responder: Responder<JoinResponse>) {
        let reject = |responder: Responder<JoinResponse>, error| responder.respond(Ok(Err(error)));
        if let Err(error) = join.validate() {
            return reject(responder, error);
        }
        if !self.is_compatible(&join) {
            return reject(responder, GroupError::InconsistentProtocol);
        }

        // A member that was given an id already counts towards the group's size.
        let is_known = self.members.contains_key(&join.member)
            || self.pending_members.contains_key(&join.member)
            || join.instance_id.as_ref().is_some_and(|instance_id| self.static_members.contains_key(instance_id));
        if !is_known && self.member_count() >= limits::MEMBERS_PER_GROUP_MAX as usize {
            return reject(responder, GroupError::CapacityExceeded);
        }

        let static_member =
            join.instance_id.as_ref().and_then(|instance_id| self.static_members.get(instance_id)).cloned();
        match (join.member.is_empty(), static_member) {
            (true, Some(old_id)) => self.replace_static_member(&old_id, join, now, responder),
            (true, None) if join.requires_member_id && join.instance_id.is_none() => {
                self.pending_members.insert(join.new_member_id.clone(), now + join.session_timeout);
                reject(responder, GroupError::MemberIdRequired(join.new_member_id));
            }
            (true, None) => {
                self.upsert_member(join.new_member_id.clone(), join, now, responder);
                self.prepare_rebalance(now);
            }
            (false, Some(member)) if member != join.member => reject(responder, self.fencing_error(&member)),
            (false, _) if self.pending_members.remove(&join.member).is_some() => {
                self.upsert_member(join.member.clone(), join, now, responder);
                self.prepare_rebalance(now);
            }
            (false, _) if self.members.contains_key(&join.member) => self.rejoin(join, now, responder),
            (false, _) => reject(responder, GroupError::UnknownMember),
        }
    }

    /// Whether the joining member supports a protocol that all other members support.
    fn is_compatible(&self, join: &JoinRequest) -> bool {
        let others = || {
            self.members.iter().filter(|(id, member)| {
                **id != join.member && (member.instance_id.is_none() || member.instance_id != join.instance_id)
            })
        };
        let is_common =
            |(name, _): &(String, Bytes)| others().all(|(_, member)| member.protocol_metadata(name).is_some());
        let is_same_protocol_type = self.protocol_type == join.protocol_type || others().next().is_none();
        is_same_protocol_type && join.protocols.iter().any(is_common)
    }

    /// Inserts or updates a member from its join request.
    fn upsert_member(&mut self, id: String, join: JoinRequest, now: Instant, responder: Responder<JoinResponse>) {
        if self.members.is_empty() {
            self.protocol_type = join.protocol_type;
            self.leader.clone_from(&id);
        }

        if let Some(old_instance_id) = self.members.get(&id).and_then(|member| member.instance_id.as_ref()) {
            self.static_members.remove(old_instance_id);
        }
        if let Some(instance_id) = &join.instance_id {
            self.static_members.insert(instance_id.clone(), id.clone());
        }

        let assignment = self.members.remove(&id).map(|member| member.assignment).unwrap_or_default();
        let member = Member {
            instance_id: join.instance_id,
            client_id: join.client_id,
            client_host: join.client_host,
            session_timeout: join.session_timeout,
            rebalance_timeout: join.rebalance_timeout,
            protocols: join.protocols,
            assignment,
            pending_join: Some(responder),
            pending_sync: None,
            session_deadline: now + join.session_timeout,
            is_restored: false,
        };

        self.is_stored = false;
        self.members.insert(id, member);
    }

    /// Handles a known member's rejoin, which it sends because of a rebalance, a changed subscription or a lost reply.
    fn rejoin(&mut self, join: JoinRequest, now: Instant, responder: Responder<JoinResponse>) {
        let id = join.member.clone();
        let protocols_changed = self.members[&id].protocols != join.protocols;
        let is_leader = self.leader == id;
        self.upsert_member(id.clone(), join, now, responder);

        match self.state {
            GroupState::Completing { .. } if !protocols_changed => self.send_join_response(&id, now, false),
            // A leader rejoins to trigger a new assignment.
            GroupState::Stable if !protocols_changed && !is_leader => self.send_join_response(&id, now, false),
            GroupState::Empty | GroupState::Preparing { .. } | GroupState::Completing { .. } | GroupState::Stable => {
                self.prepare_rebalance(now)
            }
        }
    }

    /// Replaces the static member `old_id`, which has rejoined with the same instance id, by a new member id with the
    /// same assignment.
    fn replace_static_member(
        &mut self,
        old_id: &str,
        join: JoinRequest,
        now: Instant,
        responder: Responder<JoinResponse>,
    ) {
        let id = join.new_member_id.clone();
        let can_skip_assignment = join.can_skip_assignment;
        let Some(mut old) = self.members.remove(old_id) else {
            return responder.respond(Ok(Err(GroupError::UnknownMember)));
        };
        old.reject_pending_requests(&GroupError::FencedInstance);

        let was_leader = self.leader == old_id;
        let was_alone = self.members.is_empty();
        self.upsert_member(id.clone(), join, now, responder);
        if let Some(member) = self.members.get_mut(&id) {
            member.assignment = old.assignment;
        }
        if was_leader || was_alone {
            self.leader.clone_from(&id);
        }

        match self.state {
            GroupState::Stable if self.select_protocol() == self.protocol => {
                if was_leader && !can_skip_assignment {
                    // This client cannot skip assigning, and would reassign partitions that others hold: name its old
                    // id as leader.
                    old_id.clone_into(&mut self.leader);
                    self.send_join_response(&id, now, false);
                    self.leader = id;
                } else {
                    self.send_join_response(&id, now, was_leader);
                }
            }
            _ => self.prepare_rebalance(now),
        }
    }

    /// Responds to a member's join with the current generation.
    fn send_join_response(&mut self, id: &str, now: Instant, skip_assignment: bool) {
        let members = if self.leader == id { self.member_metadata() } else { Vec::new() };
        let joined = JoinResponse {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            member: id.to_owned(),
            members,
            skip_assignment,
        };

        if let Some(member) = self.members.get_mut(id) {
            member.restart_session_timer(now);
            if let Some(pending_join) = member.pending_join.take() {
                pending_join.respond(Ok(Ok(joined)));
            }
        }
    }

    fn member_metadata(&self) -> Vec<(String, Option<String>, Bytes)> {
        let entry = |(id, member): (&String, &Member)| {
            (
                id.clone(),
                member.instance_id.clone(),
                member.protocol_metadata(&self.protocol).cloned().unwrap_or_default(),
            )
        };
        self.members.iter().map(entry).collect()
    }

    /// Starts a rebalance, in which the members must join again.
    fn prepare_rebalance(&mut self, now: Instant) {
        let max_timeout = self.members.values().map(|member| member.rebalance_timeout).max().unwrap_or_default();
        self.state = match self.state {
            GroupState::Empty => {
                self.initial_rebalance_started = now;
                GroupState::Preparing { deadline: now + INITIAL_REBALANCE_DELAY.min(max_timeout), is_initial: true }
            }
            GroupState::Preparing { is_initial: true, .. } => GroupState::Preparing {
                deadline: (now + INITIAL_REBALANCE_DELAY).min(self.initial_rebalance_started + max_timeout),
                is_initial: true,
            },
            GroupState::Preparing { .. } => return,
            GroupState::Completing { .. } | GroupState::Stable => {
                GroupState::Preparing { deadline: now + max_timeout, is_initial: false }
            }
        };

        for member in self.members.values_mut() {
            if let Some(pending_sync) = member.pending_sync.take() {
                // Time spent waiting for the assignment does not count against the session.
                member.restart_session_timer(now);
                pending_sync.respond(Ok(Err(GroupError::RebalanceInProgress)));
            }
        }
    }

    /// Starts the next generation once the rebalance has no more members to wait for.
    pub(super) fn try_complete_join(&mut self, now: Instant) {
        let GroupState::Preparing { deadline, is_initial } = self.state else { return };
        let have_all_joined =
            self.pending_members.is_empty() && self.members.values().all(|member| member.pending_join.is_some());
        if now < deadline && (is_initial || !have_all_joined) {
            return;
        }

        let is_late = |member: &Member| member.pending_join.is_none() && member.instance_id.is_none();
        let late: Vec<_> =
            self.members.iter().filter(|(_, member)| is_late(member)).map(|(id, _)| id.clone()).collect();
        late.iter().for_each(|id| self.remove_member(id));
        if self.members.is_empty() {
            self.state = GroupState::Empty;
            return;
        }

        if self.members.get(&self.leader).is_none_or(|leader| leader.pending_join.is_none()) {
            let Some(joined) = self.members.iter().find(|(_, member)| member.pending_join.is_some()) else {
                // Only static members are left, and none has rejoined: keep waiting for them.
                let max_timeout =
                    self.members.values().map(|member| member.rebalance_timeout).max().unwrap_or_default();
                self.state = GroupState::Preparing {
                    deadline: now + max_timeout.max(INITIAL_REBALANCE_DELAY),
                    is_initial: false,
                };
                return;
            };
            self.leader = joined.0.clone();
        }

        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.protocol = self.select_protocol();
        let max_timeout =
            self.members.values().map(|member| member.rebalance_timeout.max(member.session_timeout)).max();
        self.state = GroupState::Completing { deadline: now + max_timeout.unwrap_or_default() };

        let ids: Vec<_> = self.members.keys().cloned().collect();
        ids.iter().for_each(|id| self.send_join_response(id, now, false));
    }

    /// Picks the protocol that most members prefer, among those that all support.
    fn select_protocol(&self) -> String {
        let supported = self
            .members
            .values()
            .map(|member| member.protocols.iter().map(|(name, _)| name.as_str()).collect::<BTreeSet<_>>());
        let common = supported.reduce(|one, other| &one & &other).unwrap_or_default();

        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for member in self.members.values() {
            let preferred = member.protocols.iter().find(|(name, _)| common.contains(name.as_str()));
            preferred.into_iter().for_each(|(name, _)| *votes.entry(name).or_default() += 1);
        }
        votes.into_iter().max_by_key(|(_, votes)| *votes).map(|(name, _)| name.to_owned()).unwrap_or_default()
    }

    /// Returns the requesting member if it belongs to the current generation, or else the error to return.
    fn validate_member(&mut self, identity: &MemberIdentity) -> Result<&mut Member, GroupError> {
        let static_member = identity.instance_id.as_ref().map(|instance_id| self.static_members.get(instance_id));
        match static_member {
            Some(None) => return Err(GroupError::UnknownMember),
            Some(Some(id)) if *id != identity.member => return Err(self.fencing_error(id)),
            _ => {}
        }

        let generation = self.generation;
        let member = self.members.get_mut(&identity.member).ok_or(GroupError::UnknownMember)?;
        member.is_restored = false;
        if identity.generation == generation { Ok(member) } else { Err(GroupError::IllegalGeneration) }
    }

    pub(super) fn sync(&mut self, sync: SyncRequest, now: Instant, responder: Responder<SyncResponse>) {
        let SyncRequest { identity, protocol_type, protocol, assignments } = sync;
        let reject = |responder: Responder<SyncResponse>, error| responder.respond(Ok(Err(error)));
        if let Err(error) = self.validate_member(&identity).map(|member| member.restart_session_timer(now)) {
            return reject(responder, error);
        }
        if protocol_type.is_some_and(|protocol_type| protocol_type != self.protocol_type)
            || protocol.is_some_and(|protocol| protocol != self.protocol)
        {
            return reject(responder, GroupError::InconsistentProtocol);
        }
        match self.state {
            GroupState::Empty => return reject(responder, GroupError::UnknownMember),
            GroupState::Preparing { .. } => return reject(responder, GroupError::RebalanceInProgress),
            GroupState::Completing { .. } | GroupState::Stable => {}
        }

        if let Some(member) = self.members.get_mut(&identity.member) {
            member.pending_sync = Some(responder);
        }
        if matches!(self.state, GroupState::Completing { .. }) && self.leader == identity.member {
            let mut assignments: BTreeMap<_, _> = assignments.into_iter().collect();
            for (id, member) in &mut self.members {
                // Copy the bytes: a slice would keep the whole request in memory.
                member.assignment = Bytes::copy_from_slice(&assignments.remove(id).unwrap_or_default());
            }
            self.state = GroupState::Stable;
            self.is_stored = false;
        }

        self.send_assignments(now);
    }

    /// Responds to the waiting sync requests once the generation is stable and the log is up to date with it.
    fn send_assignments(&mut self, now: Instant) {
        if self.state == GroupState::Stable && self.is_stored {
            for member in self.members.values_mut() {
                let Some(pending_sync) = member.pending_sync.take() else { continue };
                member.restart_session_timer(now);
                let assignment = member.assignment.clone();
                pending_sync.respond(Ok(Ok(SyncResponse {
                    protocol_type: self.protocol_type.clone(),
                    protocol: self.protocol.clone(),
                    assignment,
                })));
            }
        }
    }

    pub(super) fn heartbeat(&mut self, identity: &MemberIdentity, now: Instant) -> Result<(), GroupError> {
        self.validate_member(identity)?.restart_session_timer(now);
        match self.state {
            GroupState::Empty => Err(GroupError::UnknownMember),
            GroupState::Preparing { .. } => Err(GroupError::RebalanceInProgress),
            GroupState::Completing { .. } | GroupState::Stable => Ok(()),
        }
    }

    pub(super) fn validate_commit(&mut self, identity: &MemberIdentity, now: Instant) -> Result<(), GroupError> {
        if identity.is_non_member() {
            return if self.members.is_empty() { Ok(()) } else { Err(GroupError::UnknownMember) };
        }
        self.validate_member(identity)?.restart_session_timer(now);
        match self.state {
            GroupState::Completing { .. } => Err(GroupError::RebalanceInProgress),
            GroupState::Empty | GroupState::Preparing { .. } | GroupState::Stable => Ok(()),
        }
    }

    pub(super) fn leave(&mut self, member: &str, instance_id: Option<&str>, now: Instant) -> Result<(), GroupError> {
        let id = match instance_id.map(|instance_id| self.static_members.get(instance_id)) {
            Some(None) => return Err(GroupError::UnknownMember),
            Some(Some(id)) if !member.is_empty() && id != member => return Err(GroupError::FencedInstance),
            Some(Some(id)) => id.clone(),
            None => member.to_owned(),
        };
        if self.pending_members.remove(&id).is_some() {
            return Ok(());
        }
        if !self.members.contains_key(&id) {
            return Err(GroupError::UnknownMember);
        }

        self.remove_member(&id);
        self.prepare_rebalance(now);
        Ok(())
    }

    fn remove_member(&mut self, id: &str) {
        let Some(mut member) = self.members.remove(id) else { return };
        member.reject_pending_requests(&GroupError::UnknownMember);
        member.instance_id.into_iter().for_each(|instance_id| _ = self.static_members.remove(&instance_id));
        if self.leader == id {
            self.leader = self.members.keys().next().cloned().unwrap_or_default();
        }
    }

    /// Removes members that timed out or hold up the rebalance, such as a leader that only sends heartbeats.
    pub(super) fn expire_members(&mut self, now: Instant) {
        self.pending_members.retain(|_, deadline| *deadline > now);

        let sync_timed_out = matches!(self.state, GroupState::Completing { deadline } if deadline <= now);
        let is_expired = |member: &Member| {
            member.expires_at().is_some_and(|session_deadline| session_deadline <= now)
                || (sync_timed_out && member.pending_sync.is_none())
        };
        let expired: Vec<_> =
            self.members.iter().filter(|(_, member)| is_expired(member)).map(|(id, _)| id.clone()).collect();
        expired.iter().for_each(|id| self.remove_member(id));
        if !expired.is_empty() {
            self.prepare_rebalance(now);
        }
    }

    pub(super) fn restart_session_timers(&mut self, now: Instant) {
        self.members
            .values_mut()
            .for_each(|member| member.session_deadline = member.session_deadline.max(now + member.session_timeout));
    }

    /// Fails all pending requests with `error`.
    pub(super) fn reject_pending_requests(self, error: &GroupError) {
        self.members.into_values().for_each(|mut member| member.reject_pending_requests(error));
    }

    /// Whether a member subscribes to one of the topics, or has metadata from which its subscription cannot be read.
    pub(super) fn may_subscribe_to(&self, topics: &BTreeSet<&str>) -> bool {
        self.members.values().flat_map(|member| &member.protocols).any(|(_, metadata)| {
            let subscription = parse_subscription(metadata).filter(|_| self.protocol_type == "consumer");
            subscription.is_none_or(|subscription| subscription.iter().any(|topic| topics.contains(topic)))
        })
    }

    fn state_name(&self) -> &'static str {
        match self.state {
            GroupState::Empty => "Empty",
            GroupState::Preparing { .. } => "PreparingRebalance",
            GroupState::Completing { .. } => "CompletingRebalance",
            GroupState::Stable => "Stable",
        }
    }

    pub(super) fn overview(&self, name: &GroupName) -> GroupOverview {
        GroupOverview {
            id: None,
            group: name.clone(),
            state: self.state_name(),
            protocol_type: self.protocol_type.clone(),
            group_type: GroupType::Classic,
            member_count: self.members.len(),
        }
    }

    pub(super) fn describe(&self) -> GroupDescription {
        // The protocol and the assignments are not valid during a rebalance.
        let is_stable = self.state == GroupState::Stable;
        let member = |(id, member): (&String, &Member)| super::MemberDescription {
            id: id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            metadata: member.protocol_metadata(&self.protocol).cloned().unwrap_or_default(),
            assignment: if is_stable { member.assignment.clone() } else { Bytes::new() },
        };

        let protocol = if is_stable { self.protocol.clone() } else { String::new() };
        let members = self.members.iter().map(member).collect();
        GroupDescription { state: self.state_name(), protocol_type: self.protocol_type.clone(), protocol, members }
    }
}
