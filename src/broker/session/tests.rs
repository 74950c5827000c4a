//! Tests of the session's state machine against model partitions: no fetch completes late or early, and no
//! subscription gets more than its credit (the records and bytes that the client has granted).

use super::{
    machine::{Effect, Input, ReadOutcome, ReadSummary, ReaderPosition, SessionMachine, classify_position},
    view::{PartitionSnapshot, PartitionView},
};
use crate::partition::WakeAt;
use highwater_protocol::{
    api::{self, Code, FetchPartition, Refused},
    types::{NodeId, TopicId},
};
use proptest::prelude::*;
use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

const TOPIC: TopicId = TopicId([7; 16]);

fn fetch_partition(partition: u32, offset: u64) -> FetchPartition {
    FetchPartition { topic: TOPIC, partition, offset, bytes_max: 0, from_follower: false }
}

/// A model partition: its batches, and the waiters that fetches and subscriptions have left there to be woken by new
/// records.
#[derive(Default)]
struct ModelPartition {
    /// End offset and size in bytes of each batch.
    batches: Vec<(u64, u64)>,
    bytes: u64,
    epoch: u64,
    leader_moved: bool,
    waiters: BTreeMap<u64, (WakeAt, u64)>,
}

impl ModelPartition {
    fn high_watermark(&self) -> u64 {
        self.batches.last().map_or(0, |(end, _)| *end)
    }

    fn batches_from(&self, offset: u64) -> impl Iterator<Item = (u64, u64, u64)> {
        let starts = std::iter::once(0).chain(self.batches.iter().map(|(end, _)| *end));
        starts
            .zip(&self.batches)
            .filter(move |(_, (end, _))| *end > offset)
            .map(move |(start, (end, bytes))| (start.max(offset), *end, *bytes))
    }
}

struct Harness {
    partitions: Vec<ModelPartition>,
    machine: SessionMachine,
    now: Instant,
    wakeups: VecDeque<(u64, bool)>,
    inputs: VecDeque<Input>,
    responses: BTreeMap<u64, Result<ReadSummary, Code>>,
    last_summaries: BTreeMap<u64, ReadSummary>,
    fetches: BTreeMap<u64, (api::Fetch, Instant)>,
    delivered: Vec<(u64, u64, u64)>,
    removed_partitions: Vec<(u32, Code)>,
    park_count: usize,
    snapshot_count: Cell<usize>,
    /// Reads for subscriptions that stay pending, like reads from disk, until the test completes them.
    pending_reads: VecDeque<Effect>,
}

struct ModelView<'a>(&'a [ModelPartition], &'a Cell<usize>);

impl PartitionView for ModelView<'_> {
    fn snapshot(&self, request: &FetchPartition) -> Result<PartitionSnapshot, Refused> {
        self.1.set(self.1.get() + 1);
        let model = self.0.get(request.partition as usize);
        let model = model.ok_or_else(|| Refused::new(Code::UnknownPartition, "no such partition"))?;
        Ok(PartitionSnapshot {
            log_start: 0,
            high_watermark: model.high_watermark(),
            readable_end: model.high_watermark(),
            cumulative_bytes: model.bytes,
            epoch: model.epoch,
            is_leader: !model.leader_moved,
            ready: true,
            leader: Some(NodeId(2)),
        })
    }
}

impl Harness {
    fn new(partitions: usize) -> Self {
        Self {
            partitions: (0..partitions).map(|_| ModelPartition::default()).collect(),
            machine: SessionMachine::new(Arc::default()),
            now: Instant::now(),
            wakeups: VecDeque::new(),
            inputs: VecDeque::new(),
            responses: BTreeMap::new(),
            last_summaries: BTreeMap::new(),
            fetches: BTreeMap::new(),
            delivered: Vec::new(),
            removed_partitions: Vec::new(),
            park_count: 0,
            snapshot_count: Cell::new(0),
            pending_reads: VecDeque::new(),
        }
    }

    fn append(&mut self, partition: usize, records: u64, bytes: u64) {
        let model = &mut self.partitions[partition];
        let end = model.high_watermark() + records;
        model.batches.push((end, bytes));
        model.bytes += bytes;
        self.wake_waiters(partition);
    }

