//! Reply destinations: mailboxes in this node's memory, for request and reply and for temporary queues and topics.
//!
//! A connection opens a destination and puts its address into the records that it produces. A reader of such a record
//! can send to the address through any node; only the owning connection receives. Replies are kept in order until they
//! are received. Acknowledgements, selectors and fan-out to the connection's subscribers are left to its gateway.
//!
//! **Invariants**
//! - Nothing is written to disk or to the cluster's metadata.
//! - An address is never used again, and cannot be guessed. It is the permission to send: no ACL applies.
//! - Destinations are bounded in number, and their replies in bytes, per connection and per node.

mod registry;

pub use registry::{HeldReply, ReplyOwner};

pub(super) use registry::Registry;

use crate::{
    Broker,
    peer::ServiceHandler,
    runtime::{BytePermit, PeerClientError, Service},
};
use bytes::Bytes;
use futures_util::future::{Either, FutureExt, ready};
use highwater_protocol::{
    api::{Code, ErrorCode, Refused, ReplyAddress, ReplyDestinationOpened},
    batch::Batch,
    types::{NodeId, decode, encode},
};
use ring::rand::{SecureRandom, SystemRandom};
use std::{sync::Arc, time::Duration};
use tokio::sync::oneshot;

/// Timeout for passing a reply on to the node of its destination.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);

impl Broker {
    /// Creates the owner of one connection's reply destinations. The gateway drops it when the connection ends.
    pub fn new_reply_owner(&self) -> ReplyOwner {
        self.replies.new_owner()
    }

    /// Creates a reply destination on this node.
    pub fn open_reply_destination(&self, owner: &ReplyOwner) -> Result<ReplyDestinationOpened, Refused> {
        self.check_login()?;

        let secret = u128::from_le_bytes(self.secure_random()?);
        let id_seed = (u64::from_le_bytes(self.secure_random()?), u64::from_le_bytes(self.secure_random()?));
        owner.open(secret)?;
        Ok(ReplyDestinationOpened { address: ReplyAddress::new(self.node(), secret), id_seed })
    }

    /// Deletes a destination of `owner` with its replies. Does nothing if `owner` has no such destination.
    pub fn close_reply_destination(&self, owner: &ReplyOwner, address: ReplyAddress) -> Result<(), Refused> {
        self.check_login()?;
        owner.close(address.secret());
        Ok(())
    }

    /// Waits until a destination of `owner` has replies, and removes the oldest: at least one, and more up to
    /// `bytes_max`. The future is cancel-safe, and does not keep the destination alive.
    pub fn receive_replies(
        &self,
        owner: &ReplyOwner,
        address: ReplyAddress,
        bytes_max: usize,
    ) -> impl Future<Output = Result<Vec<HeldReply>, Refused>> + use<> {
        let authorized = self.check_login();
        let destination = owner.find(address.secret());
        async move {
            authorized?;
            destination.ok_or_else(Refused::reply_destination_gone)?.receive(bytes_max).await
        }
    }

    /// Sends one encoded batch to a destination on any node; an empty `batch` only checks that the destination exists.
    /// The send starts at once, and holds `permit` until it ends. To keep replies in order, wait for each result.
    ///
    /// # Errors
    /// - [`ErrorCode::REPLY_DESTINATION_GONE`] if the destination does not exist. It never will.
    /// - [`ErrorCode::REPLY_NODE_UNREACHABLE`] if its node cannot be reached, and [`Code::Overloaded`] if it is full.
    /// - [`Code::TimedOut`] if its node does not respond. The reply may have arrived.
    pub fn send_reply(
        &self,
        address: ReplyAddress,
        batch: Bytes,
        permit: BytePermit,
    ) -> impl Future<Output = Result<(), Refused>> + use<> {
        let node = address.node();
        if let Err(error) = self.check_login().and_then(|()| self.check_reachable(node)) {
            return Either::Left(ready(Err(error)));
        }
        if node == self.node() {
            return Either::Left(ready(deliver(&self.replies, address.secret(), &batch)));
        }

        let request = encode_forwarded(address.secret(), &batch);
        let response = self.peer_client.send_request(node, Service::Reply, request, FORWARD_TIMEOUT);
        let (result_sender, result) = oneshot::channel();
        self.env.spawn(async move {
            let _ = result_sender.send(response.await);
            drop(permit);
        });

        Either::Right(result.map(move |result| match result {
            // A node of an older release sends an empty response, and has no destinations.
            Ok(Ok(response)) => match decode::<Option<Refused>>(&response) {
                Ok(error) => error.map_or(Ok(()), Err),
                Err(_) => Err(Refused::reply_destination_gone()),
            },
            Ok(Err(PeerClientError::Unreachable { .. })) => Err(unreachable_error(node)),
            Ok(Err(PeerClientError::NoResponse { .. })) | Err(_) => {
                Err(Refused::new(Code::TimedOut, format!("node {node} did not confirm the reply")))
            }
        }))
    }

