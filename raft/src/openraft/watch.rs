//! Watch channels for openraft, which sends on several of them for each entry, often while no receiver waits: such a
//! send takes the value's lock and no other. The channels behave like tokio's.
//!
//! **Invariant:** the version counts the values sent. It changes only under the value's write lock, so a reader that
//! holds the value's lock knows the version of the value that it reads.
//! **Invariant:** no wake-up is lost. A receiver registers its waker, *then* reads the sender count and the version
//! again; a sender raises the version (or, when dropped, lowers the sender count), *then* reads the number of waiters.
//! All four steps are `SeqCst`, so at least one side sees the other. A sender that sees a waiter takes the whole list;
//! a receiver that registers later reads the newer version, since both hold the list's lock.
//! **Invariant:** wakers are called and dropped outside of all locks: either may run a task, or drop a task with its
//! receivers.
//! **Invariant:** a receiver has at most one waker in the list, removed when the receiver is dropped. It stays when a
//! `changed` future is dropped, since the same task usually calls `changed` again at once (`select`); a send may then
//! wake that task spuriously.
//!
//! A panic in a closure, or while a guard is held, leaves the value as it then is; lock poisoning is ignored.

use openraft_rt::{
    OptionalSend, OptionalSync, RecvError,
    watch::{SendError, Watch as Watches, WatchReceiver, WatchSender},
};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use smallvec::SmallVec;
use std::{
    future::poll_fn,
    mem,
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    task::{Context, Poll, Waker},
};
use tokio::task::coop;

/// The watch channel implementation given to openraft.
pub(crate) struct Watch;

/// The sending half. Once the last clone is dropped, the receivers' `changed` returns an error.
pub(crate) struct Sender<T>(Arc<ChannelState<T>>);

/// The receiving half, which sees the newest value. A clone starts with the same last seen version as the original.
pub(crate) struct Receiver<T> {
    shared: Arc<ChannelState<T>>,
    /// The last version that this receiver saw.
    seen_version: u64,
    /// Key of this receiver's waker in the list of wakers; `None` until the receiver first waits.
    waiter_key: Option<u64>,
}

struct ChannelState<T> {
    value: RwLock<T>,
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    waiters: Waiters,
    filter: OnceLock<Mutex<Filter<T>>>,
}

/// Decides whether a new value counts as a change.
type Filter<T> = Box<dyn FnMut(&T) -> bool + Send>;

/// The wakers of waiting receivers.
#[derive(Default)]
struct Waiters {
    /// Number of wakers in `list`; written only while `list` is locked.
    count: AtomicUsize,
    list: Mutex<WakerList>,
}

#[derive(Default)]
struct WakerList {
    last_key: u64,
    /// Wakers in order of registration.
    wakers: SmallVec<(u64, Waker), 4>,
}

impl Watches for Watch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender::new(init);
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: OptionalSend + OptionalSync> Sender<T> {
    pub(super) fn new(value: T) -> Self {
        Self(Arc::new(ChannelState {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            waiters: Waiters::default(),
            filter: OnceLock::new(),
        }))
    }

    pub(super) fn get(&self) -> T
    where
        T: Copy,
    {
        *self.0.read()
    }

    /// Sends a value even if there is no receiver, and returns the previous one.
    pub(super) fn send_replace(&self, mut value: T) -> T {
        self.send_if_modified(|old| {
            mem::swap(old, &mut value);
            true
        });
        value
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<Watch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        // The count is only a hint: receivers may be added or dropped meanwhile.
        if self.0.receivers.load(Relaxed) == 0 {
            return Err(SendError(value));
        }
        drop(self.send_replace(value));
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        if self.0.filter.get().is_some_and(|is_change| !is_change.lock()(&value)) {
            return true;
        }

        self.0.version.fetch_add(1, SeqCst);
        drop(value);
        self.0.waiters.wake_all();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0, self.0.version.load(SeqCst))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Relaxed);
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, SeqCst) == 1 {
            self.0.waiters.wake_all();
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<Watch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        coop::cooperative(poll_fn(|cx| self.poll_changed(cx))).await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.read();
        self.seen_version = self.shared.version.load(SeqCst);
        value
    }
}

impl<T> Receiver<T> {
    fn new(shared: &Arc<ChannelState<T>>, seen_version: u64) -> Self {
        shared.receivers.fetch_add(1, Relaxed);
        Self { shared: shared.clone(), seen_version, waiter_key: None }
    }

    /// Makes the channel store the values that `is_change` rejects without waking any of its receivers.
    pub(super) fn wake_only_if(&self, is_change: impl FnMut(&T) -> bool + Send + 'static) {
        let _ = self.shared.filter.set(Mutex::new(Box::new(is_change)));
    }

    fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), RecvError>> {
        if let Some(changed) = self.check_changed() {
            return Poll::Ready(changed);
        }
        self.shared.waiters.register(&mut self.waiter_key, cx.waker());
        // Check again: a send just before the registration did not see the waker.
        self.check_changed().map_or(Poll::Pending, Poll::Ready)
    }

    fn check_changed(&mut self) -> Option<Result<(), RecvError>> {
        // Read the sender count first, so that the last sender's final value is seen before the channel counts as
        // closed.
        let closed = self.shared.senders.load(SeqCst) == 0;
        let version = self.shared.version.load(SeqCst);
        if mem::replace(&mut self.seen_version, version) != version {
            return Some(Ok(()));
        }
        closed.then_some(Err(RecvError(())))
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.shared, self.seen_version)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Relaxed);
        if let Some(waiter) = self.waiter_key {
            self.shared.waiters.unregister(waiter);
        }
    }
}

impl<T> ChannelState<T> {
    fn read(&self) -> RwLockReadGuard<'_, T> {
        self.value.read()
    }
}

impl Waiters {
    fn lock(&self) -> MutexGuard<'_, WakerList> {
        self.list.lock()
    }

    /// Registers a receiver's waker in place of its previous one. `waiter` is the receiver's key, and is assigned on
    /// the first call.
    fn register(&self, waiter: &mut Option<u64>, waker: &Waker) {
        let mut list = self.lock();
        let waiter = *waiter.get_or_insert_with(|| {
            list.last_key += 1;
            list.last_key
        });

        let old_waker = match list.wakers.iter_mut().find(|(key, _)| *key == waiter) {
            Some((_, old_waker)) if old_waker.will_wake(waker) => None,
            Some((_, old_waker)) => Some(mem::replace(old_waker, waker.clone())),
            None => {
                list.wakers.push((waiter, waker.clone()));
                None
            }
        };

        self.count.store(list.wakers.len(), SeqCst);
        drop(list);
        drop(old_waker);
    }

    fn unregister(&self, waiter: u64) {
        if self.count.load(SeqCst) == 0 {
            return;
        }

        let mut list = self.lock();
        let position = list.wakers.iter().position(|(key, _)| *key == waiter);
        let old_waker = position.map(|position| list.wakers.remove(position));
        self.count.store(list.wakers.len(), SeqCst);
        drop(list);
        drop(old_waker);
    }

    fn wake_all(&self) {
        if self.count.load(SeqCst) == 0 {
            return;
        }

        let mut list = self.lock();
        let wakers = mem::take(&mut list.wakers);
        self.count.store(0, SeqCst);
        drop(list);
        for (_, waker) in wakers {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests;
