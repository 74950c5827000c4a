//! Several fetches in flight for a backlog. They form a [sequence](highwater_protocol::wire::sequence), in which the
//! node continues each fetch where another has ended.
//!
//! Invariants:
//! - a response is held until it starts at or before its cursors, and dropped when no fetch can close the gap any more.
//!   It keeps its reservation in the prefetch buffer meanwhile;
//! - a sequence is open, and gets further fetches, only while its responses are full and fast, and none of its cursors
//!   has a new version. Once its last fetch has completed, plain fetches continue at the cursors.

use super::{FetchTarget, Fetcher, InFlightFetch, Route};
use bytes::Bytes;
use highwater_protocol::{
    api::Fetched,
    types::{NodeId, TopicPartition},
};
use std::{collections::BTreeMap, num::NonZeroU64, time::Duration};

/// Maximum number of fetches of sequences at one node, including those whose response is held. With default
/// settings, as many of half the full size fill the prefetch buffer.
const SEQUENCE_FETCHES_MAX: usize = 8;
/// Smallest fetch that shows the rate of a link, which may let a short burst pass much faster.
const FETCH_BYTES_MIN: usize = 256 << 10;
/// Longest time of a response that opens a sequence. On a slower link, the round trip matters little.
const OPENING_TIME_MAX: Duration = Duration::from_millis(250);
/// Longest time of a response that keeps its sequence open. It shares the link with the others.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(1);

/// A sequence that may get further fetches.
pub(super) struct OpenSequence {
    id: NonZeroU64,
    /// The version of each cursor at its first fetch in the sequence.
    versions: BTreeMap<TopicPartition, u64>,
    /// Whether its fetches use the bulk connection. Another connection does not know the sequence.
    is_bulk: bool,
}

impl Fetcher {
    /// Sends as many fetches of a node's open sequence as fit. Returns whether it is open and has any in flight.
    pub(super) fn extend_sequence(
        &mut self,
        node: NodeId,
        targets: &[(FetchTarget, Route)],
        node_count: usize,
    ) -> bool {
        let Some(mut sequence) = self.open_sequences.remove(&node) else { return false };
        let id = Some(sequence.id);

        let is_fetched_elsewhere = |target: &FetchTarget| {
            self.fetches.values().any(|fetch| fetch.node == node && fetch.sequence != id && fetch.covers(target))
        };
        let targets: Vec<_> = targets.iter().filter(|(target, _)| !is_fetched_elsewhere(target)).copied().collect();
        let keeps_versions = targets
            .iter()
            .all(|(target, _)| *sequence.versions.entry(target.partition).or_insert(target.version) == target.version);
        let keeps_connection = self.shared.inner.cluster.pool.has_bulk_connection(node) == sequence.is_bulk;
        if targets.is_empty() || !keeps_versions || !keeps_connection {
            return false;
        }

        while let Some(capacity) = self.sequence_fetch_capacity(node, node_count) {
            self.last_fetched_node = Some(node);
            self.send_fetch(node, targets.clone(), capacity, id);
        }

        // The sequence outlasts a full buffer, which is usual when its responses arrive together.
        self.open_sequences.insert(node, sequence);
        self.fetches.values().any(|fetch| fetch.sequence == id)
    }

    /// Returns the size of another fetch, if at least half of a full one fits into the node's share of the buffer.
    fn sequence_fetch_capacity(&self, node: NodeId, node_count: usize) -> Option<usize> {
        let options = &self.shared.options;
        let at_node = || self.fetches.values().filter(|fetch| fetch.node == node);
        let reserved: usize = at_node().map(|fetch| fetch.reserved_bytes).sum();
        let share = (options.prefetch_bytes / node_count).saturating_sub(reserved);
        let capacity = self.fetch_capacity(node_count, false).min(share);

        let count = at_node().filter(|fetch| fetch.sequence.is_some()).count();
        let full_size = options.fetch_bytes_max.min(self.response_size.bytes());
        (count < SEQUENCE_FETCHES_MAX && capacity * 2 >= full_size).then_some(capacity)
    }

