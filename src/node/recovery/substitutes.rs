//! The commands that take the place of lost entries in a partition that cannot open without them. They need feature
//! level 4.
//!
//! **Invariants**
//! - No offset goes to another record. The later records keep their offsets if the lost ones can be counted, and
//!   otherwise move above all offsets that were in use.
//! - Records that compaction or the bucket has a copy of are read from there, so only their total is counted.
//!   If that does not cover all of them, the bucket's batches [return to the log](archived_batches).
//! - A transaction that has lost its marker gets its coordinator's outcome. If that is lost too, its records are
//!   reported as given up, and never get the outcome of another transaction.

use super::{
    archived_batches::{self, Recovered},
    lost_records::replacing_entry,
    outcomes,
    replay::{Replay, for_each_entry},
};
use crate::startup::Startup;
use highwater_broker::{
    partition::machine::{
        self, CommandRejection, MirrorRole, MirrorStep, PartitionMachine, Precondition, RecordsLost, Reply,
        TransactionStep, archive::Object,
    },
    peer::recovery::Outcome,
    queue::machine::{RangeUpdate, RecordChange, UpdateRecords},
    transaction::machine::{Marker, Ticket},
};
use highwater_protocol::{
    batch::{Batch, patch_offset_and_epoch},
    types::{ProducerId, TransactionOutcome, TransactionalProducer},
};
use highwater_raft::{
    log::{self, Damage, Entry},
    machine::{Command, decode},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
};
use tokio::time::Instant;

/// The number of offsets that are skipped if the last one in use is unknown: more than the WAL's files hold records.
const SKIPPED_OFFSETS: u64 = 1_000_000_000;
/// The transactional id of a transaction that has lost its ticket. Batches and markers do not name theirs.
const UNKNOWN_ID: &str = "__lost";

/// How far substitutes rely on the bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BucketUse {
    Never,
    /// Readers may be sent to objects, but nothing is downloaded now.
    ObjectsOnly,
    /// Batches that are not downloaded by this time count as lost.
    Until(Instant),
    /// An unavailable bucket is an error.
    Required,
}

/// Where the records of lost entries are served from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OtherCopy {
    /// The output of compaction, unless they are deleted.
    Compacted,
    Archived,
}

/// The substitutes of a partition, ascending.
#[derive(Default)]
pub(super) struct Substitutes {
    pub(super) ranges: Vec<Substitute>,
    /// The objects whose records then leave the disks.
    pub(super) evicted: Vec<Object>,
}

/// What takes the place of one range of lost entries.
#[derive(Clone, Default)]
pub(super) struct Substitute {
    pub(super) entries: Range<u64>,
    pub(super) recovered: Recovered,
    /// The offsets that it takes after the recovered ones.
    pub(super) offsets: Range<u64>,
    /// Whether those are exactly the offsets of the lost records.
    pub(super) is_counted: bool,
    pub(super) copy: Option<OtherCopy>,
    /// The time of the last record before those. Retention relies on ascending times.
    stamp_ms: u64,
    /// The first offset of each transaction that is aborted because its outcome is unknown.
    pub(super) aborted_from: Vec<u64>,
    /// The markers that abort the transactions of a mirror's source.
    mirrored_markers: Vec<Batch>,
    /// The lost change of role, markers and tickets.
    transactions: Vec<Command>,
    /// The number of all markers that take an offset.
    markers: u64,
    /// The work queues that skip the offsets at once. They would otherwise visit each of them.
    queues: Vec<u64>,
}

impl Substitute {
    /// Returns the replacement for one of the entries.
    pub(super) fn entry(&self, log: &log::Group, index: u64) -> Entry {
        let position = index.checked_sub(self.proposals().start).and_then(|position| usize::try_from(position).ok());
        let recovered = position.and_then(|position| self.recovered.entries.get(position)).cloned();
        let (stamp_ms, mut commands) = recovered.unwrap_or((self.stamp_ms, Vec::new()));
        if index + 1 == self.entries.end {
            commands.extend(self.commands(log));
        }
        replacing_entry(log, index, stamp_ms, &commands)
    }

