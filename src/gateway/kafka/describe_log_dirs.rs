//! DescribeLogDirs: the bytes that each partition takes on this node's disk.

use super::{
    client::Client,
    handler::SimpleHandler,
    wire::{
        DescribeLogDirsRequest, DescribeLogDirsResponse, StrBytes,
        describe_log_dirs_response::{DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic},
        message,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::types::security::Operation;
use std::collections::BTreeMap;

impl SimpleHandler for DescribeLogDirsRequest {
    async fn handle(self, client: &Client, version: i16) -> DescribeLogDirsResponse {
        if let Err(denied) = client.check(Operation::Describe, Resource::Cluster) {
            // Older versions have no error code; their clients take the empty list for a denial.
            return message!(DescribeLogDirsResponse { error_code: if version >= 3 { denied.0.into() } else { 0 } });
        }

        let is_requested = |topic: &str, partition: i32| {
            let includes = |requested: &super::wire::describe_log_dirs_request::DescribableLogDirTopic| {
                *requested.topic == *topic
                    && (requested.partitions.is_empty() || requested.partitions.contains(&partition))
            };
            self.topics.as_ref().is_none_or(|topics| topics.iter().any(includes))
        };

        let mut topics: BTreeMap<StrBytes, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
        for (replica, bytes) in client.broker.replica_sizes().await {
            let (Some(name), Ok(partition_index)) =
                (client.broker.topic_name(replica.topic), i32::try_from(replica.partition))
            else {
                continue;
            };
            if is_requested(name.as_str(), partition_index) {
                let partition_size = i64::try_from(bytes).unwrap_or(i64::MAX);
                let partition = message!(DescribeLogDirsPartition { partition_index, partition_size });
                topics.entry(name.as_str().into()).or_default().push(partition);
            }
        }

        let topic = |(name, partitions)| message!(DescribeLogDirsTopic { name, partitions });
        let log_dir = client.broker.data_dir().into();
        let result = message!(DescribeLogDirsResult {
            log_dir,
            topics: topics.into_iter().map(topic).collect(),
            total_bytes: -1,
            usable_bytes: -1
        });
        message!(DescribeLogDirsResponse { results: vec![result] })
    }
}
