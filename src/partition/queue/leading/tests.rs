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
    machine::{At, Command, Machine},
};

const QUEUE: u64 = 64;

/// A partition leader without Raft: the test applies commands to its machine directly.
struct Leader {
    machine: PartitionMachine,
    queues: Queues,
    status: Status,
    env: Env,
}

impl Leader {
    fn new(queues: u64, records: u64) -> Self {
        let env = Env::simulated(1, 1_000_000, TaskSet::default());
        let status = Status { leading: true, ready: true, term: 1, ..Status::default() };
        let mut leader = Self { machine: PartitionMachine::default(), queues: Queues::new(1), status, env };

        let mut batch = Builder::new(Compression::None);
        (0..records).for_each(|_| batch.push(0, None, None, &[]).unwrap());
        leader.apply(&produce(batch.build().unwrap().into_bytes()));

        for queue in QUEUE..QUEUE + queues {
            let mode = QueueMode::Any;
            let lease_ms = 30_000;
            let attach = Attach { queue, start: 0, mode, attempts_max: 5, backoff_ms: 1_000, lease_ms, version: 0 };
            leader.apply(&attach.command());
        }
        leader
    }

    fn apply(&mut self, command: &Command) {
        let mut effects = Vec::new();
        self.machine.apply(At { index: 1, term: 1, stamp_ms: 0 }, command, &mut effects);
        self.queues.became(&self.machine, effects);
    }

    fn step(&mut self, queue: u64, first: u64, change: Change) {
        self.apply(&Steps { queue, steps: vec![Step { first, end: first + 1, change }] }.command());
    }

    fn serve(&mut self, request: Request) {
        self.queues.serve(&self.machine, &self.status, &self.env, request, &mut Out::default());
    }

    /// Serves a request and returns the commands that it proposes.
    fn proposals(&mut self, request: Request) -> Vec<Command> {
        let mut out = Out::default();
        self.queues.serve(&self.machine, &self.status, &self.env, request, &mut out);
        out.commands().cloned().collect()
    }

    fn commit(&mut self, request: Request) {
        self.proposals(request).iter().for_each(|command| self.apply(command));
    }

    /// Runs what the actor does after each round of requests: rollbacks, lease expiry and notifications. Returns the
    /// next deadline.
    fn turn(&mut self, undone: Vec<Undone>) -> Option<Instant> {
        self.queues.settle(&self.machine, &self.status, &self.env, undone, &mut Out::default())
    }

    fn acquire(&mut self) -> Lease {
        let (slot, grant) = ReplySlot::channel();
        self.serve(Request::Acquire { queue: QUEUE, owner: 5, records_max: 1, has_learnt: true, slot });
        grant.now_or_never().unwrap().unwrap().given[0]
    }

    fn accept(&mut self, said: Lease) -> impl Future<Output = Result<Vec<Standing>, Unavailable>> + use<> {
        let (slot, standing) = ReplySlot::channel();
        self.serve(Request::Settle { queue: QUEUE, owner: 5, settled: vec![(said, Verdict::Accept)], slot });
        standing
    }
}

#[tokio::test]
async fn what_is_said_twice_is_answered_when_the_log_has_it() {
    let mut leader = Leader::new(1, 1);
    let said = leader.acquire();
    let _first = leader.accept(said);
    let mut again = Box::pin(leader.accept(said));
    leader.turn(Vec::new());
    assert!((&mut again).now_or_never().is_none(), "the first settle is not committed yet");
    leader.step(QUEUE, 0, Change::Accept);
    leader.turn(Vec::new());
    assert_eq!(again.await, Ok(vec![Standing::Before]));
}

#[tokio::test]
async fn what_came_to_nothing_is_undone_also_while_no_majority_is_heard() {
    let mut leader = Leader::new(1, 1);
    let said = leader.acquire();
    drop(leader.accept(said));
    leader.status.ready = false;
    leader.turn(vec![Undone { queue: QUEUE, offsets: vec![0], were_given: false }]);
    assert!(!leader.queues.known[&QUEUE].is_busy(&said, 5), "the lease must not stay busy after rollback");
}

