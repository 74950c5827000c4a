//! Tests of a leader's queues in which the test decides which commands are applied, and when.

use super::*;
use crate::{
    batch::{Builder, Compression},
    partition::machine::produce,
    runtime::ReplySlot,
};
use futures_util::FutureExt;
use highwater_raft::{
    env::TaskSet,
    machine::{Command, EntryContext, Machine},
};

const QUEUE: u64 = 64;

/// A partition leader without Raft: the test applies commands to its machine directly.
struct Leader {
    machine: PartitionMachine,
    queues: LeaderQueues,
    status: RaftStatus,
    env: Env,
}

impl Leader {
    fn new(queues: u64, records: u64) -> Self {
        let env = Env::simulated(1, 1_000_000, TaskSet::default());
        let status = RaftStatus { leading: true, ready: true, term: 1, ..RaftStatus::default() };
        let mut leader = Self { machine: PartitionMachine::default(), queues: LeaderQueues::new(1), status, env };

        let mut batch = Builder::new(Compression::None);
        (0..records).for_each(|_| batch.push(0, None, None, &[]).unwrap());
        leader.apply(&produce(batch.build().unwrap().into_bytes()));

        for queue in QUEUE..QUEUE + queues {
            let mode = QueueMode::Any;
            let lease_ms = 30_000;
            let attach =
                AttachQueue { queue, start: 0, mode, attempts_max: 5, backoff_ms: 1_000, lease_ms, version: 0 };
            leader.apply(&attach.command());
        }
        leader
    }

    fn apply(&mut self, command: &Command) {
        let mut effects = Vec::new();
        self.machine.apply(EntryContext { index: 1, term: 1, stamp_ms: 0 }, command, &mut effects);
        self.queues.apply_effects(&self.machine, effects);
    }

    fn update_record(&mut self, queue: u64, first: u64, change: RecordChange) {
        self.apply(&UpdateRecords { queue, updates: vec![RangeUpdate { first, end: first + 1, change }] }.command());
    }

    fn handle_request(&mut self, request: Request) {
        self.queues.handle_request(&self.machine, &self.status, &self.env, request, &mut PartitionOutbox::default());
    }

    /// Serves a request and returns the commands that it proposes.
    fn proposals(&mut self, request: Request) -> Vec<Command> {
        let mut outbox = PartitionOutbox::default();
        self.queues.handle_request(&self.machine, &self.status, &self.env, request, &mut outbox);
        outbox.commands().cloned().collect()
    }

    fn commit(&mut self, request: Request) {
        self.proposals(request).iter().for_each(|command| self.apply(command));
    }

    /// Runs what the actor does after each round of requests: rollbacks, lease expiry and notifications. Returns the
    /// next deadline.
    fn finish_turn(&mut self, rollbacks: Vec<Rollback>) -> Option<Instant> {
        self.queues.finish_turn(&self.machine, &self.status, &self.env, rollbacks, &mut PartitionOutbox::default())
    }

    fn acquire(&mut self) -> Lease {
        let (slot, grant) = ReplySlot::channel();
        self.handle_request(Request::Acquire { queue: QUEUE, owner: 5, records_max: 1, keys_supplied: true, slot });
        grant.now_or_never().unwrap().unwrap().leases[0]
    }

    fn accept(&mut self, lease: Lease) -> impl Future<Output = Result<Vec<SettleResult>, Unavailable>> + use<> {
        let (slot, results) = ReplySlot::channel();
        self.handle_request(Request::Settle { queue: QUEUE, owner: 5, settled: vec![(lease, Verdict::Accept)], slot });
        results
    }
}

#[tokio::test]
async fn work_queue_answers_duplicate_acknowledgement_only_after_the_first_is_committed() {
    let mut leader = Leader::new(1, 1);
    let lease = leader.acquire();
    let _first = leader.accept(lease);
    let mut repeated = Box::pin(leader.accept(lease));
    leader.finish_turn(Vec::new());
    assert!((&mut repeated).now_or_never().is_none(), "the first settle is not committed yet");
    leader.update_record(QUEUE, 0, RecordChange::Accept);
    leader.finish_turn(Vec::new());
    assert_eq!(repeated.await, Ok(vec![SettleResult::AlreadySettled]));
}

#[tokio::test]
async fn work_queue_rolls_back_pending_lease_update_when_its_proposal_fails_without_quorum() {
    let mut leader = Leader::new(1, 1);
    let lease = leader.acquire();
    drop(leader.accept(lease));
    leader.status.ready = false;
    leader.finish_turn(vec![Rollback { queue: QUEUE, offsets: vec![0], is_grant: false }]);
    assert!(
        !leader.queues.lease_tables[&QUEUE].has_update_in_flight(&lease, 5),
        "the lease must not stay busy after rollback"
    );
}

