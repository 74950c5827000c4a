//! Requests about transactions, for all protocols. A request for a transactional id is passed on to the node that leads
//! its coordinator.
//!
//! **Invariant:** a transaction opens in a participant only with a ticket that this node got from its coordinator.

mod list;
mod markers;
mod peers;

pub use crate::transaction::machine::{Enlistment, Participants, Protocol as TransactionProtocol};
pub use list::ListingScope;
pub use peers::{TransactionRequest, TransactionResponse};

use super::{COMMAND_TIMEOUT, classic};
use crate::{
    Broker,
    consumer_group::Executed,
    partition::Handle,
    security::{acl::DeniedOffsets, auth::Resource},
    transaction::machine::{Command, End, Enlist, Init, Reply, Ticket},
};
use futures_util::future::join_all;
use highwater_protocol::{
    api::{self, Code, Refused},
    limits,
    types::{NodeId, ProducerId, TopicPartition, TransactionalId, TransactionalProducer, security::Operation},
};
use highwater_raft::observe::reached;
use std::time::Duration;

/// Timeout of learning or raising the cluster's feature level.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(2);

impl Broker {
    /// Checks that the caller may perform an operation on a transactional id. A generated id cannot be guessed, so
    /// knowing it is enough to write with it.
    pub fn check_transactional_id(&self, operation: Operation, id: &TransactionalId) -> Result<(), Refused> {
        match operation == Operation::Write && id.is_generated() {
            true => self.check_login(),
            false => self.check(operation, Resource::TransactionalId(id.as_str())),
        }
    }

    /// Raises the cluster to the feature level of transactions. Fails until all nodes are upgraded.
    pub async fn enable_transactions(&self) -> Result<(), Refused> {
        let raised = self.controller.ensure_feature_level(api::TRANSACTIONS_SINCE, FEATURE_LEVEL_TIMEOUT).await;
        raised
            .map_err(|error| Refused { message: format!("transactions are not available: {}", error.message), ..error })
    }

    /// Returns the longest timeout that a producer may set for its transactions, in milliseconds.
    pub fn transaction_timeout_ms_max(&self) -> u32 {
        self.config.groups.transaction_timeout_ms_max
    }

    /// Returns the reachable node that leads a transactional id's coordinator, if this node knows one.
    pub fn transaction_coordinator(&self, id: &TransactionalId) -> Option<NodeId> {
        self.groups.transaction_coordinator_of(id).1.filter(|node| self.is_alive(*node))
    }

