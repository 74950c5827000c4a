//! Deletes what nothing refers to: objects that retention, compaction or a merge has dropped, orphans of failed uploads,
//! the objects of deleted topics, and outdated manifests and packs.
//!
//! It keeps no list of garbage. A *sweep* compares a listing of the bucket with the replicated state, and *marks* what is
//! unused. The next sweep, `delete_delay_ms` later, deletes what it marks again, so that readers and restores can finish.
//!
//! **Invariants**
//! - A partition's leader marks an object only after a commit that follows every proposal which could still add it.
//! - No object is deleted while the newest manifest lists it.

use crate::{
    BucketError, COMMAND_TIMEOUT, Service,
    format::{
        manifest::{Key, Tail},
        names::{self, Folder},
    },
    health::Reporter,
    leader_term,
    recovery::{Catalog, SavedRevisions, last_written_ms},
    registration::taken_over,
    store::Listed,
};
use futures_util::{StreamExt as _, stream};
use highwater_broker::partition::machine::archive::{ArchiveStep, ObjectId};
use highwater_protocol::{
    api::ClusterState,
    clock,
    types::{TopicId, TopicPartition},
};
use highwater_raft::group::TERMS_PER_ERA;
use highwater_util::ArchiveBug;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The most objects that one sweep marks, which bounds its memory. Later sweeps get to the others.
const MARKED_MAX: usize = 100_000;
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// The age from which a half-written file in a directory has no writer any more.
const PARTIAL_WRITE_AGE_MS: u64 = 3_600_000;

/// The names of unused objects. One of a partition comes with the revision of its archive that lacks it.
type Marked = BTreeMap<String, Option<(TopicPartition, u64)>>;

struct Sweeper<'a> {
    service: &'a Service,
    cluster: u64,
    saved: &'a SavedRevisions,
    marked: Marked,
    /// After a repair of the controller: the id of its plan, and the topics that the cluster has had since.
    since_repair: (Option<u32>, BTreeSet<TopicId>),
}

/// Runs for as long as the node does.
pub(crate) async fn run(service: &Service, cluster: u64, saved: &SavedRevisions) {
    let config = service.bucket().config();
    let delay = Duration::from_millis(config.delete_delay_ms);
    let interval = Duration::from_millis(config.recovery_interval_ms).min(delay);
    let mut sweeper = Sweeper { service, cluster, saved, marked: Marked::new(), since_repair: Default::default() };
    let mut sweep_at = clock::now();
    let round = async || {
        sweeper.note_topics();
        if clock::now() >= sweep_at {
            service.bucket().findings().set(Reporter::Sweeper, sweeper.sweep().await?);
            sweep_at = clock::now() + delay;
        }
        Ok::<_, BucketError>(())
    };
    service.controller.background().periodic("delete unused objects", interval, round).await;
}

