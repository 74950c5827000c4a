//! A disk wrapper that retries while file descriptors are exhausted: that is temporary, and not a disk failure.

use super::{Disk, File};
use futures_util::future::BoxFuture;
use highwater_util::Bug;
use std::{io, sync::Arc, time::Duration};

/// Delay before a call that found no free file descriptor is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Number of retries between two warnings in the log, which makes one warning per 10 s.
const RETRIES_PER_WARNING: u32 = 200;

/// A disk that retries when file descriptors run out and passes on every other error.
pub(crate) struct FdRetryDisk(pub(crate) Arc<dyn Disk>);

/// Whether a process, or the system, has as many files open as it may.
fn is_fd_exhausted(error: &io::Error) -> bool {
    let code = error.raw_os_error().or_else(|| super::real::os_error_code(error));
    [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE].iter().any(|errno| code == Some(errno.raw_os_error()))
}

async fn retry_on_fd_exhaustion<'a, T>(
    path: &str,
    operation: impl Fn() -> BoxFuture<'a, io::Result<T>>,
) -> io::Result<T> {
    let mut retries = 0_u32;
    loop {
        match operation().await {
            Err(error) if is_fd_exhausted(&error) && !Bug::NoFilesFatal.is_injected() => {
                if retries.is_multiple_of(RETRIES_PER_WARNING) {
                    tracing::warn!(path, %error, "out of file descriptors, retrying; raise the open file limit");
                }
                retries = retries.wrapping_add(1);
                tokio::time::sleep(RETRY_DELAY).await;
            }
            other => return other,
        }
    }
}

impl Disk for FdRetryDisk {
    fn open<'a>(&'a self, path: &'a str, create: bool) -> BoxFuture<'a, io::Result<Arc<dyn File>>> {
        Box::pin(retry_on_fd_exhaustion(path, move || self.0.open(path, create)))
    }
    fn list<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(retry_on_fd_exhaustion(path, move || self.0.list(path)))
    }
    fn create_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(retry_on_fd_exhaustion(path, move || self.0.create_directory(path)))
    }
    fn sync_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(retry_on_fd_exhaustion(path, move || self.0.sync_directory(path)))
    }
    fn rename<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.0.rename(from, to)
    }
    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(retry_on_fd_exhaustion(path, move || self.0.remove(path)))
    }
    fn free_bytes(&self) -> io::Result<u64> {
        self.0.free_bytes()
    }
    fn has_journal(&self) -> bool {
        self.0.has_journal()
    }
    fn inodes(&self) -> Option<(u64, u64)> {
        self.0.inodes()
    }
    fn sync_all(&self) -> BoxFuture<'_, io::Result<()>> {
        self.0.sync_all()
    }
    fn sync_count(&self) -> u64 {
        self.0.sync_count()
    }
}
