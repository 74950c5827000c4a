//! The node's task that ends transactions in their participants. It sends the markers of the coordinators that this
//! node leads, and aborts *orphans*: transactions that are open in a participant here, but will never get a marker.
//!
//! **Invariant:** a participant never decides alone. A transaction is an orphan only if its coordinator, confirmed by a
//! quorum, has it neither open nor ending.
//!
//! A deleted topic must not delay a transaction, so the controller stores the markers that it does not take at once. It
//! gets them before it is undeleted.

use super::{TransactionRequest, TransactionResponse, peers::Recipient};
use crate::{
    Broker,
    consumer_group::MarkerDelivery,
    controller::machine::{self as controller, Deletion, GracePeriod},
    metrics::TransactionLabel,
    operations::COMMAND_TIMEOUT,
    partition::machine::{MirrorRole, Reply},
    security::auth::Resource,
    transaction::machine::{Command, Marker, Ticket, TimeOut},
};
use futures_util::{StreamExt as _, future::join_all, stream};
use highwater_protocol::{
    api::{Code, ErrorCode, Refused},
    limits,
    types::{NodeId, ProducerId, TopicId, TopicPartition, TransactionOutcome, security::Operation},
};
use highwater_raft::{GroupId, observe::reached};
use highwater_util::Backoff;
use std::{cell::RefCell, collections::BTreeMap, time::Duration};

/// Delays between attempts to send a marker.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
/// The timeout of applying a marker in one recipient.
const MARKER_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between searches for orphans. A transaction is checked once two searches have found it open.
const ORPHAN_SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// The number of transactions that are checked at a time.
const CONCURRENT_CHECKS_MAX: usize = 64;

/// The transactions that are open on this node, by producer and number, with the recipients of their markers.
type OpenHere = BTreeMap<(ProducerId, u64), (Ticket, Vec<Recipient>)>;

impl Broker {
    /// Sends markers and aborts orphans, for as long as the node runs.
    pub async fn run_transactions(self) {
        let send_markers = async {
            while let Some(delivery) = self.groups.next_marker_delivery().await {
                self.env.spawn_local(self.clone().deliver(delivery));
            }
        };
        let abort_orphans = async {
            let mut earlier = OpenHere::new();
            let round = async || {
                let open = self.find_open_transactions().await;
                let lasting = open.iter().filter(|(key, _)| earlier.contains_key(key)).map(|(_, it)| it.clone());
                let check = async |(ticket, recipients)| self.abort_if_orphan(ticket, recipients).await;
                let results: Vec<_> =
                    stream::iter(lasting).map(check).buffer_unordered(CONCURRENT_CHECKS_MAX).collect().await;
                earlier = open;
                results.into_iter().try_for_each(|result| result.map(drop).map_err(|error| error.message))
            };
            self.controller
                .background()
                .periodic("check for orphaned transactions", ORPHAN_SEARCH_INTERVAL, round)
                .await;
        };
        tokio::join!(send_markers, abort_orphans);
    }

    async fn deliver(self, mut delivery: MarkerDelivery) {
        reached("transaction: decided");
        let marker = delivery.ending.marker;
        let participants = &delivery.ending.participants;
        let mut recipients: Vec<_> = participants.partitions.iter().copied().map(Recipient::Partition).collect();
        for group in &participants.groups {
            let coordinator = Recipient::Coordinator(self.groups.coordinator_of(group).0.0);
            if !recipients[participants.partitions.len()..].contains(&coordinator) {
                recipients.push(coordinator);
            }
        }

        tokio::select! {
            biased;
            _ = delivery.is_delivered.changed() => return,
            () = self.send_until_applied(marker, recipients) => {}
        }
        let outcome = if marker.outcome == TransactionOutcome::Commit { "committed" } else { "aborted" };
        self.metrics.transactions.get_or_create(&TransactionLabel { outcome }).inc();
        reached("transaction: all markers applied");
        self.groups.complete_marker_delivery(delivery);
    }

