//! State of the fake cluster: topics, logs and scripted faults.

use super::groups::ConsumerGroup;
use bytes::Bytes;
use highwater_protocol::{
    api::{Code, MetadataAnswer, NodeAddress, PartitionMetadata, Produced, Refused, TopicMetadata},
    batch::{Batch, Compression, patch_offset_and_epoch},
    types::{
        GroupName, NodeId, Position, ProducerId, TopicId, TopicName, TopicPartition, settings::TopicSettings as _,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

/// A fault that affects the next produce request, once.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The request is handled normally; this lets a script place a fault on a later request.
    None,
    /// The batch is rejected with this code, and not appended.
    Reject(Code),
    /// The batch is appended, but the response is an error with this code.
    AppendAndReject(Code),
    /// The batch is appended, and the connection breaks before the response.
    AppendAndDisconnect,
    /// The connection breaks before the batch is appended.
    Disconnect,
    /// The node waits this long before it appends the batch and responds.
    Delay(Duration),
    /// The batch is appended, leadership moves to the node with this id, and the response is `OutcomeUnknown`.
    AppendAndMoveLeader(u32),
    /// Leadership moves to the given node, and the former leader rejects the batch.
    MoveLeader(u32),
}

#[derive(Default)]
pub(crate) struct ClusterState {
    pub(crate) nodes: u32,
    /// Nodes that the metadata does not list.
    pub(crate) unlisted: BTreeSet<NodeId>,
    pub(crate) silent: BTreeSet<NodeId>,
    /// Whether metadata requests get a response immediately, without waiting for a change.
    pub(crate) skips_metadata_wait: bool,
    pub(crate) down: BTreeSet<NodeId>,
    /// Nodes that have just started, and reject all requests but `Hello`.
    pub(crate) unready: BTreeSet<NodeId>,
    /// Nodes that return no node when asked for a consumer group's coordinator.
    pub(crate) without_coordinator: BTreeSet<NodeId>,
    /// Nodes that report another cluster id in their handshake.
    pub(crate) wrong_cluster_id: BTreeSet<NodeId>,
    /// How long it takes to dial a node.
    pub(crate) dial_delay: Duration,
    /// Bandwidth of new connections in each direction, in bytes per second; absent: unlimited.
    pub(crate) bandwidth: Option<u32>,
    pub(crate) offline: BTreeSet<TopicPartition>,
    pub(crate) topics: BTreeMap<TopicName, (TopicId, u32)>,
    pub(crate) settings: BTreeMap<TopicName, Vec<(String, String)>>,
    pub(crate) partitions: BTreeMap<TopicPartition, Partition>,
    pub(crate) faults: VecDeque<Fault>,
    /// Partition, receiving node and base sequence number of each produce request, in the order of arrival.
    pub(crate) produce_requests: Vec<(TopicPartition, NodeId, u32)>,
    /// Number of batches that were rejected as too large.
    pub(crate) oversized_batches: u32,
    pub(crate) fetches: Vec<(NodeId, Vec<(u32, u64)>)>,
    pub(crate) fetch_bytes_max: u32,
    /// Bytes of batches in all responses to fetches.
    pub(crate) fetched_bytes: usize,
    /// Number of fetches that belonged to a sequence.
    pub(crate) sequence_fetches: usize,
    pub(crate) feature_level: u32,
    pub(crate) has_started_repair: bool,
    /// Times for which the responses to fetches travel; they are used in rotation.
    pub(crate) fetch_delays: VecDeque<Duration>,
    /// Number of the next fetches that are rejected after their records were read.
    pub(crate) lost_fetch_responses: u32,
    /// Whether the nodes ignore `Fetch::sequence`, like those of release 0.1.3.
    pub(crate) lacks_fetch_sequences: bool,
    pub(crate) has_connection_quota: bool,
    /// Positions that `ListOffsets` requests asked for, in the order of arrival.
    pub(crate) offset_queries: Vec<Position>,
    pub(crate) metadata_version: u64,
    pub(crate) last_producer_id: i64,
    pub(crate) groups: BTreeMap<GroupName, ConsumerGroup>,
    pub(crate) coordinator: NodeId,
    pub(crate) unused_credit_max: u64,
    pub(crate) subscriptions_total: u32,
    /// Number of push subscriptions that are open now.
    pub(crate) open_subscriptions: u32,
    /// Number of records that push subscriptions have delivered.
    pub(crate) pushed_records: u64,
    /// Partitions whose leader rejects all requests, each with the error code that it returns.
    pub(crate) failing_partitions: BTreeMap<TopicPartition, Code>,
}

/// Sequence, number of records and base offset of a batch.
type AppendedBatch = (u32, u32, u64);

pub(crate) struct Partition {
    pub(crate) leader: NodeId,
    pub(crate) epoch: u64,
    pub(crate) log: Vec<(u64, Batch)>,
    pub(crate) start_offset: u64,
    pub(crate) end_offset: u64,
    /// Stale high watermark that a new leader reports in fetch responses, until an offset lookup makes it learn the
    /// real end.
    pub(crate) stale_high_watermark: Option<u64>,
    pub(crate) producers: BTreeMap<(ProducerId, u16), VecDeque<AppendedBatch>>,
}

impl ClusterState {
    pub(super) fn new(nodes: u32) -> Self {
        Self {
            nodes,
            metadata_version: 1,
            last_producer_id: 100,
            coordinator: NodeId(1),
            dial_delay: Duration::from_millis(1),
            ..Self::default()
        }
    }

    pub(super) fn create_topic(&mut self, name: TopicName, partitions: u32) {
        let mut id = [0; 16];
        id[0] = u8::try_from(self.topics.len()).unwrap() + 1;
        self.topics.insert(name.clone(), (TopicId(id), 0));
        self.add_partitions(&name, partitions);
    }

    /// Grows a topic to the given number of partitions.
    pub(crate) fn add_partitions(&mut self, name: &TopicName, partitions: u32) {
        let (topic, old_count) = self.topics[name];
        for partition in old_count..partitions {
            let leader = NodeId(partition % self.nodes + 1);
            let new_partition = Partition {
                leader,
                epoch: 1,
                log: Vec::new(),
                start_offset: 0,
                end_offset: 0,
                stale_high_watermark: None,
                producers: BTreeMap::new(),
            };
            self.partitions.insert(TopicPartition { topic, partition }, new_partition);
        }
        self.topics.insert(name.clone(), (topic, partitions));
        self.metadata_version += 1;
    }

    pub(crate) fn topic_partition(&self, topic: &TopicName, partition: u32) -> TopicPartition {
        TopicPartition { topic: self.topics[topic].0, partition }
    }

    pub(crate) fn set_leader(&mut self, topic: &TopicName, partition: u32, node: u32) {
        let topic_partition = self.topic_partition(topic, partition);
        self.move_leader(topic_partition, node);
    }

    pub(super) fn move_leader(&mut self, topic_partition: TopicPartition, node: u32) {
        let partition = self.partitions.get_mut(&topic_partition).unwrap();
        partition.leader = NodeId(node);
        partition.epoch += 1;
    }

    pub(crate) fn set_settings(&mut self, topic: &TopicName, settings: &[(&str, &str)]) {
        let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        self.settings.insert(topic.clone(), settings.collect());
        self.metadata_version += 1;
    }

    /// Returns the size in bytes and the compression of each batch in a partition's log.
    pub(crate) fn batches(&self, topic: &TopicName, partition: u32) -> Vec<(usize, Compression)> {
        let log = self.partitions[&self.topic_partition(topic, partition)].log.iter();
        log.map(|(_, batch)| (batch.bytes().len(), batch.header().compression().unwrap())).collect()
    }

    /// Appends a batch with these values directly to a partition's log, without a produce request.
    pub(crate) fn append(&mut self, topic: &TopicName, partition: u32, values: &[&str]) {
        let mut builder = highwater_protocol::batch::Builder::default();
        for value in values {
            builder.push(1, None, Some(value.as_bytes()), &[]).unwrap();
        }
        let topic_partition = self.topic_partition(topic, partition);
        self.partitions.get_mut(&topic_partition).unwrap().push(builder.build().unwrap());
    }

    /// Returns the values of all records in a partition's log, in order.
    pub(crate) fn values(&self, topic: &TopicName, partition: u32) -> Vec<String> {
        let records =
            self.partitions[&self.topic_partition(topic, partition)].log.iter().flat_map(|(_, batch)| batch.records());
        records.map(|r| String::from_utf8(r.unwrap().value.unwrap().to_vec()).unwrap()).collect()
    }

    pub(super) fn metadata(&self, requested: Option<&[TopicName]>) -> MetadataAnswer {
        let topics = self.topics.iter().filter(|(name, _)| requested.is_none_or(|requested| requested.contains(name)));
        let topics = topics.map(|(name, (id, partitions))| TopicMetadata {
            name: name.clone(),
            id: *id,
            replication_factor: 3,
            settings: self.settings.get(name).cloned().unwrap_or_default(),
            partitions: (0..*partitions)
                .map(|partition| {
                    let topic_partition = TopicPartition { topic: *id, partition };
                    let partition_state = &self.partitions[&topic_partition];
                    let offline = self.offline.contains(&topic_partition);
                    let leader =
                        (!self.silent.contains(&partition_state.leader) && !offline).then_some(partition_state.leader);
                    PartitionMetadata {
                        leader,
                        leader_epoch: partition_state.epoch,
                        offline,
                        ..PartitionMetadata::default()
                    }
                })
                .collect(),
        });
        let topics = topics.collect();
        MetadataAnswer {
            version: self.metadata_version,
            nodes: self.addresses(),
            topics,
            change_count: self.change_counter(),
            is_isolated: false,
        }
    }

    /// Returns the metadata change counter, which changes with the metadata version, any leader epoch, or the number of
    /// silent nodes.
    pub(super) fn change_counter(&self) -> u64 {
        self.metadata_version
            + self.partitions.values().map(|partition| partition.epoch).sum::<u64>()
            + self.silent.len() as u64
    }

    fn addresses(&self) -> Vec<NodeAddress> {
        let listed = (1..=self.nodes).map(NodeId).filter(|node| !self.unlisted.contains(node));
        listed.map(|node| NodeAddress { node, address: format!("node-{node}") }).collect()
    }

    pub(super) fn rejection_for(&self, topic_partition: TopicPartition, node: NodeId) -> Option<Refused> {
        let Some(partition) = self.partitions.get(&topic_partition) else {
            return Some(Refused::new(Code::UnknownTopic, "no such topic"));
        };
        if let Some(code) = self.failing_partitions.get(&topic_partition).filter(|_| partition.leader == node) {
            return Some(Refused::new(*code, format!("error injected by the test: {code:?}")));
        }
        (partition.leader != node).then(|| Refused {
            leader: Some(partition.leader),
            leader_epoch: partition.epoch,
            ..Refused::new(Code::NotLeader, format!("the leader is node {}", partition.leader))
        })
    }

    fn batch_bytes_max(&self, topic: TopicId) -> Option<usize> {
        let (name, _) = self.topics.iter().find(|(_, (id, _))| *id == topic)?;
        self.settings.get(name)?.max_batch_bytes().map(|bytes| bytes as usize)
    }

    pub(super) fn produce(
        &mut self,
        topic_partition: TopicPartition,
        node: NodeId,
        body: Bytes,
    ) -> Result<Produced, Refused> {
        if let Some(rejection) = self.rejection_for(topic_partition, node) {
            return Err(rejection);
        }
        let batch = Batch::parse(body).map_err(|e| Refused::new(Code::BadBatch, e.to_string()))?;
        batch.check_produced().unwrap();
        if self.batch_bytes_max(topic_partition.topic).is_some_and(|max| batch.bytes().len() > max) {
            self.oversized_batches += 1;
            return Err(Refused::new(Code::BatchTooLarge, "batch exceeds the topic's max.batch.bytes"));
        }
        self.partitions.get_mut(&topic_partition).unwrap().produce(batch)
    }
}

impl Partition {
    fn produce(&mut self, batch: Batch) -> Result<Produced, Refused> {
        let count = batch.count();
        let mut produced = Produced {
            base_offset: Some(self.end_offset),
            leader_epoch: self.epoch,
            quorum: 2,
            voters: 3,
            ..Produced::default()
        };

        if let Some(producer) = batch.producer() {
            let recent_batches = self.producers.get(&(producer.id, producer.epoch));
            let next = recent_batches
                .and_then(|history| history.back())
                .map_or(0, |(sequence, count, _)| (sequence + count) & 0x7fff_ffff);
            if let Some((_, _, base)) =
                recent_batches.into_iter().flatten().find(|(s, c, _)| (*s, *c) == (producer.sequence, count))
            {
                (produced.base_offset, produced.duplicate) = (Some(*base), true);
                return Ok(produced);
            }

            if recent_batches.is_none() && producer.sequence != 0 {
                return Err(Refused::new(Code::UnknownProducer, "unknown producer"));
            }
            if producer.sequence != next {
                let text = format!("invalid sequence {}: expected {next}", producer.sequence);
                return Err(Refused::new(Code::OutOfOrderSequence, text));
            }

            let history = self.producers.entry((producer.id, producer.epoch)).or_default();
            history.push_back((producer.sequence, count, self.end_offset));
            if history.len() > 5 {
                history.pop_front();
            }
        }

        self.push(batch);
        Ok(produced)
    }

    fn push(&mut self, batch: Batch) {
        let epoch = u32::try_from(self.epoch).unwrap();
        let (prefix, rest) = patch_offset_and_epoch(batch.bytes(), self.end_offset, epoch);
        let count = u64::from(batch.count());
        self.log.push((self.end_offset, Batch::parse([prefix, rest].concat().into()).unwrap()));
        self.end_offset += count;
    }

    /// Returns whole batches from `offset` on, up to `bytes_max` bytes in all; the first batch is returned even if it
    /// is larger.
    pub(super) fn read(&self, offset: u64, bytes_max: usize) -> Vec<Bytes> {
        let mut batches = Vec::new();
        let mut size = 0;
        let remaining = self.log.iter().filter(|(base, batch)| base + u64::from(batch.count()) > offset);
        for (_, batch) in remaining {
            size += batch.bytes().len();
            if size > bytes_max && !batches.is_empty() {
                break;
            }
            batches.push(batch.bytes().clone());
        }
        batches
    }

    /// Resolves a position to an offset; if that is out of range, the error holds the nearest valid offset.
    pub(super) fn offset_at(&mut self, position: Position) -> Result<u64, u64> {
        self.stale_high_watermark = None;
        match position {
            Position::Earliest => Ok(self.start_offset),
            Position::Latest | Position::Time(_) => Ok(self.end_offset),
            Position::Offset(offset) if offset < self.start_offset => Err(self.start_offset),
            Position::Offset(offset) if offset > self.end_offset => Err(self.end_offset),
            Position::Offset(offset) => Ok(offset),
        }
    }
}
