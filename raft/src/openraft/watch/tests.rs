use super::*;
use crate::openraft::runtime::Runtime;
use openraft_rt::{AsyncRuntime, testing::Suite};
use openraft_rt_tokio::TokioRuntime;
use proptest::prelude::*;
use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::{Pin, pin},
    sync::atomic::{AtomicBool, AtomicU32},
    task::Wake,
    thread,
    time::Duration,
};

type TokioWatch = <TokioRuntime as AsyncRuntime>::Watch;

/// A waker that counts its wake-ups.
#[derive(Default)]
struct CountingWaker(AtomicU32);

impl Wake for CountingWaker {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, SeqCst);
    }
}

#[derive(Debug, Clone)]
enum Op {
    Send(usize, u32),
    Modify(usize, u32, bool),
    Panic(usize, u32),
    BorrowFromSender(usize),
    CloneSender(usize),
    DropSender(usize),
    Subscribe(usize),
    /// A poll of a receiver's `changed`, which starts a wait if there is none; with `true`, the poll uses a new waker.
    Poll(usize, bool),
    Cancel(usize),
    Borrow(usize),
    Update(usize),
    Clone(usize),
    Drop(usize),
}

/// A receiver, idle or waiting. A waiting receiver is owned by its future, which must finish to give it back.
enum ReceiverState<R> {
    Idle(R),
    Waiting(PendingWait<R>),
}

type WaitOutcome<R> = (R, Option<Result<(), RecvError>>);

struct PendingWait<R> {
    changed: Pin<Box<dyn Future<Output = WaitOutcome<R>>>>,
    cancel: Arc<AtomicBool>,
    wakers: Vec<Arc<CountingWaker>>,
}

struct Harness<W: Watches> {
    senders: Vec<W::Sender<u32>>,
    receivers: VecDeque<ReceiverState<W::Receiver<u32>>>,
}

impl<W: Watches + 'static> Harness<W>
where
    W::Receiver<u32>: 'static,
{
    fn new() -> Self {
        let (sender, receiver) = W::channel(0);
        Self { senders: vec![sender], receivers: [ReceiverState::Idle(receiver)].into() }
    }

    /// Runs one operation. Returns its result as text, and how often each waker of each waiting receiver has been
    /// called so far.
    fn step(&mut self, op: &Op) -> (String, Vec<Vec<u32>>) {
        let outcome = self.sender_step(op).or_else(|| self.receiver_step(op)).unwrap_or_default();
        let wake_counts = self.receivers.iter().filter_map(|state| match state {
            ReceiverState::Idle(_) => None,
            ReceiverState::Waiting(wait) => Some(wait.wakers.iter().map(|waker| waker.0.load(SeqCst)).collect()),
        });
        (outcome, wake_counts.collect())
    }

    fn sender_step(&mut self, op: &Op) -> Option<String> {
        let (Op::Send(index, _) | Op::Modify(index, ..) | Op::Panic(index, _) | Op::BorrowFromSender(index)) = op
        else {
            return self.sender_lifecycle_step(op);
        };

        let sender = self.senders.get(index % self.senders.len().max(1))?;
        Some(match *op {
            Op::Send(_, value) => format!("{:?}", sender.send(value).map_err(|error| error.0)),
            Op::Modify(_, new, modified) => {
                let modify = |value: &mut u32| (mem::replace(value, new), modified).1;
                sender.send_if_modified(modify).to_string()
            }
            Op::Panic(_, new) => {
                let modify = |value: &mut u32| {
                    *value = new;
                    resume_unwind(Box::new("injected panic"))
                };
                let panicked = catch_unwind(AssertUnwindSafe(|| sender.send_if_modified(modify)));
                panicked.is_err().to_string()
            }
            _ => sender.borrow_watched().to_string(),
        })
    }

    fn sender_lifecycle_step(&mut self, op: &Op) -> Option<String> {
        let (Op::CloneSender(index) | Op::DropSender(index) | Op::Subscribe(index)) = op else { return None };
        let index = index % self.senders.len().max(1);
        let sender = self.senders.get(index)?;
        match op {
            Op::CloneSender(_) => self.senders.push(sender.clone()),
            Op::DropSender(_) => drop(self.senders.remove(index)),
            _ => self.receivers.push_back(ReceiverState::Idle(sender.subscribe())),
        }
        Some(String::new())
    }

    fn receiver_step(&mut self, op: &Op) -> Option<String> {
        let (Op::Poll(index, _)
        | Op::Cancel(index)
        | Op::Borrow(index)
        | Op::Update(index)
        | Op::Clone(index)
        | Op::Drop(index)) = op
        else {
            return None;
        };

        let state = self.receivers.remove(index % self.receivers.len().max(1))?;
        let mut outcome = String::new();
        let state = match (op, state) {
            (Op::Drop(_), _) => return Some(outcome),
            (Op::Poll(_, new_waker), state) => {
                let (state, polled) = state.poll(*new_waker);
                outcome = format!("{polled:?}");
                state
            }
            (_, state) => {
                let mut receiver = state.into_receiver();
                match op {
                    Op::Borrow(_) => outcome = receiver.borrow_watched().to_string(),
                    Op::Update(_) => outcome = receiver.borrow_and_update().to_string(),
                    Op::Clone(_) => self.receivers.push_back(ReceiverState::Idle(receiver.clone())),
                    _ => {}
                }
                ReceiverState::Idle(receiver)
            }
        };

        self.receivers.push_back(state);
        Some(outcome)
    }
}

