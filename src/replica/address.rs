//! The address of a replica, which follows whichever actor currently holds it.

use actix::{Message, Recipient};
use arc_swap::ArcSwapOption;
use std::sync::Arc;

/// A request on its way to a replica's actor. If the actor is gone, its reply slot answers from `Drop`.
pub struct Envelope<R>(pub R);

impl<R> Message for Envelope<R> {
    type Result = ();
}

/// The address of a replica's current actor: one writer (the actor that starts), any number of senders. Clones share.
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
    /// Sends a request. Without an actor it is dropped, and its reply slot answers from `Drop`.
    pub fn send(&self, request: R) {
        if let Some(to) = &*self.0.load() {
            to.do_send(Envelope(request));
        }
    }

    /// Directs future requests to `to`.
    pub fn readdress(&self, to: Option<Recipient<Envelope<R>>>) {
        self.0.store(to.map(Arc::new));
    }
}
