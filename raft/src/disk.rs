//! The file system interface, where tests inject faults: everything that touches a file goes through [`Disk`].
//!
//! The real disk completes each call at once, blocking the calling thread (the WAL thread, a reader); the simulated one
//! (`testing::disk`) waits in virtual time, loses unsynced bytes, tears writes, flips bits, fills up, stalls and fails.
//! Paths are relative to the data directory and use `/`.

mod fd_retry;
mod limits;
mod real;
#[cfg(test)]
mod tests;

pub(crate) use fd_retry::FdRetryDisk;
pub(crate) use limits::files_limit;
pub use limits::raise_files_limit;
pub use real::RealDisk;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::{io, sync::Arc};

/// A directory of files that belongs to one node.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file for reading and writing. With `create`, a missing file is created; its name is durable only after
    /// `sync_directory`.
    fn open<'a>(&'a self, path: &'a str, create: bool) -> BoxFuture<'a, io::Result<Arc<dyn File>>>;
    /// Lists the files and directories in `path` by their bare names, sorted; empty when `path` does not exist.
    fn list<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>>;
    /// Creates a directory and its missing parents.
    fn create_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>>;
    /// Makes creations, renames and removals in `path` durable.
    fn sync_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>>;
    /// Renames a file within the data directory, replacing any file at `to`.
    fn rename<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, io::Result<()>>;
    /// Removes a file, or a directory with all its content.
    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>>;
    /// Returns the free space of the file system in bytes.
    fn free_bytes(&self) -> io::Result<u64>;
    /// Whether the first write to an allocated block may need a commit of the file system's journal to become durable.
    fn has_journal(&self) -> bool {
        false
    }
    /// Returns the free and the total number of inodes; `None` if the file system has no such limit.
    fn inodes(&self) -> Option<(u64, u64)> {
        None
    }
    /// Makes all data and names durable with one call (`syncfs`). Fails with [`io::ErrorKind::Unsupported`] where that
    /// is not as reliable as a sync of each file.
    fn sync_all(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }
    /// Returns the number of syncs so far, of files, directories and the file system; 0 if they are not counted.
    fn sync_count(&self) -> u64 {
        0
    }
}

/// Block size in bytes for aligned writes; at least as large as the unit in which disks write.
pub const BLOCK: u64 = 4096;

/// An open file.
#[allow(clippy::len_without_is_empty, reason = "no caller needs `is_empty`")]
pub trait File: Send + Sync + 'static {
    /// Writes `parts` consecutively at `position`; durable only after `sync`.
    fn write_at<'a>(&'a self, position: u64, parts: &'a [Bytes]) -> BoxFuture<'a, io::Result<()>>;
    /// Reads up to `len` bytes; fewer only at the end of the file.
    fn read_at<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>>;
    /// Like `read_at`, but from the medium and without using the page cache, where the file system supports that.
    fn read_direct<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        self.read_at(position, len)
    }
    /// Makes the file's data durable (`fdatasync`).
    fn sync<'a>(&'a self) -> BoxFuture<'a, io::Result<()>>;
    /// Returns the file's length in bytes.
    fn len<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>>;
    /// Truncates the file to `len` bytes, or extends it with zeros.
    fn set_len<'a>(&'a self, len: u64) -> BoxFuture<'a, io::Result<()>>;
    /// Like `set_len`, but also takes the file's space from the file system at once.
    fn allocate<'a>(&'a self, len: u64) -> BoxFuture<'a, io::Result<()>> {
        self.set_len(len)
    }
    /// Frees the blocks of `len` bytes from `position` on, which read as zeros afterwards; both are multiples of
    /// [`BLOCK`]. The file keeps its length. Fails with [`io::ErrorKind::Unsupported`] where that is not possible.
    fn punch_hole<'a>(&'a self, _position: u64, _len: u64) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }
    /// Returns the bytes that the file takes from the file system, which excludes its holes.
    fn occupied_bytes<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        self.len()
    }
    /// Starts reading `len` bytes from `position` on into the page cache, without waiting for them. Only a hint.
    fn prefetch(&self, _position: u64, _len: u64) {}
    /// Evicts the file from the page cache where possible, so that the next read comes from the medium.
    fn forget<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Writes whole blocks: `position` and the sum of `parts` are multiples of [`BLOCK`]. Like `write_at`, but with
    /// direct I/O where the file system supports it: for data that is unlikely to be read soon.
    fn write_blocks<'a>(&'a self, position: u64, parts: &'a [Bytes]) -> BoxFuture<'a, io::Result<()>> {
        debug_assert!(is_block_aligned(position, parts), "write must be block-aligned");
        self.write_at(position, parts)
    }
}

fn is_block_aligned(position: u64, parts: &[Bytes]) -> bool {
    let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
    position.is_multiple_of(BLOCK) && bytes.is_multiple_of(BLOCK)
}