    fn wake_waiters(&mut self, partition: usize) {
        let model = &mut self.partitions[partition];
        let bytes = model.bytes;
        let offset = model.high_watermark();

        let reached = model.waiters.iter().filter(|(_, (wake_at, _))| match wake_at {
            WakeAt::Bytes(at) => bytes >= *at,
            WakeAt::Offset(at) => offset >= *at,
        });
        let reached: Vec<u64> = reached.map(|(token, _)| *token).collect();

        for token in reached {
            model.waiters.remove(&token);
            self.wakeups.push_back((token, true));
        }
    }

    fn move_leader(&mut self, partition: usize) {
        let model = &mut self.partitions[partition];
        model.epoch += 1;
        model.leader_moved = true;
        for token in std::mem::take(&mut model.waiters).into_keys() {
            self.wakeups.push_back((token, false));
        }
    }

    fn fetch(&mut self, id: u64, fetch: api::Fetch) {
        let deadline = self.now + Duration::from_millis(fetch.wait_ms_max.into());
        self.fetches.insert(id, (fetch.clone(), deadline));
        self.submit(Input::Fetch { stream_id: 1, id, fetch });
    }

    fn submit(&mut self, input: Input) {
        self.inputs.push_back(input);
        self.run_until_idle();
    }

    /// Feeds queued inputs and wake-ups to the state machine until none is left.
    fn run_until_idle(&mut self) {
        loop {
            let input = match self.inputs.pop_front() {
                Some(input) => input,
                None => match self.wakeups.pop_front() {
                    Some((token, ready)) => Input::Wakeup { token, ready },
                    None => return,
                },
            };

            let effects = self.machine.step(self.now, input, &ModelView(&self.partitions, &self.snapshot_count));
            effects.into_iter().for_each(|effect| self.execute(effect));
        }
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Park { token, partition, wake_at, epoch } => {
                self.park_count += 1;
                let model = &mut self.partitions[partition.partition as usize];
                if model.epoch != epoch {
                    self.wakeups.push_back((token, false));
                    return;
                }
                model.waiters.insert(token, (wake_at, epoch));
                self.wake_waiters(partition.partition as usize);
            }
            Effect::Unpark { token, partition } => {
                self.partitions[partition.partition as usize].waiters.remove(&token);
            }
            Effect::ReadForFetch { id, .. } => {
                let summary = self.summarize(&self.machine.fetches[&id].fetch.clone());
                self.last_summaries.insert(id, summary.clone());
                self.inputs.push_back(Input::FetchReadCompleted { id, summary });
            }
            Effect::Respond { id } => {
                let summary = self.last_summaries.remove(&id).unwrap_or_default();
                assert!(self.responses.insert(id, Ok(summary)).is_none(), "fetch should get exactly one response");
            }
            Effect::Reject { id, rejection } => {
                assert!(
                    self.responses.insert(id, Err(rejection.code)).is_none(),
                    "fetch should get exactly one response"
                );
            }
            Effect::ReadForSubscription { .. } => self.pending_reads.push_back(effect),
            Effect::Deliver { records, index, .. } => {
                let bytes = self.delivered.last().map_or(0, |(_, _, total)| *total);
                self.delivered.push((index as u64, records, bytes));
            }
            Effect::NotifyRemoval { partition, rejection, .. } => {
                self.removed_partitions.push((partition.partition, rejection.code))
            }
        }
    }

    fn summarize(&self, fetch: &api::Fetch) -> ReadSummary {
        let mut summary = ReadSummary::default();
        for request in &fetch.partitions {
            match classify_position(request, ModelView(&self.partitions, &self.snapshot_count).snapshot(request)) {
                ReaderPosition::Rejected(_) => summary.has_rejection = true,
                ReaderPosition::AtEnd(snapshot) | ReaderPosition::Ahead(snapshot) => summary.snapshots.push(snapshot),
                ReaderPosition::Behind(snapshot) => {
                    summary.snapshots.push(snapshot);
                    for (start, end, bytes) in self.partitions[request.partition as usize].batches_from(request.offset)
                    {
                        summary.records += end - start;
                        summary.bytes += bytes;
                    }
                }
            }
        }
        summary
    }

    /// Completes the oldest pending read of a subscription.
    fn complete_read(&mut self) {
        let Some(Effect::ReadForSubscription { subscription, index, partition, records, bytes, .. }) =
            self.pending_reads.pop_front()
        else {
            return;
        };

        let model = &self.partitions[partition.partition as usize];
        let outcome = if model.leader_moved {
            ReadOutcome::Rejected(Refused::new(Code::NotLeader, "moved"))
        } else {
            let mut record_count = 0;
            let mut size = 0;
            let mut too_large = None;
            for (start, end, len) in model.batches_from(partition.offset) {
                if record_count == records {
                    break;
                }
                if size + len > bytes {
                    too_large = (size == 0).then_some(len);
                    break;
                }
                size += len;
                record_count = (record_count + end - start).min(records);
            }
            match too_large {
                Some(bytes) => ReadOutcome::TooLarge { bytes },
                None if record_count == 0 => ReadOutcome::Empty,
                None => ReadOutcome::Batches { records: record_count, bytes: size },
            }
        };

        self.submit(Input::SubscriptionReadCompleted { subscription, index, outcome });
    }

    fn advance_time(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        while self.machine.next_deadline().is_some_and(|at| at <= self.now) {
            self.submit(Input::Deadline);
        }
    }

    /// Asserts that no pending fetch has enough data, an expired deadline or a rejected partition, and that no waiter
    /// has leaked.
    fn assert_invariants(&self) {
        let mut waiters = 0;
        for (id, (fetch, deadline)) in &self.fetches {
            let summary = self.summarize(fetch);
            let has_enough = summary.bytes >= u64::from(fetch.bytes_min.max(1))
                && summary.records >= u64::from(fetch.records_min.max(1));
            match self.responses.get(id) {
                Some(_) => assert!(!self.machine.fetches.contains_key(id)),
                None => {
                    assert!(!has_enough, "fetch {id} is still parked despite enough data: {summary:?}");
                    assert!(self.now < *deadline, "fetch {id} is still parked after its deadline");
                    assert!(!summary.has_rejection, "fetch {id} is still parked despite a rejected partition");
                    waiters += fetch.partitions.len();
                }
            }
        }

        let parked: usize = self.partitions.iter().map(|model| model.waiters.len()).sum();
        assert_eq!(parked, self.machine.parked_waiters().len(), "partitions and session should have the same waiters");
        assert!(self.machine.subscriptions.is_empty() && parked == waiters || !self.machine.subscriptions.is_empty());
    }
}

