//! Stops a worker when its client shuts down.

use super::{Job, WorkError};
use crate::shutdown::Component;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::{mpsc, watch};

/// Jobs that the application has not taken yet. Only a shutdown contends for the lock.
pub(super) type WaitingJobs = Mutex<mpsc::UnboundedReceiver<Result<Job, WorkError>>>;

pub(super) struct Closer {
    pub(super) waiting: Weak<WaitingJobs>,
    /// Channel that closes when the last verdict has been sent.
    pub(super) stopped: watch::Receiver<()>,
}

impl Component for Closer {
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
}
