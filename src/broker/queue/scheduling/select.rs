//! The first step of a pass: choosing what to read. It runs in the partition's actor, so it only consults the index and
//! the cursor, and its work is bounded.

use crate::queue::machine::{
    QueueCursor, RangeMap, ScheduleIndex,
    schedule::{DueKey, Zone},
};

/// How many times the bytes that a rewrite for retention frees must exceed those that it writes.
const FREED_PER_WRITTEN_BYTE_MIN: u64 = 3;
/// Maximum number of zones, and of stretches between zones, that one pass reads.
const SOURCES_MAX: usize = 256;

/// The bounds of one pass.
#[derive(Clone, Copy, Debug)]
pub(super) struct PassLimits {
    /// The cost of the zones that a pass reads, and separately that of the unindexed records. One batch may exceed it.
    pub(super) cost: u64,
    /// The number of unindexed records that a pass reads.
    pub(super) unindexed_records: u64,
    /// The number of pending records from which no more are marked as due. They can no longer be cancelled, and take
    /// far more memory than waiting records.
    pub(super) pending: u64,
    /// The number of runs in one command, which bounds the time to apply it.
    pub(super) runs_per_command: usize,
}

impl PassLimits {
    pub(super) const DEFAULT: Self =
        Self { cost: 4 << 20, unindexed_records: 64 << 10, pending: 50_000, runs_per_command: 2_048 };
}

/// The retention settings of a schedule's topic.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Retention {
    pub(super) ms: Option<u64>,
    pub(super) bytes: Option<u64>,
}

/// A stretch of the log that a pass reads.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) first: u64,
    pub(super) end: u64,
    /// `None` for records that are not indexed yet.
    pub(super) zone: Option<Zone>,
    /// The ranges of the records that wait, in order.
    pub(super) outstanding: Vec<(u64, u64)>,
}

/// When a pass rewrites the records that still wait after it.
#[derive(Clone, Debug)]
pub(super) enum Rewriting {
    /// Due records may then be marked beyond [`Selection::release_before`], out of order.
    Never,
    IfCheaper,
    /// All but the copies with these cancelled ids are rewritten, because they hold back retention.
    Always(RangeMap),
}

/// What a pass reads, and the state of the index that it starts from.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) revision: u64,
    pub(super) indexed_end: u64,
    pub(super) end_position: u64,
    pub(super) zone_cost_max: u32,
    pub(super) now_ms: u64,
    /// Zones, and then unindexed stretches in offset order.
    pub(super) sources: Vec<Source>,
    /// The key below which records are marked as due: they are due, and no unread zone has an earlier record.
    pub(super) release_before: DueKey,
    pub(super) rewriting: Rewriting,
    /// Whether the limits left due zones or unindexed records for the next pass.
    pub(super) is_partial: bool,
}

/// A schedule in one partition, at one moment.
#[derive(Clone, Copy)]
pub(super) struct ScheduleView<'a> {
    /// The cursor's own index, or before the upgrade the leader's.
    pub(super) index: &'a ScheduleIndex,
    pub(super) cursor: &'a QueueCursor,
    pub(super) high_watermark: u64,
    /// The offset below which due records are left for later, because the bucket does not deliver them.
    pub(super) readable_from: u64,
    pub(super) now_ms: u64,
    pub(super) can_rewrite: bool,
    pub(super) limits: PassLimits,
}

