//! Limits that follow from a node's memory: the default sizes of its caches and pools, and the number of its replicas.

use crate::config::{Config, Pools, Protocol};
use highwater_protocol::limits;
use std::{fs, path::Path};

/// Size in bytes below which no cache or pool is reduced: the config requires room for several batches.
pub const SIZE_BYTES_MIN: u64 = 4 * limits::BATCH_BYTES_MAX as u64;

/// Reduces the caches and pools that have their default size, so that they fit into the cgroup's or machine's memory.
/// Logs a warning if the node still needs more than that.
pub fn fit_to_memory(config: &mut Config) {
    let Some(memory) = memory_limit() else { return };
    let before = total_size(config);
    let fits = fit(config, memory);

    let memory_mib = memory >> 20;
    let caches_and_pools_mib = total_size(config) >> 20;
    if !fits {
        tracing::warn!(
            memory_mib,
            caches_and_pools_mib,
            other_mib = limits::NODE_BASE_BYTES >> 20,
            "the node may exceed its memory limit; raise it, or lower log.cache_bytes, log.tail_bytes and [pools]"
        );
    } else if total_size(config) < before {
        tracing::info!(
            memory_mib,
            caches_and_pools_mib,
            "reduced the default caches and pools to fit the memory limit"
        );
    }
}

/// Returns the memory of the cgroup or machine, and the least that a node without replicas needs in it, in bytes.
pub fn memory_available_and_needed(config: &Config) -> Option<(u64, u64)> {
    let memory = memory_limit()?;
    let mut fitted = config.clone();
    fit(&mut fitted, memory);
    Some((memory, total_size(&fitted).saturating_add(limits::NODE_BASE_BYTES)))
}

/// Returns the memory of the cgroup or machine, in bytes.
pub(crate) fn memory_limit() -> Option<u64> {
    memory_bytes(Path::new("/"))
}

/// Scales the sizes that equal their default by a common factor. Returns whether the node then fits into `memory`.
fn fit(config: &mut Config, memory: u64) -> bool {
    let defaults = sizes(&mut Config::default()).map(|size| *size);
    let is_scalable: Vec<_> = sizes(config).into_iter().zip(defaults).map(|(size, default)| *size == default).collect();

    let mut explicit = config.clone();
    sizes(&mut explicit).into_iter().zip(&is_scalable).filter(|(_, scales)| **scales).for_each(|(size, _)| *size = 0);
    let explicit_bytes = total_size(&explicit);

    // The other half is for replicas, connections and the allocator's overhead.
    let budget = memory.saturating_sub(limits::NODE_BASE_BYTES) / 2;
    let available = budget.saturating_sub(explicit_bytes);
    let wanted = total_size(config) - explicit_bytes;
    if available < wanted {
        for (size, _) in sizes(config).into_iter().zip(is_scalable).filter(|(_, scales)| *scales) {
            *size = (*size * available / wanted).max(SIZE_BYTES_MIN);
        }
    }

    if config.retention.compaction_bytes == limits::COMPACTION_BYTES_DEFAULT {
        config.retention.compaction_bytes = (memory / 8).clamp(SIZE_BYTES_MIN, limits::COMPACTION_BYTES_DEFAULT);
    }

    let default_archive = crate::config::Archive::default();
    if config.archive.url.is_some() && config.archive.cache_bytes == default_archive.cache_bytes {
        config.archive.cache_bytes = (memory / 16).clamp(2 * SIZE_BYTES_MIN, default_archive.cache_bytes);
    }
    if config.archive.url.is_some() && config.archive.object_bytes == default_archive.object_bytes {
        config.archive.object_bytes = (memory / 64).clamp(SIZE_BYTES_MIN, default_archive.object_bytes);
    }

    total_size(config).saturating_add(limits::NODE_BASE_BYTES) <= memory
}

fn sizes(Config { log, pools, .. }: &mut Config) -> [&mut u64; 5] {
    [
        &mut log.cache_bytes,
        &mut log.tail_bytes,
        &mut pools.produce_bytes,
        &mut pools.response_bytes,
        &mut pools.control_bytes,
    ]
}

