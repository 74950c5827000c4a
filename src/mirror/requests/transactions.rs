//! The transactions that a failover has only in part.
//!
//! A partition cannot tell which others a transaction has written to. But all its records precede its markers, so a
//! committed one is whole if every other partition has what the source had at the time of the commit.

use crate::{
    Node,
    error::{Error, Result, list},
    source::{Fetch, FetchPartition, FetchedPartition, Position, Source},
};
use futures_util::{StreamExt as _, stream};
use highwater_broker::controller::machine::Link;
use highwater_protocol::{
    api::{MirroredPartition, MirroredTopic},
    batch,
    types::{AppendTimes, ProducerId, TopicName, TopicPartition, TransactionOutcome},
};
use std::{collections::BTreeMap, time::Duration};

/// The most producers that a plan names, for open and for committed transactions.
const LISTED_PRODUCERS_MAX: usize = 2_000;
/// The longest time for which the search for commits delays a failover.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_SEARCHES_MAX: usize = 16;
/// The time for which a topic of the source may be unknown here.
const NEW_TOPIC_DELAY_MS: u64 = 6_000;
const READ_BYTES: u32 = 1 << 20;

/// The copy of one partition.
struct Copy<'a> {
    topic: &'a str,
    partition: &'a MirroredPartition,
    /// The time by which it has what the source had, in milliseconds since 1970; 0 if there is none.
    as_of_ms: u64,
}

impl Copy<'_> {
    fn name(&self) -> String {
        format!("{}/{}", self.topic, self.partition.partition)
    }
}

/// Consecutive commits of one producer in one partition, with the offsets of the first and the last marker.
struct Commits {
    count: u64,
    first: u64,
    last: u64,
}

/// Names each transaction that is open in any partition, and each committed one that may lack records.
pub(super) async fn describe(node: &Node, link: &Link, topics: &[MirroredTopic]) -> Vec<String> {
    let now_ms = node.service.env.now_ms();
    let mut copies = Vec::new();
    for topic in topics {
        for partition in &topic.partitions {
            let as_of_ms = partition.copied_ms_ago.map_or(link.copied_ms, |age_ms| now_ms.saturating_sub(age_ms));
            copies.push(Copy { topic: &topic.name, partition, as_of_ms });
        }
    }

    let mut notes = describe_open(&copies);
    copies.sort_by_key(|copy| copy.as_of_ms);
    notes.extend(describe_committed(node, link, &copies).await);
    notes
}

