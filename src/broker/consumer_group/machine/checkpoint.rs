//! A coordinator's state as bytes: a version byte, then a MessagePack map. Keys are ordered, so equal states encode to
//! equal bytes.

use super::{CoordinatorMachine, Roster, state::PartitionProgress};
use bytes::Bytes;
use highwater_protocol::{limits, types::decode};
use highwater_raft::machine::Damaged;

/// Version of the checkpoint's layout, stored as its first byte. A checkpoint of any other version is rejected.
pub const CHECKPOINT_VERSION: u8 = 2;

pub(super) fn write(machine: &CoordinatorMachine) -> Bytes {
    let mut out = vec![CHECKPOINT_VERSION];
    rmp_serde::encode::write_named(&mut out, machine).expect("encoding plain values in memory cannot fail");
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

    let mut machine: CoordinatorMachine = decode(body).map_err(|e| damaged(e.to_string()))?;
    let topics = &machine.topics;
    let groups = &machine.groups;

    let generations = groups.values().map(|group| group.generation.0).chain([machine.generation_floor.0]);
    let counters = generations.chain([machine.last_group_id, machine.last_member_id, machine.last_session_id]);
    if counters.into_iter().any(|n| n >= limits::COUNTER_END) {
        return Err(damaged("a counter is out of range".into()));
    }
    if let Some(info) = topics.values().find(|info| info.partitions > limits::PARTITIONS_PER_TOPIC_MAX) {
        return Err(damaged(format!("topic {} has too many partitions ({})", info.name, info.partitions)));
    }

    machine.roster_bytes = machine.rosters.values().map(Roster::size_bytes).sum();
    machine.metadata_bytes =
        groups.values().flat_map(|group| group.progress.values()).map(PartitionProgress::metadata_bytes).sum();
    machine.topic_ids = topics.iter().map(|(id, info)| (info.name.clone(), *id)).collect();
    if machine.topic_ids.len() != topics.len() {
        return Err(damaged("two topics have the same name".into()));
    }

    for (name, group) in groups {
        let assignees = group.target.values().chain(group.owners.values().map(|owner| &owner.member));
        if let Some(unknown_member) = assignees.into_iter().find(|member| !group.members.contains_key(*member)) {
            return Err(damaged(format!(
                "consumer group {name} assigns a partition to unknown member {unknown_member}"
            )));
        }
    }

    Ok(machine)
}
