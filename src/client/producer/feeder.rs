//! A task that passes records to a producer for callers that cannot wait, as a `Publisher` does for actors.
//!
//! **Invariant:** a shutdown closes the producer only after the task has dropped its [`Feeder`].

use super::Producer;
use crate::{
    LookupError, ProduceError, SendError,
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
    _signal: Arc<CloseSignal>,
}

struct CloseSignal(watch::Sender<bool>);

impl Feeder {
    /// Waits for a shutdown. The task must then accept no more records, pass on those that it has, and end.
    pub(crate) async fn closing(&mut self) {
        let _ = self.is_closing.wait_for(|is_closing| *is_closing).await;
    }
}

impl Component for CloseSignal {
    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, highwater_protocol::Result<()>> {
        Box::pin(async move {
            self.0.send_replace(true);
            self.0.closed().await;
            Ok(())
        })
    }
}

impl Producer {
    pub(crate) fn register_feeder(&self) -> Feeder {
        let (sender, is_closing) = watch::channel(false);
        let signal = Arc::new(CloseSignal(sender));
        self.state.client.components.register(Phase::Feeders, &signal);
        Feeder { is_closing, _signal: signal }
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