#[derive(Clone, Debug)]
enum Step {
    Append { partition: usize, records: u64, bytes: u64 },
    Fetch { wait: u32, bytes_min: u32, records_min: u32, partitions: u32, lag: u64 },
    Sleep(u64),
    MoveLeader(usize),
    StreamClosed,
}

const PARTITIONS: usize = 5;

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => (0..PARTITIONS, 1..20_u64, 1..400_u64)
            .prop_map(|(partition, records, bytes)| Step::Append { partition, records, bytes }),
        3 => (0..200_u32, 0..2000_u32, 0..60_u32, 1..=u32::try_from(PARTITIONS).unwrap(), 0..30_u64).prop_map(
            |(wait, bytes_min, records_min, partitions, lag)| {
                Step::Fetch { wait, bytes_min, records_min, partitions, lag }
            }
        ),
        2 => (1..60_u64).prop_map(Step::Sleep),
        1 => (0..PARTITIONS).prop_map(Step::MoveLeader),
        1 => Just(Step::StreamClosed),
    ];
    prop::collection::vec(step, 1..80)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 512, ..Default::default() })]

    #[test]
    fn long_polling_fetch_completes_as_soon_as_enough_data_is_available_and_not_before(steps in steps()) {
        let mut harness = Harness::new(PARTITIONS);
        let mut id = 0;

        for step in steps {
            let mut may_complete_early = false;
            match step {
                Step::Append { partition, records, bytes } => {
                    harness.append(partition, records, bytes);
                    harness.run_until_idle();
                }
                Step::Fetch { wait, bytes_min, records_min, partitions, lag } => {
                    id += 1;
                    may_complete_early = wait == 0;
                    let partitions = (0..partitions)
                        .map(|p| fetch_partition(p, harness.partitions[p as usize].high_watermark().saturating_sub(lag)))
                        .collect();
                    let fetch = api::Fetch { wait_ms_max: wait, bytes_min, records_min, ..api::Fetch::default() };
                    harness.fetch(id, api::Fetch { partitions, ..fetch });
                }
                Step::Sleep(ms) => {
                    harness.advance_time(ms);
                    may_complete_early = true;
                }
                Step::MoveLeader(partition) => {
                    harness.move_leader(partition);
                    harness.run_until_idle();
                    may_complete_early = true;
                }
                Step::StreamClosed => {
                    harness.submit(Input::StreamClosed { stream_id: 1 });
                    may_complete_early = true;
                }
            }

            harness.assert_invariants();
            let completed: Vec<u64> =
                harness.fetches.keys().filter(|id| harness.responses.contains_key(id)).copied().collect();
            for id in completed {
                let (fetch, _) = harness.fetches.remove(&id).unwrap();
                let summary = harness.responses[&id].as_ref().unwrap();
                let enough = summary.bytes >= u64::from(fetch.bytes_min.max(1))
                    && summary.records >= u64::from(fetch.records_min.max(1));
                prop_assert!(enough || may_complete_early || summary.has_rejection, "fetch {} completed early with {:?}", id, summary);
            }
        }

        harness.advance_time(60_000);
        prop_assert!(harness.machine.fetches.is_empty() && harness.machine.parked_waiters().is_empty());
        prop_assert_eq!(harness.machine.partition_count, 0);
        prop_assert_eq!(harness.machine.next_deadline(), None);
    }

    #[test]
    fn subscription_delivers_each_record_once_in_order_without_exceeding_flow_control_credit(
        appends in prop::collection::vec((0..3_usize, 1..30_u64, 1..500_u64), 1..40),
        grants in prop::collection::vec((1..40_u32, 400..3000_u32), 1..60),
        cold: bool,
    ) {
        let mut harness = Harness::new(3);
        let partitions = (0..3).map(|p| fetch_partition(p, 0)).collect();
        let subscribe = api::Subscribe { partitions, ..api::Subscribe::default() };
        harness.submit(Input::Subscribe { stream_id: 4, id: 1, subscribe });
        prop_assert!(harness.pending_reads.is_empty(), "no read should start without credit");

        let mut granted = 0_u64;
        let mut delivered = 0_u64;
        let total: u64 = appends.iter().map(|(_, records, _)| records).sum();
        let rounds = appends.len().max(grants.len());
        for i in 0..rounds {
            if let Some((partition, records, bytes)) = appends.get(i) {
                harness.append(*partition, *records, *bytes);
                harness.run_until_idle();
            }
            if let Some((records, bytes)) = grants.get(i) {
                granted += u64::from(*records);
                harness.submit(Input::Grant { stream_id: 4, records: *records, bytes: *bytes });
            }

            while !harness.pending_reads.is_empty() {
                harness.complete_read();
                if cold {
                    break;
                }
            }
            delivered += harness.delivered.drain(..).map(|(_, records, _)| records).sum::<u64>();
            prop_assert!(delivered <= granted);
        }

        // With unlimited credit, the remaining records are delivered too.
        harness.submit(Input::Grant { stream_id: 4, records: u32::MAX, bytes: u32::MAX });
        while !harness.pending_reads.is_empty() {
            harness.complete_read();
            harness.submit(Input::Written { stream_id: 4, bytes: u64::MAX });
        }
        delivered += harness.delivered.drain(..).map(|(_, records, _)| records).sum::<u64>();
        prop_assert_eq!(delivered, total);

        harness.submit(Input::Unsubscribe { stream_id: 4, partitions: Vec::new() });
        prop_assert!(harness.machine.subscriptions.is_empty() && harness.machine.parked_waiters().is_empty());
        prop_assert_eq!(harness.machine.partition_count, 0);
    }
}

