//! Copies the committed offsets and the configs of the source's consumer groups.
//!
//! **Invariants**
//! - A copied offset is not beyond the end of the log here, so a group never skips a record that arrives later.
//! - An offset is written only once the mirror's [recovery point](crate::recovery_point) has passed it. Until then, a
//!   group has at least the log start, since it might begin at the end otherwise. A rewind does not wait.
//! - An offset that a group has committed here stays, unless the group also commits at a Highwater source.

use super::{Mirror, own_offsets};
use crate::{
    Node,
    error::{Error, Result, list},
    recovery_point::RecoveryPoint,
    source::{Group, GroupOffset, Groups, Selection},
    status::Outcome,
};
use futures_util::{StreamExt as _, stream};
use highwater_broker::{
    controller::machine::Metadata,
    peer::watermarks::{OffsetRange, fetch_offset_ranges},
};
use highwater_client::{AdminError, GroupCoordinator, StateCopier};
use highwater_protocol::{
    api::{CommitOffset, GroupConfig, GroupState, Message, MirrorOffsets, OffsetCopyMode},
    clock, copy, limits,
    types::{GroupName, QueueProtocol, TopicId, TopicName, TopicPartition, encode},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// Interval at which unchanged offsets are copied again, since their group may have been deleted here.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
pub(crate) const CONCURRENT_GROUPS_MAX: usize = 16;
/// The most offsets in one request. Each may have metadata.
const OFFSETS_PER_REQUEST_MAX: usize = 200;
/// The most readings that wait for the recovery point.
const WAITING_MAX: usize = 4;

/// The source's offsets that differ from the copied ones.
struct Reading {
    read_at: Instant,
    /// The version of the metadata before they were read.
    version: u64,
    /// Each group's offsets, and their checksum.
    groups: Vec<(GroupName, Vec<CommitOffset>, u32)>,
}

#[derive(Default)]
pub(crate) struct Copier {
    /// A checksum of the offsets of each group that have been copied.
    copied: BTreeMap<GroupName, u32>,
    /// A checksum of the start position and the config of each group, and why the group has not taken them.
    configs: BTreeMap<GroupName, (u32, Option<String>)>,
    /// The groups whose configs this copier has written.
    configured: BTreeSet<GroupName>,
    /// The configs that the source had at their last copy, unless they were the default.
    customized: BTreeMap<GroupName, GroupConfig>,
    /// The groups that have offsets of their own here.
    kept: BTreeSet<GroupName>,
    /// A checksum of the lower bounds that each group has got.
    bounded: BTreeMap<GroupName, u32>,
    /// The last changed offsets of each group, in the order of their partitions. No copy is higher.
    latest: BTreeMap<GroupName, Vec<(TopicPartition, u64)>>,
    refresh_at: Option<Instant>,
    /// Oldest first.
    waiting: VecDeque<Reading>,
    point: RecoveryPoint,
}

/// Copies the offsets in these topics, or in all, whose records have all been copied. The source's transactions must have
/// ended.
pub(super) async fn copy_final(mirror: &Mirror<'_>, topics: &[TopicName]) -> Result<Outcome> {
    let mut copier = Copier::default();
    let (reading, outcome) = copier.read(mirror, selection(mirror, topics), true).await?;
    copier.write(mirror, reading).await?;
    outcome.map(|outcome| copier.with_note(mirror, outcome))
}

impl Copier {
    /// Writes the offsets that the recovery point has passed, and reads those that have changed.
    pub(crate) async fn copy(&mut self, mirror: &Mirror<'_>) -> Result<Outcome> {
        let written = self.write_passed(mirror).await;
        let written = self.write_lower_bounds(mirror).await.and(written);
        let (reading, outcome) = self.read(mirror, selection(mirror, &[]), false).await?;
        let written = self.write_rewinds(mirror, &reading).await.and(written);
        if !reading.groups.is_empty() && self.waiting.back().is_none_or(|last| last.groups != reading.groups) {
            self.waiting.truncate(WAITING_MAX - 1);
            self.waiting.push_back(reading);
        }
        written.and(outcome).map(|outcome| self.with_note(mirror, outcome))
    }

    async fn write_passed(&mut self, mirror: &Mirror<'_>) -> Result<()> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        self.point.advance(mirror).await?;
        let passed = self.waiting.partition_point(|reading| self.point.has_passed(reading.read_at));
        let newest = self.waiting.drain(..passed).next_back();
        match newest {
            Some(reading) => self.write(mirror, reading).await,
            None => Ok(()),
        }
    }

    /// Lowers the copies of the groups that the source has rewound, or may have before this copier started.
    async fn write_rewinds(&mut self, mirror: &Mirror<'_>, reading: &Reading) -> Result<()> {
        let positions = |offsets: &[CommitOffset]| {
            Vec::from_iter(offsets.iter().map(|commit| (partition_of(commit), commit.offset)))
        };
        let mut rewound = BTreeMap::new();
        for (group, offsets, _) in reading.groups.iter().filter(|_| mirror.node.can_rejoin()) {
            let is_lower = |latest: &[(TopicPartition, u64)], commit: &CommitOffset| {
                let index = latest.binary_search_by_key(&partition_of(commit), |(partition, _)| *partition);
                index.is_ok_and(|index| commit.offset < latest[index].1)
            };
            match self.latest.get_mut(group) {
                Some(latest) if !offsets.iter().any(|commit| is_lower(latest, commit)) => *latest = positions(offsets),
                _ => drop(rewound.insert(group, offsets)),
            }
        }
        self.copied.retain(|group, _| !rewound.contains_key(group));
        self.waiting.iter_mut().for_each(|older| older.groups.retain(|(group, ..)| !rewound.contains_key(group)));

        let write = async |(group, offsets): (&GroupName, &Vec<CommitOffset>)| {
            let (version, mode) = (reading.version, OffsetCopyMode::UpperBound);
            let request =
                MirrorOffsets { group: group.clone(), version, takes_over: false, offsets: offsets.clone(), mode };
            send(mirror.node, request).await.map(|_| (group.clone(), positions(offsets)))
        };
        let results: Vec<_> = stream::iter(rewound).map(write).buffer_unordered(CONCURRENT_GROUPS_MAX).collect().await;
        results.into_iter().try_for_each(|result| result.map(|(group, latest)| drop(self.latest.insert(group, latest))))
    }

    /// Keeps the groups whose offsets wait from having none, or one that retention has passed.
    async fn write_lower_bounds(&mut self, mirror: &Mirror<'_>) -> Result<()> {
        let Some(newest) = self.waiting.back() else { return Ok(()) };
        let ranges = offset_ranges(mirror.node, newest.groups.iter().flat_map(|(_, offsets, _)| offsets)).await;
        let to_bound = |at_source: &CommitOffset| {
            at_log_start(at_source, &ranges)
                .map(|start| CommitOffset { offset: start.offset.min(at_source.offset), ..start })
        };
        let new = newest.groups.iter().filter_map(|(group, offsets, _)| {
            let bounds: Vec<_> = offsets.iter().filter_map(to_bound).collect();
            let checksum = crc32c::crc32c(&encode(&bounds));
            (self.bounded.get(group) != Some(&checksum)).then(|| (group.clone(), bounds, checksum))
        });

        // A former primary's own offsets are better bounds. With version 0, `Keep` replaces nothing.
        let (mode, takes_over) = match mirror.node.can_rejoin() {
            true => (OffsetCopyMode::LowerBound, was_primary(mirror) || mirror.source.as_highwater().is_none()),
            false => (OffsetCopyMode::Keep, false),
        };
        let write = async |(group, offsets, checksum): (GroupName, Vec<CommitOffset>, u32)| {
            let request = MirrorOffsets { group: group.clone(), version: 0, takes_over, offsets, mode };
            send(mirror.node, request).await.map(|_| (group, checksum))
        };
        let results: Vec<_> = stream::iter(new).map(write).buffer_unordered(CONCURRENT_GROUPS_MAX).collect().await;
        self.bounded.extend(results.iter().flatten().cloned());
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Copies the configs, and returns the changed offsets. The outcome is an error if those of some group are missing.
    async fn read(
        &mut self,
        mirror: &Mirror<'_>,
        mut selection: Selection,
        is_final: bool,
    ) -> Result<(Reading, Result<Outcome>)> {
        let metadata = mirror.node.metadata();
        selection.customized.extend(self.customized.keys().cloned());
        if was_primary(mirror) {
            selection.customized.extend(metadata.group_settings.by_group().keys().cloned());
        }

        let listed = mirror.source.groups(&selection, is_final).await?;
        let read_at = clock::now();
        if self.refresh_at.is_none_or(|time| clock::now() >= time) {
            self.refresh_at = Some(clock::now() + REFRESH_INTERVAL);
            self.copied.clear();
            self.configs.clear();
            self.bounded.clear();
        }

        // The offsets would create a group with another start position.
        let mut failures = self.copy_configs(mirror, &listed.groups, &selection).await;
        let mut outcome = Outcome { problems: Vec::new(), notes: notes(&listed) };
        outcome.notes.extend(summarize(self.configs.values().filter_map(|(_, note)| note.as_ref())));
        let groups = listed.groups.into_iter().filter(|group| !failures.contains_key(&group.state.name));
        let groups: BTreeMap<_, _> =
            groups.map(|group| (group.state.name.clone(), to_commits(mirror, &metadata, group))).collect();
        let error = listed.error.or(failures.pop_first().map(|(_, error)| error));
        self.copied.retain(|group, _| groups.contains_key(group));
        self.bounded.retain(|group, _| groups.contains_key(group));
        self.latest.retain(|group, _| groups.contains_key(group));
        self.kept.retain(|group| groups.contains_key(group));

        let mut changed = Vec::new();
        for (group, offsets) in groups {
            let checksum = crc32c::crc32c(&encode(&offsets));
            if !offsets.is_empty() && self.copied.get(&group) != Some(&checksum) {
                changed.push((group, offsets, checksum));
            }
        }
        Ok((Reading { read_at, version: metadata.version, groups: changed }, error.map_or(Ok(outcome), Err)))
    }

    async fn write(&mut self, mirror: &Mirror<'_>, Reading { version, groups, .. }: Reading) -> Result<()> {
        let ranges = offset_ranges(mirror.node, groups.iter().flat_map(|(_, offsets, _)| offsets)).await;

        let metadata = mirror.node.metadata();
        let write = async |(group, mut offsets, checksum): (GroupName, Vec<CommitOffset>, u32)| {
            // A topic may have been deleted or set aside since the offsets were read.
            offsets.retain(|offset| metadata.mirrors.topics.get(&offset.topic).is_some_and(|it| it.detached.is_none()));
            let count = offsets.len();
            offsets.retain_mut(|offset| {
                let range = ranges.get(&partition_of(offset));
                range.map(|range| offset.offset = offset.offset.min(range.high_watermark)).is_some()
            });
            let has_leaders =
                if offsets.len() == count { Ok(()) } else { Err(Error::local("a partition has no leader")) };
            (has_leaders.and(write(mirror, &metadata, version, &group, offsets).await), group, checksum)
        };

        let mut result = Ok(());
        let mut results = stream::iter(groups).map(write).buffer_unordered(CONCURRENT_GROUPS_MAX);
        while let Some((written, group, checksum)) = results.next().await {
            match written {
                Ok(true) => drop(self.kept.remove(&group)),
                Ok(false) => drop(self.kept.insert(group.clone())),
                Err(error) => {
                    result = Err(error);
                    continue;
                }
            }
            self.copied.insert(group, checksum);
        }
        result
    }

    /// Adds a note on the groups that have offsets of their own.
    fn with_note(&self, mirror: &Mirror<'_>, mut outcome: Outcome) -> Outcome {
        let fate = match own_offsets::restores_offsets(mirror.node, mirror.link) {
            true => "a promotion gives them the source's offsets again",
            false => "they keep their own offsets",
        };
        let note =
            || format!("in the partitions for which these groups have committed here, {fate}: {}", list(&self.kept));
        outcome.notes.extend((!self.kept.is_empty()).then(note));
        outcome
    }

    /// Copies the changed configs of all groups but those that read only other topics. Returns the failures.
    async fn copy_configs(
        &mut self,
        mirror: &Mirror<'_>,
        groups: &[Group],
        selection: &Selection,
    ) -> BTreeMap<GroupName, Error> {
        let listed = BTreeSet::from_iter(groups.iter().map(|group| &group.state.name));
        self.configured.retain(|name| listed.contains(name));
        let metadata = mirror.node.metadata();
        let was_primary = was_primary(mirror);
        let is_standby =
            was_primary || metadata.topics.values().all(|topic| metadata.mirrors.topics.contains_key(&topic.id));

        let mut known = std::mem::take(&mut self.configs);
        let mut changed = Vec::new();
        for Group { state, offsets, .. } in groups {
            let reads_mirror = !offsets.is_empty() || selection.queues.contains(&state.name);
            let is_selected = reads_mirror || state.offsets.is_empty();
            // A cluster with topics of its own may have prepared an unrelated group of the same name.
            let replaces = reads_mirror || is_standby || self.configured.contains(&state.name);
            let checksum = crc32c::crc32c(&encode(&(state.start, &state.config, reads_mirror)));
            match known.remove_entry(&state.name).filter(|(_, (copied, _))| *copied == checksum) {
                None if is_selected && (state.start.is_some() || state.config.is_some()) => {
                    let previous = was_primary.then(|| self.customized.get(&state.name).cloned().unwrap_or_default());
                    changed.push((state, replaces, previous, checksum));
                }
                unchanged => self.configs.extend(unchanged),
            }
        }

        let admin = mirror.node.client.admin();
        let copier = StateCopier(&admin, copy::Copier::Mirror);
        let import = async |(state, replaces, previous, checksum)| match previous {
            Some(previous) => (merge_config(copier, state, &previous).await, state, checksum),
            None => (copier.import_config(state, replaces).await, state, checksum),
        };
        let mut results = stream::iter(changed).map(import).buffer_unordered(CONCURRENT_GROUPS_MAX);
        let mut failures = BTreeMap::new();
        while let Some((result, GroupState { name, config, .. }, checksum)) = results.next().await {
            match result {
                Ok(note) => {
                    match config.as_ref().filter(|config| !config.kafka.is_empty() || !config.rocketmq.is_empty()) {
                        Some(config) => self.customized.insert(name.clone(), config.clone()),
                        None => self.customized.remove(name),
                    };
                    self.configured.extend(note.is_none().then(|| name.clone()));
                    self.configs.insert(name.clone(), (checksum, note));
                }
                Err(error) => drop(failures.insert(name.clone(), Error::local(format!("group {name}: {error}")))),
            }
        }
        failures
    }
}

fn partition_of(offset: &CommitOffset) -> TopicPartition {
    TopicPartition { topic: offset.topic, partition: offset.partition }
}

/// The offsets that the logs here have, as far as their leaders respond.
pub(super) type Ranges = BTreeMap<TopicPartition, OffsetRange>;

pub(super) async fn offset_ranges(node: &Node, offsets: impl IntoIterator<Item = &CommitOffset>) -> Ranges {
    let (service, partitions) = (&node.service, BTreeSet::from_iter(offsets.into_iter().map(partition_of)));
    fetch_offset_ranges(partitions, &service.partitions, &service.controller, &*service.peer_client).await
}

/// Returns the lowest offset that a group can have in the same partition.
pub(super) fn at_log_start(offset: &CommitOffset, ranges: &Ranges) -> Option<CommitOffset> {
    let (CommitOffset { topic, partition, .. }, range) = (offset, ranges.get(&partition_of(offset))?);
    Some(CommitOffset {
        topic: *topic,
        partition: *partition,
        offset: range.log_start,
        leader_epoch: 0,
        metadata: String::new(),
    })
}

fn was_primary(mirror: &Mirror<'_>) -> bool {
    mirror.node.metadata().mirrors.attached_to(mirror.name).any(|(_, linked)| linked.was_primary)
}

/// Imports a group into a former primary, and removes only the configs that the source had at the `previous` copy. It may
/// never have received the others, since releases before 0.1.4 export none. Returns a note if the clusters differ.
async fn merge_config(
    copier: StateCopier<'_>,
    group: &GroupState,
    previous: &GroupConfig,
) -> std::result::Result<Option<String>, AdminError> {
    let mut merged = group.clone();
    if let Some(config) = &mut merged.config {
        let own = copier.export_group(group.name.clone()).await?.config.unwrap_or_default();
        for (name, value) in own.kafka.into_iter().filter(|(name, _)| !previous.kafka.contains_key(name)) {
            config.kafka.entry(name).or_insert(value);
        }
        if config.rocketmq.is_empty() && previous.rocketmq.is_empty() {
            config.rocketmq = own.rocketmq;
        }
    }

    let kept =
        || format!("group {} keeps configs that the primary lacks; set them there, or remove them here", group.name);
    Ok(copier.import_config(&merged, true).await?.or_else(|| (merged != *group).then(kept)))
}

/// Selects the groups of these topics of a mirror, or of all.
pub(crate) fn selection(mirror: &Mirror<'_>, topics: &[TopicName]) -> Selection {
    let metadata = mirror.node.metadata();
    let mut selection = Selection::default();
    for (id, linked) in metadata.mirrors.attached_to(mirror.name) {
        let Some((name, topic)) = metadata.name_of(id).zip(metadata.topic(id)) else { continue };
        if !topics.is_empty() && !topics.contains(name) {
            continue;
        }

        let queues = topic.settings.queue_configs().filter(|(group, queue)| {
            matches!(queue.protocol(name, group), QueueProtocol::Kafka | QueueProtocol::RocketMq)
                && !queue.is_schedule()
                && metadata.mirrors.follows_queue(id, group)
        });
        selection.queues.extend(queues.map(|(group, _)| group.clone()));
        selection.topics.insert(linked.source_id, name.clone());
    }
    selection
}

/// Describes what the source's groups have, and their copies lack.
pub(crate) fn notes(Groups { share_groups, notes, .. }: &Groups) -> Vec<String> {
    let shared = || format!("the progress of share groups is not copied: {}", list(share_groups));
    (!share_groups.is_empty()).then(shared).into_iter().chain(summarize(notes.iter())).collect()
}

fn summarize<'a>(notes: impl Iterator<Item = &'a String>) -> Option<String> {
    Some(list(notes)).filter(|text| !text.is_empty())
}

/// Returns a group's offsets in the mirror's topics. The source's leader epochs mean nothing here, and are left out.
fn to_commits(mirror: &Mirror<'_>, metadata: &Metadata, group: Group) -> Vec<CommitOffset> {
    let to_commit = |GroupOffset { topic, partition, offset, metadata: mut text }| {
        let topic = metadata.topics.get(&topic.parse::<highwater_protocol::types::TopicName>().ok()?)?;
        metadata
            .mirrors
            .topics
            .get(&topic.id)
            .filter(|linked| linked.link == mirror.name && linked.detached.is_none())?;
        if text.len() > limits::COMMIT_METADATA_BYTES_MAX as usize {
            text = String::new();
        }
        let commit = CommitOffset { topic: topic.id, partition, offset, leader_epoch: 0, metadata: text };
        ((partition as usize) < topic.partitions.len()).then_some(commit)
    };
    let mut commits: Vec<_> = group.offsets.into_iter().filter_map(to_commit).collect();
    commits.sort_unstable_by_key(|commit| (commit.topic, commit.partition));
    commits
}

/// Returns whether the group has taken all of the offsets.
async fn write(
    mirror: &Mirror<'_>,
    metadata: &Metadata,
    version: u64,
    group: &GroupName,
    offsets: Vec<CommitOffset>,
) -> Result<bool> {
    let was_primary = |topic: TopicId| metadata.mirrors.topics.get(&topic).is_some_and(|linked| linked.was_primary);
    let follows = mirror.source.as_highwater().is_some() && mirror.node.can_rejoin();
    let mode = if follows { OffsetCopyMode::Follow } else { OffsetCopyMode::Keep };

    let mut has_taken_all = true;
    for offsets in offsets.chunk_by(|a, b| was_primary(a.topic) == was_primary(b.topic)) {
        let takes_over = was_primary(offsets[0].topic);
        let request = MirrorOffsets { group: group.clone(), version, takes_over, offsets: offsets.to_vec(), mode };
        has_taken_all &= send(mirror.node, request).await?.is_empty();
    }
    Ok(has_taken_all)
}

/// Sends any number of offsets to their group's coordinator. Returns those in whose place the group keeps its own.
pub(super) async fn send(node: &Node, mut request: MirrorOffsets) -> Result<Vec<CommitOffset>> {
    let mut kept = Vec::new();
    for offsets in std::mem::take(&mut request.offsets).chunks(OFFSETS_PER_REQUEST_MAX) {
        kept.extend(send_part(node, MirrorOffsets { offsets: offsets.to_vec(), ..request.clone() }).await?);
    }
    Ok(kept)
}

/// Leaves out the topics that are deleted meanwhile, for which the request would be repeated until its timeout.
async fn send_part(node: &Node, mut part: MirrorOffsets) -> Result<Vec<CommitOffset>> {
    let coordinator = GroupCoordinator::new(node.client.admin(), part.group.clone());
    let controller = &node.service.controller;
    let exists = |offset: &CommitOffset| controller.with_metadata(|metadata| metadata.topic(offset.topic).is_some());
    let mut version = controller.watch_metadata_version();

    let response = loop {
        part.offsets.retain(exists);
        if part.offsets.is_empty() {
            return Ok(Vec::new());
        }
        let deleted = async { version.wait_for(|_| !part.offsets.iter().all(exists)).await.is_ok() };
        tokio::select! {
            biased;
            response = coordinator.request(part.clone().into()) => break response,
            true = deleted => {}
        }
    };
    match response.map_err(|error| Error::local(format!("group {}: {error}", part.group)))? {
        Message::Committed(committed) => {
            Ok(committed.errors.iter().filter_map(|(index, _)| part.offsets.get(*index as usize)).cloned().collect())
        }
        _ => Ok(part.offsets),
    }
}
