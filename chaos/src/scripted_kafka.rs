//! A Kafka broker whose logs a test writes, so that it can have faults that the real one has only rarely.

#![allow(clippy::unwrap_used, reason = "a mistake in a script fails its test")]
#![allow(missing_docs, reason = "the names are those of Kafka")]

use highwater::{
    Bytes, Compression,
    batch::{Batch, Builder, Header, Producer},
    testing::mirrors::listen_as_kafka,
    types::{ProducerId, TransactionOutcome},
};
use highwater_protocol::construct;
use kafka_wire::*;
use kafka_wire_core::{ApiVersion, DecodeLimits, Decoder, KafkaDecode as _, KafkaEncode as _, Uuid};
use std::{
    cell::{RefCell, RefMut},
    collections::BTreeMap,
    io,
    rc::Rc,
    time::Duration,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

pub const URL: &str = "kafka://kafka";
const TRANSACTIONAL: u16 = 1 << 4;
/// The key of each request, with its highest version in Kafka 2.4 (or −1) and in a recent release.
const VERSIONS: [(i16, i16, i16); 10] = [
    (1, 11, 18),
    (2, 5, 10),
    (3, 9, 13),
    (9, 6, 9),
    (15, 5, 6),
    (16, 3, 5),
    (23, 3, 4),
    (29, 1, 3),
    (32, 2, 4),
    (50, -1, 0),
];
pub const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
pub const GROUP_AUTHORIZATION_FAILED: i16 = 30;
const UNKNOWN_LEADER_EPOCH: i16 = 75;

#[derive(Clone, Default)]
pub struct Kafka(Rc<RefCell<State>>);

/// Changes the bytes of a response, including its length.
type Corruption = Box<dyn FnMut(&mut Vec<u8>)>;

#[derive(Default)]
pub struct State {
    pub topics: BTreeMap<&'static str, Topic>,
    /// The offsets of each group in partition 0 of the first topic.
    pub offsets: BTreeMap<&'static str, i64>,
    /// The principals that may read the first topic.
    pub readers: Vec<&'static str>,
    /// The principals that must not read it.
    pub denied_readers: Vec<&'static str>,
    /// Groups whose offsets cannot be read, each with its topic and the error code.
    pub failing_groups: BTreeMap<&'static str, (&'static str, i16)>,
    /// Whether the user may not describe the cluster, and so may miss groups.
    pub hides_groups: bool,
    /// Whether a partition of `__consumer_offsets` has no leader.
    pub lacks_coordinator: bool,
    /// Whether the user may not describe that topic.
    pub hides_coordinators: bool,
    /// The number of groups above which a response with their offsets claims to be huge.
    pub groups_per_response_max: Option<usize>,
    /// Whether the broker has the requests of Kafka 2.4, and no topic ids.
    pub is_old: bool,
    /// While it is above 0, fetches get no records, but this throttle time.
    pub throttle_ms: i32,
    /// The time that a fetch takes beyond that of other requests.
    pub fetch_delay: Duration,
    /// The number of fetches so far, and the size that the last one has allowed.
    pub fetches: (usize, i32),
    pub is_down: bool,
    pub corruption: Option<Corruption>,
    /// The topic that the offsets and the ACLs concern.
    first_topic: &'static str,
    created_topics: u128,
}

#[derive(Default)]
pub struct Topic {
    id: [u8; 16],
    pub logs: Vec<Log>,
    pub configs: BTreeMap<&'static str, &'static str>,
}

#[derive(Clone, Default)]
pub struct Log {
    pub start: i64,
    pub end: i64,
    /// The error of each fetch.
    pub error_code: i16,
    epoch: i32,
    /// The epoch and the first offset of each leader after the first.
    elections: Vec<(i32, i64)>,
    /// The end offset and the bytes of each batch.
    pub batches: Vec<(i64, Vec<u8>)>,
}

impl Log {
    /// Appends one batch. Each record's value is its offset and `suffix`.
    pub fn append(&mut self, records: i64, suffix: &str) {
        let batch = self.build(records, suffix, None);
        self.push(&batch, |_| {});
    }

