//! Makes a topic that differs from its source equal again, and keeps the records that only it has.
//!
//! 1. One command renames the topic to `NAME.unmirrored`, the *side topic*, and creates its successor.
//! 2. The successor copies the records that the side topic shares with the source, within this cluster.
//! 3. It takes over the groups' offsets, and follows the source. The side topic drops what the successor has.

use super::{Mirror, own_offsets, topics::avoided_nodes};
use crate::{
    Node,
    error::{Error, Result},
    source::Topic,
    status::{self, Outcome},
};
use highwater_broker::controller::machine::{Detached, LinkedTopic, MirrorEdit, Rejoin, SharedHistory};
use highwater_protocol::{
    api::{MirroredPartition, MirroredTopic},
    types::{NAME_BYTES_MAX, TopicId, TopicName},
};
use std::time::Duration;

/// The age of the last fetch up to which the source is taken to have a partition's records.
const CURRENT_MS: u64 = 5_000;
/// Interval at which the successors are checked for their shared records.
const FINISH_INTERVAL: Duration = Duration::from_millis(500);

/// Sets aside each topic of a former primary that took records after its mirror's last fetch.
pub(super) async fn after_failover(mirror: &Mirror<'_>) -> Result<Outcome> {
    let metadata = mirror.node.metadata();
    let has_problems = |node| !mirror.node.service.controller.replica_health().mirror_problems_of(node).is_empty();
    let is_former = |(_, linked): &(TopicId, &LinkedTopic)| linked.was_primary && linked.history.is_none();
    let former: Vec<_> = metadata.mirrors.attached_to(mirror.name).filter(is_former).collect();
    if !former.is_empty() && metadata.nodes.keys().copied().any(has_problems) {
        let status = status::gather(mirror.node, mirror.name).await?;
        for (id, linked) in former {
            let Some(name) = metadata.name_of(id) else { continue };
            let Some(topic) = status.topics.iter().find(|topic| topic.name == name.as_str()) else { continue };
            if is_due(mirror, name, linked, topic).await? {
                set_aside(mirror, id, topic, shared_ends(topic)).await?;
            }
        }
    }

    let histories = metadata.mirrors.topics_of(mirror.name).filter_map(|(_, linked)| linked.history.as_ref());
    let in_use: Vec<_> = histories.map(|history| history.side_topic).collect();
    let mut notes = Vec::new();
    for (id, linked) in metadata.mirrors.topics_of(mirror.name) {
        let Some(name) = metadata.name_of(id) else { continue };
        if linked.history.is_some() {
            notes.push(format!("topic {name} is copying its history from its side topic, and then follows the source"));
        } else if matches!(linked.detached, Some(Detached::SetAside(_))) && !in_use.contains(&id) {
            notes.push(format!("topic {name} holds records that the source lacks; recover them, then delete it"));
        }
    }
    Ok(Outcome { problems: Vec::new(), notes })
}

/// Whether the topic of a former primary is known to differ, and in which partitions.
async fn is_due(mirror: &Mirror<'_>, name: &TopicName, linked: &LinkedTopic, topic: &MirroredTopic) -> Result<bool> {
    if linked.source_id == TopicId::default() {
        // The source lacked the topic at its promotion, and may have created its own since.
        let at_source = mirror.source.topics(Some(vec![name.clone()])).await?;
        return Ok(at_source.iter().any(|topic| topic.name == name.as_str()));
    }
    Ok(topic.is_complete() && are_compared(&topic.partitions) && has_diverged(topic))
}

/// A fetch from before an outage of the source does not count, or the side topic would keep that whole partition.
fn are_compared(partitions: &[MirroredPartition]) -> bool {
    partitions.iter().all(|it| it.diverged_at.is_some() || has_fetched_recently(it))
}

fn has_fetched_recently(partition: &MirroredPartition) -> bool {
    partition.fetched_ms_ago.is_some_and(|ms| ms <= CURRENT_MS)
}

fn has_diverged(topic: &MirroredTopic) -> bool {
    topic.partitions.iter().any(|partition| partition.diverged_at.is_some())
}

/// Returns, for each partition, the offset below which the source is known to have the same records.
pub(crate) fn shared_ends(topic: &MirroredTopic) -> Vec<u64> {
    let is_current = |it: &MirroredPartition| has_fetched_recently(it) && it.problem.is_none();
    let end = |partition: &MirroredPartition| match partition.diverged_at {
        Some(offset) => offset,
        None if has_diverged(topic) && is_current(partition) => partition.end,
        None => 0,
    };
    if topic.is_complete() { topic.partitions.iter().map(end).collect() } else { Vec::new() }
}

