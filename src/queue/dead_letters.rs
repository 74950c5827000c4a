//! Dead-lettering: copies each record that a work queue has given up on to the queue's dead-letter topic, exactly once.
//! Such a record is a *pending dead letter* until it has been forwarded, and *settled* afterwards; an entry in the
//! partition's log records each of these two states. A *cursor* is a queue's replicated state in one partition.
//!
//! ```text
//!  pending (entry) ─▶ appended to the target by the cursor's own idempotent producer ─▶ settled (entry)
//! ```
//! Scheduled records wait in the topic `TOPIC.later`, the *schedule*. They are copied to their topic in the same way
//! when they are due.
//!
//! The n-th dead letter of a queue's cursor always has the same producer sequence, so a new leader resumes from the log
//! and the target recognises earlier appends as duplicates. A record stays in its partition until its copy is appended,
//! and the queue reports why forwarding is blocked.

use super::replicas::ReplicaManager;
use crate::{
    api::{Code, EXPIRY_HEADER, Refused},
    batch::{self, Batch, Compression, Producer, Record, RecordHeader},
    clock,
    controller::{
        Controller,
        machine::{Command, CreateTopic, Metadata},
    },
    limits,
    partition::{
        DeadLetterTask, Handle, Partitions, Produce, ReadResult, Role, Unavailable,
        machine::{
            DeadLetterProducer, PendingDeadLetter, RangeUpdate, RecordChange, SetDeadLetterProducer, UpdateRecords,
        },
    },
    runtime::{BytePermit, Env, PeerClient, ReplySlot, Service},
    types::{
        AckLevel, GroupName, ProducerId, QueueMode, SCHEDULE_HEADER, TopicId, TopicName, TopicPartition, decode, encode,
    },
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{
    future::{BoxFuture, FutureExt},
    stream::{FuturesUnordered, StreamExt},
};
use highwater_util::Bug;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The interval at which the partitions led by this node are scanned for pending dead letters and due records, while a
/// partition on this node has a queue.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// The scan interval while no partition on this node has a queue.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before a failed copy is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The timeout of one append or controller command.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of due records that one log entry releases for copying to their topic; the others wait in the log at
/// no cost.
const DUE_RECORDS_PER_ENTRY_MAX: usize = 1_000;
/// Number of bytes that one read takes from a partition of scheduled records.
const SCHEDULE_READ_BYTES: usize = 1 << 20;

/// The reason why a record cannot be copied now.
type BlockedReason = String;

/// An error that interrupts the forwarding of a record.
#[derive(Debug, thiserror::Error)]
enum ForwardError {
    /// The record cannot be copied now. The queue reports the reason, and the copy is retried.
    #[error("{0}")]
    Blocked(BlockedReason),
    /// The source partition did not commit the progress, usually because its leader has changed.
    #[error(transparent)]
    SourceUnavailable(#[from] Unavailable),
}

#[derive(Clone)]
struct DeadLetterForwarder {
    controller: Controller,
    peer_client: Arc<dyn PeerClient>,
    partitions: Partitions,
    env: Env,
}

/// Forwards the dead letters and due records of the partitions that this node leads, for as long as the node runs.
pub(super) async fn run(
    manager: ReplicaManager,
    controller: Controller,
    peer_client: Arc<dyn PeerClient>,
    partitions: Partitions,
    env: Env,
) {
    let forwarder = DeadLetterForwarder { controller, peer_client, partitions, env };
    let mut changed = forwarder.controller.watch_metadata_version();
    let mut in_progress = BTreeSet::new();
    let mut tasks = FuturesUnordered::new();
    let mut delay_indexes: BTreeMap<TopicPartition, ScheduledRecordIndex> = BTreeMap::new();

    loop {
        let mut delay = IDLE_SCAN_INTERVAL;
        let metadata = forwarder.controller.metadata();
        let mut led = BTreeSet::new();
        for handle in manager.hosted_replicas().into_values().filter_map(|hosted| hosted.handle) {
            let watermarks = handle.watermarks();
            let partition = handle.partition();
            let queues = || metadata.topic(partition.topic).into_iter().flat_map(|topic| topic.settings.queues());
            // The scan is frequent for followers too, and before a partition has learnt of its queue: this task is not
            // notified when either changes.
            if queues().next().is_some() {
                delay = delay.min(SCAN_INTERVAL);
            }

            if watermarks.role != Role::Leader || handle.first_unsettled_offset().is_none() {
                continue;
            }
            led.insert(partition);
            if !watermarks.ready || in_progress.contains(&partition) {
                continue;
            }

            let schedule = queues().map(|(_, queue)| queue).find(|queue| queue.mode == QueueMode::Schedule);
            let due_ms = schedule
                .as_ref()
                .map(|_| delay_indexes.get(&partition).map_or(0, |delay_index| delay_index.next_due_ms(&handle)));
            let wait_ms = due_ms.map(|due_ms| due_ms.saturating_sub(forwarder.env.now_ms()));
            if (handle.has_pending_dead_letters() || wait_ms == Some(0)) && in_progress.insert(partition) {
                let forwarder = forwarder.clone();
                let mut delay_index = delay_indexes.remove(&partition).unwrap_or_default();
                tasks.push(async move {
                    if let Some(schedule) = schedule {
                        delay_index.release_due(&handle, schedule.id, &forwarder.env).await;
                    }
                    forwarder.forward_all(&handle).await;
                    (partition, delay_index)
                });
            } else if let Some(wait_ms) = wait_ms {
                delay = delay.min(Duration::from_millis(wait_ms.max(1)));
            }
        }

        delay_indexes.retain(|partition, _| led.contains(partition));
        tokio::select! {
            biased;
            Some((done, delay_index)) = tasks.next(), if !tasks.is_empty() => {
                in_progress.remove(&done);
                delay_indexes.insert(done, delay_index);
            }
            result = changed.changed() => if result.is_err() { return },
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// The scheduled records that wait in one partition, by due time.
#[derive(Default)]
struct ScheduledRecordIndex {
    /// The leader epoch in which this index was built; another leader may have released records since.
    epoch: u64,
    scanned_offset: u64,
    due: BTreeSet<(u64, u64)>,
}

impl ScheduledRecordIndex {
    /// Returns when the next record is due, in milliseconds since 1970; 0 if the partition must be read first,
    /// `u64::MAX` if no record waits.
    fn next_due_ms(&self, handle: &Handle) -> u64 {
        let watermarks = handle.watermarks();
        if self.epoch != watermarks.epoch || self.scanned_offset < watermarks.high_watermark {
            return 0;
        }
        self.due.first().map_or(u64::MAX, |(due_ms, _)| *due_ms)
    }

    /// Reads newly scheduled records, and marks those that are due as rejected, so that dead-lettering copies them to
    /// their topic exactly once.
    async fn release_due(&mut self, handle: &Handle, queue: u64, env: &Env) {
        let epoch = handle.watermarks().epoch;
        if self.epoch != epoch {
            *self = Self { epoch, scanned_offset: handle.first_unsettled_offset().unwrap_or(0), due: BTreeSet::new() };
        }

        let mut steps = Vec::new();
        while self.scanned_offset < handle.watermarks().high_watermark {
            let served = match handle.read(self.scanned_offset, SCHEDULE_READ_BYTES) {
                ReadResult::Cached(served) => served,
                ReadResult::FromDisk(served) => served.await.unwrap_or_default(),
                ReadResult::Empty | ReadResult::Rejected(_) => Vec::new(),
            };
            if served.is_empty() {
                // Without this delay the caller would retry at once, and the records may stay unreadable for a long
                // time.
                tokio::time::sleep(SCAN_INTERVAL).await;
                break;
            }

            for served in served {
                let batch = Batch::trusted([&served.prefix[..], &served.rest[..]].concat().into());
                let records = batch.ok().and_then(|batch| batch.records().collect::<Result<Vec<_>, _>>().ok());
                let Some(records) = records else {
                    tracing::warn!(
                        partition = %handle.partition(),
                        offset = served.base_offset,
                        "dropping unreadable scheduled records"
                    );
                    steps.push(RangeUpdate {
                        first: served.base_offset,
                        end: served.end_offset,
                        change: RecordChange::Purge,
                    });
                    self.scanned_offset = served.end_offset;
                    continue;
                };

                let unscanned = records.iter().filter(|record| record.offset >= self.scanned_offset);
                self.due.extend(unscanned.map(|record| (due_time_ms(record), record.offset)));
                self.scanned_offset = served.end_offset;
            }
        }

        let now_ms = env.now_ms();
        while steps.len() < DUE_RECORDS_PER_ENTRY_MAX
            && let Some((due_ms, offset)) = self.due.first().copied().filter(|(due_ms, _)| *due_ms <= now_ms)
        {
            self.due.remove(&(due_ms, offset));
            steps.push(RangeUpdate {
                first: offset,
                end: offset + 1,
                change: RecordChange::Reject { reason: "it was due".into() },
            });
        }

        if !steps.is_empty()
            && handle.propose_and_wait(UpdateRecords { queue, updates: steps }.command()).await.is_err()
        {
            // Resetting the epoch makes the next call scan all scheduled records again, as a new leader does.
            self.epoch = 0;
        }
    }
}

/// Returns a record's due time; 0 (at once) if its header is missing or not a number.
fn due_time_ms(record: &Record) -> u64 {
    let header = record.headers.iter().rfind(|header| header.name == SCHEDULE_HEADER);
    header.and_then(|header| str::from_utf8(header.value.as_deref()?).ok()?.parse().ok()).unwrap_or(0)
}

impl DeadLetterForwarder {
    /// Forwards pending dead letters until none is left or another replica becomes the leader.
    async fn forward_all(&self, handle: &Handle) {
        loop {
            let task = match handle.next_dead_letter().await {
                Ok(Some(task)) => task,
                Ok(None) => return,
                // A leader without a majority is retried after a delay.
                Err(_) => return tokio::time::sleep(SCAN_INTERVAL).await,
            };

            match self.forward_one(handle, &task).await {
                Ok(()) => {}
                Err(ForwardError::Blocked(reason)) => {
                    tracing::warn!(
                        partition = %handle.partition(),
                        offset = task.record.offset,
                        reason = reason,
                        "forwarding of a dead letter or scheduled record is blocked"
                    );
                    handle.report_dead_letter_failure(task.queue, reason);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(ForwardError::SourceUnavailable(_)) => return,
            }
        }
    }

    /// Copies one pending dead letter to its target topic. If the topic or the idempotent producer is missing, sets
    /// that up instead, for the next call.
    async fn forward_one(&self, handle: &Handle, task: &DeadLetterTask) -> Result<(), ForwardError> {
        let DeadLetterTask { queue, record: pending, producer: forwarding } = task;
        let metadata = self.controller.metadata();
        let source = metadata.topic(handle.partition().topic).zip(metadata.name_of(handle.partition().topic));
        let found = source.and_then(|(topic, name)| {
            let (group, spec) = topic.settings.queues().find(|(_, spec)| spec.id == *queue)?;
            Some((name, topic.replication_factor, group, spec))
        });
        let Some((source, replication_factor, group, spec)) = found else {
            return Err(ForwardError::Blocked("the queue no longer exists in the topic's settings".into()));
        };

        let name = spec.dead_letter_of(source, &group);
        let name = name.map_err(|error| {
            ForwardError::Blocked(format!("{error}; set a dead-letter topic for the queue (dead=NAME)"))
        })?;
        let target = metadata.topics.get(&name).map(|it| (it.id, it.partitions.len()));
        let is_scheduled = spec.mode == QueueMode::Schedule;
        if target.is_none() && is_scheduled {
            return Err(ForwardError::Blocked(format!(
                "target topic {name} does not exist; create it again, or delete {source}"
            )));
        }
        let Some((topic, partitions)) = target else {
            return self.create_dead_letter_topic(name, replication_factor).await.map_err(ForwardError::Blocked);
        };

        let partition = handle.partition().partition % u32::try_from(partitions.max(1)).unwrap_or(1);
        let Some(forwarding) = forwarding.filter(|it| it.topic == topic && u64::from(it.partition) < partitions as u64)
        else {
            return self.register_producer(handle, *queue, pending, TopicPartition { topic, partition }).await;
        };

        let sequence = pending.ordinal.wrapping_sub(forwarding.first_ordinal);
        let producer =
            Producer { id: forwarding.producer, epoch: 0, sequence: u32::try_from(sequence % (1 << 31)).unwrap_or(0) };
        let producer = Some(producer).filter(|_| is_scheduled || !Bug::BurialNotIdempotent.is_injected());
        let producer = producer.filter(|_| !is_scheduled || !Bug::ReleaseNotIdempotent.is_injected());

        let origin = (!is_scheduled).then_some((source, &group));
        let batch = build_forwarded_batch(handle, origin, pending, producer).await.map_err(ForwardError::Blocked)?;
        let destination = TopicPartition { topic: forwarding.topic, partition: forwarding.partition };
        let appended = self.append(&metadata, destination, batch).await;
        let appended = if Bug::BuriedWithoutCopy.is_injected() && !is_scheduled { Ok(()) } else { appended };

        match appended {
            Ok(()) => {
                let step =
                    RangeUpdate { first: pending.offset, end: pending.offset + 1, change: RecordChange::DeadLettered };
                handle.propose_and_wait(UpdateRecords { queue: *queue, updates: vec![step] }.command()).await?;
                Ok(())
            }
            // The record was certainly not appended: records before it were purged, or the target has forgotten this
            // producer.
            Err(Refused { code: Code::OutOfOrderSequence | Code::UnknownProducer | Code::ProducerFenced, .. }) => {
                self.register_producer(handle, *queue, pending, destination).await
            }
            Err(rejection) => Err(ForwardError::Blocked(format!("failed to append to {name}: {}", rejection.message))),
        }
    }

    /// Allocates a new producer id for the queue's copies, and records in the log that its sequence starts at the
    /// record `pending`.
    async fn register_producer(
        &self,
        handle: &Handle,
        queue: u64,
        pending: &PendingDeadLetter,
        destination: TopicPartition,
    ) -> Result<(), ForwardError> {
        let producer: ProducerId = self
            .controller
            .allocate_producer_id(REQUEST_TIMEOUT)
            .await
            .map_err(|error| ForwardError::Blocked(error.to_api_error().message))?;
        let forwarding = DeadLetterProducer {
            producer,
            topic: destination.topic,
            partition: destination.partition,
            first_ordinal: pending.ordinal,
        };
        handle.propose_and_wait(SetDeadLetterProducer { queue, producer: forwarding }.command()).await?;
        Ok(())
    }

    async fn create_dead_letter_topic(&self, name: TopicName, replication_factor: u32) -> Result<(), BlockedReason> {
        // Dead letters are removed only manually, with `highwater dlq`.
        let settings = [("retention.ms", "unlimited"), (DLQ_QUEUE_SETTING, "")];
        let create = CreateTopic {
            name: name.clone(),
            id: TopicId::from_random(self.env.random_bytes()),
            partitions: 1,
            replication_factor,
            settings: settings.map(|(name, value)| (name.into(), value.into())).into(),
            avoid: BTreeSet::new(),
        };

        match self
            .controller
            .execute(Command::CreateTopic(create), REQUEST_TIMEOUT)
            .await
            .map_err(|error| error.to_api_error())
        {
            Ok(_) => Ok(()),
            // Another partition's leader created the topic first, and this node's metadata may lag.
            Err(rejection) if rejection.code == Code::TopicExists => {
                tokio::time::sleep(SCAN_INTERVAL).await;
                Ok(())
            }
            Err(rejection) => Err(format!("failed to create dead-letter topic {name}: {}", rejection.message)),
        }
    }

    async fn append(&self, metadata: &Metadata, destination: TopicPartition, batch: Batch) -> Result<(), Refused> {
        let known_leader = metadata.group_of(destination).and_then(|group| self.controller.leaders().get(group));
        let Some(leader) = known_leader.and_then(|leader| leader.node) else {
            return Err(Refused::new(Code::NotReady, "the target partition has no leader"));
        };
        if leader == self.controller.node() {
            return append_locally(&self.partitions, metadata, destination, batch).await;
        }

        let mut request = BytesMut::with_capacity(20 + batch.bytes().len());
        request.put_slice(&destination.topic.0);
        request.put_u32(destination.partition);
        request.put_slice(batch.bytes());

        let response = self.peer_client.send_request(leader, Service::Append, request.freeze(), REQUEST_TIMEOUT).await;
        let response = response.map_err(|error| Refused::new(Code::NotReady, error.to_string()))?;
        let appended: AppendResponse = decode(&response)
            .map_err(|_| Refused::new(Code::Unsupported, format!("invalid append response from node {leader}")))?;
        appended.rejection.map_or(Ok(()), Err)
    }
}

/// Name of the topic setting that gives a dead-letter topic its own queue, `dlq`, which tracks the dead letters not yet
/// removed.
const DLQ_QUEUE_SETTING: &str = "queue.dlq";

/// Response to [`Service::Append`]: the rejection, or nothing if the batch was appended.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendResponse {
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub(crate) rejection: Option<Refused>,
}

/// Serves [`Service::Append`]. The request is the topic's id (16 bytes), the partition's number (`u32`), and the batch
/// to append.
pub(super) fn append_handler(partitions: Partitions, controller: Controller) -> crate::peer::ServiceHandler {
    Arc::new(move |mut request: Bytes| -> BoxFuture<'static, Bytes> {
        let partitions = partitions.clone();
        let controller = controller.clone();
        async move {
            let appended = async {
                let mut topic = [0; 16];
                if request.len() < 20 {
                    return Err(Refused::new(Code::BadRequest, "invalid append request: missing partition"));
                }

                request.copy_to_slice(&mut topic);
                let destination = TopicPartition { topic: TopicId(topic), partition: request.get_u32() };
                let batch = Batch::parse(request).and_then(|batch| batch.check_produced().map(|()| batch));
                let batch = batch.map_err(|error| Refused::new(Code::BadBatch, error.to_string()))?;
                append_locally(&partitions, &controller.metadata(), destination, batch).await
            };
            let appended = AppendResponse { rejection: appended.await.err() };
            encode(&appended)
        }
        .boxed()
    })
}

async fn append_locally(
    partitions: &Partitions,
    metadata: &Metadata,
    destination: TopicPartition,
    batch: Batch,
) -> Result<(), Refused> {
    let handle = partitions
        .find(destination)
        .ok_or_else(|| Refused::new(Code::NotLeader, "the target partition's leader has moved"))?;
    if handle.first_unsettled_offset().is_none() {
        // As for a produce request: a new partition must get its queues before its first records.
        super::queues::sync_queues(&handle, metadata);
    }

    let (slot, response) = ReplySlot::channel();
    let permit = BytePermit::for_internal_request();
    handle.produce(Produce { ack: AckLevel::Quorum, batches: vec![batch], permit, slot });
    match tokio::time::timeout_at(clock::now() + REQUEST_TIMEOUT, response).await {
        Ok(response) => response.map(drop).map_err(|error| error.to_error_response()),
        Err(_) => Err(Refused::new(Code::TimedOut, "timed out waiting for the target partition")),
    }
}

/// Builds the batch with the copy of a record. A dead letter gets headers with its origin and failures, and `origin` is
/// its source topic and consumer group; for a scheduled record `origin` is `None`.
async fn build_forwarded_batch(
    handle: &Handle,
    origin: Option<(&TopicName, &GroupName)>,
    pending: &PendingDeadLetter,
    producer: Option<Producer>,
) -> Result<Batch, BlockedReason> {
    let PendingDeadLetter { offset, failures, .. } = pending;
    let served = match handle.read(*offset, 1) {
        ReadResult::Cached(served) => Ok(served),
        ReadResult::FromDisk(served) => served.await,
        ReadResult::Empty => Ok(Vec::new()),
        ReadResult::Rejected(error) => Err(error),
    };
    let served = served.map_err(|error| format!("failed to read the record: {error}"))?;

    let bytes = served.first().map(|served| [&served.prefix[..], &served.rest[..]].concat());
    let batch = bytes.and_then(|bytes| Batch::trusted(bytes.into()).ok());
    let timestamp = batch.as_ref().map_or(0, |batch| batch.header().max_timestamp);
    let found = batch.and_then(|batch| batch.records().map_while(Result::ok).find(|record| record.offset == *offset));

    let Some((source, group)) = origin else {
        let built = found.and_then(|record| {
            build_batch(&record, Compression::None, producer)
                .or_else(|| build_batch(&record, Compression::Zstd, producer))
        });
        return built.ok_or_else(|| "the record is no longer readable".into());
    };

    let is_readable = found.is_some();
    let empty_record = || Record { offset: *offset, timestamp, key: None, value: None, headers: Vec::new() };
    let mut record = found.unwrap_or_else(empty_record);
    let partition = handle.partition().partition;
    let mut details = vec![
        ("topic", source.to_string()),
        ("partition", partition.to_string()),
        ("offset", offset.to_string()),
        ("group", group.to_string()),
        ("attempts", failures.attempts.to_string()),
        ("reason", failures.reason.to_string()),
        ("first-ms", failures.first_ms.to_string()),
        ("last-ms", failures.last_ms.to_string()),
    ];
    if !is_readable {
        details.push(("lost", "the record cannot be read".into()));
    }

    // A record that was dead-lettered before keeps only its latest history. Its expiry is removed, or a replay would
    // reach no worker.
    record.headers.retain(|header| !header.name.starts_with(HEADER_PREFIX) && header.name != EXPIRY_HEADER);
    record.headers.truncate(limits::RECORD_HEADERS_MAX as usize - details.len() - 1);
    let to_header = |(name, value): (&str, String)| RecordHeader::new(format!("{HEADER_PREFIX}{name}"), value);
    record.headers.extend(details.into_iter().map(to_header));

    if let Some(batch) =
        build_batch(&record, Compression::None, producer).or_else(|| build_batch(&record, Compression::Zstd, producer))
    {
        return Ok(batch);
    }

    let len = record.value.take().map_or(0, |value| value.len());
    let lost =
        format!("the value of {len} bytes has no room beside these headers: it is in {source}/{partition}:{offset}");
    record.headers.push(to_header(("lost", lost)));
    if let Some(batch) = build_batch(&record, Compression::Zstd, producer) {
        return Ok(batch);
    }

    record.key = None;
    record.headers.pop();
    record.headers.retain(|header| header.name.starts_with(HEADER_PREFIX));
    record.headers.push(to_header((
        "lost",
        format!("key, value and headers have no room: they are in {source}/{partition}:{offset}"),
    )));
    build_batch(&record, Compression::Zstd, producer).ok_or_else(|| "the record's headers are too large to copy".into())
}

/// The name prefix of the headers that describe a dead letter's origin and failures.
const HEADER_PREFIX: &str = "dead-letter-";

fn build_batch(record: &Record, compression: Compression, producer: Option<Producer>) -> Option<Batch> {
    let mut builder = batch::Builder::new(compression);
    let key = record.key.as_deref();
    let value = record.value.as_deref();
    builder.push(record.timestamp, key, value, &record.headers).ok()?;
    builder.producer(producer);
    builder.build().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_of_response_to_dead_letter_append_matches_golden_file() {
        let appended = AppendResponse { rejection: Some(Refused::new(Code::NotLeader, "its leader has moved")) };
        highwater_raft::testing::golden("peers/append.hex", &rmp_serde::to_vec_named(&appended).unwrap());
    }
}
