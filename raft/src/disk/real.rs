//! The operating system's files. Every call completes at once on its caller's thread: so only threads that may wait for
//! a disk call it (the WAL thread, the WAL recycler, readers).

use super::{BLOCK, Disk, File, is_whole};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::{
    cell::RefCell,
    fs, io,
    io::IoSlice,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

/// Maximum number of buffers in one vectored write; this is the limit on Linux.
const PARTS_MAX: usize = 1024;
/// Maximum bytes that are copied together for one direct write, which bypasses the page cache.
const GATHER_BYTES: usize = 1 << 20;

thread_local! {
    /// Buffer for direct writes, with room to align to [`BLOCK`]. It is reused, so it stays in the processor's caches.
    static GATHER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// A [`Disk`] backed by a directory of the operating system's file system.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
    /// The directory's lock file, which stays locked until the `RealDisk` is dropped.
    _lock: fs::File,
}

impl RealDisk {
    /// Opens the data directory `root` and creates it if it is missing. Fails while another `RealDisk`, in any process,
    /// has it locked.
    pub fn new(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        make_root(&root, sync_folder).map_err(|e| named(e, "create", &root))?;

        let path = root.join("lock");
        let lock = fs::File::options().create(true).truncate(false).write(true).open(&path);
        let lock = lock.map_err(|e| named(e, "open", &path))?;

        match lock.try_lock() {
            Ok(()) => Ok(Self { root, _lock: lock }),
            Err(fs::TryLockError::WouldBlock) => {
                let why = io::Error::new(io::ErrorKind::ResourceBusy, "in use by another node");
                Err(named(why, "lock", &root))
            }
            Err(fs::TryLockError::Error(e)) => Err(named(e, "lock", &path)),
        }
    }

    fn path(&self, path: &str) -> PathBuf {
        assert!(
            !path.split('/').any(|part| part == "..") && !path.starts_with('/'),
            "path must be inside the data directory: {path}"
        );
        self.root.join(path)
    }

    fn list_now(&self, path: &str) -> io::Result<Vec<String>> {
        let path = self.path(path);
        let read = match fs::read_dir(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other.map_err(|e| named(e, "list", &path))?,
        };
        let mut names = Vec::new();
        for entry in read {
            // Names that are not UTF-8 are not ours.
            names.extend(entry?.file_name().into_string());
        }
        names.sort();
        Ok(names)
    }

    fn remove_now(&self, path: &str) -> io::Result<()> {
        let path = self.path(path);
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        match removed {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(named(e, "remove", &path)),
            _ => Ok(()),
        }
    }
}

/// Creates the data directory and its parents, durably: if its name were lost, all data synced in it would be too.
/// Other users of the machine get no access.
fn make_root(root: &Path, sync: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let missing = root.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists());
    let missing: Vec<&Path> = missing.collect();
    if missing.is_empty() {
        warn_if_accessible_to_others(root);
        return Ok(());
    }

    if let Some(above) = root.parent() {
        fs::create_dir_all(above)?;
    }
    private_dir_builder().create(root)?;

    for made in missing {
        let above = made.parent().filter(|above| !above.as_os_str().is_empty()).unwrap_or(Path::new("."));
        match sync(above) {
            // The parent is writable but not readable, so it cannot be synced: its file system decides when the name is
            // durable.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                tracing::warn!(
                    path = %above.display(),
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
fn sync_folder(path: &Path) -> io::Result<()> {
    match fs::File::open(path)?.sync_all() {
        Err(error) if is_no_such_sync(&error) => {
            tracing::debug!(path = %path.display(), %error, "file system does not support directory sync");
            Ok(())
        }
        other => other,
    }
}

fn is_no_such_sync(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
}

/// Raises this process's limit of open files to the hard limit and returns the limit then in force. Many systems
/// default to 1,024 for the sake of old programs; the connections and segments of a busy node need more.
#[cfg(unix)]
pub fn raise_files_limit() -> Option<u64> {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        limit.current = limit.maximum;
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!(%error, "failed to raise the open file limit");
        }
    }
    getrlimit(Resource::Nofile).current
}

/// Does nothing: this platform has no limit of open files to raise.
#[cfg(not(unix))]
pub fn raise_files_limit() -> Option<u64> {
    None
}

/// An I/O error with the operation and path that caused it.
#[derive(Debug, thiserror::Error)]
#[error("failed to {what} {}: {error}", .path.display())]
struct Named {
    what: &'static str,
    path: PathBuf,
    error: io::Error,
}

fn named(error: io::Error, what: &'static str, path: &Path) -> io::Error {
    io::Error::new(error.kind(), Named { what, path: path.into(), error })
}

/// Returns the OS error code of an error wrapped in `Named`.
pub(super) fn code_of(error: &io::Error) -> Option<i32> {
    error.get_ref()?.downcast_ref::<Named>()?.error.raw_os_error()
}

fn now<'a, T: Send + 'a>(result: io::Result<T>) -> BoxFuture<'a, io::Result<T>> {
    Box::pin(std::future::ready(result))
}

