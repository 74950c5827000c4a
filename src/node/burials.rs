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
        Burying, Handle, Partitions, Produce, Read, Role, Unavailable,
        machine::{Burial, BuryBy, Change, Dying, Step, Steps},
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
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The scan interval while no partition on this node has a queue.
const LOOK_SELDOM: Duration = Duration::from_secs(5);
/// The delay before a failed copy is retried.
const PAUSE: Duration = Duration::from_millis(500);
/// The timeout of one append or controller command.
const WAIT: Duration = Duration::from_secs(5);

/// Maximum number of due records that one log entry releases for copying to their topic; the others wait in the log at
/// no cost.
const RELEASED_MAX: usize = 1_000;
/// Number of bytes that one read takes from a partition of scheduled records.
const READ_BYTES: usize = 1 << 20;

/// The reason why a record cannot be copied now.
type Stuck = String;

/// An error that interrupts the forwarding of a record.
#[derive(Debug, thiserror::Error)]
enum ForwardError {
    /// The record cannot be copied now. The queue reports the reason, and the copy is retried.
    #[error("{0}")]
    Blocked(Stuck),
    /// The source partition did not commit the progress, usually because its leader has changed.
    #[error(transparent)]
    SourceUnavailable(#[from] Unavailable),
}

#[derive(Clone)]
struct Undertaker {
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
    let undertaker = Undertaker { controller, peer_client, partitions, env };
    let mut changed = undertaker.controller.changed();
    let mut at_work = BTreeSet::new();
    let mut burying = FuturesUnordered::new();
    let mut agendas: BTreeMap<TopicPartition, Agenda> = BTreeMap::new();

