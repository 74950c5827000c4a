//! ListPartitionReassignments, which tools send when they describe topics. Clients cannot start a reassignment, so the
//! list is empty.

use super::{
    answer::Serve,
    client::Client,
    wire::{ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, message},
};

impl Serve for ListPartitionReassignmentsRequest {
    async fn serve(self, _: &Client, _: i16) -> ListPartitionReassignmentsResponse {
        message!(ListPartitionReassignmentsResponse { error_message: None })
    }
}
