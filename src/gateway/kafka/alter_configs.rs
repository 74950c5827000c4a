//! AlterConfigs, which replaces all configs of a resource, and IncrementalAlterConfigs, which changes some.

use super::{
    client::Client,
    configs::{self, ConfigType, SettingChanges, TOPIC_CONFIGS},
    describe_configs::{RESOURCE_BROKER, RESOURCE_TOPIC},
    error::{ApiError, ErrorCode},
    group_configs::{self, RESOURCE_GROUP},
    handler::{SimpleHandler, concurrently, duplicate_keys},
    throttles,
    wire::{
        AlterConfigsRequest, AlterConfigsResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
        StrBytes, alter_configs_response, incremental_alter_configs_response, message,
    },
};
use highwater_broker::{operations::GROUP_SETTINGS, security::auth::Resource};
use highwater_protocol::{
    api,
    types::{TopicName, security::Operation, tiering::REMOTE_STORAGE_ENABLE},
};

/// Kafka's codes for operations on a config.
pub(super) const SET: i8 = 0;
pub(super) const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// A requested change of one config: its name, Kafka's code of the operation, and the value.
pub(super) type ConfigEdit<'a> = (&'a str, i8, Option<&'a str>);

/// A resource's type and name, with the changes to its configs.
type ResourceEdits<'a> = ((i8, &'a str), Vec<ConfigEdit<'a>>);

impl SimpleHandler for AlterConfigsRequest {
    async fn handle(self, client: &Client, _: i16) -> AlterConfigsResponse {
        let resources = self.resources.iter().map(|resource| {
            let requested = resource.configs.iter().map(|config| (&*config.name, SET, config.value.as_deref()));
            // Configs that the request omits are reset to their defaults.
            let mut omitted = match resource.resource_type {
                RESOURCE_BROKER => vec![throttles::SEND_RATE, throttles::RECEIVE_RATE],
                RESOURCE_GROUP => GROUP_SETTINGS.iter().map(|setting| setting.name).collect(),
                _ => TOPIC_CONFIGS.iter().map(|setting| setting.name).collect(),
            };
            omitted.retain(|omitted| requested.clone().all(|(name, ..)| name != *omitted));
            let edits = requested.chain(omitted.into_iter().map(|name| (name, DELETE, None))).collect();
            ((resource.resource_type, &*resource.resource_name), edits)
        });
        let results = alter_resources(client, resources, self.validate_only).await;

        let responses = self.resources.into_iter().zip(results).map(|(resource, (error_code, error_message))| {
            message!(alter_configs_response::AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
            })
        });
        message!(AlterConfigsResponse { responses: responses.collect() })
    }
}

impl SimpleHandler for IncrementalAlterConfigsRequest {
    async fn handle(self, client: &Client, _: i16) -> IncrementalAlterConfigsResponse {
        let resources = self.resources.iter().map(|resource| {
            let edits =
                resource.configs.iter().map(|config| (&*config.name, config.config_operation, config.value.as_deref()));
            ((resource.resource_type, &*resource.resource_name), edits.collect())
        });
        let results = alter_resources(client, resources, self.validate_only).await;

        let responses = self.resources.into_iter().zip(results).map(|(resource, (error_code, error_message))| {
            message!(incremental_alter_configs_response::AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
            })
        });
        message!(IncrementalAlterConfigsResponse { responses: responses.collect() })
    }
}

/// Alters the resources, and returns the error code and message of each.
async fn alter_resources<'a>(
    client: &Client,
    resources: impl Iterator<Item = ResourceEdits<'a>> + Clone,
    validate_only: bool,
) -> Vec<(i16, Option<StrBytes>)> {
    let duplicates = duplicate_keys(resources.clone().map(|(resource, _)| resource));
    concurrently(resources, async |(resource, edits)| {
        let result = match duplicates.contains(&resource) {
            true => Err(ApiError(ErrorCode::InvalidRequest, "duplicate resource in request".into())),
            false => alter_resource(client, resource.0, resource.1, edits, validate_only).await,
        };
        ApiError::to_fields(result.err())
    })
    .await
}