    loop {
        let mut pause = LOOK_SELDOM;
        let metadata = undertaker.controller.metadata();
        let mut led = BTreeSet::new();
        for handle in manager.all().into_values().filter_map(|hosted| hosted.handle) {
            let marks = handle.marks();
            let partition = handle.partition();
            let queues = || metadata.topic(partition.topic).into_iter().flat_map(|topic| topic.settings.queues());
            // The scan is frequent for followers too, and before a partition has learnt of its queue: this task is not
            // notified when either changes.
            if queues().next().is_some() {
                pause = pause.min(LOOK_EVERY);
            }

            if marks.role != Role::Leader || handle.unsettled().is_none() {
                continue;
            }
            led.insert(partition);
            if !marks.ready || at_work.contains(&partition) {
                continue;
            }

            let schedule = queues().map(|(_, queue)| queue).find(|queue| queue.mode == QueueMode::Schedule);
            let due_ms = schedule.as_ref().map(|_| agendas.get(&partition).map_or(0, |agenda| agenda.next_ms(&handle)));
            let wait_ms = due_ms.map(|due_ms| due_ms.saturating_sub(undertaker.env.now_ms()));
            if (handle.has_dying() || wait_ms == Some(0)) && at_work.insert(partition) {
                let undertaker = undertaker.clone();
                let mut agenda = agendas.remove(&partition).unwrap_or_default();
                burying.push(async move {
                    if let Some(schedule) = schedule {
                        agenda.release(&handle, schedule.id, &undertaker.env).await;
                    }
                    undertaker.bury_all(&handle).await;
                    (partition, agenda)
                });
            } else if let Some(wait_ms) = wait_ms {
                pause = pause.min(Duration::from_millis(wait_ms.max(1)));
            }
        }

        agendas.retain(|partition, _| led.contains(partition));
        tokio::select! {
            biased;
            Some((done, agenda)) = burying.next(), if !burying.is_empty() => {
                at_work.remove(&done);
                agendas.insert(done, agenda);
            }
            gone = changed.changed() => if gone.is_err() { return },
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// The scheduled records that wait in one partition, by due time.
#[derive(Default)]
struct Agenda {
    /// The leader epoch in which this index was built; another leader may have released records since.
    epoch: u64,
    seen: u64,
    due: BTreeSet<(u64, u64)>,
}

impl Agenda {
    /// Returns when the next record is due, in milliseconds since 1970; 0 if the partition must be read first,
    /// `u64::MAX` if no record waits.
    fn next_ms(&self, handle: &Handle) -> u64 {
        let marks = handle.marks();
        if self.epoch != marks.epoch || self.seen < marks.high_watermark {
            return 0;
        }
        self.due.first().map_or(u64::MAX, |(at, _)| *at)
    }

    /// Reads newly scheduled records, and marks those that are due as rejected, so that dead-lettering copies them to
    /// their topic exactly once.
    async fn release(&mut self, handle: &Handle, queue: u64, env: &Env) {
        let epoch = handle.marks().epoch;
        if self.epoch != epoch {
            *self = Self { epoch, seen: handle.unsettled().unwrap_or(0), due: BTreeSet::new() };
        }

        let mut steps = Vec::new();
        while self.seen < handle.marks().high_watermark {
            let served = match handle.read(self.seen, READ_BYTES) {
                Read::Hot(served) => served,
                Read::Cold(served) => served.await.unwrap_or_default(),
                Read::Empty | Read::Refused(_) => Vec::new(),
            };
            if served.is_empty() {
                // Without this delay the caller would retry at once, and the records may stay unreadable for a long
                // time.
                tokio::time::sleep(LOOK_EVERY).await;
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
                    steps.push(Step { first: served.base_offset, end: served.offset_end, change: Change::Purge });
                    self.seen = served.offset_end;
                    continue;
                };

                let later = records.iter().filter(|record| record.offset >= self.seen);
                self.due.extend(later.map(|record| (time_of(record), record.offset)));
                self.seen = served.offset_end;
            }
        }

        let now_ms = env.now_ms();
        while steps.len() < RELEASED_MAX
            && let Some((at, offset)) = self.due.first().copied().filter(|(at, _)| *at <= now_ms)
        {
            self.due.remove(&(at, offset));
            steps.push(Step { first: offset, end: offset + 1, change: Change::Reject { reason: "it was due".into() } });
        }

        if !steps.is_empty() && handle.enter(Steps { queue, steps }.command()).await.is_err() {
            // Resetting the epoch makes the next call scan all scheduled records again, as a new leader does.
            self.epoch = 0;
        }
    }
}

/// Returns a record's due time; 0 (at once) if its header is missing or not a number.
fn time_of(record: &Record) -> u64 {
    let said = record.headers.iter().rfind(|header| header.name == SCHEDULE_HEADER);
    said.and_then(|said| str::from_utf8(said.value.as_deref()?).ok()?.parse().ok()).unwrap_or(0)
}

impl Undertaker {
    /// Forwards pending dead letters until none is left or another replica becomes the leader.
    async fn bury_all(&self, handle: &Handle) {
        loop {
            let burying = match handle.next_dying().await {
                Ok(Some(burying)) => burying,
                Ok(None) => return,
                // A leader without a majority is retried after a delay.
                Err(_) => return tokio::time::sleep(LOOK_EVERY).await,
            };

            match self.bury(handle, &burying).await {
                Ok(()) => {}
                Err(ForwardError::Blocked(stuck)) => {
                    tracing::warn!(
                        partition = %handle.partition(),
                        offset = burying.dying.offset,
                        reason = stuck,
                        "forwarding of a dead letter or scheduled record is blocked"
                    );
                    handle.stuck(burying.queue, stuck);
                    tokio::time::sleep(PAUSE).await;
                }
                Err(ForwardError::SourceUnavailable(_)) => return,
            }
        }
    }

    /// Copies one pending dead letter to its target topic. If the topic or the idempotent producer is missing, sets
    /// that up instead, for the next call.
    async fn bury(&self, handle: &Handle, burying: &Burying) -> Result<(), ForwardError> {
        let Burying { queue, dying, burial } = burying;
        let metadata = self.controller.metadata();
        let source = metadata.topic(handle.partition().topic).zip(metadata.name_of(handle.partition().topic));
        let found = source.and_then(|(topic, name)| {
            let (group, spec) = topic.settings.queues().find(|(_, spec)| spec.id == *queue)?;
            Some((name, topic.replication_factor, group, spec))
        });
        let Some((source, copies, group, spec)) = found else {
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
            return self.create(name, copies).await.map_err(ForwardError::Blocked);
        };

        let partition = handle.partition().partition % u32::try_from(partitions.max(1)).unwrap_or(1);
        let Some(burial) = burial.filter(|it| it.topic == topic && u64::from(it.partition) < partitions as u64) else {
            return self.begin(handle, *queue, dying, TopicPartition { topic, partition }).await;
        };

        let n = dying.n.wrapping_sub(burial.first);
        let producer = Producer { id: burial.producer, epoch: 0, sequence: u32::try_from(n % (1 << 31)).unwrap_or(0) };
        let producer = Some(producer).filter(|_| is_scheduled || !Bug::BurialNotIdempotent.is_injected());
        let producer = producer.filter(|_| !is_scheduled || !Bug::ReleaseNotIdempotent.is_injected());

        let about = (!is_scheduled).then_some((source, &group));
        let batch = letter(handle, about, dying, producer).await.map_err(ForwardError::Blocked)?;
        let to = TopicPartition { topic: burial.topic, partition: burial.partition };
        let appended = self.append(&metadata, to, batch).await;
        let appended = if Bug::BuriedWithoutCopy.is_injected() && !is_scheduled { Ok(()) } else { appended };

        match appended {
            Ok(()) => {
                let step = Step { first: dying.offset, end: dying.offset + 1, change: Change::Buried };
                handle.enter(Steps { queue: *queue, steps: vec![step] }.command()).await?;
                Ok(())
            }
            // The record was certainly not appended: records before it were purged, or the target has forgotten this
            // producer.
            Err(Refused { code: Code::OutOfOrderSequence | Code::UnknownProducer | Code::ProducerFenced, .. }) => {
                self.begin(handle, *queue, dying, to).await
            }
            Err(refused) => Err(ForwardError::Blocked(format!("failed to append to {name}: {}", refused.message))),
        }
    }

    /// Allocates a new producer id for the queue's copies, and records in the log that its sequence starts at the
    /// record `pending`.
    async fn begin(&self, handle: &Handle, queue: u64, dying: &Dying, to: TopicPartition) -> Result<(), ForwardError> {
        let producer: ProducerId = self
            .controller
            .take_producer(WAIT)
            .await
            .map_err(|error| ForwardError::Blocked(error.refused().message))?;
        let burial = Burial { producer, topic: to.topic, partition: to.partition, first: dying.n };
        handle.enter(BuryBy { queue, burial }.command()).await?;
        Ok(())
    }

    async fn create(&self, name: TopicName, replication_factor: u32) -> Result<(), Stuck> {
        // Dead letters are removed only manually, with `highwater dlq`.
        let settings = [("retention.ms", "unlimited"), (DLQ_SETTING, "")];
        let create = CreateTopic {
            name: name.clone(),
            id: TopicId::from_random(self.env.random_bytes()),
            partitions: 1,
            replication_factor,
            settings: settings.map(|(name, value)| (name.into(), value.into())).into(),
            avoid: BTreeSet::new(),
        };

        match self.controller.execute(Command::CreateTopic(create), WAIT).await.map_err(|error| error.refused()) {
            Ok(_) => Ok(()),
            // Another partition's leader created the topic first, and this node's metadata may lag.
            Err(refused) if refused.code == Code::TopicExists => {
                tokio::time::sleep(LOOK_EVERY).await;
                Ok(())
            }
            Err(refused) => Err(format!("failed to create dead-letter topic {name}: {}", refused.message)),
        }
    }

    async fn append(&self, metadata: &Metadata, to: TopicPartition, batch: Batch) -> Result<(), Refused> {
        let known = metadata.group_of(to).and_then(|group| self.controller.leaders().of(group));
        let Some(leader) = known.and_then(|leader| leader.node) else {
            return Err(Refused::new(Code::NotReady, "the target partition has no leader"));
        };
        if leader == self.controller.node() {
            return append_here(&self.partitions, metadata, to, batch).await;
        }

        let mut request = BytesMut::with_capacity(20 + batch.bytes().len());
        request.put_slice(&to.topic.0);
        request.put_u32(to.partition);
        request.put_slice(batch.bytes());

        let answer = self.peer_client.ask(leader, Service::Append, request.freeze(), WAIT).await;
        let answer = answer.map_err(|error| Refused::new(Code::NotReady, error.to_string()))?;
        let appended: Appended = decode(&answer)
            .map_err(|_| Refused::new(Code::Unsupported, format!("invalid append response from node {leader}")))?;
        appended.refused.map_or(Ok(()), Err)
    }
}

/// Name of the topic setting that gives a dead-letter topic its own queue, `dlq`, which tracks the dead letters not yet
/// removed.
const DLQ_SETTING: &str = "queue.dlq";

/// Response to [`Service::Append`]: the rejection, or nothing if the batch was appended.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Appended {
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub(crate) refused: Option<Refused>,
}

/// Serves [`Service::Append`]. The request is the topic's id (16 bytes), the partition's number (`u32`), and the batch
/// to append.
pub(super) fn serve(partitions: Partitions, controller: Controller) -> crate::peer::ServiceHandler {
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
                let to = TopicPartition { topic: TopicId(topic), partition: request.get_u32() };
                let batch = Batch::parse(request).and_then(|batch| batch.check_produced().map(|()| batch));
                let batch = batch.map_err(|error| Refused::new(Code::BadBatch, error.to_string()))?;
                append_here(&partitions, &controller.metadata(), to, batch).await
            };
            let appended = Appended { refused: appended.await.err() };
            encode(&appended)
        }
        .boxed()
    })
}

