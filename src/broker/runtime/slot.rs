//! Reply slots: one-shot reply channels that send a response even when they are dropped.

use tokio::sync::oneshot;

/// A response type with a value for a request that was lost: in the mailbox of a stopped actor, or in a panic.
pub trait LostResponse {
    /// Returns the response to a lost request.
    fn lost() -> Self;
}

/// The reply channel that every request carries. It responds once, in `Drop` at the latest.
pub struct ReplySlot<T: LostResponse>(Option<Box<dyn FnOnce(T) + Send>>);

impl<T: LostResponse> ReplySlot<T> {
    /// Creates a slot that calls `deliver` with the response. `deliver` runs on the responding thread and must only
    /// forward the response.
    pub fn new(deliver: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Some(Box::new(deliver)))
    }

    /// Creates a slot that discards its response.
    pub fn ignored() -> Self {
        Self(None)
    }

    /// Delivers the response.
    pub fn respond(mut self, response: T) {
        if let Some(deliver) = self.0.take() {
            deliver(response);
        }
    }
}

impl<T: LostResponse + Send + 'static> ReplySlot<T> {
    /// Creates a slot, and a future that resolves to the slot's response.
    pub fn channel() -> (Self, impl Future<Output = T> + Send + 'static) {
        let (sender, receiver) = oneshot::channel();
        let slot = Self::new(move |response| {
            let _ = sender.send(response);
        });
        (slot, async move { receiver.await.unwrap_or_else(|_| T::lost()) })
    }
}

impl<T: LostResponse> Drop for ReplySlot<T> {
    fn drop(&mut self) {
        if let Some(deliver) = self.0.take() {
            deliver(T::lost());
        }
    }
}

impl<T: LostResponse> std::fmt::Debug for ReplySlot<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReplySlot")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl LostResponse for u32 {
        fn lost() -> Self {
            404
        }
    }

    #[tokio::test]
    async fn reply_sender_dropped_without_replying_sends_fallback_response() {
        let (slot, response) = ReplySlot::<u32>::channel();
        slot.respond(200);
        assert_eq!(response.await, 200);
        let (slot, response) = ReplySlot::<u32>::channel();
        drop(slot);
        assert_eq!(response.await, 404);
    }
}
