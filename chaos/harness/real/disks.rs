//! A file system per node, for injecting disk faults: loss of unsynced data, I/O errors, and a full disk. Needs root.
//!
//! ```text
//!  ext4 of the node ─ loop device ─ disk.ext4 on ext4 ─ loop device ─ medium-N.ext4
//!                                   └─ the medium: its page cache is the disk's own memory, emptied by a flush
//! ```
//! Two layers are needed because nodes bypass their own page cache: this way unflushed writes can still be lost, and a
//! flush can fail after writes that succeeded.

use anyhow::Context as _;
use std::{
    collections::BTreeMap,
    fs::File,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};
use tokio::process::Command;

/// Size of a node's file system in bytes; the image is sparse.
const DISK_BYTES: u64 = 2 << 30;
/// Size in bytes of the medium: the lower file system, which holds the image of the node's.
const BACKING_FILE_SYSTEM_BYTES: u64 = DISK_BYTES + DISK_BYTES / 4;

/// File systems of one cluster, each mounted in a separate directory.
pub(super) struct Disks {
    dir: PathBuf,
    nodes: u16,
    fillers: std::cell::RefCell<BTreeMap<u32, PathBuf>>,
}

impl Disks {
    pub(super) async fn create(dir: &Path, nodes: u16) -> anyhow::Result<Self> {
        let disks = Self { dir: dir.to_owned(), nodes, fillers: std::cell::RefCell::default() };
        for node in 1..=u32::from(nodes) {
            for (image, mount_point, size) in [
                (disks.backing_image(node), disks.backing_mount_point(node), BACKING_FILE_SYSTEM_BYTES),
                (disks.image(node), disks.mount_point(node), DISK_BYTES),
            ] {
                File::create(&image)?.set_len(size)?;
                run_command("mkfs.ext4", &["-q".as_ref(), "-F".as_ref(), image.as_ref()]).await?;
                std::fs::create_dir_all(&mount_point)?;
                mount(&image, &mount_point).await?;
            }
        }
        Ok(disks)
    }

    /// Returns the mount point of the node's file system.
    pub(super) fn mount_point(&self, node: u32) -> PathBuf {
        self.dir.join(format!("disk-{node}"))
    }

    fn image(&self, node: u32) -> PathBuf {
        self.backing_mount_point(node).join("disk.ext4")
    }

    fn backing_mount_point(&self, node: u32) -> PathBuf {
        self.dir.join(format!("medium-{node}"))
    }

    fn backing_image(&self, node: u32) -> PathBuf {
        self.dir.join(format!("medium-{node}.ext4"))
    }

    /// Cuts the power: nothing more is written, not even the journal, and the disk's cache is lost.
    pub(super) fn cut_power(&self, node: u32) -> anyhow::Result<()> {
        for at in [self.mount_point(node), self.backing_mount_point(node)] {
            self.ensure_mount_point(&at)?;
            let cut = File::open(&at).and_then(|mount_point| sys::shut_down_file_system(&mount_point));
            cut.with_context(|| format!("failed to cut power to {}", at.display()))?;
        }
        Ok(())
    }

    /// Checks that a directory is a mount point. Otherwise a fault would take down the machine's own file system with
    /// all its programs.
    fn ensure_mount_point(&self, mount_point: &Path) -> anyhow::Result<()> {
        let device = |path: &Path| std::fs::metadata(path).map(|metadata| metadata.dev());
        let is_mounted = device(mount_point)? != device(&self.dir)?;
        anyhow::ensure!(
            is_mounted,
            "nothing is mounted on {}, and injecting the fault would affect the host's file system",
            mount_point.display()
        );
        Ok(())
    }

    /// Makes the medium fail all I/O. Writes still succeed, into the disk's cache; the first call to fail is
    /// `fdatasync`, with `EIO`, and the unwritten data is lost, as on a failing disk.
    pub(super) fn fail_io(&self, node: u32) -> anyhow::Result<()> {
        self.ensure_mount_point(&self.backing_mount_point(node))?;
        let link = sys::block_device_link(std::fs::metadata(self.backing_mount_point(node))?.dev())?;
        let name = link.file_name().context("the mounted file system has no block device")?;
        let device = File::options().read(true).write(true).open(Path::new("/dev").join(name))?;
        sys::shrink_loop_device(&device).with_context(|| {
            format!("failed to shrink the loop device of {}", self.backing_mount_point(node).display())
        })
    }

    /// Restores the node's disk after `cut_power` or `fail_io`, by remounting both file systems. No file may be open on
    /// them.
    pub(super) async fn restore(&self, node: u32) -> anyhow::Result<()> {
        run_command("umount", &[self.mount_point(node).as_ref()]).await?;
        run_command("umount", &[self.backing_mount_point(node).as_ref()]).await?;
        mount(&self.backing_image(node), &self.backing_mount_point(node)).await?;
        mount(&self.image(node), &self.mount_point(node)).await
    }

    /// Fills the node's file system with a filler file; returns that file's size in bytes.
    pub(super) fn fill(&self, node: u32) -> anyhow::Result<u64> {
        let path = self.mount_point(node).join("filler");
        let file = File::create(&path)?;
        self.fillers.borrow_mut().insert(node, path);

        let mut allocated = 0;
        // Large chunks first, as long as they fit.
        for chunk in [64 << 20, 1 << 20, 4_096] {
            while sys::allocate(&file, allocated, chunk).is_ok() {
                allocated += chunk;
            }
        }
        Ok(allocated)
    }

