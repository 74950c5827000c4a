//! A coordinator's state as bytes: a version byte, then a MessagePack map. Keys are ordered, so equal states encode to
//! equal bytes.

use super::{CoordinatorMachine, Group, Roster, TopicFacts, state::Cursor};
use crate::{
    limits,
    types::{Generation, GroupName, TopicId},
};
use bytes::Bytes;
use highwater_raft::machine::Damaged;
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, collections::BTreeMap};

/// Version of the checkpoint's layout, stored as its first byte. A checkpoint of any other version is rejected.
pub const CHECKPOINT_VERSION: u8 = 2;

#[derive(Serialize, Deserialize)]
struct Stored<'a> {
    #[serde(rename = "g", default)]
    groups: Cow<'a, BTreeMap<GroupName, Group>>,
    #[serde(rename = "t", default)]
    topics: Cow<'a, BTreeMap<TopicId, TopicFacts>>,
    #[serde(rename = "v", default)]
    topics_version: u64,
    #[serde(rename = "a", default)]
    next_group: u64,
    #[serde(rename = "b", default)]
    next_member: u64,
    #[serde(rename = "c", default)]
    next_session: u64,
    #[serde(rename = "f", default)]
    generation_floor: Generation,
    /// The last stable generation of each group of Kafka's classic protocol. Omitted when empty, so that old and new
    /// releases write the same bytes during an upgrade.
    #[serde(rename = "r", default, skip_serializing_if = "BTreeMap::is_empty")]
    rosters: Cow<'a, BTreeMap<GroupName, Roster>>,
}

pub(super) fn write(machine: &CoordinatorMachine) -> Bytes {
    let stored = Stored {
        groups: Cow::Borrowed(&machine.groups),
        topics: Cow::Borrowed(&machine.topics),
        topics_version: machine.topics_version,
        next_group: machine.next_group,
        next_member: machine.next_member,
        next_session: machine.next_session,
        generation_floor: machine.generation_floor,
        rosters: Cow::Borrowed(&machine.rosters),
    };

    let mut out = vec![CHECKPOINT_VERSION];
    rmp_serde::encode::write_named(&mut out, &stored).expect("encoding plain values in memory cannot fail");
    out.into()
}

pub(super) fn read(bytes: &[u8]) -> Result<CoordinatorMachine, Damaged> {
    let damaged = |why: String| Damaged { what: "consumer group coordinator checkpoint", why };
    let (version, body) = bytes.split_first().ok_or_else(|| damaged("the checkpoint is empty".into()))?;
    if *version != CHECKPOINT_VERSION {
        return Err(damaged(format!(
            "unsupported format version {version} (this release reads {CHECKPOINT_VERSION}): \
             run the release that wrote it"
        )));
    }

    let stored: Stored<'_> = crate::types::decode(body).map_err(|e| damaged(e.to_string()))?;
    let topics = stored.topics.into_owned();
    let groups = stored.groups.into_owned();

    let generations = groups.values().map(|group| group.generation.0).chain([stored.generation_floor.0]);
    let counters = generations.chain([stored.next_group, stored.next_member, stored.next_session]);
    if counters.into_iter().any(|n| n >= limits::COUNTER_END) {
        return Err(damaged("a counter is out of range".into()));
    }
    if let Some(facts) = topics.values().find(|facts| facts.partitions > limits::PARTITIONS_PER_TOPIC_MAX) {
        return Err(damaged(format!("topic {} has too many partitions ({})", facts.name, facts.partitions)));
    }

    let metadata_bytes = groups.values().flat_map(|group| group.cursors.values()).map(Cursor::metadata_bytes).sum();
    let names: BTreeMap<_, _> = topics.iter().map(|(id, facts)| (facts.name.clone(), *id)).collect();
    if names.len() != topics.len() {
        return Err(damaged("two topics have the same name".into()));
    }

    for (name, group) in &groups {
        let consuming = group.target.values().chain(group.owners.values().map(|owner| &owner.member));
        if let Some(stranger) = consuming.into_iter().find(|member| !group.members.contains_key(*member)) {
            return Err(damaged(format!("consumer group {name} assigns a partition to unknown member {stranger}")));
        }
    }

    let Stored { topics_version, next_group, next_member, next_session, generation_floor, .. } = stored;
    Ok(CoordinatorMachine {
        groups,
        topics,
        names,
        topics_version,
        next_group,
        next_member,
        next_session,
        generation_floor,
        metadata_bytes,
        roster_bytes: stored.rosters.values().map(Roster::bytes).sum(),
        rosters: stored.rosters.into_owned(),
    })
}
