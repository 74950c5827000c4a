//! The part of the controller's leader: the objects of deleted topics, and the manifests and packs that no restore needs.

use super::{CONCURRENT_REQUESTS_MAX, Candidate, Sweeper};
use crate::{
    BucketError, COMMAND_TIMEOUT,
    comparison::is_kept,
    damage::Blocks,
    deletion::Contents,
    format::{
        manifest::{Key, Tail},
        names::{self, Folder},
    },
    recovery::Catalog,
    store::Listed,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use highwater_broker::{
    controller::machine::{Command, ForgetTopics, Metadata},
    partition::machine::archive::Object,
};
use highwater_protocol::{
    limits::ARCHIVE_REPAIR_SINCE,
    types::{TopicId, TopicPartition},
};
use std::collections::BTreeSet;

/// The age from which a half-written file in a directory has no writer any more.
const PARTIAL_WRITE_AGE_MS: u64 = 3_600_000;
/// Size of the objects that a sweep reads completely before it deletes packs. Of the others, it reads the index.
const VERIFIED_BYTES_MAX: u64 = 256 << 20;
/// The number of the latest deleted topics that are remembered even without objects, since an upload may arrive late.
const RECENT_DELETIONS: usize = 32;

impl Sweeper<'_> {
    /// Whether a pack may have the last copy of some records. Verifies each object that has replaced packs lately.
    async fn has_damaged_objects(&self, catalog: &Catalog) -> Result<bool, BucketError> {
        let (service, bucket, metadata) = (self.service, self.service.bucket(), self.service.metadata());
        let mut reports =
            metadata.nodes.keys().filter_map(|node| service.controller.replica_health().storage_of(*node));
        let is_reported = reports.any(|report| report.restorable_ms == Some(0) && !report.archive_problems.is_empty());
        if is_reported || !bucket.findings().damaged().is_empty() {
            return Ok(true);
        }
        if !self.marked.keys().any(|name| name.contains("/packs/")) {
            return Ok(false);
        }

        let period_ms = bucket.config().object_age_ms + 3 * bucket.config().delete_delay_ms;
        let since_ms = bucket.env().now_ms().saturating_sub(period_ms);
        let mut recent = Vec::new();
        for key in catalog.newest.keys() {
            if let Key::Objects(partition) = *key
                && is_kept(&metadata, partition.topic)
            {
                let objects: Vec<Object> = catalog.get(*key)?.unwrap_or_default();
                recent.extend(
                    objects.into_iter().filter(|object| object.newest_ms >= since_ms).map(|object| (partition, object)),
                );
            }
        }
        let mut bytes = 0;
        let checks = stream::iter(recent).map(|(partition, object)| {
            bytes += object.bytes;
            service.is_intact(partition, object, if bytes <= VERIFIED_BYTES_MAX { Blocks::All } else { Blocks::None })
        });
        Ok(!checks.buffer_unordered(CONCURRENT_REQUESTS_MAX).try_all(std::future::ready).await?)
    }

    /// Has the controller forget the topics that `metadata` lists as deleted, and that the bucket no longer has.
    pub(super) async fn forget_swept_topics(&self, metadata: &Metadata, in_bucket: &BTreeSet<TopicId>) {
        let older = metadata.archive.deleted.iter().rev().skip(RECENT_DELETIONS).copied();
        let topics: BTreeSet<_> =
            older.filter(|topic| !in_bucket.contains(topic) && !is_kept(metadata, *topic)).collect();
        if !topics.is_empty() {
            // The next sweep tries again.
            let _ =
                self.service.controller.execute(Command::ForgetTopics(ForgetTopics { topics }), COMMAND_TIMEOUT).await;
        }
    }

    /// Adds candidates, and returns a problem if something has to stay.
    pub(super) async fn inspect_cluster(
        &self,
        owned: &[u64],
        catalog: &Catalog,
        mut of_unknown: Vec<(TopicPartition, Object)>,
        packs: Vec<Listed>,
        candidates: &mut Vec<Candidate>,
    ) -> Result<Option<String>, BucketError> {
        let (bucket, metadata) = (self.service.bucket(), self.service.metadata());
        // It may be the newest one of a node with another key.
        if let Some(error) = catalog.unreadable.first() {
            return Ok(Some(format!(
                "no manifest is deleted while one is unreadable: {error}; add its key, or delete it"
            )));
        }
        // This leader saves the cluster's state only after it has compared it with the bucket.
        if catalog.newest.get(&Key::Cluster).is_none_or(|found| found.writer != bucket.writer_id()) {
            return Ok(None);
        }
        let saved_topics: BTreeSet<_> = catalog.topics()?.iter().map(|topic| topic.id).collect();
        let exists = |topic: TopicId| is_kept(&metadata, topic) || saved_topics.contains(&topic);
        let assumes_deletions = self.service.controller.feature_level() < ARCHIVE_REPAIR_SINCE
            && !metadata.recoveries.has_restarted_controller();

        let mut problem = None;
        of_unknown.sort_by_key(|(partition, _)| *partition);
        for (partition, object) in of_unknown.into_iter().filter(|(partition, _)| !exists(partition.topic)) {
            // A take-over has checked the other cluster's topics, or given them up.
            let is_deleted = object.id.cluster != self.cluster
                || assumes_deletions
                || self.seen.was_deleted(&metadata, partition.topic);
            if !is_deleted {
                problem = Some(format!(
                    "the folder {}/{} belongs to no topic that this cluster has had; move or delete it",
                    Folder::Topics.of(self.cluster),
                    partition.topic
                ));
            }
            candidates.push(Candidate::new(
                partition,
                object,
                if is_deleted { Contents::Removed } else { Contents::Unique },
                None,
            ));
        }

        let mut manifests = catalog.manifests.clone();
        let mut needed_rounds = BTreeSet::new();
        for (key, found) in catalog.newest.iter().filter(|(key, _)| key.partition().is_none_or(|it| exists(it.topic))) {
            manifests.remove(&found.manifest);
            if matches!(key, Key::Tail(_)) {
                let rounds = catalog.get::<Tail>(*key)?.and_then(|tail| tail.rounds);
                needed_rounds.extend(rounds.map(|rounds| (found.writer, rounds)));
            }
        }
        let is_needed = |[writer, round, _]: [u64; 3]| {
            needed_rounds.iter().any(|(it, (first, last))| *it == writer && (*first..=*last).contains(&round))
        };
        let has_damage = self.has_damaged_objects(catalog).await?;
        let packs = packs
            .into_iter()
            .map(|pack| pack.name)
            .filter(|name| !has_damage && !names::parse_numbers(name).is_none_or(is_needed));
        let mut outdated: Vec<_> = manifests.iter().map(ToString::to_string).chain(packs).collect();

        // Until then, a restore of this cluster needs those of its ancestors.
        let is_complete = catalog.is_complete()?;
        for source in owned.iter().filter(|cluster| is_complete && !has_damage && **cluster != self.cluster) {
            for folder in [Folder::Manifests, Folder::Packs] {
                outdated.extend(bucket.list(&folder.of(*source)).await?.into_iter().map(|listed| listed.name));
            }
        }
        let replaced = |name| Candidate { name, contents: Contents::Copied, records: None, revision: None };
        candidates.extend(outdated.into_iter().map(replaced));

        for cluster in owned {
            bucket.delete_partial_writes(*cluster, bucket.env().now_ms().saturating_sub(PARTIAL_WRITE_AGE_MS)).await;
        }
        Ok(problem)
    }
}
