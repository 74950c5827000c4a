//! Messages about the stored data of nodes: damage, background work, scrubs and rebuilds.

use super::raft_group_name;
use crate::types::{NodeId, TopicName, display::format_bytes, format_duration};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Feature level from which nodes respond to the requests of this module.
pub const STORAGE_REPORTS_SINCE: u32 = 4;

/// Requests the state of the responding node's storage.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DescribeStorage {}

/// Makes the responding node verify all its data now. If a requested scrub is running, only its rate changes.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StartScrub {
    /// Limit in bytes per second; 0: no limit; the node's `log.scrub_bytes_per_s` when absent.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<u64>,
}

/// Sets the cluster's catch-up throttle, which limits what each node sends to replicas that lag or are being rebuilt.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SetThrottle {
    /// Limit in bytes per second; 0: no limit; the default when absent.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<u64>,
}

/// Response to [`DescribeStorage`] and [`StartScrub`]. The counters start at zero with the node's process.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StorageReport {
    /// Id of the node.
    #[serde(rename = "n", default)]
    pub node: NodeId,
    /// Number of ranges that are damaged now, including the lost ones.
    #[serde(rename = "d", default)]
    pub damaged_ranges: u64,
    /// Number of damaged ranges of which no replica has an intact copy.
    #[serde(rename = "l", default)]
    pub lost_ranges: u64,
    /// Number of times that damage was found.
    #[serde(rename = "f", default)]
    pub damage_found: u64,
    /// Number of times that damage was repaired.
    #[serde(rename = "r", default)]
    pub damage_repaired: u64,
    /// Number of reads of damaged ranges that another replica has served.
    #[serde(rename = "p", default)]
    pub reads_from_peers: u64,
    /// Background tasks that have fallen behind.
    #[serde(rename = "b", default)]
    pub behind: Vec<BackgroundTask>,
    /// Whether the file system has too few free inodes for the node to accept records.
    #[serde(rename = "i", default)]
    pub is_low_on_inodes: bool,
    /// Progress of the copies that replace lost replicas on the node; absent if there are none.
    #[serde(rename = "c", default)]
    pub rebuild: Option<TaskProgress>,
    /// State of the scrubber.
    #[serde(rename = "s", default)]
    pub scrub: ScrubStatus,
    /// Problems with the bucket that need attention.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub archive_problems: Vec<String>,
    /// Time up to which the bucket can restore the partitions that the node leads, in milliseconds since 1970. It is 0
    /// if an object or a key is missing, or nothing was checked yet; absent if the cluster does not use a bucket.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub restorable_ms: Option<u64>,
    /// Whether the node ends grace periods early, because its disk is nearly full.
    #[serde(rename = "g", default, skip_serializing_if = "std::ops::Not::not")]
    pub purges_early: bool,
    /// Ids of the keys in `archive.key_file`, of which the first encrypts; absent without a bucket, and before 0.1.4.
    #[serde(rename = "k", default, skip_serializing_if = "Option::is_none")]
    pub archive_key_ids: Option<Vec<u64>>,
    /// Whether the only problem with the bucket is that positions wait for it, as during a long transaction.
    #[serde(rename = "w", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_archive_only_delayed: bool,
}

/// Work that a node does in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BackgroundTask {
    /// Keeping the write-ahead log within `log.wal_files_max`.
    #[serde(rename = "w")]
    Wal,
    /// Moving entries from the write-ahead log to segments.
    #[serde(rename = "y")]
    Recycler,
    /// Removing expired records.
    #[serde(rename = "r")]
    Retention,
    /// Removing superseded records.
    #[serde(rename = "c")]
    Compaction,
    /// Verifying stored data.
    #[serde(rename = "s")]
    Scrub,
    /// A task that only later releases know.
    #[default]
    #[serde(other)]
    Other,
}

