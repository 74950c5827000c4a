//! The index of ACLs, and Kafka's rule for deciding by them: any matching `Deny` forbids, otherwise any matching `Allow`
//! grants, otherwise the operation is forbidden.
//!
//! A decision takes a few binary searches among the ACLs of one principal, its groups and `User:*`, and does not
//! allocate.

use super::Shared;
use highwater_protocol::types::security::{Acl, Effect, Host, Operation, PatternType, Principal, ResourceType};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{collections::BTreeMap, sync::Arc};

/// The client for which ACLs are looked up.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// Its principal.
    pub principal: &'a Principal,
    /// The principals of its groups.
    pub groups: &'a [Principal],
    /// Its address.
    pub host: Host,
}

impl<'a> From<(&'a Principal, Host)> for Subject<'a> {
    fn from((principal, host): (&'a Principal, Host)) -> Self {
        Self { principal, groups: &[], host }
    }
}

/// A set of ACLs. It is encoded as a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AclIndex {
    /// The ACLs of each principal that has any, in their order.
    by_principal: BTreeMap<Principal, Shared<Vec<Arc<Acl>>>>,
    len: usize,
}

impl AclIndex {
    /// Returns the number of ACLs.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no ACLs.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns all ACLs, in their order.
    pub fn iter(&self) -> impl Iterator<Item = &Acl> {
        self.by_principal.values().flat_map(|acls| acls.iter()).map(|acl| &**acl)
    }

    pub(super) fn insert(&mut self, acl: &Acl) {
        let acls = self.by_principal.entry(acl.principal.clone()).or_default();
        if let Err(index) = acls.binary_search_by(|known| (**known).cmp(acl)) {
            acls.edit().insert(index, Arc::new(acl.clone()));
            self.len += 1;
        }
    }

    pub(super) fn remove(&mut self, acl: &Acl) {
        let Some(acls) = self.by_principal.get_mut(&acl.principal) else { return };
        let Ok(index) = acls.binary_search_by(|known| (**known).cmp(acl)) else { return };
        acls.edit().remove(index);
        self.len -= 1;
        if acls.is_empty() {
            self.by_principal.remove(&acl.principal);
        }
    }

    /// Whether the ACLs allow a client an operation on a resource.
    pub fn allows<'s>(
        &self,
        client: impl Into<Subject<'s>>,
        operation: Operation,
        resource_type: ResourceType,
        name: &str,
    ) -> bool {
        self.decide(client, operation, resource_type, name).is_some_and(|acl| acl.effect == Effect::Allow)
    }

    /// Returns the ACL that decides an operation: a `Deny` if any matches, otherwise an `Allow`.
    pub fn decide<'s>(
        &self,
        client: impl Into<Subject<'s>>,
        operation: Operation,
        resource_type: ResourceType,
        name: &str,
    ) -> Option<&Acl> {
        let client = client.into();
        let mut deciding: Option<&Acl> = None;
        for acls in self.lists_of(client) {
            for_each_covering(acls, resource_type, name, |acl| {
                if acl.applies_to(operation, client.host) && deciding.is_none_or(|known| acl.effect < known.effect) {
                    deciding = Some(acl);
                }
            });
        }
        deciding
    }

    /// Whether an ACL for a name or a prefix allows a client an operation. Wildcards and denials are ignored.
    pub fn allows_by_name(
        &self,
        client: Subject<'_>,
        operation: Operation,
        resource_type: ResourceType,
        name: &str,
    ) -> bool {
        let mut is_allowed = false;
        for acls in self.lists_of(client) {
            for_each_covering(acls, resource_type, name, |acl| {
                is_allowed |=
                    acl.effect == Effect::Allow && acl.name != Acl::WILDCARD && acl.applies_to(operation, client.host);
            });
        }
        is_allowed
    }

    /// Whether a principal that may read a consumer group by its name or a prefix may not read a topic.
    pub fn has_member_without(&self, group: &str, topic: &str) -> bool {
        self.by_principal.keys().filter(|principal| **principal != Principal::Any).any(|principal| {
            let member = Subject::from((principal, Host::Any));
            self.allows_by_name(member, Operation::Read, ResourceType::Group, group)
                && !self.allows(member, Operation::Read, ResourceType::Topic, topic)
        })
    }

    /// Whether the ACLs allow a client an operation on at least one resource of a type, which need not exist.
    pub fn allows_any<'s>(
        &self,
        client: impl Into<Subject<'s>>,
        operation: Operation,
        resource_type: ResourceType,
    ) -> bool {
        let client = client.into();
        let of_type = self.lists_of(client).flatten().filter(|acl| acl.resource_type == resource_type);
        let mut allowing = of_type.filter(|acl| acl.effect == Effect::Allow && acl.applies_to(operation, client.host));
        // No ACL's name has a control character, so a name that ends in one stands for all that a pattern covers.
        allowing.any(|acl| match (acl.pattern_type, acl.name.as_str()) {
            (PatternType::Literal, Acl::WILDCARD) => self.allows(client, operation, resource_type, "\0"),
            (PatternType::Literal, name) => self.allows(client, operation, resource_type, name),
            (PatternType::Prefixed, prefix) => self.allows(client, operation, resource_type, &format!("{prefix}\0")),
            _ => false,
        })
    }

    /// Returns the ACLs of a client's principal, of its groups, and of `User:*`.
    fn lists_of(&self, client: Subject<'_>) -> impl Iterator<Item = &[Arc<Acl>]> {
        let principals = [client.principal, &Principal::Any].into_iter().chain(client.groups);
        principals.filter_map(|principal| self.by_principal.get(principal)).map(|acls| acls.as_slice())
    }
}

/// Visits those of one principal's `acls` that cover a resource.
fn for_each_covering<'a>(
    acls: &'a [Arc<Acl>],
    resource_type: ResourceType,
    name: &str,
    mut visit: impl FnMut(&'a Acl),
) {
    let up_to = |acls: &'a [Arc<Acl>], pattern_type: PatternType, name: &str| {
        let key = (resource_type, pattern_type, name.as_bytes());
        &acls[..acls.partition_point(|acl| (acl.resource_type, acl.pattern_type, acl.name.as_bytes()) <= key)]
    };
    let is_of = |acl: &Acl, pattern_type| acl.resource_type == resource_type && acl.pattern_type == pattern_type;

    for literal in [name, Acl::WILDCARD] {
        let candidates = up_to(acls, PatternType::Literal, literal).iter().rev();
        candidates.take_while(|acl| is_of(acl, PatternType::Literal) && acl.name == literal).for_each(|acl| visit(acl));
    }

    // Every prefix of `name` sorts at or before it. After a pattern that is no prefix, only what the two have in
    // common can still match, so the search continues there.
    let mut candidates = up_to(acls, PatternType::Prefixed, name);
    while let Some((last, rest)) = candidates.split_last().filter(|(last, _)| is_of(last, PatternType::Prefixed)) {
        candidates = if name.starts_with(&last.name) {
            visit(last);
            rest
        } else {
            let common = name.chars().zip(last.name.chars()).take_while(|(a, b)| a == b).map(|(a, _)| a.len_utf8());
            up_to(rest, PatternType::Prefixed, &name[..common.sum::<usize>()])
        };
    }
}

impl Serialize for AclIndex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.iter().collect::<Vec<_>>().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for AclIndex {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut index = Self::default();
        Vec::<Acl>::deserialize(deserializer)?.iter().for_each(|acl| index.insert(acl));
        Ok(index)
    }
}