impl<R> ReceiverState<R> {
    /// Cancels the wait, if there is one, and returns the receiver.
    fn into_receiver(self) -> R {
        match self {
            ReceiverState::Idle(receiver) => receiver,
            ReceiverState::Waiting(mut wait) => {
                wait.cancel.store(true, SeqCst);
                let Poll::Ready((receiver, None)) = wait.changed.as_mut().poll(&mut Context::from_waker(Waker::noop()))
                else {
                    panic!("a cancelled wait must return the receiver");
                };
                receiver
            }
        }
    }

    fn poll<W: Watches<Receiver<u32> = R> + 'static>(self, new_waker: bool) -> (Self, Poll<Result<(), RecvError>>)
    where
        R: WatchReceiver<W, u32> + 'static,
    {
        let mut wait = match self {
            ReceiverState::Waiting(wait) => wait,
            ReceiverState::Idle(receiver) => {
                let cancel = Arc::new(AtomicBool::default());
                PendingWait {
                    changed: Box::pin(wait_for_change::<W>(receiver, cancel.clone())),
                    cancel,
                    wakers: Vec::new(),
                }
            }
        };

        if new_waker || wait.wakers.is_empty() {
            wait.wakers.push(Arc::default());
        }

        let waker = wait.wakers.last().unwrap().clone().into();
        match wait.changed.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready((receiver, Some(changed))) => (ReceiverState::Idle(receiver), Poll::Ready(changed)),
            Poll::Ready(_) => panic!("the wait ended without a result, but was not cancelled"),
            Poll::Pending => (ReceiverState::Waiting(wait), Poll::Pending),
        }
    }
}

