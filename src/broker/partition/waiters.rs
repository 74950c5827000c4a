//! The table of *waiters*: fetches of client sessions that are parked until a partition's high watermark rises.
//!
//! The partition's *watermarks* are its published log start, high watermark, epoch and role; a waiter's *threshold* is
//! the offset or byte count that it waits for. A *turn* is one pass of the partition's actor over its pending messages.
//!
//! **The wake-up rule:**
//!
//! 1. The actor is the only writer of a partition's watermarks *and* of this table; both change in the same turn.
//! 2. Advance: store the watermarks, acknowledge producers, then remove every waiter whose threshold is reached and
//!    wake it.
//! 3. Park: **compare first, insert second.** A session that read an old high watermark is woken in the same turn.
//! 4. A wake-up is one-shot, idempotent and carries the waiter's token; it is a hint: the session decides from the
//!    watermarks.
//! 5. Any change that makes waiting pointless wakes all waiters: role, term, log start, deletion, shutdown.
//! 6. A dropped [`Waiter`] wakes from its `Drop`: a `ParkRequest` lost in a mailbox still wakes its session.
//!
//! **Invariant:** at the end of a turn no parked waiter is satisfied by the watermarks.

use highwater_protocol::limits;
use highwater_util::Bug;
use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::Arc,
};

/// The threshold that a waiter waits for: an offset, or a count of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeAt {
    /// The value that `bytes_at_hw`, the byte count below the high watermark, must reach.
    Bytes(u64),
    /// The offset that the high watermark must reach.
    Offset(u64),
}

/// Why a waiter was woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeReason {
    /// The waiter's threshold was reached.
    Ready,
    /// The replica's role, epoch or readiness to serve has changed.
    RoleChanged,
    /// The log start moved.
    Truncated,
    /// The replica is gone from this node, or the node shuts down.
    Gone,
}

/// The notification that one waiter was woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wakeup {
    /// The waiter's token.
    pub token: u64,
    /// The reason for the wake-up.
    pub reason: WakeReason,
}

/// The receiver of a session's wake-ups. A partition's actor calls it, so it must only forward them and never block.
pub trait WakeTarget: Send + Sync + 'static {
    /// Delivers wake-ups, at most [`limits::WAKEUPS_PER_MESSAGE_MAX`] per call.
    fn wake(&self, wakeups: Vec<Wakeup>);
}

/// A parked fetch: the target to wake, and a token that identifies the fetch. The session chooses the token, unique on
/// the node.
pub struct Waiter(Option<(Arc<dyn WakeTarget>, u64)>);

impl Waiter {
    /// Creates a waiter that wakes `target`.
    pub fn new(target: Arc<dyn WakeTarget>, token: u64) -> Self {
        Self(Some((target, token)))
    }

    /// The waiter's token.
    pub fn token(&self) -> u64 {
        self.0.as_ref().map_or(0, |(_, token)| *token)
    }

    /// Drops the waiter without waking it, at its session's request.
    pub fn cancel(mut self) {
        self.0 = None;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if let Some((target, token)) = self.0.take() {
            target.wake(vec![Wakeup { token, reason: WakeReason::Gone }]);
        }
    }
}

impl fmt::Debug for Waiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Waiter({})", self.token())
    }
}

/// The waiters of one partition.
#[derive(Default)]
pub struct Waiters {
    by_bytes: BTreeMap<(u64, u64), Waiter>,
    by_offset: BTreeMap<(u64, u64), Waiter>,
    thresholds: BTreeMap<u64, WakeAt>,
    wakeups: PendingWakeups,
}