async fn alter_resource(
    client: &Client,
    resource_type: i8,
    name: &str,
    edits: Vec<ConfigEdit<'_>>,
    validate_only: bool,
) -> Result<(), ApiError> {
    if !duplicate_keys(edits.iter().map(|(name, ..)| *name)).is_empty() {
        return Err(ApiError(ErrorCode::InvalidRequest, "duplicate config key in request".into()));
    }
    match resource_type {
        RESOURCE_TOPIC => client.check(Operation::AlterConfigs, Resource::Topic(name))?,
        RESOURCE_BROKER => return throttles::alter_broker(client, name, edits, validate_only).await,
        RESOURCE_GROUP => return group_configs::alter(client, name, edits, validate_only).await,
        _ => return Err(ApiError(ErrorCode::InvalidRequest, "only topics, brokers and groups have configs".into())),
    }

    let unknown = || ApiError(ErrorCode::UnknownTopicOrPartition, "topic does not exist".into());
    let topic: TopicName = name.parse().map_err(|_| unknown())?;
    let found = client.broker.describe_topics(Some(std::slice::from_ref(&topic)));

    let settings: Vec<_> = translate_edits(&found.first().ok_or_else(unknown)?.settings, edits)?.into_iter().collect();
    let alter = api::AlterTopic { name: topic, settings, partitions: 0 };
    if validate_only || alter.settings.is_empty() {
        client.authorize(alter.clone())?;
        return client.broker.validate_topic_change(alter).map_err(configs::to_api_error);
    }
    client.call_broker(alter).await.map(drop).map_err(configs::to_api_error)
}

/// Translates Kafka's edits into changes of a topic whose present settings are `current`.
fn translate_edits(current: &[(String, String)], edits: Vec<ConfigEdit<'_>>) -> Result<SettingChanges, ApiError> {
    let invalid_config = |message| ApiError(ErrorCode::InvalidConfig, message);
    let mut changes = SettingChanges::new();
    for (name, operation, value) in edits {
        let setting = match configs::find_config(name) {
            // MirrorMaker deletes every config that its source leaves at the default, also those of a newer Kafka.
            Err(_) if operation == DELETE => continue,
            found => found.map_err(invalid_config)?,
        };
        let value = match (operation, value) {
            (SET, _) => value.map(str::to_owned),
            // As in Kafka, an `AlterConfigs` that merely leaves it out does not end the tiering.
            (DELETE, _) if name == REMOTE_STORAGE_ENABLE && setting.value_from_settings(current) == Some("true") => {
                return Err(invalid_config(format!("the topic is tiered; keep {name}=true, or set it to false")));
            }
            (DELETE, _) => None,
            (APPEND | SUBTRACT, Some(items)) if setting.config_type == ConfigType::List => {
                let old_items = setting.value_from_settings(current).unwrap_or(setting.default).split(',');
                let retained = old_items.filter(|old| !old.is_empty() && items.split(',').all(|item| item != *old));
                Some(retained.chain((operation == APPEND).then_some(items)).collect::<Vec<_>>().join(","))
            }
            _ => {
                return Err(invalid_config(format!(
                    "invalid operation on {name}: APPEND and SUBTRACT require a list config"
                )));
            }
        };
        setting.add_setting_changes(value.as_deref(), &mut changes);
    }
    configs::promote_configs(current, &mut changes);
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiering_ends_only_if_it_is_set_to_false() {
        let tiered = [(REMOTE_STORAGE_ENABLE.into(), "true".into())];
        let is_accepted = |current, edit| translate_edits(current, vec![edit]).is_ok();
        assert!(!is_accepted(&tiered, (REMOTE_STORAGE_ENABLE, DELETE, None)));
        assert!(is_accepted(&tiered, (REMOTE_STORAGE_ENABLE, SET, Some("false"))));
        assert!(is_accepted(&[], (REMOTE_STORAGE_ENABLE, DELETE, None)));
    }
}
