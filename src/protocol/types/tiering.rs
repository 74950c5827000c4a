//! The settings that keep a topic's history in an object store. They have Kafka's names and defaults.

use super::settings::kafka_setting;

pub const REMOTE_STORAGE_ENABLE: &str = "remote.storage.enable";
pub const LOCAL_RETENTION_MS: &str = "local.retention.ms";
pub const LOCAL_RETENTION_BYTES: &str = "local.retention.bytes";
/// Kafka's config that stops uploads, and keeps the archive.
pub const REMOTE_COPY_DISABLE: &str = "remote.log.copy.disable";

/// All settings of this module.
pub const TIERING_SETTINGS: [&str; 3] = [REMOTE_STORAGE_ENABLE, LOCAL_RETENTION_MS, LOCAL_RETENTION_BYTES];

/// How a topic is tiered. Times are in milliseconds, and sizes are per partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tiering {
    /// The age at which archived records leave the disks; `None` if only retention removes them.
    pub local_ms: Option<u64>,
    /// The size above which they do.
    pub local_bytes: Option<u64>,
    /// Kafka's `segment.bytes` and `segment.ms`. Kafka uploads records once their segment is that large or old.
    pub segment_bytes: Option<u64>,
    pub segment_ms: Option<u64>,
}

impl Tiering {
    /// Reads a topic's settings; `None` unless it is tiered. All but the first may be stored as Kafka configs.
    pub fn read<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        if setting(REMOTE_STORAGE_ENABLE) != Some("true") {
            return None;
        }
        let value = |name: &str| setting(name).or_else(|| setting(&kafka_setting(name)));
        let number = |name: &str| value(name).and_then(|text| text.parse().ok());
        let is_paused = value(REMOTE_COPY_DISABLE).is_some_and(|text| text.eq_ignore_ascii_case("true"));
        (!is_paused).then(|| Self {
            local_ms: number(LOCAL_RETENTION_MS),
            local_bytes: number(LOCAL_RETENTION_BYTES),
            segment_bytes: number("segment.bytes"),
            segment_ms: number("segment.ms"),
        })
    }
}
