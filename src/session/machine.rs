//! The waiting fetches and subscriptions of one connection: a local state machine without clock, actors or data.
//!
//! A connection carries several ordered streams of requests. To park is to leave a waiter, identified by a token, at a
//! partition; the waiter is woken when records arrive. Credit is the number of records and bytes that a subscriber
//! allows the node to push to it.
//!
//! **Invariants**
//! - After each step, no parked fetch has enough data for a response: a fetch parks beyond the watermarks up to which
//!   it counted the available data, and counts again at each wake-up.
//! - A waiter's token has one owner while it is parked, and none once it is woken or unparked: late wake-ups are
//!   ignored.
//! - One heap of deadlines; a fetch is in it from its arrival to its response.
//! - A subscription's outstanding and reserved credit never exceed what was granted (asserted at each change).

use super::{
    observe,
    polling::Polling,
    subscription::Subscription,
    view::{Seen, View},
};
use crate::{
    api::{self, Code, FetchPartition, Refused},
    limits,
    partition::WakeAt,
    types::TopicPartition,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::time::Instant;

/// The id of a fetch within this session.
pub(super) type FetchId = u64;
/// The id of a subscription within this session. Successive subscriptions on the same stream get different ids.
pub(super) type SubscriptionId = u64;
/// The id of a waiter parked at a partition.
pub(super) type Token = u64;
/// The id of a stream within this connection.
pub(super) type LinkId = u64;

/// An input to the session's state machine.
#[derive(Debug)]
pub(super) enum Input {
    Fetch {
        link: LinkId,
        id: FetchId,
        fetch: api::Fetch,
    },
    /// The result of [`Effect::ReadForFetch`].
    Filled {
        id: FetchId,
        filled: Filled,
    },
    Wakeup {
        token: Token,
        ready: bool,
    },
    /// A fetch's deadline may have passed.
    Deadline,
    Subscribe {
        link: LinkId,
        id: SubscriptionId,
        subscribe: api::Subscribe,
    },
    Grant {
        link: LinkId,
        records: u32,
        bytes: u32,
    },
    /// Removes partitions from a subscription; all of them if the list is empty.
    Unsubscribe {
        link: LinkId,
        partitions: Vec<TopicPartition>,
    },
    /// The result of [`Effect::ReadForSubscription`].
    Pulled {
        subscription: SubscriptionId,
        place: usize,
        pulled: Pulled,
    },
    /// A delivery of `bytes` bytes was written to the stream.
    Written {
        link: LinkId,
        bytes: u64,
    },
    /// No more requests come on the stream.
    LinkEnded {
        link: LinkId,
    },
    /// The node is closing: no request may wait any more.
    Drain,
}

/// A summary of the data read for a fetch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Filled {
    pub(super) bytes: u64,
    /// The number of records from the requested offsets on.
    pub(super) records: u64,
    /// Whether a partition was rejected, which must be reported to the client at once.
    pub(super) refused: bool,
    /// Whether records below the high watermark were left out because of the response's limits.
    pub(super) more: bool,
    /// Each partition's watermarks at the time of the count, in the order of the request. The list is complete unless
    /// `has_rejection` is set.
    pub(super) seen: Vec<Seen>,
}

/// The result of a read for a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Pulled {
    /// Batches were read. They are sent in full, but if the credit in records ends within the last one, `records`
    /// counts only up to there.
    Batches { records: u64, bytes: u64 },
    /// The first batch has `bytes` bytes, which is more than the credit reserved for the read.
    TooLarge { bytes: u64 },
    /// No records are available at the offset.
    Nothing,
    /// The partition cannot be read here.
    Refused(Refused),
}

