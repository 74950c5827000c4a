//! The final comparison of replicas, after the last fault: each is read separately, as a follower fetch would read it.
//! All must hold the same bytes.
//!
//! Only healthy replicas are read: those that the cluster status lists neither as unhealthy nor as about to replace an
//! unhealthy one.

use super::Load;
use crate::chaos::{
    history::What,
    workload::{Served, read_replica},
};
use crate::{
    client::ReplicaStatus,
    types::{NodeId, TopicId, TopicPartition},
};
use anyhow::{Context as _, ensure};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// Time limit for a partition's replicas to catch up.
const EQUAL_MAX: Duration = Duration::from_secs(120);
/// Time limit for reading one replica of a partition.
const READ_MAX: Duration = Duration::from_secs(60);
/// Delay before retrying replicas that lag.
const PAUSE: Duration = Duration::from_millis(200);

impl Load {
    /// Waits until every healthy replica has all records below `ends`, and records a digest of each one's content.
    pub(super) async fn compare_replicas(&self, ends: &BTreeMap<u32, u64>) -> anyhow::Result<()> {
        for (partition, end) in ends {
            let deadline = Instant::now() + EQUAL_MAX;
            let mut served = BTreeMap::new();
            while let Err(error) = self.read_replicas(*partition, *end, &mut served).await {
                if Instant::now() > deadline {
                    let within = EQUAL_MAX.as_secs();
                    return Err(error.context(format!("failed to read all replicas within {within} s")));
                }
                tokio::time::sleep(PAUSE).await;
            }

            for (node, (log_start, high_watermark, digest)) in served {
                self.note(0, What::Replica { node, partition: *partition, log_start, high_watermark, digest });
            }
        }
        Ok(())
    }

    /// Reads the replicas that are not yet in `summaries`.
    async fn read_replicas(&self, partition: u32, end: u64, served: &mut BTreeMap<u32, Served>) -> anyhow::Result<()> {
        let (topic, hosts) = self.hosts(partition).await?;
        for (node, address) in hosts {
            if served.contains_key(&node.0) {
                continue;
            }

            let damaged = |text| self.note(0, What::Damaged { partition, text });
            let read = async {
                let connection = self.dialer.dial(Some(node), &address).await.map_err(|error| error.to_string())?;
                read_replica(&*connection, node, TopicPartition { topic, partition }, 0..end, damaged).await
            };
            let too_long = |_| Err(format!("timed out after {} s", READ_MAX.as_secs()));
            let read = timeout(READ_MAX, read).await.unwrap_or_else(too_long).map_err(anyhow::Error::msg);
            served.insert(node.0, read.with_context(|| format!("node {node}, partition {partition}"))?);
        }
        Ok(())
    }

    /// Returns the topic's id, and the id and address of each node with a healthy replica of the partition.
    async fn hosts(&self, partition: u32) -> anyhow::Result<(TopicId, Vec<(NodeId, String)>)> {
        let admin = self.onlooker.admin();
        let topic = admin.describe_topic(&self.topic).await?;
        let cluster = admin.cluster_status().await?;
        let here =
            |replica: &&ReplicaStatus| replica.topic.as_ref() == Some(&self.topic) && replica.partition == partition;
        let unsound: BTreeSet<NodeId> = cluster.replicas.iter().filter(here).map(|replica| replica.node).collect();

        let named = &topic.partitions.get(partition as usize).context("partition not found in the topic")?.replicas;
        let is_sound = |node: &NodeId| named.contains(node) && !unsound.contains(node);
        let sound = cluster.nodes.iter().filter(|one| is_sound(&one.node));
        let hosts: Vec<_> = sound.map(|one| (one.node, one.address.clone())).collect();
        ensure!(!hosts.is_empty(), "partition {partition} has no healthy replica");
        Ok((topic.id, hosts))
    }
}
