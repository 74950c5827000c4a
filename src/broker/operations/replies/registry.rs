//! The reply destinations of one node, and the replies that wait in them.
//!
//! **Invariants**
//! - A destination is in the registry exactly as long as its [`ReplyOwner`] lists it.
//! - Each reply holds a permit of its owner's share of the reply pool until it is dropped.
//! - Owners that do not receive their replies leave the last quarter of the pool to those that do.

use crate::{
    config,
    runtime::{BytePermit, BytePool, PoolFull},
};
use highwater_protocol::{
    api::{Code, ErrorCode, Refused},
    batch::Batch,
    limits,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::Arc,
};
use tokio::sync::Notify;

/// Smallest size of the reply pool, in bytes: its last quarter holds the largest reply.
const POOL_BYTES_MIN: u64 = 4 * limits::BATCH_BYTES_MAX as u64;
/// The part of the pool, as a divisor, up to which an owner's replies may take its last quarter.
const SMALL_BACKLOG_DIVISOR: u64 = 256;

/// A reply that was sent to a destination. It counts against its owner's memory limit until it is dropped, so a gateway
/// can keep it until its client has acknowledged it.
pub struct HeldReply {
    /// The reply's records.
    pub batch: Batch,
    /// The reservation of the batch's memory.
    pub permit: BytePermit,
}

/// The reply destinations of a node, by the secrets of their addresses. Clones share all state.
#[derive(Clone)]
pub(crate) struct Registry {
    destinations: Arc<Mutex<BTreeMap<u128, Arc<Destination>>>>,
    pool: BytePool,
}

#[cfg(test)]
impl Default for Registry {
    fn default() -> Self {
        Self::new(&config::Pools::default())
    }
}

impl Registry {
    /// Creates an empty registry. Its pool shrinks with the response pool, and so with the node's memory limit.
    pub(crate) fn new(pools: &config::Pools) -> Self {
        let bytes = (pools.response_bytes / 2).clamp(POOL_BYTES_MIN, limits::REPLY_POOL_BYTES);
        Self { destinations: Arc::default(), pool: BytePool::new("reply", bytes) }
    }

    pub(super) fn new_owner(&self) -> ReplyOwner {
        let share_bytes = (self.pool.limit() / limits::POOL_SHARE).max(limits::BATCH_BYTES_MAX.into());
        let share = self.pool.share("connection's share of the reply", share_bytes);
        ReplyOwner(Arc::new(OwnerState { registry: self.clone(), share, destinations: Mutex::default() }))
    }

    /// Adds a reply to a destination; without one, only checks that the destination exists.
    pub(super) fn deliver(&self, secret: u128, reply: Option<Batch>) -> Result<(), Refused> {
        let destination = self.destinations.lock().get(&secret).cloned();
        let destination = destination.ok_or_else(Refused::reply_destination_gone)?;
        let Some(batch) = reply else { return Ok(()) };
        let permit = self.reserve(&destination.share, batch.bytes_len().into()).map_err(|full| {
            Refused::new(Code::Overloaded, format!("{full}; retry when the requester has received its replies"))
        })?;
        destination.push(HeldReply { batch, permit })
    }

    fn reserve(&self, share: &BytePool, bytes: u64) -> Result<BytePermit, PoolFull> {
        let (used, limit) = (self.pool.used(), self.pool.limit() / 4 * 3);
        let backlog = share.used();
        if used + bytes > limit && backlog > 0 && backlog + bytes > self.pool.limit() / SMALL_BACKLOG_DIVISOR {
            return Err(PoolFull { pool: "reply", requested: bytes, used, limit });
        }
        share.try_acquire(bytes)
    }
}

/// The owner of one connection's reply destinations. They are deleted when its last clone is dropped.
#[derive(Clone)]
pub struct ReplyOwner(Arc<OwnerState>);

struct OwnerState {
    registry: Registry,
    share: BytePool,
    destinations: Mutex<BTreeMap<u128, Arc<Destination>>>,
}

