//! A simulated cluster of whole nodes with two topics of two partitions each, and Kafka connections to it.

use super::KafkaClient;
use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use highwater_broker::{
    Broker,
    config::Config,
    security::auth::{Caller, Channel},
};
use highwater_client::{Client, NewTopic};
use highwater_gateway::kafka::wire::{
    self, StrBytes, Uuid,
    fetch_request::{FetchPartition, FetchTopic},
    fetch_response::PartitionData,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
    message,
    produce_request::{PartitionProduceData, TopicProduceData},
    produce_response::PartitionProduceResponse,
};
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    api::AlterSecurity,
    batch::{self, Batch, Builder, Compression},
    types::{NodeId, TopicName, security::SecurityChange},
};
use std::time::Duration;

/// A topic's name and a partition's index.
pub(super) type Partition = (&'static str, i32);

pub(super) const ORDERS_0: Partition = ("orders", 0);
pub(super) const ORDERS_1: Partition = ("orders", 1);
pub(super) const REFUNDS_0: Partition = ("refunds", 0);
pub(super) const REFUNDS_1: Partition = ("refunds", 1);
pub(super) const ALL: [Partition; 4] = [ORDERS_0, ORDERS_1, REFUNDS_0, REFUNDS_1];

pub(super) struct Fixture {
    pub(super) cluster: TestCluster,
    pub(super) native: Client,
}

pub(super) fn on_one_node(test: impl AsyncFnOnce(Fixture) + 'static) {
    on_cluster(1, |_| (), test);
}

pub(super) fn on_cluster(nodes: u16, configure: fn(&mut Config), test: impl AsyncFnOnce(Fixture) + 'static) {
    run(nodes, configure, Box::new(move |fixture| async move { test(fixture).await }.boxed_local()));
}

/// Takes a boxed test, so that it is compiled only once.
fn run(nodes: u16, configure: fn(&mut Config), test: Box<dyn FnOnce(Fixture) -> LocalBoxFuture<'static, ()>>) {
    TestCluster::builder().nodes(nodes).configure(configure).run(|cluster| async move {
        let native = cluster.client().await;
        for name in ["orders", "refunds"] {
            native.admin().create_topic(NewTopic::new(topic(name)).partitions(2)).await.unwrap();
        }
        sleep_ms(1_000).await;
        test(Fixture { cluster, native }).await;
    });
}

impl Fixture {
    /// Connects to node 1 with all permissions.
    pub(super) fn connect(&self) -> Connection {
        self.connect_to(NodeId(1))
    }

    pub(super) fn connect_to(&self, node: NodeId) -> Connection {
        self.open(node, Caller::in_process())
    }

    /// Connects to node 1 as to a listener with `manage = false`.
    pub(super) fn connect_as(&self, certificate: Option<&str>) -> Connection {
        let certificate = certificate.map(str::to_owned);
        self.open(NodeId(1), Caller { certificate, can_manage: false, ..Caller::in_process() })
    }

    /// Connects to node 1 as to a listener with this `require_login`.
    pub(super) fn connect_with(&self, caller: Caller, channel: Channel, require_login: bool) -> Connection {
        let gateway = self.cluster.node(NodeId(1)).unwrap().gateway().clone();
        let broker = gateway.broker().for_caller(Caller::in_process());
        Connection { broker, client: KafkaClient::for_listener(gateway, caller, channel, require_login) }
    }

    fn open(&self, node: NodeId, caller: Caller) -> Connection {
        let gateway = self.cluster.node(node).unwrap().gateway().clone();
        let broker = gateway.broker().for_caller(Caller::in_process());
        Connection { broker, client: KafkaClient::for_caller(gateway, caller) }
    }

    pub(super) async fn alter_security(&self, changes: Vec<SecurityChange>) {
        self.connect().broker.handle_request(AlterSecurity { changes }.into()).await.unwrap();
    }

    /// Makes each node N announce the Kafka address `node-N:9092`, as its listener would.
    pub(super) async fn announce_listeners(&self) {
        for node in self.cluster.nodes().filter_map(|id| self.cluster.node(id)) {
            let address = format!("node-{}:9092", node.id());
            node.controller().replica_health().set_kafka_addresses(node.id(), vec![address]);
        }
        // Longer than the interval of gossip.
        sleep_ms(6_000).await;
    }

    pub(super) async fn leader(&self, (name, index): Partition) -> NodeId {
        self.cluster.leader(&topic(name), index.cast_unsigned()).await
    }

    /// Changes a setting through the native protocol.
    pub(super) async fn set(&self, name: &'static str, setting: &str, value: &str) {
        self.native.admin().alter_topic(&topic(name), vec![(setting.into(), Some(value.into()))], 0).await.unwrap();
    }

    /// Lists all topics as `NAME/PARTITIONS`.
    pub(super) async fn topics(&self) -> Vec<String> {
        let topics = self.native.admin().topics().await.unwrap();
        topics.iter().map(|topic| format!("{}/{}", topic.name, topic.partitions.len())).collect()
    }
}

/// A Kafka connection. Its methods return results in the order of the request.
pub(super) struct Connection {
    pub(super) client: KafkaClient,
    pub(super) broker: Broker,
}

impl Connection {
    pub(super) async fn request<R: wire::RequestResponsePair>(&mut self, version: i16, request: R) -> R::Response {
        self.client.request(version, request).await
    }

    /// Returns a topic's id, or an unused one if the topic does not exist.
    pub(super) fn topic_id(&self, name: &str) -> Uuid {
        Uuid::from_bytes(self.broker.topic_id(name).map_or([9; 16], |id| id.0))
    }

    /// Returns the name and id fields for a topic, of which a request sets only one.
    pub(super) fn topic_fields(&self, name: &str, by_id: bool) -> (StrBytes, Uuid) {
        if by_id { (StrBytes::default(), self.topic_id(name)) } else { (name.into(), Uuid::ZERO) }
    }

    pub(super) fn produce_request(&self, version: i16, batches: &[(Partition, Bytes)]) -> wire::ProduceRequest {
        let mut topic_data = Vec::new();
        for batches in batches.chunk_by(|a, b| a.0.0 == b.0.0) {
            let (name, topic_id) = self.topic_fields(batches[0].0.0, version >= 13);
            let partition_data = batches
                .iter()
                .map(|((_, index), bytes)| {
                    message!(PartitionProduceData { index: *index, records: Some(bytes.clone()) })
                })
                .collect();
            topic_data.push(message!(TopicProduceData { name, topic_id, partition_data }));
        }
        message!(wire::ProduceRequest { acks: -1, timeout_ms: 5_000, topic_data })
    }

    pub(super) async fn send_produce(
        &mut self,
        version: i16,
        request: wire::ProduceRequest,
    ) -> Vec<PartitionProduceResponse> {
        let response = self.request(version, request.clone()).await;
        assert_eq!(response.responses.len(), request.topic_data.len());
        for (sent, topic) in request.topic_data.iter().zip(&response.responses) {
            assert_eq!((&sent.name, sent.topic_id), (&topic.name, topic.topic_id));
            assert!(
                sent.partition_data.iter().map(|it| it.index).eq(topic.partition_responses.iter().map(|it| it.index))
            );
        }
        response.responses.into_iter().flat_map(|topic| topic.partition_responses).collect()
    }

    /// Produces with `acks=all`, and returns each batch's error code and base offset.
    pub(super) async fn produce(&mut self, batches: &[(Partition, Bytes)]) -> Vec<(i16, i64)> {
        let request = self.produce_request(12, batches);
        codes_and_offsets(&self.send_produce(12, request).await)
    }

    /// Returns a request that does not wait for records.
    pub(super) fn fetch_request(&self, version: i16, offsets: &[(Partition, i64)]) -> wire::FetchRequest {
        let partition = |&((_, partition), fetch_offset): &(Partition, i64)| {
            message!(FetchPartition { partition, fetch_offset, partition_max_bytes: 1 << 20 })
        };
        let mut topics = Vec::new();
        for offsets in offsets.chunk_by(|a, b| a.0.0 == b.0.0) {
            let (topic, topic_id) = self.topic_fields(offsets[0].0.0, version >= 13);
            topics.push(message!(FetchTopic { topic, topic_id, partitions: offsets.iter().map(partition).collect() }));
        }
        message!(wire::FetchRequest { topics })
    }

    pub(super) async fn send_fetch(&mut self, version: i16, request: wire::FetchRequest) -> Vec<PartitionData> {
        let response = self.request(version, request.clone()).await;
        assert_eq!((response.error_code, response.session_id, response.responses.len()), (0, 0, request.topics.len()));
        for (sent, topic) in request.topics.iter().zip(&response.responses) {
            assert_eq!((&sent.topic, sent.topic_id), (&topic.topic, topic.topic_id));
            assert!(
                sent.partitions.iter().map(|it| it.partition).eq(topic.partitions.iter().map(|it| it.partition_index))
            );
        }
        response.responses.into_iter().flat_map(|topic| topic.partitions).collect()
    }

    /// Reads partitions from offset 0; see [`contents`].
    pub(super) async fn read(&mut self, partitions: &[Partition]) -> Vec<String> {
        let offsets: Vec<_> = partitions.iter().map(|partition| (*partition, 0)).collect();
        let request = self.fetch_request(12, &offsets);
        contents(&self.send_fetch(12, request).await)
    }

    /// Returns the error code, offset and timestamp that ListOffsets finds for each timestamp.
    pub(super) async fn list_offsets(&mut self, queries: &[(Partition, i64)]) -> Vec<(i16, i64, i64)> {
        let partition = |&((_, partition_index), timestamp): &(Partition, i64)| {
            message!(ListOffsetsPartition { partition_index, timestamp })
        };
        let topic = |queries: &[(Partition, i64)]| {
            message!(ListOffsetsTopic {
                name: queries[0].0.0.into(),
                partitions: queries.iter().map(partition).collect()
            })
        };
        let topics = queries.chunk_by(|a, b| a.0.0 == b.0.0).map(topic).collect();
        let response = self.request(11, message!(wire::ListOffsetsRequest { topics })).await;
        let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        assert!(partitions.clone().map(|it| it.partition_index).eq(queries.iter().map(|query| query.0.1)));
        partitions.map(|it| (it.error_code, it.offset, it.timestamp)).collect()
    }

    /// Returns the error code and the new log start of each partition.
    pub(super) async fn delete_records(&mut self, offsets: &[(Partition, i64)]) -> Vec<(i16, i64)> {
        use wire::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
        let partition = |&((_, partition_index), offset): &(Partition, i64)| {
            message!(DeleteRecordsPartition { partition_index, offset })
        };
        let topic = |offsets: &[(Partition, i64)]| {
            message!(DeleteRecordsTopic {
                name: offsets[0].0.0.into(),
                partitions: offsets.iter().map(partition).collect()
            })
        };
        let topics = offsets.chunk_by(|a, b| a.0.0 == b.0.0).map(topic).collect();
        let response = self.request(2, message!(wire::DeleteRecordsRequest { topics })).await;
        response.topics.iter().flat_map(|topic| &topic.partitions).map(|it| (it.error_code, it.low_watermark)).collect()
    }
}

/// Returns a client of a listener that has not logged in.
pub(super) fn anonymous() -> Caller {
    Caller { address: "127.0.0.1:50000".into(), ..Caller::for_listener(([127, 0, 0, 1], 9092).into(), true) }
}

pub(super) fn topic(name: &'static str) -> TopicName {
    TopicName::from_static(name)
}

pub(super) async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Builds a batch with one record for each character of `values`.
pub(super) fn records(values: &str) -> Bytes {
    let mut builder = Builder::new(Compression::None);
    values.bytes().for_each(|value| builder.push(1_000, None, Some(&[value]), &[]).unwrap());
    builder.build().unwrap().into_bytes()
}

pub(super) fn records_at(timestamps: &[i64]) -> Bytes {
    let mut builder = Builder::new(Compression::None);
    timestamps.iter().for_each(|timestamp| builder.push(*timestamp, None, Some(b"t"), &[]).unwrap());
    builder.build().unwrap().into_bytes()
}

/// Builds a batch like [`records`], of an idempotent producer.
pub(super) fn sequenced(values: &str, producer: i64, sequence: u32) -> Bytes {
    let producer = batch::Producer { id: highwater_protocol::types::ProducerId(producer), epoch: 0, sequence };
    Batch::parse(records(values)).unwrap().with_producer(producer).into_bytes()
}

pub(super) fn codes_and_offsets(responses: &[PartitionProduceResponse]) -> Vec<(i16, i64)> {
    responses.iter().map(|response| (response.error_code, response.base_offset)).collect()
}

pub(super) fn fetched_records(data: &PartitionData) -> Vec<batch::Record> {
    let batches = batch::split_trusted(data.records.clone().unwrap_or_default());
    batches.flat_map(|batch| batch.unwrap().records()).map(Result::unwrap).collect()
}

/// Returns each partition's values, concatenated, or `error CODE`.
pub(super) fn contents(partitions: &[PartitionData]) -> Vec<String> {
    let content = |data: &PartitionData| match data.error_code {
        0 => fetched_records(data).iter().map(|it| str::from_utf8(it.value.as_ref().unwrap()).unwrap()).collect(),
        code => error(code),
    };
    partitions.iter().map(content).collect()
}

pub(super) fn error(code: i16) -> String {
    format!("error {code}")
}
