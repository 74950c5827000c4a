//! Work queue requests: leasing records to a connection's workers, and settling them.
//!
//! A lease gives a record to one worker for a limited time. Settling applies a verdict, such as processed, failed or
//! rejected, to the record.

use super::Broker;
use crate::{
    api::{self, AcquiredPartition, Code, Lease, Refused, SettledPartition, Verdict},
    batch::Batch,
    clock, limits,
    partition::{Handle, LeasedRecordsToSend, Role, Unavailable, parse_time_header},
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
const LEASE_ATTEMPTS_MAX: usize = 32;

/// Owner of a connection's leases. Records that are still leased when the connection ends go to other workers. Clones
/// share the same leases.
#[derive(Clone)]
pub struct Leaseholder(Arc<LeaseholderState>);

struct LeaseholderState {
    owner: u64,
    partitions: Mutex<BTreeMap<TopicPartition, Handle>>,
}

impl Leaseholder {
    fn track_partition(&self, handle: &Handle) {
        let mut partitions = self.0.partitions.lock();
        partitions.insert(handle.partition(), handle.clone());
    }

    /// Releases all leases of the connection, which has closed.
    pub fn release_all(&self) {
        let partitions = std::mem::take(&mut *self.0.partitions.lock());
        partitions.values().for_each(|handle| handle.report_disconnect(self.0.owner));
    }
}

impl Drop for LeaseholderState {
    fn drop(&mut self) {
        let partitions = self.partitions.get_mut();
        partitions.values().for_each(|handle| handle.report_disconnect(self.owner));
    }
}

/// A work queue in one partition that this node leads.
#[derive(Clone)]
struct PartitionQueue {
    id: u64,
    handle: Handle,
}

/// A response to an [`api::Acquire`], with the record batches that go with it.
#[derive(Default)]
pub struct AcquireResponse {
    /// The result for each partition.
    pub header: api::Acquired,
    /// Record batches that contain the leased records.
    pub body: Vec<Bytes>,
    /// Reservation of the body's bytes in the node's memory pool for responses.
    pub permit: Option<BytePermit>,
}

impl Broker {
    /// Creates the owner of a new connection's leases.
    pub fn new_leaseholder(&self) -> Leaseholder {
        let owner = self.id_counter.fetch_add(1, Relaxed) + 1;
        Leaseholder(Arc::new(LeaseholderState { owner, partitions: Mutex::default() }))
    }

    fn find_queue(&self, group: &GroupName, partition: TopicPartition) -> Result<PartitionQueue, Refused> {
        let handle = self.find_partition(partition)?;
        if handle.watermarks().role != Role::Leader {
            return Err(self.not_served_error(partition));
        }

        let metadata = self.controller.metadata();
        let topic = metadata.topic(partition.topic).ok_or_else(|| self.not_served_error(partition))?;
        let Some(queue) = topic.settings.queue(group) else {
            let name = metadata.name_of(partition.topic).map(ToString::to_string).unwrap_or_default();
            let message = format!(
                "queue {group} does not exist on topic {name}; \
                 create it with `highwater topic alter {name} --set queue.{group}=`"
            );
            return Err(Refused::new(Code::UnknownGroup, message));
        };
        Ok(PartitionQueue { id: queue.id, handle })
    }

    fn unavailable_error(&self, queue: &PartitionQueue, unavailable: &Unavailable) -> Refused {
        self.map_offline_error(queue.handle.partition(), unavailable.to_error_response())
    }

    /// Leases records of a queue, waiting up to the requested time for the first one. Dropping the future cancels the
    /// request.
    pub async fn acquire(self, holder: Leaseholder, acquire: api::Acquire) -> Result<AcquireResponse, Refused> {
        check_partition_count(acquire.partitions.len())?;
        let max_wait = Duration::from_millis(acquire.wait_ms.min(limits::FETCH_WAIT_MS_MAX).into());
        let deadline = clock::now() + max_wait;

        let mut response = AcquireResponse::default();
        let mut queues = Vec::new();
        for (topic, partition) in &acquire.partitions {
            let partition = TopicPartition { topic: *topic, partition: *partition };
            match self.find_queue(&acquire.group, partition) {
                Ok(queue) => queues.push(queue),
                Err(api_error) => response.header.partitions.push(empty_partition_result(partition, Some(api_error))),
            }
        }

        let mut ready: Vec<usize> = (0..queues.len()).collect();
        loop {
            if acquire.records_max > 0 {
                self.lease_from_queues(&holder, &acquire, ready.iter().map(|index| &queues[*index]), &mut response)
                    .await?;
            }
            if !response.header.partitions.is_empty() || queues.is_empty() || clock::now() >= deadline {
                return Ok(response);
            }

            ready.clear();
            for (index, notification) in self.wait_for_records(&holder, &queues, deadline).await {
                let partition = queues[index].handle.partition();
                match notification {
                    Ok(true) if acquire.records_max == 0 => {
                        response.header.partitions.push(empty_partition_result(partition, None));
                    }
                    Ok(true) => ready.push(index),
                    Ok(false) => {}
                    Err(error) => {
                        let api_error = self.unavailable_error(&queues[index], &error);
                        response.header.partitions.push(empty_partition_result(partition, Some(api_error)));
                    }
                }
            }
        }
    }

    /// Waits until a queue reports available records or an error, or until the deadline. Returns all reports that have
    /// arrived by then, each with its index in `queues`.
    async fn wait_for_records(
        &self,
        holder: &Leaseholder,
        queues: &[PartitionQueue],
        deadline: Instant,
    ) -> Vec<(usize, Result<bool, Unavailable>)> {
        let watches = queues.iter().enumerate().map(|(index, queue)| {
            let mut watch =
                queue.handle.watch(queue.id, holder.0.owner, self.id_counter.fetch_add(1, Relaxed) + 1, deadline);
            async move { (index, watch.notified().await) }
        });
        let mut watches: FuturesUnordered<_> = watches.collect();

        let mut notifications: Vec<_> = watches.next().await.into_iter().collect();
        while let Some(Some(notification)) = watches.next().now_or_never() {
            notifications.push(notification);
        }
        notifications
    }

    async fn lease_from_queues<'q>(
        &self,
        holder: &Leaseholder,
        acquire: &api::Acquire,
        queues: impl Iterator<Item = &'q PartitionQueue>,
        response: &mut AcquireResponse,
    ) -> Result<(), Refused> {
        let bytes_max = match acquire.bytes_max {
            0 => limits::FETCH_BYTES_MAX,
            requested => requested.min(limits::FETCH_BYTES_MAX),
        };
        let mut records_left = (acquire.records_max as usize).min(limits::QUEUE_SETTLED_MAX);
        let mut bytes_left = bytes_max as usize;

        for queue in queues {
            let partition = queue.handle.partition();
            let result = self.lease_from_queue(holder, queue, records_left, bytes_left).await;
            let (partition_result, body, charged_bytes) = match result {
                Ok(Some(result)) => result,
                Ok(None) => continue,
                Err(error) => {
                    response.header.partitions.push(empty_partition_result(partition, Some(error)));
                    continue;
                }
            };

            match self.response_pool.try_acquire(partition_result.bytes.into()) {
                Ok(reserved) => match &mut response.permit {
                    Some(permit) => permit.merge(reserved),
                    none => *none = Some(reserved),
                },
                Err(pool_full) => {
                    return_leases(holder, queue, partition_result.leases);
                    match response.body.is_empty() {
                        true => return Err(quota::overloaded_error(&pool_full)),
                        false => return Ok(()),
                    }
                }
            }

            let leased_records = partition_result.leases.iter().map(|lease| lease.end - lease.first).sum::<u64>();
            records_left = records_left.saturating_sub(usize::try_from(leased_records).unwrap_or(usize::MAX));
            bytes_left = bytes_left.saturating_sub(charged_bytes);

            let fetched = api::FetchedPartition {
                topic: partition.topic,
                partition: partition.partition,
                error: None,
                log_start: 0,
                high_watermark: 0,
                bytes: partition_result.bytes,
            };
            self.record_fetched_bytes([&fetched]);

            response.header.partitions.push(partition_result);
            response.body.extend(body);
            if records_left == 0 || bytes_left == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Leases and reads records of one partition. Also returns the bytes that they count against the request's
    /// `bytes_max`.
    async fn lease_from_queue(
        &self,
        holder: &Leaseholder,
        queue: &PartitionQueue,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Option<(AcquiredPartition, Vec<Bytes>, usize)>, Refused> {
        let PartitionQueue { id, handle } = queue;
        holder.track_partition(handle);

        for attempt in 0..LEASE_ATTEMPTS_MAX {
            let grant = handle.acquire(*id, holder.0.owner, records_max, attempt > 0).await;
            let grant = grant.map_err(|error| self.unavailable_error(queue, &error))?;
            if let (true, Some(from)) = (grant.leases.is_empty(), grant.keys_from) {
                match self.partitions.record_tables().read_keys(handle, from, &self.env).await {
                    Ok(keys) => handle.supply_record_key_hashes(*id, from, keys),
                    Err(api_error) if api_error.code == Code::OffsetOutOfRange => {}
                    Err(api_error) => return Err(api_error),
                }
                continue;
            }
            if grant.leases.is_empty() {
                return Ok(None);
            }

            let packed = match self
                .partitions
                .record_tables()
                .read_leased_records(handle, &grant.leases, bytes_max, &self.env)
                .await
            {
                Ok(packed) => packed,
                Err(api_error) => {
                    return_leases(holder, queue, grant.leases);
                    // Retention has removed the records meanwhile, so they have left the queue.
                    return if api_error.code == Code::OffsetOutOfRange { Ok(None) } else { Err(api_error) };
                }
            };
            let LeasedRecordsToSend { leased, body, bytes: charged_bytes, expired, surplus } = packed;
            return_leases(holder, queue, surplus);
            settle_undelivered(holder, queue, expired, &Verdict::Expire);
            if leased.is_empty() {
                continue;
            }

            let bytes = u32::try_from(body.iter().map(Bytes::len).sum::<usize>()).unwrap_or(u32::MAX);
            let empty = empty_partition_result(handle.partition(), None);
            let lease_ms = grant.lease_ms;
            let is_ordered = grant.is_ordered;
            return Ok(Some((
                AcquiredPartition { lease_ms, is_ordered, leases: leased, bytes, ..empty },
                body,
                charged_bytes,
            )));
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
        let leases = settle.partitions.iter().flat_map(|request| request.verdicts.iter().map(|(lease, _)| lease));
        let validated = check_partition_count(settle.partitions.len()).and_then(|()| check_leases(leases));

        let submit = |request: api::SettlePartition| {
            let partition = TopicPartition { topic: request.topic, partition: request.partition };
            let queue = self.find_queue(&settle.group, partition);
            let verdicts =
                request.verdicts.into_iter().map(|(lease, verdict)| (lease, verdict.truncate_reason())).collect();
            let queue = queue.inspect(|queue| holder.track_partition(&queue.handle));
            let pending = queue.map(|queue| (queue.handle.settle(queue.id, holder.0.owner, verdicts), queue));

            let broker = self.clone();
            async move {
                let pending = async {
                    let (pending, queue) = pending?;
                    pending.await.map_err(|error| broker.unavailable_error(&queue, &error))
                };
                to_partition_settle_result(pending.await)
            }
        };

        let pending = validated.map(|()| join_all(settle.partitions.into_iter().map(submit).collect::<Vec<_>>()));
        async move { Ok(api::Settled { partitions: pending?.await }) }
    }

    /// Extends the leases on records that the connection's workers are still processing.
    pub async fn renew(self, holder: Leaseholder, renew: api::Renew) -> Result<api::Settled, Refused> {
        check_partition_count(renew.partitions.len())?;
        check_leases(renew.partitions.iter().flat_map(|request| &request.leases))?;

        let renewals = renew.partitions.into_iter().map(|request| {
            let partition = TopicPartition { topic: request.topic, partition: request.partition };
            let queue = self.find_queue(&renew.group, partition);
            let broker = self.clone();
            let holder = holder.clone();
            async move {
                let queue = queue?;
                holder.track_partition(&queue.handle);
                let result = queue.handle.renew(queue.id, holder.0.owner, request.leases).await;
                result.map_err(|error| broker.unavailable_error(&queue, &error))
            }
        });

        let result = join_all(renewals.collect::<Vec<_>>()).await;
        Ok(api::Settled { partitions: result.into_iter().map(to_partition_settle_result).collect() })
    }

    pub(super) async fn describe_queue(&self, describe: api::DescribeQueue) -> Result<api::QueueDescription, Refused> {
        check_partition_count(describe.partitions.len())?;
        let requests = describe.partitions.iter().map(|(topic, partition)| async {
            let queue = self.find_queue(&describe.group, TopicPartition { topic: *topic, partition: *partition })?;
            let result = queue.handle.describe_queue(queue.id, describe.record_offset, describe.with_settled).await;
            result.map_err(|error| self.unavailable_error(&queue, &error))
        });

        let result = join_all(requests.collect::<Vec<_>>()).await.into_iter().map(|result: Result<_, Refused>| {
            result.unwrap_or_else(|api_error| api::QueuePartition { refused: Some(api_error), ..Default::default() })
        });
        Ok(api::QueueDescription { partitions: result.collect() })
    }

    /// Rejects records that a queue in `Schedule` mode would never deliver: unreadable records, and those with an
    /// invalid delivery time.
    pub(super) fn validate_scheduled_records(&self, topic: TopicId, batches: &[Batch]) -> Result<(), Refused> {
        let metadata = self.controller.metadata();
        let mut queues = metadata.topic(topic).into_iter().flat_map(|topic| topic.settings.queues());
        if !queues.any(|(_, queue)| queue.mode == QueueMode::Schedule) {
            return Ok(());
        }

        let latest_ms = self.env.now_ms().saturating_add(limits::SCHEDULE_AHEAD_MS_MAX);
        for record in batches.iter().flat_map(Batch::records) {
            let record = record.map_err(|error| Refused::new(Code::BadBatch, error.to_string()))?;
            if record.headers.len() > limits::RECORD_HEADERS_MAX as usize {
                let message = format!(
                    "scheduled record has more than {} headers; send fewer headers",
                    limits::RECORD_HEADERS_MAX
                );
                return Err(Refused::new(Code::BadBatch, message));
            }

            let schedule_header = record.headers.iter().rfind(|header| header.name == SCHEDULE_HEADER);
            if schedule_header
                .is_some_and(|schedule_header| parse_time_header(schedule_header).is_none_or(|at_ms| at_ms > latest_ms))
            {
                let message = format!(
                    "invalid record header {SCHEDULE_HEADER}: expected a time at most ten years ahead; \
                     send milliseconds since the Unix epoch"
                );
                return Err(Refused::new(Code::BadBatch, message));
            }
        }
        Ok(())
    }

    pub(super) async fn purge_queue(&self, purge: api::PurgeQueue) -> Result<api::Purged, Refused> {
        if let Some((first, end)) = purge.ranges.iter().find(|(first, end)| first >= end) {
            let message = format!("invalid offset range {first}..{end}: end must be greater than start");
            return Err(Refused::new(Code::BadRequest, message));
        }

        let partition = TopicPartition { topic: purge.topic, partition: purge.partition };
        let queue = self.find_queue(&purge.group, partition)?;
        let purged = queue.handle.purge(queue.id, &purge.ranges, purge.keep_pending_dead_letters).await;
        purged.map(|records| api::Purged { records }).map_err(|error| self.unavailable_error(&queue, &error))
    }
}

fn to_partition_settle_result(result: Result<Vec<api::SettleResult>, Refused>) -> SettledPartition {
    SettledPartition { error: result.as_ref().err().cloned(), results: result.unwrap_or_default() }
}

fn empty_partition_result(partition: TopicPartition, error: Option<Refused>) -> AcquiredPartition {
    let TopicPartition { topic, partition } = partition;
    AcquiredPartition { topic, partition, error, ..AcquiredPartition::default() }
}

fn check_partition_count(partitions: usize) -> Result<(), Refused> {
    let max_partitions = limits::PARTITIONS_PER_SESSION_MAX as usize;
    let message =
        || format!("too many partitions in one request ({partitions}, maximum {max_partitions}): split the request");
    if partitions > max_partitions { Err(Refused::new(Code::BadRequest, message())) } else { Ok(()) }
}

/// Validates the offset ranges of leases that a client sent.
fn check_leases<'a>(leases: impl Iterator<Item = &'a Lease>) -> Result<(), Refused> {
    let mut records = 0_u64;
    let max_records = limits::QUEUE_SETTLED_MAX as u64;
    for Lease { first, end, id: lease, .. } in leases {
        if first >= end {
            let message = format!("invalid offset range {first}..{end}: end must be greater than start");
            return Err(Refused::new(Code::BadRequest, message));
        }

        records = records.saturating_add(if *lease == 0 { 1 } else { end - first });
        if records > max_records {
            let message = format!("too many records in one request (maximum {max_records}): split the request");
            return Err(Refused::new(Code::BadRequest, message));
        }
    }
    Ok(())
}

fn return_leases(holder: &Leaseholder, queue: &PartitionQueue, leases: Vec<Lease>) {
    settle_undelivered(holder, queue, leases, &Verdict::Return);
}

/// Settles records that were leased but are not sent to the worker.
fn settle_undelivered(holder: &Leaseholder, queue: &PartitionQueue, leases: Vec<Lease>, verdict: &Verdict) {
    if !leases.is_empty() {
        let verdicts = leases.into_iter().map(|lease| (lease, verdict.clone())).collect();
        drop(queue.handle.settle(queue.id, holder.0.owner, verdicts));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_queue_rejects_request_with_inverted_or_oversized_offset_range() {
        let lease = |first, end, lease| Lease { first, end, id: lease, attempt: 1 };
        let check = |leases: &[Lease]| check_leases(leases.iter()).map_err(|error| error.message);
        assert_eq!(check(&[lease(5, 8, 1), lease(0, u64::MAX, 0)]), Ok(()));
        insta::assert_snapshot!(check(&[lease(9, 5, 1)]).unwrap_err(), @"invalid offset range 9..5: end must be greater than start");
        insta::assert_snapshot!(check(&[lease(0, u64::MAX, 1)]).unwrap_err(), @"too many records in one request (maximum 10000): split the request");
    }
}