impl ReplyOwner {
    pub(super) fn open(&self, secret: u128) -> Result<(), Refused> {
        let mut owned = self.0.destinations.lock();
        let mut all = self.0.registry.destinations.lock();

        let limit_error = |holder: &str, limit: usize| {
            let message = format!("{holder} already has {limit} reply destinations: close those that are not in use");
            Err(Refused::with_error_code(ErrorCode::LIMIT_EXCEEDED, message))
        };
        if owned.len() >= limits::REPLY_DESTINATIONS_PER_CONNECTION_MAX {
            return limit_error("the connection", limits::REPLY_DESTINATIONS_PER_CONNECTION_MAX);
        }
        // A connection always gets its first destination, so that other clients cannot keep it from making requests.
        if all.len() >= limits::REPLY_DESTINATIONS_PER_NODE_MAX && !owned.is_empty() {
            return limit_error("the node", limits::REPLY_DESTINATIONS_PER_NODE_MAX);
        }

        let replies = Mutex::new(Some(VecDeque::new()));
        let destination = Arc::new(Destination { share: self.0.share.clone(), replies, changed: Notify::new() });
        all.insert(secret, destination.clone());
        owned.insert(secret, destination);
        Ok(())
    }

    pub(super) fn find(&self, secret: u128) -> Option<Arc<Destination>> {
        self.0.destinations.lock().get(&secret).cloned()
    }

    /// Deletes a destination, if it is one of this owner's.
    pub(super) fn close(&self, secret: u128) {
        let destination = self.0.destinations.lock().remove(&secret);
        if let Some(destination) = destination {
            self.0.delete(secret, &destination);
        }
    }
}

impl OwnerState {
    fn delete(&self, secret: u128, destination: &Destination) {
        self.registry.destinations.lock().remove(&secret);
        destination.replies.lock().take();
        destination.changed.notify_waiters();
    }
}

impl Drop for OwnerState {
    fn drop(&mut self) {
        for (secret, destination) in std::mem::take(self.destinations.get_mut()) {
            self.delete(secret, &destination);
        }
    }
}

pub(super) struct Destination {
    share: BytePool,
    /// The waiting replies, oldest first; `None` once the destination is deleted.
    replies: Mutex<Option<VecDeque<HeldReply>>>,
    changed: Notify,
}

// An idle destination also has an entry in two maps, whose nodes are at least half full.
const _: () = assert!(size_of::<Destination>() + 4 * size_of::<(u128, Arc<Destination>)>() <= 512);

impl Destination {
    fn push(&self, reply: HeldReply) -> Result<(), Refused> {
        let mut replies = self.replies.lock();
        replies.as_mut().ok_or_else(Refused::reply_destination_gone)?.push_back(reply);
        drop(replies);
        self.changed.notify_waiters();
        Ok(())
    }

    /// Waits for replies and removes the oldest: at least one, and more up to `bytes_max`. Cancel-safe.
    pub(super) async fn receive(&self, bytes_max: usize) -> Result<Vec<HeldReply>, Refused> {
        loop {
            // Created before the check, so that no wake-up is lost.
            let changed = pin!(self.changed.notified());
            let replies = self.take(bytes_max)?;
            if !replies.is_empty() {
                return Ok(replies);
            }
            changed.await;
        }
    }

