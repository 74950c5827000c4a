//! Requests that a node serves for clients, whatever their protocol: produce and offsets; topics, consumer groups, work
//! queues and the state of the cluster.
//!
//! [`Broker`] is a handle that all gateways share. A gateway translates its protocol to `api`, and back. Fetches wait
//! in a `session`. The controller is the Raft group that keeps the cluster's metadata.

mod archive;
mod backup;
mod changes;
mod claims;
mod clocks;
mod cluster_view;
mod dedup;
mod deleted_topics;
mod elections;
mod gateway_requests;
#[cfg_attr(not(feature = "kafka"), allow(dead_code, unreachable_pub, reason = "the settings are only copied then"))]
mod group_settings;
mod groups;
mod half_messages;
#[cfg(feature = "kafka")]
mod kafka_groups;
mod login;
mod lookup;
mod mirrors;
mod move_rates;
mod moves;
mod node_client;
mod offsets;
#[cfg(feature = "kafka")]
mod offsets_topic;
pub mod on_demand;
mod produce;
mod queues;
mod quotas;
mod replies;
mod roles;
mod security;
mod self_assigning;
mod service_mailbox;
mod state;
mod statistics;
mod status;
mod storage;
mod storage_quotas;
mod topics;
mod transactions;
mod upgrade;

pub use crate::consumer_group::{CommittedOffset, GroupOffsets, classic, kafka};
#[cfg(feature = "kafka")]
pub use crate::consumer_group::{OFFSETS_TOPIC, OFFSETS_TOPIC_ID, offsets_log};
pub use crate::health::{ClusterHealth, LeaderHint};
pub use crate::peer::leadership::{Quorum, QuorumMember};
pub use crate::security::acl::AuthorizedGroups;
pub use claims::{ClaimError, NameClaim, Sharing};
#[cfg(feature = "kafka")]
pub use group_settings::GROUP_SETTINGS;
pub use half_messages::{Decision, HalfMessage, HalfMessageId};
#[cfg(feature = "kafka")]
pub use kafka_groups::compile as compile_pattern;
pub use node_client::{LeasedRecord, NodeClient};
#[cfg(feature = "kafka")]
pub use offsets_topic::OffsetsFetch;
#[cfg(feature = "kafka")]
pub use queues::share::{Acknowledgement, PartitionOffsets, ShareSession, ShareSessionError};
pub use queues::{AcquireResponse, Leaseholder};
pub use replies::{HeldReply, ReplyOwner};
pub use service_mailbox::ServiceRequest;
pub use transactions::{Enlistment, ListingScope, Participants, TransactionProtocol};
pub use transactions::{TransactionRequest, TransactionResponse};

use crate::{
    config::Config,
    consumer_group::Groups,
    controller::{CommandOutput, Controller, machine::Command},
    metrics::Metrics,
    partition::{
        Handle, Partitions, ProduceError, Role, Watermarks,
        machine::{CommandRejection, MirrorRole},
    },
    peer::recovery::request_repair,
    quota::{ClientMeter, ClientRegistry},
    runtime::{BytePool, Env, PeerClient},
    security::{
        acl,
        auth::{Audit, Caller},
    },
};
use futures_util::{FutureExt as _, future::BoxFuture};
use highwater_protocol::{
    api::{self, Code, Done, Message, Refused},
    types::{NodeId, TopicPartition, security::Operation},
};
use std::sync::{Arc, atomic::AtomicU64};

pub use crate::controller::COMMAND_TIMEOUT;

