//! Produce, Fetch and transactions.

use super::{Kafka, connection::by_topic};
use crate::{
    clients::{group_by, to_headers, to_record},
    spec::{
        groups::{Commit, TopicPartition},
        logic::{Answer, Reason},
        producing::{Message, Receipt},
        reading::{Offsets, Position, Read},
        record::Stored,
        transactions::Ending,
    },
};
use bytes::Bytes;
use highwater_gateway::kafka::wire::{self, StrBytes, message};
use highwater_protocol::{
    batch::{self, Builder, Compression, Header, Producer},
    types::ProducerId,
};
use std::collections::BTreeSet;

/// A producer, and its transactional id if it has one.
#[derive(Clone)]
pub struct Session {
    id: Option<StrBytes>,
    producer: Producer,
    /// Whether it uses the first protocol of transactions, in which the client enlists partitions.
    enlists: bool,
}

impl Kafka {
    pub(super) async fn init_producer(&mut self, id: Option<StrBytes>) -> Answer<Session> {
        let request =
            message!(wire::InitProducerIdRequest { transactional_id: id.clone(), transaction_timeout_ms: 900_000 });
        let response = self.nodes.call(5, request, |it| it.error_code).await?;
        let producer = Producer {
            id: ProducerId(response.producer_id),
            epoch: response.producer_epoch.cast_unsigned(),
            sequence: 0,
        };
        Ok(Session { id, producer, enlists: self.nodes.bed.call.get().node == 1 })
    }

    /// Sends one batch to each partition. A repeated batch must get the same offsets.
    pub(super) async fn produce(&mut self, session: &Session, messages: &[Message]) -> Vec<Answer<Receipt>> {
        use wire::produce_request::{PartitionProduceData, TopicProduceData};
        let groups = group_by(messages, |_, message| (message.topic.clone(), message.partition.unwrap()));
        let keys: Vec<_> = groups.keys().cloned().collect();
        let now_ms = self.nodes.bed.now_ms();

        let batch = |key: &TopicPartition| {
            let mut builder =
                Builder::new([Compression::None, Compression::Lz4, Compression::Zstd][key.1 as usize % 3]);
            for Message { timestamp, record, .. } in groups[key].iter().map(|index| &messages[*index]) {
                let timestamp = timestamp.unwrap_or(now_ms).cast_signed();
                builder.push(timestamp, record.key.as_deref(), record.value.as_deref(), &to_headers(record)).unwrap();
            }
            let batch = builder.build().unwrap();
            let own = session.producer;
            let batch =
                if session.id.is_some() { batch.with_transactional_producer(own) } else { batch.with_producer(own) };
            message!(PartitionProduceData { index: key.1.cast_signed(), records: Some(batch.into_bytes()) })
        };
        let request = |keys: &[TopicPartition]| {
            let topic = |name: &str, partition_data| message!(TopicProduceData { name: name.into(), partition_data });
            let topic_data = by_topic(keys, |key| (&key.0, batch(key)), topic);
            message!(wire::ProduceRequest {
                acks: -1,
                timeout_ms: 10_000,
                transactional_id: session.id.clone(),
                topic_data
            })
        };
        let split = |response: wire::ProduceResponse| {
            items!(response.responses, name, partition_responses, index, error_code, |it| it.base_offset)
        };

        let mut offsets = Vec::new();
        for _ in 0..self.nodes.bed.sends() {
            offsets = self.nodes.gather(if session.enlists { 11 } else { 12 }, &keys, request, split).await;
        }
        let mut answers = vec![Err(Reason::Unexpected.because("not sent")); messages.len()];
        for ((key, indexes), base) in groups.iter().zip(offsets) {
            for (delta, index) in (0..).zip(indexes) {
                let receipt = |base: i64| Receipt {
                    partition: Some(key.1),
                    offset: Some(base.cast_unsigned() + delta),
                    handle: None,
                };
                answers[*index] = base.clone().map(receipt);
            }
        }
        answers
    }

