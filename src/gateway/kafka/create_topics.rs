//! CreateTopics: validates and creates topics, translating their configs from Kafka's names.

use super::{
    assignments::{apply_assignments, check_assignments},
    client::Client,
    configs::{self, SettingChanges, TOPIC_CONFIGS},
    describe_configs,
    error::{ApiError, ErrorCode},
    handler::{SimpleHandler, concurrently, duplicate_keys},
    wire::{
        CreateTopicsRequest, CreateTopicsResponse,
        create_topics_request::CreatableTopic,
        create_topics_response::{CreatableTopicConfigs, CreatableTopicResult},
        message, topic_uuid,
    },
};
use highwater_broker::{operations::OFFSETS_TOPIC, security::auth::Resource};
use highwater_protocol::{
    api::{self, Code, Message, Refused},
    clock,
    types::{TopicId, security::Operation},
};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum topics in one request, since the response lists all configs of each.
const TOPICS_MAX: usize = 2_000;

/// Settings of a topic, under this broker's names for them rather than Kafka's.
type TopicSettings = Vec<(String, String)>;

impl SimpleHandler for CreateTopicsRequest {
    async fn handle(self, client: &Client, version: i16) -> CreateTopicsResponse {
        let deadline = deadline_after(self.timeout_ms);
        let duplicates = duplicate_keys(self.topics.iter().map(|topic| &topic.name));
        let topics = concurrently(&self.topics, async |topic| {
            let created = match duplicates.contains(&topic.name) {
                _ if self.topics.len() > TOPICS_MAX => {
                    Err(ApiError(ErrorCode::InvalidRequest, format!("too many topics in request (max {TOPICS_MAX})")))
                }
                true => Err(ApiError(ErrorCode::InvalidRequest, "duplicate topic name in request".into())),
                false => create_topic(client, topic, self.validate_only, deadline).await,
            };

            match created {
                Ok((created, _)) if !client.broker.may(Operation::DescribeConfigs, Resource::Topic(&topic.name)) => {
                    let code = if version >= 5 { ErrorCode::TopicAuthorizationFailed } else { ErrorCode::None };
                    message!(CreatableTopicResult {
                        name: topic.name.clone(),
                        topic_id: topic_uuid(created.id),
                        topic_config_error_code: code.into(),
                        error_message: None,
                    })
                }
                Ok((created, settings)) => message!(CreatableTopicResult {
                    name: topic.name.clone(),
                    topic_id: topic_uuid(created.id),
                    num_partitions: i32::try_from(created.partitions).unwrap_or(-1),
                    replication_factor: i16::try_from(created.replication_factor).unwrap_or(-1),
                    configs: (version >= 5).then(|| describe_configs_of(client, &settings, created.replication_factor)),
                    error_message: None,
                }),
                Err(ApiError(code, message)) => message!(CreatableTopicResult {
                    name: topic.name.clone(),
                    error_code: code.into(),
                    error_message: Some(message.into()),
                    num_partitions: -1,
                    replication_factor: -1,
                    configs: (version >= 5).then(Vec::new),
                }),
            }
        })
        .await;

        let created = self.topics.iter().zip(&topics).filter(|(_, it)| it.error_code == 0 && !self.validate_only);
        let assignments = created.map(|(topic, _)| (&*topic.name, 0, assigned_nodes(topic))).collect();
        apply_assignments(client, assignments, deadline).await;
        message!(CreateTopicsResponse { topics })
    }
}

fn describe_configs_of(client: &Client, settings: &TopicSettings, replicas: u32) -> Vec<CreatableTopicConfigs> {
    let described = TOPIC_CONFIGS
        .iter()
        .map(|setting| describe_configs::describe_config(client, settings, replicas, setting, false));
    described
        .map(|config| {
            message!(CreatableTopicConfigs {
                name: config.name,
                value: config.value,
                config_source: config.config_source
            })
        })
        .collect()
}