/// Handle through which clients' requests reach a node. Clones share all state; each connection has a clone that names
/// its [`Caller`].
#[derive(Clone)]
pub struct Broker {
    /// Client on whose behalf all calls of this handle are made.
    pub(crate) identity: Arc<acl::Identity>,
    /// The node's audit log.
    pub(crate) audit: Audit,
    /// Source of time and randomness, and spawner of tasks.
    pub(crate) env: Env,
    /// Configuration of the node: the cluster's name, and defaults for requests.
    pub(crate) config: Arc<Config>,
    pub(crate) metrics: Metrics,
    /// Replicas of partitions that are hosted here.
    pub partitions: Partitions,
    pub(crate) controller: Controller,
    /// The coordinators of consumer groups. Calls through this field are not authorized.
    pub groups: Groups,
    /// Client for requests to other nodes; also reports which nodes are alive.
    pub(crate) peer_client: Arc<dyn PeerClient>,
    /// Pool that bounds the memory held by responses.
    pub response_pool: BytePool,
    /// Slots that bound the filtered reads in progress.
    pub(crate) filter_scan_slots: Arc<tokio::sync::Semaphore>,
    pub(crate) key_index: Arc<crate::key_index::KeyIndex>,
    jms_dead_letter_topics: Arc<parking_lot::Mutex<on_demand::JmsDeadLetterTopics>>,
    /// Node-wide counter for unique ids: of lease owners, of waits for queue records, of consumer sessions and of
    /// waiting fetches.
    pub(crate) id_counter: Arc<AtomicU64>,
    /// Counts the clients that are long-polling for a metadata change: each holds a receiver.
    pub(crate) metadata_waiters: tokio::sync::watch::Sender<()>,
    /// The node's connected clients, and their quotas.
    clients: ClientRegistry,
    /// The usage of this handle's connection.
    meter: ClientMeter,
    /// Reply destinations of this node.
    replies: replies::Registry,
    /// Names that this node's clients have claimed.
    claims: claims::Claims,
    gateway_handler: gateway_requests::Slot,
    #[cfg(feature = "kafka")]
    share_sessions: queues::share::ShareSessions,
    logins: Arc<crate::security::auth::Logins>,
    /// The node's own client, once the node has provided it.
    node_client: node_client::Slot,
    /// The producers that take turns at polling for half messages.
    check_turns: half_messages::CheckTurns,
    /// The latest measurement of the topics that have a quota of stored bytes.
    storage_usage: storage_quotas::Usage,
    mirror_service: service_mailbox::ServiceMailbox,
    archive_service: service_mailbox::ServiceMailbox,
}

impl Broker {
    /// Creates the handle from this node's components. It has no rights until `for_caller` gives it a caller.
    pub fn new(
        env: Env,
        config: &Config,
        metrics: Metrics,
        (partitions, controller, groups): (Partitions, Controller, Groups),
        peer_client: Arc<dyn PeerClient>,
        response_pool: BytePool,
    ) -> Self {
        let audit = Audit::default();
        Self {
            logins: crate::security::auth::Logins::new(&env, config, audit.clone(), controller.background()),
            audit,
            identity: Arc::new(acl::Identity::new(Caller::without_rights())),
            env,
            clients: quotas::client_registry(&controller, &metrics),
            meter: ClientMeter::default(),
            config: Arc::new(config.clone()),
            metrics,
            partitions,
            controller,
            groups,
            peer_client,
            response_pool,
            filter_scan_slots: Arc::new(tokio::sync::Semaphore::new(highwater_protocol::limits::FILTER_SCANS_MAX)),
            key_index: Arc::default(),
            jms_dead_letter_topics: Arc::default(),
            id_counter: Arc::default(),
            metadata_waiters: tokio::sync::watch::Sender::new(()),
            replies: replies::Registry::new(&config.pools),
            claims: claims::Claims::default(),
            gateway_handler: Default::default(),
            node_client: Default::default(),
            check_turns: Default::default(),
            storage_usage: Default::default(),
            mirror_service: Default::default(),
            archive_service: Default::default(),
            #[cfg(feature = "kafka")]
            share_sessions: Default::default(),
        }
    }

    /// Creates the handle for one client, once the handshake has identified it.
    #[must_use]
    pub fn for_caller(&self, caller: Caller) -> Self {
        let groups = self.groups.with_client_certificate_name(caller.certificate.as_deref());
        Self { identity: Arc::new(acl::Identity::new(caller)), groups, ..self.clone() }
    }

    /// Returns the client on whose behalf this handle makes its calls.
    pub fn caller(&self) -> &Caller {
        &self.identity.caller
    }

    /// Id of this node.
    pub fn node(&self) -> NodeId {
        self.controller.node()
    }

