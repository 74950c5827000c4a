//! ACLs, and filters that select them.

use super::{InvalidSecurity, Principal, check_name};
use serde::{Deserialize, Serialize};
use std::{fmt, net::IpAddr, str::FromStr};

/// Name of the one resource of type [`ResourceType::Cluster`]. Kafka's tools expect this name.
pub const CLUSTER_NAME: &str = "kafka-cluster";

coded_enum! {
    /// What a client does with a resource.
    Operation, "operation" {
        /// In an ACL, every operation.
        All = 2, "all";
        /// Consumes from a topic, or as a member of a consumer group or a worker of a queue.
        Read = 3, "read";
        /// Produces to a topic.
        Write = 4, "write";
        /// Creates a topic; on the cluster, any topic.
        Create = 5, "create";
        /// Deletes a topic, its records, a consumer group or its offsets.
        Delete = 6, "delete";
        /// Adds partitions to a topic; on the cluster, changes nodes, placement, users and ACLs.
        Alter = 7, "alter";
        /// Sees that a resource exists, and its state.
        Describe = 8, "describe";
        /// Acts as a broker. Accepted for Kafka's tools: no request of a client requires it.
        ClusterAction = 9, "cluster-action";
        /// Reads settings and quotas.
        DescribeConfigs = 10, "describe-configs";
        /// Changes settings and quotas.
        AlterConfigs = 11, "alter-configs";
        /// On the cluster, obtains a producer id. `Write` on any topic allows that too.
        IdempotentWrite = 12, "idempotent-write";
    }
}

coded_enum! {
    /// Kind of the resources that an ACL covers.
    ResourceType, "resource type" {
        /// Topics.
        Topic = 2, "topic";
        /// Consumer groups and work queues.
        Group = 3, "group";
        /// The cluster.
        Cluster = 4, "cluster";
        /// Transactional ids of producers.
        TransactionalId = 5, "transactional-id";
    }
}

coded_enum! {
    /// How an ACL's name is compared with the name of a resource.
    PatternType, "pattern type" {
        /// The names are equal, or the ACL's name is `*`.
        Literal = 3, "literal";
        /// The resource's name begins with the ACL's.
        Prefixed = 4, "prefixed";
    }
}

coded_enum! {
    /// Whether an ACL grants or forbids. A matching `Deny` overrides every `Allow`.
    Effect, "effect" {
        /// Forbids exactly its operation.
        Deny = 2, "deny";
        /// Grants its operation, and those that it implies.
        Allow = 3, "allow";
    }
}

/// The address from which a client connects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub enum Host {
    /// `*`: in an ACL, every address; of a client, an unknown one.
    #[default]
    Any,
    /// One IP address.
    Address(IpAddr),
}

impl From<IpAddr> for Host {
    /// Converts an IPv4 address that is mapped to IPv6, as a dual-stack socket reports it, back to IPv4.
    fn from(address: IpAddr) -> Self {
        Self::Address(address.to_canonical())
    }
}

impl FromStr for Host {
    type Err = InvalidSecurity;

    fn from_str(text: &str) -> Result<Self, InvalidSecurity> {
        if text == "*" {
            return Ok(Self::Any);
        }
        let address = text.parse::<IpAddr>().map_err(|_| InvalidSecurity::new("invalid host; use an IP address or *"));
        address.map(Self::from)
    }
}

impl TryFrom<String> for Host {
    type Error = InvalidSecurity;

    fn try_from(text: String) -> Result<Self, InvalidSecurity> {
        text.parse()
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.to_string()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Address(address) => address.fmt(f),
        }
    }
}

/// A rule that allows or denies an operation on resources to a principal.
// The controller's index relies on the order of the first four fields.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Acl {
    /// The clients to which the rule applies.
    #[serde(rename = "u")]
    pub principal: Principal,
    /// Kind of the resources.
    #[serde(rename = "t")]
    pub resource_type: ResourceType,
    /// How `name` is compared.
    #[serde(rename = "p")]
    pub pattern_type: PatternType,
    /// Name or prefix of the resources; the literal `*` covers all.
    #[serde(rename = "n")]
    pub name: String,
    /// The operation.
    #[serde(rename = "o")]
    pub operation: Operation,
    /// The address from which the clients connect.
    #[serde(rename = "h", default)]
    pub host: Host,
    /// Whether the rule allows or denies.
    #[serde(rename = "e")]
    pub effect: Effect,
}

impl Acl {
    /// The literal name that covers every resource of a type.
    pub const WILDCARD: &str = "*";

    /// Creates an ACL that allows an operation from any host.
    pub fn allow(
        principal: Principal,
        operation: Operation,
        resource_type: ResourceType,
        pattern_type: PatternType,
        name: impl Into<String>,
    ) -> Self {
        let name = name.into();
        Self { principal, resource_type, pattern_type, name, operation, host: Host::Any, effect: Effect::Allow }
    }

