//! Makes a cluster the owner of an ancestor's objects. Records that only the ancestor has are given up only on request.

use super::{
    Catalog, SavedLog, last_written_ms,
    restore::{self, refusal},
};
use crate::{
    BucketError, Service,
    format::{manifest::Key, names::Folder},
    inventory,
    lineage::{Ancestry, Descent, owned_by, successor},
};
use highwater_protocol::{
    api::{ClusterRestore, Code, Refused},
    construct,
    types::{TopicPartition, format_duration},
};
use std::{collections::BTreeMap, time::Duration};

/// The time for which a take-over waits for the registration, which a new cluster begins during its restore.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of rounds without a manifest after which a cluster counts as stopped.
const SILENT_ROUNDS_MIN: u64 = 3;

/// What happens if the ancestor may have records that this cluster never had.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Newer {
    Keep,
    Discard,
}

pub(super) async fn take_over(
    service: &Service,
    cluster: u64,
    source: u64,
    newer: Newer,
) -> Result<ClusterRestore, Refused> {
    let bucket = service.bucket();
    let Ancestry { ancestors, descent, is_incomplete } = Ancestry::load(bucket, cluster).await?;
    let Some(distance) = ancestors.iter().position(|ancestor| *ancestor == source) else {
        return Err(refusal(format!("this cluster was not restored from cluster {source:016x}")));
    };
    if is_incomplete {
        return Err(refusal(format!(
            "the restore is incomplete; run `highwater archive restore {:016x}` again",
            ancestors[0]
        )));
    }
    let (owned, _) = owned_by(bucket, cluster).await?;
    if owned.contains(&source) {
        return Ok(construct!(ClusterRestore { is_done: true }));
    }
    if let Some(other) = successor(bucket, source).await?.filter(|successor| !owned.contains(successor)) {
        let advice = if ancestors.contains(&other) { "; take over that one instead" } else { "" };
        return Err(refusal(format!("cluster {other:016x} has taken over these objects already{advice}")));
    }

    let now_ms = bucket.env().now_ms();
    let written_ms = last_written_ms(bucket, source).await?;
    let silent_ms = now_ms.saturating_sub(written_ms.unwrap_or(0));
    let required_ms = SILENT_ROUNDS_MIN * bucket.config().recovery_interval_ms;
    if silent_ms < required_ms {
        let [silent, required] = [silent_ms, required_ms].map(format_duration);
        return Err(refusal(format!(
            "cluster {source:016x} wrote to the bucket {silent} ago, and may be running; stop it for good, and wait {required}"
        )));
    }
    let child = distance.checked_sub(1).map_or(cluster, |nearer| ancestors[nearer]);
    if newer == Newer::Keep
        && let Some(finding) = find_newer(service, child, source).await?
    {
        return Err(refusal(format!(
            "cluster {source:016x} {finding}; copy what you need with `highwater archive restore {source:016x} --topic \
             TOPIC --as NAME`, then add --discard-newer"
        )));
    }
    if service.controller.delays().timeout(REGISTRATION_TIMEOUT, bucket.wait_until_registered()).await.is_err() {
        return Err(match service.metadata().has_tiered_topic() {
            true => Refused::new(Code::NotReady, "the nodes have not registered in the bucket yet: try again"),
            false => refusal("this cluster has no tiered topic, so it does not use the bucket; tier a topic first"),
        });
    }

    if descent == Descent::Drill {
        Ancestry::record(bucket, cluster, &ancestors[..1], Descent::Restore).await?;
    }
    bucket.put_value(Folder::Successor.name(source, &[cluster]), &()).await?;
    bucket.put_value(Folder::Owned.name(cluster, &[source, now_ms]), &()).await?;
    Ok(construct!(ClusterRestore { is_done: true }))
}

/// Describes what `source` has beyond that which its descendant `child` has got.
async fn find_newer(service: &Service, child: u64, source: u64) -> Result<Option<String>, BucketError> {
    let bucket = service.bucket();
    let Some(report) = restore::finished(service, child, source).await? else {
        return Ok(Some("may have records that this cluster lacks".into()));
    };
    let catalog = Catalog::load(bucket, source).await?;
    if let Some(error) = catalog.unreadable.first() {
        return Ok(Some(format!("may have records that were not restored, since {error}")));
    }
    let restored = report.partitions.iter().map(|point| {
        let partition = TopicPartition { topic: point.topic_id?, partition: point.partition };
        Some((partition, point.first_gap.unwrap_or(point.end.saturating_sub(point.aborted_transactions))))
    });
    let Some(restored) = restored.collect::<Option<BTreeMap<_, _>>>() else {
        let has_run = report.clusters.iter().any(|restored| restored.written_ms < catalog.written_ms);
        return Ok(has_run.then(|| "may have run since it was restored".into()));
    };

    let mut ends = BTreeMap::new();
    for partition in catalog.newest.keys().filter_map(|key| key.partition()) {
        ends.insert(partition, SavedLog::new(&catalog, source, partition)?.end());
    }
    let visit = |listed| {
        if let Some((partition, object)) = inventory::parse(&listed).filter(|(_, object)| object.id.term > 0) {
            let end = ends.entry(partition).or_default();
            *end = object.id.end.max(*end);
        }
    };
    bucket.for_each(&Folder::Topics.of(source), visit).await?;

    let topics = catalog.topics()?;
    let deleted = catalog.newest.get(&Key::Cluster).and_then(|found| found.entry.history.as_ref()?.deleted.as_ref());
    Ok(ends.into_iter().find_map(|(partition, end)| {
        let first = Some(restored.get(&partition).copied().unwrap_or(0)).filter(|first| *first < end)?;
        let name = match topics.iter().find(|topic| topic.id == partition.topic) {
            Some(topic) => topic.name.to_string(),
            None if deleted.is_none_or(|deleted| deleted.contains(&partition.topic)) => return None,
            None => partition.topic.to_string(),
        };
        Some(format!(
            "has records that were not restored, among the offsets {first} to {} of {name}/{}",
            end - 1,
            partition.partition
        ))
    }))
}
