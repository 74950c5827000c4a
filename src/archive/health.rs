//! What is wrong with a node's bucket, and up to when it could restore the node's partitions, for status and metrics.

use crate::{BucketError, POLL_INTERVAL, Service, store::Listed};
use highwater_broker::partition::machine::archive::{Object, ObjectId};
use highwater_protocol::{clock, limits::ARCHIVE_REPAIR_SINCE, types::TopicPartition};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The number of failed requests in a row from which they are a problem, and the time for which they stay one.
const FAILURES_REPORTED_MIN: u32 = 2;
const FAILURES_LIFETIME: Duration = Duration::from_secs(180);
/// The number of unreadable objects that a node remembers, and how many of them its status names.
const DAMAGED_MAX: usize = 1_000;
const DAMAGED_NAMED_MAX: usize = 3;
/// The interval at which a failed read is repeated. Its reader may be gone, and nothing else would end the report.
const REREAD_INTERVAL: Duration = Duration::from_secs(3);

/// A part of the service that reports at most one problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reporter {
    Registration,
    Uploader,
    Restore,
    Manifests,
    Positions,
    Sweeper,
    Fork,
    Scrub,
}

#[derive(Default)]
pub(crate) struct Findings(Mutex<State>);

#[derive(Default)]
struct State {
    problems: BTreeMap<Reporter, String>,
    /// The failures since the last success of each operation: their number, and the last one with its time.
    failures: BTreeMap<&'static str, (u32, String, Instant)>,
    /// The object of the last read, if that has failed.
    failed_read: Option<String>,
    damaged: BTreeMap<(TopicPartition, ObjectId), Damage>,
    /// The time up to which this node's manifests are complete; `None` unless the cluster uses the bucket.
    saved_ms: Option<u64>,
    /// This node's manifests and packs that a restore would read.
    saved: Vec<Listed>,
}

#[derive(Clone)]
pub(crate) struct Damage {
    pub(crate) partition: TopicPartition,
    pub(crate) object: Object,
    /// The block that could not be read, unless that was the index.
    pub(crate) block: Option<usize>,
    pub(crate) error: BucketError,
    has_searched_packs: bool,
}

impl Findings {
    pub(crate) fn reset(&self) {
        self.0.lock().problems.clear();
    }

    pub(crate) fn has_failed_read(&self) -> bool {
        self.0.lock().failed_read.is_some()
    }

    pub(crate) fn has_problem(&self, reporter: Reporter) -> bool {
        self.0.lock().problems.contains_key(&reporter)
    }

    /// Records what the last round has saved. Without any objects, the next round saves everything again.
    pub(crate) fn set_saved(&self, time_ms: u64, objects: Vec<Listed>) {
        let state = &mut *self.0.lock();
        (state.saved_ms, state.saved) = (Some(time_ms), objects);
    }

    pub(crate) fn saved(&self) -> Vec<Listed> {
        self.0.lock().saved.clone()
    }

    /// Returns the known damage, ordered by partition.
    pub(crate) fn damaged(&self) -> Vec<Damage> {
        self.0.lock().damaged.values().cloned().collect()
    }

    pub(crate) fn damaged_in(&self, partition: TopicPartition) -> Vec<(Object, Option<usize>)> {
        let state = self.0.lock();
        let following = state.damaged.range((partition, ObjectId::default())..).map(|(_, damage)| damage);
        following
            .take_while(|damage| damage.partition == partition)
            .map(|damage| (damage.object, damage.block))
            .collect()
    }

    pub(crate) fn is_damaged(&self, partition: TopicPartition, id: ObjectId) -> bool {
        self.0.lock().damaged.contains_key(&(partition, id))
    }

    /// Whether the packs have yet to be searched for a damaged object's records.
    pub(crate) fn needs_pack_search(&self, partition: TopicPartition, id: ObjectId) -> bool {
        self.0.lock().damaged.get(&(partition, id)).is_some_and(|damage| !damage.has_searched_packs)
    }

    pub(crate) fn note_fruitless_pack_search(&self, partition: TopicPartition, id: ObjectId) {
        if let Some(damage) = self.0.lock().damaged.get_mut(&(partition, id)) {
            damage.has_searched_packs = true;
        }
    }

    pub(crate) fn forget_damage(&self, partition: TopicPartition, id: ObjectId) {
        self.0.lock().damaged.remove(&(partition, id));
    }

    pub(crate) fn set(&self, reporter: Reporter, problem: Option<String>) {
        let problems = &mut self.0.lock().problems;
        match problem {
            Some(problem) => drop(problems.insert(reporter, problem)),
            None => drop(problems.remove(&reporter)),
        }
    }

    pub(crate) fn record_request(&self, operation: &'static str, name: &str, error: Option<&BucketError>) {
        let State { failures, failed_read, .. } = &mut *self.0.lock();
        if operation == "get" {
            *failed_read = matches!(error, Some(BucketError::Unavailable(_))).then(|| name.into());
        }
        let earlier = failures.remove(operation).map_or(0, |(count, ..)| count);
        match error {
            Some(BucketError::Unavailable(reason)) => {
                if earlier + 1 == FAILURES_REPORTED_MIN {
                    tracing::warn!(error = %reason, "requests to the bucket are failing");
                }
                failures.insert(operation, (earlier.saturating_add(1), reason.clone(), clock::now()));
            }
            _ if earlier >= FAILURES_REPORTED_MIN => tracing::info!(operation, "requests to the bucket succeed again"),
            _ => {}
        }
    }

