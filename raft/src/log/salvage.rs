//! Recovery of a data directory that has the only replica of all its groups.
//!
//! Damage to the WAL whose extent is unknown normally makes replicas faulty, since they may have lost a vote or a
//! promise. A replica without peers has promised nothing, and nothing could replace it. So it keeps what can be read,
//! and the entries that it is known to lack count as [damaged](super::damage).

use super::{
    Directory, Group, LogId,
    entry::EntryHeader,
    replay::{NO_FILE, Replay, ReplayedEntry, ReplayedGroup, UNKNOWN_TERM},
};
use bytes::Bytes;
use std::{io, sync::atomic::Ordering::Relaxed};

/// Metadata key whose value is not empty while the directory's groups have no other replicas.
const ONLY_COPY_KEY: &str = "log.only";
/// Most entries that a group can lack. WAL files hold fewer.
const MISSING_ENTRIES_MAX: u64 = 1 << 24;

impl Directory {
    /// Records whether no group of this directory has a replica elsewhere. Durable on return.
    pub async fn set_only_copy(&self, is_only_copy: bool) -> io::Result<()> {
        let value = Bytes::from_static(if is_only_copy { &[1] } else { &[] });
        match self.metadata(ONLY_COPY_KEY).unwrap_or_default() == value {
            true => Ok(()),
            false => self.set_metadata(ONLY_COPY_KEY, value).await,
        }
    }
}

impl Group {
    /// Whether the directory was [the only copy](Directory::set_only_copy) when it was opened.
    pub(crate) fn is_only_copy(&self) -> bool {
        self.core.context.damage.is_only_copy.load(Relaxed)
    }
}

impl Replay {
    pub(super) fn is_only_copy(&self) -> bool {
        self.metadata.get(ONLY_COPY_KEY).is_some_and(|value| !value.is_empty())
    }

    /// Takes back the faults that this replay has found, if the directory is the only copy and all its replicas are
    /// known.
    pub(super) fn salvage(&mut self) {
        if !self.is_only_copy() || self.lacks_state || self.groups.values().any(|group| group.is_unknown) {
            return;
        }

        self.salvaged.extend(self.directory_fault.take());
        for group in self.groups.values_mut() {
            if group.is_newly_faulty {
                self.salvaged.extend(group.hard_state.faulty.take());
            }
            group.mark_missing_entries();
        }
    }
}

impl ReplayedGroup {
    /// Adds a damaged entry for each missing one, and gives it the term of its predecessor.
    fn mark_missing_entries(&mut self) {
        let Some(mut previous) = self.hard_state.moved.as_ref().map(|moved| moved.upto).or_else(|| {
            // The first entry holds the members of the group.
            self.entries.get(&0).filter(|first| !first.is_damaged).map(|first| first.header.id)
        }) else {
            return;
        };
        let last = self.entries.keys().next_back().copied().max(self.hard_state.applied.map(|id| id.index));
        let Some(last) = last.filter(|last| last.saturating_sub(previous.index) < MISSING_ENTRIES_MAX) else { return };

        for index in previous.index + 1..=last {
            let header = EntryHeader::damaged(LogId { term: UNKNOWN_TERM, index });
            let missing = ReplayedEntry { header, file: NO_FILE, position: 0, is_damaged: true };
            let id = &mut self.entries.entry(index).or_insert(missing).header.id;
            if id.term == UNKNOWN_TERM {
                id.term = self.hard_state.applied.filter(|applied| applied.index == index).unwrap_or(previous).term;
            }
            previous = *id;
        }
    }
}
