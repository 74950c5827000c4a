//! What the controller keeps for the bucket: the id below which the cluster writes, and the tiered topics that it has
//! deleted. The objects of any other unknown topic may be the last copy of a history that the cluster has lost.

use super::{ControllerMachine, Metadata, Reply};
use highwater_protocol::{
    limits::ARCHIVE_REPAIR_SINCE,
    types::{TopicId, TopicName, tiering::REMOTE_STORAGE_ENABLE},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Number of the [`ForkArchive`] command in the log.
pub const FORK_ARCHIVE: u8 = 62;
/// Number of the [`ForgetTopics`] command in the log.
pub const FORGET_TOPICS: u8 = 64;
/// The most deleted topics that are remembered. Running nodes remember the others until their objects are gone.
const DELETED_MAX: usize = 4_096;

/// A command that makes the cluster write below a new id, because the bucket holds another history below its current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkArchive {
    /// The id that the proposer has compared with. The command is ignored unless that is still the current one.
    #[serde(rename = "f")]
    pub from: u64,
    /// The new id, chosen at random.
    #[serde(rename = "t")]
    pub to: u64,
}

/// A command that removes deleted topics from the [`ArchiveRecord`], once the bucket has nothing of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgetTopics {
    /// Their ids.
    #[serde(rename = "t")]
    pub topics: BTreeSet<TopicId>,
}

/// The cluster's record of its archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveRecord {
    #[serde(rename = "f", default)]
    forks: Vec<u64>,
    /// The tiered topics that were deleted, oldest first.
    #[serde(rename = "d", default)]
    pub deleted: imbl::Vector<TopicId>,
}

impl ArchiveRecord {
    pub(super) fn is_empty(&self) -> bool {
        self.forks.is_empty() && self.deleted.is_empty()
    }
}

impl Metadata {
    /// Returns the id below which the cluster writes to the bucket.
    pub fn archive_id(&self) -> Option<u64> {
        self.archive_ids().next()
    }

    /// Returns all ids below which the cluster has written, the current one first.
    pub fn archive_ids(&self) -> impl Iterator<Item = u64> {
        self.archive.forks.iter().rev().copied().chain(self.cluster_id)
    }
}

impl ControllerMachine {
    pub(super) fn fork_archive(&mut self, ForkArchive { from, to }: ForkArchive) -> Reply {
        if self.metadata.archive_id() == Some(from) {
            self.edit_metadata().archive.forks.push(to);
        }
        Reply::Recorded
    }

    pub(super) fn forget_topics(&mut self, ForgetTopics { topics }: &ForgetTopics) -> Reply {
        if self.metadata.archive.deleted.iter().any(|topic| topics.contains(topic)) {
            self.edit_metadata().archive.deleted.retain(|topic| !topics.contains(topic));
        }
        Reply::Recorded
    }

    /// Remembers a topic that is about to be deleted, if it may have objects.
    pub(super) fn record_deletion_for_archive(&mut self, name: &TopicName) {
        let topic = self.metadata.topics.get(name).filter(|topic| {
            topic.settings.get(REMOTE_STORAGE_ENABLE).is_some() || self.metadata.tiering_of(topic.id).is_some()
        });
        if let Some(id) = topic.map(|topic| topic.id).filter(|_| self.feature_level >= ARCHIVE_REPAIR_SINCE) {
            let deleted = &mut self.edit_metadata().archive.deleted;
            deleted.push_back(id);
            if deleted.len() > DELETED_MAX {
                deleted.pop_front();
            }
        }
    }
}
