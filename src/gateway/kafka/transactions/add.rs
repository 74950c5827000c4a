//! AddPartitionsToTxn and AddOffsetsToTxn: add participants to a transaction, in Kafka's first protocol.

use super::{check_coordinator, for_version, parse_producer, to_error_code};
use crate::kafka::{
    client::Client,
    error::ErrorCode,
    group_id,
    handler::SimpleHandler,
    wire::{
        AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
        add_partitions_to_txn_response::{AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult},
        message,
    },
};
use highwater_broker::{operations::Participants, security::auth::Resource};
use highwater_protocol::types::{TransactionalProducer, security::Operation};

/// The first version of both requests that knows `ProducerFenced`.
const PRODUCER_FENCED_MIN_VERSION: i16 = 2;

impl SimpleHandler for AddPartitionsToTxnRequest {
    async fn handle(self, client: &Client, version: i16) -> AddPartitionsToTxnResponse {
        let id = &self.v3_and_below_transactional_id;
        let producer = parse_producer(client, id, self.v3_and_below_producer_id, self.v3_and_below_producer_epoch);

        let mut participants = Participants::default();
        let mut has_errors = false;
        let mut topics = Vec::new();
        for topic in self.v3_and_below_topics {
            let mut results_by_partition = Vec::new();
            for partition_index in topic.partitions {
                let found = producer.as_ref().map_err(|code| *code).and_then(|_| {
                    let partition = client.resolve_partition(Operation::Write, &topic.name, partition_index)?;
                    client
                        .broker
                        .has_partition(partition)
                        .then_some(partition)
                        .ok_or(ErrorCode::UnknownTopicOrPartition)
                });
                participants.partitions.extend(found.ok());
                has_errors |= found.is_err();
                let partition_error_code = found.err().unwrap_or(ErrorCode::OperationNotAttempted).into();
                results_by_partition
                    .push(message!(AddPartitionsToTxnPartitionResult { partition_index, partition_error_code }));
            }
            topics.push(message!(AddPartitionsToTxnTopicResult { name: topic.name, results_by_partition }));
        }

        // All partitions are added, or none.
        if let Some(producer) = producer.ok().filter(|_| !has_errors && !participants.is_empty()) {
            let code = add(client, version, &producer, participants).await.err().unwrap_or(ErrorCode::None);
            let results = topics.iter_mut().flat_map(|topic| &mut topic.results_by_partition);
            results.for_each(|result| result.partition_error_code = code.into());
        }
        message!(AddPartitionsToTxnResponse { results_by_topic_v3_and_below: topics })
    }
}

impl SimpleHandler for AddOffsetsToTxnRequest {
    async fn handle(self, client: &Client, version: i16) -> AddOffsetsToTxnResponse {
        let added = async {
            let producer = parse_producer(client, &self.transactional_id, self.producer_id, self.producer_epoch)?;
            let group = group_id::parse(&self.group_id).map_err(|_| ErrorCode::InvalidGroupId)?;
            client.check(Operation::Read, Resource::Group(group.as_str())).map_err(|error| error.0)?;

            let mut participants = Participants::default();
            participants.groups.insert(group);
            add(client, version, &producer, participants).await
        };
        let code = added.await.err().unwrap_or(ErrorCode::None);
        message!(AddOffsetsToTxnResponse { error_code: code.into() })
    }
}

async fn add(
    client: &Client,
    version: i16,
    producer: &TransactionalProducer,
    participants: Participants,
) -> Result<(), ErrorCode> {
    check_coordinator(client, &producer.id)?;
    let added = client.broker.add_to_transaction(producer, participants).await;
    added.map_err(|error| for_version(to_error_code(&error), version >= PRODUCER_FENCED_MIN_VERSION))
}
