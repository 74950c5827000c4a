//! Uploads and evicts the records of the partitions that this node leads.
//!
//! ```text
//!  read below the last stable offset ─▶ store the object ─▶ commit `Upload` ─▶ commit `Evict` ─▶ replicas delete segments
//! ```
//! **Invariants**
//! - All progress is in the partition's machine. A step may stop anywhere, and leaves at most an orphan.
//! - The records in memory take at most [`OBJECTS_IN_MEMORY`] objects.

pub(crate) mod contents;
mod eviction;
mod policy;
mod repair;

use crate::{
    BucketError, POLL_INTERVAL, PartitionError, Service, commit, comparison, format::names, health::Reporter,
    leader_term, registration::marker_name,
};
use contents::{append, read_contents, total_bytes};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use highwater_broker::{
    metrics::label_largest,
    partition::{
        FetchError, Handle,
        machine::archive::{Archive, ArchiveStep, ObjectId},
    },
    runtime::Work,
};
use highwater_protocol::{
    clock,
    types::{TopicId, TopicPartition, display::format_bytes},
};
use highwater_raft::group::TERMS_PER_ERA;
use policy::Policy;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};

/// The number of full objects that a node uploads at a time. Small ones count as a part of one.
const OBJECTS_IN_MEMORY: u32 = 4;
const PARTS_PER_OBJECT: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The time for which a partition's upload may be due before that is a problem.
const BEHIND_AFTER: Duration = Duration::from_secs(60);
const METRICS_INTERVAL: Duration = Duration::from_secs(5);

/// What a partition's last step has seen. It needs no further one until that changes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Inputs {
    policy: Option<Policy>,
    log_start: u64,
    high_watermark: u64,
    revision: u64,
    agrees: bool,
    lost_end: u64,
}

/// The state of one partition in one term.
#[derive(Default)]
struct Progress {
    term: u64,
    is_running: Cell<bool>,
    inputs: Cell<Option<Inputs>>,
    /// The time at which a step is needed whatever the inputs, in milliseconds since 1970.
    wake_ms: Cell<u64>,
    retry_at: Cell<Option<Instant>>,
    has_no_gap: Cell<bool>,
    /// The estimated size of the records that are not archived.
    pending_bytes: Cell<u64>,
    /// The first of their offsets, and when its record was appended.
    oldest: Cell<Option<(u64, u64)>>,
    /// The last objects, each with the time until which it counts as just uploaded, in milliseconds since 1970.
    recent_uploads: RefCell<Vec<(ObjectId, u64)>>,
    due_since: Cell<Option<Instant>>,
    error: RefCell<Option<PartitionError>>,
    /// Present while steps fail.
    failing: Cell<Option<Work>>,
}

impl Progress {
    fn is_behind(&self) -> bool {
        matches!(
            *self.error.borrow(),
            Some(PartitionError::ObjectsMissing(_) | PartitionError::MarkerMissing(_) | PartitionError::Diverged(..))
        ) || self.due_since.get().is_some_and(|since| since.elapsed() >= BEHIND_AFTER)
    }
}

/// Runs for as long as the node does.
pub(crate) async fn run(service: &Service) {
    let memory = Semaphore::new((OBJECTS_IN_MEMORY * PARTS_PER_OBJECT) as usize);
    let mut led = BTreeMap::<TopicPartition, Rc<Progress>>::new();
    let mut steps = FuturesUnordered::new();
    let mut report_at = clock::now();
    loop {
        for step in due_steps(service, &mut led) {
            steps.push(step.run(&memory));
        }
        if clock::now() >= report_at {
            report_at = clock::now() + METRICS_INTERVAL;
            report(service, &led);
        }

        let mut pause =
            std::pin::pin!(tokio::time::sleep_until(service.controller.background().tick_after(POLL_INTERVAL)));
        loop {
            tokio::select! {
                biased;
                () = &mut pause => break,
                Some(()) = steps.next() => {}
            }
        }
    }
}

