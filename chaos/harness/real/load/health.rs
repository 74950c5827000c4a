//! The observer that samples each node's status and metrics for the checker's health rule and for recoveries.

use super::Load;
use crate::health::{SAMPLE_INTERVAL, SAMPLE_TIMEOUT, request_report, sample};
use anyhow::{Context as _, ensure};
use highwater_checker::history::{EventKind, HealthSample, Outages};
use highwater_client::locator::{self, ClusterNode};
use highwater_protocol::types::NodeId;
use std::rc::Rc;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};

impl Load {
    /// Records a node's view of the cluster's health until the producers are stopped.
    pub(in crate::real) async fn watch_health(self: Rc<Self>, node: ClusterNode) -> anyhow::Result<()> {
        while self.stopped_at.get().is_none() {
            if let Ok(Some(sample)) = timeout(SAMPLE_TIMEOUT, self.sample_health(&node)).await {
                self.record(node.id, EventKind::HealthReported(sample));
            }
            sleep(SAMPLE_INTERVAL).await;
        }
        Ok(())
    }

    async fn sample_health(&self, node: &ClusterNode) -> Option<HealthSample> {
        let id = NodeId(node.id);
        let connection = self.dialer.dial(Some(id), &node.native).await.ok()?;
        let sample = sample(&*connection, id, None, self.now_us(), async || read_metrics(&node.http).await.ok()).await;
        connection.close("done");
        sample
    }

    /// Checks that each node is ready and reports a healthy cluster.
    pub(in crate::real) async fn ensure_healthy(&self, nodes: &[ClusterNode]) -> anyhow::Result<()> {
        for ClusterNode { id, native, http, .. } in nodes {
            let check = async {
                ensure!(locator::is_ready(http).await, "node {id} is not ready");
                let connection = self.dialer.dial(Some(NodeId(*id)), native).await?;
                let report = request_report(&*connection, NodeId(*id), None).await;
                connection.close("done");

                let report = report.with_context(|| format!("node {id} sends no health report"))?;
                let problems: String = report.problems.iter().map(|problem| format!("; {problem}")).collect();
                let count = report.groups.len();
                ensure!(report.is_healthy(), "node {id} reports an unhealthy cluster ({count} Raft groups){problems}");
                Ok(())
            };
            timeout(SAMPLE_TIMEOUT, check).await.with_context(|| format!("node {id} does not respond"))??;
        }
        Ok(())
    }

    /// Records the faults that are certainly in effect from here on.
    pub(in crate::real) fn record_outages(&self, outages: Outages) {
        self.record(0, EventKind::Outages(outages));
    }
}

/// Returns the whole response to a request for `/metrics`. HTTP/1.0 has no chunks that could split a line.
async fn read_metrics(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;

    // A cluster with security shows its metrics only to some clients.
    if response.split(' ').nth(1) == Some("200") {
        Ok(response)
    } else {
        Err(std::io::ErrorKind::PermissionDenied.into())
    }
}
