//! The task that runs the passes over one schedule in one partition, for as long as this node leads it.

use super::{
    plan::{self, Plan},
    read,
    rewrite::PASS_INTERVAL_MS,
    select::{PassLimits, Retention, ScheduleView, Selection},
};
use crate::{
    controller::Controller,
    partition::{FetchError, Handle, Role, Unavailable, archive::DOWNLOAD_WAIT_MAX},
    queue::machine::{Queues, RecordChange, ScheduleIndex, UpdateRecords, schedule::rewrite_scheduled},
    runtime::{Env, Work},
};
use futures_util::future::try_join_all;
use highwater_protocol::{clock, limits, types::settings::TopicSettings as _};
use highwater_raft::machine::Command;
use highwater_util::Backoff;
use std::{sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::Instant};

/// The interval at which new records are indexed, and at which a jump of the wall clock is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The delays while too many records are pending.
const BACKLOG_BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), POLL_INTERVAL);
/// The delay after a failed pass.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// While the bucket holds up due records: the wait for them in each attempt. Their downloads outlast it.
const ARCHIVE_RETRY_TIMEOUT: Duration = Duration::from_millis(50);
/// The timeout of each command that a pass writes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest interval between two checks for records that hold back retention.
const RETENTION_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The number of batches of copies that are proposed together, and so may be applied in one turn of the actor.
const COPIES_IN_FLIGHT_MAX: usize = 8;
/// The cost of zones, and the number of records, up to which a pass does not wait for its turn among the large ones.
const SMALL_PASS: (u64, u64) = (256 << 10, 1_024);

/// The reason why a pass was not completed. The next one starts from whatever was applied.
#[derive(Debug, thiserror::Error)]
enum PassError {
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error(transparent)]
    Read(#[from] FetchError),
    #[error("the partition does not have the queue yet")]
    NoQueue,
    #[error("the partition did not commit in time")]
    TimedOut,
}

/// What the actor reports at the start of a pass.
struct Snapshot {
    selection: Selection,
    is_upgraded: bool,
    /// The earliest due time in the index, in milliseconds since 1970; `None` if no indexed record waits.
    next_due_ms: Option<u64>,
    is_backlogged: bool,
}

/// The scheduler of one partition in one leader epoch.
pub(super) struct Scheduler {
    handle: Handle,
    queue: u64,
    epoch: u64,
    controller: Controller,
    env: Env,
    /// Limits the memory of the node's passes.
    large_passes: Arc<Semaphore>,
    /// The index until the partition's queues are upgraded: replicas of an older release cannot store one.
    local_index: Arc<ScheduleIndex>,
    backlog_backoff: Backoff,
    work: Work,
    /// `None` if the next step is to check.
    last_retention_check: Option<Instant>,
    /// Whether the last read of archived records has failed, or taken too long.
    is_archive_stalled: bool,
    /// The offset after the records that the current step could not read from the bucket.
    readable_from: u64,
}

impl Scheduler {
    pub(super) fn new(
        handle: Handle,
        queue: u64,
        controller: Controller,
        env: Env,
        large_passes: Arc<Semaphore>,
    ) -> Self {
        Self {
            epoch: handle.watermarks().epoch,
            work: controller.background().work("deliver scheduled records"),
            handle,
            queue,
            controller,
            env,
            large_passes,
            local_index: Arc::default(),
            backlog_backoff: BACKLOG_BACKOFF,
            last_retention_check: Some(clock::now()),
            is_archive_stalled: false,
            readable_from: 0,
        }
    }

