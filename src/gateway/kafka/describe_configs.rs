//! DescribeConfigs: the configs of topics and groups, and the broker configs that tools look for.

use super::{
    client::Client,
    configs::{self, ConfigDef, ConfigMapping, ConfigType, TOPIC_CONFIGS},
    error::ErrorCode,
    group_configs::{self, RESOURCE_GROUP},
    handler::{SimpleHandler, dedup_by_key},
    throttles,
    wire::{
        DescribeConfigsRequest, DescribeConfigsResponse, StrBytes,
        describe_configs_request::DescribeConfigsResource,
        describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym},
        message,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::types::security::Operation;

pub(super) const RESOURCE_TOPIC: i8 = 2;
pub(super) const RESOURCE_BROKER: i8 = 4;

/// Kafka's codes for the source of a config's value: the topic, the cluster's metadata, the node's config, or the built-in default.
const SOURCE_DYNAMIC_TOPIC: i8 = 1;
const SOURCE_DYNAMIC_BROKER: i8 = 2;
const SOURCE_STATIC_BROKER: i8 = 4;
pub(super) const SOURCE_DEFAULT: i8 = 5;

/// The configs of a resource, or the error's code and message.
pub(super) type DescribedConfigs = Result<Vec<DescribeConfigsResourceResult>, (ErrorCode, &'static str)>;

impl SimpleHandler for DescribeConfigsRequest {
    async fn handle(self, client: &Client, version: i16) -> DescribeConfigsResponse {
        let mut results = Vec::new();
        for resource in dedup_by_key(self.resources, |one| {
            (one.resource_type, one.resource_name.clone(), one.configuration_keys.clone())
        }) {
            let DescribeConfigsResource { resource_type, resource_name, configuration_keys, .. } = resource;
            // An empty list of keys, like an absent one, asks for all configs.
            let configuration_keys = configuration_keys.filter(|keys| !keys.is_empty());
            let is_requested =
                |name: &str| configuration_keys.as_ref().is_none_or(|keys| keys.iter().any(|key| **key == *name));

            let resource =
                if resource_type == RESOURCE_TOPIC { Resource::Topic(&resource_name) } else { Resource::Cluster };
            let found = match resource_type {
                RESOURCE_TOPIC | RESOURCE_BROKER
                    if let Err(denied) = client.check(Operation::DescribeConfigs, resource) =>
                {
                    Err((denied.0, "not authorized to describe these configs"))
                }
                RESOURCE_TOPIC => topic_configs(client, &resource_name, self.include_synonyms),
                RESOURCE_GROUP => group_configs::describe(client, &resource_name, self.include_synonyms),
                // An empty name asks for the dynamic defaults of all brokers, of which there are none.
                RESOURCE_BROKER if resource_name.is_empty() => Ok(Vec::new()),
                RESOURCE_BROKER if *resource_name == *client.broker.node().to_string() => {
                    Ok(broker_configs(client, self.include_synonyms))
                }
                RESOURCE_BROKER => Err((
                    ErrorCode::InvalidRequest,
                    "cannot describe another broker's configs; send the request to that broker",
                )),
                _ => Err((ErrorCode::InvalidRequest, "unsupported resource type: expected topic, broker or group")),
            };

            results.push(match found {
                Ok(mut configs) => {
                    configs.retain(|config| is_requested(&config.name));
                    configs.shrink_to_fit();
                    for config in &mut configs {
                        if version < 3 {
                            config.config_type = 0;
                        } else if self.include_documentation && resource_type != RESOURCE_GROUP {
                            config.documentation = Some(documentation(&config.name).into());
                        }
                    }
                    message!(DescribeConfigsResult { resource_type, resource_name, configs, error_message: None })
                }
                Err((code, message)) => message!(DescribeConfigsResult {
                    error_code: code.into(),
                    error_message: Some(message.into()),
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
    match configs::find_config(name).map(|setting| setting.mapping) {
        Ok(ConfigMapping::Majority) => "A write always needs a majority of the replicas; a higher value is rejected.",
        Ok(ConfigMapping::Native(_)) if name == configs::MAX_MESSAGE_BYTES => {
            "Applies to both Kafka and native clients. A batch above 32 MiB is rejected even if the value is higher."
        }
        Ok(ConfigMapping::StoredOnly) if name == configs::TIMESTAMP_BEFORE_MAX_MS => {
            "Enforced for Kafka producers only."
        }
        Ok(ConfigMapping::StoredOnly) => "Stored for compatibility; has no effect.",
        Ok(ConfigMapping::Native(_) | ConfigMapping::Cleanup | ConfigMapping::Tiering) => {
            "Applies to both Kafka and native clients."
        }
        Err(_) if [throttles::SEND_RATE, throttles::RECEIVE_RATE].contains(&name) => {
            "Limits all moves of this node's replicas that have no throttle of their own."
        }
        Err(_) => "Read-only: fixed, or set in the node's config file.",
    }
}

fn topic_configs(client: &Client, name: &str, with_synonyms: bool) -> DescribedConfigs {
    let unknown = (ErrorCode::UnknownTopicOrPartition, "topic does not exist");
    let name = name.parse().map_err(|_| (ErrorCode::InvalidTopicException, "invalid topic name"))?;
    let topics = client.describe_topics(Some(&[name]));
    let topic = topics.first().ok_or(unknown)?;
    Ok(TOPIC_CONFIGS
        .iter()
        .map(|setting| describe_config(client, &topic.settings, topic.replication_factor, setting, with_synonyms))
        .collect())
}

/// Describes one config of a topic, given the topic's own `settings` and its replication factor `replicas`.
pub(super) fn describe_config(
    client: &Client,
    settings: &[(String, String)],
    replicas: u32,
    setting: &ConfigDef,
    with_synonyms: bool,
) -> DescribeConfigsResourceResult {
    let (retention_ms, retention_bytes) = client.broker.default_retention();
    let default: StrBytes = match setting.name {
        "retention.ms" => retention_ms.to_string().into(),
        "retention.bytes" => retention_bytes.to_string().into(),
        "min.insync.replicas" => configs::majority(replicas).to_string().into(),
        _ => setting.default.into(),
    };
    let source = if *default == *setting.default { SOURCE_DEFAULT } else { SOURCE_STATIC_BROKER };
    // Tools compare a value with what they have set. Only a minimum that does not hold, which an earlier release may
    // have stored, is replaced.
    let topic_value = setting.value_from_settings(settings).map(|value| match setting.mapping {
        ConfigMapping::Majority if setting.check_stored_value(value, replicas).is_err() => default.clone(),
        _ => StrBytes::from(value),
    });

    let synonym = |value: &StrBytes, source| {
        message!(DescribeConfigsSynonym { name: setting.name.into(), value: Some(value.clone()), source })
    };
    let mut synonyms = Vec::new();
    if with_synonyms {
        synonyms.extend(topic_value.iter().map(|topic_value| synonym(topic_value, SOURCE_DYNAMIC_TOPIC)));
        synonyms.push(synonym(&default, source));
    }

    message!(DescribeConfigsResourceResult {
        name: setting.name.into(),
        config_source: if topic_value.is_some() { SOURCE_DYNAMIC_TOPIC } else { source },
        value: Some(topic_value.unwrap_or(default)),
        synonyms,
        config_type: setting.config_type.into(),
    })
}

/// Returns the broker configs that tools look for. All but the throttles come from the node's config file or are fixed.
fn broker_configs(client: &Client, with_synonyms: bool) -> Vec<DescribeConfigsResourceResult> {
    let (retention_ms, retention_bytes) = client.broker.default_retention();
    let (partitions, replicas) = client.broker.topic_defaults();
    let majority = client.broker.nodes().len().min(replicas as usize) / 2 + 1;
    let node = client.broker.node().to_string();

    let config = |name: &str, value: String, kind: ConfigType| {
        message!(DescribeConfigsResourceResult {
            name: name.into(),
            value: Some(value.into()),
            read_only: true,
            config_source: SOURCE_STATIC_BROKER,
            config_type: kind.into(),
        })
    };

    let listener = client.live_brokers().remove(&client.broker.node());
    let listener =
        listener.map(|endpoint| format!("PLAINTEXT://{}:{}", endpoint.host, endpoint.port)).unwrap_or_default();
    let mut configs = vec![
        config("advertised.listeners", listener, ConfigType::List),
        config("auto.create.topics.enable", client.broker.auto_creates_topics().to_string(), ConfigType::Boolean),
        config("broker.id", node.clone(), ConfigType::Int),
        config("default.replication.factor", replicas.to_string(), ConfigType::Int),
        config("delete.topic.enable", "true".into(), ConfigType::Boolean),
        config("log.cleanup.policy", "delete".into(), ConfigType::List),
        config("log.message.timestamp.type", "CreateTime".into(), ConfigType::String),
        config("log.retention.bytes", retention_bytes.to_string(), ConfigType::Long),
        config("log.retention.ms", retention_ms.to_string(), ConfigType::Long),
        config("message.max.bytes", highwater_protocol::limits::BATCH_BYTES_MAX.to_string(), ConfigType::Int),
        config("min.insync.replicas", majority.to_string(), ConfigType::Int),
        config("node.id", node, ConfigType::Int),
        config("num.partitions", partitions.to_string(), ConfigType::Int),
        config("transaction.max.timeout.ms", client.broker.transaction_timeout_ms_max().to_string(), ConfigType::Int),
    ];

    let (send, receive) = client.broker.move_rates();
    for (name, rate) in [(throttles::SEND_RATE, send), (throttles::RECEIVE_RATE, receive)] {
        let Some(rate) = rate else { continue };
        let mut throttle = config(name, rate.to_string(), ConfigType::Long);
        throttle.read_only = false;
        throttle.config_source = SOURCE_DYNAMIC_BROKER;
        let synonym = message!(DescribeConfigsSynonym {
            name: name.into(),
            value: throttle.value.clone(),
            source: SOURCE_DYNAMIC_BROKER
        });
        throttle.synonyms.extend(with_synonyms.then_some(synonym));
        configs.push(throttle);
    }
    configs
}
