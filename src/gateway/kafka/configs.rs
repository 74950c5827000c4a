//! Kafka's topic configs, and their mapping to Highwater's topic settings.

use crate::broker::Broker;
use std::collections::BTreeMap;

/// How a Kafka topic config maps to Highwater.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfigMapping {
    /// The config maps to the Highwater topic setting that the variant names.
    Native(&'static str),
    /// Only the default is supported; other values are rejected.
    DefaultOnly,
    /// The config tunes a feature that Highwater lacks. The topic stores the value as `kafka.NAME`, since tools read
    /// it back and compare it with what they set.
    StoredOnly,
}

/// Types of values, as DescribeConfigs numbers them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub(super) enum ConfigType {
    Boolean = 1,
    String = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

impl From<ConfigType> for i8 {
    fn from(config_type: ConfigType) -> Self {
        config_type as Self
    }
}

/// The definition of a Kafka topic config.
pub(super) struct ConfigDef {
    pub(super) name: &'static str,
    pub(super) config_type: ConfigType,
    /// The value for a topic that does not set this config.
    pub(super) default: &'static str,
    pub(super) mapping: ConfigMapping,
}

const fn define_config(
    name: &'static str,
    config_type: ConfigType,
    default: &'static str,
    mapping: ConfigMapping,
) -> ConfigDef {
    ConfigDef { name, config_type, default, mapping }
}

const LONG_MAX: &str = "9223372036854775807";

/// All topic configs of Kafka 4.2.
pub(super) const TOPIC_CONFIGS: &[ConfigDef] = &[
    define_config("cleanup.policy", ConfigType::List, "delete", ConfigMapping::DefaultOnly),
    define_config("compression.gzip.level", ConfigType::Int, "-1", ConfigMapping::StoredOnly),
    define_config("compression.lz4.level", ConfigType::Int, "9", ConfigMapping::StoredOnly),
    define_config("compression.type", ConfigType::String, "producer", ConfigMapping::Native("compression")),
    define_config("compression.zstd.level", ConfigType::Int, "3", ConfigMapping::StoredOnly),
    define_config("delete.retention.ms", ConfigType::Long, "86400000", ConfigMapping::StoredOnly),
    define_config("file.delete.delay.ms", ConfigType::Long, "60000", ConfigMapping::StoredOnly),
    define_config("flush.messages", ConfigType::Long, "1", ConfigMapping::StoredOnly),
    define_config("flush.ms", ConfigType::Long, LONG_MAX, ConfigMapping::StoredOnly),
    define_config("follower.replication.throttled.replicas", ConfigType::List, "", ConfigMapping::StoredOnly),
    define_config("index.interval.bytes", ConfigType::Int, "4096", ConfigMapping::StoredOnly),
    define_config("leader.replication.throttled.replicas", ConfigType::List, "", ConfigMapping::StoredOnly),
    define_config("local.retention.bytes", ConfigType::Long, "-2", ConfigMapping::StoredOnly),
    define_config("local.retention.ms", ConfigType::Long, "-2", ConfigMapping::StoredOnly),
    define_config("max.compaction.lag.ms", ConfigType::Long, LONG_MAX, ConfigMapping::StoredOnly),
    define_config("max.message.bytes", ConfigType::Int, "1048576", ConfigMapping::Native("max.batch.bytes")),
    define_config(
        "message.timestamp.after.max.ms",
        ConfigType::Long,
        "3600000",
        ConfigMapping::Native("message.timestamp.after.max.ms"),
    ),
    define_config("message.timestamp.before.max.ms", ConfigType::Long, LONG_MAX, ConfigMapping::StoredOnly),
    define_config(
        "message.timestamp.type",
        ConfigType::String,
        "CreateTime",
        ConfigMapping::Native("message.timestamp.type"),
    ),
    define_config("min.cleanable.dirty.ratio", ConfigType::Double, "0.5", ConfigMapping::StoredOnly),
    define_config("min.compaction.lag.ms", ConfigType::Long, "0", ConfigMapping::StoredOnly),
    // A majority has each record before it is acknowledged, whatever this says.
    define_config("min.insync.replicas", ConfigType::Int, "2", ConfigMapping::StoredOnly),
    define_config("preallocate", ConfigType::Boolean, "false", ConfigMapping::StoredOnly),
    define_config("remote.log.copy.disable", ConfigType::Boolean, "false", ConfigMapping::StoredOnly),
    define_config("remote.log.delete.on.disable", ConfigType::Boolean, "false", ConfigMapping::StoredOnly),
    define_config("remote.storage.enable", ConfigType::Boolean, "false", ConfigMapping::DefaultOnly),
    define_config("retention.bytes", ConfigType::Long, "-1", ConfigMapping::Native("retention.bytes")),
    define_config("retention.ms", ConfigType::Long, "604800000", ConfigMapping::Native("retention.ms")),
    define_config("segment.bytes", ConfigType::Int, "134217728", ConfigMapping::StoredOnly),
    define_config("segment.index.bytes", ConfigType::Int, "10485760", ConfigMapping::StoredOnly),
    define_config("segment.jitter.ms", ConfigType::Long, "0", ConfigMapping::StoredOnly),
    define_config("segment.ms", ConfigType::Long, "604800000", ConfigMapping::StoredOnly),
    define_config("unclean.leader.election.enable", ConfigType::Boolean, "false", ConfigMapping::StoredOnly),
];

