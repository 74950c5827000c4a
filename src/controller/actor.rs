//! This node's replica of the controller group: it publishes the metadata that it has applied and, as leader, proposes
//! commands.

use super::{
    answer::{Answer, ExecuteError, Executed, refused},
    handle::Shared,
    machine::{Command, ControllerMachine, CreateTopic, DeleteTopic, Refusal, Reply},
};
use crate::{
    advice::Advice as _,
    api::{Code, Refused},
    limits,
    replica::{Entry, Noted, Outbox, Outcome, ReplicaLogic, Status},
    runtime::ReplySlot,
    types::TopicId,
};
use highwater_raft::machine::Command as RawCommand;
use std::{collections::VecDeque, sync::Arc};
use tokio::time::Instant;

/// Maximum number of remembered ids of deleted topics and rejected creations: as many as can accumulate while a delayed
/// request is in flight.
const OVER_MAX: usize = 1024;

/// Messages to the controller's replica on this node.
#[derive(Debug)]
pub(super) enum Request {
    /// A controller command, which runs only if this replica leads, and the channel for its result.
    Execute(RawCommand, ReplySlot<Result<Executed, ExecuteError>>),
}

pub(super) type Slot = ReplySlot<Result<Executed, ExecuteError>>;

pub(super) struct ControllerLogic {
    shared: Arc<Shared>,
    /// Ids of deleted topics and of rejected creations. A client that gets no response retries at another node; its
    /// delayed first request must not create a topic that was deleted meanwhile, or whose creation was rejected.
    over: VecDeque<TopicId>,
}

impl ControllerLogic {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, over: VecDeque::new() }
    }

    /// Returns the rejection for a delayed creation of a topic that was already deleted or rejected.
    fn came_late(&self, machine: &ControllerMachine, command: &RawCommand) -> Option<Refusal> {
        let CreateTopic { name, .. } = creation(command).filter(|creation| self.over.contains(&creation.id))?;
        let exists = machine.metadata().topics.contains_key(&name);
        Some(if exists { Refusal::TopicExists { name } } else { Refusal::TopicDeleted { name } })
    }

    /// Remembers a topic's id as soon as its deletion is proposed, because a delayed creation of the topic may follow
    /// immediately.
    fn note_deletion(&mut self, machine: &ControllerMachine, command: &RawCommand) {
        if let Some(Ok(Command::DeleteTopic(DeleteTopic { name, id }))) = Command::decode(command) {
            let id = id.or_else(|| machine.metadata().topics.get(&name).map(|topic| topic.id));
            self.remember(id);
        }
    }

    fn remember(&mut self, over: impl IntoIterator<Item = TopicId>) {
        self.over.extend(over);
        self.over.drain(..self.over.len().saturating_sub(OVER_MAX));
    }
}

/// Decodes the command if it creates a topic.
fn creation(command: &RawCommand) -> Option<CreateTopic> {
    match Command::decode(command)? {
        Ok(Command::CreateTopic(creation)) => Some(creation),
        _ => None,
    }
}

impl ReplicaLogic for ControllerLogic {
    type Machine = ControllerMachine;
    type Request = Request;
    type Slot = Slot;
    type Term = ();

    fn offset(_: &ControllerMachine) -> u64 {
        0
    }

    fn promoted(&mut self, _: &ControllerMachine, status: &Status, _: &mut Outbox<Self>) {
        tracing::info!(term = status.term, "became controller leader");
    }

    fn lead(&mut self, (): &mut (), machine: &ControllerMachine, _: &Status, request: Request, out: &mut Outbox<Self>) {
        let Request::Execute(command, slot) = request;
        let replica_health = &self.shared.replica_health;
        let level = |node| {
            if node == self.shared.node { limits::FEATURE_LEVEL } else { replica_health.level_of(node).unwrap_or(0) }
        };
        let objection = || machine.objection(&command, |node| replica_health.room_of(node), level);

        match self.came_late(machine, &command).or_else(objection) {
            // A node that has just started has not reported its feature level (the commands that its release knows)
            // yet, so the rejection is retriable.
            Some(refusal @ Refusal::OlderNode { node, .. }) if replica_health.level_of(node).is_none() => {
                slot.answer(Err(ExecuteError::Refused(Refused { code: Code::NotReady, ..refused(&refusal) })));
            }
            Some(refusal) => slot.answer(Err(ExecuteError::Refused(refused(&refusal)))),
            None => {
                self.note_deletion(machine, &command);
                if let Some(raise) = ControllerMachine::raise_for(&command) {
                    out.propose(raise, ReplySlot::ignored());
                }
                out.propose(command, slot);
            }
        }
    }

    fn follow(&mut self, _: &ControllerMachine, status: &Status, request: Request) {
        let Request::Execute(_, slot) = request;
        slot.answer(Err(ExecuteError::NotLeader { leader: status.leader }));
    }

    fn applied(&mut self, _: &ControllerMachine, entry: &Entry<'_, Self>) -> Noted {
        let over = entry.commands.iter().zip(entry.replies).filter_map(|(command, reply)| match reply {
            Reply::TopicDeleted { id } => Some(*id),
            Reply::Refused(refusal) if !refusal.reaction().is_retriable() => {
                creation(command).map(|creation| creation.id)
            }
            _ => None,
        });
        self.remember(over);
        Noted::default()
    }

    fn restored(&mut self, machine: &ControllerMachine) {
        self.publish(machine, &Status::default());
    }

    fn publish(&mut self, machine: &ControllerMachine, _: &Status) {
        // The assertion fails a replica of too old a release before its state is used: it would reject commands that
        // others apply.
        let level = machine.feature_level();
        assert!(level <= limits::FEATURE_LEVEL, "unsupported cluster feature level {level}: upgrade this node");
        self.shared.publish_level(level);
        self.shared.publish(machine.metadata());
    }

    fn answer(&mut self, slot: Slot, outcome: Outcome<Self>, machine: &ControllerMachine, status: &Status) {
        let version = machine.metadata().version;
        slot.answer(match outcome {
            Outcome::Applied(_, reply) => Answer::of(reply).map(|answer| Executed { answer, version }),
            Outcome::NotLeader | Outcome::Unknown | Outcome::Gone | Outcome::Shown => {
                Err(ExecuteError::NotLeader { leader: status.leader })
            }
            Outcome::NoQuorum => Err(ExecuteError::NoQuorum),
        });
    }

    fn settle(
        &mut self,
        _: Option<&mut ()>,
        _: &ControllerMachine,
        _: &Status,
        _: Instant,
        _: &mut Outbox<Self>,
    ) -> Option<Instant> {
        None
    }

    fn gone(&mut self) {}
}
