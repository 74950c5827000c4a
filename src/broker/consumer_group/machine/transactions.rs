//! A coordinator's two parts in transactions: it decides those of its transactional ids, and it *stages* the offsets
//! that any transaction commits for its consumer groups. The commands need feature level 3.
//!
//! **Invariant:** a staged offset belongs to an open transaction, and becomes the committed one only by its marker.

use super::{CommitOffset, CoordinatorMachine, GroupType, Rejection, Reply};
use crate::transaction::machine::{
    self as transaction, Coordinator, Marker, MarkerEffect, Participant, ProducerRecord, Ticket,
};
use highwater_protocol::{
    limits,
    types::{
        Generation, GroupName, MemberId, ProducerId, TopicPartition, TransactionOutcome, TransactionalId, decode,
        encode,
    },
};
use highwater_raft::machine::{Command as Raw, EntryContext};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

/// Number that identifies every [`TransactionCommand`] in the log.
pub const TRANSACTION: u8 = 20;

/// The bytes that a staged offset counts for, apart from its metadata.
const STAGED_OFFSET_BYTES: usize = 128;

/// A command about transactions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionCommand {
    /// A command about one of this coordinator's transactional ids.
    #[serde(rename = "c")]
    Coordinate(transaction::Command),
    /// See [`StageOffsets`].
    #[serde(rename = "s")]
    Stage(StageOffsets),
    /// Commits or discards the offsets that a transaction has staged here.
    #[serde(rename = "m")]
    Resolve(Marker),
    /// Forgets the last markers of the producers that have been idle since this time, in milliseconds since 1970. It
    /// needs [`limits::FORGET_PRODUCERS_SINCE`].
    #[serde(rename = "f")]
    ForgetProducers(u64),
}

impl TransactionCommand {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Raw {
        Raw { kind: TRANSACTION, body: encode(self) }
    }
}

/// Stores offsets that a transaction will commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageOffsets {
    /// The consumer group's ticket.
    #[serde(rename = "t")]
    pub ticket: Ticket,
    /// The consumer group; created if it does not exist and no member is named.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// The native member that must own the partitions, with the newest generation that it knows and the commit's
    /// [sequence number](super::Commit::sequence). Without one, the group must have no native members.
    #[serde(rename = "m", default)]
    pub member: Option<(MemberId, Generation, u64)>,
    /// The offsets.
    #[serde(rename = "o", default)]
    pub offsets: Vec<CommitOffset>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StagedOffset {
    #[serde(rename = "p")]
    producer: ProducerId,
    #[serde(rename = "o")]
    offset: CommitOffset,
    /// Whether an offset that was sent later has been committed. As in Kafka, that one stays.
    #[serde(rename = "s", default)]
    is_superseded: bool,
}

impl StagedOffset {
    fn bytes(&self) -> usize {
        STAGED_OFFSET_BYTES + self.offset.metadata.len()
    }
}

type OffsetKey = (GroupName, TopicPartition);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Transactions {
    coordinator: Coordinator,
    participant: Participant,
    /// The staged offsets of each partition, oldest first, and at most one of each producer.
    staged: BTreeMap<OffsetKey, Vec<StagedOffset>>,
    /// The keys under which each producer has staged offsets; derived from `staged`.
    keys: BTreeMap<ProducerId, BTreeSet<OffsetKey>>,
    /// Derived from `staged`.
    staged_bytes: usize,
}

/// [`Transactions`] in a checkpoint.
#[derive(Serialize, Deserialize)]
struct StoredTransactions<'a> {
    #[serde(rename = "c", default)]
    records: Cow<'a, BTreeMap<TransactionalId, ProducerRecord>>,
    #[serde(rename = "p", default)]
    participant: Cow<'a, Participant>,
    #[serde(rename = "s", default)]
    staged: Vec<(GroupName, StagedOffset)>,
}

impl Serialize for Transactions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut staged = Vec::new();
        for ((group, _), offsets) in &self.staged {
            staged.extend(offsets.iter().map(|offset| (group.clone(), offset.clone())));
        }
        let records = Cow::Borrowed(self.coordinator.records());
        StoredTransactions { records, participant: Cow::Borrowed(&self.participant), staged }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Transactions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = StoredTransactions::deserialize(deserializer)?;
        let mut transactions = Self {
            coordinator: Coordinator::from_records(stored.records.into_owned()),
            participant: stored.participant.into_owned(),
            ..Self::default()
        };
        stored.staged.into_iter().for_each(|(group, offset)| transactions.stage(group, offset));
        Ok(transactions)
    }
}