    /// Returns the entries that become proposals. The first entry of a log names its voters instead.
    fn proposals(&self) -> Range<u64> {
        self.entries.start.max(1).min(self.entries.end - 1)..self.entries.end
    }

    fn apply(&self, log: &log::Group, replay: &mut Replay<PartitionMachine>) {
        self.proposals().for_each(|index| replay.apply(&self.entry(log, index), |_, _, _| ()));
    }

    fn loses_records(&self) -> bool {
        self.copy.is_none() && !(self.is_counted && self.offsets.is_empty())
    }

    /// Returns the commands for the last of the entries.
    fn commands(&self, log: &log::Group) -> Vec<Command> {
        // Readers pass a gap only by a batch at its end.
        let count = self.offsets.end - self.offsets.start;
        let gap_marker = (self.markers == 0 && (1..=u32::MAX.into()).contains(&count)).then(|| self.offsets.end - 1);
        let next_offset = gap_marker.or(Some(self.offsets.end - self.markers));
        let lost = RecordsLost {
            last_index: log.last().map_or(0, |last| last.index),
            next_offset,
            is_archived: self.copy == Some(OtherCopy::Archived),
        };
        let gap_marker = gap_marker.map(|offset| machine::restore_batch(Batch::gap_marker(offset).into_bytes()));
        let skip = RangeUpdate { first: self.offsets.start, end: self.offsets.end, change: RecordChange::Skip };
        let queues = self.queues.iter().filter(|_| !self.is_counted && count > 0);
        let skips = queues.map(|queue| UpdateRecords { queue: *queue, updates: vec![skip.clone()] }.command());
        let mirrored = self.mirrored_markers.iter().zip(self.offsets.end - self.markers..).map(|(marker, offset)| {
            let (prefix, rest) = patch_offset_and_epoch(marker.bytes(), offset, 0);
            Command { kind: machine::MIRROR, body: [prefix, rest].concat().into() }
        });
        [lost.command()]
            .into_iter()
            .chain(gap_marker)
            .chain(mirrored)
            .chain(self.transactions.iter().cloned())
            .chain(skips)
            .collect()
    }
}

/// A replay of the partition in which the lost entries take as few offsets as possible.
struct Planner<'a> {
    node: &'a Startup,
    log: &'a log::Group,
    replay: Replay<PartitionMachine>,
    /// What each producer does after the first loss, with the index of the entry.
    steps: BTreeMap<ProducerId, Vec<(u64, TransactionStep)>>,
    /// The preconditions after the first loss, with the index of the entry.
    preconditions: Vec<(u64, Precondition)>,
    /// Whether the topic is a mirror now, so that its source supplies a lost end.
    is_mirror: bool,
    has_uncounted: bool,
    /// The transactions, by producer and number, whose marker may have been in an earlier range.
    deferred: BTreeSet<(ProducerId, u64)>,
    /// The number of offsets that the replay lacks at the entry of [`log::Group::offset_before_restart`].
    missing_offsets: Option<u64>,
    /// Whether an intact entry may take another number of offsets than it did before the loss.
    has_diverged: bool,
}

/// Returns the substitutes for the damage after a partition's newest checkpoint.
pub(super) async fn plan(
    node: &Startup,
    log: &log::Group,
    is_mirror: bool,
    bucket: BucketUse,
) -> io::Result<Substitutes> {
    if matches!(bucket, BucketUse::Until(_) | BucketUse::Required) {
        let without_downloads = plan_with(node, log, is_mirror, BucketUse::ObjectsOnly).await?;
        if !without_downloads.ranges.iter().any(Substitute::loses_records) {
            return Ok(without_downloads);
        }
    }
    plan_with(node, log, is_mirror, bucket).await
}

