//! `highwater quota`: sets, removes and lists the quotas of users, client ids and topic prefixes.

mod rows;

use super::{CommandContext, UsageError, cluster::moves::parse_throttle, error_with_advice};
use highwater_client::Admin;
use highwater_protocol::types::security::{EntityName, Quota, QuotaEntity, QuotaKind, QuotaScope, SecurityChange};
use highwater_protocol::types::units::Quantity;
use std::fmt;

/// Subcommands of `highwater quota`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Limit what a user or client id may use of each node, or what topics may store; limits that are not given stay as
    /// they are
    Set {
        #[command(flatten)]
        entity: EntityArgs,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Remove all limits of a user, client id or topic prefix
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
    /// each name without a limit of its own. For --partitions and --storage: a user, or topic-prefix=PREFIX
    #[arg(value_name = "ENTITY", required = true, num_args = 1..=2, value_parser = parse_entity_part)]
    parts: Vec<Entity>,
}

/// What a quota applies to.
#[derive(Clone, PartialEq, Eq)]
enum Entity {
    Clients(QuotaEntity),
    TopicPrefix(String),
}

impl fmt::Display for Entity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clients(entity) => entity.fmt(f),
            Self::TopicPrefix(prefix) => write!(f, "topic prefix {prefix}"),
        }
    }
}

impl EntityArgs {
    fn entity(self) -> Result<Entity, UsageError> {
        match self.parts.as_slice() {
            [entity] => Ok(entity.clone()),
            [Entity::Clients(a), Entity::Clients(b)] if a.user.is_some() != b.user.is_some() => {
                let (user, client) = if a.user.is_some() { (a, b) } else { (b, a) };
                Ok(Entity::Clients(QuotaEntity { user: user.user.clone(), client_id: client.client_id.clone() }))
            }
            _ => Err(UsageError(
                "a quota has at most one user and one client id, or one topic prefix; run the command for each",
            )),
        }
    }
}

fn parse_entity_part(text: &str) -> Result<Entity, &'static str> {
    let (user, client_id) = match (text, text.split_once('=')) {
        ("default-user", _) => (Some(EntityName::Default), None),
        ("default-client-id", _) => (None, Some(EntityName::Default)),
        (_, Some(("user", "*"))) => return Err("use default-user for all users"),
        (_, Some(("user", name))) => (Some(EntityName::Named(name.into())), None),
        (_, Some(("client-id", id))) => (None, Some(EntityName::Named(id.into()))),
        (_, Some(("topic-prefix", prefix))) => return Ok(Entity::TopicPrefix(prefix.into())),
        _ => return Err("expected user=NAME, client-id=ID, topic-prefix=PREFIX, default-user or default-client-id"),
    };
    Ok(Entity::Clients(QuotaEntity { user, client_id }))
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
    /// Partitions of the topics that the user has created, or that have the prefix; `none` removes the limit
    #[arg(long, value_name = "N", value_parser = parse_count)]
    partitions: Option<Limit>,
    /// Bytes that one replica of those topics stores, such as 500GB or 2TB; `none` removes the limit
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    storage: Option<Limit>,
}

fn parse_byte_rate(text: &str) -> Result<Limit, &'static str> {
    match parse_throttle(text) {
        _ if text == "none" => Ok(Limit(None)),
        Ok(rate @ 1..) => Ok(Limit(Some(rate))),
        _ => Err("expected a rate of at least 1kB per second, such as 10MB or 1GiB, or `none`"),
    }
}

fn parse_size(text: &str) -> Result<Limit, &'static str> {
    match Quantity::Size.parse(text) {
        _ if text == "none" => Ok(Limit(None)),
        Ok(bytes @ (0 | 1_000..)) => Ok(Limit(Some(bytes))),
        _ => Err("expected a size of at least 1kB, such as 500GB or 2TB, or `none`"),
    }
}

