//! Consumer groups as the broker sees them: requests in, responses out, at the node that is the group's coordinator.
//!
//! A *coordinator* is a Raft group that keeps the members and offsets of some consumer groups; its leader serves them.
//! *Native* members speak Highwater's protocol, *Kafka* members speak Kafka's classic group protocol.

use super::{
    CommittedOffset,
    actor::{CoordinatorLogic, Request},
    classic, convert, kafka,
    lag::ConsumerLagTracker,
    machine,
    progress::TopicProgress,
    self_assigning::Request as SelfAssigning,
    transactions::{MarkerDelivery, Outlet},
};
use crate::{
    metrics::Metrics,
    replica::{self, ActorAddress, Leaders, ReplicaHandle, ReplicaIdentity},
    runtime::{Delays, Env, LostResponse, ReplySlot},
};
use arc_swap::ArcSwap;
use futures_util::future::join_all;
use highwater_protocol::{
    api::{self, Code, Refused},
    types::{GroupName, NodeId, Position, TopicId, TopicPartition},
};
use highwater_raft::GroupId;
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::sync::{mpsc, watch};

/// Timeout of a request at the coordinator, added to the time for which the request may wait there by design, as a
/// heartbeat does.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest time that a Kafka member's sync request waits for the group's leader to assign partitions.
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);

/// A handle to the coordinators of consumer groups on this node. Clones refer to the same ones, and may be used from
/// any thread.
#[derive(Clone)]
pub struct Groups {
    registry: Arc<CoordinatorRegistry>,
    /// The certificate name of the client on whose behalf this handle sends requests.
    certificate: Option<Arc<str>>,
}

/// A coordinator's view of the cluster. Its methods read local snapshots of the metadata, and never send a message or
/// wait.
pub trait ClusterView: Send + Sync + 'static {
    /// Returns this node's id.
    fn node(&self) -> NodeId;
    /// Returns the number of coordinators in the cluster.
    fn coordinator_count(&self) -> u64;
    /// Returns the known leader of each Raft group.
    fn leaders(&self) -> &Leaders;
    /// Returns the measured delays of the cluster's disks and links.
    fn delays(&self) -> Delays {
        Delays::default()
    }
    /// Returns the cluster's feature level, which says which log commands all nodes understand.
    fn feature_level(&self) -> u32;
    /// Returns the metadata version of the topics that [`ClusterView::topics`] would return now.
    fn metadata_version(&self) -> u64;
    /// Returns the metadata version and all topics.
    fn topics(&self) -> (u64, BTreeMap<TopicId, machine::TopicInfo>);
    /// Whether a topic exists now.
    fn has_topic(&self, topic: TopicId) -> bool;
    /// Whether a topic neither exists nor can be undeleted.
    fn is_purged(&self, topic: TopicId) -> bool;
    /// Subscribes to changes of the metadata version.
    fn subscribe(&self) -> watch::Receiver<u64>;
}

/// The pause after an update of a coordinator's topics, as a multiple of that of other readers of all Raft groups. A
/// small cluster needs none.
const TOPIC_UPDATE_PAUSE_FACTOR: u32 = 15;
const TOPIC_UPDATE_PAUSE_MIN: Duration = Duration::from_millis(30);

/// The result of listing the consumer groups on one node.
#[derive(Debug)]
pub struct GroupListing {
    /// The groups that this node coordinates, sorted by name.
    pub groups: Vec<api::GroupSummary>,
    /// The coordinators whose local replica returned no list, each with its leader if known.
    pub not_led_here: Vec<(GroupId, Option<NodeId>)>,
}

struct CoordinatorRegistry {
    view: Arc<dyn ClusterView>,
    metrics: Metrics,
    retention_ms: OnceLock<Option<u64>>,
    coordinators: ArcSwap<BTreeMap<GroupId, ActorAddress<Request>>>,
    lag_tracker: Mutex<ConsumerLagTracker>,
    /// The queue from the coordinators' leaders to the task that sends markers.
    delivery_sender: mpsc::UnboundedSender<MarkerDelivery>,
    deliveries: tokio::sync::Mutex<mpsc::UnboundedReceiver<MarkerDelivery>>,
}

