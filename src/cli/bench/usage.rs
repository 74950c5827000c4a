//! CPU and memory usage of a local cluster's processes. Only on Linux, and only if the cluster file has
//! the process ids (`dev.toml` does).

use crate::ClusterFile;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Ticks per second of the times in `/proc/<pid>/stat` (`USER_HZ`); it does not depend on the kernel's own tick rate.
const TICKS_PER_SECOND: f64 = 100.0;

/// Sample of resource usage: the CPU time of all nodes and this process together, and the nodes' highest memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResourceUsage {
    pub(super) cpu_s: f64,
    /// Highest resident memory of any node, in megabytes.
    pub(super) node_rss_mb: f64,
}

impl ResourceUsage {
    /// Samples the current usage; `None` if it is unavailable.
    pub(super) fn sample(cluster: &ClusterFile) -> Option<Self> {
        let nodes = NodeUsage::sample_all(cluster)?;
        let cpu_s = read_cpu_s(Path::new("/proc/self"))? + nodes.iter().map(|node| node.cpu_s).sum::<f64>();
        let node_rss_mb = nodes.iter().map(|node| node.rss_mb).fold(0.0, f64::max);
        Some(Self { cpu_s, node_rss_mb })
    }
}

/// Sample of one node's resource usage.
pub(super) struct NodeUsage {
    /// CPU time since the node started, in seconds.
    pub(super) cpu_s: f64,
    /// Resident memory, in megabytes.
    pub(super) rss_mb: f64,
}

impl NodeUsage {
    /// Samples the current usage of each node; `None` if it is unavailable.
    pub(super) fn sample_all(cluster: &ClusterFile) -> Option<Vec<Self>> {
        let samples = cluster.nodes.iter().map(|node| {
            let process = PathBuf::from(format!("/proc/{}", node.pid?));
            Some(Self { cpu_s: read_cpu_s(&process)?, rss_mb: read_rss_mb(&process)? })
        });
        samples.collect::<Option<Vec<_>>>().filter(|samples| !samples.is_empty())
    }
}

fn read_cpu_s(process: &Path) -> Option<f64> {
    parse_cpu_s(&fs::read_to_string(process.join("stat")).ok()?)
}

/// Parses user and system time, fields 14 and 15 of proc_pid_stat(5). Field 2 may hold spaces and parentheses.
fn parse_cpu_s(stat: &str) -> Option<f64> {
    let (_, after_name) = stat.rsplit_once(") ")?;
    let mut times = after_name.split(' ').skip(11).map(str::parse::<f64>);
    let user = times.next()?.ok()?;
    let system = times.next()?.ok()?;
    Some((user + system) / TICKS_PER_SECOND)
}

fn read_rss_mb(process: &Path) -> Option<f64> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: f64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib * 1024.0 / 1e6)
}

/// Size of the running executable, in megabytes.
pub(super) fn executable_size_mb() -> Option<f64> {
    let file = fs::metadata(std::env::current_exe().ok()?).ok()?;
    Some(file.len() as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_from_proc_stat_even_if_process_name_has_spaces_and_parentheses() {
        let stat = "17 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 250 150 0 0 20 0 1 0 5";
        assert_eq!(parse_cpu_s(stat), Some(4.0));
        assert_eq!(parse_cpu_s("17 (a) S 1 2"), None);
    }
}
