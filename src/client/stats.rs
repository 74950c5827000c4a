//! Counters of a client. Tests check by them that requests go to the right nodes.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Counters since the client was made.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Stats { $($(#[$doc])* pub $name: u64),* }

        #[derive(Default)]
        pub(super) struct Counters { $(pub(super) $name: AtomicU64),* }

        impl Counters {
            pub(super) fn snapshot(&self) -> Stats {
                Stats { $($name: self.$name.load(Relaxed)),* }
            }
        }
    };
}

counters! {
    /// Connections that were made.
    connections,
    /// Attempts to connect that failed.
    dials_failed,
    /// Connections that broke.
    connections_lost,
    /// Answers with metadata.
    metadata_answers,
    /// Changes of partition leaders that the client learned of.
    leader_changes,
    /// Produce requests, repeated ones included.
    produce_requests,
    /// Repeated produce requests.
    produce_repeats,
    /// Batches that were acknowledged.
    batches_acknowledged,
    /// Batches that the log had already when they were sent again.
    duplicates,
    /// Produce requests refused because the node does not lead.
    produce_refused_not_leader,
    /// Requests (a batch, or a request for a partition's records or offsets) that the same leader refused twice in one epoch: 0, or routing
    /// is broken.
    refused_twice,
    /// Requests that a producer or consumer sent to a leader that had already refused it for the same partition and epoch: 0, or routing is
    /// broken.
    sent_after_refusal,
    /// Long polls for records.
    fetch_requests,
    /// Partitions of long polls and subscriptions that were refused because the node does not lead.
    fetch_refused_not_leader,
    /// Push subscriptions started.
    subscriptions,
    /// Records that the program was given.
    records_delivered,
    /// Records that the program was given and that a member of the group had been given before.
    records_redelivered,
    /// Records that were removed from the log before a consumer got to them.
    records_removed,
    /// Committed offsets that the coordinator accepted.
    commits,
    /// Joins of a group, repeated ones included.
    joins,
}

impl Counters {
    pub(super) fn add(counter: &AtomicU64, n: u64) {
        counter.fetch_add(n, Relaxed);
    }

    pub(super) fn one(counter: &AtomicU64) {
        Self::add(counter, 1);
    }
}
