//! Kafka's topic configs, and their mapping to Highwater's topic settings.

use crate::broker::Broker;
use std::collections::BTreeMap;

/// How a Kafka topic config maps to Highwater.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// The config maps to the Highwater topic setting that the variant names.
    Ours(&'static str),
    /// Only the default is supported; other values are rejected.
    Only,
    /// The config tunes a feature that Highwater lacks. The topic stores the value as `kafka.NAME`, since tools read
    /// it back and compare it with what they set.
    Kept,
}

/// Types of values, as DescribeConfigs numbers them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub(super) enum Type {
    Boolean = 1,
    String = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

impl From<Type> for i8 {
    fn from(kind: Type) -> Self {
        kind as Self
    }
}

/// The definition of a Kafka topic config.
pub(super) struct Setting {
    pub(super) name: &'static str,
    pub(super) kind: Type,
    /// The value for a topic that does not set this config.
    pub(super) default: &'static str,
    pub(super) effect: Effect,
}

const fn setting(name: &'static str, kind: Type, default: &'static str, effect: Effect) -> Setting {
    Setting { name, kind, default, effect }
}

const LONGEST: &str = "9223372036854775807";

/// All topic configs of Kafka 4.2.
pub(super) const SETTINGS: &[Setting] = &[
    setting("cleanup.policy", Type::List, "delete", Effect::Only),
    setting("compression.gzip.level", Type::Int, "-1", Effect::Kept),
    setting("compression.lz4.level", Type::Int, "9", Effect::Kept),
    setting("compression.type", Type::String, "producer", Effect::Ours("compression")),
    setting("compression.zstd.level", Type::Int, "3", Effect::Kept),
    setting("delete.retention.ms", Type::Long, "86400000", Effect::Kept),
    setting("file.delete.delay.ms", Type::Long, "60000", Effect::Kept),
    setting("flush.messages", Type::Long, "1", Effect::Kept),
    setting("flush.ms", Type::Long, LONGEST, Effect::Kept),
    setting("follower.replication.throttled.replicas", Type::List, "", Effect::Kept),
    setting("index.interval.bytes", Type::Int, "4096", Effect::Kept),
    setting("leader.replication.throttled.replicas", Type::List, "", Effect::Kept),
    setting("local.retention.bytes", Type::Long, "-2", Effect::Kept),
    setting("local.retention.ms", Type::Long, "-2", Effect::Kept),
    setting("max.compaction.lag.ms", Type::Long, LONGEST, Effect::Kept),
    setting("max.message.bytes", Type::Int, "1048576", Effect::Ours("max.batch.bytes")),
    setting("message.timestamp.after.max.ms", Type::Long, "3600000", Effect::Ours("message.timestamp.after.max.ms")),
    setting("message.timestamp.before.max.ms", Type::Long, LONGEST, Effect::Kept),
    setting("message.timestamp.type", Type::String, "CreateTime", Effect::Ours("message.timestamp.type")),
    setting("min.cleanable.dirty.ratio", Type::Double, "0.5", Effect::Kept),
    setting("min.compaction.lag.ms", Type::Long, "0", Effect::Kept),
    // A majority has each record before it is acknowledged, whatever this says.
    setting("min.insync.replicas", Type::Int, "2", Effect::Kept),
    setting("preallocate", Type::Boolean, "false", Effect::Kept),
    setting("remote.log.copy.disable", Type::Boolean, "false", Effect::Kept),
    setting("remote.log.delete.on.disable", Type::Boolean, "false", Effect::Kept),
    setting("remote.storage.enable", Type::Boolean, "false", Effect::Only),
    setting("retention.bytes", Type::Long, "-1", Effect::Ours("retention.bytes")),
    setting("retention.ms", Type::Long, "604800000", Effect::Ours("retention.ms")),
    setting("segment.bytes", Type::Int, "134217728", Effect::Kept),
    setting("segment.index.bytes", Type::Int, "10485760", Effect::Kept),
    setting("segment.jitter.ms", Type::Long, "0", Effect::Kept),
    setting("segment.ms", Type::Long, "604800000", Effect::Kept),
    setting("unclean.leader.election.enable", Type::Boolean, "false", Effect::Kept),
];

