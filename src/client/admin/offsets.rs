//! Administration: looks up offsets at the leaders of partitions.

use super::{Admin, AdminError, RETRY_DELAY, unexpected_response_error};
use crate::{LIST_OFFSETS_TIMEOUT, connection::cluster::Route};
use highwater_protocol::{
    api::{Code, ListOffsets, Message, OffsetQuery, TopicMetadata},
    clock,
    types::{Position, TopicName, TopicPartition},
    wire::Frame,
};
use highwater_util::Backoff;
use std::{collections::BTreeMap, time::Duration};

/// Backoff between attempts to list offsets.
const LIST_OFFSETS_BACKOFF: Backoff = Backoff::new(RETRY_DELAY, Duration::from_millis(500));

/// The offsets by partition, and the first error among the partitions that have none.
type FoundOffsets = (BTreeMap<u32, u64>, Option<AdminError>);

impl Admin {
    /// Looks up the offset at a position in each partition of a topic. The offsets come from the leaders, so they are
    /// up to date.
    ///
    /// # Errors
    /// - [`AdminError::NoLeader`] if any partition has no reachable leader within the request timeout.
    /// - [`AdminError::Partition`] if a partition is offline or its leader rejects the request.
    /// - The errors of [`describe_topic`](Self::describe_topic).
    pub async fn list_offsets(&self, name: &TopicName, at: Position) -> Result<BTreeMap<u32, u64>, AdminError> {
        let (found, first_error) = self.topic_offsets(name, at).await?;
        first_error.map_or(Ok(found), Err)
    }

    /// Looks up offsets like [`list_offsets`](Self::list_offsets), but leaves out partitions whose leaders do not
    /// respond.
    ///
    /// # Errors
    /// The same as for [`describe_topic`](Self::describe_topic).
    pub async fn list_known_offsets(&self, name: &TopicName, at: Position) -> Result<BTreeMap<u32, u64>, AdminError> {
        Ok(self.topic_offsets(name, at).await?.0)
    }

    /// Returns the offsets of the records that one partition has now. The topic's other partitions need no leader.
    pub(crate) async fn stored_offsets(
        &self,
        topic: &TopicMetadata,
        partition: u32,
    ) -> Result<std::ops::Range<u64>, AdminError> {
        let at = TopicPartition { topic: topic.id, partition };
        let lookup = async |position| match self.query_offsets(vec![(at, topic.name.to_string(), position)]).await {
            (_, Some(error)) => Err(error),
            (found, None) => Ok(found.get(&at).copied().unwrap_or_default()),
        };
        Ok(lookup(Position::Earliest).await?..lookup(Position::Latest).await?)
    }

    /// Returns the offset at a position in one partition of a topic that this client has looked up.
    #[doc(hidden)]
    pub async fn offset_at(&self, topic: &crate::Topic, partition: u32, position: Position) -> Result<u64, AdminError> {
        let at = TopicPartition { topic: topic.id, partition };
        match self.query_offsets(vec![(at, topic.name.to_string(), position)]).await {
            (_, Some(error)) => Err(error),
            (found, None) => Ok(found.get(&at).copied().unwrap_or_default()),
        }
    }

    /// Returns the offsets at a position in those of `partitions` whose leaders respond.
    #[doc(hidden)]
    pub async fn known_offsets(&self, topic: &TopicMetadata, partitions: &[u32], at: Position) -> BTreeMap<u32, u64> {
        self.query_partitions(topic, partitions, at).await.0
    }

    /// Returns the offsets at a position in all of `partitions`. The topic's other partitions need no leader.
    #[doc(hidden)]
    pub async fn partition_offsets(
        &self,
        topic: &TopicMetadata,
        partitions: &[u32],
        at: Position,
    ) -> Result<BTreeMap<u32, u64>, AdminError> {
        let (found, first_error) = self.query_partitions(topic, partitions, at).await;
        first_error.map_or(Ok(found), Err)
    }

