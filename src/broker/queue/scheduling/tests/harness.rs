//! One partition with a schedule, on which tests run passes by hand.

use super::super::{
    plan,
    select::{PassLimits, Retention, ScheduleView, Selection},
};
use crate::{
    partition::{
        ServedBatch,
        machine::{self, PartitionMachine, Reply, Trim},
    },
    queue::machine::{
        AttachQueue, QueueCursor, RangeUpdate, RecordChange, ScheduleIndex, UpdateRecords,
        schedule::{ZoneChange, rewrite_scheduled},
        upgrade_queues,
    },
};
use highwater_protocol::{
    batch::{self, Batch, Builder, Compression, Record, RecordHeader},
    types::{QueueMode, QueueSpec, SCHEDULE_HEADER},
};
use highwater_raft::machine::{Command, EntryContext, Machine};
use std::collections::BTreeMap;

pub(super) const QUEUE: u64 = 7;

/// One write of a pass.
#[derive(Clone, Debug)]
pub(super) enum Write {
    Command(Command),
    /// A change of the leader's own index, before the upgrade.
    Local(ZoneChange),
}

pub(super) struct Schedule {
    pub(super) machine: PartitionMachine,
    pub(super) local_index: ScheduleIndex,
    pub(super) now_ms: u64,
    pub(super) limits: PassLimits,
    log: BTreeMap<u64, ServedBatch>,
    pub(super) bytes_read: usize,
    pub(super) bytes_rewritten: usize,
}

impl Schedule {
    /// Returns an empty schedule whose queues are not upgraded.
    pub(super) fn before_upgrade(limits: PassLimits) -> Self {
        let mut schedule = Self {
            machine: PartitionMachine::default(),
            local_index: ScheduleIndex::default(),
            now_ms: 1_000,
            limits,
            log: BTreeMap::new(),
            bytes_read: 0,
            bytes_rewritten: 0,
        };
        let spec = QueueSpec { id: QUEUE, mode: QueueMode::Schedule, ..QueueSpec::default() };
        schedule.apply(&AttachQueue::from(&spec).command());
        schedule
    }

    pub(super) fn new(limits: PassLimits) -> Self {
        let mut schedule = Self::before_upgrade(limits);
        schedule.apply(&upgrade_queues());
        schedule
    }

    pub(super) fn cursor(&self) -> &QueueCursor {
        &self.machine.queues()[&QUEUE]
    }

    pub(super) fn index(&self) -> &ScheduleIndex {
        if self.machine.queue_state().is_upgraded() { self.cursor().schedule_index() } else { &self.local_index }
    }

    pub(super) fn unsettled(&self) -> u64 {
        self.cursor().unsettled_count(self.machine.next_offset())
    }

    pub(super) fn apply(&mut self, command: &Command) -> Reply {
        let reply = self.machine.apply(EntryContext { index: 1, term: 1, stamp_ms: self.now_ms }, command, &mut vec![]);
        if let Reply::Produced { base_offset, records, max_timestamp, .. } = reply {
            let (prefix, rest) = batch::patch_offset_and_epoch(&command.body, base_offset, 1);
            let end_offset = base_offset + u64::from(records);
            self.log.insert(
                base_offset,
                ServedBatch { base_offset, end_offset, max_timestamp, appended_ms: 0, prefix, rest },
            );
        }
        assert!(!matches!(reply, Reply::Rejected(_)), "{reply:?}");
        reply
    }

    /// Produces one batch of records, each with a due time and a value size. A record's timestamp is its id.
    pub(super) fn produce(&mut self, compression: Compression, records: impl IntoIterator<Item = (u64, usize)>) {
        let mut builder = Builder::new(compression);
        for (id, (due_ms, bytes)) in (self.machine.next_offset().cast_signed()..).zip(records) {
            let headers = [RecordHeader::new(SCHEDULE_HEADER, due_ms.to_string())];
            builder.push(id, None, Some(&vec![b'v'; bytes]), &headers).unwrap();
        }
        self.apply(&machine::produce(builder.build().unwrap().into_bytes()));
    }

