//! Both sides of the checker's health rule in a simulation: the outages that faults cause, and each node's reports.

use super::{clients, coverage, world::World};
use crate::history::{EventKind, HealthSample, Outages};
use highwater::wire::Connection as _;
use highwater_harness::health::{SAMPLE_INTERVAL, SAMPLE_TIMEOUT, sample};
use std::{rc::Rc, time::Duration};
use tokio::time::{sleep, timeout};

/// Longest wait for healthy reports at the end of a run. It is long enough for the checker to find a false alarm.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Records a node's view of the cluster's health, until the task is dropped.
pub(super) async fn watch(world: Rc<World>, node: u32) {
    loop {
        record_sample(&world, node).await;
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Waits until each node has reported a healthy cluster. If one does not, its reports are left to the checker.
pub(super) async fn wait_for_healthy_reports(world: &World) {
    let all_healthy = async {
        for node in world.node_ids() {
            while !record_sample(world, node).await.is_some_and(|sample| sample.is_healthy()) {
                sleep(SAMPLE_INTERVAL).await;
            }
        }
    };
    let _ = timeout(RECOVERY_TIMEOUT, all_healthy).await;
}

/// Samples a node over a connection that no network fault affects.
async fn record_sample(world: &World, id: u32) -> Option<HealthSample> {
    let (connection, node_id) = world.node(id).map(|node| (node.local(), node.id()))?;
    let read_metrics = async || world.node(id).map(|node| node.metrics());
    let sampling = sample(&connection, node_id, Some(clients::topic()), world.now_us(), read_metrics);
    let sampled = timeout(SAMPLE_TIMEOUT, sampling).await;
    connection.close("done");

    let sample = sampled.ok()??;
    let reported = [
        (coverage::UNAVAILABLE_REPORTED, sample.metrics.unavailable),
        (coverage::UNDER_REPLICATED_REPORTED, sample.metrics.under_replicated),
    ];
    for (point, count) in reported {
        world.coverage.borrow_mut().count_point(point, (count > 0).into());
    }
    world.record(id, EventKind::HealthReported(sample));
    Some(sample)
}

impl World {
    /// Applies `change` to the outages, and records them if they differ.
    pub(super) fn update_outages(&self, change: impl FnOnce(&mut Outages)) {
        let mut outages = self.outages.borrow().clone();
        change(&mut outages);
        if self.options.checks_health && outages != *self.outages.borrow() {
            self.outages.replace(outages.clone());
            self.record(0, EventKind::Outages(outages));
        }
    }

    /// Records whether a node's process is dead or frozen.
    pub(super) fn set_stopped(&self, node: u32, is_stopped: bool) {
        self.update_outages(|outages| {
            if is_stopped {
                outages.stopped.insert(node);
            } else {
                outages.stopped.remove(&node);
            }
        });
    }

    /// Records that a node's disk hangs for `duration`, or until the node goes down.
    pub(super) fn record_hung_disk(self: &Rc<Self>, node: u32, duration: Duration) {
        if !self.options.checks_health || !self.is_running(node) {
            return;
        }

        self.update_outages(|outages| outages.hung_disks.extend([node]));
        let world = self.clone();
        tokio::task::spawn_local(async move {
            sleep(duration).await;
            world.update_outages(|outages| outages.hung_disks.retain(|hung| *hung != node));
        });
    }
}
