//! Kafka's topic configs: how they map to topic settings, and which of their values a topic may store as `kafka.NAME`.
//!
//! **Invariant:** a value is rejected, through every protocol, if it asks for something that the broker does not do and
//! the difference can harm. The rule applies to requests only: topics keep what an earlier release has stored.

use super::{
    cleanup::{CLEANUP_POLICY, CLEANUP_SETTINGS},
    setting_table::{SETTINGS, SettingDef},
    settings::{TopicSettings as _, UNLIMITED, kafka_setting},
    tiering::{REMOTE_STORAGE_ENABLE, TIERING_SETTINGS},
};
use crate::limits::LARGE_BATCH_BYTES_MAX;
use std::{collections::BTreeMap, sync::LazyLock};

/// The only [`ConfigMapping::StoredOnly`] config that has an effect: Kafka's Produce rejects records that are older
/// than it allows.
pub const TIMESTAMP_BEFORE_MAX_MS: &str = "message.timestamp.before.max.ms";
/// The setting that stores [`TIMESTAMP_BEFORE_MAX_MS`]. It is a constant because every Kafka batch looks it up.
pub const TIMESTAMP_BEFORE_MAX_MS_SETTING: &str = "kafka.message.timestamp.before.max.ms";
/// The config for the number of replicas that a write needs.
pub const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
/// The config for the size of the largest batch.
pub const MAX_MESSAGE_BYTES: &str = "max.message.bytes";

/// Length in bytes up to which the name and value of a stored config fit into a topic setting.
pub const STORED_BYTES_MAX: usize = 256;

/// Changes of a topic's settings, keyed by this broker's setting names; `None` restores the default.
pub type SettingChanges = BTreeMap<String, Option<String>>;

/// How a Kafka topic config maps to Highwater.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigMapping {
    /// The config maps to the Highwater topic setting that the variant names.
    Native(&'static str),
    /// The config maps to the topic setting of the same name, on a topic that needs it. Any other topic stores it as
    /// `kafka.NAME`, which older nodes accept.
    Cleanup,
    /// The config decides on tiering. A tiered topic stores it as the setting of the same name, if that takes the value.
    /// Otherwise it is stored as `kafka.NAME`, which older nodes accept.
    Tiering,
    /// The number of replicas that a write needs, which is always a majority.
    Majority,
    /// No value of the config can harm by being ignored. The topic stores the value as `kafka.NAME`, since tools read
    /// it back and compare it with what they set.
    StoredOnly,
}

/// Types of values, as DescribeConfigs numbers them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigType {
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
pub struct ConfigDef {
    pub name: &'static str,
    pub config_type: ConfigType,
    /// The value for a topic that does not set this config.
    pub default: &'static str,
    pub mapping: ConfigMapping,
}

pub(super) const fn config(
    name: &'static str,
    config_type: ConfigType,
    default: &'static str,
    mapping: ConfigMapping,
) -> ConfigDef {
    ConfigDef { name, config_type, default, mapping }
}

pub(super) const LONG_MAX: &str = "9223372036854775807";

/// All topic configs of Kafka 4.2, by name.
pub static TOPIC_CONFIGS: LazyLock<Vec<&ConfigDef>> = LazyLock::new(|| {
    let mut configs: Vec<_> = SETTINGS.iter().flat_map(|setting| &setting.kafka).chain(OTHER_CONFIGS).collect();
    configs.sort_by_key(|config| config.name);
    configs
});

