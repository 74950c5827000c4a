//! Administration: the release that each node runs, and the end of an upgrade.

use super::{Admin, AdminError};
use futures_util::future::join_all;
use highwater_protocol::{
    api::{ClusterStatusAnswer, Code, DescribeHealth, FinalizeUpgrade, HealthReport, UpgradeStatus},
    types::NodeId,
};
use std::{collections::BTreeMap, time::Duration};

/// Longest wait for a node's version, including the time to connect to it.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);

/// The releases that the nodes of a cluster run; see [`Admin::node_versions`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeVersions(BTreeMap<NodeId, Option<String>>);

impl NodeVersions {
    /// Returns a node's version, such as `0.1.3`; `None` if it is unknown, or older than 0.1.3.
    pub fn get(&self, node: NodeId) -> Option<&str> {
        self.0.get(&node)?.as_deref()
    }

    /// Returns a node's version for display: `<0.1.3` for a release that reports none, and `-` if it is unknown.
    pub fn label(&self, node: NodeId) -> &str {
        match self.0.get(&node) {
            Some(Some(version)) => version.as_str(),
            Some(None) => "<0.1.3",
            None => "-",
        }
    }
}

impl Admin {
    /// Returns the release that each node of `status` runs. The version of an unreachable node is unknown, because the
    /// node may be restarting with another release.
    ///
    /// The versions come from `report`, a result of [`cluster_health`](Self::cluster_health). If there is none, or if
    /// its reporter is older than 0.1.3, this asks all live nodes, and gives each a second to respond.
    pub async fn node_versions(&self, status: &ClusterStatusAnswer, report: Option<&HealthReport>) -> NodeVersions {
        let mut reported = report.map(|report| report.versions.clone()).unwrap_or_default();
        if reported.is_empty() {
            // A new client knows only the node that it has connected to.
            let cluster = &self.client().cluster;
            if cluster.nodes().is_empty() {
                let _ = cluster.timeout(VERSION_TIMEOUT, cluster.refresh()).await;
            }

            let alive = status.nodes.iter().filter(|node| node.alive);
            reported = join_all(alive.map(|node| self.versions_known_to(node.node))).await.concat();
        }

        let mut versions = BTreeMap::new();
        versions.extend(reported);
        NodeVersions(versions)
    }

    /// Finalizes an upgrade: the cluster uses all features and formats of its nodes' release, and can no longer be
    /// rolled back. Repeating it changes nothing. [`cluster_health`](Self::cluster_health) reports the current state.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if a node is down or the request is rejected: with
    /// [`UNSUPPORTED`](crate::ErrorCode::UNSUPPORTED) if a node runs an older release.
    pub async fn finalize_upgrade(&self) -> Result<UpgradeStatus, AdminError> {
        Ok(self.client.cluster.submit(FinalizeUpgrade {}).await?)
    }

    /// Asks a node for the versions that it knows; empty if it does not respond in time.
    async fn versions_known_to(&self, node: NodeId) -> Vec<(NodeId, Option<String>)> {
        let request = self.client().cluster.query_node(node, DescribeHealth { topic: None }, VERSION_TIMEOUT);
        let Ok(response) = self.client().cluster.timeout(VERSION_TIMEOUT, request).await else { return Vec::new() };

        match response {
            // Release 0.1.2 reports no versions, and earlier ones do not know the request.
            Ok(report) if report.versions.is_empty() => vec![(node, None)],
            Err(error) if error.code() == Some(Code::Unsupported) => vec![(node, None)],
            Ok(report) => report.versions,
            Err(_) => Vec::new(),
        }
    }
}