impl ScheduleView<'_> {
    /// Whether due records have to wait until more of the pending ones are forwarded.
    pub(super) fn is_backlogged(&self) -> bool {
        self.cursor.pending_count() >= self.limits.pending
    }

    /// Selects the due zones, earliest first, and the next unindexed records.
    pub(super) fn select_due(&self) -> Selection {
        let mut selection = self.empty_selection();
        if !self.is_backlogged() {
            selection.release_before = DueKey { due_ms: self.now_ms.saturating_add(1), id: 0 };
            let mut cost = 0;
            for zone in self.index.zones().earliest_first().take_while(|zone| zone.earliest.due_ms <= self.now_ms) {
                if zone.end <= self.readable_from {
                    continue;
                }
                if self.is_full(&selection, cost) {
                    (selection.release_before, selection.is_partial) = (zone.earliest, true);
                    break;
                }
                cost += u64::from(zone.cost);
                selection.sources.push(self.source_of(zone));
            }
        }

        self.select_unindexed(&mut selection);
        selection
    }

    /// Selects the oldest zones if retention waits for them, and rewriting their records frees several times their
    /// size. A dense backlog therefore stays in place until that much has been delivered after it.
    pub(super) fn select_pinning(&self, retention: Retention) -> Selection {
        let mut selection = self.empty_selection();
        let zones = || self.index.zones().overlapping(0, u64::MAX);
        let Some(oldest) = zones().next().filter(|_| self.can_rewrite && self.readable_from == 0) else {
            return selection;
        };

        let end_position = self.index.end_position();
        let next_positions = zones().skip(1).map(|zone| zone.position).chain([end_position]);
        let (mut cost, mut written, mut latest_due_ms, mut chosen) = (0_u64, 0_u64, 0, 0);
        for (count, (zone, next_position)) in (1..).zip(zones().zip(next_positions)) {
            let is_old = retention.ms.is_some_and(|ms| self.now_ms.saturating_sub(zone.since_ms) > ms);
            let is_excess = retention.bytes.is_some_and(|bytes| end_position.saturating_sub(zone.position) > bytes);
            if !(is_old || is_excess) || (chosen > 0 && cost >= self.limits.cost) {
                break;
            }

            cost += u64::from(zone.cost);
            written = written.saturating_add(self.uncancelled_bytes(zone));
            latest_due_ms = latest_due_ms.max(zone.latest_due_ms);
            // Their copies would outlast records that are due within another retention period.
            let leaves_soon = !is_excess && latest_due_ms.saturating_sub(self.now_ms) <= retention.ms.unwrap_or(0);
            let freed = next_position.saturating_sub(oldest.position);
            if !leaves_soon && freed >= written.saturating_mul(FREED_PER_WRITTEN_BYTE_MIN) {
                chosen = count;
            }
        }

        let mut cost = 0;
        for zone in zones().take(chosen) {
            if self.is_full(&selection, cost) {
                break;
            }
            cost += u64::from(zone.cost);
            selection.sources.push(self.source_of(zone));
        }
        if chosen > 0 {
            selection.rewriting = Rewriting::Always(self.cursor.cancelled_copies().clone());
        }
        selection
    }

    fn empty_selection(&self) -> Selection {
        Selection {
            revision: self.index.revision(),
            indexed_end: self.index.indexed_end(),
            end_position: self.index.end_position(),
            zone_cost_max: self.index.zones().zone_cost_max(),
            now_ms: self.now_ms,
            sources: Vec::new(),
            release_before: DueKey::default(),
            rewriting: if self.can_rewrite && self.readable_from == 0 {
                Rewriting::IfCheaper
            } else {
                Rewriting::Never
            },
            is_partial: false,
        }
    }

    fn is_full(&self, selection: &Selection, cost: u64) -> bool {
        cost >= self.limits.cost || selection.sources.len() >= SOURCES_MAX
    }

    fn source_of(&self, zone: &Zone) -> Source {
        let first = zone.first.max(self.readable_from);
        let outstanding = self.cursor.outstanding(first, zone.end).collect();
        Source { first, end: zone.end, zone: Some(*zone), outstanding }
    }

    /// Estimates the bytes that rewriting a zone writes. Which zones the cancelled copies are in is not known.
    fn uncancelled_bytes(&self, zone: &Zone) -> u64 {
        let waiting = self.index.rewritten().count();
        let copies = waiting.saturating_add(self.cursor.cancelled_copies().count());
        let share = zone.live_bytes().saturating_mul(waiting).checked_div(copies);
        share.filter(|_| zone.has_copies).unwrap_or(zone.live_bytes())
    }

    /// Adds the next stretches of unindexed records. The zones between them hold copies, which are indexed at once.
    fn select_unindexed(&self, selection: &mut Selection) {
        let log_end = self.high_watermark;
        let mut first = self.index.indexed_end().max(self.cursor.start());
        if first >= log_end {
            return;
        }

        let copies = self.index.zones().overlapping(first, log_end).map(|zone| (zone.first, zone.end));
        let mut records_left = self.limits.unindexed_records;
        for (until, next) in copies.chain([(log_end, log_end)]).take(SOURCES_MAX) {
            let mut source = Source { first, end: until.max(first), zone: None, outstanding: Vec::new() };
            first = next;
            for (from, end) in self.cursor.outstanding(source.first, source.end) {
                let end = end.min(from.saturating_add(records_left));
                source.outstanding.push((from, end));
                records_left -= end - from;
                if records_left == 0 {
                    (source.end, first) = (end, end);
                    break;
                }
            }

            selection.sources.push(source);
            if records_left == 0 {
                break;
            }
        }
        selection.is_partial |= first < log_end;
    }
}
