//! Fetch: a long poll over the partitions of a request, or those of a session that have news. Records are sent as slices
//! of the log, so their framing is encoded by hand.

mod aborted;
pub(super) mod encode;
pub(super) mod follower;
mod offsets_topic;
mod position;
pub(super) mod session;

use super::{
    client::{Client, to_broker_id, to_kafka_epoch, to_kafka_offset},
    error::{ErrorCode, ErrorScope},
    handler::{CloseReason, EncodedResponse, PendingResponse, RawRequest, RequestHandler},
    metering,
    offset_for_leader_epoch::end_of_epoch,
    wire::{FetchRequest, StrBytes, Uuid, fetch_request::FetchPartition},
};
use crate::pace::PollLoop;
use bytes::Bytes;
use encode::{FetchPartitionData, FetchTopicData};
use futures_util::FutureExt;
use highwater_broker::runtime::{BytePermit, ReplySlot};
use highwater_protocol::{
    api::{self, Code, Refused},
    clock,
    types::{NodeId, Position, TopicId, TopicPartition, security::Operation},
};
use offsets_topic::OffsetsPartitions;
use session::FetchSession;
use std::{collections::BTreeMap, rc::Rc, time::Duration};

/// The first version that names topics by their ids.
const TOPIC_ID_MIN_VERSION: i16 = 13;
/// Kafka's isolation level of consumers that read only committed records.
pub(super) const READ_COMMITTED: i8 = 1;
/// Id of the request stream under which all fetches enter the consumer session: a Kafka connection has only one such
/// stream.
const STREAM_ID: u64 = 1;
/// The backoff, in milliseconds, for a client that could not be served for lack of memory or of a ready leader.
const BACKOFF_MS: u16 = 100;
/// The longest wait, in milliseconds, of a fetch of both `__consumer_offsets` and other topics: only those wake it.
const MIXED_WAIT_MS_MAX: u32 = 500;

impl RequestHandler for FetchRequest {
    async fn start(client: &Rc<Client>, raw: RawRequest) -> PendingResponse {
        let client = client.clone();
        async move {
            let request = raw.decode::<Self>()?;
            let version = raw.version;
            let correlation_id = raw.correlation_id;
            // A fetch that waits for records holds no bytes of the pool.
            drop(raw);
            handle_fetch(&client, version, correlation_id, request).await
        }
        .boxed_local()
    }
}

/// Each partition's fetch result, with its record batches.
type FetchResults = BTreeMap<TopicPartition, (api::FetchedPartition, Vec<Bytes>)>;

