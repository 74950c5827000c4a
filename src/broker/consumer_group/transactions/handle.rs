//! Requests about transactions, to the coordinators that this node leads.

use super::{Execution, MarkerDelivery, Request, to_api_error};
use crate::{
    consumer_group::{Groups, actor, classic, convert, handle::ResponseSlot, machine::StageOffsets},
    transaction::machine::{Close, Command, Marker, Rejection, Reply, Ticket},
};
use highwater_protocol::{
    api::{self, Refused},
    clock,
    types::{NodeId, TransactionalId},
};
use highwater_raft::GroupId;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::{sync::watch, time::Instant};

/// Longest time that a request waits for the participants of an ending transaction.
const MARKER_WAIT: Duration = Duration::from_secs(2);

/// The result of a coordinator's command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Executed {
    /// The reply.
    #[serde(rename = "r")]
    pub reply: Reply,
    /// Whether all participants of the id's transactions so far are known to have their markers.
    #[serde(rename = "c", default)]
    pub is_complete: bool,
}

impl Groups {
    /// Returns the coordinator of a transactional id: the Raft group, and its leader as far as this node knows. Like
    /// that of consumer groups, this mapping must never change.
    pub fn transaction_coordinator_of(&self, id: &TransactionalId) -> (GroupId, Option<NodeId>) {
        self.coordinator_of_key(id.as_str())
    }

    async fn call_for_transaction<T: Send + 'static>(
        &self,
        coordinator: (GroupId, Option<NodeId>),
        request: impl FnOnce(ResponseSlot<T>) -> Request,
    ) -> Result<T, Refused> {
        let request = |slot| actor::Request::Transaction(request(slot));
        self.call_coordinator(coordinator, ("Raft group", &coordinator.0.0), Duration::ZERO, request).await
    }

    /// Runs a command, once the id's ending transaction is out of its way. `Init` and `Enlist` return only when that
    /// transaction is complete, and so does any other command with `wait`, if it does not take too long.
    pub async fn execute_transaction_command(&self, command: Command, wait: bool) -> Result<Executed, Refused> {
        let id = command.id();
        let needs_completion = matches!(command, Command::Init(_) | Command::Enlist(_));
        let deadline = clock::now() + self.delays().extend(MARKER_WAIT);
        loop {
            let request = |slot| Request::Execute(command.clone(), slot);
            let Execution { result, is_delivered } =
                self.call_for_transaction(self.transaction_coordinator_of(id), request).await?;

            let is_blocked = result == Err(Rejection::Ending);
            let waits = is_blocked || (result.is_ok() && (needs_completion || wait));
            let is_complete = match is_delivered {
                Some(is_delivered) if waits => wait_for_markers(is_delivered, deadline).await,
                Some(is_delivered) => *is_delivered.borrow(),
                None => true,
            };

            return match result {
                Err(Rejection::Ending) if is_complete && clock::now() < deadline => continue,
                Err(rejection) => Err(to_api_error(id, rejection)),
                Ok(_) if needs_completion && !is_complete => Err(to_api_error(id, Rejection::Ending)),
                Ok(reply) => Ok(Executed { reply, is_complete }),
            };
        }
    }

    /// Whether a transaction's participants will still get a marker. The response is never stale.
    pub async fn is_transaction_unfinished(&self, ticket: Ticket) -> Result<bool, Refused> {
        let coordinator = self.transaction_coordinator_of(&ticket.producer.id);
        self.call_for_transaction(coordinator, |slot| Request::IsUnfinished(ticket, slot)).await
    }

    /// Lists or describes the transactional ids of one coordinator. The response is never stale.
    pub async fn list_transactions(
        &self,
        coordinator: GroupId,
        list: api::ListTransactions,
        after: Option<TransactionalId>,
    ) -> Result<api::TransactionList, Refused> {
        self.call_for_transaction((coordinator, None), |slot| Request::List(list, after, slot)).await
    }

    /// Stages offsets for a native member, or for the Kafka member `identity`.
    pub async fn stage_offsets(
        &self,
        ticket: Ticket,
        commit: api::Commit,
        identity: Option<classic::MemberIdentity>,
    ) -> classic::Outcome<api::Committed> {
        let api::Commit { group, member, generation, sequence, offsets } = commit;
        let offsets = offsets.into_iter().map(convert::to_commit_offset).collect();
        let member = member.map(|member| (member, generation, sequence));
        let stage = Box::new(StageOffsets { ticket, group: group.clone(), member, offsets });
        self.call(group, |slot| actor::Request::Transaction(Request::Stage(stage, identity, slot))).await
    }

    /// Applies a marker to the offsets that its transaction has staged at a coordinator.
    pub async fn resolve_offsets(&self, coordinator: GroupId, marker: Marker) -> Result<(), Refused> {
        self.call_for_transaction((coordinator, None), |slot| Request::Resolve(marker, slot)).await.map(drop)
    }

    /// Returns the transactions that have staged offsets at the coordinators that this node leads.
    pub async fn staging_transactions(&self) -> Vec<(GroupId, Ticket)> {
        let responses = self.call_all(|slot| actor::Request::Transaction(Request::ListStaging(slot))).await;
        let mut staging = Vec::new();
        for (coordinator, tickets) in responses {
            staging.extend(tickets.into_iter().flatten().map(|ticket| (coordinator, ticket)));
        }
        staging
    }

    /// Reports that all participants have applied a delivery's marker.
    pub fn complete_marker_delivery(&self, delivery: MarkerDelivery) {
        let (coordinator, _) = self.transaction_coordinator_of(&delivery.id);
        let close = Close { id: delivery.id, number: delivery.ending.marker.number };
        self.send(coordinator, actor::Request::Transaction(Request::Delivered(close)));
    }
}

/// Returns whether the markers were delivered before the deadline, and before the end of the leader's term.
async fn wait_for_markers(mut is_delivered: watch::Receiver<bool>, deadline: Instant) -> bool {
    let delivered = async { is_delivered.wait_for(|is_delivered| *is_delivered).await.is_ok() };
    tokio::time::timeout_at(deadline, delivered).await.unwrap_or(false)
}
