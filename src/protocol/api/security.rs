//! Messages that change and list users, tokens, ACLs and quotas. No response carries a salt, a key or a token's hash.

use crate::types::security::{
    AccessKeyId, Acl, AclFilter, Host, Operation, Principal, Quota, QuotaKind, QuotaScope, ResourceType,
    ScramMechanism, SecurityChange, SecurityMode, TokenId, UserName,
};
use serde::{Deserialize, Serialize};

/// Feature level from which nodes respond to [`TraceAccess`].
pub const ACCESS_TRACES_SINCE: u32 = 4;
/// Feature level from which nodes respond to the older requests of this module.
pub const SECURITY_SINCE: u32 = crate::limits::SECURITY_SINCE;

/// Applies all changes in order, or none of them.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AlterSecurity {
    /// The changes, at most [`SECURITY_CHANGES_MAX`](crate::limits::SECURITY_CHANGES_MAX).
    #[serde(rename = "c", default)]
    pub changes: Vec<SecurityChange>,
}

/// Requests the security mode and the caller's identity.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DescribeSecurity {}

/// Response to [`DescribeSecurity`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityDescription {
    /// Whether the cluster applies its ACLs.
    #[serde(rename = "m", default)]
    pub mode: SecurityMode,
    /// The caller's principal.
    #[serde(rename = "u")]
    pub principal: Principal,
    /// Whether the caller is exempt from ACLs.
    #[serde(rename = "s", default)]
    pub is_superuser: bool,
}

/// Requests the users, their tokens and their access keys.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListUsers {}

/// Response to [`ListUsers`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UserList {
    /// The users that have a password or are disabled, ordered by name.
    #[serde(rename = "u", default)]
    pub users: Vec<UserInfo>,
    /// The tokens, including expired ones, ordered by id.
    #[serde(rename = "t", default)]
    pub tokens: Vec<TokenInfo>,
    /// The access keys, ordered by id.
    #[serde(rename = "k", default, skip_serializing_if = "Vec::is_empty")]
    pub access_keys: Vec<AccessKeyInfo>,
}

/// A user, without its verifiers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserInfo {
    /// The user's name.
    #[serde(rename = "n")]
    pub name: UserName,
    /// Whether all logins of the user are blocked.
    #[serde(rename = "d", default)]
    pub disabled: bool,
    /// The mechanisms for which the user has a password, each with its number of iterations.
    #[serde(rename = "c", default)]
    pub credentials: Vec<(ScramMechanism, u32)>,
}

/// A token, without its hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// The token's id.
    #[serde(rename = "i")]
    pub id: TokenId,
    /// The user whose rights the bearer has.
    #[serde(rename = "u")]
    pub user: UserName,
    /// Time at which the token expires, in milliseconds since 1970.
    #[serde(rename = "e", default)]
    pub expires_at_ms: Option<u64>,
    /// A note on the token's purpose.
    #[serde(rename = "d", default)]
    pub description: String,
}

/// An access key, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AccessKeyInfo {
    /// The key's id.
    #[serde(rename = "i")]
    pub id: AccessKeyId,
    /// The user whose rights the key's holder has.
    #[serde(rename = "u")]
    pub user: UserName,
    /// A note on the key's purpose.
    #[serde(rename = "d", default)]
    pub description: String,
}

impl AccessKeyInfo {
    #[doc(hidden)]
    pub fn new(id: AccessKeyId, user: UserName, description: String) -> Self {
        Self { id, user, description }
    }
}

/// Requests ACLs.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListAcls {
    /// The ACLs to list.
    #[serde(rename = "f", default)]
    pub filter: AclFilter,
}

/// Response to [`ListAcls`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AclList {
    /// The ACLs, ordered by principal, then by resource.
    #[serde(rename = "a", default)]
    pub acls: Vec<Acl>,
}

/// Requests the quotas.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListQuotas {}

