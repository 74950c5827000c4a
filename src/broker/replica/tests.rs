//! Tests of a replica over a mock Raft that rejects, skips and delays proposals as openraft can.

use super::*;
use crate::runtime::Env;
use bytes::Bytes;
use highwater_raft::{
    GroupId, NodeId, ReplicaId,
    group::{AppliedAnswer, Committed, Event, Member, Owner, Refusal, Role},
    machine::{Command, Damaged, EntryContext, Machine},
};
use parking_lot::Mutex;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};
use tokio::{sync::oneshot, task::LocalSet, time::Instant};

/// A state machine that records every command body in order, and panics on the body `panic`.
#[derive(Default)]
struct RecordingMachine(Vec<Bytes>);

impl Machine for RecordingMachine {
    type Reply = usize;
    type Effect = ();

    fn apply(&mut self, _: EntryContext, command: &Command, _: &mut Vec<()>) -> usize {
        assert!(&command.body[..] != b"panic", "injected panic");
        self.0.push(command.body.clone());
        self.0.len() - 1
    }

    fn checkpoint(&self) -> Bytes {
        self.0.iter().flat_map(|body| [body.clone(), Bytes::from_static(b" ")]).collect::<Vec<_>>().concat().into()
    }

    fn restore(&mut self, checkpoint: &Bytes) -> Result<(), Damaged> {
        let words = std::str::from_utf8(checkpoint).expect("text").split_whitespace();
        self.0 = words.map(|word| Bytes::from(word.to_owned())).collect();
        Ok(())
    }

    fn on_promoted(&self) -> Vec<()> {
        Vec::new()
    }
}

type CallLog = Rc<RefCell<Vec<String>>>;

/// Replica logic that logs its calls and counts its turns.
struct RecordingLogic(CallLog, Rc<Cell<usize>>);

impl ReplicaLogic for RecordingLogic {
    type Machine = RecordingMachine;
    type Request = &'static str;
    type Slot = &'static str;
    type TermState = ();

    fn next_offset(machine: &RecordingMachine) -> u64 {
        machine.0.len() as u64
    }

    fn start_term(&mut self, _: &RecordingMachine, status: &RaftStatus, _: &mut Outbox<Self>) {
        assert!(status.term != 13, "injected panic");
        self.0.borrow_mut().push(format!("leads {}", status.term));
    }

    fn handle_as_leader(
        &mut self,
        (): &mut (),
        _: &RecordingMachine,
        _: &RaftStatus,
        request: &'static str,
        out: &mut Outbox<Self>,
    ) {
        match request.strip_prefix("barrier") {
            Some(_) => out.barrier(request),
            None => out.propose(Command { kind: 1, body: Bytes::from_static(request.as_bytes()) }, request),
        }
    }

    fn handle_as_follower(&mut self, _: &RecordingMachine, _: &RaftStatus, request: &'static str) {
        self.0.borrow_mut().push(format!("{request}: not leading"));
    }

    fn on_applied(&mut self, _: &RecordingMachine, entry: &AppliedEntry<'_, Self>) -> EntryAnnotation {
        for (command, at) in entry.commands.iter().zip(entry.positions) {
            let at = *at as usize;
            assert_eq!(entry.payload.slice(at..at + command.body.len()), Some(command.body.clone()));
        }
        EntryAnnotation::default()
    }

    fn on_restored(&mut self, _: &RecordingMachine) {}

    fn publish(&mut self, _: &RecordingMachine, _: &RaftStatus) {
        self.1.set(self.1.get() + 1);
    }

    fn on_outcome(&mut self, slot: &'static str, outcome: Outcome<Self>, _: &RecordingMachine, _: &RaftStatus) {
        let text = match outcome {
            Outcome::Applied(at, reply) => format!("{slot}={reply} in {}", at.term),
            other => format!("{slot}: {other:?}"),
        };
        self.0.borrow_mut().push(text);
    }

    fn wants_flush(slot: &&'static str) -> bool {
        slot.starts_with("flush")
    }

    fn on_flushed(&mut self, slot: &mut &'static str, _: &RaftStatus) {
        self.0.borrow_mut().push(format!("{slot} flushed"));
    }

    fn finish_turn(
        &mut self,
        _: Option<&mut ()>,
        _: &RecordingMachine,
        _: &RaftStatus,
        _: Instant,
        _: &mut Outbox<Self>,
    ) -> Option<Instant> {
        None
    }

