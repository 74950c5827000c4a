//! ListPartitionReassignments, which tools send when they describe topics. Clients cannot start a reassignment, so the
//! list is empty.

use super::{
    client::Client,
    handler::SimpleHandler,
    wire::{ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, message},
};

impl SimpleHandler for ListPartitionReassignmentsRequest {
    async fn handle(self, _: &Client, _: i16) -> ListPartitionReassignmentsResponse {
        message!(ListPartitionReassignmentsResponse { error_message: None })
    }
}