    /// Whether this ACL's pattern covers the resource of its type that has this name.
    pub fn covers(&self, name: &str) -> bool {
        match self.pattern_type {
            PatternType::Literal => self.name == name || self.name == Self::WILDCARD,
            PatternType::Prefixed => name.starts_with(&self.name),
        }
    }

    /// Whether this ACL decides `operation` for a client at `host`, on the resources that it covers. Allowing `Read`,
    /// `Write`, `Delete` or `Alter` also allows `Describe`, and allowing `AlterConfigs` allows `DescribeConfigs`.
    pub fn applies_to(&self, operation: Operation, host: Host) -> bool {
        use Operation as O;
        let is_implied = matches!(
            (self.operation, operation),
            (O::Read | O::Write | O::Delete | O::Alter, O::Describe) | (O::AlterConfigs, O::DescribeConfigs)
        );
        (self.operation == operation || self.operation == O::All || (is_implied && self.effect == Effect::Allow))
            && (self.host == Host::Any || self.host == host)
    }

    /// Rejects a name such as `shop.*`, which would cover none of the names that it seems to.
    pub(super) fn check_not_a_pattern(&self) -> Result<(), InvalidSecurity> {
        let is_wildcard = self.pattern_type == PatternType::Literal && self.name == Self::WILDCARD;
        let has_star =
            self.name.ends_with('*') || (self.resource_type == ResourceType::Topic && self.name.contains('*'));
        if has_star && !is_wildcard {
            let advice = "use a prefix without a star, or * alone as the name";
            return Err(InvalidSecurity::new(format!("cannot {self}: names are not patterns; {advice}")));
        }
        Ok(())
    }

    pub(super) fn validate(&self) -> Result<(), InvalidSecurity> {
        check_name("resource name", &self.name)?;
        if self.principal.is_system() {
            return Err(InvalidSecurity::new(format!("ACLs do not apply to {}; name a user", self.principal)));
        }
        if self.resource_type == ResourceType::Cluster && !self.covers(CLUSTER_NAME) {
            return Err(InvalidSecurity::new(format!("the name of the cluster resource is {CLUSTER_NAME}")));
        }
        Ok(())
    }
}

impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { principal, resource_type, name, operation, effect, .. } = self;
        write!(f, "{effect} {principal} to {operation} ")?;
        match (resource_type, self.pattern_type) {
            (ResourceType::Cluster, _) => f.write_str("the cluster")?,
            (_, PatternType::Literal) => write!(f, "{resource_type} {name:?}")?,
            (_, PatternType::Prefixed) => write!(f, "{resource_type} prefix {name:?}")?,
        }
        if self.host == Host::Any { Ok(()) } else { write!(f, " from {}", self.host) }
    }
}

coded_enum! {
    /// The patterns that an [`AclFilter`] selects.
    #[derive(Default)]
    PatternFilter, "pattern filter" {
        /// Patterns of either type that have the filter's name.
        #[default]
        Any = 1, "any";
        /// Patterns that cover the resource with the filter's name.
        Match = 2, "match";
        /// Literal patterns that have the filter's name.
        Literal = 3, "literal";
        /// Prefixed patterns that have the filter's name.
        Prefixed = 4, "prefixed";
    }
}

/// A selection of ACLs. A field that is `None` selects every value; the default selects all ACLs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AclFilter {
    /// The ACLs' principal. [`Principal::Any`] selects only the ACLs of `User:*`.
    #[serde(rename = "u")]
    pub principal: Option<Principal>,
    /// Kind of the resources.
    #[serde(rename = "t")]
    pub resource_type: Option<ResourceType>,
    /// How `name` selects patterns.
    #[serde(rename = "p")]
    pub pattern: PatternFilter,
    /// Name of a pattern or a resource.
    #[serde(rename = "n")]
    pub name: Option<String>,
    /// The ACLs' operation, without those that imply it.
    #[serde(rename = "o")]
    pub operation: Option<Operation>,
    /// The ACLs' host.
    #[serde(rename = "h")]
    pub host: Option<Host>,
    /// The ACLs' effect.
    #[serde(rename = "e")]
    pub effect: Option<Effect>,
}

impl AclFilter {
    /// Whether the filter selects an ACL.
    pub fn matches(&self, acl: &Acl) -> bool {
        let has_name = self.name.as_ref().is_none_or(|name| *name == acl.name);
        let has_pattern = match self.pattern {
            PatternFilter::Any => has_name,
            PatternFilter::Match => self.name.as_ref().is_none_or(|name| acl.covers(name)),
            PatternFilter::Literal => has_name && acl.pattern_type == PatternType::Literal,
            PatternFilter::Prefixed => has_name && acl.pattern_type == PatternType::Prefixed,
        };
        has_pattern
            && self.principal.as_ref().is_none_or(|principal| *principal == acl.principal)
            && self.resource_type.is_none_or(|resource_type| resource_type == acl.resource_type)
            && self.operation.is_none_or(|operation| operation == acl.operation)
            && self.host.is_none_or(|host| host == acl.host)
            && self.effect.is_none_or(|effect| effect == acl.effect)
    }
}
