//! The operating system's files. Every call completes at once on its caller's thread: so only threads that may wait for
//! a disk call it (the WAL thread, the WAL recycler, readers).
//!
//! Files and directories are synced through the standard library, which uses `F_FULLFSYNC` on macOS. A plain `fsync`
//! leaves the data in the drive's cache there.

use super::{BLOCK, Disk, File, is_block_aligned, limits::Space};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::{
    cell::RefCell,
    fs, io,
    io::IoSlice,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// Maximum number of buffers in one vectored write; this is the limit on Linux and macOS.
const IOVECS_MAX: usize = 1024;
/// Maximum bytes that are copied together for one direct write, which bypasses the page cache.
const GATHER_BUFFER_BYTES: usize = 1 << 20;

thread_local! {
    /// Buffer for direct writes, with room to align to [`BLOCK`]. It is reused, so it stays in the processor's caches.
    static GATHER_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// A [`Disk`] backed by a directory of the operating system's file system.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
    /// The directory's lock file, which stays locked until the `RealDisk` is dropped or unlocked.
    lock: fs::File,
    syncs: Arc<AtomicU64>,
}

impl RealDisk {
    /// Opens the data directory `root` and creates it if it is missing. Fails while another `RealDisk`, in any process,
    /// has it locked.
    pub fn new(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        create_root(&root, fsync_directory).map_err(|e| with_path(e, "create", &root))?;

        let path = root.join("lock");
        let lock = fs::File::options().create(true).truncate(false).write(true).open(&path);
        let lock = lock.map_err(|e| with_path(e, "open", &path))?;

        match lock.try_lock() {
            Ok(()) => Ok(Self { root, lock, syncs: Arc::default() }),
            Err(fs::TryLockError::WouldBlock) => {
                let error = io::Error::new(io::ErrorKind::ResourceBusy, "in use by another node");
                Err(with_path(error, "lock", &root))
            }
            Err(fs::TryLockError::Error(e)) => Err(with_path(e, "lock", &path)),
        }
    }

    /// Opens an existing data directory without locking it, so a node may be using it. Nothing may be written.
    pub fn for_reading(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        let lock = fs::File::open(&root).map_err(|e| with_path(e, "open", &root))?;
        Ok(Self { root, lock, syncs: Arc::default() })
    }

    /// Lets another `RealDisk` open the directory while handles of this one still exist. Nothing may write through them
    /// any more.
    pub fn unlock(&self) -> io::Result<()> {
        self.lock.unlock().map_err(|e| with_path(e, "unlock", &self.root))
    }

    fn path(&self, path: &str) -> PathBuf {
        assert!(
            !path.split('/').any(|part| part == "..") && !path.starts_with('/'),
            "path must be inside the data directory: {path}"
        );
        self.root.join(path)
    }

    fn list_blocking(&self, path: &str) -> io::Result<Vec<String>> {
        let path = self.path(path);
        let entries = match fs::read_dir(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other.map_err(|e| with_path(e, "list", &path))?,
        };
        let mut names = Vec::new();
        for entry in entries {
            // Names that are not UTF-8 are not ours.
            names.extend(entry?.file_name().into_string());
        }
        names.sort();
        Ok(names)
    }

    fn remove_blocking(&self, path: &str) -> io::Result<()> {
        let path = self.path(path);
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        match removed {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(with_path(e, "remove", &path)),
            _ => Ok(()),
        }
    }
}

/// Creates the data directory and its parents, durably: if its name were lost, all data synced in it would be too.
/// Other users of the machine get no access.
fn create_root(root: &Path, sync: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let missing = root.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists());
    let missing: Vec<&Path> = missing.collect();
    if missing.is_empty() {
        warn_if_accessible_to_others(root);
        return Ok(());
    }

    if let Some(parent) = root.parent() {
        fs::create_dir_all(parent)?;
    }
    private_dir_builder().create(root)?;

    for created in missing {
        let parent = created.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        match sync(parent) {
            // The parent is writable but not readable, so it cannot be synced: its file system decides when the name is
            // durable.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                tracing::warn!(
                    path = %parent.display(),
                    %error,
                    "failed to sync parent directory: the new data directory may not survive a power loss right now"
                );
            }
            other => other?,
        }
    }
    Ok(())
}

#[cfg(unix)]
fn private_dir_builder() -> fs::DirBuilder {
    use std::os::unix::fs::DirBuilderExt;
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder
}

