//! Sets aside a topic that differs from its source. The records that only it has stay in `NAME.unmirrored`, and the
//! next round of `topics` copies the topic anew.

use super::Mirror;
use crate::{
    Node,
    error::{Error, Result},
    status::{self, Outcome},
};
use highwater_broker::controller::machine::{Detached, MirrorEdit};
use highwater_protocol::{
    api::{MirroredPartition, MirroredTopic},
    types::{NAME_BYTES_MAX, TopicId, TopicName},
};

/// The age of the last fetch up to which the source is taken to have a partition's records.
const CURRENT_MS: u64 = 5_000;

/// Sets aside each topic of a former primary that took records after its mirror's last fetch.
pub(super) async fn after_failover(mirror: &Mirror<'_>) -> Result<Outcome> {
    let metadata = mirror.node.metadata();
    let has_problems = |node| !mirror.node.service.controller.replica_health().mirror_problems_of(node).is_empty();
    let former: Vec<_> = metadata.mirrors.attached_to(mirror.name).filter(|(_, linked)| linked.was_primary).collect();
    if !former.is_empty() && metadata.nodes.keys().copied().any(has_problems) {
        let status = status::gather(mirror.node, mirror.name).await?;
        for (id, name) in former.iter().filter_map(|(id, _)| Some((*id, metadata.name_of(*id)?))) {
            let is_compared = |it: &MirroredPartition| it.diverged_at.is_some() || it.fetched_ms_ago.is_some();
            let is_due = |topic: &&MirroredTopic| {
                topic.is_complete() && topic.partitions.iter().all(is_compared) && has_diverged(topic)
            };
            if let Some(topic) = status.topics.iter().find(|topic| topic.name == name.as_str()).filter(is_due) {
                set_aside(mirror.node, mirror.name, id, topic).await?;
            }
        }
    }

    let side_topics =
        metadata.mirrors.topics_of(mirror.name).filter(|(_, it)| matches!(it.detached, Some(Detached::SetAside(_))));
    let notes = side_topics.filter_map(|(id, _)| metadata.name_of(id));
    let notes =
        notes.map(|name| format!("topic {name} holds records that the source lacks; recover them, then delete it"));
    Ok(Outcome { problems: Vec::new(), notes: notes.collect() })
}

fn has_diverged(topic: &MirroredTopic) -> bool {
    topic.partitions.iter().any(|partition| partition.diverged_at.is_some())
}

/// Renames a topic whose partitions have all reported. Returns its new name.
pub(crate) async fn set_aside(node: &Node, mirror: &str, id: TopicId, topic: &MirroredTopic) -> Result<TopicName> {
    // A partition keeps everything unless the source is known to have its records.
    let is_current =
        |it: &MirroredPartition| it.fetched_ms_ago.is_some_and(|ms| ms <= CURRENT_MS) && it.problem.is_none();
    let start = |partition: &MirroredPartition| match partition.diverged_at {
        Some(offset) => offset,
        None if has_diverged(topic) && is_current(partition) => partition.end,
        None => 0,
    };

    let metadata = node.metadata();
    let name = |number: u32| {
        let suffix = if number == 1 { ".unmirrored".into() } else { format!(".unmirrored-{number}") };
        format!("{:.*}{suffix}", NAME_BYTES_MAX - suffix.len(), topic.name).parse::<TopicName>()
    };
    let free = (1..).map(name).find(|name| !name.as_ref().is_ok_and(|name| metadata.topics.contains_key(name)));
    let new_name = free.expect("the numbers do not end").map_err(|error| Error::Invalid(error.to_string()))?;

    node.edit(mirror, MirrorEdit::SetAside(id, new_name.clone(), topic.partitions.iter().map(start).collect())).await?;
    tracing::warn!(mirror, topic = %topic.name, side_topic = %new_name, "topic differs from its source, and is copied again");
    Ok(new_name)
}