impl Disk for RealDisk {
    fn open<'a>(&'a self, path: &'a str, create: bool) -> BoxFuture<'a, io::Result<Arc<dyn File>>> {
        let path = self.path(path);
        let opened = fs::OpenOptions::new().read(true).write(true).create(create).truncate(false).open(&path);
        now(opened.map_err(|e| named(e, "open", &path)).map(|file| RealFile::of(file, path)))
    }
    fn list<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        now(self.list_now(path))
    }
    fn create_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        let path = self.path(path);
        now(fs::create_dir_all(&path).map_err(|e| named(e, "create", &path)))
    }
    fn sync_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        let path = self.path(path);
        now(sync_folder(&path).map_err(|e| named(e, "sync", &path)))
    }
    fn rename<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, io::Result<()>> {
        let from = self.path(from);
        let to = self.path(to);
        now(fs::rename(&from, &to).map_err(|e| named(e, "rename", &from)))
    }
    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        now(self.remove_now(path))
    }
    fn free_bytes(&self) -> io::Result<u64> {
        let fs = rustix::fs::statvfs(&self.root).map_err(|e| named(e.into(), "get free space of", &self.root))?;
        Ok(fs.f_bavail.saturating_mul(fs.f_frsize))
    }
}

struct RealFile {
    file: fs::File,
    path: PathBuf,
    /// Handle for direct writes, opened at the first one; `None` where they are unsupported.
    direct: OnceLock<Option<fs::File>>,
}

impl RealFile {
    fn of(file: fs::File, path: PathBuf) -> Arc<dyn File> {
        Arc::new(Self { file, path, direct: OnceLock::new() })
    }

    fn write_now(&self, mut position: u64, parts: &[Bytes]) -> io::Result<()> {
        for group in parts.chunks(PARTS_MAX) {
            let mut slices: Vec<_> = group.iter().filter(|p| !p.is_empty()).map(|p| IoSlice::new(p)).collect();
            write_all(&self.file, position, &mut slices)?;
            position += group.iter().map(|part| part.len() as u64).sum::<u64>();
        }
        Ok(())
    }

    fn write_blocks_now(&self, position: u64, parts: &[Bytes]) -> io::Result<()> {
        debug_assert!(is_whole(position, parts), "write must be block-aligned");
        match self.write_direct(position, parts) {
            // The file system does not support direct writes: write everything again through the page cache.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => self.write_now(position, parts),
            other => other,
        }
    }

    fn write_direct(&self, position: u64, parts: &[Bytes]) -> io::Result<()> {
        let direct = self.direct.get_or_init(|| reopen_direct(&self.file).ok());
        let file = direct.as_ref().ok_or(io::ErrorKind::InvalidInput)?;
        GATHER.with_borrow_mut(|gather| write_gathered(file, gather, position, parts))
    }

