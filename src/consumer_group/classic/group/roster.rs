//! Conversion of a classic group to and from its roster: the stable generation that is stored in the coordinator's log.

use super::{Group, Member, State, Wrong};
use crate::consumer_group::machine::{Opaque, Roster, RosterMember};
use std::time::Duration;
use tokio::time::Instant;

impl Group {
    /// Restores the group as stable in the roster's generation. Each member's session timer starts at `now`.
    pub(in super::super) fn restore(&mut self, roster: Roster, now: Instant) {
        let Roster { generation, kind, protocol, leader, members } = roster;
        *self = Self { state: State::Stable, generation, kind, protocol, leader, is_stored: true, ..Self::new(now) };

        for (id, stored) in members {
            self.instances.extend(stored.instance.clone().map(|instance| (instance, id.clone())));
            let session = Duration::from_millis(stored.session_ms.into());
            let member = Member {
                instance: stored.instance,
                client: stored.client,
                host: stored.host,
                session,
                rebalance: Duration::from_millis(stored.rebalance_ms.into()),
                protocols: stored.protocols.into_iter().map(|(name, metadata)| (name, metadata.0)).collect(),
                assignment: stored.assignment.0,
                joining: None,
                syncing: None,
                expires: now + session,
                is_restored: true,
            };
            self.members.insert(id, member);
        }
    }

    /// Returns the roster of a stable group.
    pub(in super::super) fn roster(&self) -> Option<Roster> {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let stored = |member: &Member| RosterMember {
            instance: member.instance.clone(),
            client: member.client.clone(),
            host: member.host.clone(),
            session_ms: ms(member.session),
            rebalance_ms: ms(member.rebalance),
            protocols: member.protocols.iter().cloned().map(|(name, metadata)| (name, Opaque(metadata))).collect(),
            assignment: Opaque(member.assignment.clone()),
        };
        (self.state == State::Stable).then(|| Roster {
            generation: self.generation,
            kind: self.kind.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            members: self.members.iter().map(|(id, member)| (id.clone(), stored(member))).collect(),
        })
    }

    /// Whether the group is stable and has changed since it was stored.
    pub(in super::super) fn awaits_store(&self) -> bool {
        self.state == State::Stable && !self.is_stored
    }

    /// Marks the group as stored in the log, and responds to the members' sync requests that waited for that.
    pub(in super::super) fn stored(&mut self, now: Instant) {
        self.is_stored = true;
        self.send_assignments(now);
    }

    /// Returns the error for a requester whose instance id belongs to the member `holder`: normally `FencedInstance`.
    /// If `holder` was only restored from the roster, the requester may have replaced it since the roster was stored.
    /// The requester then gets `UnknownMember` and joins again, because being fenced is fatal to a client.
    pub(super) fn fenced_by(&self, holder: &str) -> Wrong {
        match self.members.get(holder) {
            Some(holder) if holder.is_restored => Wrong::UnknownMember,
            _ => Wrong::FencedInstance,
        }
    }
}
