//! The node's response to a disk that is full, is slow or hangs. The node keeps running in all cases.
//!
//! | disk | leaderships | as a follower |
//! |---|---|---|
//! | full | transferred to voters with space, if there are any | rejects records; see `highwater_raft`'s `full_nodes` |
//! | slow | transferred to voters with faster disks, if most nodes have one | acknowledges at its own pace |
//! | hung | given up at once, unless the replica is the only voter | acknowledges nothing, and is suspected by its peers |

use crate::{cluster::leader_balancer, replicas::HostedReplica, startup::Startup, sweep};
use highwater_broker::{config::Config, controller::machine::ReplicaState};
use highwater_protocol::clock;
use highwater_raft::group::Timing;
use std::{cell::Cell, collections::BTreeSet, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the age of a write from which the disk counts as hung.
pub(crate) fn hung_after(config: &Config) -> Duration {
    Timing { suspicion: Duration::from_millis(config.raft.suspicion_ms), ..Timing::default() }.flush_age_max()
}

/// Watches the disk for as long as the node runs.
pub(crate) async fn run(node: Startup) {
    tokio::join!(watch_free_space(&node), transfer_while_full_or_slow(&node), watch_write_age(&node));
}

/// Measures free space even while nothing is written, so that records are accepted again once there is space. Tells the
/// other nodes, and tells Raft which nodes are full.
async fn watch_free_space(node: &Startup) {
    let health = node.controller.replica_health();
    let this_node = node.controller.node();
    let mut was_full = health.is_disk_full(this_node);
    let mut next_publication = clock::now();
    let round = async || {
        node.directory.refresh_free_space();
        let free_bytes = node.directory.stats().free_bytes.saturating_sub(node.config.log.free_bytes_min);
        health.set_free_bytes(this_node, Some(free_bytes));

        let is_full = node.directory.is_low_on_space();
        if std::mem::replace(&mut was_full, is_full) != is_full {
            health.set_disk_full(this_node, is_full);
            node.controller.leaders().notify_subscribers();
            log_free_space(node, is_full);
        }

        let mut full_nodes = BTreeSet::new();
        for id in node.controller.metadata().nodes.keys().filter(|id| health.is_disk_full(**id)) {
            full_nodes.insert((*id).into());
        }
        if !full_nodes.is_empty() && clock::now() >= next_publication {
            publish_faulty_members(node);
            next_publication = clock::now() + sweep::pause_after(node.manager.hosted_count(), Duration::ZERO);
        }
        node.host.set_full_nodes(full_nodes);
    };
    node.controller.background().periodic_from_now("measure free space", POLL_INTERVAL, round).await;
}

/// Tells Raft which replicas cannot store records although their node has space.
fn publish_faulty_members(node: &Startup) {
    let metadata = node.controller.metadata();
    for (group, hosted) in node.manager.hosted_replicas() {
        let replicas = metadata.groups.get(&group).into_iter().flat_map(|placement| &placement.replicas);
        let faulty = replicas.filter(|replica| replica.state == ReplicaState::Faulty);
        hosted.raft.set_faulty_members(faulty.map(|replica| replica.id).collect());
    }
}

fn log_free_space(node: &Startup, is_full: bool) {
    let data_dir = node.config.node.data_dir.display();
    let free_bytes = node.directory.stats().free_bytes;
    let free_bytes_min = node.config.log.free_bytes_min;
    let stats = node.directory.storage_stats();
    match is_full {
        true if stats.is_low_on_inodes => tracing::warn!(
            %data_dir,
            free_inodes = stats.free_inodes,
            free_bytes,
            "low on inodes; rejecting records and handing over leaderships"
        ),
        true => tracing::warn!(
            %data_dir,
            free_bytes,
            free_bytes_min,
            "low disk space; rejecting records and handing over leaderships"
        ),
        false => tracing::info!(%data_dir, free_bytes, free_bytes_min, "disk space freed; accepting records"),
    }
}

async fn transfer_while_full_or_slow(node: &Startup) {
    let visited = Cell::new(0);
    let round = async || {
        // Unlike the measurement, this verdict has been reported, so the other nodes keep what they get.
        let is_slow = node.controller.replica_health().has_slow_disk(node.controller.node());
        if !node.directory.is_low_on_space() && !is_slow {
            return Ok(());
        }
        visited.set(node.manager.hosted_count());
        leader_balancer::transfer_where_possible(&node.manager, &node.controller, &node.peer_client.live_peers()).await
    };
    let pause = || sweep::pause_after(visited.take(), POLL_INTERVAL);
    node.controller.background().periodic("transfer leaderships", pause, round).await;
}

/// Gives up this node's leaderships while its disk hangs. Raft cannot report a new leader then, since it first has to
/// store the new term.
async fn watch_write_age(node: &Startup) {
    let data_dir = node.config.node.data_dir.display();
    let age_max = hung_after(&node.config);
    let mut was_hung = false;
    let round = async || {
        let age = node.directory.write_age();
        let is_hung = age > age_max;
        match (std::mem::replace(&mut was_hung, is_hung), is_hung) {
            (false, true) => {
                tracing::warn!(%data_dir, ?age, "disk is stalled: a write has not finished; giving up leaderships")
            }
            (true, false) => tracing::info!(%data_dir, "disk is no longer stalled"),
            _ => {}
        }

        if is_hung {
            node.manager.hosted_replicas().values().for_each(HostedReplica::resign);
        }
    };
    node.controller.background().periodic("check for a hung disk", POLL_INTERVAL, round).await;
}