#[tokio::test]
async fn what_an_entry_gave_an_entry_takes_back_also_in_another_mode() {
    let mut leader = Leader::new(1, 1);
    leader.step(QUEUE, 0, Change::Lease { lease: 7, until_ms: 0 });
    leader.turn(Vec::new());
    let said = Lease { first: 0, end: 1, lease: 7, attempt: 1 };
    let (slot, _standing) = ReplySlot::channel();
    leader.serve(Request::Settle { queue: QUEUE, owner: 5, settled: vec![(said, Verdict::Return)], slot });
    assert!(leader.queues.known[&QUEUE].is_busy(&said, 5), "returning a logged lease must propose an entry");
}

#[tokio::test]
async fn one_record_wakes_one_worker_and_the_next_one_soon() {
    let mut leader = Leader::new(1, 1);
    let mut watches: Vec<_> = (0..3)
        .map(|token| {
            let (slot, heard) = ReplySlot::channel();
            let until = clock::now() + Duration::from_secs(30);
            leader.serve(Request::Watch(WatchRequest { queue: QUEUE, owner: 5, token, until, slot }));
            Box::pin(heard)
        })
        .collect();

    let next = leader.turn(Vec::new()).unwrap();
    let mut heard = || watches.iter_mut().filter_map(|watch| watch.now_or_never()).count();
    assert_eq!(heard(), 1);
    assert!(next <= clock::now() + NOTIFY_AGAIN, "the notified worker may never acquire the record");

    // Once the record is taken, the other watches need no turn before their own deadlines.
    leader.acquire();
    let next = leader.turn(Vec::new()).unwrap();
    assert!(next > clock::now() + Duration::from_secs(20));
}

#[tokio::test]
async fn a_queue_that_cannot_bury_its_dead_keeps_no_other_from_it() {
    let mut leader = Leader::new(2, 1);
    let mut buried = BTreeMap::new();
    for queue in [QUEUE, QUEUE + 1] {
        leader.step(queue, 0, Change::Reject { reason: "x".into() });
        leader.serve(Request::Stuck { queue, why: "no leader".into() });
    }

    for _ in 0..6 {
        let (slot, next) = ReplySlot::channel();
        leader.serve(Request::NextDying(slot));
        let queue = next.await.unwrap().unwrap().queue;
        *buried.entry(queue).or_insert(0) += 1;
        leader.serve(Request::Stuck { queue, why: "disk full".into() });
    }

    assert_eq!(buried, BTreeMap::from([(QUEUE, 3), (QUEUE + 1, 3)]));
}

#[test]
fn what_waits_for_its_time_does_not_wait_for_the_nodes_clock() {
    let begun = clock::now();
    let after = |ms| begun + Duration::from_millis(ms);
    let mut time = Time { at: begun, ms: 0 };
    assert_eq!(time.tell(begun, 5_000), 5_000);
    // An earlier leader was ahead, or this clock was set back.
    assert_eq!(time.tell(after(10), 5_000), 5_010);
    assert_eq!(time.tell(after(20), 1_000), 5_020);
    assert_eq!(time.tell(after(30), 9_000), 9_000);
    assert_eq!(time.tell(after(31), 5_031), 9_001);
}

#[tokio::test]
async fn nothing_is_given_while_an_expiry_is_on_its_way() {
    let mut leader = Leader::new(1, 2);
    let mut proposed = Out::default();
    let expire = Request::Expire { queue: QUEUE, end: 1 };
    leader.queues.serve(&leader.machine, &leader.status, &leader.env, expire, &mut proposed);

    let (slot, grant) = ReplySlot::channel();
    leader.serve(Request::Acquire { queue: QUEUE, owner: 5, records_max: 1, has_learnt: true, slot });
    assert!(grant.await.unwrap().given.is_empty());

    leader.step(QUEUE, 0, Change::Expire);
    drop(proposed);
    assert_eq!(leader.acquire().first, 1);
}

/// Returns a `Reconcile` request from a node whose metadata, at `version`, has the queue in `mode`; with `None` it has
/// no queue.
fn wanted(mode: Option<QueueMode>, version: u64) -> Request {
    let attach =
        |mode| Attach { queue: QUEUE, start: 0, mode, attempts_max: 5, backoff_ms: 0, lease_ms: 30_000, version: 0 };
    Request::Wanted { queues: mode.map(attach).into_iter().collect(), version }
}

