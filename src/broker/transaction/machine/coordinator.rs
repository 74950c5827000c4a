//! The state of a transaction coordinator: for each transactional id its producer, and its unfinished transactions.
//!
//! ```text
//!          Enlist          End, TimeOut, Init             Close
//!  idle ──────────▶ open ─────────────────────▶ ending ──────────▶ idle
//!                                                 └ the leader sends the marker to all participants
//! ```
//! **Invariants**
//! - A transaction gets exactly one outcome, and no participant after that.
//! - An id has at most one open and one ending transaction. The next may open while one is ending, but not end.
//! - Only ids without an unfinished transaction are forgotten.

use super::{
    Close, Command, End, Enlist, Enlistment, Init, Marker, Participants, Protocol, Rejection, Reply, Ticket, TimeOut,
};
use highwater_protocol::{
    limits,
    types::{ProducerId, TransactionOutcome, TransactionalId, TransactionalProducer},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of expired ids of each kind that one `Init` forgets at most. It adds at most one.
const EXPIRED_PER_INIT_MAX: usize = 16;

/// A transaction without an outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// Its [number](Ticket::number).
    #[serde(rename = "n")]
    pub number: u64,
    /// Its participants.
    #[serde(rename = "l")]
    pub participants: Participants,
}

/// A transaction whose marker some participants may lack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    /// Its marker.
    #[serde(rename = "m")]
    pub marker: Marker,
    /// Its participants.
    #[serde(rename = "l")]
    pub participants: Participants,
}

/// The command that gave a producer its current epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Cause {
    #[serde(rename = "i")]
    Init,
    #[serde(rename = "e")]
    End,
    #[serde(rename = "t")]
    TimeOut,
}

/// The state of one transactional id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerRecord {
    /// The current producer id.
    #[serde(rename = "p")]
    pub producer: ProducerId,
    /// The current epoch. After a timeout it may be above [`limits::PRODUCER_EPOCH_MAX`], and then no producer has it.
    #[serde(rename = "e")]
    pub epoch: u16,
    /// The previous producer id and epoch, if their holder may get the current ones by a retry.
    #[serde(rename = "r", default)]
    previous: Option<(ProducerId, u16, Cause)>,
    /// The timeout of transactions, in milliseconds.
    #[serde(rename = "w")]
    pub timeout_ms: u32,
    /// The number of the latest transaction.
    #[serde(rename = "n", default)]
    last_number: u64,
    /// When the latest transaction began, in milliseconds since 1970.
    #[serde(rename = "b", default)]
    pub started_ms: Option<u64>,
    /// The outcome of the last transaction that has ended since `Init`.
    #[serde(rename = "c", default)]
    pub last_outcome: Option<TransactionOutcome>,
    /// The open transaction.
    #[serde(rename = "o", default)]
    pub open: Option<Open>,
    /// The ending transaction.
    #[serde(rename = "x", default)]
    pub ending: Option<Ending>,
    /// When a command last changed this record, in milliseconds since 1970.
    #[serde(rename = "u", default)]
    updated_ms: u64,
}

impl ProducerRecord {
    /// Whether this transaction is open or ending, so that its participants will get a marker.
    pub fn is_unfinished(&self, ticket: &Ticket) -> bool {
        let open = self.open.as_ref().map(|open| (self.producer, open.number));
        let ending = self.ending.as_ref().map(|ending| (ending.marker.producer, ending.marker.number));
        [open, ending].contains(&Some((ticket.producer.producer, ticket.number)))
    }

    fn participant_count(&self) -> usize {
        self.open.as_ref().map_or(0, |open| open.participants.len())
            + self.ending.as_ref().map_or(0, |ending| ending.participants.len())
    }

    /// Returns the entry in [`Coordinator::idle`].
    fn idle_entry(&self, id: &TransactionalId) -> Option<(u64, TransactionalId)> {
        (self.open.is_none() && self.ending.is_none()).then(|| (self.updated_ms, id.clone()))
    }

