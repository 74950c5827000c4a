//! InitProducerId: assigns each idempotent producer an id that was never used before.

use super::{
    client::Client,
    error::{ApiWithLimitedErrorCodes, ErrorCode, ErrorScope},
    handler::SimpleHandler,
    wire::{InitProducerIdRequest, InitProducerIdResponse, message},
};
use crate::api::{InitProducer, Message};

impl SimpleHandler for InitProducerIdRequest {
    async fn handle(self, client: &Client, _: i16) -> InitProducerIdResponse {
        let error_response = |code: ErrorCode| {
            message!(InitProducerIdResponse { error_code: code.into(), producer_id: -1, producer_epoch: -1 })
        };
        if self.transactional_id.is_some() {
            return error_response(ErrorCode::TransactionalIdAuthorizationFailed);
        }

        let _ = client.broker.enable_kafka_commands().await;
        match client.call_broker(InitProducer {}).await {
            Ok(Message::ProducerReady(ready)) => {
                message!(InitProducerIdResponse { producer_id: ready.producer.0, producer_epoch: ready.epoch })
            }
            Ok(_) => error_response(ErrorCode::UnknownServerError),
            Err(error) => error_response(
                ErrorCode::from_broker(&error, ErrorScope::Group).for_api(ApiWithLimitedErrorCodes::InitProducerId),
            ),
        }
    }
}
