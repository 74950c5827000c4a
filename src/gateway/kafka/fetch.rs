//! Fetch: a long poll over all partitions. Records are sent as slices of the log, so their framing is encoded by hand.

mod encode;

use super::{
    answer::{Api, Call, Ended, PendingReply, Reply},
    client::{Client, epoch_of, id_of, offset_of},
    error::{About, ErrorCode},
    offset_for_leader_epoch::end_of_epoch,
    wire::{FetchRequest, fetch_request::FetchPartition},
};
use crate::{
    api::{self, Code, OffsetQuery, Refused},
    runtime::{BytePermit, ReplySlot},
    types::{NodeId, Position, TopicId, TopicPartition},
};
use bytes::Bytes;
use encode::{Part, Topic};
use futures_util::FutureExt;
use std::{collections::BTreeMap, rc::Rc, time::Duration};

/// The first version that names topics by their ids.
const BY_ID: i16 = 13;
/// Id of the request stream under which all fetches enter the consumer session: a Kafka connection has only one such
/// stream.
const LINK: u64 = 1;
/// The backoff, in milliseconds, for a client that could not be served for lack of memory or of a ready leader.
const REST_MS: u16 = 100;

impl Api for FetchRequest {
    async fn begin(client: &Rc<Client>, call: Call) -> PendingReply {
        let client = client.clone();
        async move {
            let request = call.decode::<Self>()?;
            let version = call.version;
            let correlation = call.correlation;
            // A fetch that waits for records holds no bytes of the pool.
            drop(call);
            fetch(&client, version, correlation, request).await
        }
        .boxed_local()
    }
}

/// Each partition's fetch result, with its record batches.
type Found = BTreeMap<TopicPartition, (api::FetchedPartition, Vec<Bytes>)>;

async fn fetch(client: &Client, version: i16, correlation: i32, request: FetchRequest) -> Result<Option<Reply>, Ended> {
    if request.session_id != 0 && request.session_epoch > 0 {
        // Kafka's fetch sessions are never opened: this error makes the client fall back from an incremental fetch to a
        // full one.
        let pieces = encode::answer(correlation, version, 0, ErrorCode::FetchSessionIdNotFound, &mut [])?;
        return Ok(Some(Reply { pieces, _permit: None }));
    }

    let unsigned = |n: i32| u32::try_from(n).unwrap_or(0);
    // A fetch without `min_bytes` returns at once, and so does one with a partition error.
    let mut wait_ms_max = if request.min_bytes <= 0 { 0 } else { unsigned(request.max_wait_ms) };
    let mut topics = Vec::new();
    let mut wants = Vec::new();
    for topic in request.topics {
        let id = match version {
            ..BY_ID => client.broker.topic_named(&topic.topic),
            BY_ID.. => Some(TopicId(topic.topic_id.to_bytes())).filter(|id| client.broker.name_of(*id).is_some()),
        };

        let mut parts = Vec::new();
        for partition in topic.partitions {
            let mut part = Part { partition: partition.partition, ..Part::default() };
            match want(client, version, id, &partition, &request.rack_id, &mut part).await {
                Ok(wanted) => {
                    part.of = Some(wanted.clone());
                    wants.push(wanted);
                }
                Err(Unread::Diverged { epoch, end }) => (part.diverging, wait_ms_max) = (Some((epoch, end)), 0),
                Err(Unread::Nearer(node)) => (part.preferred_replica, wait_ms_max) = (id_of(node), 0),
                Err(Unread::Refused { code, lasts }) => {
                    part.error = code;
                    wait_ms_max = wait_ms_max.min(if lasts { REST_MS.into() } else { 0 });
                }
            }
            parts.push(part);
        }
        topics.push(Topic { name: topic.topic, id: topic.topic_id, parts });
    }

    let (mut found, permit, throttle_ms) = match wants.is_empty() {
        true => {
            let rest = if topics.is_empty() { 0 } else { wait_ms_max.min(REST_MS.into()) };
            tokio::time::sleep(Duration::from_millis(rest.into())).await;
            Default::default()
        }
        false => {
            let fetch = api::Fetch {
                wait_ms_max,
                bytes_min: unsigned(request.min_bytes),
                records_min: 0,
                bytes_max: unsigned(request.max_bytes).max(1),
                partitions: wants,
            };
            poll(client, fetch).await?
        }
    };

    for part in topics.iter_mut().flat_map(|topic| &mut topic.parts) {
        fill(client, version, part, &mut found);
    }
    let pieces = encode::answer(correlation, version, throttle_ms, ErrorCode::None, &mut topics)?;
    Ok(Some(Reply { pieces, _permit: permit }))
}

