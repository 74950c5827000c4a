//! The way from the broker to a service in another crate, such as that of mirrors, which a node may have been built without.

use arc_swap::ArcSwapOption;
use highwater_protocol::api::{Code, Message, Refused};
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// An authorized request for a service, with the channel for its response.
pub type ServiceRequest = (Message, oneshot::Sender<Result<Message, Refused>>);

/// The mailbox of a service, once that runs. Clones refer to the same one.
#[derive(Clone, Default)]
pub(super) struct ServiceMailbox(Arc<ArcSwapOption<mpsc::UnboundedSender<ServiceRequest>>>);

impl ServiceMailbox {
    /// Returns the receiver that gets the requests from now on.
    pub(super) fn open(&self) -> mpsc::UnboundedReceiver<ServiceRequest> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0.store(Some(Arc::new(sender)));
        receiver
    }

    /// Returns the service's response; `None` if there is no service.
    pub(super) async fn call(&self, request: Message) -> Option<Result<Message, Refused>> {
        let (sender, response) = oneshot::channel();
        let _ = self.0.load_full()?.send((request, sender));
        Some(response.await.unwrap_or_else(|_| Err(Refused::new(Code::NotReady, "this node is stopping: try again"))))
    }
}
