//! Kafka's topic configs, as the gateway's requests use them. `types::kafka_config` maps them to topic settings.

use super::error::ApiError;
use highwater_protocol::api::Refused;

pub(super) use highwater_protocol::types::kafka_config::{
    ConfigDef, ConfigMapping, ConfigType, MAX_MESSAGE_BYTES, SettingChanges, TIMESTAMP_BEFORE_MAX_MS, TOPIC_CONFIGS,
    find_config, majority, promote_configs,
};

/// Converts the broker's rejection of a topic's settings. The message uses Kafka's names for them.
pub(super) fn to_api_error(mut error: Refused) -> ApiError {
    for config in TOPIC_CONFIGS.iter() {
        if let ConfigMapping::Native(native) = config.mapping {
            error.message = error.message.replace(&format!(" for {native};"), &format!(" for {};", config.name));
        }
    }
    ApiError::for_cluster(error)
}
