//! The follower of one partition, for one term of its leader here: what it asks the source for, and what it does with
//! the response.
//!
//! **Invariants**
//! - No record is appended before the log has been compared with the source's.
//! - The log start follows the source's, and never passes it.

use super::{
    ages::{self, AgeCopy},
    batches::{Compaction, Converted},
    fetch_loop::APPEND_WAIT_MAX,
    queues::QueueCopy,
};
use crate::{
    Node,
    error::{Error, Result},
    source::{FetchPartition, FetchedPartition, Leader, Position, Source},
};
use highwater_broker::{
    controller::machine::{LinkedTopic, Metadata},
    partition::{
        Handle,
        machine::{MirrorProgress, MirrorRole, MirrorStep, Trim},
    },
};
use highwater_protocol::{
    api::{Divergence, MirrorState},
    clock,
    limits::STATE_COPIES_SINCE,
    types::{TopicId, TopicName, TopicPartition},
};
use highwater_raft::machine::Command;
use highwater_util::MirrorBug;
use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Interval at which a partition is compared with a Highwater source.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(900);
/// Interval at which the source of a promoted partition is checked for new records.
const WATCH_INTERVAL: Duration = Duration::from_secs(10);
/// Time before the next fetch after a transient error, and after another one.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const STOPPED_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The least times that tombstones and markers are taken to be kept. Compaction needs a while, even with a setting of 0.
const TOMBSTONES_KEPT_MS_MIN: u64 = 60_000;
const MARKERS_KEPT_MS_MIN: u64 = 10_000;

pub(crate) struct Follower {
    pub(crate) handle: Handle,
    pub(crate) link: String,
    pub(crate) name: TopicName,
    pub(super) source_id: TopicId,
    pub(super) was_primary: bool,
    /// The topic's state. A follower is replaced when it changes.
    pub(super) state: MirrorState,
    pub(super) leader_epoch: u64,
    pub(super) created_at: Instant,
    pub(super) fetches: RefCell<Fetches>,
}

/// What a follower has learned from its fetches.
#[derive(Default)]
pub(super) struct Fetches {
    /// The end of the log once the append in flight is complete.
    expected_end: Option<Position>,
    appending_since: Option<Instant>,
    /// The earliest time of the next fetch.
    due_at: Option<Instant>,
    /// When the source last sent records.
    pub(super) served_at: Option<Instant>,
    compared_at: Option<Instant>,
    /// The start of the last successful fetch.
    pub(super) succeeded_at: Option<Instant>,
    /// When the source's records or queues were last seen to change.
    pub(super) changed_at: Option<Instant>,
    source_start: u64,
    pub(super) source_end: Option<u64>,
    /// The number of the switchover for which the source has stopped changing.
    pub(super) sealed_for: Option<u64>,
    /// Whether the source has the topic, but not this partition.
    pub(super) is_missing_at_source: bool,
    pub(super) error: Option<Error>,
    pub(super) queues: QueueCopy,
    ages: AgeCopy,
}

/// Marks a follower as appending, until it is dropped.
struct Appending {
    follower: Rc<Follower>,
    has_succeeded: bool,
}

impl Drop for Appending {
    fn drop(&mut self) {
        let mut fetches = self.follower.fetches.borrow_mut();
        fetches.appending_since = None;
        fetches.expected_end.take_if(|_| !self.has_succeeded);
    }
}

impl Follower {
    pub(super) fn new(handle: Handle, name: &TopicName, linked: &LinkedTopic, state: MirrorState) -> Self {
        Self {
            link: linked.link.clone(),
            name: name.clone(),
            source_id: linked.source_id,
            was_primary: linked.was_primary,
            state,
            leader_epoch: handle.watermarks().epoch,
            created_at: clock::now(),
            fetches: RefCell::default(),
            handle,
        }
    }

    pub(super) fn is_current(&self, handle: &Handle, linked: &LinkedTopic, state: MirrorState) -> bool {
        (self.handle.replica(), self.leader_epoch) == (handle.replica(), handle.watermarks().epoch)
            && (&self.link, self.source_id, self.state) == (&linked.link, linked.source_id, state)
    }

    pub(super) fn progress(&self) -> Arc<MirrorProgress> {
        self.handle.mirror_progress().unwrap_or_default()
    }

    /// Whether there is something to fetch: the records, or after a promotion, only the end of the source's log.
    pub(super) fn is_active(&self, metadata: &Metadata) -> bool {
        let progress = self.progress();
        match self.state {
            // With older metadata, the follower could copy from a former source.
            MirrorState::Mirroring | MirrorState::SwitchingOver => {
                progress.role == MirrorRole::Mirror
                    && progress.diverged_at.is_none()
                    && progress.version <= metadata.version
            }
            MirrorState::Promoted => progress.role == MirrorRole::Primary && progress.has_started,
            _ => false,
        }
    }

