//! File and error helpers for all modules of the log. They import none of those modules, which avoids import cycles.

use super::Done;
use crate::disk::Disk;
use bytes::Bytes;
use std::io;
use tokio::sync::oneshot;

/// Name of the directory, within the data directory, that has one subdirectory per replica.
pub(super) const GROUPS_DIR: &str = "groups";

/// Writes a file durably and atomically: after a crash it is either complete or unchanged.
pub(super) async fn write_atomically(disk: &dyn Disk, directory: &str, path: &str, bytes: Bytes) -> io::Result<()> {
    let temp_path = format!("{path}.new");
    let file = disk.open(&temp_path, true).await?;
    file.set_len(bytes.len() as u64).await?;
    file.write_at(0, &[bytes]).await?;
    file.sync().await?;
    disk.rename(&temp_path, path).await?;
    disk.sync_directory(directory).await
}

/// Returns a write-completion callback (`Done`) together with the channel on which it sends its result.
pub(super) fn completion_channel() -> (Done, oneshot::Receiver<io::Result<()>>) {
    let (tx, rx) = oneshot::channel();
    (Box::new(move |result| drop(tx.send(result))), rx)
}

/// Copies an error: its kind and its text.
pub(super) fn clone_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

pub(super) fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed")
}

pub(super) fn corruption_error(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Whether a write failed because the file system or the user's quota is full.
pub(super) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