fn total_size(config: &Config) -> u64 {
    let configured = sizes(&mut config.clone()).map(|size| *size);

    // The RocketMQ gateway's pools for produce, control, responses, waiting responses, read-ahead and logins.
    let Pools { produce_bytes, control_bytes, response_bytes, .. } = config.pools;
    let rocketmq = [produce_bytes, control_bytes, response_bytes, response_bytes, response_bytes, 0];
    let mut protocols = config.listeners.0.iter().map(|listener| listener.protocol());
    let has_rocketmq = protocols.any(|protocol| matches!(protocol, Protocol::Rocketmq | Protocol::RocketmqGrpc));
    let rocketmq = rocketmq.into_iter().filter(|_| has_rocketmq).map(routed_pool_bytes);

    // The AMQP gateway's pools for produce, responses and held messages.
    let has_amqp = config.listeners.0.iter().any(|listener| listener.protocol() == Protocol::Amqp);
    let amqp = [produce_bytes, response_bytes, produce_bytes].into_iter().filter(|_| has_amqp).map(routed_pool_bytes);

    configured.into_iter().chain(rocketmq).chain(amqp).fold(0, u64::saturating_add)
}

/// Returns the size of a pool of the RocketMQ or AMQP gateway, given that of its counterpart in `[pools]`.
pub fn routed_pool_bytes(configured_bytes: u64) -> u64 {
    (configured_bytes / 2).max(SIZE_BYTES_MIN)
}

/// Returns the size of the work queues' cache of records, in bytes. It shrinks with the log's cache.
pub fn queue_cache_bytes(config: &Config) -> usize {
    let bytes = usize::try_from(config.log.cache_bytes / 8).unwrap_or(usize::MAX);
    bytes.min(limits::QUEUE_CACHE_BYTES_MAX)
}

/// Returns the size of the pool for dead letters and due records, in bytes. It shrinks with the produce pool.
pub fn forwarding_bytes(config: &Config) -> u64 {
    (config.pools.produce_bytes / 4 * 3).min(limits::FORWARDING_BYTES_MAX)
}

/// Returns the maximum number of replicas that this node may host: the configured number, or else as many as fit into
/// the cgroup's or machine's memory.
pub fn replicas_max(config: &Config) -> u32 {
    match config.topics.replicas_max {
        0 => replicas_max_for_memory(config, memory_limit()),
        configured => configured,
    }
}

/// A quarter of the memory is kept for loaded replicas.
fn replicas_max_for_memory(config: &Config, memory: Option<u64>) -> u32 {
    let spare = memory.map(|memory| memory.saturating_sub(total_size(config)));
    let fitting = spare.map(|spare| spare / 4 * 3 / u64::from(limits::IDLE_REPLICA_BYTES));
    let replicas =
        fitting.map_or(limits::REPLICAS_PER_NODE_DEFAULT, |fitting| u32::try_from(fitting).unwrap_or(u32::MAX));
    replicas.clamp(limits::REPLICAS_PER_NODE_MIN, limits::REPLICAS_PER_NODE_DEFAULT)
}

/// The memory that a node has for its replicas.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaMemory {
    /// `topics.loaded_replicas_max`.
    configured: u32,
    /// The memory beside caches and pools, if known.
    spare_bytes: Option<u64>,
}

impl ReplicaMemory {
    /// Derives the memory for replicas from the machine's memory and the config. A simulation has no limit.
    pub fn new(config: &Config, env: &crate::runtime::Env) -> Self {
        let memory = if env.is_simulated() { None } else { memory_limit() };
        let spare_bytes = memory.map(|memory| memory.saturating_sub(total_size(config)));
        Self { configured: config.topics.loaded_replicas_max, spare_bytes }
    }

    /// Returns how many replicas may be loaded on a node that hosts `hosted`.
    pub fn loaded_max(self, hosted: usize) -> usize {
        let idle_bytes = (hosted as u64).saturating_mul(limits::IDLE_REPLICA_BYTES.into());
        let fitting =
            self.spare_bytes.unwrap_or(u64::MAX).saturating_sub(idle_bytes) / u64::from(limits::REPLICA_BYTES);
        let replicas = match self.configured {
            0 => fitting.clamp(limits::REPLICAS_PER_NODE_MIN.into(), limits::LOADED_REPLICAS_MAX.into()),
            configured => configured.into(),
        };
        usize::try_from(replicas).unwrap_or(usize::MAX)
    }
}

