//! DeleteTopics: deletes topics, given by name or by id.

use super::{
    client::Client,
    create_topics::{call_until, deadline_after},
    error::{ErrorCode, ErrorScope},
    handler::{SimpleHandler, concurrently},
    wire::{
        DeleteTopicsRequest, DeleteTopicsResponse, StrBytes, Uuid, delete_topics_response::DeletableTopicResult,
        message, topic_uuid,
    },
};
use crate::{
    api,
    types::{TopicId, TopicName},
};
use tokio::time::Instant;

/// The first version that names topics by their ids, too.
const TOPIC_ID_MIN_VERSION: i16 = 6;

impl SimpleHandler for DeleteTopicsRequest {
    async fn handle(self, client: &Client, version: i16) -> DeleteTopicsResponse {
        let by_id = self.topics.into_iter().map(|topic| (topic.name, topic.topic_id));
        let by_name = self.topic_names.into_iter().map(|name| (Some(name), Uuid::ZERO));
        let deadline = deadline_after(self.timeout_ms);
        let responses = concurrently(by_id.chain(by_name), async |(name, id)| {
            delete_topic(client, version, name, TopicId(id.to_bytes()), deadline).await
        })
        .await;
        message!(DeleteTopicsResponse { responses })
    }
}

async fn delete_topic(
    client: &Client,
    version: i16,
    name: Option<StrBytes>,
    id: TopicId,
    deadline: Instant,
) -> DeletableTopicResult {
    let (found, not_found_code) = match &name {
        Some(name) => (name.parse::<TopicName>().ok(), ErrorCode::UnknownTopicOrPartition),
        None => (client.broker.topic_name(id), ErrorCode::UnknownTopicId),
    };
    let id = found.as_ref().and_then(|name| client.broker.topic_id(name.as_str()));

    let (code, message) = match found.clone().zip(id) {
        None => (not_found_code, Some("topic does not exist".to_owned())),
        // Delete by id, so that a repeated request spares a topic that was created under the same name meanwhile.
        Some((name, id)) => match call_until(client, api::DeleteTopic { name, id: Some(id) }.into(), deadline).await {
            // The topic existed a moment ago, so `UnknownTopic` means that an earlier attempt has deleted it.
            Err(error) if error.code != api::Code::UnknownTopic => {
                (ErrorCode::from_broker(&error, ErrorScope::Cluster), Some(error.message))
            }
            _ => (ErrorCode::None, None),
        },
    };

    message!(DeletableTopicResult {
        name: name.or_else(|| found.map(|name| name.as_str().into())),
        topic_id: if version >= TOPIC_ID_MIN_VERSION { id.map_or(Uuid::ZERO, topic_uuid) } else { Uuid::ZERO },
        error_code: code.into(),
        error_message: message.filter(|_| version >= 5).map(StrBytes::from),
    })
}
