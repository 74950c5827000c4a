//! Tries the first step of a follower for a plan: fetches from each partition and converts what comes, but appends
//! nothing.

use super::{
    batches::{self, Compaction},
    find_leader, legacy,
};
use crate::{
    Node,
    error::{Error, Result, list},
    source::{Fetch, FetchPartition, FetchedPartition, Leader, Position, Source, Topic},
};
use futures_util::{StreamExt as _, stream};
use highwater_protocol::{
    api::MirrorPlan,
    types::{TopicName, TopicPartition},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Longest time for all partitions.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Together, the attempts outlast an election at the source.
const ATTEMPTS_MAX: u32 = 12;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const CONCURRENT_FETCHES_MAX: usize = 4;
/// A source exceeds [`PARTITION_BYTES_MAX`] only for the first partition of a fetch, so the others may need another
/// one.
const PARTITIONS_PER_FETCH_MAX: usize = 16;
const TOPICS_PER_FETCH_MAX: usize = 200;
const PARTITION_BYTES_MAX: u32 = 32 << 10;
const FETCH_BYTES_MAX: u32 = 512 << 10;
/// The memory after which the conversion of a partition's records stops, in bytes.
const CONVERSION_BYTES_MAX: usize = 1 << 20;

struct Partition {
    name: TopicName,
    /// The partition, with the source's id of its topic.
    id: TopicPartition,
    offset: u64,
    leader: Option<Leader>,
    has_old_format: bool,
    /// The outcome of the last attempt.
    outcome: Option<Result<()>>,
}

impl Partition {
    fn is_open(&self) -> bool {
        self.outcome.as_ref().is_none_or(|outcome| outcome.as_ref().is_err_and(Error::is_transient))
    }
}

/// Adds a blocker to `plan` for each of the source's `topics` that has a partition which cannot be copied. Each
/// partition is fetched at the offset that `start` returns for it, or at its log start if that is later.
pub(crate) async fn probe(
    node: &Node,
    source: &Source,
    topics: &[&Topic],
    start: impl Fn(&TopicName, u32) -> u64,
    plan: &mut MirrorPlan,
) {
    let mut partitions = Vec::new();
    for topic in topics {
        let Ok(name) = topic.name.parse::<TopicName>() else { continue };
        partitions.extend((0..).zip(&topic.leaders).map(|(partition, leader)| Partition {
            name: name.clone(),
            id: TopicPartition { topic: topic.id, partition },
            offset: start(&name, partition),
            leader: *leader,
            has_old_format: false,
            outcome: None,
        }));
    }
    let _ = tokio::time::timeout(TIMEOUT, try_all(node, source, &mut partitions)).await;

    let mut failures = BTreeMap::<_, Vec<_>>::new();
    for Partition { name, id, outcome, .. } in &partitions {
        if let Some(Err(error)) = outcome {
            failures.entry(name).or_default().push((id.partition, error));
        }
    }
    for (name, failures) in failures {
        let (partition, error) = failures[0];
        let others = if failures.len() > 1 { format!(" and {} more", failures.len() - 1) } else { String::new() };
        plan.blockers.push(format!("{name}/{partition}{others}: {error}"));
    }

    let mut old = BTreeSet::new();
    old.extend(partitions.iter().filter(|partition| partition.has_old_format).map(|partition| &partition.name));
    if !old.is_empty() {
        plan.notes.push(format!(
            "records in the formats from before Kafka 0.11 are converted; they have no leader epochs, so an unclean \
             election that replaces them may go unnoticed: {}",
            list(old)
        ));
    }
    let untried = partitions.iter().filter(|partition| partition.outcome.is_none()).count();
    if untried > 0 {
        plan.notes
            .push(format!("{untried} partitions were not tried: the source took more than {} s", TIMEOUT.as_secs()));
    }
}

/// Tests the right to read each topic by a fetch beyond its end. That transfers no records, so no quota delays it.
async fn try_rights(source: &Source, partitions: &mut [Partition]) {
    let first = partitions.iter_mut().filter(|partition| partition.id.partition == 0);
    let mut first: Vec<_> = first.filter_map(|partition| Some((partition.leader?, partition))).collect();
    first.sort_by_key(|(leader, _)| leader.node);

    let by_leader = first.chunk_by_mut(|a, b| a.0.node == b.0.node);
    for some in by_leader.flat_map(|partitions| partitions.chunks_mut(TOPICS_PER_FETCH_MAX)) {
        let position = Position { offset: i64::MAX.cast_unsigned(), epoch: None };
        let wanted =
            some.iter().map(|(leader, partition)| FetchPartition { position, ..to_request(*leader, partition) });
        let wanted: Vec<_> = wanted.collect();
        let request = Fetch { leader: some[0].0.node, wanted: &wanted, bytes_max: FETCH_BYTES_MAX, wait_ms: 0 };
        let Ok(response) = source.fetch(request).await else { return };
        for ((_, partition), fetched) in some.iter_mut().zip(response.partitions) {
            partition.outcome = fetched.err().filter(|error| !error.is_transient()).map(Err);
        }
    }
}

async fn try_all(node: &Node, source: &Source, partitions: &mut [Partition]) {
    // The time may not suffice for the records of all of them.
    if partitions.len() > PARTITIONS_PER_FETCH_MAX {
        try_rights(source, partitions).await;
    }

    for attempt in 0..ATTEMPTS_MAX {
        let mut open: Vec<_> = partitions.iter_mut().filter(|partition| partition.is_open()).collect();
        if open.is_empty() {
            return;
        }
        if attempt > 0 {
            tokio::time::sleep(RETRY_DELAY).await;
            look_up_leaders(source, &mut open).await;
        }

        let leader_of = |partition: &Partition| partition.leader.map(|leader| leader.node);
        open.sort_by_key(|partition| leader_of(partition));
        let by_leader = open.chunk_by_mut(|a, b| leader_of(a) == leader_of(b));
        let fetches = by_leader.flat_map(|partitions| partitions.chunks_mut(PARTITIONS_PER_FETCH_MAX));
        stream::iter(fetches).for_each_concurrent(CONCURRENT_FETCHES_MAX, |some| try_some(node, source, some)).await;
    }
}

async fn look_up_leaders(source: &Source, partitions: &mut [&mut Partition]) {
    let mut names: Vec<_> = partitions.iter().map(|partition| partition.name.clone()).collect();
    names.dedup();
    let Ok(topics) = source.topics(Some(names)).await else { return };

    let topics: BTreeMap<_, _> = topics.iter().map(|topic| (topic.name.as_str(), topic)).collect();
    for partition in partitions {
        let leader =
            find_leader(topics.get(partition.name.as_str()).copied(), partition.id.topic, partition.id.partition);
        partition.leader = leader.as_ref().ok().copied();
        partition.outcome = leader.err().map(Err).or(partition.outcome.take());
    }
}

/// Fetches partitions of one leader, until each has an outcome.
async fn try_some(node: &Node, source: &Source, partitions: &mut [&mut Partition]) {
    let mut waiting: Vec<_> =
        partitions.iter_mut().filter_map(|partition| Some((partition.leader?, partition))).collect();
    while let Some((leader, _)) = waiting.first() {
        let wanted: Vec<_> = waiting.iter().map(|(leader, partition)| to_request(*leader, partition)).collect();
        let request = Fetch { leader: leader.node, wanted: &wanted, bytes_max: FETCH_BYTES_MAX, wait_ms: 0 };
        let response = match source.fetch(request).await {
            Ok(response) => response,
            Err(error) => {
                return waiting.iter_mut().for_each(|(_, partition)| partition.outcome = Some(Err(error.clone())));
            }
        };

        let mut unserved = Vec::new();
        for (position, ((leader, partition), fetched)) in waiting.into_iter().zip(response.partitions).enumerate() {
            partition.outcome = match fetched {
                Ok(fetched) => evaluate(node, partition, fetched, position == 0).await,
                Err(error) => Some(Err(error)),
            };
            unserved.extend(partition.outcome.is_none().then_some((leader, partition)));
        }
        waiting = unserved;
    }
}

fn to_request(leader: Leader, partition: &Partition) -> FetchPartition {
    FetchPartition {
        name: partition.name.clone(),
        partition: partition.id,
        leader,
        position: Position { offset: partition.offset, epoch: None },
        bytes_max: PARTITION_BYTES_MAX,
        wants_comparison: true,
        queues_checksum: None,
        promoted_at: None,
        wants_checksum: false,
    }
}

/// Returns `None` if the partition needs another fetch.
async fn evaluate(
    node: &Node,
    partition: &mut Partition,
    fetched: FetchedPartition,
    is_first: bool,
) -> Option<Result<()>> {
    let FetchedPartition { records, log_start, end, comparison, is_omitted, .. } = fetched;
    if is_omitted {
        return None;
    }
    let offset = partition.offset;
    if log_start > offset {
        partition.offset = log_start;
        return None;
    }
    if offset >= end {
        return Some(Ok(()));
    }

    partition.has_old_format = legacy::is_next(&records);
    let from = Position { offset, epoch: None };
    let convert = move || {
        let mut budget = CONVERSION_BYTES_MAX;
        batches::convert(records, from, Compaction { allows_gaps: true, ..Compaction::default() }, &mut budget)
    };
    let converted = node.service.env.compute(convert).await;
    match converted.error {
        Some(error) => Some(Err(error)),
        None if !converted.commands.is_empty() => Some(Ok(())),
        None if !is_first => None,
        // A Highwater source has checked the right to read, and may need time to read an archive.
        None if comparison.is_some() => Some(Ok(())),
        None => Some(Err(Error::Unavailable(format!(
            "the source sends nothing at offset {offset}, but its log ends at {end}"
        )))),
    }
}