#[cfg(not(unix))]
fn private_dir_builder() -> fs::DirBuilder {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    builder
}

#[cfg(unix)]
fn warn_if_accessible_to_others(root: &Path) {
    use std::os::unix::fs::PermissionsExt;
    let mode = fs::metadata(root).map_or(0, |metadata| metadata.permissions().mode() & 0o777);
    if mode & 0o077 != 0 {
        let path = root.display();
        let mode = format!("{mode:o}");
        tracing::warn!(%path, mode, "data directory is accessible to other users; restrict it with chmod 700");
    }
}

#[cfg(not(unix))]
fn warn_if_accessible_to_others(_: &Path) {}

/// Makes the names in a directory durable. Some file systems (shared folders of virtual machines) reject the call as
/// invalid; that is not treated as an error.
fn fsync_directory(path: &Path) -> io::Result<()> {
    match fs::File::open(path)?.sync_all() {
        Err(error) if is_sync_unsupported(&error) => {
            tracing::debug!(path = %path.display(), %error, "file system does not support directory sync");
            Ok(())
        }
        other => other,
    }
}

fn is_sync_unsupported(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
}

/// An I/O error with the operation and path that caused it.
#[derive(Debug, thiserror::Error)]
#[error("failed to {operation} {}: {error}", .path.display())]
struct PathError {
    operation: &'static str,
    path: PathBuf,
    error: io::Error,
}

fn with_path(error: io::Error, operation: &'static str, path: &Path) -> io::Error {
    io::Error::new(error.kind(), PathError { operation, path: path.into(), error })
}

/// Returns the OS error code of an error wrapped in `PathError`.
pub(super) fn os_error_code(error: &io::Error) -> Option<i32> {
    error.get_ref()?.downcast_ref::<PathError>()?.error.raw_os_error()
}

fn ready_future<'a, T: Send + 'a>(result: io::Result<T>) -> BoxFuture<'a, io::Result<T>> {
    Box::pin(std::future::ready(result))
}

impl Disk for RealDisk {
    fn open<'a>(&'a self, path: &'a str, create: bool) -> BoxFuture<'a, io::Result<Arc<dyn File>>> {
        let path = self.path(path);
        let opened = fs::OpenOptions::new().read(true).write(true).create(create).truncate(false).open(&path);
        let opened = opened.map_err(|e| with_path(e, "open", &path));
        ready_future(opened.map(|file| RealFile::new_shared(file, path, self.syncs.clone())))
    }
    fn list<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        ready_future(self.list_blocking(path))
    }
    fn create_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        let path = self.path(path);
        ready_future(fs::create_dir_all(&path).map_err(|e| with_path(e, "create", &path)))
    }
    fn sync_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        let path = self.path(path);
        self.syncs.fetch_add(1, Relaxed);
        ready_future(fsync_directory(&path).map_err(|e| with_path(e, "sync", &path)))
    }
    fn rename<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, io::Result<()>> {
        let from = self.path(from);
        let to = self.path(to);
        ready_future(fs::rename(&from, &to).map_err(|e| with_path(e, "rename", &from)))
    }
    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        ready_future(self.remove_blocking(path))
    }
    fn free_bytes(&self) -> io::Result<u64> {
        Ok(Space::of(&self.root).map_err(|e| with_path(e, "get free space of", &self.root))?.free_bytes)
    }
    #[cfg(target_os = "linux")]
    fn has_journal(&self) -> bool {
        ext4_journal_task(&self.root).is_none_or(|task| task.trim() != "<none>")
    }
    fn inodes(&self) -> Option<(u64, u64)> {
        let space = Space::of(&self.root).ok()?;
        (space.inodes > 0).then_some((space.free_inodes, space.inodes))
    }
    #[cfg(target_os = "linux")]
    fn sync_all(&self) -> BoxFuture<'_, io::Result<()>> {
        let synced = sync_file_system(&self.lock).map_err(|e| with_path(e, "sync the file system of", &self.root));
        self.syncs.fetch_add(synced.is_ok().into(), Relaxed);
        ready_future(synced)
    }
    fn sync_count(&self) -> u64 {
        self.syncs.load(Relaxed)
    }
}

