//! The replicated security state: users, tokens, access keys, ACLs, quotas and the security mode.
//!
//! **Invariants**
//! - Copying the state takes constant time, so changes of other metadata do not pay for its size.
//! - The version rises exactly when the state changes.
//! - Every entry has passed [`SecurityChange::validate`], and the number of entries is limited.

mod acls;

use super::{ControllerMachine, Rejection, Reply};
pub use acls::{AclIndex, Subject};
use highwater_protocol::{
    limits,
    types::security::{
        AccessKey, AccessKeyId, EntityName, Principal, Quota, QuotaEntity, QuotaKind, QuotaScope, ScramCredential,
        ScramMechanism, SecurityChange, SecurityMode, Token, TokenId, UserName, Verifier,
    },
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{cmp::Ordering, collections::BTreeMap, ops::Deref, sync::Arc};

/// Number of the [`ChangeSecurity`] command in the log.
pub const CHANGE_SECURITY: u8 = 30;

/// A command that applies all its changes to the security state in order, or none of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeSecurity {
    /// The changes.
    #[serde(rename = "c", default)]
    pub changes: Vec<SecurityChange>,
    /// Random bytes, which become [`Security::decoy_key`] if this is the cluster's first change.
    #[serde(rename = "s", default)]
    pub seed: Verifier,
}

/// A value that its copies share until one of them is edited.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Shared<T: Eq>(Arc<T>);

impl<T: Clone + Eq> Shared<T> {
    pub(super) fn edit(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<T: Eq> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Eq + Serialize> Serialize for Shared<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        T::serialize(self, serializer)
    }
}

impl<'de, T: Eq + Deserialize<'de>> Deserialize<'de> for Shared<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(|value| Self(Arc::new(value)))
    }
}

/// A user that has a password or is disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Whether all logins of the user are blocked.
    #[serde(rename = "d", default)]
    pub disabled: bool,
    /// At most one credential for each mechanism, with the version of the state in which it was set.
    #[serde(rename = "c", default)]
    pub credentials: Vec<(ScramCredential, u64)>,
}

/// A snapshot of the security state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Security {
    #[serde(rename = "v")]
    version: u64,
    #[serde(rename = "m")]
    mode: SecurityMode,
    #[serde(rename = "k")]
    decoy_key: Shared<Verifier>,
    #[serde(rename = "u")]
    users: Shared<BTreeMap<UserName, Shared<User>>>,
    #[serde(rename = "t")]
    tokens: Shared<BTreeMap<TokenId, Shared<Token>>>,
    #[serde(rename = "a")]
    acls: Shared<AclIndex>,
    /// Ordered by entity, then by kind.
    #[serde(rename = "q")]
    quotas: Shared<Vec<Shared<Quota>>>,
    /// Ordered by id, each with the version of the state in which it was created.
    #[serde(rename = "s", skip_serializing_if = "is_empty")]
    access_keys: Shared<Vec<Shared<(AccessKey, u64)>>>,
    /// The quotas of topic prefixes, with their kinds, in order.
    #[serde(rename = "p", skip_serializing_if = "is_empty")]
    prefix_quotas: Shared<Vec<((String, QuotaKind), u64)>>,
}

fn is_empty<T: Eq>(list: &Shared<Vec<T>>) -> bool {
    list.is_empty()
}

impl Security {
    /// Returns the number of commands that have changed the state.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether the state has never been changed.
    pub fn is_unused(&self) -> bool {
        self.version == 0
    }

    /// Returns whether the cluster applies its ACLs.
    pub fn mode(&self) -> SecurityMode {
        self.mode
    }

    /// Returns the secret from which all nodes derive the same salt for a user that does not exist. It is empty while
    /// the state is unused.
    pub fn decoy_key(&self) -> &[u8] {
        &self.decoy_key.deref().0
    }

    /// Returns a user's credential and the version in which it was set; `None` also for a disabled user.
    pub fn credential(&self, user: &UserName, mechanism: ScramMechanism) -> Option<(&ScramCredential, u64)> {
        let user = self.users.get(user).filter(|user| !user.disabled)?;
        let (credential, version) = user.credentials.iter().find(|(it, _)| it.mechanism == mechanism)?;
        Some((credential, *version))
    }

