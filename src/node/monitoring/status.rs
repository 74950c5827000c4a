//! The content of a node's health and metrics pages.

use super::catch_up::replicas_behind;
use crate::{NodeError, replicas::ReplicaManager};
use futures_util::FutureExt as _;
use highwater_broker::{
    controller::Controller,
    health::{ClusterHealth, count_by_purpose},
    metrics::{Metrics, PeerStateLabel, PoolLabel, ReasonLabel},
    partition::{Role, TailBudget},
    peer::Peers,
    runtime::PeerClient as _,
    runtime::{Phase, PhaseTracker},
};
use highwater_gateway::{Gateway, Health};
use highwater_protocol::{
    advice::Advice as _,
    api::{NodeState, ProblemCause},
    types::TopicName,
};
use highwater_raft::{
    group::{self, RaftHost},
    log::Directory,
    transport::{detector::State, quic::QuicNetwork},
};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// Maximum number of warnings about storage on the health page.
const STORAGE_WARNINGS_MAX: usize = 20;

pub(crate) struct NodeHealth {
    pub(crate) controller: Controller,
    pub(crate) directory: Directory,
    pub(crate) host: RaftHost,
    pub(crate) manager: ReplicaManager,
    pub(crate) quic: Option<Arc<QuicNetwork>>,
    /// A function that returns the time since each arbiter (actor thread) last ran a task. Above `arbiter_age_max` the
    /// node is not live.
    pub(crate) arbiter_ages: group::Arbiters,
    pub(crate) arbiter_age_max: Duration,
    pub(crate) gateway: Gateway,
    pub(crate) tail_budget: TailBudget,
    pub(crate) cache_bytes: u64,
    pub(crate) phases: PhaseTracker,
    pub(crate) metrics: Metrics,
}

impl NodeHealth {
    pub(crate) fn cluster_health(&self) -> ClusterHealth {
        ClusterHealth::new(&self.controller, &Peers::new(self.host.clone()))
    }

    /// Checks that this node follows its cluster, and has caught up on what it missed while it was down. Later lag does
    /// not count, since load can cause it on all nodes at once.
    fn check_follows_cluster(&self) -> Result<(), String> {
        let reports = self.controller.replica_health();
        let this_node = self.controller.node();
        match reports.fault_of(this_node) {
            Some(NodeState::DiskStalled) => {
                Err("the disk is stalled: a write to the data directory does not finish".into())
            }
            Some(_) => {
                let problems = reports.node_problems_of(this_node).unwrap_or_default();
                let links = problems.iter().filter(|problem| problem.cause == ProblemCause::Link);
                let links =
                    String::from_iter(links.take(STORAGE_WARNINGS_MAX).map(|link| format!("; {}", link.message)));
                Err(format!("the node cannot reach a majority of the cluster's nodes{links}"))
            }
            // A node with a full disk cannot catch up, and its clients may be the ones that free space.
            None if reports.is_disk_full(this_node) => Ok(()),
            None => self.check_caught_up(),
        }
    }

    fn check_caught_up(&self) -> Result<(), String> {
        let reports = self.controller.replica_health();
        let this_node = self.controller.node();
        let metadata = self.controller.metadata();
        let behind = match reports.awaited_replicas() {
            Some(count) => count,
            None if !self.controller.has_caught_up(&metadata) => {
                return Err("the node is waiting for the cluster's metadata".into());
            }
            None if !reports.have_all_reported(this_node, metadata.nodes.keys().copied()) => {
                return Err("the node is waiting for the reports of its peers".into());
            }
            None => replicas_behind(&self.manager, &self.controller).len(),
        };

        match reports.storage_of(this_node).and_then(|storage| storage.rebuild) {
            _ if behind == 0 => Ok(()),
            Some(progress) => Err(format!("the node is rebuilding (replicas behind: {behind}): {progress}")),
            None => Err(format!("the node is catching up after its start (replicas behind: {behind})")),
        }
    }

