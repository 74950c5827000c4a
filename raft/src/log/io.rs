//! File and error helpers for all modules of the log. They import none of those modules, which avoids import cycles.

use super::Done;
use crate::disk::{BLOCK, Disk, File};
use bytes::Bytes;
use highwater_util::StorageBug;
use std::{io, sync::Arc};
use tokio::sync::oneshot;

/// Name of the directory, within the data directory, that has one subdirectory per replica.
pub(super) const GROUPS_DIR: &str = "groups";

/// Suffix of a file that is being written, and is then renamed.
pub(super) const TEMPORARY_SUFFIX: &str = ".new";
/// Number of consecutive unreadable blocks after which a read gives up the rest. A device may take seconds for each.
const UNREADABLE_BLOCKS_MAX: usize = 8;

/// Writes a file durably and atomically: after a crash it is either complete or unchanged.
pub(super) async fn write_atomically(disk: &dyn Disk, directory: &str, path: &str, bytes: Bytes) -> io::Result<()> {
    write_temporary(disk, path, bytes).await?.sync().await?;
    replace_with_temporary(disk, directory, path).await
}

/// Durably replaces `path` with its synced temporary file.
pub(super) async fn replace_with_temporary(disk: &dyn Disk, directory: &str, path: &str) -> io::Result<()> {
    disk.rename(&format!("{path}{TEMPORARY_SUFFIX}"), path).await?;
    disk.sync_directory(directory).await
}

/// Writes the temporary file for `path`, without a sync.
pub(super) async fn write_temporary(disk: &dyn Disk, path: &str, bytes: Bytes) -> io::Result<Arc<dyn File>> {
    write_in_place(disk, &format!("{path}{TEMPORARY_SUFFIX}"), bytes).await
}

/// Writes a whole file, without a sync. A crash may leave any part of it.
pub(super) async fn write_in_place(disk: &dyn Disk, path: &str, bytes: Bytes) -> io::Result<Arc<dyn File>> {
    let file = disk.open(path, true).await?;
    file.set_len(bytes.len() as u64).await?;
    file.write_at(0, &[bytes]).await?;
    Ok(file)
}

/// Opens a file that must exist, so that any failure is damage.
pub(super) async fn open_stored(disk: &dyn Disk, path: &str) -> io::Result<Arc<dyn File>> {
    disk.open(path, false).await.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => corruption_error(format!("{path} is missing")),
        _ => into_damage(error),
    })
}

/// Reads a small file, and decodes it. The second attempt bypasses the page cache, which may hold wrong bytes. Returns
/// `None` if there is no such file, and an error about damage if it cannot be read or decoded.
pub(super) async fn read_small_file<T>(
    disk: &dyn Disk,
    path: &str,
    is_direct: bool,
    decode: impl Fn(&Bytes) -> Option<T>,
) -> io::Result<Option<T>> {
    let file = match disk.open(path, false).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(into_damage)?,
    };
    let len = usize::try_from(file.len().await.map_err(into_damage)?).map_err(io::Error::other)?;
    let first = if is_direct { file.read_direct(0, len) } else { file.read_at(0, len) };
    if let Some(decoded) = first.await.ok().as_ref().and_then(&decode) {
        return Ok(Some(decoded));
    }
    let decoded = decode(&file.read_direct(0, len).await.map_err(into_damage)?);
    decoded.map(Some).ok_or_else(|| corruption_error(format!("{path} is corrupt")))
}

/// Bytes from the medium, with zeros in place of the blocks that cannot be read.
pub(super) struct MediumRead {
    pub(super) bytes: Bytes,
    /// The first error of the device, with the position of each block that it gave no bytes for.
    pub(super) unreadable: Option<(io::Error, Vec<u64>)>,
}

/// Reads from the medium as much as can be read. Checksums then tell which data the unreadable blocks held.
pub(super) async fn read_medium(file: &dyn File, position: u64, len: usize) -> io::Result<MediumRead> {
    let error = match file.read_direct(position, len).await.map_err(into_damage) {
        Err(error) if is_damage(&error) => error,
        other => return other.map(|bytes| MediumRead { bytes, unreadable: None }),
    };

    let end = (position + len as u64).min(file.len().await.map_err(into_damage)?).max(position);
    let mut bytes = Vec::with_capacity(len);
    let mut blocks = Vec::new();
    let mut failures = 0;
    let mut next = position;
    while next < end {
        let part_len = usize::try_from((next + 1).next_multiple_of(BLOCK).min(end) - next).map_err(io::Error::other)?;
        let part = if failures < UNREADABLE_BLOCKS_MAX { file.read_direct(next, part_len).await.ok() } else { None };
        failures = if part.is_some() { 0 } else { failures + 1 };
        blocks.extend(part.is_none().then_some(next));
        let filled = bytes.len() + part_len;
        bytes.extend_from_slice(&part.unwrap_or_default());
        bytes.resize(filled, 0);
        next += part_len as u64;
    }
    Ok(MediumRead { bytes: bytes.into(), unreadable: (!blocks.is_empty()).then_some((error, blocks)) })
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

/// Whether an error says that stored data is damaged.
pub(super) fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// Turns the error of a read into one about damage, unless it is about the process rather than the file.
pub(super) fn into_damage(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::OutOfMemory | io::ErrorKind::PermissionDenied => error,
        _ if StorageBug::ReadErrorIgnored.is_injected() => error,
        _ => corruption_error(error.to_string()),
    }
}