    /// Records why a fetch or an append has failed, and delays the next one.
    pub(super) fn fail(&self, error: Error) {
        let mut fetches = self.fetches.borrow_mut();
        let delay = if error.is_transient() { RETRY_DELAY } else { STOPPED_RETRY_DELAY };
        fetches.due_at = fetches.due_at.max(Some(clock::now() + delay));
        fetches.error = Some(error);
    }

    /// Records why the partition may not be fetched. It keeps trying.
    pub(super) fn explain_stall(&self, error: &Error) {
        let mut fetches = self.fetches.borrow_mut();
        if fetches.error.as_ref() != Some(error) {
            fetches.error = Some(error.clone());
        }
    }

    fn end(&self, fetches: &Fetches) -> Position {
        let offset = self.handle.watermarks().high_watermark;
        let expected = fetches.expected_end.filter(|expected| expected.offset >= offset);
        expected.unwrap_or_else(|| Position { offset, epoch: self.progress().epoch_before(offset) })
    }

    /// Returns the partition's part of a fetch, if one is due.
    pub(super) fn request(&self, leader: Leader, bytes_max: u32, now: Instant) -> Option<FetchPartition> {
        let mut fetches = self.fetches.borrow_mut();
        if fetches.due_at > Some(now) || fetches.appending_since.is_some_and(|since| now > since + APPEND_WAIT_MAX) {
            return None;
        }

        let progress = self.progress();
        let mut request = FetchPartition {
            name: self.name.clone(),
            partition: TopicPartition { topic: self.source_id, partition: self.handle.partition().partition },
            leader,
            position: self.end(&fetches),
            bytes_max,
            wants_comparison: !progress.has_started
                || fetches.compared_at.is_none_or(|at| now >= at + COMPARISON_INTERVAL),
            queues_checksum: fetches.queues.checksum_to_send(),
        };
        if self.state == MirrorState::Promoted {
            fetches.due_at = Some(now + WATCH_INTERVAL);
            let position = Position { offset: progress.promoted_at, epoch: None };
            request = FetchPartition { position, bytes_max: 1, queues_checksum: None, ..request };
        }
        Some(request)
    }

    pub(super) fn compaction(&self, node: &Node, source: &Source, fetched: &FetchedPartition) -> Compaction {
        let metadata = node.metadata();
        let settings = metadata.topic(self.handle.partition().topic).and_then(|topic| topic.settings.compaction());
        let kept_ms = settings.map(|settings| settings.delete_retention_ms);
        let (markers_kept_ms, markers_kept_below) = match source {
            Source::Kafka(_) => (kept_ms.map(|ms| ms.max(MARKERS_KEPT_MS_MIN)), u64::MAX),
            Source::Highwater(_) => (Some(0), fetched.comparison.as_ref().map_or(0, |it| it.compacted_end)),
        };
        Compaction {
            tombstones_kept_ms: kept_ms.map(|ms| ms.max(TOMBSTONES_KEPT_MS_MIN)),
            markers_kept_ms,
            markers_kept_below,
            allows_gaps: node.service.controller.feature_level() >= STATE_COPIES_SINCE,
        }
    }

