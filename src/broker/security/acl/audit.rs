//! The audit log's entries for administrative requests: who has changed what, with the new values.

use crate::Broker;
use highwater_protocol::{
    api::{self, Message, MoveAction, Refused},
    limits,
    types::TopicId,
};

impl Broker {
    /// Runs an administrative request, and logs it with its outcome.
    pub(crate) async fn audited<T>(
        &self,
        operations: Vec<String>,
        run: impl Future<Output = Result<T, Refused>>,
    ) -> Result<T, Refused> {
        let mut pending = PendingAudit { broker: self, operations };
        let result = run.await;
        for operation in std::mem::take(&mut pending.operations) {
            self.audit.change(self.caller(), &operation, result.as_ref().map(drop));
        }
        result
    }

    /// Describes an administrative request, with one entry for each change of a setting or of the security state, since
    /// a long entry is truncated. A request that changes nothing has none.
    pub(crate) fn describe_request(&self, request: &Message) -> Vec<String> {
        let metadata = self.controller.metadata();
        let name = |id: TopicId| metadata.name_of(id).map_or_else(|| id.to_string(), ToString::to_string);
        let partition = |topic, partition: u32| format!("partition {partition} of topic {}", name(topic));
        let offsets = |offsets: &[api::CommitOffset]| {
            list(offsets.iter().map(|it| format!("{}/{}={}", name(it.topic), it.partition, it.offset)))
        };

        let description = match request {
            Message::PlanChange(_) | Message::PlanRepair(_) | Message::ValidateTopic(_) => return Vec::new(),
            Message::AlterSecurity(it) => {
                return it.changes.iter().take(limits::SECURITY_CHANGES_MAX).map(ToString::to_string).collect();
            }
            Message::AlterTopic(changes) | Message::PatchTopic(api::PatchTopic { changes }) => {
                return describe_topic_change(changes);
            }
            Message::CreateTopic(it) => describe_topic_creation(it),
            Message::DeleteTopic(it) => format!("delete topic {}", it.name),
            Message::ResetGroup(it) => {
                format!("reset offsets of consumer group {}: {}", it.group, offsets(&it.offsets))
            }
            Message::RestoreOffsets(it) => {
                format!("restore offsets of consumer group {}: {}", it.group, offsets(&it.offsets))
            }
            Message::RestoreQueue(it) => format!("restore queue {} in {}", it.group, partition(it.topic, it.partition)),
            Message::ConfigureGroup(it) => format!("change settings of consumer group {} to {}", it.group, it.settings),
            Message::DeleteGroup(it) => format!("delete consumer group {}", it.group),
            Message::PurgeQueue(it) => {
                let verb = if it.is_commit { "commit" } else { "purge" };
                let ranges = list(it.ranges.iter().map(|(first, end)| format!("{first}..{end}")));
                format!("{verb} records of queue {} in {}: {ranges}", it.group, partition(it.topic, it.partition))
            }
            Message::DeleteRecords(it) => {
                format!("delete records before offset {} in {}", it.offset, partition(it.topic, it.partition))
            }
            Message::DeleteOffsets(it) => {
                let partitions = list(it.partitions.iter().map(|(topic, number)| format!("{}/{number}", name(*topic))));
                format!("delete offsets of consumer group {}: {partitions}", it.group)
            }
            Message::TransferLeader(it) => {
                format!("transfer leadership of {} to node {}", partition(it.topic, it.partition), it.target)
            }
            Message::ApplyChange(it) => format!("{} ({} moves)", it.change, it.moves.len()),
            Message::AlterMoves(it) => {
                let moves = it.groups.as_ref().map_or("all".into(), |groups| groups.len().to_string());
                match it.action {
                    MoveAction::Cancel => format!("cancel {moves} moves"),
                    MoveAction::Throttle(rate) => format!("throttle {moves} moves to {rate} bytes per second"),
                }
            }
            // A mirror sends this every second.
            Message::MirrorOffsets(_) if self.caller().principal().is_system() => return Vec::new(),
            Message::AlterMirror(it) => format!("{} mirror {:.100}", describe_mirror_change(&it.change), it.name),
            Message::RestoreCluster(it) => match it.step {
                api::ClusterRestoreStep::List => return Vec::new(),
                api::ClusterRestoreStep::Restore(id) => format!("restore cluster {id:016x} from the bucket"),
                api::ClusterRestoreStep::TakeOver(id) => format!("take over the objects of cluster {id:016x}"),
            },
            Message::CloseConnections(it) => {
                let fields =
                    [("user", &it.user), ("client id", &it.client_id), ("host", &it.host), ("protocol", &it.protocol)];
                let given =
                    fields.into_iter().filter_map(|(name, value)| Some(format!("{name} {:.255}", value.as_ref()?)));
                format!("close connections: {}", given.collect::<Vec<_>>().join(", "))
            }
            Message::FinalizeUpgrade(_) => "finalize the upgrade".into(),
            Message::StartScrub(_) => "start a scrub".into(),
            Message::SetThrottle(it) => match it.rate {
                Some(rate) => format!("set the catch-up throttle to {rate} bytes per second"),
                None => "reset the catch-up throttle".into(),
            },
            Message::Repair(it) => format!("repair with plan {:08x}", it.plan),
            other => format!("{:?}", other.kind()),
        };
        vec![description]
    }
}

/// The URLs are left out: they have not been checked for secrets yet.
fn describe_mirror_change(change: &api::MirrorChange) -> &'static str {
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

pub(crate) fn describe_topic_creation(create: &api::CreateTopic) -> String {
    let counts = [("partitions", create.partitions), ("replication factor", create.replication_factor)];
    let counts = counts.into_iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{name} {count}"));
    let details: Vec<_> = counts.chain(create.settings.iter().map(|(name, value)| format!("{name}={value}"))).collect();
    let separator = if details.is_empty() { "" } else { ": " };
    format!("create topic {}{separator}{}", create.name, list(details.into_iter()))
}

pub(crate) fn describe_topic_change(alter: &api::AlterTopic) -> Vec<String> {
    let partitions = (alter.partitions > 0).then(|| format!("set partitions to {}", alter.partitions));
    let settings = alter.settings.iter().map(|(name, value)| match value {
        Some(value) => format!("set {name}={value}"),
        None => format!("unset {name}"),
    });
    let changes = partitions.into_iter().chain(settings).take(limits::SECURITY_CHANGES_MAX);
    changes.map(|change| format!("alter topic {}: {change}", alter.name)).collect()
}

/// Guard that logs a request which is cancelled while it runs: it may still take effect.
struct PendingAudit<'a> {
    broker: &'a Broker,
    operations: Vec<String>,
}

impl Drop for PendingAudit<'_> {
    fn drop(&mut self) {
        for operation in &self.operations {
            let operation = format!("{operation} (cancelled; it may have taken effect)");
            self.broker.audit.change(self.broker.caller(), &operation, Ok(()));
        }
    }
}