    /// Returns a token, which may have expired; `None` also if its user is disabled.
    pub fn token(&self, id: TokenId) -> Option<&Token> {
        self.tokens.get(&id).map(Deref::deref).filter(|token| !self.is_disabled(&token.user))
    }

    /// Returns an access key and the version in which it was created; `None` also if its user is disabled.
    pub fn access_key(&self, id: &str) -> Option<(&AccessKey, u64)> {
        let (key, version) = &*self.access_keys[self.find_access_key(id).ok()?];
        (!self.is_disabled(&key.user)).then_some((key, *version))
    }

    /// Returns the access keys, ordered by id.
    pub fn access_keys(&self) -> impl Iterator<Item = &AccessKey> {
        self.access_keys.iter().map(|entry| &entry.deref().0)
    }

    fn find_access_key(&self, id: &str) -> Result<usize, usize> {
        self.access_keys.binary_search_by(|entry| entry.deref().0.id.as_str().cmp(id))
    }

    /// Whether all logins of a user are blocked.
    pub fn is_disabled(&self, user: &UserName) -> bool {
        self.users.get(user).is_some_and(|user| user.disabled)
    }

    /// Returns the users, ordered by name.
    pub fn users(&self) -> impl Iterator<Item = (&UserName, &User)> {
        self.users.iter().map(|(name, user)| (name, &**user))
    }

