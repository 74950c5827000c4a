//! The state that a coordinator's leader keeps for transactions. It follows from the machine, so a new leader rebuilds
//! it.
//!
//! **Invariant:** while the leader is ready, each open transaction has a timer, and each ending one a delivery.

use super::{Execution, Pending, ProposedOffsets, Request, to_api_error};
use crate::{
    consumer_group::{
        actor::{CoordinatorLogic, PendingRequest},
        classic::{ClassicGroups, GroupError, MemberIdentity},
        convert, kafka,
        machine::{CoordinatorMachine, Reply, StageOffsets, TransactionCommand},
    },
    replica::Outbox,
    runtime::Env,
    transaction::machine::{self as transaction, Close, Command, Ending, ProducerRecord, TimeOut},
};
use highwater_protocol::{
    api::{self, Code, Refused, TransactionState},
    clock, construct,
    types::{GroupName, TopicPartition, TransactionOutcome, TransactionalId},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    rc::{Rc, Weak},
    time::Duration,
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

/// Time for which a `Close` waits for another command to share a log entry with. No request waits for it.
const CLOSE_DELAY: Duration = Duration::from_millis(50);
/// Interval at which the abort of an overdue transaction is proposed again.
const TIME_OUT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of ids in one page of a listing, which the actor builds in one turn.
const LIST_PAGE_IDS: usize = 8_192;

/// The task of sending a transaction's marker to all its participants. Each delivery is of one leader's term.
#[derive(Debug)]
pub struct MarkerDelivery {
    /// The transactional id.
    pub id: TransactionalId,
    /// The marker and the participants.
    pub ending: Ending,
    /// Closed when the delivery is no longer needed.
    pub is_delivered: watch::Receiver<bool>,
}

/// What a leader needs from its node.
pub(in crate::consumer_group) struct Outlet {
    pub(in crate::consumer_group) env: Env,
    /// Holds at most one current delivery for each transactional id.
    pub(in crate::consumer_group) deliveries: mpsc::UnboundedSender<MarkerDelivery>,
}

#[derive(Default)]
pub(in crate::consumer_group) struct TransactionLeader {
    outlet: Option<Outlet>,
    is_loaded: bool,
    /// The number of each id's ending transaction, and whether its marker is delivered.
    deliveries: BTreeMap<TransactionalId, (u64, watch::Sender<bool>)>,
    /// The number of each id's open transaction, and its deadline.
    timers: BTreeMap<TransactionalId, (u64, Instant)>,
    deadlines: BTreeSet<(Instant, TransactionalId)>,
    closes: Vec<Close>,
    closes_due: Option<Instant>,
    /// The offsets in commands that have no outcome yet.
    proposed_offsets: Vec<Weak<ProposedOffsets>>,
}

impl TransactionLeader {
    pub(in crate::consumer_group) fn new(outlet: Option<Outlet>) -> Self {
        Self { outlet, ..Self::default() }
    }

    /// Drops all state of the term, which fails the requests that wait for markers.
    pub(in crate::consumer_group) fn reset(&mut self) {
        let proposed_offsets = std::mem::take(&mut self.proposed_offsets);
        *self = Self { outlet: self.outlet.take(), proposed_offsets, ..Self::default() };
    }

    pub(in crate::consumer_group) fn handle(
        &mut self,
        request: Request,
        classic: &mut ClassicGroups,
        machine: &CoordinatorMachine,
        outbox: &mut Outbox<CoordinatorLogic>,
    ) {
        let pending = PendingRequest::Transaction;
        match request {
            Request::Execute(command, slot) => {
                let id = command.id().clone();
                // A stale ticket is harmless: its participant has the marker, or will get it.
                if let Command::Enlist(enlist) = &command
                    && let Some(ticket) = machine.transactional_ids().get(&id).and_then(|record| record.ticket(enlist))
                {
                    return slot.respond(Ok(self.execution(&id, Ok(transaction::Reply::Enlisted(ticket)), machine)));
                }
                self.propose(command, Pending::Execute(id, Some(slot)), outbox);
            }
            Request::Delivered(close) => {
                if let Some((_, is_delivered)) = self.deliveries.get(&close.id).filter(|it| it.0 == close.number) {
                    is_delivered.send_replace(true);
                    // The next transaction could not begin before now, however long ago it was enlisted.
                    if let Some(&(number, _)) = self.timers.get(&close.id)
                        && let Some(record) = machine.transactional_ids().get(&close.id)
                    {
                        let deadline = clock::now() + Duration::from_millis(record.timeout_ms.into());
                        self.set_timer(&close.id, Some((number, deadline)));
                    }
                    self.close_soon(close);
                }
            }
            Request::IsUnfinished(ticket, slot) => outbox.barrier(pending(Pending::IsUnfinished(ticket, slot))),
            Request::List(list, after, slot) => outbox.barrier(pending(Pending::List(list, after, slot))),
            Request::Stage(stage, identity, slot) => {
                match identity.map_or(Ok(()), |identity| validate_kafka_member(classic, machine, &identity, &stage)) {
                    Ok(()) => {
                        let proposed = Rc::new(ProposedOffsets {
                            id: stage.ticket.producer.id.clone(),
                            group: stage.group.clone(),
                            partitions: stage.offsets.iter().map(|offset| offset.partition).collect(),
                        });
                        self.proposed_offsets.retain(|proposed| proposed.strong_count() > 0);
                        self.proposed_offsets.push(Rc::downgrade(&proposed));
                        let slot = pending(Pending::Stage(proposed, slot));
                        outbox.propose(TransactionCommand::Stage(*stage).encode(), slot);
                    }
                    Err(error) => slot.respond(Ok(Err(error))),
                }
            }
            Request::Resolve(marker, slot) => {
                outbox.propose(TransactionCommand::Resolve(marker).encode(), PendingRequest::Done(slot));
            }
            Request::ListStaging(slot) => slot.respond(Ok(machine.staging_transactions().cloned().collect())),
        }
    }

    /// Responds to a request whose command or barrier has its outcome.
    pub(in crate::consumer_group) fn complete(
        &mut self,
        pending: Pending,
        reply: Result<Option<Reply>, Refused>,
        machine: &CoordinatorMachine,
    ) {
        match pending {
            Pending::Execute(id, slot) => {
                let execution = reply.and_then(|reply| match reply {
                    Some(Reply::Transaction(result)) => Ok(self.execution(&id, result, machine)),
                    other => Err(Refused::new(Code::Internal, format!("unexpected reply to a command: {other:?}"))),
                });
                if let Some(slot) = slot {
                    slot.respond(execution);
                }
            }
            Pending::Close(close) if reply.is_err() => self.close_soon(close),
            Pending::Close(close) => self.follow(&close.id, machine),
            Pending::IsUnfinished(ticket, slot) => {
                let record = machine.transactional_ids().get(&ticket.producer.id);
                slot.respond(reply.map(|_| record.is_some_and(|record| record.is_unfinished(&ticket))));
            }
            Pending::List(list, after, slot) => slot.respond(reply.map(|_| self.list(&list, after, machine))),
            Pending::Stage(proposed, slot) => slot.respond(reply.and_then(|reply| match reply {
                // The transaction has ended since its ticket was issued. The retry learns why from its coordinator.
                Some(Reply::Transaction(Err(transaction::Rejection::NotEnlisted))) => {
                    Err(to_api_error(&proposed.id, transaction::Rejection::Ending))
                }
                Some(Reply::Transaction(Err(rejection))) => Err(to_api_error(&proposed.id, rejection)),
                reply => Ok(Ok(convert::to_commit_response(reply))),
            })),
        }
    }

    /// Returns the partitions in which a transaction may still change a group's offset. That includes offsets on their
    /// way into the log: their member was valid then, and may have lost the partitions since.
    pub(in crate::consumer_group) fn unstable_partitions(
        &self,
        machine: &CoordinatorMachine,
        group: &GroupName,
    ) -> BTreeSet<TopicPartition> {
        let mut unstable = BTreeSet::new();
        unstable.extend(machine.unstable_partitions(group));
        for proposed in self.proposed_offsets.iter().filter_map(Weak::upgrade).filter(|it| it.group == *group) {
            unstable.extend(&proposed.partitions);
        }
        unstable
    }

    /// Returns the number of transactions that are open or ending.
    pub(in crate::consumer_group) fn unfinished_count(&self) -> usize {
        self.timers.len() + self.deliveries.len()
    }

    /// Proposes what is due, and returns when to call this again. The leader must be ready.
    pub(in crate::consumer_group) fn advance(
        &mut self,
        machine: &CoordinatorMachine,
        now: Instant,
        outbox: &mut Outbox<CoordinatorLogic>,
    ) -> Option<Instant> {
        if !std::mem::replace(&mut self.is_loaded, true) {
            machine.transactional_ids().keys().for_each(|id| self.follow(id, machine));
        }

        while let Some((_, id)) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now).cloned() {
            let number = self.timers.get(&id).map_or(0, |(number, _)| *number);
            self.set_timer(&id, Some((number, now + TIME_OUT_RETRY_INTERVAL)));
            if machine.transactional_ids().get(&id).is_some_and(|record| self.undelivered(&id, record).is_none()) {
                tracing::info!(transactional_id = %id, "aborting transaction: its timeout has passed");
                self.propose(Command::TimeOut(TimeOut { id: id.clone(), number }), Pending::Execute(id, None), outbox);
            }
        }
        if self.closes_due.is_some_and(|due| due <= now) {
            self.propose_closes(outbox);
        }

        self.deadlines.first().map(|(deadline, _)| *deadline).into_iter().chain(self.closes_due).min()
    }

    /// Proposes a command, after the `Close` that it may depend on.
    fn propose(&mut self, command: Command, pending: Pending, outbox: &mut Outbox<CoordinatorLogic>) {
        self.propose_closes(outbox);
        outbox.propose(TransactionCommand::Coordinate(command).encode(), PendingRequest::Transaction(pending));
    }

    fn close_soon(&mut self, close: Close) {
        self.closes.push(close);
        self.closes_due.get_or_insert_with(|| clock::now() + CLOSE_DELAY);
    }

    fn propose_closes(&mut self, outbox: &mut Outbox<CoordinatorLogic>) {
        self.closes_due = None;
        for close in self.closes.drain(..) {
            let command = TransactionCommand::Coordinate(Command::Close(close.clone()));
            outbox.propose(command.encode(), PendingRequest::Transaction(Pending::Close(close)));
        }
    }

    fn execution(
        &mut self,
        id: &TransactionalId,
        result: Result<transaction::Reply, transaction::Rejection>,
        machine: &CoordinatorMachine,
    ) -> Execution {
        self.follow(id, machine);
        Execution { result, is_delivered: self.deliveries.get(id).map(|(_, is_delivered)| is_delivered.subscribe()) }
    }

    /// Starts and stops an id's timer and delivery, as its state in the machine requires.
    fn follow(&mut self, id: &TransactionalId, machine: &CoordinatorMachine) {
        let record = machine.transactional_ids().get(id);

        match record.and_then(|record| record.ending.as_ref()) {
            Some(ending) if self.deliveries.get(id).is_some_and(|(number, _)| *number == ending.marker.number) => {}
            Some(ending) => {
                let (sender, is_delivered) = watch::channel(false);
                self.deliveries.insert(id.clone(), (ending.marker.number, sender));
                if let Some(outlet) = &self.outlet {
                    // This fails only when the node stops.
                    let _ =
                        outlet.deliveries.send(MarkerDelivery { id: id.clone(), ending: ending.clone(), is_delivered });
                }
            }
            None => drop(self.deliveries.remove(id)),
        }

        match record.and_then(|record| Some((record, record.open.as_ref()?.number))) {
            Some((_, open)) if self.timers.get(id).is_some_and(|(number, _)| *number == open) => {}
            Some((record, open)) => {
                // The wall clock only shortens the timer, so a wrong one cannot keep a transaction open.
                let now_ms = self.outlet.as_ref().map_or(0, |outlet| outlet.env.now_ms());
                let elapsed_ms = record.started_ms.map_or(0, |started_ms| now_ms.saturating_sub(started_ms));
                let remaining = Duration::from_millis(u64::from(record.timeout_ms).saturating_sub(elapsed_ms));
                self.set_timer(id, Some((open, clock::now() + remaining)));
            }
            None => self.set_timer(id, None),
        }
    }

    fn set_timer(&mut self, id: &TransactionalId, timer: Option<(u64, Instant)>) {
        if let Some((_, deadline)) = self.timers.remove(id) {
            self.deadlines.remove(&(deadline, id.clone()));
        }
        if let Some((number, deadline)) = timer {
            self.timers.insert(id.clone(), (number, deadline));
            self.deadlines.insert((deadline, id.clone()));
        }
    }

    /// Returns an id's ending transaction, unless it only waits for its `Close`.
    fn undelivered<'a>(&self, id: &TransactionalId, record: &'a ProducerRecord) -> Option<&'a Ending> {
        let delivered = self.deliveries.get(id).filter(|(_, is_delivered)| *is_delivered.borrow());
        record.ending.as_ref().filter(|ending| delivered.is_none_or(|(number, _)| *number != ending.marker.number))
    }

    /// Returns the page of a listing that begins `after` an id.
    fn list(
        &self,
        list: &api::ListTransactions,
        after: Option<TransactionalId>,
        machine: &CoordinatorMachine,
    ) -> api::TransactionList {
        let describe = |(id, record): (&TransactionalId, &ProducerRecord)| {
            use {TransactionOutcome::*, TransactionState as S};
            // An ending transaction comes first: the next one cannot make progress before it.
            let (state, participants) = match (self.undelivered(id, record), &record.open, record.last_outcome) {
                (Some(ending), ..) if ending.marker.outcome == Commit => (S::Committing, Some(&ending.participants)),
                (Some(ending), ..) => (S::Aborting, Some(&ending.participants)),
                (None, Some(open), _) => (S::Open, Some(&open.participants)),
                (None, None, Some(Commit)) => (S::Committed, None),
                (None, None, Some(Abort)) => (S::Aborted, None),
                (None, None, None) => (S::Empty, None),
            };
            let participants = participants.filter(|_| list.id.is_some()).into_iter();
            (list.id.is_some() || list.includes_idle || state.is_unfinished()).then(|| {
                construct!(api::TransactionDescription {
                    producer: record.producer,
                    epoch: record.epoch,
                    timeout_ms: record.timeout_ms,
                    started_ms: record.started_ms,
                    partitions: participants.clone().flat_map(|it| &it.partitions).copied().collect(),
                    groups: participants.flat_map(|it| &it.groups).cloned().collect(),
                    ..api::TransactionDescription::new(id.clone(), state)
                })
            })
        };

        let records = machine.transactional_ids();
        let bounds = match &list.id {
            Some(id) => (Bound::Included(id.clone()), Bound::Included(id.clone())),
            None => (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded),
        };
        let mut listed = records.range(bounds).filter_map(describe);
        let transactions = listed.by_ref().take(LIST_PAGE_IDS).collect();
        construct!(api::TransactionList { transactions, is_truncated: listed.next().is_some() })
    }
}

/// Validates the Kafka member that sends offsets in a transaction. Unlike a plain commit, this one may come during a
/// rebalance, and from a producer that names no member.
fn validate_kafka_member(
    classic: &mut ClassicGroups,
    machine: &CoordinatorMachine,
    identity: &MemberIdentity,
    stage: &StageOffsets,
) -> Result<(), GroupError> {
    if identity.is_non_member() {
        return Ok(());
    }

    let exists = machine.group(&identity.group).is_some() || classic.member_count(&identity.group) > 0;
    let partitions = &mut stage.offsets.iter().map(|offset| offset.partition);
    match kafka::validate_commit(classic, machine, identity, partitions, clock::now()) {
        Err(GroupError::RebalanceInProgress) => Ok(()),
        Err(GroupError::StaleMemberEpoch) => Err(GroupError::IllegalGeneration),
        Err(GroupError::UnknownMember) if !exists => Err(GroupError::IllegalGeneration),
        other => other,
    }
}
