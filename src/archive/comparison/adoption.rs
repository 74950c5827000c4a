//! Gives a partition the records that only the bucket has: in a repair, before it serves clients, and after a fork.
//!
//! **Invariant:** the partition's log is a prefix of the adopted one, so no offset gets another record.

use super::is_compacted_later;
use crate::{
    BucketError, PartitionError, Service,
    bucket::if_readable,
    format::{
        manifest::{Key, SavedQueues},
        records::{epoch_of, limit_epoch},
    },
    inventory::Stored,
    lineage::Ancestry,
    lists,
    recovery::{SavedLog, end_transactions},
};
use highwater_broker::{
    controller::machine::Metadata,
    partition::{
        Handle,
        archive::ObjectContents,
        machine::{
            PartitionMachine, Reply,
            archive::{Adoption, ArchiveStep, Object, ObjectId},
            compaction::TimedBatch,
        },
    },
    queue::machine::{AttachQueue, upgrade_queues},
};
use highwater_protocol::{api::ArchivedRecords, limits::ARCHIVE_REPAIR_SINCE, types::TopicPartition};
use highwater_raft::machine::{Command, EntryContext, Machine as _};
use highwater_util::ArchiveBug;
use tokio::time::Instant;

/// The most offsets that are adopted if a batch may follow in the same entry, whose index has 32 bits.
const OFFSETS_MAX: u64 = 1 << 31;

#[derive(Debug, thiserror::Error)]
enum AdoptionError {
    #[error("the bucket cannot be read: {0}")]
    Bucket(#[from] BucketError),
    #[error("they stay in the bucket, because {0}")]
    Unusable(&'static str),
}

/// What a replica would have if its whole log were committed.
#[derive(Default)]
pub struct SurvivingState {
    /// Its state machine.
    pub machine: PartitionMachine,
    /// When its last record was appended, in milliseconds since 1970, if that is known.
    pub appended_ms: Option<u64>,
}

/// A partition of which the bucket has more.
struct Gap<'a> {
    service: &'a Service,
    machine: &'a PartitionMachine,
    saved: SavedLog,
    queues: SavedQueues,
}

/// The step that closes a [`Gap`], without the object for the records in packs.
struct Plan {
    adoption: Adoption,
    tail: ObjectContents,
    aborted_transactions: u64,
}

impl<'a> Gap<'a> {
    async fn find(
        service: &'a Service,
        metadata: &Metadata,
        partition: TopicPartition,
        machine: &'a PartitionMachine,
        since: Instant,
    ) -> Result<Option<Self>, BucketError> {
        let bucket = service.bucket();
        let is_compacted = metadata.topic(partition.topic).is_some_and(|topic| topic.settings.compaction().is_some());
        let mut clusters: Vec<_> = metadata.archive_ids().collect();
        if machine.next_offset() == 0 {
            // A restored partition may be lost before it was saved.
            clusters.extend(Ancestry::load(bucket, metadata.cluster_id.unwrap_or_default()).await?.ancestors);
        }
        let mut lacks_manifests = metadata.tiering_of(partition.topic).is_some();
        for cluster in clusters {
            let catalog = bucket.catalog(cluster, since).await?;
            lacks_manifests &= catalog.written_ms.is_none();
            let mut saved = SavedLog::new(&catalog, cluster, partition)?;
            if saved.term == 0 && metadata.tiering_of(partition.topic).is_none() {
                continue;
            }
            if !is_compacted {
                saved.extend(&service.cache, &Stored::list(bucket, partition, [cluster]).await?.0).await?;
            }
            if saved.term == 0 && saved.objects.is_empty() {
                if let Some(error) = catalog.unreadable.first() {
                    return Err(error.clone());
                }
                continue;
            }

            let has_more = saved.end() > machine.next_offset()
                || (saved.end() == machine.next_offset() && is_compacted_later(&saved, machine.archive().objects()));
            let queues = catalog.get(Key::Queues(partition))?.unwrap_or_default();
            return Ok(has_more.then_some(Self { service, machine, saved, queues }));
        }
        if lacks_manifests && !bucket.is_registered() {
            let reason = "it has no manifest of this cluster; check archive.url and that a directory is mounted";
            return Err(BucketError::Unavailable(reason.into()));
        }
        Ok(None)
    }

