//! Checks of the disk that holds, or will hold, the data directory.

use super::{Check, Finding, Status};
use crate::{
    bench::probe::{self, DiskLatency},
    output::format_count,
};
use highwater_broker::config::Config;
use indicatif::HumanBytes;
use std::path::{Path, PathBuf};

/// Size of each write whose sync is timed, in bytes.
const SYNC_BYTES: usize = 4_096;
const SYNC_P99_MS_MAX: f64 = 10.0;
/// Size of the log's reserve of disk space, in write-ahead log files.
const RESERVE_WAL_FILES: u64 = 2;
/// The most files that belong to one segment.
const FILES_PER_SEGMENT: u64 = 4;
/// Free inodes that a node should have even on a small volume: each replica needs several.
const FREE_INODES_WANTED_MIN: u64 = 10_000;
/// Free inodes below which a node cannot work.
const FREE_INODES_MIN: u64 = 1_024;

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let directory = nearest_existing(&config.node.data_dir);
    let latency = probe::run(&directory, SYNC_BYTES);
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let stat = rustix::fs::statvfs(&directory).ok();
    let free_bytes = stat.as_ref().map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    // A file system that allocates inodes on demand reports none.
    let inodes = stat.filter(|stat| stat.f_files > 0).map(|stat| stat.f_favail);

    let check = Check::new("data directory", "writable");
    let access = match &latency {
        Ok(_) if config.node.data_dir.exists() => check.passed(config.node.data_dir.display().to_string()),
        Ok(_) => check.passed(format!("can be created in {}", directory.display())),
        Err(error) => check.result(
            Status::Failed,
            format!("{}: {}", directory.display(), error.root_cause()),
            format!("create {} for the node's user, and run this command as that user", config.node.data_dir.display()),
        ),
    };

    let mut findings = vec![access, file_system(file_system_type(&mounts, &directory))];
    findings.push(free_space(free_bytes, config));
    findings.extend(inodes.zip(free_bytes).map(|(inodes, bytes)| free_inodes(inodes, bytes, config)));
    findings.extend(latency.ok().as_ref().map(sync_time));
    findings
}

/// Returns the path, or its nearest ancestor that exists, without symbolic links.
fn nearest_existing(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()).unwrap_or_else(|| path.clone())
}

/// Finds the type of the file system that holds `directory`, in the text of `/proc/self/mounts`.
fn file_system_type<'a>(mounts: &'a str, directory: &Path) -> Option<&'a str> {
    // A later mount hides the earlier ones at or below its mount point.
    mounts.lines().rev().find_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let mount_point = fields.next()?.replace("\\040", " ");
        fields.next().filter(|_| directory.starts_with(mount_point))
    })
}

fn file_system(kind: Option<&str>) -> Finding {
    let check = Check::new("file system", "local and persistent");
    let Some(kind) = kind else {
        return check.result(Status::Skipped, "unknown", "check that node.data_dir is on a local disk");
    };

    let (status, risk) = match kind.split('.').next().unwrap_or(kind) {
        "tmpfs" | "ramfs" => (Status::Failed, "loses all data at a reboot"),
        "overlay" | "aufs" => (Status::Warning, "loses all data when its container is removed"),
        "nfs" | "nfs4" | "cifs" | "smb3" | "9p" | "virtiofs" | "fuse" => {
            (Status::Warning, "may ignore syncs and locks")
        }
        _ => return check.passed(kind),
    };
    check.result(status, kind, format!("{kind} {risk}; put node.data_dir on a volume with ext4 or XFS"))
}

fn free_space(free_bytes: Option<u64>, config: &Config) -> Finding {
    let log = &config.log;
    let wal_bytes = log.wal_file_bytes * (u64::from(log.wal_files_max) + RESERVE_WAL_FILES);
    let wanted = log.free_bytes_min.saturating_add(wal_bytes);
    let check = Check::new("free space", format!("at least {}", HumanBytes(wanted)));
    let Some(free_bytes) = free_bytes else {
        return check.result(Status::Skipped, "unknown", "check the free space with df");
    };
    check.result(
        Status::from_conditions(free_bytes < log.free_bytes_min, free_bytes < wanted),
        HumanBytes(free_bytes).to_string(),
        "enlarge the volume or shorten retention; below log.free_bytes_min the node stores no records",
    )
}

/// Checks that the inodes last until the free space is full of segments.
fn free_inodes(free: u64, free_bytes: u64, config: &Config) -> Finding {
    let segments = free_bytes / config.log.segment_bytes.max(1);
    let wanted = segments.saturating_mul(FILES_PER_SEGMENT).max(FREE_INODES_WANTED_MIN);
    Check::new("free inodes", format!("at least {}", format_count(wanted))).result(
        Status::from_conditions(free < FREE_INODES_MIN, free < wanted),
        format_count(free),
        "delete files, raise log.segment_bytes, or use a file system with more inodes; without them the node stores \
         no records",
    )
}

fn sync_time(&DiskLatency { p50_ms, p99_ms, .. }: &DiskLatency) -> Finding {
    Check::new("disk sync", format!("p99 at most {SYNC_P99_MS_MAX} ms")).result(
        Status::from_conditions(false, p99_ms > SYNC_P99_MS_MAX),
        format!("p50 {p50_ms:.2} ms, p99 {p99_ms:.2} ms"),
        "each acknowledgement waits for a sync; use an SSD that the node does not share with other work",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_checks_a_missing_data_directory_without_leaving_files_and_reports_an_unusable_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data_dir = dir.path().join("a/b");
        let findings = check(&config);
        assert_eq!((findings[0].status, findings.last().unwrap().check.as_str()), (Status::Ok, "disk sync"));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

        std::fs::write(dir.path().join("a"), "not a directory").unwrap();
        assert_eq!(check(&config)[0].status, Status::Failed);
    }

    #[test]
    fn doctor_reports_file_systems_that_may_lose_data() {
        let mounts = "overlay / overlay rw 0 0\n/dev/a /my\\040data ext4 rw 0 0\n/dev/b /run/x xfs rw 0 0\n\
                      tmpfs /run tmpfs rw 0 0\nhost:/ /mnt fuse.sshfs rw 0 0\n";
        let status = |directory| file_system(file_system_type(mounts, Path::new(directory))).status;
        assert_eq!(["/my data/1", "/run/x"].map(status), [Status::Ok, Status::Failed]);
        assert_eq!(["/running", "/mnt"].map(status), [Status::Warning; 2]);
    }

    #[test]
    fn doctor_reports_low_free_space() {
        let statuses = [2_000, 1_100, 1_000].map(|mib: u64| free_space(Some(mib << 20), &Config::default()).status);
        assert_eq!(statuses, [Status::Ok, Status::Warning, Status::Failed]);
    }

    #[test]
    fn doctor_reports_too_few_inodes_for_the_free_space() {
        let status = |(inodes, gib): (u64, u64)| free_inodes(inodes, gib << 30, &Config::default()).status;
        let statuses = [(20_000, 1), (20_000, 10_000), (5_000, 1), (100, 1)].map(status);
        assert_eq!(statuses, [Status::Ok, Status::Warning, Status::Warning, Status::Failed]);
    }

    #[test]
    fn doctor_reports_slow_syncs() {
        let statuses =
            [2.0, 30.0].map(|p99_ms| sync_time(&DiskLatency { directory: None, p50_ms: 1.0, p99_ms }).status);
        assert_eq!(statuses, [Status::Ok, Status::Warning]);
    }
}
