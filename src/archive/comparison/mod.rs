//! Compares a new leader's state with the bucket, before it uploads, evicts, saves or sweeps.
//!
//! The bucket holds only what Raft had committed. If it has something that a leader lacks, the cluster has lost a part of
//! its history: to a repair, to older copies of its disks, or to a twin that was started from copies. The cluster then
//! *forks* its archive: it writes below a new id, and treats the old one as the source of a restore. Both histories stay,
//! and a partition that has written nothing since [adopts](adoption) the records that it lacks.

mod adoption;
mod cluster;
pub(crate) mod fork_report;
mod lost_entries;

pub use adoption::SurvivingState;
pub(crate) use cluster::{SeenTopics, compare_cluster, identify_entry, is_kept, lost_topics};

use crate::{
    COMMAND_TIMEOUT, PartitionError, Service,
    damage::Blocks,
    format::manifest::Key,
    inventory::Inventory,
    leader_term,
    recovery::{Catalog, SavedLog},
};
use highwater_broker::{
    controller::machine::{Command, ForkArchive},
    partition::{FetchError, Handle, machine::archive::Object},
};
use highwater_util::ArchiveBug;
use tokio::time::Instant;

/// Lets the leader of this term use the bucket, if they agree. It has led since `since` at least.
pub(crate) async fn admit(service: &Service, handle: &Handle, term: u64, since: Instant) -> Result<(), PartitionError> {
    let (bucket, partition) = (service.bucket(), handle.partition());
    let cluster = bucket.wait_until_registered().await;
    let catalog = bucket.catalog(cluster, since).await?;
    let inventory = Inventory::take(service, handle, &[cluster]).await?;
    compare_partition(service, cluster, (handle, term), &catalog, &inventory).await?;
    let is_forked =
        service.metadata().cluster_id != Some(cluster) && !catalog.newest.contains_key(&Key::Tail(partition));
    if is_forked {
        Box::pin(adoption::adopt_after_fork(service, handle, since)).await?;
        Box::pin(fork_report::mark_if_diverged(service, cluster, handle, since)).await?;
    }

    // A listing does not show the damage that earlier leaders have found within objects.
    let earlier = catalog.newest.get(&Key::Tail(partition)).map_or(&[][..], |found| &found.entry.damaged);
    for &(object, block) in earlier.iter().filter(|(object, _)| inventory.listed.may_use(object)) {
        service.is_intact(partition, object, block.map_or(Blocks::None, Blocks::One)).await?;
    }

    bucket.edit_agreed(|agreed| _ = agreed.insert(partition, term));
    if inventory.has_damage && (is_forked || !inventory.unlisted.is_empty()) {
        // The lost history may have merged those objects into others.
        Box::pin(service.recheck_damage(|damaged| damaged == partition)).await?;
    }
    Ok(())
}

/// Whether another process has saved an entry that this leader's would not replace.
pub(crate) fn is_superseded(service: &Service, catalog: &Catalog, key: Key, term: u64) -> bool {
    let found = catalog.newest.get(&key);
    found.is_some_and(|found| found.entry.term >= term && found.writer != service.bucket().writer_id())
}

/// Fails, and forks the archive, unless the partition's log includes all that the bucket has below the id `cluster`.
pub(crate) async fn compare_partition(
    service: &Service,
    cluster: u64,
    (handle, term): (&Handle, u64),
    catalog: &Catalog,
    inventory: &Inventory,
) -> Result<(), PartitionError> {
    let (bucket, partition) = (service.bucket(), handle.partition());
    let saved = SavedLog::new(catalog, cluster, partition)?;
    // The objects of a restore belong to no term.
    let unlisted = inventory.unlisted.iter().map(|object| object.id).filter(|id| id.cluster == cluster && id.term > 0);
    let mut ends: Vec<_> = unlisted.map(|id| (id.term, id.end)).collect();
    let is_admitted = bucket.agrees(partition, term);
    let has_later_leader = is_superseded(service, catalog, Key::Tail(partition), term)
        || ends.iter().any(|(written_in, _)| *written_in >= term + u64::from(is_admitted));

    ends.push((saved.term, saved.end()));
    let has_more_records = handle.inspect(move |machine| {
        let own_end = |term| machine.end_of_epoch(term).map_or(machine.next_offset(), |(_, end)| end);
        ends.into_iter().any(|(term, end)| end > own_end(term))
    });
    let difference = if has_more_records.await? || (!is_admitted && has_other_last_record(handle, &saved).await?) {
        "records"
    } else if has_later_leader || (inventory.has_damage && is_compacted_later(&saved, inventory.archive.objects())) {
        "a later state"
    } else {
        return Ok(());
    };
    if ArchiveBug::BucketNotCompared.is_injected() {
        return Ok(());
    }

    // To a deposed leader, its successor's work looks the same.
    handle.barrier().await?;
    if leader_term(handle) != Some(term) {
        return Err(PartitionError::Outdated);
    }
    bucket.edit_agreed(|agreed| _ = agreed.remove(&partition));
    Err(fork(service, cluster, format!("the bucket has {difference} of {} that this cluster lacks", handle.name()))
        .await)
}

/// Terms and offsets repeat after a return to older disks, but the times of appends do not.
async fn has_other_last_record(handle: &Handle, saved: &SavedLog) -> Result<bool, FetchError> {
    let last_object = saved.objects.last().filter(|last| last.id.end == saved.end() && last.compacted_ms.is_none());
    let newest_ms = last_object.filter(|last| last.bytes > 0).map(|last| last.newest_ms).or(saved.tail.newest_ms);
    let shared_end = handle.inspect(|machine| machine.archived_end().max(machine.compacted_end())).await?;
    // The times of copied records are rounded.
    if newest_ms.is_none()
        || saved.end() <= shared_end.max(handle.log()?.start_offset())
        || !handle.append_times().is_empty()
    {
        return Ok(false);
    }
    let is_settled = handle.log().is_ok_and(|log| log.applied() == log.last());
    match handle.read_timed(saved.end() - 1, 0).await {
        // The log learns of an applied entry a moment after the machine does.
        Ok(batches) if batches.is_empty() && !is_settled => {
            Err(FetchError::NotReady { epoch: handle.watermarks().epoch })
        }
        Ok(batches) => Ok(batches.first().is_none_or(|own| Some(own.appended_ms) != newest_ms)),
        Err(FetchError::Corrupt { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

fn is_compacted_later(saved: &SavedLog, own: &[Object]) -> bool {
    let compacted_ms = |objects: &[Object]| objects.iter().filter_map(|object| object.compacted_ms).max();
    compacted_ms(&saved.objects) > compacted_ms(own)
}

/// Has the cluster continue below a new id, and returns the error for the work below the old one.
async fn fork(service: &Service, from: u64, difference: String) -> PartitionError {
    if let Err(error) = service.check_upgraded().await {
        return PartitionError::Diverged(difference, error.to_string());
    }
    tracing::error!(
        difference,
        id = format_args!("{from:016x}"),
        "keeping both histories, and continuing under a new id"
    );
    let command = Command::ForkArchive(ForkArchive { from, to: service.bucket().env().random_u64() });
    match service.controller.execute(command, COMMAND_TIMEOUT).await {
        Ok(_) => PartitionError::Outdated,
        Err(error) => PartitionError::Diverged(difference, error.to_string()),
    }
}