async fn handle_fetch(
    client: &Client,
    version: i16,
    correlation_id: i32,
    mut request: FetchRequest,
) -> Result<Option<EncodedResponse>, CloseReason> {
    let received = clock::now();
    let mut session = match FetchSession::resume(client, &request) {
        Ok(session) => session,
        // The client starts again with a full fetch.
        Err(code) => {
            let chunks = encode::encode_response(correlation_id, version, 0, (code, 0), &mut [])?;
            return Ok(Some(EncodedResponse { chunks, permit: None }));
        }
    };

    let reads_committed = request.isolation_level == READ_COMMITTED;
    let unsigned = |n: i32| u32::try_from(n).unwrap_or(0);
    let paced_bytes = client.fetch_pace.borrow_mut().start_poll(PollLoop::Connection).max(unsigned(request.min_bytes));
    // A fetch without `min_bytes` returns at once, and so does one with a partition error.
    let wait_ms = if request.min_bytes <= 0 { 0 } else { unsigned(request.max_wait_ms) };
    let listed = std::mem::take(&mut request.topics);
    let (requested, mut wait_ms_max) = match &mut session {
        Some(session) => {
            drop(listed);
            session.select(client, (version, &request), wait_ms).await?
        }
        None => (listed.into_iter().map(|topic| (topic.topic, topic.topic_id, topic.partitions)).collect(), wait_ms),
    };

    let mut topics = Vec::new();
    let mut to_fetch = Vec::new();
    let mut offsets_partitions = OffsetsPartitions::default();
    for (name, topic_id, requested) in requested {
        let id = find_topic(client, version, &name, topic_id);
        let is_offsets_topic = id.is_err() && client.is_offsets_topic(&name, topic_id);

        let mut partitions = Vec::new();
        for partition in requested {
            let mut data = FetchPartitionData { partition: partition.partition, ..FetchPartitionData::default() };
            if is_offsets_topic {
                if let Err(code) = offsets_partitions.add(client, &partition, (topics.len(), partitions.len())) {
                    (data.error, wait_ms_max) = (code, wait_ms_max.min(BACKOFF_MS.into()));
                }
                partitions.push(data);
                continue;
            }
            match validate_partition(client, id, &partition, &request.rack_id, &mut data).await {
                Ok(entry) => {
                    data.request = Some(entry.clone());
                    to_fetch.push(entry);
                }
                Err(SkipReason::Diverged { epoch, end }) => {
                    (data.diverging_epoch, wait_ms_max) = (Some((epoch, end)), 0)
                }
                Err(SkipReason::PreferredReplica(node)) => {
                    (data.preferred_replica, wait_ms_max) = (to_broker_id(node), 0)
                }
                Err(SkipReason::Error { code, is_persistent }) => {
                    data.error = code;
                    wait_ms_max = wait_ms_max.min(if is_persistent { BACKOFF_MS.into() } else { 0 });
                }
            }
            partitions.push(data);
        }
        topics.push(FetchTopicData { name, id: topic_id, partitions });
    }

    let mut offsets_permit = None;
    if !offsets_partitions.is_empty() {
        let wait = Duration::from_millis(if to_fetch.is_empty() { wait_ms_max.into() } else { 0 });
        offsets_permit = offsets_partitions.read(client, (unsigned(request.max_bytes), wait), &mut topics).await?;
        let is_done = to_fetch.is_empty() || offsets_permit.is_some();
        wait_ms_max = if is_done { 0 } else { wait_ms_max.min(MIXED_WAIT_MS_MAX) };
    }

    // A session's fetch that has waited without news still goes to the broker, which counts it.
    let has_no_news = session.is_some() && topics.is_empty() && wait_ms_max == 0;
    let (mut results, permit, throttle_ms) = match to_fetch.is_empty() && !has_no_news {
        true => {
            let delay_ms = if topics.is_empty() && session.is_none() { 0 } else { wait_ms_max.min(BACKOFF_MS.into()) };
            tokio::time::sleep(Duration::from_millis(delay_ms.into())).await;
            Default::default()
        }
        false => {
            let fetch = api::Fetch {
                wait_ms_max,
                bytes_min: unsigned(request.min_bytes),
                records_min: 0,
                bytes_max: unsigned(request.max_bytes).clamp(1, paced_bytes),
                partitions: to_fetch,
                filter: String::new(),
                isolation: if reads_committed { api::IsolationLevel::Stable } else { api::IsolationLevel::Uncommitted },
                is_copy: false,
                sequence: 0,
            };
            poll_records(client, fetch).await?
        }
    };

    for data in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        let entry = data.request.clone();
        fill_partition_data(client, version, data, &mut results);
        follower::send_back(client, data);
        if let Some(entry) = entry.filter(|_| reads_committed && data.error == ErrorCode::None) {
            let partition = TopicPartition { topic: entry.topic, partition: entry.partition };
            aborted::add_aborted_transactions(client, partition, entry.offset, data).await;
        }
    }
    let mut errors = topics.iter().flat_map(|topic| &topic.partitions).map(|data| i16::from(data.error));
    metering::record(client, metering::FETCH, received, errors.find(|code| *code != 0));

    let throttle_ms = throttle_ms.max(client.throttle_time_ms(metering::FETCH));
    session.iter_mut().for_each(|session| session.keep_news(&mut topics));
    let outcome = (ErrorCode::None, session.as_ref().map_or(0, |session| session.id));
    client.fetch_session.set(session);
    let chunks = encode::encode_response(correlation_id, version, throttle_ms, outcome, &mut topics)?;
    client.fetch_pace.borrow_mut().record_response(PollLoop::Connection, chunks.iter().map(Bytes::len).sum());
    let permit = permit.into_iter().chain(offsets_permit).reduce(|mut permit, other| {
        permit.merge(other);
        permit
    });
    Ok(Some(EncodedResponse { chunks, permit }))
}

