//! Records in the hands of the application. Each is either marked as done, or returned to its consumer when dropped.

use super::super::{
    ConsumerState,
    cursors::{Claims, CommitScope, PartitionCursors, Settled},
};
use crate::Delivery;
use highwater_protocol::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::{fmt, ops::Deref, sync::Arc};

/// Records from [`GroupConsumer::batch`](super::GroupConsumer::batch), as a slice. The records of each partition are
/// in order.
///
/// When the batch is dropped, its records that are not done are delivered again at once, with a higher
/// [`attempt`](Delivery::attempt). A batch can move to another task, and batches can finish in any order.
#[must_use = "a batch that is dropped is delivered again; call `finish` or `commit`"]
pub struct Batch {
    pub(super) records: Vec<Delivery>,
    pub(super) claims: Mutex<Claims>,
    pub(super) shared: Arc<ConsumerState>,
}

impl Batch {
    /// Marks one record of this batch as done. Has no effect for a record that is not part of it.
    pub fn done(&self, record: &Delivery) {
        // The address finds an element of this batch at once; only a clone needs the search.
        let distance = std::ptr::from_ref(record).addr().wrapping_sub(self.records.as_ptr().addr());
        let index = Some(distance / size_of::<Delivery>()).filter(|index| *index < self.records.len());
        let is_same = |own: &Delivery| {
            own.offset == record.offset && own.partition == record.partition && own.topic == record.topic
        };

        if let Some(index) = index.or_else(|| self.records.iter().position(is_same)) {
            self.shared.settle(|cursors| cursors.finish_record(&mut self.claims.lock(), &self.records, index));
        }
    }

    /// Marks all records as done. The next automatic commit includes them.
    pub fn finish(mut self) {
        self.shared.settle(|cursors| cursors.finish_records(self.claims.get_mut()));
    }

    /// Marks all records as done, and waits until the consumer group has stored the offsets. A partition's offset stops
    /// at its first record that is not done, which may belong to an earlier batch.
    ///
    /// Once polled, the future may be dropped: the records stay done, and a later commit includes them.
    ///
    /// # Errors
    /// [`ErrorKind::Lost`] if a partition of the batch went to another member, which gets its records again. The
    /// consumer remains usable. Otherwise as for [`GroupConsumer::commit`](super::GroupConsumer::commit).
    pub async fn commit(mut self) -> Result<()> {
        let settled = self.shared.settle(|cursors| cursors.finish_records(self.claims.get_mut()));
        self.shared.commit_done().await?;

        if settled.is_lost {
            let message = "batch not committed: a partition went to another member of the consumer group";
            return Err(Error::new(ErrorKind::Lost, message));
        }
        Ok(())
    }
}

impl Deref for Batch {
    type Target = [Delivery];

    fn deref(&self) -> &[Delivery] {
        &self.records
    }
}

impl<'a> IntoIterator for &'a Batch {
    type Item = &'a Delivery;
    type IntoIter = std::slice::Iter<'a, Delivery>;

    fn into_iter(self) -> Self::IntoIter {
        self.records.iter()
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.records.fmt(f)
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        let claims = self.claims.get_mut();
        if !claims.is_settled() {
            let records = std::mem::take(&mut self.records);
            self.shared.settle(|cursors| cursors.return_records(claims, records));
            self.shared.poll_waker.wake();
        }
    }
}

/// One record from [`GroupConsumer::recv`](super::GroupConsumer::recv); it dereferences to its [`Delivery`].
///
/// It can move to another task, and records can finish in any order. If it is dropped instead, as after an error or a
/// panic, it is delivered again at once, with a higher [`attempt`](Delivery::attempt).
#[must_use = "a record that is dropped is delivered again; call `done`"]
pub struct Received(pub(super) Batch);

impl Received {
    /// Marks the record as done. It is committed once all earlier records of its partition are done too.
    ///
    /// Has no effect if the partition was lost, or a seek went back to this record, after its delivery.
    pub fn done(self) {
        self.0.finish();
    }
}

impl Deref for Received {
    type Target = Delivery;

    fn deref(&self) -> &Delivery {
        &self.0.records[0]
    }
}

impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Delivery::fmt(self, f)
    }
}

impl ConsumerState {
    /// Applies the application's verdict on records, and wakes the tasks that wait for it.
    fn settle(&self, apply: impl FnOnce(&mut PartitionCursors) -> Settled) -> Settled {
        let mut cursors = self.cursors.lock();
        let settled = apply(&mut cursors);
        let is_draining = cursors.is_draining;
        drop(cursors);

        self.record_activity();
        if settled.can_release {
            self.wake_member();
        }
        if is_draining {
            self.records_settled.notify_waiters();
        }
        settled
    }

    /// Commits the records that are done.
    pub(super) async fn commit_done(self: &Arc<Self>) -> Result<()> {
        self.ensure_open()?;
        self.record_activity();
        Ok(self.commit_positions(CommitScope::Processed).await?)
    }
}