    /// `is_own_last` says whether a batch of the bucket is the partition's last one.
    async fn plan(&self, is_own_last: impl Fn(&TimedBatch) -> bool) -> Result<Plan, AdoptionError> {
        let Self { service, machine, saved, .. } = self;
        let (bucket, partition, next_offset) = (service.bucket(), saved.partition, machine.next_offset());
        if service.controller.finalized_level() < ARCHIVE_REPAIR_SINCE {
            return Err(AdoptionError::Unusable("the cluster's upgrade is not finalized"));
        }

        let mut tail = saved.read_tail(bucket, saved.objects_end()).await?;
        let open = end_transactions(&mut tail, &[]);
        let is_too_far = !machine.open_transactions().is_empty() && tail.offsets.end >= next_offset + OFFSETS_MAX;
        if is_too_far || open.iter().any(|first_offset| *first_offset < next_offset) {
            return Err(AdoptionError::Unusable("a transaction of the surviving log is still open"));
        }
        let is_empty = machine.log_start() == next_offset;
        if !is_empty && !self.continues_log(&tail, is_own_last).await? {
            return Err(AdoptionError::Unusable("they do not continue the surviving log"));
        }

        // Older records must not outlive the tombstones that a later round of compaction has removed.
        let start = match is_compacted_later(saved, machine.archive().objects()) {
            _ if is_empty => next_offset.max(saved.log_start),
            true => machine.log_start(),
            false => machine.archived_end(),
        };
        let objects: Vec<_> = saved.objects.iter().filter(|object| object.id.end > start).copied().collect();

        // The disks give up their copies.
        let is_local = |object: &&Object| !is_empty && object.overlaps(&(machine.archive().local_start()..next_offset));
        let kept = machine.archive().objects().iter().filter(|object| object.id.end <= start);
        let local: Vec<Object> = kept.chain(&objects).filter(is_local).copied().collect();
        if !service.are_intact(partition, local).await? {
            return Err(AdoptionError::Unusable("objects with records of the surviving log are missing or damaged"));
        }

        let plan =
            Plan { adoption: Adoption { next_offset, start, objects }, tail, aborted_transactions: open.len() as u64 };
        let mut trial = plan.adoption.clone();
        trial.objects.extend(plan.tail_id(0, 0).map(|id| Object { id, ..Object::default() }));
        let at = EntryContext { index: 0, term: 0, stamp_ms: 0 };
        match PartitionMachine::clone(machine).apply(at, &ArchiveStep::Adopt(trial).command(), &mut Vec::new()) {
            Reply::Applied => Ok(plan),
            _ => Err(AdoptionError::Unusable("they do not continue the surviving log")),
        }
    }

    async fn continues_log(
        &self,
        tail: &ObjectContents,
        is_own_last: impl Fn(&TimedBatch) -> bool,
    ) -> Result<bool, BucketError> {
        let Self { service, machine, saved, .. } = self;
        let end = machine.next_offset();
        let own = machine.archive().objects().last().filter(|last| last.id.end == end);
        // The entry of a restore or an adoption is later than its records.
        let is_own_last =
            |timed: &TimedBatch| is_own_last(timed) || own.is_some_and(|own| own.newest_ms == timed.appended_ms);
        let has_own_last =
            |batches: &[TimedBatch]| batches.iter().any(|timed| timed.offsets().end == end && is_own_last(timed));
        let Some(entry) = saved.objects.iter().find(|object| object.id.end >= end) else {
            return Ok(has_own_last(&tail.batches));
        };

        // The objects below one id belong to one history.
        if own.is_some_and(|own| own.id == entry.id || own.id.cluster == saved.cluster) {
            return Ok(true);
        }
        let read = async {
            let members = lists::members(service.bucket(), saved.partition, *entry).await?;
            let object = members.into_iter().find(|member| member.id.end >= end).unwrap_or(*entry);
            let open = service.cache.download_index(saved.partition, object).await?;
            service.cache.download_block(&open, open.block_at(end - 1)).await
        };
        Ok(if_readable(read.await)?.is_some_and(|batches| has_own_last(&batches)))
    }

    /// A survivor's last entries may never have been committed, or belong to another history with the same terms.
    async fn plan_repair(&self, appended_ms: Option<u64>) -> Result<Plan, AdoptionError> {
        let epoch = self.machine.epoch_of(self.machine.next_offset().saturating_sub(1));
        self.plan(|timed| Some(epoch_of(timed)) == epoch && appended_ms.is_none_or(|own| own == timed.appended_ms))
            .await
    }

    /// Stores the records from packs, and returns the whole step.
    async fn prepare(&self, mut plan: Plan, metadata: &Metadata) -> Result<ArchiveStep, BucketError> {
        let (bucket, partition) = (self.service.bucket(), self.saved.partition);
        let epoch_max = self.service.cache.epoch_max(partition, self.saved.cluster);
        plan.tail.batches.iter_mut().for_each(|timed| limit_epoch(timed, epoch_max));
        if let Some(id) = plan.tail_id(metadata.archive_id().unwrap_or_default(), bucket.env().random_u64()) {
            plan.adoption.objects.push(bucket.put_records(partition, id, plan.tail).await?);
        }
        Ok(ArchiveStep::Adopt(plan.adoption))
    }