/// The value that means "no limit" in [`ConfigMapping::Native`] settings; Kafka writes it as −1.
const UNLIMITED: &str = "unlimited";
/// Kafka's default for `max.message.bytes`, which tools send unchanged: this broker's limit of 1 MiB plus 12 bytes for
/// Kafka's log overhead.
const MESSAGE_BYTES_OF_KAFKA: &str = "1048588";

/// Stored name of the only `ConfigMapping::StoredOnly` config that has an effect: Produce rejects records that are
/// older than it allows.
pub(super) const TIMESTAMP_BEFORE_MAX_MS: &str = "kafka.message.timestamp.before.max.ms";

/// Changes of a topic's settings, keyed by this broker's setting names; `None` restores the default.
pub(super) type Changes = BTreeMap<String, Option<String>>;

/// Finds a topic config by its Kafka name.
pub(super) fn named(name: &str) -> Result<&'static Setting, String> {
    SETTINGS
        .iter()
        .find(|setting| setting.name == name)
        .ok_or_else(|| format!("Unknown topic config name: {name:.100}"))
}

/// Validates a value for the setting that this broker calls `name`. The error message uses Kafka's name for the
/// setting.
pub(super) fn check(broker: &Broker, name: &str, value: Option<&str>) -> Result<(), String> {
    let theirs = SETTINGS.iter().find(|setting| matches!(setting.effect, Effect::Ours(ours) if ours == name));
    broker.check_setting(name, value).map_err(|said| said.replace(name, theirs.map_or(name, |setting| setting.name)))
}

impl Setting {
    fn kept_as(&self) -> String {
        format!("kafka.{}", self.name)
    }

    /// Validates a value for this config, and adds to `changes` the topic settings that store it; `None` restores the
    /// default.
    pub(super) fn change(&self, value: Option<&str>, changes: &mut Changes) -> Result<(), String> {
        let value = value.map(str::trim);
        value.map_or(Ok(()), |value| self.check(value))?;

        let (ours, kept) = match (self.effect, self.name, value) {
            // Values that the broker's own setting lacks leave it at its default.
            (Effect::Only | Effect::Kept, ..)
            | (_, "compression.type", Some("producer" | "gzip" | "snappy"))
            | (_, "max.message.bytes", Some(MESSAGE_BYTES_OF_KAFKA)) => (None, value),
            (_, "compression.type", Some("uncompressed")) => (Some("none"), None),
            (Effect::Ours(_), ..) => (value, None),
        };

        if let Effect::Ours(name) = self.effect {
            changes.insert(name.into(), ours.map(str::to_owned));
        }
        changes.insert(self.kept_as(), kept.map(str::to_owned));
        Ok(())
    }

    fn check(&self, value: &str) -> Result<(), String> {
        let Self { name, kind, default, effect } = self;
        let is_of_type = match kind {
            Type::Boolean => value.to_ascii_lowercase().parse::<bool>().is_ok(),
            Type::Int => value.parse::<i32>().is_ok(),
            Type::Long => value.parse::<i64>().is_ok(),
            Type::Double => value.parse::<f64>().is_ok(),
            Type::String | Type::List => true,
        };

        if !is_of_type {
            return Err(format!("Invalid value {value:.100} for configuration {name}: not of type {kind:?}"));
        }
        if *effect == Effect::Only && value != *default {
            return Err(format!("Invalid value {value:.100} for configuration {name}: only {default} is supported"));
        }
        Ok(())
    }

    /// Returns this config's value among a topic's `settings`, in Kafka's notation; `None` if the topic does not set
    /// it.
    pub(super) fn value_in<'a>(&self, settings: &'a [(String, String)]) -> Option<&'a str> {
        let find = |name: &str| settings.iter().find(|(set, _)| set == name).map(|(_, value)| value.as_str());
        let ours = if let Effect::Ours(name) = self.effect { find(name) } else { None };
        match ours {
            Some(UNLIMITED) => Some("-1"),
            Some("none") => Some("uncompressed"),
            _ => ours.or_else(|| find(&self.kept_as())),
        }
    }
}
