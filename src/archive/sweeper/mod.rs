//! Deletes what nothing refers to: objects that retention, compaction or a merge has dropped, orphans of failed uploads,
//! the objects of deleted topics, and outdated manifests and packs. It also finds objects that are missing.
//!
//! It keeps no list of garbage. A *sweep* compares a listing of the bucket with the replicated state, and *marks* what is
//! unused. A sweep `delete_delay_ms` later deletes what it marks again, so that readers and restores can finish. This
//! module gathers the facts, and [`deletion`] decides.

mod cluster;
mod descendants;
mod partition;

use crate::{
    BucketError, COMMAND_TIMEOUT, Service,
    comparison::{SeenTopics, is_kept, is_superseded},
    damage::Blocks,
    deletion::{self, Contents, Facts, Verdict},
    format::{
        manifest::Key,
        names::{self, Folder},
    },
    health::Reporter,
    inventory::{self, clusters_of},
    leader_term,
    lineage::{owned_by, taken_over},
    lists,
    recovery::SavedRevisions,
};
use descendants::Descendants;
use futures_util::{StreamExt as _, stream};
use highwater_broker::partition::{Handle, machine::archive::Object};
use highwater_protocol::{clock, types::TopicPartition};
use highwater_util::ArchiveBug;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The most objects that one sweep considers, which bounds its memory. Later sweeps get to the others.
const CANDIDATES_MAX: usize = 100_000;
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// The longest interval between sweeps while one reports a problem.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(300);
/// The number of partitions whose oldest object a sweep reads.
const SAMPLES_MAX: usize = 4;

/// An object that this cluster does not use.
struct Candidate {
    name: String,
    contents: Contents,
    /// Present unless it is a manifest or a pack.
    records: Option<(TopicPartition, Object)>,
    /// The revision of the partition's archive that lacks it, if the partition exists.
    revision: Option<u64>,
}

impl Candidate {
    fn new(partition: TopicPartition, object: Object, contents: Contents, revision: Option<u64>) -> Self {
        Self { name: names::object(partition, object.id), contents, records: Some((partition, object)), revision }
    }
}

/// What a listing has of the partitions.
#[derive(Default)]
struct Listing {
    digests: BTreeMap<TopicPartition, u64>,
    /// The objects of topics that the cluster does not have.
    of_unknown: Vec<(TopicPartition, Object)>,
}

struct Sweeper<'a> {
    service: &'a Service,
    cluster: u64,
    saved: &'a SavedRevisions,
    seen: &'a SeenTopics,
    /// When each object was first marked, and its revision then.
    marked: BTreeMap<String, (Instant, Option<u64>)>,
}

/// Runs for as long as the node does.
pub(crate) async fn run(service: &Service, cluster: u64, saved: &SavedRevisions, seen: &SeenTopics) {
    let bucket = service.bucket();
    let delay = Duration::from_millis(bucket.config().delete_delay_ms);
    let interval = Duration::from_millis(bucket.config().recovery_interval_ms).min(delay);
    let mut sweeper = Sweeper { service, cluster, saved, seen, marked: BTreeMap::new() };
    let mut sweep_at = clock::now() + interval / 2;
    let round = async || {
        seen.add(&service.metadata());
        if clock::now() >= sweep_at {
            let problem = sweeper.sweep(delay).await?;
            // After a failure, the next attempt reads only the manifests that are left.
            bucket.catalogs().clear().await;
            sweep_at = clock::now() + if problem.is_some() { delay.min(PROBLEM_INTERVAL) } else { delay };
            bucket.findings().set(Reporter::Sweeper, problem);
        }
        Ok::<_, BucketError>(())
    };
    service.controller.background().periodic_from_now("delete unused objects", interval, round).await;
}