/// Syncs the file system of `file`, and reports any write error that it has had since `file` was opened.
#[cfg(target_os = "linux")]
fn sync_file_system(file: &fs::File) -> io::Result<()> {
    // Older kernels do not report such errors.
    static REPORTS_ERRORS: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok()).ge([5, 8])
    });
    // ext4, XFS and btrfs. Network file systems and FUSE may ignore the call.
    if !*REPORTS_ERRORS || !matches!(rustix::fs::fstatfs(file)?.f_type, 0xef53 | 0x5846_5342 | 0x9123_683e) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    match rustix::fs::syncfs(file) {
        Err(rustix::io::Errno::NOSYS | rustix::io::Errno::PERM) => Err(io::ErrorKind::Unsupported.into()),
        // Without a journal, ext4 writes metadata after it has flushed the device's cache. This flushes it again.
        other => other.map_err(io::Error::from).and_then(|()| file.sync_all()),
    }
}

/// Returns what sysfs reports as the journal's thread, if `path` is on ext4.
#[cfg(target_os = "linux")]
fn ext4_journal_task(path: &Path) -> Option<String> {
    use std::os::unix::fs::MetadataExt;
    let device = fs::metadata(path).ok()?.dev();
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let target = fs::read_link(link).ok()?;
    fs::read_to_string(Path::new("/sys/fs/ext4").join(target.file_name()?).join("journal_task")).ok()
}

struct RealFile {
    file: fs::File,
    path: PathBuf,
    /// Handle for direct reads and writes, opened at the first one; `None` where they are unsupported.
    direct: OnceLock<Option<fs::File>>,
    /// The disk's count of syncs.
    syncs: Arc<AtomicU64>,
}

impl RealFile {
    fn new_shared(file: fs::File, path: PathBuf, syncs: Arc<AtomicU64>) -> Arc<dyn File> {
        Arc::new(Self { file, path, direct: OnceLock::new(), syncs })
    }

    fn write_blocking(&self, mut position: u64, parts: &[Bytes]) -> io::Result<()> {
        for chunk in parts.chunks(IOVECS_MAX) {
            let mut slices: Vec<_> = chunk.iter().filter(|p| !p.is_empty()).map(|p| IoSlice::new(p)).collect();
            write_all(&self.file, position, &mut slices)?;
            position += chunk.iter().map(|part| part.len() as u64).sum::<u64>();
        }
        Ok(())
    }

    fn write_blocks_blocking(&self, position: u64, parts: &[Bytes]) -> io::Result<()> {
        debug_assert!(is_block_aligned(position, parts), "write must be block-aligned");
        match self.write_direct(position, parts) {
            // The file system does not support direct writes: write everything again through the page cache.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => self.write_blocking(position, parts),
            other => other,
        }
    }

    fn direct(&self) -> io::Result<&fs::File> {
        let direct = self.direct.get_or_init(|| reopen_direct(&self.file).ok());
        direct.as_ref().ok_or_else(|| io::ErrorKind::InvalidInput.into())
    }

    fn write_direct(&self, position: u64, parts: &[Bytes]) -> io::Result<()> {
        let file = self.direct()?;
        GATHER_BUFFER.with_borrow_mut(|gather| write_gathered(file, gather, position, parts))
    }

    fn allocate_blocking(&self, len: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.file, rustix::fs::FallocateFlags::empty(), 0, len) {
            // The file system has no such call, so the space is taken by writing.
            Err(error) if error != rustix::io::Errno::NOSPC && error != rustix::io::Errno::DQUOT => {
                let zeros = [Bytes::from(vec![0; GATHER_BUFFER_BYTES])];
                let mut positions = (self.file.metadata()?.len()..len).step_by(GATHER_BUFFER_BYTES);
                positions.try_for_each(|position| self.write_blocking(position, &zeros))?;
            }
            other => other?,
        }
        self.file.set_len(len)
    }

    fn read_blocking(&self, mut position: u64, len: usize) -> io::Result<Bytes> {
        let mut buffer = Vec::with_capacity(len);
        while buffer.len() < len {
            match rustix::io::pread(&self.file, rustix::buffer::spare_capacity(&mut buffer), position) {
                Err(rustix::io::Errno::INTR) => continue,
                Err(e) => return Err(e.into()),
                Ok(0) => break,
                Ok(read) => position += read as u64,
            }
        }
        buffer.truncate(len);
        Ok(buffer.into())
    }
}