fn long_poll(bytes_min: u32, partitions: u32) -> api::Fetch {
    let partitions = (0..partitions).map(|p| fetch_partition(p, 0)).collect();
    api::Fetch { wait_ms_max: 30_000, bytes_min, partitions, ..api::Fetch::default() }
}

#[test]
fn appending_one_record_completes_all_fetches_that_are_waiting_for_any_data() {
    let mut harness = Harness::new(12);
    for id in 0..100 {
        harness.fetch(id, long_poll(1, 12));
    }
    assert_eq!(harness.machine.parked_waiters().len(), 1200);

    harness.append(3, 1, 70);
    harness.run_until_idle();
    assert_eq!(harness.responses.len(), 100);
    assert!(harness.machine.parked_waiters().is_empty(), "waiters at the other partitions should be unparked");
}

#[test]
fn fetch_with_large_min_bytes_is_not_woken_by_every_append() {
    let mut harness = Harness::new(100);
    harness.fetch(1, long_poll(1_000_000, 100));

    let mut appends = 0;
    while harness.responses.is_empty() {
        harness.append(appends % 100, 1, 100);
        harness.run_until_idle();
        appends += 1;
    }

    assert_eq!(appends, 10_000, "fetch should complete exactly at bytes_min");
    // 2n·log2(R/n) = 200 · 13.3; plus the initial parks and the small final rounds.
    assert!(harness.park_count < 4_000, "{} parks", harness.park_count);
}

