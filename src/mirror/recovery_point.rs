//! The *recovery point* of a mirror: a time by which this cluster has every record that the source had written to the
//! mirror's topics, and the outcome of every transaction that was open.
//!
//! *Progress* is what says that work is done: group offsets, the states of jobs, and log starts. The work's results may
//! be in any topic, so progress takes effect here only once the recovery point has passed the time at which it was read.
//!
//! **Invariant:** no clocks are compared. Partitions report ages, and an age counts from before it was requested.

use crate::{
    coordinator::{Mirror, topics},
    error::{Result, list},
    millis,
    source::Topic,
    status::{self, Outcome},
};
use highwater_broker::controller::machine::{Metadata, MirrorEdit};
use highwater_protocol::{
    api::{MirroredPartition, MirroredTopic},
    clock,
    types::{TopicId, TopicName, settings::RESTORE_SETTING},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The age of the recovery point from which the status says what holds it back.
const REPORTED_AGE: Duration = Duration::from_secs(20);
/// The age from which it is stored, and the least step by which the stored one advances.
const STORED_AGE: Duration = Duration::from_secs(10);
/// The time in which a new topic of the source gets its copy.
const CREATION_TIME: Duration = Duration::from_secs(10);

/// What a copy must have to count.
#[derive(Clone, Copy)]
pub(crate) enum Needs {
    Records,
    /// Also the outcomes of their transactions.
    Outcomes,
}

/// How recent the copy of each partition of the source is.
pub(crate) struct Measurement {
    started: Instant,
    copies: Vec<Copy>,
}

/// The copy of a partition, or of a topic that has none.
struct Copy {
    name: String,
    /// The time by which it has what the source had.
    as_of: Option<Instant>,
    /// Why that may be long ago.
    cause: &'static str,
    /// The last time at which the source was seen without it.
    absent_at: Option<Instant>,
}

/// The partitions that the source had at the last measurement. A later one has no records from before that time, so new
/// topics hold nothing back that is older.
#[derive(Default)]
pub(crate) struct Listing {
    requested: Option<Instant>,
    /// For each partition, the last time at which the source was seen without it.
    absent_at: BTreeMap<TopicId, Vec<Option<Instant>>>,
}

impl Listing {
    fn update(&mut self, topics: &[Topic], requested: Instant) {
        let (mut known, previous) = (std::mem::take(&mut self.absent_at), self.requested.replace(requested));
        // Nothing is known of a topic that cannot be described.
        for topic in topics.iter().filter(|topic| topic.error.is_none()) {
            let mut partitions = known.remove(&topic.id).unwrap_or_default();
            partitions.resize(topic.leaders.len(), previous);
            self.absent_at.insert(topic.id, partitions);
        }
        if self.absent_at.len() < topics.len() {
            self.requested = previous;
        }
    }

    fn absent_at(&self, topic: TopicId, partition: u32) -> Option<Instant> {
        *self.absent_at.get(&topic)?.get(partition as usize)?
    }
}

impl Measurement {
    /// Measures the topics that the source has now. Those that it has deleted can hold no results.
    pub(crate) async fn take(mirror: &Mirror<'_>, needs: Needs, listing: &mut Listing) -> Result<Self> {
        let started = clock::now();
        let listed = mirror.source.topics(None).await?;
        listing.update(&listed, started);
        let requested = clock::now();
        let status = status::gather(mirror.node, mirror.name).await?;

        let metadata = mirror.node.metadata();
        let hidden = mirror.source.hidden_originals(&metadata, mirror.name, &listed).await?;
        let cause = "hidden from the mirror's user";
        let to_copy = |name: TopicName| Copy { name: name.to_string(), as_of: None, cause, absent_at: None };
        let mut copies: Vec<_> = hidden.into_iter().map(to_copy).collect();
        for topic in topics::select(mirror, &metadata, listed) {
            if topic.settings.iter().any(|(name, _)| name == RESTORE_SETTING) {
                continue;
            }
            let copy = match find_copy(mirror, &metadata, &status.topics, &topic) {
                Ok(copy) => copy,
                Err(cause) => {
                    copies.push(Copy {
                        absent_at: listing.absent_at(topic.id, 0),
                        name: topic.name,
                        as_of: None,
                        cause,
                    });
                    continue;
                }
            };

            for number in (0..).take(topic.leaders.len()) {
                let found = copy.partitions.binary_search_by_key(&number, |partition| partition.partition);
                let partition = found.ok().map(|index| &copy.partitions[index]);
                let age_ms = partition.and_then(|partition| age_ms(mirror, partition, needs));
                copies.push(Copy {
                    name: format!("{}/{number}", topic.name),
                    as_of: age_ms.and_then(|ms| requested.checked_sub(Duration::from_millis(ms.saturating_add(1)))),
                    cause: partition.map_or("no leader", cause_of_delay),
                    absent_at: listing.absent_at(topic.id, number),
                });
            }
        }
        Ok(Self { started, copies })
    }

    /// Returns the time by which all copies have what the source had.
    fn point(&self) -> Option<Instant> {
        self.copies.iter().map(|copy| copy.as_of.max(copy.absent_at)).fold(Some(self.started), Option::min)
    }

    /// Lists the copies that are older than `age`, oldest first, but for those that are about to be created.
    pub(crate) fn older_than(&self, age: Duration) -> String {
        let is_older = |copy: &&Copy| copy.as_of.is_none_or(|as_of| as_of + age < self.started);
        let is_new =
            |copy: &&Copy| copy.as_of.is_none() && copy.absent_at.is_some_and(|at| at + CREATION_TIME > self.started);
        let mut older: Vec<_> = self.copies.iter().filter(|copy| is_older(copy) && !is_new(copy)).collect();
        older.sort_by_key(|copy| copy.as_of);
        list(older.into_iter().map(|copy| format!("{} ({})", copy.name, copy.cause)))
    }
}

fn find_copy<'a>(
    mirror: &Mirror<'_>,
    metadata: &Metadata,
    reported: &'a [MirroredTopic],
    topic: &Topic,
) -> Result<&'a MirroredTopic, &'static str> {
    let own = metadata.topics.get(topic.name.as_str()).ok_or("not created")?;
    let linked = metadata.mirrors.topics.get(&own.id);
    if topic.error.is_some() || !linked.is_some_and(|linked| linked.link == mirror.name && linked.source_id == topic.id)
    {
        return Err("stopped");
    }
    let index = reported.binary_search_by(|copy| copy.name.cmp(&topic.name)).map_err(|_| "not created")?;
    Ok(&reported[index])
}

