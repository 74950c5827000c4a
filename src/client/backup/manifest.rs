//! The manifest of a backup, and the names and checksums of its files. Readers ignore fields that they do not know; a
//! change that they must not ignore raises [`FORMAT_VERSION`].

use super::{BackupSummary, TopicSummary};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use highwater_protocol::{
    api::{Binary, GroupConfig},
    copy::Copier,
    limits,
    types::{
        AppendTimes, GroupName, Position, QueueConfig, TopicName, decode, encode, roles::remove_roles,
        security::DerivedTopic, settings::TopicSettings as _,
    },
};
use ring::digest::{Digest, SHA256};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The newest version of a plain manifest, which only a backup that has batches with gaps needs.
pub(super) const FORMAT_VERSION: u64 = 2;
/// The version of an [`Envelope`].
pub(super) const ENCRYPTED_VERSION: u64 = 3;
pub(super) const MANIFEST_FILE: &str = "manifest.json";
/// The file with the checksums of all others, in the format of `sha256sum`.
pub(super) const CHECKSUMS_FILE: &str = "SHA256SUMS";
/// Number of hex digits of the manifest's checksum that identify a backup.
const ID_DIGITS: usize = 16;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) version: u64,
    pub(super) created_ms: i64,
    /// The topic, followed by its schedule and dead-letter topics, whose names begin with its name.
    pub(super) topics: Vec<SavedTopic>,
    /// The settings that the topics inherited from the nodes' config.
    #[serde(default)]
    pub(super) defaults: BTreeMap<String, String>,
    /// What this backup lacks, beyond what all do.
    #[serde(default)]
    pub(super) warnings: Vec<String>,
    /// In an encrypted backup, the checksums of the other files by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) checksums: BTreeMap<String, String>,
}

/// The manifest's file in an encrypted backup.
#[derive(Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) version: u64,
    /// In hexadecimal digits.
    pub(super) key_id: String,
    /// The manifest as an encrypted file, in Base64.
    pub(super) encrypted: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedTopic {
    pub(super) name: TopicName,
    pub(super) replication_factor: u32,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) partitions: Vec<SavedPartition>,
    pub(super) groups: Vec<SavedGroup>,
    pub(super) queues: Vec<SavedQueue>,
    /// The state of each partition. Releases before 0.1.4 neither write nor read it.
    #[serde(default)]
    pub(super) states: Vec<PartitionState>,
    /// In the file, the settings that have roles. Releases before 0.1.4 would reject those in `settings`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) roles: BTreeMap<String, String>,
}

/// The content of an `ImportPartition` request, in Base64.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct PartitionState {
    pub(super) append_times: AppendTimes,
    pub(super) queues: Binary,
}

impl From<PartitionState> for String {
    fn from(PartitionState { append_times, queues }: PartitionState) -> Self {
        BASE64_STANDARD.encode(encode(&(append_times, queues)))
    }
}

