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
    long_poll::PendingFetch,
    observe,
    subscription::Subscription,
    view::{PartitionSnapshot, PartitionView},
};
use crate::partition::WakeAt;
use highwater_protocol::{
    advice::Advice,
    api::{self, Code, FetchPartition, Refused},
    filter::{Filter, FilterError},
    limits,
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
pub(super) type WaiterToken = u64;
/// The id of a stream within this connection.
pub(super) type StreamId = u64;

/// An input to the session's state machine.
#[derive(Debug)]
pub(super) enum Input {
    Fetch {
        stream_id: StreamId,
        id: FetchId,
        fetch: api::Fetch,
    },
    /// The result of [`Effect::ReadForFetch`].
    FetchReadCompleted {
        id: FetchId,
        summary: ReadSummary,
    },
    FetchReadFailed {
        id: FetchId,
        rejection: Refused,
    },
    Wakeup {
        token: WaiterToken,
        ready: bool,
    },
    /// A fetch's deadline may have passed.
    Deadline,
    Subscribe {
        stream_id: StreamId,
        id: SubscriptionId,
        subscribe: api::Subscribe,
    },
    Grant {
        stream_id: StreamId,
        records: u32,
        bytes: u32,
    },
    /// Removes partitions from a subscription; all of them if the list is empty.
    Unsubscribe {
        stream_id: StreamId,
        partitions: Vec<TopicPartition>,
    },
    /// The result of [`Effect::ReadForSubscription`].
    SubscriptionReadCompleted {
        subscription: SubscriptionId,
        index: usize,
        outcome: ReadOutcome,
    },
    /// A delivery of `bytes` bytes was written to the stream.
    Written {
        stream_id: StreamId,
        bytes: u64,
    },
    /// No more requests come on the stream.
    StreamClosed {
        stream_id: StreamId,
    },
    /// The security state has changed, so the client may have lost the right to read some partitions.
    RightsChanged,
    /// The node is closing: no request may wait any more.
    Drain,
}

/// A summary of the data read for a fetch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReadSummary {
    pub(super) bytes: u64,
    /// The number of records from the requested offsets on.
    pub(super) records: u64,
    /// Whether a partition was rejected, which must be reported to the client at once.
    pub(super) has_rejection: bool,
    /// Whether records below the high watermark were left out because of the response's limits.
    pub(super) is_truncated: bool,
    /// Each partition's watermarks at the time of the count, in the order of the request. The list is complete unless
    /// `has_rejection` is set.
    pub(super) snapshots: Vec<PartitionSnapshot>,
    /// If a filter matched no record at all, or a read ended in a gap: the offsets up to which partitions were checked,
    /// by their index in the request.
    pub(super) skipped_to: BTreeMap<usize, u64>,
}

/// The result of a read for a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// Batches were read. They are sent in full, but if the credit in records ends within the last one, `records`
    /// counts only up to there.
    Batches { records: u64, bytes: u64 },
    /// Up to `next_offset`, these records are committed and match the filter, if there is one. They may be none.
    Filtered { records: u64, bytes: u64, next_offset: u64 },
    /// The first batch has `bytes` bytes, which is more than the credit reserved for the read.
    TooLarge { bytes: u64 },
    /// No records are available at the offset.
    Empty,
    /// The partition cannot be read here.
    Rejected(Refused),
}

/// An action for the session's actor to carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Park {
        token: WaiterToken,
        partition: TopicPartition,
        wake_at: WakeAt,
        epoch: u64,
    },
    Unpark {
        token: WaiterToken,
        partition: TopicPartition,
    },
    /// Read records for this fetch, starting with the partition at `first_index` in its list.
    ReadForFetch {
        id: FetchId,
        first_index: usize,
    },
    /// Send the records of the last read, if any, as the fetch's response.
    Respond {
        id: FetchId,
    },
    Reject {
        id: FetchId,
        rejection: Refused,
    },
    /// Read records for a subscription, up to the credit that is reserved for this read.
    ReadForSubscription {
        subscription: SubscriptionId,
        index: usize,
        partition: FetchPartition,
        filter: Option<Filter>,
        records: u64,
        bytes: u64,
    },
    /// Send the records of the last read to the subscriber.
    Deliver {
        stream_id: StreamId,
        subscription: SubscriptionId,
        index: usize,
        records: u64,
    },
    /// Notify the subscriber that a partition was removed from the subscription.
    NotifyRemoval {
        stream_id: StreamId,
        partition: FetchPartition,
        rejection: Refused,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) enum WaiterOwner {
    Fetch(FetchId, usize),
    Subscription(SubscriptionId, usize),
}

