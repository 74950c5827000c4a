//! The rules of delivery under any order of requests, commits, failures, timeouts and changes of leader or mode.

use super::*;
use crate::queue::machine::DeliveryState;
use proptest::prelude::*;

const MODES: [&str; 4] = ["any", "keyed", "exclusive", "failover"];

#[derive(Clone, Debug)]
enum Operation {
    Produce(Vec<(Option<u64>, u8, bool)>),
    Acquire(usize, u64),
    Settle(usize, Verdict),
    Renew(usize),
    Disconnect(usize),
    Resolve(bool),
    Commit,
    Wait(u64),
    Expire(u64),
    Crash,
    HandOver,
    SetMode(&'static str),
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let record = (prop::option::weighted(0.8, 0..3_u64), 3..6_u8, prop::bool::weighted(0.1));
    let verdicts = [Verdict::Accept, Verdict::Accept, failure(), Verdict::Return, Verdict::Interrupt { delay_ms: 700 }];
    let operation = prop_oneof![
        3 => prop::collection::vec(record, 1..6).prop_map(Operation::Produce),
        9 => (0..3_usize, 1..5_u64).prop_map(|(worker, records)| Operation::Acquire(worker, records)),
        8 => (0..9_usize, prop::sample::select(verdicts.to_vec())).prop_map(|(n, verdict)| Operation::Settle(n, verdict)),
        2 => (0..9_usize).prop_map(Operation::Renew),
        1 => (0..3_usize).prop_map(Operation::Disconnect),
        5 => prop::bool::weighted(0.8).prop_map(Operation::Resolve),
        5 => Just(Operation::Commit),
        2 => prop::sample::select(vec![300, 1_000, 40_000]).prop_map(Operation::Wait),
        1 => (0..9_u64).prop_map(Operation::Expire),
        1 => Just(Operation::Crash),
        1 => Just(Operation::HandOver),
        1 => prop::sample::select(MODES.to_vec()).prop_map(Operation::SetMode),
    ];
    prop::collection::vec(operation, 1..120)
}

/// A job that a worker is running.
struct Job {
    worker: Worker,
    lease: Lease,
    /// Whether the job started or ran in mode `any` when its leader crashed, so that it may be repeated.
    may_be_forgotten: bool,
}

/// A leader, and what its workers have seen.
struct World {
    leader: Leader,
    settings: String,
    workers: [Worker; 3],
    /// Requests in flight, each with the mode in which it was served.
    requests: Vec<(Worker, QueueMode, Pending<LeaseGrant>)>,
    jobs: Vec<Job>,
    /// The records that a worker has started on.
    started: BTreeSet<u64>,
}

impl World {
    fn ordering_key(&self, mode: QueueMode, offset: u64) -> Option<u64> {
        match mode {
            QueueMode::Any | QueueMode::Schedule => None,
            QueueMode::Keyed => self.leader.records[usize::try_from(offset).unwrap()].key,
            QueueMode::Exclusive | QueueMode::Failover => Some(0),
        }
    }

    fn receive_grants(&mut self) {
        for (worker, mode, mut response) in std::mem::take(&mut self.requests) {
            match (&mut response).now_or_never() {
                Some(grant) => {
                    single_leases(&grant.unwrap_or_default()).into_iter().for_each(|it| self.start(worker, mode, it))
                }
                None => self.requests.push((worker, mode, response)),
            }
        }
    }

    fn start(&mut self, worker: Worker, mode: QueueMode, lease: Lease) {
        let offset = lease.first;
        assert!(worker.filter.is_none() || offset.is_multiple_of(2), "record {offset} does not match the filter");
        assert!(self.started.insert(offset) || lease.attempt > 1, "the repeat of record {offset} is not marked");

        let running = || self.jobs.iter().filter(|job| !job.may_be_forgotten).map(|job| job.lease.first);
        assert!(running().all(|other| other != offset), "record {offset} runs twice");
        if let Some(key) = self.ordering_key(mode, offset) {
            let has_key = |other: u64| self.ordering_key(mode, other) == Some(key);
            assert!(!running().any(has_key), "record {offset} runs beside another of its key");
            let is_outstanding = |other| self.leader.cursor().state(other).is_none_or(DeliveryState::is_outstanding);
            assert!(
                !(0..offset).any(|other| has_key(other) && is_outstanding(other)),
                "record {offset} is out of order"
            );
        }
        self.jobs.push(Job { worker, lease, may_be_forgotten: false });
    }

