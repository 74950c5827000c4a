//! This node's replica of the controller group: it publishes the metadata that it has applied and, as leader, proposes
//! commands.

use super::{
    handle::ControllerView,
    machine::{
        ALTER_TOPIC, CREATE_TOPIC, Command, ControllerMachine, CreateTopic, DeleteTopic, GRACE_PERIOD, GracePeriod,
        Rejection, Reply,
    },
    response::{CommandOutput, ExecuteError, ExecuteResponse, rejection_to_api_error},
};
use crate::{
    replica::{AppliedEntry, EntryAnnotation, Outbox, Outcome, RaftStatus, ReplicaLogic},
    runtime::ReplySlot,
};
use highwater_protocol::{advice::Advice as _, api::Code, limits, types::TopicId};
use highwater_raft::machine::{Command as RawCommand, EntryContext, Machine as _};
use std::{collections::VecDeque, sync::Arc};
use tokio::time::Instant;

/// Maximum number of remembered ids of deleted topics and rejected creations: as many as can accumulate while a delayed
/// request is in flight.
const RETIRED_TOPIC_IDS_MAX: usize = 1024;

/// A controller command, which runs only if this node's replica leads, and the channel for its result.
pub(super) type Request = (RawCommand, ExecuteReplySlot);

pub(super) type ExecuteReplySlot = ReplySlot<Result<ExecuteResponse, ExecuteError>>;

pub(super) struct ControllerLogic {
    state: Arc<ControllerView>,
    /// Ids of deleted topics and of rejected creations. A client that gets no response retries at another node; its
    /// delayed first request must not create a topic that was deleted meanwhile, or whose creation was rejected.
    retired_ids: VecDeque<TopicId>,
    /// The number of proposed commands that have no outcome yet.
    in_flight: usize,
    /// The state after the commands in flight. Prechecks use it, since two commands that pass separately may break a
    /// rule together.
    projected: Option<ControllerMachine>,
}

impl ControllerLogic {
    pub(super) fn new(state: Arc<ControllerView>) -> Self {
        Self { state, retired_ids: VecDeque::new(), in_flight: 0, projected: None }
    }

    /// Proposes a command, or rejects it if it fails the leader's checks.
    fn execute(&mut self, machine: &ControllerMachine, status: &RaftStatus, request: Request, out: &mut Outbox<Self>) {
        let (command, slot) = request;
        if !status.ready && [CREATE_TOPIC, ALTER_TOPIC, GRACE_PERIOD].contains(&command.kind) {
            // Commands of the previous leader may not be applied yet, and the precheck would miss them.
            return slot.respond(Err(ExecuteError::NotLeader { leader: status.leader }));
        }

        let latest = self.projected.as_ref().unwrap_or(machine);
        let replica_health = &self.state.replica_health;
        let level_of = |node| {
            if node == self.state.node {
                limits::FEATURE_LEVEL
            } else {
                replica_health.feature_level_of(node).unwrap_or(0)
            }
        };
        let is_down = |node| node != self.state.node && !self.state.peer_client.live_peers().contains(&node);
        let precheck = || {
            let rejection = latest.precheck_cluster_change(&command, level_of, is_down);
            rejection.or_else(|| latest.precheck(&command, |node| replica_health.replica_capacity_of(node), level_of))
        };

        if let Some(rejection) = self.reject_stale_creation(machine, &command).or_else(precheck) {
            let mut error = rejection_to_api_error(&rejection);
            // A node that has just started has not reported its feature level (the commands that its release knows)
            // yet, so the rejection is retriable.
            if let Rejection::UnsupportedByNode { node, .. } | Rejection::ClusterChangeUnsupported { node } = rejection
                && replica_health.feature_level_of(node).is_none()
            {
                error.code = Code::NotReady;
            }
            return slot.respond(Err(ExecuteError::Rejected(error)));
        }

        let raise = latest.feature_level_command_for(&command);
        if let Some(Ok(Command::RaiseFeatureLevel(raise))) = raise.as_ref().and_then(Command::decode)
            && !matches!(Command::decode(&command), Some(Ok(decoded)) if decoded.is_removal())
            && let Err(error) = self.state.check_no_node_is_down(raise.level)
        {
            return slot.respond(Err(ExecuteError::Rejected(error)));
        }
        self.record_deletion(machine, &command);
        if status.ready {
            self.projected.get_or_insert_with(|| machine.clone());
        }
        if let Some(raise) = raise {
            self.propose(raise, ReplySlot::ignored(), out);
        }
        self.propose(command, slot, out);
    }

    fn propose(&mut self, command: RawCommand, slot: ExecuteReplySlot, out: &mut Outbox<Self>) {
        if let Some(projected) = &mut self.projected {
            // The controller's machine does not depend on an entry's context.
            projected.apply(EntryContext { index: 0, term: 0, stamp_ms: 0 }, &command, &mut Vec::new());
        }
        self.in_flight += 1;
        out.propose(command, slot);
    }

