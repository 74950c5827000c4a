//! Requests between nodes, counted as they enter the simulated network.

use crate::{
    NodeId, Payload,
    transport::{
        Inbox, Lane, Network, Peer, SendError,
        rpc::{APPEND, HEADER_BYTES},
    },
};
use bytes::Buf;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// Request counts by sender, receiver and service. Clones share the counts.
#[derive(Clone, Default)]
pub(super) struct RequestCounts(Arc<Mutex<CountsByRoute>>);

type CountsByRoute = BTreeMap<(NodeId, NodeId, u8), RequestStats>;

/// Counts of the requests of one RPC service, from one node to another.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestStats {
    pub(super) messages: u64,
    pub(super) bytes: usize,
    pub(super) largest_bytes: usize,
    /// Ids of the append streams (pipelines from a leader to a follower) in the order of sending, without
    /// consecutive repeats.
    pub(super) stream_ids: Vec<u64>,
    /// Number of messages that were pipelined appends, as opposed to heartbeats.
    pub(super) pipelined_appends: u64,
}

impl RequestCounts {
    pub(super) fn stats(&self, from: u32, to: u32, service: u8) -> RequestStats {
        self.0.lock().get(&(NodeId(from), NodeId(to), service)).cloned().unwrap_or_default()
    }

    /// Returns the number of a service's messages between all nodes.
    pub(super) fn total_messages(&self, service: u8) -> u64 {
        self.0
            .lock()
            .iter()
            .filter(|((.., counted_service), _)| *counted_service == service)
            .map(|(_, count)| count.messages)
            .sum()
    }

    fn record(&self, from: NodeId, to: NodeId, message: &Payload) {
        const CALL: u8 = 1;
        const ONE_WAY: u8 = 2;
        let header = message.slice(0..HEADER_BYTES).unwrap();
        if !matches!(header[0], CALL | ONE_WAY) {
            return;
        }

        let mut counts = self.0.lock();
        let stats = counts.entry((from, to, header[1])).or_default();
        stats.messages += 1;
        stats.bytes += message.len();
        stats.largest_bytes = stats.largest_bytes.max(message.len());

        // Version, kind, group, from and to precede the stream id (`openraft/codec.rs`).
        const PIPELINED_APPEND: u8 = 1;
        let stream = message.slice(HEADER_BYTES + 1..HEADER_BYTES + 34).filter(|body| body[0] == PIPELINED_APPEND);
        if let Some(mut body) = stream.filter(|_| header[1] == APPEND) {
            body.advance(25);
            let stream_id = body.get_u64_le();
            stats.pipelined_appends += 1;
            if stats.stream_ids.last() != Some(&stream_id) {
                stats.stream_ids.push(stream_id);
            }
        }
    }
}

/// A network wrapper that counts the requests sent through it.
pub(super) struct CountingNetwork {
    node: NodeId,
    inner: Arc<dyn Network>,
    counts: RequestCounts,
}

impl CountingNetwork {
    pub(super) fn new(node: NodeId, inner: Arc<dyn Network>, counts: &RequestCounts) -> Self {
        CountingNetwork { node, inner, counts: counts.clone() }
    }
}

impl Network for CountingNetwork {
    fn send(&self, to: NodeId, lane: Lane, key: u64, message: Payload) -> Result<(), SendError> {
        let result = self.inner.send(to, lane, key, message.clone());
        if result.is_ok() {
            self.counts.record(self.node, to, &message);
        }
        result
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        self.inner.set_peers(peers);
    }

    fn set_inbox(&self, inbox: Arc<dyn Inbox>) {
        self.inner.set_inbox(inbox);
    }

    fn disconnect(&self, peer: NodeId, lane: Lane) {
        self.inner.disconnect(peer, lane);
    }
}
