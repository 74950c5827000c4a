//! Kafka clients. Their connections last, and their producers, transactional ids and groups do not.

use super::{Life, topic};
use crate::age::cluster::NODES;
use anyhow::{Context as _, Result, ensure};
use highwater::{
    Bytes, NewTopic, Record, TopicName,
    batch::{Builder, Compression, Producer},
    types::ProducerId,
};
use highwater_gateway::kafka::{
    in_process::exchange,
    wire::{self, RequestResponsePair, StrBytes, Uuid, message},
};
use std::time::Duration;
use tokio::{io::DuplexStream, time::sleep};

const RETRY_DELAY: Duration = Duration::from_millis(100);
const ATTEMPTS_MAX: u32 = 200;

/// A client with a connection to each node.
struct Kafka {
    streams: Vec<DuplexStream>,
    /// The index of the stream that was used last.
    current: usize,
}

impl Kafka {
    fn connect(life: &Life) -> Self {
        Self { streams: (1..=NODES).map(|id| life.cluster.node(id.into()).local_kafka()).collect(), current: 0 }
    }

    /// Sends a request to one node after the other, until the response's `error_code` is 0. That finds leaders and
    /// coordinators.
    async fn call<R: RequestResponsePair>(
        &mut self,
        version: i16,
        request: R,
        error_code: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response> {
        let mut code = 0;
        for attempt in 1..=ATTEMPTS_MAX {
            let response = exchange(&mut self.streams[self.current], version, &request).await?;
            code = error_code(&response);
            if code == 0 {
                return Ok(response);
            }
            self.current = (self.current + 1) % self.streams.len();
            if attempt.is_multiple_of(NODES.into()) {
                sleep(RETRY_DELAY).await;
            }
        }
        anyhow::bail!("{} keeps failing, last with error code {code}", R::NAME)
    }

    async fn init_producer(&mut self, transactional_id: Option<StrBytes>) -> Result<Producer> {
        let request = message!(wire::InitProducerIdRequest { transactional_id, transaction_timeout_ms: 60_000 });
        let response = self.call(5, request, |it| it.error_code).await?;
        Ok(Producer { id: ProducerId(response.producer_id), epoch: response.producer_epoch.try_into()?, sequence: 0 })
    }

    async fn produce(&mut self, topic: &TopicName, batch: Bytes, transactional_id: Option<StrBytes>) -> Result<()> {
        use wire::produce_request::{PartitionProduceData, TopicProduceData};
        let partition_data = vec![message!(PartitionProduceData { records: Some(batch) })];
        let topic_data = vec![message!(TopicProduceData { name: topic.as_str().into(), partition_data })];
        let request = message!(wire::ProduceRequest { acks: -1, timeout_ms: 10_000, transactional_id, topic_data });
        self.call(12, request, |it| it.responses[0].partition_responses[0].error_code).await.map(drop)
    }

    /// Reads the committed records of partition 0.
    async fn fetch_all(&mut self, topic: &TopicName) -> Result<()> {
        use wire::{
            fetch_request::{FetchPartition, FetchTopic},
            list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        };
        let partitions = vec![message!(ListOffsetsPartition { timestamp: -2 })];
        let topics = vec![message!(ListOffsetsTopic { name: topic.as_str().into(), partitions })];
        let request = message!(wire::ListOffsetsRequest { replica_id: -1, topics });
        let fetch_offset =
            self.call(7, request, |it| it.topics[0].partitions[0].error_code).await?.topics[0].partitions[0].offset;

        let partitions = vec![message!(FetchPartition { fetch_offset, partition_max_bytes: 1 << 20 })];
        let topics = vec![message!(FetchTopic { topic: topic.as_str().into(), partitions })];
        let request = message!(wire::FetchRequest { isolation_level: 1, max_bytes: 1 << 20, topics });
        self.call(12, request, |it| it.responses[0].partitions[0].error_code).await.map(drop)
    }

    async fn commit(&mut self, topic: &TopicName, group: &str, member_id: StrBytes, generation: i32) -> Result<()> {
        use wire::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
        let partitions = vec![message!(OffsetCommitRequestPartition { committed_offset: 0 })];
        let request = message!(wire::OffsetCommitRequest {
            group_id: group.into(),
            member_id,
            generation_id_or_member_epoch: generation,
            topics: vec![message!(OffsetCommitRequestTopic { name: topic.as_str().into(), partitions })],
        });
        self.call(9, request, |it| it.topics[0].partitions[0].error_code).await.map(drop)
    }

    async fn topic_id(&mut self, topic: &TopicName) -> Result<Uuid> {
        use wire::metadata_request::MetadataRequestTopic;
        let topics = Some(vec![message!(MetadataRequestTopic { name: Some(topic.as_str().into()) })]);
        let request = message!(wire::MetadataRequest { topics, allow_auto_topic_creation: false });
        Ok(self.call(12, request, |it| it.topics[0].error_code).await?.topics[0].topic_id)
    }
}

/// An idempotent producer, and transactional ones that commit and abort records and offsets.
pub(super) async fn transactions(mut life: Life) -> Result<()> {
    use wire::txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic};
    const LEDGER: TopicName = topic("kafka-ledger");
    life.create_topics([NewTopic::new(LEDGER)]).await?.close();
    let mut kafka = Kafka::connect(&life);

