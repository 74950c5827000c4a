//! The final comparison of replicas, after the last fault: each is read separately, as a follower fetch would read it.
//! All must hold the same bytes.
//!
//! Only healthy replicas are read: those that the cluster status lists neither as unhealthy nor as about to replace an
//! unhealthy one.

use super::Load;
use crate::workload::{ReplicaSummary, read_replica};
use anyhow::{Context as _, ensure};
use highwater_checker::history::EventKind;
use highwater_client::ReplicaStatus;
use highwater_protocol::types::{NodeId, TopicId, TopicPartition};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// Time limit for a partition's replicas to catch up.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for reading one replica of a partition.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before retrying replicas that lag.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Load {
    /// Waits until every healthy replica has all records below `ends`, and records a digest of each one's content.
    pub(super) async fn compare_replicas(&self, ends: &BTreeMap<u32, u64>) -> anyhow::Result<()> {
        for (partition, end) in ends {
            let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
            let mut summaries = BTreeMap::new();
            while let Err(error) = self.read_replicas(*partition, *end, &mut summaries).await {
                if Instant::now() > deadline {
                    let timeout_s = CONVERGENCE_TIMEOUT.as_secs();
                    return Err(error.context(format!("failed to read all replicas within {timeout_s} s")));
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }

            for (node, (log_start, high_watermark, digest)) in summaries {
                self.record(
                    0,
                    EventKind::ReplicaDigest { node, partition: *partition, log_start, high_watermark, digest },
                );
            }
        }
        Ok(())
    }

    /// Reads the replicas that are not yet in `summaries`.
    async fn read_replicas(
        &self,
        partition: u32,
        end: u64,
        summaries: &mut BTreeMap<u32, ReplicaSummary>,
    ) -> anyhow::Result<()> {
        let (topic, hosts) = self.healthy_hosts(partition).await?;
        for (node, address) in hosts {
            if summaries.contains_key(&node.0) {
                continue;
            }

            let on_damaged = |text| self.record(0, EventKind::DamagedBatch { partition, text });
            let read = async {
                let connection = self.dialer.dial(Some(node), &address).await.map_err(|error| error.to_string())?;
                read_replica(&*connection, node, TopicPartition { topic, partition }, 0..end, on_damaged).await
            };
            let timed_out = |_| Err(format!("timed out after {} s", READ_TIMEOUT.as_secs()));
            let read = timeout(READ_TIMEOUT, read).await.unwrap_or_else(timed_out).map_err(anyhow::Error::msg);
            summaries.insert(node.0, read.with_context(|| format!("node {node}, partition {partition}"))?);
        }
        Ok(())
    }

    /// Returns the topic's id, and the id and address of each node with a healthy replica of the partition.
    async fn healthy_hosts(&self, partition: u32) -> anyhow::Result<(TopicId, Vec<(NodeId, String)>)> {
        let admin = self.observer_client.admin();
        let topic = admin.describe_topic(&self.topic).await?;
        let cluster = admin.cluster_status().await?;
        let is_in_partition =
            |replica: &&ReplicaStatus| replica.topic.as_ref() == Some(&self.topic) && replica.partition == partition;
        let unhealthy: BTreeSet<NodeId> =
            cluster.replicas.iter().filter(is_in_partition).map(|replica| replica.node).collect();

        let assigned = &topic.partitions.get(partition as usize).context("partition not found in the topic")?.replicas;
        let is_healthy = |node: &NodeId| assigned.contains(node) && !unhealthy.contains(node);
        let healthy = cluster.nodes.iter().filter(|status| is_healthy(&status.node));
        let hosts: Vec<_> = healthy.map(|status| (status.node, status.address.clone())).collect();
        ensure!(!hosts.is_empty(), "partition {partition} has no healthy replica");
        Ok((topic.id, hosts))
    }
}
