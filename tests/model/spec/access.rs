//! Users and ACLs (`operations/authorization.md`). The security mode is `enforce`.

use super::{
    Model,
    logic::{Answer, Objections, Reason, Truth},
    record::Protocol,
};
use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum User {
    /// Has ACLs for everything, which never change.
    Admin,
    Ada,
    Bob,
    /// Gets the rights that one request needs, with or without one of them.
    Eve,
    /// Owns the topics that have quotas of storage.
    Tenant,
}

impl User {
    pub const ALL: [Self; 5] = [Self::Admin, Self::Ada, Self::Bob, Self::Eve, Self::Tenant];

    pub fn name(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Ada => "ada",
            Self::Bob => "bob",
            Self::Eve => "eve",
            Self::Tenant => "tenant",
        }
    }
}

/// The client that makes a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    pub user: User,
    pub via: Protocol,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Operation {
    All,
    Read,
    Write,
    Create,
    Delete,
    Alter,
    Describe,
    DescribeConfigs,
    AlterConfigs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    Topic,
    Group,
    Cluster,
    TransactionalId,
}

pub const CLUSTER: &str = "kafka-cluster";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Acl {
    /// `None` stands for all users.
    pub user: Option<User>,
    pub allows: bool,
    pub operation: Operation,
    pub resource: Resource,
    pub name: String,
    pub is_prefix: bool,
}

/// A selection of ACLs. An absent field selects all.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AclQuery {
    pub user: Option<User>,
    pub allows: Option<bool>,
    pub operation: Option<Operation>,
    pub resource: Option<Resource>,
    pub name: Option<String>,
    /// Whether it selects the ACLs that cover the name, instead of those that have it.
    pub matches_patterns: bool,
}

impl AclQuery {
    pub fn selects(&self, acl: &Acl) -> bool {
        self.user.is_none_or(|user| acl.user == Some(user))
            && self.allows.is_none_or(|allows| acl.allows == allows)
            && self.operation.is_none_or(|operation| acl.operation == operation)
            && self.resource.is_none_or(|resource| acl.resource == resource)
            && self
                .name
                .as_ref()
                .is_none_or(|name| if self.matches_patterns { acl.covers_name(name) } else { acl.name == *name })
    }
}

impl Acl {
    pub fn allow(user: Option<User>, operation: Operation, resource: Resource, name: &str) -> Self {
        Self { user, allows: true, operation, resource, name: name.into(), is_prefix: false }
    }

    fn covers_name(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&self.name) } else { [name, "*"].contains(&&*self.name) }
    }

    pub(super) fn covers(&self, user: User, operation: Operation, resource: Resource, name: &str) -> bool {
        use Operation::*;
        let is_implied = matches!(
            (self.operation, operation),
            (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs)
        );

        self.user.is_none_or(|own| own == user)
            && ([All, operation].contains(&self.operation) || (self.allows && is_implied))
            && self.resource == resource
            && self.covers_name(name)
    }
}

impl Model {
    pub(super) fn has_acl(
        &self,
        allows: bool,
        user: User,
        operation: Operation,
        resource: Resource,
        name: &str,
    ) -> bool {
        self.acls.iter().any(|acl| acl.allows == allows && acl.covers(user, operation, resource, name))
    }

    /// A request is denied if any ACL denies it, or if none allows it.
    pub fn allows(&self, user: User, operation: Operation, resource: Resource, name: &str) -> bool {
        self.consulted_rights.borrow_mut().insert((user, operation, resource, name.into()));
        self.has_acl(true, user, operation, resource, name) && !self.has_acl(false, user, operation, resource, name)
    }

    /// The objections to an operation on a topic that must exist. One that the caller may not describe can look like
    /// one that does not exist, and clients need not get as far as the operation.
    pub fn on_topic(&self, caller: Caller, operation: Operation, topic: &str) -> Objections {
        let is_hidden = Truth::maybe_if(!self.allows_topic(caller.user, Operation::Describe, topic));
        Objections::default()
            .add(Reason::Denied, is_hidden | !self.allows_topic(caller.user, operation, topic))
            .add(Reason::NotFound, is_hidden | !self.topics.contains_key(topic))
    }

    pub(super) fn on_group(&self, caller: Caller, operation: Operation, group: &str) -> Objections {
        let lacks = |operation| !self.allows(caller.user, operation, Resource::Group, group);
        Objections::default().add(Reason::Denied, Truth::maybe_if(lacks(Operation::Describe)) | lacks(operation))
    }

    pub(super) fn on_cluster(&self, caller: Caller, operation: Operation) -> Objections {
        Objections::default().add(Reason::Denied, !self.allows(caller.user, operation, Resource::Cluster, CLUSTER))
    }

    pub(super) fn may_create(&self, user: User, topic: &str) -> bool {
        self.allows_topic(user, Operation::Create, topic)
            || self.allows(user, Operation::Create, Resource::Cluster, CLUSTER)
    }

    pub fn create_acls(&mut self, caller: Caller, acls: &[Acl], answer: &Answer) -> Result<()> {
        if self.on_cluster(caller, Operation::Alter).judge(answer)?.is_some() {
            self.acls.extend(acls.iter().cloned());
        }
        Ok(())
    }

    pub fn delete_acls(&mut self, caller: Caller, acls: &[Acl], answer: &Answer) -> Result<()> {
        if self.on_cluster(caller, Operation::Alter).judge(answer)?.is_some() {
            self.acls.retain(|acl| !acls.contains(acl));
        }
        Ok(())
    }

    pub fn list_acls(&self, caller: Caller, query: &AclQuery, answer: &Answer<BTreeSet<Acl>>) -> Result<()> {
        if let Some(listed) = self.on_cluster(caller, Operation::Describe).judge(answer)? {
            let expected: BTreeSet<_> = self.acls.iter().filter(|acl| query.selects(acl)).cloned().collect();
            ensure!(
                *listed == expected,
                "these ACLs differ: {:?}",
                Vec::from_iter(listed.symmetric_difference(&expected))
            );
        }
        Ok(())
    }
}
