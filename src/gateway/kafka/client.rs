//! State shared by the requests of one Kafka connection.

use super::{
    apis,
    error::{ApiError, ErrorCode, ErrorScope},
    fetch::{follower::FollowerRedirects, session::FetchSession},
    group_id,
    handler::CloseReason,
    produce::sequences::SequenceTracker,
    redirect::Redirector,
    wire::{StrBytes, Uuid},
};
use crate::{Gateway, pace::ResponsePace};
use highwater_broker::{
    Broker,
    operations::{
        OFFSETS_TOPIC, OFFSETS_TOPIC_ID, ShareSession,
        classic::{GroupError, MemberIdentity},
    },
    runtime::{Env, Phase},
    security::auth::{Caller, Resource},
    session::Session,
};
use highwater_protocol::{
    api::{Code, ListOffsets, Message, OffsetQuery, OffsetResult, Refused, TopicMetadata},
    types::{NodeId, Position, TopicId, TopicName, TopicPartition, security::Operation},
};
use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// Timeout of a broker request about topics or consumer groups.
const BROKER_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest time that a connection waits for this node to learn the cluster's topics, which it does not know just after
/// its start.
pub(super) const METADATA_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// State of one Kafka connection, which its request handlers share.
pub(super) struct Client {
    pub(super) broker: Broker,
    pub(super) env: Env,
    gateway: Gateway,
    /// The share sessions that the connection has opened, and keeps alive.
    pub(super) share_sessions: Rc<RefCell<Vec<Arc<ShareSession>>>>,
    pub(super) sequences: Rc<RefCell<SequenceTracker>>,
    /// Absent while a fetch uses it.
    pub(super) fetch_session: Rc<Cell<Option<FetchSession>>>,
    /// Whether a fetch has checked the session's watched partitions with the rights of this login.
    pub(super) has_watched: Cell<bool>,
    pub(super) fetch_pace: RefCell<ResponsePace>,
    pub(super) redirector: Redirector,
    pub(super) follower_redirects: FollowerRedirects,
    /// The index of the Kafka listener that the client connected to. For other nodes, the client is given the listener
    /// with the same name.
    listener_index: usize,
    /// The actor that holds the connection's waiting fetches; started by the first fetch.
    session: OnceCell<Session>,
}

/// A node's host and port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) host: StrBytes,
    pub(super) port: i32,
}

fn parse_endpoints(addresses: BTreeMap<NodeId, String>) -> BTreeMap<NodeId, Endpoint> {
    let parse_endpoint = |(node, address): (NodeId, String)| {
        let (host, port) = address.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        Some((node, Endpoint { host: host.into(), port: port.parse().ok()? }))
    };
    addresses.into_iter().filter_map(parse_endpoint).collect()
}

impl Client {
    pub(super) fn new(broker: Broker, gateway: Gateway, listener_index: usize) -> Self {
        Self {
            fetch_pace: RefCell::new(ResponsePace::new(&broker.caller().address)),
            broker,
            env: gateway.0.env.clone(),
            gateway,
            share_sessions: Rc::default(),
            sequences: Rc::default(),
            fetch_session: Rc::default(),
            has_watched: Cell::new(false),
            redirector: Redirector::default(),
            follower_redirects: FollowerRedirects::default(),
            listener_index,
            session: OnceCell::new(),
        }
    }

    /// Returns the state for the requests that follow a re-authentication.
    pub(super) fn reauthenticated(&self, caller: Caller) -> Self {
        let mut client = Self::new(self.broker.for_caller(caller), self.gateway.clone(), self.listener_index);
        client.share_sessions = self.share_sessions.clone();
        client.sequences = self.sequences.clone();
        client.fetch_session = self.fetch_session.clone();
        client
    }

    /// Waits while the node catches up with a controller that it has just found. Meanwhile it may show nothing, and
    /// clients take a listing without their topics, or a topic's error in Metadata, as final.
    pub(super) async fn wait_until_caught_up(&self) -> Result<(), CloseReason> {
        if !self.broker.check_login().is_err_and(|error| error.code == Code::NotReady) {
            return Ok(());
        }
        let waited = Box::pin(tokio::time::timeout(METADATA_WAIT_TIMEOUT, self.broker.wait_for_metadata())).await;
        waited.map_err(|_| "timed out waiting for cluster metadata".into())
    }

    /// Waits until the node closes its connections.
    pub(super) async fn wait_until_closing(&self) {
        self.gateway.0.phases.wait_for(Phase::Closing).await;
    }

