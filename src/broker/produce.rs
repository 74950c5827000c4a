//! Produce requests: checks batches, submits them to the partition's leader, and waits for the acknowledgement. Batches
//! pass through no intermediate actor.

use super::Broker;
use crate::{
    api::{self, Code, Refused},
    batch::{Batch, BatchError},
    clock,
    metrics::{Metrics, Reason},
    partition::{Marks, Produce, ProduceError, Role, machine},
    runtime::{BytePermit, ReplySlot},
    types::{AckLevel, TopicId, TopicPartition},
};
use futures_util::{FutureExt, future::BoxFuture};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Timeout of a produce request that specifies none.
const PRODUCE_WAIT_DEFAULT: Duration = Duration::from_secs(30);
/// Longest timeout that a produce request may specify.
const PRODUCE_WAIT_MAX: Duration = Duration::from_secs(300);
/// Interval at which a produce that waits for its acknowledgement checks whether the partition is offline (most
/// replicas damaged).
const STRANDED_LOOK: Duration = Duration::from_secs(1);

/// Start time and size of a produce request, for metrics.
struct Load {
    begun: Instant,
    batches: u64,
    records: u64,
    bytes: u64,
}

impl Load {
    fn of(batches: &[Batch]) -> Self {
        let sum = |measure: fn(&Batch) -> u64| batches.iter().map(measure).sum();
        Self {
            begun: clock::now(),
            batches: batches.len() as u64,
            records: sum(|batch| u64::from(batch.count())),
            bytes: sum(|batch| batch.bytes().len() as u64),
        }
    }

    fn count(&self, metrics: &Metrics, produced: &Result<api::Produced, Refused>) {
        metrics.produce_seconds.observe(self.begun.elapsed().as_secs_f64());
        match produced {
            // No records were added, or the outcome is unknown because no acknowledgement was requested.
            Ok(produced) if produced.duplicate || produced.level == AckLevel::None => {}
            Ok(_) => {
                metrics.produce_batches.inc_by(self.batches);
                metrics.produce_records.inc_by(self.records);
                metrics.produce_bytes.inc_by(self.bytes);
            }
            Err(refused) => {
                metrics.produce_refused.get_or_create(&Reason { reason: refused.code.name() }).inc();
            }
        }
    }
}

