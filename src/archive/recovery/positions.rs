//! The positions of consumer groups and work queues, on their way into a node's manifests.
//!
//! A position says that work is done, and the work's results may be in any tiered topic, on any node.
//!
//! **Invariant:** a position is saved only once the bucket has every record that the cluster had written when it was read,
//! and the outcome of every transaction that was open. So a restore repeats work, and skips none. A rewind does not wait.

use crate::{Service, format::manifest::Key};
use highwater_broker::{
    controller::{CONTROLLER_GROUP, machine::Metadata},
    partition::Recency,
    peer::archive::find_unsaved,
};
use highwater_protocol::{
    api::GroupState,
    clock,
    types::{GroupName, TopicId, TopicPartition, decode, encode},
};
use highwater_raft::GroupId;
use std::{collections::BTreeMap, rc::Rc, time::Duration};
use tokio::time::Instant;

/// The most readings that wait for the bucket.
const WAITING_MAX: usize = 3;
/// The wait from which status says what holds the positions back: at least this many rounds, and this long.
const REPORTED_ROUNDS: u32 = 5;
const REPORTED_WAIT_MIN: Duration = Duration::from_secs(30);

/// The positions that one Raft group has.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Position {
    /// The term in which this node has read it.
    pub(super) term: u64,
    /// The body of its entry.
    pub(super) body: Rc<[u8]>,
    /// The first unsettled offset of each queue, by its id.
    pub(super) queue_starts: BTreeMap<u64, u64>,
}

/// The offset of each consumer group in each partition.
type Offsets<'a> = BTreeMap<(&'a GroupName, TopicId, u32), u64>;

fn index_offsets(groups: &[GroupState]) -> Offsets<'_> {
    let commits = groups.iter().flat_map(|group| group.offsets.iter().map(move |commit| (&group.name, commit)));
    commits.map(|(name, commit)| ((name, commit.topic, commit.partition), commit.offset)).collect()
}

impl Position {
    fn groups(&self) -> Vec<GroupState> {
        decode(&self.body).unwrap_or_default()
    }

    /// Returns a coordinator's groups with the partitions in which their offsets are not the saved ones. Each offset is an
    /// upper bound, which matters only if an earlier leader has saved them.
    pub(super) fn groups_ahead_of(&self, saved: Option<&Self>) -> Vec<GroupState> {
        if saved.is_some_and(|saved| saved.body == self.body) {
            return Vec::new();
        }
        let saved_groups = saved.map(Self::groups).unwrap_or_default();
        let saved_offsets = index_offsets(&saved_groups);

        let mut ahead = self.groups();
        for GroupState { name, offsets, .. } in &mut ahead {
            offsets
                .retain(|commit| saved_offsets.get(&(&*name, commit.topic, commit.partition)) != Some(&commit.offset));
            for commit in offsets {
                (commit.offset, commit.metadata) = (saved.map_or(commit.offset, |_| u64::MAX), String::new());
            }
        }
        ahead.retain(|group| !group.offsets.is_empty());
        ahead
    }

    /// Lowers a coordinator's offsets to the `newer` ones.
    fn rewind_to(&mut self, newer: &Offsets<'_>) {
        let (mut groups, mut has_changed) = (self.groups(), false);
        for GroupState { name, offsets, .. } in &mut groups {
            for commit in offsets {
                let lower =
                    newer.get(&(&*name, commit.topic, commit.partition)).filter(|offset| **offset < commit.offset);
                if let Some(offset) = lower {
                    (commit.offset, commit.metadata, has_changed) = (*offset, String::new(), true);
                }
            }
        }
        if has_changed {
            self.body = encode(&groups)[..].into();
        }
    }
}

/// The positions of the Raft groups that a node leads.
pub(super) type Reading = BTreeMap<Key, Position>;

#[derive(Clone)]
struct Waiting {
    reading: Reading,
    read_at: Instant,
    /// The Raft groups of which the bucket lacks something from before that time; `None` until the first check.
    unsaved: Option<Vec<GroupId>>,
}

#[derive(Clone, Default)]
pub(super) struct Positions {
    /// The newest positions whose results are saved.
    pub(super) passed: Reading,
    /// Oldest first.
    waiting: Vec<Waiting>,
    /// How recent the saved state of each Raft group is that this node leads, with the term.
    recency: BTreeMap<GroupId, (u64, Recency, Option<Instant>)>,
}

impl Positions {
    /// Returns what the next round begins with.
    pub(super) fn without_recency(&self) -> Self {
        Self { passed: self.passed.clone(), waiting: self.waiting.clone(), recency: BTreeMap::new() }
    }