    /// Removes the filler file.
    pub(super) fn remove_filler(&self, node: u32) -> anyhow::Result<()> {
        match self.fillers.borrow_mut().remove(&node) {
            Some(path) => Ok(std::fs::remove_file(path)?),
            None => Ok(()),
        }
    }
}

impl Drop for Disks {
    /// Unmounts all file systems, even with files open on them.
    fn drop(&mut self) {
        for node in 1..=u32::from(self.nodes) {
            for mount_point in [self.mount_point(node), self.backing_mount_point(node)] {
                if self.ensure_mount_point(&mount_point).is_ok() {
                    let _ = std::process::Command::new("umount").arg("-l").arg(mount_point).output();
                }
            }
        }
    }
}

async fn mount(image: &Path, mount_point: &Path) -> anyhow::Result<()> {
    run_command("mount", &["-o".as_ref(), "loop".as_ref(), image.as_ref(), mount_point.as_ref()]).await
}

#[cfg(target_os = "linux")]
mod sys {
    use rustix::ioctl::{Getter, Opcode, Setter, ioctl};
    use std::{fs::File, io, path::PathBuf};

    /// `_IOR('X', 125, u32)`: after this ioctl nothing reaches the device, and every call on the file system fails.
    const EXT4_IOC_SHUTDOWN: Opcode = 0x8004_587d;
    /// Shutdown flag that skips flushing the journal, so that unsynced data is lost.
    const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;
    const LOOP_SET_STATUS64: Opcode = 0x4c04;
    const LOOP_GET_STATUS64: Opcode = 0x4c05;
    /// Index in [`LoopInfo`] of the device's size limit in bytes.
    const SIZE_LIMIT_INDEX: usize = 4;

    /// `struct loop_info64`, 232 bytes.
    type LoopInfo = [u64; 29];

    #[allow(unsafe_code, reason = "only this ioctl discards unsynced data on a real file system")]
    pub(super) fn shut_down_file_system(mount_point: &File) -> io::Result<()> {
        // SAFETY: EXT4_IOC_SHUTDOWN reads one u32; XFS and F2FS use the same opcode for the same purpose.
        Ok(unsafe { ioctl(mount_point, Setter::<EXT4_IOC_SHUTDOWN, u32>::new(EXT4_GOING_FLAGS_NOLOGFLUSH)) }?)
    }

    #[allow(unsafe_code, reason = "without device-mapper, only this ioctl makes a device fail below its page cache")]
    pub(super) fn shrink_loop_device(device: &File) -> io::Result<()> {
        // SAFETY: both opcodes are those of loop devices, which write and read one `struct loop_info64`; other devices
        // reject them.
        unsafe {
            let mut info: LoopInfo = ioctl(device, Getter::<LOOP_GET_STATUS64, LoopInfo>::new())?;
            // Limit the device to a single sector, so that all I/O beyond it fails.
            info[SIZE_LIMIT_INDEX] = 512;
            Ok(ioctl(device, Setter::<LOOP_SET_STATUS64, LoopInfo>::new(info))?)
        }
    }

    /// Returns the target of a block device's link in sysfs. Its last component is the device's name.
    pub(super) fn block_device_link(device: u64) -> io::Result<PathBuf> {
        std::fs::read_link(format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))
    }

    pub(super) fn allocate(file: &File, offset: u64, len: u64) -> io::Result<()> {
        Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), offset, len)?)
    }
}

#[cfg(not(target_os = "linux"))]
mod sys {
    use std::{fs::File, io, path::PathBuf};

    fn unsupported<T>() -> io::Result<T> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "disk faults require Linux"))
    }

    pub(super) fn shut_down_file_system(_mount_point: &File) -> io::Result<()> {
        unsupported()
    }

    pub(super) fn shrink_loop_device(_device: &File) -> io::Result<()> {
        unsupported()
    }

    pub(super) fn block_device_link(_device: u64) -> io::Result<PathBuf> {
        unsupported()
    }

    pub(super) fn allocate(_file: &File, _offset: u64, _len: u64) -> io::Result<()> {
        unsupported()
    }
}

async fn run_command(program: &str, args: &[&std::ffi::OsStr]) -> anyhow::Result<()> {
    let output = Command::new(program).args(args).output().await.with_context(|| format!("failed to run {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{program} {args:?} failed: {}", stderr.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_fault_injector_rejects_directory_that_is_not_a_mount_point() {
        let dir = tempfile::tempdir().unwrap();
        let disks = Disks { dir: dir.path().to_owned(), nodes: 1, fillers: std::cell::RefCell::default() };
        for mount_point in [disks.mount_point(1), disks.backing_mount_point(1)] {
            std::fs::create_dir(&mount_point).unwrap();
            // The guard of `cut_power` and `fail_io`, called directly, so that this test can do no harm.
            assert!(
                disks.ensure_mount_point(&mount_point).unwrap_err().to_string().starts_with("nothing is mounted on")
            );
        }
    }
}