/// Reads the whole blocks that hold the requested bytes into memory that is aligned to [`BLOCK`].
fn read_aligned(file: &fs::File, position: u64, len: usize) -> io::Result<Bytes> {
    let block = usize::try_from(BLOCK).expect("block size fits in usize");
    let lead = usize::try_from(position % BLOCK).expect("block size fits in usize");
    let blocks_len = (lead + len).next_multiple_of(block);
    let mut buffer = vec![0; blocks_len + block];
    let skip = buffer.as_ptr().align_offset(block);

    let mut filled = 0;
    while filled < blocks_len {
        let from = position - lead as u64 + filled as u64;
        let read =
            rustix::io::retry_on_intr(|| rustix::io::pread(file, &mut buffer[skip + filled..skip + blocks_len], from))?;
        filled += read;
        if read == 0 || !read.is_multiple_of(block) {
            break;
        }
    }
    Ok(Bytes::from(buffer).slice(skip + lead.min(filled)..skip + (lead + len).min(filled)))
}

/// Reopens a file with `O_DIRECT`. The flag is not set on the first handle, because readers use that one.
#[cfg(target_os = "linux")]
fn reopen_direct(file: &fs::File) -> io::Result<fs::File> {
    use std::os::{fd::AsRawFd, unix::fs::OpenOptionsExt};
    let direct = i32::try_from(rustix::fs::OFlags::DIRECT.bits()).map_err(io::Error::other)?;
    // Opened through its descriptor, since the file may have been renamed.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    fs::OpenOptions::new().read(true).write(true).custom_flags(direct).open(path)
}

#[cfg(not(target_os = "linux"))]
fn reopen_direct(_: &fs::File) -> io::Result<fs::File> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Evicts the file's cached pages. Some kernels keep stale pages after a direct write (btrfs, when a readahead runs
/// into the write).
#[cfg(target_os = "linux")]
fn evict_page_cache(file: &fs::File) -> io::Result<()> {
    // Dirty pages would not be evicted, so they are written first.
    file.sync_data()?;
    Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?)
}

#[cfg(not(target_os = "linux"))]
fn evict_page_cache(_: &fs::File) -> io::Result<()> {
    Ok(())
}

/// Writes `parts` from memory that is aligned to [`BLOCK`], as direct I/O requires. Copies them through `gather` unless
/// every part is aligned.
fn write_gathered(file: &fs::File, gather: &mut Vec<u8>, mut position: u64, parts: &[Bytes]) -> io::Result<()> {
    let block = usize::try_from(BLOCK).expect("block size fits in usize");
    if parts.iter().all(|part| part.as_ptr().addr() % block == 0 && part.len() % block == 0) {
        let mut slices: Vec<_> = parts.iter().filter(|part| !part.is_empty()).map(|part| IoSlice::new(part)).collect();
        return write_all(file, position, &mut slices);
    }

    let total: usize = parts.iter().map(Bytes::len).sum();
    // The buffer grows only as far as the thread's writes need it, which keeps an idle node small.
    let len = total.clamp(block, GATHER_BUFFER_BYTES).next_power_of_two();
    if gather.len() < len + block {
        *gather = vec![0; len + block];
    }
    let skip = gather.as_ptr().align_offset(block);
    let aligned = &mut gather[skip..skip + len];

    let mut filled = 0;
    let mut parts = parts.iter().map(|part| &part[..]).filter(|part| !part.is_empty());
    let mut rest: &[u8] = &[];
    loop {
        if rest.is_empty() {
            rest = parts.next().unwrap_or_default();
        }

        let copy_len = rest.len().min(aligned.len() - filled);
        aligned[filled..filled + copy_len].copy_from_slice(&rest[..copy_len]);
        filled += copy_len;
        rest = &rest[copy_len..];

        if filled == aligned.len() || (copy_len == 0 && filled > 0) {
            write_all(file, position, &mut [IoSlice::new(&aligned[..filled])])?;
            position += filled as u64;
            filled = 0;
        }
        if copy_len == 0 {
            return Ok(());
        }
    }
}

fn write_all(file: &fs::File, mut position: u64, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !parts.is_empty() {
        let written = match rustix::io::pwritev(file, parts, position) {
            Err(rustix::io::Errno::INTR) => continue,
            Err(e) => return Err(e.into()),
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => written,
        };
        position += written as u64;
        IoSlice::advance_slices(&mut parts, written);
    }
    Ok(())
}