/// The configs that no topic setting stands for.
const OTHER_CONFIGS: &[ConfigDef] = &[
    config("compression.gzip.level", ConfigType::Int, "-1", ConfigMapping::StoredOnly),
    config("compression.lz4.level", ConfigType::Int, "9", ConfigMapping::StoredOnly),
    config("compression.zstd.level", ConfigType::Int, "3", ConfigMapping::StoredOnly),
    config("file.delete.delay.ms", ConfigType::Long, "60000", ConfigMapping::StoredOnly),
    config("flush.messages", ConfigType::Long, "1", ConfigMapping::StoredOnly),
    config("flush.ms", ConfigType::Long, LONG_MAX, ConfigMapping::StoredOnly),
    config("follower.replication.throttled.replicas", ConfigType::List, "", ConfigMapping::StoredOnly),
    config("index.interval.bytes", ConfigType::Int, "4096", ConfigMapping::StoredOnly),
    config("leader.replication.throttled.replicas", ConfigType::List, "", ConfigMapping::StoredOnly),
    config(TIMESTAMP_BEFORE_MAX_MS, ConfigType::Long, LONG_MAX, ConfigMapping::StoredOnly),
    config(MIN_INSYNC_REPLICAS, ConfigType::Int, "2", ConfigMapping::Majority),
    config("preallocate", ConfigType::Boolean, "false", ConfigMapping::StoredOnly),
    config("remote.log.copy.disable", ConfigType::Boolean, "false", ConfigMapping::Tiering),
    config("remote.log.delete.on.disable", ConfigType::Boolean, "false", ConfigMapping::StoredOnly),
    config("segment.bytes", ConfigType::Int, "1073741824", ConfigMapping::StoredOnly),
    config("segment.index.bytes", ConfigType::Int, "10485760", ConfigMapping::StoredOnly),
    config("segment.jitter.ms", ConfigType::Long, "0", ConfigMapping::StoredOnly),
    config("segment.ms", ConfigType::Long, "604800000", ConfigMapping::StoredOnly),
    config("unclean.leader.election.enable", ConfigType::Boolean, "false", ConfigMapping::StoredOnly),
];

/// Kafka's default for `max.message.bytes`, which tools send unchanged: 1 MiB plus 12 bytes for Kafka's log overhead.
const KAFKA_MAX_MESSAGE_BYTES_DEFAULT: &str = "1048588";

/// Returns how many of a partition's `replicas` must store a record before it is acknowledged.
pub const fn majority(replicas: u32) -> u32 {
    replicas / 2 + 1
}

/// Finds a topic config by its Kafka name.
pub fn find_config(name: &str) -> Result<&'static ConfigDef, String> {
    TOPIC_CONFIGS
        .iter()
        .find(|config| config.name == name)
        .copied()
        .ok_or_else(|| format!("Unknown topic config name: {name:.100}"))
}

/// Turns the changes of configs into changes of native settings, where a topic with the `current` ones needs that. Other
/// topics do without, so they can be created and altered while some nodes run an older release.
pub fn promote_configs(current: &[(String, String)], changes: &mut SettingChanges) {
    promote_cleanup_configs(current, changes);
    let mut is_tiered = current.value_of(REMOTE_STORAGE_ENABLE) == Some("true");
    for name in TIERING_SETTINGS {
        let Some(value) = changes.get_mut(&kafka_setting(name)) else { continue };
        let native = if name == REMOTE_STORAGE_ENABLE {
            is_tiered = value.take_if(|value| value.eq_ignore_ascii_case("true")).is_some();
            is_tiered.then(|| "true".into())
        } else {
            value.take_if(|value| is_tiered && value.parse::<u64>().is_ok())
        };
        if native.is_some() || current.value_of(name).is_some() {
            changes.insert(name.into(), native);
        }
    }
}

/// Acts if the topic has native cleanup settings, or gets another policy than `delete`.
fn promote_cleanup_configs(current: &[(String, String)], changes: &mut SettingChanges) {
    let policy = changes.get(&kafka_setting(CLEANUP_POLICY)).and_then(Option::as_deref);
    let has_native_settings = current.iter().any(|(name, _)| CLEANUP_SETTINGS.contains(&name.as_str()));
    if !has_native_settings && policy.is_none_or(|policy| policy == "delete") {
        return;
    }

    for name in CLEANUP_SETTINGS {
        if let Some(value) = changes.get_mut(&kafka_setting(name)).map(Option::take) {
            changes.insert(name.into(), value);
        }
    }
}

impl ConfigDef {
    fn stored_name(&self) -> String {
        kafka_setting(self.name)
    }

