//! Disk probe: measures an append and `fdatasync` without a broker, as the baseline that benchmark results are compared
//! with.

use crate::clock;
use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use std::{
    io::Write,
    path::{Path, PathBuf},
};

/// The raw disk's append latency.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct DiskLatency {
    /// Directory in which the probe ran; absent in the results of other brokers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) directory: Option<PathBuf>,
    /// Median latency of one append and its `fdatasync`, in milliseconds.
    pub(super) p50_ms: f64,
    /// The 99th percentile of that latency, in milliseconds.
    pub(super) p99_ms: f64,
}

/// Appends per probe.
const ROUNDS: usize = 300;
/// Size of the probe file in bytes. It is zero-filled first so that, as in the write-ahead log, writes allocate no new
/// blocks.
const FILE_BYTES: usize = 4 << 20;

/// Measures the latency of writing and syncing `size` bytes, `ROUNDS` times, in a temporary file in `directory`.
pub(super) fn run(directory: &Path, size: usize) -> anyhow::Result<DiskLatency> {
    let path = directory.join(".highwater-probe");
    let result = measure_sync_latency(&path, size).with_context(|| format!("failed to write {}", path.display()));
    let _ = std::fs::remove_file(&path);
    let (p50_ms, p99_ms) = result?;
    Ok(DiskLatency { directory: directory.canonicalize().ok(), p50_ms, p99_ms })
}

fn measure_sync_latency(path: &Path, size: usize) -> std::io::Result<(f64, f64)> {
    use std::os::unix::fs::FileExt;
    let mut file = std::fs::File::create(path)?;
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
