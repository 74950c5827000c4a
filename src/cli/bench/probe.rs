//! Disk probes: measure the latency of a sync and the write rate without a broker, as the baselines that benchmark
//! results are compared with.

use anyhow::Context as _;
use highwater_protocol::clock;
use serde::{Deserialize, Serialize};
use std::{
    io::Write,
    path::{Path, PathBuf},
};

/// The raw disk's append latency.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DiskLatency {
    /// Directory in which the probe ran; absent in the results of other brokers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) directory: Option<PathBuf>,
    /// Median latency of one append and its `fdatasync`, in milliseconds.
    pub(crate) p50_ms: f64,
    /// The 99th percentile of that latency, in milliseconds.
    pub(crate) p99_ms: f64,
}

/// Appends per probe.
const ROUNDS: usize = 300;
/// Size of the probe file in bytes. It is zero-filled first so that, as in the write-ahead log, writes allocate no new
/// blocks.
const FILE_BYTES: usize = 4 << 20;

/// Measures the latency of writing and syncing `size` bytes, `ROUNDS` times, in a temporary file in `directory`.
pub(crate) fn run(directory: &Path, size: usize) -> anyhow::Result<DiskLatency> {
    let path = directory.join(".highwater-probe");
    let result = measure_sync_latency(&path, size).with_context(|| format!("failed to write {}", path.display()));
    let (p50_ms, p99_ms) = result?;
    Ok(DiskLatency { directory: directory.canonicalize().ok(), p50_ms, p99_ms })
}

/// Measures the sequential write rate in MB/s: writes `megabytes` to a temporary file in `directory`, and syncs once.
pub(super) fn measure_write_rate(directory: &Path, megabytes: u64) -> anyhow::Result<f64> {
    let path = directory.join(".highwater-probe");
    let write = || {
        let mut file = std::fs::File::create(&path)?;
        // The file is gone however the process ends.
        std::fs::remove_file(&path)?;

        let block = vec![0xa5; 1 << 20];
        let blocks = (megabytes * 1_000_000).div_ceil(block.len() as u64);
        let start = clock::now();
        (0..blocks).try_for_each(|_| file.write_all(&block))?;
        file.sync_data()?;
        std::io::Result::Ok((blocks * block.len() as u64) as f64 / 1e6 / start.elapsed().as_secs_f64())
    };
    write().with_context(|| format!("failed to write {}", path.display()))
}

fn measure_sync_latency(path: &Path, size: usize) -> std::io::Result<(f64, f64)> {
    use std::os::unix::fs::FileExt;
    let mut file = std::fs::File::create(path)?;
    // The file is gone however the process ends.
    let _ = std::fs::remove_file(path);
    file.write_all(&vec![0; FILE_BYTES.max(size * 2)])?;
    file.sync_all()?;

    let block = vec![0xa5; size];
    let mut latencies_ms = Vec::with_capacity(ROUNDS);
    let mut position = 0;
    for _ in 0..ROUNDS {
        if position + size > FILE_BYTES.max(size * 2) {
            position = 0;
        }
        let start = clock::now();
        file.write_all_at(&block, position as u64)?;
        file.sync_data()?;
        latencies_ms.push(start.elapsed().as_secs_f64() * 1e3);
        position += size;
    }

    latencies_ms.sort_by(f64::total_cmp);
    Ok((latencies_ms[ROUNDS / 2], latencies_ms[ROUNDS * 99 / 100]))
}
