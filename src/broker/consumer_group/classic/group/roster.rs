//! Conversion of a classic group to and from its roster: the stable generation that is stored in the coordinator's log.

use super::{ClassicGroup, GroupError, GroupState, Member};
use crate::consumer_group::machine::{OpaqueBytes, Roster, RosterMember};
use std::time::Duration;
use tokio::time::Instant;

impl ClassicGroup {
    /// Restores the group as stable in the roster's generation. Each member's session timer starts at `now`. A roster
    /// without a leader comes from a group of the consumer protocol, and starts a rebalance.
    pub(in super::super) fn restore(&mut self, roster: Roster, now: Instant) {
        let Roster { generation, protocol_type, protocol, leader, members } = roster;
        *self = Self {
            state: GroupState::Stable,
            generation,
            protocol_type,
            protocol,
            leader,
            is_stored: true,
            ..Self::new(now)
        };

        for (id, stored) in members {
            self.static_members.extend(stored.instance_id.clone().map(|instance| (instance, id.clone())));
            let session_timeout = Duration::from_millis(stored.session_timeout_ms.into());
            let member = Member {
                instance_id: stored.instance_id,
                client_id: stored.client_id,
                client_host: stored.client_host,
                session_timeout,
                rebalance_timeout: Duration::from_millis(stored.rebalance_timeout_ms.into()),
                protocols: stored.protocols.into_iter().map(|(name, metadata)| (name, metadata.0)).collect(),
                assignment: stored.assignment.0,
                pending_join: None,
                pending_sync: None,
                session_deadline: now + session_timeout,
                is_restored: true,
            };
            self.members.insert(id, member);
        }
        if self.leader.is_empty() {
            self.prepare_rebalance(now);
        }
    }

    /// Returns the roster of a stable group.
    pub(in super::super) fn roster(&self) -> Option<Roster> {
        let to_millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let to_roster_member = |member: &Member| RosterMember {
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            session_timeout_ms: to_millis(member.session_timeout),
            rebalance_timeout_ms: to_millis(member.rebalance_timeout),
            protocols: member.protocols.iter().cloned().map(|(name, metadata)| (name, OpaqueBytes(metadata))).collect(),
            assignment: OpaqueBytes(member.assignment.clone()),
        };
        (self.state == GroupState::Stable).then(|| Roster {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            members: self.members.iter().map(|(id, member)| (id.clone(), to_roster_member(member))).collect(),
        })
    }

    /// Whether the group is stable and has changed since it was stored.
    pub(in super::super) fn has_unstored_roster(&self) -> bool {
        self.state == GroupState::Stable && !self.is_stored
    }

    /// Whether the group is stable, and the log is up to date with it.
    pub(in super::super) fn is_stored(&self) -> bool {
        self.state == GroupState::Stable && self.is_stored
    }

    /// Marks the group as stored in the log, and responds to the members' sync requests that waited for that.
    pub(in super::super) fn mark_stored(&mut self, now: Instant) {
        self.is_stored = true;
        self.send_assignments(now);
    }

    /// Returns the error for a requester whose instance id belongs to the member `holder`: normally `FencedInstance`.
    /// If `holder` was only restored from the roster, the requester may have replaced it since the roster was stored.
    /// The requester then gets `UnknownMember` and joins again, because being fenced is fatal to a client.
    pub(super) fn fencing_error(&self, holder: &str) -> GroupError {
        match self.members.get(holder) {
            Some(holder) if holder.is_restored => GroupError::UnknownMember,
            _ => GroupError::FencedInstance,
        }
    }
}