#[test]
fn fetch_returns_available_data_at_deadline() {
    let mut harness = Harness::new(2);
    harness.fetch(1, long_poll(1000, 2));

    harness.append(1, 2, 300);
    harness.run_until_idle();
    harness.advance_time(29_999);
    assert!(harness.responses.is_empty());

    harness.advance_time(1);
    let summary = harness.responses[&1].as_ref().unwrap();
    assert_eq!((summary.records, summary.bytes), (2, 300));
}

#[test]
fn fetch_is_accepted_or_rejected_according_to_its_offset_and_replica_role_and_readiness() {
    let leader = PartitionSnapshot {
        log_start: 10,
        high_watermark: 20,
        readable_end: 20,
        cumulative_bytes: 0,
        epoch: 3,
        is_leader: true,
        ready: true,
        leader: Some(NodeId(1)),
    };

    let classify = |offset, snapshot: PartitionSnapshot, from_follower| {
        let request = FetchPartition { from_follower, ..fetch_partition(0, offset) };
        match classify_position(&request, Ok(snapshot)) {
            ReaderPosition::Rejected(rejection) => format!("{:?}", rejection.code),
            ReaderPosition::Behind(_) => "behind".into(),
            ReaderPosition::AtEnd(_) => "at end".into(),
            ReaderPosition::Ahead(_) => "ahead".into(),
        }
    };

    let follower = PartitionSnapshot { is_leader: false, ..leader };
    let unready_leader = PartitionSnapshot { ready: false, ..leader };
    let reopened = PartitionSnapshot { ready: false, ..follower };

    let table: Vec<_> = [9, 10, 19, 20, 21]
        .into_iter()
        .map(|offset| {
            [
                classify(offset, leader, false),
                classify(offset, follower, false),
                classify(offset, follower, true),
                classify(offset, unready_leader, false),
                classify(offset, reopened, true),
            ]
        })
        .collect();

    assert_eq!(
        table,
        [
            ["OffsetOutOfRange", "NotLeader", "OffsetOutOfRange", "NotReady", "NotReady"],
            ["behind", "NotLeader", "behind", "NotReady", "NotReady"],
            ["behind", "NotLeader", "behind", "NotReady", "NotReady"],
            ["at end", "NotLeader", "at end", "NotReady", "NotReady"],
            ["NotReady", "NotLeader", "ahead", "NotReady", "NotReady"],
        ]
    );
}

