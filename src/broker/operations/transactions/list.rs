//! Descriptions of transactions, for operators.

use super::{FEATURE_LEVEL_TIMEOUT, TransactionRequest, TransactionResponse, unexpected_reply};
use crate::{Broker, security::auth::Resource, transaction::machine::OpenTransaction};
use futures_util::future::try_join_all;
use highwater_protocol::{
    api::{self, Refused},
    types::{AbortedTransaction, TopicPartition, TransactionalId, security::Operation},
};
use highwater_raft::GroupId;
use std::ops::Range;

/// The approximate size limit of the list for a native client, in bytes.
const LIST_BYTES_MAX: usize = 8 << 20;
/// The approximate size of a listed id apart from its text, in bytes.
const LIST_ITEM_BYTES: usize = 64;

/// The coordinators whose transactional ids are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListingScope {
    /// All.
    Cluster,
    /// Those that this node leads. Kafka's clients ask every node.
    Node,
}

impl Broker {
    /// Lists the transactional ids that `matches` accepts, or describes one. Fails if a coordinator has no leader, since
    /// the list would be incomplete. Only a list of the whole cluster is cut, and keeps the unfinished transactions.
    pub async fn list_transactions(
        &self,
        request: api::ListTransactions,
        scope: ListingScope,
        matches: impl Fn(&api::TransactionDescription) -> bool + Sync,
    ) -> Result<api::TransactionList, Refused> {
        // Until then, the node may not know that the cluster has transactions.
        self.wait_until_caught_up(FEATURE_LEVEL_TIMEOUT).await?;

        let coordinators: Vec<_> = match &request.id {
            Some(id) => {
                self.check_transactional_id(Operation::Describe, id)?;
                vec![self.groups.transaction_coordinator_of(id).0]
            }
            None => (1..=self.controller.metadata().coordinators).map(GroupId).collect(),
        };
        // A listing must not raise the level, which would rule out a rollback.
        if self.controller.feature_level() < api::TRANSACTIONS_SINCE {
            return Ok(api::TransactionList::default());
        }

        let list_all_of = async |coordinator: GroupId| {
            let leader = self.controller.leaders().get(coordinator).and_then(|leader| leader.node);
            let is_wanted = scope == ListingScope::Cluster || leader.is_none_or(|node| node == self.node());
            let mut next = is_wanted.then(|| TransactionRequest::List(coordinator.0, request.clone()));
            let mut listed = Vec::new();
            while let Some(page) = next.take() {
                let response = self.call_node(leader, page).await?;
                let TransactionResponse::Listed(page) = response else { return Err(unexpected_reply(&response)) };
                let last = page.transactions.last().filter(|_| page.is_truncated);
                next = last.map(|last| TransactionRequest::ListAfter(coordinator.0, request.clone(), last.id.clone()));
                listed.extend(page.transactions.into_iter().filter(|it| matches(it) && self.may_describe(&it.id)));
            }
            Ok(listed)
        };

        let mut all = api::TransactionList::default();
        all.transactions.extend(try_join_all(coordinators.into_iter().map(list_all_of)).await?.into_iter().flatten());
        for transaction in &mut all.transactions {
            transaction.partitions.retain(|partition| self.may(Operation::Describe, partition.topic.into()));
            transaction.groups.retain(|group| self.may(Operation::Describe, group.into()));
        }
        all.transactions.sort_unstable_by(|a, b| a.id.cmp(&b.id));
        if scope == ListingScope::Cluster {
            truncate(&mut all);
        }
        Ok(all)
    }

    /// Returns the transactions that are open in a partition that this node leads.
    pub async fn open_transactions(&self, partition: TopicPartition) -> Result<Vec<OpenTransaction>, Refused> {
        let open = self.find_partition(Operation::Describe, partition)?.open_transactions(None).await;
        open.map_err(|error| error.to_error_response())
    }

    /// Returns the last stable offset of this node's replica of a partition.
    pub fn last_stable_offset(&self, partition: TopicPartition) -> Option<u64> {
        Some(self.find_partition(Operation::Describe, partition).ok()?.watermarks().last_stable)
    }

    /// Returns the aborted transactions that overlap `offsets`, which the caller has just read below the last stable
    /// offset of this node's replica.
    pub async fn aborted_transactions(
        &self,
        partition: TopicPartition,
        offsets: Range<u64>,
    ) -> Result<Vec<AbortedTransaction>, Refused> {
        let aborted = self.find_partition(Operation::Read, partition)?.aborted_transactions(offsets).await;
        aborted.map_err(|error| error.to_error_response())
    }

    pub(in crate::operations) async fn find_blocking_transaction(
        &self,
        request: api::FindBlockingTransaction,
    ) -> Result<api::BlockingTransaction, Refused> {
        let open = self.open_transactions(request.partition).await?;
        let oldest = open.into_iter().filter(|it| it.first_offset.is_some()).min_by_key(|it| it.first_offset);
        Ok(oldest.map_or_else(api::BlockingTransaction::default, |oldest| api::BlockingTransaction {
            first_offset: oldest.first_offset,
            id: Some(oldest.ticket.producer.id).filter(|id| self.may_describe(id)),
        }))
    }

    fn may_describe(&self, id: &TransactionalId) -> bool {
        self.may(Operation::Describe, Resource::TransactionalId(id.as_str()))
    }
}

/// Drops the idle ids that do not fit into a response, and then the others.
fn truncate(list: &mut api::TransactionList) {
    let size = |it: &api::TransactionDescription| LIST_ITEM_BYTES + it.id.as_str().len();
    let unfinished_bytes = list.transactions.iter().filter(|it| it.state.is_unfinished()).map(size).sum();
    let mut bytes = [unfinished_bytes, 0];
    list.transactions.retain(|transaction| {
        let bytes = &mut bytes[usize::from(transaction.state.is_unfinished())];
        *bytes += size(transaction);
        *bytes <= LIST_BYTES_MAX
    });
    list.is_truncated = bytes[0] > LIST_BYTES_MAX;
}
