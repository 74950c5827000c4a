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
    os::{fd::AsFd, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
};
use tokio::process::Command;

/// Size of a node's file system in bytes; the image is sparse.
const SIZE: u64 = 2 << 30;
/// Size in bytes of the medium: the lower file system, which holds the image of the node's.
const MEDIUM_SIZE: u64 = SIZE + SIZE / 4;
/// The ioctl `EXT4_IOC_SHUTDOWN`, `_IOR('X', 125, u32)`: after it nothing reaches the device, and every call on the
/// file system fails.
const SHUTDOWN: rustix::ioctl::Opcode = 0x8004_587d;
/// Shutdown flag that skips flushing the journal, so that unsynced data is lost.
const WITHOUT_LOG: u32 = 2;
/// The ioctls `LOOP_GET_STATUS64` and `LOOP_SET_STATUS64`, which read and write a loop device's settings.
const LOOP_STATUS: (rustix::ioctl::Opcode, rustix::ioctl::Opcode) = (0x4c05, 0x4c04);
/// `struct loop_info64`, 232 bytes; the word at index [`SHOWN`] is the device's size limit in bytes.
type Loop = [u64; 29];
const SHOWN: usize = 4;

/// File systems of one cluster, each mounted in a folder of its own.
pub(super) struct Disks {
    folder: PathBuf,
    nodes: u16,
    fillers: std::cell::RefCell<BTreeMap<u32, PathBuf>>,
}

impl Disks {
    pub(super) async fn make(folder: &Path, nodes: u16) -> anyhow::Result<Self> {
        let disks = Self { folder: folder.to_owned(), nodes, fillers: std::cell::RefCell::default() };
        for node in 1..=u32::from(nodes) {
            for (image, at, size) in
                [(disks.medium_image(node), disks.medium(node), MEDIUM_SIZE), (disks.image(node), disks.at(node), SIZE)]
            {
                File::create(&image)?.set_len(size)?;
                run("mkfs.ext4", &["-q".as_ref(), "-F".as_ref(), image.as_ref()]).await?;
                std::fs::create_dir_all(&at)?;
                mount(&image, &at).await?;
            }
        }
        Ok(disks)
    }

    /// Returns the mount point of the node's file system.
    pub(super) fn at(&self, node: u32) -> PathBuf {
        self.folder.join(format!("disk-{node}"))
    }

    fn image(&self, node: u32) -> PathBuf {
        self.medium(node).join("disk.ext4")
    }

    fn medium(&self, node: u32) -> PathBuf {
        self.folder.join(format!("medium-{node}"))
    }

    fn medium_image(&self, node: u32) -> PathBuf {
        self.folder.join(format!("medium-{node}.ext4"))
    }

    /// Cuts the power: nothing more is written, not even the journal, and the disk's cache is lost.
    pub(super) fn cut(&self, node: u32) -> anyhow::Result<()> {
        for at in [self.at(node), self.medium(node)] {
            self.is_own(&at)?;
            let cut = File::open(&at).and_then(|folder| Ok(shutdown(folder.as_fd())?));
            cut.with_context(|| format!("could not cut the power of {}", at.display()))?;
        }
        Ok(())
    }

    /// Checks that a folder is a mount point. Otherwise a fault would take down the machine's own file system with all
    /// its programs.
    fn is_own(&self, at: &Path) -> anyhow::Result<()> {
        let device = |path: &Path| std::fs::metadata(path).map(|found| found.dev());
        let own = device(at)? != device(&self.folder)?;
        anyhow::ensure!(own, "nothing is mounted on {}: what lies below it is not touched", at.display());
        Ok(())
    }