    /// Returns the time for which the client should pause after a request, because it has exceeded a quota.
    pub(super) fn throttle_time_ms(&self, api_key: i16) -> i32 {
        let pause = self.broker.meter().throttle_time(apis::kind_of(api_key));
        i32::try_from(pause.as_millis()).unwrap_or(i32::MAX)
    }

    /// Returns the connection's consumer session, starting it on first use.
    pub(super) fn session(&self) -> &Session {
        self.session.get_or_init(|| Session::start(self.broker.clone()))
    }

    /// Returns the consumer session, if a fetch has started it.
    pub(super) fn existing_session(&self) -> Option<&Session> {
        self.session.get()
    }

    /// Creates a native client with the caller's rights, for requests that other nodes serve.
    pub(super) fn routed(&self) -> highwater_client::Client {
        self.gateway.client_for(self.broker.caller().clone())
    }

    /// Describes the named topics, or all, including the internal topic of offsets.
    pub(super) fn describe_topics(&self, names: Option<&[TopicName]>) -> Vec<TopicMetadata> {
        let mut topics = self.broker.describe_topics(names);
        let is_requested = match names {
            Some(names) => names.iter().any(|name| name.as_str() == OFFSETS_TOPIC),
            None => self.broker.may(Operation::Describe, Resource::Topic(OFFSETS_TOPIC)),
        };
        // An earlier release may have created a real topic of that name.
        if is_requested && self.broker.topic_id(OFFSETS_TOPIC).is_none() {
            topics.extend(self.broker.offsets_topic());
        }
        topics
    }

    /// Whether a topic's name or id, of which a request sets one, is that of the internal topic of offsets.
    pub(super) fn is_offsets_topic(&self, name: &str, id: Uuid) -> bool {
        (name == OFFSETS_TOPIC || id.to_bytes() == OFFSETS_TOPIC_ID.0) && self.broker.topic_id(OFFSETS_TOPIC).is_none()
    }

    /// Checks that a partition of the internal topic of offsets exists, and that the client may use it.
    pub(super) fn check_offsets_partition(&self, operation: Operation, index: i32) -> Result<(), ErrorCode> {
        self.check(operation, Resource::Topic(OFFSETS_TOPIC)).map_err(|error| error.0)?;
        let partitions = self.broker.offsets_topic().map_or(0, |topic| topic.partitions.len());
        usize::try_from(index)
            .is_ok_and(|index| index < partitions)
            .then_some(())
            .ok_or(ErrorCode::UnknownTopicOrPartition)
    }

    /// Returns the endpoints of the reachable nodes that serve Kafka clients.
    pub(super) fn live_brokers(&self) -> BTreeMap<NodeId, Endpoint> {
        parse_endpoints(self.broker.kafka_addresses(self.listener_index))
    }

    /// Like `live_brokers`, but includes the nodes that were reachable within the broker session timeout.
    pub(super) fn recent_brokers(&self) -> BTreeMap<NodeId, Endpoint> {
        parse_endpoints(self.broker.recent_kafka_addresses(self.listener_index))
    }

    /// Sends a native request to the broker, with the same authorisation and logging as for native clients.
    pub(super) async fn call_broker(&self, message: impl Into<Message>) -> Result<Message, Refused> {
        let response =
            tokio::time::timeout(BROKER_REQUEST_TIMEOUT, self.broker.clone().handle_request(message.into())).await;
        response.unwrap_or_else(|_| Err(Refused::new(Code::TimedOut, "request timed out; try again")))
    }

    /// Authorises a native request without sending it, for a dry run.
    pub(super) fn authorize(&self, message: impl Into<Message>) -> Result<(), ApiError> {
        self.broker.authorize(&message.into()).map_err(ApiError::for_cluster)
    }

    /// Asks the broker whether the client may use a resource. A denial is logged.
    pub(super) fn check(&self, operation: Operation, resource: Resource<'_>) -> Result<(), ApiError> {
        let scope = match resource {
            Resource::Cluster => ErrorScope::Cluster,
            Resource::Group(_) => ErrorScope::Group,
            _ if matches!(operation, Operation::Alter | Operation::AlterConfigs) => ErrorScope::Cluster,
            _ => ErrorScope::Partition,
        };
        self.broker.check(operation, resource).map_err(|error| ApiError::from_broker(error, scope))
    }

    /// Finds a topic for an operation. A denial does not depend on whether the topic exists.
    pub(super) fn topic_by_name(&self, operation: Operation, name: &str) -> Result<TopicId, ApiError> {
        self.check(operation, Resource::Topic(name))?;
        self.broker.topic_id(name).ok_or_else(|| unknown_topic(ErrorCode::UnknownTopicOrPartition))
    }

