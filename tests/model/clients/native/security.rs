//! Conversions of users and quotas between the model's types and those of the Rust API.

use super::convert::parse;
use crate::spec::{
    logins::{Account, Credential, Proof, UserChange},
    quotas::{DEFAULT, Entity, Limit, QuotaChange, Quotas},
};
use highwater_protocol::{
    api::{StorageQuota, UserList},
    sasl::{scram, token},
    types::security::{
        AccessKey, EntityName, Quota, QuotaEntity, QuotaScope, ScramMechanism, SecurityChange, Token, Verifier,
    },
};
use std::collections::BTreeMap;

/// The limits, with their names in the API and their keys in Kafka's protocol.
const LIMITS: [(Limit, &str, &str); 6] = [
    (Limit::Produce, "produce-bytes", "producer_byte_rate"),
    (Limit::Fetch, "fetch-bytes", "consumer_byte_rate"),
    (Limit::Requests, "requests", "request_rate"),
    (Limit::Connections, "connections", "connection_count"),
    (Limit::Partitions, "partitions", "partition_count"),
    (Limit::StoredBytes, "stored-bytes", "stored_bytes"),
];

/// Returns a limit's name and key.
pub fn limit_words(limit: Limit) -> (&'static str, &'static str) {
    LIMITS.into_iter().find(|row| row.0 == limit).map(|row| (row.1, row.2)).unwrap()
}

/// Returns the limit with a name or a key.
pub fn limit_of_word(word: &str) -> Limit {
    LIMITS.into_iter().find(|row| word == row.1 || word == row.2).unwrap().0
}

pub fn from_user_change(change: &UserChange) -> Vec<SecurityChange> {
    match change {
        UserChange::Add(credential) => creations(credential),
        UserChange::Revoke(credential) => creations(credential).iter().filter_map(SecurityChange::removal).collect(),
        UserChange::SetDisabled(user, disabled) => {
            vec![SecurityChange::SetDisabled { user: parse(user), disabled: *disabled }]
        }
        UserChange::Delete(user) => vec![SecurityChange::DeleteUser(parse(user))],
    }
}

fn creations(Credential { user, proof, secret, expiry_ms }: &Credential) -> Vec<SecurityChange> {
    let description = String::new();
    match proof {
        Proof::Password => {
            let credentials = ScramMechanism::ALL.iter().map(|hash| scram::credential_from_password(*hash, secret));
            credentials.map(|credential| SecurityChange::SetCredential { user: parse(user), credential }).collect()
        }
        Proof::Token => {
            let (id, hash) = (token::id_of(secret).unwrap(), token::hash(secret));
            vec![SecurityChange::CreateToken(Token {
                id,
                user: parse(user),
                hash,
                expires_at_ms: *expiry_ms,
                description,
            })]
        }
        Proof::Key => {
            let secret = Verifier(secret.clone().into());
            vec![SecurityChange::CreateAccessKey(AccessKey { id: parse(user), user: parse(user), secret, description })]
        }
        Proof::Certificate => panic!("a cluster stores no certificates"),
    }
}

pub fn to_accounts(list: &UserList) -> BTreeMap<String, Account> {
    let mut accounts = BTreeMap::<_, Account>::new();
    for user in &list.users {
        let account = accounts.entry(user.name.to_string()).or_default();
        (account.is_disabled, account.has_password) = (user.disabled, !user.credentials.is_empty());
    }
    list.tokens.iter().for_each(|token| accounts.entry(token.user.to_string()).or_default().tokens += 1);
    list.access_keys.iter().for_each(|key| accounts.entry(key.user.to_string()).or_default().keys += 1);
    accounts
}

pub fn from_quota_change((entity, limit, value): &QuotaChange) -> SecurityChange {
    let kind = parse(limit_words(*limit).0);
    let name = |name: String| if name == DEFAULT { EntityName::Default } else { EntityName::Named(name) };
    match entity.clone() {
        Entity::Clients(user, client_id) => {
            let entity = QuotaEntity { user: user.map(name), client_id: client_id.map(name) };
            SecurityChange::SetQuota { entity, kind, limit: *value }
        }
        Entity::Prefix(prefix) => SecurityChange::SetPrefixQuota { prefix, kind, limit: *value },
    }
}

pub fn to_quotas(of_clients: Vec<Quota>, of_storage: Vec<StorageQuota>) -> Quotas {
    let name = |name| if let EntityName::Named(name) = name { name } else { DEFAULT.into() };
    let mut quotas = Quotas::new();
    for Quota { entity, kind, limit } in of_clients {
        quotas.insert(
            (Entity::Clients(entity.user.map(name), entity.client_id.map(name)), limit_of_word(kind.name())),
            limit,
        );
    }
    for StorageQuota { scope, kind, limit, .. } in of_storage {
        if let QuotaScope::TopicPrefix(prefix) = scope {
            quotas.insert((Entity::Prefix(prefix), limit_of_word(kind.name())), limit);
        }
    }
    quotas
}