    /// Returns whether there is room for more.
    pub(crate) fn record_damage(
        &self,
        partition: TopicPartition,
        object: Object,
        block: Option<usize>,
        error: &BucketError,
    ) -> bool {
        let damaged = &mut self.0.lock().damaged;
        if !error.is_transient() && damaged.len() < DAMAGED_MAX {
            let key = (partition, object.id);
            let has_searched_packs = damaged.get(&key).is_some_and(|known| known.has_searched_packs);
            damaged.insert(key, Damage { partition, object, block, error: error.clone(), has_searched_packs });
        }
        damaged.len() < DAMAGED_MAX
    }
}

/// Keeps the node's report and metrics current, for as long as the node runs.
pub(crate) async fn publish(service: &Service) {
    let background = service.controller.background();
    futures_util::future::join(
        background
            .periodic_from_now("publish the bucket's problems", POLL_INTERVAL, async || service.publish_problems()),
        background.periodic("repeat a failed read", REREAD_INTERVAL, async || service.repeat_failed_read().await),
    )
    .await;
}

impl Service {
    async fn repeat_failed_read(&self) {
        let Some(name) = self.bucket().findings().0.lock().failed_read.clone() else { return };
        let _ = self.bucket().get(&name, 0..1).await;
    }

    pub(crate) fn publish_problems(&self) {
        let mut problems = self.problems();
        problems.extend(self.missing_key_problem());
        let is_only_delayed = problems.len() == 1 && self.bucket().findings().has_problem(Reporter::Positions);
        let key_ids = self.bucket().key_ids();
        let restorable_ms = {
            let state = self.bucket().findings().0.lock();
            state.saved_ms.map(|saved_ms| if state.damaged.is_empty() { saved_ms } else { 0 })
        };
        let metrics = &self.bucket().metrics().archive;
        metrics.problems.set(i64::try_from(problems.len()).unwrap_or(i64::MAX));
        let seconds = |time_ms: u64| if time_ms == 0 { -1 } else { (time_ms / 1_000).cast_signed() };
        metrics.restorable_timestamp_seconds.set(restorable_ms.map_or(0, seconds));
        metrics.cache_bytes.set(i64::try_from(self.cache.bytes()).unwrap_or(i64::MAX));

        let has_changed = self.controller.replica_health().edit_storage(self.controller.node(), |report| {
            report.restorable_ms = restorable_ms;
            report.archive_key_ids = Some(key_ids);
            report.is_archive_only_delayed = is_only_delayed;
            std::mem::replace(&mut report.archive_problems, problems.clone()).len() != problems.len()
        });
        if has_changed {
            problems.iter().for_each(|problem| tracing::warn!(problem, "tiered storage needs attention"));
            self.controller.leaders().notify_subscribers();
        }
    }

    /// Names a peer whose new objects this node could not read, before it has to read one.
    fn missing_key_problem(&self) -> Option<String> {
        let key_of = |peer| self.controller.replica_health().storage_of(peer)?.archive_key_ids?.first().copied();
        let peers = self.peer_client.live_peers().into_iter();
        let peer = peers.filter(|peer| key_of(*peer).is_some_and(|key_id| !self.bucket().has_key(key_id))).min()?;
        Some(format!("node {peer} encrypts with a key that this node lacks; add it to archive.key_file, and reload"))
    }

    fn problems(&self) -> Vec<String> {
        let state = &mut *self.bucket().findings().0.lock();
        let failing = state
            .failures
            .values()
            .filter(|(count, _, at)| *count >= FAILURES_REPORTED_MIN && at.elapsed() < FAILURES_LIFETIME);
        let failing = failing.max_by_key(|(.., at)| *at).map(|(_, reason, _)| {
            format!("the bucket is unavailable, so archived records cannot be read and new ones stay on disk: {reason}")
        });
        // The next round of manifests may come seconds after the end of a restore.
        let is_restoring = || self.metadata().topics.values().any(|topic| topic.settings.is_restoring());
        let reported = state.problems.iter().filter(|(reporter, _)| **reporter != Reporter::Restore || is_restoring());
        let mut problems: Vec<_> = failing.into_iter().chain(reported.map(|(_, problem)| problem.clone())).collect();

        state.damaged.retain(|(partition, id), _| {
            let handle = self.partitions.find(*partition).filter(|handle| handle.watermarks().log_start < id.end);
            handle.and_then(|handle| handle.archive()).is_some_and(|archive| archive.find(*id).is_some())
        });
        for ((partition, id), damage) in state.damaged.iter().take(DAMAGED_NAMED_MAX) {
            let Some(handle) = self.partitions.find(*partition) else { continue };
            let name = handle.name();
            let remedy = if !damage.error.is_loss() {
                "give this node the keys, the release and the access of the node that wrote it"
            } else if self.controller.finalized_level() < ARCHIVE_REPAIR_SINCE {
                "put it back from a copy, or run `highwater cluster finalize-upgrade` so that it can be replaced"
            } else if crate::damage::is_local(&handle, &damage.object) {
                "its records are on the disks, and will be uploaded again"
            } else {
                "put it back from a copy, or run `highwater repair` to skip the records that have no other copy"
            };
            let (first, last) = (damage.object.start, id.end - 1);
            problems.push(format!("{} (offsets {first} to {last} of {name}); {remedy}", damage.error));
        }
        if state.damaged.len() > DAMAGED_NAMED_MAX {
            let bound = if state.damaged.len() < DAMAGED_MAX { "" } else { "at least " };
            problems.push(format!(
                "{bound}{} more objects are missing or unreadable",
                state.damaged.len() - DAMAGED_NAMED_MAX
            ));
        }
        problems
    }
}
