//! Passwords and quotas.

use super::{Kafka, connection::check};
use crate::{
    clients::native::security::{limit_of_word, limit_words},
    spec::{
        logic::Answer,
        logins::{Account, Credential, UserChange},
        quotas::{DEFAULT, Entity, QuotaChange, Quotas},
    },
};
use highwater_gateway::kafka::wire::{self, message};
use highwater_protocol::{sasl::scram, types::security::ScramMechanism};
use std::collections::BTreeMap;

const ENTITY_TYPES: [&str; 2] = ["user", "client-id"];

impl Kafka {
    pub(super) async fn alter_password(&mut self, change: &UserChange) -> Answer {
        use wire::alter_user_scram_credentials_request::{ScramCredentialDeletion, ScramCredentialUpsertion};
        let mut request = wire::AlterUserScramCredentialsRequest::default();
        for (mechanism, hash) in [(1, ScramMechanism::Sha256), (2, ScramMechanism::Sha512)] {
            match change {
                UserChange::Add(Credential { user, secret, .. }) => {
                    let salt = b"sixteen bytes...";
                    request.upsertions.push(message!(ScramCredentialUpsertion {
                        name: user.as_str().into(),
                        mechanism,
                        iterations: 4_096,
                        salt: salt.to_vec().into(),
                        salted_password: scram::salt_password(hash, secret.as_bytes(), salt, 4_096).into(),
                    }));
                }
                UserChange::Revoke(Credential { user, .. }) => {
                    request.deletions.push(message!(ScramCredentialDeletion { name: user.as_str().into(), mechanism }));
                }
                _ => panic!("Kafka's clients change only passwords"),
            }
        }
        self.nodes.call(0, request, |response| response.results[0].error_code).await.map(drop)
    }

    pub(super) async fn describe_passwords(&mut self) -> Answer<BTreeMap<String, Account>> {
        let request = message!(wire::DescribeUserScramCredentialsRequest { users: None });
        let results = self.nodes.call(0, request, |response| response.error_code).await?.results;
        let account = |has_password| Account { has_password, ..Account::default() };
        Ok(results
            .iter()
            .map(|result| (result.user.to_string(), account(!result.credential_infos.is_empty())))
            .collect())
    }

    pub(super) async fn alter_quotas(&mut self, changes: &[QuotaChange]) -> Vec<Answer> {
        use wire::alter_client_quotas_request::{EntityData, EntryData, OpData};
        let part = |(entity_type, name): (&str, &Option<String>)| {
            let entity_name = Some(name.as_deref()?).filter(|name| *name != DEFAULT).map(Into::into);
            Some(message!(EntityData { entity_type: entity_type.into(), entity_name }))
        };
        let entry = |(entity, limit, value): &QuotaChange| {
            let Entity::Clients(user, client_id) = entity else { panic!("Kafka has no quotas of prefixes") };
            let key = limit_words(*limit).1.into();
            let ops = vec![message!(OpData { key, value: value.unwrap_or(0) as f64, remove: value.is_none() })];
            let entity = ENTITY_TYPES.into_iter().zip([user, client_id]).filter_map(part).collect();
            message!(EntryData { entity, ops })
        };

        let (entries, validate_only) = (changes.iter().map(entry).collect(), self.nodes.bed.is_dry_run());
        let request = message!(wire::AlterClientQuotasRequest { entries, validate_only });
        let response = self.nodes.call_node(self.nodes.bed.endpoint().1, 1, &request).await;
        response.entries.iter().map(|entry| check(entry.error_code)).collect()
    }

    pub(super) async fn describe_quotas(&mut self) -> Answer<Quotas> {
        let response =
            self.nodes.call(1, wire::DescribeClientQuotasRequest::default(), |response| response.error_code).await?;
        let mut quotas = Quotas::new();
        for entry in response.entries.iter().flatten() {
            let [user, client_id] = ENTITY_TYPES.map(|entity_type| {
                let part = entry.entity.iter().find(|part| part.entity_type.as_str() == entity_type)?;
                Some(part.entity_name.as_ref().map_or(DEFAULT, |name| name.as_str()).to_owned())
            });
            for quota in &entry.values {
                let key = (Entity::Clients(user.clone(), client_id.clone()), limit_of_word(&quota.key));
                quotas.insert(key, quota.value.to_string().parse().unwrap());
            }
        }
        Ok(quotas)
    }
}