    async fn topic_offsets(&self, name: &TopicName, at: Position) -> Result<FoundOffsets, AdminError> {
        // Partitions may have been added since this client cached the topic.
        let topic = self.describe_topic(name).await?;
        let partitions: Vec<u32> = (0..).take(topic.partitions.len()).collect();
        Ok(self.query_partitions(&topic, &partitions, at).await)
    }

    async fn query_partitions(&self, topic: &TopicMetadata, partitions: &[u32], at: Position) -> FoundOffsets {
        let query = |&partition: &u32| (TopicPartition { topic: topic.id, partition }, topic.name.to_string(), at);
        let (found, first_error) = self.query_offsets(partitions.iter().map(query).collect()).await;
        (found.into_iter().map(|(at, offset)| (at.partition, offset)).collect(), first_error)
    }

    /// Queries each leader for its partitions' offsets, and retries those without a response. Returns the offsets that
    /// were found, and the first error.
    pub(super) async fn query_offsets(
        &self,
        mut pending: Vec<(TopicPartition, String, Position)>,
    ) -> (BTreeMap<TopicPartition, u64>, Option<AdminError>) {
        let cluster = &self.client.cluster;
        let started = clock::now();
        let mut backoff = LIST_OFFSETS_BACKOFF;
        let mut found = BTreeMap::new();
        let mut first_error = None;
        let mut last_error = String::from("no leader is known");

        loop {
            let mut by_node: BTreeMap<_, Vec<_>> = BTreeMap::new();
            let mut to_retry = Vec::new();
            for query in pending {
                match cluster.route(query.0) {
                    Some(route) => by_node.entry((route.node, route.epoch)).or_default().push(query),
                    None => match cluster.unavailable_error(query.0) {
                        Some(rejection) => {
                            first_error.get_or_insert(AdminError::partition(query.1, query.0.partition, rejection));
                        }
                        None => to_retry.push(query),
                    },
                }
            }

            for ((node, epoch), queries) in by_node {
                let to_query = |(p, _, at): &(TopicPartition, String, Position)| OffsetQuery {
                    topic: p.topic,
                    partition: p.partition,
                    position: *at,
                };
                let request = ListOffsets { partitions: queries.iter().map(to_query).collect() };
                let call = cluster.call(node, request, self.client.request_timeout.min(LIST_OFFSETS_TIMEOUT));
                let partitions = queries.iter().map(|(partition, ..)| *partition).collect();
                let response = cluster.await_while_leader(node, partitions, Box::pin(call)).await;
                let listed = match response {
                    Ok(Frame { message: Message::ListedOffsets(listed), .. }) => listed.partitions,
                    Ok(frame) => {
                        first_error.get_or_insert(unexpected_response_error("ListOffsets", &frame));
                        continue;
                    }
                    Err(error) => {
                        last_error = error.to_string();
                        to_retry.extend(queries);
                        continue;
                    }
                };

                for (query, response) in queries.into_iter().zip(listed) {
                    match response.error {
                        None => drop(found.insert(query.0, response.offset)),
                        Some(rejection) if rejection.code.is_retriable() => {
                            if rejection.code == Code::NotLeader {
                                cluster.handle_rejection(query.0, Route { node, epoch }, &rejection);
                            }
                            last_error = rejection.message;
                            to_retry.push(query);
                        }
                        Some(rejection) => {
                            first_error.get_or_insert(AdminError::partition(query.1, query.0.partition, rejection));
                        }
                    }
                }
            }

            let Some((partition, topic, _)) = to_retry.first() else { return (found, first_error) };
            if started.elapsed() >= self.client.request_timeout {
                let topic = topic.clone();
                let partition = partition.partition;
                return (found, first_error.or(Some(AdminError::NoLeader { topic, partition, why: last_error })));
            }

            cluster.request_refresh();
            tokio::time::sleep(backoff.next_delay()).await;
            pending = to_retry;
        }
    }
}
