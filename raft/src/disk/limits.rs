//! The operating system's limits on files: open files per process, and free space and inodes per file system.

use std::{io, path::Path};

/// Soft limits that are tried in turn if the hard limit is infinite, as on macOS. That system rejects or caps a value
/// above `kern.maxfilesperproc`; the last one is its `OPEN_MAX`.
#[cfg(unix)]
const FINITE_FILES_LIMITS: [u64; 3] = [65_536, 24_576, 10_240];

/// Raises this process's limit of open files to the hard limit and returns the limit then in force. Many systems
/// default to 1,024 or less for the sake of old programs; the connections and segments of a busy node need more.
#[cfg(unix)]
pub fn raise_files_limit() -> Option<u64> {
    use rustix::process::{Resource, getrlimit, setrlimit};
    if let Err(error) = raise_soft_limit(getrlimit(Resource::Nofile), |limit| setrlimit(Resource::Nofile, limit)) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
    getrlimit(Resource::Nofile).current
}

/// Returns this process's limit of open files; `None` if it has none.
pub(crate) fn files_limit() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// Does nothing: this platform has no limit of open files to raise.
#[cfg(not(unix))]
pub fn raise_files_limit() -> Option<u64> {
    None
}

/// Sets the highest soft limit that `set` accepts. Never lowers it.
#[cfg(unix)]
fn raise_soft_limit(
    limit: rustix::process::Rlimit,
    mut set: impl FnMut(rustix::process::Rlimit) -> rustix::io::Result<()>,
) -> rustix::io::Result<()> {
    let Some(current) = limit.current else { return Ok(()) };
    let candidates = limit.maximum.as_ref().map_or(&FINITE_FILES_LIMITS[..], std::slice::from_ref);

    let mut result = Ok(());
    for &files in candidates.iter().filter(|&&files| files > current) {
        result = set(rustix::process::Rlimit { current: Some(files), ..limit });
        if result.is_ok() {
            break;
        }
    }
    result
}

/// What an unprivileged process may still use of a file system.
pub(super) struct Space {
    pub(super) free_bytes: u64,
    pub(super) free_inodes: u64,
    /// 0 if the file system allocates inodes on demand.
    pub(super) inodes: u64,
}

impl Space {
    /// Measures the file system that holds `path`.
    #[cfg(not(target_vendor = "apple"))]
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        let fs = rustix::fs::statvfs(path)?;
        Ok(Self { free_bytes: fs.f_bavail.saturating_mul(fs.f_frsize), free_inodes: fs.f_favail, inodes: fs.f_files })
    }

    /// Measures the file system that holds `path`. Apple's `statvfs` would truncate the counts to 32 bits.
    #[cfg(target_vendor = "apple")]
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        let fs = rustix::fs::statfs(path)?;
        let free_bytes = fs.f_bavail.saturating_mul(fs.f_bsize.into());
        Ok(Self { free_bytes, free_inodes: fs.f_ffree, inodes: fs.f_files })
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use rustix::{io::Errno, process::Rlimit};

    /// Returns the soft limit that results on a system that rejects any above `accepted`.
    fn raised(current: u64, maximum: Option<u64>, accepted: u64) -> Result<Option<u64>, Errno> {
        let mut limit = Rlimit { current: Some(current), maximum };
        raise_soft_limit(limit, |new| {
            new.current.filter(|files| *files <= accepted).ok_or(Errno::INVAL)?;
            limit = new;
            Ok(())
        })?;
        assert_eq!(limit.maximum, maximum);
        Ok(limit.current)
    }

    #[test]
    fn files_limit_is_raised_to_a_finite_hard_limit() {
        assert_eq!(raised(1_024, Some(524_288), u64::MAX), Ok(Some(524_288)));
        assert_eq!(raised(1_024, Some(1_024), 0), Ok(Some(1_024)));
    }

    #[test]
    fn files_limit_is_raised_to_an_accepted_value_if_the_hard_limit_is_infinite() {
        assert_eq!(raised(256, None, 122_880), Ok(Some(65_536)));
        assert_eq!(raised(256, None, 10_240), Ok(Some(10_240)));
        assert_eq!(raised(100_000, None, 122_880), Ok(Some(100_000)));
        assert_eq!(raised(256, None, 1_000), Err(Errno::INVAL));
    }
}
