//! A topic's cleanup policy, and the settings that tune compaction. They have Kafka's names and defaults.

use super::{setting_table::SettingDef, settings::kafka_setting};

/// Feature level from which topics can be compacted.
pub const COMPACTION_SINCE: u32 = 3;

pub const CLEANUP_POLICY: &str = "cleanup.policy";
pub const DELETE_RETENTION_MS: &str = "delete.retention.ms";
pub const MIN_COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
pub const MAX_COMPACTION_LAG_MS: &str = "max.compaction.lag.ms";
pub const MIN_CLEANABLE_DIRTY_RATIO: &str = "min.cleanable.dirty.ratio";

/// All settings of this module.
pub const CLEANUP_SETTINGS: [&str; 5] =
    [CLEANUP_POLICY, DELETE_RETENTION_MS, MIN_COMPACTION_LAG_MS, MAX_COMPACTION_LAG_MS, MIN_CLEANABLE_DIRTY_RATIO];

/// Kafka's default for `segment.ms`: seven days.
const SEGMENT_MS_DEFAULT: u64 = 7 * 86_400_000;

/// How a topic removes records. With neither way, it keeps them all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleanupPolicy {
    /// Whether a record is removed once a later one has the same key.
    pub compacts: bool,
    /// Whether `retention.ms` and `retention.bytes` apply.
    pub deletes: bool,
}

impl CleanupPolicy {
    pub const DELETE: Self = Self { compacts: false, deletes: true };

    /// Parses a comma-separated list of `compact` and `delete`.
    pub fn parse(list: &str) -> Option<Self> {
        let mut policy = Self { compacts: false, deletes: false };
        for item in list.split(',').filter(|_| !list.is_empty()) {
            match item.trim() {
                "compact" => policy.compacts = true,
                "delete" => policy.deletes = true,
                _ => return None,
            }
        }
        Some(policy)
    }
}

/// The settings that decide when a partition is compacted. Times are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CompactionSettings {
    pub delete_retention_ms: u64,
    pub min_lag_ms: u64,
    pub max_lag_ms: u64,
    pub dirty_ratio: f64,
    /// Kafka's `segment.bytes` and `segment.ms`. Kafka compacts no records before their segment is that large or old.
    pub segment_bytes: u64,
    pub segment_ms: u64,
}

impl CompactionSettings {
    /// Reads a topic's settings. Each may also be stored as a Kafka config, from before the topic was compacted.
    pub fn read<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> Self {
        let value = |name: &str| setting(name).or_else(|| setting(&kafka_setting(name)));
        let default = |name: &str| SettingDef::find(name)?.default_value();
        let number = |name: &str| value(name).into_iter().chain(default(name)).find_map(|text| text.parse().ok());
        let ratio =
            value(MIN_CLEANABLE_DIRTY_RATIO).filter(|text| is_ratio(text)).or(default(MIN_CLEANABLE_DIRTY_RATIO));
        Self {
            delete_retention_ms: number(DELETE_RETENTION_MS).unwrap_or(u64::MAX),
            min_lag_ms: number(MIN_COMPACTION_LAG_MS).unwrap_or(u64::MAX),
            max_lag_ms: number(MAX_COMPACTION_LAG_MS).unwrap_or(u64::MAX),
            dirty_ratio: ratio.and_then(|text| text.parse().ok()).unwrap_or_default(),
            segment_bytes: number("segment.bytes").unwrap_or(1 << 30),
            segment_ms: number("segment.ms").unwrap_or(SEGMENT_MS_DEFAULT),
        }
    }

    /// Whether Kafka would end the topic's segments by age sooner than by default.
    pub fn has_short_segments(&self) -> bool {
        self.segment_ms < SEGMENT_MS_DEFAULT
    }
}

pub(super) fn is_policy(value: &str) -> bool {
    value.len() <= 64 && CleanupPolicy::parse(value).is_some()
}

pub(super) fn is_ratio(value: &str) -> bool {
    value.len() <= 64 && value.parse::<f64>().is_ok_and(|ratio| (0.0..=1.0).contains(&ratio))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid(name: &str, value: &str) -> bool {
        SettingDef::find(name).unwrap().values.to_stored(value).is_some()
    }

    #[test]
    fn cleanup_settings_accept_the_values_that_kafka_accepts() {
        let policies = ["delete", "compact", "compact,delete", "delete, compact", "compact,compact", ""];
        assert!(policies.iter().all(|value| is_valid(CLEANUP_POLICY, value)));
        assert_eq!(CleanupPolicy::parse(""), Some(CleanupPolicy { compacts: false, deletes: false }));

        for (name, value) in [
            (CLEANUP_POLICY, "Compact"),
            (CLEANUP_POLICY, "compact,"),
            (MIN_CLEANABLE_DIRTY_RATIO, "1.5"),
            (MIN_CLEANABLE_DIRTY_RATIO, "NaN"),
            (MAX_COMPACTION_LAG_MS, "0"),
            (MIN_COMPACTION_LAG_MS, "-1"),
            (DELETE_RETENTION_MS, "9223372036854775808"),
        ] {
            assert!(!is_valid(name, value), "{name}={value}");
        }
    }
}
