//! OffsetFetch: a consumer group's committed offsets, from native and Kafka members alike.

use super::{
    answer::{Serve, distinct},
    client::{Client, offset_of},
    error::{About, Asked, ErrorCode},
    group_id,
    wire::{
        OffsetFetchRequest, OffsetFetchResponse, StrBytes, message,
        offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics},
        offset_fetch_response::{
            OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
            OffsetFetchResponseTopic, OffsetFetchResponseTopics,
        },
        uuid,
    },
};
use crate::{
    broker::CommittedOffset,
    types::{TopicId, TopicPartition},
};
use std::collections::{BTreeMap, BTreeSet};

/// The first version that asks for many groups.
const MANY: i16 = 8;
/// The first version that names topics by their ids.
const BY_ID: i16 = 10;

impl Serve for OffsetFetchRequest {
    async fn serve(self, client: &Client, version: i16) -> OffsetFetchResponse {
        if version >= MANY {
            let mut groups = Vec::new();
            for group in distinct(self.groups, |group| group.group_id.clone()) {
                groups.push(of_group(client, version, group).await);
            }
            return message!(OffsetFetchResponse { groups });
        }

        let topic = |topic: super::wire::offset_fetch_request::OffsetFetchRequestTopic| {
            message!(OffsetFetchRequestTopics { name: topic.name, partition_indexes: topic.partition_indexes })
        };
        let topics = self.topics.map(|topics| topics.into_iter().map(topic).collect());
        let asked = message!(OffsetFetchRequestGroup { group_id: self.group_id, topics });
        let answer = of_group(client, version, asked).await;

        let partition = |one: OffsetFetchResponsePartitions| {
            message!(OffsetFetchResponsePartition {
                partition_index: one.partition_index,
                committed_offset: one.committed_offset,
                committed_leader_epoch: one.committed_leader_epoch,
                metadata: one.metadata,
                error_code: one.error_code,
            })
        };
        let topic = |topic: OffsetFetchResponseTopics| {
            let partitions = topic.partitions.into_iter().map(partition).collect();
            message!(OffsetFetchResponseTopic { name: topic.name, partitions })
        };

        // Version 1 has no top-level error code.
        let error_code = if version < 2 { 0 } else { answer.error_code };
        message!(OffsetFetchResponse { topics: answer.topics.into_iter().map(topic).collect(), error_code })
    }
}

/// Returns the committed offsets, or a retriable error if a requested topic may be one whose name this node does not
/// know yet. A consumer that is told it has no committed offset applies its reset policy, and could skip records.
fn told(
    committed: Vec<CommittedOffset>,
    asks_unknown: bool,
    has_name: impl Fn(TopicId) -> bool,
) -> Result<Vec<CommittedOffset>, ErrorCode> {
    match asks_unknown && !committed.iter().all(|one| has_name(one.at.topic)) {
        true => Err(ErrorCode::CoordinatorLoadInProgress),
        false => Ok(committed),
    }
}

async fn of_group(client: &Client, version: i16, asked: OffsetFetchRequestGroup) -> OffsetFetchResponseGroup {
    let committed = match group_id::parse(&asked.group_id) {
        Ok(group) => client.broker.groups().committed(group).await.map_err(|error| ErrorCode::of(&error, About::Group)),
        Err(_) => Err(ErrorCode::InvalidGroupId),
    };

    let names = asked.topics.iter().flatten().filter(|_| version < BY_ID);
    let is_unknown = |name: &StrBytes| client.broker.topic_named(name).is_none();
    let asks_unknown = asked.topics.is_none() || names.map(|topic| &topic.name).any(is_unknown);
    let committed = committed
        .and_then(|committed| told(committed, asks_unknown, |topic| client.broker.name_of(topic).is_some()))
        .map_err(|code| code.for_who(Asked::OffsetFetch));
    let (committed, code) = match committed {
        Ok(committed) => (committed, ErrorCode::None),
        Err(code) => (Vec::new(), code),
    };

    let committed: BTreeMap<_, _> = committed.into_iter().map(|one| (one.at, one)).collect();
    let partition = |topic: Option<TopicId>, index: i32| {
        let at = topic.zip(u32::try_from(index).ok()).map(|(topic, partition)| TopicPartition { topic, partition });
        let found = at.and_then(|at| committed.get(&at));
        message!(OffsetFetchResponsePartitions {
            partition_index: index,
            // Some clients read only this code, and take −1 without it for "nothing committed".
            error_code: code.into(),
            committed_offset: found.map_or(-1, |one| offset_of(one.offset)),
            // Leader epochs begin at 1, so 0 means that none was committed.
            committed_leader_epoch: found
                .and_then(|one| i32::try_from(one.leader_epoch).ok())
                .filter(|it| *it > 0)
                .unwrap_or(-1),
            metadata: Some(found.map(|one| StrBytes::from(one.metadata.as_str())).unwrap_or_default()),
        })
    };

    let mut seen = BTreeSet::new();
    let topics = match asked.topics {
        Some(topics) => topics
            .into_iter()
            .map(|topic| {
                let id = match version {
                    ..BY_ID => client.broker.topic_named(&topic.name),
                    BY_ID.. => Some(TopicId(topic.topic_id.to_bytes())),
                };
                let indexes =
                    topic.partition_indexes.into_iter().filter(|index| id.is_none() || seen.insert((id, *index)));
                let partitions = indexes.map(|index| partition(id, index)).collect();
                message!(OffsetFetchResponseTopics { name: topic.name, topic_id: topic.topic_id, partitions })
            })
            .collect(),
        None => {
            let mut by_topic: BTreeMap<TopicId, Vec<i32>> = BTreeMap::new();
            for at in committed.keys() {
                by_topic.entry(at.topic).or_default().extend(i32::try_from(at.partition));
            }
            let topic = |(id, indexes): (TopicId, Vec<i32>)| {
                let name = client.broker.name_of(id)?;
                let partitions = indexes.into_iter().map(|index| partition(Some(id), index)).collect();
                Some(match version {
                    ..BY_ID => message!(OffsetFetchResponseTopics { name: name.as_str().into(), partitions }),
                    BY_ID.. => message!(OffsetFetchResponseTopics { topic_id: uuid(id), partitions }),
                })
            };
            by_topic.into_iter().filter_map(topic).collect()
        }
    };
    message!(OffsetFetchResponseGroup { group_id: asked.group_id, topics, error_code: code.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_is_not_denied_because_its_topic_has_no_name_here_yet() {
        let at = TopicPartition { topic: TopicId([1; 16]), partition: 0 };
        let committed = vec![CommittedOffset { at, offset: 7, leader_epoch: 1, metadata: String::new() }];
        let told = |asks_unknown, has_name| told(committed.clone(), asks_unknown, |_| has_name);
        assert_eq!(told(true, false), Err(ErrorCode::CoordinatorLoadInProgress));
        assert_eq!(told(true, true), Ok(committed.clone()), "the requested topic does not exist");
        assert_eq!(told(false, false), Ok(committed.clone()));
    }
}