#[tokio::test]
async fn unordered_work_queue_proposes_raft_entry_when_worker_gives_up_a_replicated_lease() {
    let mut leader = Leader::new(1, 1);
    leader.update_record(QUEUE, 0, RecordChange::Lease { lease: 7, until_ms: 0 });
    leader.finish_turn(Vec::new());
    let lease = Lease { first: 0, end: 1, id: 7, attempt: 1 };
    let (slot, _results) = ReplySlot::channel();
    leader.handle_request(Request::Settle { queue: QUEUE, owner: 5, settled: vec![(lease, Verdict::Return)], slot });
    assert!(
        leader.queues.lease_tables[&QUEUE].has_update_in_flight(&lease, 5),
        "returning a logged lease must propose an entry"
    );
}

#[tokio::test]
async fn work_queue_notifies_waiting_workers_one_at_a_time_when_a_record_is_available() {
    let mut leader = Leader::new(1, 1);
    let mut watches: Vec<_> = (0..3)
        .map(|token| {
            let (slot, notified) = ReplySlot::channel();
            let until = clock::now() + Duration::from_secs(30);
            leader.handle_request(Request::Watch(WatchRequest { queue: QUEUE, owner: 5, token, until, slot }));
            Box::pin(notified)
        })
        .collect();

    let next = leader.finish_turn(Vec::new()).unwrap();
    let mut notified = || watches.iter_mut().filter_map(|watch| watch.now_or_never()).count();
    assert_eq!(notified(), 1);
    assert!(next <= clock::now() + NEXT_WATCH_NOTIFICATION_DELAY, "the notified worker may never acquire the record");

    // Once the record is taken, the other watches need no turn before their own deadlines.
    leader.acquire();
    let next = leader.finish_turn(Vec::new()).unwrap();
    assert!(next > clock::now() + Duration::from_secs(20));
}

#[tokio::test]
async fn work_queues_take_turns_retrying_failed_writes_of_dead_letters() {
    let mut leader = Leader::new(2, 1);
    let mut attempts = BTreeMap::new();
    for queue in [QUEUE, QUEUE + 1] {
        leader.update_record(queue, 0, RecordChange::Reject { reason: "x".into() });
        leader.handle_request(Request::DeadLetterFailed { queue, reason: "no leader".into() });
    }

    for _ in 0..6 {
        let (slot, next) = ReplySlot::channel();
        leader.handle_request(Request::NextDeadLetter(slot));
        let queue = next.await.unwrap().unwrap().queue;
        *attempts.entry(queue).or_insert(0) += 1;
        leader.handle_request(Request::DeadLetterFailed { queue, reason: "disk full".into() });
    }

    assert_eq!(attempts, BTreeMap::from([(QUEUE, 3), (QUEUE + 1, 3)]));
}

#[test]
fn work_queue_clock_keeps_advancing_when_wall_clock_goes_back() {
    let started = clock::now();
    let after = |ms| started + Duration::from_millis(ms);
    let mut monotonic = MonotonicClock { at: started, ms: 0 };
    assert_eq!(monotonic.advance(started, 5_000), 5_000);
    // An earlier leader was ahead, or this clock was set back.
    assert_eq!(monotonic.advance(after(10), 5_000), 5_010);
    assert_eq!(monotonic.advance(after(20), 1_000), 5_020);
    assert_eq!(monotonic.advance(after(30), 9_000), 9_000);
    assert_eq!(monotonic.advance(after(31), 5_031), 9_001);
}

#[tokio::test]
async fn work_queue_delivers_nothing_while_a_proposal_to_expire_records_is_pending() {
    let mut leader = Leader::new(1, 2);
    let mut proposed = PartitionOutbox::default();
    let expire = Request::Expire { queue: QUEUE, end: 1 };
    leader.queues.handle_request(&leader.machine, &leader.status, &leader.env, expire, &mut proposed);

    let (slot, grant) = ReplySlot::channel();
    leader.handle_request(Request::Acquire { queue: QUEUE, owner: 5, records_max: 1, keys_supplied: true, slot });
    assert!(grant.await.unwrap().leases.is_empty());

    leader.update_record(QUEUE, 0, RecordChange::Expire);
    drop(proposed);
    assert_eq!(leader.acquire().first, 1);
}

