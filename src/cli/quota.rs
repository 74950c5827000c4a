//! `highwater quota`: sets, removes and lists the quotas of users and client ids.

use super::{
    CommandContext, UsageError,
    cluster::moves::{format_bytes, parse_throttle},
    error_with_advice,
    output::{Row, format_count, or_dash},
};
use highwater_protocol::types::security::{EntityName, Quota, QuotaEntity, QuotaKind, SecurityChange};
use serde::Serialize;
use std::process::ExitCode;

/// Subcommands of `highwater quota`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Limit what a user or client id may use of each node; limits that are not given stay as they are
    Set {
        #[command(flatten)]
        entity: EntityArgs,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Remove all limits of a user or client id
    #[command(alias = "rm")]
    Remove {
        #[command(flatten)]
        entity: EntityArgs,
    },
    /// List all quotas
    #[command(alias = "ls")]
    List,
}

#[derive(clap::Args)]
pub(super) struct EntityArgs {
    /// user=NAME or default-user, client-id=ID or default-client-id, or one of each. A default applies separately to
    /// each name without a limit of its own
    #[arg(value_name = "ENTITY", required = true, num_args = 1..=2, value_parser = parse_entity_part)]
    parts: Vec<QuotaEntity>,
}

impl EntityArgs {
    fn entity(self) -> Result<QuotaEntity, UsageError> {
        self.parts.into_iter().try_fold(QuotaEntity::default(), |all, part| {
            if all.user.is_some() && part.user.is_some() || all.client_id.is_some() && part.client_id.is_some() {
                return Err(UsageError("a quota has at most one user and one client id; run the command for each"));
            }
            Ok(QuotaEntity { user: all.user.or(part.user), client_id: all.client_id.or(part.client_id) })
        })
    }
}

fn parse_entity_part(text: &str) -> Result<QuotaEntity, &'static str> {
    let (user, client_id) = match (text, text.split_once('=')) {
        ("default-user", _) => (Some(EntityName::Default), None),
        ("default-client-id", _) => (None, Some(EntityName::Default)),
        (_, Some(("user", "*"))) => return Err("use default-user for all users"),
        (_, Some(("user", name))) => (Some(EntityName::Named(name.into())), None),
        (_, Some(("client-id", id))) => (None, Some(EntityName::Named(id.into()))),
        _ => return Err("expected user=NAME, client-id=ID, default-user or default-client-id"),
    };
    Ok(QuotaEntity { user, client_id })
}

/// A limit; `None` removes it.
#[derive(Clone, Copy)]
struct Limit(Option<u64>);

#[derive(clap::Args)]
#[group(required = true, multiple = true)]
pub(super) struct LimitArgs {
    /// Bytes produced per second, such as 10MB; `none` removes the limit
    #[arg(long, value_name = "RATE", value_parser = parse_byte_rate)]
    produce: Option<Limit>,
    /// Bytes sent to consumers and workers per second; `none` removes the limit
    #[arg(long, value_name = "RATE", value_parser = parse_byte_rate)]
    fetch: Option<Limit>,
    /// Requests per second; `none` removes the limit
    #[arg(long, value_name = "N", value_parser = parse_count)]
    requests: Option<Limit>,
    /// Open connections; `none` removes the limit
    #[arg(long, value_name = "N", value_parser = parse_count)]
    connections: Option<Limit>,
}

fn parse_byte_rate(text: &str) -> Result<Limit, &'static str> {
    match parse_throttle(text) {
        _ if text == "none" => Ok(Limit(None)),
        Ok(rate @ 1..) => Ok(Limit(Some(rate))),
        _ => Err("expected a rate of at least 1kB per second, such as 10MB or 1GiB, or `none`"),
    }
}

fn parse_count(text: &str) -> Result<Limit, &'static str> {
    match text {
        "none" => Ok(Limit(None)),
        _ => text.parse().map(|count| Limit(Some(count))).map_err(|_| "expected a whole number, or `none`"),
    }
}

/// The limits of one entity.
#[derive(Default, Serialize)]
struct QuotaRow {
    user: Option<String>,
    is_default_user: bool,
    client_id: Option<String>,
    is_default_client_id: bool,
    produce_bytes_per_s: Option<u64>,
    fetch_bytes_per_s: Option<u64>,
    requests_per_s: Option<u64>,
    connections: Option<u64>,
}

