//! OffsetDelete: deletes committed offsets, so that a consumer group starts in those partitions as if it had never read
//! them.

use super::{
    answer::Serve,
    client::Client,
    error::{About, ErrorCode},
    group_id,
    wire::{
        OffsetDeleteRequest, OffsetDeleteResponse, message,
        offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic},
    },
};
use crate::{
    api,
    types::{GroupName, TopicId, TopicPartition},
};
use std::collections::{BTreeMap, BTreeSet};

impl Serve for OffsetDeleteRequest {
    async fn serve(self, client: &Client, _: i16) -> OffsetDeleteResponse {
        let refused = |code: ErrorCode| message!(OffsetDeleteResponse { error_code: code.into() });
        let Ok(group) = group_id::parse(&self.group_id) else { return refused(ErrorCode::InvalidGroupId) };

        let find = |topic: &str, index: i32| {
            let at = TopicPartition { topic: client.broker.topic_named(topic)?, partition: index.try_into().ok()? };
            client.broker.has_partition(at).then_some(at)
        };
        let mut wanted: BTreeMap<TopicId, Vec<_>> = BTreeMap::new();
        for topic in &self.topics {
            for at in topic.partitions.iter().filter_map(|asked| find(&topic.name, asked.partition_index)) {
                wanted.entry(at.topic).or_default().push((at.topic, at.partition));
            }
        }

        let read = match delete(client, group, wanted).await {
            Ok(read) => read,
            Err(code) => return refused(code),
        };

        let topics = self.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|asked| {
                let partition_index = asked.partition_index;
                let code = match find(&topic.name, partition_index) {
                    None => ErrorCode::UnknownTopicOrPartition,
                    Some(at) if read.contains(&at.topic) => ErrorCode::GroupSubscribedToTopic,
                    Some(_) => ErrorCode::None,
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
async fn delete(
    client: &Client,
    group: GroupName,
    wanted: BTreeMap<TopicId, Vec<(TopicId, u32)>>,
) -> Result<BTreeSet<TopicId>, ErrorCode> {
    let is_deleted = async |partitions| match client.ask(api::DeleteOffsets { group: group.clone(), partitions }).await
    {
        Ok(_) => Ok(true),
        Err(refused) if refused.code == api::Code::GroupNotEmpty => Ok(false),
        Err(refused) => Err(ErrorCode::of(&refused, About::Group)),
    };

    let mut read = BTreeSet::new();
    // The coordinator accepts or rejects a request as a whole.
    if !is_deleted(wanted.values().flatten().copied().collect()).await? {
        for (topic, partitions) in wanted {
            if !is_deleted(partitions).await? {
                read.insert(topic);
            }
        }
    }
    Ok(read)
}
