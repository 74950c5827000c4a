//! InitProducerId: assigns each idempotent producer an id that was never used before.

use super::{
    answer::Serve,
    client::Client,
    error::{About, Asked, ErrorCode},
    wire::{InitProducerIdRequest, InitProducerIdResponse, message},
};
use crate::api::{InitProducer, Message};

impl Serve for InitProducerIdRequest {
    async fn serve(self, client: &Client, _: i16) -> InitProducerIdResponse {
        let refused = |code: ErrorCode| {
            message!(InitProducerIdResponse { error_code: code.into(), producer_id: -1, producer_epoch: -1 })
        };
        if self.transactional_id.is_some() {
            return refused(ErrorCode::TransactionalIdAuthorizationFailed);
        }

        let _ = client.broker.enable_kafka_commands().await;
        match client.ask(InitProducer {}).await {
            Ok(Message::ProducerReady(ready)) => {
                message!(InitProducerIdResponse { producer_id: ready.producer.0, producer_epoch: ready.epoch })
            }
            Ok(_) => refused(ErrorCode::UnknownServerError),
            Err(error) => refused(ErrorCode::of(&error, About::Group).for_who(Asked::InitProducerId)),
        }
    }
}