/// A coordinator's response, wrapped so that a request that is dropped unanswered yields `NotCoordinator`.
pub(super) struct CoordinatorResponse<T>(Result<T, Refused>);

impl<T> LostResponse for CoordinatorResponse<T> {
    fn lost() -> Self {
        Self(Err(convert::not_coordinator_error()))
    }
}

/// The offsets of a consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupOffsets {
    /// The committed offsets.
    pub committed: Vec<CommittedOffset>,
    /// The partitions in which an open transaction may still change the offset.
    pub unstable: BTreeSet<TopicPartition>,
}

/// The channel through which a coordinator responds to one request.
#[derive(Debug)]
pub(super) struct ResponseSlot<T>(ReplySlot<CoordinatorResponse<T>>);

impl<T> ResponseSlot<T> {
    pub(super) fn respond(self, response: Result<T, Refused>) {
        self.0.respond(CoordinatorResponse(response));
    }
}

#[cfg(test)]
impl<T: std::fmt::Debug + Send + 'static> ResponseSlot<T> {
    /// Creates a reply slot and the future of its response.
    pub(super) fn channel() -> (Self, impl Future<Output = Result<T, Refused>>) {
        let (slot, response) = ReplySlot::<CoordinatorResponse<T>>::channel();
        (Self(slot), async move { response.await.0 })
    }
}

impl Groups {
    /// Creates a handle that hosts no coordinator yet.
    pub fn new(view: Arc<dyn ClusterView>, metrics: Metrics) -> Self {
        let (delivery_sender, deliveries) = mpsc::unbounded_channel();
        let registry = CoordinatorRegistry {
            view,
            metrics,
            retention_ms: OnceLock::new(),
            coordinators: ArcSwap::default(),
            lag_tracker: Mutex::default(),
            delivery_sender,
            deliveries: deliveries.into(),
        };
        Self { registry: Arc::new(registry), certificate: None }
    }

    /// Returns a handle for a client with this certificate name. A native member that is used through it then rejects
    /// requests from clients with another name.
    #[must_use]
    pub fn with_client_certificate_name(&self, name: Option<&str>) -> Self {
        Self { registry: self.registry.clone(), certificate: name.map(Arc::from) }
    }

    /// Sets how long unused groups without members are kept, in milliseconds; `None`, the default, keeps them for ever.
    /// Later calls are ignored.
    pub fn set_retention(&self, retention_ms: Option<u64>) {
        let _ = self.registry.retention_ms.set(retention_ms);
    }

    /// Makes this node's coordinators delete groups that were unused for longer than `set_retention` allows. `now_ms`
    /// is the wall-clock time in milliseconds since 1970, and the caller must be sure that it is right.
    pub fn delete_idle_groups(&self, now_ms: u64) {
        if let Some(retention_ms) = self.registry.retention_ms.get().copied().flatten() {
            let coordinators = self.registry.coordinators.load();
            coordinators.values().for_each(|address| address.send(Request::DeleteIdleGroups { now_ms, retention_ms }));
        }
    }

    /// Makes the coordinators that this node leads forget the producers that have sent no offsets since `before_ms`, in
    /// milliseconds since 1970.
    pub fn forget_producers(&self, before_ms: u64) {
        self.registry.coordinators.load().values().for_each(|it| it.send(Request::ForgetProducers { before_ms }));
    }