    /// Coordinators of consumer groups on this node, as far as the caller may use them.
    pub fn groups(&self) -> AuthorizedGroups<'_> {
        AuthorizedGroups(self)
    }

    /// Metrics of this node.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the id that was generated when the cluster was first started; 0 while this node does not know it.
    pub fn cluster_id(&self) -> u64 {
        self.controller.metadata().cluster_id.unwrap_or(0)
    }

    /// Whether `node` is this node, or one that this node can reach.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        node == self.node() || self.peer_client.live_peers().contains(&node)
    }

    /// Finds this node's running replica of a partition, if the caller may perform `operation` on its topic. Otherwise
    /// returns the error that explains why not.
    pub(crate) fn find_partition(&self, operation: Operation, partition: TopicPartition) -> Result<Handle, Refused> {
        self.check(operation, partition.topic.into())?;
        let handle = self.find_replica(partition)?;
        self.check_not_restoring(&handle)?;
        Ok(handle)
    }

    /// Builds the error that explains why this node does not serve a partition; it names the leader where that is
    /// known.
    pub(crate) fn not_served_error(&self, partition: TopicPartition) -> Refused {
        let metadata = self.controller.metadata();
        if !metadata.nodes.contains_key(&self.node()) {
            return Refused::new(Code::NotReady, "this node has not received the cluster metadata yet: try again");
        }

        let Some(topic) = metadata.topic(partition.topic) else {
            let message = format!("topic {} does not exist: it was deleted or only just created", partition.topic);
            return Refused::new(Code::UnknownTopic, message);
        };
        if metadata.group_of(partition).is_none() {
            let message = format!(
                "partition {} does not exist: the topic has {} partitions, numbered from 0",
                partition.partition,
                topic.partitions.len()
            );
            return Refused::new(Code::UnknownPartition, message);
        }

        let leader = self.controller.leader_of(partition);
        if let Some(offline) = self.offline_error(partition, leader.map(|(node, _)| node)) {
            return offline;
        }

        match leader {
            Some((leader, leader_epoch)) if leader != self.node() => Refused {
                leader: Some(leader),
                leader_epoch,
                ..Refused::new(Code::NotLeader, format!("the partition leader is node {leader}: retry there"))
            },
            _ => Refused::new(Code::NotReady, "partition leader election in progress: try again"),
        }
    }
}

impl Broker {
    /// Returns the `Offline` error if most of the partition's replicas are damaged: no leader can be elected, and
    /// waiting does not help. Returns `None` otherwise, and also while `leader` is another node that is reachable.
    pub(crate) fn offline_error(&self, partition: TopicPartition, leader: Option<NodeId>) -> Option<Refused> {
        if leader.is_some_and(|leader| leader != self.node() && self.is_alive(leader)) {
            return None;
        }
        let metadata = self.controller.metadata();
        let placement = metadata.placement_of(partition).filter(|placement| placement.is_offline())?;
        Some(Refused::offline(&placement.faulty_nodes(), placement.size()))
    }

    /// Whether this node leads a partition, but is cut off from its other replicas or has a stalled disk. Another
    /// replica has probably taken over.
    pub(crate) fn is_isolated_leader(&self, partition: TopicPartition, watermarks: &Watermarks) -> bool {
        // The table of leaders hides a leader while it is isolated.
        let is_hidden_or_replaced = || {
            let known =
                self.controller.metadata().group_of(partition).and_then(|group| self.controller.leaders().get(group));
            known.is_some_and(|known| known.node != Some(self.node()))
        };
        watermarks.role == Role::Leader && !watermarks.ready && is_hidden_or_replaced()
    }

    /// Like [`find_partition`](Self::find_partition), but fails on a mirror, and on an isolated leader, which could only hold up writes.
    pub(crate) fn find_partition_for_write(&self, partition: TopicPartition) -> Result<Handle, Refused> {
        let handle = self.find_partition(Operation::Write, partition)?;
        if handle.mirror_role() != MirrorRole::Primary {
            return Err(ProduceError::Rejected(CommandRejection::ReadOnly).to_error_response());
        }
        match self.is_isolated_leader(partition, &handle.watermarks()) {
            true => Err(ProduceError::NoQuorum.to_error_response()),
            false => Ok(handle),
        }
    }

    /// Replaces a `NotLeader` or `NoQuorum` error by `Offline` if most of the partition's replicas are damaged.
    pub(crate) fn map_offline_error(&self, partition: TopicPartition, error: Refused) -> Refused {
        match error.code {
            Code::NotLeader | Code::NoQuorum => self.offline_error(partition, error.leader).unwrap_or(error),
            _ => error,
        }
    }
}

impl Broker {
    /// Handles a control request: metadata, topics, consumer groups, queue administration or cluster status. Dropping
    /// the future cancels it. The caller's rights are checked, and an administrative request is logged.
    pub async fn handle_request(self, request: Message) -> Result<Message, Refused> {
        self.authorize(&request)?;
        let request = match request {
            Message::PatchTopic(patch) => self.resolve_patch(patch).await?.into(),
            request => request,
        };
        self.check_with_newest_rights(request.kind(), || self.check_request(&request)).await?;
        self.audited(self.describe_request(&request), self.dispatch_boxed(request)).await
    }

