//! The step before a Produce request's transactional batches are handed over: opening their transaction in the
//! partitions, with at most one request to its coordinator.

use super::{parse_producer, to_error_code};
use crate::kafka::{
    client::Client,
    error::{ApiError, ErrorCode, ErrorScope},
    wire::{ProduceRequest, produce_request::TopicProduceData},
};
use highwater_broker::operations::Enlistment;
use highwater_protocol::{
    api::Code,
    batch::{Batch, Header},
    types::{TopicId, TopicPartition},
};

/// The first version that knows `TransactionAbortable`.
const ABORTABLE_MIN_VERSION: i16 = 11;
/// The first version that adds partitions to the transaction.
const ENLISTING_MIN_VERSION: i16 = 12;

/// The result of [`enlist`]: the producer id and epoch for which the partitions were enlisted.
pub(in crate::kafka) struct Enlisted(Result<Option<(i64, i16)>, ApiError>);

impl Enlisted {
    /// Checks that a batch of the request may be handed to its partition.
    pub(in crate::kafka) fn check(&self, batch: &Batch) -> Result<(), ApiError> {
        let header = batch.header();
        if !header.is_transactional() {
            return Ok(());
        }
        match self.0.clone()? {
            Some(producer) if producer == (header.producer_id, header.producer_epoch) => Ok(()),
            Some(_) => Err(ApiError(ErrorCode::InvalidProducerIdMapping, "batches of different producers".into())),
            None => Err(ApiError(
                ErrorCode::TransactionalIdAuthorizationFailed,
                "a transactional batch needs the request's transactional id".into(),
            )),
        }
    }
}

/// Enlists the partitions of a request's transactional batches. It leaves out those that this node does not serve,
/// whose batches get their own errors. `find_topic` looks up a topic to which the client may write.
pub(in crate::kafka) async fn enlist(
    client: &Client,
    version: i16,
    request: &ProduceRequest,
    find_topic: impl Fn(&TopicProduceData) -> Option<TopicId>,
) -> Enlisted {
    let Some(id) = &request.transactional_id else { return Enlisted(Ok(None)) };

    let mut sender = None;
    let mut partitions = Vec::new();
    for data in &request.topic_data {
        let Some(topic) = find_topic(data) else { continue };
        for data in &data.partition_data {
            let header = data.records.as_deref().and_then(|records| Header::read(records).ok());
            let Some(header) = header.filter(Header::is_transactional) else { continue };
            sender.get_or_insert((header.producer_id, header.producer_epoch));
            let partition = u32::try_from(data.index).ok().map(|partition| TopicPartition { topic, partition });
            partitions.extend(partition.filter(|partition| client.broker.leader_watermarks(*partition).is_ok()));
        }
    }

    let Some((producer, epoch)) = sender else { return Enlisted(Ok(None)) };
    let producer = match parse_producer(client, id, producer, epoch) {
        Ok(producer) => producer,
        Err(code) => return Enlisted(Err(ApiError(code, "the transactional id is invalid or not allowed".into()))),
    };
    let enlistment = if version >= ENLISTING_MIN_VERSION { Enlistment::Add } else { Enlistment::Verify };
    let enlisted = client.broker.enlist_partitions(&producer, &partitions, enlistment).await;

    Enlisted(enlisted.map(|()| sender).map_err(|error| {
        let code = match to_error_code(&error) {
            ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
            ErrorCode::InvalidTxnState if version >= ABORTABLE_MIN_VERSION => ErrorCode::TransactionAbortable,
            _ if error.code == Code::NotLeader => ErrorCode::from_broker(&error, ErrorScope::Partition),
            // All clients retry on this code, and assume that nothing was appended.
            _ if error.code.is_retriable() => ErrorCode::NotEnoughReplicas,
            code => code,
        };
        ApiError(code, error.message)
    }))
}
