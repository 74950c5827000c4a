//! A client's identity, and the authorization of its requests.

use crate::{
    api::{Code, Kind, Message, MoveAction, Refused},
    types::{QUEUE_SETTING, QueueSpec},
};
use std::net::SocketAddr;

/// A permission that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// To see the cluster, its topics, offsets and consumer groups.
    Describe,
    /// To consume records, alone, in a consumer group or from a work queue.
    Read,
    /// To produce records.
    Write,
    /// To change shared state: topics, the offsets of entire consumer groups, leaderships, nodes, placement.
    Manage,
}

impl Permission {
    /// Returns the permission that a request of this kind requires; `None` for the handshake, and for responses, which
    /// are rejected as requests.
    pub const fn required_for(kind: Kind) -> Option<Self> {
        use Kind as K;
        match kind {
            K::Metadata | K::ClusterStatus | K::ListOffsets => Some(Self::Describe),
            K::DescribeHealth | K::SafeToStop | K::ListMoves => Some(Self::Describe),
            K::ReadClocks => Some(Self::Describe),
            K::Clocks => None,
            K::FindGroup | K::ListGroups | K::DescribeGroup | K::DescribeQueue => Some(Self::Describe),
            K::Fetch | K::Subscribe | K::Grant | K::Unsubscribe | K::Acquire | K::Settle | K::Renew => Some(Self::Read),
            K::Join | K::Heartbeat | K::Leave | K::Commit | K::Start => Some(Self::Read),
            K::Produce | K::InitProducer => Some(Self::Write),
            K::CreateTopic | K::AlterTopic | K::DeleteTopic | K::DeleteRecords | K::PurgeQueue => Some(Self::Manage),
            K::ResetGroup | K::DeleteGroup | K::DeleteOffsets | K::TransferLeader => Some(Self::Manage),
            K::PlanChange | K::ApplyChange | K::AlterMoves => Some(Self::Manage),
            K::RestoreRecords | K::RestoreQueue | K::RestoreOffsets | K::ValidateTopic => Some(Self::Manage),
            K::RecordsRestored => None,
            K::PlanRepair | K::Repair => Some(Self::Manage),
            K::RepairPlan => None,
            K::Hello | K::Welcome | K::Refused | K::Done | K::MetadataAnswer | K::ClusterStatusAnswer => None,
            K::Produced | K::ProducerReady | K::Fetched | K::Delivery | K::ListedOffsets | K::TopicCreated => None,
            K::GroupFound | K::Joined | K::HeartbeatAnswer | K::Committed | K::Started | K::GroupList => None,
            K::GroupDescription | K::Acquired | K::Settled | K::QueueDescription | K::Purged => None,
            K::HealthReport | K::StopVerdict | K::ChangePlan | K::ChangeAccepted | K::MoveList => None,
        }
    }
}

/// The client at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The client's address, or a note that the client runs in this process.
    pub address: String,
    /// The client's self-reported name.
    pub client: String,
    /// The name in the client's certificate, if it presented one.
    pub certificate: Option<String>,
    /// The address of the listener that the client connected to; `None` for a client in this process.
    pub listener: Option<SocketAddr>,
    /// Whether that listener accepts administrative requests.
    pub can_manage: bool,
}

impl Caller {
    /// Returns the caller for a client in this process, which has all permissions.
    pub fn in_process() -> Self {
        Self {
            address: "this process".into(),
            client: String::new(),
            certificate: None,
            listener: None,
            can_manage: true,
        }
    }

    /// Returns the caller for a listener's clients, before their address and names are known.
    pub fn for_listener(listener: SocketAddr, can_manage: bool) -> Self {
        Self { address: String::new(), listener: Some(listener), can_manage, ..Self::in_process() }
    }

    /// Whether the client has a permission. Admitted clients have all but [`Permission::Manage`], which depends on
    /// their listener.
    pub fn has_permission(&self, permission: Permission) -> bool {
        permission != Permission::Manage || self.can_manage
    }

    /// Checks that the client may make requests of this kind.
    pub fn check_permission(&self, kind: Kind) -> Result<(), Refused> {
        if Permission::required_for(kind).is_none_or(|permission| self.has_permission(permission)) {
            return Ok(());
        }

        let message = "administrative requests are disabled on this listener (manage = false in its config): \
                    use a listener that allows them, such as the admin listener";
        Err(Refused::new(Code::Denied, message))
    }

    /// Logs an administrative request with its sender.
    pub fn log_request(&self, request: &Message) {
        let certificate = self.certificate.as_deref().unwrap_or("none");
        let listener = self.listener.map(tracing::field::display);
        tracing::info!(
            operation = describe_request(request),
            address = self.address,
            client = self.client,
            certificate,
            listener,
            "administrative request"
        );
    }

    /// Logs the rejection of an administrative request.
    pub fn log_rejection(&self, kind: Kind, error: &Refused) {
        tracing::info!(
            ?kind,
            address = self.address,
            client = self.client,
            reason = error.message,
            "administrative request rejected"
        );
    }
}

