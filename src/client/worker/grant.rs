//! Grants: the records that a leader has leased in response to one `Acquire` request. Each of them either becomes a job
//! or returns to its queue.

use super::{
    Job, JobLease, WorkError, WorkerState,
    held::Term,
    renewer::renew_interval,
    rotation::RoutedPartition,
    settler::{SETTLE_TIMEOUT_MIN, Settlement},
};
use crate::{Delivery, connection::cluster::Route};
use bytes::Bytes;
use highwater_protocol::{
    api::{AcquiredPartition, Code, Lease, Message, Refused, Verdict},
    batch::{self, Record},
    clock,
    types::TopicPartition,
    wire::Frame,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::Instant};

const UNDECODABLE_REASON: &str = "failed to decode record: its batch is corrupt or exceeds the decompressed size limit";

/// Response to an `Acquire` request. If it is dropped before its records have become jobs, they return to their queue
/// unprocessed.
pub(super) struct Grant {
    pub(super) frame: Frame,
    /// Time at which the request, or the last confirmed renewal of its leases, was sent.
    sent_at: Instant,
    settlements: mpsc::UnboundedSender<Settlement>,
    is_accepted: bool,
}

/// The jobs of a grant.
pub(super) enum GrantedJobs {
    Concurrent(Vec<Job>),
    /// A record that must run alone. The grant's other records have been returned, so that it need not wait for them.
    Alone(Box<Job>),
}

pub(super) fn partition_of(response: &AcquiredPartition) -> TopicPartition {
    TopicPartition { topic: response.topic, partition: response.partition }
}

pub(super) fn find_route(partitions: &[RoutedPartition], wanted: TopicPartition) -> Option<Route> {
    partitions.iter().find(|(partition, _)| *partition == wanted).map(|(_, route)| *route)
}

impl Grant {
    pub(super) fn new(frame: Frame, sent_at: Instant, settlements: mpsc::UnboundedSender<Settlement>) -> Self {
        Self { frame, sent_at, settlements, is_accepted: false }
    }

    /// Returns the responses of the partitions that have leased records.
    fn partitions(&self) -> impl Iterator<Item = &AcquiredPartition> {
        let responses = match &self.frame.message {
            Message::Acquired(acquired) => &acquired.partitions[..],
            _ => &[],
        };
        responses.iter().filter(|response| !response.leases.is_empty())
    }

    /// Counts the leased records of each partition that has any.
    pub(super) fn count_records(&self) -> BTreeMap<TopicPartition, usize> {
        let mut counts = BTreeMap::new();
        for response in self.partitions() {
            let records: u64 = response.leases.iter().map(|lease| lease.end.saturating_sub(lease.first)).sum();
            counts.insert(partition_of(response), usize::try_from(records).unwrap_or(usize::MAX));
        }
        counts
    }

    /// Turns the records into jobs. `routes` has the leader that each partition's request was sent to.
    ///
    /// # Errors
    /// If a leader has ignored options that the worker depends on. All records are then returned.
    pub(super) fn into_jobs(
        mut self,
        shared: &Arc<WorkerState>,
        routes: &[RoutedPartition],
    ) -> Result<GrantedJobs, WorkError> {
        self.partitions().try_for_each(|response| check_options(shared, response))?;
        self.is_accepted = true;

        let mut jobs = Vec::new();
        let mut must_run_alone = None;
        let mut body = self.frame.body();
        for response in self.partitions() {
            let batches = body.split_to((response.bytes as usize).min(body.len()));
            if let Some(suspect) = response.suspect.filter(|suspect| suspect.must_run_alone) {
                must_run_alone = Some((partition_of(response), suspect.offset));
            }
            match find_route(routes, partition_of(response)) {
                Some(route) => self.create_jobs(shared, response, route, batches, &mut jobs),
                None => self.return_records(response),
            }
        }

        let position =
            must_run_alone.and_then(|at| jobs.iter().position(|job| (job.lease.partition, job.record.offset) == at));
        Ok(match position {
            Some(position) => GrantedJobs::Alone(Box::new(jobs.swap_remove(position))),
            None => GrantedJobs::Concurrent(jobs),
        })
    }

