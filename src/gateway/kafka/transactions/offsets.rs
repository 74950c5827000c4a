//! TxnOffsetCommit: sends offsets that a transaction will commit to their consumer group's coordinator.

use super::{parse_producer, to_error_code};
use crate::kafka::{
    client::{Client, group_error_code, member_identity},
    error::{ErrorCode, ErrorScope},
    group_id,
    handler::SimpleHandler,
    wire::{
        TxnOffsetCommitRequest, TxnOffsetCommitResponse, message,
        txn_offset_commit_request::TxnOffsetCommitRequestPartition,
        txn_offset_commit_response::{TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic},
    },
};
use highwater_broker::operations::{
    Enlistment,
    classic::{KafkaOptions, MemberIdentity},
};
use highwater_protocol::{
    api, limits,
    types::{Generation, TopicId, TopicPartition, TransactionalProducer, security::Operation},
};

/// The first version that knows `TransactionAbortable`.
const ABORTABLE_MIN_VERSION: i16 = 4;
/// The first version that adds the consumer group to the transaction.
const ENLISTING_MIN_VERSION: i16 = 5;

impl SimpleHandler for TxnOffsetCommitRequest {
    async fn handle(self, client: &Client, version: i16) -> TxnOffsetCommitResponse {
        let sender = parse_producer(client, &self.transactional_id, self.producer_id, self.producer_epoch);
        let sender = sender.and_then(|producer| {
            let generation = self.generation_id_or_member_epoch;
            Ok((
                producer,
                member_identity(client, &self.group_id, &self.member_id, self.group_instance_id, generation)?,
            ))
        });

        let mut topics = Vec::new();
        let mut offsets = Vec::new();
        let mut places = Vec::new();
        for topic in self.topics {
            let id = sender.as_ref().map_err(|code| *code).and_then(|(_, member)| {
                let id = client.topic_by_name(Operation::Read, &topic.name).map_err(|error| error.0)?;
                if client.broker.has_queue(id, &member.group) { Err(ErrorCode::InvalidGroupId) } else { Ok(id) }
            });

            let mut partitions = Vec::new();
            for partition in topic.partitions {
                let partition_index = partition.partition_index;
                let code = match id.and_then(|id| to_commit_offset(client, id, partition)) {
                    Ok(Some(offset)) => {
                        offsets.push(offset);
                        places.push((topics.len(), partitions.len()));
                        ErrorCode::None
                    }
                    Ok(None) => ErrorCode::None,
                    Err(code) => code,
                };
                partitions
                    .push(message!(TxnOffsetCommitResponsePartition { partition_index, error_code: code.into() }));
            }
            topics.push(message!(TxnOffsetCommitResponseTopic { name: topic.name, partitions }));
        }

        if let Some((producer, member)) = sender.ok().filter(|_| !offsets.is_empty()) {
            let mut set_error_code = |(topic, partition): (usize, usize), code: ErrorCode| {
                topics[topic].partitions[partition].error_code = code.into();
            };
            let group = member.group.clone();
            match stage(client, version, producer, member, offsets).await {
                Ok(committed) => {
                    // The offsets are stored either way, and the group's next commit tries again.
                    let options =
                        KafkaOptions { id: group_id::id_to_store(&self.group_id, &group), ..Default::default() };
                    let _ = client.broker.set_kafka_options(group, options).await;
                    for (index, error) in committed.errors {
                        let code = ErrorCode::from_broker(&error, ErrorScope::Partition);
                        places.get(index as usize).into_iter().for_each(|place| set_error_code(*place, code));
                    }
                }
                Err(code) => places.into_iter().for_each(|place| set_error_code(place, code)),
            }
        }
        message!(TxnOffsetCommitResponse { topics })
    }
}

/// Converts an offset; `None` for a negative one, which stands for no offset.
fn to_commit_offset(
    client: &Client,
    topic: TopicId,
    requested: TxnOffsetCommitRequestPartition,
) -> Result<Option<api::CommitOffset>, ErrorCode> {
    let exists = |partition: &u32| client.broker.has_partition(TopicPartition { topic, partition: *partition });
    let partition =
        u32::try_from(requested.partition_index).ok().filter(exists).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let metadata = requested.committed_metadata.unwrap_or_default().into_string();
    if metadata.len() > limits::COMMIT_METADATA_BYTES_MAX as usize {
        return Err(ErrorCode::OffsetMetadataTooLarge);
    }

    let leader_epoch = u64::try_from(requested.committed_leader_epoch).unwrap_or(0);
    let offset = u64::try_from(requested.committed_offset).ok();
    Ok(offset.map(|offset| api::CommitOffset { topic, partition, offset, leader_epoch, metadata }))
}

async fn stage(
    client: &Client,
    version: i16,
    producer: TransactionalProducer,
    member: MemberIdentity,
    offsets: Vec<api::CommitOffset>,
) -> Result<api::Committed, ErrorCode> {
    let group = member.group.clone();
    let commit = api::Commit { group, member: None, generation: Generation::default(), sequence: 0, offsets };
    let enlistment = if version >= ENLISTING_MIN_VERSION { Enlistment::Add } else { Enlistment::Verify };

    match client
        .broker
        .commit_in_transaction(api::CommitInTransaction { producer, commit }, Some(member), enlistment)
        .await
    {
        Ok(Ok(committed)) => Ok(committed),
        Ok(Err(error)) => Err(ErrorCode::from(&error)),
        Err(error) => Err(match to_error_code(&error) {
            // No version of this request knows the first of these codes, and only some clients know the second.
            ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
            ErrorCode::ConcurrentTransactions => ErrorCode::CoordinatorLoadInProgress,
            ErrorCode::InvalidTxnState if version >= ABORTABLE_MIN_VERSION => ErrorCode::TransactionAbortable,
            ErrorCode::NonEmptyGroup => group_error_code::<()>(Err(error)),
            code => code,
        }),
    }
}
