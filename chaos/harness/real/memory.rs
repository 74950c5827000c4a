//! The resident memory of node processes over time, for the HTML report.

use super::cluster::TargetCluster;
use std::{cell::RefCell, collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The resident memory of each process in MiB, by its name and the second of the run. A second in which the process
/// did not run has no value.
#[derive(Debug, Default)]
pub struct MemorySamples(pub(super) BTreeMap<String, Vec<Option<f64>>>);

impl MemorySamples {
    /// Time between two samples of a process: less than a second, so that no second is skipped.
    pub const INTERVAL: Duration = Duration::from_millis(500);

    /// Measures a process, `at` after the start of the run. Returns `false` if it is not running.
    pub fn sample(&mut self, name: &str, pid: u32, at: Duration) -> bool {
        let Some(kib) = resident_kib(pid) else { return false };
        let second = usize::try_from(at.as_secs()).unwrap_or(0);
        let series = self.0.entry(name.to_owned()).or_default();
        series.resize(series.len().max(second + 1), None);
        series[second] = Some(f64::from(kib) / 1_024.0);
        true
    }
}

fn resident_kib(pid: u32) -> Option<u32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok())
}

/// Samples the nodes of a cluster until the future is dropped.
pub(super) async fn watch(target: &TargetCluster, started_at: Instant, samples: &RefCell<MemorySamples>) -> ! {
    let mut nodes = Vec::new();
    loop {
        let sample = |(id, pid): &&(u32, Option<u32>)| {
            pid.is_some_and(|pid| samples.borrow_mut().sample(&format!("node {id}"), pid, started_at.elapsed()))
        };
        // Finding the processes of a running cluster blocks the load for milliseconds, so their ids are kept.
        if nodes.iter().filter(sample).count() < nodes.len().max(1) {
            let found = target.cluster_file().into_iter().flat_map(|file| file.nodes);
            nodes = found.map(|node| (node.id, node.pid)).collect();
        }
        tokio::time::sleep(MemorySamples::INTERVAL).await;
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn memory_samples_have_a_gap_while_the_process_does_not_run() {
        let mut samples = MemorySamples::default();
        for (second, pid) in (0..).zip([std::process::id(), u32::MAX, std::process::id()]) {
            assert_eq!(samples.sample("node 1", pid, Duration::from_secs(second)), pid != u32::MAX);
        }
        assert!(matches!(samples.0["node 1"][..], [Some(1.0..), None, Some(1.0..)]), "{samples:?}");
    }
}
