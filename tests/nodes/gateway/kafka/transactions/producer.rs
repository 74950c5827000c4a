//! A Kafka producer of transactions, and a consumer of committed records.

use super::super::{fixture::*, group_client::Member};
use bytes::Bytes;
use highwater_gateway::kafka::wire::{self, message};
use highwater_protocol::{
    batch::{self, Batch},
    types::{ProducerId, TransactionOutcome},
};
use std::collections::{BTreeMap, BTreeSet};

/// Kafka's two transaction protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum Protocol {
    First,
    Second,
}

#[derive(Clone)]
pub(in super::super) struct Producer {
    pub(in super::super) name: &'static str,
    pub(in super::super) protocol: Protocol,
    pub(in super::super) id: i64,
    pub(in super::super) epoch: i16,
    sequences: BTreeMap<Partition, u32>,
}

impl Producer {
    /// Returns a producer that no coordinator knows.
    pub(in super::super) fn unknown(name: &'static str, protocol: Protocol) -> Self {
        Self { name, protocol, id: 1, epoch: 0, sequences: BTreeMap::new() }
    }

    pub(in super::super) fn next_batch(&self, partition: Partition, values: &str) -> Bytes {
        let sequence = self.sequences.get(&partition).copied().unwrap_or(0);
        let producer = batch::Producer { id: ProducerId(self.id), epoch: self.epoch.cast_unsigned(), sequence };
        Batch::parse(records(values)).unwrap().with_transactional_producer(producer).into_bytes()
    }

    fn version(&self, first: i16, second: i16) -> i16 {
        if self.protocol == Protocol::First { first } else { second }
    }
}

impl Connection {
    pub(in super::super) async fn init(
        &mut self,
        name: &'static str,
        protocol: Protocol,
        timeout_ms: i32,
    ) -> Result<Producer, i16> {
        let request = message!(wire::InitProducerIdRequest {
            transactional_id: Some(name.into()),
            transaction_timeout_ms: timeout_ms
        });
        match self.request(5, request).await {
            it if it.error_code == 0 => {
                Ok(Producer { id: it.producer_id, epoch: it.producer_epoch, ..Producer::unknown(name, protocol) })
            }
            it => Err(it.error_code),
        }
    }

