//! Settings of work queues: a queue leases the records of a topic one by one to the workers of a consumer group. A
//! record is *settled* once it has left the queue, and *dead* once the queue has given it up for the dead-letter topic.

use super::{GroupName, NameError, Position, QueueConfig, TopicName, security::DerivedTopic};
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

/// Header with the time at which a scheduled record is to be delivered, in milliseconds since 1970.
pub const SCHEDULE_HEADER: &str = "deliver-at-ms";
/// Name of the record header that holds an expiry time, in milliseconds since 1970: from then on, queues deliver the
/// record to no worker.
pub const EXPIRY_HEADER: &str = "expires-at-ms";
/// Upper limit of a queue's attempts per record: a job that needs more will never succeed.
pub const QUEUE_ATTEMPTS_MAX: u32 = 1_000;
/// Shortest lease, in milliseconds: a worker's renewal must reach the leader within a third of the lease.
pub const QUEUE_LEASE_MS_MIN: u64 = 1_000;
/// Longest lease, in milliseconds: the loss of a worker is noticed within half a day.
pub const QUEUE_LEASE_MS_MAX: u64 = 12 * 3_600_000;
/// Upper limit of a queue's `backoff` (the delay after a record's first failure), in milliseconds.
pub const QUEUE_BACKOFF_MS_MAX: u64 = 3_600_000;

/// Mode of a queue: which of its records may be leased to workers at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum QueueMode {
    /// Any records may be leased at the same time; no order is kept.
    #[default]
    #[serde(rename = "a")]
    Any,
    /// At most one record of each key is leased at a time. A key's records keep their order, even across retries and
    /// leader changes.
    #[serde(rename = "k")]
    Keyed,
    /// At most one record of each partition is leased at a time, in the partition's order.
    #[serde(rename = "e")]
    Exclusive,
    /// Like [`Exclusive`](Self::Exclusive), but all records of a partition go to the same client. Other clients stand
    /// by until that client disconnects, is silent for the lease duration, or leaves a record waiting for that long.
    #[serde(rename = "f")]
    Failover,
    /// No records go to workers: each is moved to another topic at the time in its [`SCHEDULE_HEADER`] header.
    #[serde(rename = "s")]
    Schedule,
}

impl QueueMode {
    /// All modes.
    pub const ALL: [Self; 5] = [Self::Any, Self::Keyed, Self::Exclusive, Self::Failover, Self::Schedule];

    /// Name of the mode in settings.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Any => "any",
            Self::Keyed => "keyed",
            Self::Exclusive => "exclusive",
            Self::Failover => "failover",
            Self::Schedule => "schedule",
        }
    }
}

impl fmt::Display for QueueMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for QueueMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|mode| mode.name() == text);
        found.ok_or_else(|| format!("invalid queue mode {text:?}: expected any, keyed, exclusive or failover"))
    }
}

/// Settings of a queue, parsed from the topic setting `queue.GROUP`, such as `mode=any attempts=5 backoff=1s lease=30s
/// start=earliest`. Omitted settings have their defaults. [`QueueConfig`] adds the time limit, priorities and filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueSpec {
    /// Id of the queue, assigned by the controller (0 until then). A queue that is removed and created again gets a new
    /// id.
    pub id: u64,
    /// The mode, which decides which records may be leased to workers at the same time.
    pub mode: QueueMode,
    /// Number of failed attempts after which a record is dead.
    pub attempts_max: u32,
    /// Delay after the first failure of a record, in milliseconds; it doubles with each further one.
    pub backoff_ms: u64,
    /// Lease duration, in milliseconds: a record whose worker is silent for this long goes to another worker.
    pub lease_ms: u64,
    /// Age at which a record that is not settled expires, in milliseconds; absent: never.
    pub ttl_ms: Option<u64>,
    /// Position at which the queue starts; never [`Position::Time`].
    pub start: Position,
    /// Dead-letter topic; `TOPIC.GROUP.dead` when absent.
    pub dead_letter: Option<TopicName>,
}

impl QueueSpec {
    /// Dead-letter topic of this queue on `topic`.
    pub fn dead_letter_of(&self, topic: &TopicName, group: &GroupName) -> Result<TopicName, NameError> {
        let default = || DerivedTopic::dead_letters_of(format_args!("{topic}.{group}")).parse();
        self.dead_letter.clone().map_or_else(default, Ok)
    }
}

impl Default for QueueSpec {
    fn default() -> Self {
        Self {
            id: 0,
            mode: QueueMode::Any,
            attempts_max: 5,
            backoff_ms: 1_000,
            lease_ms: 30_000,
            ttl_ms: None,
            start: Position::Earliest,
            dead_letter: None,
        }
    }
}

impl FromStr for QueueSpec {
    type Err = String;

    /// Parses the text of a [`QueueConfig`], and drops the options that only that type has. The error is a noun phrase
    /// that describes what was expected.
    fn from_str(text: &str) -> Result<Self, String> {
        text.parse::<QueueConfig>().map(|config| config.spec)
    }
}

impl fmt::Display for QueueSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        QueueConfig::from(self.clone()).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_queue_config_parser_normalizes_valid_text_and_rejects_invalid_values() {
        let normalize = |text: &str| text.parse::<QueueSpec>().map(|spec| spec.to_string());
        for (text, expected) in [
            ("", "mode=any attempts=5 backoff=1s lease=30s start=earliest"),
            ("attempts=3, lease=90s", "mode=any attempts=3 backoff=1s lease=90s start=earliest"),
            ("mode=keyed backoff=0 lease=60000", "mode=keyed attempts=5 backoff=0ms lease=1m start=earliest"),
            ("ttl=2h", "mode=any attempts=5 backoff=1s lease=30s start=earliest ttl=2h"),
            ("start=latest dead=bad id=7", "mode=any attempts=5 backoff=1s lease=30s start=latest dead=bad id=7"),
        ] {
            assert_eq!(normalize(text).as_deref(), Ok(expected), "{text}");
            assert_eq!(normalize(expected).as_deref(), Ok(expected));
        }

        for text in
            ["attempts=0", "attempts=65536", "lease=10ms", "lease=1y", "start=@5", "x=1", "five", "dead=a/b", "mode=x"]
        {
            assert!(normalize(text).is_err(), "{text}");
        }
    }
}
