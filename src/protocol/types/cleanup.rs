//! A topic's cleanup policy, and the settings that tune compaction. They have Kafka's names and defaults.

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
        let value = |name: &str| setting(name).or_else(|| setting(&super::settings::kafka_setting(name)));
        let number = |name: &str, default: u64| value(name).and_then(|text| text.parse().ok()).unwrap_or(default);
        Self {
            delete_retention_ms: number(DELETE_RETENTION_MS, 86_400_000),
            min_lag_ms: number(MIN_COMPACTION_LAG_MS, 0),
            max_lag_ms: number(MAX_COMPACTION_LAG_MS, u64::MAX),
            dirty_ratio: value(MIN_CLEANABLE_DIRTY_RATIO).and_then(parse_ratio).unwrap_or(0.5),
            segment_bytes: number("segment.bytes", 1 << 30),
            segment_ms: number("segment.ms", SEGMENT_MS_DEFAULT),
        }
    }

    /// Whether Kafka would end the topic's segments by age sooner than by default.
    pub fn has_short_segments(&self) -> bool {
        self.segment_ms < SEGMENT_MS_DEFAULT
    }
}

/// Checks the value of one of [`CLEANUP_SETTINGS`]. The error describes the valid values.
pub fn check_value(name: &str, value: &str) -> Result<(), &'static str> {
    let is_at_least = |min: i64| value.parse::<i64>().is_ok_and(|ms| ms >= min);
    let (is_valid, expected) = match name {
        CLEANUP_POLICY => {
            (value.len() <= 64 && CleanupPolicy::parse(value).is_some(), "delete, compact or compact,delete")
        }
        MIN_CLEANABLE_DIRTY_RATIO => (parse_ratio(value).is_some(), "a number from 0 to 1"),
        MAX_COMPACTION_LAG_MS => (is_at_least(1), "a number of milliseconds, at least 1"),
        _ => (is_at_least(0), "a number of milliseconds"),
    };
    if is_valid { Ok(()) } else { Err(expected) }
}

fn parse_ratio(value: &str) -> Option<f64> {
    value.parse().ok().filter(|ratio| value.len() <= 64 && (0.0..=1.0).contains(ratio))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleanup_settings_accept_the_values_that_kafka_accepts() {
        let policies = ["delete", "compact", "compact,delete", "delete, compact", "compact,compact", ""];
        assert!(policies.iter().all(|value| check_value(CLEANUP_POLICY, value).is_ok()));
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
            assert!(check_value(name, value).is_err(), "{name}={value}");
        }
    }
}