    /// Returns the commands that give a partition without a survivor its queues, at their saved positions.
    fn queue_commands(&self, metadata: &Metadata, end: u64) -> Vec<Command> {
        let topic = metadata.topic(self.saved.partition.topic).filter(|_| self.machine.next_offset() == 0);
        let mut commands = Vec::new();
        for (_, config) in topic.into_iter().flat_map(|topic| topic.settings.queue_configs()) {
            let attach = AttachQueue { start: 0, ..AttachQueue::from(&**config) };
            let cursor = self.queues.cursor_at(attach.queue, end).map(|cursor| (attach.queue, cursor));
            let steps = [ArchiveStep::RestoreQueues(Vec::from_iter(cursor)), ArchiveStep::ThawQueues];
            commands
                .extend([upgrade_queues(), attach.command()].into_iter().chain(steps.iter().map(ArchiveStep::command)));
        }
        commands
    }
}

impl Plan {
    fn tail_id(&self, cluster: u64, attempt: u64) -> Option<ObjectId> {
        let offsets = Some(&self.tail.offsets).filter(|offsets| !offsets.is_empty())?;
        Some(ObjectId { first: offsets.start, end: offsets.end, cluster, term: 0, attempt })
    }
}

/// Extends a running partition, unless a client has written to it first.
pub(super) async fn adopt_after_fork(service: &Service, handle: &Handle, since: Instant) -> Result<(), PartitionError> {
    let (metadata, machine) = (service.metadata(), handle.inspect(PartitionMachine::clone).await?);
    let found = Gap::find(service, &metadata, handle.partition(), &machine, since).await;
    let Some(gap) = if_readable(found)?.flatten() else { return Ok(()) };
    let from = machine.next_offset();
    let own_last = handle.read_timed(from.saturating_sub(1), 0).await.unwrap_or_default();
    let appended_ms = own_last.first().map(|timed| timed.appended_ms);

    match gap.plan(|timed| Some(timed.appended_ms) == appended_ms).await {
        Ok(plan) if plan.tail.offsets.end.saturating_sub(from) < OFFSETS_MAX => {
            let offsets = from..plan.tail.offsets.end;
            if handle.change_archive(&gap.prepare(plan, &metadata).await?).await? {
                tracing::warn!(partition = %handle.name(), ?offsets, "took back records from the bucket");
            }
        }
        Err(AdoptionError::Bucket(error)) if error.is_transient() => return Err(error.into()),
        _ => {}
    }
    Ok(())
}

impl Service {
    /// Describes what a repair would add to a partition's surviving state, by its real steps as far as they finish within
    /// `period`. Nothing is changed.
    pub async fn plan_adoption(
        &self,
        metadata: &Metadata,
        partition: TopicPartition,
        SurvivingState { machine, appended_ms }: &SurvivingState,
        period: std::ops::Range<Instant>,
    ) -> Option<ArchivedRecords> {
        let mut archived = ArchivedRecords::default();
        let steps = async {
            let Some(gap) = Gap::find(self, metadata, partition, machine, period.start).await? else {
                return Ok(false);
            };
            let start = machine.next_offset().max(gap.saved.log_start);
            archived.offsets = Some((start, gap.saved.end()));
            let plan = gap.plan_repair(*appended_ms).await?;
            archived.offsets = Some((start, plan.tail.offsets.end));
            archived.aborted_transactions = plan.aborted_transactions;
            Ok::<_, AdoptionError>(true)
        };
        archived.problem = match tokio::time::timeout_at(period.end, Box::pin(steps)).await {
            Ok(Ok(true)) if !ArchiveBug::RepairIgnoresBucket.is_injected() => None,
            Ok(Ok(_)) => return None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => {
                Some("the bucket was not read in time; the repair uses its records if they continue the log".into())
            }
        };
        Some(archived)
    }

    /// Returns the commands with which a repaired partition takes its records back from the bucket.
    ///
    /// # Errors
    /// Fails if the bucket is unavailable.
    pub async fn adoption_commands(
        &self,
        metadata: &Metadata,
        partition: TopicPartition,
        SurvivingState { machine, appended_ms }: &SurvivingState,
        since: Instant,
    ) -> Result<Vec<Command>, BucketError> {
        let found = Box::pin(Gap::find(self, metadata, partition, machine, since)).await;
        let Some(gap) = if_readable(found)?.flatten() else { return Ok(Vec::new()) };
        match Box::pin(gap.plan_repair(*appended_ms)).await {
            Ok(plan) if !ArchiveBug::RepairIgnoresBucket.is_injected() => {
                let queues = gap.queue_commands(metadata, plan.tail.offsets.end);
                Ok([gap.prepare(plan, metadata).await?.command()].into_iter().chain(queues).collect())
            }
            Err(AdoptionError::Bucket(error)) if error.is_transient() => Err(error),
            _ => Ok(Vec::new()),
        }
    }
}