    /// Commits everything and ends all jobs, as workers do that cannot renew their leases.
    fn stop_jobs(&mut self) {
        self.leader.commit();
        self.receive_grants();
        self.jobs.clear();
    }

    async fn run(&mut self, operation: Operation) {
        let leader = &mut self.leader;
        match operation {
            Operation::Produce(records) => leader.produce(records.into_iter().map(|(key, priority, is_expired)| {
                let disposition = if is_expired { Disposition::Expired } else { Disposition::Deliver };
                ScannedRecord { key, priority, disposition, ..PLAIN }
            })),
            Operation::Acquire(n, records) => {
                let response = leader.begin_acquire(self.workers[n], records, 3);
                self.requests.push((self.workers[n], leader.cursor().mode(), response));
            }
            Operation::Settle(n, verdict) if n < self.jobs.len() => {
                let job = self.jobs.remove(n);
                if verdict == Verdict::Return && job.lease.attempt == 1 {
                    self.started.remove(&job.lease.first);
                }
                drop(leader.begin_settle(job.worker, &[job.lease], &verdict));
            }
            Operation::Renew(n) if n < self.jobs.len() => {
                drop(leader.begin_renew(self.jobs[n].worker, self.jobs[n].lease, false))
            }
            Operation::Settle(..) | Operation::Renew(_) => {}
            Operation::Disconnect(n) => {
                let owner = self.workers[n].id;
                self.jobs.retain(|job| job.worker.id != owner);
                self.requests.retain(|(worker, ..)| worker.id != owner);
                self.workers[n].id += 3;
                self.workers[n].consumer = self.workers[n].consumer.and(NonZeroU64::new(owner + 3));
                leader.turn(None, Some(Request::Disconnect { owner }));
            }
            Operation::Resolve(succeeds) => leader.resolve_next(succeeds),
            Operation::Commit => leader.commit(),
            Operation::Wait(ms) => {
                if ms > 10_000 {
                    self.stop_jobs();
                }
                tokio::time::advance(Duration::from_millis(ms)).await;
                self.leader.turn(None, None);
            }
            Operation::Expire(end) => leader.send(QueueRequest::Expire([(0, end, Disposition::Expired)].into())),
            Operation::Crash => {
                let is_logged = |job: &Job| matches!(leader.cursor().state(job.lease.first), Some(DeliveryState::Leased { lease, .. }) if *lease == job.lease.id);
                self.jobs.iter_mut().for_each(|job| job.may_be_forgotten |= !is_logged(job));
                leader.crash();
            }
            Operation::HandOver => leader.hand_over(),
            Operation::SetMode(mode) => leader.configure(&format!("mode={mode} {}", self.settings)),
        }
        self.receive_grants();
    }

    /// Lets one worker accept everything that is left.
    async fn drain(&mut self) {
        self.stop_jobs();
        for consumer in self.workers.iter().filter_map(|worker| worker.consumer) {
            self.leader.send(QueueRequest::Leave(consumer));
        }

        let end = self.leader.machine.next_offset();
        for _ in 0..2 * end + 2 {
            self.leader.wait(40_000).await;
            let leases = self.leader.acquire(worker(1_000), 9);
            let mode = self.leader.cursor().mode();
            leases.iter().for_each(|lease| self.start(worker(1_000), mode, *lease));
            self.leader.settle(worker(1_000), &leases, &Verdict::Accept);
            self.jobs.clear();
        }
        assert_eq!(self.leader.cursor().outstanding(0, end).next(), None, "a record is never delivered");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..Default::default() })]

    #[test]
    fn work_queue_delivers_every_record_in_the_order_of_its_mode_and_marks_every_repeat(
        mode in prop::sample::select(MODES.to_vec()),
        has_priorities: bool,
        has_push_consumers: bool,
        operations in operations(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let settings = format!("attempts=3 backoff=500ms {}", if has_priorities { "priorities=on" } else { "" });
            let mut world = World {
                leader: Leader::new(&format!("mode={mode} {settings}"), []),
                settings,
                workers: [worker(1), worker(2), Worker { filter: Some(EVEN), ..worker(3) }],
                requests: Vec::new(),
                jobs: Vec::new(),
                started: BTreeSet::new(),
            };
            for worker in world.workers[1..].iter_mut().filter(|_| has_push_consumers) {
                worker.consumer = NonZeroU64::new(worker.id);
            }
            for operation in operations {
                world.run(operation).await;
            }
            world.drain().await;
        });
    }
}
