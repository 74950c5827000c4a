//! A consumer's ownership of a partition, as of the delivery of one record.

use super::ConsumerState;
use crate::runner::Claim;
use highwater_protocol::types::TopicPartition;
use std::{sync::Arc, time::Duration};

#[derive(Clone)]
pub(super) struct Ownership {
    pub(super) shared: Arc<ConsumerState>,
    pub(super) partition: TopicPartition,
    /// The cursors' latest version at the delivery. A cursor that was created later belongs to another assignment.
    pub(super) version: u64,
}

impl Ownership {
    /// Pauses the partition for a while, which also frees the buffer and the credit for the other partitions.
    pub(super) fn pause_for(&self, delay: Duration) {
        self.set_paused(true);
        let ownership = self.clone();
        let mut closed = self.shared.closed.subscribe();
        self.shared.inner.host.spawn(Box::pin(async move {
            if tokio::time::timeout(delay, closed.wait_for(Option::is_some)).await.is_err() {
                ownership.set_paused(false);
            }
        }));
    }

    fn set_paused(&self, paused: bool) {
        let mut cursors = self.shared.cursors.lock();
        if cursors.is_owned_since(self.partition, self.version) {
            cursors.set_paused(self.partition, paused);
        }
        drop(cursors);

        self.shared.release_freed_credit();
        self.shared.fetcher_wakeup.notify_one();
        self.shared.poll_waker.wake();
    }
}

impl Claim for Ownership {
    fn check_lost(&mut self) -> bool {
        let Some(membership) = &self.shared.membership else { return false };
        membership.may_have_lost_partitions()
            || !self.shared.cursors.lock().is_owned_since(self.partition, self.version)
    }
}