async fn plan_with(node: &Startup, log: &log::Group, is_mirror: bool, bucket: BucketUse) -> io::Result<Substitutes> {
    let mut replay = Replay::<PartitionMachine>::new(log.newest_checkpoint().await?)?;
    let mut damage = log.damage();
    damage.retain(|damage| damage.entries.end > damage.entries.start.max(replay.next));
    let Some(first) = damage.first() else { return Ok(Substitutes::default()) };
    for_each_entry(log, replay.next..first.entries.start, |entry| replay.apply(entry, |_, _, _| ())).await?;

    let intact_ends = damage.iter().skip(1).map(|next| next.entries.start).chain([u64::MAX]);
    let ranges: Vec<_> = damage.iter().zip(intact_ends).collect();
    let mut steps = BTreeMap::<_, Vec<_>>::new();
    let mut preconditions = Vec::new();
    for (damage, intact_end) in &ranges {
        let add_steps = |entry: &Entry| {
            let commands = decode(&entry.payload).map(|(_, commands)| commands).unwrap_or_default();
            preconditions.extend(commands.iter().find_map(Precondition::of).map(|first| (entry.index, first)));
            for (producer, step) in commands.iter().filter_map(TransactionStep::of) {
                steps.entry(producer).or_default().push((entry.index, step));
            }
        };
        for_each_entry(log, damage.entries.end..*intact_end, add_steps).await?;
    }

    let mut planner = Planner {
        node,
        log,
        replay,
        steps,
        preconditions,
        is_mirror,
        has_uncounted: false,
        deferred: BTreeSet::new(),
        missing_offsets: None,
        has_diverged: false,
    };
    let mut substitutes = Vec::new();
    for (damage, intact_end) in ranges {
        let recovered = planner.recover(damage, intact_end, bucket).await?;
        substitutes.push(planner.substitute(damage, intact_end, recovered).await);
        for_each_entry(log, damage.entries.end..intact_end, |entry| planner.apply_intact(entry)).await?;
    }

    // The log's own count of offsets overrules the bucket.
    let is_miscounted = !planner.has_uncounted && planner.missing_offsets.is_some_and(|missing| missing > 0);
    if is_miscounted && substitutes.iter().any(|substitute| substitute.recovered.is_complete) {
        return Box::pin(plan_with(node, log, is_mirror, BucketUse::ObjectsOnly)).await;
    }

    let mut undivided = substitutes.clone();
    planner.assign_offsets(&mut undivided, usize::MAX);
    planner.assign_offsets(&mut substitutes, 1);
    let with_copy = find_copy(log, undivided, bucket != BucketUse::Never).await?;
    Ok(with_copy.unwrap_or(Substitutes { ranges: substitutes, evicted: Vec::new() }))
}

/// Returns these substitutes if no reader needs the log's records up to the last of those that are counted.
async fn find_copy(
    log: &log::Group,
    mut ranges: Vec<Substitute>,
    uses_bucket: bool,
) -> io::Result<Option<Substitutes>> {
    let counted = ranges.iter().take_while(|substitute| substitute.is_counted).count();
    if ranges[..counted].iter().all(|substitute| substitute.offsets.is_empty()) {
        return Ok(None);
    }
    let mut replay = Replay::<PartitionMachine>::new(log.newest_checkpoint().await?)?;
    for substitute in &ranges {
        for_each_entry(log, replay.next..substitute.entries.start, |entry| replay.apply(entry, |_, _, _| ())).await?;
        substitute.apply(log, &mut replay);
    }
    for_each_entry(log, replay.next..u64::MAX, |entry| replay.apply(entry, |_, _, _| ())).await?;

    let (state, end) = (replay.state, ranges[counted - 1].offsets.end);
    let (copy, evicted) = if end <= state.compacted_end().max(state.log_start()) {
        (OtherCopy::Compacted, Vec::new())
    } else if uses_bucket && end <= state.archived_end() {
        let is_evicted = |object: &&Object| state.archive().local_start() < object.id.end && object.id.first <= end;
        (OtherCopy::Archived, state.archive().objects().iter().filter(is_evicted).copied().collect())
    } else {
        return Ok(None);
    };
    ranges[..counted].iter_mut().for_each(|substitute| substitute.copy = Some(copy));
    Ok(Some(Substitutes { ranges, evicted }))
}