impl Waiters {
    /// Parks a waiter, or queues its wake-up if its threshold is already reached or the session's epoch is out of date
    /// (`epoch_differs`). `bytes` and `offset` are the current byte count and offset of the high watermark.
    pub fn park(&mut self, wake_at: WakeAt, waiter: Waiter, bytes: u64, offset: u64, epoch_differs: bool) {
        let token = waiter.token();
        self.unpark(token);

        if epoch_differs {
            return self.wakeups.add(waiter, WakeReason::RoleChanged);
        }

        let reached = match wake_at {
            WakeAt::Bytes(at) => bytes >= at,
            WakeAt::Offset(at) => offset >= at,
        };
        if reached && !Bug::ParkBlind.is_injected() {
            return self.wakeups.add(waiter, WakeReason::Ready);
        }

        self.thresholds.insert(token, wake_at);
        match wake_at {
            WakeAt::Bytes(at) => self.by_bytes.insert((at, token), waiter),
            WakeAt::Offset(at) => self.by_offset.insert((at, token), waiter),
        };
    }

    /// Removes a waiter without waking it.
    pub fn unpark(&mut self, token: u64) {
        let waiter = match self.thresholds.remove(&token) {
            Some(WakeAt::Bytes(at)) => self.by_bytes.remove(&(at, token)),
            Some(WakeAt::Offset(at)) => self.by_offset.remove(&(at, token)),
            None => None,
        };
        if let Some(waiter) = waiter {
            waiter.cancel();
        }
    }

    /// Queues wake-ups for all waiters whose threshold is reached now that the high watermark is at `offset`, with
    /// `bytes` below it.
    pub fn queue_due_wakeups(&mut self, bytes: u64, offset: u64) {
        for (map, current) in [(&mut self.by_bytes, bytes), (&mut self.by_offset, offset)] {
            while let Some(first) = map.first_entry()
                && first.key().0 <= current
            {
                let waiter = first.remove();
                self.thresholds.remove(&waiter.token());
                self.wakeups.add(waiter, WakeReason::Ready);
            }
        }
    }

    /// Queues wake-ups for all waiters, whatever their thresholds.
    pub fn queue_all_wakeups(&mut self, reason: WakeReason) {
        self.thresholds.clear();
        for map in [&mut self.by_bytes, &mut self.by_offset] {
            for waiter in std::mem::take(map).into_values() {
                self.wakeups.add(waiter, reason);
            }
        }
    }

    /// Delivers the wake-ups queued since the last call, and passes every wake-up to `on_wakeup`. Called after
    /// producers are acknowledged.
    pub fn deliver_wakeups(&mut self, on_wakeup: impl FnMut(&Wakeup)) {
        let by_target = std::mem::take(&mut self.wakeups).by_target;
        by_target.iter().flat_map(|(_, target_wakeups)| target_wakeups).for_each(on_wakeup);
        for (target, wakeups) in by_target {
            if wakeups.len() <= limits::WAKEUPS_PER_MESSAGE_MAX {
                target.wake(wakeups);
            } else {
                wakeups.chunks(limits::WAKEUPS_PER_MESSAGE_MAX).for_each(|chunk| target.wake(chunk.to_vec()));
            }
        }
    }

    /// Returns the number of parked waiters.
    pub fn len(&self) -> usize {
        self.thresholds.len()
    }

    /// Whether no waiter is parked.
    pub fn is_empty(&self) -> bool {
        self.thresholds.is_empty()
    }

    /// Whether a parked waiter's threshold is reached at these `bytes` and `offset`. Never true at the end of a turn.
    pub fn has_due_waiter(&self, bytes: u64, offset: u64) -> bool {
        self.by_bytes.first_key_value().is_some_and(|(key, _)| key.0 <= bytes)
            || self.by_offset.first_key_value().is_some_and(|(key, _)| key.0 <= offset)
    }
}

/// The wake-ups gathered in a turn, grouped by target. Targets are in the order of their first wake-up.
#[derive(Default)]
struct PendingWakeups {
    by_target: Vec<(Arc<dyn WakeTarget>, Vec<Wakeup>)>,
    /// Each target's index in `by_target`, by the target's memory address. There is one target per connection, so there
    /// may be many.
    target_indexes: HashMap<usize, usize>,
}

