//! Topic settings: names, values and defaults, all derived from one table.
//!
//! A *queue* is a work queue that a group of workers has on the topic; a record is *settled* once the queue is done
//! with it. The *feature level* is a number that says which settings the cluster may use; each release knows them up to
//! some level.

use crate::{
    advice::Advice,
    batch::Compression,
    limits,
    types::{GroupName, QUEUE_SETTING, QueueSpec},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use thiserror::Error;

/// Name of the setting for how long records are kept: milliseconds, or `unlimited` (also `-1`).
pub const RETENTION_MS: &str = "retention.ms";
/// Name of the setting for how much of a partition is kept: bytes, or `unlimited` (also `-1`).
pub const RETENTION_BYTES: &str = "retention.bytes";
/// The maximum size of a batch, in bytes.
pub const MAX_BATCH_BYTES: &str = "max.batch.bytes";
/// Name of the setting for the codec of producers that choose none themselves: `none`, `lz4` or `zstd`. The broker
/// recompresses nothing.
pub const COMPRESSION: &str = "compression";
/// Name of the setting for how far a record's timestamp may be ahead of the broker's clock: milliseconds, or
/// `unlimited` (also `-1`).
const TIMESTAMP_AFTER_MAX_MS: &str = "message.timestamp.after.max.ms";
/// Name of the setting for the source of timestamps: the producer (`CreateTime`) or the leader's clock
/// (`LogAppendTime`).
const TIMESTAMP_TYPE: &str = "message.timestamp.type";
const LOG_APPEND_TIME: &str = "LogAppendTime";
/// Prefix of settings that only the Kafka gateway reads. The gateway checks their names and values.
const KAFKA_PREFIX: &str = "kafka.";
const KAFKA_NAME_PATTERN: &str = "kafka.NAME";
/// Maximum number of `kafka.` settings per topic.
const KAFKA_SETTINGS_MAX: usize = 32;
/// Maximum length in bytes of the name and value of a `kafka.` setting together.
const KAFKA_SETTING_BYTES_MAX: usize = 256;
/// Name of the setting that keeps records past their retention: `groups` keeps those that a queue has not settled,
/// `none` keeps none.
const RETENTION_HOLD_SETTING: &str = "retention.hold";
/// Name of the setting for the partition size up to which unsettled records outlast their retention: bytes, or
/// `unlimited` (also `-1`).
const RETENTION_HOLD_BYTES_SETTING: &str = "retention.hold.bytes";
/// Names of all settings except `queue.GROUP` and `kafka.NAME`.
pub const SETTING_NAMES: &[&str] = &[
    COMPRESSION,
    MAX_BATCH_BYTES,
    TIMESTAMP_AFTER_MAX_MS,
    TIMESTAMP_TYPE,
    RETENTION_BYTES,
    RETENTION_HOLD_SETTING,
    RETENTION_HOLD_BYTES_SETTING,
    RETENTION_MS,
];

/// Settings that replicas of an older release reject, each with the lowest [`limits::FEATURE_LEVEL`] that knows it.
const SETTING_MIN_FEATURE_LEVELS: &[(&str, u32)] =
    &[(TIMESTAMP_AFTER_MAX_MS, 1), (TIMESTAMP_TYPE, 2), (RETENTION_HOLD_SETTING, 2), (RETENTION_HOLD_BYTES_SETTING, 2)];
/// The name pattern of the settings that define queues; a topic has one such setting for each group of workers.
const QUEUE_NAME_PATTERN: &str = "queue.GROUP";

const UNLIMITED: &str = "unlimited";

/// Returns a setting's name and required feature level if older releases reject it.
pub(super) fn feature_gate(name: &str) -> Option<(&'static str, u32)> {
    if name.starts_with(QUEUE_SETTING) {
        return Some((QUEUE_NAME_PATTERN, 2));
    }
    if name.starts_with(KAFKA_PREFIX) {
        return Some((KAFKA_NAME_PATTERN, 2));
    }
    SETTING_MIN_FEATURE_LEVELS.iter().find(|(gated, _)| *gated == name).copied()
}

/// The reason why a setting was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SettingError {
    /// No setting has this name.
    #[error("unknown setting {name:?}{}", nearest.map(|n| format!(": did you mean {n:?}?")).unwrap_or_default())]
    Unknown {
        /// The name.
        name: String,
        /// The most similar known name.
        nearest: Option<&'static str>,
    },
    /// The setting cannot have this value.
    #[error("invalid value {value:?} for {name}")]
    InvalidValue {
        /// The setting's name.
        name: &'static str,
        /// The value.
        value: String,
        /// A description of the valid values.
        expected: String,
    },
}