    /// Adds to `changes` the topic settings that store a value of this config; `None` restores the default.
    pub fn add_setting_changes(&self, value: Option<&str>, changes: &mut SettingChanges) {
        let value = value.map(str::trim);
        let fits = |value: &str| self.stored_name().len() + value.len() <= STORED_BYTES_MAX;
        let largest_batch = LARGE_BATCH_BYTES_MAX.to_string();
        let (native, stored) = match (self.mapping, self.name, value) {
            (_, _, Some(value)) if self.means_native_default(value) => (None, Some(value)),
            // MirrorMaker copies such a limit, and a larger batch is rejected with an error.
            (_, _, Some(value)) if self.exceeds_largest_batch(value) => (Some(largest_batch.as_str()), Some(value)),
            // Such a list grows with the partitions of a move. It has no effect, since all replicas are throttled.
            (_, name, Some(list)) if name.ends_with(".throttled.replicas") && !fits(list) => (None, Some("*")),
            (_, "compression.type", Some("uncompressed")) => (Some("none"), None),
            (_, "retention.bytes", Some(value)) if value.parse::<i64>().is_ok_and(|bytes| bytes < 0) => {
                (Some(UNLIMITED), None)
            }
            (ConfigMapping::Native(_), ..) => (value, None),
            _ => (None, value),
        };

        if let ConfigMapping::Native(name) = self.mapping {
            changes.insert(name.into(), native.map(str::to_owned));
        }
        changes.insert(self.stored_name(), stored.map(str::to_owned));
    }

    /// Returns this config's value among a topic's `settings`, in Kafka's notation; `None` if the topic does not set
    /// it.
    pub fn value_from_settings<'a>(&self, settings: &'a [(String, String)]) -> Option<&'a str> {
        let find = |name: &str| settings.value_of(name);
        let native = match self.mapping {
            ConfigMapping::Native(name) => find(name),
            ConfigMapping::Cleanup | ConfigMapping::Tiering => find(self.name),
            _ => None,
        };
        if let Some(requested) = find(&self.stored_name()).filter(|value| self.exceeds_largest_batch(value)) {
            // A native client may have changed the limit since.
            return if settings.max_batch_bytes() == Some(LARGE_BATCH_BYTES_MAX) { Some(requested) } else { native };
        }
        match native {
            // An earlier release may have stored another policy, which has no effect.
            None if self.name == CLEANUP_POLICY => find(&self.stored_name()).map(|_| self.default),
            None if self.name == REMOTE_STORAGE_ENABLE => find(&self.stored_name()).map(|_| self.default),
            Some(UNLIMITED) => Some("-1"),
            Some("none") => Some("uncompressed"),
            _ => native.or_else(|| find(&self.stored_name())),
        }
    }

    /// Whether `value` only asks for the default of the native setting that this config maps to.
    pub(crate) fn means_native_default(&self, value: &str) -> bool {
        matches!(
            (self.name, value),
            ("compression.type", "producer" | "gzip" | "snappy") | (MAX_MESSAGE_BYTES, KAFKA_MAX_MESSAGE_BYTES_DEFAULT)
        )
    }

    /// Whether `value` asks for larger batches than any topic can have.
    fn exceeds_largest_batch(&self, value: &str) -> bool {
        let is_too_large = |bytes: i32| i64::from(bytes) > i64::from(LARGE_BATCH_BYTES_MAX);
        self.name == MAX_MESSAGE_BYTES && value.parse().is_ok_and(is_too_large)
    }

    /// Checks that a topic with this many `replicas` may store `value` as `kafka.NAME`.
    pub fn check_stored_value(&self, value: &str, replicas: u32) -> Result<(), String> {
        let problem = match self.mapping {
            _ if !self.config_type.accepts(value) => Some(format!("not of type {:?}", self.config_type)),
            ConfigMapping::Native(setting)
                if !self.means_native_default(value) && !self.exceeds_largest_batch(value) =>
            {
                Some(format!("it has no effect as {}; set {setting} instead", self.stored_name()))
            }
            _ if [CLEANUP_POLICY, REMOTE_STORAGE_ENABLE].contains(&self.name) && !self.is_default(value) => {
                Some(format!("it has no effect as {}; set {} instead", self.stored_name(), self.name))
            }
            ConfigMapping::Cleanup => SettingDef::find(self.name)
                .filter(|setting| setting.values.to_stored(value).is_none())
                .map(|setting| format!("use {}", setting.values.expected())),
            ConfigMapping::Majority => min_insync_problem(value.parse().unwrap_or(0), replicas),
            _ if self.name == TIMESTAMP_BEFORE_MAX_MS && value.starts_with('-') => {
                Some("it must not be negative".into())
            }
            _ => None,
        };
        problem.map_or(Ok(()), |why| Err(format!("Invalid value {value:.100} for configuration {}: {why}", self.name)))
    }

    fn is_default(&self, value: &str) -> bool {
        value == self.default || (self.config_type == ConfigType::Boolean && value.eq_ignore_ascii_case(self.default))
    }
}