    /// Returns why the epoch has changed, if this producer id and epoch are the previous ones.
    fn superseded_by(&self, producer: ProducerId, epoch: u16) -> Option<Cause> {
        self.previous.filter(|previous| (previous.0, previous.1) == (producer, epoch)).map(|previous| previous.2)
    }

    fn check_current(
        &self,
        &TransactionalProducer { producer, epoch, .. }: &TransactionalProducer,
    ) -> Result<(), Rejection> {
        match self.superseded_by(producer, epoch) {
            Some(Cause::TimeOut) => Err(Rejection::TimedOut),
            Some(Cause::Init | Cause::End) => Err(Rejection::Fenced),
            None if producer != self.producer => Err(Rejection::UnknownProducer),
            None if epoch != self.epoch || epoch > limits::PRODUCER_EPOCH_MAX => Err(Rejection::Fenced),
            None => Ok(()),
        }
    }

    fn check_none_ending(&self) -> Result<(), Rejection> {
        if self.ending.is_some() { Err(Rejection::Ending) } else { Ok(()) }
    }

    fn raise_epoch(&mut self, cause: Cause) {
        self.previous = Some((self.producer, self.epoch, cause));
        self.epoch = self.epoch.saturating_add(1);
    }

    fn replace_if_exhausted(&mut self, spare: Option<ProducerId>) {
        if let Some(spare) = spare.filter(|_| self.epoch > limits::PRODUCER_EPOCH_MAX) {
            self.producer = spare;
            self.epoch = 0;
        }
    }

    /// Ends the open transaction, if there is one, with a marker of the current epoch.
    fn decide(&mut self, outcome: TransactionOutcome) {
        self.last_outcome = Some(outcome);
        if let Some(Open { number, participants }) = self.open.take() {
            debug_assert!(self.ending.is_none(), "the marker of the previous transaction would be lost");
            let marker = Marker { producer: self.producer, epoch: self.epoch, number, outcome };
            self.ending = Some(Ending { marker, participants });
        }
    }

    fn ready(&self) -> Reply {
        Reply::Ready(self.producer, self.epoch)
    }

    fn init(&mut self, init: &Init) -> Result<Reply, Rejection> {
        if let Some((producer, epoch)) = init.current.filter(|current| *current != (self.producer, self.epoch)) {
            // The previous epoch is stale once the current one has been used.
            match self.superseded_by(producer, epoch).filter(|_| self.open.is_none()) {
                Some(Cause::Init) if self.last_outcome.is_none() => return Ok(self.ready()),
                Some(Cause::End | Cause::TimeOut) => {}
                Some(Cause::Init) | None => return Err(Rejection::Fenced),
            }
        }

        if self.open.is_some() {
            self.check_none_ending()?;
            self.raise_epoch(Cause::Init);
            self.decide(TransactionOutcome::Abort);
        }
        self.raise_epoch(Cause::Init);
        self.replace_if_exhausted(Some(init.spare));

        self.previous = init.current.map(|(producer, epoch)| (producer, epoch, Cause::Init));
        self.timeout_ms = init.timeout_ms;
        self.last_outcome = None;
        self.started_ms = self.started_ms.filter(|_| self.ending.is_some());
        Ok(self.ready())
    }

    /// Returns the ticket of the open transaction, if it has all these participants.
    pub fn ticket(&self, enlist: &Enlist) -> Option<Ticket> {
        self.check_current(&enlist.producer).ok()?;
        let open = self.open.as_ref().filter(|open| enlist.participants.count_missing_from(&open.participants) == 0)?;
        Some(Ticket { producer: enlist.producer.clone(), number: open.number })
    }