/// The state of all fetches and subscriptions of one connection.
#[derive(Default)]
pub(super) struct SessionMachine {
    pub(super) fetches: BTreeMap<FetchId, PendingFetch>,
    pub(super) subscriptions: BTreeMap<SubscriptionId, Subscription>,
    pub(super) subscription_by_stream: BTreeMap<StreamId, SubscriptionId>,
    waiters: BTreeMap<WaiterToken, (WaiterOwner, TopicPartition)>,
    pub(super) deadlines: BTreeSet<(Instant, FetchId)>,
    /// The token counter, shared by all sessions of the node because partitions know waiters by token alone.
    last_token: Arc<AtomicU64>,
    /// The number of partitions in all fetches and subscriptions. The long filter of a fetch counts as several.
    pub(super) partition_count: usize,
    /// The number of fetches that are parked to wait for records.
    pub(super) parked_fetches: usize,
    /// Rotation counter of each stream, which selects the partition that the stream's next fetch reads first.
    pub(super) rotations: BTreeMap<StreamId, usize>,
    /// Whether the node is closing, so that no request may wait.
    pub(super) draining: bool,
    /// The filter that was parsed last: a consumer sends the same one with every fetch.
    last_filter: Option<Filter>,
    /// The effects of the current step.
    pub(super) effects: Vec<Effect>,
}

impl SessionMachine {
    /// Creates a connection's state machine, which takes its tokens from the node's counter.
    pub(super) fn new(last_token: Arc<AtomicU64>) -> Self {
        Self { last_token, ..Self::default() }
    }

    /// Handles one input and returns the resulting actions.
    pub(super) fn step(&mut self, now: Instant, input: Input, view: &impl PartitionView) -> Vec<Effect> {
        match input {
            Input::Fetch { stream_id, id, fetch } => self.handle_fetch(now, stream_id, id, fetch, view),
            Input::FetchReadCompleted { id, summary } => self.handle_fetch_read(now, id, summary),
            Input::FetchReadFailed { id, rejection } => self.reject_fetch(id, rejection),
            Input::Wakeup { token, ready } => match self.waiters.remove(&token) {
                Some((WaiterOwner::Fetch(id, index), _)) => self.handle_fetch_wakeup(id, index, ready, view),
                Some((WaiterOwner::Subscription(id, index), _)) => self.handle_subscription_wakeup(id, index, view),
                None => {}
            },
            Input::Deadline => self.expire_fetches(now),
            Input::Subscribe { stream_id, id, subscribe } => self.subscribe(stream_id, id, subscribe, view),
            Input::Grant { stream_id, records, bytes } => self.grant_credit(stream_id, records, bytes, view),
            Input::Unsubscribe { stream_id, partitions } => self.unsubscribe(stream_id, &partitions),
            Input::SubscriptionReadCompleted { subscription, index, outcome } => {
                self.handle_subscription_read(subscription, index, outcome, view)
            }
            Input::Written { stream_id, bytes } => self.handle_bytes_written(stream_id, bytes, view),
            Input::StreamClosed { stream_id } => {
                self.rotations.remove(&stream_id);
                self.unsubscribe(stream_id, &[]);
                for id in self.select_fetches(|pending| pending.stream_id == stream_id) {
                    self.complete_fetch_early(id);
                }
            }
            Input::RightsChanged => {
                self.complete_rejected_fetches(view);
                self.remove_rejected_partitions(view);
            }
            Input::Drain => self.drain(),
        }
        std::mem::take(&mut self.effects)
    }

    /// Returns the time at which the next [`Input::Deadline`] is due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Returns the tokens currently parked, with their partitions.
    pub(super) fn parked_waiters(&self) -> Vec<(WaiterToken, TopicPartition)> {
        self.waiters.iter().map(|(token, (_, partition))| (*token, *partition)).collect()
    }

    fn expire_fetches(&mut self, now: Instant) {
        while let Some(&(at, id)) = self.deadlines.first()
            && at <= now
        {
            self.deadlines.pop_first();
            self.complete_fetch_early(id);
        }
    }

    /// Completes the fetches that name a partition which the client cannot read here.
    fn complete_rejected_fetches(&mut self, view: &impl PartitionView) {
        let is_rejected = |pending: &PendingFetch| pending.fetch.partitions.iter().any(|it| view.snapshot(it).is_err());
        for id in self.select_fetches(is_rejected) {
            self.complete_fetch_early(id);
        }
    }

    fn drain(&mut self) {
        self.draining = true;
        for id in self.select_fetches(PendingFetch::is_parked) {
            self.reject_fetch(id, shutting_down_error());
        }
    }

    /// Checks that the session is not draining, and that `additional` partitions stay within its limit.
    pub(super) fn check_admission(&self, additional: usize) -> Result<(), Refused> {
        if self.draining {
            return Err(shutting_down_error());
        }

        let max = limits::PARTITIONS_PER_SESSION_MAX as usize;
        if self.partition_count + additional > max {
            return Err(Refused::new(
                Code::Overloaded,
                format!(
                    "too many partitions requested on this connection: {} in progress plus {additional} exceeds the limit \
                     of {max}; wait for pending responses, or use more connections",
                    self.partition_count
                ),
            ));
        }
        Ok(())
    }

