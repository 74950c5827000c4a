//! Rate limiting of catch-up traffic to followers, which leaves bandwidth for normal appends and heartbeats.
//!
//! Followers that lag and replacements of faulty replicas share one [`RateLimiter`] per node. The learners that moves
//! add are limited by the [`MoveThrottle`] instead, so neither kind of traffic uses up the other's budget.

use crate::{GroupId, NodeId, ReplicaId, clock};
use parking_lot::Mutex;
#[cfg(test)]
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// A schedule of sends that together keep to a rate.
pub(crate) struct RateLimiter {
    /// 0 means no limit.
    bytes_per_s: watch::Sender<u64>,
    available_at: Mutex<Instant>,
    /// Bytes reserved with `reserve` so far.
    #[cfg(test)]
    reserved_bytes: AtomicU64,
}

impl RateLimiter {
    pub(super) fn new(bytes_per_s: u64) -> Self {
        Self {
            bytes_per_s: watch::Sender::new(bytes_per_s),
            available_at: Mutex::new(clock::now()),
            #[cfg(test)]
            reserved_bytes: AtomicU64::new(0),
        }
    }

    /// Changes the rate, and admits the sends that wait for their turn at the previous one.
    pub(crate) fn set_rate(&self, bytes_per_s: u64) {
        let mut available_at = self.available_at.lock();
        if self.bytes_per_s.send_if_modified(|rate| std::mem::replace(rate, bytes_per_s) != bytes_per_s) {
            *available_at = clock::now();
        }
    }

    /// Reserves `bytes` and returns the delay before they may be sent.
    pub(super) fn reserve(&self, bytes: usize) -> Duration {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        #[cfg(test)]
        self.reserved_bytes.fetch_add(bytes, Relaxed);

        let now = clock::now();
        let mut available_at = self.available_at.lock();
        let send_at = (*available_at).max(now);
        let micros = bytes.saturating_mul(1_000_000).checked_div(*self.bytes_per_s.borrow());
        *available_at = send_at + Duration::from_micros(micros.unwrap_or(0));
        send_at - now
    }

    /// Reserves `bytes`, and returns a future that ends when they may be sent or the rate changes.
    pub(super) fn admit(&self, bytes: usize) -> impl Future<Output = ()> + Send + use<> {
        let mut rate = self.bytes_per_s.subscribe();
        let delay = if bytes == 0 { Duration::ZERO } else { self.reserve(bytes) };
        async move {
            if !delay.is_zero() {
                let _ = tokio::time::timeout(delay, rate.changed()).await;
            }
        }
    }

    /// Returns the bytes reserved with `reserve` so far.
    #[cfg(test)]
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes.load(Relaxed)
    }
}

/// The throttle of a learner that a move adds to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveLimit {
    /// The learner's node.
    pub node: NodeId,
    /// The rate at which this node sends, and the learner's node receives, for all moves that have this rate; 0 means
    /// no limit.
    pub bytes_per_s: u64,
    /// The number of nodes that send to the learner's node at this rate. Each gets an equal share of it.
    pub senders: u32,
}

/// A group and one of its learners.
type Learner = (GroupId, ReplicaId);

/// The limits of this node's moves.
#[derive(Default)]
pub(crate) struct MoveThrottle(watch::Sender<MoveLimits>);

#[derive(Default)]
struct MoveLimits {
    learners: BTreeMap<Learner, MoveLimit>,
    /// For each rate in use, a limiter for each receiving node, and one (`None`) for all that this node sends.
    limiters: BTreeMap<(u64, Option<NodeId>), Arc<RateLimiter>>,
}

impl MoveThrottle {
    /// Replaces all limits. Learners that are not listed are treated like any other follower.
    pub(crate) fn set(&self, learners: BTreeMap<Learner, MoveLimit>) {
        self.0.send_if_modified(|limits| {
            if limits.learners == learners {
                return false;
            }

            let previous = std::mem::take(&mut limits.limiters);
            for limit in learners.values().filter(|limit| limit.bytes_per_s > 0) {
                for key in [(limit.bytes_per_s, None), (limit.bytes_per_s, Some(limit.node))] {
                    let create = || Arc::new(RateLimiter::new(limit.bytes_per_s));
                    limits.limiters.entry(key).or_insert_with(|| previous.get(&key).map_or_else(create, Arc::clone));
                }
            }
            limits.learners = learners;
            true
        });
    }

    /// Returns the view that one stream of appends has of the throttle. `appended_bytes` is the current value of the
    /// leader's count of appended bytes.
    pub(super) fn pacer(&self, learner: Learner, appended_bytes: u64) -> StreamPacer {
        let limits = self.0.subscribe();
        let is_move = limits.borrow().learners.contains_key(&learner);
        StreamPacer { limits, learner, is_move, credit_used: appended_bytes }
    }
}

impl MoveLimits {
    fn rate_of(&self, learner: Learner) -> u64 {
        self.learners.get(&learner).map_or(0, |limit| limit.bytes_per_s)
    }

    /// Reserves `bytes` at the sender and at the receiver. Returns the rate and the delay; `None` without a limit.
    fn reserve(&self, learner: Learner, bytes: usize) -> Option<(u64, Duration)> {
        let MoveLimit { node, bytes_per_s, senders } = *self.learners.get(&learner)?;
        let sending = self.limiters.get(&(bytes_per_s, None))?;
        let receiving = self.limiters.get(&(bytes_per_s, Some(node)))?;
        let share = bytes.saturating_mul(senders.max(1) as usize);
        Some((bytes_per_s, sending.reserve(bytes).max(receiving.reserve(share))))
    }
}

/// The throttles as seen by one stream of appends to one follower.
///
/// **Invariant:** each byte that the leader appends lets the stream send one byte without charge. A throttle thus
/// limits how fast a follower's lag shrinks, and the follower catches up however fast its group is written.
pub(super) struct StreamPacer {
    limits: watch::Receiver<MoveLimits>,
    learner: Learner,
    is_move: bool,
    /// The value of the leader's count of appended bytes up to which this stream has used its credit.
    credit_used: u64,
}

impl StreamPacer {
    /// Whether the follower is a learner that a move adds. Takes no lock unless the limits have changed.
    pub(super) fn is_move(&mut self) -> bool {
        if self.limits.has_changed().unwrap_or(false) {
            self.is_move = self.limits.borrow_and_update().learners.contains_key(&self.learner);
        }
        self.is_move
    }

    /// Pays for `bytes` with the stream's credit as far as that goes, and returns the rest.
    pub(super) fn charge(&mut self, bytes: usize, appended_bytes: u64) -> usize {
        let credit = usize::try_from(appended_bytes.saturating_sub(self.credit_used)).unwrap_or(usize::MAX).min(bytes);
        self.credit_used += credit as u64;
        bytes - credit
    }

    /// Returns a future that ends when a move may send `bytes`. A change of the rate takes effect at once.
    pub(super) fn admit(&mut self, bytes: usize, appended_bytes: u64) -> impl Future<Output = ()> + Send + use<> {
        let charged = self.charge(bytes, appended_bytes);
        let mut limits = self.limits.clone();
        let learner = self.learner;
        async move {
            loop {
                let reservation = (charged > 0).then(|| limits.borrow().reserve(learner, charged)).flatten();
                let Some((rate, delay)) = reservation.filter(|(_, delay)| !delay.is_zero()) else { return };

                let rate_changed = async { limits.wait_for(|limits| limits.rate_of(learner) != rate).await.is_ok() };
                if tokio::time::timeout(delay, rate_changed).await != Ok(true) {
                    return;
                }
            }
        }
    }
}
