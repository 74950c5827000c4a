//! Requests between the gateways of the nodes. A tool asks one node, but a client may be connected to any other.
//!
//! The node of the tool checks the tool's rights. A node of an older release responds with nothing.

use super::{
    clients::{Call, Directory, Selection},
    pull::RecentQueries,
};
use crate::rocketmq::{
    Context, Error, ErrorKind,
    deliveries::{self, Deliveries, Sums},
};
use bytes::Bytes;
use futures_util::future::{FutureExt as _, join_all};
use highwater_broker::Broker;
use highwater_protocol::types::{GroupName, NodeId, TopicName, decode, encode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::time::Duration;

/// Longest wait for a node that responds from its memory.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait for a node's counts. The dashboard waits only 3 s for a group's progress.
const COUNTS_TIMEOUT: Duration = Duration::from_millis(500);

/// A request to the gateway of a node.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Returns [`Directory::list`].
    List(Selection),
    /// Returns [`Directory::call`].
    Call(Call),
    /// Returns [`RecentQueries::take`].
    TakeQuery(u64),
    /// Returns the [`Sums`] of a group in some topics, or else of all consumers, at the sender's time in milliseconds.
    Deliveries(Option<(GroupName, Vec<TopicName>)>, u64),
}

/// The state of a node that the other nodes can reach. Clones share it.
#[derive(Clone, Default)]
pub(in crate::rocketmq) struct Relay {
    pub(super) clients: Directory,
    pub(super) queries: RecentQueries,
    pub(in crate::rocketmq) deliveries: Deliveries,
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
            Some(Request::TakeQuery(query)) => encode(&self.queries.take(query).await),
            Some(Request::Deliveries(None, now_ms)) => encode(&self.deliveries.total(now_ms)),
            Some(Request::Deliveries(Some((group, topics)), now_ms)) => {
                encode(&self.deliveries.of_group(&group, topics, now_ms))
            }
            None => Bytes::new(),
        }
    }
}

/// Sends a request to one node.
pub(super) async fn ask<T: DeserializeOwned>(
    context: &Context,
    node: NodeId,
    request: &Request,
    timeout: Duration,
) -> Result<T, Error> {
    match context.broker().call_gateway(node, encode(request), timeout).await {
        Ok(response) => decode(&response).map_err(|_| {
            Error::unsupported(format!("node {node} runs a release that does not report its clients; upgrade it"))
        }),
        Err(error) => Err(Error::new(ErrorKind::Unavailable, format!("{error}; try again"))),
    }
}

/// Sends a request to several nodes at once.
pub(super) async fn ask_each<T: DeserializeOwned>(
    context: &Context,
    nodes: &[NodeId],
    request: &Request,
) -> Vec<Result<T, Error>> {
    join_all(nodes.iter().map(|node| ask(context, *node, request, NODE_TIMEOUT))).await
}

/// Returns the live nodes, this one first.
pub(super) fn live_nodes(context: &Context) -> Vec<NodeId> {
    [vec![context.broker().node()], context.broker().live_peers()].concat()
}

/// Adds up what the nodes that respond have delivered to a group from some topics, or else to all consumers.
pub(super) async fn delivered(context: &Context, subscription: Option<(GroupName, Vec<TopicName>)>) -> Sums {
    let request = Request::Deliveries(subscription, context.env().now_ms());
    let asked = live_nodes(context).into_iter().map(|node| ask::<Sums>(context, node, &request, COUNTS_TIMEOUT));
    deliveries::add_up(join_all(asked).await.into_iter().flatten())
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
            encode(&Request::Deliveries(Some((GroupName::from_static("g"), vec![TopicName::from_static("t")])), 7)),
            encode(&Sums::default()),
        ];
        highwater_raft::testing::golden("peers/gateway.hex", &parts.concat());
    }
}
