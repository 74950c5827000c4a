//! OffsetDelete: a group begins again in partitions as if it had never been there.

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
use crate::api;

impl Serve for OffsetDeleteRequest {
    async fn serve(self, client: &Client, _: i16) -> OffsetDeleteResponse {
        let (mut partitions, mut topics) = (Vec::new(), Vec::new());
        for topic in self.topics {
            let id = client.broker.topic_named(&topic.name);
            let of_topic = topic.partitions.into_iter().map(|asked| {
                let known = id.zip(u32::try_from(asked.partition_index).ok());
                partitions.extend(known);
                let code = if known.is_some() { ErrorCode::None } else { ErrorCode::UnknownTopicOrPartition };
                message!(OffsetDeleteResponsePartition {
                    partition_index: asked.partition_index,
                    error_code: code.into()
                })
            });
            topics.push(message!(OffsetDeleteResponseTopic { name: topic.name, partitions: of_topic.collect() }));
        }
        let code = match group_id::parse(&self.group_id) {
            Ok(group) => match client.ask(api::DeleteOffsets { group, partitions }).await {
                Ok(_) => ErrorCode::None,
                Err(refused) => ErrorCode::of(&refused, About::Group),
            },
            Err(_) => ErrorCode::InvalidGroupId,
        };
        // Members that are there may read these topics.
        if code == ErrorCode::NonEmptyGroup {
            let all = topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            all.for_each(|partition| partition.error_code = ErrorCode::GroupSubscribedToTopic.into());
            return message!(OffsetDeleteResponse { topics });
        }
        let topics = if code == ErrorCode::None { topics } else { Vec::new() };
        message!(OffsetDeleteResponse { error_code: code.into(), topics })
    }
}
