//! The *outline* of a group's log: which entries the WAL holds durably, without their content.

use super::LogId;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outline {
    /// The first entry of each term, at least for the entries that are not in segments.
    pub(super) terms: Vec<LogId>,
    /// Index after the last entry.
    pub(super) end: u64,
    /// The index of a recently applied entry, and the next offset after it.
    pub(super) applied_offset: Option<(u64, u64)>,
}

impl Outline {
    /// Adds the entries from `first` up to the index `end`, all of one term, in place of any from there on.
    pub(super) fn append(&mut self, first: LogId, end: u64) {
        self.truncate(first.index);
        if self.terms.last().is_none_or(|last| last.term != first.term) {
            self.terms.push(first);
        }
        self.end = end;
    }

    pub(super) fn truncate(&mut self, next: u64) {
        self.terms.truncate(self.terms.partition_point(|first| first.index < next));
        self.end = self.end.min(next);
    }

    /// Keeps the later position, since a restart applies entries again.
    pub(super) fn note_applied(&mut self, applied_offset: Option<(u64, u64)>) {
        self.applied_offset = self.applied_offset.max(applied_offset);
    }

    /// Forgets the terms that end before the entry `index`.
    pub(super) fn forget_before(&mut self, index: u64) {
        self.terms.drain(..self.terms.partition_point(|first| first.index <= index).saturating_sub(1));
    }

    /// Iterates over the ids of the entries from the index `from` on.
    pub(super) fn ids(&self, from: u64) -> impl Iterator<Item = LogId> {
        let ends = self.terms.iter().skip(1).map(|next| next.index).chain([self.end]);
        let ids = move |(&LogId { term, index }, end)| (index.max(from)..end).map(move |index| LogId { term, index });
        self.terms.iter().zip(ends).flat_map(ids)
    }
}
