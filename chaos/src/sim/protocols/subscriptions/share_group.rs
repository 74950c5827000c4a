//! A member of a share group, with a share session for each partition.

use super::{KafkaLink, PARTITIONS, RETRY_DELAY, TOPIC, Workload, pause};
use crate::{
    history::{Subscription::ShareGroup, SubscriptionEvent},
    sim::world::World,
};
use futures_util::future::{join, join_all};
use highwater_gateway::kafka::wire::{self, StrBytes, message};
use std::time::Duration;
use tokio::time::sleep;

const GROUP: &str = "event-sharers";
const GROUP_RESOURCE: i8 = 32;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Lets the group start at the first record, and keeps lost responses from making dead letters.
pub(super) async fn configure(world: &World, link: &mut KafkaLink) -> Option<()> {
    use wire::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
    let configs = [("share.auto.offset.reset", "earliest"), ("share.delivery.count.limit", "100")];
    let configs =
        configs.map(|(name, value)| message!(AlterableConfig { name: name.into(), value: Some(value.into()) }));
    let group = message!(AlterConfigsResource {
        resource_type: GROUP_RESOURCE,
        resource_name: GROUP.into(),
        configs: configs.into()
    });
    let request = message!(wire::IncrementalAlterConfigsRequest { resources: vec![group] });
    link.call(world, (1, request), |it| it.responses[0].error_code).await.map(drop)
}

pub(super) async fn consume(workload: &Workload, process: u32) {
    // A member has only one session at a node, which may lead both partitions.
    let run = async |partition| {
        let member = StrBytes::from(format!("member-{process}-{partition}").as_str());
        let mut session = Session { workload, process, member: member.clone(), partition, link: KafkaLink::default() };
        join(send_heartbeats(&workload.world, member), session.run()).await
    };
    join_all((0..PARTITIONS).map(run)).await;
}

async fn send_heartbeats(world: &World, member_id: StrBytes) {
    let mut link = KafkaLink::default();
    let mut member_epoch = 0;
    loop {
        let request = message!(wire::ShareGroupHeartbeatRequest {
            group_id: GROUP.into(),
            member_id: member_id.clone(),
            member_epoch,
            subscribed_topic_names: Some(vec![TOPIC.as_str().into()]),
        });
        member_epoch = link.call(world, (1, request), |it| it.error_code).await.map_or(0, |it| it.member_epoch);
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

struct Session<'a> {
    workload: &'a Workload,
    process: u32,
    member: StrBytes,
    partition: u32,
    link: KafkaLink,
}

impl Session<'_> {
    async fn run(&mut self) {
        loop {
            self.work().await;
            self.link.stream = None;
            sleep(RETRY_DELAY).await;
        }
    }

    /// Opens a session, and uses it until an error or until the consumer crashes.
    async fn work(&mut self) -> Option<()> {
        let mut epochs = 0..;
        loop {
            for (first, last) in self.fetch(epochs.next()?).await? {
                pause(&self.workload.world).await;
                if self.workload.has_misfortune() {
                    return None;
                }
                let verdict = if self.workload.has_misfortune() { RELEASE } else { ACCEPT };
                self.acknowledge(epochs.next()?, (first, last), verdict).await?;
            }
        }
    }

    /// Returns the first and the last offset of each range that was locked.
    async fn fetch(&mut self, share_session_epoch: i32) -> Option<Vec<(i64, i64)>> {
        use wire::share_fetch_request::{FetchPartition, FetchTopic};
        let partitions = vec![message!(FetchPartition { partition_index: self.partition.cast_signed() })];
        let request = message!(wire::ShareFetchRequest {
            group_id: Some(GROUP.into()),
            member_id: Some(self.member.clone()),
            share_session_epoch,
            max_wait_ms: 500,
            max_bytes: 1 << 20,
            max_records: 10,
            topics: vec![message!(FetchTopic { topic_id: self.workload.topic_id, partitions })],
        });
        let error_code = |it: &wire::ShareFetchResponse| {
            it.responses.first().map_or(it.error_code, |it| it.partitions[0].error_code)
        };

        let requested_at = self.workload.world.now_us();
        let response = self.link.call(&self.workload.world, (2, request), error_code).await?;
        let locks = response.responses.iter().flat_map(|topic| &topic.partitions[0].acquired_records);
        for lock in locks.clone() {
            for offset in lock.first_offset..=lock.last_offset {
                let (record, is_first) = ((self.partition, offset.cast_unsigned()), lock.delivery_count == 1);
                let received = SubscriptionEvent::Received { by: ShareGroup, record, requested_at, is_first };
                self.workload.record(self.process, received);
            }
        }
        Some(locks.map(|lock| (lock.first_offset, lock.last_offset)).collect())
    }

    async fn acknowledge(&mut self, share_session_epoch: i32, range: (i64, i64), verdict: i8) -> Option<()> {
        use wire::share_acknowledge_request::{AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch};
        let (first_offset, last_offset) = range;
        let batch = message!(AcknowledgementBatch { first_offset, last_offset, acknowledge_types: vec![verdict] });
        let partition = message!(AcknowledgePartition {
            partition_index: self.partition.cast_signed(),
            acknowledgement_batches: vec![batch]
        });
        let request = message!(wire::ShareAcknowledgeRequest {
            group_id: Some(GROUP.into()),
            member_id: Some(self.member.clone()),
            share_session_epoch,
            topics: vec![message!(AcknowledgeTopic { topic_id: self.workload.topic_id, partitions: vec![partition] })],
        });
        let error_code = |it: &wire::ShareAcknowledgeResponse| {
            it.responses.first().map_or(it.error_code, |topic| topic.partitions[0].error_code)
        };

        self.link.call(&self.workload.world, (2, request), error_code).await?;
        for offset in (first_offset..=last_offset).filter(|_| verdict == ACCEPT) {
            let settled = SubscriptionEvent::Settled(ShareGroup, (self.partition, offset.cast_unsigned()));
            self.workload.record(self.process, settled);
        }
        Some(())
    }
}
