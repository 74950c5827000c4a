//! Transactions at a coordinator, outside its state machine: the requests, and the leader's timers and markers.

mod handle;
mod leader;

pub use handle::Executed;
pub use leader::MarkerDelivery;
pub(super) use leader::{Outlet, TransactionLeader};

use super::{classic, handle::ResponseSlot, machine::StageOffsets};
use crate::transaction::machine::{Close, Command, Marker, Rejection, Reply, Ticket};
use highwater_protocol::{
    api::{self, ErrorCode, Refused},
    types::{GroupName, TopicPartition, TransactionalId},
};
use std::rc::Rc;
use tokio::sync::watch;

/// A request to a coordinator's replica on this node.
#[derive(Debug)]
pub(super) enum Request {
    Execute(Command, ResponseSlot<Execution>),
    /// All participants have applied a transaction's marker.
    Delivered(Close),
    /// Asks whether a transaction's participants will still get a marker.
    IsUnfinished(Ticket, ResponseSlot<bool>),
    List(api::ListTransactions, Option<TransactionalId>, ResponseSlot<api::TransactionList>),
    /// Stages offsets, after validating the Kafka member if there is one.
    Stage(Box<StageOffsets>, Option<classic::MemberIdentity>, classic::Responder<api::Committed>),
    Resolve(Marker, ResponseSlot<api::Done>),
    /// Asks for the transactions that have staged offsets. The response may be stale.
    ListStaging(ResponseSlot<Vec<Ticket>>),
}

impl Request {
    /// Fails the request with `error`, without carrying it out.
    pub(super) fn reject(self, error: Refused) {
        match self {
            Self::Execute(_, slot) => slot.respond(Err(error)),
            Self::Delivered(_) => {}
            Self::IsUnfinished(_, slot) => slot.respond(Err(error)),
            Self::List(.., slot) => slot.respond(Err(error)),
            Self::Stage(.., slot) => slot.respond(Err(error)),
            Self::Resolve(_, slot) => slot.respond(Err(error)),
            Self::ListStaging(slot) => slot.respond(Err(error)),
        }
    }
}

/// A request that waits for a command or a barrier.
pub(super) enum Pending {
    Execute(TransactionalId, Option<ResponseSlot<Execution>>),
    Close(Close),
    IsUnfinished(Ticket, ResponseSlot<bool>),
    List(api::ListTransactions, Option<TransactionalId>, ResponseSlot<api::TransactionList>),
    Stage(Rc<ProposedOffsets>, classic::Responder<api::Committed>),
}

/// The offsets of a `Stage` request.
pub(super) struct ProposedOffsets {
    id: TransactionalId,
    group: GroupName,
    partitions: Vec<TopicPartition>,
}

/// The result of a command.
#[derive(Debug)]
pub(super) struct Execution {
    result: Result<Reply, Rejection>,
    /// Becomes true when all participants of the id's ending transaction have its marker; `None` without one.
    is_delivered: Option<watch::Receiver<bool>>,
}

fn to_api_error(id: &TransactionalId, rejection: Rejection) -> Refused {
    let code = match rejection {
        Rejection::UnknownProducer => ErrorCode::UNKNOWN_TRANSACTIONAL_ID,
        Rejection::Fenced => ErrorCode::PRODUCER_FENCED,
        Rejection::TimedOut => ErrorCode::TRANSACTION_ABORTED,
        Rejection::Ending => ErrorCode::TRANSACTION_ENDING,
        Rejection::NotEnlisted => ErrorCode::NOT_ENLISTED,
        Rejection::NotOpen => ErrorCode::INVALID_TRANSACTION_STATE,
        Rejection::Full => ErrorCode::OVERLOADED,
    };
    Refused::with_error_code(code, format!("transactional id {id}: {rejection}"))
}