fn describe_open(copies: &[Copy<'_>]) -> Vec<String> {
    let mut open = BTreeMap::<ProducerId, Vec<String>>::new();
    for copy in copies {
        for (producer, offset) in &copy.partition.open_transactions {
            open.entry(*producer).or_default().push(format!("{} from offset {offset}", copy.name()));
        }
    }
    by_producer(&open, "the open transaction", "is aborted, even if other partitions have committed it")
}

/// Takes the copies in the order of their age, oldest first.
async fn describe_committed(node: &Node, link: &Link, copies: &[Copy<'_>]) -> Vec<String> {
    // The source may have topics without a copy: new ones, and those that hold the recovery point back.
    let newest_ms = copies.last().map_or(0, |newest| newest.as_of_ms).saturating_sub(NEW_TOPIC_DELAY_MS);
    let uncopied_ms = if link.copied_ms == 0 { newest_ms } else { newest_ms.min(link.copied_ms) };
    let source = Source::local(node).await;
    let search = async |(index, copy): (usize, &Copy<'_>)| {
        let others_ms =
            copies.get(usize::from(index == 0)).map_or(uncopied_ms, |oldest| oldest.as_of_ms.min(uncopied_ms));
        let since_ms = others_ms.saturating_sub(AppendTimes::RESOLUTION_MS);
        Some((index, find_commits(source.as_ref().ok()?, copy, since_ms).await.ok()?))
    };
    let searches = stream::iter(copies.iter().enumerate()).map(search).buffer_unordered(CONCURRENT_SEARCHES_MAX);
    let found: Vec<_> = searches.take_until(tokio::time::sleep(SEARCH_TIMEOUT)).collect().await;
    let found: BTreeMap<_, _> = found.into_iter().flatten().collect();

    let mut committed = BTreeMap::<ProducerId, Vec<String>>::new();
    for (index, commits) in &found {
        for (producer, Commits { count, first, last }) in commits {
            committed.entry(*producer).or_default().push(match count {
                1 => format!("the one that ends at offset {first} of {}", copies[*index].name()),
                _ => format!("the {count} that end at the offsets {first} to {last} of {}", copies[*index].name()),
            });
        }
    }

    let mut notes = by_producer(&committed, "committed transactions", "may lack records in other partitions");
    let unsearched =
        list((0..copies.len()).filter(|index| !found.contains_key(index)).map(|index| copies[index].name()));
    if !unsearched.is_empty() {
        notes.push(format!(
            "these partitions could not be searched for such committed transactions in time: {unsearched}"
        ));
    }
    if !notes.is_empty() {
        notes.push(format!(
            "such records may be in topics that have no copy, or are missing from these copies, oldest first: {}",
            list(copies.iter().map(Copy::name))
        ));
    }
    notes
}

fn by_producer(places: &BTreeMap<ProducerId, Vec<String>>, subject: &str, effect: &str) -> Vec<String> {
    let describe = |(producer, places): (&ProducerId, &Vec<String>)| {
        format!("{subject} of producer {} {effect}: {}", producer.0, list(places))
    };
    let mut notes: Vec<_> = places.iter().take(LISTED_PRODUCERS_MAX).map(describe).collect();
    if places.len() > notes.len() {
        notes.push(format!("the same applies to {} more producers", places.len() - notes.len()));
    }
    notes
}

/// Returns the commit markers that were appended to a copy at `since_ms` or later.
async fn find_commits(source: &Source, copy: &Copy<'_>, since_ms: u64) -> Result<BTreeMap<ProducerId, Commits>> {
    let (mut commits, end) = (BTreeMap::new(), copy.partition.end);
    if end == 0 {
        return Ok(commits);
    }

    let (name, number) = (copy.topic.parse::<TopicName>().map_err(Error::local)?, copy.partition.partition);
    let topic = source.topics(Some(vec![name.clone()])).await?.pop().unwrap_or_default();
    let leader = topic.leaders.get(number as usize).copied().flatten().ok_or_else(|| Error::local("no leader"))?;
    let read = async |offset, bytes_max| {
        let wanted = FetchPartition {
            name: name.clone(),
            partition: TopicPartition { topic: topic.id, partition: number },
            leader,
            position: Position { offset, epoch: None },
            bytes_max,
            wants_comparison: false,
            queues_checksum: None,
            promoted_at: None,
            wants_checksum: false,
        };
        let fetch = Fetch { leader: leader.node, wanted: &[wanted], bytes_max, wait_ms: 0 };
        Ok::<_, Error>(source.fetch(fetch).await?.partitions.pop().transpose()?.unwrap_or_default())
    };
    let older_end =
        |fetched: &FetchedPartition| fetched.append_times.as_ref().map_or(0, |times| times.end_before(since_ms));

    // Goes back in doubling steps, to a record that is older.
    let mut distance = 1;
    let mut offset = loop {
        let offset = end.saturating_sub(distance);
        let fetched = read(offset, 1).await?;
        if older_end(&fetched) > offset || offset <= fetched.log_start {
            break offset.max(older_end(&fetched)).max(fetched.log_start);
        }
        distance *= 2;
    };

    while offset < end {
        let fetched = read(offset, READ_BYTES).await?;
        let (from, recent) = (offset, offset.max(older_end(&fetched))..end);
        for batch in batch::split_trusted(fetched.records).map_while(Result::ok) {
            let (producer, marker) = (batch.header().producer_id, batch.offsets().start);
            // The marker at the end of a gap belongs to no transaction.
            let is_commit = batch.marker_outcome() == Some(TransactionOutcome::Commit) && producer != i64::MAX;
            if is_commit && recent.contains(&marker) {
                let commits =
                    commits.entry(ProducerId(producer)).or_insert(Commits { count: 0, first: marker, last: 0 });
                (commits.count, commits.last) = (commits.count + 1, marker);
            }
            offset = offset.max(batch.offsets().end);
        }
        if offset == from {
            return Err(Error::local(format!("no record at offset {offset}")));
        }
    }
    Ok(commits)
}
