//! Writes of many groups that become durable together, so that the groups share syncs.

use super::{
    context::DirectoryContext,
    io::{TEMPORARY_SUFFIX, is_out_of_space, write_in_place},
};
use crate::{
    disk::{File, files_limit},
    observe,
};
use bytes::Bytes;
use highwater_util::StorageBug;
use std::{collections::BTreeSet, io, sync::Arc};

/// The smallest unit that disks write atomically.
const SECTOR_BYTES: usize = 512;

/// Number of files from which the whole file system is synced instead. That also writes the data of other programs, so
/// it pays only for many files.
const SHARED_SYNC_FILES_MIN: usize = 32;
const SIMULATED_SHARED_SYNC_FILES_MIN: usize = 4;
/// The same while syncs are slow, or the WAL is over its limit.
const URGENT_SHARED_SYNC_FILES_MIN: usize = 2;

/// Number of groups that share a sync.
const GROUPS_PER_SYNC_MAX: usize = 128;
/// Part of the limit of open files for each of those, which keeps up to four open until then. The recycler would wait for
/// ever for a file descriptor if it held all itself.
const FILES_PER_GROUP: u64 = 16;

/// Returns the number of groups whose writes may be staged together.
pub(super) fn groups_per_sync(context: &DirectoryContext) -> usize {
    groups_within(files_limit().filter(|_| !context.env.is_simulated()))
}

fn groups_within(files_limit: Option<u64>) -> usize {
    let groups = files_limit.and_then(|files| usize::try_from(files / FILES_PER_GROUP).ok());
    groups.map_or(GROUPS_PER_SYNC_MAX, |groups| groups.clamp(1, GROUPS_PER_SYNC_MAX))
}

/// Writes that are not durable yet.
#[derive(Default)]
pub(super) struct StagedWrites {
    files: Vec<Arc<dyn File>>,
    /// Paths that their temporary file replaces once it is synced.
    replaced: Vec<String>,
    directories: BTreeSet<String>,
}

impl StagedWrites {
    pub(super) fn add_file(&mut self, file: Arc<dyn File>) {
        self.files.push(file);
    }

    pub(super) fn add_directory(&mut self, path: &str) {
        self.directories.insert(path.into());
    }

    /// Writes a file that a crash before the commit may leave incomplete.
    pub(super) async fn create(&mut self, context: &DirectoryContext, path: &str, bytes: Bytes) -> io::Result<()> {
        self.files.push(write_in_place(&*context.disk, path, bytes).await?);
        self.add_directory(path.rsplit_once('/').map_or("", |(directory, _)| directory));
        Ok(())
    }

    /// Writes a file that replaces the one at `path` atomically.
    pub(super) async fn replace(&mut self, context: &DirectoryContext, path: String, bytes: Bytes) -> io::Result<()> {
        self.create(context, &format!("{path}{TEMPORARY_SUFFIX}"), bytes).await?;
        self.replaced.push(path);
        Ok(())
    }

    /// Overwrites the file at `path`, if it has the same length and fits into one sector, which a power loss does not
    /// tear. That is cheaper than to [replace](Self::replace) it. Returns whether it did.
    pub(super) async fn overwrite(&mut self, context: &DirectoryContext, path: &str, bytes: Bytes) -> bool {
        if bytes.len() > SECTOR_BYTES {
            return false;
        }
        let Ok(file) = context.disk.open(path, false).await else { return false };
        let has_same_len = file.len().await.is_ok_and(|len| len == bytes.len() as u64);
        let is_written = has_same_len && file.write_at(0, &[bytes]).await.is_ok();
        self.files.extend(is_written.then_some(file));
        is_written
    }

    pub(super) fn append(&mut self, mut other: Self) {
        self.files.append(&mut other.files);
        self.replaced.append(&mut other.replaced);
        self.directories.append(&mut other.directories);
    }

    /// Makes all writes durable.
    pub(super) async fn commit(self, context: &DirectoryContext) -> io::Result<()> {
        let disk = &context.disk;
        let is_synced = sync_all_if_cheaper(context, self.files.len()).await?;
        sync_each(context, self.files.into_iter().filter(|_| !is_synced), |file| async move { file.sync().await })
            .await?;
        for path in &self.replaced {
            disk.rename(&format!("{path}{TEMPORARY_SUFFIX}"), path).await?;
        }
        if (is_synced && self.replaced.is_empty()) || sync_all_if_cheaper(context, self.directories.len()).await? {
            return Ok(());
        }
        let directories = self.directories.into_iter().map(|path| (disk.clone(), path));
        sync_each(context, directories, |(disk, path)| async move { disk.sync_directory(&path).await }).await
    }
}

/// Runs one sync on this thread, or several concurrently.
async fn sync_each<T, F>(
    context: &DirectoryContext,
    items: impl Iterator<Item = T>,
    sync: impl Fn(T) -> F,
) -> io::Result<()>
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let mut syncs: Vec<F> = items.map(sync).collect();
    let Some(last) = syncs.pop() else { return Ok(()) };
    let others: Vec<_> = syncs.into_iter().map(|sync| context.segment_writers.run(sync)).collect();

    let mut errors = Vec::from_iter(context.gauges.time_background_write(last).await.err());
    for other in others {
        errors.extend(context.gauges.time_background_write(other).await.flatten().err());
    }
    errors.into_iter().min_by_key(is_out_of_space).map_or(Ok(()), Err)
}

/// Syncs the file system in place of `count` single syncs, if that is possible and cheaper. Returns whether it did. Its
/// duration depends on other programs, so it does not count as a sign of a stalled disk.
async fn sync_all_if_cheaper(context: &DirectoryContext, count: usize) -> io::Result<bool> {
    let count_min = match () {
        () if context.gauges.has_slow_syncs() || context.excess_wal_files() > 0 => URGENT_SHARED_SYNC_FILES_MIN,
        () if context.has_simulated_sizes() => SIMULATED_SHARED_SYNC_FILES_MIN,
        () => SHARED_SYNC_FILES_MIN,
    };
    if count < count_min {
        return Ok(false);
    }
    if StorageBug::SharedSyncSkipped.is_injected() {
        return Ok(true);
    }
    match context.disk.sync_all().await {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(false),
        other => other.map(|()| true).inspect(|_| observe::reached("groups shared a sync")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staged_writes_take_at_most_a_quarter_of_the_file_descriptors() {
        assert_eq!([Some(8), Some(256), Some(1_024), Some(1 << 20), None].map(groups_within), [1, 16, 64, 128, 128]);
    }
}
