//! Settings of quotas.

use super::{InvalidSecurity, check_name, check_text};
use serde::{Deserialize, Serialize};
use std::fmt;

coded_enum! {
    /// What a quota limits: on each node, or for the kinds of [storage](Self::is_storage) in the whole cluster.
    QuotaKind, "kind of quota" {
        /// Bytes produced per second.
        ProduceBytes = 1, "produce-bytes";
        /// Bytes fetched per second.
        FetchBytes = 2, "fetch-bytes";
        /// Requests per second.
        Requests = 3, "requests";
        /// Open connections.
        Connections = 4, "connections";
        /// Partitions of topics.
        Partitions = 5, "partitions";
        /// Bytes that topics store, counting one replica of each partition.
        StoredBytes = 6, "stored-bytes";
    }
}

impl QuotaKind {
    /// Whether this kind limits topics: those that a user has created, or those with a prefix.
    pub const fn is_storage(self) -> bool {
        matches!(self, Self::Partitions | Self::StoredBytes)
    }
}

/// The topics that share a quota of storage.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum QuotaScope {
    /// The topics that this user has created, with their schedules and dead letters.
    #[serde(rename = "u")]
    User(String),
    /// The topics whose names begin with this text.
    #[serde(rename = "p")]
    TopicPrefix(String),
}

impl fmt::Display for QuotaScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(user) => write!(f, "the topics of user {user}"),
            Self::TopicPrefix(prefix) => write!(f, "the topics with the prefix {prefix}"),
        }
    }
}

/// A user or client id in a [`QuotaEntity`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EntityName {
    /// Each user or client id that has no quota of its own.
    #[serde(rename = "d")]
    Default,
    /// One user or client id.
    #[serde(rename = "n")]
    Named(String),
}

impl fmt::Display for EntityName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("<default>"),
            Self::Named(name) => f.write_str(name),
        }
    }
}

/// The clients to which a quota applies: those of a user, those with a client id, or those with both.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct QuotaEntity {
    /// The user; clients that have not logged in count as the user `ANONYMOUS`.
    #[serde(rename = "u", default)]
    pub user: Option<EntityName>,
    /// The name that clients report.
    #[serde(rename = "c", default)]
    pub client_id: Option<EntityName>,
}

impl QuotaEntity {
    pub(super) fn validate(&self) -> Result<(), InvalidSecurity> {
        if self.user.is_none() && self.client_id.is_none() {
            return Err(InvalidSecurity::new("a quota needs a user, a client id or both"));
        }
        if let Some(EntityName::Named(user)) = &self.user {
            check_name("user name", user)?;
        }
        if let Some(EntityName::Named(client_id)) = &self.client_id {
            check_text("client id", client_id)?;
        }
        Ok(())
    }
}

impl fmt::Display for QuotaEntity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.user, &self.client_id) {
            (Some(user), Some(client_id)) => write!(f, "user {user} with client id {client_id}"),
            (Some(user), None) => write!(f, "user {user}"),
            (None, Some(client_id)) => write!(f, "client id {client_id}"),
            (None, None) => f.write_str("no client"),
        }
    }
}

/// A limit for some clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The clients.
    #[serde(rename = "e")]
    pub entity: QuotaEntity,
    /// What is limited.
    #[serde(rename = "k")]
    pub kind: QuotaKind,
    /// The limit, in the unit of `kind`.
    #[serde(rename = "l")]
    pub limit: u64,
}
