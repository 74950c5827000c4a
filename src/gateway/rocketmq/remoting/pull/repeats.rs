//! Detection of the query that a Java client sends to both brokers of a route, and whose results it adds up.
//!
//! Both have the same messages, so the second must respond with none. Its request has the same fields, comes from the
//! same host, and has the next `opaque`.
//!
//! **Invariant:** a query counts as a repeat only after it has withdrawn its own entry. So the next query cannot count
//! as its repeat in turn, and of two requests at least one gets the messages.

use crate::rocketmq::remoting::{
    Command, Connection,
    relay::{self, Request},
};
use highwater_protocol::clock;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Number of queries that a node remembers.
const QUERIES_MAX: usize = 1_024;
/// Time for which it remembers them: longer than a scan.
const LIFETIME: Duration = Duration::from_secs(15);

/// The fingerprints of this node's latest queries, with their times of arrival. Clones share them.
#[derive(Clone, Default)]
pub(in crate::rocketmq::remoting) struct RecentQueries(Arc<Mutex<VecDeque<(u64, Instant)>>>);

impl RecentQueries {
    /// Removes the entry of a query. Returns whether it had one.
    pub(in crate::rocketmq::remoting) fn take(&self, fingerprint: u64) -> bool {
        let now = clock::now();
        let mut queries = self.0.lock();
        queries.retain(|(_, arrived)| now < *arrived + LIFETIME);
        let index = queries.iter().position(|(other, _)| *other == fingerprint);
        index.and_then(|index| queries.remove(index)).is_some()
    }
}

/// Notes the arrival of a query.
pub(super) fn remember(connection: &Connection, request: &Command) {
    let context = connection.context();
    let mut queries = context.shared().relay.queries.0.lock();
    if queries.len() == QUERIES_MAX {
        queries.pop_front();
    }
    queries.push_back((fingerprint(connection, request, request.opaque), clock::now()));
}

/// Whether another node serves the same query for the same client.
pub(super) async fn is_repeat(connection: &Connection, request: &Command) -> bool {
    let context = connection.context();
    let previous = Request::TakeQuery(fingerprint(connection, request, request.opaque.wrapping_sub(1)));
    let taken = relay::ask_each::<bool>(&context, &context.broker().live_peers(), &previous).await;
    taken.contains(&Ok(true)) && context.shared().relay.queries.take(fingerprint(connection, request, request.opaque))
}

/// The fields include the access key, so the queries of different users differ.
fn fingerprint(connection: &Connection, request: &Command, opaque: i32) -> u64 {
    let mut hash = Context::new(&SHA256);
    hash.update(format!("{} {opaque} {:?}", connection.peer_address().ip(), request.fields).as_bytes());
    u64::from_be_bytes(*hash.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}
