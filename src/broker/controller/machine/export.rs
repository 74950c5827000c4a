//! The export of the metadata, for all copiers. `copy::parts` has a row for each field that is left out.

use super::{Metadata, Topic};
use highwater_protocol::types::{
    TopicName,
    state::{ClusterState, TopicState},
};

impl Metadata {
    /// Exports the cluster's state with the selected topics, but without the defaults of a node's config.
    pub(crate) fn export(&self, is_selected: impl Fn(&TopicName) -> bool, with_security: bool) -> ClusterState {
        let Self {
            topics,
            security,
            group_settings,
            mirrors,
            deleted: _,
            // The cluster's identity, its nodes and the placement of its replicas.
            version: _,
            cluster_id: _,
            archive: _,
            coordinators: _,
            nodes: _,
            groups: _,
            removed_nodes: _,
            recoveries: _,
            catch_up_rate: _,
            // Derived from `topics`.
            names: _,
        } = self;

        let topics = topics.iter().filter(|(name, _)| is_selected(name));
        ClusterState {
            topics: topics.map(|(name, topic)| self.export_topic(name, topic)).collect(),
            defaults: Default::default(),
            security: if with_security { security.export() } else { Vec::new() },
            security_mode: security.mode(),
            group_settings: group_settings.by_group().clone(),
            mirrors: mirrors.links.keys().cloned().collect(),
        }
    }

    fn export_topic(&self, name: &TopicName, topic: &Topic) -> TopicState {
        let Topic { id, replication_factor, settings, partitions, creator } = topic;
        TopicState {
            name: name.clone(),
            id: *id,
            partitions: u32::try_from(partitions.len()).unwrap_or(u32::MAX),
            replication_factor: *replication_factor,
            settings: settings.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            creator: creator.clone(),
            is_tiered: self.tiering_of(*id).is_some(),
        }
    }
}
