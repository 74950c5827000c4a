//! The coordinators of consumer groups, as a caller may use them through Kafka's group protocol.

use crate::{
    Broker,
    consumer_group::OFFSETS_TOPIC_ID,
    operations::{
        GroupOffsets,
        classic::{self, Outcome},
    },
    security::auth::Resource,
};
use highwater_protocol::{
    api::{self, Refused},
    types::{GroupName, security::Operation},
};

/// The consumer groups of a node, with each call checked against the rights of a broker handle's caller.
#[derive(Clone, Copy)]
pub struct AuthorizedGroups<'a>(pub(crate) &'a Broker);

impl AuthorizedGroups<'_> {
    /// Joins a consumer group; requires `Read` on it.
    pub async fn join_classic(self, join: classic::JoinRequest) -> Outcome<classic::JoinResponse> {
        self.0.check(Operation::Read, (&join.group).into())?;
        self.0.groups.join_classic(join).await
    }

    /// Exchanges assignments; requires `Read` on the consumer group.
    pub async fn sync_classic(self, sync: classic::SyncRequest) -> Outcome<classic::SyncResponse> {
        self.0.check(Operation::Read, (&sync.identity.group).into())?;
        self.0.groups.sync_classic(sync).await
    }

    /// Keeps a member's session alive; requires `Read` on the consumer group.
    pub async fn heartbeat_classic(self, identity: classic::MemberIdentity) -> Outcome<()> {
        self.0.check(Operation::Read, (&identity.group).into())?;
        self.0.groups.heartbeat_classic(identity).await
    }

    /// Removes members, each given by its member id and instance id; requires `Read` on the consumer group.
    pub async fn leave_classic(
        self,
        group: GroupName,
        members: Vec<(String, Option<String>)>,
    ) -> Result<Vec<Result<(), classic::GroupError>>, Refused> {
        self.0.check(Operation::Read, (&group).into())?;
        self.0.groups.leave_classic(group, members).await
    }

    /// Commits offsets; requires `Read` on the consumer group, and on the topic of each offset.
    pub async fn commit_classic(
        self,
        identity: classic::MemberIdentity,
        mut offsets: Vec<api::CommitOffset>,
    ) -> Outcome<api::Committed> {
        self.0.check(Operation::Read, (&identity.group).into())?;
        let denied = DeniedOffsets::remove_from(&mut offsets, self.0);
        if denied.is_all() {
            return Ok(Ok(denied.add_to(api::Committed::default())));
        }
        Ok(self.0.groups.commit_classic(identity, offsets).await?.map(|committed| denied.add_to(committed)))
    }

    /// Returns a consumer group's offsets; requires `Describe` on it. Topics that the caller may not describe are left
    /// out. Those that this node does not know yet remain, or the consumer would start as if it had no offset.
    pub async fn fetch_offsets(self, group: GroupName) -> Result<GroupOffsets, Refused> {
        self.0.check(Operation::Describe, (&group).into())?;
        let mut offsets = self.0.groups.fetch_offsets(group).await?;
        // No node will ever know this topic's id, and a Kafka client would wait for that.
        offsets.committed.retain(|offset| offset.partition.topic != OFFSETS_TOPIC_ID);
        let metadata = self.0.controller.metadata();
        offsets.committed.retain(|offset| {
            metadata.name_of(offset.partition.topic).is_none_or(|topic| self.0.may(Operation::Describe, topic.into()))
        });
        Ok(offsets)
    }

    /// Describes a consumer group; requires `Describe` on it.
    pub async fn describe_classic(self, group: GroupName) -> Result<Option<classic::GroupDescription>, Refused> {
        self.0.check(Operation::Describe, (&group).into())?;
        self.0.groups.describe_classic(group).await
    }

    /// Lists the consumer groups that the caller may see, among those that this node coordinates.
    pub async fn list_classic(self) -> Vec<classic::GroupOverview> {
        let mut groups = self.0.groups.list_classic().await;
        groups.retain(|overview| self.0.may_list((&overview.group).into()));
        groups
    }
}

/// The offsets that were removed from a commit because its caller may not read their topics.
pub(crate) struct DeniedOffsets {
    /// The error for each removed offset, by its position in the request.
    errors: Vec<(u32, Refused)>,
    /// The position in the request of each remaining offset.
    positions: Vec<u32>,
}

impl DeniedOffsets {
    pub(crate) fn remove_from(offsets: &mut Vec<api::CommitOffset>, broker: &Broker) -> Self {
        let mut denied = Self { errors: Vec::new(), positions: Vec::new() };
        let mut position = 0;
        offsets.retain(|offset| {
            let error = broker.check(Operation::Read, Resource::TopicId(offset.topic)).err();
            let is_allowed = error.is_none();
            match error {
                Some(error) => denied.errors.push((position, error)),
                None => denied.positions.push(position),
            }
            position += 1;
            is_allowed
        });
        denied
    }

    /// Whether the commit had offsets, and none remains.
    pub(crate) fn is_all(&self) -> bool {
        self.positions.is_empty() && !self.errors.is_empty()
    }

    /// Converts the response to the reduced commit into the response to the request.
    pub(crate) fn add_to(self, committed: api::Committed) -> api::Committed {
        let Self { mut errors, positions } = self;
        for (index, error) in committed.errors {
            errors.push((positions.get(index as usize).copied().unwrap_or(index), error));
        }
        errors.sort_by_key(|(position, _)| *position);
        api::Committed { errors }
    }
}
