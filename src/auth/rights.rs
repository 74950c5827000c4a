//! A client's identity, and the authorisation of its requests.

use crate::{
    api::{Code, Kind, Message, Refused},
    limits::RESERVED_PREFIX,
};

/// The client at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The client's address, or a note that the client runs in this process.
    pub address: String,
    /// The name that the client gives itself.
    pub client: String,
    /// The name in the client's certificate, if it presented one.
    pub certificate: Option<String>,
    /// Whether the listener that the client connected to accepts administrative requests.
    pub manages: bool,
}

impl Caller {
    /// Returns the caller for a client in this process, which has all rights.
    pub fn in_process() -> Self {
        Self { address: "this process".into(), client: String::new(), certificate: None, manages: true }
    }

    /// Logs an administrative request with its sender.
    pub fn log(&self, request: &Message) {
        let what = describe(request);
        let certificate = self.certificate.as_deref().unwrap_or("none");
        tracing::info!(what, address = self.address, client = self.client, certificate, "administrative request");
    }

    /// Logs the refusal of an administrative request.
    pub fn log_refusal(&self, kind: Kind, refused: &Refused) {
        let why = &refused.message;
        tracing::info!(?kind, address = self.address, client = self.client, why, "administrative request refused");
    }
}

/// Whether a request changes shared state: topics, the offsets of whole groups, leaderships.
pub fn is_administrative(request: &Message) -> bool {
    use Message as M;
    match request {
        M::CreateTopic(_) | M::AlterTopic(_) | M::DeleteTopic(_) => true,
        M::ResetGroup(_) | M::DeleteGroup(_) | M::TransferLeader(_) | M::PurgeQueue(_) => true,
        M::DeleteRecords(_) | M::DeleteOffsets(_) => true,
        M::Metadata(_) | M::ClusterStatus(_) | M::ListGroups(_) | M::DescribeGroup(_) | M::ListOffsets(_) => false,
        M::Produce(_) | M::InitProducer(_) | M::Fetch(_) => false,
        M::Subscribe(_) | M::Grant(_) | M::Unsubscribe(_) => false,
        M::FindGroup(_) | M::Join(_) | M::Heartbeat(_) | M::Leave(_) | M::Commit(_) | M::Start(_) => false,
        M::Acquire(_) | M::Settle(_) | M::Renew(_) | M::DescribeQueue(_) => false,
        // No requests: they are refused as such.
        M::Hello(_) | M::Refused(_) | M::Welcome(_) | M::MetadataAnswer(_) | M::Produced(_) | M::Fetched(_) => false,
        M::ListedOffsets(_) | M::ProducerReady(_) | M::Delivery(_) | M::Done(_) | M::TopicCreated(_) => false,
        M::GroupFound(_) | M::Joined(_) | M::HeartbeatAnswer(_) | M::Committed(_) | M::GroupList(_) => false,
        M::GroupDescription(_) | M::ClusterStatusAnswer(_) | M::Started(_) => false,
        M::Acquired(_) | M::Settled(_) | M::QueueDescription(_) | M::Purged(_) => false,
    }
}

/// Checks that the caller is authorised to make this request.
pub fn allow(caller: &Caller, request: &Message) -> Result<(), Refused> {
    if is_administrative(request) && !caller.manages {
        let said = "this listener takes no administrative requests (manage = false in its config): \
                    use a listener that does, such as the one for administrators";
        return Err(Refused::new(Code::Denied, said));
    }
    match request {
        Message::CreateTopic(create) if create.name.as_str().starts_with(RESERVED_PREFIX) => {
            Err(Refused::reserved("topic", create.name.as_str()))
        }
        _ => Ok(()),
    }
}

fn describe(request: &Message) -> String {
    match request {
        Message::CreateTopic(it) => format!("create topic {}", it.name),
        Message::AlterTopic(it) => format!("alter topic {}", it.name),
        Message::DeleteTopic(it) => format!("delete topic {}", it.name),
        Message::ResetGroup(it) => format!("reset group {}", it.group),
        Message::DeleteGroup(it) => format!("delete group {}", it.group),
        Message::PurgeQueue(it) => {
            format!("purge records of queue {} in partition {} of topic {}", it.group, it.partition, it.topic)
        }
        Message::DeleteRecords(it) => {
            format!("delete records below {} of partition {} of topic {}", it.offset, it.partition, it.topic)
        }
        Message::DeleteOffsets(it) => format!("delete offsets of group {}", it.group),
        Message::TransferLeader(it) => {
            format!("lead partition {} of topic {} on node {}", it.partition, it.topic, it.to)
        }
        other => format!("{:?}", other.kind()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api;

    fn caller(manages: bool) -> Caller {
        Caller { manages, ..Caller::in_process() }
    }

    #[test]
    fn a_listener_without_administration_denies_it_and_nothing_else() {
        let name: crate::types::TopicName = "orders".parse().unwrap();
        let delete = Message::from(api::DeleteTopic { name, id: None });
        assert_eq!(allow(&caller(true), &delete), Ok(()));
        assert_eq!(allow(&caller(false), &delete).unwrap_err().code, Code::Denied);
        assert_eq!(allow(&caller(false), &api::Metadata::default().into()), Ok(()));
        assert_eq!(allow(&caller(false), &api::ClusterStatus {}.into()), Ok(()));
    }
}
