//! InitProducerId: assigns each idempotent producer an id that was never used before, and each producer of transactions
//! its next epoch.

use super::{
    client::Client,
    error::{ApiWithLimitedErrorCodes, ErrorCode},
    handler::SimpleHandler,
    transactions,
    wire::{InitProducerIdRequest, InitProducerIdResponse, message},
};
use highwater_protocol::{
    api::{InitProducer, InitTransactions, Message, ProducerReady},
    types::{ProducerId, security::Operation},
};

/// The first version that knows `ProducerFenced`.
const PRODUCER_FENCED_MIN_VERSION: i16 = 4;

impl SimpleHandler for InitProducerIdRequest {
    async fn handle(self, client: &Client, version: i16) -> InitProducerIdResponse {
        let error_response = |code: ErrorCode| {
            message!(InitProducerIdResponse { error_code: code.into(), producer_id: -1, producer_epoch: -1 })
        };
        if let Some(id) = &self.transactional_id {
            return match init_transactions(client, id, &self).await {
                Ok(ready) => {
                    message!(InitProducerIdResponse { producer_id: ready.producer.0, producer_epoch: ready.epoch })
                }
                Err(code) => error_response(transactions::for_version(code, version >= PRODUCER_FENCED_MIN_VERSION)),
            };
        }

        let _ = client.broker.enable_kafka_commands().await;
        match client.call_broker(InitProducer {}).await {
            Ok(Message::ProducerReady(ready)) => {
                message!(InitProducerIdResponse { producer_id: ready.producer.0, producer_epoch: ready.epoch })
            }
            Ok(_) => error_response(ErrorCode::UnknownServerError),
            Err(error) => error_response(ErrorCode::for_group(error).for_api(ApiWithLimitedErrorCodes::InitProducerId)),
        }
    }
}

async fn init_transactions(
    client: &Client,
    id: &str,
    request: &InitProducerIdRequest,
) -> Result<ProducerReady, ErrorCode> {
    let id = transactions::parse_id(client, Operation::Write, id).map_err(|error| error.0)?;
    let current = match (request.producer_id, request.producer_epoch) {
        (-1, -1) => None,
        (-1, _) | (_, -1) => return Err(ErrorCode::InvalidRequest),
        (producer, epoch) => Some((ProducerId(producer), epoch.cast_unsigned())),
    };
    transactions::check_coordinator(client, &id)?;

    let timeout_ms = u32::try_from(request.transaction_timeout_ms).unwrap_or(0);
    let ready = client.broker.init_transactions(InitTransactions { id, timeout_ms, current }).await;
    ready.map_err(|error| transactions::to_error_code(&error))
}
