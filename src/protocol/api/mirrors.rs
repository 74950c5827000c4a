//! Messages about mirrors: links over which this cluster copies topics from a *source*, which is a Kafka cluster or
//! another Highwater cluster.

use super::{HandOver, MirrorConfig, MirrorState};
use crate::types::{ProducerId, TopicName};
use serde::{Deserialize, Serialize};
use std::{ops::Not, time::Duration};

/// Changes a mirror, or checks a change. Each change is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlterMirror {
    /// Name of the mirror.
    #[serde(rename = "n", default)]
    pub name: String,
    /// The change.
    #[serde(rename = "c")]
    pub change: MirrorChange,
}

impl AlterMirror {
    /// Longest time that a node may take for a change. It talks to the source, and waits for the partitions.
    pub const TIMEOUT: Duration = Duration::from_secs(120);
}

/// A change of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorChange {
    /// Lists what a mirror would copy and what it would not, without creating it.
    #[serde(rename = "k")]
    Check(MirrorConfig),
    /// Creates the mirror.
    #[serde(rename = "c")]
    Create(MirrorConfig),
    /// Replaces the mirror's config.
    #[serde(rename = "g")]
    Configure(MirrorConfig),
    /// Stops copying.
    #[serde(rename = "p")]
    Pause,
    /// Continues copying, or cancels a switchover. In a running mirror, acknowledges the reported losses.
    #[serde(rename = "r")]
    Resume,
    /// Deletes the mirror. The value says whether it may still have topics that are not promoted.
    #[serde(rename = "d")]
    Delete(bool),
    /// Makes topics writable.
    #[serde(rename = "m")]
    Promote(Promotion),
    /// Sets these topics aside, and copies them again.
    #[serde(rename = "y")]
    Resync(Vec<TopicName>),
    /// From the mirror to its source: stops writes and deliveries for a switchover.
    #[serde(rename = "D")]
    Drain(HandOver),
    /// From the mirror to its source: cancels the switchover with this number.
    #[serde(rename = "O")]
    Reopen(u64),
    /// From a promoted mirror to its source: makes the source the mirror.
    #[serde(rename = "M")]
    Demote(HandOver),
}

/// The promotion of a mirror, or of some of its topics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Promotion {
    /// What is checked first.
    #[serde(rename = "m", default)]
    pub mode: PromotionMode,
    /// The topics; none for the whole mirror.
    #[serde(rename = "t", default)]
    pub topics: Vec<TopicName>,
    /// Whether only the plan is wanted.
    #[serde(rename = "d", default)]
    pub dry_run: bool,
    /// Longest time for which a switchover stops writers before it cancels itself, in milliseconds; 30 s if absent.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

impl Promotion {
    /// Returns the promotion of a whole mirror.
    pub fn new(mode: PromotionMode) -> Self {
        Self { mode, ..Self::default() }
    }
}

/// How a promotion treats the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PromotionMode {
    /// The source must have stopped growing, and the mirror must have all its records.
    #[default]
    #[serde(rename = "c")]
    Checked,
    /// The source is made read-only first, and becomes the mirror. It must be a Highwater cluster.
    #[serde(rename = "s")]
    Switchover,
    /// Nothing is checked: the failover. Records that were not copied yet are missing.
    #[serde(rename = "f")]
    Forced,
}

/// Response to [`AlterMirror`]: what the change has done, or would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MirrorPlan {
    /// The topics that the change concerns. Those of a promotion have the state of their partitions.
    #[serde(rename = "t", default)]
    pub topics: Vec<MirroredTopic>,
    /// Reasons why the change cannot be made. If there is any, nothing has changed.
    #[serde(rename = "b", default)]
    pub blockers: Vec<String>,
    /// What does not carry over, or may be missing.
    #[serde(rename = "n", default)]
    pub notes: Vec<String>,
}

/// Requests all mirrors, with the partitions that the responding node leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeMirrors {}

/// Response to [`DescribeMirrors`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorList {
    /// Version of the node's metadata.
    #[serde(rename = "v", default)]
    pub version: u64,
    /// The mirrors, by name.
    #[serde(rename = "m", default)]
    pub mirrors: Vec<MirrorStatus>,
}

/// The state of a mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MirrorStatus {
    /// Name of the mirror.
    #[serde(rename = "n", default)]
    pub name: String,
    /// Its config.
    #[serde(rename = "c", default)]
    pub config: MirrorConfig,
    /// Its state.
    #[serde(rename = "s", default)]
    pub state: MirrorState,
    /// Its topics, by name.
    #[serde(rename = "t", default)]
    pub topics: Vec<MirroredTopic>,
    /// Problems that concern no single partition, and need attention.
    #[serde(rename = "p", default)]
    pub problems: Vec<String>,
    /// What does not carry over, and what the mirror is waiting for.
    #[serde(rename = "o", default)]
    pub notes: Vec<String>,
}

