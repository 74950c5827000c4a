//! Requests about tiered storage. The crate `highwater-archive` serves those that need the bucket.

use super::{ServiceRequest, topics::find_topic};
use crate::{Broker, peer};
use highwater_protocol::{
    api::{self, Code, ErrorCode, Message, PartitionStorage, Refused},
    construct,
    types::{TopicPartition, security::Operation, tiering::REMOTE_STORAGE_ENABLE},
};
use tokio::sync::mpsc;

impl Broker {
    /// Returns the mailbox through which the node's archive service gets its requests from now on.
    pub fn serve_archive_requests(&self) -> mpsc::UnboundedReceiver<ServiceRequest> {
        self.archive_service.open()
    }

    /// Describes where the records of a partition that this node leads are stored.
    pub async fn partition_storage(&self, partition: TopicPartition) -> Result<PartitionStorage, Refused> {
        Ok(self.find_partition(Operation::Describe, partition)?.storage().await)
    }

    pub(super) async fn describe_archive(
        &self,
        request: api::DescribeArchive,
    ) -> Result<api::ArchiveDescription, Refused> {
        let metadata = self.controller.metadata();
        let topic = find_topic(&metadata, &request.topic)?.id;
        let partitions = peer::archive::describe(&self.controller, &*self.peer_client, topic).await;
        Ok(construct!(api::ArchiveDescription { is_tiered: metadata.tiering_of(topic).is_some(), partitions }))
    }

    pub(super) async fn call_archive_service(&self, request: Message) -> Result<Message, Refused> {
        self.check_has_bucket()?;
        let starting = || Err(Refused::new(Code::NotReady, "this node is starting: try again"));
        self.archive_service.call(request).await.unwrap_or_else(starting)
    }

    /// Fails if these changes of a topic's settings turn tiering on, and this node has no bucket.
    pub(super) fn check_tiering(&self, changes: &[(&str, Option<&str>)]) -> Result<(), Refused> {
        if changes.contains(&(REMOTE_STORAGE_ENABLE, Some("true"))) { self.check_has_bucket() } else { Ok(()) }
    }

    fn check_has_bucket(&self) -> Result<(), Refused> {
        if self.config.archive.url.is_some() {
            return Ok(());
        }
        let message =
            format!("node {} has no bucket for tiered storage; set archive.url in each node's config", self.node());
        Err(Refused::with_error_code(ErrorCode::ARCHIVE_REFUSED, message))
    }
}
