//! The handler's side: sending a reply to the node of its destination, directly or through another node.
//!
//! A node that fails is avoided for a while, so that the requests of a requester that died with its node do not each
//! hold up their handler for a timeout.

use crate::{
    ClientState, RequestError,
    connection::{
        cluster::RETRY_BACKOFF,
        pipeline::Pipeline,
        pool::{unexpected_response, unreachable_error},
    },
};
use bytes::Bytes;
use highwater_protocol::{
    api::{Code, Kind, Message, Refused, ReplyAddress, SendReply},
    clock,
    types::NodeId,
    wire::StreamClosed,
};
use highwater_util::retry;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Time that a node has to confirm a reply. A node that passes a reply on gives up sooner.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a node that could not be reached is used only if there is no other.
const AVOID_DURATION: Duration = Duration::from_secs(30);

/// The state of a client's replies to each node.
#[derive(Default)]
pub(crate) struct ReplyLinks(Mutex<BTreeMap<NodeId, Link>>);

enum Link {
    /// Replies have a pipeline of their own, so that they never wait for a produce request.
    Open(Pipeline),
    AvoidedUntil(Instant),
}

impl ReplyLinks {
    /// Sends an encoded batch. While the destination is full, retries until the request timeout.
    pub(super) async fn send(
        &self,
        client: &ClientState,
        address: ReplyAddress,
        batch: Bytes,
    ) -> Result<(), RequestError> {
        let deadline = clock::now() + client.request_timeout;
        let is_retried = |error: &RequestError| error.code() == Some(Code::Overloaded) && clock::now() < deadline;
        retry(RETRY_BACKOFF, is_retried, || self.send_through_any_node(client, address, &batch)).await
    }

    async fn send_through_any_node(
        &self,
        client: &ClientState,
        address: ReplyAddress,
        batch: &Bytes,
    ) -> Result<(), RequestError> {
        let mut last_error = unreachable_error(&address.node(), "no known nodes");
        for node in self.candidates(client, address.node()) {
            let Err(error) = self.send_through(client, node, address, batch).await else { return Ok(()) };
            match &error {
                RequestError::Unreachable { .. } | RequestError::TimedOut { .. } => {
                    self.0.lock().insert(node, Link::AvoidedUntil(clock::now() + AVOID_DURATION));
                }
                // Another node may be able to pass the reply on.
                RequestError::Refused { refused }
                    if matches!(refused.code, Code::NotReady | Code::TimedOut | Code::Unsupported) => {}
                _ => return Err(error),
            }
            last_error = error;
        }
        Err(last_error)
    }

    /// Returns the nodes to try, the destination's own first.
    fn candidates(&self, client: &ClientState, destination: NodeId) -> Vec<NodeId> {
        let mut nodes = client.cluster.pool.nodes();
        nodes.sort_by_key(|node| *node != destination);

        let links = self.0.lock();
        let now = clock::now();
        let is_avoided = |node: &NodeId| matches!(links.get(node), Some(Link::AvoidedUntil(until)) if now < *until);
        if !nodes.iter().all(is_avoided) {
            nodes.retain(|node| !is_avoided(node));
        }
        nodes
    }

    async fn send_through(
        &self,
        client: &ClientState,
        node: NodeId,
        address: ReplyAddress,
        batch: &Bytes,
    ) -> Result<(), RequestError> {
        let response = self.pipeline(client, node).await?.send(SendReply { address }.into(), vec![batch.clone()]).await;
        match response.unwrap_or_else(|_| Err(StreamClosed("the connection has ended".into()))) {
            Ok(response) => match response.message {
                Message::Done(_) => Ok(()),
                Message::Refused(refused) => Err(RequestError::Refused { refused }),
                other => Err(unexpected_response(&format!("node {node}"), "SendReply", &other)),
            },
            Err(_) if client.cluster.pool.is_closed() => Err(RequestError::Closed),
            Err(StreamClosed(reason)) => Err(unreachable_error(&node, &reason)),
        }
    }

    async fn pipeline(&self, client: &ClientState, node: NodeId) -> Result<Pipeline, RequestError> {
        let connection = client.cluster.pool.connection(node).await?;
        if connection.welcome.feature_level < Kind::SendReply.feature_level() {
            let reason = format!("node {node} runs an older release, which cannot send replies; upgrade all nodes");
            return Err(RequestError::Refused { refused: Refused::new(Code::Unsupported, reason) });
        }

        let mut links = self.0.lock();
        if let Some(Link::Open(pipeline)) = links.get(&node)
            && !pipeline.is_closed()
        {
            return Ok(pipeline.clone());
        }
        let (pipeline, driver) = Pipeline::new(connection.liveness.clone(), CONFIRM_TIMEOUT, Arc::default(), |_| ());
        client.host.spawn(Box::pin(driver));
        links.insert(node, Link::Open(pipeline.clone()));
        Ok(pipeline)
    }
}