impl ConfigType {
    fn accepts(self, value: &str) -> bool {
        match self {
            Self::Boolean => value.to_ascii_lowercase().parse::<bool>().is_ok(),
            Self::Int => value.parse::<i32>().is_ok(),
            Self::Long => value.parse::<i64>().is_ok(),
            Self::Double => value.parse::<f64>().is_ok(),
            Self::String | Self::List => true,
        }
    }
}

/// Describes the problem with a `min.insync.replicas` that promises more copies than a write gets, or that promises
/// writes during a failure to a topic that tolerates none.
fn min_insync_problem(minimum: u32, replicas: u32) -> Option<String> {
    let majority = majority(replicas);
    match minimum {
        0 => Some("it must be at least 1".into()),
        _ if minimum > majority => Some(format!(
            "a write is acknowledged once a majority of the replicas has it, here {majority} of {replicas}; \
             use {majority}, or a replication factor of {}",
            2 * u64::from(minimum) - 1
        )),
        1 if replicas == 2 => {
            Some("a write needs both of 2 replicas, so no node may fail; use a replication factor of 3".into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(name: &str, value: &str, replicas: u32) -> bool {
        find_config(name).and_then(|config| config.check_stored_value(value, replicas)).is_ok()
    }

    #[test]
    fn min_insync_replicas_is_accepted_up_to_a_majority_except_for_one_of_two() {
        let accepted = |replicas| -> Vec<i32> {
            (-1..=8).filter(|minimum| is_accepted("min.insync.replicas", &minimum.to_string(), replicas)).collect()
        };
        assert_eq!([1, 2, 3, 4, 5].map(accepted), [vec![1], vec![2], vec![1, 2], vec![1, 2, 3], vec![1, 2, 3]]);
    }

    #[test]
    fn local_retention_is_a_native_setting_only_on_a_tiered_topic() {
        let stored = |current: &[(String, String)], value| {
            let mut changes = SettingChanges::new();
            find_config("local.retention.ms").unwrap().add_setting_changes(Some(value), &mut changes);
            promote_configs(current, &mut changes);
            Vec::from_iter(changes.into_iter().filter_map(|(name, value)| value.and(Some(name))))
        };
        let tiered = [(REMOTE_STORAGE_ENABLE.into(), "true".into())];
        assert_eq!(stored(&tiered, "5"), ["local.retention.ms"]);
        assert_eq!([stored(&tiered, "-2"), stored(&[], "5")], [["kafka.local.retention.ms"]; 2]);
    }

    #[test]
    fn timestamp_bound_is_looked_up_under_its_stored_name() {
        assert_eq!(kafka_setting(TIMESTAMP_BEFORE_MAX_MS), TIMESTAMP_BEFORE_MAX_MS_SETTING);
    }

    #[test]
    fn kafka_defaults_can_be_stored_unless_a_native_setting_holds_them() {
        for config in TOPIC_CONFIGS.iter().filter(|config| !matches!(config.mapping, ConfigMapping::Native(_))) {
            assert!(is_accepted(config.name, config.default, 3), "{}", config.name);
        }
        assert!(is_accepted("remote.storage.enable", "False", 3) && is_accepted("compression.type", "gzip", 3));
        assert!(!is_accepted("retention.ms", "604800000", 3) && !is_accepted("compression.type", "zstd", 3));
    }
}
