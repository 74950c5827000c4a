//! Restores one topic in a cluster that may be in use. It gets a new id and copies of the objects, so it depends on no
//! other cluster or topic afterwards.

use super::{Restore, load, mark_of, refusal, retry};
use crate::{
    BucketError, Service,
    damage::{Salvager, Unrecoverable},
    format::records::limit_epoch,
    lists,
    recovery::SavedLog,
};
use futures_util::{StreamExt as _, stream};
use highwater_broker::partition::{
    archive::ObjectContents,
    machine::{
        archive::{ArchiveStep, Object},
        compaction::TimedBatch,
    },
};
use highwater_client::LetterRenaming;
use highwater_protocol::{
    api::{ClusterRestore, Refused},
    types::{
        TopicId, TopicName, TopicPartition,
        settings::{Setting, TopicSettings as _},
        tiering::REMOTE_STORAGE_ENABLE,
    },
};
use std::cell::RefCell;

/// The number of a partition's objects that are in memory at a time.
const CONCURRENT_COPIES_MAX: usize = 2;

/// Copies the topic `original` of the cluster `source` into a new one called `name`, and keeps `report` current.
pub(crate) async fn topic(
    service: &Service,
    source: u64,
    original: &TopicName,
    name: &TopicName,
    report: &RefCell<ClusterRestore>,
) -> Result<(), Refused> {
    let (catalog, mut saved) = load(service, source).await?;
    let others: Vec<_> = saved.topics.extract_if(.., |topic| topic.name != *original).collect();
    let Some(topic) = saved.topics.first_mut() else {
        return Err(refusal(format!("the last saved state of cluster {source:016x} has no topic {original}")));
    };
    if !catalog.newest.keys().any(|key| key.partition().is_some_and(|partition| partition.topic == topic.id)) {
        return Err(refusal(format!(
            "the bucket has no records of topic {original}; only tiered topics are saved there"
        )));
    }
    let schedule = topic.settings.queues().find(|(_, queue)| queue.is_schedule() && name != original);
    if let Some((group, mut queue)) = schedule {
        // Two schedules would deliver each record twice.
        let suffix =
            queue.spec.dead_letter.and_then(|destination| original.as_str().strip_prefix(destination.as_str()));
        let suffix = suffix.unwrap_or(".later");
        let Some(Ok(destination)) = name.as_str().strip_suffix(suffix).map(str::parse) else {
            return Err(refusal(format!(
                "topic {original} holds scheduled records; use --as TOPIC{suffix} to have them delivered to TOPIC"
            )));
        };
        queue.spec.dead_letter = Some(destination);
        let entry = Setting::Queue(&group, &queue).entry();
        topic.settings.retain(|(setting, _)| *setting != entry.0);
        topic.settings.push(entry);
    }

    let mark = source ^ u64::from(crc32c::crc32c(&topic.id.0));
    let id = match service.metadata().topics.get(name) {
        None => TopicId::from_random(service.bucket().env().random_bytes()),
        Some(unfinished) if mark_of(unfinished) == Some(mark) => unfinished.id,
        Some(_) => return Err(refusal(format!("topic {name} exists; choose another name with --as"))),
    };
    let letters = LetterRenaming::new(original, topic.settings.as_slice(), &[(original.clone(), name.clone())].into());
    topic.name = name.clone();
    // The original may have followed the settings of another topic.
    topic.settings.retain(|(setting, _)| setting != REMOTE_STORAGE_ENABLE);
    topic.settings.push((REMOTE_STORAGE_ENABLE.into(), "true".into()));

    let original_id = Some(std::mem::replace(&mut topic.id, id));
    let restore = Restore {
        service,
        source,
        mark,
        catalog: &catalog,
        report,
        unfinished: [id].into(),
        original: original_id,
        letters,
    };
    restore.prepare(&mut saved);
    let prefix = format!("{original}.");
    restore.note(
        "these topics may hold its scheduled records or dead letters, and are not restored with it",
        others.iter().map(|topic| &topic.name).filter(|name| name.as_str().starts_with(&prefix)),
    );
    restore.run(&saved).await?;
    report.borrow_mut().is_done = true;
    Ok(())
}

impl Restore<'_> {
    /// Copies the objects that the partition does not have yet.
    pub(super) async fn copy_objects(&self, saved: &SavedLog, target: TopicPartition) -> Result<(), Refused> {
        let copied_end = self.send(target, &ArchiveStep::RestoreObjects(saved.log_start, Vec::new())).await?;
        let mut partial = Vec::new();
        for entry in saved.objects.iter().filter(|entry| entry.id.end > copied_end) {
            let mut members =
                retry(async || lists::members(self.service.bucket(), saved.partition, *entry).await).await?;
            members.retain(|member| member.id.end > copied_end);
            let copy = async |object| retry(async || self.copy_object(saved.partition, object, target).await).await;
            let mut copies = stream::iter(members).map(copy).buffered(CONCURRENT_COPIES_MAX);
            while let Some(copy) = copies.next().await.transpose()? {
                partial.extend(copy.is_partial.then(|| format!("{} to {}", copy.start, copy.id.end - 1)));
                self.send(target, &ArchiveStep::RestoreObjects(saved.log_start, vec![copy])).await?;
            }
        }
        self.note(
            &format!("partition {} lacks missing or damaged records among these offsets", target.partition),
            partial,
        );
        Ok(())
    }

    /// Resets the leader epochs of the original's batches, and has its dead letters name the restored topic.
    pub(super) async fn adapt_batches(&self, mut batches: Vec<TimedBatch>) -> Vec<TimedBatch> {
        batches.iter_mut().for_each(|timed| limit_epoch(timed, 0));
        let Some(letters) = self.letters.clone() else { return batches };
        let rename = move |timed: TimedBatch| {
            // Nothing reads letters from a batch that cannot be decoded.
            let parts = letters.rename_batch(&timed.batch).unwrap_or_else(|_| vec![timed.batch.clone()]);
            parts.into_iter().map(move |batch| TimedBatch { batch, ..timed })
        };
        self.service.bucket().env().compute(move || batches.into_iter().flat_map(rename).collect()).await
    }

    /// Copies an object, or what can be salvaged of it.
    async fn copy_object(
        &self,
        partition: TopicPartition,
        object: Object,
        target: TopicPartition,
    ) -> Result<Object, BucketError> {
        let Object { id, start, compacted_ms, has_tombstones, mut is_partial, .. } = object;
        let cache = &self.service.cache;
        let read =
            async { cache.download_contents(&cache.download_index(partition, object).await?, start..id.end).await };
        let mut contents = match read.await {
            Err(error) if error.is_loss() && object.bytes == 0 => ObjectContents::default(),
            Err(error) if error.is_loss() => {
                let mut salvager = Salvager::new(self.service, partition);
                let found = Box::pin(salvager.collect(object, start..id.end, Unrecoverable::Skip)).await?;
                let (contents, lost) = found.unwrap_or_default();
                is_partial |= !lost.is_empty();
                contents
            }
            read => read?,
        };

        (contents.offsets, contents.has_tombstones) = (start..id.end, has_tombstones);
        contents.batches = self.adapt_batches(contents.batches).await;
        Ok(Object { compacted_ms, is_partial, ..self.service.bucket().upload(target, 0, contents).await?.object })
    }
}