    /// Samples the gauges that are not updated as events happen.
    fn sample_gauges(&self) {
        let metrics = &self.metrics;
        let metadata = self.controller.metadata();
        metrics.retain_topics(|topic| topic.parse().is_ok_and(|name| metadata.topics.contains_key::<TopicName>(&name)));

        let health = self.cluster_health();
        let storage = self.directory.storage_stats();
        super::health_metrics::sample(&health, &self.controller, &metrics.health);
        super::health_metrics::sample_storage(&health, &self.controller, &storage, &metrics.storage);

        let gauge = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        let partitions: Vec<_> = self.manager.partitions().all().values().cloned().collect();
        let led = partitions.iter().filter(|handle| handle.watermarks().role == Role::Leader).count();
        metrics.partitions_hosted.set(gauge(partitions.len() as u64));
        let unhealthy = self.controller.replica_health().problems_of(self.controller.node()).len();
        metrics.replicas_loaded.set(gauge(self.host.loaded_groups().len() as u64));
        metrics.replicas_loaded_max.set(gauge(self.host.loaded_replicas_max() as u64));
        metrics.replicas_unhealthy.set(gauge(unhealthy as u64));
        metrics.partitions_led.set(gauge(led as u64));

        metrics.connections.set(self.gateway.connections().into());
        if let Some(rejected @ 1..) = self.quic.as_ref().map(|quic| quic.rejected_connections()) {
            let counter = metrics.connections_rejected.get_or_create(&ReasonLabel { reason: "peer_port" });
            counter.inner().fetch_max(rejected, Ordering::Relaxed);
        }

        let stats = self.directory.stats();
        metrics.wal_files.set(gauge(stats.wal_files as u64));
        metrics.wal_bytes.set(gauge(stats.wal_bytes));
        metrics.shared_file_bytes.set(gauge(self.directory.shared_file_bytes()));
        metrics.disk_free_bytes.set(gauge(stats.free_bytes));
        metrics.log_entries.inner().fetch_max(storage.entries, Ordering::Relaxed);
        metrics.disk_syncs.inner().fetch_max(storage.syncs, Ordering::Relaxed);
        metrics.raft_messages.inner().fetch_max(self.host.requests_sent(), Ordering::Relaxed);

        let byte_pools = self.gateway.named_pools().map(|(pool, bytes)| (pool, bytes.used(), bytes.limit()));
        let tail = ("tail", self.tail_budget.used(), self.tail_budget.limit());
        let cache = ("cache", stats.cached_bytes as u64, self.cache_bytes);
        let index = ("index", storage.index_cache_bytes, storage.index_cache_limit);
        for (pool, used, size) in byte_pools.chain([tail, cache, index]) {
            metrics.pool_used_bytes.get_or_create(&PoolLabel { pool }).set(gauge(used));
            metrics.pool_size_bytes.get_or_create(&PoolLabel { pool }).set(gauge(size));
        }

        metrics.paths.sample(&Peers::new(self.host.clone()).paths());
        let liveness = self.host.liveness();
        let liveness = liveness.borrow();
        let state_label = |state: &State| match state {
            State::Alive => "alive",
            State::Suspected(_) => "suspected",
            State::Unknown => "unknown",
        };
        for state in ["alive", "suspected", "unknown"] {
            let count = liveness.values().filter(|peer| state_label(&peer.state) == state).count();
            metrics.peers.get_or_create(&PeerStateLabel { state }).set(gauge(count as u64));
        }
    }
}