/// Renames a topic, whose partitions share the records below `ends` with the source. Returns its new name.
pub(crate) async fn set_aside(
    mirror: &Mirror<'_>,
    id: TopicId,
    topic: &MirroredTopic,
    ends: Vec<u64>,
) -> Result<TopicName> {
    let node = mirror.node;
    let name: TopicName = topic.name.parse().map_err(Error::local)?;
    let at_source = mirror.source.topics(Some(vec![name])).await?.into_iter().find(|own| own.name == topic.name);

    let metadata = node.metadata();
    let name = |number: u32| {
        let suffix = if number == 1 { ".unmirrored".into() } else { format!(".unmirrored-{number}") };
        format!("{:.*}{suffix}", NAME_BYTES_MAX - suffix.len(), topic.name).parse::<TopicName>()
    };
    let free = (1..).map(name).find(|name| !name.as_ref().is_ok_and(|name| metadata.topics.contains_key(name)));
    let side_name = free.expect("the numbers do not end").map_err(|error| Error::Invalid(error.to_string()))?;

    let is_copied = |own: &Topic| own.error.is_none() && !mirror.link.config.excludes(&own.name);
    let edit = match at_source.filter(|own| is_copied(own) && node.can_rejoin()) {
        Some(at_source) => {
            let is_same = metadata.mirrors.topics.get(&id).is_some_and(|linked| linked.source_id == at_source.id);
            MirrorEdit::Rejoin(Rejoin {
                history: SharedHistory { side_topic: id, ends: if is_same { ends } else { Vec::new() } },
                side_name: side_name.clone(),
                id: TopicId(node.service.env.random_bytes()),
                source_id: at_source.id,
                partitions: u32::try_from(at_source.leaders.len()).unwrap_or(u32::MAX),
                avoid: avoided_nodes(mirror, metadata.topic(id).map_or(1, |own| own.replication_factor)),
            })
        }
        // Without a successor, the side topic keeps everything.
        None => MirrorEdit::SetAside(id, side_name.clone(), Vec::new()),
    };
    node.edit(mirror.name, edit).await?;
    tracing::warn!(mirror = mirror.name, topic = %topic.name, side_topic = %side_name, "topic differs from its source");
    Ok(side_name)
}

/// Takes the last step for each successor, whatever the state of its mirror, and without the source. Never returns.
pub(super) async fn finish_rejoins(node: &Node) {
    let controller = &node.service.controller;
    let round = async || {
        let metadata = node.metadata();
        let mut result = Ok(());
        if controller.leader() == Some(controller.node()) {
            for name in metadata.mirrors.links.keys() {
                result = result.and(finish_rejoins_of(node, name).await);
            }
        }
        result
    };
    controller.background().periodic("copy the history of mirrored topics", FINISH_INTERVAL, round).await;
}

async fn finish_rejoins_of(node: &Node, mirror: &str) -> Result<()> {
    let metadata = node.metadata();
    let successors = metadata.mirrors.topics_of(mirror).filter_map(|(id, linked)| Some((id, linked.history.as_ref()?)));
    let successors: Vec<_> = successors.collect();
    if successors.is_empty() {
        return Ok(());
    }

    let status = status::gather(node, mirror).await?;
    for (id, history) in successors {
        let topic =
            metadata.name_of(id).and_then(|name| status.topics.iter().find(|topic| topic.name == name.as_str()));
        let Some(topic) = topic.filter(|topic| topic.is_complete()) else { continue };
        let starts: Option<Vec<_>> = topic.partitions.iter().map(|partition| partition.recovered_to).collect();
        let Some(starts) = starts else { continue };

        own_offsets::carry_over(node, history.side_topic, id, &starts).await?;
        node.edit(mirror, MirrorEdit::HistoryCopied(id, starts)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::construct;

    #[test]
    fn topic_is_set_aside_only_when_its_other_partitions_have_reached_the_source_again() {
        let diverged = construct!(MirroredPartition { diverged_at: Some(5), ..MirroredPartition::default() });
        for (fetched_ms_ago, expected) in [(None, false), (Some(CURRENT_MS + 1), false), (Some(CURRENT_MS), true)] {
            let other = construct!(MirroredPartition { fetched_ms_ago, ..MirroredPartition::default() });
            assert_eq!(are_compared(&[diverged.clone(), other]), expected, "{fetched_ms_ago:?}");
        }
    }
}