    /// Returns the tokens, ordered by id.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values().map(Deref::deref)
    }

    /// Returns the ACLs.
    pub fn acls(&self) -> &AclIndex {
        &self.acls
    }

    /// Returns the quotas, ordered by entity.
    pub fn quotas(&self) -> impl Iterator<Item = &Quota> {
        self.quotas.iter().map(Deref::deref)
    }

    /// Returns the most specific quota for a client, and its entity. As in Kafka, the user matters more than the client
    /// id, and a name comes before the default.
    pub fn quota_for(&self, principal: &Principal, client_id: &str, kind: QuotaKind) -> Option<(&QuotaEntity, u64)> {
        let levels = |name: &str| [Some(EntityName::Named(name.to_owned())), Some(EntityName::Default), None];
        let client_ids = levels(client_id);
        let users = levels(principal.name());
        let users = match principal {
            Principal::Node => &[],
            Principal::Embedded => &users[2..],
            _ => &users[..],
        };
        users.iter().find_map(|user| {
            client_ids.iter().find_map(|client_id| {
                let quota = &self.quotas[self.find_quota(user, client_id, kind).ok()?];
                Some((&quota.entity, quota.limit))
            })
        })
    }

    /// Returns the quotas of one kind that are set for a topic prefix or a named user.
    pub fn named_storage_quotas(&self, kind: QuotaKind) -> impl Iterator<Item = (QuotaScope, u64)> {
        let of_users = self.quotas().filter(move |quota| quota.kind == kind).filter_map(|quota| {
            let Some(EntityName::Named(user)) = &quota.entity.user else { return None };
            Some((QuotaScope::User(user.clone()), quota.limit))
        });
        let of_prefixes = self.prefix_quotas.iter().filter(move |((_, own), _)| *own == kind);
        of_users.chain(of_prefixes.map(|((prefix, _), limit)| (QuotaScope::TopicPrefix(prefix.clone()), *limit)))
    }

    /// Whether any quota of this kind of storage is set.
    pub fn has_storage_quotas(&self, kind: QuotaKind) -> bool {
        self.quotas().any(|quota| quota.kind == kind) || self.prefix_quotas.iter().any(|((_, own), _)| *own == kind)
    }

    /// Returns the quotas of one kind that a topic counts against: its creator's, and that of each prefix of its name.
    pub fn storage_quotas_of(&self, topic: &str, creator: Option<&str>, kind: QuotaKind) -> Vec<(QuotaScope, u64)> {
        let of_user = creator.and_then(|user| {
            let entities = [EntityName::Named(user.into()), EntityName::Default];
            let index = entities.into_iter().find_map(|name| self.find_quota(&Some(name), &None, kind).ok())?;
            Some((QuotaScope::User(user.into()), self.quotas[index].limit))
        });
        let of_prefixes = (1..=topic.len()).filter_map(|end| {
            let ((prefix, _), limit) = &self.prefix_quotas[self.find_prefix_quota(topic.get(..end)?, kind).ok()?];
            Some((QuotaScope::TopicPrefix(prefix.clone()), *limit))
        });
        of_user.into_iter().chain(of_prefixes).collect()
    }

    fn find_prefix_quota(&self, prefix: &str, kind: QuotaKind) -> Result<usize, usize> {
        self.prefix_quotas.binary_search_by(|((own, own_kind), _)| (own.as_str(), *own_kind).cmp(&(prefix, kind)))
    }

    fn find_quota(
        &self,
        user: &Option<EntityName>,
        client_id: &Option<EntityName>,
        kind: QuotaKind,
    ) -> Result<usize, usize> {
        let compare = |quota: &Shared<Quota>| -> Ordering {
            (&quota.entity.user, &quota.entity.client_id, quota.kind).cmp(&(user, client_id, kind))
        };
        self.quotas.binary_search_by(compare)
    }

    /// Returns the changes that create all users, tokens, access keys, ACLs and quotas. They include secrets.
    pub fn export(&self) -> Vec<SecurityChange> {
        let mut changes = Vec::new();
        for (user, state) in self.users() {
            let set = |(credential, _): &(ScramCredential, u64)| SecurityChange::SetCredential {
                user: user.clone(),
                credential: credential.clone(),
            };
            changes.extend(state.credentials.iter().map(set));
            changes.extend(state.disabled.then(|| SecurityChange::SetDisabled { user: user.clone(), disabled: true }));
        }
        changes.extend(self.tokens().cloned().map(SecurityChange::CreateToken));
        changes.extend(self.access_keys().cloned().map(SecurityChange::CreateAccessKey));
        changes.extend(self.acls.iter().cloned().map(SecurityChange::CreateAcl));
        for Quota { entity, kind, limit, .. } in self.quotas().cloned() {
            changes.push(SecurityChange::SetQuota { entity, kind, limit: Some(limit) });
        }
        for ((prefix, kind), limit) in self.prefix_quotas.iter().cloned() {
            changes.push(SecurityChange::SetPrefixQuota { prefix, kind, limit: Some(limit) });
        }
        changes
    }

    /// Returns the state after `changes`, or the reason why they are rejected.
    pub fn with_changes(&self, changes: &[SecurityChange]) -> Result<Self, Rejection> {
        check_limit("changes in one request", changes.len(), limits::SECURITY_CHANGES_MAX)?;

        let mut after = self.clone();
        for change in changes {
            change.validate().map_err(|error| Rejection::InvalidSecurityChange { reason: error.to_string() })?;
            after.apply(change)?;
        }

        check_limit("users", after.users.len(), limits::USERS_MAX)?;
        check_limit("tokens", after.tokens.len(), limits::TOKENS_MAX)?;
        check_limit("access keys", after.access_keys.len(), limits::ACCESS_KEYS_MAX)?;
        check_limit("ACLs", after.acls.len(), limits::ACLS_MAX)?;
        check_limit("quotas", after.quotas.len() + after.prefix_quotas.len(), limits::QUOTAS_MAX)?;
        if after != *self {
            after.version += 1;
        }
        Ok(after)
    }

    #[warn(clippy::wildcard_enum_match_arm, reason = "a new kind of change needs its own arm")]
    fn apply(&mut self, change: &SecurityChange) -> Result<(), Rejection> {
        let next_version = self.version + 1;
        match change {
            SecurityChange::SetMode(mode) => self.mode = *mode,
            SecurityChange::SetCredential { user, credential } => self.edit_user(user, |user| {
                // A repeated command keeps the version, and with it the logins.
                if !user.credentials.iter().any(|(known, _)| known == credential) {
                    user.credentials.retain(|(known, _)| known.mechanism != credential.mechanism);
                    user.credentials.push((credential.clone(), next_version));
                    user.credentials.sort_by_key(|(known, _)| known.mechanism);
                }
            }),
            SecurityChange::DeleteCredential { user, mechanism } => {
                self.edit_user(user, |user| user.credentials.retain(|(known, _)| known.mechanism != *mechanism));
            }
            SecurityChange::SetDisabled { user, disabled } => self.edit_user(user, |user| user.disabled = *disabled),
            SecurityChange::DeleteUser(user) => {
                self.edit_user(user, |user| user.credentials.clear());
                self.tokens.edit().retain(|_, token| token.user != *user);
                self.access_keys.edit().retain(|entry| entry.deref().0.user != *user);
            }
            SecurityChange::CreateToken(token) => {
                let replaced = self.tokens.edit().insert(token.id, Shared(Arc::new(token.clone())));
                if replaced.is_some_and(|replaced| *replaced != *token) {
                    return Err(Rejection::InvalidSecurityChange { reason: format!("token {} exists", token.id) });
                }
            }
            SecurityChange::RevokeToken(id) => drop(self.tokens.edit().remove(id)),
            SecurityChange::CreateAccessKey(key) => self.create_access_key(key, next_version)?,
            SecurityChange::RevokeAccessKey(id) => self.revoke_access_key(id),
            SecurityChange::CreateAcl(acl) => self.acls.edit().insert(acl),
            SecurityChange::DeleteAcl(acl) => self.acls.edit().remove(acl),
            SecurityChange::SetQuota { entity, kind, limit } => {
                let quota = limit.map(|limit| Shared(Arc::new(Quota { entity: entity.clone(), kind: *kind, limit })));
                match (self.find_quota(&entity.user, &entity.client_id, *kind), quota) {
                    (Ok(index), Some(quota)) => self.quotas.edit()[index] = quota,
                    (Ok(index), None) => drop(self.quotas.edit().remove(index)),
                    (Err(index), Some(quota)) => self.quotas.edit().insert(index, quota),
                    (Err(_), None) => {}
                }
            }
            SecurityChange::SetPrefixQuota { prefix, kind, limit } => {
                match (self.find_prefix_quota(prefix, *kind), limit) {
                    (Ok(index), Some(limit)) => self.prefix_quotas.edit()[index].1 = *limit,
                    (Ok(index), None) => drop(self.prefix_quotas.edit().remove(index)),
                    (Err(index), Some(limit)) => {
                        self.prefix_quotas.edit().insert(index, ((prefix.clone(), *kind), *limit))
                    }
                    (Err(_), None) => {}
                }
            }
            _ => return Err(Rejection::InvalidSecurityChange { reason: "unknown kind of change".into() }),
        }
        Ok(())
    }

    fn create_access_key(&mut self, key: &AccessKey, version: u64) -> Result<(), Rejection> {
        match self.find_access_key(key.id.as_str()) {
            Err(index) => self.access_keys.edit().insert(index, Shared(Arc::new((key.clone(), version)))),
            // A repeated command keeps the version, and with it the logins.
            Ok(index) if self.access_keys[index].deref().0 == *key => {}
            Ok(_) => {
                let reason = format!("access key {} exists; revoke it first, or choose another id", key.id);
                return Err(Rejection::InvalidSecurityChange { reason });
            }
        }
        Ok(())
    }

    fn revoke_access_key(&mut self, id: &AccessKeyId) {
        if let Ok(index) = self.find_access_key(id.as_str()) {
            self.access_keys.edit().remove(index);
        }
    }

    /// Edits a user, which exists only while it has a password or is disabled.
    fn edit_user(&mut self, name: &UserName, edit: impl FnOnce(&mut User)) {
        let users = self.users.edit();
        let user = users.entry(name.clone()).or_default().edit();
        edit(user);
        if *user == User::default() {
            users.remove(name);
        }
    }
}

fn check_limit(what: &'static str, count: usize, limit: usize) -> Result<(), Rejection> {
    if count > limit { Err(Rejection::SecurityLimit { what, limit }) } else { Ok(()) }
}

impl ControllerMachine {
    pub(super) fn change_security(&mut self, command: ChangeSecurity) -> Result<Reply, Rejection> {
        self.require_cluster_id()?;

        let before = &self.metadata.security;
        let mut after = before.with_changes(&command.changes)?;
        if after.version != before.version {
            if before.is_unused() {
                after.decoy_key = Shared(Arc::new(command.seed));
            }
            self.edit_metadata().security = after;
        }
        Ok(Reply::Recorded)
    }
}