    async fn send_until_applied(&self, marker: Marker, recipients: Vec<Recipient>) {
        let unmarked = RefCell::new(recipients);
        let attempt = || async {
            let mut recipients = self.send_marker(marker, unmarked.take()).await;

            // Outdated metadata may lack a new topic, whose records would then be aborted as an orphan's.
            let is_unknown = |recipient: &Recipient| self.raft_group_of(*recipient).is_none();
            if recipients.iter().any(is_unknown) && self.controller.sync(COMMAND_TIMEOUT).await.is_ok() {
                recipients.retain(|recipient| !is_unknown(recipient));
            }
            let recipients = self.defer_marker(marker, recipients).await;
            let count = recipients.len();
            unmarked.replace(recipients);
            if count == 0 {
                Ok(())
            } else {
                Err(format!("{count} partitions or coordinators have not stored the outcome"))
            }
        };
        let _ = self.controller.background().work("end transactions").retry(RETRY_BACKOFF, |_| true, attempt).await;
    }

    /// Sends a marker once, and returns the recipients that may not have applied it.
    async fn send_marker(&self, marker: Marker, recipients: Vec<Recipient>) -> Vec<Recipient> {
        let mut by_leader = BTreeMap::<Option<NodeId>, Vec<_>>::new();
        for recipient in recipients {
            by_leader.entry(self.leader_of_recipient(recipient)).or_default().push(recipient);
        }

        let send = async |(node, recipients): (Option<NodeId>, Vec<Recipient>)| match self
            .call_node(node, TransactionRequest::Mark(marker, recipients.clone()))
            .await
        {
            Ok(TransactionResponse::Unmarked(unmarked)) => unmarked,
            Ok(_) | Err(_) => recipients,
        };
        join_all(by_leader.into_iter().map(send)).await.concat()
    }

    /// Has the controller store a marker for the partitions of deleted topics, and returns the remaining recipients.
    async fn defer_marker(&self, marker: Marker, recipients: Vec<Recipient>) -> Vec<Recipient> {
        let mut remaining = Vec::new();
        let mut by_topic = BTreeMap::<TopicId, Vec<_>>::new();
        for recipient in recipients {
            match self.as_deleted_partition(recipient) {
                Some(partition) => by_topic.entry(partition.topic).or_default().push(partition),
                None => remaining.push(recipient),
            }
        }

        for partitions in by_topic.into_values() {
            let defer = controller::Command::GracePeriod(GracePeriod::DeferMarker(marker, partitions.clone()));
            if self.execute_command(defer).await.is_err() {
                remaining.extend(partitions.into_iter().map(Recipient::Partition));
            }
        }
        remaining
    }

    /// Sends a deleted topic the markers that the controller has stored, and returns whether it has applied them all.
    pub(in crate::operations) async fn send_deferred_markers(&self, deletion: &Deletion) -> bool {
        for (marker, partitions) in &deletion.markers {
            let recipients = partitions.iter().copied().map(Recipient::Partition).collect();
            if !self.send_marker(*marker, recipients).await.is_empty() {
                return false;
            }
        }
        true
    }

    fn as_deleted_partition(&self, recipient: Recipient) -> Option<TopicPartition> {
        let Recipient::Partition(partition) = recipient else { return None };
        self.controller.with_metadata(|metadata| metadata.is_recoverable(partition.topic)).then_some(partition)
    }

    fn raft_group_of(&self, recipient: Recipient) -> Option<GroupId> {
        match recipient {
            Recipient::Partition(partition) => self.controller.with_metadata(|metadata| {
                metadata.group_of(partition).or_else(|| metadata.deleted.group_of(partition))
            }),
            Recipient::Coordinator(group) => Some(GroupId(group)),
        }
    }

    fn leader_of_recipient(&self, recipient: Recipient) -> Option<NodeId> {
        self.controller.leaders().get(self.raft_group_of(recipient)?)?.node.filter(|node| self.is_alive(*node))
    }

    /// Applies a marker in recipients that this node leads, and returns those in which it may not have.
    pub(super) async fn apply_marker(&self, marker: Marker, recipients: Vec<Recipient>) -> Vec<Recipient> {
        let apply = |recipient: Recipient| async move {
            let applied = async {
                match recipient {
                    Recipient::Coordinator(group) => self.groups.resolve_offsets(GroupId(group), marker).await.is_ok(),
                    Recipient::Partition(partition) => {
                        let Some(handle) = self.partitions.find_even_if_deleted(partition) else { return false };
                        // A new copy does not know its role yet, and would give the marker an offset of the source.
                        let is_copy =
                            self.controller.with_metadata(|metadata| metadata.mirrors.is_new_copy(partition.topic));
                        if is_copy && !handle.has_open_transactions() {
                            return true;
                        }
                        let reply = handle.end_transaction(&marker, self.env.now_ms()).await;
                        reply.is_ok_and(|reply| !matches!(reply, Reply::Rejected(_)))
                    }
                }
            };
            if self.controller.delays().timeout(MARKER_TIMEOUT, applied).await != Ok(true) {
                return Some(recipient);
            }
            reached("transaction: marker applied");
            None
        };
        join_all(recipients.into_iter().map(apply)).await.into_iter().flatten().collect()
    }