    /// Appends a batch as KafkaJS and Sarama write it: without a producer id, but with an epoch and a sequence of 0.
    pub fn append_with_stray_producer(&mut self, records: i64) {
        let batch = self.build(records, "", None);
        self.push(&batch, |header| (header.producer_epoch, header.base_sequence) = (0, 0));
    }

    /// Appends a message in format 0 or 1.
    pub fn append_legacy(&mut self, format: u8) {
        let value = self.end.to_string().into_bytes();
        let length = |bytes: usize| u32::try_from(bytes).unwrap().to_be_bytes();
        let timestamp = &self.end.to_be_bytes()[..usize::from(format) * 8];
        let body = [&[format, 0], timestamp, &length(3), b"key", &length(value.len()), &value].concat();
        let mut checksum = flate2::Crc::new();
        checksum.update(&body);

        let bytes =
            [&self.end.to_be_bytes()[..], &length(4 + body.len()), &checksum.sum().to_be_bytes(), &body].concat();
        self.end += 1;
        self.batches.push((self.end, bytes));
    }

    pub fn append_in_transaction(&mut self, producer: i64, records: i64) {
        let batch = self.build(records, "", Some(Producer { id: ProducerId(producer), epoch: 0, sequence: 0 }));
        self.push(&batch, |header| header.attributes |= TRANSACTIONAL);
    }

    pub fn end_transaction(&mut self, producer: i64, outcome: TransactionOutcome) {
        self.push(&Batch::marker(ProducerId(producer), 0, outcome, 1), |_| {});
    }

    /// Appends a batch whose last `removed` records have been compacted away.
    pub fn append_compacted(&mut self, records: i64, removed: i32) {
        let batch = self.build(records, "", None);
        self.push(&batch, |header| header.last_offset_delta += removed);
    }

    /// Removes the records below `start`.
    pub fn trim(&mut self, start: i64) {
        self.batches.retain(|(end, _)| *end > start);
        self.elections.retain(|(_, first)| *first >= start);
        self.start = start;
    }

    /// Elects a leader that has the records below `end`.
    pub fn elect(&mut self, end: i64) {
        self.batches.retain(|(batch_end, _)| *batch_end <= end);
        (self.end, self.epoch) = (end, self.epoch + 1);
        self.elections.push((self.epoch, end));
    }

    fn build(&self, records: i64, suffix: &str, producer: Option<Producer>) -> Batch {
        let mut builder = Builder::new(Compression::None);
        builder.producer(producer);
        for offset in self.end..self.end + records {
            builder.push(offset, Some(b"key"), Some(format!("{offset}{suffix}").as_bytes()), &[]).unwrap();
        }
        builder.build().unwrap()
    }

    fn push(&mut self, batch: &Batch, edit: impl FnOnce(&mut Header)) {
        let mut header = Header { base_offset: self.end, partition_leader_epoch: self.epoch, ..*batch.header() };
        edit(&mut header);
        let mut bytes = [&header.to_bytes()[..], &batch.bytes()[header.to_bytes().len()..]].concat();
        let checksum = crc32c::crc32c(&bytes[21..]);
        bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
        self.end += i64::from(header.last_offset_delta) + 1;
        self.batches.push((self.end, bytes));
    }

    fn end_of_epoch(&self, epoch: i32) -> i64 {
        self.elections.iter().find(|(later, _)| *later > epoch).map_or(self.end, |(_, first)| *first)
    }

    fn fetch(&self, request: &fetch_request::FetchPartition) -> fetch_response::PartitionData {
        let (offset, epoch) = (request.fetch_offset, request.last_fetched_epoch);
        let epoch_end = self.end_of_epoch(epoch);
        let mut data = construct!(fetch_response::PartitionData {
            partition_index: request.partition,
            high_watermark: self.end,
            log_start_offset: self.start,
        });
        if self.error_code != 0 {
            data.error_code = self.error_code;
        } else if request.current_leader_epoch > self.epoch {
            data.error_code = UNKNOWN_LEADER_EPOCH;
        } else if epoch >= 0 && offset >= self.start && epoch_end < offset {
            data.diverging_epoch = construct!(fetch_response::EpochEndOffset { epoch, end_offset: epoch_end });
        } else if (self.start..=self.end).contains(&offset) {
            let mut batches =
                self.batches.iter().filter(|(end, _)| *end > offset).map(|(_, bytes)| &bytes[..]).peekable();
            let limit =
                batches.peek().map_or(0, |first| first.len()).max(request.partition_max_bytes.try_into().unwrap());
            data.records = Some(batches.flatten().copied().take(limit).collect());
        } else {
            (data.error_code, data.high_watermark, data.log_start_offset) = (1, -1, -1);
        }
        data
    }
}