impl Planner<'_> {
    async fn recover(&self, damage: &Damage, intact_end: u64, bucket: BucketUse) -> io::Result<Recovered> {
        // Entries in segments keep their batch index, and the bucket is searched by offset.
        if damage.offsets.is_some() || self.has_uncounted || self.has_diverged {
            return Ok(Recovered::default());
        }
        let lost = damage.entries.start.max(1)..damage.entries.end;
        let read = Box::pin(archived_batches::recover(self.node, self.log, &self.replay.state, lost, intact_end));
        match bucket {
            BucketUse::Never | BucketUse::ObjectsOnly => Ok(Recovered::default()),
            BucketUse::Until(deadline) => {
                let recovered = tokio::time::timeout_at(deadline, read).await.ok().and_then(Result::ok);
                Ok(recovered.unwrap_or(Recovered { is_unavailable: true, ..Recovered::default() }))
            }
            BucketUse::Required => read.await,
        }
    }

    /// Plans and applies the substitute for `damage`, after which the entries below `intact_end` are intact.
    async fn substitute(&mut self, damage: &Damage, intact_end: u64, recovered: Recovered) -> Substitute {
        let mut substitute = Substitute::default();
        let mut producers: BTreeSet<_> = self.steps.keys().copied().collect();
        producers.extend(self.replay.state.open_transactions().keys());
        for producer in producers {
            self.add_transactions(&mut substitute, producer, damage.entries.end..intact_end).await;
        }

        let start = self.replay.state.next_offset().max(recovered.offsets.end);
        // The first entry of a log has no records.
        let known_end = damage.offsets.as_ref().map(|offsets| offsets.end).or((damage.entries.end == 1).then_some(0));
        let known_end = known_end.or(recovered.is_complete.then_some(start));
        let mut following =
            self.preconditions.iter().filter(|(index, _)| *index >= damage.entries.end).map(|(_, next)| *next);
        let role = match (following.clone().next(), self.replay.state.mirror().role) {
            (Some(Precondition::Produced), MirrorRole::Mirror) => Some(MirrorRole::Primary),
            (Some(Precondition::Mirrored(_)), MirrorRole::Primary | MirrorRole::Draining) => Some(MirrorRole::Mirror),
            _ => None,
        };
        let known_end = known_end.or(match following.find(|next| *next != Precondition::RoleChange) {
            Some(Precondition::Restored(offset) | Precondition::Mirrored(offset)) => Some(offset.max(start)),
            None if self.is_mirror => Some(start),
            _ => None,
        });
        if known_end.is_some_and(|end| end < start + substitute.markers) {
            // The markers cannot have been in this range.
            substitute = Substitute::default();
        }
        let version = self.replay.state.mirror().version + 1;
        substitute.transactions.splice(..0, role.map(|role| MirrorStep::set_role(role, version, true).command()));
        self.has_uncounted |= known_end.is_none();
        substitute.entries = damage.entries.clone();
        substitute.stamp_ms =
            recovered.entries.last().map_or(self.replay.state.timestamp_ms(), |(stamp_ms, _)| *stamp_ms);
        substitute.recovered = recovered;
        substitute.offsets = start..known_end.unwrap_or(start + substitute.markers);
        substitute.is_counted = known_end.is_some();
        let upgraded = self.replay.state.queues().iter().filter(|(_, cursor)| cursor.is_upgraded());
        substitute.queues = upgraded.map(|(queue, _)| *queue).collect();

        substitute.apply(self.log, &mut self.replay);
        self.count_missing_offsets(damage.entries.end - 1);
        substitute
    }

    /// Adds the marker and the ticket that a producer has lost just before the entries `intact`.
    async fn add_transactions(&mut self, substitute: &mut Substitute, producer: ProducerId, intact: Range<u64>) {
        let steps = self.steps.get(&producer).into_iter().flatten().filter(|(index, _)| *index >= intact.start);
        let batch_epoch =
            steps.clone().next().filter(|(index, _)| *index < intact.end).and_then(|(_, step)| step.batch_epoch());
        let next = steps.copied().find(|(_, step)| step.number().is_some());
        let is_next_after_loss = intact.end < next.map_or(u64::MAX, |(index, _)| index);

        if let Some(open) = self.replay.state.open_transactions().get(&producer) {
            let Ticket { producer: TransactionalProducer { epoch, .. }, number } = open.ticket;
            if self.replay.state.mirror().role == MirrorRole::Mirror {
                let timestamp = self.replay.state.timestamp_ms().cast_signed();
                substitute.mirrored_markers.push(Batch::marker(producer, epoch, TransactionOutcome::Abort, timestamp));
                substitute.markers += 1;
                substitute.aborted_from.extend(open.first_offset);
                return;
            }
            // Its marker takes an offset only if it has records.
            self.has_diverged |= open.first_offset.is_none();
            if next.is_some_and(|(_, step)| step.number() <= Some(number)) {
                return;
            }
            if batch_epoch == Some(epoch) && is_next_after_loss {
                self.deferred.insert((producer, number));
                return;
            }

            // In Kafka's first protocol, the epoch does not tell the batches of two transactions apart.
            let is_ambiguous = |marker: Marker| marker.epoch == epoch && self.deferred.contains(&(producer, number));
            let marker = match outcomes::find(self.node, &open.ticket).await {
                Some(Outcome::Unfinished) if next.is_none() => return,
                Some(Outcome::Ended(marker)) if !is_ambiguous(marker) => marker,
                _ => {
                    substitute.aborted_from.extend(open.first_offset);
                    open.ticket.abort_marker()
                }
            };
            substitute.markers += u64::from(open.first_offset.is_some());
            substitute.transactions.push(machine::end_transaction(&marker, self.replay.state.timestamp_ms()));
        }

        match (batch_epoch, next.filter(|_| !is_next_after_loss)) {
            (Some(epoch), Some((_, TransactionStep::End(number)))) => {
                let id = UNKNOWN_ID.parse().expect("the id is valid");
                let ticket = Ticket { producer: TransactionalProducer { id, producer, epoch }, number };
                substitute.transactions.push(machine::begin_transaction(&ticket));
            }
            // The marker took no offset if its transaction only settled jobs.
            (None, Some((_, TransactionStep::End(_)))) => self.has_diverged |= !self.replay.state.queues().is_empty(),
            _ => {}
        }
    }

    fn apply_intact(&mut self, entry: &Entry) {
        use CommandRejection::{NotEnlisted, TransactionOpen};
        self.replay.apply(entry, |_, command, reply| {
            let names_offset =
                matches!(command.kind, machine::RECORDS_LOST | machine::RESTORE_BATCH | machine::SKIP_OFFSETS);
            self.has_diverged |= (names_offset && self.has_uncounted)
                || matches!(reply, Reply::Rejected(NotEnlisted { .. } | TransactionOpen { .. }));
        });
        self.count_missing_offsets(entry.index);
    }

    fn count_missing_offsets(&mut self, index: u64) {
        if let Some((_, offset)) =
            self.log.offset_before_restart().filter(|(known, _)| *known == index && !self.has_diverged)
        {
            self.missing_offsets = offset.checked_sub(self.replay.state.next_offset());
        }
    }

    /// Widens the substitutes whose records were not counted. The missing offsets cannot be divided, so the first range
    /// gets all, unless they belong to more than `ranges_max`.
    fn assign_offsets(&self, substitutes: &mut [Substitute], ranges_max: usize) {
        let (known_index, known_offset) = self.log.offset_before_restart().unwrap_or_default();
        let mut uncounted: Vec<_> = substitutes.iter_mut().filter(|substitute| !substitute.is_counted).collect();
        let before_known = uncounted.partition_point(|substitute| substitute.entries.start <= known_index);

        let missing = self.missing_offsets.filter(|missing| before_known <= ranges_max || *missing == 0);
        let counted = missing.map_or(0, |_| before_known);
        let unused_from = match known_index + 1 == self.replay.next {
            true => known_offset,
            false => known_offset.max(self.replay.state.next_offset()) + SKIPPED_OFFSETS,
        };

        let mut shift = 0;
        for (position, substitute) in uncounted.iter_mut().enumerate() {
            let Range { start, end } = substitute.offsets;
            substitute.is_counted = position < counted;
            let new_end = match substitute.is_counted {
                true => end + missing.unwrap_or(0),
                false => unused_from.max(end + shift),
            };
            substitute.offsets = start + shift..new_end;
            shift = new_end - end;
        }
    }
}
