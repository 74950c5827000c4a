//! Compacts the partitions that this node leads, one at a time, so that the memory for keys is needed only once.
//!
//! All partitions are checked at an interval, and those of a topic also when its settings of compaction change. Only
//! whole files are deleted, so all replicas seal theirs after a round, and as the topic's segments would end in Kafka.

use super::{replicas::ReplicaManager, retention::delete_segments, startup::Startup};
use highwater_broker::{
    compaction::{Compactor, Destination, RoundError},
    controller::{
        Controller,
        machine::{Metadata, ReplicaState},
    },
    partition::{FetchError, Handle, Role},
};
use highwater_protocol::{
    clock, limits,
    types::{TopicPartition, cleanup::CompactionSettings},
};
use std::{collections::BTreeMap, time::Duration};

/// The longest delay before a failed round is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The interval at which compacted replicas check their files.
const SEAL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for the feature level of batches with gaps.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn run(node: Startup) {
    let interval = Duration::from_millis(node.config.retention.check_ms.min(limits::COMPACTION_CHECK_MS_MAX));
    tokio::select! {
        biased;
        () = compact_leaders(&node, interval) => {}
        _ = seal_segments(&node.manager, &node.controller, interval) => {}
    }
}

/// Seals the open segments of compacted replicas when they are due, and deletes those that a round has replaced.
async fn seal_segments(manager: &ReplicaManager, controller: &Controller, interval: Duration) {
    // Since when the open segment of each replica has had records, and its compacted end at the last check.
    let mut states = BTreeMap::new();
    loop {
        let next_listing = clock::now() + interval;
        let settings_of =
            |at: &TopicPartition| controller.with_metadata(|it| it.topic(at.topic)?.settings.compaction());
        let all = manager.partitions().all();
        let compacted = all.iter().filter_map(|(at, handle)| {
            let settings = settings_of(at);
            if settings.is_some() || states.contains_key(at) {
                handle.limit_segments(settings);
            }
            Some((*at, (handle.clone(), settings?)))
        });
        let compacted: BTreeMap<_, _> = compacted.collect();
        drop(all);
        states.retain(|partition, _| compacted.contains_key(partition));

        while !compacted.is_empty() && clock::now() < next_listing {
            for (partition, (handle, settings)) in &compacted {
                let (opened, checked_end) = states.entry(*partition).or_insert((None, handle.compacted_end()));
                if settings.has_short_segments() {
                    handle.seal_segment_if_due(settings, opened).await;
                }
                if std::mem::replace(checked_end, handle.compacted_end()) != handle.compacted_end()
                    && let Some(hosted) = manager.hosted_replica(handle.group())
                    && handle.bytes_on_disk().await >= limits::COMPACTION_DIRTY_BYTES_MIN
                {
                    hosted.raft.log().roll().await;
                    // The next check of retention tries again, and reports an error.
                    let _ = delete_segments(&hosted, &BTreeMap::new()).await;
                }
            }
            tokio::time::sleep(SEAL_INTERVAL).await;
        }
        tokio::time::sleep_until(next_listing).await;
    }
}

async fn compact_leaders(node: &Startup, interval: Duration) {
    let Startup { partitions, controller, env, manager, config, .. } = node;
    let busy = &node.backlogs.compaction;
    let mut compactor = Compactor::new(env.clone(), manager.metrics().clone(), config.retention.compaction_bytes);
    let mut metadata_changes = controller.watch_metadata_version();
    let mut next_check = clock::now() + interval;
    // The settings with which each partition was last checked, unless it has work left.
    let mut checked = BTreeMap::new();
    let mut has_backlog = false;
    let mut work = controller.background().work("compact topics");
    let mut metadata = controller.metadata();

    loop {
        busy.set_busy(has_backlog);
        if !std::mem::take(&mut has_backlog) {
            match tokio::time::timeout_at(next_check, metadata_changes.changed()).await {
                Ok(Err(_)) => return,
                Ok(Ok(())) if clock::now() < next_check => {
                    let earlier = std::mem::replace(&mut metadata, controller.metadata());
                    if !metadata.has_changed_topic(&earlier, |settings| settings.compaction().is_some()) {
                        continue;
                    }
                }
                _ => {}
            }
        }
        busy.set_busy(true);
        if clock::now() >= next_check {
            checked.clear();
            next_check = clock::now() + interval;
        }

        // Read only if a partition needs it. A time that is out of date delays removals, which is safe.
        let mut reading = None;
        let mut result = Ok(());
        for (partition, handle) in partitions.all().iter() {
            let watermarks = handle.watermarks();
            if watermarks.role != Role::Leader || !watermarks.ready {
                continue;
            }
            let settings = controller.with_metadata(|metadata| settings_of(metadata, *partition));
            let Some(settings) = settings.filter(|it| checked.insert(*partition, *it) != Some(*it)) else { continue };

            let now_ms = match reading {
                Some(now_ms) => now_ms,
                None => *reading.insert(controller.trusted_time(env).await),
            };
            match compact(&mut compactor, (controller, handle), &settings, now_ms).await {
                Ok(false) => continue,
                Ok(true) => has_backlog = true,
                Err(error) => {
                    result = Err(format!("{}: {error}", handle.name()));
                    next_check = next_check.min(clock::now() + RETRY_DELAY);
                }
            }
            checked.remove(partition);
        }
        work.record(&result);
        if !has_backlog {
            busy.set_busy(false);
            tokio::time::sleep(controller.leaders().coalescing_delay(Duration::ZERO)).await;
        }
    }
}

fn settings_of(metadata: &Metadata, partition: TopicPartition) -> Option<CompactionSettings> {
    let mut settings = metadata.topic(partition.topic)?.settings.compaction()?;
    if metadata.placement_of(partition)?.replicas.iter().any(|replica| replica.state == ReplicaState::Learner) {
        // A new replica has to copy each round, and would never catch up with frequent ones.
        settings.max_lag_ms = u64::MAX;
        settings.delete_retention_ms = u64::MAX;
        settings.dirty_ratio = settings.dirty_ratio.max(0.5);
    }
    Some(settings)
}

/// Returns whether the partition has work left that should follow at once.
async fn compact(
    compactor: &mut Compactor,
    (controller, handle): (&Controller, &Handle),
    settings: &CompactionSettings,
    now_ms: Option<u64>,
) -> Result<bool, RoundError> {
    let allows_gaps = async { controller.has_feature_level(limits::BATCH_GAPS_SINCE, FEATURE_LEVEL_TIMEOUT).await };
    let destination = match controller.with_metadata(|metadata| metadata.tiering_of(handle.partition().topic)) {
        Some(tiering) if tiering.local_ms.or(tiering.local_bytes).is_some() || handle.has_evicted_records() => {
            Destination::Bucket
        }
        _ => Destination::Log,
    };
    match compactor.compact((handle, &controller.metadata()), (settings, destination), now_ms, allows_gaps).await {
        Err(
            RoundError::Interrupted | RoundError::Read(FetchError::NotReady { .. } | FetchError::OutOfRange { .. }),
        ) => {
            tracing::debug!(partition = %handle.name(), "compaction interrupted");
            Ok(false)
        }
        result => result,
    }
}
