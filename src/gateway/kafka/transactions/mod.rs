//! Kafka's requests about transactions, in both protocols. In the first, a producer adds each partition and consumer
//! group to its transaction with a request of its own. In the second (KIP-890), Produce and TxnOffsetCommit do that, and
//! EndTxn issues a new epoch. The versions of these requests tell which one a client speaks.

mod add;
mod admin;
mod end_txn;
mod offsets;
pub(super) mod produce;

use super::{
    client::Client,
    error::{ApiError, ErrorCode, ErrorScope},
};
use highwater_protocol::{
    api::{self, Code, Refused},
    types::{ProducerId, TransactionalId, TransactionalProducer, security::Operation},
};

/// Parses a transactional id, and checks the client's right to it.
pub(super) fn parse_id(client: &Client, operation: Operation, id: &str) -> Result<TransactionalId, ApiError> {
    let id = id.parse::<TransactionalId>().map_err(|error| ApiError(ErrorCode::InvalidRequest, error.to_string()))?;
    let checked = client.broker.check_transactional_id(operation, &id);
    checked.map(|()| id).map_err(|error| ApiError(to_error_code(&error), error.message))
}

/// Builds the identity of the producer that sends a request.
fn parse_producer(client: &Client, id: &str, producer: i64, epoch: i16) -> Result<TransactionalProducer, ErrorCode> {
    let id = parse_id(client, Operation::Write, id).map_err(|error| error.0)?;
    // No producer has the epoch that a negative one becomes.
    Ok(TransactionalProducer { id, producer: ProducerId(producer), epoch: epoch.cast_unsigned() })
}

/// Sends a client that addresses a transactional id's coordinator away from other nodes, which would only forward.
pub(super) fn check_coordinator(client: &Client, id: &TransactionalId) -> Result<(), ErrorCode> {
    let is_here = client.broker.transaction_coordinator(id) == Some(client.broker.node());
    if is_here { Ok(()) } else { Err(ErrorCode::NotCoordinator) }
}

/// Maps the error of a request that involves a transaction coordinator to Kafka's error code.
pub(super) fn to_error_code(error: &Refused) -> ErrorCode {
    match error.error_code() {
        api::ErrorCode::INVALID_TRANSACTION_STATE | api::ErrorCode::NOT_ENLISTED => ErrorCode::InvalidTxnState,
        api::ErrorCode::TRANSACTION_ENDING => ErrorCode::ConcurrentTransactions,
        api::ErrorCode::UNKNOWN_TRANSACTIONAL_ID => ErrorCode::InvalidProducerIdMapping,
        api::ErrorCode::INVALID_TRANSACTION_TIMEOUT => ErrorCode::InvalidTransactionTimeout,
        api::ErrorCode::TOPIC_DENIED => ErrorCode::TopicAuthorizationFailed,
        api::ErrorCode::GROUP_DENIED => ErrorCode::GroupAuthorizationFailed,
        _ => match error.code {
            Code::ProducerFenced => ErrorCode::ProducerFenced,
            Code::Denied => ErrorCode::TransactionalIdAuthorizationFailed,
            // On this code clients look for the coordinator again, which may have moved.
            Code::NotReady | Code::DiskFull => ErrorCode::CoordinatorNotAvailable,
            _ => ErrorCode::from_broker(error, ErrorScope::Group),
        },
    }
}

/// Replaces `ProducerFenced` for a request whose version predates that code.
pub(super) fn for_version(code: ErrorCode, knows_producer_fenced: bool) -> ErrorCode {
    if code == ErrorCode::ProducerFenced && !knows_producer_fenced { ErrorCode::InvalidProducerEpoch } else { code }
}
