//! Reports a fork of the archive until an operator has taken the former id over, and names the topics that lack records.

use super::{SeenTopics, has_other_last_record, lost_topics};
use crate::{
    BucketError, POLL_INTERVAL, PartitionError, Service,
    bucket::if_readable,
    format::names::Folder,
    health::Reporter,
    lineage::{continuations, markers, owned_by},
    recovery::{self, SavedLog},
};
use highwater_broker::partition::{Handle, machine::PartitionMachine};
use highwater_protocol::{clock, types::TopicId};
use highwater_util::Backoff;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// Runs for as long as the node writes below the id `cluster`. Only the controller's leader reports.
pub(crate) async fn run(service: &Service, cluster: u64, seen: &SeenTopics) {
    if service.metadata().cluster_id == Some(cluster) {
        return;
    }

    let (findings, config) = (service.bucket().findings(), service.bucket().config());
    let interval = Duration::from_millis(config.recovery_interval_ms.min(config.delete_delay_ms));
    // The partitions compare themselves with the bucket during the first rounds.
    let schedule = || (clock::now(), Backoff::new(POLL_INTERVAL.min(interval), interval));
    let (mut due, mut backoff) = schedule();
    let round = async || {
        if !service.leads_controller() {
            (due, backoff) = schedule();
            findings.set(Reporter::Fork, None);
        } else if clock::now() >= due {
            due = clock::now() + backoff.next_delay();
            findings.set(Reporter::Fork, describe(service, cluster, seen).await?);
        }
        Ok::<_, BucketError>(())
    };
    service.controller.background().periodic_from_now("report a fork of the archive", POLL_INTERVAL, round).await;
}

/// Returns a problem while one of the cluster's former ids is not taken over.
async fn describe(service: &Service, cluster: u64, seen: &SeenTopics) -> Result<Option<String>, BucketError> {
    let (bucket, metadata) = (service.bucket(), service.metadata());
    let (owned, _) = owned_by(bucket, cluster).await?;
    let Some(old) = metadata.archive_ids().skip(1).find(|id| !owned.contains(id)) else { return Ok(None) };
    let others = continuations(service, old).await?;
    let others = Vec::from_iter(others.iter().map(|id| format!(", and likewise from {id}"))).concat();

    let mut diverged = BTreeSet::new();
    for id in metadata.archive_ids().take_while(|id| *id != old) {
        let found = markers::<4>(bucket, Folder::Diverged, id).await?.into_iter();
        diverged.extend(found.filter(|[source, ..]| *source == old).map(|[_, high, low, _]| [high, low]));
    }
    let catalog = bucket.catalog(old, clock::now()).await?;
    // The fork must be reported even if its topics cannot be read.
    let mut names = BTreeSet::from_iter(lost_topics(&metadata, &catalog, seen).unwrap_or_default());
    let topics = catalog.topics().unwrap_or_default();
    names.extend(topics.iter().filter(|topic| diverged.contains(&halves(topic.id))).map(|topic| topic.name.clone()));
    let names = recovery::list(names).map_or_else(String::new, |names| format!(", including records of {names},"));

    // Only tiered partitions compare themselves with the bucket.
    let untiered = topics.iter().filter(|topic| topic.is_tiered && metadata.tiering_of(topic.id).is_none());
    let untiered =
        recovery::list(untiered.filter_map(|topic| metadata.topic(topic.id).and(metadata.name_of(topic.id))))
            .map(|names| format!("tier these topics again, since they may lack records too: {names}; "))
            .unwrap_or_default();

    Ok(Some(format!(
        "the bucket had a later state of this cluster, which now continues under the id {cluster:016x}, and deletes \
         nothing below {old:016x}; {untiered}copy what it lacks{names} with `highwater archive restore {old:016x} \
         --topic TOPIC --as NAME`{others}; then run `highwater archive take-over {old:016x} --discard-newer`"
    )))
}

/// Stores a marker below the id `cluster` if the partition lacks records that it had saved below a former id. Once its own
/// records are archived, no comparison can tell.
pub(super) async fn mark_if_diverged(
    service: &Service,
    cluster: u64,
    handle: &Handle,
    since: Instant,
) -> Result<(), PartitionError> {
    let (bucket, metadata, partition) = (service.bucket(), service.metadata(), handle.partition());
    for former in metadata.archive_ids().skip(1) {
        let catalog = bucket.catalog(former, since).await?;
        let saved = if_readable(SavedLog::new(&catalog, former, partition))?;
        let Some(saved) = saved.filter(|saved| saved.term > 0) else { continue };

        let end = handle.inspect(PartitionMachine::next_offset).await?;
        if saved.end() > end.max(saved.log_start) || has_other_last_record(handle, &saved).await? {
            let [high, low] = halves(partition.topic);
            let name = Folder::Diverged.name(cluster, &[former, high, low, bucket.env().random_u64()]);
            bucket.put_value(name, &()).await?;
            let (partition, end) = (handle.name(), saved.end());
            tracing::error!(%partition, end, "the bucket keeps records that this partition lacks");
        }
        break;
    }
    Ok(())
}

fn halves(topic: TopicId) -> [u64; 2] {
    let (halves, _) = topic.0.as_chunks();
    [halves[0], halves[1]].map(u64::from_be_bytes)
}
