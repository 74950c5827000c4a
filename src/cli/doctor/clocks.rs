//! Comparison of this machine's clock with those of all nodes, through one running node.

use super::{Check, Finding, Status};
use crate::{CommandContext, error_with_advice, time::format_duration};
use anyhow::Context as _;
use highwater_broker::config::{Config, Protocol};
use highwater_client::Client;
use highwater_protocol::{
    api::PeerPath,
    limits,
    tls::{self, Identity, Roots},
    types::NodeId,
};
use highwater_raft::env::Env;
use std::time::Duration;

/// Difference between clocks above which they are not synchronized, in milliseconds. Network delays blur smaller ones.
const SKEW_MS_WANTED: u64 = 500;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct NodeClocks {
    /// Each node of the cluster, with the milliseconds by which its clock is ahead of this machine's, if it responded.
    offsets_ms: Vec<(NodeId, Option<i64>)>,
    /// The paths from the node that has responded.
    pub(super) paths: Vec<PeerPath>,
}

impl NodeClocks {
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.offsets_ms.iter().map(|(node, _)| *node).collect()
    }
}

/// Reads the clocks through a node of `--server`, or else through this node if it is running.
pub(super) async fn read(context: &CommandContext, config: &Config, is_running: bool) -> anyhow::Result<NodeClocks> {
    let mut addresses = context.target.servers.clone();
    if addresses.is_empty() {
        let native = config.listeners.0.iter().find(|listener| is_running && listener.protocol() == Protocol::Native);
        let native = native.context("start the node, or name a running one with --server")?;
        addresses.push(native.advertised().to_string());
    }

    let roots = Roots::read(context.target.ca.as_ref().unwrap_or(&config.tls.ca))?;
    let identity = context.load_identity()?.or_else(|| Identity::read(&config.tls.certificate, &config.tls.key).ok());
    let builder =
        Client::builder().tls(tls::client_config(&roots, identity.as_ref())?).request_timeout(REQUEST_TIMEOUT);
    let builder = addresses.into_iter().fold(builder, |builder, address| builder.bootstrap(address));
    let builder =
        context.login.credentials_or_environment()?.into_iter().fold(builder, |it, login| it.credentials(login));
    let client = builder.connect().await.map_err(error_with_advice)?;

    let clocks = client.read_clocks().await;
    let now_ms = Env::real().now_ms();
    client.disconnect().await;

    let clocks = clocks?;
    anyhow::ensure!(!clocks.offsets_ms.is_empty(), "wait until the node has joined its cluster");
    let ahead_ms = clocks.now_ms.wrapping_sub(now_ms).cast_signed();
    let offsets = clocks.offsets_ms.into_iter().map(|(node, ms)| (node, ms.map(|ms| ms.saturating_add(ahead_ms))));
    Ok(NodeClocks { offsets_ms: offsets.collect(), paths: clocks.paths })
}

pub(super) fn check(clocks: anyhow::Result<NodeClocks>) -> Vec<Finding> {
    let skew = Check::new("clocks", format!("within {SKEW_MS_WANTED} ms"));
    let nodes = match clocks {
        Ok(clocks) => clocks.offsets_ms,
        Err(error) => return vec![skew.result(Status::Skipped, "not compared", format!("{error:#}"))],
    };

    let silent: Vec<_> = nodes.iter().filter(|(_, ms)| ms.is_none()).map(|(node, _)| format!("node {node}")).collect();
    let members = Check::new("cluster nodes", "all respond").result(
        Status::from_conditions(!silent.is_empty(), false),
        format!("{} of {} respond", nodes.len() - silent.len(), nodes.len()),
        format!("start {}, and allow UDP to the peer and control ports", silent.join(" and ")),
    );

    let offsets = nodes.iter().filter_map(|(node, ms)| Some((*node, (*ms)?)));
    let (node, ahead_ms) = offsets.max_by_key(|(_, ms)| ms.unsigned_abs()).unwrap_or_default();
    let skew_ms = ahead_ms.unsigned_abs();
    let skew = skew.result(
        Status::from_conditions(skew_ms > limits::CLOCK_SKEW_MS_MAX, skew_ms > SKEW_MS_WANTED),
        format!("node {node} is {} {}", format_duration(skew_ms), if ahead_ms < 0 { "behind" } else { "ahead" }),
        "run chrony or systemd-timesyncd on all machines; retention and scheduled delivery depend on their clocks",
    );
    vec![members, skew]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_second_node(offset_ms: Option<i64>) -> Vec<Finding> {
        check(Ok(NodeClocks { offsets_ms: vec![(NodeId(1), Some(2)), (NodeId(2), offset_ms)], paths: Vec::new() }))
    }

    #[test]
    fn doctor_reports_the_node_whose_clock_differs_most() {
        let statuses = [-3, 2_000, -90_000].map(|ms| check_second_node(Some(ms))[1].status);
        assert_eq!(statuses, [Status::Ok, Status::Warning, Status::Failed]);
        assert_eq!(check_second_node(Some(-90_000))[1].found, "node 2 is 1 min 30 s behind");
    }

    #[test]
    fn doctor_reports_a_member_that_does_not_respond() {
        let members = &check_second_node(None)[0];
        assert_eq!((members.status, members.found.as_str()), (Status::Failed, "1 of 2 respond"));
    }
}