    fn create_jobs(
        &self,
        shared: &Arc<WorkerState>,
        response: &AcquiredPartition,
        route: Route,
        batches: Bytes,
        jobs: &mut Vec<Job>,
    ) {
        let partition = partition_of(response);
        let Some(topic) = shared.topic(response.topic) else { return };
        if response.lease_ms > 0 {
            let shorten = |known: &mut u64| response.lease_ms < std::mem::replace(known, response.lease_ms.min(*known));
            shared.lease_ms.send_if_modified(shorten);
        }

        let now = clock::now();
        let length = Duration::from_millis(response.lease_ms);
        let term = response.is_ordered.then(|| Term::new(self.sent_at, length));
        // A response that took as long as its lease is void: the next record of a key may be with another worker.
        if term.is_some_and(|term| term.end() <= now) {
            return self.return_records(response);
        }

        let queue_timeout = (response.timeout_ms > 0).then(|| Duration::from_millis(response.timeout_ms));
        let time_limit = queue_timeout.into_iter().chain(shared.timeout).min();
        let mut uncharged = response.uncharged.clone();
        uncharged.sort_unstable();

        let mut records = decode_records(batches);
        for leased in &response.leases {
            for offset in leased.first..leased.end {
                let lease = Lease { first: offset, end: offset + 1, ..*leased };
                let Some((record, leader_epoch)) = records.remove(&offset) else {
                    let verdict = Verdict::Reject { reason: UNDECODABLE_REASON.into() };
                    let credit = Some(shared.credit.acquire(0, false));
                    let _ = self
                        .settlements
                        .send(Settlement { _credit: credit, ..Settlement::new(partition, lease, verdict) });
                    continue;
                };

                let record =
                    Delivery::from_stored(&topic.name, partition.partition, record, leader_epoch, leased.attempt);
                let is_suspect = response.suspect.is_some_and(|suspect| suspect.offset == offset);
                let job_lease = JobLease {
                    shared: shared.clone(),
                    partition,
                    lease,
                    settle_timeout: SETTLE_TIMEOUT_MIN.max(length),
                    settlements: self.settlements.clone(),
                    credit: Some(shared.credit.acquire(record.content_bytes(), is_suspect)),
                    lost: shared.leases.insert(partition, lease, route, term),
                    failures: leased.attempt.saturating_sub(1).saturating_sub(count_at(&uncharged, offset)),
                    time_limit,
                    supports_interrupt: response.supports_options,
                    deadline: None,
                    is_delivered: false,
                };
                jobs.push(Job { record, lease: job_lease });
            }
        }

        if self.sent_at + renew_interval(length) <= now {
            shared.renewal_needed.notify_one();
        }
    }

    fn return_records(&self, response: &AcquiredPartition) {
        for lease in &response.leases {
            let _ = self.settlements.send(Settlement::new(partition_of(response), *lease, Verdict::Return));
        }
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if !self.is_accepted {
            self.partitions().for_each(|response| self.return_records(response));
        }
    }
}

/// Rejects the records of a leader that has ignored an option which changes the worker's behaviour.
fn check_options(shared: &WorkerState, response: &AcquiredPartition) -> Result<(), WorkError> {
    let feature = match &shared.options {
        _ if response.supports_options => return Ok(()),
        options if !options.filter.is_empty() => "a worker's filter",
        options if options.lease_ms > 0 => "a worker's own lease duration",
        options if options.is_durable => "leases that outlive their connection",
        _ => return Ok(()),
    };
    let Some(topic) = shared.topic(response.topic) else { return Ok(()) };

    let message = format!("the partition's leader does not support {feature}; upgrade all nodes of the cluster first");
    let refused = Refused::new(Code::Unsupported, message);
    Err(WorkError::Refused { topic: topic.name.clone(), partition: response.partition, refused })
}

/// Returns the count of the range that holds the offset, or 0. The ranges `(first, end, count)` must be sorted.
pub(super) fn count_at(ranges: &[(u64, u64, u32)], offset: u64) -> u32 {
    let range = ranges.get(ranges.partition_point(|(_, end, _)| *end <= offset));
    range.filter(|(first, ..)| *first <= offset).map_or(0, |(.., count)| *count)
}

