//! The limit on a node's replicas, derived from its memory.

use crate::{config::Config, limits};
use std::fs;

/// Returns the most replicas that this node may host: the configured number, or else as many as fit into the cgroup's or machine's memory.
pub fn replicas_max(config: &Config) -> u32 {
    match config.topics.replicas_max {
        0 => by_memory(config, memory_bytes()),
        said => said,
    }
}

fn by_memory(config: &Config, memory: Option<u64>) -> u32 {
    let (log, pools) = (&config.log, &config.pools);
    let taken = [log.cache_bytes, log.tail_bytes, pools.produce_bytes, pools.response_bytes, pools.control_bytes];
    let left = memory.map(|memory| memory.saturating_sub(taken.iter().sum()) / u64::from(limits::REPLICA_BYTES));
    let replicas = left.map_or(limits::REPLICAS_PER_NODE_MAX, |left| u32::try_from(left).unwrap_or(u32::MAX));
    replicas.clamp(limits::REPLICAS_PER_NODE_MIN, limits::REPLICAS_PER_NODE_MAX)
}

/// Returns the smaller of the cgroup's memory limit and the machine's total memory, in bytes.
fn memory_bytes() -> Option<u64> {
    let group = fs::read_to_string("/sys/fs/cgroup/memory.max").ok().and_then(|text| text.trim().parse().ok());
    let machine = fs::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
    });
    group.into_iter().chain(machine).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_machine_takes_fewer_replicas() {
        let mut config = Config::default();
        let of = |gib: u64| by_memory(&config, Some(gib << 30));
        assert_eq!((of(1), of(2), of(1_000)), (425, 1_192, limits::REPLICAS_PER_NODE_MAX));
        assert_eq!(by_memory(&config, Some(0)), limits::REPLICAS_PER_NODE_MIN);
        assert_eq!(by_memory(&config, None), limits::REPLICAS_PER_NODE_MAX);
        assert!(memory_bytes().is_none_or(|bytes| bytes > 1 << 26));
        config.topics.replicas_max = 7;
        assert_eq!(replicas_max(&config), 7);
    }
}