    /// Returns the number of records that the change applied to.
    pub(super) fn change(&mut self, first: u64, end: u64, change: RecordChange) -> u64 {
        let update = UpdateRecords { queue: QUEUE, updates: vec![RangeUpdate { first, end, change }] };
        match self.apply(&update.command()) {
            Reply::RecordsUpdated { records, .. } => records,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn cancel(&mut self, id: u64) -> bool {
        self.change(id, id + 1, RecordChange::Cancel) == 1
    }

    /// Removes the records that retention may remove.
    pub(super) fn trim(&mut self) {
        let offset = self.cursor().start();
        self.apply(&Trim { offset }.command());
        self.log.retain(|_, batch| batch.end_offset > offset);
    }

    fn batches(&self, first: u64, end: u64) -> impl Iterator<Item = &ServedBatch> {
        let (from, _) = self.log.range(..=first).next_back().unwrap();
        self.log.range(*from..end).map(|(_, batch)| batch)
    }

    /// Returns the records at the offsets `first .. end`.
    pub(super) fn records(&self, first: u64, end: u64) -> Vec<Record> {
        let decode =
            |it: &ServedBatch| Batch::trusted([&it.prefix[..], &it.rest[..]].concat().into()).unwrap().records();
        let records = self.batches(first, end).flat_map(decode).map(Result::unwrap);
        records.filter(|record| (first..end).contains(&record.offset)).collect()
    }

    /// Settles the pending records, and returns their ids in order.
    pub(super) fn forward(&mut self) -> Vec<u64> {
        let pending: Vec<_> = self.cursor().pending_forwards().map(|range| (range.first, range.end)).collect();
        let mut ids = BTreeMap::new();
        for (first, end) in &pending {
            let missing: Vec<_> = self.batches(*first, *end).filter(|it| !ids.contains_key(&it.base_offset)).collect();
            for batch in missing {
                let records = self.records(batch.base_offset, batch.end_offset);
                ids.extend(records.iter().map(|record| (record.offset, record.timestamp.unsigned_abs())));
            }
            self.change(*first, *end, RecordChange::Forwarded);
        }
        pending.into_iter().flat_map(|(first, end)| first..end).map(|offset| ids[&offset]).collect()
    }

    /// Selects for a pass: for due records, or with `retention` for records that hold it back.
    pub(super) fn select(&self, retention: Option<Retention>) -> Selection {
        let view = ScheduleView {
            index: self.index(),
            cursor: self.cursor(),
            high_watermark: self.machine.next_offset(),
            readable_from: 0,
            now_ms: self.now_ms,
            can_rewrite: self.machine.queue_state().is_upgraded(),
            limits: self.limits,
        };
        retention.map_or_else(|| view.select_due(), |retention| view.select_pinning(retention))
    }

    /// Plans a pass, and returns its writes.
    pub(super) fn plan(&mut self, retention: Option<Retention>) -> Vec<Write> {
        let selection = self.select(retention);
        if selection.sources.is_empty() {
            return Vec::new();
        }

        let mut batches = Vec::new();
        for source in &selection.sources {
            let mut read: Vec<_> = source.outstanding.iter().flat_map(|it| self.batches(it.0, it.1)).collect();
            read.dedup_by_key(|batch| batch.base_offset);
            batches.push(read.into_iter().cloned().collect::<Vec<_>>());
        }
        self.bytes_read += batches.iter().flatten().map(ServedBatch::bytes_len).sum::<usize>();
        let plan = plan::plan(QUEUE, &selection, batches, self.limits);
        self.bytes_rewritten += plan.copies.iter().map(|batch| batch.bytes().len()).sum::<usize>();

        let purge = |(first, end)| RangeUpdate { first, end, change: RecordChange::Purge };
        let purges =
            plan.unreadable.into_iter().map(|range| UpdateRecords { queue: QUEUE, updates: vec![purge(range)] });
        let mut writes: Vec<_> = purges.map(|purge| Write::Command(purge.command())).collect();
        for update in plan.updates {
            if self.machine.queue_state().is_upgraded() {
                writes.push(Write::Command(update.command()));
            } else {
                writes.push(Write::Command(plan::to_rejections(&update).command()));
                writes.extend(update.zones.map(Write::Local));
            }
        }
        writes.extend(plan.copies.into_iter().map(|batch| Write::Command(rewrite_scheduled(batch))));
        writes
    }

    pub(super) fn write(&mut self, write: &Write) {
        match write {
            Write::Command(command) => drop(self.apply(command)),
            Write::Local(change) => self.local_index.change_zones(change),
        }
    }

    /// Runs passes until there is nothing left to do, and returns the ids of the records that they delivered.
    pub(super) fn run(&mut self, retention: Option<Retention>) -> Vec<u64> {
        let mut delivered = self.forward();
        for _ in 0..10_000 {
            let writes = self.plan(retention);
            if writes.is_empty() {
                return delivered;
            }
            writes.iter().for_each(|write| self.write(write));
            delivered.extend(self.forward());
        }
        panic!("the passes do not end");
    }
}
