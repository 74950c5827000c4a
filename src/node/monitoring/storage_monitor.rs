//! The task that reports this node's damaged ranges, and the background tasks that have fallen behind.

use crate::startup::Startup;
use highwater_broker::partition::Handle;
use highwater_protocol::{
    api::{BackgroundTask, DamagedRange},
    clock, construct,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which the write-ahead log may exceed its limit. A burst does so until the recycler has freed a file.
const WAL_EXCESS_MAX: Duration = Duration::from_secs(10);
/// Time for which the recycler may work without freeing a file.
const RECYCLER_DELAY_MAX: Duration = Duration::from_secs(30);
/// Time for which a pass of retention may last, unless `retention.check_ms` is longer.
const RETENTION_DELAY_MAX: Duration = Duration::from_secs(60);
/// Time for which compaction may have work without a pause.
const COMPACTION_DELAY_MAX: Duration = Duration::from_secs(60 * 60);
/// Shortest interval between two warnings about one task.
const WARNING_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The time since which a task has had work without a pause. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct BusyTime(Arc<Mutex<Option<Instant>>>);

impl BusyTime {
    pub(crate) fn set_busy(&self, is_busy: bool) {
        let mut since = self.0.lock();
        *since = is_busy.then(|| since.unwrap_or_else(clock::now));
    }

    fn elapsed(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |since| clock::now() - since)
    }
}

/// The background tasks that report their own delays.
#[derive(Clone, Default)]
pub(crate) struct Backlogs {
    /// Busy during a pass of retention.
    pub(crate) retention: BusyTime,
    pub(crate) compaction: BusyTime,
    /// Busy while a pass of the scrubber is overdue or failing.
    pub(crate) overdue_scrub: BusyTime,
}

/// Watches the storage for as long as the node runs.
pub(crate) async fn run(node: Startup) {
    let wal_excess = BusyTime::default();
    let retention_delay_max = RETENTION_DELAY_MAX.max(Duration::from_millis(node.config.retention.check_ms));
    let mut log = BehindLog::default();
    let round = async || {
        publish_damage(&node);
        if node.config.archive.url.is_none() {
            publish_missing_bucket(&node);
        }

        let stats = node.directory.storage_stats();
        wal_excess.set_busy(stats.is_wal_over_limit);
        let delays = [
            (BackgroundTask::Wal, wal_excess.elapsed(), WAL_EXCESS_MAX),
            (BackgroundTask::Recycler, stats.recycler_delay, RECYCLER_DELAY_MAX),
            (BackgroundTask::Retention, node.backlogs.retention.elapsed(), retention_delay_max),
            (BackgroundTask::Compaction, node.backlogs.compaction.elapsed(), COMPACTION_DELAY_MAX),
            (BackgroundTask::Scrub, node.backlogs.overdue_scrub.elapsed(), Duration::ZERO),
        ];
        let mut behind = Vec::new();
        for (task, delay, delay_max) in delays {
            log.record(task, (delay > delay_max).then_some(delay));
            behind.extend((delay > delay_max).then_some(task));
        }

        let has_changed = node.controller.replica_health().edit_storage(node.controller.node(), |report| {
            let has_changed = report.behind != behind || report.is_low_on_inodes != stats.is_low_on_inodes;
            report.behind = behind;
            report.purges_early = crate::deleted_topics::missing_bytes(&node) > 0;
            report.is_low_on_inodes = stats.is_low_on_inodes;
            has_changed
        });
        if has_changed {
            node.controller.leaders().notify_subscribers();
        }
    };
    node.controller.background().periodic_from_now("check the storage", POLL_INTERVAL, round).await;
}

/// Reports that this node needs a bucket, if it has archived records.
fn publish_missing_bucket(node: &Startup) {
    const PROBLEM: &str = "this node has archived records, but cannot read them or archive more: set archive.url";
    let has_objects = |handle: &Handle| handle.archive().is_some_and(|archive| !archive.objects().is_empty());
    let is_missing = node.partitions.all().values().any(has_objects);
    node.manager.metrics().archive.problems.set(is_missing.into());

    let was_missing = node.controller.replica_health().edit_storage(node.controller.node(), |report| {
        !std::mem::replace(&mut report.archive_problems, Vec::from_iter(is_missing.then(|| PROBLEM.into()))).is_empty()
    });
    if is_missing != was_missing {
        if is_missing {
            tracing::warn!(problem = PROBLEM, "tiered storage needs attention");
        }
        node.controller.leaders().notify_subscribers();
    }
}

/// Copies the log's damaged ranges and its counters of damage into this node's report.
pub(crate) fn publish_damage(node: &Startup) {
    let mut damage = Vec::new();
    for (group, range) in node.directory.damage() {
        // Entries without offsets of their own may hold the output of compaction.
        let is_compacted = || {
            node.manager
                .hosted_replica(group)
                .and_then(|hosted| hosted.handle)
                .is_some_and(|handle| handle.compacted_end() > 0)
        };
        let offsets = range
            .offsets
            .filter(|offsets| !offsets.is_empty() || !is_compacted())
            .map(|offsets| (offsets.start, offsets.end));
        damage.push(construct!(DamagedRange { group: group.0, offsets, is_lost: range.is_lost }));
    }
    // The report keeps only the first ranges, and the lost ones need an operator.
    damage.sort_by_key(|range| !range.is_lost);

    let stats = node.directory.storage_stats();
    let reports = node.controller.replica_health();
    let found_before = reports.edit_storage(node.controller.node(), |report| {
        report.damaged_ranges = damage.len() as u64;
        report.lost_ranges = damage.iter().filter(|range| range.is_lost).count() as u64;
        report.damage_repaired = stats.damage_repaired;
        report.reads_from_peers = stats.reads_from_peers;
        std::mem::replace(&mut report.damage_found, stats.damage_found)
    });
    if reports.set_damage(node.controller.node(), damage) || found_before != stats.damage_found {
        node.controller.leaders().notify_subscribers();
    }
}

/// Logs which tasks are behind, without repeating itself for a task that falls behind again and again.
#[derive(Default)]
struct BehindLog {
    /// The time of each task's last warning, and whether that is still the last line about it.
    warned: BTreeMap<BackgroundTask, (Instant, bool)>,
}

impl BehindLog {
    /// Takes the delay of a task; `None` if it is not behind.
    fn record(&mut self, task: BackgroundTask, delay: Option<Duration>) {
        match (delay, self.warned.get_mut(&task)) {
            (Some(_), Some((at, _))) if clock::now() < *at + WARNING_INTERVAL => {}
            (Some(delay), _) => {
                tracing::warn!(task = task.name(), ?delay, "background task is behind: {}", task.problem());
                self.warned.insert(task, (clock::now(), true));
            }
            (None, Some((_, is_last @ true))) => {
                tracing::info!(task = task.name(), "background task has caught up");
                *is_last = false;
            }
            (None, _) => {}
        }
    }
}
