//! CreateTopics: validates and creates topics, translating their configs from Kafka's names.

use super::{
    answer::{Serve, repeated},
    client::{Client, id_of},
    configs::{self, Changes, SETTINGS},
    describe_configs,
    error::{About, ErrorCode, Refusal},
    wire::{
        CreateTopicsRequest, CreateTopicsResponse,
        create_topics_request::CreatableTopic,
        create_topics_response::{CreatableTopicConfigs, CreatableTopicResult},
        message, uuid,
    },
};
use crate::{
    api::{self, Message},
    limits,
};

/// Maximum topics in one request, since the response lists all configs of each.
const TOPICS_MAX: usize = 2_000;

/// Settings of a topic, under this broker's names for them rather than Kafka's.
type Settings = Vec<(String, String)>;

impl Serve for CreateTopicsRequest {
    async fn serve(self, client: &Client, version: i16) -> CreateTopicsResponse {
        let mut topics = Vec::new();
        let twice = repeated(self.topics.iter().map(|topic| &topic.name));
        for topic in &self.topics {
            let created = match twice.contains(&topic.name) {
                _ if self.topics.len() > TOPICS_MAX => {
                    Err(Refusal(ErrorCode::InvalidRequest, format!("too many topics in request (max {TOPICS_MAX})")))
                }
                true => Err(Refusal(ErrorCode::InvalidRequest, "duplicate topic name in request".into())),
                false => create(client, topic, self.validate_only).await,
            };

            topics.push(match created {
                Ok((created, settings)) => message!(CreatableTopicResult {
                    name: topic.name.clone(),
                    topic_id: uuid(created.id),
                    num_partitions: i32::try_from(created.partitions).unwrap_or(-1),
                    replication_factor: i16::try_from(created.replication_factor).unwrap_or(-1),
                    configs: (version >= 5).then(|| shown(client, &settings, created.replication_factor as usize)),
                    error_message: None,
                }),
                Err(Refusal(code, said)) => message!(CreatableTopicResult {
                    name: topic.name.clone(),
                    error_code: code.into(),
                    error_message: Some(said.into()),
                    num_partitions: -1,
                    replication_factor: -1,
                    configs: (version >= 5).then(Vec::new),
                }),
            });
        }
        message!(CreateTopicsResponse { topics })
    }
}

fn shown(client: &Client, settings: &Settings, replicas: usize) -> Vec<CreatableTopicConfigs> {
    let all = SETTINGS.iter().map(|setting| describe_configs::shown(client, settings, replicas, setting, false));
    all.map(|one| {
        message!(CreatableTopicConfigs { name: one.name, value: one.value, config_source: one.config_source })
    })
    .collect()
}

fn settings(client: &Client, topic: &CreatableTopic) -> Result<Settings, String> {
    let mut changes = Changes::new();
    for config in &topic.configs {
        configs::named(&config.name)?.change(config.value.as_deref(), &mut changes)?;
    }
    changes.iter().try_for_each(|(name, value)| configs::check(&client.broker, name, value.as_deref()))?;
    Ok(changes.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
}

async fn create(
    client: &Client,
    topic: &CreatableTopic,
    only_checks: bool,
) -> Result<(api::TopicCreated, Settings), Refusal> {
    let name = topic.name.parse().map_err(|error| Refusal(ErrorCode::InvalidTopicException, format!("{error}")))?;
    // Clients that create their topics at every start expect this error even while a node is down.
    if client.broker.topic_named(&topic.name).is_some() {
        return Err(Refusal(ErrorCode::TopicAlreadyExists, format!("Topic '{}' already exists.", topic.name)));
    }

    let assigned = topic.assignments.iter().map(|one| one.broker_ids.as_slice()).collect::<Vec<_>>();
    let replicas = check_assignments(client, &assigned)?;
    let numbers = match replicas {
        Some(replicas) => (i32::try_from(assigned.len()).unwrap_or(i32::MAX), replicas),
        None => (topic.num_partitions, topic.replication_factor),
    };

    // −1 is the cluster's default.
    let partitions = match numbers.0 {
        -1 => 0,
        n => u32::try_from(n).ok().filter(|n| (1..=limits::PARTITIONS_PER_TOPIC_MAX).contains(n)).ok_or_else(|| {
            let said = format!("invalid partition count {n}: expected 1 to {}", limits::PARTITIONS_PER_TOPIC_MAX);
            Refusal(ErrorCode::InvalidPartitions, said)
        })?,
    };

    let nodes = client.broker.nodes().len();
    let replication_factor = match numbers.1 {
        -1 => 0,
        n => u32::try_from(n).ok().filter(|n| (1..=limits::REPLICATION_FACTOR_MAX).contains(n)).ok_or_else(|| {
            let said = format!("invalid replication factor {n}: expected 1 to {}", limits::REPLICATION_FACTOR_MAX);
            Refusal(ErrorCode::InvalidReplicationFactor, said)
        })?,
    };
    if replication_factor as usize > nodes {
        let said = format!("replication factor {replication_factor} exceeds the number of brokers ({nodes})");
        return Err(Refusal(ErrorCode::InvalidReplicationFactor, said));
    }

    let settings = settings(client, topic).map_err(|said| Refusal(ErrorCode::InvalidConfig, said))?;
    let create = api::CreateTopic { name, id: None, partitions, replication_factor, settings: settings.clone() };
    if only_checks {
        client.may(create)?;
        let defaults = client.broker.new_topics();
        let or = |asked, default| if asked == 0 { default } else { asked };
        let partitions = or(partitions, defaults.0);
        let replication_factor = or(replication_factor, defaults.1.min(u32::try_from(nodes).unwrap_or(u32::MAX)));
        return Ok((api::TopicCreated { partitions, replication_factor, ..api::TopicCreated::default() }, settings));
    }

    match client.ask(create).await {
        Ok(Message::TopicCreated(created)) => Ok((created, settings)),
        Ok(_) => Err(Refusal(ErrorCode::UnknownServerError, "unexpected response to CreateTopic".into())),
        Err(refused) => Err(Refusal::of(refused, About::Cluster)),
    }
}

/// Validates explicit replica assignments and returns their replication factor. The named nodes must exist, but
/// replicas are placed as for any other topic.
pub(super) fn check_assignments(client: &Client, partitions: &[&[i32]]) -> Result<Option<i16>, Refusal> {
    let Some(first) = partitions.first() else { return Ok(None) };
    let nodes: Vec<i32> = client.broker.nodes().into_iter().map(id_of).collect();
    let is_sound = |one: &&[i32]| {
        let twice = !repeated(one.iter()).is_empty();
        !twice && !one.is_empty() && one.len() == first.len() && one.iter().all(|node| nodes.contains(node))
    };

    match partitions.iter().all(is_sound) {
        true => Ok(Some(i16::try_from(first.len()).unwrap_or(i16::MAX))),
        false => {
            let said = format!(
                "invalid replica assignment: every partition needs the same number of replicas, on distinct brokers \
                 from {nodes:?}"
            );
            Err(Refusal(ErrorCode::InvalidReplicaAssignment, said))
        }
    }
}
