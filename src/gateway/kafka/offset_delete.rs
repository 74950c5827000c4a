//! OffsetDelete: deletes committed offsets, so that a consumer group starts in those partitions as if it had never read
//! them.

use super::{
    client::Client,
    error::{ErrorCode, ErrorScope},
    group_id,
    handler::{SimpleHandler, concurrently},
    wire::{
        OffsetDeleteRequest, OffsetDeleteResponse, message,
        offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic},
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{
    api,
    types::{GroupName, TopicId, security::Operation},
};
use std::collections::{BTreeMap, BTreeSet};

impl SimpleHandler for OffsetDeleteRequest {
    async fn handle(self, client: &Client, _: i16) -> OffsetDeleteResponse {
        let error_response = |code: ErrorCode| message!(OffsetDeleteResponse { error_code: code.into() });
        let Ok(group) = group_id::parse(&self.group_id) else { return error_response(ErrorCode::InvalidGroupId) };

        if let Err(denied) = client.check(Operation::Delete, Resource::Group(group.as_str())) {
            return error_response(denied.0);
        }

        let find = |topic: &str, index: i32| {
            let partition = client.resolve_partition(Operation::Read, topic, index)?;
            client.broker.has_partition(partition).then_some(partition).ok_or(ErrorCode::UnknownTopicOrPartition)
        };
        let mut requested: BTreeMap<TopicId, Vec<_>> = BTreeMap::new();
        for topic in &self.topics {
            for partition in topic.partitions.iter().filter_map(|entry| find(&topic.name, entry.partition_index).ok()) {
                requested.entry(partition.topic).or_default().push((partition.topic, partition.partition));
            }
        }

        let subscribed = match delete_offsets(client, group, requested).await {
            Ok(subscribed) => subscribed,
            Err(code) => return error_response(code),
        };

        let topics = self.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|entry| {
                let partition_index = entry.partition_index;
                let code = match find(&topic.name, partition_index) {
                    Err(code) => code,
                    Ok(partition) if subscribed.contains(&partition.topic) => ErrorCode::GroupSubscribedToTopic,
                    Ok(_) => ErrorCode::None,
                };
                message!(OffsetDeleteResponsePartition { partition_index, error_code: code.into() })
            });
            message!(OffsetDeleteResponseTopic { name: topic.name.clone(), partitions: partitions.collect() })
        });
        message!(OffsetDeleteResponse { topics: topics.collect() })
    }
}

/// Deletes committed offsets. Returns the topics whose offsets were kept because members of the group may be subscribed
/// to them.
async fn delete_offsets(
    client: &Client,
    group: GroupName,
    requested: BTreeMap<TopicId, Vec<(TopicId, u32)>>,
) -> Result<BTreeSet<TopicId>, ErrorCode> {
    let try_delete =
        async |partitions| match client.call_broker(api::DeleteOffsets { group: group.clone(), partitions }).await {
            Ok(_) => Ok(true),
            Err(error) if error.code == api::Code::GroupNotEmpty => Ok(false),
            Err(error) => Err(ErrorCode::from_broker(&error, ErrorScope::Group)),
        };

    let mut subscribed = BTreeSet::new();
    // The coordinator accepts or rejects a request as a whole.
    if !try_delete(requested.values().flatten().copied().collect()).await? {
        let results = concurrently(requested, async |(topic, partitions)| (topic, try_delete(partitions).await));
        for (topic, is_deleted) in results.await {
            if !is_deleted? {
                subscribed.insert(topic);
            }
        }
    }
    Ok(subscribed)
}
