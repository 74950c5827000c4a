//! Heartbeats of native members: each is confirmed by an entry or a barrier, and then answered or parked.

use super::{CoordinatorLogic, LeaderState, MemberKey, PendingHeartbeat, PendingRequest};
use crate::{
    consumer_group::{
        convert,
        handle::ResponseSlot,
        machine::{self, Command, CoordinatorMachine},
        observe,
    },
    replica::Outbox,
};
use highwater_protocol::{api, clock, types::TopicPartition};
use std::time::Duration;
use tokio::time::Instant;

impl LeaderState {
    fn unpark(&mut self, key: &MemberKey) -> Option<PendingHeartbeat> {
        let heartbeat = self.parked_heartbeats.remove(key)?;
        self.heartbeat_deadlines.remove(&(heartbeat.deadline, key.clone()));
        Some(heartbeat)
    }
}

impl CoordinatorLogic {
    pub(super) fn handle_heartbeat(
        term: &mut LeaderState,
        machine: &CoordinatorMachine,
        heartbeat: api::Heartbeat,
        slot: ResponseSlot<api::HeartbeatAnswer>,
        outbox: &mut Outbox<Self>,
    ) {
        observe::trace_ownership_reported(&heartbeat);

        let key = (heartbeat.group.clone(), heartbeat.member.clone());
        let now = clock::now();
        let session_timeout_ms = term.sessions.get(&key).map_or(0, |timer| timer.timeout_ms);
        let wait = Duration::from_millis(heartbeat.wait_ms.min(session_timeout_ms / 2).into());
        term.restart_session_timer(&key, now + wait);

        let owned: Vec<_> = heartbeat
            .owned
            .iter()
            .map(|owned| (TopicPartition { topic: owned.topic, partition: owned.partition }, owned.delivered_offset))
            .collect();
        let pending = PendingRequest::Heartbeat(PendingHeartbeat {
            key,
            known_generation: heartbeat.generation,
            deadline: now + wait,
            slot,
        });
        let report = machine::Reconcile {
            group: heartbeat.group,
            member: heartbeat.member,
            generation: heartbeat.generation,
            owned,
        };

        match machine.reconcile_would_change_state(&report) {
            true => outbox.propose(Command::Reconcile(report).encode(), pending),
            false => outbox.barrier(pending),
        }
    }

    /// Responds to a heartbeat if the member's assignment has changed, the member is gone, or the wait is over; else
    /// returns it for parking.
    fn try_respond(
        machine: &CoordinatorMachine,
        heartbeat: PendingHeartbeat,
        now: Instant,
    ) -> Option<PendingHeartbeat> {
        let (name, member) = &heartbeat.key;
        let group = machine.group(name);
        let has_changed = group.and_then(|group| group.assignment_changed_since(member, heartbeat.known_generation));
        if has_changed == Some(false) && now < heartbeat.deadline {
            return Some(heartbeat);
        }

        let response = group.and_then(|group| convert::to_heartbeat_response(machine, (name, group), member));
        if let Some(response) = &response {
            observe::trace_assignment_sent(name, member, response);
        }
        heartbeat.slot.respond(response.ok_or_else(|| convert::unknown_member_error(name, member)));
        None
    }

    pub(super) fn process_heartbeats(&mut self, term: &mut LeaderState, machine: &CoordinatorMachine, now: Instant) {
        let mut heartbeats = std::mem::take(&mut self.confirmed_heartbeats);
        for key in std::mem::take(&mut term.changed_members) {
            heartbeats.extend(term.unpark(&key));
        }
        while let Some((_, key)) = term.heartbeat_deadlines.first().filter(|(deadline, _)| *deadline <= now).cloned() {
            heartbeats.extend(term.unpark(&key));
        }

        for heartbeat in heartbeats {
            let key = heartbeat.key.clone();
            match Self::try_respond(machine, heartbeat, now) {
                None => term.restart_session_timer(&key, now),
                Some(waiting) => {
                    // A member's second heartbeat replaces its parked one, which is answered with the current
                    // assignment.
                    if let Some(mut previous) = term.unpark(&key) {
                        previous.deadline = now;
                        Self::try_respond(machine, previous, now);
                    }
                    term.heartbeat_deadlines.insert((waiting.deadline, key.clone()));
                    term.parked_heartbeats.insert(key, waiting);
                }
            }
        }
    }
}
