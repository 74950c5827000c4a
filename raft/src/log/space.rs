//! Running out of disk space, which delays writes but never stops the directory.
//!
//! | writer | without space |
//! |---|---|
//! | WAL thread | continues in files that are already allocated; if a write fails, waits and repeats it |
//! | recycler thread | abandons its job, so that queued deletions still run, and repeats the job later |
//!
//! The *reserve* is a file without content. It is deleted when a write finds no space, and created again once there is
//! enough. The *headroom* is the part of that space which segments may not use: deleting records needs it for
//! checkpoints.

use super::{context::DirectoryContext, io::is_out_of_space, wal_files};
use std::{io, sync::atomic::Ordering::Relaxed, time::Duration};

const RESERVE_PATH: &str = "reserve";
/// Size of the reserve in WAL files. Emptying one file into segments frees it for the next, so this is enough to empty
/// them all.
const RESERVE_WAL_FILES: u64 = 2;
/// Inodes that segments may not use.
const HEADROOM_INODES: u64 = 8;
/// Delay before the WAL thread repeats a write that found no space.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl DirectoryContext {
    /// Size of the reserve in bytes. It is below `free_bytes_min`, so that releasing it does not end a shortage.
    fn reserve_bytes(&self) -> u64 {
        self.options.wal_file_bytes.saturating_mul(RESERVE_WAL_FILES).min(self.options.free_bytes_min / 2)
    }

    /// Measures whether at least `bytes` are free. Without a reserve, free space limits nothing in advance.
    fn has_free(&self, bytes: u64) -> bool {
        self.update_free_bytes();
        let has_inodes = self.gauges.free_inodes.load(Relaxed) >= HEADROOM_INODES;
        self.reserve_bytes() == 0 || (self.gauges.free_bytes.load(Relaxed) >= bytes && has_inodes)
    }

    /// Whether another WAL file would take space that the reserve was released for.
    pub(super) fn is_short_of_space(&self) -> bool {
        !self.has_free(self.options.wal_file_bytes.saturating_add(self.reserve_bytes()))
    }

    /// Fails like a full disk if `bytes` more in a segment would use the headroom.
    pub(super) fn check_room_for_segment(&self, bytes: u64) -> io::Result<()> {
        if self.has_free(bytes + self.reserve_bytes() / 4) { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }

    /// Whether the reserve or a spare WAL file is missing, a job has to be repeated, or shared files waste space.
    pub(super) fn needs_space_management(&self) -> bool {
        let is_prepared = self.space.has_reserve.load(Relaxed) && self.spares.count() >= self.spares_wanted();
        self.space.has_postponed_job.load(Relaxed)
            || (self.reserve_bytes() > 0 && !is_prepared)
            || self.has_space_to_reclaim()
    }

    /// Deletes the reserve. Returns whether there was one.
    pub(super) async fn release_reserve(&self) -> io::Result<bool> {
        match self.disk.open(RESERVE_PATH, false).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            // The space is free only once the file is closed.
            other => drop(other?),
        }
        self.disk.remove(RESERVE_PATH).await?;
        self.space.has_reserve.store(false, Relaxed);
        tracing::warn!(directory = %self.id, "no space left on the disk; releasing the reserve");
        Ok(true)
    }

    /// Creates the reserve if it is missing and leaves as much space free.
    pub(super) async fn restore_reserve(&self) -> io::Result<()> {
        let bytes = self.reserve_bytes();
        // The flag is set first, because the WAL thread may release the reserve at any time.
        if bytes > 0 && self.has_free(2 * bytes) && !self.space.has_reserve.swap(true, Relaxed) {
            let created = self.allocate("", RESERVE_PATH, bytes).await?;
            self.space.has_reserve.fetch_and(created, Relaxed);
        }
        Ok(())
    }

    /// Adds a spare WAL file without writing to it, if there is space.
    pub(super) async fn allocate_spare(&self, number: u64) -> io::Result<()> {
        let path = wal_files::spare_path(number);
        if self.allocate(wal_files::WAL_DIR, &path, self.options.wal_file_bytes).await? {
            self.spares.add(path);
        }
        Ok(())
    }

    /// Creates a file that occupies `bytes`, durably. Returns false, and leaves no file, if there is no space.
    async fn allocate(&self, directory: &str, path: &str, bytes: u64) -> io::Result<bool> {
        let create = async {
            let file = self.disk.open(path, true).await?;
            file.allocate(bytes).await?;
            file.sync().await?;
            self.disk.sync_directory(directory).await
        };
        match create.await {
            Err(error) if is_out_of_space(&error) => self.disk.remove(path).await.map(|()| false),
            other => other.map(|()| true),
        }
    }

    /// Runs `write` until it no longer fails for lack of space. Each run must write all of its data again: a failed
    /// sync may have dropped them.
    pub(super) async fn retry_while_full<T, F>(&self, write: impl Fn() -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        loop {
            let error = match write().await {
                Err(error) if is_out_of_space(&error) => error,
                other => return other,
            };
            if !self.release_reserve().await? {
                if self.space.wait_warnings.record().is_some() {
                    tracing::warn!(%error, "no space left for the write-ahead log; waiting until space is freed");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