/// Brings `led` up to date, and returns a step for each partition that needs one.
fn due_steps<'a>(service: &'a Service, led: &mut BTreeMap<TopicPartition, Rc<Progress>>) -> Vec<Step<'a>> {
    let metadata = service.metadata();
    // With the metadata of an old checkpoint, a topic might seem not to be tiered.
    if !service.controller.has_caught_up(&metadata) {
        return Vec::new();
    }

    let hosted = service.partitions.all();
    led.retain(|partition, progress| hosted.get(partition).and_then(leader_term) == Some(progress.term));
    service
        .bucket()
        .edit_agreed(|agreed| agreed.retain(|partition, _| comparison::is_kept(&metadata, partition.topic)));
    let (now, now_ms) = (clock::now(), service.bucket().env().now_ms());
    let mut topic: Option<(TopicId, Option<Policy>, bool)> = None;
    let mut steps = Vec::new();
    for (partition, handle) in hosted.iter() {
        let (_, policy, is_compacted) =
            *topic.insert(topic.filter(|(id, ..)| *id == partition.topic).unwrap_or_else(|| {
                let policy = metadata.tiering_of(partition.topic).map(|it| Policy::new(service.bucket().config(), it));
                (
                    partition.topic,
                    policy,
                    metadata.topic(partition.topic).is_some_and(|it| it.settings.compaction().is_some()),
                )
            }));
        let archive = handle.archive();
        if policy.is_none() && archive.is_none() {
            led.remove(partition);
            continue;
        }
        // Compaction sets the size of its topics' segments.
        if let Some(log) = handle.log().ok().filter(|_| !is_compacted) {
            log.limit_segments(policy.map_or(u64::MAX, |policy| policy.segment_bytes()));
        }

        let Some(term) = leader_term(handle) else { continue };
        let progress = led.entry(*partition).or_insert_with(|| Rc::new(Progress { term, ..Progress::default() }));
        let watermarks = handle.watermarks();
        let revision = archive.map_or(0, |archive| archive.revision());
        let inputs = Inputs {
            policy,
            log_start: watermarks.log_start,
            high_watermark: watermarks.high_watermark,
            revision,
            agrees: service.bucket().agrees(*partition, term),
            lost_end: eviction::lost_end(handle),
        };

        let is_due = progress.inputs.get() != Some(inputs) || now_ms >= progress.wake_ms.get();
        if is_due && progress.retry_at.get().is_none_or(|at| now >= at) && !progress.is_running.replace(true) {
            progress.inputs.set(Some(inputs));
            steps.push(Step { service, handle: handle.clone(), policy, progress: progress.clone() });
        }
    }
    steps
}

/// Updates the metrics, and reports partitions whose records pile up on the disks.
fn report(service: &Service, led: &BTreeMap<TopicPartition, Rc<Progress>>) {
    let metadata = service.metadata();
    let mut topic_bytes = BTreeMap::<TopicId, u64>::new();
    for partition in led.keys() {
        let archive = service.partitions.find(*partition).and_then(|handle| handle.archive());
        *topic_bytes.entry(partition.topic).or_default() += archive.map_or(0, |archive| archive.bytes());
    }
    let named =
        topic_bytes.into_iter().filter_map(|(topic, bytes)| Some((metadata.name_of(topic)?.to_string(), bytes)));
    let metrics = &service.bucket().metrics().archive;
    metrics.topic_bytes.replace(label_largest(named.collect()));
    let pending_bytes: u64 = led.values().map(|progress| progress.pending_bytes.get()).sum();
    metrics.pending_bytes.set(i64::try_from(pending_bytes).unwrap_or(i64::MAX));

    let behind = led.iter().filter(|(_, progress)| progress.is_behind());
    let problem = behind.max_by_key(|(_, progress)| progress.pending_bytes.get()).map(|(partition, progress)| {
        let name = service.partitions.find(*partition).map(|handle| handle.name()).unwrap_or_default();
        let cause = progress.error.borrow().as_ref().map(ToString::to_string);
        let cause = cause.unwrap_or_else(|| "they arrive faster than they are uploaded".into());
        format!(
            "uploads are behind, and {} of records must stay on disk; in {name}: {cause}",
            format_bytes(pending_bytes)
        )
    });
    service.bucket().findings().set(Reporter::Uploader, problem);
}

