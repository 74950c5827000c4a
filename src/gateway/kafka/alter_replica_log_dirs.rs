//! AlterReplicaLogDirs: a node has one data directory, so this only confirms it. The rollback files of
//! `kafka-reassign-partitions.sh` name the directory of each replica.

use super::{
    client::Client,
    error::ErrorCode,
    handler::SimpleHandler,
    wire::{
        AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse,
        alter_replica_log_dirs_response::{AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult},
        message,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::types::security::Operation;

impl SimpleHandler for AlterReplicaLogDirsRequest {
    async fn handle(self, client: &Client, _: i16) -> AlterReplicaLogDirsResponse {
        let allowed = client.check(Operation::Alter, Resource::Cluster);
        let data_dir = client.broker.data_dir();
        let mut results = Vec::new();
        for dir in self.dirs {
            for topic in dir.topics {
                let result = |partition_index| {
                    let code = match client.find_partition(&topic.name, partition_index) {
                        _ if let Err(denied) = &allowed => denied.0,
                        _ if *dir.path != *data_dir => ErrorCode::LogDirNotFound,
                        Ok(it) if client.broker.target_replicas(it).contains(&client.broker.node()) => ErrorCode::None,
                        // Tools retry on this code: the node may not have heard of the move yet.
                        _ => ErrorCode::ReplicaNotAvailable,
                    };
                    message!(AlterReplicaLogDirPartitionResult { partition_index, error_code: code.into() })
                };
                let partitions = topic.partitions.iter().copied().map(result).collect();
                results.push(message!(AlterReplicaLogDirTopicResult { topic_name: topic.name, partitions }));
            }
        }
        message!(AlterReplicaLogDirsResponse { results })
    }
}
