//! EndTxn: commits or aborts a transaction. As in Kafka, the response does not wait for the markers.

use super::{check_coordinator, for_version, parse_producer, to_error_code};
use crate::kafka::{
    client::Client,
    error::ErrorCode,
    handler::SimpleHandler,
    wire::{EndTxnRequest, EndTxnResponse, message},
};
use highwater_broker::operations::TransactionProtocol;
use highwater_protocol::{api, types::TransactionOutcome};

/// The first version that knows `ProducerFenced`.
const PRODUCER_FENCED_MIN_VERSION: i16 = 2;
/// The first version whose response has a new epoch.
const NEW_EPOCH_MIN_VERSION: i16 = 5;

impl SimpleHandler for EndTxnRequest {
    async fn handle(self, client: &Client, version: i16) -> EndTxnResponse {
        match end(client, version, &self).await {
            Ok(ended) if version >= NEW_EPOCH_MIN_VERSION => {
                message!(EndTxnResponse { producer_id: ended.producer.0, producer_epoch: ended.epoch.cast_signed() })
            }
            Ok(_) => EndTxnResponse::default(),
            Err(code) => {
                message!(EndTxnResponse {
                    error_code: for_version(code, version >= PRODUCER_FENCED_MIN_VERSION).into()
                })
            }
        }
    }
}

async fn end(client: &Client, version: i16, request: &EndTxnRequest) -> Result<api::TransactionEnded, ErrorCode> {
    let producer = parse_producer(client, &request.transactional_id, request.producer_id, request.producer_epoch)?;
    check_coordinator(client, &producer.id)?;

    let outcome = if request.committed { TransactionOutcome::Commit } else { TransactionOutcome::Abort };
    let protocol = match version {
        ..NEW_EPOCH_MIN_VERSION => TransactionProtocol::EpochPerProducer,
        NEW_EPOCH_MIN_VERSION.. => TransactionProtocol::EpochPerTransaction,
    };
    let ended = client.broker.end_transaction(api::EndTransaction { producer, outcome, wait: false }, protocol).await;
    ended.map_err(|error| to_error_code(&error))
}