impl Sweeper<'_> {
    /// Returns a problem, if there are objects that only an operator can decide on.
    async fn sweep(&mut self, delay: Duration) -> Result<Option<String>, BucketError> {
        let (service, bucket) = (self.service, self.service.bucket());
        if let Some(problem) = taken_over(bucket, self.cluster).await? {
            return Ok(Some(problem));
        }
        let (mut owned, mut problem) = owned_by(bucket, self.cluster).await?;
        if ArchiveBug::OriginalSwept.is_injected() {
            owned = bucket.clusters().await?;
        }

        let mut led = service.led_partitions();
        led.retain(|(handle, term)| bucket.agrees(handle.partition(), *term));
        let before_listing = service.metadata();
        let listing = self.list(&owned, &led).await?;
        // A round's packs precede its manifest.
        let packs = match service.leads_controller() {
            true => Some(bucket.list(&Folder::Packs.of(self.cluster)).await?),
            false => None,
        };
        let catalog = bucket.catalog(self.cluster, clock::now()).await?;

        let differs = |(handle, term): &&(Handle, u64)| {
            let digest = handle.archive().map_or(0, |archive| lists::digest(archive.objects()));
            listing.digests.get(&handle.partition()).copied().unwrap_or(0) != digest
                || is_superseded(service, &catalog, Key::Tail(handle.partition()), *term)
        };
        let mut candidates = Vec::new();
        // A failure yields no candidates. The bucket and the uploader report those that last.
        let inspect = async |(handle, term): &(Handle, u64)| {
            let found = Box::pin(self.find_unused(handle, *term, &owned, &catalog)).await;
            found.ok().filter(|_| leader_term(handle) == Some(*term)).unwrap_or_default()
        };
        let mut inspections =
            stream::iter(led.iter().filter(differs)).map(inspect).buffer_unordered(CONCURRENT_REQUESTS_MAX);
        while let Some(found) = inspections.next().await {
            candidates.extend(found.into_iter().take(CANDIDATES_MAX - candidates.len()));
        }
        drop(inspections);

        if let Some(packs) = packs
            && service.controller.sync(COMMAND_TIMEOUT).await.is_ok()
        {
            problem =
                self.inspect_cluster(&owned, &catalog, listing.of_unknown, packs, &mut candidates).await?.or(problem);
        }
        let mut remembered: BTreeSet<_> = listing.digests.keys().map(|partition| partition.topic).collect();
        remembered.extend(catalog.topics()?.iter().map(|topic| topic.id));
        let metadata = service.metadata();
        self.seen.retain(|topic| remembered.contains(topic) || is_kept(&metadata, *topic));
        if service.leads_controller() && catalog.unreadable.is_empty() {
            remembered.extend(catalog.newest.keys().filter_map(|key| Some(key.partition()?.topic)));
            self.forget_swept_topics(&before_listing, &remembered).await;
        }

        let undeleted = self.delete(&owned, candidates, delay).await?;
        self.sample(led).await;
        Ok(problem.or(undeleted))
    }

    async fn list(&self, owned: &[u64], led: &[(Handle, u64)]) -> Result<Listing, BucketError> {
        let (metadata, leads_controller) = (self.service.metadata(), self.service.leads_controller());
        let mut listing = Listing::default();
        let used =
            led.iter().filter_map(|(handle, _)| handle.archive()).flat_map(|archive| clusters_of(archive.objects()));
        for cluster in BTreeSet::from_iter(used.chain(owned.iter().copied())) {
            let visit = |listed| {
                let Some((partition, object)) = inventory::parse(&listed) else { return };
                let digest = listing.digests.entry(partition).or_default();
                *digest = digest.wrapping_add(object.digest());
                let has_room = leads_controller && listing.of_unknown.len() < CANDIDATES_MAX;
                if has_room && owned.contains(&cluster) && !is_kept(&metadata, partition.topic) {
                    listing.of_unknown.push((partition, object));
                }
            };
            self.service.bucket().for_each(&Folder::Topics.of(cluster), visit).await?;
        }
        Ok(listing)
    }

    /// Reads the oldest objects of some partitions, which a lifecycle rule or a removed key affects first.
    async fn sample(&self, mut led: Vec<(Handle, u64)>) {
        led.sort_by_cached_key(|_| self.service.bucket().env().random_u64());
        let oldest = |(handle, _): &(Handle, u64)| Some((handle.partition(), *handle.archive()?.objects().first()?));
        for (partition, object) in led.iter().filter_map(oldest).take(SAMPLES_MAX) {
            // A failure is recorded.
            let _ = self.service.verify(partition, object, Blocks::None).await;
        }
    }

    /// Marks or deletes each candidate, and returns a problem if some have to stay.
    async fn delete(
        &mut self,
        owned: &[u64],
        candidates: Vec<Candidate>,
        delay: Duration,
    ) -> Result<Option<String>, BucketError> {
        let bucket = self.service.bucket();
        let mut descendants = Descendants::new(bucket, owned);
        let (mut marked, mut permits, mut problem) = (BTreeMap::new(), Vec::new(), None);
        for Candidate { name, contents, records, revision } in candidates {
            let (since, revision) = self.marked.get(&name).copied().unwrap_or((clock::now(), revision));
            let (mut user, mut saved_revision) = (None, 0);
            if let Some((partition, object)) = records {
                user = descendants.user_of(partition, &object).await?;
                saved_revision = self.saved.borrow().get(&partition).copied().unwrap_or(0);
            }
            problem = problem.or_else(|| user.map(descendants::problem));

            let is_saved = revision <= Some(saved_revision) || ArchiveBug::DeletedBeforeManifest.is_injected();
            let facts =
                Facts { contents, is_used_elsewhere: user.is_some(), is_due: since.elapsed() >= delay, is_saved };
            match deletion::judge(&name, owned, facts) {
                Verdict::Keep => continue,
                Verdict::Mark => {}
                Verdict::Delete(permit) => permits.push(permit),
            }
            marked.insert(name, (since, revision));
        }

        let delete = async |permit| (bucket.delete(&permit).await, permit);
        let mut deletions = stream::iter(permits).map(delete).buffer_unordered(CONCURRENT_REQUESTS_MAX);
        // An object that cannot be deleted stays marked, and holds up no other.
        while let Some((result, permit)) = deletions.next().await {
            match result {
                Ok(()) => drop(marked.remove(permit.name())),
                Err(error) => problem = Some(format!("unused object {} cannot be deleted: {error}", permit.name())),
            }
        }
        self.marked = marked;
        Ok(problem)
    }
}