/// Decodes batches into a map from offset to record, each with the epoch of the leader that appended it. Undecodable
/// data is left out.
pub(super) fn decode_records(batches: Bytes) -> BTreeMap<u64, (Record, u64)> {
    let mut records = BTreeMap::new();
    for batch in batch::split_trusted(batches).map_while(Result::ok) {
        let epoch = u64::try_from(batch.header().partition_leader_epoch).unwrap_or(0);
        records.extend(batch.records().map_while(Result::ok).map(|record| (record.offset, (record, epoch))));
    }
    records
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Worker, testing::FakeCluster};
    use highwater_protocol::{
        api::{Acquired, Suspect},
        batch::Compression,
        types::NodeId,
    };

    /// Turns a grant of the offsets 0 to 2, of attempt 3, into jobs. Also returns the channel of their verdicts.
    async fn receive(
        configure: impl FnOnce(Worker) -> Worker,
        response: AcquiredPartition,
    ) -> (Result<GrantedJobs, WorkError>, mpsc::UnboundedReceiver<Settlement>) {
        let cluster = FakeCluster::new(2);
        let name = cluster.create_topic("jobs", 1);
        let client = cluster.client().await;
        let topic = client.topic(&name).await.unwrap();

        let mut builder = batch::Builder::new(Compression::None);
        for _ in 0..3 {
            builder.push(0, None, Some(b"job"), &[]).unwrap();
        }
        let body = builder.build().unwrap().into_bytes();
        let leases = vec![Lease { first: 0, end: 3, id: 1, attempt: 3 }];
        let response = AcquiredPartition { topic: topic.id, leases, bytes: body.len().try_into().unwrap(), ..response };
        let frame = Frame::new(0, Acquired { partitions: vec![response], throttled_ms: 0 }).with_body(vec![body]);

        let shared = configure(client.worker("workers".parse().unwrap())).into_state(vec![topic]);
        let (settlement_tx, settlement_rx) = mpsc::unbounded_channel();
        let route = Route { node: NodeId(1), epoch: 1 };
        let grant = Grant::new(frame, clock::now(), settlement_tx);
        let routes: Vec<_> = grant.partitions().map(|response| (partition_of(response), route)).collect();
        (grant.into_jobs(&shared, &routes), settlement_rx)
    }

    #[tokio::test(start_paused = true)]
    async fn records_from_a_leader_that_ignored_the_workers_options_are_returned_with_an_error() {
        let options: [fn(Worker) -> Worker; 3] = [
            |worker| worker.filter("colour = 'red'".parse().unwrap()),
            |worker| worker.lease(Duration::from_secs(5)),
            Worker::keep_leases_on_disconnect,
        ];
        for option in options {
            let (Err(error), mut verdicts) = receive(option, AcquiredPartition::default()).await else { panic!() };
            assert_eq!(error.code(), Some(Code::Unsupported));
            let returned = verdicts.try_recv().unwrap();
            assert_eq!((returned.lease.first, returned.lease.end, returned.verdict), (0, 3, Verdict::Return));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn interruption_is_sent_as_a_return_to_a_leader_of_an_older_release() {
        for (supports_options, expected) in [(false, Verdict::Return), (true, Verdict::Interrupt { delay_ms: 0 })] {
            let response = AcquiredPartition { supports_options, ..AcquiredPartition::default() };
            let (Ok(GrantedJobs::Concurrent(mut jobs)), mut verdicts) = receive(|it| it, response).await else {
                panic!()
            };
            drop(tokio::spawn(jobs.remove(0).interrupt()));
            assert_eq!(verdicts.recv().await.unwrap().verdict, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn records_granted_beside_one_that_must_run_alone_are_returned() {
        let suspect = Some(Suspect { offset: 1, must_run_alone: true });
        let response = AcquiredPartition { suspect, uncharged: vec![(1, 2, 1)], ..AcquiredPartition::default() };
        let (Ok(GrantedJobs::Alone(job)), mut verdicts) = receive(|it| it, response).await else { panic!() };
        assert_eq!((job.record.offset, job.failures()), (1, 1));

        for offset in [0, 2] {
            let returned = verdicts.try_recv().unwrap();
            assert_eq!((returned.lease.first, returned.verdict), (offset, Verdict::Return));
        }
    }
}