#[tokio::test]
async fn stale_metadata_brings_back_neither_old_settings_nor_a_removed_queue() {
    for mode in [Some(QueueMode::Keyed), None] {
        let mut leader = Leader::new(1, 1);
        // A new leader may propose before it has applied the entries of its predecessor.
        let stale = leader.proposals(wanted(Some(QueueMode::Exclusive), 2));
        leader.commit(wanted(mode, 3));

        leader.machine.restore(&leader.machine.checkpoint()).unwrap();
        leader.apply(&stale[0]);
        assert_eq!(leader.machine.queues().get(&QUEUE).map(Cursor::mode), mode);
        assert!(leader.proposals(wanted(Some(QueueMode::Exclusive), 2)).is_empty());

        leader.commit(wanted(Some(QueueMode::Failover), 4));
        assert_eq!(leader.machine.queues()[&QUEUE].mode(), QueueMode::Failover);
    }
}

#[tokio::test]
async fn a_record_is_given_back_also_while_its_first_logged_renewal_is_in_flight() {
    let mut leader = Leader::new(1, 1);
    let said = leader.acquire();
    leader.commit(wanted(Some(QueueMode::Exclusive), 2));

    let queue = QUEUE;
    let owner = 5;
    let slot = || ReplySlot::channel().0;
    let mut log = leader.proposals(Request::Renew { queue, owner, leases: vec![said], slot: slot() });
    log.extend(leader.proposals(Request::Settle {
        queue,
        owner,
        settled: vec![(said, Verdict::Return)],
        slot: slot(),
    }));

    log.iter().for_each(|command| leader.apply(command));
    assert_eq!(leader.machine.queues()[&QUEUE].next_attempt(0), Some((1, 0)));
    assert!(!leader.queues.known[&QUEUE].has(0));
}

#[tokio::test]
async fn a_change_that_is_undone_while_it_is_in_flight_does_not_stay() {
    let mut leader = Leader::new(1, 1);
    let mut log = leader.proposals(wanted(Some(QueueMode::Keyed), 2));
    log.extend(leader.proposals(wanted(Some(QueueMode::Any), 3)));
    log.iter().for_each(|command| leader.apply(command));
    assert_eq!(leader.machine.queues()[&QUEUE].mode(), QueueMode::Any);
}

#[tokio::test]
async fn a_record_is_given_back_also_behind_a_renewal_of_the_former_mode() {
    let mut leader = Leader::new(1, 1);
    let said = leader.acquire();
    leader.commit(wanted(Some(QueueMode::Exclusive), 2));

    let queue = QUEUE;
    let owner = 5;
    let slot = || ReplySlot::channel().0;
    let attach = leader.proposals(wanted(Some(QueueMode::Any), 3));
    let mut log = leader.proposals(Request::Renew { queue, owner, leases: vec![said], slot: slot() });
    leader.apply(&attach[0]);
    let settled = vec![(said, Verdict::Return)];
    log.extend(leader.proposals(Request::Settle { queue, owner, settled, slot: slot() }));

    log.iter().for_each(|command| leader.apply(command));
    assert_eq!(leader.machine.queues()[&QUEUE].next_attempt(0), Some((1, 0)));
}

#[tokio::test]
async fn the_back_off_doubles_up_to_its_limit_and_is_spread_by_a_quarter() {
    let mut leader = Leader::new(1, 1);
    let at = leader.queues.moment(&leader.machine, &leader.env);
    for (failures, pause) in [(1, 1_000), (2, 2_000), (4, 8_000), (u32::MAX, limits::QUEUE_PAUSE_MS_MAX)] {
        let draw = |_| at.after(&leader.machine.queues()[&QUEUE], failures) - at.now_ms;
        let mut percents: Vec<u64> = (0..200).map(draw).map(|ms| 100 * ms / pause).collect();
        percents.sort_unstable();
        assert!((75..80).contains(&percents[0]) && (120..=125).contains(&percents[199]), "{failures}: {percents:?}");
    }
}
