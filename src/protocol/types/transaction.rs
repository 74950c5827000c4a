//! The identities and outcomes of transactions.

use super::ProducerId;
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr, sync::Arc};

/// The name under which a producer runs transactions, one at a time. A producer that starts with an id fences earlier
/// ones. Any characters are allowed, as in Kafka.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TransactionalId(Arc<str>);

/// Error for a transactional id that is empty or too long.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid transactional id of {bytes} bytes: use 1 to {} bytes", TransactionalId::BYTES_MAX)]
#[non_exhaustive]
pub struct InvalidTransactionalId {
    /// Length of the rejected id.
    pub bytes: usize,
}

impl TransactionalId {
    /// Longest id, in bytes.
    pub const BYTES_MAX: usize = 1_024;
    /// Prefix of the random ids that clients generate. They need no ACL, and are forgotten soon after their last use.
    pub const GENERATED_PREFIX: &str = "__auto.";

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the id begins with [`GENERATED_PREFIX`](Self::GENERATED_PREFIX).
    pub fn is_generated(&self) -> bool {
        self.0.starts_with(Self::GENERATED_PREFIX)
    }
}

impl FromStr for TransactionalId {
    type Err = InvalidTransactionalId;

    fn from_str(text: &str) -> Result<Self, InvalidTransactionalId> {
        match text.len() {
            1..=Self::BYTES_MAX => Ok(Self(text.into())),
            bytes => Err(InvalidTransactionalId { bytes }),
        }
    }
}

impl TryFrom<String> for TransactionalId {
    type Error = InvalidTransactionalId;

    fn try_from(text: String) -> Result<Self, InvalidTransactionalId> {
        text.parse()
    }
}

impl From<TransactionalId> for String {
    fn from(id: TransactionalId) -> Self {
        id.as_str().to_owned()
    }
}

impl fmt::Display for TransactionalId {
    /// Writes the id with its control characters escaped.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.escape_debug().fmt(f)
    }
}

impl fmt::Debug for TransactionalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// A producer of transactions, as it identifies itself in each request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionalProducer {
    /// The transactional id.
    #[serde(rename = "i")]
    pub id: TransactionalId,
    /// The producer id that the coordinator has issued for `id`.
    #[serde(rename = "p")]
    pub producer: ProducerId,
    /// The epoch that the coordinator has issued last.
    #[serde(rename = "e", default)]
    pub epoch: u16,
}

/// How a transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionOutcome {
    /// All of its effects become visible.
    #[serde(rename = "c")]
    Commit,
    /// None of its effects become visible.
    #[serde(rename = "a")]
    Abort,
}

/// The extent of an aborted transaction in one partition. Batches of other producers may lie in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The transaction's producer.
    pub producer: ProducerId,
    /// The offset of its first record.
    pub first_offset: u64,
    /// The offset of its abort marker.
    pub marker_offset: u64,
}

impl AbortedTransaction {
    /// Whether the transactional batch of `producer` at `base_offset` belongs to this transaction.
    pub fn covers(&self, producer: ProducerId, base_offset: u64) -> bool {
        self.producer == producer && (self.first_offset..self.marker_offset).contains(&base_offset)
    }
}
