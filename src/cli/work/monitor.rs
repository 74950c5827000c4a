//! Watches a worker's queue: ends `--drain`, reports stalls that no worker can resolve, and follows its settings.

use super::{Args, console::Console};
use crate::error_with_advice;
use highwater_client::{Admin, AdminError, Client, QueueDetails, QueueQuery, QueueState};
use highwater_protocol::{
    advice::{Advice as _, Reaction},
    clock,
    types::{QueueSpec, settings::TopicSettings as _},
};
use std::{cell::RefCell, time::Duration};

/// Interval at which `--drain` checks whether the queue is empty.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a worker without `--drain` checks whether the queue is stalled, and at which the queue's settings
/// are read again.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Number of consecutive checks that must find dead-lettering blocked before that is reported: a new dead-letter topic
/// first has to elect a leader.
const BLOCKED_CHECKS_BEFORE_WARNING: u64 = 5;

/// The worker's view of its queue.
pub(super) struct QueueMonitor<'a> {
    admin: Admin,
    args: &'a Args,
    console: Console,
    spec: RefCell<QueueSpec>,
}

impl<'a> QueueMonitor<'a> {
    pub(super) async fn new(client: &Client, args: &'a Args, console: Console) -> anyhow::Result<Self> {
        let monitor = Self { admin: client.admin(), args, console, spec: RefCell::default() };
        monitor.read_settings().await.map_err(error_with_advice)?;
        Ok(monitor)
    }

    /// Returns the number of failures after which the queue dead-letters a record.
    pub(super) fn attempts_max(&self) -> u32 {
        self.spec.borrow().attempts_max
    }

    /// Returns the length of this worker's leases.
    pub(super) fn lease(&self) -> Duration {
        self.args.lease.unwrap_or_else(|| Duration::from_millis(self.spec.borrow().lease_ms))
    }

    async fn read_settings(&self) -> Result<(), AdminError> {
        let topic = self.admin.describe_topic(&self.args.topic).await?;
        if let Some(queue) = topic.settings.queue(&self.args.group) {
            self.spec.replace(queue.spec);
        }
        Ok(())
    }

    /// Checks the queue periodically. Returns only with `--drain`, once nothing is left for this worker.
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let Args { group, topic, drain, filter, .. } = self.args;
        let query = filter.iter().filter(|_| *drain).fold(QueueQuery::default(), QueueQuery::filter);
        let mut last_reported = None::<String>;
        let mut blocked_checks = 0;
        let mut settings_read_at = clock::now();

        loop {
            let problem = match self.admin.inspect_queue(group, std::slice::from_ref(topic), query.clone()).await {
                Ok(partitions) if *drain && partitions.iter().all(is_drained) => return Ok(()),
                Ok(partitions) => {
                    let mut reasons = partitions.into_iter().map(|(partition, _)| partition.state.stuck);
                    let blocked_reason = reasons.find(|reason| !reason.is_empty());
                    blocked_checks = if blocked_reason.is_some() { blocked_checks + 1 } else { 0 };
                    blocked_reason
                        .filter(|_| blocked_checks >= BLOCKED_CHECKS_BEFORE_WARNING || last_reported.is_some())
                        .map(|reason| format!("dead-lettering is blocked: {reason}"))
                }
                Err(error) if *drain && matches!(error.reaction(), Reaction::Reject | Reaction::Stop) => {
                    return Err(error_with_advice(error));
                }
                Err(error) => Some(format!("waiting: {}", error_with_advice(error))),
            };

            if problem != last_reported {
                self.console.report(problem.as_deref().unwrap_or("the previously reported queue problem is resolved"));
            }
            last_reported = problem;

            let may_be_blocked = (1..BLOCKED_CHECKS_BEFORE_WARNING).contains(&blocked_checks);
            tokio::time::sleep(if *drain || may_be_blocked { DRAIN_POLL_INTERVAL } else { STALL_POLL_INTERVAL }).await;

            // After an error, the previous settings remain.
            if clock::now() >= settings_read_at + STALL_POLL_INTERVAL && self.read_settings().await.is_ok() {
                settings_read_at = clock::now();
            }
        }
    }
}

fn is_drained((partition, details): &(QueueState, QueueDetails)) -> bool {
    partition.state.unsettled == 0 || details.matching == Some(0)
}
