//! Reply slots: one-shot reply channels that send a response even when they are dropped.

use tokio::sync::oneshot;

/// A response type with a value for a request that was lost: in the mailbox of a stopped actor, or in a panic.
pub trait Lost {
    /// Returns the response to a lost request.
    fn lost() -> Self;
}

/// The reply channel that every request carries. It responds once, in `Drop` at the latest.
pub struct ReplySlot<T: Lost>(Option<Box<dyn FnOnce(T) + Send>>);

impl<T: Lost> ReplySlot<T> {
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
    pub fn answer(mut self, response: T) {
        if let Some(deliver) = self.0.take() {
            deliver(response);
        }
    }
}

impl<T: Lost + Send + 'static> ReplySlot<T> {
    /// Creates a slot, and a future that resolves to the slot's response.
    pub fn channel() -> (Self, impl Future<Output = T> + Send + 'static) {
        let (sender, receiver) = oneshot::channel();
        let slot = Self::new(move |answer| {
            let _ = sender.send(answer);
        });
        (slot, async move { receiver.await.unwrap_or_else(|_| T::lost()) })
    }
}

impl<T: Lost> Drop for ReplySlot<T> {
    fn drop(&mut self) {
        if let Some(deliver) = self.0.take() {
            deliver(T::lost());
        }
    }
}

impl<T: Lost> std::fmt::Debug for ReplySlot<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReplySlot")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Lost for u32 {
        fn lost() -> Self {
            404
        }
    }

    #[tokio::test]
    async fn a_dropped_slot_answers() {
        let (slot, answer) = ReplySlot::<u32>::channel();
        slot.answer(200);
        assert_eq!(answer.await, 200);
        let (slot, answer) = ReplySlot::<u32>::channel();
        drop(slot);
        assert_eq!(answer.await, 404);
    }
}