/// Checks that the caller is authorized to make this request.
pub fn authorize(caller: &Caller, request: &Message) -> Result<(), Refused> {
    caller.check_permission(request.kind())?;

    // A work queue creates its dead-letter topic.
    let dead_letter = |name: &str, value: Option<&str>| {
        name.strip_prefix(QUEUE_SETTING).and(value)?.parse::<QueueSpec>().ok()?.dead_letter
    };
    let created_topics: Vec<_> = match request {
        Message::CreateTopic(it) => it
            .settings
            .iter()
            .filter_map(|(name, value)| dead_letter(name, Some(value)))
            .chain([it.name.clone()])
            .collect(),
        Message::AlterTopic(it) => {
            it.settings.iter().filter_map(|(name, value)| dead_letter(name, value.as_deref())).collect()
        }
        _ => return Ok(()),
    };

    let reserved = created_topics.iter().find(|topic| topic.is_reserved());
    reserved.map_or(Ok(()), |topic| Err(Refused::reserved("topic", topic.as_str())))
}

fn describe_request(request: &Message) -> String {
    match request {
        Message::CreateTopic(it) => format!("create topic {}", it.name),
        Message::AlterTopic(it) => format!("alter topic {}", it.name),
        Message::DeleteTopic(it) => format!("delete topic {}", it.name),
        Message::ResetGroup(it) => format!("reset offsets of consumer group {}", it.group),
        Message::DeleteGroup(it) => format!("delete consumer group {}", it.group),
        Message::PurgeQueue(it) => {
            format!("purge records of queue {} in partition {} of topic {}", it.group, it.partition, it.topic)
        }
        Message::DeleteRecords(it) => {
            format!("delete records before offset {} in partition {} of topic {}", it.offset, it.partition, it.topic)
        }
        Message::DeleteOffsets(it) => format!("delete offsets of consumer group {}", it.group),
        Message::TransferLeader(it) => {
            format!("transfer leadership of partition {} of topic {} to node {}", it.partition, it.topic, it.target)
        }
        Message::PlanChange(it) => format!("plan: {}", it.change),
        Message::ApplyChange(it) => format!("{} ({} moves)", it.change, it.moves.len()),
        Message::AlterMoves(it) => {
            let moves = it.groups.as_ref().map_or("all".into(), |groups| groups.len().to_string());
            match it.action {
                MoveAction::Cancel => format!("cancel {moves} moves"),
                MoveAction::Throttle(rate) => format!("throttle {moves} moves to {rate} bytes per second"),
            }
        }
        Message::Repair(it) => format!("repair with plan {:08x}", it.plan),
        other => format!("{:?}", other.kind()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api;

    fn caller(can_manage: bool) -> Caller {
        Caller { can_manage, ..Caller::in_process() }
    }

    #[test]
    fn client_without_admin_permission_can_read_metadata_but_cannot_delete_topics() {
        let name: crate::types::TopicName = "orders".parse().unwrap();
        let delete = Message::from(api::DeleteTopic { name, id: None });
        assert_eq!(authorize(&caller(true), &delete), Ok(()));
        assert_eq!(authorize(&caller(false), &delete).unwrap_err().code, Code::Denied);
        assert_eq!(authorize(&caller(false), &api::Metadata::default().into()), Ok(()));
        assert_eq!(authorize(&caller(false), &api::ClusterStatus {}.into()), Ok(()));
    }

    #[test]
    fn client_without_admin_permission_can_list_moves_but_cannot_change_them() {
        let change = api::ClusterChange::Rebalance;
        let requests: [Message; 3] = [
            api::PlanChange { change: change.clone(), allow_partial: false }.into(),
            api::ApplyChange { change, moves: Vec::new(), throttle: None }.into(),
            api::AlterMoves { groups: None, action: MoveAction::Cancel }.into(),
        ];
        for request in requests {
            assert_eq!(authorize(&caller(false), &request).unwrap_err().code, Code::Denied);
        }
        assert_eq!(authorize(&caller(false), &api::ListMoves::default().into()), Ok(()));
    }

    #[test]
    fn work_queue_cannot_use_a_reserved_name_for_its_dead_letter_topic() {
        let name: crate::types::TopicName = "orders".parse().unwrap();
        for (queue, is_allowed) in [("dead=__audit", true), ("dead=__highwater-audit", false)] {
            let settings = vec![("queue.billing".into(), Some(queue.into()))];
            let alter = api::AlterTopic { name: name.clone(), settings, partitions: 0 };
            let settings = vec![("queue.billing".into(), queue.into())];
            let create =
                api::CreateTopic { name: name.clone(), id: None, partitions: 1, replication_factor: 1, settings };
            for request in [Message::from(alter), create.into()] {
                assert_eq!(authorize(&caller(true), &request).is_ok(), is_allowed, "{request:?}");
            }
        }
    }
}
