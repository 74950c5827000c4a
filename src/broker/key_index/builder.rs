//! Writes the runs of this node's replicas, and removes those of deleted records, replicas and indexes.
//!
//! Archived records that a replica has not seen are downloaded only after a lookup has needed them.

use super::{
    is_indexed,
    keys::for_each_key,
    run::{DIRECTORY, Run, directory_name, directory_of, hash},
};
use crate::{
    Broker,
    controller::machine::Metadata,
    partition::{Handle, ReadResult},
};
use highwater_protocol::types::{TopicId, TopicPartition};
use highwater_raft::disk::Disk;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    sync::Arc,
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// The numbers of offsets and of bytes at which a run is complete. A lookup reads the records after the last run.
pub(super) const RUN_OFFSETS: u64 = 16_384;
const RUN_BYTES: u64 = 16 << 20;
/// The size of a run's reads. The keys of one are in memory beside those of the run.
const READ_BYTES: usize = 256 << 10;
/// The number of keys at which a run ends early.
const RUN_KEYS_MAX: usize = 256 << 10;
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a node looks for files that it has left behind, as after a restart.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(3_600);

/// The progress of one replica.
struct Progress {
    /// The offset after the last run.
    end: u64,
    /// The replica's count of applied bytes when that run was written.
    applied_bytes: u64,
    /// The end of the first run, which is removed when the log starts there.
    first_end: u64,
    /// Earlier offsets to index, in ascending order.
    gaps: Vec<Range<u64>>,
}

/// The topics with an index, and the directories of their replicas.
#[derive(Default, PartialEq, Eq)]
struct Indexed {
    partitions: Vec<TopicPartition>,
    directories: BTreeSet<String>,
}

impl Indexed {
    fn of(metadata: &Metadata) -> Self {
        let mut indexed = Self::default();
        let topics = metadata.topics.values().filter(|topic| is_indexed(&topic.settings));
        let groups = |id: TopicId, groups| (0..).zip(groups).map(move |(partition, group)| (id, partition, group));
        for (topic, partition, group) in topics.flat_map(|topic| groups(topic.id, topic.partitions.iter())) {
            indexed.partitions.push(TopicPartition { topic, partition });
            let replicas = metadata.groups.get(group).into_iter().flat_map(|placement| &placement.replicas);
            indexed.directories.extend(replicas.map(|replica| directory_name(*group, replica.id)));
        }
        indexed
    }
}

impl Broker {
    /// Keeps the indexes of this node's replicas up to date. Never returns.
    pub async fn build_key_indexes(self, disk: Arc<dyn Disk>) {
        let _ = self.key_index.disk.set(disk.clone());
        let mut version = self.controller.watch_metadata_version();
        version.mark_changed();
        let mut work = self.controller.background().work("index records by key");
        let mut metadata = Arc::<Metadata>::default();
        let mut indexed = Indexed::default();
        let mut progress = BTreeMap::new();
        let mut must_clean_up = false;

        loop {
            let mut result = Ok(());
            if version.has_changed().unwrap_or(false) {
                version.mark_unchanged();
                let earlier = std::mem::replace(&mut metadata, self.controller.metadata());
                // Without an index, the loop runs at each change, so it must not take a pass over all topics.
                if !indexed.partitions.is_empty() || metadata.has_changed_topic(&earlier, is_indexed) {
                    let current = Indexed::of(&metadata);
                    must_clean_up |= current != indexed;
                    indexed = current;
                }
            }
            if std::mem::take(&mut must_clean_up) {
                progress.retain(|name: &String, _| indexed.directories.contains(name));
                result = remove_others(&*disk, &indexed.directories).await.map_err(|error| error.to_string());
            }

            let mut has_written = false;
            for handle in indexed.partitions.iter().filter_map(|partition| self.partitions.find(*partition)) {
                match self.advance(&*disk, &handle, &mut progress).await {
                    Ok(is_written) => has_written |= is_written,
                    Err(error) => result = Err(format!("{}: {error}", handle.name())),
                }
            }
            work.record(&result);

            if indexed.partitions.is_empty() {
                match timeout(CLEAN_UP_INTERVAL, version.changed()).await {
                    Ok(Ok(())) => version.mark_changed(),
                    Ok(Err(_)) => return,
                    Err(_) => must_clean_up = true,
                }
            } else if !has_written {
                sleep(ROUND_INTERVAL).await;
            }
        }
    }