    fn enlist(&mut self, enlist: Enlist, room: usize, stamp_ms: u64) -> Result<Reply, Rejection> {
        self.check_current(&enlist.producer)?;
        if let Some(ticket) = self.ticket(&enlist) {
            return Ok(Reply::Enlisted(ticket));
        }

        let Enlist { producer, participants, enlistment } = enlist;
        if enlistment == Enlistment::Verify || participants.is_empty() {
            return Err(Rejection::NotEnlisted);
        }
        if self.open.as_ref().map_or(participants.len(), |open| participants.count_missing_from(&open.participants))
            > room
        {
            return Err(Rejection::Full);
        }

        if self.open.is_none() {
            // With the time in it, the number keeps rising even if a repair has cut off the end of this log.
            self.last_number = self.last_number.saturating_add(1).max(stamp_ms);
            self.started_ms = Some(stamp_ms);
        }
        let number = self.last_number;
        let open = self.open.get_or_insert_with(|| Open { number, participants: Participants::default() });
        open.participants.partitions.extend(participants.partitions);
        open.participants.groups.extend(participants.groups);
        Ok(Reply::Enlisted(Ticket { producer, number }))
    }

    fn end(&mut self, end: &End) -> Result<Reply, Rejection> {
        let is_repeated = self.open.is_none() && self.last_outcome == Some(end.outcome);
        if end.protocol == Protocol::EpochPerProducer {
            self.check_current(&end.producer)?;
            if self.open.is_none() {
                return if is_repeated { Ok(self.ready()) } else { Err(Rejection::NotOpen) };
            }
            self.check_none_ending()?;
            self.decide(end.outcome);
            self.previous = None;
            return Ok(self.ready());
        }

        match self.superseded_by(end.producer.producer, end.producer.epoch) {
            Some(Cause::End | Cause::TimeOut) if is_repeated => {}
            Some(Cause::End) if self.open.is_none() => return Err(Rejection::NotOpen),
            Some(_) | None => {
                self.check_current(&end.producer)?;
                match self.open {
                    Some(_) => self.check_none_ending()?,
                    // An abort is always allowed: the producer cannot know whether an enlistment has arrived.
                    None if end.outcome == TransactionOutcome::Abort => {}
                    None => return Err(Rejection::NotOpen),
                }
                self.raise_epoch(Cause::End);
                self.decide(end.outcome);
            }
        }
        self.replace_if_exhausted(end.spare);
        Ok(self.ready())
    }

    fn time_out(&mut self, &TimeOut { number, .. }: &TimeOut) -> Result<Reply, Rejection> {
        if self.open.as_ref().is_none_or(|open| open.number != number) {
            return Err(Rejection::NotOpen);
        }
        self.check_none_ending()?;
        self.raise_epoch(Cause::TimeOut);
        self.decide(TransactionOutcome::Abort);
        Ok(Reply::Done)
    }

    fn close(&mut self, &Close { number, .. }: &Close) -> Reply {
        self.ending.take_if(|ending| ending.marker.number == number);
        Reply::Done
    }
}

/// The transactional ids of one coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coordinator {
    records: BTreeMap<TransactionalId, ProducerRecord>,
    /// The named and the generated ids without an unfinished transaction, by last use; derived from `records`.
    idle: [BTreeSet<(u64, TransactionalId)>; 2],
    /// The number of participants of all unfinished transactions; derived from `records`.
    participants: usize,
}

impl Coordinator {
    /// Restores the state from its [`records`](Self::records).
    pub fn from_records(records: BTreeMap<TransactionalId, ProducerRecord>) -> Self {
        let mut idle = [BTreeSet::new(), BTreeSet::new()];
        for (id, record) in &records {
            idle[usize::from(id.is_generated())].extend(record.idle_entry(id));
        }
        Self { idle, participants: records.values().map(ProducerRecord::participant_count).sum(), records }
    }

    /// Returns the state of each transactional id.
    pub fn records(&self) -> &BTreeMap<TransactionalId, ProducerRecord> {
        &self.records
    }

