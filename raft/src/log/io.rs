//! File and error helpers for all modules of the log. They import none of those modules, which avoids import cycles.

use super::Done;
use crate::disk::Disk;
use bytes::Bytes;
use std::io;
use tokio::sync::oneshot;

/// Name of the directory, within the data directory, that has one subdirectory per replica.
pub(super) const GROUPS: &str = "groups";

/// Writes a file durably and atomically: after a crash it is either complete or unchanged.
pub(super) async fn write_whole(disk: &dyn Disk, folder: &str, path: &str, bytes: Bytes) -> io::Result<()> {
    let new = format!("{path}.new");
    let file = disk.open(&new, true).await?;
    file.set_len(bytes.len() as u64).await?;
    file.write_at(0, &[bytes]).await?;
    file.sync().await?;
    disk.rename(&new, path).await?;
    disk.sync_directory(folder).await
}

/// Returns a write-completion callback (`Done`) together with the channel on which it sends its result.
pub(super) fn waiter() -> (Done, oneshot::Receiver<io::Result<()>>) {
    let (tx, rx) = oneshot::channel();
    (Box::new(move |result| drop(tx.send(result))), rx)
}

/// Copies an error: its kind and its text.
pub(super) fn again(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

pub(super) fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed")
}

pub(super) fn damaged(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}
