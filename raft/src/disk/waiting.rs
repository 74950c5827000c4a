//! A disk wrapper that retries while file descriptors are exhausted: that is temporary, and not a disk failure.

use super::{Disk, File};
use futures_util::future::BoxFuture;
use highwater_util::Bug;
use std::{io, sync::Arc, time::Duration};

/// Delay before a call that found no free file descriptor is retried.
const AGAIN: Duration = Duration::from_millis(50);
/// Number of retries between two warnings in the log, which makes one warning per 10 s.
const WARN_EACH: u32 = 200;

/// A disk that retries when file descriptors run out and passes on every other error.
pub(crate) struct Waiting(pub(crate) Arc<dyn Disk>);

/// Whether a process, or the system, has as many files open as it may.
fn is_out_of_files(error: &io::Error) -> bool {
    let code = error.raw_os_error().or_else(|| super::real::code_of(error));
    [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE].iter().any(|errno| code == Some(errno.raw_os_error()))
}

async fn patiently<'a, T>(path: &str, ask: impl Fn() -> BoxFuture<'a, io::Result<T>>) -> io::Result<T> {
    let mut tries = 0_u32;
    loop {
        match ask().await {
            Err(error) if is_out_of_files(&error) && !Bug::NoFilesFatal.is_injected() => {
                if tries.is_multiple_of(WARN_EACH) {
                    tracing::warn!(path, %error, "out of file descriptors, retrying; raise the open file limit");
                }
                tries = tries.wrapping_add(1);
                tokio::time::sleep(AGAIN).await;
            }
            other => return other,
        }
    }
}

impl Disk for Waiting {
    fn open<'a>(&'a self, path: &'a str, create: bool) -> BoxFuture<'a, io::Result<Arc<dyn File>>> {
        Box::pin(patiently(path, move || self.0.open(path, create)))
    }
    fn list<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(patiently(path, move || self.0.list(path)))
    }
    fn create_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(patiently(path, move || self.0.create_directory(path)))
    }
    fn sync_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(patiently(path, move || self.0.sync_directory(path)))
    }
    fn rename<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.0.rename(from, to)
    }
    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(patiently(path, move || self.0.remove(path)))
    }
    fn free_bytes(&self) -> io::Result<u64> {
        self.0.free_bytes()
    }
}
