//! A task that passes records to a producer for callers that cannot wait, as a `Publisher` does for actors.
//!
//! **Invariant:** a shutdown closes the producer only after the task has dropped its [`Feeder`].

use super::Producer;
use crate::{
    LookupError, ProduceError, SendError, Unfinished,
    shutdown::{Component, Phase},
};
use futures_util::future::BoxFuture;
use highwater_protocol::{
    api::{Code, Refused},
    types::TopicName,
};
use std::sync::Arc;
use tokio::sync::watch;

/// The task's part in its client's shutdown.
pub(crate) struct Feeder {
    is_closing: watch::Receiver<bool>,
    signal: Arc<CloseSignal>,
}

struct CloseSignal {
    is_closing: watch::Sender<bool>,
    waiting: Arc<()>,
}

impl Feeder {
    /// Returns the counter of the records that wait in the task: each must hold a weak reference to it.
    pub(crate) fn waiting(&self) -> Arc<()> {
        self.signal.waiting.clone()
    }

    /// Waits for a shutdown. The task must then accept no more records, pass on those that it has, and end.
    pub(crate) async fn closing(&mut self) {
        let _ = self.is_closing.wait_for(|is_closing| *is_closing).await;
    }
}

impl Component for CloseSignal {
    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, highwater_protocol::Result<()>> {
        Box::pin(async move {
            self.is_closing.send_replace(true);
            self.is_closing.closed().await;
            Ok(())
        })
    }

    fn abandon(&self, unfinished: &mut Unfinished) {
        unfinished.unacknowledged_records += Arc::weak_count(&self.waiting);
    }
}

impl Producer {
    pub(crate) fn register_feeder(&self) -> Feeder {
        let (sender, is_closing) = watch::channel(false);
        let signal = Arc::new(CloseSignal { is_closing: sender, waiting: Arc::default() });
        self.state.client.components.register(Phase::Feeders, &signal);
        Feeder { is_closing, signal }
    }

    /// Has the next flush report a record that was not accepted, and whose sender no longer waits for the result.
    pub(crate) fn report_rejected_record(&self, topic: TopicName, partition: u32, error: &SendError) {
        let code = match error {
            SendError::Closed => return self.state.unreported.add(1, &ProduceError::Closed),
            SendError::Lookup(LookupError::UnknownTopic { .. }) => Code::UnknownTopic,
            SendError::Lookup(LookupError::Unreachable { .. }) => Code::TimedOut,
            SendError::UnknownPartition { .. } => Code::UnknownPartition,
            SendError::Record(_) | SendError::TooLarge { .. } => Code::BadRequest,
        };
        let refused = Refused::new(code, error.to_string());
        self.state.unreported.add(1, &ProduceError::Refused { topic, partition, refused, maybe_appended: false });
    }
}