impl Health for NodeHealth {
    fn liveness(&self) -> Result<(), String> {
        if self.phases.current() == Phase::Stopped {
            return Err("the node has stopped".into());
        }
        // A single poll shows whether storage has failed.
        if let Some(error) = self.directory.failed().now_or_never().map(NodeError::Storage) {
            // This page needs no authentication, so paths appear only in the node's log.
            return Err(format!("storage failed: {}; see the node's log for details", error.advice()));
        }
        // A stuck arbiter also makes the other nodes consider this one dead.
        match (self.arbiter_ages)().into_iter().enumerate().find(|(_, age)| *age > self.arbiter_age_max) {
            Some((arbiter, age)) => Err(format!(
                "arbiter {arbiter} has made no progress for {} ms; if this persists, restart the node and report a \
                 stack trace of its threads",
                age.as_millis()
            )),
            None => Ok(()),
        }
    }

    fn readiness(&self) -> Result<(), String> {
        self.liveness()?;
        // Readiness ignores faults that can hit all nodes at once, such as full disks: a load balancer would remove
        // every node, even for clients that read or free space. Clients learn of such faults from error codes.
        match self.phases.current() {
            // An expired certificate is the exception: such a node has no clients to lose.
            Phase::Serving => self.gateway.certificate_expiry_error().map_or_else(|| self.check_follows_cluster(), Err),
            other => Err(format!("the node is not serving (phase: {other:?})")),
        }
    }

    fn warnings(&self) -> Vec<String> {
        let report = self.cluster_health().report(None);
        let unhealthy_nodes = report.nodes.iter().filter(|(_, state)| *state != NodeState::Alive);
        let mut warnings: Vec<_> =
            unhealthy_nodes.map(|(node, state)| format!("node {node}: {}", state.name())).collect();

        let mut problems = report.storage_problems();
        warnings.extend(problems.by_ref().take(STORAGE_WARNINGS_MAX));
        if let more @ 1.. = problems.count() {
            warnings.push(format!("{more} more problems of storage; run `highwater cluster status`"));
        }

        // This page needs no authentication, and the errors of background work may name topics and paths.
        warnings.extend(report.problems.iter().take(STORAGE_WARNINGS_MAX).map(|problem| match problem.cause {
            ProblemCause::Link | ProblemCause::SlowDisk | ProblemCause::SlowLink | ProblemCause::ExpiredCertificate => {
                problem.to_string()
            }
            ProblemCause::UnreportedFailure => {
                format!(
                    "node {}: requests have failed unnoticed by their clients; run `highwater cluster status`",
                    problem.node
                )
            }
            _ => format!("node {}: background work keeps failing; run `highwater cluster status`", problem.node),
        }));
        warnings.dedup();
        warnings.extend(report.mirror_problems.iter().take(STORAGE_WARNINGS_MAX).cloned());

        let (degraded, unavailable): (Vec<_>, Vec<_>) = report.groups.into_iter().partition(|it| it.state.can_commit());
        for (condition, groups) in [("without a leader or a quorum", unavailable), ("under-replicated", degraded)] {
            warnings.extend((!groups.is_empty()).then(|| format!("{condition}: {}", count_by_purpose(&groups))));
        }
        warnings
    }

    // This page needs no authentication, so it counts partitions and names no topic.
    fn safe_to_stop(&self) -> Result<(), String> {
        let node = self.controller.node();
        let verdict = self.cluster_health().safe_to_stop(node);
        let problem = match verdict.may_be_stale {
            _ if verdict.is_safe() => return Ok(()),
            true => "cannot tell: the node is starting, isolated or has a stalled disk".into(),
            false => format!("no quorum without this node: {}", count_by_purpose(&verdict.blockers)),
        };
        Err(format!("{problem}; for details, run `highwater cluster safe-to-stop {node}`"))
    }