    /// Issues a new epoch for a transactional id. Returns when its earlier transactions are complete.
    pub async fn init_transactions(&self, request: api::InitTransactions) -> Result<api::ProducerReady, Refused> {
        let api::InitTransactions { id, timeout_ms, current } = request;
        self.check_transactional_id(Operation::Write, &id)?;
        let timeout_ms_max = self.transaction_timeout_ms_max();
        if !(1..=timeout_ms_max).contains(&timeout_ms) {
            let message = format!(
                "invalid transaction timeout of {timeout_ms} ms; use 1 to {timeout_ms_max} ms, or raise \
                 groups.transaction_timeout_ms_max in the nodes' config"
            );
            return Err(Refused::with_error_code(api::ErrorCode::INVALID_TRANSACTION_TIMEOUT, message));
        }
        self.enable_transactions().await?;

        let spare = self.allocate_producer_id().await?;
        let level = self.controller.has_feature_level(limits::MANY_TRANSACTIONAL_IDS_SINCE, FEATURE_LEVEL_TIMEOUT);
        let coordinators = usize::try_from(self.controller.with_metadata(|it| it.coordinators)).unwrap_or(1).max(1);
        let ids_max = level.await.then(|| limits::TRANSACTIONAL_IDS_MAX / coordinators);
        match self.coordinate(Command::Init(Init { id, timeout_ms, current, spare, ids_max }), false).await?.reply {
            Reply::Ready(producer, epoch) => Ok(api::ProducerReady { producer, epoch: epoch.cast_signed() }),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Adds participants to a producer's transaction, without opening it in them.
    pub async fn add_to_transaction(
        &self,
        producer: &TransactionalProducer,
        participants: Participants,
    ) -> Result<(), Refused> {
        participants.groups.iter().try_for_each(|group| self.check(Operation::Read, group.into()))?;
        for partition in &participants.partitions {
            self.check(Operation::Write, partition.topic.into())?;
            self.check_accepts_markers(*partition)?;
        }
        self.request_ticket(producer, participants, Enlistment::Add).await.map(drop)
    }

    fn check_accepts_markers(&self, partition: TopicPartition) -> Result<(), Refused> {
        let metadata = self.controller.metadata();
        match metadata.group_of(partition).and(metadata.topic(partition.topic)) {
            Some(topic) if !topic.settings.is_restoring() => Ok(()),
            Some(_) => Err(Refused::new(Code::NotReady, "the topic is being restored from a backup; try again later")),
            None => Err(self.not_served_error(partition)),
        }
    }

    /// Opens a producer's transaction in partitions that this node leads, ahead of all later requests to them. Asks the
    /// coordinator only about those in which it is not open yet. Requests that follow check their own rights.
    pub async fn enlist_partitions(
        &self,
        producer: &TransactionalProducer,
        partitions: &[TopicPartition],
        enlistment: Enlistment,
    ) -> Result<(), Refused> {
        self.check_transactional_id(Operation::Write, &producer.id)?;
        let mut handles = Vec::new();
        for partition in partitions {
            // A worker that only settles records needs no right to write.
            let may_read = self.may(Operation::Read, partition.topic.into());
            handles.push(self.find_partition(if may_read { Operation::Read } else { Operation::Write }, *partition)?);
        }

        let are_open = join_all(handles.iter().map(|handle| is_open(handle, producer))).await;
        let mut missing = Vec::new();
        for (handle, is_open) in handles.iter().zip(are_open) {
            missing.extend((!is_open).then_some(handle));
        }
        if missing.is_empty() {
            return Ok(());
        }

        let mut participants = Participants::default();
        participants.partitions.extend(missing.iter().map(|handle| handle.partition()));
        let ticket = self.request_ticket(producer, participants, enlistment).await?;
        reached("transaction: enlisted");
        missing.into_iter().for_each(|handle| handle.begin_transaction(&ticket));
        Ok(())
    }

    pub(super) async fn enlist_native_partitions(&self, request: api::EnlistPartitions) -> Result<api::Done, Refused> {
        self.enlist_partitions(&request.producer, &request.partitions, Enlistment::Add).await.map(|()| api::Done {})
    }

    /// Stages offsets at the consumer group's coordinator, which this node must lead. `identity` is the Kafka member
    /// that has consumed the records; a native one is named in `commit`.
    pub async fn commit_in_transaction(
        &self,
        request: api::CommitInTransaction,
        identity: Option<classic::MemberIdentity>,
        enlistment: Enlistment,
    ) -> Result<Result<api::Committed, classic::GroupError>, Refused> {
        let api::CommitInTransaction { producer, mut commit } = request;
        self.check_transactional_id(Operation::Write, &producer.id)?;
        self.check(Operation::Read, (&commit.group).into())?;
        let denied = DeniedOffsets::remove_from(&mut commit.offsets, self);
        if denied.is_all() {
            return Ok(Ok(denied.add_to(api::Committed::default())));
        }

        let mut participants = Participants::default();
        participants.groups.insert(commit.group.clone());
        let ticket = self.request_ticket(&producer, participants, enlistment).await?;
        let staged = self.groups.stage_offsets(ticket, commit, identity).await?;
        reached("transaction: offsets staged");
        Ok(staged.map(|committed| denied.add_to(committed)))
    }

    pub(super) async fn commit_native_offsets(
        &self,
        request: api::CommitInTransaction,
    ) -> Result<api::Committed, Refused> {
        let staged = self.commit_in_transaction(request, None, Enlistment::Add).await?;
        staged.map_err(|error| Refused::new(Code::Internal, format!("unexpected error of a Kafka member: {error:?}")))
    }

    /// Commits or aborts a producer's transaction. Returns when the outcome is durable.
    pub async fn end_transaction(
        &self,
        request: api::EndTransaction,
        protocol: TransactionProtocol,
    ) -> Result<api::TransactionEnded, Refused> {
        let api::EndTransaction { producer, outcome, wait } = request;
        self.check_transactional_id(Operation::Write, &producer.id)?;
        self.enable_transactions().await?;

        let mut end = End { producer, outcome, protocol, spare: None };
        if end.needs_spare() {
            end.spare = Some(self.allocate_producer_id().await?);
        }
        match self.coordinate(Command::End(end), wait).await? {
            Executed { reply: Reply::Ready(producer, epoch), is_complete } => {
                Ok(api::TransactionEnded { producer, epoch, is_complete })
            }
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn request_ticket(
        &self,
        producer: &TransactionalProducer,
        participants: Participants,
        enlistment: Enlistment,
    ) -> Result<Ticket, Refused> {
        self.check_transactional_id(Operation::Write, &producer.id)?;
        self.enable_transactions().await?;
        let enlist = Enlist { producer: producer.clone(), participants, enlistment };
        match self.coordinate(Command::Enlist(enlist), false).await?.reply {
            Reply::Enlisted(ticket) => Ok(ticket),
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn coordinate(&self, command: Command, wait: bool) -> Result<Executed, Refused> {
        let node = self.transaction_coordinator(command.id());
        match self.call_node(node, TransactionRequest::Execute(command, wait)).await? {
            TransactionResponse::Executed(executed) => Ok(executed),
            other => Err(unexpected_reply(&other)),
        }
    }

    pub(super) async fn allocate_producer_id(&self) -> Result<ProducerId, Refused> {
        self.controller.allocate_producer_id(COMMAND_TIMEOUT).await.map_err(|error| error.to_api_error())
    }
}

/// Whether the partition's leader has this producer's transaction open.
async fn is_open(handle: &Handle, producer: &TransactionalProducer) -> bool {
    let has_producer = |open: Vec<crate::transaction::machine::OpenTransaction>| {
        open.iter().any(|open| open.ticket.producer == *producer)
    };
    handle.has_open_transactions() && handle.open_transactions(Some(producer.producer)).await.is_ok_and(has_producer)
}

fn unexpected_reply(reply: &dyn std::fmt::Debug) -> Refused {
    Refused::new(Code::Internal, format!("unexpected reply from a transaction coordinator: {reply:?}"))
}
