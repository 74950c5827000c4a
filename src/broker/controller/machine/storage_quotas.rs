//! What the topics use of the quotas of partitions and stored bytes.

use super::{Metadata, Rejection, Topic};
use highwater_protocol::types::{
    TopicName,
    security::{DerivedTopic, QuotaKind, QuotaScope},
};
use highwater_raft::GroupId;
use std::collections::BTreeSet;

impl Metadata {
    /// Returns the quotas of one kind that a topic counts against, with their limits.
    pub fn storage_quotas_of(&self, name: &TopicName, topic: &Topic, kind: QuotaKind) -> Vec<(QuotaScope, u64)> {
        let mut quotas = self.security.storage_quotas_of(name.as_str(), topic.creator.as_deref(), kind);
        // Any consumer chooses the name of a group's topics, so they also count as their sources do.
        let of_group = match DerivedTopic::of(name.as_str()) {
            Some(DerivedTopic::OfGroup(_)) => Some(topic),
            Some(DerivedTopic::Schedule(parent))
                if matches!(DerivedTopic::of(parent), Some(DerivedTopic::OfGroup(_))) =>
            {
                self.topics.get(parent).map(|parent| -> &Topic { parent })
            }
            _ => None,
        };
        let sources = of_group.into_iter().flat_map(|topic| topic.settings.copy_sources());
        quotas.extend(sources.flat_map(|source| self.security.storage_quotas_of(source, None, kind)));
        quotas.sort();
        quotas.dedup();
        quotas
    }

    /// Returns the Raft groups of the topics that count against a quota of stored bytes.
    pub fn partitions_with_byte_quota(&self) -> BTreeSet<GroupId> {
        let topics = self.topics.iter();
        let limited =
            topics.filter(|(name, topic)| !self.storage_quotas_of(name, topic, QuotaKind::StoredBytes).is_empty());
        limited.flat_map(|(_, topic)| topic.partitions.iter().copied()).collect()
    }

    /// Checks that the topic `name` may become `after`, as far as quotas of partitions are concerned.
    pub(super) fn check_partition_quotas(&self, name: &TopicName, after: &Topic) -> Result<(), Rejection> {
        let before = self.topics.get(name).map_or(0, |topic| topic.partitions.len());
        let added = after.partitions.len().saturating_sub(before) as u64;
        if added == 0 {
            return Ok(());
        }

        for (scope, limit) in self.storage_quotas_of(name, after, QuotaKind::Partitions) {
            let counted = self.topics.iter().filter(|(name, topic)| {
                self.storage_quotas_of(name, topic, QuotaKind::Partitions).iter().any(|(own, _)| *own == scope)
            });
            let used = counted.map(|(_, topic)| topic.partitions.len() as u64).sum::<u64>();
            if used + added > limit {
                return Err(Rejection::PartitionQuota { scope, used, added, limit });
            }
        }
        Ok(())
    }
}