/// Returns a `Reconcile` request from a node whose metadata, at `version`, has the queue in `mode`; with `None` it has
/// no queue.
fn reconcile_request(mode: Option<QueueMode>, version: u64) -> Request {
    let attach = |mode| AttachQueue {
        queue: QUEUE,
        start: 0,
        mode,
        attempts_max: 5,
        backoff_ms: 0,
        lease_ms: 30_000,
        version: 0,
    };
    Request::Reconcile { queues: mode.map(attach).into_iter().collect(), version }
}

#[tokio::test]
async fn stale_topic_metadata_neither_reverts_work_queue_settings_nor_recreates_deleted_queue() {
    for mode in [Some(QueueMode::Keyed), None] {
        let mut leader = Leader::new(1, 1);
        // A new leader may propose before it has applied the entries of its predecessor.
        let stale = leader.proposals(reconcile_request(Some(QueueMode::Exclusive), 2));
        leader.commit(reconcile_request(mode, 3));

        leader.machine.restore(&leader.machine.checkpoint()).unwrap();
        leader.apply(&stale[0]);
        assert_eq!(leader.machine.queues().get(&QUEUE).map(QueueCursor::mode), mode);
        assert!(leader.proposals(reconcile_request(Some(QueueMode::Exclusive), 2)).is_empty());

        leader.commit(reconcile_request(Some(QueueMode::Failover), 4));
        assert_eq!(leader.machine.queues()[&QUEUE].mode(), QueueMode::Failover);
    }
}

#[tokio::test]
async fn queue_worker_can_give_back_a_record_while_its_lease_renewal_is_uncommitted() {
    let mut leader = Leader::new(1, 1);
    let lease = leader.acquire();
    leader.commit(reconcile_request(Some(QueueMode::Exclusive), 2));

    let queue = QUEUE;
    let owner = 5;
    let slot = || ReplySlot::channel().0;
    let mut log = leader.proposals(Request::Renew { queue, owner, leases: vec![lease], slot: slot() });
    log.extend(leader.proposals(Request::Settle {
        queue,
        owner,
        settled: vec![(lease, Verdict::Return)],
        slot: slot(),
    }));

    log.iter().for_each(|command| leader.apply(command));
    assert_eq!(leader.machine.queues()[&QUEUE].next_attempt(0), Some((1, 0)));
    assert!(!leader.queues.lease_tables[&QUEUE].is_leased(0));
}

#[tokio::test]
async fn work_queue_ends_in_the_later_mode_when_two_ordering_mode_changes_are_in_flight() {
    let mut leader = Leader::new(1, 1);
    let mut log = leader.proposals(reconcile_request(Some(QueueMode::Keyed), 2));
    log.extend(leader.proposals(reconcile_request(Some(QueueMode::Any), 3)));
    log.iter().for_each(|command| leader.apply(command));
    assert_eq!(leader.machine.queues()[&QUEUE].mode(), QueueMode::Any);
}

#[tokio::test]
async fn queue_worker_can_give_back_a_record_when_lease_renewal_races_with_ordering_mode_change() {
    let mut leader = Leader::new(1, 1);
    let lease = leader.acquire();
    leader.commit(reconcile_request(Some(QueueMode::Exclusive), 2));

    let queue = QUEUE;
    let owner = 5;
    let slot = || ReplySlot::channel().0;
    let attach = leader.proposals(reconcile_request(Some(QueueMode::Any), 3));
    let mut log = leader.proposals(Request::Renew { queue, owner, leases: vec![lease], slot: slot() });
    leader.apply(&attach[0]);
    let settled = vec![(lease, Verdict::Return)];
    log.extend(leader.proposals(Request::Settle { queue, owner, settled, slot: slot() }));

    log.iter().for_each(|command| leader.apply(command));
    assert_eq!(leader.machine.queues()[&QUEUE].next_attempt(0), Some((1, 0)));
}

#[tokio::test]
async fn redelivery_backoff_doubles_up_to_limit_with_25_percent_jitter() {
    let mut leader = Leader::new(1, 1);
    let context = leader.queues.turn_context(&leader.machine, &leader.env);
    for (failures, delay_ms) in [(1, 1_000), (2, 2_000), (4, 8_000), (u32::MAX, limits::QUEUE_RETRY_DELAY_MS_MAX)] {
        let draw = |_| context.redelivery_time_ms(&leader.machine.queues()[&QUEUE], failures) - context.now_ms;
        let mut percents: Vec<u64> = (0..200).map(draw).map(|ms| 100 * ms / delay_ms).collect();
        percents.sort_unstable();
        assert!((75..80).contains(&percents[0]) && (120..=125).contains(&percents[199]), "{failures}: {percents:?}");
    }
}