/// Finds a topic that the client may read, by the name or the id that the request's version has.
fn find_topic(client: &Client, version: i16, name: &StrBytes, id: Uuid) -> Result<TopicId, ErrorCode> {
    let found = match version {
        ..TOPIC_ID_MIN_VERSION => client.topic_by_name(Operation::Read, name),
        TOPIC_ID_MIN_VERSION.. => client.topic_by_id(Operation::Read, id),
    };
    found.map_err(|error| error.0)
}

/// The reason why no records are read for a partition of a fetch.
enum SkipReason {
    Error {
        code: ErrorCode,
        /// Whether an immediate retry would get the same error. The response may then be delayed briefly, since Java
        /// clients retry at once.
        is_persistent: bool,
    },
    /// The client has read beyond the offset at which its last epoch ended in this log (KIP-595).
    Diverged { epoch: i32, end: i64 },
    /// A follower in the client's rack serves the partition (KIP-392).
    PreferredReplica(NodeId),
}

impl From<ErrorCode> for SkipReason {
    fn from(code: ErrorCode) -> Self {
        Self::Error { code, is_persistent: false }
    }
}

impl From<Refused> for SkipReason {
    fn from(error: Refused) -> Self {
        let is_persistent = matches!(error.code, Code::NotReady | Code::NoQuorum | Code::Offline);
        Self::Error { code: ErrorCode::from_broker(&error, ErrorScope::Partition), is_persistent }
    }
}

/// Validates a partition of the request and returns its native fetch entry. Records the partition's watermarks in
/// `data`.
async fn validate_partition(
    client: &Client,
    topic: Result<TopicId, ErrorCode>,
    partition: &FetchPartition,
    rack: &str,
    data: &mut FetchPartitionData,
) -> Result<api::FetchPartition, SkipReason> {
    let topic = topic?;
    let index = u32::try_from(partition.partition).map_err(|_| ErrorCode::UnknownTopicOrPartition)?;
    let topic_partition = TopicPartition { topic, partition: index };

    let watermarks = if rack.is_empty() {
        client.broker.leader_watermarks(topic_partition)
    } else {
        data.rack_fetch = Some((topic_partition, partition.current_leader_epoch));
        client.broker.replica_watermarks(topic_partition)
    }?;
    check_epoch(partition.current_leader_epoch, watermarks.epoch)?;
    data.set_watermarks(watermarks.log_start, watermarks.last_stable, watermarks.high_watermark);

    let offset = u64::try_from(partition.fetch_offset).map_err(|_| ErrorCode::OffsetOutOfRange)?;
    if offset < watermarks.log_start {
        return Err(ErrorCode::OffsetOutOfRange.into());
    }

    let from_follower = !rack.is_empty() && watermarks.leader != Some(client.broker.node());
    if !from_follower {
        check_position(client, topic_partition, (partition.last_fetched_epoch, offset)).await?;
        if !rack.is_empty()
            && let Some(node) = follower::choose(client, topic_partition, offset, rack)
        {
            return Err(SkipReason::PreferredReplica(node));
        }
    }

    // At least 1, because the session takes 0 for no limit.
    let bytes_max = u32::try_from(partition.partition_max_bytes).unwrap_or(0).max(1);
    Ok(api::FetchPartition { topic, partition: index, offset, bytes_max, from_follower })
}