impl PendingWakeups {
    fn add(&mut self, mut waiter: Waiter, reason: WakeReason) {
        let Some((target, token)) = waiter.0.take() else { return };
        let wakeup = Wakeup { token, reason };
        let index =
            *self.target_indexes.entry(Arc::as_ptr(&target).cast::<()>().addr()).or_insert(self.by_target.len());
        match self.by_target.get_mut(index) {
            Some((_, wakeups)) => wakeups.push(wakeup),
            None => self.by_target.push((target, vec![wakeup])),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[derive(Default)]
    struct RecordingTarget(Mutex<Vec<Wakeup>>);
    impl WakeTarget for RecordingTarget {
        fn wake(&self, wakeups: Vec<Wakeup>) {
            self.0.lock().extend(wakeups);
        }
    }

    /// Guards against a linear search through the targets for each waiter, with which this test would take minutes.
    #[test]
    fn partition_wakes_many_waiting_readers_in_linear_time() {
        const TARGETS: u64 = 100_000;
        let wake_targets: Vec<_> = (0..TARGETS).map(|_| Arc::new(RecordingTarget::default())).collect();
        let mut waiters = Waiters::default();
        for (token, wake_target) in (1..).zip(&wake_targets) {
            waiters.park(WakeAt::Offset(1), Waiter::new(wake_target.clone(), token), 0, 0, false);
        }
        waiters.queue_due_wakeups(0, 1);
        waiters.deliver_wakeups(|_| ());
        assert!(wake_targets.iter().all(|wake_target| wake_target.0.lock().len() == 1));
    }

    #[derive(Clone, Debug)]
    enum Step {
        Park { bytes: bool, at: u64, stale: bool },
        Unpark(usize),
        Advance { bytes: u64, records: u64 },
        WakeAll,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            4 => (any::<bool>(), 0..400u64, prop::bool::weighted(0.1))
                .prop_map(|(bytes, at, stale)| Step::Park { bytes, at, stale }),
            1 => (0..20usize).prop_map(Step::Unpark),
            3 => (0..60u64, 0..40u64).prop_map(|(bytes, records)| Step::Advance { bytes, records }),
            1 => Just(Step::WakeAll),
        ];
        prop::collection::vec(step, 0..60)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

        #[test]
        fn partition_wakes_each_waiting_reader_exactly_once_when_enough_data_is_available(steps in steps()) {
            let wake_target = Arc::new(RecordingTarget::default());
            let mut waiters = Waiters::default();
            let mut bytes = 0;
            let mut offset = 0;
            let mut token = 0;
            let mut waiting = BTreeSet::new();

            for step in steps {
                match step {
                    Step::Park { bytes: by_bytes, at, stale } => {
                        token += 1;
                        waiting.insert(token);
                        let at = if by_bytes { WakeAt::Bytes(at) } else { WakeAt::Offset(at) };
                        waiters.park(at, Waiter::new(wake_target.clone(), token), bytes, offset, stale);
                    }
                    Step::Unpark(nth) => {
                        if let Some(token) = waiting.iter().nth(nth).copied() {
                            waiters.unpark(token);
                            waiting.remove(&token);
                        }
                    }
                    Step::Advance { bytes: more, records } => {
                        bytes += more;
                        offset += records;
                        waiters.queue_due_wakeups(bytes, offset);
                    }
                    Step::WakeAll => waiters.queue_all_wakeups(WakeReason::RoleChanged),
                }

                waiters.deliver_wakeups(|_| ());
                for wakeup in wake_target.0.lock().drain(..) {
                    prop_assert!(waiting.remove(&wakeup.token), "{wakeup:?} woken twice or after being unparked");
                }
                prop_assert!(!waiters.has_due_waiter(bytes, offset));
                prop_assert_eq!(waiters.len(), waiting.len());
            }

            drop(waiters);
            for wakeup in wake_target.0.lock().drain(..) {
                prop_assert_eq!(wakeup.reason, WakeReason::Gone);
                prop_assert!(waiting.remove(&wakeup.token));
            }
            prop_assert!(waiting.is_empty());
        }
    }
}
