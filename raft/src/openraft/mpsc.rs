//! Bounded channels for openraft, which mostly hold one message or none. They behave like tokio's, but reuse the same
//! few bytes, where those cycle through blocks of 32 messages that are never in the CPU's caches.
//!
//! **Invariant:** wakers are called, and messages dropped, outside of the lock.

use crate::env::SelfWake;
use openraft_rt::{Mpsc as Channels, MpscReceiver, MpscSender, MpscWeakSender, OptionalSend, SendError, TryRecvError};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
};
use tokio::task::coop;

/// Number of messages for which an empty channel keeps its buffer.
const RETAINED_CAPACITY_MAX: usize = 32;

/// The channel implementation given to openraft.
pub(crate) struct Mpsc;

pub(crate) struct Sender<T>(Arc<Mutex<State<T>>>);

/// A sender that does not keep the channel open.
pub(crate) struct WeakSender<T>(Arc<Mutex<State<T>>>);

pub(crate) struct Receiver<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    messages: VecDeque<T>,
    capacity: usize,
    senders: usize,
    has_receiver: bool,
    waiting_receiver: Option<Waker>,
    /// The stages of openraft's state machine worker share a task, and mostly receive within the poll that sent.
    self_wake: Option<SelfWake>,
    waiting_senders: Vec<Waker>,
}

impl Channels for Mpsc {
    type Sender<T: OptionalSend> = Sender<T>;
    type Receiver<T: OptionalSend> = Receiver<T>;
    type WeakSender<T: OptionalSend> = WeakSender<T>;

    fn channel<T: OptionalSend>(capacity: usize) -> (Sender<T>, Receiver<T>) {
        let state = Arc::new(Mutex::new(State {
            messages: VecDeque::new(),
            capacity,
            senders: 1,
            has_receiver: true,
            waiting_receiver: None,
            self_wake: None,
            waiting_senders: Vec::new(),
        }));
        (Sender(state.clone()), Receiver(state))
    }
}

impl<T> Sender<T> {
    /// Sends a message even if the channel is full. Without a receiver, the message is dropped.
    pub(super) fn force_send(&self, message: T) {
        let _ = self.poll_send(&mut Some(message), None);
    }

    /// Takes the message if it can be sent, or never will. Without a waker, ignores the capacity.
    fn poll_send(&self, message: &mut Option<T>, waker: Option<&Waker>) -> Poll<Result<(), SendError<T>>> {
        let mut state = self.0.lock();
        if !state.has_receiver {
            return Poll::Ready(message.take().map(SendError).map_or(Ok(()), Err));
        }
        if let Some(waker) = waker.filter(|_| state.messages.len() >= state.capacity) {
            if !state.waiting_senders.iter().any(|waiting| waiting.will_wake(waker)) {
                state.waiting_senders.push(waker.clone());
            }
            return Poll::Pending;
        }

        state.messages.extend(message.take());
        state.self_wake = state.waiting_receiver.as_ref().and_then(SelfWake::new);
        let receiver = state.waiting_receiver.take().filter(|_| state.self_wake.is_none());
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl<T: OptionalSend> MpscSender<Mpsc, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + OptionalSend {
        let mut message = Some(message);
        coop::cooperative(poll_fn(move |cx| self.poll_send(&mut message, Some(cx.waker()))))
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(self.0.clone())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.lock().senders += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.senders -= 1;
        let receiver = if state.senders == 0 { state.waiting_receiver.take() } else { None };
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
    }
}

impl<T: OptionalSend> MpscWeakSender<Mpsc, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.lock();
        (state.senders > 0).then(|| {
            state.senders += 1;
            Sender(self.0.clone())
        })
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Receiver<T> {
    pub(super) fn poll_recv(&self, cx: &Context<'_>) -> Poll<Option<T>> {
        match self.take(Some(cx.waker())) {
            Ok(message) => Poll::Ready(Some(message)),
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
            Err(TryRecvError::Empty) => Poll::Pending,
        }
    }

    /// Takes the next message. If there is none yet, the next one wakes `waker`.
    fn take(&self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let mut state = self.0.lock();
        let Some(message) = state.messages.pop_front() else {
            match (waker, &mut state.waiting_receiver) {
                (Some(waker), Some(waiting)) => waiting.clone_from(waker),
                (Some(waker), waiting) => *waiting = Some(waker.clone()),
                (None, _) => {}
            }
            return Err(if state.senders == 0 { TryRecvError::Disconnected } else { TryRecvError::Empty });
        };

        state.self_wake.take().into_iter().for_each(SelfWake::cancel);
        if state.messages.is_empty() {
            // The next message goes to the start of the buffer.
            state.messages.clear();
            state.messages.shrink_to(RETAINED_CAPACITY_MAX);
        }
        let senders = mem::take(&mut state.waiting_senders);
        drop(state);
        senders.into_iter().for_each(Waker::wake);
        Ok(message)
    }
}

impl<T: OptionalSend> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + OptionalSend {
        coop::cooperative(poll_fn(|cx| self.poll_recv(cx)))
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.take(None)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.has_receiver = false;
        let unused = (mem::take(&mut state.messages), state.waiting_receiver.take());
        let senders = mem::take(&mut state.waiting_senders);
        drop(state);
        drop(unused);
        senders.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openraft::runtime::Runtime;
    use openraft_rt::testing::Suite;