impl Transactions {
    pub(super) fn is_empty(&self) -> bool {
        self.coordinator.records().is_empty() && self.participant.is_unused() && self.staged.is_empty()
    }

    fn stage(&mut self, group: GroupName, offset: StagedOffset) {
        let key = (group, offset.offset.partition);
        if !self.keys.entry(offset.producer).or_default().insert(key.clone()) {
            self.unstage(&key, offset.producer, TransactionOutcome::Abort);
        }
        self.staged_bytes += offset.bytes();
        self.staged.entry(key).or_default().push(offset);
    }

    /// Removes a producer's staged offset, and returns it if it is to be committed.
    fn unstage(&mut self, key: &OffsetKey, producer: ProducerId, outcome: TransactionOutcome) -> Option<CommitOffset> {
        let offsets = self.staged.get_mut(key)?;
        let position = offsets.iter().position(|offset| offset.producer == producer)?;
        let removed = offsets.remove(position);
        self.staged_bytes -= removed.bytes();

        let is_committed = outcome == TransactionOutcome::Commit && !removed.is_superseded;
        offsets[..position].iter_mut().for_each(|earlier| earlier.is_superseded |= is_committed);
        if offsets.is_empty() {
            self.staged.remove(key);
        }
        is_committed.then_some(removed.offset)
    }

    /// Returns the number of partitions with staged offsets.
    pub(super) fn staged_count(&self) -> usize {
        self.staged.len()
    }

    /// Whether each staged offset belongs to an open transaction, and the derived fields agree with them.
    pub(super) fn is_consistent(&self) -> bool {
        let staged = || self.staged.iter().flat_map(|(key, offsets)| offsets.iter().map(move |offset| (key, offset)));
        let is_owned = |(key, offset): (&OffsetKey, &StagedOffset)| {
            self.participant.open().contains_key(&offset.producer)
                && self.keys.get(&offset.producer).is_some_and(|keys| keys.contains(key))
        };
        staged().all(is_owned) && staged().map(|(_, offset)| offset.bytes()).sum::<usize>() == self.staged_bytes
    }

    /// Records that an offset was committed outside a transaction, which overrides the staged ones up to `offset_max`.
    pub(super) fn supersede(&mut self, group: &GroupName, partition: TopicPartition, offset_max: u64) {
        if !self.staged.is_empty() {
            let offsets = self.staged.get_mut(&(group.clone(), partition));
            offsets.into_iter().flatten().for_each(|staged| staged.is_superseded |= staged.offset.offset <= offset_max);
        }
    }
}

impl CoordinatorMachine {
    /// Returns the state of this coordinator's transactional ids.
    pub fn transactional_ids(&self) -> &BTreeMap<TransactionalId, ProducerRecord> {
        self.transactions.coordinator.records()
    }

    /// Returns the transactions that have sent offsets to this coordinator, and whose marker has not arrived.
    pub fn staging_transactions(&self) -> impl Iterator<Item = &Ticket> {
        self.transactions.participant.open().values().map(|open| &open.ticket)
    }

    /// Whether [`TransactionCommand::ForgetProducers`] would forget any.
    pub fn has_idle_producers(&self, before_ms: u64) -> bool {
        self.transactions.participant.has_idle(before_ms)
    }

    /// Whether an open transaction may still change a group's offset in a partition.
    pub fn is_offset_unstable(&self, group: &GroupName, partition: TopicPartition) -> bool {
        !self.transactions.staged.is_empty() && self.transactions.staged.contains_key(&(group.clone(), partition))
    }

    /// Returns the partitions in which a group's offsets [are unstable](Self::is_offset_unstable).
    pub fn unstable_partitions(&self, group: &GroupName) -> Vec<TopicPartition> {
        let first = (group.clone(), TopicPartition { topic: Default::default(), partition: 0 });
        let keys = self.transactions.staged.range(first..).map(|(key, _)| key);
        keys.take_while(|(name, _)| name == group).map(|(_, partition)| *partition).collect()
    }