    fn metrics(&self) -> String {
        self.sample_gauges();
        self.metrics.encode()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;
    use bytes::Bytes;
    use highwater_broker::{
        config::Config,
        runtime::{Env, TaskSet},
    };
    use highwater_raft::testing::disk::{SimDisk, SimLimits};
    use tokio::{task::LocalSet, time::timeout};

    const EPOCH_MS: u64 = 1_700_000_000_000;
    const TIMEOUT: Duration = Duration::from_secs(30);

    async fn start_single_node() -> (Node, std::sync::Arc<SimDisk>) {
        let mut config = Config::local(1, 1);
        config.listeners.0.clear();
        config.log.wal_file_bytes = 1 << 20;
        config.log.segment_bytes = 1 << 20;
        config.log.free_bytes_min = 1 << 20;

        let disk = SimDisk::new(Env::simulated(1, EPOCH_MS, TaskSet::default()), SimLimits::default());
        let tasks = TaskSet::default();
        let env = Env::simulated(2, EPOCH_MS, tasks.clone());
        let node = tasks.tag(Node::builder(config).env(env).disk(disk.clone()).start()).await.unwrap();
        timeout(TIMEOUT, node.serving()).await.unwrap();
        (node, disk)
    }

    #[tokio::test(start_paused = true)]
    async fn node_with_stuck_executor_thread_is_neither_live_nor_ready() {
        let test = async {
            let (node, _disk) = start_single_node().await;
            let original = &node.0.health;
            let arbiter_age = std::sync::Arc::new(parking_lot::Mutex::new(Duration::ZERO));
            let age = arbiter_age.clone();
            let health = NodeHealth {
                controller: original.controller.clone(),
                directory: original.directory.clone(),
                host: original.host.clone(),
                manager: original.manager.clone(),
                quic: None,
                arbiter_ages: std::sync::Arc::new(move || vec![Duration::ZERO, *age.lock()]),
                arbiter_age_max: original.arbiter_age_max,
                gateway: original.gateway.clone(),
                tail_budget: original.tail_budget.clone(),
                cache_bytes: original.cache_bytes,
                phases: original.phases.clone(),
                metrics: original.metrics.clone(),
            };

            *arbiter_age.lock() = health.arbiter_age_max;
            assert_eq!((health.liveness(), health.readiness()), (Ok(()), Ok(())));

            *arbiter_age.lock() = health.arbiter_age_max + Duration::from_millis(1);
            let reason = health.liveness().unwrap_err();
            assert!(reason.starts_with("arbiter 1 has made no progress for 2001 ms"), "{reason}");
            assert_eq!(health.readiness(), Err(reason));
            node.stop().await.unwrap();
        };
        LocalSet::new().run_until(test).await;
    }

    /// A fault common to all nodes must not make a load balancer remove all of them.
    #[tokio::test(start_paused = true)]
    async fn node_with_full_disk_stays_ready() {
        let test = async {
            let (node, disk) = start_single_node().await;
            disk.fill_up(true);
            tokio::time::sleep(Duration::from_secs(2)).await;
            let health = node.0.health.clone();
            assert!(health.directory.is_low_on_space());
            assert_eq!(health.readiness(), Ok(()));
            node.stop().await.unwrap();
        };
        LocalSet::new().run_until(test).await;
    }

    #[tokio::test(start_paused = true)]
    async fn node_with_failed_disk_is_neither_live_nor_ready() {
        let test = async {
            let (node, disk) = start_single_node().await;
            let health = node.0.health.clone();
            assert_eq!(health.liveness(), Ok(()));

            // The test does not await `Node::run`: the health report must not depend on that.
            disk.fail_next_sync();
            let _ = health.directory.set_metadata("a-note", Bytes::from_static(b"x")).await;
            timeout(TIMEOUT, health.directory.failed()).await.unwrap();

            let reason = health.liveness().unwrap_err();
            assert!(reason.starts_with("storage failed: ") && reason.contains("check the disk"), "{reason}");
            assert!(
                !reason.contains(&health.directory.failed().await.to_string()),
                "paths must appear only in the log: {reason}"
            );
            assert_eq!(health.readiness(), Err(reason));

            node.stop().await.unwrap_err();
            assert_eq!(health.liveness(), Err("the node has stopped".into()));
        };
        LocalSet::new().run_until(test).await;
    }
}
