//! The states of a delivery, and the messages that control transactions.

use super::{
    Error,
    codec::{Described, Encode, List, Reader, Value, Writer, descriptor},
    condition,
};
use bytes::Bytes;

/// The receiver's final decision on a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Accepted,
    Rejected(Option<Box<Error>>),
    Released,
    Modified {
        delivery_failed: bool,
        undeliverable_here: bool,
    },
    /// The response to [`Control::Declare`], with the new transaction's id.
    Declared(Bytes),
}

impl Outcome {
    pub(crate) fn rejected(error: Error) -> Self {
        Self::Rejected(Some(Box::new(error)))
    }

    pub(super) fn decode(value: Value<'_>) -> Result<Self, Error> {
        let (descriptor, mut fields) = List::described(value)?;
        Ok(match descriptor {
            descriptor::ACCEPTED => Self::Accepted,
            descriptor::REJECTED => Self::Rejected(fields.nested(Error::decode)?.map(Box::new)),
            descriptor::RELEASED => Self::Released,
            descriptor::MODIFIED => Self::Modified {
                delivery_failed: fields.or_default("delivery-failed")?,
                undeliverable_here: fields.or_default("undeliverable-here")?,
            },
            descriptor::DECLARED => Self::Declared(transaction_id(&mut fields)?),
            _ => return Err(Error::malformed("unknown outcome")),
        })
    }
}

impl Encode for Outcome {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Accepted => writer.composite(descriptor::ACCEPTED, &[]),
            Self::Rejected(error) => writer.composite(descriptor::REJECTED, &[error]),
            Self::Released => writer.composite(descriptor::RELEASED, &[]),
            Self::Modified { delivery_failed, undeliverable_here } => {
                writer.composite(descriptor::MODIFIED, &[delivery_failed, undeliverable_here]);
            }
            Self::Declared(transaction) => writer.composite(descriptor::DECLARED, &[transaction]),
        }
    }
}

/// The state of a delivery. The default is no state, which also stands for `received`: links are not resumed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeliveryState {
    pub(crate) outcome: Option<Outcome>,
    pub(crate) transaction: Option<Bytes>,
}

impl DeliveryState {
    pub(super) fn decode(value: Value<'_>) -> Result<Self, Error> {
        Ok(match List::described(value)? {
            (descriptor::RECEIVED, _) => Self::default(),
            (descriptor::TRANSACTIONAL_STATE, mut fields) => {
                Self { transaction: Some(transaction_id(&mut fields)?), outcome: fields.nested(Outcome::decode)? }
            }
            _ => Self { outcome: Some(Outcome::decode(value)?), transaction: None },
        })
    }
}

impl Encode for DeliveryState {
    fn encode(&self, writer: &mut Writer) {
        match &self.transaction {
            Some(transaction) => writer.composite(descriptor::TRANSACTIONAL_STATE, &[transaction, &self.outcome]),
            None => writer.put(&self.outcome),
        }
    }
}

fn transaction_id(fields: &mut List<'_>) -> Result<Bytes, Error> {
    const BYTES_MAX: usize = 32;
    let id: Bytes = fields.required("txn-id")?;
    if id.len() <= BYTES_MAX { Ok(id) } else { Err(Error::malformed("a transaction id is longer than 32 bytes")) }
}

/// A message to the transaction coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    Declare,
    /// Commits the transaction, or rolls it back if `fail` is set.
    Discharge {
        transaction: Bytes,
        fail: bool,
    },
}

impl Control {
    /// Decodes the payload of a message.
    pub(crate) fn decode(payload: &[u8]) -> Result<Self, Error> {
        let mut sections = Reader::new(payload);
        let body = loop {
            if let Value::Described(body @ Described { descriptor: descriptor::VALUE, .. }) = sections.value()? {
                break body.value()?;
            }
        };

        match List::described(body)? {
            (descriptor::DECLARE, mut fields) => match fields.value()? {
                Value::Null => Ok(Self::Declare),
                _ => Err(Error::new(
                    condition::NOT_IMPLEMENTED,
                    "distributed (XA) transactions are not supported; use a local transaction",
                )),
            },
            (descriptor::DISCHARGE, mut fields) => {
                Ok(Self::Discharge { transaction: transaction_id(&mut fields)?, fail: fields.or_default("fail")? })
            }
            _ => Err(Error::malformed("a message to the coordinator is neither `declare` nor `discharge`")),
        }
    }

    /// Encodes the payload of a message.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut writer = Writer::default();
        writer.descriptor(descriptor::VALUE);
        match self {
            Self::Declare => writer.composite(descriptor::DECLARE, &[]),
            Self::Discharge { transaction, fail } => writer.composite(descriptor::DISCHARGE, &[transaction, fail]),
        }
        writer.0.into()
    }
}