    while let Some(generation) = life.next().await {
        let batch = |producer| {
            let mut builder = Builder::new(Compression::None);
            builder.producer(producer);
            builder.push(life.cluster.now_ms().cast_signed(), None, Some(b"entry"), &[])?;
            anyhow::Ok(builder.build()?)
        };
        let idempotent = kafka.init_producer(None).await?;
        kafka.produce(&LEDGER, batch(Some(idempotent))?.into_bytes(), None).await?;

        for (prefix, committed) in [("committing", true), ("aborting", false)] {
            let id = StrBytes::from(generation.text(prefix).as_str());
            let producer = kafka.init_producer(Some(id.clone())).await?;
            let records = batch(None)?.with_transactional_producer(producer).into_bytes();
            kafka.produce(&LEDGER, records, Some(id.clone())).await?;

            let producer_id = producer.id.0;
            let producer_epoch = producer.epoch.cast_signed();
            let partitions = vec![message!(TxnOffsetCommitRequestPartition { committed_offset: 0 })];
            let offsets = message!(wire::TxnOffsetCommitRequest {
                transactional_id: id.clone(),
                producer_id,
                producer_epoch,
                group_id: "kafka-auditors".into(),
                generation_id_or_member_epoch: -1,
                topics: vec![message!(TxnOffsetCommitRequestTopic { name: LEDGER.as_str().into(), partitions })],
            });
            kafka.call(5, offsets, |it| it.topics[0].partitions[0].error_code).await?;

            let end = message!(wire::EndTxnRequest { transactional_id: id, producer_id, producer_epoch, committed });
            kafka.call(5, end, |it| it.error_code).await?;
        }
        kafka.fetch_all(&LEDGER).await?;
    }
    Ok(())
}

/// Groups of the classic and of the consumer protocol, which are abandoned with their offsets.
pub(super) async fn groups(mut life: Life) -> Result<()> {
    use wire::{join_group_request::JoinGroupRequestProtocol, sync_group_request::SyncGroupRequestAssignment};
    const EVENTS: TopicName = topic("kafka-events");
    const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x0ckafka-events\xff\xff\xff\xff";
    life.create_topics([NewTopic::new(EVENTS)]).await?.close();
    let mut kafka = Kafka::connect(&life);

    while let Some(generation) = life.next().await {
        // This member does not leave, so its session expires.
        let classic = generation.text("kafka-classic");
        let join = message!(wire::JoinGroupRequest {
            group_id: classic.as_str().into(),
            session_timeout_ms: 6_000,
            rebalance_timeout_ms: 100,
            protocol_type: "consumer".into(),
            protocols: vec![message!(JoinGroupRequestProtocol { name: "range".into(), metadata: SUBSCRIPTION.into() })],
        });
        let joined = kafka.call(3, join, |it| it.error_code).await?;
        let sync = message!(wire::SyncGroupRequest {
            group_id: classic.as_str().into(),
            generation_id: joined.generation_id,
            member_id: joined.member_id.clone(),
            assignments: vec![message!(SyncGroupRequestAssignment { member_id: joined.member_id.clone() })],
        });
        kafka.call(3, sync, |it| it.error_code).await?;
        kafka.commit(&EVENTS, &classic, joined.member_id, joined.generation_id).await?;

        let modern = generation.text("kafka-modern");
        let heartbeat = |member_epoch| {
            message!(wire::ConsumerGroupHeartbeatRequest {
                group_id: modern.as_str().into(),
                member_id: "member".into(),
                member_epoch,
                rebalance_timeout_ms: 10_000,
                subscribed_topic_names: Some(vec![EVENTS.as_str().into()]),
                topic_partitions: Some(Vec::new()),
            })
        };
        let epoch = kafka.call(1, heartbeat(0), |it| it.error_code).await?.member_epoch;
        kafka.commit(&EVENTS, &modern, "member".into(), epoch).await?;
        kafka.call(1, heartbeat(-1), |it| it.error_code).await?;
    }
    Ok(())
}