    /// Runs until the epoch ends or the topic no longer has the queue.
    pub(super) async fn run(mut self) {
        while self.is_current() {
            self.readable_from = 0;
            match self.step().await {
                Ok(()) => self.work.succeed(),
                Err(error) => {
                    self.work.fail(format_args!("{}: {error}", self.handle.name()));
                    // The next step reports a failure that lasts.
                    while self.readable_from > 0 && self.pass_over_readable_records().await {}
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Lets due records overtake those that the bucket does not deliver. Returns whether more work can be done at once.
    async fn pass_over_readable_records(&mut self) -> bool {
        let readable_from = self.readable_from;
        let snapshot = self.snapshot(move |view| ScheduleView { readable_from, ..*view }.select_due()).await;
        let Some(snapshot) = snapshot.ok().filter(|snapshot| !snapshot.selection.sources.is_empty()) else {
            return false;
        };
        self.pass(snapshot).await.unwrap_or(self.readable_from > readable_from)
    }

    fn is_current(&self) -> bool {
        let watermarks = self.handle.watermarks();
        let queue = super::schedule_of(&self.controller.metadata(), self.handle.partition());
        watermarks.role == Role::Leader && watermarks.epoch == self.epoch && queue == Some(self.queue)
    }

    /// Runs the passes that are needed now, and then waits until another one may be.
    async fn step(&mut self) -> Result<(), PassError> {
        if let Some(retention) = self.retention_to_check() {
            self.last_retention_check = Some(clock::now());
            let snapshot = self.snapshot(move |view| view.select_pinning(retention)).await?;
            if !snapshot.selection.sources.is_empty() && self.pass(snapshot).await? {
                self.last_retention_check = None;
            }
        }

        let next_pass = clock::now() + Duration::from_millis(PASS_INTERVAL_MS);
        let high_watermark = self.handle.watermarks().high_watermark;
        let snapshot = self.snapshot(|view| view.select_due()).await?;
        if !snapshot.is_backlogged {
            self.backlog_backoff.reset();
        }

        if !snapshot.selection.sources.is_empty() {
            if !self.pass(snapshot).await? {
                tokio::time::sleep_until(next_pass).await;
            }
        } else if snapshot.is_backlogged {
            tokio::time::sleep(self.backlog_backoff.next_delay()).await;
        } else if self.last_retention_check.is_some() || self.retention_to_check().is_none() {
            self.work.succeed();
            self.wait_for_work(high_watermark, snapshot.next_due_ms).await;
        }
        Ok(())
    }

    /// Waits, without disturbing the actor, until records are produced or due, or retention is to be checked.
    async fn wait_for_work(&self, high_watermark: u64, next_due_ms: Option<u64>) {
        loop {
            let until_due = Duration::from_millis(next_due_ms.unwrap_or(u64::MAX).saturating_sub(self.env.now_ms()));
            tokio::time::sleep(until_due.min(POLL_INTERVAL)).await;
            if until_due <= POLL_INTERVAL
                || self.handle.watermarks().high_watermark != high_watermark
                || (next_due_ms.is_some() && self.retention_to_check().is_some())
                || !self.is_current()
            {
                return;
            }
        }
    }

    /// Returns the topic's retention, if it is time to check for records that hold it back.
    fn retention_to_check(&self) -> Option<Retention> {
        let metadata = self.controller.metadata();
        let settings = &metadata.topic(self.handle.partition().topic)?.settings;
        // Schedules are created with a retention of their own, so the node's default hardly matters.
        let ms = settings.retention_ms(Some(limits::RETENTION_MS_DEFAULT));
        let retention = Retention { ms, bytes: settings.retention_bytes(None) };

        let interval = Duration::from_millis(ms.unwrap_or(u64::MAX) / 2);
        let interval = interval.clamp(POLL_INTERVAL, RETENTION_CHECK_INTERVAL_MAX);
        let is_time = self.last_retention_check.is_none_or(|at| clock::now() - at >= interval);
        (is_time && settings.queue_configs().any(|(_, queue)| settings.is_held_by(queue))).then_some(retention)
    }

    async fn snapshot(
        &mut self,
        select: impl FnOnce(&ScheduleView<'_>) -> Selection + Send + 'static,
    ) -> Result<Snapshot, PassError> {
        let (queue, local_index) = (self.queue, self.local_index.clone());
        // The records of open transactions are indexed later.
        let (high_watermark, now_ms) = (self.handle.watermarks().last_stable, self.env.now_ms());
        // Copies take space as produced records do, and the actor rejects only those.
        let has_space = !self.controller.replica_health().is_disk_full(self.controller.node());
        let inspect = move |queues: &Queues| {
            let cursor = queues.cursors().get(&queue)?;
            let is_upgraded = queues.is_upgraded();
            let index = if is_upgraded { cursor.schedule_index() } else { &*local_index };
            // Any other queue of the topic would take the copies for new records.
            let can_rewrite = is_upgraded && has_space && queues.cursors().len() == 1;
            let view = ScheduleView {
                index,
                cursor,
                high_watermark,
                readable_from: 0,
                now_ms,
                can_rewrite,
                limits: PassLimits::DEFAULT,
            };

            let next_due_ms = index.zones().earliest_first().next().map(|zone| zone.earliest.due_ms);
            Some(Snapshot { selection: select(&view), is_upgraded, next_due_ms, is_backlogged: view.is_backlogged() })
        };

        let snapshot = self.handle.inspect_queues(inspect).await?.ok_or(PassError::NoQueue)?;
        if snapshot.is_upgraded && !self.local_index.is_empty() {
            self.local_index = Arc::default();
        }
        Ok(snapshot)
    }

    /// Reads, plans and writes. Returns whether more work can be done at once.
    async fn pass(&mut self, Snapshot { selection, is_upgraded, .. }: Snapshot) -> Result<bool, PassError> {
        let cost: u64 = selection.sources.iter().filter_map(|it| it.zone).map(|zone| u64::from(zone.cost)).sum();
        let ranges = selection.sources.iter().flat_map(|source| &source.outstanding);
        let records: u64 = ranges.map(|(first, end)| end - first).sum();
        let permit = match cost <= SMALL_PASS.0 && records <= SMALL_PASS.1 {
            true => None,
            false => self.large_passes.clone().acquire_owned().await.ok(),
        };

        let queue = self.queue;
        let read = read::read_sources(&self.handle, &selection, PassLimits::DEFAULT);
        let batches = if selection.sources.iter().any(|source| source.first < self.handle.evicted_end()) {
            let timeout = if self.is_archive_stalled { ARCHIVE_RETRY_TIMEOUT } else { DOWNLOAD_WAIT_MAX };
            let slow = || Err(FetchError::archive_unavailable("due records are still being downloaded"));
            let result = tokio::time::timeout(timeout, read).await.unwrap_or_else(|_| slow());
            self.is_archive_stalled = result.is_err();
            result.inspect_err(|error| self.readable_from = self.handle.end_of_unreadable(error))?
        } else {
            read.await?
        };
        let plan = self.env.compute(move || plan::plan(queue, &selection, batches, PassLimits::DEFAULT)).await;
        // Without copies a plan is small, and other partitions need not wait for this one's quorum.
        let _permit = permit.filter(|_| !plan.copies.is_empty());

        let is_partial = plan.is_partial;
        self.write(plan, is_upgraded).await?;
        Ok(is_partial)
    }

    async fn commit(&self, command: Command) -> Result<(), PassError> {
        let committed = self.controller.delays().timeout(WRITE_TIMEOUT, self.handle.propose_and_wait(command)).await;
        committed.map_err(|_| PassError::TimedOut)??;
        Ok(())
    }

    async fn write(&mut self, plan: Plan, is_upgraded: bool) -> Result<(), PassError> {
        let Plan { unreadable, absent, updates, copies, .. } = plan;
        if let Some((offset, _)) = unreadable.first() {
            tracing::warn!(partition = %self.handle.name(), offset, "dropping unreadable scheduled records");
            self.commit(UpdateRecords::uniform(self.queue, unreadable, &RecordChange::Purge).command()).await?;
        }

        if !absent.is_empty() {
            let change = if is_upgraded { RecordChange::Skip } else { RecordChange::Expire };
            self.commit(UpdateRecords::uniform(self.queue, absent, &change).command()).await?;
        }

        for update in updates {
            if is_upgraded {
                self.commit(update.command()).await?;
                continue;
            }
            if !update.due.is_empty() {
                self.commit(plan::to_rejections(&update).command()).await?;
            }
            if let Some(change) = &update.zones {
                Arc::make_mut(&mut self.local_index).change_zones(change);
            }
        }

        for copies in copies.chunks(COPIES_IN_FLIGHT_MAX) {
            let mut proposals = Vec::new();
            for batch in copies {
                proposals.push(self.commit(rewrite_scheduled(batch.clone())));
            }
            try_join_all(proposals).await?;
        }
        Ok(())
    }
}
