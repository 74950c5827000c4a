//! The comparison of the controller's and the coordinators' state with the bucket.

use super::{fork, is_superseded};
use crate::{BucketError, COMMAND_TIMEOUT, PartitionError, Service, format::manifest::Key, recovery::Catalog};
use highwater_broker::controller::{CONTROLLER_GROUP, machine::Metadata};
use highwater_protocol::{
    api::TopicState,
    copy::Copier,
    types::{TopicId, TopicName, encode},
};
use highwater_raft::GroupId;
use highwater_util::ArchiveBug;
use std::{cell::RefCell, collections::BTreeSet};

/// Whether the cluster has a topic, or can bring it back.
pub(crate) fn is_kept(metadata: &Metadata, topic: TopicId) -> bool {
    metadata.topic(topic).is_some() || metadata.is_recoverable(topic)
}

/// The id of the last repair's plan, and the topics that this process has seen since.
#[derive(Default)]
pub(crate) struct SeenTopics(RefCell<(Option<u32>, BTreeSet<TopicId>)>);

impl SeenTopics {
    pub(crate) fn add(&self, metadata: &Metadata) {
        let (plan, topics) = &mut *self.0.borrow_mut();
        if std::mem::replace(plan, metadata.recoveries.plan) != metadata.recoveries.plan {
            topics.clear();
        }
        topics.extend(metadata.topics.values().map(|topic| topic.id));
    }

    pub(crate) fn retain(&self, is_needed: impl FnMut(&TopicId) -> bool) {
        self.0.borrow_mut().1.retain(is_needed);
    }

    /// Whether a topic that the metadata lacks is known to be deleted.
    pub(crate) fn was_deleted(&self, metadata: &Metadata, topic: TopicId) -> bool {
        let (plan, topics) = &*self.0.borrow();
        (*plan == metadata.recoveries.plan && topics.contains(&topic)) || metadata.archive.deleted.contains(&topic)
    }
}

/// Fails, and forks the archive, if the bucket has a later state of one of these Raft groups, which this node leads in
/// these terms.
pub(crate) async fn compare_cluster(
    service: &Service,
    cluster: u64,
    catalog: &Catalog,
    led: &[(GroupId, u64)],
    seen: &SeenTopics,
) -> Result<(), PartitionError> {
    // A new leader's metadata may lag behind that which its predecessor has saved.
    service.controller.sync(COMMAND_TIMEOUT).await.map_err(|_| PartitionError::Outdated)?;
    for &(group, term) in led.iter().filter(|_| !ArchiveBug::BucketNotCompared.is_injected()) {
        let key = if group == CONTROLLER_GROUP { Key::Cluster } else { Key::Offsets(group.0) };
        let lost = if key == Key::Cluster { lost_topics(&service.metadata(), catalog, seen)? } else { Vec::new() };
        let has_later_metadata = key == Key::Cluster && has_later_metadata(service, catalog).await;
        let difference = match lost.first() {
            Some(topic) => format!("the bucket has partitions of topic {topic} that this cluster lacks"),
            None if is_superseded(service, catalog, key, term) || has_later_metadata => {
                "the bucket has a later state of this cluster".into()
            }
            None => continue,
        };
        if service.controller.leaders().get(group).is_none_or(|leader| leader.epoch != term) {
            return Err(PartitionError::Outdated);
        }
        return Err(fork(service, cluster, difference).await);
    }
    Ok(())
}

async fn has_later_metadata(service: &Service, catalog: &Catalog) -> bool {
    let Some(saved) = catalog.newest.get(&Key::Cluster).map(|found| &found.entry) else { return false };
    let Some(history) = &saved.history else { return false };
    let own_entry = identify_entry(service, history.last_entry.map(|(index, _)| index)).await;
    let has_diverged = own_entry.zip(history.last_entry).is_some_and(|(own, saved)| own != saved);
    history.version > service.metadata().version
        || (has_diverged && saved.body.0 != encode(&service.broker.export_for_bucket().carried_by(Copier::Bucket)))
}

/// Returns the index and a checksum of one of the controller's entries, by default the last applied one, if it is retained.
pub(crate) async fn identify_entry(service: &Service, index: Option<u64>) -> Option<(u64, u32)> {
    let log = service.directory.group(CONTROLLER_GROUP)?;
    let index = index.or(log.applied().map(|applied| applied.index))?;
    let entry = log.read(index, index.checked_add(1)?, 1).await.ok()?.pop().filter(|entry| entry.index == index)?;
    Some((index, crc32c::crc32c_append(crc32c::crc32c(&entry.term.to_be_bytes()), &entry.payload.contiguous())))
}

/// Returns the catalog's tiered topics that the cluster lacks, or of which it has fewer partitions.
pub(crate) fn lost_topics(
    metadata: &Metadata,
    catalog: &Catalog,
    seen: &SeenTopics,
) -> Result<Vec<TopicName>, BucketError> {
    let history = catalog.newest.get(&Key::Cluster).and_then(|found| found.entry.history.as_ref());
    let would_know = history.is_some_and(|history| history.deleted.is_some());
    let is_lost = |saved: &TopicState| match metadata.topic(saved.id) {
        Some(topic) => topic.partitions.len() < saved.partitions as usize,
        None => would_know && !is_kept(metadata, saved.id) && !seen.was_deleted(metadata, saved.id),
    };
    Ok(catalog.topics()?.into_iter().filter(|topic| topic.is_tiered).filter(is_lost).map(|topic| topic.name).collect())
}