/// Returns the minimum of the machine's memory and the limits of this process's control group and its parents, in
/// versions 1 and 2 of control groups.
fn memory_bytes(root: &Path) -> Option<u64> {
    let cgroups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    // A line has the form `ID:CONTROLLERS:/PATH`; version 2 lists no controllers.
    let own_cgroup = |controller: &str| {
        let mut entries = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
        let found = entries.find(|(controllers, _)| controllers.split(',').any(|listed| listed == controller));
        Path::new(found.map_or("", |(_, path)| path))
    };
    let limit_files =
        [("", "memory.max"), ("memory", "memory.limit_in_bytes")].into_iter().flat_map(|(controller, file)| {
            let mount = root.join("sys/fs/cgroup").join(controller);
            own_cgroup(controller).ancestors().map(move |group| mount.join(group).join(file))
        });
    let limits = limit_files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok());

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
        let limit_for_mib = |mib: u64| replicas_max_for_memory(&config, Some(mib << 20));
        assert_eq!(
            (limit_for_mib(512), limit_for_mib(1_024), limit_for_mib(1_000_000)),
            (1_223, limits::REPLICAS_PER_NODE_DEFAULT, limits::REPLICAS_PER_NODE_DEFAULT)
        );
        assert_eq!(replicas_max_for_memory(&config, Some(0)), limits::REPLICAS_PER_NODE_MIN);
        assert_eq!(replicas_max_for_memory(&config, None), limits::REPLICAS_PER_NODE_DEFAULT);
        assert!(memory_limit().is_none_or(|bytes| bytes > 1 << 26));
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

        // In a container, version 1 mounts the process's own group as the root.
        let version_1 = ("proc/self/cgroup", "5:cpu,cpuacct:/other\n4:memory:/docker/abc\n0::/\n");
        let root_limit = |limit| ("sys/fs/cgroup/memory/memory.limit_in_bytes", limit);
        assert_eq!(memory(&[version_1, root_limit("200\n")]), Some(200));
        let own_limit = ("sys/fs/cgroup/memory/docker/abc/memory.limit_in_bytes", "100\n");
        assert_eq!(memory(&[version_1, root_limit("9223372036854771712\n"), own_limit]), Some(100));
    }

    #[test]
    fn memory_for_work_queues_and_compaction_shrinks_to_the_memory_limit() {
        let fitted_mib = |mib: u64| {
            let mut config = Config::default();
            fit(&mut config, mib << 20);
            (queue_cache_bytes(&config) >> 20, forwarding_bytes(&config) >> 20, config.retention.compaction_bytes >> 20)
        };

        assert_eq!(fitted_mib(1_024), (32, 48, 104));
        assert_eq!(fitted_mib(256), (5, 8, 32));
    }

    #[test]
    fn pools_of_the_rocketmq_gateway_count_against_the_memory_limit_of_a_node_with_its_listener() {
        let fitted_mib = |mib: u64| {
            let mut config = Config::default();
            config.listeners.0.push(crate::config::Listener::with_protocol(Protocol::Rocketmq, ([0; 4], 1).into()));
            assert!(fit(&mut config, mib << 20));
            (config.pools.produce_bytes >> 20, total_size(&config) >> 20)
        };

        assert_eq!([2_048, 1_024, 256].map(fitted_mib), [(64, 592), (49, 460), (6, 72)]);
    }

    #[test]
    fn default_caches_and_pools_shrink_to_the_memory_limit_and_explicit_ones_do_not() {
        let fitted = |mib: u64, cache_bytes: Option<u64>| {
            let mut config = Config::default();
            config.log.cache_bytes = cache_bytes.unwrap_or(config.log.cache_bytes);
            let fits = fit(&mut config, mib << 20);
            assert_eq!(config.problems(), Config::default().problems());
            (sizes(&mut config).map(|size| *size >> 20), fits)
        };

        assert_eq!(fitted(1_024, None), ([256, 64, 64, 64, 8], true));
        assert_eq!(fitted(256, None), ([44, 11, 11, 11, 4], true));
        assert_eq!(fitted(64, None), ([4, 4, 4, 4, 4], false));
        assert_eq!(fitted(1_024, Some(364 << 20)), ([364, 32, 32, 32, 4], true));
        assert_eq!(fitted(256, Some(512 << 20)), ([512, 4, 4, 4, 4], false));
    }
}