    /// Adds records and offsets to a session's transaction.
    pub(super) async fn write(
        &mut self,
        session: &Session,
        messages: &[Message],
        commits: &[(String, Commit)],
    ) -> Answer {
        use wire::{add_partitions_to_txn_request::AddPartitionsToTxnTopic, txn_offset_commit_request as offsets};
        let transactional_id = session.id.clone().unwrap();
        let (producer_id, producer_epoch) = (session.producer.id.0, session.producer.epoch.cast_signed());

        if session.enlists && !messages.is_empty() {
            let keys: Vec<_> =
                group_by(messages, |_, it| (it.topic.clone(), it.partition.unwrap())).into_keys().collect();
            let topic = |name: &str, partitions| message!(AddPartitionsToTxnTopic { name: name.into(), partitions });
            let request = message!(wire::AddPartitionsToTxnRequest {
                v3_and_below_transactional_id: transactional_id.clone(),
                v3_and_below_producer_id: producer_id,
                v3_and_below_producer_epoch: producer_epoch,
                v3_and_below_topics: by_topic(&keys, |key| (&key.0, key.1.cast_signed()), topic),
            });
            // If a partition is refused, the others get OPERATION_NOT_ATTEMPTED.
            let code = |it: &wire::AddPartitionsToTxnResponse| {
                let results = it.results_by_topic_v3_and_below.iter().flat_map(|topic| &topic.results_by_partition);
                results.map(|it| it.partition_error_code).find(|code| ![0, 55].contains(code)).unwrap_or(0)
            };
            self.nodes.call(3, request, code).await?;
        }
        self.produce(session, messages).await.into_iter().try_for_each(|answer| answer.map(drop))?;

        for group in BTreeSet::from_iter(commits.iter().map(|(group, _)| group)) {
            let (transactional_id, group_id) = (transactional_id.clone(), StrBytes::from(group.as_str()));
            if session.enlists {
                let (transactional_id, group_id) = (transactional_id.clone(), group_id.clone());
                let request =
                    message!(wire::AddOffsetsToTxnRequest { transactional_id, producer_id, producer_epoch, group_id });
                self.nodes.call(3, request, |it| it.error_code).await?;
            }

            let own = Vec::from_iter(commits.iter().filter(|it| it.0 == *group).map(|it| it.1.clone()));
            let partition = |it: &Commit| {
                message!(offsets::TxnOffsetCommitRequestPartition {
                    partition_index: it.partition.cast_signed(),
                    committed_offset: it.offset.cast_signed(),
                    committed_metadata: Some(it.metadata.as_str().into()),
                })
            };
            let topic = |name: &str, partitions| {
                message!(offsets::TxnOffsetCommitRequestTopic { name: name.into(), partitions })
            };
            let topics = by_topic(&own, |it| (&it.topic, partition(it)), topic);
            let request = message!(wire::TxnOffsetCommitRequest {
                transactional_id,
                group_id,
                producer_id,
                producer_epoch,
                topics
            });
            let code = |it: &wire::TxnOffsetCommitResponse| {
                it.topics.iter().flat_map(|it| &it.partitions).map(|it| it.error_code).max().unwrap()
            };
            self.nodes.call(if session.enlists { 3 } else { 5 }, request, code).await?;
        }
        Ok(())
    }

    pub(super) async fn end_session(&mut self, session: &Session, ending: Ending) -> Answer {
        let version = if session.enlists { 4 } else { 5 };
        let request = message!(wire::EndTxnRequest {
            transactional_id: session.id.clone().unwrap(),
            producer_id: session.producer.id.0,
            producer_epoch: session.producer.epoch.cast_signed(),
            committed: ending != Ending::Abort,
        });

        // A producer that another has replaced can no longer commit.
        if ending == Ending::Abandon {
            self.init_producer(session.id.clone()).await?;
            let commit = self.nodes.call(version, request, |it| it.error_code).await;
            return commit.map_or(Ok(()), |_| Err(Reason::Unexpected.because("a fenced producer has committed")));
        }
        for _ in 0..self.nodes.bed.sends() {
            self.nodes.call(version, request.clone(), |it| it.error_code).await?;
        }
        Ok(())
    }

