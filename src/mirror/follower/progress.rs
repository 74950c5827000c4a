//! Applies the progress that followers have read from the source: the states of queues, and log starts.
//!
//! **Invariant:** neither takes effect before the mirror's [recovery point](crate::recovery_point) has passed it.

use super::{Follower, Link, partition::Fetches};
use crate::{
    Node, POLL_INTERVAL, SWITCHOVER_POLL_INTERVAL, coordinator::Mirror, error::Result, recovery_point::RecoveryPoint,
};
use futures_util::{StreamExt as _, stream};
use highwater_broker::{controller::machine::LinkState, partition::machine::Trim};
use highwater_protocol::clock;
use std::{rc::Rc, time::Duration};
use tokio::time::Instant;

const CONCURRENT_PARTITIONS_MAX: usize = 64;
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The log start of the source, on its way to the copy.
#[derive(Default)]
pub(super) struct LogStartCopy {
    /// The highest log start that the recovery point has passed. A queue here may keep the copy's lower.
    allowed: u64,
    /// A higher one, and when it was read.
    waiting: Option<(u64, Instant)>,
    at_source: u64,
}

impl LogStartCopy {
    /// Takes the source's log start, given that of the copy.
    pub(super) fn observe(&mut self, at_source: u64, own: u64, now: Instant) {
        self.at_source = at_source;
        self.allowed = self.allowed.max(own.min(at_source));
        if at_source > self.allowed {
            self.waiting.get_or_insert((at_source, now));
        }
    }
}

impl Fetches {
    /// Whether the partition has the source's progress, as last seen.
    pub(super) fn has_progress(&self) -> bool {
        self.queues.is_current() && self.log_start.allowed >= self.log_start.at_source
    }

    /// Iterates over the times at which the waiting progress was read.
    fn read_times(&self) -> impl Iterator<Item = Instant> + use<> {
        self.queues.read_at().into_iter().chain(self.log_start.waiting.map(|(_, read_at)| read_at))
    }
}

pub(super) async fn run(link: &Link<'_>) {
    let node = link.node;
    let mut point = RecoveryPoint::default();
    loop {
        let metadata = node.metadata();
        let Some(stored) = metadata.mirrors.links.get(&link.name) else { return };
        let mut followers = link.followers(&metadata);
        followers.retain(|follower| follower.state.is_mirror());

        let started = clock::now();
        if followers.iter().any(|follower| follower.waits_for_others(&point)) {
            // The coordinator measures it too, and reports the failures.
            let _ = point.advance(&Mirror { node, name: &link.name, link: stored, source: &link.source }).await;
        }
        let pause = match stored.state {
            LinkState::SwitchingOver => SWITCHOVER_POLL_INTERVAL,
            _ => POLL_INTERVAL.max(started.elapsed().min(PAUSE_MAX)),
        };

        let apply = async |follower: Rc<Follower>| {
            if let Err(error) = follower.apply_progress(node, &point).await {
                follower.fail(error);
            }
        };
        stream::iter(followers).for_each_concurrent(CONCURRENT_PARTITIONS_MAX, apply).await;
        tokio::time::sleep(pause).await;
    }
}

impl Follower {
    /// Whether progress waits for the recovery point, which this partition itself no longer holds back.
    fn waits_for_others(&self, point: &RecoveryPoint) -> bool {
        let fetches = self.fetches.borrow();
        let own = fetches.decided.as_of(self.handle.watermarks().last_stable);
        fetches.read_times().any(|read_at| own > Some(read_at) && !point.has_passed(read_at))
    }

    async fn apply_progress(&self, node: &Node, point: &RecoveryPoint) -> Result<()> {
        let metadata = node.metadata();
        let Some(topic) = metadata.topic(self.handle.partition().topic) else { return Ok(()) };
        let end = self.handle.watermarks().high_watermark;

        let queues = self.fetches.borrow_mut().queues.take_step(point, end, &metadata, &topic.settings)?;
        if let Some((step, checksum)) = queues {
            self.handle.append_mirrored(vec![step.command()]).await?;
            self.fetches.borrow_mut().queues.confirm(checksum);
        }

        let LogStartCopy { allowed, waiting, .. } = self.fetches.borrow().log_start;
        let passed = waiting.filter(|(_, read_at)| point.has_passed(*read_at));
        let allowed = passed.map_or(allowed, |(offset, _)| offset.max(allowed));
        if allowed.min(end) > self.handle.watermarks().log_start {
            let offset = self.handle.first_held_offset(&metadata, allowed.min(end)).await;
            if offset > self.handle.watermarks().log_start {
                self.handle.append_mirrored(vec![Trim { offset }.command()]).await?;
            }
        }
        if passed.is_some() {
            let log_start = &mut self.fetches.borrow_mut().log_start;
            (log_start.allowed, log_start.waiting) = (log_start.allowed.max(allowed), None);
        }
        Ok(())
    }
}
