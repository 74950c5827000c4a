//! Transactions of all protocols (`guides/transactions.md`): records, verdicts and offsets take effect together.

use super::{
    Model,
    access::{Caller, Operation},
    groups::Commit,
    leases::{LeaseId, Verdict},
    logic::{Answer, Objections, Reason, Truth, Window},
    producing::{Arrival, Message, Source},
    record::Protocol,
};
use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

pub type TransactionId = usize;

/// What a client puts into a transaction.
#[derive(Clone, Debug, Default)]
pub struct Work {
    pub messages: Vec<Message>,
    pub verdicts: Vec<(LeaseId, Verdict)>,
    /// Offsets, with their consumer groups.
    pub commits: Vec<(String, Commit)>,
}

#[derive(Clone, Debug)]
pub struct Transaction {
    pub owner: Caller,
    pub state: State,
    pub began_ms: u64,
    work: Work,
    /// Whether a send may have been refused. JMS reports that only at the commit, even if the cause is gone by then.
    may_have_failed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Open,
    Committed,
    Aborted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    Commit,
    Abort,
    /// The client drops the transaction, or a new producer takes its transactional id.
    Abandon,
}

impl Transaction {
    pub fn has_offsets(&self) -> bool {
        !self.work.commits.is_empty()
    }
}

impl Model {
    /// Judges the start of a transaction with the next id. A client that fails to start one aborts it.
    pub fn begin(&mut self, owner: Caller, work: &Work, answer: &Answer) -> Result<()> {
        self.add_jms_queues(owner, &work.messages);
        let id = self.transactions.len();
        self.transactions.push(Transaction {
            owner,
            state: State::Open,
            began_ms: self.now.earliest,
            work: work.clone(),
            may_have_failed: false,
        });
        work.verdicts.iter().for_each(|(lease, _)| self.leases.get_mut(lease).unwrap().transaction = Some(id));

        // Kafka's and RocketMQ's clients write at once. The others may notice only some problems before the commit.
        let objections = self.on_work(id);
        let objections = if writes_at_commit(owner) { objections.optional() } else { objections };
        self.transactions[id].may_have_failed = objections.refuses().is_possible();
        let is_open = objections.judge(answer)?.is_some();
        if owner.via == Protocol::Kafka {
            self.write(id, is_open);
        }
        if !is_open {
            self.abort(id, (owner.via != Protocol::Native).then_some(Verdict::Fail(Some(0))));
        }
        Ok(())
    }

    pub fn on_work(&self, id: TransactionId) -> Objections {
        let Transaction { owner, work, .. } = &self.transactions[id];
        // A half message, like a scheduled one, is not subject to its topic's settings.
        let messages = work.messages.iter().map(|message| match owner.via.is_rocketmq() {
            true => self.on_topic(*owner, Operation::Write, &message.topic),
            false => self.on_message(*owner, message, &work.messages),
        });
        let commits = work.commits.iter().map(|(group, it)| self.on_commit(*owner, group, &it.topic, it.partition));
        let is_lost = Truth::any(work.verdicts.iter().map(|(lease, _)| !self.is_held(*lease)));
        messages.chain(commits).fold(Objections::default().add(Reason::Lost, is_lost), Objections::and)
    }

    /// Expects a transaction's records in their logs. Those of one that fails may be there too, but stay hidden.
    fn write(&mut self, id: TransactionId, is_required: bool) {
        let Transaction { owner, work, began_ms, .. } = self.transactions[id].clone();
        for message in
            work.messages.iter().filter(|message| self.topics.contains_key(&message.topic)).collect::<Vec<_>>()
        {
            let mut arrival = Arrival { is_required, ..self.arrival_of(owner, message) };
            // The store time of a RocketMQ message is that of its commit.
            arrival.timestamp.take_if(|_| owner.via.is_rocketmq());
            arrival.timestamp = arrival.timestamp.map(|it| it.union(Window::at(began_ms.min(it.earliest))));
            if owner.via.is_rocketmq() {
                // A half message is copied after the commit, and takes no marker.
                arrival.source = Source::Copy;
            } else if arrival.source == Source::Producer {
                arrival.transaction = Some(id);
            }
            if is_required || arrival.transaction.is_some() {
                self.arrivals.push(arrival);
            }
        }
    }

