//! Changes to the cluster's security state.

use super::{
    AccessKey, AccessKeyId, Acl, InvalidSecurity, Principal, QuotaEntity, QuotaKind, ScramCredential, ScramMechanism,
    Token, TokenId, UserName,
};
use crate::{limits, types::TopicName};
use serde::{Deserialize, Serialize};
use std::fmt;

coded_enum! {
    /// Whether the cluster applies its ACLs. Clients can log in, and quotas apply, in every mode.
    #[derive(Default)]
    SecurityMode, "security mode" {
        /// ACLs are ignored: every admitted client may do what its listener allows.
        #[default]
        Off = 0, "off";
        /// Like `Off`, but each request that the ACLs would deny is logged.
        Audit = 1, "audit";
        /// A request is denied unless an ACL allows it.
        Enforce = 2, "enforce";
    }
}

/// A change to users, their credentials, ACLs, quotas or the security mode. Each is safe to repeat: removing what does
/// not exist succeeds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SecurityChange {
    /// Sets the security mode.
    #[serde(rename = "m")]
    SetMode(SecurityMode),
    /// Sets a user's password for one mechanism, creating the user if necessary. Logins with the old password end.
    #[serde(rename = "c")]
    SetCredential {
        /// The user.
        #[serde(rename = "u")]
        user: UserName,
        /// The password's verifier.
        #[serde(rename = "c")]
        credential: ScramCredential,
    },
    /// Removes a user's password for one mechanism.
    #[serde(rename = "C")]
    DeleteCredential {
        /// The user.
        #[serde(rename = "u")]
        user: UserName,
        /// The mechanism.
        #[serde(rename = "m")]
        mechanism: ScramMechanism,
    },
    /// Blocks or unblocks all logins of a user, including those by certificate or JWT.
    #[serde(rename = "d")]
    SetDisabled {
        /// The user.
        #[serde(rename = "u")]
        user: UserName,
        /// Whether logins are blocked.
        #[serde(rename = "d")]
        disabled: bool,
    },
    /// Removes a user's passwords, tokens and access keys. Its ACLs and quotas remain, so a disabled user stays
    /// disabled.
    #[serde(rename = "U")]
    DeleteUser(UserName),
    /// Adds a token.
    #[serde(rename = "t")]
    CreateToken(Token),
    /// Removes a token.
    #[serde(rename = "T")]
    RevokeToken(TokenId),
    /// Adds an ACL.
    #[serde(rename = "a")]
    CreateAcl(Acl),
    /// Removes the ACL that equals this one.
    #[serde(rename = "A")]
    DeleteAcl(Acl),
    /// Sets or removes a quota.
    #[serde(rename = "q")]
    SetQuota {
        /// The clients.
        #[serde(rename = "e")]
        entity: QuotaEntity,
        /// What is limited.
        #[serde(rename = "k")]
        kind: QuotaKind,
        /// The limit; `None` removes the quota.
        #[serde(rename = "l", default)]
        limit: Option<u64>,
    },
    /// Adds an access key.
    #[serde(rename = "k")]
    CreateAccessKey(AccessKey),
    /// Removes an access key.
    #[serde(rename = "K")]
    RevokeAccessKey(AccessKeyId),
    /// Sets or removes a quota of storage that the topics with a prefix share.
    #[serde(rename = "p")]
    SetPrefixQuota {
        /// The start of the topics' names.
        #[serde(rename = "p")]
        prefix: String,
        /// What is limited: partitions or stored bytes.
        #[serde(rename = "k")]
        kind: QuotaKind,
        /// The limit; `None` removes the quota.
        #[serde(rename = "l", default)]
        limit: Option<u64>,
    },
}

impl SecurityChange {
    /// Whether the change sets or removes a quota.
    pub fn is_quota(&self) -> bool {
        matches!(self, Self::SetQuota { .. } | Self::SetPrefixQuota { .. })
    }

    /// Returns the change that removes what this one creates. It names that item, and holds no secret.
    #[doc(hidden)]
    pub fn removal(&self) -> Option<Self> {
        Some(match self.clone() {
            Self::SetCredential { user, credential } => {
                Self::DeleteCredential { user, mechanism: credential.mechanism }
            }
            Self::SetDisabled { user, disabled: true } => Self::SetDisabled { user, disabled: false },
            Self::CreateToken(token) => Self::RevokeToken(token.id),
            Self::CreateAccessKey(key) => Self::RevokeAccessKey(key.id),
            Self::CreateAcl(acl) => Self::DeleteAcl(acl),
            Self::SetQuota { entity, kind, limit: Some(_) } => Self::SetQuota { entity, kind, limit: None },
            Self::SetPrefixQuota { prefix, kind, limit: Some(_) } => Self::SetPrefixQuota { prefix, kind, limit: None },
            _ => return None,
        })
    }