    /// Takes the response to a fetch at `from` that began at `started`. Returns the work that follows from it.
    pub(super) fn accept<'a>(
        self: Rc<Self>,
        node: &'a Node,
        from: Position,
        mut fetched: FetchedPartition,
        converted: Converted,
        started: Instant,
    ) -> Option<impl Future<Output = ()> + use<'a>> {
        let mut fetches = self.fetches.borrow_mut();
        if self.state == MirrorState::Promoted {
            fetches.source_end = Some(fetched.end);
            return None;
        }
        if fetches.appending_since.is_some() || self.end(&fetches).offset != from.offset {
            return None;
        }

        let now = clock::now();
        let has_new_queues = fetched.comparison.as_mut().is_some_and(|comparison| fetches.queues.observe(comparison));
        if fetches.source_end.replace(fetched.end) != Some(fetched.end) || has_new_queues {
            fetches.changed_at = Some(now);
        }
        if let Some(comparison) =
            fetched.comparison.as_ref().filter(|it| it.queues_checksum.is_some() || fetches.queues.is_waiting())
        {
            (fetches.compared_at, fetches.sealed_for) = (Some(started), comparison.sealed_for);
        }

        let Converted { mut commands, end, error, timestamps } = match self.first_step(from.offset, &fetched) {
            Ok(Some((step, offset))) => {
                let end = Position { offset, epoch: from.epoch.filter(|_| offset == from.offset) };
                // The fetch must not count as a success before the partition shows that it has diverged.
                let error = matches!(step, MirrorStep::Diverge(_)).then(|| Error::local("the records differ"));
                Converted::new(vec![step.command()], end, error)
            }
            Ok(None) => converted,
            Err(error) => Converted::new(Vec::new(), from, Some(error)),
        };
        if !timestamps.is_empty() {
            let times = fetched.append_times.take();
            let times = times.unwrap_or_else(|| fetches.ages.estimate(node, &self.handle, from.offset, &timestamps));
            commands.extend(ages::step(node, &times, from.offset..end.offset).map(|step| step.command()));
        }
        if end.offset > from.offset {
            fetches.served_at = Some(now);
        }

        // A trim cannot be undone, and Kafka's responses have no checksum, so two of them must agree.
        let previous_start = std::mem::replace(&mut fetches.source_start, fetched.log_start);
        let log_start =
            if fetched.comparison.is_some() { fetched.log_start } else { previous_start.min(fetched.log_start) };
        let has_upkeep = log_start > self.handle.watermarks().log_start || fetches.queues.is_waiting();
        let is_synced = end.offset >= fetched.end && self.is_sync_mark_due(node);
        if commands.is_empty() && (error.is_some() || !(has_upkeep || is_synced)) {
            drop(fetches);
            self.finish(error, started);
            return None;
        }

        (fetches.expected_end, fetches.appending_since) = (Some(end), Some(now));
        drop(fetches);
        let appending = Appending { follower: self, has_succeeded: false };
        Some(async move {
            let mut appending = appending;
            let appended = appending.follower.append(node, commands, end.offset, log_start, is_synced).await;
            appending.has_succeeded = appended.is_ok();
            appending.follower.finish(appended.err().or(error), started);
        })
    }

    fn finish(&self, error: Option<Error>, started: Instant) {
        match error {
            Some(error) => self.fail(error),
            None => {
                let mut fetches = self.fetches.borrow_mut();
                (fetches.error, fetches.succeeded_at) = (None, Some(started));
            }
        }
    }

    /// Returns the step that has to come before any record, with the end of the log after it.
    fn first_step(&self, end: u64, fetched: &FetchedPartition) -> Result<Option<(MirrorStep, u64)>> {
        let has_started = self.progress().has_started;
        let mut divergence = fetched.divergence;
        if !has_started && end > 0 {
            // A former primary shares the records below the offset at which its mirror was promoted.
            let promoted_at = fetched.comparison.as_ref().map_or(Some(0), |comparison| comparison.promoted_at);
            let promoted_at = promoted_at
                .ok_or_else(|| Error::Unavailable("the source has not promoted the partition yet".into()))?;
            let is_ahead = end > promoted_at && !MirrorBug::DivergenceIgnored.is_injected();
            divergence = is_ahead.then_some(Divergence { epoch: None, offset: promoted_at });
        }

        Ok(match divergence {
            Some(divergence) => Some((MirrorStep::Diverge(divergence), end)),
            None if !has_started || fetched.log_start > end => {
                let to = fetched.log_start.max(end);
                Some((MirrorStep::Start { from: end, to }, to))
            }
            None => None,
        })
    }

    /// Whether the log should record that it is up to date, so that later gaps are known to hide no tombstones.
    fn is_sync_mark_due(&self, node: &Node) -> bool {
        let topic = self.handle.partition().topic;
        let settings = node.service.controller.with_metadata(|metadata| metadata.topic(topic)?.settings.compaction());
        let interval_ms = settings.map(|settings| settings.delete_retention_ms.max(TOMBSTONES_KEPT_MS_MIN) / 4);
        interval_ms.is_some_and(|ms| node.service.env.now_ms().saturating_sub(self.progress().synced_ms) >= ms)
    }

    async fn append(
        &self,
        node: &Node,
        mut commands: Vec<Command>,
        end: u64,
        log_start: u64,
        is_synced: bool,
    ) -> Result<()> {
        commands.extend(is_synced.then(|| MirrorStep::Synced.command()));
        if !commands.is_empty() {
            let actual = self.handle.append_mirrored(commands).await?;
            if actual != end {
                return Err(Error::local(format!("the partition has not taken the source's batch at offset {actual}")));
            }
        }

        let metadata = node.metadata();
        let Some(topic) = metadata.topic(self.handle.partition().topic) else { return Ok(()) };
        let queues = self.fetches.borrow_mut().queues.take_step(end, &metadata, &topic.settings)?;
        if let Some((step, checksum)) = queues {
            self.handle.append_mirrored(vec![step.command()]).await?;
            self.fetches.borrow_mut().queues.confirm(checksum);
        }

        if log_start.min(end) > self.handle.watermarks().log_start {
            let offset = self.handle.first_held_offset((&self.name, &topic.settings), log_start.min(end)).await;
            if offset > self.handle.watermarks().log_start {
                self.handle.append_mirrored(vec![Trim { offset }.command()]).await?;
            }
        }
        Ok(())
    }
}
