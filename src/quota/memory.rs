//! The limit on a node's replicas, derived from its memory.

use crate::{config::Config, limits};
use std::{fs, path::Path};

/// Returns the maximum number of replicas that this node may host: the configured number, or else as many as fit into
/// the cgroup's or machine's memory.
pub fn replicas_max(config: &Config) -> u32 {
    match config.topics.replicas_max {
        0 => replicas_max_for_memory(config, memory_bytes(Path::new("/"))),
        configured => configured,
    }
}

fn replicas_max_for_memory(config: &Config, memory: Option<u64>) -> u32 {
    let log = &config.log;
    let pools = &config.pools;
    let reserved = [log.cache_bytes, log.tail_bytes, pools.produce_bytes, pools.response_bytes, pools.control_bytes];
    let fitting = memory.map(|memory| memory.saturating_sub(reserved.iter().sum()) / u64::from(limits::REPLICA_BYTES));
    let replicas = fitting.map_or(limits::REPLICAS_PER_NODE_MAX, |fitting| u32::try_from(fitting).unwrap_or(u32::MAX));
    replicas.clamp(limits::REPLICAS_PER_NODE_MIN, limits::REPLICAS_PER_NODE_MAX)
}

/// Returns the minimum of the machine's memory and the limits of this process's control group (version 2) and its
/// parents.
fn memory_bytes(root: &Path) -> Option<u64> {
    let cgroups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let own_cgroup = Path::new(cgroups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default());
    let read_limit = |group: &Path| fs::read_to_string(root.join("sys/fs/cgroup").join(group).join("memory.max"));
    let limits = own_cgroup.ancestors().filter_map(|group| read_limit(group).ok()?.trim().parse().ok());

    let machine_bytes = fs::read_to_string(root.join("proc/meminfo")).ok().and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
    });
    limits.chain(machine_bytes).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maximum_number_of_replicas_per_node_scales_with_its_memory() {
        let mut config = Config::default();
        let limit_for_gib = |gib: u64| replicas_max_for_memory(&config, Some(gib << 30));
        assert_eq!(
            (limit_for_gib(1), limit_for_gib(2), limit_for_gib(1_000)),
            (425, 1_192, limits::REPLICAS_PER_NODE_MAX)
        );
        assert_eq!(replicas_max_for_memory(&config, Some(0)), limits::REPLICAS_PER_NODE_MIN);
        assert_eq!(replicas_max_for_memory(&config, None), limits::REPLICAS_PER_NODE_MAX);
        assert!(memory_bytes(Path::new("/")).is_none_or(|bytes| bytes > 1 << 26));
        config.topics.replicas_max = 7;
        assert_eq!(replicas_max(&config), 7);
    }

    #[test]
    fn detected_memory_limit_is_the_lowest_among_process_cgroup_and_its_ancestors() {
        let memory = |files: &[(&str, &str)]| {
            let root = tempfile::tempdir().unwrap();
            for (file, text) in files.iter().chain([&("proc/meminfo", "MemTotal:   8 kB\n")]) {
                fs::create_dir_all(root.path().join(file).parent().unwrap()).unwrap();
                fs::write(root.path().join(file), text).unwrap();
            }
            memory_bytes(root.path())
        };

        let unit = ("proc/self/cgroup", "0::/system.slice/highwater.service\n");
        let own_limit = |limit| ("sys/fs/cgroup/system.slice/highwater.service/memory.max", limit);
        assert_eq!(memory(&[unit, own_limit("max\n")]), Some(8_192));
        assert_eq!(memory(&[unit, own_limit("500\n")]), Some(500));
        assert_eq!(memory(&[unit, own_limit("500\n"), ("sys/fs/cgroup/system.slice/memory.max", "400\n")]), Some(400));
        assert_eq!(memory(&[("proc/self/cgroup", "0::/\n"), ("sys/fs/cgroup/memory.max", "300\n")]), Some(300));
    }
}