#[test]
fn subscription_drops_only_the_partition_whose_leader_changed() {
    let mut harness = Harness::new(2);
    let subscribe = api::Subscribe {
        partitions: vec![fetch_partition(0, 0), fetch_partition(1, 0)],
        records: 100,
        bytes: 10_000,
        filter: String::new(),
        accepts_gaps: false,
    };
    harness.submit(Input::Subscribe { stream_id: 9, id: 1, subscribe });

    harness.move_leader(0);
    harness.run_until_idle();
    assert_eq!(harness.removed_partitions, [(0, Code::NotLeader)]);

    harness.append(1, 3, 30);
    harness.run_until_idle();
    harness.complete_read();
    assert_eq!(harness.delivered.len(), 1);
}

#[test]
fn fetch_naming_too_many_partitions_is_rejected_and_next_fetch_succeeds() {
    let mut harness = Harness::new(1);
    let oversized =
        api::Fetch { partitions: vec![fetch_partition(0, 0); 10_001], wait_ms_max: 1000, ..api::Fetch::default() };
    harness.fetch(1, oversized);
    assert_eq!(harness.responses[&1], Err(Code::Overloaded));

    harness.fetches.remove(&1);
    harness.fetch(2, long_poll(1, 1));
    harness.append(0, 1, 10);
    harness.run_until_idle();
    assert!(harness.responses[&2].is_ok());
}

#[test]
fn graceful_shutdown_rejects_both_waiting_and_new_fetch_requests() {
    let mut harness = Harness::new(1);
    harness.fetch(1, long_poll(1, 1));
    harness.submit(Input::Drain);
    harness.fetch(2, long_poll(1, 1));
    assert_eq!(harness.responses[&1], Err(Code::ShuttingDown));
    assert_eq!(harness.responses[&2], Err(Code::ShuttingDown));
    assert!(harness.machine.parked_waiters().is_empty() && harness.machine.next_deadline().is_none());
}

#[test]
fn fetch_already_reading_when_shutdown_begins_returns_without_waiting_for_min_bytes() {
    let mut harness = Harness::new(1);
    harness.append(0, 1, 10);
    let fetch = long_poll(1_000, 1);
    harness.fetches.insert(1, (fetch.clone(), harness.now));

    // The fetch's read completes only after the drain.
    harness.inputs.extend([Input::Fetch { stream_id: 1, id: 1, fetch }, Input::Drain]);
    harness.run_until_idle();

    assert!(matches!(harness.responses[&1], Ok(ReadSummary { bytes: 10, .. })), "{:?}", harness.responses);
    assert!(harness.machine.parked_waiters().is_empty() && harness.machine.next_deadline().is_none());
}

/// A slow subscriber returns credit in portions that are each enough for a small batch, but not for a large one.
#[test]
fn subscription_does_not_starve_partition_with_large_batches_in_favor_of_small_batches() {
    const BYTES: [u64; 2] = [900_000, 100_000];
    let mut harness = Harness::new(2);
    for _ in 0..400 {
        (0..2).for_each(|partition| harness.append(partition, 1, BYTES[partition]));
    }

    let partitions = vec![fetch_partition(1, 0), fetch_partition(0, 0)];
    harness.submit(Input::Subscribe {
        stream_id: 1,
        id: 1,
        subscribe: api::Subscribe {
            partitions,
            records: 1_000,
            bytes: 1_000_000,
            filter: String::new(),
            accepts_gaps: false,
        },
    });

    let mut unhandled = VecDeque::new();
    let mut handled = [0, 0];
    let mut freed_bytes = 0;
    for _ in 0..400 {
        while !harness.pending_reads.is_empty() {
            harness.complete_read();
            for (index, records, _) in std::mem::take(&mut harness.delivered) {
                let partition = 1 - usize::try_from(index).unwrap();
                unhandled.extend((0..records).map(|_| partition));
                harness.submit(Input::Written { stream_id: 1, bytes: records * BYTES[partition] });
            }
        }

        if let Some(partition) = unhandled.pop_front() {
            handled[partition] += 1;
            freed_bytes += BYTES[partition];
        }
        if freed_bytes >= 250_000 || unhandled.is_empty() {
            harness.submit(Input::Grant { stream_id: 1, records: 10, bytes: u32::try_from(freed_bytes).unwrap() });
            freed_bytes = 0;
        }
    }

    assert!(handled.iter().all(|batches| *batches >= 20), "{handled:?}");
}
