//! Messages about transactions. A producer initializes its transactional id once. For each transaction it enlists
//! partitions, sends transactional batches and offsets, and ends the transaction, which gives it its next epoch.

use super::Commit;
use crate::types::{GroupName, ProducerId, TopicPartition, TransactionOutcome, TransactionalId, TransactionalProducer};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The feature level that transactions need.
pub const TRANSACTIONS_SINCE: u32 = 3;

/// Starts a producer of transactions: fences earlier ones with the same id, and aborts their open transaction. Any node
/// accepts it. The response is `ProducerReady`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitTransactions {
    /// The transactional id.
    #[serde(rename = "i")]
    pub id: TransactionalId,
    /// Time after its first enlistment at which a transaction is aborted, in milliseconds.
    #[serde(rename = "w", default)]
    pub timeout_ms: u32,
    /// The id and epoch of a running producer that wants a new epoch. The request fails if it has been fenced.
    #[serde(rename = "c", default)]
    pub current: Option<(ProducerId, u16)>,
}

/// Adds partitions that the responding node leads to the producer's transaction, which begins if necessary. They then
/// accept its transactional batches. The response is `Done`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnlistPartitions {
    /// The producer.
    #[serde(rename = "p")]
    pub producer: TransactionalProducer,
    /// The partitions.
    #[serde(rename = "l", default)]
    pub partitions: Vec<TopicPartition>,
}

/// Commits offsets if and when the producer's transaction commits. It goes to the consumer group's coordinator, and the
/// response is `Committed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitInTransaction {
    /// The producer.
    #[serde(rename = "p")]
    pub producer: TransactionalProducer,
    /// The offsets, and the member that owns their partitions.
    #[serde(rename = "c")]
    pub commit: Commit,
}

/// Commits or aborts the producer's transaction. Any node accepts it, and a retry gets the same response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndTransaction {
    /// The producer.
    #[serde(rename = "p")]
    pub producer: TransactionalProducer,
    /// Whether to commit or to abort.
    #[serde(rename = "o")]
    pub outcome: TransactionOutcome,
    /// Whether the response waits, for a few seconds at most, until all participants have applied the outcome.
    #[serde(rename = "w", default)]
    pub wait: bool,
}

/// Response to [`EndTransaction`]: the outcome is durable.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TransactionEnded {
    /// The producer id for the next transaction. It changes when the epochs are used up.
    #[serde(rename = "p", default)]
    pub producer: ProducerId,
    /// The epoch for the next transaction, whose sequence numbers begin at 0.
    #[serde(rename = "e", default)]
    pub epoch: u16,
    /// Whether all participants are known to have applied the outcome.
    #[serde(rename = "c", default)]
    pub is_complete: bool,
}

/// Requests transactional ids with the state of their transactions. Any node accepts it.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListTransactions {
    /// The one id to describe, with its participants; absent for a list without participants.
    #[serde(rename = "i", default)]
    pub id: Option<TransactionalId>,
    /// Whether the list includes ids that have no unfinished transaction.
    #[serde(rename = "a", default)]
    pub includes_idle: bool,
}

/// Response to [`ListTransactions`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TransactionList {
    /// The ids that the caller may describe, in order.
    #[serde(rename = "t", default)]
    pub transactions: Vec<TransactionDescription>,
    /// Whether ids were left out because the list is too long.
    #[serde(rename = "x", default)]
    pub is_truncated: bool,
}

/// A transactional id and its latest transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TransactionDescription {
    /// The transactional id.
    #[serde(rename = "i")]
    pub id: TransactionalId,
    /// The current producer id.
    #[serde(rename = "p", default)]
    pub producer: ProducerId,
    /// The current epoch.
    #[serde(rename = "e", default)]
    pub epoch: u16,
    /// The state of the latest transaction.
    #[serde(rename = "s")]
    pub state: TransactionState,
    /// Time after which a transaction is aborted, in milliseconds.
    #[serde(rename = "w", default)]
    pub timeout_ms: u32,
    /// When the latest transaction began, in milliseconds since 1970.
    #[serde(rename = "b", default)]
    pub started_ms: Option<u64>,
    /// The partitions of an unfinished transaction.
    #[serde(rename = "l", default)]
    pub partitions: Vec<TopicPartition>,
    /// The consumer groups of an unfinished transaction.
    #[serde(rename = "g", default)]
    pub groups: Vec<GroupName>,
}

impl TransactionDescription {
    #[doc(hidden)]
    pub fn new(id: TransactionalId, state: TransactionState) -> Self {
        Self {
            id,
            state,
            producer: ProducerId(0),
            epoch: 0,
            timeout_ms: 0,
            started_ms: None,
            partitions: Vec::new(),
            groups: Vec::new(),
        }
    }
}

/// The state of a transactional id's latest transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TransactionState {
    /// The producer has not begun a transaction yet.
    #[serde(rename = "e")]
    Empty,
    /// The transaction has no outcome yet.
    #[serde(rename = "o")]
    Open,
    /// The transaction is committed, but some participants have not applied that.
    #[serde(rename = "p")]
    Committing,
    /// The transaction is aborted, but some participants have not applied that.
    #[serde(rename = "q")]
    Aborting,
    /// All participants have applied the commit.
    #[serde(rename = "c")]
    Committed,
    /// All participants have applied the abort.
    #[serde(rename = "a")]
    Aborted,
}

impl TransactionState {
    /// Whether the transaction may still hold back readers.
    pub fn is_unfinished(self) -> bool {
        matches!(self, Self::Open | Self::Committing | Self::Aborting)
    }
}

impl fmt::Display for TransactionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Empty => "empty",
            Self::Open => "open",
            Self::Committing => "committing",
            Self::Aborting => "aborting",
            Self::Committed => "committed",
            Self::Aborted => "aborted",
        })
    }
}

/// Requests the oldest open transaction of a partition, which holds back its readers. It goes to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindBlockingTransaction {
    /// The partition.
    #[serde(rename = "p")]
    pub partition: TopicPartition,
}

/// Response to [`FindBlockingTransaction`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BlockingTransaction {
    /// The offset of the transaction's first record; absent if no open transaction has records in the partition.
    #[serde(rename = "o", default)]
    pub first_offset: Option<u64>,
    /// The transactional id, if the caller may describe it.
    #[serde(rename = "i", default)]
    pub id: Option<TransactionalId>,
}
