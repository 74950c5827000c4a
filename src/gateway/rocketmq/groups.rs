//! Consumer groups whose clients assign partitions to themselves: presence, locks, commits and settings.
//!
//! **Invariants**, for each connection and group
//! - Commits reach the coordinator in order, and before any later unlock, departure or read of an offset.
//! - An unlock takes effect after all earlier locks, and before all later ones.

mod commits;
mod enabled;
mod membership;
mod settings;

pub(super) use enabled::EnabledGroups;
pub(super) use membership::Membership;
pub(super) use settings::{GroupConfig, config, settings};
pub use settings::{GroupSettings, set_config};

use super::{Context, Error, ErrorKind};
use highwater_client::{GroupCoordinator, Topic};
use highwater_protocol::{
    api::{self, Message},
    types::{GroupName, TopicId, TopicName, TopicPartition},
};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

/// One connection's handle to a consumer group.
pub(super) struct Group {
    context: Context,
    name: GroupName,
    coordinator: GroupCoordinator,
    /// The batch that the last commit has joined.
    last_commits: RefCell<Option<Rc<commits::Batch>>>,
    /// Held by each lock and unlock until its response. Locks share it.
    lock_order: tokio::sync::RwLock<()>,
}

impl Group {
    pub(super) fn new(context: Context, name: GroupName) -> Self {
        let coordinator = coordinator(&context, &name);
        Self { context, name, coordinator, last_commits: RefCell::default(), lock_order: Default::default() }
    }

    /// Whether the handle has the rights of `context`. An anonymous connection gets others with its first signature.
    pub(super) fn has_caller_of(&self, context: &Context) -> bool {
        std::ptr::eq(self.context.broker(), context.broker())
    }

    /// Returns the ids of the clients that are present at any node, sorted.
    pub(super) async fn clients(&self) -> Result<Vec<String>, Error> {
        let request = api::ReadGroup { group: self.name.clone(), with_clients: true, partitions: Vec::new() };
        Ok(read(&self.coordinator, request).await?.clients)
    }

    /// Returns the committed offset of a partition; `None` also if the group does not exist.
    pub(super) async fn committed(&self, at: TopicPartition) -> Result<Option<u64>, Error> {
        self.flush().await;
        let partitions = vec![(at.topic, at.partition)];
        let request = api::ReadGroup { group: self.name.clone(), with_clients: false, partitions };
        Ok(read(&self.coordinator, request).await?.offsets.pop().flatten())
    }

    /// Acquires or renews a client's locks. Returns for each partition whether the client holds its lock.
    pub(super) async fn lock(&self, client: &str, partitions: Vec<(TopicName, u32)>) -> Result<Vec<bool>, Error> {
        let _order = self.lock_order.read().await;
        Ok(self.request_locks(client, partitions).await?.is_locked)
    }

    /// Releases a client's locks, once the next owner can read this connection's commits.
    pub(super) async fn unlock(&self, client: &str, partitions: Vec<(TopicName, u32)>) -> Result<(), Error> {
        let _order = self.lock_order.write().await;
        // The locks may have been granted through another connection, so the newest grant is not known here.
        let ((), newest) = tokio::join!(biased; self.flush(), self.request_locks(client, Vec::new()));

        let grant = newest?.grant;
        let request = api::UnlockPartitions { group: self.name.clone(), client: client.into(), partitions, grant };
        self.coordinator.request(request.into()).await?;
        Ok(())
    }

    async fn request_locks(
        &self,
        client: &str,
        partitions: Vec<(TopicName, u32)>,
    ) -> Result<api::PartitionsLocked, Error> {
        let request = api::LockPartitions { group: self.name.clone(), client: client.into(), partitions };
        match self.coordinator.request(request.into()).await? {
            Message::PartitionsLocked(locked) => Ok(locked),
            other => Err(unexpected_response(&other)),
        }
    }
}

/// Returns a group's committed offset in each partition of a topic.
pub(super) async fn committed_offsets(
    context: &Context,
    group: &GroupName,
    topic: &Topic,
) -> Result<Vec<Option<u64>>, Error> {
    let partitions = (0..topic.partitions).map(|partition| (topic.id, partition)).collect();
    let request = api::ReadGroup { group: group.clone(), with_clients: false, partitions };
    Ok(read(&coordinator(context, group), request).await?.offsets)
}

/// Commits a group's offsets in a topic, by partition.
pub(super) async fn commit_offsets(
    context: &Context,
    group: &GroupName,
    topic: TopicId,
    offsets: BTreeMap<u32, u64>,
) -> Result<(), Error> {
    let offsets = offsets.into_iter().map(|(partition, offset)| (TopicPartition { topic, partition }, offset));
    let rejected = Group::new(context.clone(), group.clone()).send_commits(offsets.collect(), false).await?;
    rejected.into_iter().next().map_or(Ok(()), |(_, error)| Err(error))
}

fn coordinator(context: &Context, group: &GroupName) -> GroupCoordinator {
    GroupCoordinator::new(context.client().admin(), group.clone())
}

async fn read(coordinator: &GroupCoordinator, request: api::ReadGroup) -> Result<api::GroupRead, Error> {
    match coordinator.request(request.into()).await? {
        Message::GroupRead(group) => Ok(group),
        other => Err(unexpected_response(&other)),
    }
}

fn unexpected_response(response: &Message) -> Error {
    let kind = response.kind();
    let message = format!("unexpected response {kind:?} from the coordinator; run the same version on all nodes");
    Error::new(ErrorKind::Internal, message)
}
