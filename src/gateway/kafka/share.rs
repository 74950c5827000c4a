//! ShareFetch and ShareAcknowledge: a share consumer locks records, and says what became of them.

mod acknowledgements;
mod encode;
mod offsets;

use super::{
    client::{Client, Endpoint, to_broker_id, to_kafka_epoch},
    error::{ApiError, ErrorCode, ErrorScope},
    group_id,
    handler::{CloseReason, EncodedResponse, PendingResponse, RawRequest, RequestHandler, SimpleHandler},
    metering,
    wire::{
        ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest, StrBytes, Uuid, message,
        share_acknowledge_response as acknowledged, topic_uuid,
    },
};
use crate::pace::PollLoop;
use acknowledgements::AcknowledgementBatch;
use bytes::Bytes;
use futures_util::{FutureExt, future::join};
use highwater_broker::{
    operations::{AcquireResponse, ShareSession, ShareSessionError},
    runtime::BytePermit,
};
use highwater_protocol::{
    api::{Code, Lease, Refused},
    clock, limits,
    types::{NodeId, TopicId, TopicName, TopicPartition},
};
use std::{collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

/// Maximum number of open sessions that one connection has opened. A client opens one.
const SESSIONS_PER_CONNECTION_MAX: usize = 8;
/// The delay of a response that has nothing but errors, since clients fetch again at once.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// The first version in which locks can be renewed.
const RENEWAL_MIN_VERSION: i16 = 2;

/// What a response says about one partition.
#[derive(Default)]
struct PartitionResult {
    fetch_error: Option<ApiError>,
    acknowledge_error: Option<ApiError>,
    /// The leader and its epoch, if another node leads the partition.
    leader: Option<(NodeId, u64)>,
    records: Vec<Bytes>,
    locks: Vec<Lease>,
}

/// The results of a request that was accepted as a whole.
#[derive(Default)]
struct Results {
    lock_duration_ms: i32,
    partitions: BTreeMap<TopicPartition, PartitionResult>,
    permit: Option<BytePermit>,
}

impl PartitionResult {
    /// Maps an error to one of the few codes that clients expect for a partition, and notes the leader that it names.
    fn map_error(&mut self, error: Refused) -> ApiError {
        self.leader = error.leader.map(|leader| (leader, error.leader_epoch)).or(self.leader);
        let code = match error.code {
            Code::UnknownTopic => ErrorCode::UnknownTopicId,
            Code::UnknownPartition => ErrorCode::UnknownTopicOrPartition,
            Code::Denied => ErrorCode::TopicAuthorizationFailed,
            // The group's queue is being created.
            Code::UnknownGroup | Code::Offline => ErrorCode::NotLeaderOrFollower,
            code if code.is_retriable() => ErrorCode::NotLeaderOrFollower,
            Code::Internal => ErrorCode::from_broker(&error, super::error::ErrorScope::Partition),
            _ => ErrorCode::UnknownServerError,
        };
        ApiError(code, error.message)
    }

    fn kafka_leader(&self) -> (i32, i32) {
        self.leader.map_or((-1, -1), |(node, epoch)| (to_broker_id(node), to_kafka_epoch(epoch)))
    }
}

impl Results {
    /// Returns the endpoints of the leaders that the results name, and forgets the leaders that have none.
    fn leader_endpoints(&mut self, client: &Client) -> BTreeMap<NodeId, Endpoint> {
        if self.partitions.values().all(|result| result.leader.is_none()) {
            return BTreeMap::new();
        }
        let endpoints = client.live_brokers();
        self.partitions.values_mut().for_each(|it| _ = it.leader.take_if(|(node, _)| !endpoints.contains_key(node)));
        endpoints
    }

    fn by_topic(self) -> Vec<(Uuid, Vec<(i32, PartitionResult)>)> {
        let mut topics: Vec<(Uuid, Vec<_>)> = Vec::new();
        for (TopicPartition { topic, partition }, result) in self.partitions {
            let entry = (partition.cast_signed(), result);
            match topics.last_mut().filter(|(last, _)| *last == topic_uuid(topic)) {
                Some((_, partitions)) => partitions.push(entry),
                None => topics.push((topic_uuid(topic), vec![entry])),
            }
        }
        topics
    }

    fn add_records(&mut self, AcquireResponse { header, body, permit }: AcquireResponse) {
        self.permit = permit;
        let mut body = body.into_iter();
        for acquired in header.partitions {
            let partition = TopicPartition { topic: acquired.topic, partition: acquired.partition };
            let result = self.partitions.entry(partition).or_default();
            result.fetch_error = acquired.error.map(|error| result.map_error(error));
            result.locks = acquired.leases;

            let mut bytes_left = acquired.bytes as usize;
            while bytes_left > 0
                && let Some(chunk) = body.next()
            {
                bytes_left = bytes_left.saturating_sub(chunk.len());
                result.records.push(chunk);
            }
        }
    }
}

/// Lists the partitions of either request, each with its acknowledgement batches.
macro_rules! requested_partitions {
    ($topics:expr) => {{
        let mut partitions = Vec::new();
        for topic in $topics {
            for partition in topic.partitions {
                let batches = partition.acknowledgement_batches.into_iter();
                let batches = batches.map(|it| AcknowledgementBatch {
                    first: it.first_offset,
                    last: it.last_offset,
                    types: it.acknowledge_types,
                });
                partitions.push((to_partition(topic.topic_id, partition.partition_index), batches.collect::<Vec<_>>()));
            }
        }
        partitions
    }};
}

fn to_partition(topic: Uuid, index: i32) -> TopicPartition {
    TopicPartition { topic: TopicId(topic.to_bytes()), partition: index.cast_unsigned() }
}

impl RequestHandler for ShareFetchRequest {
    async fn start(client: &Rc<Client>, raw: RawRequest) -> PendingResponse {
        let client = client.clone();
        async move {
            let received = clock::now();
            let request = raw.decode::<Self>()?;
            let RawRequest { api_key, correlation_id, .. } = raw;
            // A fetch that waits for records holds no bytes of the pool.
            drop(raw);

            let (mut results, error) = split(fetch(&client, request).await);
            let partition_errors = results.partitions.values().flat_map(|it| [&it.fetch_error, &it.acknowledge_error]);
            let first_error = [&error].into_iter().chain(partition_errors).flatten().next();
            metering::record(&client, api_key, received, first_error.map(|error| error.0.into()));

            let permit = results.permit.take();
            let leaders = results.leader_endpoints(&client);
            let chunks =
                encode::encode_response(correlation_id, client.throttle_time_ms(api_key), error, results, &leaders)?;
            Ok::<_, CloseReason>(Some(EncodedResponse { chunks, permit }))
        }
        .boxed_local()
    }
}

fn split(result: Result<Results, ApiError>) -> (Results, Option<ApiError>) {
    result.map_or_else(|error| (Results::default(), Some(error)), |results| (results, None))
}

async fn fetch(client: &Client, request: ShareFetchRequest) -> Result<Results, ApiError> {
    let epoch = request.share_session_epoch;
    let partitions = requested_partitions!(request.topics);
    let limits = [request.max_records, request.max_bytes, request.max_wait_ms, request.min_bytes];
    if request.is_renew_ack && limits != [0; 4] {
        return Err(ApiError(ErrorCode::InvalidRequest, "a request that renews locks cannot fetch records".into()));
    }
    if epoch == ShareSession::OPEN && partitions.iter().any(|(_, batches)| !batches.is_empty()) {
        return Err(ApiError(ErrorCode::InvalidRequest, "a request that opens a session cannot acknowledge".into()));
    }

    let session = find_session(client, request.group_id, request.member_id, epoch)?;
    let added: Vec<_> = partitions.iter().map(|(partition, _)| *partition).collect();
    let mut removed = Vec::new();
    for topic in request.forgotten_topics_data {
        removed.extend(topic.partitions.iter().map(|index| to_partition(topic.topic_id, *index)));
    }
    session.update(&added, &removed).map_err(session_error)?;

    let [records_max, bytes_max, wait_ms, _] = limits.map(|limit| u32::try_from(limit).unwrap_or(0));
    let acquire = async {
        if epoch == ShareSession::CLOSE || records_max == 0 {
            return Ok(AcquireResponse::default());
        }
        let offsets_at = async |topic: &TopicName, time: i64| offsets::offsets_at(client, topic, time).await;
        let bytes_max = bytes_max.clamp(1, client.fetch_pace.borrow_mut().start_poll(PollLoop::Connection));
        client.broker.share_fetch(&session, (records_max, bytes_max, wait_ms), &offsets_at).await
    };
    // The acknowledgements are submitted first, and commit while the records are read.
    let acknowledge = acknowledge(client, &session, epoch, partitions, request.is_renew_ack);
    let (mut results, acquired) = join(acknowledge, acquire).await;

    let has_failed = match acquired {
        Ok(response) => {
            let has_failed = response.body.is_empty() && !response.header.partitions.is_empty();
            if !response.body.is_empty() {
                let bytes = response.body.iter().map(Bytes::len).sum();
                client.fetch_pace.borrow_mut().record_response(PollLoop::Connection, bytes);
            }
            results.add_records(response);
            has_failed
        }
        Err(error) => {
            tracing::debug!(error = error.message, "share fetch returns no records");
            true
        }
    };
    if has_failed {
        tokio::time::sleep(ERROR_BACKOFF.min(Duration::from_millis(wait_ms.into()))).await;
    }
    Ok(results)
}

impl SimpleHandler for ShareAcknowledgeRequest {
    async fn handle(self, client: &Client, version: i16) -> ShareAcknowledgeResponse {
        let epoch = self.share_session_epoch;
        let session = match epoch {
            ShareSession::OPEN => Err(session_error(ShareSessionError::InvalidEpoch)),
            _ => find_session(client, self.group_id, self.member_id, epoch),
        };
        let (mut results, error) = split(match session {
            Ok(session) => {
                Ok(acknowledge(client, &session, epoch, requested_partitions!(self.topics), self.is_renew_ack).await)
            }
            Err(error) => Err(error),
        });

        let node_endpoints = results.leader_endpoints(client).into_iter().map(|(node, Endpoint { host, port })| {
            message!(acknowledged::NodeEndpoint { node_id: to_broker_id(node), host, port, rack: None })
        });
        let partition = |(partition_index, result): (i32, PartitionResult)| {
            let (leader_id, leader_epoch) = result.kafka_leader();
            let current_leader = message!(acknowledged::LeaderIdAndEpoch { leader_id, leader_epoch });
            let (error_code, error_message) = ApiError::to_fields(result.acknowledge_error);
            message!(acknowledged::PartitionData { partition_index, error_code, error_message, current_leader })
        };
        let topic = |(topic_id, partitions): (Uuid, Vec<_>)| {
            let partitions = partitions.into_iter().map(partition).collect();
            message!(acknowledged::ShareAcknowledgeTopicResponse { topic_id, partitions })
        };

        let (error_code, error_message) = ApiError::to_fields(error);
        message!(ShareAcknowledgeResponse {
            error_code,
            error_message,
            acquisition_lock_timeout_ms: if version >= RENEWAL_MIN_VERSION { results.lock_duration_ms } else { 0 },
            node_endpoints: node_endpoints.collect(),
            responses: results.by_topic().into_iter().map(topic).collect(),
        })
    }
}

/// Applies a request's acknowledgements, and closes the session if it asks for that. Returns a result for each of its
/// partitions.
async fn acknowledge(
    client: &Client,
    session: &ShareSession,
    epoch: i32,
    partitions: Vec<(TopicPartition, Vec<AcknowledgementBatch>)>,
    is_renewal: bool,
) -> Results {
    let (lock_duration_ms, allows_renewal) = client.broker.share_lock_terms(session);
    let mut results = Results { lock_duration_ms: lock_duration_ms.cast_signed(), ..Results::default() };
    let mut valid = Vec::new();
    for (partition, batches) in partitions {
        let result = results.partitions.entry(partition).or_default();
        match acknowledgements::parse(&batches, is_renewal, allows_renewal) {
            Ok(ranges) if ranges.is_empty() => {}
            Ok(ranges) => valid.push((partition, ranges)),
            Err(error) => result.acknowledge_error = Some(error),
        }
    }

    for (partition, outcome) in client.broker.share_acknowledge(session, valid).await {
        let result = results.partitions.entry(partition).or_default();
        let not_locked = "the member does not hold the locks of these records; they are delivered again if necessary";
        match outcome {
            Ok(true) => {}
            Ok(false) => result.acknowledge_error = Some(ApiError(ErrorCode::InvalidRecordState, not_locked.into())),
            Err(error) => result.acknowledge_error = Some(result.map_error(error)),
        }
    }

    if epoch == ShareSession::CLOSE {
        session.close();
    }
    results
}

fn find_session(
    client: &Client,
    group: Option<StrBytes>,
    member: Option<StrBytes>,
    epoch: i32,
) -> Result<Arc<ShareSession>, ApiError> {
    let invalid = |message: &str| ApiError(ErrorCode::InvalidRequest, message.into());
    let group = group_id::parse(&group.unwrap_or_default()).map_err(|_| invalid("the group id is empty"))?;
    let member = member.filter(|id| (1..=limits::GROUP_CLIENT_ID_BYTES_MAX).contains(&id.len()));
    let member = member.ok_or_else(|| invalid("the member id is empty or too long"))?;

    let found = client.broker.share_session(&group, &member, epoch);
    let session = found.map_err(|error| match error.code {
        Code::Denied => ApiError::from_broker(error, ErrorScope::Group),
        // Clients take only the errors of sessions as temporary.
        _ => ApiError(ErrorCode::ShareSessionNotFound, error.message),
    })?;
    let session = session.map_err(session_error)?;

    if epoch == ShareSession::OPEN {
        let mut opened = client.share_sessions.borrow_mut();
        opened.retain(|other| !other.is_closed() && !Arc::ptr_eq(other, &session));
        if opened.len() >= SESSIONS_PER_CONNECTION_MAX {
            return Err(session_error(ShareSessionError::TooManySessions));
        }
        opened.push(session.clone());
    }
    Ok(session)
}

fn session_error(error: ShareSessionError) -> ApiError {
    let (code, message) = match error {
        ShareSessionError::NotFound => (ErrorCode::ShareSessionNotFound, "the member has no session here; open one"),
        ShareSessionError::InvalidEpoch => {
            (ErrorCode::InvalidShareSessionEpoch, "wrong session epoch; open a new session")
        }
        ShareSessionError::TooManySessions => (ErrorCode::ShareSessionLimitReached, "too many sessions; close some"),
        ShareSessionError::TooManyPartitions => (ErrorCode::InvalidRequest, "too many partitions; subscribe to fewer"),
    };
    ApiError(code, message.into())
}
