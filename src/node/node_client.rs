//! The client with which the broker acts for its callers, as the principal `System:node`.

use futures_util::future::BoxFuture;
use highwater_broker::{
    controller::Controller,
    operations::{LeasedRecord, NodeClient},
    runtime::Env,
    security::auth::Caller,
};
use highwater_client::{Client, Delivery, worker::LeaseQuery};
use highwater_gateway::routing::Router;
use highwater_protocol::{
    Result,
    api::{AcquireOptions, Activity, Code, PurgeQueue, Statistics, TimedLease, Verdict},
    batch::Record,
    limits::MIB,
    types::{GroupName, NodeId, SCHEDULE_QUEUE, TopicName, TopicPartition},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

/// A routed client with the node's rights, which connects when it is first used.
pub(crate) struct RoutedNodeClient {
    connect: Arc<dyn Fn() -> Client + Send + Sync>,
    client: OnceLock<Client>,
}

impl RoutedNodeClient {
    pub(crate) fn new(router: Router, controller: &Controller, env: Env) -> Self {
        Self { connect: Self::connector(router, controller, env), client: OnceLock::new() }
    }

    /// Returns the function that creates such a client.
    pub(crate) fn connector(
        router: Router,
        controller: &Controller,
        env: Env,
    ) -> Arc<dyn Fn() -> Client + Send + Sync> {
        let caller = Caller::node(controller);
        Arc::new(move || router.client(caller.clone(), Arc::new(env.clone())))
    }

    fn client(&self) -> &Client {
        self.client.get_or_init(&*self.connect)
    }
}

impl NodeClient for RoutedNodeClient {
    fn purge<'a>(&'a self, schedule: &'a TopicName, purge: PurgeQueue) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let partition = TopicPartition { topic: purge.topic, partition: purge.partition };
            self.client().topic_with_id(schedule, partition).await?;
            Ok(self.client().purge_records(purge).await?)
        })
    }

    fn cancel<'a>(&'a self, schedule: &'a TopicName, (partition, offset): (u32, u64)) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move { Ok(self.client().admin().cancel(schedule, partition, offset).await?) })
    }

    fn lease(
        &self,
        schedules: Vec<(TopicName, TopicPartition)>,
        records_max: u32,
        options: AcquireOptions,
    ) -> BoxFuture<'_, Result<Vec<LeasedRecord>>> {
        Box::pin(async move {
            let mut topics = Vec::new();
            for (name, last_partition) in schedules {
                topics.extend(self.client().topic_with_id(&name, last_partition).await.ok());
            }

            let (group, wait) = (SCHEDULE_QUEUE, Duration::ZERO);
            let query = LeaseQuery { group, topics, partition: None, records_max, bytes_max: MIB, wait, options };
            let to_record = |(lease, Delivery { offset, timestamp, key, value, headers, attempt, .. })| LeasedRecord {
                lease,
                attempt,
                record: Record { offset, timestamp, key, value, headers },
            };
            Ok(self.client().lease_records(query).await?.into_iter().map(to_record).collect())
        })
    }

    fn settle(&self, verdicts: Vec<(TimedLease, Verdict)>) -> BoxFuture<'_, ()> {
        Box::pin(async move { drop(self.client().settle_leases(&SCHEDULE_QUEUE, verdicts).await) })
    }

    fn topics_of<'a>(&'a self, group: &'a GroupName) -> BoxFuture<'a, Result<Vec<TopicName>>> {
        Box::pin(async move {
            let partitions = match self.client().admin().group_description(group).await {
                Err(error) if error.code() == Some(Code::UnknownGroup) => Vec::new(),
                described => described?.partitions,
            };
            let names: BTreeSet<_> = partitions.iter().filter_map(|partition| partition.name.parse().ok()).collect();
            Ok(names.into_iter().collect())
        })
    }

    fn statistics(&self, timeout: Duration) -> BoxFuture<'_, BTreeMap<NodeId, Statistics>> {
        Box::pin(async move { self.client().admin().statistics(timeout).await })
    }

    fn activity(&self, timeout: Duration) -> BoxFuture<'_, BTreeMap<NodeId, Activity>> {
        Box::pin(async move { self.client().admin().activity(timeout).await })
    }
}