    /// Checks that the caller's listener accepts a request, and that it names no reserved topic; a rejection is logged.
    /// ACLs are checked when the request is handled.
    pub fn authorize(&self, request: &Message) -> Result<(), Refused> {
        let checked = self.caller().check_permission(request.kind());
        checked.and_then(|()| acl::check_reserved_names(request)).inspect_err(|error| {
            self.audit.change(self.caller(), &self.describe_request(request).join(", "), Err(error));
        })
    }

    /// Keeps the handlers' futures out of those of the gateways, which would nest beyond the compiler's limit.
    #[inline(never)]
    fn dispatch_boxed(&self, request: Message) -> BoxFuture<'_, Result<Message, Refused>> {
        Box::pin(self.dispatch(request))
    }

    async fn dispatch(&self, request: Message) -> Result<Message, Refused> {
        Ok(match request {
            Message::Metadata(query) => {
                self.wait_for_metadata_change(&query).await;
                self.metadata(&query)?.into()
            }
            Message::InitProducer(_) => {
                api::ProducerReady { producer: self.allocate_producer_id().await?, epoch: 0 }.into()
            }
            Message::FindKey(find) => self.find_key(find).boxed().await?.into(),
            Message::AssignIds(assign) => self.assign_ids(assign).boxed().await?.into(),
            Message::InitTransactions(init) => self.init_transactions(init).boxed().await?.into(),
            Message::EnlistPartitions(enlist) => self.enlist_native_partitions(enlist).boxed().await?.into(),
            Message::CommitInTransaction(commit) => self.commit_native_offsets(commit).boxed().await?.into(),
            Message::EndTransaction(end) => {
                self.end_transaction(end, TransactionProtocol::EpochPerTransaction).boxed().await?.into()
            }
            Message::ListTransactions(list) => {
                self.list_transactions(list, ListingScope::Cluster, |_| true).boxed().await?.into()
            }
            Message::FindBlockingTransaction(find) => self.find_blocking_transaction(find).await?.into(),
            Message::CreateTopic(create) => self.create_topic(self.creation_with_roles(create).await).await?.into(),
            Message::AlterTopic(alter) => self.alter_topic(self.alteration_with_roles(alter).await).await?.into(),
            Message::DeleteTopic(delete) => self.delete_topic(delete).boxed().await?.into(),
            Message::ListDeletedTopics(_) => self.list_deleted_topics().boxed().await?.into(),
            Message::UndeleteTopic(undelete) => self.undelete_topic(undelete).boxed().await?.into(),
            Message::PurgeTopic(purge) => self.purge_topic(purge).boxed().await?.into(),
            Message::DeleteRecords(delete) => self.delete_records(&delete).await?.into(),
            Message::DeleteOffsets(delete) => self.delete_offsets(delete).await?.into(),
            Message::RestoreQueue(restore) => self.restore_queue(restore).await?.into(),
            Message::RestoreOffsets(restore) => self.restore_offsets(restore).await?.into(),
            Message::ExportCluster(export) => self.export_cluster(export).await?.into(),
            Message::ExportGroup(export) => self.export_group(&export.group).boxed().await?.into(),
            Message::ImportGroup(import) => self.import_group(import).boxed().await?.into(),
            Message::ValidateTopic(validate) => self.validate_topic(validate)?.into(),
            Message::AlterMirror(_) | Message::DescribeMirrors(_) => self.call_mirror_service(request).await?,
            Message::ReadMirrorSource(read) => self.read_mirror_source(&read).boxed().await?.into(),
            Message::CompareMirror(compare) => self.compare_mirror(compare).boxed().await?.into(),
            Message::MirrorOffsets(offsets) => self.mirror_offsets(offsets).boxed().await?.into(),
            Message::DescribeArchive(describe) => self.describe_archive(describe).boxed().await?.into(),
            Message::RestoreCluster(_) => self.call_archive_service(request).boxed().await?,
            Message::FindGroup(find) => self.find_coordinator(&find).into(),
            Message::Join(join) if let Some(error) = self.queue_name_conflict_error(&join.group, &join.topics) => {
                return Err(error);
            }
            Message::Join(join) => self.groups.join(self.with_default_session_timeout(join)).await?.into(),
            Message::Heartbeat(heartbeat) => self.heartbeat(heartbeat).await?.into(),
            Message::Leave(leave) => self.groups.leave(leave).await?.into(),
            Message::Start(start) => self.set_start_offsets(start).await?.into(),
            Message::Commit(commit) => self.commit(commit).await?.into(),
            Message::RegisterMember(register) => self.register_member(register).await?.into(),
            Message::CommitUnfenced(commit) => self.commit_unfenced(commit).await?.into(),
            Message::LockPartitions(lock) => self.lock_partitions(lock).await?.into(),
            Message::UnlockPartitions(unlock) => self.unlock_partitions(unlock).await?.into(),
            Message::ConfigureGroup(configure) => self.configure_group(configure).await?.into(),
            Message::ReadGroup(read) => self.groups.read(read).await?.into(),
            Message::ListGroups(_) => self.list_groups().await?.into(),
            Message::DescribeGroup(describe) => self.describe_group(describe).await?.into(),
            Message::ResetGroup(reset) if let Some(error) = self.ineffective_reset_error(&reset) => return Err(error),
            Message::ResetGroup(reset) => self.groups.reset(reset).await?.into(),
            Message::DeleteGroup(delete) => self.delete_group(delete).await?.into(),
            Message::PurgeQueue(purge) => self.purge_queue(purge).await?.into(),
            Message::DescribeQueue(describe) => self.describe_queue(describe).await?.into(),
            Message::ListClients(list) => self.list_clients(&list).into(),
            Message::ReadClocks(_) => self.read_clocks().await.into(),
            Message::ReadStatistics(_) => self.read_statistics().into(),
            Message::ReadActivity(_) => self.read_activity().into(),
            Message::ReadTopicSizes(_) => self.read_topic_sizes().into(),
            Message::InspectTopic(inspect) => self.inspect_topic(&inspect)?.into(),
            Message::CloseConnections(close) => self.close_connections(&close)?.into(),
            Message::ClusterStatus(_) => self.cluster_status().into(),
            Message::DescribeHealth(describe) => self.describe_health(&describe).into(),
            Message::SafeToStop(request) => self.safe_to_stop(request.node)?.into(),
            Message::DescribeStorage(_) => self.describe_storage().into(),
            Message::StartScrub(start) => self.start_scrub(&start).into(),
            Message::FinalizeUpgrade(_) => self.finalize_upgrade().await?.into(),
            Message::SetThrottle(set) => self.set_throttle(set).await?.into(),
            Message::PlanChange(plan) => self.plan_change(plan).await?.into(),
            Message::ApplyChange(apply) => self.apply_change(apply).await?.into(),
            Message::ListMoves(list) => self.list_moves(list).await?.into(),
            Message::AlterMoves(alter) => self.alter_moves(alter).await?.into(),
            Message::TransferLeader(transfer) => self.transfer_leadership(&transfer).await?.into(),
            Message::PlanRepair(_) => request_repair(&*self.peer_client, self.node(), None, 0).await?.into(),
            Message::Repair(repair) => {
                request_repair(&*self.peer_client, self.node(), Some(repair), 0).await?;
                Done {}.into()
            }
            Message::PurgeSetAside(purge) => {
                crate::peer::recovery::request_purge(&*self.peer_client, self.node(), self.nodes(), purge).await?.into()
            }
            Message::AlterSecurity(alter) => self.alter_security(alter).await?.into(),
            Message::DescribeSecurity(_) => self.describe_security().into(),
            Message::ListUsers(_) => self.list_users().await.into(),
            Message::ListAcls(list) => self.list_acls(&list).await.into(),
            Message::ListQuotas(_) => self.list_quotas().await.into(),
            Message::ListStorageQuotas(_) => self.list_storage_quotas().await.into(),
            Message::ExplainAccess(access) => {
                self.trace_access(api::TraceAccess { access, groups: Vec::new() }).await.explanation.into()
            }
            Message::TraceAccess(trace) => self.trace_access(trace).await.into(),
            other => return Err(unexpected_message_error(&other)),
        })
    }

    async fn execute_command(&self, command: Command) -> Result<CommandOutput, Refused> {
        self.controller.execute(command, COMMAND_TIMEOUT).await.map_err(|error| error.to_api_error())
    }
}

/// Builds the error for a message that is not a request, or for a second `Hello`.
pub(crate) fn unexpected_message_error(message: &Message) -> Refused {
    let reason = match message {
        Message::Hello(_) => "duplicate Hello: it is allowed only once, at the start of a connection".into(),
        other => format!("{:?} is not a request: only brokers send this message", other.kind()),
    };
    Refused::new(Code::BadRequest, reason)
}