    fn on_stopped(&mut self) {
        self.0.borrow_mut().push("stopped".into());
    }
}

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// A mock Raft that collects proposals and read barriers (checks of leadership); the test decides their outcomes.
#[derive(Default)]
struct MockRaft {
    proposed: Mutex<Vec<(u64, u64, Payload)>>,
    barriers: Mutex<Vec<oneshot::Sender<Result<u64, BarrierError>>>>,
}

impl Consensus for MockRaft {
    fn propose(&self, proposal: u64, term: u64, payload: Payload) {
        self.proposed.lock().push((proposal, term, payload));
    }

    fn barrier(&self) -> Pin<Box<dyn Future<Output = Result<u64, BarrierError>> + Send>> {
        let (sender, receiver) = oneshot::channel();
        self.barriers.lock().push(sender);
        Box::pin(async move { receiver.await.unwrap() })
    }

    fn round_trip(&self) -> Option<Duration> {
        Some(ROUND_TRIP)
    }
}

struct Harness {
    log: CallLog,
    turns: Rc<Cell<usize>>,
    replica_handle: ReplicaHandle,
    raft: Arc<MockRaft>,
    address: ActorAddress<&'static str>,
    failures: CallLog,
    next_index: u64,
}

impl Harness {
    async fn new() -> Self {
        let log = CallLog::default();
        let failures = CallLog::default();
        let turns = Rc::<Cell<usize>>::default();
        let address = ActorAddress::default();
        let failed = failures.clone();
        let on_failed: OnFailed = Rc::new(move |reason| failed.borrow_mut().push(reason));
        let identity =
            ReplicaIdentity { group: GroupId(1), replica: ReplicaId(1), leaders: Leaders::default(), on_failed };
        let replica_handle = start(&Env::real(), address.clone(), RecordingLogic(log.clone(), turns.clone()), identity);

        let raft = Arc::new(MockRaft::default());
        replica_handle.set_consensus(raft.clone());
        let mut harness = Self { log, turns, replica_handle, raft, address, failures, next_index: 1 };

        let (done, restored) = oneshot::channel();
        harness.push_event(Event::Restore { machine: Bytes::new(), offset: 0, last: Default::default(), done });
        restored.await.unwrap().unwrap();
        harness.run_pending().await;
        harness
    }

    fn push_event(&mut self, event: Event) {
        self.replica_handle.event_queue().event(event);
    }

    async fn run_pending(&self) {
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
    }

    async fn set_role(&mut self, term: u64, leading: bool) {
        let local_replica = (ReplicaId(1), NodeId(1));
        let members = BTreeMap::from([(ReplicaId(1), Member { node: NodeId(1), voter: true })]);
        self.push_event(Event::Role(Role {
            term,
            leader: leading.then_some(local_replica),
            leading,
            ready: leading,
            members,
            members_at: 0,
        }));
        self.run_pending().await;
    }

    async fn send_requests(&self, requests: &[&'static str]) {
        requests.iter().for_each(|request| self.address.send(request));
        self.run_pending().await;
    }

    fn take_proposals(&self) -> Vec<(u64, u64, Payload)> {
        std::mem::take(&mut *self.raft.proposed.lock())
    }

    async fn hand_over(&mut self, proposal: u64) -> u64 {
        let index = self.next_index;
        self.next_index += 1;
        self.push_event(Event::HandedOver { proposal, index });
        self.run_pending().await;
        index
    }

    async fn commit(&mut self, term: u64, index: u64, payload: Payload) -> Option<AppliedAnswer> {
        let (done, response) = oneshot::channel();
        self.push_event(Event::Committed {
            entries: vec![Committed { index, term, payload }],
            checkpoint_after: true,
            done,
        });
        self.run_pending().await;
        response.await.ok()
    }

    fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.log.borrow_mut())
    }
}

