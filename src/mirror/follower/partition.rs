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
    progress::LogStartCopy,
    queues::QueueCopy,
};
use crate::{
    Node, SWITCHOVER_POLL_INTERVAL,
    error::{Error, Result},
    source::{FetchPartition, FetchedPartition, Leader, Position, Source},
};
use highwater_broker::{
    controller::machine::{LinkedTopic, Metadata},
    partition::{
        Handle, Recency,
        machine::{Gap, MirrorProgress, MirrorRole, MirrorStep, mirror_batch},
    },
};
use highwater_protocol::{
    api::{Divergence, MirrorState, SourcePartition},
    batch::Batch,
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
    /// The topic that is fetched: the one at the source, or else the side topic.
    pub(super) source_name: TopicName,
    pub(super) source_id: TopicId,
    /// Where the records end that are copied from the side topic, as long as any partition is at that.
    pub(super) shared_end: Option<u64>,
    pub(super) was_primary: bool,
    /// The topic's state, or `Mirroring` while it is copied from its side topic. A follower is replaced when it changes.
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
    /// Whether that append has only records that the source has compacted.
    pub(super) is_appending_compacted: bool,
    /// The earliest time of the next fetch.
    due_at: Option<Instant>,
    /// When the source last sent records.
    pub(super) served_at: Option<Instant>,
    compared_at: Option<Instant>,
    /// Whether the last record has been compared since the last failure. A source that restarts on older disks may reuse
    /// both its offsets and its leader epochs.
    is_end_verified: bool,
    /// The start of the last successful fetch.
    pub(super) succeeded_at: Option<Instant>,
    /// When the source's records or queues were last seen to change.
    pub(super) changed_at: Option<Instant>,
    pub(super) source_start: u64,
    /// Since when a former primary has been seen to lack the source's oldest records.
    pub(super) lacks_start_since: Option<Instant>,
    pub(super) source_end: Option<u64>,
    /// The number of the switchover for which the source has stopped changing.
    pub(super) sealed_for: Option<u64>,
    /// Whether the source has the topic, but not this partition.
    pub(super) is_missing_at_source: bool,
    /// Whether the side topic cannot supply further records.
    pub(super) is_history_exhausted: bool,
    pub(super) error: Option<Error>,
    /// The age of the records below the high watermark, and of those below the last stable offset.
    pub(super) copied: Recency,
    pub(super) decided: Recency,
    pub(super) queues: QueueCopy,
    pub(super) log_start: LogStartCopy,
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

/// Returns the topic from which a linked topic in this state is copied, and the state of its followers.
fn origin(linked: &LinkedTopic, state: MirrorState) -> (TopicId, MirrorState) {
    linked.history.as_ref().map_or((linked.source_id, state), |history| (history.side_topic, MirrorState::Mirroring))
}

impl Follower {
    pub(super) fn new(handle: Handle, metadata: &Metadata) -> Option<Self> {
        let TopicPartition { topic, partition } = handle.partition();
        let (linked, name) = (metadata.mirrors.topics.get(&topic)?, metadata.name_of(topic)?);
        let (source_id, state) = origin(linked, metadata.mirrors.state_of(topic)?);
        let history = linked.history.as_ref();
        Some(Self {
            link: linked.link.clone(),
            name: name.clone(),
            source_name: history.and_then(|history| metadata.name_of(history.side_topic)).unwrap_or(name).clone(),
            source_id,
            shared_end: history.map(|history| history.ends.get(partition as usize).copied().unwrap_or(0)),
            was_primary: linked.was_primary,
            state,
            leader_epoch: handle.watermarks().epoch,
            created_at: clock::now(),
            fetches: RefCell::new(Fetches {
                queues: QueueCopy::new(&metadata.topic(topic)?.settings),
                ..Fetches::default()
            }),
            handle,
        })
    }

    pub(super) fn is_current(&self, handle: &Handle, linked: &LinkedTopic, state: MirrorState) -> bool {
        (self.handle.replica(), self.leader_epoch) == (handle.replica(), handle.watermarks().epoch)
            && self.link == linked.link
            && (self.source_id, self.state) == origin(linked, state)
    }

    pub(super) fn is_switching_over(&self) -> bool {
        self.state == MirrorState::SwitchingOver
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
                    && !self.has_history(&self.fetches.borrow(), metadata)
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
        (fetches.error, fetches.is_end_verified) = (Some(error), false);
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
        let position = self.end(&fetches);
        if self.shared_end.is_some_and(|end| fetches.is_history_exhausted || position.offset >= end) {
            return None;
        }

        let wants_checksum = !fetches.is_end_verified && progress.has_started && self.shared_end.is_none();
        // The last record is read from the log.
        if wants_checksum && fetches.appending_since.is_some() {
            return None;
        }

        let interval = if self.is_switching_over() { SWITCHOVER_POLL_INTERVAL } else { COMPARISON_INTERVAL };
        let mut request = FetchPartition {
            name: self.source_name.clone(),
            partition: TopicPartition { topic: self.source_id, partition: self.handle.partition().partition },
            leader,
            position,
            bytes_max,
            wants_comparison: wants_checksum
                || !progress.has_started
                || fetches.compared_at.is_none_or(|at| now >= at + interval),
            queues_checksum: fetches.queues.checksum_to_send().filter(|_| self.shared_end.is_none()),
            promoted_at: (!progress.has_started && position.offset > 0).then_some(progress.promoted_at),
            wants_checksum,
        };
        if self.state == MirrorState::Promoted {
            fetches.due_at = Some(now + WATCH_INTERVAL);
            let position = Position { offset: progress.promoted_at, epoch: None };
            request =
                FetchPartition { position, bytes_max: 1, queues_checksum: None, wants_checksum: false, ..request };
        }
        Some(request)
    }

    pub(super) fn compaction(&self, node: &Node, source: &Source, fetched: &FetchedPartition) -> Compaction {
        let metadata = node.metadata();
        // A side topic is not compacted any further.
        let topic = metadata.topic(self.handle.partition().topic).filter(|_| self.shared_end.is_none());
        let settings = topic.and_then(|topic| topic.settings.compaction());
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
        fetches.is_end_verified = true;
        let has_new_queues =
            fetched.comparison.as_mut().is_some_and(|comparison| fetches.queues.observe(comparison, now));
        if fetches.source_end.replace(fetched.end) != Some(fetched.end) || has_new_queues {
            fetches.changed_at = Some(now);
        }
        if let Some(comparison) =
            fetched.comparison.as_ref().filter(|it| it.queues_checksum.is_some() || fetches.queues.read_at().is_some())
        {
            (fetches.compared_at, fetches.sealed_for) = (Some(started), comparison.sealed_for);
        }

        let first_step = self.first_step(node, from.offset, &fetched);
        let is_comparable = !matches!(first_step, Err(_) | Ok(Some((MirrorStep::Diverge(_), _))));
        if is_comparable && self.shared_end.is_none() {
            self.observe_extent(&mut fetches, &fetched, started);
        }

        let Converted { mut commands, end, error, timestamps } = match first_step {
            Ok(Some((step, offset))) => {
                let end = Position { offset, epoch: from.epoch.filter(|_| offset == from.offset) };
                // The fetch must not count as a success before the partition shows that it has diverged.
                let error = matches!(step, MirrorStep::Diverge(_)).then(|| Error::local("the records differ"));
                let marker = matches!(step, MirrorStep::Lose(_)).then(|| mirror_batch(Batch::gap_marker(offset - 1)));
                Converted::new([step.command()].into_iter().chain(marker).collect(), end, error)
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

        let is_synced = end.offset >= fetched.end && self.is_sync_mark_due(node);
        if commands.is_empty() && (error.is_some() || !is_synced) {
            drop(fetches);
            self.finish(error, started);
            return None;
        }

        (fetches.expected_end, fetches.appending_since) = (Some(end), Some(now));
        fetches.is_appending_compacted = fetched.comparison.is_some_and(|source| source.compacted_end >= end.offset);
        drop(fetches);
        let appending = Appending { follower: self, has_succeeded: false };
        Some(async move {
            let mut appending = appending;
            let appended = appending.follower.append(commands, end.offset, is_synced).await;
            appending.has_succeeded = appended.is_ok();
            appending.follower.finish(appended.err().or(error), started);
        })
    }

    /// Takes the start and the end of the source's log from the response to a fetch that began at `started`.
    fn observe_extent(&self, fetches: &mut Fetches, fetched: &FetchedPartition, started: Instant) {
        let own = self.handle.watermarks();
        fetches.copied.observe(fetched.end, started, own.high_watermark);
        fetches.decided.observe(fetched.end, started, own.last_stable);

        // A trim cannot be undone, and Kafka's responses have no checksum, so two of them must agree.
        let previous_start = std::mem::replace(&mut fetches.source_start, fetched.log_start);
        let log_start =
            if fetched.comparison.is_some() { fetched.log_start } else { previous_start.min(fetched.log_start) };
        let lacks_start = own.log_start > fetched.log_start && self.progress().was_deposed;
        fetches.lacks_start_since = lacks_start.then(|| fetches.lacks_start_since.unwrap_or(started));
        fetches.log_start.observe(log_start, own.log_start, clock::now());
        self.handle.set_source_log_start(log_start);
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
    fn first_step(&self, node: &Node, end: u64, fetched: &FetchedPartition) -> Result<Option<(MirrorStep, u64)>> {
        let has_started = self.progress().has_started;
        let mut divergence = fetched.divergence;
        if !has_started && end > 0 {
            divergence = self.compare_with_successor(node, end, fetched)?;
        }

        Ok(match divergence {
            Some(divergence) => Some((MirrorStep::Diverge(divergence), end)),
            None if has_started && fetched.log_start > end && self.can_keep_records(node) => {
                let to = fetched.log_start.min(end + Gap::OFFSETS_MAX);
                Some((MirrorStep::Lose(Gap { from: end, to, ..Gap::default() }), to))
            }
            None if !has_started || fetched.log_start > end => {
                let to = fetched.log_start.max(end);
                Some((MirrorStep::Start { from: end, to }, to))
            }
            None => None,
        })
    }

    /// Whether the records before a loss can stay until the recovery point has passed their removal.
    fn can_keep_records(&self, node: &Node) -> bool {
        let own = self.handle.watermarks();
        // The markers of open transactions may be among the lost records.
        own.log_start < own.high_watermark && !self.handle.has_open_transactions() && node.can_rejoin()
    }

    /// Has the copy diverge as a whole if its last record differs from the source's.
    pub(super) async fn verify_end(&self, wanted: &FetchPartition, fetched: &mut FetchedPartition) {
        let at_source = fetched.comparison.as_ref().and_then(|comparison| comparison.shared_checksum);
        if let Some(at_source) = at_source.filter(|_| wanted.wants_checksum && fetched.divergence.is_none())
            && self.handle.checksum_before(wanted.position.offset).await.is_some_and(|own| own != at_source)
        {
            fetched.divergence = Some(Divergence { epoch: None, offset: 0 });
        }
    }

    /// Has a former primary share nothing with the source if the last record that they should share differs.
    pub(super) async fn verify_history(&self, wanted: &FetchPartition, comparison: &mut SourcePartition) {
        let end = wanted.position.offset;
        let Some(shared_end) = wanted.promoted_at.and_then(|own| comparison.shared_end(end, own)) else { return };
        let differs = match self.handle.checksum_before(shared_end).await.zip(comparison.shared_checksum) {
            Some((own, at_source)) => own != at_source,
            None if !self.progress().was_deposed || self.handle.watermarks().log_start == end => false,
            // A shorter log has returned from older disks. A longer one needs none of the records that the source has deleted.
            None => Some(end) < comparison.promoted_at || (end > shared_end && comparison.log_start >= shared_end),
        };
        if differs {
            comparison.promoted_at = Some(0);
        }
    }

    /// Returns where the log of a former primary, which ends at `end`, begins to differ from that of the new one.
    fn compare_with_successor(&self, node: &Node, end: u64, fetched: &FetchedPartition) -> Result<Option<Divergence>> {
        // The successor of a side topic shares none of the records that it has before its first fetch.
        let Some(comparison) = fetched.comparison.as_ref().filter(|_| self.shared_end.is_none()) else {
            return Ok(Some(Divergence { epoch: None, offset: 0 }));
        };
        let not_promoted = || Error::Unavailable("the source has not promoted the partition yet".into());
        let shared_end = comparison.shared_end(end, self.progress().promoted_at).ok_or_else(not_promoted)?;

        // The tombstones for the shared records may be gone since.
        let topic = self.handle.partition().topic;
        let compaction = node.service.controller.with_metadata(|metadata| metadata.topic(topic)?.settings.compaction());
        let lacks_tombstones = comparison.compacted_end > shared_end && !comparison.has_all_tombstones;
        let offset = if compaction.is_some() && lacks_tombstones { 0 } else { shared_end };
        let is_ahead = end > shared_end && !MirrorBug::DivergenceIgnored.is_injected();
        Ok(is_ahead.then_some(Divergence { epoch: None, offset }))
    }

    /// Whether the log should record that it is up to date, so that later gaps are known to hide no tombstones.
    fn is_sync_mark_due(&self, node: &Node) -> bool {
        let topic = self.handle.partition().topic;
        let settings = node.service.controller.with_metadata(|metadata| metadata.topic(topic)?.settings.compaction());
        let interval_ms = settings.map(|settings| settings.delete_retention_ms.max(TOMBSTONES_KEPT_MS_MIN) / 4);
        interval_ms.is_some_and(|ms| node.service.env.now_ms().saturating_sub(self.progress().synced_ms) >= ms)
    }

    async fn append(&self, mut commands: Vec<Command>, end: u64, is_synced: bool) -> Result<()> {
        commands.extend(is_synced.then(|| MirrorStep::Synced.command()));
        let actual = self.handle.append_mirrored(commands).await?;
        if actual != end {
            return Err(Error::local(format!("the partition has not taken the source's batch at offset {actual}")));
        }
        Ok(())
    }
}
