//! Refreshes a client's metadata: decides when to query which nodes, and how long they may delay their response.
//!
//! Invariants:
//! - while a client waits for a leader, nodes hold its request until their metadata changes (a long poll), so it does
//!   not poll in a loop;
//! - a caller that needs the current metadata, not a change, gets it without delay;
//! - immediate responses lengthen the delay between requests: slightly when many in a row contain changes, and
//!   exponentially when they contain none.

use super::{
    cluster::{Cluster, HEDGE_DELAY, RETRY_BACKOFF, RETRY_DELAY_MAX, RequestTarget},
    events::PROBE_INTERVAL,
    login::login_rejection,
    pool::unreachable_error,
    requests::TypedRequest as _,
};
use crate::error::RequestError;
use futures_util::future::FutureExt as _;
use highwater_protocol::{
    api::Metadata,
    clock,
    types::{NodeId, TopicName},
};
use highwater_util::Backoff;
use std::{
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{sync::mpsc, time::timeout};

/// Longest time that a node holds a metadata request while nothing changes. It is shorter than `OFFLINE_STATUS_TTL` in
/// `cluster.rs`, so that the client's knowledge of an offline partition is renewed before it expires.
pub(crate) const METADATA_LONG_POLL_TIMEOUT: Duration = Duration::from_millis(750);
/// Number of consecutive quick responses above which a response with changes is followed by `THROTTLED_REFRESH_DELAY`.
/// While many leaders move, every response has changes, and each costs the node work for all topics that the client
/// uses.
const QUICK_RESPONSES_BEFORE_THROTTLING: u32 = 4;
const THROTTLED_REFRESH_DELAY: Duration = Duration::from_millis(80);
/// Age at which metadata is refreshed without any other reason, as partitions may have been added.
const METADATA_AGE_MAX: Duration = Duration::from_secs(60);

/// Kind of request that the next refresh sends.
#[derive(Clone, Copy)]
enum RefreshMode {
    /// A request for the current metadata, which the node serves without delay.
    Immediate,
    /// A long poll for changes that `node` has not reported yet. A second node is queried too, as `node` may lag or be
    /// down.
    LongPoll { node: NodeId },
}

impl Cluster {
    /// Fetches metadata; returns the node that responded, and whether anything changed.
    async fn fetch_metadata(self: &Arc<Self>, mode: RefreshMode) -> Result<(NodeId, bool), RequestError> {
        let (topics, change_counts) = self.metadata_request_params();
        let (targets, wait, hedge_delay) = match mode {
            RefreshMode::Immediate => (self.targets(), Duration::ZERO, HEDGE_DELAY),
            RefreshMode::LongPoll { node: preferred } => {
                // The same two nodes are polled for a while, as a node that is polled for the first time responds at
                // once.
                let mut targets =
                    self.rotated_request_targets(usize::try_from(self.refresh_requests.load(Relaxed)).unwrap_or(0));
                // Bootstrap addresses are for a client that knows no node. The sort is stable.
                targets.retain(|target| matches!(target, RequestTarget::Node(_)));
                targets.sort_by_key(|target| !matches!(target, RequestTarget::Node(node) if *node == preferred));
                targets.truncate(2);
                (targets, METADATA_LONG_POLL_TIMEOUT.min(self.request_timeout / 2), Duration::ZERO)
            }
        };

        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let message = |to: &RequestTarget| {
            let after = if let RequestTarget::Node(node) = to { change_counts.get(node) } else { None };
            Metadata { topics: Some(topics.clone()), wait_ms, last_change_count: after.copied().unwrap_or(0) }.into()
        };

        let request = self.call_hedged(targets, hedge_delay, message);
        let (connection, response) = match mode {
            // Unanswered requests are left to time out by themselves, which is how a broken connection is detected.
            RefreshMode::Immediate => request.await?,
            RefreshMode::LongPoll { node: preferred } => {
                let request = self.timeout(wait + HEDGE_DELAY, request).await;
                request
                    .map_err(|_| unreachable_error(&preferred, "no metadata response from this or any other node"))??
            }
        };

        let node = connection.node();
        let response = Metadata::response_from(format_args!("node {node}"), response.message)?;
        let is_isolated = response.is_isolated;
        let has_changed = self.merge_metadata(node, response, &topics);
        if is_isolated {
            self.check_other_nodes();
        } else {
            self.pool.connectivity.record_check(None);
        }
        Ok((node, has_changed))
    }

    /// Fetches the metadata of some topics, without waiting for the refresher.
    pub(crate) async fn fetch_topics(&self, names: &[TopicName]) -> Result<(), RequestError> {
        let request = |_: &RequestTarget| Metadata { topics: Some(names.to_vec()), ..Metadata::default() }.into();
        let (connection, response) = self.call_hedged(self.targets(), HEDGE_DELAY, request).await?;
        let response = Metadata::response_from(format_args!("node {}", connection.node()), response.message)?;
        self.merge_topics(response, &self.only_cached(names));
        Ok(())
    }

    /// Looks up cached topics again, which may have been deleted and created anew. If that fails, they stay cached.
    pub(crate) async fn revalidate_topics(&self, names: &[TopicName]) {
        let cached = self.only_cached(names);
        if !cached.is_empty() {
            let _ = self.fetch_topics(&cached).await;
        }
    }

    fn only_cached(&self, names: &[TopicName]) -> Vec<TopicName> {
        names.iter().filter(|name| self.cached_topic(name).is_some()).cloned().collect()
    }
}

/// Guard that closes the client when the refreshing task ends, even by a panic or because its runtime is dropped:
/// otherwise callers would wait for metadata forever.
struct CloseOnDrop(Weak<Cluster>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(cluster) = self.0.upgrade() {
            cluster.close();
        }
    }
}

