//! State that a worker's tasks share: its settings, its credit, and the leases that its jobs hold.

use super::{credit::WorkerCredit, held::HeldLeases};
use crate::{ClientState, Topic};
use highwater_protocol::{
    api::AcquireOptions,
    types::{GroupName, TopicId},
};
use std::{sync::Arc, time::Duration};
use tokio::sync::{Notify, watch};

pub(super) struct WorkerState {
    pub(super) inner: Arc<ClientState>,
    pub(super) group: GroupName,
    pub(super) topics: Vec<Arc<Topic>>,
    /// The options that are the same in all of the worker's `Acquire` requests.
    pub(super) options: AcquireOptions,
    /// The worker's own time limit for a job.
    pub(super) timeout: Option<Duration>,
    /// Whether a runner enforces the time limit and cancels jobs, instead of the application.
    pub(super) has_runner: bool,
    pub(super) cancels_abandoned_requests: bool,
    pub(super) credit: WorkerCredit,
    pub(super) leases: HeldLeases,
    /// Length of the shortest lease that the worker has been granted, in milliseconds.
    pub(super) lease_ms: watch::Sender<u64>,
    /// Signal that the leases must be renewed before the next regular round.
    pub(super) renewal_needed: Notify,
}

impl WorkerState {
    pub(super) fn topic(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.topics.iter().find(|topic| topic.id == id)
    }
}
