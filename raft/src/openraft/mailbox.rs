//! The queues of a replica, which outlive its openraft instances.
//!
//! Unlike a channel, a mailbox holds no buffer while the replica is unloaded, and can be watched without taking from it.

use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    future::poll_fn,
    task::{Context, Poll, Waker},
};
use tokio::task::coop;

/// An unbounded queue with any number of senders, and one receiving task at a time.
pub(super) struct Mailbox<T>(Mutex<State<T>>);

struct State<T> {
    items: VecDeque<T>,
    sent_count: u64,
    is_closed: bool,
    receiver: Option<Waker>,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        Self(Mutex::new(State { items: VecDeque::new(), sent_count: 0, is_closed: false, receiver: None }))
    }
}

impl<T> Mailbox<T> {
    /// Queues an item, or returns it if the mailbox is closed.
    pub(super) fn send(&self, item: T) -> Result<(), T> {
        let mut state = self.0.lock();
        if state.is_closed {
            return Err(item);
        }

        state.items.push_back(item);
        state.sent_count += 1;
        let receiver = state.receiver.take();
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// Waits for the next item; `None` once the mailbox is closed. Cancel safe.
    pub(super) async fn recv(&self) -> Option<T> {
        let next = poll_fn(|cx| {
            let mut state = self.0.lock();
            match state.items.pop_front() {
                None if !state.is_closed => state.wait(cx),
                item => Poll::Ready(item),
            }
        });
        coop::cooperative(next).await
    }

    pub(super) fn try_recv(&self) -> Option<T> {
        self.0.lock().items.pop_front()
    }

    /// Returns a received item to the front of the queue.
    pub(super) fn put_back(&self, item: T) {
        self.0.lock().items.push_front(item);
    }

    /// Is ready while an item is queued.
    pub(super) fn poll_has_items(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if state.items.is_empty() { state.wait(cx) } else { Poll::Ready(()) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().items.is_empty()
    }

    /// Returns the number of items sent so far.
    pub(super) fn sent_count(&self) -> u64 {
        self.0.lock().sent_count
    }

    pub(super) fn shrink(&self) {
        self.0.lock().items.shrink_to_fit();
    }

    /// Drops the queued items and rejects further ones.
    pub(super) fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        let items = std::mem::take(&mut state.items);
        let receiver = state.receiver.take();
        drop(state);
        drop(items);
        receiver.into_iter().for_each(Waker::wake);
    }
}

impl<T> State<T> {
    fn wait<R>(&mut self, cx: &Context<'_>) -> Poll<R> {
        match &mut self.receiver {
            Some(receiver) => receiver.clone_from(cx.waker()),
            None => self.receiver = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}