/// Task that refreshes the metadata for as long as the client exists.
pub(crate) fn refresh_task(
    cluster: Weak<Cluster>,
    wake_receiver: mpsc::Receiver<()>,
) -> impl Future<Output = ()> + Send {
    // The guard exists before the task first runs, as it may never do so.
    let guard = CloseOnDrop(cluster);
    async move { run_refresh_loop(&guard.0, wake_receiver).await }
}

async fn run_refresh_loop(cluster: &Weak<Cluster>, mut wake_receiver: mpsc::Receiver<()>) {
    let mut backoff = RETRY_BACKOFF;
    let mut mode = RefreshMode::Immediate;
    let mut idle_since = clock::now();
    let mut keep_watching = false;
    let mut quick_responses = 0_u32;
    let mut idle_time_max = METADATA_AGE_MAX;

    while keep_watching || !matches!(timeout(idle_time_max, wake_receiver.recv()).await, Ok(None)) {
        let Some(cluster) = cluster.upgrade() else { return };
        let _ = wake_receiver.try_recv();
        if idle_since.elapsed() > RETRY_DELAY_MAX {
            backoff = RETRY_BACKOFF;
            mode = RefreshMode::Immediate;
            quick_responses = 0;
        }

        // The notification is consumed before the ticket is read, so that this refresh counts for all callers that have
        // requested an immediate one so far.
        if cluster.immediate_refresh.notified().now_or_never().is_some() {
            mode = RefreshMode::Immediate;
        }
        let mut ticket = cluster.refresh_requests.load(Relaxed);

        let started = clock::now();
        let fetched = tokio::select! {
            biased;
            fetched = cluster.fetch_metadata(mode) => fetched,
            () = cluster.immediate_refresh.notified(), if matches!(mode, RefreshMode::LongPoll { .. }) => {
                ticket = cluster.refresh_requests.load(Relaxed);
                cluster.fetch_metadata(RefreshMode::Immediate).await
            }
        };

        // A long poll asks only two nodes, so its failure is left to the next request to confirm.
        if let (Err(error), RefreshMode::Immediate) = (&fetched, mode) {
            cluster.pool.connectivity.record_check(Some(error.to_string()));
        }
        // Probes with a rejected login would only fill the audit log.
        let is_rejected = fetched.as_ref().is_err_and(|error| login_rejection(error).is_some());
        let needs_probe = !is_rejected && cluster.pool.connectivity.needs_probes(fetched.is_err());
        idle_time_max = if needs_probe { PROBE_INTERVAL } else { METADATA_AGE_MAX };

        // Quick responses increase the delay: a node with many changes, or one that does not hold requests, would
        // otherwise be polled in a tight loop.
        let is_quick = started.elapsed() < RETRY_DELAY_MAX;
        let last_error = match fetched {
            Ok((node, changed)) => {
                quick_responses = if is_quick { quick_responses + 1 } else { 0 };
                match changed {
                    _ if !is_quick => backoff = RETRY_BACKOFF,
                    true if quick_responses <= QUICK_RESPONSES_BEFORE_THROTTLING => backoff = RETRY_BACKOFF,
                    true => backoff = Backoff::new(THROTTLED_REFRESH_DELAY, RETRY_DELAY_MAX),
                    false => _ = backoff.next_delay(),
                }
                mode = RefreshMode::LongPoll { node };
                None
            }
            Err(error) => {
                backoff.next_delay();
                mode = RefreshMode::Immediate;
                Some(error)
            }
        };

        cluster.last_refresh.send_replace((ticket, last_error));
        keep_watching = cluster.watch_until.lock().is_some_and(|until| clock::now() < until);
        drop(cluster);

        tokio::time::sleep(backoff.peek()).await;
        idle_since = clock::now();
    }
}