    /// Parses the filter of a request; an empty text is no filter.
    pub(super) fn parse_filter(&mut self, text: &str) -> Result<Option<Filter>, Refused> {
        if text.is_empty() {
            return Ok(None);
        }
        if self.last_filter.as_ref().is_none_or(|last| last.as_str() != text) {
            let reject = |error: FilterError| Refused::new(Code::BadRequest, format!("{error}; {}", error.advice()));
            self.last_filter = Some(text.parse().map_err(reject)?);
        }
        Ok(self.last_filter.clone())
    }

    pub(super) fn park(
        &mut self,
        owner: WaiterOwner,
        partition: TopicPartition,
        wake_at: WakeAt,
        epoch: u64,
    ) -> WaiterToken {
        let token = self.last_token.fetch_add(1, Ordering::Relaxed) + 1;
        self.waiters.insert(token, (owner, partition));
        self.effects.push(Effect::Park { token, partition, wake_at, epoch });
        token
    }

    pub(super) fn unpark(&mut self, token: WaiterToken) {
        if let Some((_, partition)) = self.waiters.remove(&token) {
            self.effects.push(Effect::Unpark { token, partition });
        }
    }

    fn select_fetches(&self, is_selected: impl Fn(&PendingFetch) -> bool) -> Vec<FetchId> {
        self.fetches.iter().filter(|(_, pending)| is_selected(pending)).map(|(id, _)| *id).collect()
    }
}

fn shutting_down_error() -> Refused {
    Refused::new(Code::ShuttingDown, "this node is shutting down; refresh metadata from another node")
}

/// A reader's position relative to a partition's high watermark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReaderPosition {
    Rejected(Refused),
    /// The offset is below the watermark: there are records to read.
    Behind(PartitionSnapshot),
    /// The offset is at the watermark, or an open transaction holds back the records up to there.
    AtEnd(PartitionSnapshot),
    /// The offset is above a follower's watermark, which will reach it.
    Ahead(PartitionSnapshot),
}

impl ReaderPosition {
    /// Returns the snapshot, unless the read is rejected or the leader epoch is no longer `epoch`.
    pub(super) fn in_epoch(self, epoch: u64) -> Option<PartitionSnapshot> {
        let (Self::Behind(snapshot) | Self::AtEnd(snapshot) | Self::Ahead(snapshot)) = self else { return None };
        (snapshot.epoch == epoch).then_some(snapshot)
    }
}

/// Compares a reader's offset with the partition's log start and high watermark. Only an offset below the log start is
/// out of range; for an offset beyond the leader's high watermark the client is asked to retry.
pub(super) fn classify_position(
    request: &FetchPartition,
    snapshot: Result<PartitionSnapshot, Refused>,
) -> ReaderPosition {
    let snapshot = match snapshot {
        Ok(snapshot) => snapshot,
        Err(rejected) => return ReaderPosition::Rejected(rejected),
    };
    let rejected = |code, message: String| {
        ReaderPosition::Rejected(Refused {
            leader: snapshot.leader,
            leader_epoch: snapshot.epoch,
            ..Refused::new(code, message)
        })
    };

    if !snapshot.is_leader && !request.from_follower {
        return rejected(
            Code::NotLeader,
            "this node is not the partition leader; send the request to the leader".into(),
        );
    }
    if !snapshot.ready {
        let reason = match snapshot.is_leader {
            true => "leader is not ready: it was just elected or cannot reach a majority of replicas; retry",
            false => "replica is still catching up after being reopened; retry, or fetch from the leader",
        };
        return rejected(Code::NotReady, reason.into());
    }

    if request.offset < snapshot.log_start {
        return rejected(
            Code::OffsetOutOfRange,
            format!(
                "offset {} is below the log start offset {}: the records were deleted",
                request.offset, snapshot.log_start
            ),
        );
    }

    match request.offset.cmp(&snapshot.high_watermark) {
        std::cmp::Ordering::Less if request.offset < snapshot.readable_end => ReaderPosition::Behind(snapshot),
        std::cmp::Ordering::Less | std::cmp::Ordering::Equal => ReaderPosition::AtEnd(snapshot),
        std::cmp::Ordering::Greater => {
            observe::reached("watermark below a client's position");
            if !snapshot.is_leader {
                return ReaderPosition::Ahead(snapshot);
            }
            rejected(
                Code::NotReady,
                format!(
                    "offset {} is above the high watermark {}; retry later, or list offsets to find a valid one",
                    request.offset, snapshot.high_watermark
                ),
            )
        }
    }
}
