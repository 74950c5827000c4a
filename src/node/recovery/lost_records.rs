//! The part of a repair that gives up damaged entries of which no reachable replica has an intact copy.
//!
//! One replica replaces them by placeholders, and the others [fetch those](super::segment_repair) like any entry.
//!
//! | the replica | placeholder | effect on the state machine |
//! |---|---|---|
//! | has a checkpoint after the entries | [`Entry::LOST_PAYLOAD`] | None. A replica that replays the log continues from such a checkpoint. |
//! | cannot open without them | a proposal with [`substitutes`] | The entries are skipped, on every replica alike. |

use super::{
    substitutes::{self, BucketUse, Substitute, Substitutes},
    survey::{NodeReport, ReplicaReport},
};
use crate::startup::Startup;
use bytes::Bytes;
use highwater_broker::{
    compaction::RoundError,
    controller::{
        CONTROLLER_GROUP,
        machine::{GroupPurpose, Metadata, ReplicaState},
    },
    partition::machine::{MirrorRole, RecordsLost},
};
use highwater_protocol::{api::LostRecords, construct, limits::ARCHIVE_REPAIR_SINCE, types::NodeId};
use highwater_raft::{
    GroupId,
    group::RaftHost,
    log::{self, Applied, Damage, Entry, Stamp},
    machine::{self, Command},
};
use serde::{Deserialize, Serialize};
use std::{io, ops::Range};

/// The kind of a log entry that holds a proposal.
const PROPOSAL_KIND: u8 = 1;
const MIRROR_NOTE: &str =
    "a mirror does not fill the gap; if the source has the records, delete the topic to copy it again";

/// Damaged entries of a replica, as a survey reports them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DamageReport {
    #[serde(rename = "e")]
    pub(super) entries: (u64, u64),
    /// The ranges of offsets whose records the entries hold.
    #[serde(rename = "o", default)]
    pub(super) offsets: Vec<(u64, u64)>,
    /// The offset at which the entries begin, if the number of their records is unknown.
    #[serde(rename = "u", default)]
    pub(super) uncounted_from: Option<u64>,
    /// The first offset of each transaction whose outcome is lost with the entries.
    #[serde(rename = "a", default)]
    pub(super) aborted_from: Vec<u64>,
    #[serde(rename = "n", default)]
    pub(super) notes: Vec<String>,
}

/// Returns the damaged entries of each group in `groups` that none of its reachable replicas can supply.
pub(super) fn plan(
    metadata: &Metadata,
    reports: &[NodeReport],
    groups: impl Iterator<Item = GroupId>,
) -> Vec<LostRecords> {
    let mut planned = Vec::new();
    for (group, placement) in groups.filter_map(|group| Some((group, metadata.groups.get(&group)?))) {
        let replicas = reports.iter().filter_map(|report| Some((report.node, report.replica_of(group)?)));
        let mut replicas: Vec<_> = replicas.filter(|(_, replica)| replica.intact && !replica.needs_restart).collect();
        // An open replica still has the effect of the entries on its state.
        replicas.sort_by_key(|(_, replica)| !replica.is_open);
        let (topic, partition) = match placement.purpose {
            GroupPurpose::Partition(it) => (metadata.label_of(it.topic), it.partition),
            // Its later entries depend on the ids that each one has assigned.
            _ if group == CONTROLLER_GROUP => continue,
            _ => (None, 0),
        };

        let is_mirror = is_mirror(metadata, placement.purpose);
        let first = planned.len();
        for (node, damage) in
            replicas.iter().flat_map(|(node, replica)| replica.damage.iter().map(move |it| (*node, it)))
        {
            let entries = damage.entries.0..damage.entries.1;
            let overlaps = |other: &LostRecords| other.entries.0 < entries.end && entries.start < other.entries.1;
            if planned[first..].iter().any(overlaps)
                || !replicas.iter().all(|(_, replica)| lacks(replica, entries.clone()))
            {
                continue;
            }
            let mut unreachable = placement.nodes();
            unreachable.retain(|node| reports.iter().all(|report| report.node != *node));
            planned.push(construct!(LostRecords {
                group: group.0,
                topic: topic.clone(),
                partition,
                node,
                entries: damage.entries,
                offsets: damage.offsets.clone(),
                uncounted_from: damage.uncounted_from,
                aborted_from: damage.aborted_from.clone(),
                notes: damage.notes.iter().cloned().chain(is_mirror.then(|| MIRROR_NOTE.into())).collect(),
                unreachable,
            }));
        }
    }
    planned
}