    /// Judges the end of a transaction.
    pub fn end(&mut self, id: TransactionId, ending: Ending, answer: &Answer) -> Result<()> {
        let Transaction { owner, work, may_have_failed, .. } = self.transactions[id].clone();
        // A topic that gets another's dead letters needs further rights. Without them, no verdict ends a lease.
        let mut topics = work.verdicts.iter().filter_map(|(lease, _)| Some(&self.leases.get(lease)?.topic));
        if topics.any(|topic| !self.allows_topic(owner.user, Operation::Read, topic)) {
            return Err(anyhow::anyhow!(super::logic::Undecidable));
        }

        let is_checked = ending == Ending::Commit && writes_at_commit(owner);
        let mut objections = if is_checked { self.on_work(id) } else { Objections::default() };
        if owner.via == Protocol::Amqp && is_checked && (may_have_failed || objections.refuses().is_possible()) {
            // JMS reports every failed commit as a rollback.
            objections = objections.add(Reason::Invalid, Truth::Maybe);
        }

        let is_committed = objections.judge(answer)?.is_some() && ending == Ending::Commit;
        if owner.via != Protocol::Kafka && ending == Ending::Commit {
            self.write(id, is_committed);
        }
        if !is_committed {
            // A native abort returns the jobs to its caller, and a lost lease costs the other jobs no attempt.

            let verdict = match (owner.via, ending, answer) {
                (Protocol::Native, Ending::Abort, _) => None,
                (_, _, Err(refusal)) if refusal.reason == Reason::Lost => Some(Verdict::Interrupt),

                (Protocol::Native | Protocol::Amqp, _, Err(_)) => Some(Verdict::Fail(None)),
                _ => Some(Verdict::Fail(Some(0))),
            };
            self.abort(id, verdict);
            return Ok(());
        }

        self.transactions[id].state = State::Committed;
        for (lease, verdict) in work.verdicts {
            self.apply(lease, verdict);
            self.leases.remove(&lease);
        }
        for (group, commit) in work.commits {
            // As in Kafka, the offset that was written last stays, whichever transaction commits last.
            let later = self.transactions[id + 1..].iter().filter(|later| later.state == State::Committed);
            let is_replaced = later.flat_map(|later| &later.work.commits).any(|(own_group, own)| {
                (own_group, &own.topic, own.partition) == (&group, &commit.topic, commit.partition)
            });
            if !is_replaced {
                self.store_commit(&group, commit);
                // The group's expiry counts from the time at which the offset was written.
                self.groups.get_mut(&group).unwrap().used.earliest = self.transactions[id].began_ms;
            }
        }
        Ok(())
    }

    /// Ends a transaction's leases with a verdict, or else lets them continue.
    fn abort(&mut self, id: TransactionId, verdict: Option<Verdict>) {
        self.transactions[id].state = State::Aborted;
        for (lease, _) in self.transactions[id].work.verdicts.clone() {
            self.leases.get_mut(&lease).unwrap().transaction = None;
            if let Some(verdict) = verdict {
                self.apply(lease, verdict);
                self.leases.remove(&lease);
            }
        }
    }

    /// Judges a list of the unfinished transactions of Kafka's clients. The others write only at their commits.
    pub fn list_transactions(&self, answer: &Answer<Vec<TransactionId>>) -> Result<()> {
        let mut open = self.open_transactions();
        open.retain(|id| self.transactions[*id].owner.via == Protocol::Kafka);
        ensure!(Objections::default().judge(answer)? == Some(&open), "the open transactions are {open:?}");
        Ok(())
    }

    /// Returns the topics that have records of open or aborted transactions, or may get some.
    pub fn topics_with_hidden_records(&self) -> Vec<String> {
        let is_hidden =
            |id: Option<TransactionId>| id.is_some_and(|id| self.transactions[id].state != State::Committed);
        let has_hidden = |(name, topic): &(&String, &super::topics::Topic)| {
            topic.partitions.iter().flat_map(|it| it.entries.values()).any(|entry| is_hidden(entry.transaction))
                || self
                    .arrivals
                    .iter()
                    .any(|arrival| arrival.topic == **name && arrival.is_required && arrival.transaction.is_some())
        };
        self.topics.iter().filter(has_hidden).map(|(name, _)| name.clone()).collect()
    }

    pub fn open_transactions(&self) -> Vec<TransactionId> {
        (0..self.transactions.len()).filter(|id| self.transactions[*id].state == State::Open).collect()
    }
}

fn writes_at_commit(owner: Caller) -> bool {
    matches!(owner.via, Protocol::Native | Protocol::Amqp)
}
