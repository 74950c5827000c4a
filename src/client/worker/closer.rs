//! Stops a worker when its client shuts down.

use super::{Job, WorkError, WorkerState};
use crate::{RecordId, Unfinished, shutdown::Component};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::{mpsc, watch};

/// Jobs that the application has not taken yet. Only a shutdown contends for the lock.
pub(super) type WaitingJobs = Mutex<mpsc::UnboundedReceiver<Result<Job, WorkError>>>;

pub(super) struct Closer {
    pub(super) shared: Arc<WorkerState>,
    pub(super) waiting: Weak<WaitingJobs>,
    /// Channel that closes when the last verdict has been sent.
    pub(super) stopped: watch::Receiver<()>,
}

impl Component for Closer {
    fn is_in_use(&self) -> bool {
        self.waiting.strong_count() > 0
    }

    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, highwater_protocol::Result<()>> {
        if let Some(waiting) = self.waiting.upgrade() {
            let mut waiting = waiting.lock();
            waiting.close();
            // Dropping a job returns its record to the queue.
            while waiting.try_recv().is_ok() {}
        }

        let mut stopped = self.stopped.clone();
        Box::pin(async move {
            while stopped.changed().await.is_ok() {}
            Ok(())
        })
    }

    fn cancel(&self, _: Duration) {
        let shared = &self.shared;
        if !shared.has_runner {
            let records = shared.leases.remove_all().into_iter().filter_map(|(at, offset)| {
                Some(RecordId::new(shared.topic(at.topic)?.name.clone(), at.partition, offset))
            });
            shared.inner.components.record_cancelled(records);
        }
    }

    fn abandon(&self, unfinished: &mut Unfinished) {
        unfinished.unsettled_jobs += self.shared.credit.record_count();
    }
}