fn translate_configs(topic: &CreatableTopic) -> Result<TopicSettings, String> {
    let mut changes = SettingChanges::new();
    for config in &topic.configs {
        configs::find_config(&config.name)?.add_setting_changes(config.value.as_deref(), &mut changes);
    }
    configs::promote_configs(&[], &mut changes);
    Ok(changes.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
}

async fn create_topic(
    client: &Client,
    topic: &CreatableTopic,
    validate_only: bool,
    deadline: Instant,
) -> Result<(api::TopicCreated, TopicSettings), ApiError> {
    let name = topic.name.parse().map_err(|error| ApiError(ErrorCode::InvalidTopicException, format!("{error}")))?;
    // Clients that create their topics at every start expect `TopicAlreadyExists` even while a node is down, and on a
    // listener with `manage = false`.
    if client.broker.caller().can_manage && !client.broker.may(Operation::Create, Resource::Cluster) {
        client.check(Operation::Create, Resource::Topic(&topic.name))?;
    }
    if client.broker.topic_id(&topic.name).is_some() || *topic.name == *OFFSETS_TOPIC {
        return Err(ApiError(ErrorCode::TopicAlreadyExists, format!("Topic '{}' already exists.", topic.name)));
    }

    let assigned = assigned_nodes(topic);
    let replicas = check_assignments(client, &assigned)?;
    let requested_counts = match replicas {
        Some(replicas) => (i32::try_from(assigned.len()).unwrap_or(i32::MAX), replicas),
        None => (topic.num_partitions, topic.replication_factor),
    };

    let partitions = count_or_default(requested_counts.0).ok_or_else(|| {
        let message = format!("invalid partition count {}: expected at least 1", requested_counts.0);
        ApiError(ErrorCode::InvalidPartitions, message)
    })?;

    let nodes = client.broker.nodes().len();
    let replication_factor = count_or_default(requested_counts.1.into()).filter(|n| *n as usize <= nodes);
    let replication_factor = replication_factor.ok_or_else(|| {
        let message =
            format!("invalid replication factor {}: expected 1 to the number of brokers ({nodes})", requested_counts.1);
        ApiError(ErrorCode::InvalidReplicationFactor, message)
    })?;

    let settings = translate_configs(topic).map_err(|message| ApiError(ErrorCode::InvalidConfig, message))?;
    let id = Some(TopicId::from_random(client.env.random_bytes()));
    let create = api::CreateTopic { name, id, partitions, replication_factor, settings: settings.clone() };
    if validate_only {
        client.authorize(create.clone())?;
        return Ok((client.broker.validate_topic_creation(create).map_err(configs::to_api_error)?, settings));
    }

    match call_until(client, create.into(), deadline).await.map_err(configs::to_api_error)? {
        Message::TopicCreated(created) => Ok((created, settings)),
        _ => Err(ApiError(ErrorCode::UnknownServerError, "unexpected response to CreateTopic".into())),
    }
}

/// Returns the end of the time that a client has allowed for its request.
pub(super) fn deadline_after(timeout_ms: i32) -> Instant {
    clock::now() + Duration::from_millis(u64::try_from(timeout_ms).unwrap_or(0))
}

/// Sends a request that is safe to repeat. If it times out, it is repeated as long as another attempt fits before
/// `deadline`: Kafka clients allow more time than the broker's commands take, and do not retry a timeout.
pub(super) async fn call_until(client: &Client, request: Message, deadline: Instant) -> Result<Message, Refused> {
    loop {
        let started = clock::now();
        match client.call_broker(request.clone()).await {
            Err(error) if error.code == Code::TimedOut && clock::now() + started.elapsed() < deadline => {}
            result => return result,
        }
    }
}

/// Converts a count that must be positive, or −1 for the cluster's default, which the broker's requests write as 0.
fn count_or_default(count: i32) -> Option<u32> {
    if count == -1 { Some(0) } else { u32::try_from(count).ok().filter(|count| *count > 0) }
}

/// Returns the nodes that a request assigns to each partition, in the order of the partitions.
fn assigned_nodes(topic: &CreatableTopic) -> Vec<&[i32]> {
    let mut assignments: Vec<_> = topic.assignments.iter().collect();
    assignments.sort_by_key(|assignment| assignment.partition_index);
    assignments.into_iter().map(|assignment| assignment.broker_ids.as_slice()).collect()
}