impl BackgroundTask {
    /// Returns the task's name in metrics and in the output of the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Wal => "wal",
            Self::Recycler => "recycler",
            Self::Retention => "retention",
            Self::Compaction => "compaction",
            Self::Scrub => "scrub",
            Self::Other => "other",
        }
    }

    /// Describes what it means that the task is behind, and the remedy.
    pub fn problem(self) -> &'static str {
        match self {
            Self::Wal => "the write-ahead log is over its limit, and appends are slowed; check the disk's load",
            Self::Recycler => "write-ahead log files are not being recycled; check the disk's load and free space",
            Self::Retention => "retention is behind, and expired records stay; check the disk's load",
            Self::Compaction => "compaction is behind; check the disk's load, or raise retention.compaction_bytes",
            Self::Scrub => "the scrub is overdue or failing; check the node's log, or raise log.scrub_bytes_per_s",
            Self::Other => "a background task is behind; check the node's log",
        }
    }
}

/// State of a node's scrubber.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScrubStatus {
    /// Progress of the running pass; absent between passes.
    #[serde(rename = "p", default)]
    pub progress: Option<TaskProgress>,
    /// Rate of the pass that [`StartScrub`] has requested (0: no limit); absent once that pass is complete.
    #[serde(rename = "r", default)]
    pub requested_rate: Option<u64>,
    /// Whether the last attempt to continue the pass has failed. The node logs the error, and retries.
    #[serde(rename = "f", default)]
    pub is_failing: bool,
    /// Number of complete passes over the data directory.
    #[serde(rename = "n", default)]
    pub passes: u64,
    /// End of the last complete pass, in milliseconds since 1970.
    #[serde(rename = "t", default)]
    pub completed_ms: Option<u64>,
    /// Number of bytes that the last complete pass has verified.
    #[serde(rename = "b", default)]
    pub completed_bytes: u64,
}

/// Progress of a scrub or a rebuild.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskProgress {
    /// Number of bytes that have been verified or copied.
    #[serde(rename = "d", default)]
    pub bytes_done: u64,
    /// Estimated number of bytes in all.
    #[serde(rename = "b", default)]
    pub bytes: u64,
    /// Recent rate, in bytes per second.
    #[serde(rename = "r", default)]
    pub bytes_per_s: u64,
    /// Estimated time left, in seconds; absent while the remaining bytes do not shrink.
    #[serde(rename = "t", default)]
    pub seconds_left: Option<u64>,
}

impl fmt::Display for TaskProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [done, total, rate] = [self.bytes_done, self.bytes, self.bytes_per_s].map(format_bytes);
        write!(f, "{done} of {total}, {rate}/s, ")?;
        match self.seconds_left {
            Some(seconds) => write!(f, "{} left", format_duration(seconds.max(1).saturating_mul(1_000))),
            None => write!(f, "time left unknown"),
        }
    }
}

/// A part of a replica's log that its node cannot read. The replica serves the rest, unless it needs that part to start.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DamagedRange {
    /// Node that hosts the replica.
    #[serde(rename = "n", default)]
    pub node: NodeId,
    /// Id of the Raft group.
    #[serde(rename = "g", default)]
    pub group: u64,
    /// Topic of the partition; absent for a coordinator and for the controller.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<TopicName>,
    /// Number of the partition; 0 when `topic` is absent.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// The first damaged offset, and the offset after the last; absent if they are unknown.
    #[serde(rename = "o", default)]
    pub offsets: Option<(u64, u64)>,
    /// Whether no replica has an intact copy.
    #[serde(rename = "l", default)]
    pub is_lost: bool,
}

impl DamagedRange {
    /// Returns `TOPIC/PARTITION`, `controller` or `group coordinator N`.
    pub fn name(&self) -> String {
        raft_group_name(self.group, self.topic.as_ref(), self.partition)
    }

    /// Returns the offsets for display: `7`, `7-9` (both included), `none` or `unknown`.
    pub fn offsets_label(&self) -> String {
        match self.offsets {
            None => "unknown".into(),
            Some((first, end)) if end <= first => "none".into(),
            Some((first, end)) if end - first == 1 => first.to_string(),
            Some((first, end)) => format!("{first}-{}", end - 1),
        }
    }

    /// Returns `lost` or `repairing`.
    pub fn state_name(&self) -> &'static str {
        if self.is_lost { "lost" } else { "repairing" }
    }
}

impl fmt::Display for DamagedRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}: {} is damaged (offsets: {}); ", self.node, self.name(), self.offsets_label())?;
        f.write_str(match self.is_lost {
            true => "no replica has an intact copy; run `highwater repair`",
            false => "repairing it from another replica",
        })
    }
}
