//! Requests about transactions between nodes: both sides of [`Service::Transaction`].

use crate::{
    Broker,
    consumer_group::Executed,
    peer::ServiceHandler,
    runtime::Service,
    transaction::machine::{Command, Marker, Ticket},
};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use highwater_protocol::{
    api::{self, Code, Refused},
    types::{NodeId, TopicPartition, TransactionalId, decode, encode},
};
use highwater_raft::GroupId;
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};

/// The timeout of a request to another node. It allows for a coordinator that waits for markers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A Raft group that applies markers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recipient {
    /// A partition.
    #[serde(rename = "p")]
    Partition(TopicPartition),
    /// The coordinator of consumer groups with this Raft group id.
    #[serde(rename = "c")]
    Coordinator(u64),
}

/// A request to the node that leads a coordinator or partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionRequest {
    /// Runs a command, and waits for the markers if the flag is set.
    #[serde(rename = "e")]
    Execute(Command, bool),
    /// Asks whether a transaction's participants will still get a marker.
    #[serde(rename = "u")]
    IsUnfinished(Ticket),
    /// Lists the transactional ids of the coordinator with this Raft group id.
    #[serde(rename = "l")]
    List(u64, api::ListTransactions),
    /// Continues such a list after an id.
    #[serde(rename = "n")]
    ListAfter(u64, api::ListTransactions, TransactionalId),
    /// Applies a marker.
    #[serde(rename = "m")]
    Mark(Marker, Vec<Recipient>),
}

/// The response to the [`TransactionRequest`] in the same position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionResponse {
    /// The command's result.
    #[serde(rename = "e")]
    Executed(Executed),
    /// Whether the transaction is unfinished.
    #[serde(rename = "u")]
    Unfinished(bool),
    /// The ids.
    #[serde(rename = "l")]
    Listed(api::TransactionList),
    /// The recipients that may not have applied the marker.
    #[serde(rename = "m")]
    Unmarked(Vec<Recipient>),
}

impl Broker {
    /// Returns the function that serves [`Service::Transaction`].
    pub fn transaction_service(&self) -> ServiceHandler {
        let broker = self.clone();
        Arc::new(move |request: Bytes| {
            let broker = broker.clone();
            async move {
                encode(&match decode(&request) {
                    Ok(request) => broker.serve_transaction_request(request).await,
                    Err(error) => Err(Refused::new(Code::BadRequest, format!("invalid transaction request: {error}"))),
                })
            }
            .boxed()
        })
    }

    /// Sends a request to a leader, if one is known. Errors name no leader: their client has not asked for that one.
    pub(super) async fn call_node(
        &self,
        node: Option<NodeId>,
        request: TransactionRequest,
    ) -> Result<TransactionResponse, Refused> {
        let unavailable = |reason: &dyn std::fmt::Display| {
            Refused::new(Code::NotReady, format!("the transaction coordinator is unavailable ({reason}); try again"))
        };
        let response = match node.ok_or_else(|| unavailable(&"election in progress"))? {
            node if node == self.node() => self.serve_transaction_request(request).await,
            node => {
                let sent = self.peer_client.send_request(node, Service::Transaction, encode(&request), REQUEST_TIMEOUT);
                decode(&sent.await.map_err(|error| unavailable(&error))?).map_err(|error| unavailable(&error))?
            }
        };
        response.map_err(|error| if error.code == Code::NotCoordinator { unavailable(&"it has moved") } else { error })
    }

    fn serve_transaction_request(
        &self,
        request: TransactionRequest,
    ) -> BoxFuture<'_, Result<TransactionResponse, Refused>> {
        use {TransactionRequest as Q, TransactionResponse as R};
        Box::pin(async move {
            Ok(match request {
                Q::Execute(command, wait) => R::Executed(self.groups.execute_transaction_command(command, wait).await?),
                Q::IsUnfinished(ticket) => R::Unfinished(self.groups.is_transaction_unfinished(ticket).await?),
                Q::List(coordinator, list) => {
                    R::Listed(self.groups.list_transactions(GroupId(coordinator), list, None).await?)
                }
                Q::ListAfter(coordinator, list, after) => {
                    R::Listed(self.groups.list_transactions(GroupId(coordinator), list, Some(after)).await?)
                }
                Q::Mark(marker, recipients) => R::Unmarked(self.apply_marker(marker, recipients).await),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::machine::{Reply, TimeOut};
    use highwater_protocol::types::{ProducerId, TopicId, TransactionalProducer};

    #[test]
    fn encoding_of_peer_transaction_requests_and_responses_matches_golden_file() {
        use {TransactionRequest as Q, TransactionResponse as R};
        let producer = TransactionalProducer { id: "shop".parse().unwrap(), producer: ProducerId(7), epoch: 2 };
        let ticket = Ticket { producer, number: 9 };
        let partition = Recipient::Partition(TopicPartition { topic: TopicId([7; 16]), partition: 1 });
        let requests = [
            Q::Execute(Command::TimeOut(TimeOut { id: ticket.producer.id.clone(), number: 9 }), true),
            Q::IsUnfinished(ticket.clone()),
            Q::List(1, api::ListTransactions::default()),
            Q::Mark(ticket.abort_marker(), vec![partition, Recipient::Coordinator(1)]),
        ];
        let executed = |reply| R::Executed(Executed { reply, is_complete: true });
        let responses = [
            executed(Reply::Ready(ProducerId(7), 3)),
            executed(Reply::Enlisted(ticket)),
            executed(Reply::Done),
            R::Unfinished(true),
            R::Listed(api::TransactionList::default()),
            R::Unmarked(vec![partition]),
        ];
        let responses = responses.map(Ok::<_, Refused>);

        highwater_raft::testing::golden("peers/transaction.hex", &[encode(&requests), encode(&responses)].concat());
        assert_eq!(decode::<Vec<Q>>(&encode(&requests)).unwrap(), requests);
        assert_eq!(decode::<Vec<Result<R, Refused>>>(&encode(&responses)).unwrap(), responses);
    }
}
