//! The schedule of a task that acts on the partitions that this node leads.
//!
//! A change of leaders makes it visit only this node's new leaderships. It visits all partitions after a change of the
//! metadata or the feature level, and at each [`RESCAN_INTERVAL`].

use crate::{
    controller::{Controller, machine::GroupPurpose},
    replica::Leaders,
};
use highwater_protocol::{clock, types::TopicPartition};
use std::{collections::BTreeSet, time::Duration};
use tokio::{sync::watch, time::Instant};

/// The delay during which changes of metadata and leaders are batched. It also covers a replica that reports its own
/// leadership just after the node has learnt of it.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(10);
/// The interval at which all partitions are visited although no change was announced.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The partitions to visit.
pub enum Scan {
    /// All that this node hosts.
    All,
    /// Only these, which may not be open.
    Only(Vec<TopicPartition>),
}

/// The source of one task's scans.
pub struct Scans {
    controller: Controller,
    metadata: watch::Receiver<u64>,
    feature_level: watch::Receiver<()>,
    leaders: watch::Receiver<u64>,
    leaders_version: u64,
    /// The leaderships gained since the last periodic scan. Each scan repeats them, as a leader becomes ready later.
    gained: BTreeSet<TopicPartition>,
    rescan_at: Instant,
}

impl Scans {
    /// Subscribes to changes. The caller then starts with a scan of all partitions.
    pub fn new(controller: &Controller) -> Self {
        Self {
            controller: controller.clone(),
            metadata: controller.watch_metadata_version(),
            feature_level: controller.watch_feature_level(),
            leaders: controller.leaders().subscribe(),
            leaders_version: 0,
            gained: BTreeSet::new(),
            rescan_at: clock::now() + RESCAN_INTERVAL,
        }
    }

    /// Waits for the next scan; `None` when the node stops. Changes accumulate for `pause` before a scan of all
    /// partitions. Not cancel safe.
    pub async fn wait(&mut self, pause: Duration) -> Option<Scan> {
        let is_complete = tokio::select! {
            biased;
            () = tokio::time::sleep_until(self.rescan_at) => {
                self.gained.clear();
                self.rescan_at = clock::now() + pause + RESCAN_INTERVAL;
                Ok(true)
            }
            result = self.metadata.changed() => result.map(|()| true),
            result = self.feature_level.changed() => result.map(|()| true),
            result = self.leaders.changed() => result.map(|()| false),
        };
        let is_complete = is_complete.ok()?;
        let pause = if is_complete { pause } else { Leaders::coalescing_delay_for(self.gained.len(), Duration::ZERO) };
        tokio::time::sleep(pause.max(DEBOUNCE_DELAY)).await;

        self.leaders.mark_unchanged();
        let metadata = self.controller.metadata();
        for (group, leader) in self.controller.leaders().take_changes(&mut self.leaders_version) {
            if leader.node == Some(self.controller.node())
                && let Some(GroupPurpose::Partition(partition)) =
                    metadata.groups.get(&group).map(|placement| placement.purpose)
            {
                self.gained.insert(partition);
            }
        }

        if !is_complete {
            return Some(Scan::Only(self.gained.iter().copied().collect()));
        }
        self.metadata.mark_unchanged();
        Some(Scan::All)
    }
}