    /// Writes the next run of a replica, if one is due. Returns whether it has.
    async fn advance(
        &self,
        disk: &dyn Disk,
        handle: &Handle,
        all: &mut BTreeMap<String, Progress>,
    ) -> io::Result<bool> {
        let watermarks = handle.watermarks();
        if !watermarks.ready {
            return Ok(false);
        }
        let name = directory_name(handle.group(), handle.replica());
        let is_wanted = self.key_index.incomplete.lock().remove(&handle.group());
        let earlier = all.remove(&name);
        let mut progress = match earlier {
            Some(progress) if !is_wanted && watermarks.log_start < progress.first_end => progress,
            earlier => survey(disk, handle, is_wanted || earlier.is_some_and(|it| !it.gaps.is_empty())).await?,
        };

        let newest = progress.end.max(watermarks.log_start)..watermarks.high_watermark;
        let is_due = newest.end.saturating_sub(newest.start) >= RUN_OFFSETS
            || (!newest.is_empty() && watermarks.bytes_at_hw.abs_diff(progress.applied_bytes) >= RUN_BYTES);
        let mut written_end = None;
        if is_due {
            written_end = self.write_run(disk, handle, newest.clone()).await?;
            progress.end = written_end.unwrap_or(progress.end);
            if progress.end >= newest.end {
                progress.applied_bytes = watermarks.bytes_at_hw;
            }
        } else if let Some(gap) = progress.gaps.pop() {
            written_end = self.write_run(disk, handle, gap.clone()).await?;
            progress.gaps.extend(written_end.map(|end| end..gap.end).filter(|rest| !rest.is_empty()));
        }

        progress.first_end = progress.first_end.min(written_end.unwrap_or(u64::MAX));
        all.insert(name, progress);
        Ok(written_end.is_some())
    }

    /// Indexes the start of `offsets`, and returns the end of that run; `None` if the records cannot be read now, which
    /// their readers report.
    async fn write_run(&self, disk: &dyn Disk, handle: &Handle, offsets: Range<u64>) -> io::Result<Option<u64>> {
        let mut keys = Vec::new();
        let (mut end, mut bytes) = (offsets.start, 0);
        while end < offsets.end && end - offsets.start < RUN_OFFSETS && bytes < RUN_BYTES && keys.len() < RUN_KEYS_MAX {
            let batches = match handle.read_batches(end, READ_BYTES, true) {
                ReadResult::Cached(batches) => batches,
                ReadResult::FromDisk(read) => read.await.unwrap_or_default(),
                ReadResult::Empty | ReadResult::Rejected(_) => Vec::new(),
            };
            let Some(last) = batches.last().filter(|last| last.end_offset > end) else { return Ok(None) };

            let read = end..last.end_offset.min(offsets.end);
            end = read.end;
            bytes += batches.iter().map(|batch| batch.bytes_len() as u64).sum::<u64>();
            let add_keys = move || {
                for_each_key(&batches, &read, |offset, key| keys.push((hash(key), offset)));
                keys
            };
            keys = self.env.compute(add_keys).await;
        }

        let directory = directory_of(handle);
        disk.create_directory(&directory).await?;
        let new_path = format!("{directory}/new");
        let encode = move || {
            let (run, bytes) = Run::encode(&directory, offsets.start..end, &keys);
            (run.path(&directory), bytes)
        };
        let (path, bytes) = self.env.compute(encode).await;

        let file = disk.open(&new_path, true).await?;
        file.set_len(bytes.len() as u64).await?;
        file.write_at(0, &[bytes]).await?;
        disk.rename(&new_path, &path).await?;
        Ok(Some(end))
    }
}

/// Lists a replica's runs, and removes those that lie outside its log. Gaps count if they are local, or if
/// `includes_archive` is set.
async fn survey(disk: &dyn Disk, handle: &Handle, includes_archive: bool) -> io::Result<Progress> {
    let directory = directory_of(handle);
    let runs = Run::list(disk, &directory).await?;
    let watermarks = handle.watermarks();
    let local_start = watermarks.log_start.max(handle.evicted_end());
    let start = if includes_archive { watermarks.log_start } else { local_start };

    let mut progress = Progress { end: start, applied_bytes: 0, first_end: u64::MAX, gaps: Vec::new() };
    for run in runs {
        // A replica that has lost its last records gives their offsets to others.
        if run.offsets.end <= watermarks.log_start || run.offsets.end > watermarks.high_watermark {
            disk.remove(&run.path(&directory)).await?;
            continue;
        }
        progress.gaps.extend(Some(progress.end..run.offsets.start).filter(|gap| !gap.is_empty()));
        progress.end = progress.end.max(run.offsets.end);
        progress.first_end = progress.first_end.min(run.offsets.end);
    }
    if progress.end < local_start {
        progress.gaps.push(progress.end..local_start);
        progress.end = local_start;
    }
    Ok(progress)
}

async fn remove_others(disk: &dyn Disk, kept: &BTreeSet<String>) -> io::Result<()> {
    for name in disk.list(DIRECTORY).await?.into_iter().filter(|name| !kept.contains(name)) {
        disk.remove(&format!("{DIRECTORY}/{name}")).await?;
    }
    Ok(())
}