impl Kafka {
    /// Starts a broker that has one topic.
    pub fn start(topic: &'static str, partitions: usize) -> Self {
        let kafka = Self::default();
        kafka.state().first_topic = topic;
        kafka.create(topic, partitions);
        let listening = kafka.clone();
        let accept = move || {
            let (client, server) = tokio::io::duplex(1 << 16);
            tokio::task::spawn_local(listening.clone().serve(server));
            Ok(client)
        };
        listen_as_kafka("kafka:9092", Box::new(accept));
        kafka
    }

    pub fn state(&self) -> RefMut<'_, State> {
        self.0.borrow_mut()
    }

    pub fn create(&self, name: &'static str, partitions: usize) {
        let mut state = self.state();
        state.created_topics += 1;
        let topic = Topic {
            id: state.created_topics.to_be_bytes(),
            logs: vec![Log::default(); partitions],
            ..Topic::default()
        };
        state.topics.insert(name, topic);
    }

    pub fn topic(&self) -> RefMut<'_, Topic> {
        RefMut::map(self.state(), |state| state.topics.get_mut(state.first_topic).unwrap())
    }

    pub fn log(&self, partition: usize) -> RefMut<'_, Log> {
        RefMut::map(self.topic(), |topic| &mut topic.logs[partition])
    }

    async fn serve(self, mut stream: DuplexStream) -> io::Result<()> {
        loop {
            let mut request = vec![0; stream.read_u32().await? as usize];
            stream.read_exact(&mut request).await?;
            let delay = if request[1] == 1 { self.state().fetch_delay } else { Duration::ZERO };
            tokio::time::sleep(Duration::from_millis(100) + delay).await;
            if self.state().is_down {
                return Ok(());
            }
            let mut response = self.state().respond(&request.into());
            self.state().corruption.iter_mut().for_each(|corrupt| corrupt(&mut response));
            stream.write_all(&response).await?;
        }
    }
}

fn exchange<R: RequestResponsePair>(frame: &Bytes, respond: impl FnOnce(R) -> R::Response) -> Vec<u8> {
    let version = ApiVersion::new(frame[3].into());
    let mut decoder = Decoder::new(frame.clone(), DecodeLimits::default()).unwrap();
    RequestHeader::decode(&mut decoder, ApiVersion::new(request_header_version(R::is_flexible(version)))).unwrap();
    let mut body = Default::default();
    respond(R::decode(&mut decoder, version).unwrap()).encode_into(&mut body, version).unwrap();

    let tags = &[0][..usize::from(R::is_flexible(version))];
    [&u32::try_from(4 + tags.len() + body.len()).unwrap().to_be_bytes(), &frame[4..8], tags, &body].concat()
}