impl Advice for SettingError {
    fn advice(&self) -> String {
        match self {
            Self::Unknown { .. } => format!("use one of {}", SETTING_NAMES.join(", ")),
            Self::InvalidValue { expected, .. } => format!("use {expected}"),
        }
    }
}

/// A topic's settings: validated values, as text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Settings(BTreeMap<String, String>);

impl Settings {
    /// Iterates over the settings that were set explicitly, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns how long records are kept, in milliseconds; `None` is forever. `default`, from the node's config,
    /// applies if the topic has no such setting.
    pub fn retention_ms(&self, default: Option<u64>) -> Option<u64> {
        self.get_limit(RETENTION_MS, default)
    }

    /// Returns how many bytes of a partition are kept; `None` is unlimited. `default`, from the node's config, applies
    /// if the topic has no such setting.
    pub fn retention_bytes(&self, default: Option<u64>) -> Option<u64> {
        self.get_limit(RETENTION_BYTES, default)
    }

    /// Whether records that a queue has not settled are kept past their retention.
    pub fn retains_unsettled_records(&self) -> bool {
        self.0.get(RETENTION_HOLD_SETTING).is_none_or(|value| value != "none")
    }

    /// Returns the partition size in bytes up to which unsettled records outlast their retention; `None` is unlimited.
    pub fn retention_hold_bytes(&self) -> Option<u64> {
        self.get_limit(RETENTION_HOLD_BYTES_SETTING, None)
    }

    /// The maximum size of a batch, in bytes.
    pub fn batch_bytes_max(&self) -> u32 {
        self.0.get(MAX_BATCH_BYTES).and_then(|value| value.parse().ok()).unwrap_or(limits::BATCH_BYTES_MAX)
    }

    /// How far a record's timestamp may be ahead of the broker's clock, milliseconds; `None` is unlimited.
    pub fn timestamp_after_max_ms(&self) -> Option<u64> {
        self.get_limit(TIMESTAMP_AFTER_MAX_MS, Some(limits::TIMESTAMP_AFTER_MS_DEFAULT))
    }

    /// Returns the codec for producers that choose none themselves.
    pub fn compression(&self) -> Option<Compression> {
        self.0.get(COMPRESSION)?.parse().ok()
    }

    /// Whether records get the leader's time in place of their producer's.
    pub fn has_log_append_time(&self) -> bool {
        self.0.get(TIMESTAMP_TYPE).is_some_and(|value| value == LOG_APPEND_TIME)
    }

    /// Returns the definition of the topic's queue for a group of workers, if there is one.
    pub fn queue(&self, group: &GroupName) -> Option<QueueSpec> {
        self.0.get(&format!("{QUEUE_SETTING}{group}"))?.parse().ok()
    }

    /// Iterates over the topic's queues, each with the name of its group of workers.
    pub fn queues(&self) -> impl Iterator<Item = (GroupName, QueueSpec)> {
        let from_first_queue = self.0.iter().skip_while(|(name, _)| name.as_str() < QUEUE_SETTING);
        let queue = |(name, spec): (&String, &String)| {
            Some((name.strip_prefix(QUEUE_SETTING)?.parse().ok()?, spec.parse().ok()?))
        };
        from_first_queue.take_while(|(name, _)| name.starts_with(QUEUE_SETTING)).filter_map(queue)
    }

    /// Assigns each new queue an unused id, derived from the metadata `version` that adds it. Existing queues keep
    /// their ids.
    pub(super) fn assign_queue_ids(&mut self, before: &Self, version: u64) {
        for (n, (group, mut queue)) in (0..).zip(self.queues().collect::<Vec<_>>()) {
            let new_id = version.wrapping_mul(limits::QUEUES_PER_TOPIC_MAX as u64).wrapping_add(n);
            queue.id = before.queue(&group).map_or(new_id, |known| known.id);
            self.0.insert(format!("{QUEUE_SETTING}{group}"), queue.to_string());
        }
    }

    fn set_queue(&mut self, name: &str, value: Option<&str>) -> Result<(), SettingError> {
        let invalid = |value: &str, expected: String| SettingError::InvalidValue {
            name: QUEUE_NAME_PATTERN,
            value: value.into(),
            expected,
        };
        let Some(value) = value else {
            self.0.remove(name);
            return Ok(());
        };

        let group = name.strip_prefix(QUEUE_SETTING).unwrap_or_default();
        match group.parse::<GroupName>() {
            Ok(group) if !group.as_str().starts_with(limits::RESERVED_PREFIX) => {}
            _ => return Err(invalid(value, format!("a valid, unreserved consumer group name instead of {group:?}"))),
        }

        let spec = value.parse::<QueueSpec>().map_err(|expected| invalid(value, expected))?;
        if !self.0.contains_key(name) && self.queues().count() >= limits::QUEUES_PER_TOPIC_MAX {
            let expected = format!(
                "a different topic for the queue: this topic has reached the limit of {} queues",
                limits::QUEUES_PER_TOPIC_MAX
            );
            return Err(invalid(value, expected));
        }
        self.0.insert(name.into(), spec.to_string());
        Ok(())
    }