/// The value that means "no limit" in [`ConfigMapping::Native`] settings; Kafka writes it as −1.
const UNLIMITED: &str = "unlimited";
/// Kafka's default for `max.message.bytes`, which tools send unchanged: this broker's limit of 1 MiB plus 12 bytes for
/// Kafka's log overhead.
const KAFKA_MAX_MESSAGE_BYTES_DEFAULT: &str = "1048588";

/// Stored name of the only `ConfigMapping::StoredOnly` config that has an effect: Produce rejects records that are
/// older than it allows.
pub(super) const TIMESTAMP_BEFORE_MAX_MS: &str = "kafka.message.timestamp.before.max.ms";

/// Changes of a topic's settings, keyed by this broker's setting names; `None` restores the default.
pub(super) type SettingChanges = BTreeMap<String, Option<String>>;

/// Finds a topic config by its Kafka name.
pub(super) fn find_config(name: &str) -> Result<&'static ConfigDef, String> {
    TOPIC_CONFIGS
        .iter()
        .find(|config| config.name == name)
        .ok_or_else(|| format!("Unknown topic config name: {name:.100}"))
}

/// Validates a value for the setting that this broker calls `name`. The error message uses Kafka's name for the
/// setting.
pub(super) fn validate_native_setting(broker: &Broker, name: &str, value: Option<&str>) -> Result<(), String> {
    let kafka_config =
        TOPIC_CONFIGS.iter().find(|config| matches!(config.mapping, ConfigMapping::Native(native) if native == name));
    broker
        .check_setting(name, value)
        .map_err(|message| message.replace(name, kafka_config.map_or(name, |config| config.name)))
}

impl ConfigDef {
    fn stored_name(&self) -> String {
        format!("kafka.{}", self.name)
    }

    /// Validates a value for this config, and adds to `changes` the topic settings that store it; `None` restores the
    /// default.
    pub(super) fn add_setting_changes(&self, value: Option<&str>, changes: &mut SettingChanges) -> Result<(), String> {
        let value = value.map(str::trim);
        value.map_or(Ok(()), |value| self.validate(value))?;

        let (native, stored) = match (self.mapping, self.name, value) {
            // Values that the broker's own setting lacks leave it at its default.
            (ConfigMapping::DefaultOnly | ConfigMapping::StoredOnly, ..)
            | (_, "compression.type", Some("producer" | "gzip" | "snappy"))
            | (_, "max.message.bytes", Some(KAFKA_MAX_MESSAGE_BYTES_DEFAULT)) => (None, value),
            (_, "compression.type", Some("uncompressed")) => (Some("none"), None),
            (ConfigMapping::Native(_), ..) => (value, None),
        };

        if let ConfigMapping::Native(name) = self.mapping {
            changes.insert(name.into(), native.map(str::to_owned));
        }
        changes.insert(self.stored_name(), stored.map(str::to_owned));
        Ok(())
    }

    fn validate(&self, value: &str) -> Result<(), String> {
        let Self { name, config_type, default, mapping } = self;
        let has_valid_type = match config_type {
            ConfigType::Boolean => value.to_ascii_lowercase().parse::<bool>().is_ok(),
            ConfigType::Int => value.parse::<i32>().is_ok(),
            ConfigType::Long => value.parse::<i64>().is_ok(),
            ConfigType::Double => value.parse::<f64>().is_ok(),
            ConfigType::String | ConfigType::List => true,
        };

        if !has_valid_type {
            return Err(format!("Invalid value {value:.100} for configuration {name}: not of type {config_type:?}"));
        }
        if *mapping == ConfigMapping::DefaultOnly && value != *default {
            return Err(format!("Invalid value {value:.100} for configuration {name}: only {default} is supported"));
        }
        Ok(())
    }

    /// Returns this config's value among a topic's `settings`, in Kafka's notation; `None` if the topic does not set
    /// it.
    pub(super) fn value_from_settings<'a>(&self, settings: &'a [(String, String)]) -> Option<&'a str> {
        let find = |name: &str| settings.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
        let native = if let ConfigMapping::Native(name) = self.mapping { find(name) } else { None };
        match native {
            Some(UNLIMITED) => Some("-1"),
            Some("none") => Some("uncompressed"),
            _ => native.or_else(|| find(&self.stored_name())),
        }
    }
}
