//! Administration: the state of transactions.

use super::Admin;
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{FindBlockingTransaction, ListTransactions, Message, TransactionDescription, TransactionList},
    types::{TopicPartition, TransactionalId},
};

/// An open transaction that keeps readers of committed records from a record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HoldingTransaction {
    /// The offset of the transaction's first record in the partition. Readers wait there.
    pub first_offset: u64,
    /// The transaction; absent if the client may not describe it, or its coordinator is unavailable.
    pub transaction: Option<TransactionDescription>,
}

impl Admin {
    /// Lists the transactional ids that have an unfinished transaction, or with `includes_idle` all that the cluster
    /// remembers. The list leaves out their participants, and the ids that the client may not describe.
    ///
    /// # Errors
    /// Fails if a coordinator has no leader.
    pub async fn transactions(&self, includes_idle: bool) -> Result<TransactionList> {
        Ok(self.client.cluster.query(ListTransactions { id: None, includes_idle }).await?)
    }

    /// Describes a transactional id and its latest transaction.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if no producer has used the id, or it has expired.
    pub async fn describe_transaction(&self, id: &TransactionalId) -> Result<TransactionDescription> {
        let mut list =
            self.client.cluster.query(ListTransactions { id: Some(id.clone()), includes_idle: true }).await?;
        list.transactions.pop().ok_or_else(|| {
            Error::new(ErrorKind::NotFound, format!("transactional id {id} not found"))
                .with_advice("list the ids with `highwater transaction list --all`")
        })
    }

    /// Finds the open transaction that holds back a record. Returns `None` also if the leader cannot tell, as one of an
    /// older release.
    pub(super) async fn holding_transaction(
        &self,
        partition: TopicPartition,
        offset: u64,
    ) -> Option<HoldingTransaction> {
        let cluster = &self.client.cluster;
        let request = FindBlockingTransaction { partition };
        let frame = cluster.call(cluster.route(partition)?.node, request, self.client.request_timeout).await.ok()?;
        let Message::BlockingTransaction(blocking) = frame.message else { return None };

        let first_offset = blocking.first_offset.filter(|first_offset| *first_offset <= offset)?;
        let transaction = match &blocking.id {
            Some(id) => self.describe_transaction(id).await.ok(),
            None => None,
        };
        Some(HoldingTransaction { first_offset, transaction })
    }
}