/// A share group whose members come and go.
pub(super) async fn share_groups(mut life: Life) -> Result<()> {
    use wire::{share_acknowledge_request as acknowledge, share_fetch_request as fetch};
    const TASKS: TopicName = topic("kafka-tasks");
    const GROUP: &str = "kafka-sharers";
    const ACCEPT: i8 = 1;
    let client = life.create_topics([NewTopic::new(TASKS)]).await?;
    let mut kafka = Kafka::connect(&life);
    let topic_id = kafka.topic_id(&TASKS).await?;

    while let Some(generation) = life.next().await {
        let member = StrBytes::from(generation.text("member").as_str());
        let heartbeat = |member_epoch| {
            message!(wire::ShareGroupHeartbeatRequest {
                group_id: GROUP.into(),
                member_id: member.clone(),
                member_epoch,
                subscribed_topic_names: Some(vec![TASKS.as_str().into()]),
            })
        };
        let fetch = |share_session_epoch, max_wait_ms| {
            let partitions = vec![fetch::FetchPartition::default()];
            message!(wire::ShareFetchRequest {
                group_id: Some(GROUP.into()),
                member_id: Some(member.clone()),
                share_session_epoch,
                max_wait_ms,
                max_bytes: 1 << 20,
                max_records: 10,
                topics: vec![message!(fetch::FetchTopic { topic_id, partitions })],
            })
        };
        let fetch_error = |it: &wire::ShareFetchResponse| {
            it.responses.first().map_or(it.error_code, |topic| topic.partitions[0].error_code)
        };

        kafka.call(1, heartbeat(0), |it| it.error_code).await?;
        kafka.call(2, fetch(0, 100), fetch_error).await?;
        let offset = client.publish(Record::new(TASKS, "task")).await?.offset.context("the record has no offset")?;
        let fetched = kafka.call(2, fetch(0, 10_000), fetch_error).await?;
        ensure!(!fetched.responses[0].partitions[0].acquired_records.is_empty(), "no record was acquired");

        let batch = message!(acknowledge::AcknowledgementBatch {
            first_offset: offset.cast_signed(),
            last_offset: offset.cast_signed(),
            acknowledge_types: vec![ACCEPT],
        });
        let partitions = vec![message!(acknowledge::AcknowledgePartition { acknowledgement_batches: vec![batch] })];
        let mut close_session = message!(wire::ShareAcknowledgeRequest {
            group_id: Some(GROUP.into()),
            member_id: Some(member.clone()),
            share_session_epoch: -1,
            topics: vec![message!(acknowledge::AcknowledgeTopic { topic_id, partitions })],
        });
        kafka.call(2, close_session.clone(), |it| it.error_code).await?;

        // The search for the leader has opened sessions on other nodes, which would last as long as the connections.
        close_session.topics.clear();
        for stream in &mut kafka.streams {
            exchange(stream, 2, &close_session).await?;
        }
        kafka.call(1, heartbeat(-1), |it| it.error_code).await?;
    }
    Ok(())
}

/// A partition whose replicas move from node to node.
pub(super) async fn moves(mut life: Life) -> Result<()> {
    use wire::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
    const MOVING: TopicName = topic("kafka-moving");
    let client = life.create_topics([NewTopic::new(MOVING).replication_factor(1)]).await?;
    let mut kafka = Kafka::connect(&life);

    while let Some(generation) = life.next().await {
        client.publish(Record::new(MOVING, "record")).await?;

        let partitions =
            vec![message!(ReassignablePartition { replicas: Some(vec![generation.node().cast_signed()]) })];
        let topics = vec![message!(ReassignableTopic { name: MOVING.as_str().into(), partitions })];
        let request = message!(wire::AlterPartitionReassignmentsRequest { topics });
        let error_code = |it: &wire::AlterPartitionReassignmentsResponse| {
            it.responses.first().map_or(it.error_code, |topic| topic.partitions[0].error_code)
        };
        kafka.call(0, request, error_code).await?;
        client.admin().wait_for_moves(|_| ()).await?;
    }
    Ok(())
}
