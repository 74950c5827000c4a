//! Records and reports the [damage](super::damage) of a data directory's groups.

use super::{
    Damage, Directory, Group, PeerCopies, ReadError,
    context::DirectoryContext,
    state::{GroupState, SharedGroupState},
    wal_files,
};
use crate::{GroupId, observe};
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
};

impl DirectoryContext {
    /// Logs and counts damage that is new, and has been added to the group's state.
    pub(super) fn report_damage(&self, shared: &SharedGroupState, Damage { entries, offsets, reason, .. }: &Damage) {
        self.damage.groups.lock().insert(shared.owner.group);
        self.damage.found.fetch_add(1, Relaxed);
        observe::reached("damaged range found");
        observe::entries_damaged(shared.owner.group, entries, reason);
        let offsets = offsets.as_ref().map(tracing::field::debug);
        tracing::error!(raft_group = %shared.name(), ?entries, offsets, reason, "stored data is damaged");
    }

    /// Logs and counts damage to a file that the log can replace by itself.
    pub(super) fn report_replaced_file(&self, reason: &str) {
        self.damage.found.fetch_add(1, Relaxed);
        self.damage.repaired.fetch_add(1, Relaxed);
        tracing::warn!(reason, "a file is damaged; replacing it from local data");
    }

    /// Logs and counts the WAL files that a start has found damaged. If anything is missing, they are set aside, and
    /// otherwise count as repaired.
    pub(super) async fn report_damaged_wal_files(&self, problems: &BTreeMap<u64, String>, has_faulty_groups: bool) {
        let is_repaired = !has_faulty_groups && self.damage.groups.lock().is_empty();
        for (sequence, reason) in problems {
            tracing::error!(file = wal_files::path(*sequence), reason, is_repaired, "WAL is damaged");
            self.damage.found.fetch_add(1, Relaxed);
            self.damage.repaired.fetch_add(is_repaired.into(), Relaxed);
            if !is_repaired {
                self.set_aside_wal_file(*sequence).await;
            }
            // The entries of faulty replicas would not be carried forward.
            if !has_faulty_groups {
                self.replace_damaged_wal_file(*sequence);
            }
        }
    }

    /// Records that the base checkpoint of the segment that begins at `first` is damaged, unless the segment is gone.
    pub(super) fn record_damaged_base(&self, shared: &SharedGroupState, first: u64, reason: String) {
        {
            let mut state = shared.state();
            let is_stored = state.segment_at(first).is_some() && state.installed.is_none() && !state.removed;
            if !is_stored || state.damaged_bases.insert(first, reason.clone()).is_some() {
                return;
            }
        }
        self.report_damage(shared, &Damage::new(first..first, None, reason));
    }
}

impl GroupState {
    /// Returns the error for a read of the damaged slot `first`, and of those that follow it.
    pub(super) fn damaged_slots_error(&self, first: u64) -> ReadError {
        let count = (first..).take_while(|index| self.slot(*index).is_some_and(|slot| slot.is_damaged)).count();
        ReadError::Damaged { first, end: first + count as u64 }
    }

    /// Returns the damaged ranges, ascending.
    pub(super) fn all_damage(&self) -> Vec<Damage> {
        let base = self.damaged_first_base().map(|(segment, reason)| {
            Damage::new(segment.first..segment.first, Some(segment.offset..segment.offset), reason.clone())
        });
        let mut in_wal = Vec::new();
        for slot in self.unmoved_slots().take_while(|_| self.wal_damage.is_some()).filter(|slot| slot.is_damaged) {
            let index = slot.header.id.index;
            let offsets = slot.stamp.as_ref().map(|stamp| stamp.offset..stamp.offset_end);
            Damage::push(
                &mut in_wal,
                Damage::new(index..index + 1, offsets, self.wal_damage.clone().unwrap_or_default()),
            );
        }

        let mut all: Vec<Damage> = base.into_iter().chain(self.damage.iter().cloned()).chain(in_wal).collect();
        all.sort_by_key(|damage| (damage.entries.start, damage.entries.end));
        for damage in &mut all {
            damage.is_lost =
                self.lost.iter().any(|lost| lost.start < damage.entries.end && damage.entries.start < lost.end);
        }
        all
    }
}

impl Group {
    /// Returns the damage that is known, ascending.
    pub fn damage(&self) -> Vec<Damage> {
        self.shared.state().all_damage()
    }

    /// Returns the index ranges (half-open) of the damaged entries.
    pub fn damaged(&self) -> Vec<(u64, u64)> {
        let ranges = self.damage().into_iter().map(|damage| (damage.entries.start, damage.entries.end));
        ranges.filter(|(first, end)| first < end).collect()
    }

    /// Records the entries of which no replica has an intact copy. Returns whether they differ from the previous ones.
    pub fn set_lost(&self, entries: Vec<Range<u64>>) -> bool {
        entries.iter().for_each(|entries| observe::entries_lost(self.id(), entries));
        let mut state = self.shared.state();
        std::mem::replace(&mut state.lost, entries) != state.lost
    }

    pub(crate) fn peer_copies(&self) -> Option<Arc<dyn PeerCopies>> {
        self.core.context.damage.peers.get()?.upgrade()
    }
}

impl Directory {
    /// Sets where readers get damaged entries from, for as long as the caller keeps `peers`. Only the first call has an
    /// effect.
    pub fn set_peer_copies(&self, peers: &Arc<dyn PeerCopies>) {
        let _ = self.inner.core.context.damage.peers.set(Arc::downgrade(peers));
    }

    /// Returns the groups that have damaged entries or checkpoints. The cost does not depend on the other groups.
    pub fn damaged_groups(&self) -> Vec<Group> {
        let listed = &self.inner.core.context.damage.groups;
        let candidates = listed.lock().clone();
        let mut damaged = Vec::new();
        for id in candidates {
            let Some(group) = self.group(id) else {
                listed.lock().remove(&id);
                continue;
            };
            let mut state = group.shared.state();
            if !state.unmoved_slots().any(|slot| slot.is_damaged) {
                state.wal_damage = None;
            }
            if state.damage.is_empty() && state.damaged_bases.is_empty() && state.wal_damage.is_none() {
                state.lost.clear();
                listed.lock().remove(&id);
            } else if state.fault.is_none() {
                damaged.push(group.clone());
            }
        }
        damaged
    }

    /// Returns the known damage of all groups.
    pub fn damage(&self) -> Vec<(GroupId, Damage)> {
        let of_group = |group: Group| group.damage().into_iter().map(move |damage| (group.id(), damage));
        self.damaged_groups().into_iter().flat_map(of_group).collect()
    }
}