impl TryFrom<String> for PartitionState {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let decoded = BASE64_STANDARD.decode(text).ok().and_then(|bytes| decode(&bytes).ok());
        decoded.map(|(append_times, queues)| Self { append_times, queues }).ok_or("invalid state of a partition")
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct SavedPartition {
    /// The offset at which the file begins. The log start may lie within its first batch.
    pub(super) first_offset: u64,
    pub(super) log_start: u64,
    pub(super) end: u64,
    /// Size of the file.
    pub(super) bytes: u64,
    /// Number of records below the log start that the partition still had when the backup began.
    pub(super) deleted_records: u64,
    /// Number of offsets without a record, because of compaction or transactions.
    #[serde(default, skip_serializing_if = "highwater_protocol::types::is_zero")]
    pub(super) gap_offsets: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedGroup {
    pub(super) name: GroupName,
    /// The group's start position, as on the command line.
    pub(super) start: String,
    pub(super) offsets: Vec<SavedOffset>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) config: Option<GroupConfig>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedOffset {
    pub(super) partition: u32,
    pub(super) offset: u64,
    pub(super) metadata: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedQueue {
    pub(super) name: GroupName,
    /// For each partition, the ranges `first .. end` of the records that have left the queue.
    pub(super) settled: Vec<Vec<(u64, u64)>>,
}

impl Manifest {
    /// Checks the rules that a restore relies on. The error describes the first violation.
    pub(super) fn validate(&self) -> Result<(), String> {
        let main = self.topics.first().ok_or("lists no topic")?;
        let mut names = BTreeSet::new();
        for topic in &self.topics {
            let count = topic.partitions.len();
            let is_valid_partition = |it: &SavedPartition| {
                it.first_offset <= it.log_start
                    && it.log_start <= it.end
                    && it.gap_offsets <= it.end - it.log_start
                    && i64::try_from(it.end).is_ok()
            };
            let is_valid_offset = |it: &SavedOffset| {
                topic.partitions.get(it.partition as usize).is_some_and(|at| it.offset <= at.end)
                    && it.metadata.len() <= limits::COMMIT_METADATA_BYTES_MAX as usize
            };
            let is_valid_group =
                |it: &SavedGroup| it.start.parse::<Position>().is_ok() && it.offsets.iter().all(is_valid_offset);
            let is_valid_queue = |it: &SavedQueue| it.settled.len() == count && topic.settings.has_queue(&it.name);

            // A restore would leave out a queue whose definition it cannot read.
            let queue_settings = topic.settings.queue_groups().count();

            let checks = [
                ("name", topic.name.as_str().starts_with(main.name.as_str()) && names.insert(&topic.name)),
                ("settings", topic.queue_configs().len() == queue_settings),
                ("partitions", count > 0 && topic.partitions.iter().all(is_valid_partition)),
                ("states", [0, count].contains(&topic.states.len())),
                ("groups", topic.groups.iter().all(is_valid_group)),
                ("queues", topic.queues.iter().all(is_valid_queue)),
            ];
            if let Some((field, _)) = checks.iter().find(|(_, is_valid)| !is_valid) {
                return Err(format!("has an invalid field {field:?} for topic {}", topic.name));
            }
        }
        Ok(())
    }

    /// Summarizes the backup, given the checksum of this manifest's file.
    pub(super) fn summary(&self, checksum: &str) -> BackupSummary {
        let partitions = self.topics.iter().flat_map(|topic| &topic.partitions);
        BackupSummary {
            id: checksum.chars().take(ID_DIGITS).collect(),
            created_ms: self.created_ms,
            topics: self.topics.iter().map(SavedTopic::summary).collect(),
            skipped_topics: Vec::new(),
            skipped_queues: Vec::new(),
            untiered_topics: Vec::new(),
            warnings: self.warnings.clone(),
            omitted: Copier::Backup.omissions().into_iter().map(Into::into).collect(),
            deleted_records: partitions.map(|partition| partition.deleted_records).fold(0, u64::saturating_add),
        }
    }
}

impl SavedTopic {
    /// Returns the topic as the file has it.
    pub(super) fn with_separate_roles(self) -> Self {
        let mut settings = Vec::from_iter(self.settings.clone());
        remove_roles(&mut settings);
        let (settings, mut roles) = (BTreeMap::from_iter(settings), self.settings);
        roles.retain(|name, value| settings.get(name) != Some(value));
        Self { settings, roles, ..self }
    }

    pub(super) fn summary(&self) -> TopicSummary {
        TopicSummary {
            topic: self.name.clone(),
            partitions: self.partitions.len(),
            records: self.records(),
            bytes: self.partitions.iter().map(|partition| partition.bytes).sum(),
            groups: self.groups.iter().filter(|group| !group.offsets.is_empty()).count(),
            queues: self.queues.len(),
        }
    }

    pub(super) fn records(&self) -> u64 {
        self.partitions
            .iter()
            .map(|partition| partition.end - partition.log_start - partition.gap_offsets)
            .fold(0, u64::saturating_add)
    }

    /// Returns the definitions of the topic's work queues.
    pub(super) fn queue_configs(&self) -> Vec<(GroupName, QueueConfig)> {
        self.settings.queues().collect()
    }

    /// Returns the topics to which the queues send their dead letters.
    pub(super) fn dead_letter_topics(&self) -> Vec<TopicName> {
        let queues = self.settings.queues().filter(|(_, config)| !config.is_schedule());
        queues.filter_map(|(group, config)| config.spec.dead_letter_of(&self.name, &group).ok()).collect()
    }

    /// Returns the dead-letter topics that are named after this topic and one of its queues.
    pub(super) fn own_dead_letter_topics(&self) -> Vec<TopicName> {
        let default_name = |group| DerivedTopic::dead_letters_of(format_args!("{}.{group}", self.name));
        let own: BTreeSet<_> = self.settings.queue_groups().map(default_name).collect();
        self.dead_letter_topics().into_iter().filter(|dead| own.contains(dead.as_str())).collect()
    }

    /// Returns the topic to which this topic delivers, if it is a schedule.
    pub(super) fn schedule_destination(&self) -> Option<TopicName> {
        let schedule = self.settings.queues().find(|(_, config)| config.is_schedule());
        schedule?.1.spec.dead_letter
    }
}

/// Returns the name of a partition's file. Topics are numbered, since a topic's name can be as long as a file's.
pub(super) fn partition_file(topic: usize, partition: u32) -> String {
    format!("topic{topic}-partition{partition}.batches")
}

pub(super) fn checksum_of(bytes: &[u8]) -> String {
    to_hex(ring::digest::digest(&SHA256, bytes))
}

pub(super) fn to_hex(digest: Digest) -> String {
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
