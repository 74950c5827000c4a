//! DeleteTopics: deletes topics, given by name or by id.

use super::{
    client::Client,
    create_topics::{call_until, deadline_after},
    error::ApiError,
    handler::{SimpleHandler, concurrently},
    wire::{
        DeleteTopicsRequest, DeleteTopicsResponse, StrBytes, Uuid, delete_topics_response::DeletableTopicResult,
        message, topic_uuid,
    },
};
use highwater_protocol::{api, types::security::Operation};
use tokio::time::Instant;

/// The first version that names topics by their ids, too.
const TOPIC_ID_MIN_VERSION: i16 = 6;

impl SimpleHandler for DeleteTopicsRequest {
    async fn handle(self, client: &Client, version: i16) -> DeleteTopicsResponse {
        let by_id = self.topics.into_iter().map(|topic| (topic.name, topic.topic_id));
        let by_name = self.topic_names.into_iter().map(|name| (Some(name), Uuid::ZERO));
        let deadline = deadline_after(self.timeout_ms);
        let responses = concurrently(by_id.chain(by_name), async |(name, id)| {
            delete_topic(client, version, name, id, deadline).await
        })
        .await;
        message!(DeleteTopicsResponse { responses })
    }
}

async fn delete_topic(
    client: &Client,
    version: i16,
    name: Option<StrBytes>,
    id: Uuid,
    deadline: Instant,
) -> DeletableTopicResult {
    let found = match &name {
        Some(name) => client.topic_by_name(Operation::Describe, name),
        None => client.topic_by_id(Operation::Describe, id),
    };
    let found_name = found.as_ref().ok().and_then(|id| client.broker.topic_name(*id));

    let error = match (found.clone(), found_name.clone()) {
        (Err(error), _) => Some(error),
        // Delete by id, so that a repeated request spares a topic that was created under the same name meanwhile.
        (Ok(id), Some(name)) => {
            let failure = call_until(client, api::DeleteTopic { name, id: Some(id) }.into(), deadline).await.err();
            // The topic existed a moment ago, so `UnknownTopic` means that an earlier attempt has deleted it.
            let failure = failure.filter(|error| error.code != api::Code::UnknownTopic);
            failure.map(ApiError::for_cluster)
        }
        (Ok(_), None) => None,
    };

    let (error_code, error_message) = ApiError::to_fields(error);
    message!(DeletableTopicResult {
        name: name.or_else(|| found_name.map(|name| name.as_str().into())),
        topic_id: if version >= TOPIC_ID_MIN_VERSION { found.map_or(id, topic_uuid) } else { Uuid::ZERO },
        error_code,
        error_message: error_message.filter(|_| version >= 5),
    })
}
