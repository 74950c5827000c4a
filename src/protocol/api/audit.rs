//! The audit texts that are too long for their rows in the table of requests.

use crate::{api, limits, types::TopicId};

/// Looks up the names of the topics whose ids a request has.
pub struct TopicNames<'a>(pub &'a dyn Fn(TopicId) -> String);

impl TopicNames<'_> {
    pub(super) fn partition(&self, topic: TopicId, partition: u32) -> String {
        format!("partition {partition} of topic {}", self.0(topic))
    }

    pub(super) fn partitions(&self, partitions: &[(TopicId, u32)]) -> String {
        list(partitions.iter().map(|(topic, number)| format!("{}/{number}", self.0(*topic))))
    }

    pub(super) fn offsets(&self, offsets: &[api::CommitOffset]) -> String {
        list(offsets.iter().map(|commit| format!("{}/{}={}", self.0(commit.topic), commit.partition, commit.offset)))
    }

    pub(super) fn purge(&self, purge: &api::PurgeQueue) -> String {
        let verb = if purge.is_commit { "commit" } else { "purge" };
        let ranges = list(purge.ranges.iter().map(|(first, end)| format!("{first}..{end}")));
        format!("{verb} records of queue {} in {}: {ranges}", purge.group, self.partition(purge.topic, purge.partition))
    }
}

pub(super) fn moves(alter: &api::AlterMoves) -> String {
    let moves = alter.groups.as_ref().map_or("all".into(), |groups| groups.len().to_string());
    match alter.action {
        api::MoveAction::Cancel => format!("cancel {moves} moves"),
        api::MoveAction::Throttle(rate) => format!("throttle {moves} moves to {rate} bytes per second"),
    }
}

pub(super) fn throttle(set: &api::SetThrottle) -> String {
    match set.rate {
        Some(rate) => format!("set the catch-up throttle to {rate} bytes per second"),
        None => "reset the catch-up throttle".into(),
    }
}

pub(super) fn cluster_restore(restore: &api::RestoreCluster) -> Option<String> {
    match &restore.step {
        api::ClusterRestoreStep::List => None,
        api::ClusterRestoreStep::Restore(id) => Some(format!("restore cluster {id:016x} from the bucket")),
        api::ClusterRestoreStep::Drill(id) => Some(format!("restore cluster {id:016x} from the bucket, as a drill")),
        api::ClusterRestoreStep::RestoreTopic(id, topic, name) => {
            Some(format!("restore topic {topic} of cluster {id:016x} from the bucket as {name}"))
        }
        api::ClusterRestoreStep::TakeOverAndDiscard(id) => {
            Some(format!("take over the objects of cluster {id:016x}, and discard its newer records"))
        }
        api::ClusterRestoreStep::TakeOver(id) => Some(format!("take over the objects of cluster {id:016x}")),
    }
}

pub(super) fn closed_connections(close: &api::CloseConnections) -> String {
    let api::CloseConnections { user, client_id, host, protocol } = close;
    let fields = [("user", user), ("client id", client_id), ("host", host), ("protocol", protocol)];
    let given = fields.into_iter().filter_map(|(name, value)| Some(format!("{name} {:.255}", value.as_ref()?)));
    format!("close connections: {}", given.collect::<Vec<_>>().join(", "))
}

/// The URLs are left out: they have not been checked for secrets yet.
pub(super) fn mirror_change(change: &api::MirrorChange) -> &'static str {
    use api::{MirrorChange as C, PromotionMode as Mode};
    match change {
        C::Check(_) => "check",
        C::Create(_) => "create",
        C::Configure(_) => "alter",
        C::Pause => "pause",
        C::Resume => "resume",
        C::Delete(_) => "delete",
        C::Promote(it) if it.dry_run => "plan the promotion of",
        C::Promote(it) if it.mode == Mode::Forced => "force the promotion of",
        C::Promote(it) if it.mode == Mode::Switchover => "switch over",
        C::Promote(_) => "promote",
        C::Resync(_) => "resync topics of",
        C::Drain(_) => "drain the source of",
        C::Reopen(_) => "reopen the source of",
        C::Demote(_) => "reverse",
    }
}

/// Most items of a list in an entry.
const LISTED_MAX: usize = 100;

fn list(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().checked_sub(LISTED_MAX + 1).map(|count| format!("and {} more", count + 1));
    items.take(LISTED_MAX).chain(more).collect::<Vec<_>>().join(", ")
}

/// Describes the creation of a topic.
pub fn topic_creation(create: &api::CreateTopic) -> String {
    let counts = [("partitions", create.partitions), ("replication factor", create.replication_factor)];
    let counts = counts.into_iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{name} {count}"));
    let details: Vec<_> = counts.chain(create.settings.iter().map(|(name, value)| format!("{name}={value}"))).collect();
    let separator = if details.is_empty() { "" } else { ": " };
    format!("create topic {}{separator}{}", create.name, list(details.into_iter()))
}

/// Describes each change of a topic.
pub fn topic_change(alter: &api::AlterTopic) -> Vec<String> {
    let partitions = (alter.partitions > 0).then(|| format!("set partitions to {}", alter.partitions));
    let settings = alter.settings.iter().map(|(name, value)| match value {
        Some(value) => format!("set {name}={value}"),
        None => format!("unset {name}"),
    });
    let changes = partitions.into_iter().chain(settings).take(limits::SECURITY_CHANGES_MAX);
    changes.map(|change| format!("alter topic {}: {change}", alter.name)).collect()
}
