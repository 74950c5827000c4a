//! Events of a group consumer: its records, and the changes of its assignment.

use super::{
    super::{
        ConsumerState,
        cursors::{Change, CommitScope},
    },
    Batch,
};
use highwater_protocol::{Error, Result, types::TopicName};
use std::{fmt, sync::Arc};

/// Result of [`GroupConsumer::event`](super::GroupConsumer::event). Partitions are given as topic name and number.
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "records that are dropped are delivered again"]
pub enum Event {
    /// Records of assigned partitions.
    Records(Batch),
    /// These partitions were added to the assignment. The event precedes their first records, so this is the place to
    /// load their state, or to [`seek`](super::GroupConsumer::seek) to offsets that are stored elsewhere.
    Assigned(Vec<(TopicName, u32)>),
    /// Partitions are about to go to other members. They deliver no more records, but can still be committed.
    Leaving(Leaving),
    /// These partitions were taken away, because the session or
    /// [`process_time_max`](crate::consumer::Builder::process_time_max) ran out. Other members may have them
    /// already, and get their uncommitted records again.
    Lost(Vec<(TopicName, u32)>),
    /// A partition cannot be read at the moment. The consumer reads the others, and resumes this one when it can.
    Unavailable(Error),
}

impl Event {
    pub(super) fn from_change(change: Change, shared: &Arc<ConsumerState>) -> Self {
        match change {
            Change::Assigned(partitions) => Self::Assigned(partitions),
            Change::Leaving(id, partitions) => Self::Leaving(Leaving { id, partitions, shared: shared.clone() }),
            Change::Lost(partitions) => Self::Lost(partitions),
        }
    }
}

/// Partitions that the consumer group wants to move to other members.
///
/// A partition leaves, after a final commit, when this value is released or dropped and the application holds none of
/// its records. After [`process_time_max`](crate::consumer::Builder::process_time_max) it leaves regardless.
pub struct Leaving {
    id: u64,
    partitions: Vec<(TopicName, u32)>,
    shared: Arc<ConsumerState>,
}

impl Leaving {
    /// Lists the partitions, as topic name and number.
    pub fn partitions(&self) -> &[(TopicName, u32)] {
        &self.partitions
    }

    /// Commits what is done in these partitions, and lets them go. Dropping this value, or the future, does the same
    /// in the background.
    ///
    /// # Errors
    /// Those of [`GroupConsumer::commit`](super::GroupConsumer::commit). The partitions leave all the same.
    pub async fn release(self) -> Result<()> {
        self.shared.ensure_open()?;
        let partitions = self.shared.cursors.lock().departing_partitions(self.id);
        if let Some(membership) = &self.shared.membership {
            membership.commit(&self.shared, CommitScope::Processed, Some(&partitions)).await?;
        }
        Ok(())
    }
}

impl fmt::Debug for Leaving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Leaving").field(&self.partitions).finish()
    }
}

impl Drop for Leaving {
    fn drop(&mut self) {
        self.shared.cursors.lock().allow_departure(self.id);
        self.shared.wake_member();
    }
}