/// An action for the session's actor to carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Park {
        token: Token,
        partition: TopicPartition,
        wake_at: WakeAt,
        epoch: u64,
    },
    Unpark {
        token: Token,
        partition: TopicPartition,
    },
    /// Read records for this fetch, starting with the partition at `first_index` in its list.
    Fill {
        id: FetchId,
        first: usize,
    },
    /// Send the records of the last read, if any, as the fetch's response.
    Answer {
        id: FetchId,
    },
    Refuse {
        id: FetchId,
        refused: Refused,
    },
    /// Read records for a subscription, up to the credit that is reserved for this read.
    Pull {
        subscription: SubscriptionId,
        place: usize,
        partition: FetchPartition,
        records: u64,
        bytes: u64,
    },
    /// Send the records of the last read to the subscriber.
    Deliver {
        link: LinkId,
        subscription: SubscriptionId,
        place: usize,
        records: u64,
    },
    /// Notify the subscriber that a partition was removed from the subscription.
    Dismiss {
        link: LinkId,
        partition: FetchPartition,
        refused: Refused,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Owner {
    Fetch(FetchId, usize),
    Subscription(SubscriptionId, usize),
}

/// The state of all fetches and subscriptions of one connection.
pub(super) struct Machine {
    pub(super) fetches: BTreeMap<FetchId, Polling>,
    pub(super) subscriptions: BTreeMap<SubscriptionId, Subscription>,
    pub(super) by_link: BTreeMap<LinkId, SubscriptionId>,
    tokens: BTreeMap<Token, (Owner, TopicPartition)>,
    deadlines: BTreeSet<(Instant, FetchId)>,
    /// The token counter, shared by all sessions of the node because partitions know waiters by token alone.
    token_last: Arc<AtomicU64>,
    /// The number of partitions in all fetches and subscriptions.
    pub(super) partitions: usize,
    /// The number of fetches that are parked to wait for records.
    pub(super) parked: usize,
    /// Rotation counter of each stream, which selects the partition that the stream's next fetch reads first.
    pub(super) turns: BTreeMap<LinkId, usize>,
    /// Whether the node is closing, so that no request may wait.
    pub(super) draining: bool,
}

impl Machine {
    /// Creates a connection's state machine, which takes its tokens from the node's counter.
    pub(super) fn new(token_last: Arc<AtomicU64>) -> Self {
        Self {
            fetches: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            by_link: BTreeMap::new(),
            tokens: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            token_last,
            partitions: 0,
            parked: 0,
            turns: BTreeMap::new(),
            draining: false,
        }
    }

    /// Handles one input and adds the resulting actions to `effects`.
    pub(super) fn step(&mut self, now: Instant, input: Input, view: &impl View, effects: &mut Vec<Effect>) {
        match input {
            Input::Fetch { link, id, fetch } => self.fetch(now, link, id, fetch, view, effects),
            Input::Filled { id, filled } => self.filled(now, id, filled, effects),
            Input::Wakeup { token, ready } => match self.tokens.remove(&token) {
                Some((Owner::Fetch(id, place), _)) => self.fetch_fired(id, place, ready, view, effects),
                Some((Owner::Subscription(id, place), _)) => self.subscription_fired(id, place, view, effects),
                None => {}
            },
            Input::Deadline => self.expire(now, effects),
            Input::Subscribe { link, id, subscribe } => self.subscribe(link, id, subscribe, view, effects),
            Input::Grant { link, records, bytes } => self.grant(link, records, bytes, view, effects),
            Input::Unsubscribe { link, partitions } => self.unsubscribe(link, &partitions, effects),
            Input::Pulled { subscription, place, pulled } => self.pulled(subscription, place, pulled, view, effects),
            Input::Written { link, bytes } => self.written(link, bytes, view, effects),
            Input::LinkEnded { link } => {
                self.turns.remove(&link);
                self.unsubscribe(link, &[], effects);
                let of_link: Vec<_> = self.fetches.iter().filter(|(_, p)| p.link == link).map(|(id, _)| *id).collect();
                for id in of_link {
                    self.hurry(id, effects);
                }
            }
            Input::Drain => self.drain(effects),
        }
    }

    /// Returns the time at which the next [`Input::Deadline`] is due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Returns the tokens currently parked, with their partitions.
    pub(super) fn tokens(&self) -> Vec<(Token, TopicPartition)> {
        self.tokens.iter().map(|(token, (_, partition))| (*token, *partition)).collect()
    }

    fn expire(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        while let Some(&(at, id)) = self.deadlines.first()
            && at <= now
        {
            self.deadlines.pop_first();
            self.hurry(id, effects);
        }
    }

    fn drain(&mut self, effects: &mut Vec<Effect>) {
        self.draining = true;
        let all: Vec<_> = self.fetches.iter().filter(|(_, p)| p.is_parked()).map(|(id, _)| *id).collect();
        for id in all {
            self.refuse(id, shutting_down(), effects);
        }
    }

    /// Checks that the session is not draining, and that `additional` partitions stay within its limit.
    pub(super) fn admit(&self, more: usize) -> Result<(), Refused> {
        if self.draining {
            return Err(shutting_down());
        }

        let max = limits::PARTITIONS_PER_SESSION_MAX as usize;
        if self.partitions + more > max {
            return Err(Refused::new(
                Code::Overloaded,
                format!(
                    "too many partitions requested on this connection: {} in progress plus {more} exceeds the limit \
                     of {max}; wait for pending responses, or use more connections",
                    self.partitions
                ),
            ));
        }
        Ok(())
    }

    pub(super) fn park(
        &mut self,
        owner: Owner,
        partition: TopicPartition,
        wake_at: WakeAt,
        epoch: u64,
        effects: &mut Vec<Effect>,
    ) -> Token {
        let token = self.token_last.fetch_add(1, Ordering::Relaxed) + 1;
        self.tokens.insert(token, (owner, partition));
        effects.push(Effect::Park { token, partition, wake_at, epoch });
        token
    }

    pub(super) fn unpark(&mut self, token: Token, effects: &mut Vec<Effect>) {
        if let Some((_, partition)) = self.tokens.remove(&token) {
            effects.push(Effect::Unpark { token, partition });
        }
    }

    pub(super) fn watch_deadline(&mut self, at: Instant, id: FetchId) {
        self.deadlines.insert((at, id));
    }

    pub(super) fn drop_deadline(&mut self, at: Instant, id: FetchId) {
        self.deadlines.remove(&(at, id));
    }
}

fn shutting_down() -> Refused {
    Refused::new(Code::ShuttingDown, "this node is shutting down; refresh metadata from another node")
}

/// A reader's position relative to a partition's high watermark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Refused(Refused),
    /// The offset is below the watermark: there are records to read.
    Behind(Seen),
    /// The offset is at the watermark.
    AtEnd(Seen),
    /// The offset is above a follower's watermark, which will reach it.
    Ahead(Seen),
}

