//! Administration: the state of the cluster, and requests to the leaders of partitions.

use super::{Admin, AdminError, RETRY_DELAY, expect_done};
use crate::RequestError;
use highwater_protocol::{
    api::{ClusterStatus, ClusterStatusAnswer, Code, Message, TransferLeader},
    clock,
    types::{NodeId, TopicName, TopicPartition},
    wire::Frame,
};

impl Admin {
    /// Returns the state of the cluster, as one node sees it.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds or the request is rejected.
    pub async fn cluster_status(&self) -> Result<ClusterStatusAnswer, AdminError> {
        Ok(self.client.cluster.query(ClusterStatus {}).await?)
    }

    /// Asks the leader of a partition to hand over leadership to another node with a replica.
    ///
    /// # Errors
    /// - [`AdminError::Lookup`] if the topic does not exist or could not be looked up.
    /// - [`AdminError::NoLeader`] if the partition has no reachable leader within the request timeout.
    /// - [`AdminError::Request`] if the leader rejects the request, or the request times out; after a timeout the
    ///   transfer may still take effect.
    pub async fn transfer_leader(&self, name: &TopicName, partition: u32, to: NodeId) -> Result<(), AdminError> {
        let topic = self.describe_topic(name).await?;
        let transfer = TransferLeader { topic: topic.id, partition, target: to };
        let frame = self.call_leader(name, TopicPartition { topic: topic.id, partition }, transfer.into()).await?;
        self.client.cluster.request_refresh();
        expect_done("TransferLeader", &frame)
    }

    /// Sends a request to a partition's leader, and retries with the new leader after a leader change.
    pub(crate) async fn call_leader(
        &self,
        name: &TopicName,
        at: TopicPartition,
        request: Message,
    ) -> Result<Frame, AdminError> {
        let started = clock::now();
        let mut last_error = String::from("no leader is known");

        loop {
            if let Some(route) = self.client.cluster.route(at) {
                let connection = self.client.cluster.connection(route.node).await;
                // A request that timed out may have taken effect, and its error says so; a dial that timed out is tried
                // again.
                let is_sent = connection.is_ok();
                match async { connection?.call(request.clone(), self.client.request_timeout).await }.await {
                    Ok(frame) => return Ok(frame),
                    Err(RequestError::Refused { refused: rejection }) if rejection.code.is_retriable() => {
                        if rejection.code == Code::NotLeader {
                            self.client.cluster.handle_rejection(at, route, &rejection);
                        }
                        last_error = rejection.message;
                    }
                    Err(error @ RequestError::Unreachable { .. }) => last_error = error.to_string(),
                    Err(error @ RequestError::TimedOut { .. }) if !is_sent => last_error = error.to_string(),
                    Err(error) => return Err(error.into()),
                }
            }

            if started.elapsed() >= self.client.request_timeout {
                return Err(AdminError::NoLeader { topic: name.to_string(), partition: at.partition, why: last_error });
            }

            self.client.cluster.request_refresh();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
