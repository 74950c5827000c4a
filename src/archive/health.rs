//! What is wrong with a node's bucket, for its status and its metrics; and the scrubber's samples of the objects.

use crate::{BucketError, POLL_INTERVAL, Service, leader_term};
use highwater_broker::partition::machine::archive::{ArchiveStep, Object, ObjectId};
use highwater_protocol::{clock, types::TopicPartition};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The number of failed requests in a row from which they are a problem, and the time for which they stay one.
const FAILURES_REPORTED_MIN: u32 = 2;
const FAILURES_LIFETIME: Duration = Duration::from_secs(180);
/// The number of unreadable objects that a node remembers, and how many of them its status names.
const DAMAGED_MAX: usize = 1_000;
const DAMAGED_NAMED_MAX: usize = 3;
/// The interval at which those are read again, since an operator may have put them back.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which a failed read is repeated. Its reader may be gone, and nothing else would end the report.
const REREAD_INTERVAL: Duration = Duration::from_secs(3);
/// The most objects that one scrub samples.
const SAMPLES_MAX: u64 = 1_000;

/// A part of the service that reports at most one problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reporter {
    Registration,
    Uploader,
    Manifests,
    Sweeper,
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
}

#[derive(Clone)]
struct Damage {
    object: Object,
    /// The block that could not be read, unless that was the index.
    block: Option<usize>,
    error: BucketError,
}

impl Findings {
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

    pub(crate) fn record_damage(
        &self,
        partition: TopicPartition,
        object: Object,
        block: Option<usize>,
        error: &BucketError,
    ) {
        let damaged = &mut self.0.lock().damaged;
        if !matches!(error, BucketError::Unavailable(_)) && damaged.len() < DAMAGED_MAX {
            damaged.insert((partition, object.id), Damage { object, block, error: error.clone() });
        }
    }
}

/// Keeps the node's report and metrics current, for as long as the node runs.
pub(crate) async fn publish(service: &Service) {
    let background = service.controller.background();
    futures_util::future::join3(
        background
            .periodic_from_now("publish the bucket's problems", POLL_INTERVAL, async || service.publish_problems()),
        background.periodic("check damaged objects", RECHECK_INTERVAL, async || service.recheck_damage().await),
        background.periodic("repeat a failed read", REREAD_INTERVAL, async || service.repeat_failed_read().await),
    )
    .await;
}

impl Service {
    /// Verifies the index and one block of the objects of the partitions that this node leads, or of a random sample of
    /// them. Afterwards, the node's report names those that are missing or damaged.
    pub async fn scrub(&self) {
        let mut samples = Vec::new();
        let mut seen = 0;
        let random_below = |limit| self.bucket().env().random_below(limit);
        for (partition, handle) in self.partitions.all().iter().filter(|(_, handle)| leader_term(handle).is_some()) {
            for object in handle.archive().iter().flat_map(|it| it.objects()).filter(|object| object.bytes > 0) {
                seen += 1;
                if seen <= SAMPLES_MAX {
                    samples.push((*partition, *object));
                } else if let Some(sample) = usize::try_from(random_below(seen)).ok().and_then(|at| samples.get_mut(at))
                {
                    *sample = (*partition, *object);
                }
            }
        }

        for (partition, object) in samples {
            if let Err(BucketError::Unavailable(error)) = self.verify(partition, object, None).await {
                tracing::warn!(%error, "the scrub has left out the archive");
                break;
            }
        }
        self.publish_problems();
    }

    /// Reads an object's index, and this block or else a random one.
    async fn verify(
        &self,
        partition: TopicPartition,
        object: Object,
        mut block: Option<usize>,
    ) -> Result<(), BucketError> {
        let read = async {
            let open = self.cache.download_index(partition, object).await?;
            let count = open.index.blocks.len();
            let random = || usize::try_from(self.bucket().env().random_below(count as u64)).unwrap_or(0);
            let number = *block.insert(block.filter(|number| *number < count).unwrap_or_else(random));
            self.cache.download_block(&open, number).await.map(drop)
        };
        let result = read.await;
        result.inspect_err(|error| self.bucket().findings().record_damage(partition, object, block, error))
    }

    async fn repeat_failed_read(&self) {
        let Some(name) = self.bucket().findings().0.lock().failed_read.clone() else { return };
        let _ = self.bucket().get(&name, 0..1).await;
    }

    async fn recheck_damage(&self) {
        let findings = self.bucket().findings();
        let damaged = findings.0.lock().damaged.clone();
        for ((partition, id), Damage { object, block, .. }) in damaged {
            match self.verify(partition, object, block).await {
                Ok(()) => drop(findings.0.lock().damaged.remove(&(partition, id))),
                Err(BucketError::Unavailable(_)) => return,
                Err(error) => {
                    // The disks still have the records, so they can be uploaded again.
                    let handle = self
                        .partitions
                        .find(partition)
                        .filter(|it| it.local_start() <= object.start.max(it.watermarks().log_start));
                    if let Some(handle) = handle.filter(|handle| leader_term(handle).is_some()) {
                        tracing::warn!(partition = %handle.name(), %error, "uploading local records again");
                        let _ = handle.change_archive(&ArchiveStep::Release).await;
                    }
                }
            }
        }
    }

    fn publish_problems(&self) {
        let problems = self.problems();
        let metrics = &self.bucket().metrics().archive;
        metrics.problems.set(i64::try_from(problems.len()).unwrap_or(i64::MAX));
        metrics.cache_bytes.set(i64::try_from(self.cache.bytes()).unwrap_or(i64::MAX));

        let has_changed = self.controller.replica_health().edit_storage(self.controller.node(), |report| {
            std::mem::replace(&mut report.archive_problems, problems.clone()).len() != problems.len()
        });
        if has_changed {
            problems.iter().for_each(|problem| tracing::warn!(problem, "tiered storage needs attention"));
            self.controller.leaders().notify_subscribers();
        }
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
        let mut problems: Vec<_> = failing.into_iter().chain(state.problems.values().cloned()).collect();

        let is_in_use = |partition, id| {
            self.partitions.find(partition).and_then(|it| it.archive()).is_some_and(|it| it.contains(id))
        };
        state.damaged.retain(|(partition, id), _| is_in_use(*partition, *id));
        for ((partition, id), damage) in state.damaged.iter().take(DAMAGED_NAMED_MAX) {
            let name = self.partitions.find(*partition).map(|handle| handle.name()).unwrap_or_default();
            let remedy = match damage.error {
                BucketError::Unreadable { is_damaged: false, .. } => {
                    "give this node the keys and the release of the node that wrote it".into()
                }
                _ => {
                    format!("put it back from a copy, or run `highwater topic delete-records` with --before {}", id.end)
                }
            };
            let (first, last) = (damage.object.start, id.end - 1);
            problems.push(format!("{} (offsets {first} to {last} of {name}); {remedy}", damage.error));
        }
        if state.damaged.len() > DAMAGED_NAMED_MAX {
            problems.push(format!("{} more objects are missing or damaged", state.damaged.len() - DAMAGED_NAMED_MAX));
        }
        problems
    }
}
