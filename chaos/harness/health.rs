//! Sampling of a node's view of the cluster's health, for simulated and real runs.

use super::workload::{open_stream, request};
use highwater_checker::history::{HealthSample, UnhealthyPartitions};
use highwater_protocol::{
    api::{DescribeHealth, HealthReport, Message},
    types::{NodeId, TopicName},
    wire::Connection,
};
use std::time::Duration;

/// Pause between two samples of a node.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a sample of an unresponsive node is abandoned.
pub const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests a node's health report for `topic`, or for all topics, and then reads its metrics. Returns `None` if the
/// node does not respond.
pub async fn sample(
    connection: &dyn Connection,
    node: NodeId,
    topic: Option<TopicName>,
    requested_at: u64,
    read_metrics: impl AsyncFnOnce() -> Option<String>,
) -> Option<HealthSample> {
    let report = request_report(connection, node, topic).await?;

    let partitions = || report.groups.iter().filter(|group| group.topic.is_some());
    let under_replicated = partitions().filter(|group| group.state.can_commit()).count();
    let status = UnhealthyPartitions { unavailable: partitions().count() - under_replicated, under_replicated };

    let metrics = parse_metrics(&read_metrics().await?);
    Some(HealthSample { requested_at, may_be_stale: report.may_be_stale(), status, metrics })
}

/// Requests a node's health report; `None` if the node does not respond.
pub(crate) async fn request_report(
    connection: &dyn Connection,
    node: NodeId,
    topic: Option<TopicName>,
) -> Option<HealthReport> {
    match call(connection, node, DescribeHealth { topic }.into()).await? {
        Message::HealthReport(report) => Some(report),
        _ => None,
    }
}

/// Sends one request to a node. Returns `None` if the node does not respond.
pub async fn call(connection: &dyn Connection, node: NodeId, message: Message) -> Option<Message> {
    let mut stream = open_stream(connection, node, "health observer").await.ok()?;
    Some(request(&mut stream, message).await.ok()?.message)
}

/// Reads the counts from a metrics page. A missing gauge reports no problem.
fn parse_metrics(page: &str) -> UnhealthyPartitions {
    let gauge = |name: &str| page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    UnhealthyPartitions {
        unavailable: gauge("highwater_partitions_leaderless").unwrap_or(0),
        under_replicated: gauge("highwater_partitions_under_replicated").unwrap_or(0),
    }
}
