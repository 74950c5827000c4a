//! Compares the index with a map of the waiting records, under interrupted passes, stale commands and cancellations.

use super::{
    super::select::{PassLimits, Retention},
    harness::{Schedule, Write},
};
use crate::{partition::machine::PartitionMachine, queue::machine::upgrade_queues};
use highwater_protocol::batch::Compression;
use highwater_raft::machine::{Command, Machine};
use proptest::{prelude::*, sample::Index};
use std::collections::BTreeMap;

const LIMITS: PassLimits = PassLimits { cost: 70_000, unindexed_records: 9, pending: 12, runs_per_command: 2 };

#[derive(Clone, Debug)]
enum Step {
    /// Produces records, each with a delay and a size.
    Produce(Vec<(u64, usize)>),
    Wait(u64),
    /// Runs a pass. A cancellation may overtake its writes, and the leader may be lost after some of them.
    Pass {
        for_retention: bool,
        cancel: Option<Index>,
        lost_after: Option<Index>,
    },
    /// Applies a command again, or applies one whose outcome its leader never learnt.
    Repeat(Index),
    Cancel(Index),
    Forward,
    Trim,
    Restart,
    Upgrade,
}

fn step() -> impl Strategy<Value = Step> {
    let delay = prop_oneof![0..4_u64, 0..40_u64, Just(500)].prop_map(|steps| steps * 100);
    let record = (delay, prop::sample::select(vec![0, 10, 9_000, 30_000]));
    let sometimes = || prop::option::weighted(0.25, any::<Index>());
    prop_oneof![
        5 => prop::collection::vec(record, 1..12).prop_map(Step::Produce),
        3 => (0..12_u64).prop_map(|steps| Step::Wait(steps * 100)),
        9 => (prop::bool::weighted(0.3), sometimes(), sometimes())
            .prop_map(|(for_retention, cancel, lost_after)| Step::Pass { for_retention, cancel, lost_after }),
        2 => any::<Index>().prop_map(Step::Repeat),
        3 => any::<Index>().prop_map(Step::Cancel),
        3 => Just(Step::Forward),
        1 => Just(Step::Trim),
        1 => Just(Step::Restart),
        1 => Just(Step::Upgrade),
    ]
}

struct Model {
    schedule: Schedule,
    ids: Vec<u64>,
    /// The due time of each record that is neither pending, delivered nor cancelled.
    waiting: BTreeMap<u64, u64>,
    /// The ids of the pending records, in order.
    pending: Vec<u64>,
    cancelled: u64,
    proposed: Vec<Command>,
    /// Whether the current pass may give up the order: it cannot rewrite, and leaves work for the next one.
    may_overtake: bool,
}

impl Model {
    fn cancel(&mut self, which: Index) {
        if !self.ids.is_empty() {
            let id = *which.get(&self.ids);
            let was_waiting = self.waiting.remove(&id).is_some();
            assert_eq!(self.schedule.cancel(id), was_waiting, "cancelling {id}");
            self.cancelled += u64::from(was_waiting);
        }
    }

    /// Applies a write, and checks the records that it made pending.
    fn write(&mut self, write: &Write) {
        let indexed_end = self.schedule.index().indexed_end();
        let ordinal = self.schedule.cursor().counts().next_dead_letter_ordinal;
        self.schedule.write(write);

        let ranges = self.schedule.cursor().pending_forwards_from(ordinal);
        for record in ranges.flat_map(|range| self.schedule.records(range.first, range.end)) {
            let id = record.timestamp.unsigned_abs();
            let due_ms = self.waiting.remove(&id).unwrap_or_else(|| panic!("{id} was delivered or cancelled before"));
            assert!(due_ms <= self.schedule.now_ms, "{id} is early");

            let is_overtaken = |(other, other_ms): &(&u64, &u64)| {
                (**other_ms, **other) < (due_ms, id) && (**other_ms == due_ms || **other < indexed_end)
            };
            let overtaken = self.waiting.iter().find(is_overtaken).filter(|_| !self.may_overtake);
            assert_eq!(overtaken, None, "overtaken by {id}, which is due at {due_ms}");
            self.pending.push(id);
        }
    }