/// Whether a replica has an intact copy of none of the entries.
fn lacks(replica: &ReplicaReport, entries: Range<u64>) -> bool {
    let end = entries.end.min(replica.last.map_or(0, |(_, last)| last + 1));
    covers(replica.damage.iter().map(|damage| damage.entries), entries.start.max(replica.first_index)..end)
}

/// Whether ascending `ranges` together contain all of `entries`.
fn covers(ranges: impl Iterator<Item = (u64, u64)>, entries: Range<u64>) -> bool {
    ranges.fold(entries.start, |next, (first, end)| if first <= next { next.max(end) } else { next }) >= entries.end
}

/// Returns the ranges of each node and Raft group in a plan.
pub(super) fn by_replica(planned: &[LostRecords]) -> impl Iterator<Item = (NodeId, GroupId, Vec<(u64, u64)>)> {
    let replicas = planned.chunk_by(|a, b| (a.node, a.group) == (b.node, b.group));
    replicas.map(|lost| (lost[0].node, GroupId(lost[0].group), lost.iter().map(|it| it.entries).collect()))
}

/// Replaces this node's damaged entries within the ascending `ranges` by placeholders.
pub(super) async fn drop_entries(node: &Startup, group: GroupId, ranges: &[(u64, u64)]) -> io::Result<()> {
    let log = node.directory.group(group).ok_or_else(|| io::Error::other("the replica has been removed"))?;
    super::set_aside::keep_damage(node, &log, ranges).await;
    let is_open = node.manager.is_hosted(group);
    if is_open {
        rebuild_chunks(node, group, ranges).await?;
        log.roll().await;
    }
    let substitutes = verified_substitutes(node, &log).await?;
    if !substitutes.iter().all(|substitute| covers(ranges.iter().copied(), substitute.entries.clone())) {
        return Err(io::Error::other("other damaged entries have yet to be replaced from a peer"));
    }

    let is_planned =
        |damage: &Damage| !damage.entries.is_empty() && covers(ranges.iter().copied(), damage.entries.clone());
    #[cfg(feature = "archive")]
    if can_use_bucket(node) {
        let mut lost: Vec<_> =
            log.damage().into_iter().filter(is_planned).filter_map(|damage| damage.offsets).collect();
        lost.extend(substitutes.iter().filter(|it| it.copy.is_none()).map(|it| it.offsets.clone()));
        super::bucket::keep_records(node, group, &lost).await?;
    }

    let mut placeholders = Vec::new();
    for mut damage in log.damage().into_iter().filter(is_planned) {
        let has_checkpoint = log.newest_checkpoint().await?.is_some_and(|it| it.last.index + 1 >= damage.entries.end);
        if is_open && !has_checkpoint {
            return Err(io::Error::other("no checkpoint could be written after the entries"));
        }
        tracing::warn!(raft_group = %node.manager.name_of(group), entries = ?damage.entries, offsets = ?damage.offsets, "dropping lost entries, as confirmed by an operator");
        if damage.entries.start == 0 && !has_checkpoint {
            placeholders.push(first_entry(node, &log));
            damage.entries.start = 1;
        }
        let substitute = substitutes.iter().find(|substitute| substitute.entries.end == damage.entries.end);
        let notice = Vec::from_iter(is_partition(node, group).then(|| loss_notice(&log, &damage)));
        placeholders.extend(placeholders_for(&damage, |index| {
            let entry = match substitute {
                Some(substitute) => substitute.entry(&log, index),
                None => replacing_entry(&log, index, 0, if index + 1 == damage.entries.end { &notice } else { &[] }),
            };
            if has_checkpoint {
                Entry { payload: Bytes::from_static(Entry::LOST_PAYLOAD).into(), ..entry }
            } else {
                entry
            }
        }));
    }

    log.repair(placeholders).await?;
    highwater_raft::observe::reached("lost entries dropped");
    node.manager.request_reconcile();
    Ok(())
}

