//! Checks that the nodes of a cluster share their bucket and their keys. Each stores a marker, and reads the others'.
//!
//! **Invariant:** a node writes records and deletes objects only after it has read the markers of most nodes. So a
//! wrong URL, or a directory that is not shared, cannot split a partition's archive.

use crate::{
    BucketError, POLL_INTERVAL, Service,
    bucket::if_readable,
    format::names::{self, Folder},
    health::Reporter,
    lineage::{Ancestry, Descent, taken_over},
};
use highwater_broker::{controller::machine::GroupPurpose, partition::Role};
use highwater_protocol::{clock, types::NodeId};
use highwater_util::{Backoff, retry};
use std::{collections::BTreeSet, time::Duration};

const RETRY_BACKOFF: Backoff = Backoff::constant(Duration::from_secs(5));
/// The time after which a missing marker is a problem.
const MARKER_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest time for which the first node to register waits for its replicas.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until the cluster has a tiered topic, or has had one.
pub(crate) async fn wait_until_used(service: &Service, cluster: u64) {
    if service.metadata().cluster_id != Some(cluster) {
        return;
    }

    let mut versions = service.controller.watch_metadata_version();
    let has_topics = async {
        // A restored topic may have objects without being tiered.
        let has_objects = || service.partitions.all().values().any(|handle| handle.archive().is_some());
        while !service.metadata().has_tiered_topic() && !has_objects() {
            if versions.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // The objects of deleted topics may be left. This request also shows a wrong config before it matters.
    let has_markers = async {
        let folder = Folder::Nodes.of(cluster);
        if retry(RETRY_BACKOFF, |_| true, || service.bucket().list(&folder))
            .await
            .is_ok_and(|markers| markers.is_empty())
        {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        () = has_topics => {}
        () = has_markers => {}
    }
}

/// Registers this node, and then watches for nodes that have not, for as long as the node runs.
pub(crate) async fn run(service: &Service, cluster: u64) {
    let bucket = service.bucket();
    let register = || async {
        // The bucket reports failed requests itself.
        let Some(problem) = write_marker(service, cluster).await.map_err(drop)? else { return Ok(()) };
        bucket.findings().set(Reporter::Registration, Some(problem));
        Err(())
    };
    let _ = retry(RETRY_BACKOFF, |()| true, register).await;

    let mut registered = BTreeSet::from([service.controller.node()]);
    let mut complete_at = clock::now();
    loop {
        let nodes: BTreeSet<_> = service.metadata().nodes.keys().copied().collect();
        let live = service.peer_client.live_peers();
        let is_awaited =
            |node: &&NodeId| !bucket.is_registered() || (service.leads_controller() && live.contains(node));
        let mut is_listed = true;
        if nodes.difference(&registered).any(|node| is_awaited(&node)) {
            is_listed = read_markers(service, cluster, &mut registered).await.is_ok();
        }
        if 2 * nodes.intersection(&registered).count() > nodes.len() {
            bucket.set_registered(cluster);
        }

        let missing: Vec<_> = nodes.difference(&registered).filter(is_awaited).map(ToString::to_string).collect();
        if missing.is_empty() {
            complete_at = clock::now();
        }
        let is_overdue = complete_at.elapsed() >= MARKER_TIMEOUT;
        let problem = (is_overdue && is_listed).then(|| {
            let outcome = if bucket.is_registered() { "they archive nothing" } else { "this node archives nothing" };
            format!(
                "the bucket has no readable marker of these nodes: {}; {outcome} until they run with the same \
                 [archive] section and keys, and a directory is shared",
                missing.join(", ")
            )
        });
        bucket.findings().set(Reporter::Registration, problem);
        tokio::time::sleep(if is_overdue { RETRY_BACKOFF.peek() } else { POLL_INTERVAL }).await;
    }
}

/// Returns the name of this node's marker.
pub(crate) fn marker_name(service: &Service, cluster: u64) -> String {
    Folder::Nodes.name(cluster, &[service.controller.node().0.into()])
}

/// Stores this node's marker, or returns why the node must leave the bucket alone.
async fn write_marker(service: &Service, cluster: u64) -> Result<Option<String>, BucketError> {
    let bucket = service.bucket();
    if let Some(problem) = taken_over(bucket, cluster).await? {
        return Ok(Some(problem));
    }

    let name = marker_name(service, cluster);
    let markers = bucket.list(&Folder::Nodes.of(cluster)).await?;
    let former: Vec<_> = service.metadata().archive_ids().skip_while(|id| *id != cluster).skip(1).collect();
    // A fork begins without markers, but those of the former id show that this is the right bucket.
    let is_new_fork = match former.first() {
        Some(former) if markers.is_empty() => !bucket.list(&Folder::Nodes.of(*former)).await?.is_empty(),
        _ => false,
    };
    if markers.is_empty()
        && (has_stored_objects(service, cluster).await || (!is_new_fork && has_closed_replicas(service)))
    {
        return Ok(Some(
            "this node archives nothing, because the bucket lacks the cluster's objects; check archive.url and that a \
             directory is mounted, or run `highwater topic delete-records` for all archived records"
                .into(),
        ));
    }
    if let Some(earlier) = markers.iter().find(|marker| marker.name == name)
        && let Err(error) = bucket.get_value::<String>(earlier).await
    {
        let BucketError::Unreadable { .. } = error else { return Err(error) };
        return Ok(Some(format!(
            "this node archives nothing, because its marker cannot be read: {error}; keep the former key in \
             archive.key_file, or else delete the marker"
        )));
    }
    Ancestry::record(bucket, cluster, &former, Descent::Fork).await?;
    bucket.put_value(name.clone(), &service.cluster_name).await?;
    bucket.set_marker(name);
    Ok(None)
}

/// Whether a partition on this node lists an object that this cluster has written.
async fn has_stored_objects(service: &Service, cluster: u64) -> bool {
    // After a start, the replicas have yet to apply the entries that list their objects.
    let has_replayed = |partition| {
        let watermarks = service.partitions.find(partition).map(|handle| handle.watermarks());
        watermarks.is_some_and(|it| it.ready || (it.role != Role::Leader && it.leader.is_some()))
    };
    let (metadata, deadline) = (service.metadata(), clock::now() + service.controller.delays().extend(REPLAY_TIMEOUT));
    for (_, placement, _) in metadata.hosted_by(service.controller.node()) {
        let GroupPurpose::Partition(partition) = placement.purpose else { continue };
        while !metadata.is_recoverable(partition.topic) && !has_replayed(partition) && clock::now() < deadline {
            tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
        }
    }

    let hosted = service.partitions.all();
    let mut archives = hosted.values().filter_map(|handle| handle.archive());
    archives.any(|archive| archive.objects().iter().any(|object| object.id.cluster == cluster && object.bytes > 0))
}

/// Whether a tiered partition on this node cannot open, and so may list objects.
fn has_closed_replicas(service: &Service) -> bool {
    let metadata = service.metadata();
    let problems = service.controller.replica_health().problems_of(service.controller.node());
    problems.keys().filter_map(|group| metadata.groups.get(group)).any(|placement| {
        matches!(placement.purpose, GroupPurpose::Partition(partition) if metadata.tiering_of(partition.topic).is_some())
    })
}

/// Markers from before a fork count too, since a repair may have left only a minority of the nodes.
async fn read_markers(service: &Service, cluster: u64, registered: &mut BTreeSet<NodeId>) -> Result<(), BucketError> {
    let (metadata, mut markers) = (service.metadata(), Vec::new());
    for id in metadata.archive_ids().skip_while(|id| *id != cluster) {
        markers.extend(service.bucket().list(&Folder::Nodes.of(id)).await?);
    }
    for marker in markers {
        let node = names::parse_numbers(&marker.name).and_then(|[node]| u32::try_from(node).ok()).map(NodeId);
        let Some(node) = node.filter(|node| !registered.contains(node)) else { continue };
        if if_readable(service.bucket().get_value::<String>(&marker).await)?.is_some() {
            registered.insert(node);
        }
    }
    Ok(())
}
