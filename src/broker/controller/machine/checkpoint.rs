//! Checkpoint format of the controller's state: a version byte, then an rmp-serde map. Maps are ordered, so equal
//! states give equal bytes.

use super::{ControllerMachine, Deletion, Metadata};
use crate::controller::placement::node_loads;
use bytes::Bytes;
use highwater_protocol::limits;
use highwater_raft::machine::Damaged;
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, collections::BTreeSet, sync::Arc};

/// Version of the checkpoint format; changes with its layout.
pub const CHECKPOINT_VERSION: u8 = 1;
/// Format version of a checkpoint that has a `feature_level`. Highwater's first release rejects this version; it would
/// ignore the field.
const VERSION_WITH_FEATURE_LEVEL: u8 = 2;

#[derive(Serialize, Deserialize)]
struct StoredState<'a> {
    #[serde(rename = "m")]
    metadata: Cow<'a, Metadata>,
    #[serde(rename = "g")]
    next_group: u64,
    #[serde(rename = "r")]
    next_replica: u64,
    #[serde(rename = "p")]
    next_producer_block: u64,
    /// The cluster's feature level, which says which commands and settings may be used. Absent at level 0, so that all
    /// releases write the same bytes during an upgrade.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    feature_level: Option<u32>,
}

pub(super) fn write(machine: &ControllerMachine) -> Bytes {
    let stored = StoredState {
        metadata: Cow::Borrowed(&machine.metadata),
        next_group: machine.next_group,
        next_replica: machine.next_replica,
        next_producer_block: machine.next_producer_block,
        feature_level: Some(machine.feature_level).filter(|level| *level > 0),
    };
    let mut out = vec![if machine.feature_level > 0 { VERSION_WITH_FEATURE_LEVEL } else { CHECKPOINT_VERSION }];
    rmp_serde::encode::write_named(&mut out, &stored).expect("encoding into a Vec cannot fail");
    out.into()
}

pub(super) fn read(bytes: &[u8]) -> Result<ControllerMachine, Damaged> {
    let damaged = |reason: String| Damaged { what: "controller checkpoint", why: reason };
    let (version, body) = bytes.split_first().ok_or_else(|| damaged("the checkpoint is empty".into()))?;
    if ![CHECKPOINT_VERSION, VERSION_WITH_FEATURE_LEVEL].contains(version) {
        return Err(damaged(format!(
            "unsupported format version {version} (this release reads up to {VERSION_WITH_FEATURE_LEVEL}): \
             run the release that wrote it"
        )));
    }

    let stored: StoredState<'_> = highwater_protocol::types::decode(body).map_err(|e| damaged(e.to_string()))?;
    let StoredState { metadata, next_group, next_replica, next_producer_block, feature_level } = stored;
    let feature_level = feature_level.unwrap_or(0);
    let mut metadata = metadata.into_owned();

    if [next_group, next_replica, next_producer_block, metadata.version].iter().any(|n| *n >= limits::COUNTER_END)
        || metadata.security.version() > metadata.version
        || (metadata.security.is_unused() && metadata.security != Default::default())
    {
        return Err(damaged("a counter is out of range".into()));
    }

    metadata.names = metadata.topics.iter().map(|(name, topic)| (topic.id, name.clone())).collect();
    for (_, deletion) in std::mem::take(&mut metadata.deleted.deletions) {
        metadata.deleted.insert(deletion);
    }

    let mut ids = BTreeSet::new();
    for (name, topic) in metadata.topics.iter().chain(metadata.deleted.iter().flat_map(Deletion::topics)) {
        if !ids.insert(topic.id) {
            return Err(damaged("two topics have the same id".into()));
        }
        if let Some(group) = topic.partitions.iter().find(|group| !metadata.groups.contains_key(*group)) {
            return Err(damaged(format!("topic {name} refers to unknown Raft group {group}")));
        }
    }

    let max_replica_id = metadata.groups.values().flat_map(|group| group.replicas.iter().map(|r| r.id.0)).max();
    if metadata.groups.keys().any(|group| group.0 >= next_group) || max_replica_id >= Some(next_replica) {
        return Err(damaged("a Raft group or replica id is in use but was never allocated".into()));
    }

    let loads = node_loads(&metadata);
    let metadata = Arc::new(metadata);
    Ok(ControllerMachine { metadata, loads, next_group, next_replica, next_producer_block, feature_level })
}
