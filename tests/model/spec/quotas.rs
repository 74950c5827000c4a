//! Quotas of clients and of storage (`operations/quotas.md`).

use super::{
    Model, SECOND,
    access::{Caller, Operation, User},
    cleanup::OVERHEAD_BYTES,
    logic::{Answer, Objections, Reason, Truth, Window},
    producing::Message,
    record::{Protocol, Record},
    topics::Topic,
};
use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Stands for the default user or client id.
pub const DEFAULT: &str = "*";
/// The time in which all nodes measure the stored bytes.
pub const MEASUREMENT_MS: u64 = 1_200;
/// Each write to a segment may be padded to this size, also that of an empty partition's first Raft entries.
const BLOCK_BYTES: u64 = 4_096;
/// The time that some requests take if no quota holds them.
const LATENCY_MS: u64 = 700;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Limit {
    Produce,
    Fetch,
    Requests,
    Connections,
    Partitions,
    StoredBytes,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Entity {
    /// A user, a client id, or both.
    Clients(Option<String>, Option<String>),
    Prefix(String),
}

pub type Quotas = BTreeMap<(Entity, Limit), u64>;
/// Sets or removes a quota.
pub type QuotaChange = (Entity, Limit, Option<u64>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    pub node: u32,
    pub user: String,
    pub client_id: String,
    pub host: String,
}

impl Entity {
    pub fn user(name: &str) -> Self {
        Self::Clients(Some(name.into()), None)
    }

    /// Whether two connections share this entity's quota. A default gives each name a quota of its own.
    pub fn joins(&self, a: &Connection, b: &Connection) -> bool {
        let Self::Clients(user, client_id) = self else { return false };
        a.node == b.node && (user.is_none() || a.user == b.user) && (client_id.is_none() || a.client_id == b.client_id)
    }
}

fn is_valid((entity, limit, value): &QuotaChange) -> bool {
    match (entity, limit) {
        (Entity::Clients(None, None), _) => false,
        (Entity::Clients(_, client_id), Limit::Partitions | Limit::StoredBytes) => client_id.is_none(),
        (Entity::Clients(..), _) => *limit == Limit::Connections || *value != Some(0),
        (Entity::Prefix(_), _) => matches!(limit, Limit::Partitions | Limit::StoredBytes),
    }
}

/// Judges the time that `count` requests in a row have taken, each of which uses `cost` of a rate. A client may use one
/// second's quota in a burst, and pays for a request afterwards.
pub fn check_pace(rate: Option<u64>, count: u64, cost: Window, elapsed_ms: u64) -> Result<()> {
    let time_ms = |amount: u64| rate.map_or(0, |rate| amount * SECOND / rate);
    let earliest = time_ms((count - 1) * cost.earliest).saturating_sub(SECOND + 1);
    let expected = Window { earliest, latest: time_ms(count * cost.latest) + LATENCY_MS };
    ensure!(
        expected.contains(elapsed_ms),
        "the quota {rate:?} allows {count} requests in {expected:?}, not {elapsed_ms} ms"
    );
    Ok(())
}

impl Model {
    /// A native request is applied completely or not at all. The others have an answer for each change.
    pub fn set_quotas(&mut self, caller: Caller, changes: &[QuotaChange], answers: &[Answer]) -> Result<()> {
        let fails_as_a_whole = caller.via == Protocol::Native && !changes.iter().all(is_valid);
        for (change @ (entity, limit, value), answer) in changes.iter().zip(answers) {
            let objections = self.on_cluster(caller, Operation::AlterConfigs);
            if objections.add(Reason::Invalid, fails_as_a_whole || !is_valid(change)).judge(answer)?.is_some() {
                self.quotas.remove(&(entity.clone(), *limit));
                self.quotas.extend(value.map(|value| ((entity.clone(), *limit), value)));
            }
        }
        Ok(())
    }

    /// Kafka's clients see no quotas of prefixes.
    pub fn list_quotas(&self, caller: Caller, answer: &Answer<Quotas>) -> Result<()> {
        let Some(listed) = self.on_cluster(caller, Operation::DescribeConfigs).judge(answer)? else { return Ok(()) };
        let mut expected = self.quotas.clone();
        expected.retain(|(entity, _), _| caller.via != Protocol::Kafka || matches!(entity, Entity::Clients(..)));
        ensure!(*listed == expected, "the quotas are {expected:?}");
        Ok(())
    }

    /// Returns the first of the eight levels at which a limit is set for a connection.
    pub fn quota_of(&self, connection: &Connection, limit: Limit) -> Option<(Entity, u64)> {
        let levels = |name: &str| [Some(name.to_owned()), Some(DEFAULT.into()), None];
        let with_user =
            |user: Option<String>| levels(&connection.client_id).map(|id| Entity::Clients(user.clone(), id));
        let mut entities = levels(&connection.user).into_iter().flat_map(with_user);
        entities.find_map(|entity| Some((entity.clone(), *self.quotas.get(&(entity, limit))?)))
    }

    pub(super) fn has_room_for(&self, new: &Connection, open: &[Connection]) -> bool {
        self.quota_of(new, Limit::Connections)
            .is_none_or(|(entity, max)| (open.iter().filter(|other| entity.joins(new, other)).count() as u64) < max)
    }

    /// Returns each quota that a topic counts against, with all topics that do.
    fn storage_quotas(&self, name: &str, creator: Option<User>, limit: Limit) -> Vec<(u64, Vec<&Topic>)> {
        let of_user = creator.into_iter().flat_map(|user| [user.name(), DEFAULT]);
        let of_user = of_user.filter_map(|user| self.quotas.get(&(Entity::user(user), limit))).take(1);
        let created = || self.topics.values().filter(|topic| topic.creator == creator).collect();
        let mut quotas = Vec::from_iter(of_user.map(|max| (*max, created())));

        for ((entity, own), max) in &self.quotas {
            if let Entity::Prefix(prefix) = entity
                && *own == limit
                && name.starts_with(prefix)
            {
                let covered = self.topics.iter().filter(|(name, _)| name.starts_with(prefix));
                quotas.push((*max, covered.map(|(_, topic)| topic).collect()));
            }
        }
        quotas
    }

    pub(super) fn on_new_partitions(&self, name: &str, creator: Option<User>, added: u32) -> Objections {
        let is_exceeded = |(max, topics): (u64, Vec<&Topic>)| {
            u64::from(topics.into_iter().map(Topic::partition_count).sum::<u32>() + added) > max
        };
        over_quota(
            (added > 0 && self.storage_quotas(name, creator, Limit::Partitions).into_iter().any(is_exceeded)).into(),
        )
    }

    /// The objections to a request's messages for a topic, once the nodes have measured all earlier records. Those must
    /// not be compressible.
    pub(super) fn on_new_bytes(&self, name: &str, request: &[Message]) -> Objections {
        let is_reached = |(max, topics): (u64, Vec<&Topic>)| {
            let partitions = topics.iter().flat_map(|topic| &topic.partitions);
            let padding = partitions.clone().map(|partition| (1 + partition.end) * BLOCK_BYTES).sum::<u64>();
            let stored = partitions.flat_map(|partition| partition.entries.values()).flat_map(|entry| &entry.record);
            let all = stored.clone().chain(request.iter().skip(1).map(|message| &message.record));
            Truth::from(stored.map(Record::bytes).sum::<u64>() >= max)
                | Truth::maybe_if(all.map(|record| record.bytes() + OVERHEAD_BYTES).sum::<u64>() + padding >= max)
        };
        let creator = self.topics.get(name).and_then(|topic| topic.creator);
        over_quota(Truth::any(self.storage_quotas(name, creator, Limit::StoredBytes).into_iter().map(is_reached)))
    }
}

fn over_quota(applies: Truth) -> Objections {
    Objections::default().add(Reason::Invalid, applies).add(Reason::Busy, applies)
}