    /// Finds a topic for an operation, by its id.
    pub(super) fn topic_by_id(&self, operation: Operation, id: Uuid) -> Result<TopicId, ApiError> {
        let id = TopicId(id.to_bytes());
        match self.check(operation, Resource::TopicId(id)) {
            Ok(()) if self.broker.topic_name(id).is_some() => Ok(id),
            Ok(()) | Err(ApiError(ErrorCode::UnknownTopicOrPartition, _)) => {
                Err(unknown_topic(ErrorCode::UnknownTopicId))
            }
            Err(error) => Err(error),
        }
    }

    /// Finds a topic for an operation, and pairs it with a partition's index.
    pub(super) fn resolve_partition(
        &self,
        operation: Operation,
        topic: &str,
        index: i32,
    ) -> Result<TopicPartition, ErrorCode> {
        let topic = self.topic_by_name(operation, topic).map_err(|error| error.0)?;
        Ok(TopicPartition { topic, partition: index.try_into().map_err(|_| ErrorCode::UnknownTopicOrPartition)? })
    }

    /// Finds a partition that exists, and that the client may see.
    pub(super) fn find_partition(&self, topic: &str, index: i32) -> Result<TopicPartition, ApiError> {
        let found = self.broker.topic_id(topic).zip(u32::try_from(index).ok());
        let found = found.map(|(topic, partition)| TopicPartition { topic, partition });
        let found = found.filter(|it| self.broker.has_partition(*it));
        found.ok_or_else(|| ApiError(ErrorCode::UnknownTopicOrPartition, "partition does not exist".into()))
    }

    /// Looks up a position in one partition that this node leads.
    pub(super) async fn list_offset(&self, at: TopicPartition, position: Position) -> Option<OffsetResult> {
        let query = OffsetQuery { topic: at.topic, partition: at.partition, position };
        self.broker.list_offsets(ListOffsets { partitions: vec![query] }).await.partitions.pop()
    }

    /// Generates a random UUID.
    pub(super) fn random_uuid(&self) -> uuid::Uuid {
        uuid::Builder::from_random_bytes(self.env.random_bytes()).into_uuid()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.existing_session().inspect(|session| session.close());
    }
}

fn unknown_topic(code: ErrorCode) -> ApiError {
    ApiError(code, "topic does not exist".into())
}

/// Builds the error for a response of the broker that does not belong to the request.
pub(super) fn unexpected_response(response: &Message) -> Refused {
    Refused::new(Code::Internal, format!("unexpected response {:?}: report this as a bug", response.kind()))
}

/// Builds the identity of the member that sends a consumer group request.
pub(super) fn member_identity(
    client: &Client,
    group: &str,
    member: &StrBytes,
    instance: Option<StrBytes>,
    generation: i32,
) -> Result<MemberIdentity, ErrorCode> {
    let group = group_id::parse(group).map_err(|_| ErrorCode::InvalidGroupId)?;
    client.check(Operation::Read, Resource::Group(group.as_str())).map_err(|error| error.0)?;
    if !client.broker.may_use_member_id(member) {
        // On this code a client whose certificate was replaced rejoins.
        return Err(ErrorCode::UnknownMemberId);
    }
    Ok(MemberIdentity {
        group,
        member: member.to_string(),
        instance_id: instance.map(StrBytes::into_string),
        generation,
    })
}

/// Converts the outcome of a consumer group request to Kafka's error code.
pub(super) fn group_error_code<T>(outcome: Result<Result<T, GroupError>, Refused>) -> ErrorCode {
    match outcome {
        Ok(Ok(_)) => ErrorCode::None,
        Ok(Err(error)) => ErrorCode::from(&error),
        Err(refused) => match ErrorCode::from_broker(&refused, ErrorScope::Group) {
            // The group has native members, so a Kafka client cannot be a member.
            ErrorCode::NonEmptyGroup => ErrorCode::UnknownMemberId,
            // A coordinator that is isolated from its peers may never become ready: its members must look for the new
            // one.
            ErrorCode::CoordinatorLoadInProgress => ErrorCode::NotCoordinator,
            code => code,
        },
    }
}

/// Converts a node's id to Kafka's type; −1 if it does not fit.
pub(super) fn to_broker_id(node: NodeId) -> i32 {
    i32::try_from(node.0).unwrap_or(-1)
}

/// Converts a leader epoch to Kafka's type; −1 if it does not fit.
pub(super) fn to_kafka_epoch(epoch: u64) -> i32 {
    i32::try_from(epoch).unwrap_or(-1)
}

/// Converts an offset to Kafka's signed type, saturating at `i64::MAX`.
pub(super) fn to_kafka_offset(offset: u64) -> i64 {
    i64::try_from(offset).unwrap_or(i64::MAX)
}
