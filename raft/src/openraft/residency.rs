//! The budget of a node for loaded replicas: how soon idle ones are unloaded, and how fast others are loaded.
//!
//! A load that this node decides on takes a permit, and holds it until the group has a working leader. So the rate of
//! loads and elections follows the rate at which the cluster completes them.
//!
//! **Invariant:** a load for a peer's message takes no permit, since the peer holds one and waits for the response.
//! **Invariant:** nothing is unloaded on a node with at most [`RESIDENT_REPLICAS`] loaded replicas, unless its budget
//! is less than twice that.

use super::load_window::LoadWindow;
use crate::{GroupId, group::Timing};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::OwnedSemaphorePermit;

/// Number of replicas that stay loaded however long they are idle.
const RESIDENT_REPLICAS: usize = 128;
/// Default number of loaded replicas that a node has memory for.
const LOADED_REPLICAS_DEFAULT: usize = 4_000;
/// Multiple of `Timing::idle` after which a leader is unloaded, if the node has memory for all of its replicas, and if not.
const UNLOAD_DELAY_FACTORS: (u32, u32) = (60, 3);

/// The reason for a load. Each has its own queue, so that a write never waits for thousands of other loads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadReason {
    /// The first load since the replica was opened, in which it finds its leader or elects one.
    Open,
    /// A proposal, or an election that a client waits for.
    Request,
    /// A barrier, a transfer, a membership change or a purge.
    Operation,
    /// Any other election.
    Election,
    /// A follower that may lack entries.
    CatchUp,
}

impl LoadReason {
    const ALL: [Self; 5] = [Self::Open, Self::Request, Self::Operation, Self::Election, Self::CatchUp];

    fn concurrent_loads_max(self) -> usize {
        match self {
            // If the former leader does not return, the load lasts for `Timing::suspicion` and an election.
            Self::Open => 256,
            Self::Request | Self::Election => 128,
            Self::Operation | Self::CatchUp => 32,
        }
    }
}

/// The permission for one load. It may be empty on a node with few replicas.
pub(super) struct LoadPermit {
    pub(super) reason: LoadReason,
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

/// The counts and limits of a node's loaded replicas.
pub(crate) struct Residency {
    /// The number of replicas that were on disk when the node started.
    stored: usize,
    open: AtomicUsize,
    loaded: Mutex<BTreeSet<GroupId>>,
    /// The open groups that were unloaded since `take_unloaded_groups` was last called.
    unloaded: Mutex<BTreeSet<GroupId>>,
    loaded_max: AtomicUsize,
    /// The permits of each [`LoadReason`].
    windows: [LoadWindow; LoadReason::ALL.len()],
}

impl Residency {
    pub(super) fn new(stored: usize) -> Self {
        Self {
            stored,
            open: 0.into(),
            loaded: Mutex::default(),
            unloaded: Mutex::default(),
            loaded_max: LOADED_REPLICAS_DEFAULT.into(),
            windows: LoadReason::ALL.map(|reason| LoadWindow::new(reason.concurrent_loads_max())),
        }
    }

    pub(crate) fn set_loaded_max(&self, replicas: usize) {
        self.loaded_max.store(replicas, Relaxed);
    }

    pub(crate) fn loaded_groups(&self) -> BTreeSet<GroupId> {
        self.loaded.lock().clone()
    }

    pub(crate) fn take_unloaded_groups(&self) -> BTreeSet<GroupId> {
        std::mem::take(&mut *self.unloaded.lock())
    }

    pub(crate) fn loaded_max(&self) -> usize {
        self.loaded_max.load(Relaxed)
    }

    fn loaded(&self) -> usize {
        self.loaded.lock().len()
    }

    pub(super) fn set_open(&self, replicas: usize) {
        self.open.store(replicas, Relaxed);
    }

    pub(super) fn record_load(&self, group: GroupId) {
        let is_new = self.loaded.lock().insert(group);
        debug_assert!(is_new, "Raft group {group} is loaded twice");
    }

    pub(super) fn record_unload(&self, group: GroupId) {
        self.unloaded.lock().insert(group);
        let was_loaded = self.loaded.lock().remove(&group);
        debug_assert!(was_loaded, "Raft group {group} is unloaded twice");
    }

    pub(super) fn record_close(&self, group: GroupId) {
        self.unloaded.lock().remove(&group);
    }

    pub(super) fn window(&self, reason: LoadReason) -> &LoadWindow {
        &self.windows[reason as usize]
    }

    /// Waits for the turn of a load.
    pub(super) async fn admit(&self, reason: LoadReason) -> LoadPermit {
        let permit = match reason {
            LoadReason::Open if self.has_few_replicas() => None,
            _ => self.window(reason).acquire().await,
        };
        LoadPermit { reason, permit }
    }

    /// Whether so many replicas are loaded that further loads should wait for unloads. The last quarter of the budget
    /// is kept for requests.
    pub(super) fn is_exhausted(&self, reason: LoadReason) -> bool {
        let loaded_max = self.loaded_max();
        let budget = if reason == LoadReason::Request { loaded_max } else { loaded_max - loaded_max / 4 };
        self.is_crowded() && self.loaded() > budget
    }

    /// Returns the time without activity after which a leader is unloaded; `None` if none is.
    pub(super) fn unload_delay(&self, timing: &Timing) -> Option<Duration> {
        let (with_room, without_room) = UNLOAD_DELAY_FACTORS;
        match () {
            () if self.has_few_loaded() => None,
            () if self.is_crowded() => Some(timing.heartbeat_min),
            () if self.has_room_for_all() => Some(timing.idle * with_room),
            () => Some(timing.idle * without_room),
        }
    }

    /// Returns the interval at which a loaded replica checks whether to unload.
    pub(super) fn check_interval(&self, timing: &Timing) -> Duration {
        let interval = self.unload_delay(timing).map_or(timing.idle, |delay| delay.min(timing.idle / 5));
        interval.max(Duration::from_millis(10))
    }

    fn has_few_loaded(&self) -> bool {
        self.loaded() <= self.resident_max()
    }

    /// Whether the node has so few replicas that each is loaded as soon as it is opened.
    pub(super) fn has_few_replicas(&self) -> bool {
        self.open.load(Relaxed).max(self.stored) <= self.resident_max()
    }

    fn resident_max(&self) -> usize {
        RESIDENT_REPLICAS.min(self.loaded_max() / 2)
    }

    /// Whether half of the budget is used, and the node's replicas would not all fit into it.
    pub(super) fn is_crowded(&self) -> bool {
        !self.has_room_for_all() && self.loaded() > self.loaded_max() / 2
    }

    fn has_room_for_all(&self) -> bool {
        self.open.load(Relaxed) <= self.loaded_max()
    }
}