impl Sweeper<'_> {
    fn note_topics(&mut self) {
        let metadata = self.service.metadata();
        if metadata.recoveries.has_restarted_controller() {
            if std::mem::replace(&mut self.since_repair.0, metadata.recoveries.plan) != metadata.recoveries.plan {
                self.since_repair.1.clear();
            }
            self.since_repair.1.extend(metadata.topics.values().map(|topic| topic.id));
        }
    }

    /// Returns a problem, if there are objects that only an operator can decide on.
    async fn sweep(&mut self) -> Result<Option<String>, BucketError> {
        let (service, bucket) = (self.service, self.service.bucket());
        if let Some(problem) = taken_over(bucket, self.cluster).await? {
            return Ok(Some(problem));
        }
        let (owned, mut problem) = self.owned_clusters().await?;

        let metadata = service.metadata();
        let leads_controller = service.leads_controller();
        let mut unlisted = BTreeMap::<TopicPartition, Vec<ObjectId>>::new();
        let mut count = 0;
        let mut visit = |listed: Listed| {
            let Some((partition, id)) = names::parse_object(&listed.name).filter(|_| count < MARKED_MAX) else {
                return;
            };
            let is_candidate = match metadata.topic(partition.topic) {
                // A restore adds objects of any term.
                Some(topic) if topic.settings.is_restoring() => false,
                Some(_) => service.partitions.find(partition).is_some_and(|handle| {
                    leader_term(&handle).is_some() && !handle.archive().is_some_and(|archive| archive.contains(id))
                }),
                None => leads_controller,
            };
            if is_candidate {
                unlisted.entry(partition).or_default().push(id);
                count += 1;
            }
        };
        for cluster in &owned {
            bucket.for_each(&Folder::Topics.of(*cluster), &mut visit).await?;
        }

        let (of_topics, of_unknown): (Vec<_>, Vec<_>) =
            unlisted.into_iter().partition(|(it, _)| metadata.topic(it.topic).is_some());
        let marks = stream::iter(of_topics).map(|(partition, ids)| self.mark_in_partition(partition, ids));
        let mut marked: Marked = marks.buffer_unordered(CONCURRENT_REQUESTS_MAX).flat_map(stream::iter).collect().await;
        if leads_controller && service.controller.sync(COMMAND_TIMEOUT).await.is_ok() {
            problem = self.mark_for_cluster(&owned, of_unknown, &mut marked).await?.or(problem);
        }

        let is_saved = |(partition, revision): (TopicPartition, u64)| {
            revision <= self.saved.borrow().get(&partition).copied().unwrap_or(0)
                || ArchiveBug::DeletedBeforeManifest.is_injected()
        };
        let is_due = |name: &&String| self.marked.get(*name).is_some_and(|earlier| earlier.is_none_or(is_saved));
        let due: Vec<_> = marked.keys().filter(is_due).cloned().collect();
        let delete = async |name: String| (bucket.delete(&name).await, name);
        let mut deletions = stream::iter(due).map(delete).buffer_unordered(CONCURRENT_REQUESTS_MAX);
        // An object that cannot be deleted stays marked, and holds up no other.
        while let Some((result, name)) = deletions.next().await {
            match result {
                Ok(()) => drop(marked.remove(&name)),
                Err(error) => problem = problem.or(Some(format!("unused object {name} cannot be deleted: {error}"))),
            }
        }
        self.marked = marked;
        Ok(problem)
    }

    /// Returns this cluster and those that it has taken over, unless they have written since.
    async fn owned_clusters(&self) -> Result<(Vec<u64>, Option<String>), BucketError> {
        let bucket = self.service.bucket();
        if ArchiveBug::OriginalSwept.is_injected() {
            return Ok((bucket.clusters().await?, None));
        }

        let (mut owned, mut problem, mut next) = (vec![self.cluster], None, 0);
        while let Some(owner) = owned.get(next).copied() {
            next += 1;
            let markers = bucket.list(&Folder::Owned.of(owner)).await?;
            // The last marker for a cluster counts.
            let taken: BTreeMap<_, _> =
                markers.iter().filter_map(|it| names::parse_numbers(&it.name)).map(|[id, ms]| (id, ms)).collect();
            for (source, taken_ms) in taken {
                if last_written_ms(bucket, source).await? > Some(taken_ms) {
                    problem = Some(format!(
                        "cluster {source:016x} has run since its objects were taken over, and may delete some that are in \
                         use here; stop it, and run `highwater archive take-over` again"
                    ));
                } else if !owned.contains(&source) {
                    owned.push(source);
                }
            }
        }
        Ok((owned, problem))
    }

    /// Marks those of a partition's objects that it can never list again.
    async fn mark_in_partition(&self, partition: TopicPartition, ids: Vec<ObjectId>) -> Marked {
        let mark = async {
            let handle = self.service.partitions.find(partition)?;
            let term = leader_term(&handle)?;
            let in_flight = self.service.bucket().uploads_in_flight();
            handle.change_archive(&ArchiveStep::Evict(0)).await.ok()?;
            let (archive, archived_end) = handle.inspect(|it| (it.archive().clone(), it.archived_end())).await.ok()?;

            let is_unused = |id: &&ObjectId| match id.cluster == self.cluster
                && id.term / TERMS_PER_ERA >= term / TERMS_PER_ERA
            {
                _ if archive.contains(**id) => false,
                true if id.term == term => !in_flight.contains(id) || ArchiveBug::UploadInFlightDeleted.is_injected(),
                true => id.term < term && !ArchiveBug::OrphansKept.is_injected(),
                // A repair or a restore may have lost track of records that no other object has.
                false => id.end <= archived_end,
            };
            let marks = ids
                .iter()
                .filter(is_unused)
                .map(|id| (names::object(partition, *id), Some((partition, archive.revision()))));
            Some(marks.collect()).filter(|_| leader_term(&handle) == Some(term))
        };
        mark.await.unwrap_or_default()
    }

    /// Marks the objects of deleted topics, and the manifests and packs that no restore needs.
    async fn mark_for_cluster(
        &mut self,
        owned: &[u64],
        of_unknown: Vec<(TopicPartition, Vec<ObjectId>)>,
        marked: &mut Marked,
    ) -> Result<Option<String>, BucketError> {
        let bucket = self.service.bucket();
        let metadata = self.service.metadata();
        let packs = bucket.list(&Folder::Packs.of(self.cluster)).await?;
        let catalog = Catalog::load(bucket, self.cluster).await?;
        // It may be the newest one of a node with another key.
        if let Some(error) = catalog.unreadable.first() {
            return Ok(Some(format!(
                "no manifest is deleted while one is unreadable: {error}; add its key, or delete it"
            )));
        }
        let Some(saved) = catalog.get::<ClusterState>(Key::Cluster)? else { return Ok(None) };
        let saved_topics: BTreeSet<_> = saved.topics.iter().map(|topic| topic.id).collect();
        let exists = |topic: TopicId| metadata.topic(topic).is_some() || saved_topics.contains(&topic);

        let mut problem = None;
        let with_objects: BTreeSet<_> = of_unknown.iter().map(|(partition, _)| partition.topic).collect();
        for (partition, ids) in of_unknown.into_iter().filter(|(partition, _)| !exists(partition.topic)) {
            if metadata.recoveries.has_restarted_controller() && !self.since_repair.1.contains(&partition.topic) {
                problem = Some(format!(
                    "the folder {}/{} belongs to no topic, but a repair may have lost that; move or delete it",
                    Folder::Topics.of(ids[0].cluster),
                    partition.topic
                ));
            } else {
                marked.extend(ids.into_iter().map(|id| (names::object(partition, id), None)));
            }
        }
        self.since_repair.1.retain(|topic| exists(*topic) || with_objects.contains(topic));

        let mut needed_manifests = BTreeSet::new();
        let mut needed_rounds = BTreeSet::new();
        for (key, found) in catalog.newest.iter().filter(|(key, _)| key.partition().is_none_or(|it| exists(it.topic))) {
            needed_manifests.insert(found.manifest);
            if matches!(key, Key::Tail(_)) {
                needed_rounds.extend(
                    catalog.get::<Tail>(*key)?.and_then(|tail| tail.rounds).map(|rounds| (found.writer, rounds)),
                );
            }
        }
        let manifests = catalog.manifests.iter().enumerate().filter(|(index, _)| !needed_manifests.contains(index));
        marked.extend(manifests.map(|(_, name)| (name.clone(), None)));
        let is_needed = |[writer, round, _]: [u64; 3]| {
            needed_rounds.iter().any(|(it, (first, last))| *it == writer && (*first..=*last).contains(&round))
        };
        marked.extend(
            packs
                .into_iter()
                .filter(|it| !names::parse_numbers(&it.name).is_none_or(is_needed))
                .map(|it| (it.name, None)),
        );

        for source in owned.iter().filter(|cluster| **cluster != self.cluster) {
            for folder in [Folder::Manifests, Folder::Packs] {
                marked.extend(bucket.list(&folder.of(*source)).await?.into_iter().map(|listed| (listed.name, None)));
            }
        }
        for cluster in owned {
            bucket.delete_partial_writes(*cluster, bucket.env().now_ms().saturating_sub(PARTIAL_WRITE_AGE_MS)).await;
        }
        Ok(problem)
    }
}