impl QuotaRow {
    fn new<'a>(entity: &QuotaEntity, quotas: impl IntoIterator<Item = &'a Quota>) -> Self {
        let split = |name: &Option<EntityName>| match name {
            Some(EntityName::Named(name)) => (Some(name.clone()), false),
            other => (None, other.is_some()),
        };
        let (user, is_default_user) = split(&entity.user);
        let (client_id, is_default_client_id) = split(&entity.client_id);

        let mut row = Self { user, is_default_user, client_id, is_default_client_id, ..Self::default() };
        for quota in quotas {
            let field = match quota.kind {
                QuotaKind::ProduceBytes => &mut row.produce_bytes_per_s,
                QuotaKind::FetchBytes => &mut row.fetch_bytes_per_s,
                QuotaKind::Requests => &mut row.requests_per_s,
                QuotaKind::Connections => &mut row.connections,
                _ => continue,
            };
            *field = Some(quota.limit);
        }
        row
    }
}

impl Row for QuotaRow {
    const COLUMNS: &'static [&'static str] =
        &["USER", "CLIENT ID", "PRODUCE/S", "FETCH/S", "REQUESTS/S", "CONNECTIONS"];

    fn cells(&self) -> Vec<String> {
        let name = |name: &Option<String>, is_default| match is_default {
            true => EntityName::Default.to_string(),
            false => or_dash(name.as_ref()),
        };
        vec![
            name(&self.user, self.is_default_user),
            name(&self.client_id, self.is_default_client_id),
            or_dash(self.produce_bytes_per_s.map(format_bytes)),
            or_dash(self.fetch_bytes_per_s.map(format_bytes)),
            or_dash(self.requests_per_s.map(format_count)),
            or_dash(self.connections.map(format_count)),
        ]
    }
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Set { entity, limits: LimitArgs { produce, fetch, requests, connections } } => {
            let limits = [
                (QuotaKind::ProduceBytes, produce),
                (QuotaKind::FetchBytes, fetch),
                (QuotaKind::Requests, requests),
                (QuotaKind::Connections, connections),
            ];
            let limits = limits.into_iter().filter_map(|(kind, limit)| Some((kind, limit?.0))).collect();
            change(&context, entity.entity()?, limits).await?;
        }
        Command::Remove { entity } => {
            change(&context, entity.entity()?, QuotaKind::ALL.iter().map(|kind| (*kind, None)).collect()).await?;
        }
        Command::List => {
            let quotas = context.with_client(async |client| client.admin().quotas().await.map_err(error_with_advice));
            let quotas = quotas.await?;
            let entities = quotas.chunk_by(|a, b| a.entity == b.entity);
            let rows: Vec<_> = entities.map(|quotas| QuotaRow::new(&quotas[0].entity, quotas)).collect();
            context.output.print_rows(&rows, "no quotas; set one with `highwater quota set`")?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Sets or removes limits of an entity, and prints those that it has afterwards.
async fn change(
    context: &CommandContext,
    entity: QuotaEntity,
    limits: Vec<(QuotaKind, Option<u64>)>,
) -> anyhow::Result<()> {
    let quotas = context.with_client(async |client| {
        // Read first: the new quota may apply to this client, and another node may not have it yet.
        let quotas = client.admin().quotas().await.map_err(error_with_advice)?;
        let changes =
            limits.iter().map(|&(kind, limit)| SecurityChange::SetQuota { entity: entity.clone(), kind, limit });
        client.admin().alter_security(changes.collect()).await.map_err(error_with_advice)?;
        Ok(quotas)
    });
    let mut quotas = quotas.await?;

    quotas.retain(|quota| quota.entity == entity);
    let had_quota = !quotas.is_empty();
    for (kind, limit) in limits {
        quotas.retain(|quota| quota.kind != kind);
        quotas.extend(limit.map(|limit| Quota { entity: entity.clone(), kind, limit }));
    }

    let rows = Vec::from_iter((!quotas.is_empty()).then(|| QuotaRow::new(&entity, &quotas)));
    let notice = if had_quota { format!("removed the quota of {entity}") } else { format!("{entity} has no quota") };
    context.output.print_rows(&rows, &notice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entity(words: &[&str]) -> Option<String> {
        let parts = words.iter().map(|word| parse_entity_part(word).ok()).collect::<Option<_>>()?;
        EntityArgs { parts }.entity().ok().map(|entity| entity.to_string())
    }

    #[test]
    fn quota_entity_has_at_most_one_user_and_one_client_id() {
        assert_eq!(entity(&["client-id=a=b", "default-user"]).unwrap(), "user <default> with client id a=b");
        assert_eq!(entity(&["user=shop"]).unwrap(), "user shop");
        for words in [&["shop"][..], &["user=*"], &["user=a", "default-user"], &["client-id=a", "client-id=b"]] {
            assert_eq!(entity(words), None, "{words:?}");
        }
    }

    #[test]
    fn byte_quota_rejects_a_number_whose_unit_was_forgotten() {
        let parse = |text| parse_byte_rate(text).ok().map(|limit| limit.0);
        assert_eq!(["10MB", "none", "10", "0"].map(parse), [Some(Some(10_000_000)), Some(None), None, None]);
    }
}