    pub(in super::super) async fn add_partitions(&mut self, producer: &Producer, partitions: &[Partition]) -> Vec<i16> {
        use wire::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
        let topic = |&(name, index): &Partition| {
            message!(AddPartitionsToTxnTopic { name: name.into(), partitions: vec![index] })
        };
        let request = message!(wire::AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: producer.name.into(),
            v3_and_below_producer_id: producer.id,
            v3_and_below_producer_epoch: producer.epoch,
            v3_and_below_topics: partitions.iter().map(topic).collect(),
        });
        let topics = self.request(3, request).await.results_by_topic_v3_and_below;
        topics.iter().map(|topic| topic.results_by_partition[0].partition_error_code).collect()
    }

    pub(in super::super) async fn add_offsets(&mut self, producer: &Producer, group: &str) -> i16 {
        let request = message!(wire::AddOffsetsToTxnRequest {
            transactional_id: producer.name.into(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            group_id: group.into(),
        });
        self.request(3, request).await.error_code
    }

    /// Produces one record for each character, without a request to add the partition.
    pub(in super::super) async fn write(&mut self, producer: &mut Producer, partition: Partition, values: &str) -> i16 {
        let version = producer.version(10, 12);
        let mut request = self.produce_request(version, &[(partition, producer.next_batch(partition, values))]);
        request.transactional_id = Some(producer.name.into());
        let code = self.send_produce(version, request).await[0].error_code;
        if code == 0 {
            *producer.sequences.entry(partition).or_default() += u32::try_from(values.len()).unwrap();
        }
        code
    }

    /// Adds the partition if the protocol needs that, and produces to it.
    pub(in super::super) async fn add_and_write(
        &mut self,
        producer: &mut Producer,
        partition: Partition,
        values: &str,
    ) {
        if producer.protocol == Protocol::First {
            assert_eq!(self.add_partitions(producer, &[partition]).await, [0]);
        }
        assert_eq!(self.write(producer, partition, values).await, 0);
    }

    pub(in super::super) async fn send_offset(
        &mut self,
        producer: &Producer,
        member: &Member,
        partition: Partition,
        offset: i64,
    ) -> i16 {
        use wire::txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic};
        let partitions =
            vec![message!(TxnOffsetCommitRequestPartition { partition_index: partition.1, committed_offset: offset })];
        let request = message!(wire::TxnOffsetCommitRequest {
            transactional_id: producer.name.into(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            group_id: member.group.into(),
            member_id: member.id.as_str().into(),
            generation_id_or_member_epoch: member.generation,
            topics: vec![message!(TxnOffsetCommitRequestTopic { name: partition.0.into(), partitions })],
        });
        self.request(producer.version(3, 5), request).await.topics[0].partitions[0].error_code
    }

    /// Returns the error code and offset of a partition, for a consumer that requires stable offsets.
    pub(in super::super) async fn stable_offset(&mut self, group: &str, (name, index): Partition) -> (i16, i64) {
        use wire::offset_fetch_request::OffsetFetchRequestTopic;
        let topics =
            Some(vec![message!(OffsetFetchRequestTopic { name: name.into(), partition_indexes: vec![index] })]);
        let response = self
            .request(7, message!(wire::OffsetFetchRequest { group_id: group.into(), topics, require_stable: true }))
            .await;
        let partition = &response.topics[0].partitions[0];
        (partition.error_code, partition.committed_offset)
    }

    pub(in super::super) async fn end(&mut self, producer: &mut Producer, outcome: TransactionOutcome) -> i16 {
        let request = message!(wire::EndTxnRequest {
            transactional_id: producer.name.into(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            committed: outcome == TransactionOutcome::Commit,
        });
        let response = self.request(producer.version(3, 5), request).await;
        if response.error_code == 0 && producer.protocol == Protocol::Second {
            *producer = Producer {
                id: response.producer_id,
                epoch: response.producer_epoch,
                ..Producer::unknown(producer.name, Protocol::Second)
            };
        }
        response.error_code
    }

    /// Reads a partition from `offset` as Kafka's consumers do with `read_committed`. Returns the values, concatenated,
    /// and the last stable offset.
    pub(in super::super) async fn read_committed(&mut self, partition: Partition, offset: i64) -> (String, i64) {
        let mut request = self.fetch_request(12, &[(partition, offset)]);
        request.isolation_level = 1;
        let data = self.send_fetch(12, request).await.remove(0);
        assert_eq!(data.error_code, 0);

        let mut listed = data.aborted_transactions.iter().flatten().peekable();
        let mut aborting = BTreeSet::new();
        let mut values = String::new();
        for batch in batch::split_stored(data.records.clone().unwrap_or_default()).map(Result::unwrap) {
            let header = batch.header();
            while let Some(aborted) = listed.next_if(|aborted| aborted.first_offset <= header.base_offset) {
                aborting.insert(aborted.producer_id);
            }
            match batch.marker_outcome() {
                Some(TransactionOutcome::Abort) => drop(aborting.remove(&header.producer_id)),
                Some(TransactionOutcome::Commit) => {}
                None if header.is_transactional() && aborting.contains(&header.producer_id) => {}
                None => values.extend(batch.records().map(|record| char::from(record.unwrap().value.unwrap()[0]))),
            }
        }
        (values, data.last_stable_offset)
    }

    /// Returns a transactional id's state, or `error CODE`.
    pub(in super::super) async fn transaction_state(&mut self, name: &str) -> String {
        let request = message!(wire::DescribeTransactionsRequest { transactional_ids: vec![name.into()] });
        let described = self.request(0, request).await.transaction_states.remove(0);
        if described.error_code == 0 { described.transaction_state.to_string() } else { error(described.error_code) }
    }

    pub(in super::super) async fn write_marker(
        &mut self,
        producer: &Producer,
        (name, index): Partition,
        is_commit: bool,
    ) -> i16 {
        use wire::write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic};
        let marker = message!(WritableTxnMarker {
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            transaction_result: is_commit,
            topics: vec![message!(WritableTxnMarkerTopic { name: name.into(), partition_indexes: vec![index] })],
        });
        let response = self.request(1, message!(wire::WriteTxnMarkersRequest { markers: vec![marker] })).await;
        response.markers[0].topics[0].partitions[0].error_code
    }
}
