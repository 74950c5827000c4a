//! The configs of Kafka's topics, as the settings that they are stored as here.

use super::{Kafka, check};
use crate::{
    error::{Error, Result, printable},
    source::Topic,
};
use highwater_broker::controller::machine::Settings;
use highwater_protocol::{
    construct,
    limits::LARGE_BATCH_BYTES_MAX,
    types::{
        kafka_config::{ConfigMapping, SettingChanges, find_config, promote_configs},
        settings::{stored_kafka_config, stored_value},
        tiering::REMOTE_STORAGE_ENABLE,
    },
};
use kafka_wire::{
    DescribeConfigsRequest, describe_configs_request::DescribeConfigsResource,
    describe_configs_response::DescribeConfigsResourceResult,
};

const TOPICS_PER_REQUEST_MAX: usize = 200;
const TOPIC_RESOURCE: i8 = 2;
/// The source of a config that was set on the topic itself.
const TOPIC_CONFIG: i8 = 1;

impl Kafka {
    pub(in crate::source) async fn read_settings(&self, topics: &mut [Topic]) -> Result<()> {
        for topics in topics.chunks_mut(TOPICS_PER_REQUEST_MAX) {
            let to_request = |topic: &Topic| {
                let resource_name = topic.name.as_str().into();
                construct!(DescribeConfigsResource {
                    resource_type: TOPIC_RESOURCE,
                    resource_name,
                    configuration_keys: None
                })
            };
            let request = construct!(DescribeConfigsRequest { resources: topics.iter().map(to_request).collect() });
            let results = self.call_any(&request).await?.results;

            for topic in topics {
                let result = results.iter().find(|result| *result.resource_name == topic.name);
                let result =
                    result.ok_or_else(|| Error::Unavailable("the source has left out the topic's configs".into()));
                match result.and_then(|it| check(it.error_code, "describing the topic's configs").map(|()| it)) {
                    Ok(result) => (topic.settings, topic.notes) = to_settings(&result.configs),
                    Err(error) => topic.error = Some(error),
                }
            }
        }
        Ok(())
    }
}

/// Returns the settings, and notes on the configs that do not carry over.
fn to_settings(configs: &[DescribeConfigsResourceResult]) -> (Vec<(String, String)>, Vec<String>) {
    const NOTES_MAX: usize = 20;
    let mut changes = SettingChanges::new();
    let mut notes = Vec::new();
    let largest_batch = LARGE_BATCH_BYTES_MAX.to_string();
    for config in configs {
        let Some(mut value) = config.value.as_deref() else { continue };
        if &*config.name == "max.message.bytes" && value.parse::<u32>().is_ok_and(|bytes| bytes > LARGE_BATCH_BYTES_MAX)
        {
            notes.push(format!("max.message.bytes is lowered to {largest_batch}; a larger batch stops its partition"));
            value = &largest_batch;
        }
        match convert(&config.name, value, config.config_source == TOPIC_CONFIG) {
            Ok(converted) => changes.extend(converted),
            Err(reason) if notes.len() < NOTES_MAX => {
                notes.push(printable(format!("config {} is not copied: {reason}", config.name)))
            }
            Err(_) => {}
        }
    }

    promote_configs(&[], &mut changes);
    let settings =
        changes.into_iter().filter_map(|(name, value)| value.map(|value| (stored_value(&name, value), name)));
    (settings.map(|(value, name)| (name, value)).collect(), notes)
}

/// A config that the topic inherits from its broker is copied only if it has an effect here.
fn convert(name: &str, value: &str, is_own: bool) -> Result<SettingChanges, String> {
    let mut changes = SettingChanges::new();
    let config = match find_config(name) {
        Ok(config) => config,
        Err(_) if is_own => return Err("Highwater has no such config".into()),
        Err(_) => return Ok(changes),
    };
    let is_copied = match config.mapping {
        // A write here always needs a majority.
        ConfigMapping::Majority => false,
        ConfigMapping::Tiering if name == REMOTE_STORAGE_ENABLE && is_own && value != config.default => {
            return Err("each cluster has a bucket of its own; set it on the mirrored topic".into());
        }
        ConfigMapping::Tiering => false,
        // This cluster may have other defaults for these.
        ConfigMapping::Native(_) if name.starts_with("retention.") => true,
        ConfigMapping::Native(_) | ConfigMapping::Cleanup => is_own || value != config.default,
        _ => is_own && !name.ends_with(".throttled.replicas"),
    };
    if !is_copied {
        return Ok(changes);
    }

    config.add_setting_changes(Some(value), &mut changes);
    for (name, value) in changes.iter().filter_map(|(name, value)| Some((name, value.clone()?))) {
        let name = match stored_kafka_config(name) {
            Some(_) if config.mapping == ConfigMapping::Cleanup => config.name,
            Some(_) => config.check_stored_value(&value, 1).map(|()| name.as_str())?,
            None => name,
        };
        Settings::default().set(name, Some(&stored_value(name, value))).map_err(|error| error.to_string())?;
    }
    Ok(changes)
}