    /// Applies a command whose entry has this timestamp, in milliseconds since 1970.
    pub fn apply(&mut self, command: Command, stamp_ms: u64) -> Result<Reply, Rejection> {
        let id = command.id().clone();
        if let Command::Init(init) = &command
            && !self.records.contains_key(&id)
        {
            return self.create(init, stamp_ms);
        }

        let room = limits::PARTICIPANTS_PER_COORDINATOR_MAX.saturating_sub(self.participants);
        let record = self.records.get_mut(&id).ok_or(Rejection::UnknownProducer)?;
        let idle_entry = record.idle_entry(&id);
        let participants = record.participant_count();
        let decided = record.ending.as_ref().map(|ending| (ending.marker, ending.participants.len()));
        let reply = match command {
            Command::Init(init) => record.init(&init),
            Command::Enlist(enlist) => record.enlist(enlist, room, stamp_ms),
            Command::End(end) => record.end(&end),
            Command::TimeOut(time_out) => record.time_out(&time_out),
            Command::Close(close) => Ok(record.close(&close)),
        }?;

        record.updated_ms = stamp_ms;
        self.participants = self.participants - participants + record.participant_count();
        let idle = &mut self.idle[usize::from(id.is_generated())];
        if let Some(idle_entry) = idle_entry {
            idle.remove(&idle_entry);
        }
        idle.extend(record.idle_entry(&id));

        debug_assert!(
            decided.zip(record.ending.as_ref()).is_none_or(|(was, is)| was == (is.marker, is.participants.len())),
            "an ending transaction of {id} has changed"
        );
        debug_assert!(self.is_indexed(&id), "transactional id {id} is indexed wrongly");
        Ok(reply)
    }

    /// Whether the derived fields agree with an id's record. They decide which ids are forgotten.
    fn is_indexed(&self, id: &TransactionalId) -> bool {
        let record = &self.records[id];
        let is_listed = self.idle[usize::from(id.is_generated())].contains(&(record.updated_ms, id.clone()));
        is_listed == record.idle_entry(id).is_some()
            && self.idle[0].len() + self.idle[1].len() <= self.records.len()
            && self.participants >= record.participant_count()
    }

    /// Forgets some expired ids, and the least recently used one if there is no room for another.
    fn make_room(&mut self, ids_max: usize, stamp_ms: u64) {
        let kept_ms = [limits::TRANSACTIONAL_ID_KEPT_MS, limits::GENERATED_TRANSACTIONAL_ID_KEPT_MS];
        for (idle, kept_ms) in self.idle.iter_mut().zip(kept_ms) {
            for _ in 0..EXPIRED_PER_INIT_MAX {
                if idle.first().is_some_and(|(used_ms, _)| used_ms.saturating_add(kept_ms) <= stamp_ms)
                    && let Some((_, id)) = idle.pop_first()
                {
                    self.records.remove(&id);
                }
            }
        }
        if self.records.len() < ids_max {
            return;
        }

        // Generated ids need no ACL, so they must not displace all others.
        let [named, generated] = &mut self.idle;
        let evicts_named = generated.len() < limits::TRANSACTIONAL_IDS_PER_COORDINATOR_MAX / 2
            && named.first().is_some_and(|oldest| generated.first().is_none_or(|other| oldest < other));
        let evicted = if evicts_named { named.pop_first() } else { generated.pop_first() };
        if let Some((_, id)) = evicted {
            self.records.remove(&id);
        }
    }

    fn create(&mut self, init: &Init, stamp_ms: u64) -> Result<Reply, Rejection> {
        // A node that does not know the cluster's feature level yet must not shrink a coordinator.
        let ids_max = init.ids_max.unwrap_or(limits::TRANSACTIONAL_IDS_PER_COORDINATOR_MAX);
        let ids_max = ids_max.max(self.records.len());
        self.make_room(ids_max, stamp_ms);
        if self.records.len() >= ids_max {
            return Err(Rejection::Full);
        }

        let record = ProducerRecord {
            previous: init.current.map(|(producer, epoch)| (producer, epoch, Cause::Init)),
            updated_ms: stamp_ms,
            producer: init.spare,
            timeout_ms: init.timeout_ms,
            ..ProducerRecord::default()
        };
        let reply = record.ready();
        self.idle[usize::from(init.id.is_generated())].extend(record.idle_entry(&init.id));
        self.records.insert(init.id.clone(), record);
        debug_assert!(self.is_indexed(&init.id), "transactional id {} is indexed wrongly", init.id);
        Ok(reply)
    }
}
