//! Requests between the gateways of the nodes. A tool asks one node, but a client may be connected to any other.
//!
//! The node of the tool checks the tool's rights. A node of an older release responds with nothing, which counts as
//! having no clients.

use super::{
    clients::{Call, Directory, Selection},
    pull::RecentQueries,
};
use crate::rocketmq::{Context, Error, ErrorKind};
use bytes::Bytes;
use futures_util::future::{FutureExt as _, join_all};
use highwater_broker::Broker;
use highwater_protocol::types::{NodeId, decode, encode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::time::Duration;

/// Longest wait for a node that responds from its memory.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to the gateway of a node.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Returns [`Directory::list`].
    List(Selection),
    /// Returns [`Directory::call`].
    Call(Call),
    /// Returns [`RecentQueries::take`].
    TakeQuery(u64),
}

/// The state of a node that the other nodes can reach. Clones share it.
#[derive(Clone, Default)]
pub(in crate::rocketmq) struct Relay {
    pub(super) clients: Directory,
    pub(super) queries: RecentQueries,
}

impl Relay {
    /// Creates the state, and serves the requests of all nodes from it.
    pub(in crate::rocketmq) fn serve(broker: &Broker) -> Self {
        let relay = Self::default();
        let served = relay.clone();
        broker.serve_gateway_requests(move |request| served.clone().respond(request).boxed());
        relay
    }

    async fn respond(self, request: Bytes) -> Bytes {
        let request = decode::<Request>(&request).ok();
        match request {
            Some(Request::List(selection)) => encode(&self.clients.list(&selection)),
            Some(Request::Call(call)) => encode(&self.clients.call(call).await),
            Some(Request::TakeQuery(query)) => encode(&self.queries.take(query)),
            None => Bytes::new(),
        }
    }
}

/// Sends a request to one node. The response is the default if the node does not know the request.
pub(super) async fn ask<T: DeserializeOwned + Default>(
    context: &Context,
    node: NodeId,
    request: &Request,
    timeout: Duration,
) -> Result<T, Error> {
    match context.broker().call_gateway(node, encode(request), timeout).await {
        Ok(response) => Ok(decode(&response).unwrap_or_default()),
        Err(error) => Err(Error::new(ErrorKind::Unavailable, format!("{error}; try again"))),
    }
}

/// Sends a request to several nodes at once.
pub(super) async fn ask_each<T: DeserializeOwned + Default>(
    context: &Context,
    nodes: &[NodeId],
    request: &Request,
) -> Vec<Result<T, Error>> {
    join_all(nodes.iter().map(|node| ask(context, *node, request, NODE_TIMEOUT))).await
}

#[cfg(test)]
mod tests {
    use super::{
        super::clients::{Client, ClientResponse, Listed, Listing},
        *,
    };
    use highwater_protocol::api::Binary;

    #[test]
    fn encoding_of_relayed_requests_and_responses_matches_golden_file() {
        let body = Binary(vec![1]);
        let fields = vec![("a".into(), "b".into())];
        let call = Call { connection: 1, group: "g".into(), topic: None, code: 2, fields, body: body.clone() };
        let client = Client { id: "i".into(), address: "a".into(), language: "GO".into(), version: 3, seen_ms: 4 };
        let listing = Listing { clients: vec![Listed { group: "g".into(), connection: 1, client }], is_partial: false };

        let parts = [
            encode(&Request::List(Selection::Producers(None))),
            encode(&Request::List(Selection::Consumer("g".into(), "i".into()))),
            encode(&Request::Call(call)),
            encode(&Request::TakeQuery(5)),
            encode(&listing),
            encode(&Some(ClientResponse { status: 6, remark: "r".into(), body })),
        ];
        highwater_raft::testing::golden("peers/gateway.hex", &parts.concat());
    }
}