/// Response to [`ListQuotas`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QuotaList {
    /// The quotas, ordered by entity.
    #[serde(rename = "q", default)]
    pub quotas: Vec<Quota>,
}

/// Asks how the ACLs decide an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainAccess {
    /// The client's principal.
    #[serde(rename = "u")]
    pub principal: Principal,
    /// The client's address; with [`Host::Any`], ACLs for single addresses do not apply.
    #[serde(rename = "h", default)]
    pub host: Host,
    /// The operation.
    #[serde(rename = "o")]
    pub operation: Operation,
    /// Kind of the resource.
    #[serde(rename = "t")]
    pub resource_type: ResourceType,
    /// Name of the resource; ignored for the cluster.
    #[serde(rename = "n", default)]
    pub name: String,
}

/// Response to [`ExplainAccess`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AccessExplanation {
    /// Whether the cluster applies its ACLs.
    #[serde(rename = "m", default)]
    pub mode: SecurityMode,
    /// Whether the operation is allowed in the mode `Enforce`.
    #[serde(rename = "a", default)]
    pub is_allowed: bool,
    /// Whether the user is disabled, and so cannot log in.
    #[serde(rename = "d", default)]
    pub is_disabled: bool,
    /// The ACL that decides; without one, the operation is denied.
    #[serde(rename = "r", default)]
    pub deciding: Option<Acl>,
}

/// Like [`ExplainAccess`], and asks for each right that the decision depends on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceAccess {
    /// The operation.
    #[serde(rename = "a")]
    pub access: ExplainAccess,
    /// The groups that the client's JWT lists.
    #[serde(rename = "g", default)]
    pub groups: Vec<UserName>,
}

/// Response to [`TraceAccess`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AccessTrace {
    /// The decision.
    #[serde(rename = "e", default)]
    pub explanation: AccessExplanation,
    /// The rights that were looked up, in order. There are several for a topic that holds copies of records.
    #[serde(rename = "s", default)]
    pub steps: Vec<AccessStep>,
}

/// One right that a decision has looked up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AccessStep {
    /// The operation.
    #[serde(rename = "o")]
    pub operation: Operation,
    /// Kind of the resource.
    #[serde(rename = "t")]
    pub resource_type: ResourceType,
    /// Name of the resource.
    #[serde(rename = "n", default)]
    pub name: String,
    /// Why this right matters, as a phrase for people.
    #[serde(rename = "w", default)]
    pub reason: String,
    /// The ACL that allows or denies it, if any.
    #[serde(rename = "r", default)]
    pub acl: Option<Acl>,
}

impl AccessStep {
    /// Creates a step.
    #[doc(hidden)]
    pub fn new(
        operation: Operation,
        (resource_type, name): (ResourceType, &str),
        reason: String,
        acl: Option<Acl>,
    ) -> Self {
        Self { operation, resource_type, name: name.into(), reason, acl }
    }
}

/// Requests the quotas of partitions and stored bytes, with their use.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListStorageQuotas {}

/// Response to [`ListStorageQuotas`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StorageQuotaList {
    /// The quotas, ordered by scope. A default quota appears for each user that has topics.
    #[serde(rename = "q", default)]
    pub quotas: Vec<StorageQuota>,
}

/// A quota of partitions or stored bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StorageQuota {
    /// The topics that share it.
    #[serde(rename = "s")]
    pub scope: QuotaScope,
    /// What is limited.
    #[serde(rename = "k")]
    pub kind: QuotaKind,
    /// The limit, in the unit of `kind`.
    #[serde(rename = "l", default)]
    pub limit: u64,
    /// What the topics use now.
    #[serde(rename = "u", default)]
    pub used: u64,
}

impl StorageQuota {
    /// Creates a quota of which nothing is used.
    #[doc(hidden)]
    pub fn new(scope: QuotaScope, kind: QuotaKind, limit: u64) -> Self {
        Self { scope, kind, limit, used: 0 }
    }
}
