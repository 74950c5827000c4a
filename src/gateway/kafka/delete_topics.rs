//! DeleteTopics: deletes topics, given by name or by id.

use super::{
    answer::Serve,
    client::Client,
    error::{About, ErrorCode},
    wire::{
        DeleteTopicsRequest, DeleteTopicsResponse, StrBytes, Uuid, delete_topics_response::DeletableTopicResult,
        message, uuid,
    },
};
use crate::{
    api,
    types::{TopicId, TopicName},
};

/// The first version that names topics by their ids, too.
const BY_ID: i16 = 6;

impl Serve for DeleteTopicsRequest {
    async fn serve(self, client: &Client, version: i16) -> DeleteTopicsResponse {
        let by_id = self.topics.into_iter().map(|topic| (topic.name, topic.topic_id));
        let by_name = self.topic_names.into_iter().map(|name| (Some(name), Uuid::ZERO));
        let mut responses = Vec::new();
        for (name, id) in by_id.chain(by_name) {
            responses.push(delete(client, version, name, TopicId(id.to_bytes())).await);
        }
        message!(DeleteTopicsResponse { responses })
    }
}

async fn delete(client: &Client, version: i16, name: Option<StrBytes>, id: TopicId) -> DeletableTopicResult {
    let (found, unknown) = match &name {
        Some(name) => (name.parse::<TopicName>().ok(), ErrorCode::UnknownTopicOrPartition),
        None => (client.broker.name_of(id), ErrorCode::UnknownTopicId),
    };
    let id = found.as_ref().and_then(|name| client.broker.topic_named(name.as_str()));

    let (code, said) = match found.clone().zip(id) {
        None => (unknown, Some("topic does not exist".to_owned())),
        // Delete by id, so that a repeated request spares a topic that was created under the same name meanwhile.
        Some((name, id)) => match client.ask(api::DeleteTopic { name, id: Some(id) }).await {
            Ok(_) => (ErrorCode::None, None),
            Err(refused) => (ErrorCode::of(&refused, About::Cluster), Some(refused.message)),
        },
    };

    message!(DeletableTopicResult {
        name: name.or_else(|| found.map(|name| name.as_str().into())),
        topic_id: if version >= BY_ID { id.map_or(Uuid::ZERO, uuid) } else { Uuid::ZERO },
        error_code: code.into(),
        error_message: said.filter(|_| version >= 5).map(StrBytes::from),
    })
}
