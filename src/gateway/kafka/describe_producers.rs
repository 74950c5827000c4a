//! DescribeProducers: the idempotent producers that a partition remembers.

use super::{
    client::{Client, to_kafka_offset},
    error::ErrorCode,
    handler::SimpleHandler,
    wire::{
        DescribeProducersRequest, DescribeProducersResponse, Uuid,
        describe_producers_response::{PartitionResponse, ProducerState, TopicResponse},
        message,
    },
};
use highwater_protocol::types::security::Operation;
use std::collections::BTreeSet;

impl SimpleHandler for DescribeProducersRequest {
    async fn handle(self, client: &Client, _: i16) -> DescribeProducersResponse {
        let mut topics = Vec::new();
        let mut seen = BTreeSet::new();
        for mut topic in self.topics {
            topic.partition_indexes.retain(|index| seen.insert((topic.name.clone(), *index)));
            let mut partitions = Vec::new();
            for partition_index in topic.partition_indexes {
                let found = active_producers_of(client, &topic.name, partition_index).await;
                partitions.push(match found {
                    Ok(active_producers) => message!(PartitionResponse { partition_index, active_producers }),
                    Err(code) => message!(PartitionResponse { partition_index, error_code: code.into() }),
                });
            }
            topics.push(message!(TopicResponse { name: topic.name, partitions }));
        }
        message!(DescribeProducersResponse { topics })
    }
}

async fn active_producers_of(client: &Client, topic: &str, partition: i32) -> Result<Vec<ProducerState>, ErrorCode> {
    if client.is_offsets_topic(topic, Uuid::ZERO) {
        return client.check_offsets_partition(Operation::Read, partition).map(|()| Vec::new());
    }

    let topic_partition = client.resolve_partition(Operation::Read, topic, partition)?;
    let found = client.broker.producers(topic_partition).await.map_err(ErrorCode::for_partition)?;
    let open = client.broker.open_transactions(topic_partition).await.map_err(ErrorCode::for_partition)?;
    let first_offset =
        |producer| open[open.binary_search_by_key(&producer, |it| it.ticket.producer.producer).ok()?].first_offset;

    let to_state = |(producer, last_timestamp_ms): (highwater_protocol::batch::Producer, u64)| {
        message!(ProducerState {
            producer_id: producer.id.0,
            producer_epoch: i32::from(producer.epoch),
            last_sequence: producer.sequence.cast_signed(),
            last_timestamp: i64::try_from(last_timestamp_ms).unwrap_or(i64::MAX),
            coordinator_epoch: -1,
            current_txn_start_offset: first_offset(producer.id).map_or(-1, to_kafka_offset),
        })
    };
    Ok(found.into_iter().map(to_state).collect())
}