/// The reason why no records are read for a partition of a fetch.
enum Unread {
    Refused {
        code: ErrorCode,
        /// Whether an immediate retry would get the same error. The response may then be delayed briefly, since Java
        /// clients retry at once.
        lasts: bool,
    },
    /// The client has read beyond the offset at which its last epoch ended in this log (KIP-595).
    Diverged { epoch: i32, end: i64 },
    /// A follower in the client's rack serves the partition (KIP-392).
    Nearer(NodeId),
}

impl From<ErrorCode> for Unread {
    fn from(code: ErrorCode) -> Self {
        Self::Refused { code, lasts: false }
    }
}

impl From<Refused> for Unread {
    fn from(refused: Refused) -> Self {
        let lasts = matches!(refused.code, Code::NotReady | Code::NoQuorum | Code::Offline);
        Self::Refused { code: ErrorCode::of(&refused, About::Partition), lasts }
    }
}

/// Validates a partition of the request and returns its native fetch entry. Records the partition's watermarks in
/// `data`.
async fn want(
    client: &Client,
    version: i16,
    topic: Option<TopicId>,
    partition: &FetchPartition,
    rack: &str,
    part: &mut Part,
) -> Result<api::FetchPartition, Unread> {
    let unknown = if version >= BY_ID { ErrorCode::UnknownTopicId } else { ErrorCode::UnknownTopicOrPartition };
    let topic = topic.ok_or(unknown)?;
    let index = u32::try_from(partition.partition).map_err(|_| ErrorCode::UnknownTopicOrPartition)?;
    let at = TopicPartition { topic, partition: index };

    let marks = if rack.is_empty() { client.broker.led(at) } else { client.broker.replicated(at) }?;
    check_epoch(partition.current_leader_epoch, marks.epoch)?;
    (part.high_watermark, part.log_start) = (offset_of(marks.high_watermark), offset_of(marks.log_start));

    let offset = u64::try_from(partition.fetch_offset).map_err(|_| ErrorCode::OffsetOutOfRange)?;
    if offset < marks.log_start {
        return Err(ErrorCode::OffsetOutOfRange.into());
    }

    let from_follower = !rack.is_empty() && marks.leader != Some(client.broker.node());
    if !from_follower {
        check_position(client, at, (partition.last_fetched_epoch, offset)).await?;
        let nearer = (!rack.is_empty()).then(|| client.broker.replica_in_rack(at, rack)).flatten();
        if let Some(node) = nearer.filter(|node| client.nodes().contains_key(node)) {
            return Err(Unread::Nearer(node));
        }
    }

    // At least 1, because the session takes 0 for no limit.
    let bytes_max = u32::try_from(partition.partition_max_bytes).unwrap_or(0).max(1);
    Ok(api::FetchPartition { topic, partition: index, offset, bytes_max, from_follower })
}

