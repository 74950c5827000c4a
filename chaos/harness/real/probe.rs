//! Probes for the capabilities of this machine: the features that some faults need, such as loop devices, namespaces or
//! libfaketime.

use super::{cluster, disks::Disks, namespaces, scenario::Capability, scenario::Scenario, slow_syncs::SyncDelay};
use anyhow::Context as _;
use highwater_raft::env::Env;
use std::{collections::BTreeMap, os::unix::fs::FileExt as _, path::Path};
use tokio::process::Command;

/// Returns the capabilities that the scenario needs and the machine lacks, with the reasons from `unavailable_reason`.
///
/// # Errors
/// When a missing capability is required, or a required one is not needed by the scenario.
pub(super) async fn find_unavailable_capabilities(
    scenario: &Scenario,
    require: &[Capability],
    dir: &Path,
    unavailable_reason: impl AsyncFn(Capability, &Path) -> Option<String>,
) -> anyhow::Result<BTreeMap<Capability, String>> {
    let needs = scenario.required_capabilities();
    for capability in require {
        anyhow::ensure!(needs.contains(capability), "{capability:?} is required, but the scenario does not use it");
    }

    let mut unavailable = BTreeMap::new();
    for capability in needs {
        if let Some(reason) = unavailable_reason(capability, dir).await {
            anyhow::ensure!(
                !require.contains(&capability),
                "{capability:?} is required, but unavailable on this machine: {reason}"
            );
            unavailable.insert(capability, reason);
        }
    }
    Ok(unavailable)
}

/// Probes a capability; returns why it is unavailable, or `None` if it works.
pub(super) async fn unavailable_reason(capability: Capability, dir: &Path) -> Option<String> {
    let result = match capability {
        Capability::Netns => return namespaces::unavailable_reason(),
        Capability::Delay => return namespaces::delay_unavailable_reason(),
        Capability::SlowSync => SyncDelay::default().apply_to(|| Ok(())).context("failed to install a seccomp filter"),
        Capability::Clock => match cluster::find_libfaketime() {
            Some(library) => probe_clock(&library, &dir.join("clock")).await,
            None => Err(anyhow::anyhow!("libfaketime is not installed (package faketime)")),
        },
        Capability::PowerLoss | Capability::FsyncError | Capability::DiskFull => {
            if !rustix::process::geteuid().is_root() {
                return Some("mounting file systems requires root".into());
            }
            let probe_dir = dir.join("probe");
            let result = probe_disk(
                &probe_dir,
                if capability == Capability::FsyncError { inject_sync_error } else { inject_power_loss },
            )
            .await;
            let _ = std::fs::remove_dir_all(&probe_dir);
            result
        }
    };

    result.err().map(|error| format!("{error:#}"))
}

/// Checks that a process under libfaketime sees a shifted clock.
async fn probe_clock(library: &Path, file: &Path) -> anyhow::Result<()> {
    const CLOCK_OFFSET_S: u64 = 1_000_000;
    cluster::write_clock_offset(file, i64::try_from(CLOCK_OFFSET_S)?)?;
    let mut date = Command::new("date");
    cluster::use_fake_clock(&mut date, library, file);

    let output = date.arg("+%s").output().await.context("failed to run `date`")?;
    let printed: u64 =
        String::from_utf8_lossy(&output.stdout).trim().parse().context("`date` did not print a number")?;
    let expected = Env::real().now_ms() / 1_000 + CLOCK_OFFSET_S;
    anyhow::ensure!(printed.abs_diff(expected) < 60, "preloading {} did not shift the clock", library.display());
    Ok(())
}