async fn run_local(test: impl Future<Output = ()>) {
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn leader_holds_a_small_entry_back_only_while_commits_take_longer_than_the_network_explains() {
    let large: &str = "x".repeat(32 << 10).leak();
    for (round_trips, request, is_held) in [(3, "c", true), (2, "c", false), (3, large, false), (3, "flush c", false)] {
        run_local(async {
            let mut harness = Harness::new().await;
            harness.set_role(3, true).await;
            let propose = async |harness: &mut Harness, request| {
                harness.send_requests(&[request]).await;
                let (id, _, payload) = harness.take_proposals().pop()?;
                Some((harness.hand_over(id).await, payload))
            };

            let (index, payload) = propose(&mut harness, "a").await.unwrap();
            tokio::time::sleep(ROUND_TRIP * round_trips).await;
            harness.commit(3, index, payload).await;
            let (index, payload) = propose(&mut harness, "b").await.expect("no entry is in flight");
            assert_eq!(propose(&mut harness, request).await.is_none(), is_held, "{round_trips} {request:.9}");

            harness.commit(3, index, payload).await;
            assert_eq!(harness.take_proposals().len(), usize::from(is_held));
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_merges_commands_into_one_entry_while_an_earlier_entry_is_overdue() {
    let command: &str = "x".repeat(1 << 10).leak();
    for (round_trips, expected_entries) in [(1, 100), (10, 1)] {
        run_local(async {
            let mut harness = Harness::new().await;
            harness.set_role(3, true).await;
            harness.send_requests(&["a"]).await;
            let (id, _, payload) = harness.take_proposals().remove(0);
            let index = harness.hand_over(id).await;
            tokio::time::sleep(ROUND_TRIP * round_trips).await;

            let mut entries = 0;
            for _ in 0..100 {
                harness.send_requests(&[command]).await;
                for (id, ..) in harness.take_proposals() {
                    harness.hand_over(id).await;
                    entries += 1;
                }
            }
            harness.commit(3, index, payload).await;
            assert_eq!(entries + harness.take_proposals().len(), expected_entries);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_batches_commands_that_arrive_during_a_pending_proposal_into_the_next_raft_entry() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.send_requests(&["early"]).await;
        harness.set_role(3, true).await;

        harness.send_requests(&["flush a"]).await;
        harness.send_requests(&["b", "c"]).await;
        let [(id, 3, first)] = &harness.take_proposals()[..] else { panic!("one proposal at a time") };
        let index = harness.hand_over(*id).await;
        let [(_, 3, _)] = &harness.take_proposals()[..] else { panic!("the proposal queue accepts the next proposal") };

        harness.push_event(Event::Flushed { index });
        let response = harness.commit(3, index, first.clone()).await.unwrap();
        assert_eq!((response.stamps[0].offset, response.stamps[0].offset_end), (0, 1));
        let (sequence, machine) = ProposalSequence::split_from(response.machine.unwrap().machine).unwrap();
        assert_eq!((sequence.term, sequence.n, &machine[..]), (3, 1, &b"flush a "[..]));
        assert_eq!(harness.take_calls(), ["early: not leading", "leads 3", "flush a flushed", "flush a=0 in 3"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn raft_log_progress_wakes_replica_actor_only_when_a_command_is_waiting_to_be_proposed() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;
        harness.send_requests(&["a"]).await;
        let (id, _, first) = harness.take_proposals().remove(0);

        let turns = harness.turns.get();
        let index = harness.hand_over(id).await;
        harness.push_event(Event::Flushed { index });
        harness.run_pending().await;
        assert_eq!(harness.turns.get(), turns, "no command is waiting, so no turn runs");

        harness.send_requests(&["b"]).await;
        let (id, _, second) = harness.take_proposals().remove(0);
        assert_eq!(harness.turns.get(), turns + 1, "one turn handles the queued events and the request");

        harness.send_requests(&["c"]).await;
        assert!(harness.take_proposals().is_empty(), "the log does not have b yet");
        let turns = harness.turns.get();
        let index = harness.hand_over(id).await;
        assert_eq!(
            (harness.turns.get(), harness.take_proposals().len()),
            (turns + 1, 1),
            "c was waiting for the hand-over of b"
        );

        harness.commit(3, index - 1, first).await;
        harness.commit(3, index, second).await;
        assert_eq!(harness.take_calls(), ["leads 3", "a flushed", "a=0 in 3", "b=1 in 3"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_preserves_command_order_when_retrying_a_pipelined_proposal_that_raft_rejected() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;

        let mut payloads = Vec::new();
        for body in ["a", "b", "c"] {
            harness.send_requests(&[body]).await;
            let (id, _, payload) = harness.take_proposals().remove(0);
            if body == "b" {
                harness.push_event(Event::Refused { proposal: id, why: Refusal::NotNow });
                harness.run_pending().await;
                // Nothing is proposed again, and no barrier begins, while the earlier proposal is still in flight.
                assert!(harness.raft.barriers.lock().is_empty(), "the outcome of a is pending");
                continue_after_rejection(&mut harness, &payloads).await;
                break;
            }
            let index = harness.hand_over(id).await;
            payloads.push((index, payload));
        }

        assert_eq!(harness.take_calls(), ["leads 3", "a=0 in 3", "b=1 in 3", "d=2 in 3"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_delays_next_quorum_check_after_one_fails_for_lack_of_quorum() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;

        for body in ["a", "b"] {
            harness.send_requests(&[body]).await;
            let (proposal, ..) = harness.take_proposals().remove(0);
            harness.push_event(Event::Refused { proposal, why: Refusal::NotNow });
            harness.run_pending().await;
            let barrier = harness.raft.barriers.lock().pop().unwrap();
            barrier.send(Err(BarrierError::NoQuorum { after: std::time::Duration::ZERO })).unwrap();
            harness.run_pending().await;
        }

        assert_eq!(harness.take_calls(), ["leads 3", "a: NoQuorum"], "the second barrier is delayed");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        assert_eq!(harness.take_calls(), ["b: NoQuorum"]);
    })
    .await;
}

async fn continue_after_rejection(harness: &mut Harness, payloads: &[(u64, Payload)]) {
    harness.send_requests(&["d"]).await;
    assert!(harness.take_proposals().is_empty());
    harness.commit(3, payloads[0].0, payloads[0].1.clone()).await.unwrap();

    let barrier = harness.raft.barriers.lock().pop().expect("all outcomes are known");
    barrier.send(Ok(1)).unwrap();
    harness.run_pending().await;

    let (id, _, retried) = harness.take_proposals().remove(0);
    let index = harness.hand_over(id).await;
    harness.commit(3, index, retried).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn replica_skips_committed_entry_if_raft_rejected_the_proposal_before_it() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;

        harness.send_requests(&["a"]).await;
        let (a, _, _) = harness.take_proposals().remove(0);
        harness.hand_over(a).await;
        harness.send_requests(&["b"]).await;
        let (b, _, second) = harness.take_proposals().remove(0);
        let index = harness.hand_over(b).await;

        harness.push_event(Event::Refused { proposal: a, why: Refusal::NotNow });
        let skipped = harness.commit(3, index, second).await.unwrap();
        assert_eq!((skipped.stamps[0].offset, skipped.stamps[0].offset_end), (0, 0));

        harness.raft.barriers.lock().pop().unwrap().send(Ok(1)).unwrap();
        harness.run_pending().await;
        let (id, _, retried) = harness.take_proposals().remove(0);
        let index = harness.hand_over(id).await;
        harness.commit(3, index, retried).await.unwrap();
        assert_eq!(harness.take_calls(), ["leads 3", "a=0 in 3", "b=1 in 3"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replica_fails_all_pending_requests_when_it_loses_leadership() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;

        harness.send_requests(&["a"]).await;
        let (id, _, payload) = harness.take_proposals().remove(0);
        let index = harness.hand_over(id).await;
        harness.send_requests(&["b"]).await;
        harness.send_requests(&["c", "barrier"]).await;
        harness.take_proposals();

        harness.set_role(4, false).await;
        assert_eq!(harness.take_calls(), ["leads 3", "a: Unknown", "b: Unknown", "c: NotLeader", "barrier: NotLeader"]);

        // The next leader kept the first entry; followers apply it without sending a response.
        harness.commit(3, index, payload).await.unwrap();

        harness.set_role(5, true).await;
        harness.set_role(6, true).await;
        harness.send_requests(&["d"]).await;
        assert_eq!(harness.take_proposals()[0].1, 6);
        assert_eq!(harness.take_calls(), ["leads 5", "leads 6"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_without_quorum_fails_proposals_that_raft_rejected_instead_of_retrying_them() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;

        harness.send_requests(&["a"]).await;
        harness.send_requests(&["b"]).await;
        let (id, ..) = harness.take_proposals().remove(0);
        harness.push_event(Event::Refused { proposal: id, why: Refusal::NotNow });
        harness.run_pending().await;

        let after = std::time::Duration::from_secs(1);
        harness.raft.barriers.lock().pop().unwrap().send(Err(BarrierError::NoQuorum { after })).unwrap();
        harness.run_pending().await;
        assert_eq!(harness.take_calls(), ["leads 3", "a: NoQuorum", "b: NoQuorum"]);

        harness.send_requests(&["c"]).await;
        assert_eq!(harness.take_proposals().len(), 1, "the proposal queue accepts new commands");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn read_barrier_requested_during_a_quorum_check_waits_for_the_next_quorum_check() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;

        harness.send_requests(&["barrier 1", "barrier 2"]).await;
        harness.send_requests(&["barrier 3"]).await;
        let first = harness.raft.barriers.lock().pop().unwrap();
        assert!(harness.raft.barriers.lock().is_empty(), "one round at a time");

        first.send(Ok(0)).unwrap();
        harness.run_pending().await;
        assert_eq!(harness.take_calls(), ["leads 3", "barrier 1: BarrierPassed", "barrier 2: BarrierPassed"]);

        harness.raft.barriers.lock().pop().unwrap().send(Ok(0)).unwrap();
        harness.run_pending().await;
        assert_eq!(harness.take_calls(), ["barrier 3: BarrierPassed"]);

        harness.replica_handle.close();
        harness.run_pending().await;
        assert_eq!(harness.take_calls(), ["stopped"]);
        assert!(harness.failures.borrow().is_empty());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replica_stops_and_reports_failure_when_applying_an_entry_panics() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;
        harness.send_requests(&["panic"]).await;
        let (id, _, payload) = harness.take_proposals().remove(0);
        let index = harness.hand_over(id).await;

        assert!(harness.commit(3, index, payload).await.is_none(), "a dropped response fails the replica in Raft");
        assert_eq!(harness.take_calls(), ["leads 3", "stopped"]);
        assert_eq!(*harness.failures.borrow(), ["replica actor panicked: injected panic"]);

        harness.send_requests(&["ignored"]).await;
        assert!(harness.take_calls().is_empty());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replica_stops_and_reports_failure_when_it_panics_on_becoming_leader() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(13, true).await;
        assert_eq!(*harness.failures.borrow(), ["replica actor panicked: injected panic"]);
        let (done, response) = oneshot::channel();
        harness.push_event(Event::Committed { entries: Vec::new(), checkpoint_after: false, done });
        assert!(response.await.is_err(), "a stopped replica applies no entries");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_ignores_result_of_read_barrier_started_in_an_earlier_term() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;
        harness.send_requests(&["barrier 1"]).await;
        harness.set_role(4, false).await;
        harness.set_role(5, true).await;
        harness.send_requests(&["barrier 2"]).await;

        let mut rounds = std::mem::take(&mut *harness.raft.barriers.lock());
        let second = rounds.pop().unwrap();
        rounds.pop().expect("the barrier of term 3").send(Ok(0)).unwrap();
        harness.run_pending().await;
        assert_eq!(harness.take_calls(), ["leads 3", "barrier 1: NotLeader", "leads 5"]);

        second.send(Ok(0)).unwrap();
        harness.run_pending().await;
        assert_eq!(harness.take_calls(), ["barrier 2: BarrierPassed"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_treat_new_entry_as_flushed_because_its_index_was_flushed_in_earlier_term() {
    run_local(async {
        let mut harness = Harness::new().await;
        harness.set_role(3, true).await;

        for _ in 0..2 {
            harness.send_requests(&["flush a"]).await;
            let (id, ..) = harness.take_proposals().remove(0);
            let index = harness.hand_over(id).await;
            harness.push_event(Event::Flushed { index });
        }
        harness.run_pending().await;

        harness.set_role(4, false).await;
        // The next leader had neither entry, so their indexes are used again.
        harness.next_index = 1;
        harness.set_role(5, true).await;
        harness.take_calls();

        harness.send_requests(&["flush b"]).await;
        let (id, ..) = harness.take_proposals().remove(0);
        let index = harness.hand_over(id).await;
        assert!(harness.take_calls().is_empty(), "the new entry is not flushed yet");

        harness.push_event(Event::Flushed { index });
        harness.run_pending().await;
        assert_eq!(harness.take_calls(), ["flush b flushed"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn busy_replica_yields_to_other_tasks() {
    run_local(async {
        let harness = Harness::new().await;
        let log = harness.log.clone();

        highwater_raft::clock::advance_on_read(Some((7, std::time::Duration::from_micros(600))));
        (0..50).for_each(|_| harness.address.send("a"));
        tokio::task::spawn_local(async move { log.borrow_mut().push("another".into()) });
        for _ in 0..10 {
            harness.run_pending().await;
        }
        highwater_raft::clock::advance_on_read(None);

        let calls = harness.take_calls();
        let position = calls.iter().position(|call| call == "another").unwrap();
        assert!(calls.len() == 51 && position < 25, "{position} of {}", calls.len());
    })
    .await;
}
