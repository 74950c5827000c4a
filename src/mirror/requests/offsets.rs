//! What the offsets of the source's groups mean for a promotion.

use crate::{
    POLL_INTERVAL,
    coordinator::{Mirror, groups::CONCURRENT_GROUPS_MAX},
    error::{Error, Result, list},
    recovery_point::{Listing, Measurement, Needs},
    source::{Group, GroupOffset},
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use highwater_client::StateCopier;
use highwater_protocol::{api::MirroredTopic, clock, copy::Copier, limits::STATE_COPIES_SINCE, types::TopicName};
use std::time::Duration;

/// Longest time that the promotion of some topics waits for the others.
const RESULTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the results of the groups' work are copied, in whichever topic they are. Returns a blocker if they are not.
pub(super) async fn wait_for_results(mirror: &Mirror<'_>, groups: &[Group]) -> Result<Option<String>> {
    let read_at = clock::now();
    if !has_uncopied_offsets(mirror, groups).await {
        return Ok(None);
    }
    loop {
        let blocker = find_delays(mirror, read_at.elapsed()).await?;
        if blocker.is_none() || read_at.elapsed() >= RESULTS_TIMEOUT {
            return Ok(blocker);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn has_uncopied_offsets(mirror: &Mirror<'_>, groups: &[Group]) -> bool {
    let admin = mirror.node.client.admin();
    for Group { state, offsets, .. } in groups {
        for offsets in offsets.chunk_by(|a, b| a.topic == b.topic) {
            let Ok(topic) = offsets[0].topic.parse::<TopicName>() else { continue };
            let own = admin.committed(&state.name, &topic).await.unwrap_or_default();
            if offsets.iter().any(|at_source| own.get(&at_source.partition) < Some(&at_source.offset)) {
                return true;
            }
        }
    }
    false
}

/// Returns a blocker that names the partitions whose copies are older than `age`, if there are any.
pub(super) async fn find_delays(mirror: &Mirror<'_>, age: Duration) -> Result<Option<String>> {
    let older = Measurement::take(mirror, Needs::Outcomes, &mut Listing::default()).await?.older_than(age);
    Ok((!older.is_empty()).then(|| {
        format!(
            "group offsets, job states and deletions are held back until their results are copied; wait for: {older}"
        )
    }))
}

/// Returns a blocker that names the groups whose copies have a start position that cannot be corrected yet. Their members
/// could not join, and a former primary would take the wrong position over.
pub(super) async fn find_wrong_starts(mirror: &Mirror<'_>, groups: &[Group]) -> Result<Option<String>> {
    if mirror.node.service.controller.feature_level() >= STATE_COPIES_SINCE {
        return Ok(None);
    }

    let admin = mirror.node.client.admin();
    let copier = StateCopier(&admin, Copier::Mirror);
    let copied = groups.iter().filter(|group| group.state.start.is_some() && !group.offsets.is_empty());
    let compare = async |Group { state, .. }: &Group| {
        let own = copier.export_group(state.name.clone()).await;
        let own = own.map_err(|error| Error::local(format!("group {}: {error}", state.name)))?;
        Ok::<_, Error>((own.start.is_some() && own.start != state.start).then_some(own.name))
    };
    let compared: Vec<_> = stream::iter(copied).map(compare).buffered(CONCURRENT_GROUPS_MAX).try_collect().await?;

    let wrong = list(compared.iter().flatten());
    Ok((!wrong.is_empty()).then(|| {
        format!(
            "these groups have another start position here than at the source; run `highwater cluster \
             finalize-upgrade` on this cluster, so that the mirror can correct it: {wrong}"
        )
    }))
}

/// Names the groups that have unread records in topics with a size limit. Kafka exceeds that by up to a whole segment.
pub(super) fn size_limit_note(mirror: &Mirror<'_>, groups: &[Group], topics: &[MirroredTopic]) -> Option<String> {
    let metadata = mirror.node.metadata();
    let is_at_risk = |GroupOffset { topic, partition, offset, .. }: &GroupOffset| {
        let settings = &metadata.topics.get(topic.as_str())?.settings;
        settings.retention_bytes(None).filter(|_| settings.cleanup_policy().deletes)?;
        let partitions = &topics.iter().find(|copy| copy.name == *topic)?.partitions;
        Some(*offset < partitions.get(*partition as usize)?.end)
    };
    let lagging = groups.iter().filter(|_| mirror.source.as_highwater().is_none()).filter_map(|group| {
        let unread = group.offsets.iter().find(|offset| is_at_risk(offset) == Some(true))?;
        Some(format!("{} in {}", group.state.name, unread.topic))
    });

    let lagging = list(lagging);
    (!lagging.is_empty()).then(|| {
        format!(
            "Kafka keeps up to a segment more than retention.bytes, and the promotion deletes that excess; unless these \
             groups lag by less than the limit, raise it in Kafka first: {lagging}"
        )
    })
}