/// Creates a disk in `probe_dir`, applies the fault `inject`, and checks that the disk can be remounted and has no file
/// `lost`.
async fn probe_disk(probe_dir: &Path, inject: impl FnOnce(&Disks) -> anyhow::Result<()>) -> anyhow::Result<()> {
    std::fs::create_dir_all(probe_dir)?;
    let disks = Disks::create(probe_dir, 1).await?;
    let injected = inject(&disks);
    let restored = disks.restore(1).await;
    let was_lost = !disks.mount_point(1).join("lost").exists();
    drop(disks);

    injected.and(restored)?;
    anyhow::ensure!(was_lost, "disk fault injection had no effect: an unsynced test file should have been lost");
    Ok(())
}

fn inject_power_loss(disks: &Disks) -> anyhow::Result<()> {
    std::fs::write(disks.mount_point(1).join("lost"), "not synced")?;
    disks.cut_power(1)
}

/// Content of the probe's file, which is synced before the disk is made to fail.
const SYNCED_FILE_CONTENT: [u8; 8192] = [b'.'; 8192];

/// Checks that a failed disk fails syncs but not writes, on a file that does not grow, like the write-ahead log's.
fn inject_sync_error(disks: &Disks) -> anyhow::Result<()> {
    let file = std::fs::File::create(disks.mount_point(1).join("kept"))?;
    file.write_all_at(&SYNCED_FILE_CONTENT, 0)?;
    file.sync_all()?;

    disks.fail_io(1)?;
    file.write_all_at(b"here", 0).context("the injected disk fault failed a write, but should fail only syncs")?;
    let error = file.sync_data().err().context("a sync succeeded on a failed device")?;
    anyhow::ensure!(
        error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()),
        "expected EIO from the sync, got: {error}"
    );
    file.write_all_at(b"there", 4096)
        .context("the injected disk fault failed a write after a sync, but should fail only syncs")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::report_skipped_test;

    async fn no_clock(capability: Capability, _: &Path) -> Option<String> {
        (capability == Capability::Clock).then(|| "no faketime".into())
    }

    #[tokio::test]
    async fn chaos_tool_skips_fault_type_that_this_machine_cannot_inject_unless_it_is_required() {
        let power = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scenarios/power.toml");
        let scenario = Scenario::read(&power).unwrap();
        let dir = Path::new(".");
        let unavailable =
            find_unavailable_capabilities(&scenario, &[Capability::PowerLoss], dir, no_clock).await.unwrap();
        assert_eq!(unavailable, BTreeMap::from([(Capability::Clock, "no faketime".to_owned())]));
        let error =
            find_unavailable_capabilities(&scenario, &[Capability::PowerLoss, Capability::Clock], dir, no_clock)
                .await
                .unwrap_err();
        assert_eq!(error.to_string(), "Clock is required, but unavailable on this machine: no faketime");
    }

    #[tokio::test]
    async fn chaos_tool_rejects_libfaketime_library_that_does_not_shift_the_clock() {
        let dir = tempfile::tempdir().unwrap();
        let library = dir.path().join("libfaketime.so.1");
        std::fs::write(&library, "").unwrap();
        let error = probe_clock(&library, &dir.path().join("clock")).await.unwrap_err().to_string();
        assert!(error.contains("did not shift the clock"), "{error}");
        match cluster::find_libfaketime() {
            Some(library) => probe_clock(&library, &dir.path().join("clock")).await.unwrap(),
            None => report_skipped_test("faketime is not installed"),
        }
    }

    /// Checks that a failed disk fails syncs but not writes, and keeps only synced data. Needs root; reports that it
    /// was skipped otherwise.
    #[tokio::test]
    async fn injected_disk_fault_makes_fsync_fail_while_writes_still_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let disks = match Disks::create(dir.path(), 1).await {
            Ok(disks) => disks,
            Err(error) => return report_skipped_test(&format!("{error:#}")),
        };
        inject_sync_error(&disks).unwrap();
        disks.restore(1).await.unwrap();
        let content = std::fs::read(disks.mount_point(1).join("kept")).unwrap();
        assert!(content == SYNCED_FILE_CONTENT, "the file must contain the synced data and none of the later writes");
        drop(disks);
    }
}