async fn wait_for_change<W: Watches>(
    mut receiver: W::Receiver<u32>,
    cancel: Arc<AtomicBool>,
) -> WaitOutcome<W::Receiver<u32>> {
    let outcome = {
        let mut changed = pin!(receiver.changed());
        poll_fn(|cx| match cancel.load(SeqCst) {
            true => Poll::Ready(None),
            false => changed.as_mut().poll(cx).map(Some),
        })
        .await
    };
    (receiver, outcome)
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let index = 0usize..4;
    let value = 0u32..100;
    let op = prop_oneof![
        4 => (index.clone(), value.clone()).prop_map(|(index, value)| Op::Send(index, value)),
        3 => (index.clone(), value.clone(), any::<bool>()).prop_map(|(index, value, modified)| Op::Modify(index, value, modified)),
        1 => (index.clone(), value).prop_map(|(index, value)| Op::Panic(index, value)),
        1 => index.clone().prop_map(Op::BorrowFromSender),
        1 => index.clone().prop_map(Op::CloneSender),
        1 => index.clone().prop_map(Op::DropSender),
        1 => index.clone().prop_map(Op::Subscribe),
        8 => (index.clone(), any::<bool>()).prop_map(|(index, other)| Op::Poll(index, other)),
        1 => index.clone().prop_map(Op::Cancel),
        2 => index.clone().prop_map(Op::Borrow),
        2 => index.clone().prop_map(Op::Update),
        1 => index.clone().prop_map(Op::Clone),
        1 => index.prop_map(Op::Drop),
    ];
    prop::collection::vec(op, 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 1000, ..Default::default() })]

    #[test]
    fn custom_watch_channel_behaves_like_tokio_watch_channel(ops in ops()) {
        let mut ours = Harness::<Watch>::new();
        let mut reference = Harness::<TokioWatch>::new();
        for op in &ops {
            prop_assert_eq!(ours.step(op), reference.step(op), "{:?}", op);
        }

        // The value that each receiver has seen by now.
        for _ in 0..ours.receivers.len() {
            for op in [Op::Borrow(0), Op::Poll(ours.receivers.len() - 1, false)] {
                prop_assert_eq!(ours.step(&op), reference.step(&op), "final check: {:?}", op);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn watch_channel_passes_openraft_conformance_suite() {
    let suite = async {
        Suite::<Runtime>::test_watch_init_value().await;
        Suite::<Runtime>::test_watch_overwrite_init_value().await;
        Suite::<Runtime>::test_watch_send_error_no_receiver().await;
        Suite::<Runtime>::test_watch_send_if_modified().await;
        Suite::<Runtime>::test_watch_wait_until_ge().await;
        Suite::<Runtime>::test_watch_wait_until().await;
        Suite::<Runtime>::test_watch_changed_marks_as_seen().await;
        Suite::<Runtime>::test_watch_borrow_and_update_marks_seen().await;
        Suite::<Runtime>::test_watch_changed_returns_immediately_when_unseen().await;
        Suite::<Runtime>::test_watch_multiple_borrow_then_changed().await;
        Suite::<Runtime>::test_watch_wait_loop_pattern().await;
        Suite::<Runtime>::test_watch_multiple_receivers().await;
        Suite::<Runtime>::test_watch_subscribe().await;
        Suite::<Runtime>::test_watch_send_if_different().await;
        Suite::<Runtime>::test_watch_send_if_greater().await;
    };

    tokio::time::timeout(Duration::from_secs(60), suite).await.expect("the suite timed out");
}

fn poll_once(receiver: &mut Receiver<u32>, waker: &Waker) -> Poll<Result<(), RecvError>> {
    pin!(receiver.changed()).poll(&mut Context::from_waker(waker))
}

#[test]
fn watch_channel_receiver_registers_at_most_one_waker() {
    let (sender, mut receiver) = Watch::channel(0);
    let waker_count = |sender: &Sender<u32>| {
        let list = sender.0.waiters.lock();
        assert_eq!(list.wakers.len(), sender.0.waiters.count.load(SeqCst));
        list.wakers.len()
    };

    let [first, second] = [Arc::new(CountingWaker::default()), Arc::default()];
    let mut other = receiver.clone();
    for woken in [&first, &first, &second] {
        assert!(poll_once(&mut receiver, &woken.clone().into()).is_pending());
        assert_eq!(waker_count(&sender), 1);
    }
    assert_eq!((Arc::strong_count(&first), Arc::strong_count(&second)), (1, 2), "only the newest waker must be kept");

    assert!(poll_once(&mut other, &first.clone().into()).is_pending());
    drop(receiver);
    assert_eq!(
        (waker_count(&sender), Arc::strong_count(&second)),
        (1, 1),
        "the waker must be dropped with its receiver"
    );

    sender.send(1).unwrap();
    assert_eq!((waker_count(&sender), Arc::strong_count(&first)), (0, 1));
    assert_eq!((first.0.load(SeqCst), second.0.load(SeqCst)), (1, 0));
}

/// A waker that records, when woken and when dropped, whether the channel's locks are free and its version matches its
/// value.
struct LockProbe {
    sender: Sender<u32>,
    locks_free: Arc<Mutex<Vec<bool>>>,
}

impl LockProbe {
    fn record(&self) {
        let shared = &self.sender.0;
        let value_unlocked = shared
            .value
            .try_write()
            .is_some_and(|value_unlocked| u64::from(*value_unlocked) == shared.version.load(SeqCst));
        let free = value_unlocked && shared.waiters.list.try_lock().is_some();
        self.locks_free.lock().push(free);
    }
}

impl Wake for LockProbe {
    fn wake(self: Arc<Self>) {
        self.record();
    }
}

impl Drop for LockProbe {
    fn drop(&mut self) {
        self.record();
    }
}

#[test]
fn watch_channel_holds_no_lock_while_waking_or_dropping_wakers() {
    let (sender, mut receiver) = Watch::channel(0);
    let locks_free = Arc::new(Mutex::new(Vec::new()));
    let waker = || Waker::from(Arc::new(LockProbe { sender: sender.clone(), locks_free: locks_free.clone() }));
    let take_records = || mem::take(&mut *locks_free.lock());

    let _ = poll_once(&mut receiver, &waker());
    let _ = poll_once(&mut receiver, &waker());
    assert_eq!(take_records(), [true], "the replaced waker is dropped");

    sender.send(1).unwrap();
    assert_eq!(take_records(), [true, true], "the waker is woken, then dropped");

    assert!(poll_once(&mut receiver, &waker()).is_ready());
    let _ = poll_once(&mut receiver, &waker());
    take_records();
    drop(receiver);
    assert_eq!(take_records(), [true], "the waker is dropped with its receiver");
}

#[test]
fn watch_channel_wakes_receiver_that_starts_waiting_during_a_send() {
    let (sender, mut receiver) = Watch::channel(0);
    let woken = Arc::new(CountingWaker::default());
    sender.send_if_modified(|_| poll_once(&mut receiver, &woken.clone().into()).is_pending());
    assert_eq!(woken.0.load(SeqCst), 1);
}

#[tokio::test]
async fn watch_channel_receiver_that_is_always_ready_still_yields_to_other_tasks() {
    let (sender, mut receiver) = Watch::channel(0);
    let other = tokio::spawn(async {});
    for n in 0..1000 {
        sender.send(n).unwrap();
        receiver.changed().await.unwrap();
    }
    assert!(other.is_finished());
}

/// Receives until the sender is dropped, and returns the last value. Asserts that each completed send, and the drop,
/// woke the receiver.
fn receive_until_closed(mut receiver: Receiver<u32>, last_sent: &AtomicU32, closed: &AtomicBool) -> u32 {
    let woken = Arc::new(CountingWaker::default());
    let waker = woken.clone().into();

    loop {
        let seen = *receiver.borrow_and_update();
        let mut changed = pin!(receiver.changed());
        loop {
            woken.0.store(0, SeqCst);
            match changed.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(Ok(())) => break,
                Poll::Ready(Err(_)) => return seen,
                Poll::Pending => {}
            }

            loop {
                let wakeup_due = last_sent.load(SeqCst) > seen || closed.load(SeqCst);
                if woken.0.load(SeqCst) > 0 {
                    break;
                }
                assert!(!wakeup_due, "lost wake-up after value {seen}");
                thread::yield_now();
            }
        }
    }
}

#[test]
fn watch_channel_loses_no_wakeups_when_receivers_run_on_other_threads() {
    const SENDS: u32 = 20_000;
    let (sender, receiver) = Watch::channel(0);
    let last_sent = AtomicU32::new(0);
    let closed = AtomicBool::new(false);

    thread::scope(|scope| {
        let receiver_threads = [receiver.clone(), receiver]
            .map(|receiver| scope.spawn(|| receive_until_closed(receiver, &last_sent, &closed)));

        for n in 1..=SENDS {
            // Holding the list's lock stops a receiver that is about to wait between its two checks. The lock is kept
            // only while the list is empty: otherwise the send would need it too, and deadlock.
            let list = (n % 2 == 0).then(|| sender.0.waiters.lock());
            let list = list.filter(|list| list.wakers.is_empty());
            thread::yield_now();
            let sent = sender.send(n);
            drop(list);
            // An error means that the receiving threads have panicked.
            if sent.is_err() {
                break;
            }
            last_sent.store(n, SeqCst);
        }

        drop(sender);
        closed.store(true, SeqCst);
        assert_eq!(receiver_threads.map(|handle| handle.join().unwrap()), [SENDS; 2]);
    });
}
