//! The columns of the table of requests.

use super::{AlterTopic, CreateTopic, Kind};
use crate::types::{
    GroupName, TopicId, TopicName, TransactionalId,
    security::{Operation, Principal, SecurityChange},
};

/// The rules that apply to a request before it is decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestRules {
    /// The feature level that a node needs. An older node closes the connection.
    pub feature_level: u32,
    /// The quotas that can delay the request.
    pub quota: QuotaClass,
    /// What the listener must grant.
    pub permission: Permission,
}

/// The quotas that can delay a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaClass {
    /// None: a delay would end memberships and leases, or keep an operator from correcting a quota.
    Exempt,
    /// The quota of requests.
    Counted,
    /// That, and the quota of produced bytes.
    Upload,
    /// That, and the quota of fetched bytes.
    Download,
}

/// The classes of requests that a listener accepts or rejects as a whole, whatever its clients' ACLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// The handshake and the login.
    Connect,
    /// To produce, consume and describe.
    Use,
    /// To change shared state, such as the offsets of entire consumer groups, or leaderships.
    Manage,
    /// The same through the controller. The caller's rights are checked against the controller's newest state.
    ChangeMetadata,
}

/// What the ACLs must allow the sender of a request.
#[derive(Clone, Debug)]
pub enum Right<'a> {
    /// An operation on the cluster.
    Cluster(Operation),
    /// An operation on a topic.
    Topic(Operation, &'a TopicName),
    /// An operation on the topic with this id.
    TopicById(Operation, TopicId),
    /// An operation on a consumer group.
    Group(Operation, &'a GroupName),
    /// To write with a transactional id.
    Transaction(&'a TransactionalId),
    /// To describe this topic, or the cluster.
    TopicOrCluster(&'a TopicName),
    /// To be this principal, or to describe the cluster.
    RightsOf(&'a Principal),
    /// To write to some topic.
    AnyWrite,
    /// To create the topic, and to move records as its queues would.
    TopicCreation(&'a CreateTopic),
    /// To alter the topic, and to move records as its queues would.
    TopicChange(&'a AlterTopic),
    /// Each of these.
    All(Vec<Self>),
    /// Only a login: the handler checks each item of the request, or filters the response.
    PerItem,
    /// The request needs the state of a connection, whose handler checks it. It is no control request.
    InSession,
}

impl Right<'_> {
    pub(super) fn and(self, others: impl Iterator<Item = Self>) -> Self {
        Self::All(std::iter::once(self).chain(others).collect())
    }

    pub(super) fn to_change_security(changes: &[SecurityChange]) -> Self {
        match changes.iter().filter(|change| change.is_quota()).count() {
            0 => Self::Cluster(Operation::Alter),
            quotas if quotas == changes.len() => Self::Cluster(Operation::AlterConfigs),
            _ => Self::All(vec![Self::Cluster(Operation::AlterConfigs), Self::Cluster(Operation::Alter)]),
        }
    }
}

impl Kind {
    /// Returns the feature level that a node needs for requests of this kind.
    pub fn feature_level(self) -> u32 {
        self.rules().map_or(0, |rules| rules.feature_level)
    }

    /// Returns the quotas for requests of this kind. A response that a client sends counts as a request.
    pub fn quota_class(self) -> QuotaClass {
        self.rules().map_or(QuotaClass::Counted, |rules| rules.quota)
    }

    /// Whether this is a request that follows the handshake.
    pub fn is_operation(self) -> bool {
        self.rules().is_some_and(|rules| rules.permission != Permission::Connect)
    }

    /// Whether a listener with `manage = false` rejects requests of this kind.
    pub fn is_administrative(self) -> bool {
        self.rules().is_some_and(|rules| matches!(rules.permission, Permission::Manage | Permission::ChangeMetadata))
    }

    /// Whether requests of this kind become commands of the controller, and so wait for its leader.
    pub fn changes_metadata(self) -> bool {
        self.rules().is_some_and(|rules| rules.permission == Permission::ChangeMetadata)
    }
}
