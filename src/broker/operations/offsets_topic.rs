//! Kafka's internal topic `__consumer_offsets`, which clients and tools look for.
//!
//! It is not stored. It has a partition for each coordinator, with that coordinator's replicas, whose leader derives
//! the records from its state. As in Kafka, `Read` on the topic shows all consumer groups.

use super::topics::partition_metadata;
use crate::{
    Broker,
    consumer_group::{
        OFFSETS_TOPIC, OFFSETS_TOPIC_ID,
        offsets_log::{IDLE_TIMEOUT, Page, Query},
    },
    runtime::{BytePermit, Claim},
    security::auth::Resource,
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use highwater_protocol::{
    api::{Refused, TopicMetadata},
    clock,
    types::{TopicName, security::Operation, settings::Setting},
};
use highwater_raft::GroupId;
use std::time::Duration;
use tokio::time::{timeout, timeout_at};

/// The bytes of records after which a response ends. It bounds the time that encoding takes.
const RESPONSE_BYTES_MAX: u32 = 1 << 20;
/// Longest wait for capacity in the response pool, after which a fetch returns no records.
const POOL_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest wait of a fetch in which a partition has failed. Without one, clients would retry in a tight loop.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// One partition of a fetch from the topic.
#[derive(Clone, Copy, Debug)]
pub struct OffsetsFetch {
    /// The partition's index.
    pub partition: u32,
    /// The lowest offset to return.
    pub offset: u64,
    /// The bytes of records after which the partition's result ends.
    pub bytes_max: usize,
}

impl Broker {
    /// Describes the topic, unless the caller may not look it up.
    pub fn offsets_topic(&self) -> Option<TopicMetadata> {
        let name = TopicName::from_static(OFFSETS_TOPIC);
        let metadata = self.controller.metadata();
        let coordinators = metadata.groups.keys().skip(1).take_while(|group| group.0 <= metadata.coordinators);
        let partition = |group: &GroupId| partition_metadata(&metadata, *group, self.controller.leaders().get(*group));
        let partitions: Vec<_> = coordinators.map(partition).collect();

        let replication_factor = u32::try_from(partitions.first()?.replicas.len()).ok()?;
        let is_visible = self.may_look_up((&name).into());
        is_visible.then(|| TopicMetadata {
            name,
            id: OFFSETS_TOPIC_ID,
            replication_factor,
            settings: vec![Setting::Compacted.entry()],
            partitions,
        })
    }

    /// Returns a partition's watermarks, and the offset and timestamp of the first record that `query` selects.
    /// Requires `Describe` on the topic. The page has no records.
    pub async fn look_up_in_offsets_topic(
        &self,
        partition: u32,
        query: Query,
    ) -> Result<(Page, Option<(u64, u64)>), Refused> {
        let mut page = self.query_offsets_topic(Operation::Describe, partition, query).await?;
        let found = std::mem::take(&mut page.records).first().map(|record| (record.offset, record.timestamp_ms));
        Ok((page, found))
    }

    /// Reads partitions, and waits up to `wait` until one has records. Requires `Read` on the topic. Returns a result
    /// for each partition, and a permit from the response pool if there are records. Cancel safe.
    pub async fn fetch_offsets_topic(
        &self,
        partitions: &[OffsetsFetch],
        bytes_max: u32,
        wait: Duration,
    ) -> (Vec<Result<Page, Refused>>, Option<BytePermit>) {
        let started = clock::now();
        // The log must not become idle while a reader waits.
        let mut wait = wait.min(IDLE_TIMEOUT / 2);
        loop {
            let is_admitted = self.meter.admit_read().await;
            let limit = self.meter.limit_response_bytes(bytes_max.clamp(1, RESPONSE_BYTES_MAX)) as usize;
            let limit = if is_admitted { limit } else { 0 };

            let mut bytes = 0;
            let mut pages = Vec::new();
            for &OffsetsFetch { partition, offset, bytes_max } in partitions {
                let query = Query::From { offset, bytes_max: bytes_max.min(limit.saturating_sub(bytes)) };
                let page = self.query_offsets_topic(Operation::Read, partition, query).await;
                bytes += page.iter().flat_map(|page| &page.records).map(|record| record.size_bytes()).sum::<usize>();
                pages.push(page);
            }
            if bytes > 0 {
                let permit = self.reserve_for_pages(bytes as u64, &mut pages).await;
                return (pages, permit);
            }

            if pages.iter().any(Result::is_err) {
                wait = wait.min(ERROR_BACKOFF);
            }
            if !is_admitted || started.elapsed() >= wait {
                return (pages, None);
            }
            let mut changes: FuturesUnordered<_> = pages.iter_mut().flatten().map(|it| it.growth.changed()).collect();
            let change = async {
                if changes.next().await.is_none() {
                    std::future::pending::<()>().await;
                }
            };
            let has_timed_out = timeout_at(started + wait, change).await.is_err();
            drop(changes);
            if has_timed_out {
                return (pages, None);
            }
        }
    }

    /// Charges the records to the response pool and the fetch quota, or removes them if the pool stays full.
    async fn reserve_for_pages(&self, bytes: u64, pages: &mut [Result<Page, Refused>]) -> Option<BytePermit> {
        let permit = timeout(POOL_WAIT_TIMEOUT, self.response_pool.reserve(bytes, Claim::whole(bytes))).await.ok();
        match permit {
            Some(_) => self.meter.record_fetched(bytes),
            None => pages.iter_mut().flatten().for_each(|page| page.records.clear()),
        }
        permit
    }

    async fn query_offsets_topic(&self, operation: Operation, partition: u32, query: Query) -> Result<Page, Refused> {
        self.check(operation, Resource::Topic(OFFSETS_TOPIC))?;
        self.groups.read_offsets_log(partition, query, self.env.now_ms()).await
    }
}
