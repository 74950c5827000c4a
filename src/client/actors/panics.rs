//! The messages of actors' panics, for dead letters and the log.
//!
//! actix runs handlers in tasks and threads whose results it discards, so only a panic hook sees these messages. The
//! hook calls the one that was installed before it. If the application replaces it later, only the message is lost.

use crate::Failure;
use parking_lot::Mutex;
use std::{
    cell::RefCell,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Once},
};

thread_local! {
    static CURRENT: RefCell<Option<PanicSlot>> = const { RefCell::new(None) };
}

/// Receives the first panic of one actor.
#[derive(Clone)]
pub(super) struct PanicSlot(Arc<Mutex<Option<Failure>>>);

impl PanicSlot {
    pub(super) fn new() -> Self {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let previous = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                if let Ok(Some(slot)) = CURRENT.try_with(|current| current.borrow().clone()) {
                    slot.0.lock().get_or_insert_with(|| Failure::from_panic(panic.payload()));
                }
                previous(panic);
            }));
        });
        Self(Arc::default())
    }

    /// Receives the panics of the current thread from now on.
    pub(super) fn watch_thread(&self) {
        CURRENT.set(Some(self.clone()));
    }

    /// Receives the panics that occur while `future` is polled.
    pub(super) fn watch<F: Future>(&self, mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            let outer = CURRENT.replace(Some(self.clone()));
            let polled = future.as_mut().poll(cx);
            CURRENT.set(outer);
            polled
        })
    }

    pub(super) fn take(&self) -> Option<Failure> {
        self.0.lock().take()
    }
}
