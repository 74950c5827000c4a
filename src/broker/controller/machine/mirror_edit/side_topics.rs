//! The changes that set aside a topic which differs from its source.
//!
//! **Invariants**
//! - The topic's name passes to its successor in the same command, so no client can take it.
//! - A side topic keeps all of its records until its successor has those that the two share.

use super::super::{
    ControllerMachine, CreateTopic, Detached, LinkedTopic, MAX_BATCH_BYTES, Rejection, Settings, SharedHistory, Topic,
};
use highwater_protocol::types::{
    NodeId, TopicId, TopicName,
    settings::{Setting, copy_source},
    tiering::TIERING_SETTINGS,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Replaces a topic by a successor with the same name and settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejoin {
    /// The topic, and the records that it shares with the source.
    #[serde(rename = "h")]
    pub history: SharedHistory,
    /// The topic's new name.
    #[serde(rename = "n")]
    pub side_name: TopicName,
    /// The successor's id.
    #[serde(rename = "i")]
    pub id: TopicId,
    /// The id of the topic that the successor mirrors.
    #[serde(rename = "s")]
    pub source_id: TopicId,
    /// The successor's number of partitions.
    #[serde(rename = "p")]
    pub partitions: u32,
    /// Nodes that should get no replicas of the successor.
    #[serde(rename = "a", default)]
    pub avoid: BTreeSet<NodeId>,
}

impl ControllerMachine {
    /// The renamed topic has no queues, so nothing is delivered from it, and it keeps its records until it is deleted.
    pub(super) fn set_aside(
        &mut self,
        link: &str,
        id: TopicId,
        new_name: TopicName,
        starts: Vec<u64>,
    ) -> Result<(), Rejection> {
        let Some((name, topic, _)) = self.attached_topic(link, id) else { return Ok(()) };
        if self.metadata.topics.contains_key(&new_name) {
            return Err(Rejection::TopicExists { name: new_name });
        }

        let mut settings = Settings::default();
        let kept = topic.settings.iter().filter(|(name, _)| {
            *name == MAX_BATCH_BYTES || TIERING_SETTINGS.contains(name) || copy_source(name).is_some()
        });
        let added =
            [Setting::RetentionMs(None), Setting::RetentionBytes(None), Setting::CopyOf(&name)].map(Setting::entry);
        for (name, value) in kept.chain(added.iter().map(|(name, value)| (name.as_str(), value.as_str()))) {
            settings.set(name, Some(value))?;
        }

        self.detach(link, id, Detached::SetAside(starts));
        let metadata = self.edit_metadata();
        metadata.topics.remove(&name);
        metadata.names.insert(id, new_name.clone());
        metadata.topics.insert(new_name, Topic { settings, ..topic });
        Ok(())
    }

    pub(super) fn rejoin(&mut self, link: &str, rejoin: Rejoin) -> Result<(), Rejection> {
        let Rejoin { history, side_name, id, source_id, partitions, avoid } = rejoin;
        let Some((name, topic, linked)) = self.attached_topic(link, history.side_topic) else { return Ok(()) };
        let settings = topic.settings.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let Topic { replication_factor, creator, .. } = topic;

        let before = self.metadata.clone();
        self.set_aside(link, history.side_topic, side_name, Vec::new())?;
        let create = CreateTopic { name, id, partitions, replication_factor, settings, avoid, creator };
        self.create_topic(create).inspect_err(|_| self.metadata = before)?;

        let linked = LinkedTopic { source_id, settings_checksum: 0, history: Some(history), ..linked };
        self.edit_metadata().mirrors.topics.insert(id, linked);
        Ok(())
    }

    pub(super) fn finish_rejoin(&mut self, id: TopicId, starts: Vec<u64>) {
        let Some(mut linked) = self.metadata.mirrors.topics.get(&id).cloned() else { return };
        let Some(SharedHistory { side_topic, ends: _ }) = linked.history.take() else { return };

        let topics = &mut self.edit_metadata().mirrors.topics;
        topics.insert(id, linked);
        if let Some(side) = topics.get_mut(&side_topic).filter(|side| side.detached.is_some()) {
            side.detached = Some(Detached::SetAside(starts));
        }
    }
}
