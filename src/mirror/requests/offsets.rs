//! What the offsets of the source's groups mean for a promotion.

use crate::{
    POLL_INTERVAL,
    coordinator::Mirror,
    error::{Result, list},
    recovery_point::{Listing, Measurement, Needs},
    source::{Group, GroupOffset},
};
use highwater_protocol::{api::MirroredTopic, clock, types::TopicName};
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