/// Everything that is due in one partition.
struct Step<'a> {
    service: &'a Service,
    handle: Handle,
    /// `None` if the topic is not tiered any more.
    policy: Option<Policy>,
    progress: Rc<Progress>,
}

impl Step<'_> {
    async fn run(self, memory: &Semaphore) {
        let progress = &self.progress;
        progress.wake_ms.set(u64::MAX);
        let result = self.work(memory).await;
        if let Err(error) = &result {
            let mut work =
                progress.failing.take().unwrap_or_else(|| self.service.controller.background().work("archive records"));
            work.fail(format_args!("{}: {error}", self.handle.name()));
            progress.failing.set(Some(work));
            progress.wake_ms.set(0);
            progress.due_since.set(progress.due_since.get().or(Some(clock::now())));
        } else {
            progress.due_since.set(None);
            progress.failing.take();
        }
        progress.retry_at.set(result.is_err().then(|| clock::now() + RETRY_DELAY));
        progress.error.replace(result.err());
        progress.is_running.set(false);
    }

    async fn work(&self, memory: &Semaphore) -> Result<(), PartitionError> {
        let Self { service, handle, progress, .. } = self;
        if self.policy.is_some() {
            let pending_bytes = handle.log()?.bytes_from(self.archived_end()).await;
            progress.pending_bytes.set(pending_bytes.map_err(|error| FetchError::Io { reason: error.to_string() })?);
        }
        if !service.bucket().agrees(handle.partition(), progress.term) {
            let since = clock::now();
            let _permit = memory.acquire().await;
            Box::pin(comparison::admit(service, handle, progress.term, since)).await?;
        }
        if !progress.has_no_gap.get() {
            repair::close_gap(service, handle, progress.term).await?;
            progress.has_no_gap.set(true);
        }
        let Some(policy) = self.policy else {
            progress.pending_bytes.set(0);
            return self.release().await;
        };

        let is_current = || {
            let tiering = service.controller.with_metadata(|metadata| metadata.tiering_of(handle.partition().topic));
            tiering.map(|tiering| Policy::new(service.bucket().config(), tiering)) == Some(policy)
        };
        loop {
            self.evict(policy).await?;
            self.update_lists().await?;
            if !is_current() || !self.is_upload_due(policy).await? {
                return Ok(());
            }
            progress.due_since.set(progress.due_since.get().or(Some(clock::now())));

            // A small object may be merged with others, up to a part of a full one.
            let part_bytes = policy.object_bytes / u64::from(PARTS_PER_OBJECT);
            let is_small =
                progress.pending_bytes.get() <= part_bytes / 2 && self.archived_end() >= handle.compacted_end();
            let _permit = memory.acquire_many(if is_small { 1 } else { PARTS_PER_OBJECT }).await;
            self.upload(policy, if is_small { part_bytes } else { policy.object_bytes }).await?;
            progress.error.take();
            progress.failing.take();
        }
    }

    fn archived_end(&self) -> u64 {
        let log_start = self.handle.watermarks().log_start;
        self.handle.archive().map_or(log_start, |archive| archive.end(log_start))
    }

    fn wake_by(&self, time_ms: u64) {
        self.progress.wake_ms.set(self.progress.wake_ms.get().min(time_ms));
    }

    async fn is_upload_due(&self, policy: Policy) -> Result<bool, PartitionError> {
        let (start, watermarks) = (self.archived_end(), self.handle.watermarks());
        if start >= watermarks.high_watermark {
            self.progress.pending_bytes.set(0);
        }
        let age_ms = policy.upload_age_ms(self.progress.pending_bytes.get());
        let urgent_end = self.handle.compacted_end().max(eviction::lost_end(&self.handle));
        if start >= watermarks.last_stable || age_ms == 0 || start < urgent_end {
            return Ok(start < watermarks.last_stable);
        }

        let oldest_ms = match self.progress.oldest.get().filter(|(offset, _)| *offset == start) {
            Some((_, oldest_ms)) => oldest_ms,
            // A log may end in a gap, or learn of the entry in a moment.
            None => match self.handle.read_timed(start, 0).await?.first() {
                Some(oldest) => oldest.appended_ms,
                None => return Ok(false).inspect(|_| self.wake_by(0)),
            },
        };
        self.progress.oldest.set(Some((start, oldest_ms)));
        let due_ms = oldest_ms.saturating_add(age_ms);
        let is_due = self.service.bucket().env().now_ms() >= due_ms;
        self.wake_by(if is_due { u64::MAX } else { due_ms });
        Ok(is_due)
    }

    async fn upload(&self, policy: Policy, bytes_max: u64) -> Result<(), PartitionError> {
        let Self { service, handle, progress, .. } = self;
        let state = handle.inspect(|it| {
            (
                it.archive().clone(),
                it.log_position(),
                it.last_stable(),
                it.compacted_end(),
                it.compaction().next_sequence(),
            )
        });
        let (archive, log, last_stable, compacted_end, sequence) = state.await?;
        let start = archive.end(log.log_start);
        // An object is compacted as a whole, or not at all.
        let end = if start < compacted_end { compacted_end } else { last_stable };

        let mut contents = match read_contents(handle, start..end, bytes_max).await {
            Err(error @ FetchError::Corrupt { .. }) if start >= compacted_end => {
                Box::pin(repair::read_from_packs(service, handle, start..end)).await?.ok_or(error)?
            }
            read => read?,
        };
        if contents.offsets.is_empty() || leader_term(handle) != Some(progress.term) {
            return Err(PartitionError::Outdated);
        }
        let bytes = total_bytes(&contents.batches);
        let is_complete = contents.offsets.end == last_stable;

        // A restored or adopted object may list an abort beyond its end, where this cluster has written other records.
        let cluster = service.metadata().archive_id();
        let era_start = (progress.term - progress.term % TERMS_PER_ERA).max(1);
        let restored = archive.objects().iter().rfind(|object| {
            Some(object.id.cluster) != cluster
                || object.id.term < era_start
                || object.is_partial
                || object.list.is_some()
        });
        let lowest = log.log_start.max(compacted_end).max(restored.map_or(0, |object| object.id.end));
        let merge_from = policy.merge_from(archive.objects(), bytes, lowest, start);
        if let Some(first) = merge_from
            && let Ok(mut earlier) = read_contents(handle, first..start, u64::MAX).await
            && earlier.offsets.end == start
        {
            append(&mut earlier, contents);
            contents = earlier;
        }

        self.find_earlier_object(&archive).await?;
        let upload = service.bucket().upload(handle.partition(), progress.term, contents).await?;
        self.find_earlier_object(&archive).await?;
        commit(handle, &ArchiveStep::Upload(upload.object, sequence)).await?;
        drop(upload.guard);
        let (now_ms, mut recent) = (service.bucket().env().now_ms(), progress.recent_uploads.borrow_mut());
        recent.retain(|(_, until)| now_ms < *until);
        recent.push((upload.object.id, now_ms + service.bucket().config().recovery_interval_ms));
        progress.pending_bytes.set(if is_complete { 0 } else { progress.pending_bytes.get().saturating_sub(bytes) });
        Ok(())
    }

    /// Checks that the bucket is still the one with the partition's objects, and not an empty mount point, for example.
    async fn find_earlier_object(&self, archive: &Archive) -> Result<(), PartitionError> {
        let mut stored = archive.objects().iter().filter(|object| object.bytes > 0);
        let mut missing = None;
        for object in [stored.next_back(), stored.next()].into_iter().flatten() {
            match self.service.bucket().get(&names::object(self.handle.partition(), object.id), 0..1).await {
                Err(BucketError::Missing(name)) => missing = Some(name),
                Err(error @ BucketError::Unavailable(_)) => return Err(error.into()),
                _ => return Ok(()),
            }
        }
        if let Some(name) = missing {
            return Err(PartitionError::ObjectsMissing(name));
        }

        let bucket = self.service.bucket();
        match bucket.get(&marker_name(self.service, bucket.wait_until_registered().await), 0..1).await {
            Err(BucketError::Missing(name)) => Err(PartitionError::MarkerMissing(name)),
            result => Ok(result.map(drop)?),
        }
    }
}
