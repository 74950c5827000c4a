//! ListTransactions, DescribeTransactions, and WriteTxnMarkers as Kafka's tools use it: to abort a transaction.

use super::{check_coordinator, parse_id, to_error_code};
use crate::kafka::{
    client::{Client, to_kafka_offset},
    error::ErrorCode,
    handler::{SimpleHandler, concurrently, dedup_by_key},
    wire::{
        DescribeTransactionsRequest, DescribeTransactionsResponse, ListTransactionsRequest, ListTransactionsResponse,
        StrBytes, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
        describe_transactions_response::{self as described, TopicData},
        list_transactions_response as listed, message,
        write_txn_markers_request::WritableTxnMarker,
        write_txn_markers_response::{
            WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
        },
    },
};
use highwater_broker::operations::{ListingScope, compile_pattern};
use highwater_protocol::{
    api::{self, TransactionDescription, TransactionState},
    types::{ProducerId, TopicPartition, security::Operation},
};

/// Kafka's names of states. No transaction here is ever in the last two.
const STATE_NAMES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

#[warn(clippy::wildcard_enum_match_arm, reason = "a new variant needs its own arm")]
fn state_name(state: TransactionState) -> &'static str {
    match state {
        TransactionState::Empty => "Empty",
        TransactionState::Open => "Ongoing",
        TransactionState::Committing => "PrepareCommit",
        TransactionState::Aborting => "PrepareAbort",
        TransactionState::Committed => "CompleteCommit",
        TransactionState::Aborted => "CompleteAbort",
        _ => "Unknown",
    }
}

impl SimpleHandler for ListTransactionsRequest {
    async fn handle(mut self, client: &Client, _: i16) -> ListTransactionsResponse {
        let pattern = self.transactional_id_pattern.as_deref().filter(|pattern| !pattern.is_empty());
        let Ok(pattern) = pattern.map(compile_pattern).transpose() else {
            return message!(ListTransactionsResponse { error_code: ErrorCode::InvalidRegularExpression.into() });
        };
        let has_state_filters = !self.state_filters.is_empty();
        let (states, unknown_state_filters): (Vec<_>, _) =
            dedup_by_key(self.state_filters, Clone::clone).into_iter().partition(|name| STATE_NAMES.contains(&&**name));
        self.producer_id_filters.sort_unstable();
        let now_ms = client.env.now_ms();
        let matches = |it: &TransactionDescription| {
            let duration_ms = now_ms.saturating_sub(it.started_ms.unwrap_or(0));
            (!has_state_filters || states.iter().any(|name| &**name == state_name(it.state)))
                && (self.producer_id_filters.is_empty()
                    || self.producer_id_filters.binary_search(&it.producer.0).is_ok())
                && u64::try_from(self.duration_filter).ok().is_none_or(|min_ms| duration_ms > min_ms)
                && pattern.as_ref().is_none_or(|pattern| pattern.is_match(it.id.as_str()))
        };

        let is_idle = |name: &StrBytes| matches!(&**name, "Empty" | "CompleteCommit" | "CompleteAbort");
        let includes_idle = !has_state_filters || states.iter().any(is_idle);
        let request = api::ListTransactions { id: None, includes_idle };
        let list = match client.broker.list_transactions(request, ListingScope::Node, matches).await {
            Ok(list) => list,
            Err(error) => {
                // The only code on which admin clients retry this request.
                let code = if error.code.is_retriable() {
                    ErrorCode::CoordinatorLoadInProgress
                } else {
                    to_error_code(&error)
                };
                return message!(ListTransactionsResponse { error_code: code.into() });
            }
        };

        let to_listed = |it: TransactionDescription| {
            message!(listed::TransactionState {
                transactional_id: it.id.as_str().into(),
                producer_id: it.producer.0,
                transaction_state: state_name(it.state).into(),
            })
        };
        let transaction_states = list.transactions.into_iter().map(to_listed).collect();
        message!(ListTransactionsResponse { unknown_state_filters, transaction_states })
    }
}

impl SimpleHandler for DescribeTransactionsRequest {
    async fn handle(self, client: &Client, _: i16) -> DescribeTransactionsResponse {
        let describe_one = async |transactional_id: StrBytes| match describe(client, &transactional_id).await {
            Ok(it) => message!(described::TransactionState {
                transactional_id,
                transaction_state: state_name(it.state).into(),
                transaction_timeout_ms: it.timeout_ms.cast_signed(),
                transaction_start_time_ms: it.started_ms.map_or(-1, to_kafka_offset),
                producer_id: it.producer.0,
                producer_epoch: it.epoch.cast_signed(),
                topics: to_topics(client, &it.partitions),
            }),
            Err(code) => message!(described::TransactionState { transactional_id, error_code: code.into() }),
        };
        let transaction_states = concurrently(dedup_by_key(self.transactional_ids, Clone::clone), describe_one).await;
        message!(DescribeTransactionsResponse { transaction_states })
    }
}

async fn describe(client: &Client, id: &str) -> Result<TransactionDescription, ErrorCode> {
    let id = parse_id(client, Operation::Describe, id).map_err(|error| error.0)?;
    check_coordinator(client, &id)?;
    let request = api::ListTransactions { id: Some(id), includes_idle: true };
    let list = client.broker.list_transactions(request, ListingScope::Cluster, |_| true).await;
    list.map_err(|error| to_error_code(&error))?.transactions.pop().ok_or(ErrorCode::TransactionalIdNotFound)
}

/// Groups ordered partitions by topic, and leaves out those of deleted topics.
fn to_topics(client: &Client, partitions: &[TopicPartition]) -> Vec<TopicData> {
    let to_topic = |partitions: &[TopicPartition]| {
        let name = client.broker.topic_name(partitions.first()?.topic)?;
        let partitions = partitions.iter().map(|it| it.partition.cast_signed()).collect();
        Some(message!(TopicData { topic: name.as_str().into(), partitions }))
    };
    partitions.chunk_by(|a, b| a.topic == b.topic).filter_map(to_topic).collect()
}

impl SimpleHandler for WriteTxnMarkersRequest {
    async fn handle(self, client: &Client, _: i16) -> WriteTxnMarkersResponse {
        let mut markers = Vec::new();
        for marker in &self.markers {
            let mut topics = Vec::new();
            for topic in &marker.topics {
                let mut partitions = Vec::new();
                for &partition_index in &topic.partition_indexes {
                    let code =
                        abort(client, marker, &topic.name, partition_index).await.err().unwrap_or(ErrorCode::None);
                    partitions
                        .push(message!(WritableTxnMarkerPartitionResult { partition_index, error_code: code.into() }));
                }
                topics.push(message!(WritableTxnMarkerTopicResult { name: topic.name.clone(), partitions }));
            }
            markers.push(message!(WritableTxnMarkerResult { producer_id: marker.producer_id, topics }));
        }
        message!(WriteTxnMarkersResponse { markers })
    }
}

async fn abort(client: &Client, marker: &WritableTxnMarker, topic: &str, index: i32) -> Result<(), ErrorCode> {
    let to_code = ErrorCode::for_partition;
    client.broker.check_may_abort_transactions().map_err(|_| ErrorCode::ClusterAuthorizationFailed)?;
    // A commit in one partition would tear its transaction.
    if marker.transaction_result {
        return Err(ErrorCode::InvalidRequest);
    }

    let partition = u32::try_from(index).map_err(|_| ErrorCode::UnknownTopicOrPartition)?;
    let epoch = marker.producer_epoch.cast_unsigned();
    client.broker.abort_transaction_in((topic, partition), ProducerId(marker.producer_id), epoch).await.map_err(to_code)
}