    /// Applies a response and the held ones that follow it, or holds it.
    pub(super) fn handle_response_in_order(&mut self, id: u64, fetch: InFlightFetch, fetched: Fetched, body: Bytes) {
        self.fetches.insert(id, InFlightFetch { response: Some((fetched, body)), ..fetch });

        while let Some(mut fetch) = self.take_next_response() {
            let Some((fetched, body)) = fetch.response.take() else { continue };
            let bytes = body.len();
            // A sequence that has ended responds without reading, so that says nothing about its partitions.
            if fetch.sequence.is_none() || !fetched.partitions.is_empty() {
                self.handle_fetch_response(&fetch, fetched, body);
            }

            if !self.shows_backlog(&fetch, bytes) {
                self.close_sequence_of(&fetch);
            } else if fetch.sequence.is_none() {
                self.open_sequence(fetch.node);
            }
        }
    }

    fn take_next_response(&mut self) -> Option<InFlightFetch> {
        let cursors = self.shared.cursors.lock();
        let is_next = |fetch: &InFlightFetch| {
            let Some((fetched, _)) = &fetch.response else { return false };
            fetched.partitions.iter().zip(&fetched.start_offsets).all(|(response, &offset)| {
                let partition = TopicPartition { topic: response.topic, partition: response.partition };
                let target = fetch.targets.get(&partition);
                target.is_none_or(|(target, _)| !cursors.is_ahead(FetchTarget { offset, ..*target }))
            })
        };
        let id = *self.fetches.iter().find(|(_, fetch)| is_next(fetch))?.0;
        self.fetches.remove(&id)
    }

    /// Whether a response of `bytes` was full and fast, and has left records behind.
    fn shows_backlog(&self, fetch: &InFlightFetch, bytes: usize) -> bool {
        let is_large = fetch.reserved_bytes >= FETCH_BYTES_MIN.min(self.shared.options.fetch_bytes_max / 2);
        let is_full = (fetch.reserved_bytes.div_ceil(2)..=fetch.reserved_bytes).contains(&bytes);
        let time_max = if fetch.sequence.is_some() { RESPONSE_TIME_MAX } else { OPENING_TIME_MAX };
        if !is_large || !is_full || fetch.sent_at.elapsed() > time_max {
            return false;
        }

        let cursors = self.shared.cursors.lock();
        fetch.targets.keys().any(|partition| cursors.wants_several_fetches(*partition))
    }

    fn open_sequence(&mut self, node: NodeId) {
        let inner = &self.shared.inner;
        // The fetches of a sequence do not wait for a minimum of bytes.
        if self.shared.options.fetch_bytes_min > 1 || !inner.cluster.pool.supports_fetch_sequences(node) {
            return;
        }
        self.open_sequences.entry(node).or_insert_with(|| OpenSequence {
            // The consumers of a client share its connections.
            id: NonZeroU64::MIN | inner.host.random_u64(),
            versions: BTreeMap::new(),
            is_bulk: inner.cluster.pool.has_bulk_connection(node),
        });
    }

    /// Lets the sequence of a fetch, if it has one, get no further fetches.
    pub(super) fn close_sequence_of(&mut self, fetch: &InFlightFetch) {
        self.open_sequences.retain(|_, open| Some(open.id) != fetch.sequence);
    }

    /// Drops the held responses whose predecessor has failed or was aborted.
    pub(super) fn drop_orphaned_responses(&mut self) {
        let is_awaited =
            |sequence| self.fetches.values().any(|fetch| fetch.sequence == sequence && fetch.response.is_none());
        let orphaned = self.fetches.iter().filter(|(_, fetch)| fetch.response.is_some() && !is_awaited(fetch.sequence));
        let orphaned: Vec<u64> = orphaned.map(|(id, _)| *id).collect();
        orphaned.into_iter().for_each(|id| self.abort_fetch(id));
    }
}