/// Has compaction write the chunks in these entries again, as far as the log still has their input.
async fn rebuild_chunks(node: &Startup, group: GroupId, ranges: &[(u64, u64)]) -> io::Result<()> {
    let Some(handle) = node.manager.hosted_replica(group).and_then(|hosted| hosted.handle) else { return Ok(()) };
    for &(first, end) in ranges {
        let chunks = handle.inspect(move |machine| machine.offsets_in_chunks(first..end)).await;
        for offsets in chunks.map_err(io::Error::other)? {
            let rebuild = || Box::pin(handle.rebuild_chunk(offsets.clone(), &node.env));
            // A round of compaction may have been quicker with a chunk of its own.
            let result = match rebuild().await {
                Err(_) => rebuild().await,
                result => result,
            };
            match result {
                Ok(true) => tracing::info!(partition = %handle.name(), ?offsets, "compacted damaged records again"),
                Ok(false) | Err(RoundError::Interrupted) => {
                    tracing::warn!(partition = %handle.name(), ?offsets, "damaged records cannot be compacted again");
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    }
    Ok(())
}

fn is_partition(node: &Startup, group: GroupId) -> bool {
    matches!(node.controller.metadata().groups.get(&group).map(|it| it.purpose), Some(GroupPurpose::Partition(_)))
}

/// Returns the substitutes that a replica needs: none, unless it is a partition that cannot open.
pub(super) async fn substitutes_for(node: &Startup, log: &log::Group, bucket: BucketUse) -> io::Result<Substitutes> {
    let metadata = node.controller.metadata();
    let is_closed = log.has_damage_after_checkpoint() && !node.manager.is_hosted(log.id());
    let purpose = metadata.groups.get(&log.id()).map(|placement| placement.purpose).filter(|_| is_closed);
    let Some(purpose @ GroupPurpose::Partition(partition)) = purpose else { return Ok(Substitutes::default()) };

    // The bucket does not tell a schedule's rewritten records from new ones.
    let is_schedule = metadata.topic(partition.topic).is_some_and(|topic| topic.settings.has_schedule());
    let bucket = if bucket == BucketUse::Never || !can_use_bucket(node) {
        BucketUse::Never
    } else if is_schedule || metadata.tiering_of(partition.topic).is_none() {
        BucketUse::ObjectsOnly
    } else {
        bucket
    };
    Box::pin(substitutes::plan(node, log, is_mirror(&metadata, purpose), bucket)).await
}

fn is_mirror(metadata: &Metadata, purpose: GroupPurpose) -> bool {
    matches!(purpose, GroupPurpose::Partition(partition) if metadata.mirrors.role_of(partition.topic) == MirrorRole::Mirror)
}

fn can_use_bucket(node: &Startup) -> bool {
    cfg!(feature = "archive")
        && node.config.archive.url.is_some()
        && node.controller.feature_level() >= ARCHIVE_REPAIR_SINCE
}

async fn verified_substitutes(node: &Startup, log: &log::Group) -> io::Result<Vec<Substitute>> {
    let Substitutes { ranges, evicted } = substitutes_for(node, log, BucketUse::Required).await?;
    if evicted.is_empty() {
        return Ok(ranges);
    }
    #[cfg(feature = "archive")]
    if super::bucket::are_intact(node, log.id(), evicted).await? {
        return Ok(ranges);
    }
    tracing::error!(raft_group = log.name(), "the objects with the lost records are damaged too");
    Ok(substitutes_for(node, log, BucketUse::Never).await?.ranges)
}

/// Returns a replacement for the first entry of a log, which names the group's voters.
fn first_entry(node: &Startup, log: &log::Group) -> Applied {
    let metadata = node.controller.metadata();
    let replicas = metadata.groups.get(&log.id()).into_iter().flat_map(|placement| &placement.replicas);
    let voters = replicas.filter(|it| it.state == ReplicaState::Voter).map(|it| (it.id, it.node.into())).collect();
    let entry = RaftHost::membership_entry(log.terms().first().copied().unwrap_or_default(), voters);
    Applied { entry, stamp: Stamp { max_timestamp: -1, ..Stamp::default() } }
}

/// Returns a placeholder for each damaged entry. The first has the offsets of all.
fn placeholders_for(damage: &Damage, entry: impl Fn(u64) -> Entry) -> Vec<Applied> {
    let Range { start: mut offset, end: offset_end } = damage.offsets.clone().unwrap_or_default();
    let placeholder = |index| {
        let stamp = Stamp {
            index,
            offset: std::mem::replace(&mut offset, offset_end),
            offset_end,
            max_timestamp: -1,
            note: Bytes::new(),
        };
        Applied { entry: entry(index), stamp }
    };
    damage.entries.clone().map(placeholder).collect()
}

/// Returns a proposal in the place of a lost entry, after which the entries that followed it are accepted.
pub(super) fn replacing_entry(log: &log::Group, index: u64, stamp_ms: u64, commands: &[Command]) -> Entry {
    let term = log.term_of(index).or_else(|| Some(log.terms().first()?.term)).unwrap_or(0);
    Entry {
        index,
        term,
        kind: PROPOSAL_KIND,
        payload: machine::encode(term, machine::EnvelopeHeader::AFTER_LOSS, stamp_ms, commands),
    }
}

/// Returns the command that tells a mirror of the loss.
fn loss_notice(log: &log::Group, damage: &Damage) -> Command {
    let next_offset = damage.offsets.as_ref().map(|offsets| offsets.end);
    RecordsLost { last_index: log.last().map_or(0, |last| last.index), next_offset, is_archived: false }.command()
}
