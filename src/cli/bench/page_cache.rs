//! Cold reads: evicts the nodes' files from the page cache, so that reads come from the disk. Only for clusters of
//! `highwater dev`, whose data directories are known and local.

use crate::ClusterFile;
use anyhow::Context as _;
use std::{
    fs::{self, File},
    path::Path,
};

/// Evicts all files of the nodes' data directories from the page cache. Files are synced first, since only clean pages
/// can be evicted.
pub(super) fn evict_cluster_files(cluster: &ClusterFile) -> anyhow::Result<()> {
    anyhow::ensure!(
        cluster.from_dev,
        "--cold requires a `highwater dev` cluster; for other clusters, omit --cold and empty the page cache \
         yourself, for example by rebooting the nodes' machines"
    );
    for node in &cluster.nodes {
        let data_dir = super::data_dir(node)?;
        evict_directory(&data_dir).with_context(|| format!("failed to read {}", data_dir.display()))?;
    }
    Ok(())
}

fn evict_directory(directory: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            evict_directory(&entry.path())?;
            continue;
        }
        // A file that was deleted meanwhile needs no eviction.
        let Ok(file) = File::open(entry.path()) else { continue };
        file.sync_all()?;
        evict_file(&file)?;
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn evict_file(file: &File) -> std::io::Result<()> {
    Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?)
}

#[cfg(not(target_os = "linux"))]
fn evict_file(_: &File) -> std::io::Result<()> {
    Err(std::io::Error::other("--cold is supported only on Linux"))
}
