//! Work queue requests: leasing records to a connection's workers, and settling them.
//!
//! A lease gives a record to one worker for a limited time. Settling applies a verdict, such as processed, failed or
//! rejected, to the record.

use super::Broker;
use crate::{
    api::{self, AcquiredPartition, Code, Lease, Refused, SettledPartition, Verdict},
    batch::Batch,
    clock, limits,
    partition::{Handle, Packed, Role, Unavailable, time_in},
    quota,
    runtime::BytePermit,
    types::{GroupName, QueueMode, SCHEDULE_HEADER, TopicId, TopicPartition},
};
use bytes::Bytes;
use futures_util::{
    FutureExt,
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::time::Instant;

/// Maximum attempts of one request to lease from one partition before it moves on to the next. An attempt is repeated
/// when it only read the records' keys, or found only expired records.
const ROUNDS_MAX: usize = 32;

/// Owner of a connection's leases. Records that are still leased when the connection ends go to other workers. Clones
/// share the same leases.
#[derive(Clone)]
pub struct Leaseholder(Arc<Holds>);

struct Holds {
    owner: u64,
    partitions: Mutex<BTreeMap<TopicPartition, Handle>>,
}

impl Leaseholder {
    fn deal_with(&self, handle: &Handle) {
        let mut partitions = self.0.partitions.lock();
        partitions.insert(handle.partition(), handle.clone());
    }

    /// Releases all leases of the connection, which has closed.
    pub fn end(&self) {
        let partitions = std::mem::take(&mut *self.0.partitions.lock());
        partitions.values().for_each(|handle| handle.forsake(self.0.owner));
    }
}

impl Drop for Holds {
    fn drop(&mut self) {
        let partitions = self.partitions.get_mut();
        partitions.values().for_each(|handle| handle.forsake(self.owner));
    }
}

/// A work queue in one partition that this node leads.
#[derive(Clone)]
struct Queue {
    id: u64,
    handle: Handle,
}

/// A response to an [`api::Acquire`], with the record batches that go with it.
#[derive(Default)]
pub struct Acquired {
    /// The result for each partition.
    pub acquired: api::Acquired,
    /// Record batches that contain the leased records.
    pub body: Vec<Bytes>,
    /// Reservation of the body's bytes in the node's memory pool for responses.
    pub permit: Option<BytePermit>,
}

impl Broker {
    /// Creates the owner of a new connection's leases.
    pub fn leaseholder(&self) -> Leaseholder {
        let owner = self.tokens.fetch_add(1, Relaxed) + 1;
        Leaseholder(Arc::new(Holds { owner, partitions: Mutex::default() }))
    }

    fn queue(&self, group: &GroupName, partition: TopicPartition) -> Result<Queue, Refused> {
        let handle = self.find(partition)?;
        if handle.marks().role != Role::Leader {
            return Err(self.elsewhere(partition));
        }

        let metadata = self.controller.metadata();
        let topic = metadata.topic(partition.topic).ok_or_else(|| self.elsewhere(partition))?;
        let Some(queue) = topic.settings.queue(group) else {
            let name = metadata.name_of(partition.topic).map(ToString::to_string).unwrap_or_default();
            let said = format!(
                "queue {group} does not exist on topic {name}; \
                 create it with `highwater topic alter {name} --set queue.{group}=`"
            );
            return Err(Refused::new(Code::UnknownGroup, said));
        };
        Ok(Queue { id: queue.id, handle })
    }

    fn unavailable(&self, queue: &Queue, unavailable: &Unavailable) -> Refused {
        self.or_offline(queue.handle.partition(), unavailable.refused())
    }

    /// Leases records of a queue, waiting up to the requested time for the first one. Dropping the future cancels the
    /// request.
    pub async fn acquire(self, holder: Leaseholder, acquire: api::Acquire) -> Result<Acquired, Refused> {
        check_count(acquire.partitions.len())?;
        let wait = Duration::from_millis(acquire.wait_ms.min(limits::FETCH_WAIT_MS_MAX).into());
        let deadline = clock::now() + wait;

        let mut found = Acquired::default();
        let mut queues = Vec::new();
        for (topic, partition) in &acquire.partitions {
            let partition = TopicPartition { topic: *topic, partition: *partition };
            match self.queue(&acquire.group, partition) {
                Ok(queue) => queues.push(queue),
                Err(refused) => found.acquired.partitions.push(said_of(partition, Some(refused))),
            }
        }

        let mut ready: Vec<usize> = (0..queues.len()).collect();
        loop {
            if acquire.records_max > 0 {
                self.take_all(&holder, &acquire, ready.iter().map(|n| &queues[*n]), &mut found).await?;
            }
            if !found.acquired.partitions.is_empty() || queues.is_empty() || clock::now() >= deadline {
                return Ok(found);
            }

            ready.clear();
            for (n, heard) in self.heard(&holder, &queues, deadline).await {
                let partition = queues[n].handle.partition();
                match heard {
                    Ok(true) if acquire.records_max == 0 => {
                        found.acquired.partitions.push(said_of(partition, None));
                    }
                    Ok(true) => ready.push(n),
                    Ok(false) => {}
                    Err(error) => {
                        let refused = self.unavailable(&queues[n], &error);
                        found.acquired.partitions.push(said_of(partition, Some(refused)));
                    }
                }
            }
        }
    }

    /// Waits until a queue reports available records or an error, or until the deadline. Returns all reports that have
    /// arrived by then, each with its index in `queues`.
    async fn heard(
        &self,
        holder: &Leaseholder,
        queues: &[Queue],
        deadline: Instant,
    ) -> Vec<(usize, Result<bool, Unavailable>)> {
        let watches = queues.iter().enumerate().map(|(n, queue)| {
            let mut watch =
                queue.handle.watch(queue.id, holder.0.owner, self.tokens.fetch_add(1, Relaxed) + 1, deadline);
            async move { (n, watch.notified().await) }
        });
        let mut watches: FuturesUnordered<_> = watches.collect();

        let mut heard: Vec<_> = watches.next().await.into_iter().collect();
        while let Some(Some(another)) = watches.next().now_or_never() {
            heard.push(another);
        }
        heard
    }

    async fn take_all<'q>(
        &self,
        holder: &Leaseholder,
        acquire: &api::Acquire,
        queues: impl Iterator<Item = &'q Queue>,
        found: &mut Acquired,
    ) -> Result<(), Refused> {
        let bytes_max = match acquire.bytes_max {
            0 => limits::FETCH_BYTES_MAX,
            most => most.min(limits::FETCH_BYTES_MAX),
        };
        let mut records = (acquire.records_max as usize).min(limits::QUEUE_SETTLED_MAX);
        let mut bytes = bytes_max as usize;

        for queue in queues {
            let partition = queue.handle.partition();
            let taken = self.take(holder, queue, records, bytes).await;
            let (said, body, credit) = match taken {
                Ok(Some(taken)) => taken,
                Ok(None) => continue,
                Err(refused) => {
                    found.acquired.partitions.push(said_of(partition, Some(refused)));
                    continue;
                }
            };

            match self.responses.take(said.bytes.into()) {
                Ok(more) => match &mut found.permit {
                    Some(permit) => permit.merge(more),
                    none => *none = Some(more),
                },
                Err(full) => {
                    give_back(holder, queue, said.leased);
                    match found.body.is_empty() {
                        true => return Err(quota::overloaded(&full)),
                        false => return Ok(()),
                    }
                }
            }

            let given = said.leased.iter().map(|it| it.end - it.first).sum::<u64>();
            records = records.saturating_sub(usize::try_from(given).unwrap_or(usize::MAX));
            bytes = bytes.saturating_sub(credit);

            let fetched = api::FetchedPartition {
                topic: partition.topic,
                partition: partition.partition,
                refused: None,
                log_start: 0,
                high_watermark: 0,
                bytes: said.bytes,
            };
            self.count_fetched([&fetched]);

            found.acquired.partitions.push(said);
            found.body.extend(body);
            if records == 0 || bytes == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Leases and reads records of one partition. Also returns the bytes that they count against the request's
    /// `bytes_max`.
    async fn take(
        &self,
        holder: &Leaseholder,
        queue: &Queue,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Option<(AcquiredPartition, Vec<Bytes>, usize)>, Refused> {
        let Queue { id, handle } = queue;
        holder.deal_with(handle);

        for round in 0..ROUNDS_MAX {
            let grant = handle.acquire(*id, holder.0.owner, records_max, round > 0).await;
            let grant = grant.map_err(|error| self.unavailable(queue, &error))?;
            if let (true, Some(from)) = (grant.given.is_empty(), grant.keys_from) {
                match self.partitions.tables().keys(handle, from, &self.env).await {
                    Ok(keys) => handle.learn(*id, from, keys),
                    Err(refused) if refused.code == Code::OffsetOutOfRange => {}
                    Err(refused) => return Err(refused),
                }
                continue;
            }
            if grant.given.is_empty() {
                return Ok(None);
            }

            let packed = match self.partitions.tables().pack(handle, &grant.given, bytes_max, &self.env).await {
                Ok(packed) => packed,
                Err(refused) => {
                    give_back(holder, queue, grant.given);
                    // Retention has removed the records meanwhile, so they have left the queue.
                    return if refused.code == Code::OffsetOutOfRange { Ok(None) } else { Err(refused) };
                }
            };
            let Packed { leased, body, bytes: credit, expired, surplus } = packed;
            give_back(holder, queue, surplus);
            withhold(holder, queue, expired, &Verdict::Expire);
            if leased.is_empty() {
                continue;
            }

            let bytes = u32::try_from(body.iter().map(Bytes::len).sum::<usize>()).unwrap_or(u32::MAX);
            let said = said_of(handle.partition(), None);
            let lease_ms = grant.lease_ms;
            let is_ordered = grant.is_ordered;
            return Ok(Some((AcquiredPartition { lease_ms, is_ordered, leased, bytes, ..said }, body, credit)));
        }
        Ok(None)
    }

    /// Submits a worker's verdicts on records. The verdicts are sent to the partitions before this returns, so that
    /// calls keep their order.
    pub fn settle(
        &self,
        holder: &Leaseholder,
        settle: api::Settle,
    ) -> impl Future<Output = Result<api::Settled, Refused>> + use<> {
        let leases = settle.partitions.iter().flat_map(|it| it.settled.iter().map(|(lease, _)| lease));
        let wrong = check_count(settle.partitions.len()).and_then(|()| check_leases(leases));

        let tell = |it: api::SettlePartition| {
            let partition = TopicPartition { topic: it.topic, partition: it.partition };
            let queue = self.queue(&settle.group, partition);
            let settled = it.settled.into_iter().map(|(lease, verdict)| (lease, verdict.brief())).collect();
            let queue = queue.inspect(|queue| holder.deal_with(&queue.handle));
            let told = queue.map(|queue| (queue.handle.settle(queue.id, holder.0.owner, settled), queue));

            let broker = self.clone();
            async move {
                let told = async {
                    let (told, queue) = told?;
                    told.await.map_err(|error| broker.unavailable(&queue, &error))
                };
                settled_partition(told.await)
            }
        };

        let told = wrong.map(|()| join_all(settle.partitions.into_iter().map(tell).collect::<Vec<_>>()));
        async move { Ok(api::Settled { partitions: told?.await }) }
    }

    /// Extends the leases on records that the connection's workers are still processing.
    pub async fn renew(self, holder: Leaseholder, renew: api::Renew) -> Result<api::Settled, Refused> {
        check_count(renew.partitions.len())?;
        check_leases(renew.partitions.iter().flat_map(|it| &it.leases))?;

        let tell = renew.partitions.into_iter().map(|it| {
            let partition = TopicPartition { topic: it.topic, partition: it.partition };
            let queue = self.queue(&renew.group, partition);
            let broker = self.clone();
            let holder = holder.clone();
            async move {
                let queue = queue?;
                holder.deal_with(&queue.handle);
                let told = queue.handle.renew(queue.id, holder.0.owner, it.leases).await;
                told.map_err(|error| broker.unavailable(&queue, &error))
            }
        });

        let told = join_all(tell.collect::<Vec<_>>()).await;
        Ok(api::Settled { partitions: told.into_iter().map(settled_partition).collect() })
    }

    pub(super) async fn describe_queue(&self, describe: api::DescribeQueue) -> Result<api::QueueDescription, Refused> {
        check_count(describe.partitions.len())?;
        let ask = describe.partitions.iter().map(|(topic, partition)| async {
            let queue = self.queue(&describe.group, TopicPartition { topic: *topic, partition: *partition })?;
            let told = queue.handle.describe_queue(queue.id, describe.record, describe.with_settled).await;
            told.map_err(|error| self.unavailable(&queue, &error))
        });

        let told = join_all(ask.collect::<Vec<_>>()).await.into_iter().map(|told: Result<_, Refused>| {
            told.unwrap_or_else(|refused| api::QueuePartition { refused: Some(refused), ..Default::default() })
        });
        Ok(api::QueueDescription { partitions: told.collect() })
    }

    /// Rejects records that a queue in `Schedule` mode would never deliver: unreadable records, and those with an
    /// invalid delivery time.
    pub(super) fn check_schedule(&self, topic: TopicId, batches: &[Batch]) -> Result<(), Refused> {
        let metadata = self.controller.metadata();
        let mut queues = metadata.topic(topic).into_iter().flat_map(|topic| topic.settings.queues());
        if !queues.any(|(_, queue)| queue.mode == QueueMode::Schedule) {
            return Ok(());
        }

        let latest = self.env.now_ms().saturating_add(limits::SCHEDULE_AHEAD_MS_MAX);
        for record in batches.iter().flat_map(Batch::records) {
            let record = record.map_err(|error| Refused::new(Code::BadBatch, error.to_string()))?;
            if record.headers.len() > limits::RECORD_HEADERS_MAX as usize {
                let said = format!(
                    "scheduled record has more than {} headers; send fewer headers",
                    limits::RECORD_HEADERS_MAX
                );
                return Err(Refused::new(Code::BadBatch, said));
            }

            let time = record.headers.iter().rfind(|header| header.name == SCHEDULE_HEADER);
            if time.is_some_and(|time| time_in(time).is_none_or(|at_ms| at_ms > latest)) {
                let said = format!(
                    "record header {SCHEDULE_HEADER} is not a timestamp at most ten years ahead; \
                     send milliseconds since the Unix epoch"
                );
                return Err(Refused::new(Code::BadBatch, said));
            }
        }
        Ok(())
    }

    pub(super) async fn purge_queue(&self, purge: api::PurgeQueue) -> Result<api::Purged, Refused> {
        if let Some((first, end)) = purge.records.iter().find(|(first, end)| first >= end) {
            let said = format!("invalid offset range {first}..{end}: end must be greater than start");
            return Err(Refused::new(Code::BadRequest, said));
        }

        let partition = TopicPartition { topic: purge.topic, partition: purge.partition };
        let queue = self.queue(&purge.group, partition)?;
        let purged = queue.handle.purge(queue.id, &purge.records, purge.cancel).await;
        purged.map(|records| api::Purged { records }).map_err(|error| self.unavailable(&queue, &error))
    }
}

fn settled_partition(told: Result<Vec<api::Standing>, Refused>) -> SettledPartition {
    SettledPartition { refused: told.as_ref().err().cloned(), standing: told.unwrap_or_default() }
}

fn said_of(partition: TopicPartition, refused: Option<Refused>) -> AcquiredPartition {
    let TopicPartition { topic, partition } = partition;
    AcquiredPartition { topic, partition, refused, ..AcquiredPartition::default() }
}

fn check_count(partitions: usize) -> Result<(), Refused> {
    let most = limits::PARTITIONS_PER_SESSION_MAX as usize;
    let said = || format!("too many partitions in one request ({partitions}, maximum {most}): split the request");
    if partitions > most { Err(Refused::new(Code::BadRequest, said())) } else { Ok(()) }
}

/// Validates the offset ranges of leases that a client sent.
fn check_leases<'a>(leases: impl Iterator<Item = &'a Lease>) -> Result<(), Refused> {
    let mut records = 0_u64;
    let most = limits::QUEUE_SETTLED_MAX as u64;
    for Lease { first, end, lease, .. } in leases {
        if first >= end {
            let said = format!("invalid offset range {first}..{end}: end must be greater than start");
            return Err(Refused::new(Code::BadRequest, said));
        }

        records = records.saturating_add(if *lease == 0 { 1 } else { end - first });
        if records > most {
            let said = format!("too many records in one request (maximum {most}): split the request");
            return Err(Refused::new(Code::BadRequest, said));
        }
    }
    Ok(())
}

fn give_back(holder: &Leaseholder, queue: &Queue, leases: Vec<Lease>) {
    withhold(holder, queue, leases, &Verdict::Return);
}

/// Settles records that were leased but are not sent to the worker.
fn withhold(holder: &Leaseholder, queue: &Queue, leases: Vec<Lease>, verdict: &Verdict) {
    if !leases.is_empty() {
        let settled = leases.into_iter().map(|lease| (lease, verdict.clone())).collect();
        drop(queue.handle.settle(queue.id, holder.0.owner, settled));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_make_no_sense_are_refused_in_words() {
        let lease = |first, end, lease| Lease { first, end, lease, attempt: 1 };
        let said = |leases: &[Lease]| check_leases(leases.iter()).map_err(|refused| refused.message);
        assert_eq!(said(&[lease(5, 8, 1), lease(0, u64::MAX, 0)]), Ok(()));
        insta::assert_snapshot!(said(&[lease(9, 5, 1)]).unwrap_err(), @"invalid offset range 9..5: end must be greater than start");
        insta::assert_snapshot!(said(&[lease(0, u64::MAX, 1)]).unwrap_err(), @"too many records in one request (maximum 10000): split the request");
    }
}
