//! Bulk connections: a second connection to a node, which carries fetches while consumers read at a high rate.
//! At such rates QUIC's work per packet limits a read, and TCP leaves that work to the kernel and the network card.
//!
//! Invariants:
//! - no fetch waits for a bulk connection to be established, and one that fails there is repeated on the main
//!   connection;
//! - only fetches use it, so no lease, membership or order of requests depends on it;
//! - a node has at most one, and only while it delivers at a high rate, since it counts against the node's limits;
//! - a client with a connection quota has none, which could lock out another client.

use super::pool::{ConnectionPool, NodeConnection};
use crate::RequestError;
use highwater_protocol::{api::Fetch, clock, types::NodeId, wire::Frame};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Smallest response that counts as bulk.
const BULK_BYTES_MIN: usize = 512 << 10;
/// Lowest rate of a bulk response (100 MB/s). Below it the network is the limit, and QUIC copes better with loss.
const BULK_BYTES_PER_MICROSECOND_MIN: u128 = 100;
/// Time beyond its long poll after which a fetch is repeated on the main connection, even if bytes still arrive.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(1);
/// A bulk connection is closed after an interval of this length without a bulk response.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time without another attempt after a bulk connection has failed, or has never delivered a bulk response.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The bulk connections of a client. A node has an entry for as long as its task runs.
#[derive(Default)]
pub(super) struct BulkConnections(Mutex<BTreeMap<NodeId, Entry>>);

#[derive(Default)]
struct Entry {
    /// Absent during the dial and the retry delay.
    connection: Option<Arc<NodeConnection>>,
    /// Whether the connection has delivered a bulk response since the last check.
    has_delivered: bool,
}

impl BulkConnections {
    fn usable_connection(&self, node: NodeId) -> Option<Arc<NodeConnection>> {
        self.0.lock().get(&node)?.connection.clone().filter(|connection| !connection.is_broken())
    }

    fn update<T>(&self, node: NodeId, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.0.lock().get_mut(&node).map(change)
    }

    /// Offers a connection to fetches for as long as it delivers bulk responses; returns whether another one may
    /// follow without a delay.
    async fn offer(&self, node: NodeId, connection: Arc<NodeConnection>) -> bool {
        self.update(node, |entry| entry.connection = Some(connection.clone()));

        let mut was_useful = false;
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.update(node, |entry| std::mem::take(&mut entry.has_delivered)) != Some(true) {
                break;
            }
            was_useful = true;
        }

        // The connection closes when the fetches in flight have dropped it too.
        self.update(node, |entry| entry.connection = None);
        was_useful && !connection.is_broken()
    }
}

/// The bytes that were fetched from each node. Concurrent fetches share the link, so only their sum shows its rate.
#[derive(Default)]
pub(super) struct FetchedBytes(Mutex<BTreeMap<NodeId, u64>>);

impl FetchedBytes {
    fn start(&self, node: NodeId) -> (Instant, u64) {
        (clock::now(), self.0.lock().get(&node).copied().unwrap_or(0))
    }

    /// Counts the response to a fetch with this [start](Self::start); returns whether it is a bulk response.
    fn record(&self, node: NodeId, (sent_at, total_before): (Instant, u64), response: &Frame) -> bool {
        let bytes: usize = response.body.iter().map(bytes::Bytes::len).sum();
        let mut totals = self.0.lock();
        let total = totals.entry(node).or_default();
        *total += bytes as u64;

        let is_fast =
            u128::from(*total - total_before) >= sent_at.elapsed().as_micros() * BULK_BYTES_PER_MICROSECOND_MIN;
        bytes >= BULK_BYTES_MIN && is_fast
    }
}

impl ConnectionPool {
    /// Whether fetches from a node use a bulk connection now.
    pub(crate) fn has_bulk_connection(&self, node: NodeId) -> bool {
        self.bulk.usable_connection(node).is_some()
    }

    /// Sends a fetch as [`NodeConnection::call`] does, on the node's bulk connection if there is one.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        node: NodeId,
        fetch: Fetch,
        timeout: Duration,
    ) -> Result<Frame, RequestError> {
        if let Some(connection) = self.bulk.usable_connection(node) {
            let start = self.fetched_bytes.start(node);
            let limit = Duration::from_millis(fetch.wait_ms_max.into()) + TRANSFER_TIME_MAX;
            match tokio::time::timeout(limit, connection.call(fetch.clone(), timeout)).await {
                Ok(Ok(response)) => {
                    self.counters.record_throttling(&response.message);
                    let is_bulk = self.fetched_bytes.record(node, start, &response);
                    self.bulk.update(node, |entry| entry.has_delivered |= is_bulk);
                    return Ok(response);
                }
                Ok(Err(error @ RequestError::Refused { .. })) => return Err(error),
                Ok(Err(error)) => connection.abort(&error.to_string()),
                Err(_) => connection.abort("too slow for bulk reads"),
            }
        }

        let connection = self.connection(node).await?;
        let start = self.fetched_bytes.start(node);
        let response = connection.call(fetch, timeout).await?;
        let is_bulk = self.fetched_bytes.record(node, start, &response);
        if is_bulk && connection.welcome.allows_bulk_connection {
            self.start_bulk_connection(node);
        }
        Ok(response)
    }

    /// Starts the task of a node's bulk connection, unless it is running or the dialer has no such connections.
    fn start_bulk_connection(&self, node: NodeId) {
        let Some(dialer) = self.dialer.for_bulk_reads() else { return };
        {
            let mut entries = self.bulk.0.lock();
            if entries.contains_key(&node) {
                return;
            }
            entries.insert(node, Entry::default());
        }

        // The task must not hold the pool, whose drop ends it.
        let bulk = self.bulk.clone();
        let mut closed = self.closed.subscribe();
        let detached = self.detached(dialer);
        let address = self.address_of(node);
        self.host.spawn(Box::pin(async move {
            let run = async {
                let may_follow = match detached.dial(Some(node), &address).await {
                    Ok(connection) if connection.welcome.allows_bulk_connection => bulk.offer(node, connection).await,
                    // A quota was set after the main connection's handshake.
                    Ok(connection) => {
                        connection.close();
                        false
                    }
                    Err(error) => {
                        tracing::debug!(%node, %error, "no connection for bulk reads; using the main connection");
                        false
                    }
                };
                if !may_follow {
                    sleep(RETRY_DELAY).await;
                }
            };
            tokio::select! {
                biased;
                () = async { drop(closed.wait_for(|closed| *closed).await) } => {}
                () = run => {}
            }

            let entry = bulk.0.lock().remove(&node);
            if let Some(connection) = entry.and_then(|entry| entry.connection) {
                connection.close();
            }
        }));
    }
}