impl MirrorStatus {
    /// Returns the mirror's own problems, and those of its topics.
    pub fn all_problems(&self) -> Vec<String> {
        self.problems.iter().cloned().chain(self.topics.iter().flat_map(MirroredTopic::problems)).collect()
    }
}

/// A topic of a mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MirroredTopic {
    /// Name of the topic, which is the same at the source.
    #[serde(rename = "n", default)]
    pub name: String,
    /// Its state.
    #[serde(rename = "s", default)]
    pub state: MirrorState,
    /// Number of its partitions.
    #[serde(rename = "c", default)]
    pub partition_count: u32,
    /// The partitions whose leaders have reported, in order.
    #[serde(rename = "p", default)]
    pub partitions: Vec<MirroredPartition>,
}

impl MirroredTopic {
    /// Whether the leaders of all partitions have reported.
    pub fn is_complete(&self) -> bool {
        self.partitions.len() == self.partition_count as usize
    }

    /// Returns the number of offsets that are still to be copied; `None` if it is unknown for any partition.
    pub fn lag(&self) -> Option<u64> {
        let sum = self.partitions.iter().try_fold(0_u64, |sum, partition| Some(sum.saturating_add(partition.lag()?)));
        sum.filter(|_| self.is_complete())
    }

    /// Returns the longest time since any partition was compared with the source, in milliseconds.
    pub fn fetched_ms_ago(&self) -> Option<u64> {
        let longest = self.partitions.iter().try_fold(0, |longest, it| Some(it.fetched_ms_ago?.max(longest)));
        longest.filter(|_| self.is_complete())
    }

    /// Describes the problems of the partitions. Equal ones are combined.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for equal in self.partitions.chunk_by(|a, b| a.problem == b.problem) {
            let (name, first) = (&self.name, equal[0].partition);
            problems.extend(equal[0].problem.as_ref().map(|problem| match equal.len() - 1 {
                0 => format!("{name}/{first}: {problem}"),
                more => format!("{name}/{first} and {more} more: {problem}"),
            }));
        }
        problems
    }
}

/// A partition of a mirrored topic, as its leader reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MirroredPartition {
    /// Number of the partition.
    #[serde(rename = "p")]
    pub partition: u32,
    /// Epoch of the leader.
    #[serde(rename = "e")]
    pub leader_epoch: u64,
    /// Offset after the last copied record.
    #[serde(rename = "h")]
    pub end: u64,
    /// The source's high watermark, as last seen.
    #[serde(rename = "s")]
    pub source_end: Option<u64>,
    /// Time since the start of the last successful fetch, in milliseconds.
    #[serde(rename = "f")]
    pub fetched_ms_ago: Option<u64>,
    /// Time for which neither the source's records nor its work queues have changed, in milliseconds.
    #[serde(rename = "u")]
    pub unchanged_ms: u64,
    /// The open transactions: the producer and the first offset of each.
    #[serde(rename = "t", skip_serializing_if = "Vec::is_empty")]
    pub open_transactions: Vec<(ProducerId, u64)>,
    /// Offset from which the records differ from the source's. Copying has stopped.
    #[serde(rename = "d", skip_serializing_if = "Option::is_none")]
    pub diverged_at: Option<u64>,
    /// The newest ranges, each `first .. end`, that the source removed before they were copied.
    #[serde(rename = "l", skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<(u64, u64)>,
    /// A problem that needs attention.
    #[serde(rename = "x", skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Whether the partition takes records from producers.
    #[serde(rename = "w", skip_serializing_if = "Not::not")]
    pub is_writable: bool,
    /// Number of the switchover for which the source has stopped, if the partition has copied all of it.
    #[serde(rename = "a", skip_serializing_if = "Option::is_none")]
    pub drained_for: Option<u64>,
    /// Age of the newest state of the source's log that the copy includes, in milliseconds.
    #[serde(rename = "c", skip_serializing_if = "Option::is_none")]
    pub copied_ms_ago: Option<u64>,
    /// The same for a state of which the copy also has the outcomes of all transactions.
    #[serde(rename = "o", skip_serializing_if = "Option::is_none")]
    pub decided_ms_ago: Option<u64>,
    /// Whether a former primary has deleted records that the source still has.
    #[serde(rename = "S", skip_serializing_if = "Not::not")]
    pub lacks_start: bool,
    /// Offset below which the side topic's records are no longer needed, once the shared history is copied from there.
    #[serde(rename = "y", skip_serializing_if = "Option::is_none")]
    pub recovered_to: Option<u64>,
}

impl MirroredPartition {
    /// Returns the number of offsets that are still to be copied, if the source's end is known.
    pub fn lag(&self) -> Option<u64> {
        Some(self.source_end?.saturating_sub(self.end))
    }
}
