//! The measured delays of a cluster's disks and links, and timeouts that follow them.
//!
//! The failure detector publishes the measurements. They include the syncs that are still running, so a deadline moves
//! back for as long as a live node's disk works, and comes forward again a few seconds after the disk has recovered.

use crate::{NodeId, clock};
use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    time::Duration,
};
use tokio::{sync::watch, time::timeout};

/// Syncs and round trips below this time change no timeout.
pub(super) const NEGLIGIBLE_DELAY: Duration = Duration::from_millis(20);
/// The time for which messages wait to cross a link that counts as slow.
pub(super) const SLOW_LINK_DELAY: Duration = Duration::from_secs(2);
/// The time that a timeout allows for the backlog of a slow link. A request that is repeated would only add to it.
const SLOW_LINK_ALLOWANCE: Duration = Duration::from_secs(25);
/// Number of commits that a timeout allows for: an election takes three.
const COMMITS_PER_TIMEOUT: u32 = 4;
/// Interval at which an extended timeout is compared with the newest measurements.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What the failure detector knows beyond liveness.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Measurements {
    /// The longest recent sync of each live node, this one included, unless it is negligible.
    pub(super) syncs: BTreeMap<NodeId, Duration>,
    /// The round trip to each live peer, with queues, unless it is negligible.
    pub(super) round_trips: BTreeMap<NodeId, Duration>,
    pub(super) slow_disks: BTreeSet<NodeId>,
    pub(super) slow_links: BTreeSet<NodeId>,
    /// The peers whose heartbeats arrive although their data lane is broken.
    pub(super) without_data_lane: BTreeSet<NodeId>,
}

/// The error of a timeout, with the time that it waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out after {0:.1?}")]
pub struct Elapsed(pub Duration);

/// A node's view of the delays in its cluster. The default has none.
#[derive(Clone, Debug)]
pub struct Delays(pub(super) watch::Receiver<Measurements>);

impl Default for Delays {
    fn default() -> Self {
        Self(watch::channel(Measurements::default()).1)
    }
}

impl Delays {
    /// Returns the longest recent sync of a live node; zero if that is negligible.
    pub fn sync_time(&self, node: NodeId) -> Duration {
        self.0.borrow().syncs.get(&node).copied().unwrap_or_default()
    }

    /// Whether a node's disk is much slower than those of most others, so that the node should not lead.
    pub fn has_slow_disk(&self, node: NodeId) -> bool {
        self.0.borrow().slow_disks.contains(&node)
    }

    /// Whether this node has more for a live peer than their link carries, so that messages queue up.
    pub fn has_slow_link_to(&self, node: NodeId) -> bool {
        self.0.borrow().slow_links.contains(&node)
    }

    /// Whether a peer's heartbeats arrive although its data lane is broken.
    pub fn lacks_data_lane(&self, node: NodeId) -> bool {
        self.0.borrow().without_data_lane.contains(&node)
    }

    /// Returns the time in which each of the live nodes that `takes_part` accepts can store something and say so. A
    /// write may first wait for the sync that is running.
    pub fn commit_time(&self, takes_part: impl Fn(NodeId) -> bool) -> Duration {
        let longest = |times: &BTreeMap<NodeId, Duration>| {
            times.iter().filter(|(node, _)| takes_part(**node)).map(|(_, time)| *time).max().unwrap_or_default()
        };
        let measured = self.0.borrow();
        longest(&measured.syncs) * 2 + longest(&measured.round_trips)
    }

    /// Extends a timeout that suits fast disks and links by the time that a few commits take now.
    pub fn extend(&self, timeout: Duration) -> Duration {
        let backlog = if self.0.borrow().slow_links.is_empty() { Duration::ZERO } else { SLOW_LINK_ALLOWANCE };
        timeout.saturating_add(self.commit_time(|_| true) * COMMITS_PER_TIMEOUT + backlog)
    }

    /// Waits for `future`, until the [extended](Self::extend) timeout has passed.
    ///
    /// # Errors
    /// Fails when that time has passed.
    pub async fn timeout<T>(&self, timeout: Duration, future: impl Future<Output = T>) -> Result<T, Elapsed> {
        timeout_with(timeout, || self.extend(timeout), future).await
    }
}

/// Waits for `future` until more time has passed than `limit` returns, whose result may change meanwhile, but is at
/// least `shortest`.
pub(crate) async fn timeout_with<T>(
    shortest: Duration,
    limit: impl Fn() -> Duration,
    future: impl Future<Output = T>,
) -> Result<T, Elapsed> {
    let started = clock::now();
    let mut future = pin!(future);
    let mut wait = shortest;
    loop {
        if let Ok(output) = timeout(wait, &mut future).await {
            return Ok(output);
        }
        let limit = limit();
        wait = limit.saturating_sub(clock::now() - started).min(RECHECK_INTERVAL);
        if wait.is_zero() {
            return Err(Elapsed(limit));
        }
    }
}