    /// Makes the medium fail all I/O. Writes still succeed, into the disk's cache; the first call to fail is
    /// `fdatasync`, with `EIO`, and the unwritten data is lost, as on a dying disk.
    pub(super) fn fail(&self, node: u32) -> anyhow::Result<()> {
        self.is_own(&self.medium(node))?;
        let device = std::fs::metadata(self.medium(node))?.dev();
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let name = std::fs::read_link(format!("/sys/dev/block/{major}:{minor}"))?;
        let name = name.file_name().context("a mounted disk is a device")?;
        let device = File::options().read(true).write(true).open(Path::new("/dev").join(name))?;
        shrink(device.as_fd())
            .with_context(|| format!("could not shrink the device of {}", self.medium(node).display()))
    }

    /// Brings the node's disk back after `cut` or `fail`, by remounting both file systems. No file may be open on them.
    pub(super) async fn restore(&self, node: u32) -> anyhow::Result<()> {
        run("umount", &[self.at(node).as_ref()]).await?;
        run("umount", &[self.medium(node).as_ref()]).await?;
        mount(&self.medium_image(node), &self.medium(node)).await?;
        mount(&self.image(node), &self.at(node)).await
    }

    /// Fills the node's file system with a filler file; returns that file's size in bytes.
    pub(super) fn fill(&self, node: u32) -> anyhow::Result<u64> {
        let path = self.at(node).join("filler");
        let file = File::create(&path)?;
        self.fillers.borrow_mut().insert(node, path);
        let mut taken = 0;
        // Large pieces first, as long as they fit.
        for piece in [64 << 20, 1 << 20, 4_096] {
            while rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), taken, piece).is_ok() {
                taken += piece;
            }
        }
        Ok(taken)
    }

    pub(super) fn is_full(&self, node: u32) -> bool {
        self.fillers.borrow().contains_key(&node)
    }

    /// Removes the filler file.
    pub(super) fn empty(&self, node: u32) -> anyhow::Result<()> {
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
            for at in [self.at(node), self.medium(node)] {
                if self.is_own(&at).is_ok() {
                    let _ = std::process::Command::new("umount").arg("-l").arg(at).output();
                }
            }
        }
    }
}

async fn mount(image: &Path, at: &Path) -> anyhow::Result<()> {
    run("mount", &["-o".as_ref(), "loop".as_ref(), image.as_ref(), at.as_ref()]).await
}

#[allow(unsafe_code, reason = "the only way to lose what was not synced on a real file system")]
fn shutdown(folder: impl AsFd) -> rustix::io::Result<()> {
    // SAFETY: the opcode is that of EXT4_IOC_SHUTDOWN, which reads one u32; XFS and F2FS use the same opcode for the
    // same purpose.
    unsafe { rustix::ioctl::ioctl(folder, rustix::ioctl::Setter::<SHUTDOWN, u32>::new(WITHOUT_LOG)) }
}

#[allow(unsafe_code, reason = "the only way to a device that fails behind its page cache, without device-mapper")]
fn shrink(device: impl AsFd) -> rustix::io::Result<()> {
    // SAFETY: both opcodes are those of loop devices, which write and read one `struct loop_info64`; other devices
    // refuse them.
    unsafe {
        let mut status: Loop = rustix::ioctl::ioctl(&device, rustix::ioctl::Getter::<{ LOOP_STATUS.0 }, Loop>::new())?;
        // Limit the device to a single sector, so that all I/O beyond it fails.
        status[SHOWN] = 512;
        rustix::ioctl::ioctl(&device, rustix::ioctl::Setter::<{ LOOP_STATUS.1 }, Loop>::new(status))
    }
}

async fn run(program: &str, words: &[&std::ffi::OsStr]) -> anyhow::Result<()> {
    let output =
        Command::new(program).args(words).output().await.with_context(|| format!("could not run {program}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{program} {words:?}: {}", said.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_without_a_disk_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let disks = Disks { folder: dir.path().to_owned(), nodes: 1, fillers: std::cell::RefCell::default() };
        for at in [disks.at(1), disks.medium(1)] {
            std::fs::create_dir(&at).unwrap();
            // The guard of `cut` and `fail`: called here alone, so that this test can do no harm.
            assert!(disks.is_own(&at).unwrap_err().to_string().starts_with("nothing is mounted on"));
        }
    }
}