    /// Starts this node's replica of a coordinator on the current actor thread.
    pub fn start_replica(&self, env: &Env, identity: ReplicaIdentity) -> ReplicaHandle {
        let address = ActorAddress::default();
        let group = identity.group;
        self.registry.coordinators.rcu(|coordinators| {
            let mut coordinators = BTreeMap::clone(coordinators);
            coordinators.insert(group, address.clone());
            coordinators
        });

        let outlet = Outlet { env: env.clone(), deliveries: self.registry.delivery_sender.clone() };
        let logic = CoordinatorLogic::new(self.registry.view.clone(), self.registry.metrics.clone(), Some(outlet));
        let replica_handle = replica::start(env, address.clone(), logic, identity);

        let mut changed = self.registry.view.subscribe();
        let registry = Arc::downgrade(&self.registry);
        env.spawn_local(async move {
            while changed.changed().await.is_ok()
                && let Some(registry) = registry.upgrade().filter(|it| it.coordinators.load().contains_key(&group))
            {
                address.send(Request::TopicsChanged);
                // Each coordinator compares all topics, so a burst of changes is passed on in steps.
                let pause = registry.view.leaders().coalescing_delay(Duration::ZERO) * TOPIC_UPDATE_PAUSE_FACTOR;
                drop(registry);
                if pause >= TOPIC_UPDATE_PAUSE_MIN {
                    tokio::time::sleep(pause).await;
                }
            }
        });

        replica_handle
    }

    /// Unregisters a coordinator whose replica is closed.
    pub fn remove_replica(&self, group: GroupId) {
        self.registry.coordinators.rcu(|coordinators| {
            let mut coordinators = BTreeMap::clone(coordinators);
            coordinators.remove(&group);
            coordinators
        });
    }

    /// Returns a group's coordinator: the Raft group, and its current leader as far as this node knows.
    pub fn coordinator_of(&self, group: &GroupName) -> (GroupId, Option<NodeId>) {
        self.coordinator_of_key(group.as_str())
    }

    pub(super) fn coordinator_of_key(&self, key: &str) -> (GroupId, Option<NodeId>) {
        let coordinator = GroupId(1 + machine::coordinator_index_of_key(key, self.registry.view.coordinator_count()));
        (coordinator, self.registry.view.leaders().get(coordinator).and_then(|leader| leader.node))
    }

    pub(super) fn delays(&self) -> Delays {
        self.registry.view.delays()
    }

    /// Waits until a coordinator on this node has a marker to send. Cancel safe.
    pub async fn next_marker_delivery(&self) -> Option<MarkerDelivery> {
        self.registry.deliveries.lock().await.recv().await
    }

    /// Sends a request without a response to a coordinator's replica on this node, if there is one.
    pub(super) fn send(&self, coordinator: GroupId, request: Request) {
        if let Some(address) = self.registry.coordinators.load().get(&coordinator) {
            address.send(request);
        }
    }

