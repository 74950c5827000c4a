//! The native long poll for the replies in a reply destination.

use super::stream::{PendingResponse, Response, deferred_response};
use highwater_broker::{
    Broker,
    operations::{HeldReply, ReplyOwner},
};
use highwater_protocol::{
    api::{ReceiveReplies, ReceivedReplies},
    clock, limits,
};
use std::time::Duration;
use tokio::time::timeout_at;

/// Longest wait for a reply. A poll whose client has dropped its stream ends by then.
const WAIT_MAX: Duration = Duration::from_secs(30);

pub(super) fn receive(broker: &Broker, owner: &ReplyOwner, request: &ReceiveReplies) -> PendingResponse {
    let deadline = clock::now() + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
    let replies = broker.receive_replies(owner, request.address, limits::BATCH_BYTES_MAX as usize);

    deferred_response(async move {
        let replies = match timeout_at(deadline, replies).await {
            Ok(Ok(replies)) => replies,
            Ok(Err(error)) => return Response::from(error),
            Err(_) => Vec::new(),
        };

        let mut response = Response::new(ReceivedReplies {});
        for HeldReply { batch, permit } in replies {
            response.body.push(batch.into_bytes());
            match &mut response.permit {
                Some(held) => held.merge(permit),
                None => response.permit = Some(permit),
            }
        }
        response
    })
}