/// Compares a reader's offset with the partition's log start and high watermark. Only an offset below the log start is
/// out of range; for an offset beyond the leader's high watermark the client is asked to retry.
pub(super) fn standing(want: &FetchPartition, seen: Result<Seen, Refused>) -> Standing {
    let seen = match seen {
        Ok(seen) => seen,
        Err(refused) => return Standing::Refused(refused),
    };
    let refused = |code, message: String| {
        Standing::Refused(Refused { leader: seen.leader, leader_epoch: seen.epoch, ..Refused::new(code, message) })
    };

    if !seen.leading && !want.from_follower {
        return refused(
            Code::NotLeader,
            "this node is not the partition leader; send the request to the leader".into(),
        );
    }
    if !seen.ready {
        let why = match seen.leading {
            true => "leader is not ready: it was just elected or cannot reach a majority of replicas; retry",
            false => "replica is still catching up after being reopened; retry, or fetch from the leader",
        };
        return refused(Code::NotReady, why.into());
    }

    if want.offset < seen.log_start {
        return refused(
            Code::OffsetOutOfRange,
            format!(
                "offset {} is below the log start offset {}: the records were deleted",
                want.offset, seen.log_start
            ),
        );
    }

    match want.offset.cmp(&seen.high_watermark) {
        std::cmp::Ordering::Less => Standing::Behind(seen),
        std::cmp::Ordering::Equal => Standing::AtEnd(seen),
        std::cmp::Ordering::Greater => {
            observe::reached("watermark below a client's position");
            if !seen.leading {
                return Standing::Ahead(seen);
            }
            refused(
                Code::NotReady,
                format!(
                    "offset {} is above the high watermark {}; retry later, or list offsets to find a valid one",
                    want.offset, seen.high_watermark
                ),
            )
        }
    }
}
