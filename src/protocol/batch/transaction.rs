//! Batches in transactions, and *markers*: the control batches with which a broker ends a transaction in a partition.

use super::{
    Batch, BatchError, Builder, Compression, Header, Producer,
    header::{CONTROL, TRANSACTIONAL},
};
use crate::types::{ProducerId, TransactionOutcome};

/// The keys of a marker's record: a version and a type, of 16 bits each.
const ABORT_KEY: [u8; 4] = [0, 0, 0, 0];
const COMMIT_KEY: [u8; 4] = [0, 0, 0, 1];
/// The value of a marker's record: a version, and a coordinator epoch that is not used.
const MARKER_VALUE: [u8; 6] = [0; 6];

impl Batch {
    /// Returns the batch as a part of this producer's transaction. Only header and checksum change.
    pub fn with_transactional_producer(&self, producer: Producer) -> Self {
        self.with_header(Header {
            attributes: self.header.attributes | TRANSACTIONAL,
            producer_id: producer.id.0,
            producer_epoch: producer.epoch.cast_signed(),
            base_sequence: producer.sequence.cast_signed(),
            ..self.header
        })
    }

    /// Like [`check_produced`](Self::check_produced), but also accepts a transactional batch that has a producer.
    pub fn check_produced_or_transactional(&self) -> Result<(), BatchError> {
        match self.header.disallowed_attributes() {
            TRANSACTIONAL if self.producer().is_some() => Ok(()),
            _ => self.check_produced(),
        }
    }

    /// Builds a marker; `timestamp` in milliseconds since 1970.
    pub fn marker(producer: ProducerId, epoch: u16, outcome: TransactionOutcome, timestamp: i64) -> Self {
        let key = match outcome {
            TransactionOutcome::Commit => &COMMIT_KEY,
            TransactionOutcome::Abort => &ABORT_KEY,
        };
        let mut builder = Builder::new(Compression::None);
        builder.push(timestamp.max(0), Some(key), Some(&MARKER_VALUE), &[]).expect("a marker fits into a batch");
        let batch = builder.build().expect("a marker fits into a batch");

        batch.with_header(Header {
            attributes: TRANSACTIONAL | CONTROL,
            producer_id: producer.0,
            producer_epoch: epoch.cast_signed(),
            ..batch.header
        })
    }

    /// Returns the outcome that a marker records; `None` for any other batch.
    pub fn marker_outcome(&self) -> Option<TransactionOutcome> {
        if !self.header.is_control() {
            return None;
        }
        let key = self.records().next()?.ok()?.key?;
        match <[u8; 4]>::try_from(&key[..]).ok()? {
            COMMIT_KEY => Some(TransactionOutcome::Commit),
            ABORT_KEY => Some(TransactionOutcome::Abort),
            _ => None,
        }
    }
}