    /// Returns the rejection for a delayed creation of a topic that was already deleted or rejected.
    fn reject_stale_creation(&self, machine: &ControllerMachine, command: &RawCommand) -> Option<Rejection> {
        let CreateTopic { name, .. } =
            decode_topic_creation(command).filter(|creation| self.retired_ids.contains(&creation.id))?;
        let exists = machine.metadata().topics.contains_key(&name);
        Some(if exists { Rejection::TopicExists { name } } else { Rejection::TopicDeleted { name } })
    }

    /// Remembers a topic's id as soon as its deletion is proposed, because a delayed creation of the topic may follow
    /// immediately.
    fn record_deletion(&mut self, machine: &ControllerMachine, command: &RawCommand) {
        if let Some(Ok(Command::DeleteTopic(topic) | Command::GracePeriod(GracePeriod::Delete { topic, .. }))) =
            Command::decode(command)
        {
            let DeleteTopic { name, id } = topic;
            let id = id.or_else(|| machine.metadata().topics.get(&name).map(|topic| topic.id));
            self.retire_ids(id);
        }
    }

    fn retire_ids(&mut self, ids: impl IntoIterator<Item = TopicId>) {
        self.retired_ids.extend(ids);
        self.retired_ids.drain(..self.retired_ids.len().saturating_sub(RETIRED_TOPIC_IDS_MAX));
    }
}

/// Decodes the command if it creates a topic.
fn decode_topic_creation(command: &RawCommand) -> Option<CreateTopic> {
    match Command::decode(command)? {
        Ok(Command::CreateTopic(creation)) => Some(creation),
        _ => None,
    }
}

impl ReplicaLogic for ControllerLogic {
    type Machine = ControllerMachine;
    type Request = Request;
    type Slot = ExecuteReplySlot;
    /// The requests of the current turn. They are checked at its end, outside its time budget, so that a burst becomes
    /// one entry: each entry makes all nodes reconcile their replicas, and all coordinators commit an entry of their own.
    type TermState = Vec<Request>;

    fn next_offset(_: &ControllerMachine) -> u64 {
        0
    }

    fn start_term(&mut self, _: &ControllerMachine, status: &RaftStatus, _: &mut Outbox<Self>) -> Vec<Request> {
        tracing::info!(term = status.term, "became controller leader");
        self.projected = None;
        Vec::new()
    }

    fn handle_as_leader(
        &mut self,
        received: &mut Vec<Request>,
        _: &ControllerMachine,
        _: &RaftStatus,
        request: Request,
        _: &mut Outbox<Self>,
    ) {
        received.push(request);
    }

    fn handle_as_follower(&mut self, _: &ControllerMachine, status: &RaftStatus, (_, slot): Request) {
        slot.respond(Err(ExecuteError::NotLeader { leader: status.leader }));
    }

    fn on_applied(&mut self, _: &ControllerMachine, entry: &AppliedEntry<'_, Self>) -> EntryAnnotation {
        let retired = entry.commands.iter().zip(entry.replies).filter_map(|(command, reply)| match reply {
            Reply::TopicDeleted { id } => Some(*id),
            Reply::Rejected(rejection) if !rejection.reaction().is_retriable() => {
                decode_topic_creation(command).map(|creation| creation.id)
            }
            _ => None,
        });
        self.retire_ids(retired);
        EntryAnnotation::default()
    }

    fn on_restored(&mut self, machine: &ControllerMachine) {
        self.publish(machine, &RaftStatus::default());
    }

    fn publish(&mut self, machine: &ControllerMachine, _: &RaftStatus) {
        // The assertion fails a replica of too old a release before its state is used: it would reject commands that
        // others apply. The node stops when it sees the level.
        let level = machine.feature_level();
        self.state.publish_feature_level(level);
        assert!(level <= limits::FEATURE_LEVEL, "unsupported cluster feature level {level}: upgrade this node");
        self.state.publish_metadata(machine.metadata());
    }

    fn on_outcome(
        &mut self,
        slot: ExecuteReplySlot,
        outcome: Outcome<Self>,
        machine: &ControllerMachine,
        status: &RaftStatus,
    ) {
        self.in_flight = self.in_flight.saturating_sub(1);
        if self.in_flight == 0 || !matches!(outcome, Outcome::Applied(..)) {
            self.projected = None;
        }

        let version = machine.metadata().version;
        slot.respond(match outcome {
            Outcome::Applied(_, reply) => {
                CommandOutput::from_reply(reply).map(|output| ExecuteResponse { output, version })
            }
            Outcome::NotLeader | Outcome::Unknown | Outcome::Stopped | Outcome::BarrierPassed => {
                Err(ExecuteError::NotLeader { leader: status.leader })
            }
            Outcome::NoQuorum => Err(ExecuteError::NoQuorum),
        });
    }

    fn finish_turn(
        &mut self,
        received: Option<&mut Vec<Request>>,
        machine: &ControllerMachine,
        status: &RaftStatus,
        _: Instant,
        out: &mut Outbox<Self>,
    ) -> Option<Instant> {
        for request in received.map(std::mem::take).unwrap_or_default() {
            self.execute(machine, status, request, out);
        }
        None
    }

    fn on_stopped(&mut self) {}
}