    /// Returns the handler of [`Service::Reply`], which receives the replies that other nodes pass on.
    pub fn reply_service(&self) -> ServiceHandler {
        let registry = self.replies.clone();
        Arc::new(move |request: Bytes| {
            let delivered = match request.split_first_chunk::<16>() {
                Some((secret, batch)) => deliver(&registry, u128::from_be_bytes(*secret), batch),
                None => Err(Refused::new(Code::BadRequest, "the forwarded reply has no address")),
            };
            ready(encode(&delivered.err())).boxed()
        })
    }

    fn check_reachable(&self, node: NodeId) -> Result<(), Refused> {
        if self.is_alive(node) {
            return Ok(());
        }

        let nodes = &self.controller.metadata().nodes;
        let is_outside_cluster = nodes.contains_key(&self.node()) && !nodes.contains_key(&node);
        Err(if is_outside_cluster { Refused::reply_destination_gone() } else { unreachable_error(node) })
    }

    /// Returns bytes that no client can predict. A simulation must be reproducible, and takes them from its seed.
    fn secure_random<const N: usize>(&self) -> Result<[u8; N], Refused> {
        let mut bytes = [0; N];
        if self.env.is_simulated() {
            bytes.copy_from_slice(&self.env.random_bytes()[..N]);
        } else if SystemRandom::new().fill(&mut bytes).is_err() {
            return Err(Refused::new(Code::Internal, "the operating system provides no random numbers"));
        }
        Ok(bytes)
    }
}

/// Validates a batch and adds it to a destination of this node.
fn deliver(registry: &Registry, secret: u128, batch: &[u8]) -> Result<(), Refused> {
    if batch.is_empty() {
        return registry.deliver(secret, None);
    }

    // A slice would keep the whole buffer of its frame, which the reply pool does not count.
    let batch = Batch::parse(Bytes::copy_from_slice(batch)).and_then(|batch| batch.check_produced().map(|()| batch));
    let batch = batch.map_err(|error| Refused::new(Code::BadBatch, format!("invalid reply: {error}")))?;
    registry.deliver(secret, Some(batch))
}

/// Encodes a request of [`Service::Reply`]. Its response is an optional [`Refused`].
fn encode_forwarded(secret: u128, batch: &[u8]) -> Bytes {
    [&secret.to_be_bytes()[..], batch].concat().into()
}

fn unreachable_error(node: NodeId) -> Refused {
    let message = format!("node {node}, which holds the reply destination, is unreachable");
    Refused::with_error_code(ErrorCode::REPLY_NODE_UNREACHABLE, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_of_forwarded_reply_and_its_responses_matches_golden_file() {
        let refused = Refused::with_error_code(ErrorCode::REPLY_DESTINATION_GONE, "gone");
        let parts = [encode_forwarded(0x0102, b"batch"), encode(&None::<Refused>), encode(&Some(refused))];
        highwater_raft::testing::golden("peers/reply.hex", &parts.concat());
    }

    #[test]
    fn reply_that_is_not_one_valid_batch_is_rejected() {
        let registry = Registry::default();
        let owner = registry.new_owner();
        owner.open(1).unwrap();

        assert_eq!(deliver(&registry, 1, b"not a batch").unwrap_err().code, Code::BadBatch);
        assert_eq!(deliver(&registry, 1, b""), Ok(()));
    }
}