/// Checks that a client's offset, and the epoch of the record before it, belong to the leader's log.
async fn check_position(
    client: &Client,
    topic_partition: TopicPartition,
    (last_epoch, offset): (i32, u64),
) -> Result<(), SkipReason> {
    let mut is_beyond_log_end = false;
    if offset > client.broker.leader_watermarks(topic_partition)?.high_watermark {
        // This node may have been deposed without knowing it: confirm its leadership with a quorum first.
        match client.list_offset(topic_partition, Position::Offset(offset)).await.and_then(|found| found.error) {
            Some(error) if error.code != Code::OffsetOutOfRange => return Err(error.into()),
            error => is_beyond_log_end = error.is_some(),
        }
    }

    // Epochs start at 1; clients that track none send −1 or leave the field at 0.
    if last_epoch > 0 {
        let (epoch, end) =
            end_of_epoch(client, topic_partition, last_epoch).await?.ok_or(ErrorCode::OffsetOutOfRange)?;
        if end < to_kafka_offset(offset) {
            return Err(SkipReason::Diverged { epoch, end });
        }
    }
    if is_beyond_log_end { Err(ErrorCode::OffsetOutOfRange.into()) } else { Ok(()) }
}

/// Checks the leader epoch that a client knows against the current one; a negative epoch skips the check.
pub(super) fn check_epoch(client_epoch: i32, epoch: u64) -> Result<(), ErrorCode> {
    match client_epoch {
        ..0 => Ok(()),
        _ if client_epoch < to_kafka_epoch(epoch) => Err(ErrorCode::FencedLeaderEpoch),
        _ if client_epoch > to_kafka_epoch(epoch) => Err(ErrorCode::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

/// Waits for records. An error for the entire fetch becomes an empty result with a throttle time.
async fn poll_records(
    client: &Client,
    fetch: api::Fetch,
) -> Result<(FetchResults, Option<BytePermit>, i32), CloseReason> {
    let (slot, polled) = ReplySlot::channel();
    client.session().fetch(STREAM_ID, fetch, slot);
    let polled = match polled.await {
        Ok(polled) => polled,
        Err(error) if error.code == Code::ShuttingDown => return Err(error.message.into()),
        Err(_) => return Ok((FetchResults::new(), None, BACKOFF_MS.into())),
    };

    let mut chunks = polled.body.into_iter();
    let mut results = FetchResults::new();
    for fetched in polled.fetched.partitions {
        let mut remaining = fetched.bytes as usize;
        let mut batches = Vec::new();
        while remaining > 0 {
            let chunk = chunks.next().ok_or("fetch result is shorter than its declared size")?;
            remaining = remaining.checked_sub(chunk.len()).ok_or("fetch result is longer than its declared size")?;
            batches.push(chunk);
        }
        let topic_partition = TopicPartition { topic: fetched.topic, partition: fetched.partition };
        results.insert(topic_partition, (fetched, batches));
    }
    Ok((results, polled.permit, 0))
}

fn fill_partition_data(client: &Client, version: i16, data: &mut FetchPartitionData, results: &mut FetchResults) {
    let Some(entry) = data.request.take() else { return };
    let topic_partition = TopicPartition { topic: entry.topic, partition: entry.partition };

    // Removed from `results`, because a request may name a partition many times and its records are sent only once.
    if let Some((fetched, records)) = results.remove(&topic_partition) {
        // Read after the records, so that it is not below them.
        let last_stable = client.broker.last_stable_offset(topic_partition).unwrap_or(0);
        data.set_watermarks(fetched.log_start, last_stable, fetched.high_watermark);
        data.records = records;
        if let Some(error) = &fetched.error {
            data.error = ErrorCode::from_broker(error, ErrorScope::Partition);
        }
    } else {
        match if entry.from_follower {
            client.broker.replica_watermarks(topic_partition)
        } else {
            client.broker.leader_watermarks(topic_partition)
        } {
            Ok(it) => data.set_watermarks(it.log_start, it.last_stable, it.high_watermark),
            Err(error) => data.error = ErrorCode::from_broker(&error, ErrorScope::Partition),
        }
    }

    if entry.from_follower && data.error == ErrorCode::None && to_kafka_offset(entry.offset) > data.high_watermark {
        // Send the client to the leader: a follower cannot tell whether it lags or the offset is out of range.
        data.error = ErrorCode::NotLeaderOrFollower;
    }
    if data.error == ErrorCode::UnknownTopicOrPartition
        && version >= TOPIC_ID_MIN_VERSION
        && client.broker.topic_name(topic_partition.topic).is_none()
    {
        data.error = ErrorCode::UnknownTopicId;
    }
}
