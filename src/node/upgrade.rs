//! A node's part in upgrades: it follows the cluster's feature level, and keeps older releases away from its data.
//!
//! The *baseline* is the feature level of the release that founded the cluster, or from which this node was upgraded to
//! 0.1.4 or later. Earlier releases raised the level only on demand, so their clusters may be below it. A node adopts
//! a lower baseline that a peer reports.
//!
//! **Invariants**
//! - By itself, the level rises only to the baseline. Only an operator or the use of a new feature raises it further.
//! - The data directory's version follows the level, so an older release rejects it before writing anything.

use crate::{NodeError, cluster::address_book::ADDRESS_BOOK_KEY, startup::Startup};
use highwater_broker::{controller::Controller, runtime::Phase};
use highwater_protocol::{
    api::UpgradeStatus,
    limits::{FEATURE_LEVEL, SHARED_FILES_SINCE},
    types::{decode, encode},
};
use highwater_raft::log::{DIRECTORY_VERSION, Directory};
use highwater_util::Backoff;
use std::time::Duration;

/// Key of the data directory's note with the baseline.
const BASELINE_KEY: &str = "cluster.baseline";
/// The version of the data directory at each feature level: the lowest that releases without the level reject.
const DIRECTORY_VERSIONS: [u16; FEATURE_LEVEL as usize + 1] = [1, 1, 1, 2, 3, 4];
const _: () = assert!(DIRECTORY_VERSIONS[FEATURE_LEVEL as usize] == DIRECTORY_VERSION);
const _: () =
    assert!(DIRECTORY_VERSIONS[FEATURE_LEVEL as usize - 1] < DIRECTORY_VERSION, "a new level needs a version");

const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks while the node waits for the reports of its peers, or for disk space.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Returns the baseline. Must precede the node's other notes, by which it recognizes earlier releases.
pub(crate) async fn load_baseline(directory: &Directory) -> Result<u32, NodeError> {
    let level = match directory.metadata(BASELINE_KEY).and_then(|note| decode::<u32>(&note).ok()) {
        Some(level) => level.min(FEATURE_LEVEL),
        // Release 0.1.3.
        None if directory.metadata("scrub").is_some() => 4,
        // Release 0.1.2.
        None if directory.metadata(ADDRESS_BOOK_KEY).is_some() => 3,
        None => 0,
    };
    // The controller's checkpoint may be older than the raise of the level, and stays so without a quorum.
    let reached = (0..).zip(DIRECTORY_VERSIONS).find(|(_, version)| *version == directory.version());
    let level = level.max(reached.map_or(0, |(level, _)| level));
    store_baseline(directory, level).await.map(|()| level)
}

pub(crate) async fn set_baseline(directory: &Directory, controller: &Controller, level: u32) -> Result<(), NodeError> {
    controller.set_baseline_level(level);
    store_baseline(directory, level).await
}

pub(crate) async fn store_baseline(directory: &Directory, level: u32) -> Result<(), NodeError> {
    if directory.metadata(BASELINE_KEY) != Some(encode(&level)) {
        directory.set_metadata(BASELINE_KEY, encode(&level)).await.map_err(NodeError::Storage)?;
    }
    Ok(())
}

/// Follows the feature level for as long as the node runs. Fails if this release lacks it.
pub(crate) async fn run(node: &Startup) -> Result<(), NodeError> {
    let (controller, directory) = (&node.controller, &node.directory);
    let mut raised = controller.watch_feature_level();
    let mut backoff = POLL_BACKOFF;
    let mut logged = None;
    loop {
        let level = controller.feature_level();
        let version = *DIRECTORY_VERSIONS.get(level as usize).ok_or_else(|| too_old_error(level))?;
        if directory.version() < version {
            directory.raise_version(version).await;
        }
        if level >= SHARED_FILES_SINCE && node.config.log.shared_files {
            directory.allow_shared_files();
        }

        let is_serving = node.phases.current() >= Phase::Serving;
        if is_serving {
            raise_to_baseline(directory, controller).await?;
            let finalized = controller.finalized_level();
            if logged.replace(finalized) != Some(finalized) {
                tracing::info!("{}", UpgradeStatus::at(finalized));
            }
        }

        let is_waiting = is_serving && (level < controller.baseline_level() || directory.version() < version);
        tokio::select! {
            biased;
            // The sender is in the controller, so this does not fail.
            _ = raised.changed() => {}
            () = node.phases.wait_for(Phase::Serving), if !is_serving => {}
            () = tokio::time::sleep(backoff.next_delay()), if is_waiting => {}
        }
    }
}

/// Raises the level if all nodes have reported their release. A node of an older release lowers the baseline, so that
/// its upgrade can be rolled back too.
async fn raise_to_baseline(directory: &Directory, controller: &Controller) -> Result<(), NodeError> {
    let metadata = controller.metadata();
    let reported = metadata.nodes.keys().filter_map(|node| controller.replica_health().feature_level_of(*node));
    reported.for_each(|level| controller.lower_baseline_level(level));
    let baseline = controller.baseline_level();
    store_baseline(directory, baseline).await?;
    controller.has_feature_level(baseline, COMMAND_TIMEOUT).await;
    Ok(())
}

fn too_old_error(level: u32) -> NodeError {
    let why = format!(
        "the cluster has feature level {level}, and this release supports only {FEATURE_LEVEL}; install the release \
         that the other nodes run"
    );
    NodeError::Refused { why }
}