    async fn find_open_transactions(&self) -> OpenHere {
        let mut open = OpenHere::new();
        let mut add = |ticket: Ticket, recipient| {
            let key = (ticket.producer.producer, ticket.number);
            open.entry(key).or_insert((ticket, Vec::new())).1.push(recipient);
        };

        for (partition, handle) in self.partitions.all().iter().filter(|(_, handle)| handle.has_open_transactions()) {
            // A mirror's transactions have their coordinators at the source.
            if handle.mirror_role() == MirrorRole::Mirror
                || highwater_util::MirrorBug::TransactionsLeftOpen.is_injected()
            {
                continue;
            }
            let transactions = handle.open_transactions(None).await.unwrap_or_default();
            transactions.into_iter().for_each(|it| add(it.ticket, Recipient::Partition(*partition)));
        }
        for (coordinator, ticket) in self.groups.staging_transactions().await {
            add(ticket, Recipient::Coordinator(coordinator.0));
        }
        open
    }

    /// Aborts a transaction in these recipients if it is an orphan, and returns whether it is.
    async fn abort_if_orphan(&self, ticket: Ticket, mut recipients: Vec<Recipient>) -> Result<bool, Refused> {
        let node = self.transaction_coordinator(&ticket.producer.id);
        let response = self.call_node(node, TransactionRequest::IsUnfinished(ticket.clone())).await?;
        if response != TransactionResponse::Unfinished(false) {
            return Ok(false);
        }

        // This node may not know yet that a topic is deleted, and that the controller has its marker.
        if self.controller.feature_level() >= limits::UNDELETE_SINCE {
            self.sync_metadata().await?;
            recipients.retain(|recipient| self.as_deleted_partition(*recipient).is_none());
        }

        // If the transaction has only just ended, its own marker has arrived, and this one is ignored.
        match self.apply_marker(ticket.abort_marker(), recipients).await.is_empty() {
            true => Ok(true),
            false => Err(Refused::new(Code::NotLeader, "the leader has changed; try again")),
        }
    }

    /// Checks that the caller may abort the transactions of others.
    pub fn check_may_abort_transactions(&self) -> Result<(), Refused> {
        let may_act_as_broker = self.may(Operation::ClusterAction, Resource::Cluster);
        self.check(if may_act_as_broker { Operation::ClusterAction } else { Operation::Alter }, Resource::Cluster)
    }

    /// Aborts, at an operator's request, the transaction that a producer has open in a partition. It is aborted in all
    /// its participants, and only if it has no outcome yet.
    pub async fn abort_transaction_in(
        &self,
        (name, index): (&str, u32),
        producer: ProducerId,
        epoch: u16,
    ) -> Result<(), Refused> {
        let abort = async {
            self.check_may_abort_transactions()?;
            let topic = self.controller.metadata().topics.get(name).map(|topic| topic.id);
            let topic = topic.ok_or_else(|| Refused::new(Code::UnknownTopic, "topic does not exist"))?;
            let partition = TopicPartition { topic, partition: index };

            let open = self.find_replica(partition)?.open_transactions(Some(producer)).await;
            let Some(open) = open.map_err(|error| error.to_error_response())?.pop() else { return Ok(()) };
            if open.ticket.producer.epoch != epoch {
                let message =
                    format!("the transaction of producer {producer} has epoch {}", open.ticket.producer.epoch);
                return Err(Refused::with_error_code(ErrorCode::PRODUCER_FENCED, message));
            }

            if !self.abort_if_orphan(open.ticket.clone(), vec![Recipient::Partition(partition)]).await? {
                let time_out = TimeOut { id: open.ticket.producer.id, number: open.ticket.number };
                self.coordinate(Command::TimeOut(time_out), true).await?;
            }
            Ok(())
        };
        self.audited(
            vec![format!(
                "abort the transaction of producer {producer} in partition {index} of {}",
                Resource::Topic(name)
            )],
            abort,
        )
        .await
    }
}