async fn append_here(
    partitions: &Partitions,
    metadata: &Metadata,
    to: TopicPartition,
    batch: Batch,
) -> Result<(), Refused> {
    let handle =
        partitions.find(to).ok_or_else(|| Refused::new(Code::NotLeader, "the target partition's leader has moved"))?;
    if handle.unsettled().is_none() {
        // As for a produce request: a new partition must get its queues before its first records.
        super::queues::tell(&handle, metadata);
    }

    let (slot, answer) = ReplySlot::channel();
    let permit = BytePermit::internal();
    handle.produce(Produce { ack: AckLevel::Quorum, batches: vec![batch], permit, slot });
    match tokio::time::timeout_at(clock::now() + WAIT, answer).await {
        Ok(answer) => answer.map(drop).map_err(|error| error.refused()),
        Err(_) => Err(Refused::new(Code::TimedOut, "timed out waiting for the target partition")),
    }
}

/// Builds the batch with the copy of a record. A dead letter gets headers with its origin and failures, and `origin` is
/// its source topic and consumer group; for a scheduled record `origin` is `None`.
async fn letter(
    handle: &Handle,
    about: Option<(&TopicName, &GroupName)>,
    dying: &Dying,
    producer: Option<Producer>,
) -> Result<Batch, Stuck> {
    let Dying { offset, failures, .. } = dying;
    let served = match handle.read(*offset, 1) {
        Read::Hot(served) => Ok(served),
        Read::Cold(served) => served.await,
        Read::Empty => Ok(Vec::new()),
        Read::Refused(error) => Err(error),
    };
    let served = served.map_err(|error| format!("failed to read the record: {error}"))?;

    let whole = served.first().map(|served| [&served.prefix[..], &served.rest[..]].concat());
    let batch = whole.and_then(|whole| Batch::trusted(whole.into()).ok());
    let timestamp = batch.as_ref().map_or(0, |batch| batch.header().max_timestamp);
    let found = batch.and_then(|batch| batch.records().map_while(Result::ok).find(|record| record.offset == *offset));

    let Some((source, group)) = about else {
        let built = found.and_then(|record| {
            build(&record, Compression::None, producer).or_else(|| build(&record, Compression::Zstd, producer))
        });
        return built.ok_or_else(|| "the record is no longer readable".into());
    };

    let is_readable = found.is_some();
    let nothing = || Record { offset: *offset, timestamp, key: None, value: None, headers: Vec::new() };
    let mut record = found.unwrap_or_else(nothing);
    let partition = handle.partition().partition;
    let mut facts = vec![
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
        facts.push(("lost", "the record cannot be read".into()));
    }

    // A record that was dead-lettered before keeps only its latest history. Its expiry is removed, or a replay would
    // reach no worker.
    record.headers.retain(|header| !header.name.starts_with(PREFIX) && header.name != EXPIRY_HEADER);
    record.headers.truncate(limits::RECORD_HEADERS_MAX as usize - facts.len() - 1);
    let fact = |(name, value): (&str, String)| RecordHeader::new(format!("{PREFIX}{name}"), value);
    record.headers.extend(facts.into_iter().map(fact));

    if let Some(batch) =
        build(&record, Compression::None, producer).or_else(|| build(&record, Compression::Zstd, producer))
    {
        return Ok(batch);
    }

    let len = record.value.take().map_or(0, |value| value.len());
    let lost =
        format!("the value of {len} bytes has no room beside these headers: it is in {source}/{partition}:{offset}");
    record.headers.push(fact(("lost", lost)));
    if let Some(batch) = build(&record, Compression::Zstd, producer) {
        return Ok(batch);
    }

    record.key = None;
    record.headers.pop();
    record.headers.retain(|header| header.name.starts_with(PREFIX));
    record.headers.push(fact((
        "lost",
        format!("key, value and headers have no room: they are in {source}/{partition}:{offset}"),
    )));
    build(&record, Compression::Zstd, producer).ok_or_else(|| "the record's headers are too large to copy".into())
}

/// The name prefix of the headers that describe a dead letter's origin and failures.
const PREFIX: &str = "dead-letter-";

fn build(record: &Record, compression: Compression, producer: Option<Producer>) -> Option<Batch> {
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
    fn what_is_answered_is_what_it_was() {
        let appended = Appended { refused: Some(Refused::new(Code::NotLeader, "its leader has moved")) };
        highwater_raft::testing::golden("peers/append.hex", &rmp_serde::to_vec_named(&appended).unwrap());
    }
}