    pub(super) async fn list_offsets(&mut self, topic: &str, position: Position) -> Answer<Offsets> {
        use wire::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
        let keys = self.partitions(topic).await?.1;
        let mut offsets = Offsets::new();

        // A search by time that finds no record stands for the end.
        let timestamps = match position {
            Position::Earliest => vec![-2],
            Position::Time(time) => vec![-1, time.cast_signed()],
            _ => vec![-1],
        };
        for timestamp in timestamps {
            let request = |keys: &[TopicPartition]| {
                let partition = |key: &TopicPartition| {
                    message!(ListOffsetsPartition { partition_index: key.1.cast_signed(), timestamp })
                };
                let topics = vec![message!(ListOffsetsTopic {
                    name: topic.into(),
                    partitions: keys.iter().map(partition).collect()
                })];
                message!(wire::ListOffsetsRequest {
                    replica_id: -1,
                    isolation_level: (position == Position::Stable).into(),
                    topics
                })
            };
            let split = |response: wire::ListOffsetsResponse| {
                items!(response.topics, name, partitions, partition_index, error_code, |it| it.offset)
            };
            for (key, offset) in keys.iter().zip(self.nodes.gather(7, &keys, request, split).await) {
                offsets.extend(u64::try_from(offset?).ok().map(|offset| (key.1, offset)));
            }
        }
        Ok(offsets)
    }

    pub(super) async fn fetch(&mut self, read: &Read) -> Answer<Vec<Stored>> {
        use wire::fetch_request::{FetchPartition, FetchTopic};
        let mut positions = read.starts.clone();
        let mut records = Vec::new();
        while !positions.is_empty() {
            let keys: Vec<_> = positions.keys().map(|number| (read.topic.clone(), *number)).collect();
            let partition = |(_, number): &TopicPartition| {
                let (partition, fetch_offset) = (number.cast_signed(), positions[number].cast_signed());
                message!(FetchPartition { partition, fetch_offset, partition_max_bytes: 2_000 })
            };
            let request = |keys: &[TopicPartition]| {
                let topics = vec![message!(FetchTopic {
                    topic: read.topic.as_str().into(),
                    partitions: keys.iter().map(partition).collect()
                })];
                message!(wire::FetchRequest {
                    isolation_level: (!read.includes_uncommitted).into(),
                    max_bytes: 1 << 20,
                    topics
                })
            };
            let split = |response: wire::FetchResponse| {
                items!(response.responses, topic, partitions, partition_index, error_code, |it| it)
            };

            // Only the first batch of a response may exceed a limit, so a partition may have to wait for its turn.
            let answers = self.nodes.gather(12, &keys, request, split).await;
            let has_batches = answers.iter().flatten().any(|it| it.records.as_ref().is_some_and(|it| !it.is_empty()));
            for ((_, number), answer) in keys.iter().zip(answers) {
                let position = positions.remove(number).unwrap();
                let fetched = match answer {
                    Err(refusal) if refusal.reason == Reason::OutOfRange => {
                        let start = self.list_offsets(&read.topic, Position::Earliest).await?[number];
                        positions.insert(*number, Some(start).filter(|start| *start > position).ok_or(refusal)?);
                        continue;
                    }
                    answer => answer?,
                };

                let aborted = fetched.aborted_transactions.unwrap_or_default();
                let aborted = aborted.iter().map(|it| (it.producer_id, it.first_offset)).collect();
                let next = decode(fetched.records.unwrap_or_default(), (*number, position), aborted, &mut records);
                let end = if read.includes_uncommitted { fetched.high_watermark } else { fetched.last_stable_offset };
                positions.extend((has_batches && next < end.cast_unsigned()).then_some((*number, next)));
            }
        }
        Ok(records)
    }
}

/// Adds the records from `from` on that a consumer shows, and returns the next offset. `aborted` has the producers and
/// first offsets of aborted transactions.
pub(super) fn decode(
    bytes: Bytes,
    from: (u32, u64),
    mut aborted: BTreeSet<(i64, i64)>,
    records: &mut Vec<Stored>,
) -> u64 {
    let (number, mut next) = from;
    for batch in batch::split_trusted(bytes).map(Result::unwrap) {
        let header = Header::read(&batch.clone().into_bytes()).unwrap();
        let last = header.base_offset + i64::from(header.last_offset_delta);
        let is_aborted = |(producer, first): &(i64, i64)| *producer == header.producer_id && *first <= last;

        if header.is_control() {
            aborted.retain(|transaction| !is_aborted(transaction));
        } else if !(header.is_transactional() && aborted.iter().any(is_aborted)) {
            for it in batch.records().map(Result::unwrap).filter(|record| record.offset >= next) {
                let record = to_record(it.key, it.value, &it.headers);
                records.push(Stored {
                    position: Some((number, it.offset)),
                    timestamp: Some(it.timestamp.cast_unsigned()),
                    record,
                });
            }
        }
        next = next.max(last.cast_unsigned() + 1);
    }
    next
}
