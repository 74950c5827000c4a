//! Replicas that may have lost the end of their log, or a vote. Such a replica counts as faulty, but keeps what can be read:
//! if its peers are lost too, a repair continues from it.
//!
//! * **Invariant:** a replica leaves the quarantine only with an entry of a later term, which only a repair appends.

use super::{Directory, Group, replay::Replay};
use crate::GroupId;
use bytes::Bytes;
use std::{collections::BTreeSet, io};

/// Metadata key of the group, the replica and the last term of each quarantined replica.
const QUARANTINE_KEY: &str = "log.quarantine";

impl Replay {
    /// Marks the replicas that this or an earlier start has put in doubt.
    pub(super) fn quarantine(&mut self) {
        let stored = self.metadata.remove(QUARANTINE_KEY).unwrap_or_default();
        let (numbers, _) = stored.as_chunks();
        let earlier: BTreeSet<_> = numbers.as_chunks::<3>().0.iter().map(|row| row.map(u64::from_be_bytes)).collect();
        let is_damaged = self.directory_fault.is_some();

        let mut rows = Vec::new();
        for (id, group) in self.healthy_groups() {
            let row = [id.0, group.hard_state.replica.0, group.last_term()];
            group.is_quarantined = is_damaged || earlier.range(row..=[row[0], row[1], u64::MAX]).next().is_some();
            rows.extend(row.into_iter().filter(|_| group.is_quarantined).flat_map(u64::to_be_bytes));
        }
        self.metadata.extend((!rows.is_empty()).then(|| (QUARANTINE_KEY.into(), rows.into())));
    }
}

impl Directory {
    /// Returns the log of a faulty replica that can still be read.
    pub fn quarantined(&self, group: GroupId) -> Option<Group> {
        self.loaded_group(group).filter(|_| self.inner.faulty.lock().contains_key(&group))
    }

    /// Returns the logs of all such replicas.
    pub fn quarantined_groups(&self) -> Vec<Group> {
        let faulty: Vec<_> = self.inner.faulty.lock().keys().copied().collect();
        faulty.into_iter().filter_map(|group| self.quarantined(group)).collect()
    }

    /// Makes a quarantined replica usable, after an entry of a later term was appended to it.
    pub(crate) async fn end_quarantine(&self, group: GroupId) -> io::Result<()> {
        let Some(log) = self.quarantined(group) else { return Ok(()) };
        self.forget_fault(group).await?;
        log.damage().iter().for_each(|damage| log.core.context.report_damage(&log.shared, damage));
        Ok(())
    }

    /// Each WAL file repeats the list of quarantined replicas, so it is dropped with the last of them.
    pub(super) async fn forget_fault(&self, group: GroupId) -> io::Result<()> {
        let was_last = {
            let mut faulty = self.inner.faulty.lock();
            faulty.remove(&group).is_some() && faulty.is_empty()
        };
        if was_last { self.update_metadata(QUARANTINE_KEY, Bytes::new()).await } else { Ok(()) }
    }
}
