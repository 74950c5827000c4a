//! DescribeClientQuotas and AlterClientQuotas, for users and client ids.

use super::{
    client::{Client, unexpected_response},
    error::{ApiError, ErrorCode},
    handler::{SimpleHandler, duplicate_keys},
    security::{self, invalid_request},
    wire::{
        AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest, DescribeClientQuotasResponse,
        alter_client_quotas_request::{EntityData, EntryData, OpData},
        alter_client_quotas_response as altered,
        describe_client_quotas_request::ComponentData,
        describe_client_quotas_response as described, message,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{
    api::{ListQuotas, Message},
    types::security::{EntityName, Operation, Quota, QuotaEntity, QuotaKind, SecurityChange},
};

/// Kafka's entity types. Addresses have no quotas here, but tools ask for them.
const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const IP: &str = "ip";

/// Kafka's quotas that cannot be set. Removing one succeeds: Strimzi removes every quota that a user does not have.
const UNSUPPORTED_KEYS: [&str; 2] = ["request_percentage", "controller_mutation_rate"];

/// Kafka's codes for what a filter's component matches: a name, the default entity, or either.
const MATCH_EXACT: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

/// Returns the key of a quota. Kafka has only the first two; its `request_percentage` is a share of a thread's time.
#[warn(clippy::wildcard_enum_match_arm, reason = "a new variant needs its own arm")]
const fn key_of(kind: QuotaKind) -> &'static str {
    match kind {
        QuotaKind::ProduceBytes => "producer_byte_rate",
        QuotaKind::FetchBytes => "consumer_byte_rate",
        QuotaKind::Requests => "request_rate",
        QuotaKind::Connections => "connection_count",
        QuotaKind::Partitions => "partition_count",
        QuotaKind::StoredBytes => "stored_bytes",
        _ => kind.name(),
    }
}

impl SimpleHandler for DescribeClientQuotasRequest {
    async fn handle(self, client: &Client, _: i16) -> DescribeClientQuotasResponse {
        let mut quotas = match list_quotas(client).await.and_then(|quotas| check_filter(&self).map(|()| quotas)) {
            Ok(quotas) => quotas,
            Err(error) => {
                let (error_code, error_message) = ApiError::to_fields(Some(error));
                return message!(DescribeClientQuotasResponse { error_code, error_message, entries: None });
            }
        };
        quotas.retain(|quota| matches(&self, &quota.entity));
        quotas.sort_by(|a, b| a.entity.cmp(&b.entity));

        let part = |(entity_type, name): (&str, Option<&str>)| {
            message!(described::EntityData { entity_type: entity_type.into(), entity_name: name.map(Into::into) })
        };
        let value = |quota: &Quota| {
            message!(described::ValueData { key: key_of(quota.kind).into(), value: quota.limit as f64 })
        };
        let entry = |quotas: &[Quota]| {
            let entity = parts_of(&quotas[0].entity).map(part).collect();
            message!(described::EntryData { entity, values: quotas.iter().map(value).collect() })
        };
        let entries = quotas.chunk_by(|a, b| a.entity == b.entity).map(entry).collect();
        message!(DescribeClientQuotasResponse { entries: Some(entries), error_message: None })
    }
}

impl SimpleHandler for AlterClientQuotasRequest {
    async fn handle(self, client: &Client, _: i16) -> AlterClientQuotasResponse {
        let allowed = client.check(Operation::AlterConfigs, Resource::Cluster);
        let items = self.entries.iter().map(|entry| allowed.clone().and_then(|()| to_changes(entry)));
        let errors = match self.validate_only {
            true => items.map(Result::err).collect(),
            false => security::apply(client, items.collect()).await,
        };

        let part =
            |EntityData { entity_type, entity_name, .. }| message!(altered::EntityData { entity_type, entity_name });
        let result = |(entry, error): (EntryData, _)| {
            let (error_code, error_message) = ApiError::to_fields(error);
            let entity = entry.entity.into_iter().map(part).collect();
            message!(altered::EntryData { error_code, error_message, entity })
        };
        message!(AlterClientQuotasResponse { entries: self.entries.into_iter().zip(errors).map(result).collect() })
    }
}

async fn list_quotas(client: &Client) -> Result<Vec<Quota>, ApiError> {
    match client.call_broker(ListQuotas {}).await.map_err(ApiError::for_cluster)? {
        Message::QuotaList(list) => Ok(list.quotas),
        other => Err(ApiError::for_cluster(unexpected_response(&other))),
    }
}

/// Lists an entity's types, each with its name; `None` is the default entity.
fn parts_of(entity: &QuotaEntity) -> impl Iterator<Item = (&'static str, Option<&str>)> {
    [(USER, &entity.user), (CLIENT_ID, &entity.client_id)].into_iter().filter_map(|(entity_type, name)| {
        match name.as_ref()? {
            EntityName::Default => Some((entity_type, None)),
            EntityName::Named(name) => Some((entity_type, Some(name.as_str()))),
        }
    })
}

fn check_filter(request: &DescribeClientQuotasRequest) -> Result<(), ApiError> {
    if !duplicate_keys(request.components.iter().map(|it| &*it.entity_type)).is_empty() {
        return Err(invalid_request("duplicate entity type in filter"));
    }
    request.components.iter().try_for_each(|it| match (&*it.entity_type, it.match_type, &it.match_) {
        (USER | CLIENT_ID | IP, MATCH_EXACT, Some(_)) | (USER | CLIENT_ID | IP, MATCH_DEFAULT | MATCH_ANY, None) => {
            Ok(())
        }
        (USER | CLIENT_ID | IP, ..) => Err(invalid_request("invalid match in filter")),
        _ => Err(ApiError(ErrorCode::UnsupportedVersion, "unsupported entity type: expected user or client-id".into())),
    })
}

fn matches(request: &DescribeClientQuotasRequest, entity: &QuotaEntity) -> bool {
    let is_matched = |component: &ComponentData| {
        parts_of(entity).any(|(entity_type, name)| {
            *component.entity_type == *entity_type
                && (component.match_type == MATCH_ANY || component.match_.as_deref() == name)
        })
    };
    request.components.iter().all(is_matched)
        && (!request.strict || parts_of(entity).count() == request.components.len())
}

fn to_changes(entry: &EntryData) -> security::Item {
    let mut entity = QuotaEntity { user: None, client_id: None };
    for part in &entry.entity {
        let field = match &*part.entity_type {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client_id,
            _ => return Err(invalid_request("unsupported entity type: expected user or client-id")),
        };
        let name = part.entity_name.as_ref().map_or(EntityName::Default, |name| EntityName::Named(name.to_string()));
        if field.replace(name).is_some() {
            return Err(invalid_request("duplicate entity type"));
        }
    }
    if !duplicate_keys(entry.ops.iter().map(|op| &*op.key)).is_empty() {
        return Err(invalid_request("duplicate quota key"));
    }

    let change = |op: &OpData| {
        let kind = QuotaKind::ALL.iter().copied().find(|kind| *key_of(*kind) == *op.key).ok_or_else(|| {
            let keys: Vec<_> = QuotaKind::ALL.iter().copied().map(key_of).collect();
            invalid_request(format!("unsupported quota: expected one of {}", keys.join(", ")))
        })?;
        let limit = (!op.remove).then(|| to_limit(op.value)).transpose()?;
        security::validated(SecurityChange::SetQuota { entity: entity.clone(), kind, limit }, ErrorCode::InvalidRequest)
    };
    entry.ops.iter().filter(|op| !(op.remove && UNSUPPORTED_KEYS.contains(&&*op.key))).map(change).collect()
}

#[expect(clippy::cast_possible_truncation, reason = "the value is whole, and the cast saturates")]
fn to_limit(value: f64) -> Result<u64, ApiError> {
    match value >= 0.0 && value.fract() == 0.0 {
        true => Ok(value as u64),
        false => Err(invalid_request(format!("invalid quota {value}: expected a whole number from 0"))),
    }
}
