//! Checks of committed offsets: they only increase, except by requested resets, and an acknowledged commit or reset is
//! visible.

use super::{Anomaly, anomaly, groups::number, rising::Rising};
use crate::chaos::history::{Event, Fact, Operation, Partition, What};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(events: &[Event], found: &mut Vec<Anomaly>) {
    logged(events, found);
    told(events, found);
}

/// Checks the commits in the coordinators' logs.
fn logged(events: &[Event], found: &mut Vec<Anomaly>) {
    // Every replica reports each entry; only the first report counts.
    let mut last: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    let mut asked: BTreeSet<(&str, Partition, u64)> = BTreeSet::new();

    for event in events {
        if let What::Admin { operation: Operation::Reset { of, partition, offset, .. } } = &event.what {
            asked.insert((of, *partition, *offset));
        }

        let What::Saw { fact: Fact::Committed { of, index, place, offset, reset }, .. } = &event.what else { continue };
        let before = last.get(&(of.as_str(), place.as_str())).copied();
        if before.is_some_and(|(at, _)| *index <= at) {
            continue;
        }
        last.insert((of, place), (*index, *offset));

        let partition = number(place);
        if *reset && !asked.contains(&(of.as_str(), partition, *offset)) {
            let text = format!("consumer group {of} was reset to offset {offset} by entry {index}");
            found.push(anomaly("reset of nobody", partition, text));
        }
        if let Some((_, before)) = before.filter(|(_, before)| !reset && offset < before) {
            let text = format!("consumer group {of} moved from offset {before} to {offset} at entry {index}");
            found.push(anomaly("commit regressed", partition, text));
        }
    }
}

/// Checks the committed offsets that queries returned to clients against the commits and resets that came before.
fn told<'h>(events: &'h [Event], found: &mut Vec<Anomaly>) {
    let mut known: BTreeMap<(u32, Partition), Told> = BTreeMap::new();
    let mut newest: BTreeMap<(&'h str, Partition), Newest> = BTreeMap::new();
    let mut names: BTreeMap<u32, &'h str> = BTreeMap::new();

    for event in events {
        match &event.what {
            What::Saw { fact: Fact::Committed { of, index, place, reset, .. }, .. } => {
                newest.entry((of, number(place))).or_default().take(*index, *reset);
            }
            What::Admin { operation: Operation::Reset { group, of, partition, offset } } => {
                names.insert(*group, of);
                newest.entry((of, *partition)).or_default().moved = false;
                known.entry((*group, *partition)).or_default().asked(event.process, *offset);
            }
            What::AdminOk { operation: Operation::Reset { group, partition, offset, .. } } => {
                known.entry((*group, *partition)).or_default().reset(event.process, event.at, *offset);
            }
            What::AdminFail { operation: Operation::Reset { group, partition, .. }, .. } => {
                known.entry((*group, *partition)).or_default().answered(event.process);
            }
            What::AdminInfo { operation: Operation::Reset { group, partition, .. } } => {
                known.entry((*group, *partition)).or_default().unknown(event.process);
            }
            What::CommitOk { group, partition, asked, offset } => {
                known.entry((*group, *partition)).or_default().committed(event.at, *asked, *offset);
            }
            What::CommitInfo { group, partition, .. } => {
                known.entry((*group, *partition)).or_default().exact = None;
            }
            What::Committed { group, partition, asked, offset } => {
                let told = known.entry((*group, *partition)).or_default();
                let moved = names.get(group).and_then(|of| newest.get(&(*of, *partition))).is_some_and(|n| n.moved);
                if let Some((kind, text)) = told.answer(event.at, *asked, *offset, moved) {
                    let text = format!("consumer group {group}: a query at {asked} µs returned {offset} {text}");
                    found.push(anomaly(kind, *partition, text));
                }
            }
            _ => {}
        }
    }
}

/// The newest commit or reset of a consumer group's partition that any replica of the coordinator's log reported.
#[derive(Default)]
struct Newest {
    index: u64,
    /// Whether a member has committed since the last reset was requested.
    moved: bool,
}

impl Newest {
    fn take(&mut self, index: u64, reset: bool) {
        if index > self.index {
            (self.index, self.moved) = (index, !reset);
        }
    }
}

/// The known bounds on a consumer group's committed offset in one partition.
#[derive(Default)]
struct Told {
    /// Lower bounds on the committed offset, learnt since the last reset.
    rising: Rising,
    /// Time in microseconds at which the last reset was acknowledged: responses to earlier queries are not checked.
    since: u64,
    /// The exact offset after a reset, until the next commit.
    exact: Option<u64>,
    /// Target offsets of pending resets, by the id of the requesting client; `pending_by_offset` has the same pairs,
    /// sorted by offset.
    open: BTreeMap<u32, u64>,
    lowest: BTreeSet<(u64, u32)>,
    /// The lowest target of resets with an unknown outcome, which may take effect at any time.
    loose: Option<u64>,
}

impl Told {
    /// Records a reset request.
    fn asked(&mut self, process: u32, offset: u64) {
        // From here on, commits made before this request cannot be distinguished from those made after the last reset.
        self.exact = None;
        self.answered(process);
        self.open.insert(process, offset);
        self.lowest.insert((offset, process));
    }

    /// Removes the pending reset of client `process` and returns its target offset.
    fn answered(&mut self, process: u32) -> Option<u64> {
        let offset = self.open.remove(&process)?;
        self.lowest.remove(&(offset, process));
        Some(offset)
    }

    fn unknown(&mut self, process: u32) {
        let offset = self.answered(process);
        self.loose = self.loose.into_iter().chain(offset).min();
    }

    /// Returns the lowest target of the resets that may still take effect.
    fn may_come(&self) -> Option<u64> {
        let open = self.lowest.first().map(|(offset, _)| *offset);
        open.into_iter().chain(self.loose).min()
    }

    fn reset(&mut self, process: u32, at: u64, offset: u64) {
        self.answered(process);
        (self.rising, self.since) = (Rising::default(), at);
        self.exact = Some(offset).filter(|_| self.may_come().is_none());
        // Dated a microsecond earlier, so that the bound also holds for a request made in the same microsecond.
        self.rising.reached(at.saturating_sub(1), offset);
    }

    /// Records an acknowledged commit. A commit requested before a reset ended sets no bound for the time after it.
    fn committed(&mut self, at: u64, asked: u64, offset: u64) {
        self.exact = self.exact.filter(|exact| *exact == offset);
        if asked > self.since && self.open.is_empty() {
            self.rising.reached(at, offset);
        }
    }

    /// Checks the `offset` that a query made at time `requested_at` returned; returns the anomaly's kind and evidence,
    /// if any.
    fn answer(&mut self, at: u64, asked: u64, offset: u64, moved: bool) -> Option<(&'static str, String)> {
        if asked < self.since {
            return None;
        }

        let may_come = self.may_come();
        if let Some(exact) = self.exact.filter(|exact| !moved && may_come.is_none() && *exact != offset) {
            return Some(("reset lost", format!("after a reset to {exact} and no commit")));
        }

        let bound = self.rising.before(asked);
        if may_come.is_none_or(|lowest| lowest > offset) && offset < bound {
            return Some(("commit regressed", format!("after offset {bound} had been confirmed")));
        }

        self.rising.reached(at, offset);
        None
    }
}