    pub(super) fn apply_transaction_command(&mut self, at: EntryContext, raw: &Raw) -> Result<Reply, Rejection> {
        let command =
            decode(&raw.body).map_err(|error| Rejection::Malformed { kind: raw.kind, reason: error.to_string() });
        match command? {
            TransactionCommand::Coordinate(command) => {
                Ok(Reply::Transaction(self.transactions.coordinator.apply(command, at.stamp_ms)))
            }
            TransactionCommand::Stage(stage) => self.stage_offsets(stage, at.stamp_ms),
            TransactionCommand::Resolve(marker) => Ok(Reply::Resolved { committed: self.resolve_offsets(&marker) }),
            TransactionCommand::ForgetProducers(before_ms) => {
                self.transactions.participant.forget_idle(before_ms);
                Ok(Reply::Transaction(Ok(transaction::Reply::Done)))
            }
        }
    }

    fn stage_offsets(&mut self, command: StageOffsets, stamp_ms: u64) -> Result<Reply, Rejection> {
        let StageOffsets { ticket, group: name, member, offsets } = command;
        let bytes: usize = offsets.iter().map(|offset| STAGED_OFFSET_BYTES + offset.metadata.len()).sum();
        let lengths = offsets.iter().map(|offset| (offset.partition, offset.metadata.len()));
        if self.transactions.staged_bytes + bytes > limits::STAGED_OFFSET_BYTES_MAX
            || !self.has_room_for_metadata(&name, lengths)
        {
            return Ok(Reply::Transaction(Err(transaction::Rejection::Full)));
        }
        match &member {
            Some((member, _, sequence)) => {
                // An earlier commit of the member that is still on its way must not move the offsets back.
                if let Some(member) = self.group_with_member(&name, member)?.members.get_mut(member) {
                    member.last_commit_sequence = member.last_commit_sequence.max(*sequence);
                }
            }
            None => {
                self.ensure_group(&name, None)?;
                // The leader has validated a Kafka member.
                match self.groups.get(&name) {
                    Some(group) if group.group_type() == GroupType::Share => {
                        return Err(Rejection::WrongGroupType { group: name, found: GroupType::Share.name() });
                    }
                    Some(group) if group.kafka_members().next().is_some() => {}
                    _ => self.ensure_empty(&name)?,
                }
            }
        }

        let producer = ticket.producer.producer;
        if !self.transactions.participant.begin(ticket) {
            return Ok(Reply::Transaction(Err(transaction::Rejection::NotEnlisted)));
        }

        let mut rejected = Vec::new();
        for (index, offset) in (0u32..).zip(offsets) {
            let check_ownership = |()| match member.as_ref().zip(self.groups.get(&name)) {
                Some(((member, generation, _), group)) => group.check_ownership(member, *generation, offset.partition),
                None => Ok(()),
            };
            match self.validate_offset(&offset).and_then(check_ownership) {
                Ok(()) => {
                    self.transactions.stage(name.clone(), StagedOffset { producer, offset, is_superseded: false })
                }
                Err(rejection) => rejected.push((index, rejection)),
            }
        }

        if let Some(group) = self.groups.get_mut(&name) {
            group.last_used_ms = group.last_used_ms.max(stamp_ms);
        }
        Ok(Reply::Committed { rejected })
    }

    fn resolve_offsets(&mut self, marker: &Marker) -> Vec<(GroupName, CommitOffset)> {
        let mut committed = Vec::new();
        let MarkerEffect::Ended(_) = self.transactions.participant.end(marker) else { return committed };
        for key in self.transactions.keys.remove(&marker.producer).unwrap_or_default() {
            // The topic or the group may have been deleted meanwhile.
            let offset = self.transactions.unstage(&key, marker.producer, marker.outcome);
            let Some((offset, group)) = offset.zip(self.groups.get_mut(&key.0)) else { continue };
            if self.retained_topics.contains_key(&offset.partition.topic) {
                group.retained.entry(offset.partition).or_default().commit(offset);
            } else if self.validate_offset(&offset).is_ok()
                && let Some(group) = self.groups.get_mut(&key.0)
            {
                let progress = group.progress.entry(offset.partition).or_default();
                self.metadata_bytes -= progress.metadata_bytes();
                progress.commit(offset.clone());
                self.metadata_bytes += progress.metadata_bytes();
                committed.push((key.0, offset));
            }
        }
        committed
    }
}
