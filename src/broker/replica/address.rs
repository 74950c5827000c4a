//! The address of a replica, which points to whichever actor (leader or follower) currently holds the replica.

use actix::{Message, Recipient};
use arc_swap::ArcSwapOption;
use std::sync::Arc;

/// A request on its way to a replica's actor. If the actor is gone, the request is dropped, and its reply slot responds
/// with an error.
pub struct Envelope<R>(pub R);

impl<R> Message for Envelope<R> {
    type Result = ();
}

/// The address of a replica's current actor. Each actor sets it when it starts; any thread may send. Clones share the
/// address.
pub struct ActorAddress<R: Send + 'static>(Arc<ArcSwapOption<Recipient<Envelope<R>>>>);

impl<R: Send + 'static> Clone for ActorAddress<R> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<R: Send + 'static> Default for ActorAddress<R> {
    fn default() -> Self {
        Self(Arc::new(ArcSwapOption::empty()))
    }
}

impl<R: Send + 'static> ActorAddress<R> {
    /// Sends a request to the current actor. Without an actor the request is dropped, and its reply slot responds with
    /// an error.
    pub fn send(&self, request: R) {
        if let Some(recipient) = &*self.0.load() {
            recipient.do_send(Envelope(request));
        }
    }

    /// Directs future requests to `recipient`; with `None` they are dropped.
    pub fn set_recipient(&self, recipient: Option<Recipient<Envelope<R>>>) {
        self.0.store(recipient.map(Arc::new));
    }
}
