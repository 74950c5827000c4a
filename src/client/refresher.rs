//! Refreshes a client's metadata: decides when to query which nodes, and how long they may delay their response.
//!
//! Invariants:
//! - while a client waits for a leader, nodes hold its request until their metadata changes (a long poll), so it does
//!   not poll in a loop;
//! - a caller that needs the current metadata, not a change, gets it without delay;
//! - immediate responses lengthen the delay between requests: slightly when many in a row contain changes, and
//!   exponentially when they contain none.

use super::{
    cluster::{Cluster, HEDGE_AFTER, PACE_MAX, RETRY_BACKOFF, Target},
    error::RequestError,
    pool::{lock, unexpected, unreachable},
};
use crate::{
    api::{Message, Metadata},
    clock,
    types::NodeId,
};
use futures_util::future::FutureExt as _;
use highwater_util::Backoff;
use std::{
    sync::{Weak, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{sync::mpsc, time::timeout};

/// Longest time that a node holds a metadata request while nothing changes. It is shorter than `OFFLINE_STATUS_TTL` in
/// `cluster.rs`, so that the client's knowledge of an offline partition is renewed before it expires.
pub(super) const NEWS_WAIT: Duration = Duration::from_millis(750);
/// Number of consecutive quick responses above which a response with changes is followed by `BUSY_REFRESH_DELAY`. While
/// many leaders move, every response has changes, and each costs the node work for all topics that the client uses.
const NEWS_MANY: u32 = 4;
const NEWS_PACE: Duration = Duration::from_millis(80);
/// Age at which metadata is refreshed without any other reason, as partitions may have been added.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Kind of request that the next refresh sends.
#[derive(Clone, Copy)]
enum First {
    /// A request for the current metadata, which the node serves without delay.
    Answer,
    /// A long poll for changes that `node` has not reported yet. A second node is queried too, as `node` may lag or be
    /// down.
    News { of: NodeId },
}

impl Cluster {
    /// Fetches metadata; returns the node that responded, and whether anything changed.
    async fn fetch_metadata(&self, first: First) -> Result<(NodeId, bool), RequestError> {
        let (topics, heard) = self.heard();
        let (targets, wait, pause) = match first {
            First::Answer => (self.targets(), Duration::ZERO, HEDGE_AFTER),
            First::News { of } => {
                // The same two nodes are polled for a while, as a node that is polled for the first time responds at
                // once.
                let mut targets = self.targets_from(usize::try_from(self.asked.load(Relaxed)).unwrap_or(0));
                // Bootstrap addresses are for a client that knows no node. The sort is stable.
                targets.retain(|target| matches!(target, Target::Node(_)));
                targets.sort_by_key(|target| !matches!(target, Target::Node(node) if *node == of));
                targets.truncate(2);
                (targets, NEWS_WAIT.min(self.request_timeout / 2), Duration::ZERO)
            }
        };

        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let message = |to: &Target| {
            let after = if let Target::Node(node) = to { heard.get(node) } else { None };
            Metadata { topics: Some(topics.clone()), wait_ms, after: after.copied().unwrap_or(0) }.into()
        };

        let asked = self.hedged(targets, pause, message);
        let (live, answer) = match first {
            // Unanswered requests are left to time out by themselves, which is how a broken connection is detected.
            First::Answer => asked.await?,
            First::News { of } => {
                let asked = timeout(wait + HEDGE_AFTER, asked).await;
                asked.map_err(|_| unreachable(&of, "no metadata response from this or any other node"))??
            }
        };

        let node = live.node();
        let Message::MetadataAnswer(answer) = answer.message else {
            return Err(unexpected(&format!("node {node}"), "Metadata", &answer.message));
        };
        Ok((node, self.merge(node, answer, &topics)))
    }
}

/// Guard that closes the client when the refreshing task ends, even by a panic or because its runtime is dropped:
/// otherwise callers would wait for metadata forever.
struct Served(Weak<Cluster>);

impl Drop for Served {
    fn drop(&mut self) {
        if let Some(cluster) = self.0.upgrade() {
            cluster.close();
        }
    }
}

/// Task that refreshes the metadata for as long as the client exists.
pub(super) fn refresher(cluster: Weak<Cluster>, asked: mpsc::Receiver<()>) -> impl Future<Output = ()> + Send {
    // The guard exists before the task first runs, as it may never do so.
    let served = Served(cluster);
    async move { refresh(&served.0, asked).await }
}

async fn refresh(cluster: &Weak<Cluster>, mut asked: mpsc::Receiver<()>) {
    let mut pace = RETRY_BACKOFF;
    let mut first = First::Answer;
    let mut rested = clock::now();
    let mut wanted = false;
    let mut quick = 0_u32;

    while wanted || !matches!(timeout(AGE_MAX, asked.recv()).await, Ok(None)) {
        let Some(cluster) = cluster.upgrade() else { return };
        let _ = asked.try_recv();
        if rested.elapsed() > PACE_MAX {
            pace = RETRY_BACKOFF;
            first = First::Answer;
            quick = 0;
        }

        // The notification is consumed before the ticket is read, so that this refresh counts for all callers that have
        // requested an immediate one so far.
        if cluster.hurried.notified().now_or_never().is_some() {
            first = First::Answer;
        }
        let mut ticket = cluster.asked.load(Relaxed);

        let begun = clock::now();
        let fetched = tokio::select! {
            biased;
            fetched = cluster.fetch_metadata(first) => fetched,
            () = cluster.hurried.notified(), if matches!(first, First::News { .. }) => {
                ticket = cluster.asked.load(Relaxed);
                cluster.fetch_metadata(First::Answer).await
            }
        };

        // Quick responses increase the delay: a node with many changes, or one that does not hold requests, would
        // otherwise be polled in a tight loop.
        let is_quick = begun.elapsed() < PACE_MAX;
        let failed = match fetched {
            Ok((of, news)) => {
                quick = if is_quick { quick + 1 } else { 0 };
                match news {
                    _ if !is_quick => pace = RETRY_BACKOFF,
                    true if quick <= NEWS_MANY => pace = RETRY_BACKOFF,
                    true => pace = Backoff::new(NEWS_PACE, PACE_MAX),
                    false => _ = pace.next_delay(),
                }
                first = First::News { of };
                None
            }
            Err(error) => {
                pace.next_delay();
                first = First::Answer;
                Some(error)
            }
        };

        cluster.answered.send_replace((ticket, failed));
        wanted = lock(&cluster.wanted_until).is_some_and(|until| clock::now() < until);
        drop(cluster);

        tokio::time::sleep(pace.peek()).await;
        rested = clock::now();
    }
}