    /// Returns the lowest feature level whose releases can decode the change.
    #[doc(hidden)]
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::SetQuota { kind, .. } if kind.is_storage() => limits::STORAGE_QUOTAS_SINCE,
            Self::SetPrefixQuota { .. } => limits::STORAGE_QUOTAS_SINCE,
            Self::CreateAcl(acl) | Self::DeleteAcl(acl) if matches!(acl.principal, Principal::Group(_)) => {
                limits::GROUP_PRINCIPALS_SINCE
            }
            _ => limits::SECURITY_SINCE,
        }
    }

    /// Like [`validate`](Self::validate), for a client's request. It also rejects what only earlier releases and the
    /// sources of mirrors may have stored.
    #[doc(hidden)]
    pub fn validate_request(&self) -> Result<(), InvalidSecurity> {
        self.validate()?;
        if let Self::CreateAcl(acl) = self { acl.check_not_a_pattern() } else { Ok(()) }
    }

    /// Checks everything that does not depend on the cluster's state.
    pub fn validate(&self) -> Result<(), InvalidSecurity> {
        match self {
            Self::SetCredential { credential, .. } => credential.validate(),
            Self::CreateToken(token) => token.validate(),
            Self::CreateAccessKey(key) => key.validate(),
            Self::CreateAcl(acl) | Self::DeleteAcl(acl) => acl.validate(),
            Self::SetQuota { kind, limit: Some(0), .. } if *kind != QuotaKind::Connections && !kind.is_storage() => {
                Err(InvalidSecurity::new(format!("a quota of {kind} must be at least 1")))
            }
            Self::SetQuota { entity, kind, limit: Some(_) } if kind.is_storage() && entity.client_id.is_some() => {
                Err(InvalidSecurity::new(format!(
                    "a quota of {kind} applies to a user or a topic prefix, not to a client id"
                )))
            }
            Self::SetQuota { entity, .. } => entity.validate(),
            Self::SetPrefixQuota { kind, .. } if !kind.is_storage() => Err(InvalidSecurity::new(format!(
                "a quota of {kind} applies to a user or a client id, not to a topic prefix"
            ))),
            Self::SetPrefixQuota { prefix, .. } => match format!("{prefix}a").parse::<TopicName>() {
                Ok(_) if !prefix.is_empty() => Ok(()),
                _ => Err(InvalidSecurity::new("invalid topic prefix; use the start of a topic's name, without a star")),
            },
            Self::SetMode(_)
            | Self::DeleteCredential { .. }
            | Self::SetDisabled { .. }
            | Self::DeleteUser(_)
            | Self::RevokeAccessKey(_)
            | Self::RevokeToken(_) => Ok(()),
        }
    }
}

impl fmt::Display for SecurityChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SetMode(mode) => write!(f, "set security mode to {mode}"),
            Self::SetCredential { user, credential } => write!(f, "set {} password of {user}", credential.mechanism),
            Self::DeleteCredential { user, mechanism } => write!(f, "delete {mechanism} password of {user}"),
            Self::SetDisabled { user, disabled: true } => write!(f, "disable user {user}"),
            Self::SetDisabled { user, disabled: false } => write!(f, "enable user {user}"),
            Self::DeleteUser(user) => write!(f, "delete user {user}"),
            Self::CreateToken(token) => write!(f, "create token {} for {}", token.id, token.user),
            Self::RevokeToken(id) => write!(f, "revoke token {id}"),
            Self::CreateAccessKey(key) => write!(f, "create access key {} for {}", key.id, key.user),
            Self::RevokeAccessKey(id) => write!(f, "revoke access key {id}"),
            Self::CreateAcl(acl) => write!(f, "create ACL: {acl}"),
            Self::DeleteAcl(acl) => write!(f, "delete ACL: {acl}"),
            Self::SetQuota { entity, kind, limit: Some(limit) } => write!(f, "set {kind} quota of {entity} to {limit}"),
            Self::SetQuota { entity, kind, limit: None } => write!(f, "delete {kind} quota of {entity}"),
            Self::SetPrefixQuota { prefix, kind, limit: Some(limit) } => {
                write!(f, "set {kind} quota of topic prefix {prefix} to {limit}")
            }
            Self::SetPrefixQuota { prefix, kind, limit: None } => {
                write!(f, "delete {kind} quota of topic prefix {prefix}")
            }
        }
    }
}