    /// Returns whether the pass had anything to do.
    fn pass(&mut self, for_retention: bool, cancel: Option<Index>, lost_after: Option<Index>) -> bool {
        self.may_overtake = !self.schedule.machine.queue_state().is_upgraded() && self.schedule.select(None).is_partial;
        let writes = self.schedule.plan(for_retention.then_some(Retention { ms: Some(100), bytes: None }));
        cancel.into_iter().for_each(|which| self.cancel(which));

        let applied = lost_after.map_or(writes.len(), |at| at.index(writes.len() + 1));
        writes[..applied].iter().for_each(|write| self.write(write));
        for write in writes.iter().take(applied + 1) {
            // Commands of the old release have no revision, so they cannot be told from current ones. They only ever
            // mark records that are due.
            if let (Write::Command(command), true) = (write, self.schedule.machine.queue_state().is_upgraded()) {
                self.proposed.push(command.clone());
            }
        }
        !writes.is_empty()
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Produce(records) => {
                let records = records.into_iter().map(|(delay_ms, bytes)| (self.schedule.now_ms + delay_ms, bytes));
                let records: Vec<_> = records.collect();
                for (id, (due_ms, _)) in (self.schedule.machine.next_offset()..).zip(&records) {
                    self.ids.push(id);
                    self.waiting.insert(id, *due_ms);
                }
                self.schedule.produce(Compression::None, records);
            }
            Step::Wait(ms) => self.schedule.now_ms += ms,
            Step::Pass { for_retention, cancel, lost_after } => _ = self.pass(for_retention, cancel, lost_after),
            Step::Repeat(_) if self.proposed.is_empty() => {}
            Step::Repeat(which) => {
                let recent = &self.proposed[self.proposed.len().saturating_sub(6)..];
                self.write(&Write::Command(which.get(recent).clone()));
            }
            Step::Cancel(which) => self.cancel(which),
            Step::Forward => assert_eq!(self.schedule.forward(), std::mem::take(&mut self.pending)),
            Step::Trim => self.schedule.trim(),
            Step::Restart => {
                let mut restored = PartitionMachine::default();
                restored.restore(&self.schedule.machine.checkpoint()).unwrap();
                assert_eq!(restored, self.schedule.machine);
                (self.schedule.machine, self.schedule.local_index) = (restored, Default::default());
            }
            Step::Upgrade => _ = self.schedule.apply(&upgrade_queues()),
        }

        assert_eq!(self.schedule.unsettled(), (self.waiting.len() + self.pending.len()) as u64);
        assert_eq!(self.schedule.cursor().counts().purged, self.cancelled);
        assert!(
            self.schedule.machine.queue_state().is_upgraded() || self.schedule.cursor().schedule_index().is_empty()
        );
    }

    /// Runs passes until none is needed, and checks that no due record is left.
    fn drain(&mut self) {
        self.step(Step::Forward);
        for passes in 0.. {
            assert!(passes < 2_000, "the passes do not end");
            if !self.pass(false, None, None) {
                break;
            }
            self.step(Step::Forward);
        }
        assert_eq!(self.waiting.iter().find(|(_, due_ms)| **due_ms <= self.schedule.now_ms), None);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(cases()) })]

    #[test]
    fn schedule_delivers_each_uncancelled_record_once_in_order_and_never_early(
        is_upgraded in prop::bool::weighted(0.7),
        steps in prop::collection::vec(step(), 20..120),
    ) {
        let schedule = if is_upgraded { Schedule::new(LIMITS) } else { Schedule::before_upgrade(LIMITS) };
        let mut model = Model {
            schedule,
            ids: vec![],
            waiting: BTreeMap::new(),
            pending: vec![],
            cancelled: 0,
            proposed: vec![],
            may_overtake: false,
        };
        steps.into_iter().for_each(|step| model.step(step));

        model.drain();
        model.step(Step::Wait(100_000));
        model.drain();
        let index = model.schedule.index();
        prop_assert!(index.zones().is_empty() && index.rewritten().is_empty());
        prop_assert_eq!(model.schedule.cursor().start(), model.schedule.machine.next_offset());
    }
}

fn cases() -> u32 {
    highwater_raft::testing::search::size(40, 3_000).try_into().unwrap()
}