fn age_ms(mirror: &Mirror<'_>, partition: &MirroredPartition, needs: Needs) -> Option<u64> {
    // Until an upgrade is finalized, the leader may run a release that reports neither age.
    let has_all = partition.lag() == Some(0) && !mirror.node.can_rejoin();
    let fetched_ms_ago = partition.fetched_ms_ago.filter(|_| has_all);
    match needs {
        Needs::Records => partition.copied_ms_ago.or(fetched_ms_ago),
        Needs::Outcomes => {
            partition.decided_ms_ago.or(fetched_ms_ago.filter(|_| partition.open_transactions.is_empty()))
        }
    }
}

fn cause_of_delay(partition: &MirroredPartition) -> &'static str {
    match partition.problem {
        Some(_) => "stopped",
        None if partition.lag() == Some(0) && !partition.open_transactions.is_empty() => "open transaction",
        None => "lagging",
    }
}

/// The latest recovery point that a task has measured.
#[derive(Default)]
pub(crate) struct RecoveryPoint {
    pub(crate) reached: Option<Instant>,
    listing: Listing,
    first_measured: Option<Instant>,
}

impl RecoveryPoint {
    /// Whether progress that had been read at this time may take effect.
    pub(crate) fn has_passed(&self, read_at: Instant) -> bool {
        self.reached >= Some(read_at)
    }

    /// Measures the point again. The outcome has a note if it is old.
    pub(crate) async fn advance(&mut self, mirror: &Mirror<'_>) -> Result<Outcome> {
        let measurement = Measurement::take(mirror, Needs::Outcomes, &mut self.listing).await?;
        self.reached = self.reached.max(measurement.point());

        let since = self.reached.unwrap_or(*self.first_measured.get_or_insert(measurement.started));
        let note = (measurement.started > since + REPORTED_AGE).then(|| {
            format!(
                "the group offsets and job states of all topics are held back, so a failover would repeat all work of \
                 at least the last {} s, and retention keeps those jobs; they wait for: {}",
                (measurement.started - since).as_secs(),
                measurement.older_than(REPORTED_AGE)
            )
        });
        Ok(Outcome { problems: Vec::new(), notes: note.into_iter().collect() })
    }
}

/// Stores a point that has fallen behind, so that the plan of a failover knows it after a restart.
pub(crate) async fn store_if_old(
    Mirror { node, name, link, .. }: &Mirror<'_>,
    reached: Option<Instant>,
) -> Result<Outcome> {
    let Some(age) = reached.map(|reached| clock::now() - reached) else { return Ok(Outcome::default()) };
    let copied_ms = if age < STORED_AGE { 0 } else { node.service.env.now_ms().saturating_sub(millis(age)) };
    let stored_ms = node.metadata().mirrors.links.get(*name).map_or(0, |link| link.copied_ms);
    if copied_ms.abs_diff(stored_ms) >= millis(STORED_AGE) && node.can_rejoin() {
        node.edit(name, MirrorEdit::Copied(copied_ms, link.since)).await?;
    }
    Ok(Outcome::default())
}