impl State {
    fn respond(&mut self, frame: &Bytes) -> Vec<u8> {
        let (key, version) = (i16::from(frame[1]), i16::from(frame[3]));
        let is_too_new = |&(known, old, _): &(i16, i16, i16)| known == key && self.is_old && version > old;
        assert!(!VERSIONS.iter().any(is_too_new), "version {version} of request {key}");
        match frame[1] {
            1 => exchange(frame, |request| self.fetch(&request)),
            2 => exchange(frame, |request| self.list_offsets(&request)),
            3 => exchange(frame, |request| self.metadata(&request)),
            9 => {
                let mut groups = 0;
                let mut response = exchange(frame, |request: OffsetFetchRequest| {
                    groups = request.groups.len();
                    self.offsets(&request)
                });
                response[0] |= u8::from(self.groups_per_response_max.is_some_and(|max| groups > max)) << 6;
                response
            }
            15 => exchange(frame, |request: DescribeGroupsRequest| {
                let describe = |group_id| {
                    construct!(describe_groups_response::DescribedGroup { group_id, group_state: "Empty".into() })
                };
                construct!(DescribeGroupsResponse { groups: request.groups.into_iter().map(describe).collect() })
            }),
            16 => exchange(frame, |_: ListGroupsRequest| {
                let listed = |id: &&str| {
                    construct!(list_groups_response::ListedGroup {
                        group_id: (*id).into(),
                        group_state: "Empty".into()
                    })
                };
                construct!(ListGroupsResponse {
                    groups: self.offsets.keys().chain(self.failing_groups.keys()).map(listed).collect()
                })
            }),
            18 => exchange(frame, |_: ApiVersionsRequest| {
                let served = VERSIONS.iter().map(|&(api_key, old, recent)| {
                    construct!(api_versions_response::ApiVersion {
                        api_key,
                        max_version: if self.is_old { old } else { recent }
                    })
                });
                construct!(ApiVersionsResponse { api_keys: served.filter(|api| api.max_version >= 0).collect() })
            }),
            23 => exchange(frame, |request| self.ends_of_epochs(&request)),
            29 => exchange(frame, |_: DescribeAclsRequest| self.acls()),
            32 => exchange(frame, |_: DescribeConfigsRequest| self.configs()),
            50 => exchange(frame, |_: DescribeUserScramCredentialsRequest| Default::default()),
            key => panic!("unexpected request {key}"),
        }
    }

    fn metadata(&self, request: &MetadataRequest) -> MetadataResponse {
        use metadata_response::*;
        if request.topics.iter().flatten().any(|topic| topic.name.as_deref() == Some("__consumer_offsets")) {
            let leader_id = if self.lacks_coordinator { -1 } else { 1 };
            let partitions = vec![construct!(MetadataResponsePartition { leader_id })];
            let error_code = if self.hides_coordinators { TOPIC_AUTHORIZATION_FAILED } else { 0 };
            let name = Some("__consumer_offsets".into());
            let topics = vec![construct!(MetadataResponseTopic { name, partitions, error_code })];
            return construct!(MetadataResponse { topics });
        }

        let partition = |(partition_index, log): (i32, &Log)| {
            construct!(MetadataResponsePartition {
                partition_index,
                leader_id: 1,
                leader_epoch: log.epoch,
                replica_nodes: vec![1]
            })
        };
        let topics = self.topics.iter().map(|(name, topic)| {
            let partitions = (0..).zip(&topic.logs).map(partition).collect();
            construct!(MetadataResponseTopic {
                name: Some((*name).into()),
                topic_id: Uuid::from_bytes(topic.id),
                partitions
            })
        });
        let brokers = vec![construct!(MetadataResponseBroker { node_id: 1, host: "kafka".into(), port: 9092 })];
        construct!(MetadataResponse { brokers, topics: topics.collect() })
    }

    fn fetch(&mut self, request: &FetchRequest) -> FetchResponse {
        self.fetches = (self.fetches.0 + 1, request.max_bytes);
        if self.throttle_ms > 0 {
            return construct!(FetchResponse { throttle_time_ms: self.throttle_ms });
        }
        let responses = request.topics.iter().map(|wanted| {
            let by_id = self.topics.values().find(|topic| topic.id == *wanted.topic_id.as_bytes());
            let topic = by_id.or(self.topics.get(&*wanted.topic));
            let fetch = |it: &fetch_request::FetchPartition| match topic
                .and_then(|topic| topic.logs.get(usize::try_from(it.partition).ok()?))
            {
                Some(log) => log.fetch(it),
                None => construct!(fetch_response::PartitionData { partition_index: it.partition, error_code: 100 }),
            };
            construct!(fetch_response::FetchableTopicResponse {
                topic: wanted.topic.clone(),
                topic_id: wanted.topic_id,
                partitions: wanted.partitions.iter().map(fetch).collect()
            })
        });
        construct!(FetchResponse { responses: responses.collect() })
    }