    pub(super) async fn call<T: Send + 'static>(
        &self,
        group: GroupName,
        request: impl FnOnce(ResponseSlot<T>) -> Request,
    ) -> Result<T, Refused> {
        self.call_coordinator(self.coordinator_of(&group), ("consumer group", &group), Duration::ZERO, request).await
    }

    /// Like [`call`](Self::call), for a request that the coordinator may hold for `max_wait`.
    async fn call_waiting<T: Send + 'static>(
        &self,
        group: GroupName,
        max_wait: Duration,
        request: impl FnOnce(ResponseSlot<T>) -> Request,
    ) -> Result<T, Refused> {
        self.call_coordinator(self.coordinator_of(&group), ("consumer group", &group), max_wait, request).await
    }

    /// Like [`call`](Self::call), for any coordinator. The kind and name of the request's subject are for errors.
    pub(super) async fn call_coordinator<T: Send + 'static>(
        &self,
        (coordinator, leader): (GroupId, Option<NodeId>),
        (kind, name): (&str, &(dyn fmt::Display + Sync)),
        max_wait: Duration,
        request: impl FnOnce(ResponseSlot<T>) -> Request,
    ) -> Result<T, Refused> {
        let not_coordinator = || Refused {
            leader: leader.filter(|node| *node != self.registry.view.node()),
            ..Refused::new(
                Code::NotCoordinator,
                format!("this node is not the coordinator of {kind} {name}; look up the coordinator again"),
            )
        };
        let address = self.registry.coordinators.load().get(&coordinator).cloned().ok_or_else(not_coordinator)?;

        let (slot, response) = ReplySlot::channel();
        let request = request(ResponseSlot(slot));
        address.send(match &self.certificate {
            Some(name) => Request::Authenticated(name.clone(), Box::new(request)),
            None => request,
        });

        match self.delays().timeout(max_wait + REQUEST_TIMEOUT, response).await {
            Ok(CoordinatorResponse(response)) => response.map_err(|error| match error.code {
                Code::NotCoordinator => not_coordinator(),
                _ => error,
            }),
            Err(_) => Err(Refused::new(
                Code::TimedOut,
                "timed out waiting for the consumer group coordinator; the request may still have taken effect",
            )),
        }
    }

    /// Adds a member to a group, or changes its subscription.
    pub async fn join(&self, join: api::Join) -> Result<api::Joined, Refused> {
        self.call(join.group.clone(), |slot| Request::Join(join, slot)).await
    }

    /// Reports that a member is alive and which partitions it holds. Returns when its assignment changes or its wait
    /// has passed.
    pub async fn heartbeat(&self, heartbeat: api::Heartbeat) -> Result<api::HeartbeatAnswer, Refused> {
        let max_wait = Duration::from_millis(heartbeat.wait_ms.into());
        self.call_waiting(heartbeat.group.clone(), max_wait, |slot| Request::Heartbeat(heartbeat, slot)).await
    }

    /// Removes a native member from its group at the member's request.
    pub async fn leave(&self, leave: api::Leave) -> Result<api::Done, Refused> {
        self.call(leave.group.clone(), |slot| Request::Leave(leave, slot)).await
    }

    /// Sets the start offsets of partitions that have no committed offset, and returns the offsets in effect.
    pub async fn set_start_offsets(&self, start: api::Start) -> Result<api::Started, Refused> {
        self.call(start.group.clone(), |slot| Request::Start(start, slot)).await
    }

    /// Commits offsets.
    pub async fn commit(&self, commit: api::Commit) -> Result<api::Committed, Refused> {
        self.call(commit.group.clone(), |slot| Request::Commit(commit, slot)).await
    }

    /// Describes a group's members and offsets. The coordinator confirms its leadership first, so the response is never
    /// stale.
    pub async fn describe(&self, describe: api::DescribeGroup) -> Result<api::GroupDescription, Refused> {
        let mut description = self.call(describe.group.clone(), |slot| Request::Describe(describe.group, slot)).await?;

        let uncommitted_start = description.uncommitted_start.unwrap_or(description.start);
        let tracker = self.lag_tracker();
        for it in &mut description.partitions {
            let partition = TopicPartition { topic: it.topic, partition: it.partition };
            let lag = tracker.lag(partition, it.committed.map_or(uncommitted_start, Position::Offset));
            it.lag_ms = lag.and_then(|lag| u64::try_from(lag.age.as_millis()).ok());
        }
        Ok(description)
    }

    /// Sets the committed offsets of a group without members.
    pub async fn reset(&self, reset: api::ResetGroup) -> Result<api::Done, Refused> {
        self.call(reset.group.clone(), |slot| Request::Reset(reset, slot)).await
    }

    /// Sets a group's offsets in topics that are being restored. The cluster must have feature level 3.
    pub async fn restore_offsets(&self, restore: api::RestoreOffsets) -> Result<api::Done, Refused> {
        self.call(restore.group.clone(), |slot| Request::RestoreOffsets(restore, slot)).await
    }

    pub(crate) async fn export(&self, group: &GroupName) -> Result<api::GroupState, Refused> {
        self.call(group.clone(), |slot| Request::Export(group.clone(), slot)).await
    }

    pub(crate) async fn set_start_position(&self, command: machine::SetStartPosition) -> Result<api::Done, Refused> {
        self.call(command.group.clone(), |slot| Request::SetStartPosition(command, slot)).await
    }

    /// Copies a group's offsets from the source of a mirror. The cluster must have feature level 4.
    pub async fn mirror_offsets(&self, offsets: api::MirrorOffsets) -> Result<api::Committed, Refused> {
        self.call(offsets.group.clone(), |slot| Request::MirrorOffsets(offsets, slot)).await
    }

    /// Deletes committed offsets, unless the group has native members or a Kafka member reads one of the topics.
    pub async fn delete_offsets(&self, delete: api::DeleteOffsets) -> Result<api::Done, Refused> {
        self.call(delete.group.clone(), |slot| Request::DeleteOffsets(delete, slot)).await
    }

    /// Removes a group without members.
    pub async fn delete(&self, delete: api::DeleteGroup) -> Result<api::Done, Refused> {
        self.call(delete.group.clone(), |slot| Request::Delete(delete.group, slot)).await
    }

    /// Adds a self-assigning member. Like all their commands, this needs [`api::SELF_ASSIGNMENT_SINCE`].
    pub async fn register(&self, register: api::RegisterMember, timeout_ms: u32) -> Result<api::Done, Refused> {
        let group = register.group.clone();
        self.call(group, |slot| Request::SelfAssigning(SelfAssigning::Register(register, timeout_ms, slot))).await
    }

    /// Commits offsets for self-assigning members.
    pub async fn commit_unfenced(&self, commit: api::CommitUnfenced) -> Result<api::Committed, Refused> {
        self.call(commit.group.clone(), |slot| Request::SelfAssigning(SelfAssigning::Commit(commit, slot))).await
    }

    /// Acquires or renews a client's locks on partitions.
    ///
    /// RocketMQ's clients wait only a second, so a slow renewal is confirmed before it is committed. That is safe: it
    /// precedes any command that could take the locks, and a new leader starts their time again.
    pub async fn lock(&self, lock: api::LockPartitions) -> Result<api::PartitionsLocked, Refused> {
        const SLOW_RENEWAL: Duration = Duration::from_millis(400);
        let commit = |slot| Request::SelfAssigning(SelfAssigning::Lock(lock.clone(), slot));
        let held = async {
            tokio::time::sleep(SLOW_RENEWAL).await;
            let check = |slot| Request::SelfAssigning(SelfAssigning::CheckLocks(lock.clone(), slot));
            self.call(lock.group.clone(), check).await
        };
        tokio::select! {
            biased;
            result = self.call(lock.group.clone(), commit) => result,
            Ok(Some(locked)) = held => Ok(locked),
        }
    }

    /// Releases a client's locks on partitions.
    pub async fn unlock(&self, unlock: api::UnlockPartitions) -> Result<api::Done, Refused> {
        self.call(unlock.group.clone(), |slot| Request::SelfAssigning(SelfAssigning::Unlock(unlock, slot))).await
    }

    /// Replaces a group's settings.
    pub async fn configure(&self, configure: api::ConfigureGroup) -> Result<api::Done, Refused> {
        let group = configure.group.clone();
        self.call(group, |slot| Request::SelfAssigning(SelfAssigning::Configure(configure, slot))).await
    }

    /// Returns a group's settings, clients and offsets. The response is never stale.
    pub async fn read(&self, read: api::ReadGroup) -> Result<api::GroupRead, Refused> {
        self.call(read.group.clone(), |slot| Request::SelfAssigning(SelfAssigning::Read(read, slot))).await
    }

    /// Joins a member by Kafka's protocol; returns when the rebalance has gathered the group's members.
    pub async fn join_classic(&self, join: classic::JoinRequest) -> classic::Outcome<classic::JoinResponse> {
        let max_wait = join.rebalance_timeout.max(join.session_timeout);
        let group = join.group.clone();
        self.call_waiting(group, max_wait, |slot| Request::Classic(classic::Request::Join(join, slot))).await
    }

    /// Gets a Kafka member's assignment; returns once the group's leader has assigned the partitions.
    pub async fn sync_classic(&self, sync: classic::SyncRequest) -> classic::Outcome<classic::SyncResponse> {
        let group = sync.identity.group.clone();
        self.call_waiting(group, SYNC_TIMEOUT, |slot| Request::Classic(classic::Request::Sync(sync, slot))).await
    }

    /// Handles a Kafka member's heartbeat.
    pub async fn heartbeat_classic(&self, identity: classic::MemberIdentity) -> classic::Outcome<()> {
        self.call(identity.group.clone(), |slot| Request::Classic(classic::Request::Heartbeat(identity, slot))).await
    }

    /// Removes Kafka members, each named by its member id or its instance id.
    pub async fn leave_classic(
        &self,
        group: GroupName,
        members: Vec<(String, Option<String>)>,
    ) -> Result<Vec<Result<(), classic::GroupError>>, Refused> {
        self.call(group.clone(), |slot| Request::Classic(classic::Request::Leave(group, members, slot))).await
    }

    /// Commits offsets for a member that speaks Kafka's protocol, or for a non-member while the group has no members.
    pub async fn commit_classic(
        &self,
        identity: classic::MemberIdentity,
        offsets: Vec<api::CommitOffset>,
    ) -> classic::Outcome<api::Committed> {
        let group = identity.group.clone();
        self.call(group, |slot| Request::Classic(classic::Request::Commit(identity, offsets, slot))).await
    }

    /// Handles a heartbeat of Kafka's consumer protocol or of a share group. `metadata_version` is that of the topics
    /// which the sender has. The cluster must have [`kafka::GroupType::FEATURE_LEVEL`].
    pub async fn kafka_heartbeat(
        &self,
        heartbeat: kafka::KafkaHeartbeat,
        metadata_version: u64,
    ) -> classic::Outcome<kafka::HeartbeatResponse> {
        let group = heartbeat.group.clone();
        let request = |slot| Request::Kafka(kafka::Request::Heartbeat(Box::new(heartbeat), metadata_version, slot));
        self.call(group, request).await
    }

    /// Checks that a member of Kafka's consumer protocol states its current epoch.
    pub async fn check_member_epoch(&self, identity: classic::MemberIdentity) -> classic::Outcome<()> {
        self.call(identity.group.clone(), |slot| Request::Kafka(kafka::Request::CheckEpoch(identity, slot))).await
    }

    /// Describes a group whose partitions the coordinator assigns for Kafka clients; `None` if it does not exist.
    pub async fn describe_kafka(&self, group: GroupName) -> Result<Option<kafka::GroupDescription>, Refused> {
        self.call(group.clone(), |slot| Request::Kafka(kafka::Request::Describe(group, slot))).await
    }

    /// Creates a share group unless it exists. Fails if the group has members or another type. The cluster must have
    /// [`kafka::GroupType::FEATURE_LEVEL`].
    pub async fn ensure_empty_share_group(&self, group: GroupName) -> Result<(), Refused> {
        let request = |slot| Request::Kafka(kafka::Request::EnsureEmptyShareGroup(group.clone(), slot));
        self.call(group.clone(), request).await.map(drop)
    }

    /// Stores the options of an existing group of Kafka clients. The cluster must have their feature level.
    pub async fn set_kafka_options(&self, group: GroupName, options: machine::KafkaOptions) -> Result<(), Refused> {
        let request = |slot| Request::Classic(classic::Request::SetOptions(group.clone(), options, slot));
        self.call(group.clone(), request).await.map(drop)
    }

    /// Deletes committed offsets of an existing group, for a client that may commit by Kafka's protocol.
    pub async fn delete_offsets_classic(
        &self,
        identity: classic::MemberIdentity,
        partitions: Vec<TopicPartition>,
    ) -> classic::Outcome<api::Committed> {
        let group = identity.group.clone();
        self.call(group, |slot| Request::Classic(classic::Request::DeleteOffsets(identity, partitions, slot))).await
    }

    /// Returns the committed offsets of a group, none if it does not exist, and the partitions whose offsets are
    /// unstable. The response is never stale.
    pub async fn fetch_offsets(&self, group: GroupName) -> Result<GroupOffsets, Refused> {
        self.call(group.clone(), |slot| Request::Classic(classic::Request::FetchOffsets(group, slot))).await
    }

    /// Describes a group for Kafka clients; `None` if it does not exist.
    pub async fn describe_classic(&self, group: GroupName) -> Result<Option<classic::GroupDescription>, Refused> {
        self.call(group.clone(), |slot| Request::Classic(classic::Request::Describe(group, slot))).await
    }

    /// Lists, for Kafka clients, the groups that this node currently coordinates.
    pub async fn list_classic(&self) -> Vec<classic::GroupOverview> {
        let responses = self.call_all(|slot| Request::Classic(classic::Request::ListGroups(slot))).await;
        responses.into_values().flatten().flatten().collect()
    }

    /// Returns the progress of the groups that this node coordinates. Leadership is not confirmed first, so it may be
    /// stale. Also returns the numbers of their coordinators.
    pub async fn progress(&self) -> (Vec<TopicProgress>, Vec<u64>) {
        let responses = self.call_all(Request::Progress).await;
        let led = responses.iter().filter(|(_, progress)| progress.is_some()).map(|(coordinator, _)| coordinator.0);
        let coordinators = led.collect();
        (responses.into_values().flatten().flatten().collect(), coordinators)
    }

    /// Returns, for each coordinator that this node leads, its term and the state of its groups.
    pub async fn export_all(&self) -> Vec<(GroupId, u64, Vec<api::GroupState>)> {
        let responses = self.call_all(Request::ExportAll).await.into_iter();
        responses
            .filter_map(|(coordinator, response)| response.map(|(term, groups)| (coordinator, term, groups)))
            .collect()
    }

    /// Locks the watermark samples from which the lag of this node's groups is computed.
    pub fn lag_tracker(&self) -> MutexGuard<'_, ConsumerLagTracker> {
        self.registry.lag_tracker.lock()
    }

    /// Lists the groups that this node currently coordinates.
    pub async fn list(&self) -> GroupListing {
        let mut groups = Vec::new();
        let mut not_led_here = Vec::new();
        for (coordinator, response) in self.call_all(Request::List).await {
            match response {
                Some(summaries) => groups.extend(summaries),
                None => not_led_here
                    .push((coordinator, self.registry.view.leaders().get(coordinator).and_then(|leader| leader.node))),
            }
        }

        groups.sort_by(|a, b| a.group.cmp(&b.group));
        GroupListing { groups, not_led_here }
    }

    /// Sends a request to all coordinators that have a replica on this node, concurrently. The response is `None` for a
    /// coordinator that this node does not lead, or that does not respond in time.
    pub(super) async fn call_all<T: Send + 'static>(
        &self,
        request: fn(ResponseSlot<T>) -> Request,
    ) -> BTreeMap<GroupId, Option<T>> {
        let coordinators = self.registry.coordinators.load_full();
        let send = |address: &ActorAddress<Request>| {
            let (slot, response) = ReplySlot::channel();
            address.send(request(ResponseSlot(slot)));
            async move { self.delays().timeout(REQUEST_TIMEOUT, response).await }
        };

        let responses = join_all(coordinators.values().map(send)).await;
        coordinators.keys().copied().zip(responses.into_iter().map(|response| response.ok()?.0.ok())).collect()
    }
}
