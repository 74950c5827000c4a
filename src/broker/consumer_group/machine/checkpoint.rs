//! A coordinator's state as bytes: a version byte, then a MessagePack map. Keys are ordered, so equal states encode to
//! equal bytes.

use super::{
    CoordinatorMachine, Group, Roster, TopicInfo,
    state::PartitionProgress,
    transactions::{StoredTransactions, Transactions},
};
use bytes::Bytes;
use highwater_protocol::{
    limits,
    types::{Generation, GroupName, TopicId},
};
use highwater_raft::machine::Damaged;
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, collections::BTreeMap};

/// Version of the checkpoint's layout, stored as its first byte. A checkpoint of any other version is rejected.
pub const CHECKPOINT_VERSION: u8 = 2;

#[derive(Serialize, Deserialize)]
struct Checkpoint<'a> {
    #[serde(rename = "g", default)]
    groups: Cow<'a, BTreeMap<GroupName, Group>>,
    #[serde(rename = "t", default)]
    topics: Cow<'a, BTreeMap<TopicId, TopicInfo>>,
    #[serde(rename = "d", default, skip_serializing_if = "BTreeMap::is_empty")]
    retained_topics: Cow<'a, BTreeMap<TopicId, u32>>,
    #[serde(rename = "v", default)]
    topics_version: u64,
    #[serde(rename = "a", default)]
    last_group_id: u64,
    #[serde(rename = "b", default)]
    last_member_id: u64,
    #[serde(rename = "c", default)]
    last_session_id: u64,
    #[serde(rename = "f", default)]
    generation_floor: Generation,
    /// The last stable generation of each group of Kafka's classic protocol. Omitted when empty, so that old and new
    /// releases write the same bytes during an upgrade.
    #[serde(rename = "r", default, skip_serializing_if = "BTreeMap::is_empty")]
    rosters: Cow<'a, BTreeMap<GroupName, Roster>>,
    #[serde(rename = "x", default, skip_serializing_if = "StoredTransactions::is_empty")]
    transactions: StoredTransactions<'a>,
}

pub(super) fn write(machine: &CoordinatorMachine) -> Bytes {
    let checkpoint = Checkpoint {
        groups: Cow::Borrowed(&machine.groups),
        topics: Cow::Borrowed(&machine.topics),
        retained_topics: Cow::Borrowed(&machine.retained_topics),
        topics_version: machine.topics_version,
        last_group_id: machine.last_group_id,
        last_member_id: machine.last_member_id,
        last_session_id: machine.last_session_id,
        generation_floor: machine.generation_floor,
        rosters: Cow::Borrowed(&machine.rosters),
        transactions: machine.transactions.to_stored(),
    };

    let mut out = vec![CHECKPOINT_VERSION];
    rmp_serde::encode::write_named(&mut out, &checkpoint).expect("encoding plain values in memory cannot fail");
    out.into()
}

pub(super) fn read(bytes: &[u8]) -> Result<CoordinatorMachine, Damaged> {
    let damaged = |reason: String| Damaged { what: "consumer group coordinator checkpoint", why: reason };
    let (version, body) = bytes.split_first().ok_or_else(|| damaged("the checkpoint is empty".into()))?;
    if *version != CHECKPOINT_VERSION {
        return Err(damaged(format!(
            "unsupported format version {version} (this release reads {CHECKPOINT_VERSION}): \
             run the release that wrote it"
        )));
    }

    let checkpoint: Checkpoint<'_> = highwater_protocol::types::decode(body).map_err(|e| damaged(e.to_string()))?;
    let topics = checkpoint.topics.into_owned();
    let groups = checkpoint.groups.into_owned();

    let generations = groups.values().map(|group| group.generation.0).chain([checkpoint.generation_floor.0]);
    let counters = generations.chain([checkpoint.last_group_id, checkpoint.last_member_id, checkpoint.last_session_id]);
    if counters.into_iter().any(|n| n >= limits::COUNTER_END) {
        return Err(damaged("a counter is out of range".into()));
    }
    if let Some(info) = topics.values().find(|info| info.partitions > limits::PARTITIONS_PER_TOPIC_MAX) {
        return Err(damaged(format!("topic {} has too many partitions ({})", info.name, info.partitions)));
    }

    let metadata_bytes =
        groups.values().flat_map(|group| group.progress.values()).map(PartitionProgress::metadata_bytes).sum();
    let topic_ids: BTreeMap<_, _> = topics.iter().map(|(id, info)| (info.name.clone(), *id)).collect();
    if topic_ids.len() != topics.len() {
        return Err(damaged("two topics have the same name".into()));
    }

    for (name, group) in &groups {
        let assignees = group.target.values().chain(group.owners.values().map(|owner| &owner.member));
        if let Some(unknown_member) = assignees.into_iter().find(|member| !group.members.contains_key(*member)) {
            return Err(damaged(format!(
                "consumer group {name} assigns a partition to unknown member {unknown_member}"
            )));
        }
    }

    let Checkpoint { topics_version, last_group_id, last_member_id, last_session_id, generation_floor, .. } =
        checkpoint;
    Ok(CoordinatorMachine {
        groups,
        topics,
        topic_ids,
        retained_topics: checkpoint.retained_topics.into_owned(),
        topics_version,
        last_group_id,
        last_member_id,
        last_session_id,
        generation_floor,
        metadata_bytes,
        roster_bytes: checkpoint.rosters.values().map(Roster::size_bytes).sum(),
        rosters: checkpoint.rosters.into_owned(),
        transactions: Transactions::from_stored(checkpoint.transactions),
    })
}