    fn list_offsets(&self, request: &ListOffsetsRequest) -> ListOffsetsResponse {
        use list_offsets_response::*;
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|it| {
                let log = &self.topics[&*topic.name].logs[usize::try_from(it.partition_index).unwrap()];
                let offset = if it.timestamp == -2 { log.start } else { log.end };
                construct!(ListOffsetsPartitionResponse { partition_index: it.partition_index, offset })
            });
            construct!(ListOffsetsTopicResponse { name: topic.name.clone(), partitions: partitions.collect() })
        });
        construct!(ListOffsetsResponse { topics: topics.collect() })
    }

    fn ends_of_epochs(&self, request: &OffsetForLeaderEpochRequest) -> OffsetForLeaderEpochResponse {
        use offset_for_leader_epoch_response::*;
        let topics = request.topics.iter().map(|wanted| {
            let partitions = wanted.partitions.iter().map(|asked| {
                let log = &self.topics[&*wanted.topic].logs[usize::try_from(asked.partition).unwrap()];
                let end_offset = log.end_of_epoch(asked.leader_epoch);
                construct!(EpochEndOffset { partition: asked.partition, leader_epoch: asked.leader_epoch, end_offset })
            });
            construct!(OffsetForLeaderTopicResult { topic: wanted.topic.clone(), partitions: partitions.collect() })
        });
        construct!(OffsetForLeaderEpochResponse { topics: topics.collect() })
    }

    fn offsets(&self, request: &OffsetFetchRequest) -> OffsetFetchResponse {
        use offset_fetch_response::*;
        // Returns the group's error code, and its topic, offset and error code in partition 0.
        let look_up = |group: &str| match self.failing_groups.get(group) {
            Some(&(topic, GROUP_AUTHORIZATION_FAILED)) => (GROUP_AUTHORIZATION_FAILED, topic, -1, 0),
            Some(&(topic, error_code)) => (0, topic, -1, error_code),
            None => (0, self.first_topic, self.offsets.get(group).copied().unwrap_or(-1), 0),
        };
        if request.groups.is_empty() {
            let (group_error, topic, committed_offset, error_code) = look_up(&request.group_id);
            let partitions = vec![construct!(OffsetFetchResponsePartition { committed_offset, error_code })];
            let topics = vec![construct!(OffsetFetchResponseTopic { name: topic.into(), partitions })];
            return construct!(OffsetFetchResponse { topics, error_code: group_error });
        }

        let groups = request.groups.iter().map(|group| {
            let (group_error, topic, committed_offset, error_code) = look_up(&group.group_id);
            let partitions = vec![construct!(OffsetFetchResponsePartitions {
                committed_offset,
                error_code,
                committed_leader_epoch: 57
            })];
            let topics = vec![construct!(OffsetFetchResponseTopics { name: topic.into(), partitions })];
            construct!(OffsetFetchResponseGroup { group_id: group.group_id.clone(), topics, error_code: group_error })
        });
        construct!(OffsetFetchResponse { groups: groups.collect() })
    }

    fn acls(&self) -> DescribeAclsResponse {
        use describe_acls_response::*;
        if self.hides_groups {
            return construct!(DescribeAclsResponse { error_code: 31 });
        }
        let acl = |user: &str, permission_type| {
            construct!(AclDescription { principal: user.into(), host: "*".into(), operation: 3, permission_type })
        };
        let denials = self.denied_readers.iter().map(|user| acl(user, 2));
        let acls = self.readers.iter().map(|user| acl(user, 3)).chain(denials).collect();
        let resource = construct!(DescribeAclsResource {
            resource_type: 2,
            resource_name: self.first_topic.into(),
            pattern_type: 3,
            acls
        });
        construct!(DescribeAclsResponse { resources: vec![resource] })
    }

    fn configs(&self) -> DescribeConfigsResponse {
        use describe_configs_response::*;
        let config = |(name, value): (&&str, &&str)| {
            construct!(DescribeConfigsResourceResult {
                name: (*name).into(),
                value: Some((*value).into()),
                config_source: 1
            })
        };
        let results = self.topics.iter().map(|(name, topic)| {
            construct!(DescribeConfigsResult {
                resource_name: (*name).into(),
                configs: topic.configs.iter().map(config).collect()
            })
        });
        construct!(DescribeConfigsResponse { results: results.collect() })
    }
}
