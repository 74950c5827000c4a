//! The process metrics that Prometheus' client libraries export, under their standard names. They are read at each
//! scrape. Those that come from `/proc` are left out where it does not exist.

use crate::quota::memory_limit;
use highwater_protocol::{api::NodeResources, construct};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter},
};
use rustix::{
    process::{Resource, getrlimit},
    time::{ClockId, clock_gettime},
};
use std::{fmt, fs, path::Path, sync::LazyLock};

/// The unit of times in `/proc`, which Linux keeps fixed for user space (`USER_HZ`).
const TICKS_PER_SECOND: u64 = 100;

/// The start of the process, in seconds since 1970. It is read once, so that setting the clock looks like no restart.
static START_TIME: LazyLock<Option<u64>> = LazyLock::new(|| {
    let boot_time = find_number(&fs::read_to_string("/proc/stat").ok()?, "btime ")?;
    Some(boot_time + parse_start_ticks(&fs::read_to_string("/proc/self/stat").ok()?)? / TICKS_PER_SECOND)
});

/// The limit to which the node has fitted its caches and pools at its start.
static MEMORY_LIMIT: LazyLock<Option<u64>> = LazyLock::new(memory_limit);

#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let help = "User and system CPU time of the process.";
        ConstCounter::new(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9).encode(encoder.encode_descriptor(
            "process_cpu_seconds",
            help,
            None,
            MetricType::Counter,
        )?)?;

        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let bytes = |name| find_number(&status, name).map(|kib| kib * 1_024);
        let open_files = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as u64);
        let gauges = [
            ("process_resident_memory_bytes", "Resident memory of the process.", bytes("VmRSS:")),
            ("process_virtual_memory_bytes", "Virtual memory of the process.", bytes("VmSize:")),
            ("process_threads", "Threads of the process.", find_number(&status, "Threads:")),
            ("process_open_fds", "Open file descriptors.", open_files),
            ("process_max_fds", "Limit of open file descriptors.", getrlimit(Resource::Nofile).current),
            ("process_start_time_seconds", "Start time of the process, in seconds since the Unix epoch.", *START_TIME),
        ];

        for (name, help, value) in gauges {
            let Some(value) = value.and_then(|value| i64::try_from(value).ok()) else { continue };
            encoder.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)?;
        }
        Ok(())
    }
}

/// Measures the memory of the process, and the file system of `data_dir`.
pub(super) fn measure_resources(data_dir: &Path) -> NodeResources {
    let disk = rustix::fs::statvfs(data_dir).ok();
    construct!(NodeResources {
        disk_bytes: disk.as_ref().map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
        disk_free_bytes: disk.as_ref().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
        memory_bytes: resident_bytes(),
        memory_limit_bytes: *MEMORY_LIMIT,
    })
}

/// Returns the resident memory of the process, and the memory of its cgroup or machine, in bytes.
pub fn memory_used_and_limit() -> Option<(u64, u64)> {
    resident_bytes().zip(*MEMORY_LIMIT)
}

fn resident_bytes() -> Option<u64> {
    find_number(&fs::read_to_string("/proc/self/status").ok()?, "VmRSS:").map(|kib| kib * 1_024)
}

/// Finds the number that follows `name` at the start of a line.
fn find_number(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

/// Parses field 22 of `/proc/PID/stat`. Field 2, the program's name in parentheses, may contain any character.
fn parse_start_ticks(stat: &str) -> Option<u64> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(22 - 3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_figures_are_parsed_from_proc_files() {
        let stat = "41 (my (odd) name) S 1 41 41 0 -1 4194560 902 0 0 0 12 7 0 0 20 0 9 0 73519 1187840 311";
        assert_eq!(parse_start_ticks(stat), Some(73_519));
        assert_eq!(find_number("VmHWM:\t  9 kB\nVmRSS:\t  1244 kB\n", "VmRSS:"), Some(1_244));
        assert_eq!(find_number("", "VmRSS:"), None);
    }
}