    fn set_kafka_setting(&mut self, name: &str, value: Option<&str>) -> Result<(), SettingError> {
        let Some(value) = value else {
            self.0.remove(name);
            return Ok(());
        };

        let others = self.0.keys().filter(|other| other.starts_with(KAFKA_PREFIX) && *other != name).count();
        if others >= KAFKA_SETTINGS_MAX || name.len() + value.len() > KAFKA_SETTING_BYTES_MAX {
            let expected = format!(
                "at most {KAFKA_SETTING_BYTES_MAX} bytes for name and value together, \
                 and at most {KAFKA_SETTINGS_MAX} Kafka settings per topic"
            );
            return Err(SettingError::InvalidValue { name: KAFKA_NAME_PATTERN, value: value.into(), expected });
        }
        self.0.insert(name.into(), value.into());
        Ok(())
    }

    /// Sets a setting, or resets it to its default if `value` is `None`.
    pub fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), SettingError> {
        if name.starts_with(QUEUE_SETTING) {
            return self.set_queue(name, value);
        }
        if name.starts_with(KAFKA_PREFIX) {
            return self.set_kafka_setting(name, value);
        }

        let name = *SETTING_NAMES.iter().find(|known| **known == name).ok_or_else(|| unknown_setting(name))?;
        match value {
            Some(value) => self.0.insert(name.into(), validate_value(name, value)?),
            None => self.0.remove(name),
        };
        Ok(())
    }

    /// Sets a setting as the cluster's feature `level` allows. A setting that needs a higher level is rejected as
    /// unknown, just as replicas of an older release reject it.
    pub(super) fn set_at_feature_level(
        &mut self,
        name: &str,
        value: Option<&str>,
        level: u32,
    ) -> Result<(), SettingError> {
        match feature_gate(name) {
            Some((_, required_level)) if required_level > level => Err(unknown_setting(name)),
            _ => self.set(name, value),
        }
    }

    fn get_limit(&self, name: &str, default: Option<u64>) -> Option<u64> {
        self.0.get(name).map_or(default, |value| value.parse().ok())
    }
}

/// Validates a value and returns its stored form.
fn validate_value(name: &'static str, value: &str) -> Result<String, SettingError> {
    let invalid = |expected: String| SettingError::InvalidValue { name, value: value.into(), expected };
    let number = value.parse::<u64>().ok();

    match name {
        COMPRESSION => match value.parse::<Compression>() {
            Ok(codec) => Ok(codec.to_string()),
            Err(_) => Err(invalid(format!("one of {}", Compression::ALL.map(Compression::name).join(", ")))),
        },
        MAX_BATCH_BYTES => {
            match number.filter(|n| (BATCH_BYTES_MIN..=u64::from(limits::BATCH_BYTES_MAX)).contains(n)) {
                Some(n) => Ok(n.to_string()),
                None => {
                    Err(invalid(format!("a number of bytes from {BATCH_BYTES_MIN} to {}", limits::BATCH_BYTES_MAX)))
                }
            }
        }
        TIMESTAMP_TYPE if ["CreateTime", LOG_APPEND_TIME].contains(&value) => Ok(value.into()),
        TIMESTAMP_TYPE => Err(invalid(format!("CreateTime or {LOG_APPEND_TIME}"))),
        RETENTION_HOLD_SETTING if ["groups", "none"].contains(&value) => Ok(value.into()),
        RETENTION_HOLD_SETTING => Err(invalid("groups or none".into())),
        _ if value == UNLIMITED || value == "-1" => Ok(UNLIMITED.into()),
        _ => match number.filter(|n| *n > 0) {
            Some(n) => Ok(n.to_string()),
            None => {
                let unit = if name.ends_with(".bytes") { "bytes" } else { "milliseconds" };
                Err(invalid(format!("a positive number of {unit}, or {UNLIMITED}")))
            }
        },
    }
}

/// The lowest allowed `max.batch.bytes`, in bytes; a smaller batch would hold no record of useful size.
const BATCH_BYTES_MIN: u64 = 1_024;

fn unknown_setting(name: &str) -> SettingError {
    let similarity = |known: &&str| (strsim::jaro_winkler(name, known) * 1_000.0).round();
    let nearest = SETTING_NAMES.iter().copied().max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
    SettingError::Unknown { name: name.into(), nearest: nearest.filter(|known| similarity(known) >= 700.0) }
}