    fn read_now(&self, mut position: u64, len: usize) -> io::Result<Bytes> {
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

/// Reopens a file with `O_DIRECT`. The flag is not set on the first handle, because readers use that one.
#[cfg(target_os = "linux")]
fn reopen_direct(file: &fs::File) -> io::Result<fs::File> {
    use std::os::{fd::AsRawFd, unix::fs::OpenOptionsExt};
    let direct = i32::try_from(rustix::fs::OFlags::DIRECT.bits()).map_err(io::Error::other)?;
    // Opened through its descriptor, since the file may have been renamed.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    fs::OpenOptions::new().write(true).custom_flags(direct).open(path)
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

fn write_gathered(file: &fs::File, gather: &mut Vec<u8>, mut position: u64, parts: &[Bytes]) -> io::Result<()> {
    let block = usize::try_from(BLOCK).expect("block size fits in usize");
    gather.resize(GATHER_BYTES + block, 0);
    let skip = gather.as_ptr().align_offset(block);
    let room = &mut gather[skip..skip + GATHER_BYTES];

    let mut filled = 0;
    let mut parts = parts.iter().map(|part| &part[..]).filter(|part| !part.is_empty());
    let mut rest: &[u8] = &[];
    loop {
        if rest.is_empty() {
            rest = parts.next().unwrap_or_default();
        }

        let take = rest.len().min(room.len() - filled);
        room[filled..filled + take].copy_from_slice(&rest[..take]);
        filled += take;
        rest = &rest[take..];

        if filled == room.len() || (take == 0 && filled > 0) {
            write_all(file, position, &mut [IoSlice::new(&room[..filled])])?;
            position += filled as u64;
            filled = 0;
        }
        if take == 0 {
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
        now(self.write_now(position, parts).map_err(|e| named(e, "write", &self.path)))
    }
    fn read_at<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        now(self.read_now(position, len).map_err(|e| named(e, "read", &self.path)))
    }
    fn sync<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        now(self.file.sync_data().map_err(|e| named(e, "sync", &self.path)))
    }
    fn len<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        now(self.file.metadata().map(|m| m.len()).map_err(|e| named(e, "get length of", &self.path)))
    }
    fn set_len<'a>(&'a self, len: u64) -> BoxFuture<'a, io::Result<()>> {
        now(self.file.set_len(len).map_err(|e| named(e, "set length of", &self.path)))
    }
    fn forget<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        now(evict_page_cache(&self.file).map_err(|e| named(e, "evict cached pages of", &self.path)))
    }
    fn write_blocks<'a>(&'a self, position: u64, parts: &'a [Bytes]) -> BoxFuture<'a, io::Result<()>> {
        now(self.write_blocks_now(position, parts).map_err(|e| named(e, "write", &self.path)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn a_new_data_directory_is_its_owners_alone() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().join("above/data");
        drop(RealDisk::new(&root).unwrap());
        assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o777, 0o700);

        // An existing directory keeps its permissions.
        fs::set_permissions(&root, fs::Permissions::from_mode(0o755)).unwrap();
        drop(RealDisk::new(&root).unwrap());
        assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o777, 0o755);
    }

    #[test]
    fn a_named_error_keeps_its_number() {
        let error = named(io::Error::from_raw_os_error(24), "open", Path::new("wal/1"));
        assert_eq!((code_of(&error), error.to_string().starts_with("failed to open wal/1: ")), (Some(24), true));
    }

    #[test]
    fn a_parent_that_cannot_be_read_stops_no_start() {
        let folder = tempfile::tempdir().unwrap();
        // File modes do not restrict root, so the test injects the error.
        let make = |name: &str, kind: io::ErrorKind| make_root(&folder.path().join(name), |_| Err(kind.into()));
        make("unreadable", io::ErrorKind::PermissionDenied).unwrap();
        assert!(folder.path().join("unreadable").is_dir());
        assert_eq!(make("full", io::ErrorKind::StorageFull).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_file_system_that_syncs_no_folders_is_taken_as_it_is() {
        for (code, taken) in [(22, true), (95, true), (5, false), (28, false)] {
            assert_eq!(is_no_such_sync(&io::Error::from_raw_os_error(code)), taken, "{code}");
        }
    }

    #[test]
    fn blocks_are_the_same_where_the_file_system_writes_none_past_its_cache() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let open = || fs::OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path).unwrap();
        let parts = [Bytes::from(vec![1; 5_000]), Bytes::from(vec![2; 3_192])];

        let plain = RealFile { file: open(), path: path.clone(), direct: OnceLock::from(None) };
        plain.write_blocks_now(4_096, &parts).unwrap();
        assert_eq!(plain.read_now(4_096, 9_999).unwrap(), parts.concat());

        // Some file systems accept `O_DIRECT` but reject the write. An unaligned position provokes that, if alignment
        // is enforced.
        let Ok(direct) = reopen_direct(&open()) else { return };
        let refuses = RealFile { file: open(), path, direct: OnceLock::from(Some(direct)) };
        if let Err(refused) = refuses.write_direct(1, &parts) {
            assert_eq!(refused.kind(), io::ErrorKind::InvalidInput, "this error kind triggers the buffered fallback");
        }
    }
}
