//! DescribeConfigs: topic configs, and the broker configs that tools look for.

use super::{
    answer::{Serve, distinct},
    client::Client,
    configs::{self, Effect, SETTINGS, Setting, Type},
    error::ErrorCode,
    wire::{
        DescribeConfigsRequest, DescribeConfigsResponse, StrBytes,
        describe_configs_request::DescribeConfigsResource,
        describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym},
        message,
    },
};

pub(super) const TOPIC: i8 = 2;
pub(super) const BROKER: i8 = 4;

/// Kafka's codes for the source of a config's value: the topic, the node's config, or the built-in default.
const OF_TOPIC: i8 = 1;
const OF_NODE: i8 = 4;
const DEFAULT: i8 = 5;

impl Serve for DescribeConfigsRequest {
    async fn serve(self, client: &Client, version: i16) -> DescribeConfigsResponse {
        let mut results = Vec::new();
        for resource in distinct(self.resources, |one| {
            (one.resource_type, one.resource_name.clone(), one.configuration_keys.clone())
        }) {
            let DescribeConfigsResource { resource_type, resource_name, configuration_keys, .. } = resource;
            // An empty list of keys, like an absent one, asks for all configs.
            let configuration_keys = configuration_keys.filter(|keys| !keys.is_empty());
            let is_wanted =
                |name: &str| configuration_keys.as_ref().is_none_or(|keys| keys.iter().any(|key| **key == *name));

            let found = match resource_type {
                TOPIC => of_topic(client, &resource_name, self.include_synonyms).await,
                // An empty name asks for the dynamic defaults of all brokers, of which there are none.
                BROKER if resource_name.is_empty() => Ok(Vec::new()),
                BROKER if *resource_name == *client.broker.node().to_string() => Ok(of_broker(client)),
                BROKER => Err((ErrorCode::InvalidRequest, "unexpected broker id; send the request to that broker")),
                _ => Err((ErrorCode::InvalidRequest, "unsupported resource type: expected topic or broker")),
            };

            results.push(match found {
                Ok(mut configs) => {
                    configs.retain(|config| is_wanted(&config.name));
                    configs.shrink_to_fit();
                    for config in &mut configs {
                        if version < 3 {
                            config.config_type = 0;
                        } else if self.include_documentation {
                            config.documentation = Some(documentation(&config.name).into());
                        }
                    }
                    message!(DescribeConfigsResult { resource_type, resource_name, configs, error_message: None })
                }
                Err((code, said)) => message!(DescribeConfigsResult {
                    error_code: code.into(),
                    error_message: Some(said.into()),
                    resource_type,
                    resource_name,
                }),
            });
        }
        message!(DescribeConfigsResponse { results })
    }
}

/// Returns a config's documentation: its effect on this broker, which Kafka's own manual cannot tell.
fn documentation(name: &str) -> &'static str {
    match configs::named(name).map(|setting| setting.effect) {
        Ok(Effect::Only) => "Only the default value is supported.",
        Ok(Effect::Kept) if configs::TIMESTAMP_BEFORE_MAX_MS.ends_with(name) => "Enforced for Kafka producers only.",
        Ok(Effect::Kept) => "Stored for compatibility; has no effect.",
        Ok(Effect::Ours(_)) => "Applies to both Kafka and native clients.",
        Err(_) => "Read-only: fixed, or set in the node's config file.",
    }
}

async fn of_topic(
    client: &Client,
    name: &str,
    with_synonyms: bool,
) -> Result<Vec<DescribeConfigsResourceResult>, (ErrorCode, &'static str)> {
    let unknown = (ErrorCode::UnknownTopicOrPartition, "topic does not exist");
    let name = name.parse().map_err(|_| (ErrorCode::InvalidTopicException, "invalid topic name"))?;
    let topics = client.topics(Some(vec![name])).await.unwrap_or_default();
    let topic = topics.first().ok_or(unknown)?;
    let replicas = topic.partitions.first().map_or(0, |partition| partition.replicas.len());
    Ok(SETTINGS.iter().map(|setting| shown(client, &topic.settings, replicas, setting, with_synonyms)).collect())
}

/// Describes one config of a topic, given the topic's own `settings` and its replication factor `replicas`.
pub(super) fn shown(
    client: &Client,
    settings: &[(String, String)],
    replicas: usize,
    setting: &Setting,
    with_synonyms: bool,
) -> DescribeConfigsResourceResult {
    let (ms, bytes) = client.broker.retention();
    let default: StrBytes = match setting.name {
        "retention.ms" => ms.to_string().into(),
        "retention.bytes" => bytes.to_string().into(),
        "min.insync.replicas" => (replicas / 2 + 1).to_string().into(),
        _ => setting.default.into(),
    };
    let source = if *default == *setting.default { DEFAULT } else { OF_NODE };
    let own = setting.value_in(settings).map(StrBytes::from);

    let synonym = |value: &StrBytes, source| {
        message!(DescribeConfigsSynonym { name: setting.name.into(), value: Some(value.clone()), source })
    };
    let mut synonyms = Vec::new();
    if with_synonyms {
        synonyms.extend(own.iter().map(|own| synonym(own, OF_TOPIC)));
        synonyms.push(synonym(&default, source));
    }

    message!(DescribeConfigsResourceResult {
        name: setting.name.into(),
        config_source: if own.is_some() { OF_TOPIC } else { source },
        value: Some(own.unwrap_or(default)),
        synonyms,
        config_type: setting.kind.into(),
    })
}

/// Returns the broker configs that tools look for. All come from the node's config file or are fixed.
fn of_broker(client: &Client) -> Vec<DescribeConfigsResourceResult> {
    let (ms, bytes) = client.broker.retention();
    let (partitions, replicas) = client.broker.new_topics();
    let majority = client.broker.nodes().len().min(replicas as usize) / 2 + 1;
    let node = client.broker.node().to_string();

    let config = |name: &str, value: String, kind: Type| {
        message!(DescribeConfigsResourceResult {
            name: name.into(),
            value: Some(value.into()),
            read_only: true,
            config_source: OF_NODE,
            config_type: kind.into(),
        })
    };

    let listener = client.nodes().remove(&client.broker.node());
    let listener = listener.map(|at| format!("PLAINTEXT://{}:{}", at.host, at.port)).unwrap_or_default();
    vec![
        config("advertised.listeners", listener, Type::List),
        config("auto.create.topics.enable", client.broker.auto_creates().to_string(), Type::Boolean),
        config("broker.id", node.clone(), Type::Int),
        config("default.replication.factor", replicas.to_string(), Type::Int),
        config("delete.topic.enable", "true".into(), Type::Boolean),
        config("log.cleanup.policy", "delete".into(), Type::List),
        config("log.message.timestamp.type", "CreateTime".into(), Type::String),
        config("log.retention.bytes", bytes.to_string(), Type::Long),
        config("log.retention.ms", ms.to_string(), Type::Long),
        config("message.max.bytes", crate::limits::BATCH_BYTES_MAX.to_string(), Type::Int),
        config("min.insync.replicas", majority.to_string(), Type::Int),
        config("node.id", node, Type::Int),
        config("num.partitions", partitions.to_string(), Type::Int),
    ]
}