    fn take(&self, bytes_max: usize) -> Result<Vec<HeldReply>, Refused> {
        let mut replies = self.replies.lock();
        let replies = replies.as_mut().ok_or_else(Refused::reply_destination_gone)?;

        let mut bytes = 0;
        let fitting = replies.iter().take_while(|reply| {
            bytes += reply.batch.bytes_len() as usize;
            bytes <= bytes_max
        });
        let count = fitting.count().max(1);
        if count >= replies.len() {
            // An idle destination keeps no buffer.
            return Ok(std::mem::take(replies).into());
        }
        Ok(replies.drain(..count).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use highwater_protocol::batch::Builder;

    fn reply(bytes: usize) -> Option<Batch> {
        let mut builder = Builder::default();
        builder.push(0, None, Some(&vec![0; bytes]), &[]).unwrap();
        builder.build().ok()
    }

    #[test]
    fn destination_returns_replies_in_order_within_the_byte_limit_and_then_keeps_no_memory() {
        let registry = Registry::default();
        let owner = registry.new_owner();
        owner.open(1).unwrap();
        for bytes in [5_000, 1_000, 1_001, 1_002] {
            registry.deliver(1, reply(bytes)).unwrap();
        }

        let destination = owner.find(1).unwrap();
        for expected in [&[5_000][..], &[1_000, 1_001], &[1_002]] {
            let received = destination.receive(2_500).now_or_never().unwrap().unwrap();
            assert!(received.into_iter().map(|held| Some(held.batch)).eq(expected.iter().copied().map(reply)));
        }
        assert!(destination.receive(2_500).now_or_never().is_none());
        assert_eq!(destination.replies.lock().as_ref().map(VecDeque::capacity), Some(0));
        assert_eq!(registry.pool.used(), 0);
    }

    #[test]
    fn dropping_the_owner_deletes_its_destinations_and_ends_waiting_receives() {
        let registry = Registry::default();
        let owner = registry.new_owner();
        owner.open(1).unwrap();
        owner.open(2).unwrap();
        registry.deliver(2, reply(10)).unwrap();
        let destination = owner.find(1).unwrap();
        let mut receive = pin!(destination.receive(1));
        assert!(receive.as_mut().now_or_never().is_none());

        drop(owner);
        assert_eq!(receive.now_or_never().unwrap().err(), Some(Refused::reply_destination_gone()));
        assert_eq!(registry.deliver(2, None), Err(Refused::reply_destination_gone()));
        assert_eq!((registry.destinations.lock().len(), registry.pool.used()), (0, 0));
    }

    #[test]
    fn connection_cannot_receive_from_or_close_the_destination_of_another() {
        let registry = Registry::default();
        let [owner, other] = [registry.new_owner(), registry.new_owner()];
        owner.open(1).unwrap();

        assert!(other.find(1).is_none());
        other.close(1);
        assert_eq!(registry.deliver(1, None), Ok(()));
    }

    #[test]
    fn owners_that_receive_nothing_leave_memory_for_others() {
        let registry = Registry::default();
        let small = reply(10_000);
        let fill = |secret| {
            let idle = registry.new_owner();
            idle.open(secret).unwrap();
            let error = (0..10_000).find_map(|_| registry.deliver(secret, small.clone()).err()).unwrap();
            assert_eq!(error.code, Code::Overloaded);
            idle
        };
        let _idle: Vec<_> = (1..=20).map(fill).collect();

        let other = registry.new_owner();
        other.open(0).unwrap();
        assert_eq!(registry.deliver(0, reply(1_000_000)), Ok(()));
    }

    #[test]
    fn pool_shrinks_with_the_response_pool_and_always_holds_a_large_reply() {
        for (response_mib, reply_mib) in [(512, 32), (64, 32), (12, 6), (4, 4)] {
            let registry = Registry::new(&config::Pools { response_bytes: response_mib << 20, ..Default::default() });
            assert_eq!(registry.pool.limit() >> 20, reply_mib);

            let [idle, other] = [registry.new_owner(), registry.new_owner()];
            idle.open(1).unwrap();
            other.open(2).unwrap();
            let large = reply(1_000_000);
            while registry.deliver(1, large.clone()).is_ok() {}
            assert_eq!(registry.deliver(2, large), Ok(()));
        }
    }

    #[test]
    fn destinations_are_limited_per_connection_and_node_but_a_connection_always_gets_one() {
        let registry = Registry::default();
        let mut secrets = 0..;
        let mut fill = || {
            let owner = registry.new_owner();
            let opened = secrets.by_ref().take_while(|secret| owner.open(*secret).is_ok()).count();
            (owner, opened)
        };

        let connections = limits::REPLY_DESTINATIONS_PER_NODE_MAX / limits::REPLY_DESTINATIONS_PER_CONNECTION_MAX;
        let owners: Vec<_> = (0..connections).map(|_| fill()).collect();
        assert!(owners.iter().all(|(_, opened)| *opened == limits::REPLY_DESTINATIONS_PER_CONNECTION_MAX));
        assert_eq!(fill().1, 1);
    }
}
