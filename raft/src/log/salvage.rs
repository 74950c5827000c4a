//! Recovery from damage to the WAL that no [summary](super::summary) covers.
//!
//! Each replica keeps what can be read, and the entries that it may lack count as [damaged](super::damage). It may also
//! have lost a vote, so it is [quarantined](super::quarantine), unless the directory is the only copy.

use super::{
    Directory, Group, LogId, checkpoint,
    entry::ReplicaKey,
    jobs::RecyclerJob,
    record::Record,
    replay::{Replay, ReplayedEntry, ReplayedGroup, UNKNOWN_TERM},
    summary::ROOT_GROUP,
};
use crate::{GroupId, clock, disk::Disk};
use bytes::Bytes;
use std::{collections::BTreeSet, io, sync::atomic::Ordering::Relaxed, time::Duration};
use tokio::sync::oneshot;

/// Metadata key whose value is not empty while the directory's groups have no other replicas.
const ONLY_COPY_KEY: &str = "log.only";
const CHECKPOINT_PAUSE_MIN: Duration = Duration::from_millis(20);
/// Most entries that a group can lack. WAL files hold fewer.
const MISSING_ENTRIES_MAX: u64 = 1 << 24;

impl Directory {
    /// Records whether no group of this directory has a replica elsewhere. Durable on return.
    pub async fn set_only_copy(&self, is_only_copy: bool) -> io::Result<()> {
        self.update_metadata(ONLY_COPY_KEY, Bytes::from_static(if is_only_copy { &[1] } else { &[] })).await
    }

    pub(super) async fn update_metadata(&self, key: &str, value: Bytes) -> io::Result<()> {
        match self.metadata(key).unwrap_or_default() == value {
            true => Ok(()),
            false => self.set_metadata(key, value).await,
        }
    }

    /// While the directory is the only copy, checkpoints group 0 whenever it has applied entries, so that it can start
    /// without the WAL's entries. Returns at once if there is no such group. Cancel safe.
    pub async fn keep_root_checkpointed(&self) {
        while let Some(group) = self.group(ROOT_GROUP)
            && self.metadata(ONLY_COPY_KEY).is_some_and(|value| !value.is_empty())
        {
            let advanced = group.shared.applied_advanced.notified();
            let started = clock::now();
            let context = &group.core.context;
            if !context.is_low_on_space() && !context.gauges.has_slow_syncs() {
                let (done, saved) = oneshot::channel();
                group.request_checkpoint();
                context.submit_job(RecyclerJob::Barrier(done));
                let _ = saved.await;
            }
            // Most of the recycler's time is left for other work.
            tokio::time::sleep(CHECKPOINT_PAUSE_MIN.max(4 * (clock::now() - started))).await;
            advanced.await;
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

    /// Continues group 0 from its checkpoint if that is past the end of its log, which shows that the WAL file `newest`
    /// has lost its end.
    pub(super) async fn compare_with_root_checkpoint(&mut self, disk: &dyn Disk, newest: u64) {
        let is_needed = self.is_only_copy() || self.directory_fault.is_some();
        let Some(root) = self.groups.get_mut(&ROOT_GROUP).filter(|root| is_needed && root.hard_state.faulty.is_none())
        else {
            return;
        };
        let owner = ReplicaKey { group: ROOT_GROUP, replica: root.hard_state.replica };
        // Loading the group reports a checkpoint that cannot be read.
        if let Ok(Some(stored)) = checkpoint::read(disk, owner, &checkpoint::restart_checkpoint_path(owner)).await
            && stored.last.index >= root.end()
        {
            root.apply_record(Record::Install(stored));
            root.lacks_install = true;
            self.report_directory_damage(newest, u64::MAX, "the file lacks entries that a checkpoint has");
        }
    }

    /// Takes back the faults that this replay has found in replicas that can be read, and returns their groups.
    pub(super) fn salvage(&mut self) -> BTreeSet<GroupId> {
        let mut salvaged = BTreeSet::new();
        if self.lacks_state {
            return salvaged;
        }
        if self.is_only_copy() && !self.groups.values().any(|group| group.is_unknown) {
            self.directory_fault = None;
            salvaged.extend(self.groups.keys());
        } else if self.directory_fault.is_some() {
            salvaged.extend(self.groups.iter().filter(|(_, group)| !group.is_unknown).map(|(id, _)| id));
        }

        for (_, group) in self.groups.iter_mut().filter(|(id, _)| salvaged.contains(*id)) {
            group.hard_state.faulty.take_if(|_| group.is_newly_faulty);
            group.mark_missing_entries();
        }
        salvaged
    }

    /// Ends each salvaged log that may have lost its end with a damaged entry, which stands for all that followed. The
    /// loss is then reported, and no offset is assigned, until an operator accepts it.
    pub(super) fn mark_lost_ends(&mut self) {
        for (_, group) in self.healthy_groups().filter(|(id, group)| group.may_lack_end && *id != ROOT_GROUP) {
            let term = group.last_term();
            // The first entry holds only the members of the group.
            for index in group.end()..=group.end().max(1) {
                group.entries.insert(index, ReplayedEntry::missing(LogId { term, index }));
            }
        }
    }
}

impl ReplayedGroup {
    pub(super) fn last_term(&self) -> u64 {
        let last = self.entries.values().next_back().map(|entry| entry.header.id);
        last.or(self.hard_state.last_known_applied()).map_or(0, |last| last.term)
    }

    /// Adds a damaged entry for each missing one, and gives it the term of its predecessor.
    fn mark_missing_entries(&mut self) {
        let Some(mut previous) = self.hard_state.moved.as_ref().map(|moved| moved.upto).or_else(|| {
            // The first entry holds the members of the group.
            self.entries.get(&0).filter(|first| first.header.id.term != UNKNOWN_TERM).map(|first| first.header.id)
        }) else {
            return;
        };
        // A repair may have replaced applied entries by those of a later term.
        let last_term = Some(self.last_term()).filter(|term| *term != UNKNOWN_TERM);
        let applied = self.hard_state.last_known_applied().filter(|applied| Some(applied.term) >= last_term);
        let last = self.entries.keys().next_back().copied().max(applied.map(|id| id.index));
        let Some(last) = last.filter(|last| last.saturating_sub(previous.index) < MISSING_ENTRIES_MAX) else { return };

        for index in previous.index + 1..=last {
            let missing = ReplayedEntry::missing(LogId { term: UNKNOWN_TERM, index });
            let id = &mut self.entries.entry(index).or_insert(missing).header.id;
            if id.term == UNKNOWN_TERM {
                id.term = self.hard_state.applied.filter(|applied| applied.index == index).unwrap_or(previous).term;
            }
            previous = *id;
        }
    }
}