    /// Records that a Raft group's log ended at `end` at the time `at`, and that the bucket has the records below
    /// `saved_end` with their outcomes, once this round's manifest is stored.
    pub(super) fn observe(
        &mut self,
        earlier: &Self,
        (group, term): (GroupId, u64),
        end: u64,
        at: Instant,
        saved_end: u64,
    ) {
        let known = earlier.recency.get(&group).filter(|(known_term, ..)| *known_term == term);
        let mut recency = known.map(|(_, recency, _)| recency.clone()).unwrap_or_default();
        recency.observe(end, at, saved_end);
        let as_of = recency.as_of(saved_end);
        self.recency.insert(group, (term, recency, as_of));
    }

    fn saved_times(&self) -> BTreeMap<GroupId, Instant> {
        self.recency.iter().filter_map(|(group, (.., as_of))| Some((*group, (*as_of)?))).collect()
    }

    /// Passes the positions whose results are saved, and adds those that this round has read.
    pub(super) async fn advance(&mut self, service: &Service, reading: Reading) {
        let read_at = clock::now();
        self.apply_rewinds(&reading);
        let own = self.saved_times();
        while let Some(oldest) = self.waiting.first_mut() {
            // A round after the reading, the metadata has every topic that can have its results.
            let mut groups = oldest.unsaved.take().unwrap_or_else(|| saved_groups(service));
            groups.retain(|group| own.get(group) < Some(&oldest.read_at) && is_saved_group(service, *group));

            let unsaved = find_unsaved(&service.controller, &*service.peer_client, groups, oldest.read_at).await;
            if !unsaved.is_empty() {
                oldest.unsaved = Some(unsaved);
                break;
            }
            self.passed = self.waiting.remove(0).reading;
        }

        self.passed.retain(|key, _| reading.contains_key(key));
        if reading != *self.waiting.last().map_or(&self.passed, |last| &last.reading) {
            self.waiting.truncate(WAITING_MAX - 1);
            self.waiting.push(Waiting { reading, read_at, unsaved: None });
        }
    }

    fn apply_rewinds(&mut self, reading: &Reading) {
        for (key, newest) in reading.iter().filter(|(key, _)| matches!(key, Key::Offsets(_))) {
            let waiting = self.waiting.iter_mut().map(|waiting| &mut waiting.reading);
            let older = waiting.chain([&mut self.passed]).filter_map(|older| older.get_mut(key));
            let older: Vec<_> = older.filter(|older| older.body != newest.body).collect();
            if !older.is_empty() {
                let groups = newest.groups();
                let offsets = index_offsets(&groups);
                older.into_iter().for_each(|older| older.rewind_to(&offsets));
            }
        }
    }

    /// Tells the other nodes and retention what the stored manifest has.
    pub(super) fn publish(&self, service: &Service) {
        service.partitions.set_saved_times(self.saved_times());
        for (key, position) in &self.passed {
            if let Some(handle) = key.partition().and_then(|partition| service.partitions.find(partition)) {
                handle.set_saved_queue_starts(&position.queue_starts);
            }
        }
    }

    /// Describes what has held the positions back for long.
    pub(super) fn problem(&self, service: &Service, interval: Duration) -> Option<String> {
        let is_old = |oldest: &&Waiting| oldest.read_at.elapsed() > REPORTED_WAIT_MIN.max(interval * REPORTED_ROUNDS);
        let oldest = self.waiting.first().filter(is_old)?;
        let metadata = service.metadata();
        let name = |group: &GroupId| match metadata.partition_of(*group) {
            Some(TopicPartition { topic, partition }) => Some(format!("{}/{partition}", metadata.name_of(topic)?)),
            None => Some("the list of topics".into()),
        };
        Some(format!(
            "a restore would repeat all work of at least the last {} s, and retention keeps those jobs of tiered topics, \
             because the positions of groups and queues wait until the bucket has the records and transaction outcomes of: {}",
            oldest.read_at.elapsed().as_secs(),
            super::restore::list(oldest.unsaved.iter().flatten().filter_map(name))?
        ))
    }
}

/// Returns the Raft groups whose state a restore needs for results: the tiered partitions, and the controller.
fn saved_groups(service: &Service) -> Vec<GroupId> {
    let metadata = service.metadata();
    let tiered = metadata.topics.values().filter(|topic| metadata.tiering_of(topic.id).is_some());
    tiered.flat_map(|topic| &topic.partitions).copied().chain([CONTROLLER_GROUP]).collect()
}

fn is_saved_group(service: &Service, group: GroupId) -> bool {
    let topic = |metadata: &Metadata| metadata.tiering_of(metadata.partition_of(group)?.topic);
    group == CONTROLLER_GROUP || service.controller.with_metadata(topic).is_some()
}
