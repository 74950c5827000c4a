//! A member of Kafka's consumer protocol. After any error it gives up its partitions and joins again.

use super::{KafkaLink, PARTITIONS, RETRY_DELAY, TOPIC, Workload, pause};
use crate::{
    history::{Subscription::ConsumerGroup, SubscriptionEvent},
    sim::protocols::{Consumer as _, kafka::KafkaConsumer},
};
use highwater_gateway::kafka::wire::{self, StrBytes, message};
use tokio::time::sleep;

const GROUP: &str = "event-consumers";
const JOIN: i32 = 0;
const LEAVE: i32 = -1;

struct Member<'a> {
    workload: &'a Workload,
    process: u32,
    id: StrBytes,
    coordinator: KafkaLink,
    epoch: i32,
    owned: Vec<i32>,
}

pub(super) async fn consume(workload: &Workload, process: u32) {
    let id = format!("member-{process}").as_str().into();
    let mut member =
        Member { workload, process, id, coordinator: KafkaLink::default(), epoch: JOIN, owned: Vec::new() };
    let reader = |partition| KafkaConsumer::of_topic(workload.world.clone(), TOPIC, partition);
    let mut readers: Vec<_> = (0..PARTITIONS).map(reader).collect();
    loop {
        let is_leaving = member.work(&mut readers).await.is_some();
        member.own(Vec::new());
        if is_leaving {
            member.epoch = LEAVE;
            member.heartbeat().await;
        }
        member.epoch = JOIN;
        sleep(RETRY_DELAY).await;
    }
}

impl Member<'_> {
    /// Consumes until the member decides to leave, or else until an error.
    async fn work(&mut self, readers: &mut [KafkaConsumer]) -> Option<()> {
        while !self.workload.has_misfortune() {
            self.heartbeat().await?;
            for (partition, reader) in (0..).zip(&mut *readers) {
                if self.owned.contains(&partition) {
                    self.read_and_commit(partition, reader).await?;
                }
            }
            pause(&self.workload.world).await;
        }
        Some(())
    }

    fn own(&mut self, partitions: Vec<i32>) {
        if partitions != self.owned {
            let owned = partitions.iter().map(|partition| partition.cast_unsigned()).collect();
            self.workload.record(self.process, SubscriptionEvent::Owns(owned));
            self.owned = partitions;
        }
    }

    async fn heartbeat(&mut self) -> Option<()> {
        use wire::consumer_group_heartbeat_request::TopicPartitions;
        let owned = message!(TopicPartitions { topic_id: self.workload.topic_id, partitions: self.owned.clone() });
        let request = message!(wire::ConsumerGroupHeartbeatRequest {
            group_id: GROUP.into(),
            member_id: self.id.clone(),
            member_epoch: self.epoch,
            rebalance_timeout_ms: 30_000,
            subscribed_topic_names: Some(vec![TOPIC.as_str().into()]),
            topic_partitions: Some(Vec::from_iter((!self.owned.is_empty()).then_some(owned))),
        });
        let response = self.coordinator.call(&self.workload.world, (1, request), |it| it.error_code).await?;
        self.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            self.own(assignment.topic_partitions.into_iter().flat_map(|topic| topic.partitions).collect());
        }
        Some(())
    }

    /// Reads a partition from its committed offset, so that every round checks the last commit.
    async fn read_and_commit(&mut self, partition: i32, reader: &mut KafkaConsumer) -> Option<()> {
        let requested_at = self.workload.world.now_us();
        let start = self.committed_offset(partition).await?;
        let fetched = reader.fetch(start).await.unwrap_or_default();
        let Some((last, _)) = fetched.last() else { return Some(()) };

        let records = fetched.iter().map(|(offset, _)| (partition.cast_unsigned(), *offset));
        for record in records.clone() {
            let received = SubscriptionEvent::Received { by: ConsumerGroup, record, requested_at, is_first: false };
            self.workload.record(self.process, received);
        }
        self.commit(partition, last + 1).await?;
        records
            .for_each(|record| self.workload.record(self.process, SubscriptionEvent::Settled(ConsumerGroup, record)));
        Some(())
    }

    async fn committed_offset(&mut self, partition: i32) -> Option<u64> {
        use wire::offset_fetch_request::OffsetFetchRequestTopic;
        let topic =
            message!(OffsetFetchRequestTopic { name: TOPIC.as_str().into(), partition_indexes: vec![partition] });
        let request = message!(wire::OffsetFetchRequest { group_id: GROUP.into(), topics: Some(vec![topic]) });
        let error_code =
            |it: &wire::OffsetFetchResponse| it.topics.first().map_or(it.error_code, |it| it.partitions[0].error_code);
        let response = self.coordinator.call(&self.workload.world, (7, request), error_code).await?;
        (response.error_code == 0).then(|| response.topics[0].partitions[0].committed_offset.try_into().unwrap_or(0))
    }

    async fn commit(&mut self, partition_index: i32, offset: u64) -> Option<()> {
        use wire::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
        let partitions =
            vec![message!(OffsetCommitRequestPartition { partition_index, committed_offset: offset.cast_signed() })];
        let request = message!(wire::OffsetCommitRequest {
            group_id: GROUP.into(),
            member_id: self.id.clone(),
            generation_id_or_member_epoch: self.epoch,
            topics: vec![message!(OffsetCommitRequestTopic { name: TOPIC.as_str().into(), partitions })],
        });
        let error_code = |it: &wire::OffsetCommitResponse| it.topics[0].partitions[0].error_code;
        self.coordinator.call(&self.workload.world, (9, request), error_code).await.map(drop)
    }
}