impl File for RealFile {
    fn write_at<'a>(&'a self, position: u64, parts: &'a [Bytes]) -> BoxFuture<'a, io::Result<()>> {
        ready_future(self.write_blocking(position, parts).map_err(|e| with_path(e, "write", &self.path)))
    }
    fn read_at<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        ready_future(self.read_blocking(position, len).map_err(|e| with_path(e, "read", &self.path)))
    }
    fn read_direct<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        let read = match self.direct().and_then(|file| read_aligned(file, position, len)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => self.read_blocking(position, len),
            other => other,
        };
        ready_future(read.map_err(|e| with_path(e, "read", &self.path)))
    }
    fn sync<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        self.syncs.fetch_add(1, Relaxed);
        ready_future(self.file.sync_data().map_err(|e| with_path(e, "sync", &self.path)))
    }
    fn allocate<'a>(&'a self, len: u64) -> BoxFuture<'a, io::Result<()>> {
        ready_future(self.allocate_blocking(len).map_err(|e| with_path(e, "allocate", &self.path)))
    }
    fn len<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        ready_future(self.file.metadata().map(|m| m.len()).map_err(|e| with_path(e, "get length of", &self.path)))
    }
    fn set_len<'a>(&'a self, len: u64) -> BoxFuture<'a, io::Result<()>> {
        ready_future(self.file.set_len(len).map_err(|e| with_path(e, "set length of", &self.path)))
    }
    #[cfg(target_os = "linux")]
    fn punch_hole<'a>(&'a self, position: u64, len: u64) -> BoxFuture<'a, io::Result<()>> {
        use rustix::{fs::FallocateFlags, io::Errno};
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let punched = rustix::fs::fstatfs(&self.file).and_then(|file_system| match file_system.f_type {
            // ext4, XFS, tmpfs and overlayfs. Others, such as btrfs and ZFS, accept the call but free only larger units.
            0xef53 | 0x5846_5342 | 0x0102_1994 | 0x794c_7630 => {
                rustix::io::retry_on_intr(|| rustix::fs::fallocate(&self.file, flags, position, len))
            }
            _ => Err(Errno::OPNOTSUPP),
        });
        let punched = punched.map_err(|error| match error {
            // File systems and sandboxes differ in how they reject the call.
            Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM => io::ErrorKind::Unsupported.into(),
            other => io::Error::from(other),
        });
        ready_future(punched.map_err(|e| with_path(e, "punch a hole into", &self.path)))
    }
    #[cfg(target_os = "linux")]
    fn occupied_bytes<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        use std::os::unix::fs::MetadataExt;
        // `st_blocks` counts units of 512 bytes, whatever the block size.
        let bytes = self.file.metadata().map(|metadata| metadata.blocks() * 512);
        ready_future(bytes.map_err(|e| with_path(e, "get size of", &self.path)))
    }
    #[cfg(target_os = "linux")]
    fn prefetch(&self, position: u64, len: u64) {
        if let Some(len) = std::num::NonZeroU64::new(len) {
            let _ = rustix::fs::fadvise(&self.file, position, Some(len), rustix::fs::Advice::WillNeed);
        }
    }
    fn forget<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        ready_future(evict_page_cache(&self.file).map_err(|e| with_path(e, "evict cached pages of", &self.path)))
    }
    fn write_blocks<'a>(&'a self, position: u64, parts: &'a [Bytes]) -> BoxFuture<'a, io::Result<()>> {
        ready_future(self.write_blocks_blocking(position, parts).map_err(|e| with_path(e, "write", &self.path)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn new_data_directory_is_accessible_only_to_owner() {
        use std::os::unix::fs::PermissionsExt;
        let temp_dir = tempfile::tempdir().unwrap();
        let root = temp_dir.path().join("above/data");
        drop(RealDisk::new(&root).unwrap());
        assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o777, 0o700);

        // An existing directory keeps its permissions.
        fs::set_permissions(&root, fs::Permissions::from_mode(0o755)).unwrap();
        drop(RealDisk::new(&root).unwrap());
        assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o777, 0o755);
    }

    #[test]
    fn adding_file_path_to_io_error_preserves_os_error_code() {
        let error = with_path(io::Error::from_raw_os_error(24), "open", Path::new("wal/1"));
        assert_eq!((os_error_code(&error), error.to_string().starts_with("failed to open wal/1: ")), (Some(24), true));
    }

    #[test]
    fn unreadable_parent_does_not_prevent_creating_data_directory() {
        let temp_dir = tempfile::tempdir().unwrap();
        // File modes do not restrict root, so the test injects the error.
        let create_with_sync_error =
            |name: &str, kind: io::ErrorKind| create_root(&temp_dir.path().join(name), |_| Err(kind.into()));
        create_with_sync_error("unreadable", io::ErrorKind::PermissionDenied).unwrap();
        assert!(temp_dir.path().join("unreadable").is_dir());
        assert_eq!(
            create_with_sync_error("full", io::ErrorKind::StorageFull).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
    }

    #[test]
    fn directory_fsync_error_is_ignored_only_if_it_means_fsync_is_unsupported() {
        for (code, ignored) in [(22, true), (95, true), (5, false), (28, false)] {
            assert_eq!(is_sync_unsupported(&io::Error::from_raw_os_error(code)), ignored, "{code}");
        }
    }

    #[test]
    fn gather_buffer_grows_with_the_largest_write_up_to_its_limit() {
        let file = tempfile::tempfile().unwrap();
        let mut gather = Vec::new();
        for (len, buffered) in [(4_096, 4_096), (12_288, 16_384), (8_192, 16_384), (3 << 20, GATHER_BUFFER_BYTES)] {
            let data = Bytes::from_iter((0..=250).cycle().skip(len % 251).take(len));
            write_gathered(&file, &mut gather, 0, &[data.slice(..100), data.slice(100..)]).unwrap();

            let mut written = vec![0; len];
            std::os::unix::fs::FileExt::read_exact_at(&file, &mut written, 0).unwrap();
            assert!(written == data, "{len} bytes");
            assert_eq!(gather.len(), buffered + 4_096, "{len} bytes");
        }
    }

    #[test]
    fn aligned_parts_are_written_without_the_gather_buffer() {
        let memory = Bytes::from_iter((0..=250).cycle().take(3 * 4_096));
        let skip = memory.as_ptr().align_offset(4_096);
        let blocks = [0, 4_096].map(|start| memory.slice(skip + start..skip + start + 4_096));
        let parts: Vec<Bytes> = blocks.into_iter().cycle().take(IOVECS_MAX + 1).collect();

        let file = tempfile::tempfile().unwrap();
        let mut gather = Vec::new();
        write_gathered(&reopen_direct(&file).unwrap_or(file.try_clone().unwrap()), &mut gather, 4_096, &parts).unwrap();

        let mut written = vec![0; parts.len() * 4_096];
        std::os::unix::fs::FileExt::read_exact_at(&file, &mut written, 4_096).unwrap();
        assert!(written == parts.concat());
        assert_eq!(gather.capacity(), 0);
    }

    #[test]
    fn direct_read_returns_the_same_bytes_as_a_buffered_read_at_any_position() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("file");
        fs::write(&path, Vec::from_iter((0..=250).cycle().take(10_000))).unwrap();
        let file = RealFile::new_shared(fs::File::open(&path).unwrap(), path, Arc::default());
        for (position, len) in [(0, 0), (0, 4_096), (5, 9_000), (4_095, 2), (9_990, 100), (10_001, 5), (20_000, 5)] {
            let read = |read: BoxFuture<'_, _>| futures_util::FutureExt::now_or_never(read).map(io::Result::unwrap);
            assert_eq!(read(file.read_direct(position, len)), read(file.read_at(position, len)), "{position}+{len}");
        }
    }

    #[test]
    fn disk_falls_back_to_buffered_writes_when_direct_io_is_unavailable() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("file");
        let open = || fs::OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path).unwrap();
        let parts = [Bytes::from(vec![1; 5_000]), Bytes::from(vec![2; 3_192])];

        let buffered =
            RealFile { file: open(), path: path.clone(), direct: OnceLock::from(None), syncs: Arc::default() };
        buffered.write_blocks_blocking(4_096, &parts).unwrap();
        assert_eq!(buffered.read_blocking(4_096, 9_999).unwrap(), parts.concat());

        // Some file systems accept `O_DIRECT` but reject the write. An unaligned position provokes that, if alignment
        // is enforced.
        let Ok(direct) = reopen_direct(&open()) else { return };
        let direct_file = RealFile { file: open(), path, direct: OnceLock::from(Some(direct)), syncs: Arc::default() };
        if let Err(error) = direct_file.write_direct(1, &parts) {
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "this error kind triggers the buffered fallback");
        }
    }
}