impl Broker {
    /// Submits batches to the partition's leader before returning, so that calls keep their order. The future resolves
    /// to the response; `permit`, which reserves the batches' memory, is held until then.
    pub fn produce(
        &self,
        produce: &api::Produce,
        batches: Vec<Batch>,
        permit: BytePermit,
    ) -> BoxFuture<'static, Result<api::Produced, Refused>> {
        self.produce_at(produce, batches, permit, self.log_append_time(produce.topic))
    }

    /// Returns the timestamp for records appended now to a `LogAppendTime` topic, in milliseconds since 1970; `None`
    /// for other topics.
    pub fn log_append_time(&self, topic: TopicId) -> Option<i64> {
        let stamps = self.controller.metadata().topic(topic)?.settings.has_log_append_time();
        stamps.then(|| i64::try_from(self.env.now_ms()).unwrap_or(i64::MAX))
    }

    /// Like [`produce`](Self::produce), for a caller that reports the [`log_append_time`](Self::log_append_time) to its
    /// client.
    pub fn produce_at(
        &self,
        produce: &api::Produce,
        mut batches: Vec<Batch>,
        permit: BytePermit,
        log_append_time: Option<i64>,
    ) -> BoxFuture<'static, Result<api::Produced, Refused>> {
        let load = Load::of(&batches);
        let produced = match stamp(&mut batches, log_append_time).and_then(|()| self.fits(produce, &batches)) {
            Ok(()) => self.hand_over(produce, batches, permit),
            Err(refused) => std::future::ready(Err(refused)).boxed(),
        };

        let broker = self.clone();
        let partition = TopicPartition { topic: produce.topic, partition: produce.partition };
        async move {
            let produced = produced.await.map_err(|refused| broker.or_offline(partition, refused));
            load.count(&broker.metrics, &produced);
            if produced.as_ref().is_ok_and(|produced| !produced.duplicate) {
                broker.count_topic(partition.topic, load.records, load.bytes);
            }
            produced
        }
        .boxed()
    }

    /// Like [`produce_at`](Self::produce_at), but accepts any sequence number if the partition does not know the
    /// batch's idempotent producer. [`enable_kafka_commands`](Self::enable_kafka_commands) must have succeeded.
    pub fn resume(
        &self,
        produce: &api::Produce,
        batch: Batch,
        permit: BytePermit,
        log_append_time: Option<i64>,
    ) -> BoxFuture<'static, Result<api::Produced, Refused>> {
        let mut stamped = [batch.clone()];
        let checked = stamp(&mut stamped, log_append_time).and_then(|()| self.fits(produce, &stamped));
        let partition = TopicPartition { topic: produce.topic, partition: produce.partition };
        if let Ok(handle) = checked.and_then(|()| self.find(partition)) {
            handle.propose(machine::resume(stamped[0].bytes().clone()));
        }

        // The ordinary produce that follows is a duplicate, so it returns the batch's offset, or else the error.
        self.produce_at(produce, vec![batch], permit, log_append_time)
    }

    /// Whether this node leads the partition but can never commit, because most replicas are damaged. A newly elected
    /// leader of a healthy partition is not ready either, but soon will be.
    fn is_stranded(&self, partition: TopicPartition, marks: &Marks) -> bool {
        marks.role == Role::Leader && !marks.ready && self.offline(partition, marks.leader).is_some()
    }

    fn count_topic(&self, topic: TopicId, records: u64, bytes: u64) {
        if let Some(name) = self.controller.metadata().name_of(topic) {
            let of = self.metrics.topic(name.as_str());
            self.metrics.topic_produce_records.get_or_create(&of).inc_by(records);
            self.metrics.topic_produce_bytes.get_or_create(&of).inc_by(bytes);
        }
    }

    /// Adds the bytes that were sent to a consumer to the fetch metrics.
    pub(crate) fn count_fetched<'a>(&self, partitions: impl IntoIterator<Item = &'a api::FetchedPartition>) {
        for fetched in partitions.into_iter().filter(|fetched| fetched.bytes > 0) {
            self.metrics.fetch_bytes.inc_by(fetched.bytes.into());
            if let Some(name) = self.controller.metadata().name_of(fetched.topic) {
                let of = self.metrics.topic(name.as_str());
                self.metrics.topic_fetch_bytes.get_or_create(&of).inc_by(fetched.bytes.into());
            }
        }
    }

    /// Counts, in the metrics, a produce that was rejected before it reached its partition.
    pub fn produce_refused(&self, refused: &Refused) {
        self.metrics.produce_refused.get_or_create(&Reason { reason: refused.code.name() }).inc();
    }

    /// Rejects a record's timestamp that is further ahead of this node's clock than the topic allows. Such a timestamp
    /// comes from a wrong clock, and would make retention keep the record for too long.
    pub fn check_timestamp(&self, topic: TopicId, timestamp: i64) -> Result<(), Refused> {
        let metadata = self.controller.metadata();
        let most = metadata.topic(topic).and_then(|topic| topic.settings.timestamp_after_max_ms());
        let ahead = u64::try_from(timestamp).unwrap_or(0).saturating_sub(self.env.now_ms());

        match most.filter(|most| ahead > *most) {
            None => Ok(()),
            Some(most) => Err(Refused::new(
                Code::BadBatch,
                format!(
                    "record timestamp is {ahead} ms ahead of the broker's clock, which exceeds the topic's \
                     message.timestamp.after.max.ms of {most}; correct the producer's clock, use milliseconds since \
                     the Unix epoch, or raise the limit (highwater topic alter)"
                ),
            )),
        }
    }

    /// Checks batches against the topic's limits.
    fn fits(&self, produce: &api::Produce, batches: &[Batch]) -> Result<(), Refused> {
        let metadata = self.controller.metadata();
        let Some(topic) = metadata.topic(produce.topic) else { return Ok(()) };

        let newest = batches.iter().map(|batch| batch.header().max_timestamp).max();
        self.check_timestamp(produce.topic, newest.unwrap_or(-1))?;
        self.check_schedule(produce.topic, batches)?;

        let most = topic.settings.batch_bytes_max() as usize;
        match batches.iter().map(|batch| batch.bytes().len()).max() {
            Some(len) if len > most => Err(Refused::new(
                Code::BatchTooLarge,
                format!(
                    "batch of {len} bytes exceeds the topic's max.batch.bytes of {most}; \
                     send smaller batches, or raise the limit (highwater topic alter)"
                ),
            )),
            _ => Ok(()),
        }
    }

    fn hand_over(
        &self,
        produce: &api::Produce,
        batches: Vec<Batch>,
        permit: BytePermit,
    ) -> BoxFuture<'static, Result<api::Produced, Refused>> {
        let partition = TopicPartition { topic: produce.topic, partition: produce.partition };
        let handle = match self.find(partition) {
            Ok(handle) => handle,
            Err(refused) => return std::future::ready(Err(refused)).boxed(),
        };

        if handle.unsettled().is_none() {
            // Queues are attached before a partition's first records, or `start=latest` would skip these.
            let metadata = self.controller.metadata();
            if let Some(topic) = metadata.topic(produce.topic) {
                handle.want_queues(topic.settings.queues().map(|(_, queue)| queue), metadata.version);
            }
        }

        let ack = produce.ack;
        if ack == AckLevel::None {
            // The producer does not learn the outcome, so only a ready leader may accept the batches.
            let marks = handle.marks();
            let answer = match marks.role {
                Role::Leader if marks.ready => {
                    handle.produce(Produce { ack, batches, permit, slot: ReplySlot::ignored() });
                    Ok(api::Produced { leader_epoch: marks.epoch, level: ack, ..api::Produced::default() })
                }
                Role::Leader | Role::Follower | Role::Gone => Err(self.elsewhere(partition)),
            };
            return std::future::ready(answer).boxed();
        }

        let (slot, answer) = ReplySlot::channel();
        handle.produce(Produce { ack, batches, permit, slot });

        let wait = match produce.timeout_ms {
            0 => PRODUCE_WAIT_DEFAULT,
            ms => Duration::from_millis(ms.into()).min(PRODUCE_WAIT_MAX),
        };
        let deadline = clock::now() + wait;
        let broker = self.clone();
        async move {
            tokio::pin!(answer);
            let answered = loop {
                let look = deadline.min(clock::now() + STRANDED_LOOK);
                match timeout_at(look, &mut answer).await {
                    Ok(answer) => break Ok(answer),
                    Err(_) if broker.is_stranded(partition, &handle.marks()) => {
                        break Ok(Err(ProduceError::Unknown { leader: None, epoch: 0 }));
                    }
                    Err(elapsed) if look == deadline => break Err(elapsed),
                    Err(_) => {}
                }
            };

            match answered {
                Ok(Ok(produced)) => Ok(api::Produced {
                    base_offset: produced.base_offset,
                    leader_epoch: produced.leader_epoch,
                    level: produced.level,
                    quorum: produced.quorum,
                    voters: produced.voters,
                    duplicate: produced.duplicate,
                }),
                Ok(Err(error)) => Err(error.refused()),
                Err(_) => Err(Refused::new(
                    Code::TimedOut,
                    format!(
                        "timed out after {} ms, but the write may still commit: \
                         resend the same batches with the same sequence number",
                        wait.as_millis()
                    ),
                )),
            }
        }
        .boxed()
    }
}

/// Stamps batches with the log append time, if `time` is given. Rejects a batch that claims to be stamped already.
fn stamp(batches: &mut [Batch], time: Option<i64>) -> Result<(), Refused> {
    for batch in batches {
        if batch.header().is_log_append_time() {
            let error = BatchError::Attributes { attributes: batch.header().attributes };
            return Err(Refused::new(Code::BadBatch, error.to_string()));
        }
        if let Some(time) = time {
            *batch = batch.with_log_append_time(time);
        }
    }
    Ok(())
}