/// Checks that a client's offset, and the epoch of the record before it, belong to the leader's log.
async fn check_position(client: &Client, at: TopicPartition, (last_epoch, offset): (i32, u64)) -> Result<(), Unread> {
    let mut is_beyond = false;
    if offset > client.broker.led(at)?.high_watermark {
        // This node may have been deposed without knowing it: confirm its leadership with a quorum first.
        let query = OffsetQuery { topic: at.topic, partition: at.partition, at: Position::Offset(offset) };
        let listed = client.broker.list_offsets(api::ListOffsets { partitions: vec![query] }).await;
        match listed.partitions.into_iter().find_map(|partition| partition.refused) {
            Some(refused) if refused.code != Code::OffsetOutOfRange => return Err(refused.into()),
            refused => is_beyond = refused.is_some(),
        }
    }

    // Epochs start at 1; clients that track none send −1 or leave the field at 0.
    if last_epoch > 0 {
        let (epoch, end) = end_of_epoch(client, at, last_epoch).await?.ok_or(ErrorCode::OffsetOutOfRange)?;
        if end < offset_of(offset) {
            return Err(Unread::Diverged { epoch, end });
        }
    }
    if is_beyond { Err(ErrorCode::OffsetOutOfRange.into()) } else { Ok(()) }
}

/// Checks the leader epoch that a client knows against the current one; a negative epoch skips the check.
pub(super) fn check_epoch(known: i32, epoch: u64) -> Result<(), ErrorCode> {
    match known {
        ..0 => Ok(()),
        _ if known < epoch_of(epoch) => Err(ErrorCode::FencedLeaderEpoch),
        _ if known > epoch_of(epoch) => Err(ErrorCode::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

/// Waits for records. An error for the entire fetch becomes an empty result with a throttle time.
async fn poll(client: &Client, fetch: api::Fetch) -> Result<(Found, Option<BytePermit>, i32), Ended> {
    let (slot, polled) = ReplySlot::channel();
    client.session().fetch(LINK, fetch, slot);
    let polled = match polled.await {
        Ok(polled) => polled,
        Err(refused) if refused.code == Code::ShuttingDown => return Err(refused.message.into()),
        Err(_) => return Ok((Found::new(), None, REST_MS.into())),
    };

    let mut pieces = polled.body.into_iter();
    let mut found = Found::new();
    for fetched in polled.fetched.partitions {
        let mut left = fetched.bytes as usize;
        let mut own = Vec::new();
        while left > 0 {
            let piece = pieces.next().ok_or("fetch result is shorter than its declared size")?;
            left = left.checked_sub(piece.len()).ok_or("fetch result is longer than its declared size")?;
            own.push(piece);
        }
        let at = TopicPartition { topic: fetched.topic, partition: fetched.partition };
        found.insert(at, (fetched, own));
    }
    Ok((found, polled.permit, 0))
}

fn fill(client: &Client, version: i16, part: &mut Part, found: &mut Found) {
    let Some(wanted) = part.of.take() else { return };
    let at = TopicPartition { topic: wanted.topic, partition: wanted.partition };

    // Removed from `results`, because a request may name a partition many times and its records are sent only once.
    if let Some((fetched, records)) = found.remove(&at) {
        (part.high_watermark, part.log_start) = (offset_of(fetched.high_watermark), offset_of(fetched.log_start));
        part.records = records;
        if let Some(refused) = &fetched.refused {
            part.error = ErrorCode::of(refused, About::Partition);
        }
    } else {
        match if wanted.from_follower { client.broker.replicated(at) } else { client.broker.led(at) } {
            Ok(marks) => {
                (part.high_watermark, part.log_start) = (offset_of(marks.high_watermark), offset_of(marks.log_start));
            }
            Err(refused) => part.error = ErrorCode::of(&refused, About::Partition),
        }
    }

    if wanted.from_follower && part.error == ErrorCode::None && offset_of(wanted.offset) > part.high_watermark {
        // Send the client to the leader: a follower cannot tell whether it lags or the offset is out of range.
        part.error = ErrorCode::NotLeaderOrFollower;
    }
    if part.error == ErrorCode::UnknownTopicOrPartition && version >= BY_ID && client.broker.name_of(at.topic).is_none()
    {
        part.error = ErrorCode::UnknownTopicId;
    }
}