fn parse_count(text: &str) -> Result<Limit, &'static str> {
    match text {
        "none" => Ok(Limit(None)),
        _ => text.parse().map(|count| Limit(Some(count))).map_err(|_| "expected a whole number, or `none`"),
    }
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Set { entity, limits: LimitArgs { produce, fetch, requests, connections, partitions, storage } } => {
            let limits = [
                (QuotaKind::ProduceBytes, produce),
                (QuotaKind::FetchBytes, fetch),
                (QuotaKind::Requests, requests),
                (QuotaKind::Connections, connections),
                (QuotaKind::Partitions, partitions),
                (QuotaKind::StoredBytes, storage),
            ];
            let limits = limits.into_iter().filter_map(|(kind, limit)| Some((kind, limit?.0))).collect();
            change(&context, entity.entity()?, Some(limits)).await
        }
        Command::Remove { entity } => change(&context, entity.entity()?, None).await,
        Command::List => {
            let limits = context.with_admin(list).await?;
            rows::print(&context, &limits, "no quotas; set one with `highwater quota set`")
        }
    }
}

/// One limit of an entity.
struct Listed {
    entity: Entity,
    kind: QuotaKind,
    limit: u64,
    /// What counts against a quota of storage.
    used: Option<u64>,
}

/// Returns the limits that are set, with those of one entity next to each other.
async fn list(admin: &Admin) -> anyhow::Result<Vec<Listed>> {
    let quotas = admin.quotas().await.map_err(error_with_advice)?;
    let storage = admin.storage_quotas().await.map_err(error_with_advice)?;

    let of_clients = quotas.into_iter().map(|Quota { entity, kind, limit }| {
        let is_own = |scope: &QuotaScope| matches!((scope, &entity.user), (QuotaScope::User(a), Some(EntityName::Named(b))) if a == b);
        let used = storage.iter().find(|it| it.kind == kind && is_own(&it.scope)).map(|it| it.used);
        Listed { entity: Entity::Clients(entity), kind, limit, used }
    });
    let of_prefixes = storage.iter().filter_map(|quota| {
        let QuotaScope::TopicPrefix(prefix) = &quota.scope else { return None };
        let entity = Entity::TopicPrefix(prefix.clone());
        Some(Listed { entity, kind: quota.kind, limit: quota.limit, used: Some(quota.used) })
    });
    Ok(of_clients.chain(of_prefixes).collect())
}

/// Sets or removes limits of an entity, or without `limits` removes all. Prints those that it has afterwards.
async fn change(
    context: &CommandContext,
    entity: Entity,
    limits: Option<Vec<(QuotaKind, Option<u64>)>>,
) -> anyhow::Result<()> {
    let changed = context.with_admin(async |admin| {
        // Read first: the new quota may apply to this client, and another node may not have it yet.
        let mut listed = list(admin).await?;
        listed.retain(|it| it.entity == entity);
        let limits = limits.unwrap_or_else(|| listed.iter().map(|it| (it.kind, None)).collect());

        let changes = limits.iter().map(|&(kind, limit)| match entity.clone() {
            Entity::Clients(entity) => SecurityChange::SetQuota { entity, kind, limit },
            Entity::TopicPrefix(prefix) => SecurityChange::SetPrefixQuota { prefix, kind, limit },
        });
        if !limits.is_empty() {
            admin.alter_security(changes.collect()).await.map_err(error_with_advice)?;
        }
        Ok((listed, limits))
    });

    let (mut listed, limits) = changed.await?;
    let notice =
        if listed.is_empty() { format!("{entity} has no quota") } else { format!("removed the quota of {entity}") };
    for (kind, limit) in limits {
        let used = listed.extract_if(.., |it| it.kind == kind).next().and_then(|it| it.used);
        listed.extend(limit.map(|limit| Listed { entity: entity.clone(), kind, limit, used }));
    }
    rows::print(context, &listed, &notice)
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
