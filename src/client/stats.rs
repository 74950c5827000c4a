//! Counters of a client. Tests use them to check that requests go to the right nodes.

use super::Client;
use highwater_protocol::api::Message;
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Counters since the client was created.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Stats { $($(#[$doc])* pub $name: u64),* }

        #[derive(Default)]
        pub(super) struct Counters { $(pub(super) $name: AtomicU64,)* throttled_ms: AtomicU64 }

        impl Counters {
            pub(super) fn snapshot(&self) -> Stats {
                Stats { $($name: self.$name.load(Relaxed)),* }
            }
        }
    };
}

counters! {
    /// Connections that were established.
    connections,
    /// Attempts to connect that failed.
    dials_failed,
    /// Connections that broke.
    connections_lost,
    /// Metadata responses received.
    metadata_answers,
    /// Changes of partition leaders that the client learned of.
    leader_changes,
    /// Produce requests, retries included.
    produce_requests,
    /// Produce requests that carried a batch which had been sent before.
    produce_repeats,
    /// Batches that were acknowledged.
    batches_acknowledged,
    /// Batches that the log had already when they were sent again.
    duplicates,
    /// Produce requests that were rejected because the node does not lead the partition, or shuts down.
    produce_refused_not_leader,
    /// Requests (a batch, or a request for a partition's records or offsets) that the same leader rejected twice in one
    /// epoch, not counting deliberate retries after a backoff. Any value above 0 means a bug in the client's routing.
    refused_twice,
    /// Requests that a producer or consumer sent to a leader that had already rejected the same partition in the same
    /// epoch, not counting deliberate retries after a backoff. Any value above 0 means a bug in the client's routing.
    sent_after_refusal,
    /// Fetch requests (long polls for records) that were sent.
    fetch_requests,
    /// Rejections of a partition in a fetch, offset lookup or push subscription, because the node does not lead the
    /// partition or shuts down.
    fetch_refused_not_leader,
    /// Push subscriptions started.
    subscriptions,
    /// Records that consumers delivered to the application.
    records_delivered,
    /// Records that consumers delivered to the application and that a member of the same group had received before.
    records_redelivered,
    /// Records that were removed from the log before a consumer got to them.
    records_removed,
    /// Offset commits that a group's coordinator accepted, counted per partition.
    commits,
    /// Consumer group joins, rejoins included.
    joins,
}

impl Client {
    /// Returns for how long [quotas](super::Admin::set_quota) have held this client's requests, summed over all nodes.
    /// Nodes report it with their responses to producers, consumers and workers.
    pub fn throttled_time(&self) -> Duration {
        Duration::from_millis(self.inner.counters.throttled_ms.load(Relaxed))
    }
}

impl Counters {
    /// Adds the throttled time that a response reports.
    pub(super) fn record_throttling(&self, response: &Message) {
        if let throttled_ms @ 1.. = response.throttled_ms() {
            Self::add(&self.throttled_ms, throttled_ms.into());
        }
    }

    pub(super) fn add(counter: &AtomicU64, n: u64) {
        counter.fetch_add(n, Relaxed);
    }

    pub(super) fn increment(counter: &AtomicU64) {
        Self::add(counter, 1);
    }
}