    #[tokio::test(start_paused = true)]
    async fn channel_passes_openraft_conformance_suite() {
        Suite::<Runtime>::test_spawn_join_handle().await;
        Suite::<Runtime>::test_mpsc_recv_empty().await;
        Suite::<Runtime>::test_mpsc_recv_channel_closed().await;
        Suite::<Runtime>::test_mpsc_weak_sender_wont_prevent_channel_close().await;
        Suite::<Runtime>::test_mpsc_weak_sender_upgrade().await;
        Suite::<Runtime>::test_mpsc_send().await;
        Suite::<Runtime>::test_mpsc_send_to_closed_channel().await;
        Suite::<Runtime>::test_mpsc_backpressure().await;
    }

    #[tokio::test(start_paused = true)]
    async fn messages_within_one_task_arrive_whichever_end_is_polled_first() {
        let (done, finished) = tokio::sync::oneshot::channel();
        let env = crate::env::Env::simulated(1, 0, Default::default());
        crate::env::TaskGroup::new(&env).spawn(async move {
            let [(ping, mut pings), (pong, mut pongs)] = [Mpsc::channel(1), Mpsc::channel(1)];
            let ask = async {
                for number in 0..10 {
                    ping.send(number).await.unwrap();
                    assert_eq!(pongs.recv().await, Some(number));
                }
            };
            let echo = async {
                for _ in 0..10 {
                    pong.send(pings.recv().await.unwrap()).await.unwrap();
                }
            };
            tokio::join!(biased; ask, echo);
            done.send(()).unwrap();
        });
        tokio::time::timeout(std::time::Duration::from_secs(1), finished).await.unwrap().unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn full_channel_delivers_the_messages_of_each_sender_in_order() {
        const MESSAGES: usize = 5_000;
        let (sender, mut receiver) = Mpsc::channel(2);
        for id in 0..3 {
            let sender = sender.clone();
            tokio::spawn(async move {
                for number in 0..MESSAGES {
                    sender.send((id, number)).await.unwrap();
                }
            });
        }
        drop(sender);

        let mut counts = [0; 3];
        while let Some((id, number)) = receiver.recv().await {
            assert_eq!(number, counts[id]);
            counts[id] += 1;
        }
        assert_eq!(counts, [MESSAGES; 3]);
    }

    #[tokio::test]
    async fn dropping_the_receiver_drops_the_messages_and_fails_a_waiting_sender() {
        let (sender, receiver) = Mpsc::channel(1);
        let queued = Arc::new(());
        sender.force_send(queued.clone());
        let (sent, ()) = tokio::join!(biased; sender.send(Arc::new(())), async { drop(receiver) });
        assert!(sent.is_err() && Arc::strong_count(&queued) == 1);
    }
}
