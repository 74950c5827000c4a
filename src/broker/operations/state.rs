//! The export and the import of state, which backups, restores from a bucket, mirrors and topic files share.
//!
//! **Invariants**
//! - An import changes only what differs, so it can be repeated.
//! - A consumer group that reads a topic of this cluster's own keeps its config, and the import says so.

use super::COMMAND_TIMEOUT;
use crate::{
    Broker,
    consumer_group::machine::{KafkaOptions, SetStartPosition},
    controller::machine::Topic,
    security::auth::Resource,
};
use highwater_protocol::{
    api::{self, ClusterState, Code, Done, GroupConfig, GroupState, MirrorState, Refused},
    limits::STATE_COPIES_SINCE,
    types::{GroupName, Position, TopicName, kafka_group::parse_group_id, security::Operation, settings::Setting},
};
use std::collections::{BTreeMap, BTreeSet};

impl Broker {
    /// Returns the settings that topics inherit from this node's config.
    pub fn default_settings(&self) -> BTreeMap<String, String> {
        let retention = &self.config.retention;
        [Setting::RetentionMs(retention.ms.0), Setting::RetentionBytes(retention.bytes.0)].map(Setting::entry).into()
    }

    /// Exports the cluster's state with all its secrets. The caller's rights are not checked.
    pub fn export_for_bucket(&self) -> ClusterState {
        ClusterState { defaults: self.default_settings(), ..self.controller.metadata().export(|_| true, true) }
    }

    pub(super) async fn export_cluster(&self, request: api::ExportCluster) -> Result<api::ExportedCluster, Refused> {
        // A new cluster reaches its level only a moment after its start.
        self.controller.has_feature_level(STATE_COPIES_SINCE, COMMAND_TIMEOUT).await;
        let metadata = self.joined_metadata()?;
        let names = request.topics.map(BTreeSet::from_iter);
        let is_selected = |name: &TopicName| match &names {
            Some(names) => names.contains(name) && self.may_look_up_named(name.as_str()),
            None => self.may(Operation::Describe, name.into()),
        };

        let mut state = ClusterState { defaults: self.default_settings(), ..metadata.export(is_selected, false) };
        if !self.may(Operation::Describe, Resource::Cluster) {
            state.topics.iter_mut().for_each(|topic| topic.creator = None);
            state.mirrors.clear();
        }
        state.group_settings.retain(|group, _| self.may(Operation::Describe, group.into()));
        for (_, configs) in state.group_settings.iter_mut().filter(|(group, _)| !self.may_export_configs(group)) {
            configs.clear();
        }
        Ok(api::ExportedCluster { version: metadata.version, feature_level: self.controller.feature_level(), state })
    }

    /// The user of a mirror that copies the security state needs no further right.
    fn may_export_configs(&self, group: &GroupName) -> bool {
        self.may(Operation::DescribeConfigs, group.into()) || self.may(Operation::Alter, Resource::Cluster)
    }

    async fn group_state(&self, group: &GroupName) -> Result<GroupState, Refused> {
        let mut state = self.groups.export(group).await?;
        state.config.get_or_insert_default().kafka = self.settings_of_group(group).0;
        Ok(state)
    }

    pub(super) async fn export_group(&self, group: &GroupName) -> Result<GroupState, Refused> {
        let mut state = self.group_state(group).await?;
        state.offsets.retain(|offset| self.may(Operation::Describe, offset.topic.into()));
        if let Some(config) = state.config.as_mut().filter(|_| !self.may_export_configs(group)) {
            config.is_kafka_withheld = !std::mem::take(&mut config.kafka).is_empty();
        }
        Ok(state)
    }

    pub(super) async fn import_group(&self, request: api::ImportGroup) -> Result<Done, Refused> {
        let api::ImportGroup { group, start, config, replaces } = request;
        self.controller.ensure_feature_level(api::RESTORE_SINCE, COMMAND_TIMEOUT).await?;
        let current = self.group_state(&group).await?;
        let own = current.config.clone().unwrap_or_default();
        let mut config = config.unwrap_or_else(|| own.clone());
        if std::mem::take(&mut config.is_kafka_withheld) {
            config.kafka.clone_from(&own.kafka);
        }
        if start.is_none() {
            config.is_share_group = own.is_share_group;
        }

        let changes_start = current.start.is_some() && start.is_some() && start != current.start;
        let changes_type = current.start.is_some() && config.is_share_group != own.is_share_group;
        let overwrites = changes_start || changes_type || overwrites(&config, &own);
        if (overwrites && !replaces) || ((changes_start || config != own) && self.reads_own_topic(&current).await?) {
            let message = "the group has another start position or config here, and keeps it";
            return Err(Refused::new(Code::BadSetting, message));
        }

        if changes_type {
            self.groups.delete(api::DeleteGroup { group: group.clone() }).await?;
        }
        if let Some(start) = start.filter(|_| current.start.is_none() || changes_type) {
            self.create_group(group.clone(), start, &config).await?;
        }
        self.import_group_config(&group, config).await?;

        let Some(start) = start.filter(|_| changes_start) else { return Ok(Done {}) };
        if !self.controller.has_feature_level(STATE_COPIES_SINCE, COMMAND_TIMEOUT).await {
            return Err(Refused::new(Code::Unsupported, "it keeps its start position until the upgrade is finalized"));
        }
        self.groups.set_start_position(SetStartPosition { group, start }).await
    }

    /// Whether a group has offsets or a queue in a topic that is neither a mirror nor being restored.
    async fn reads_own_topic(&self, group: &GroupState) -> Result<bool, Refused> {
        self.sync_metadata().await?;
        let metadata = self.controller.metadata();
        let is_copy = |topic: &Topic| {
            let state = metadata.mirrors.state_of(topic.id);
            topic.settings.is_restoring()
                || state.is_some_and(|state| state.is_mirror() || state == MirrorState::SetAside)
        };
        let with_offsets = group.offsets.iter().filter_map(|offset| metadata.topic(offset.topic));
        let with_queue = metadata.topics.values().filter(|topic| topic.settings.find_queue(&group.name).is_some());
        Ok(!with_offsets.chain(with_queue).all(is_copy))
    }

    async fn create_group(&self, group: GroupName, start: Position, config: &GroupConfig) -> Result<(), Refused> {
        match config.is_share_group {
            _ if group.is_reserved() => Err(Refused::reserved("consumer group", group.as_str())),
            true => self.groups.ensure_empty_share_group(group).await,
            false => {
                self.groups.restore_offsets(api::RestoreOffsets { group, start, offsets: Vec::new() }).await.map(drop)
            }
        }
    }

    /// Each part of the config needs the same rights as its own request.
    async fn import_group_config(&self, group: &GroupName, config: GroupConfig) -> Result<(), Refused> {
        let own = self.group_state(group).await?.config.unwrap_or_default();
        let GroupConfig { kafka, kafka_id, retention_ms, rocketmq, is_share_group: _, is_kafka_withheld: _ } = config;

        let id =
            kafka_id.filter(|id| id.len() <= i16::MAX as usize && parse_group_id(id).is_ok_and(|name| name == *group));
        if id != own.kafka_id || retention_ms != own.retention_ms {
            self.groups.set_kafka_options(group.clone(), KafkaOptions { id, retention_ms }).await?;
        }
        if rocketmq != own.rocketmq {
            self.check(Operation::AlterConfigs, group.into())?;
            self.configure_group(api::ConfigureGroup { group: group.clone(), settings: rocketmq }).await?;
        }
        if kafka != own.kafka {
            let removed = own.kafka.into_keys().map(|name| (name, None));
            let changes = removed.chain(kafka.into_iter().map(|(name, value)| (name, Some(value))));
            self.alter_group_settings(group.clone(), changes.collect(), false).await?;
        }
        Ok(())
    }
}

/// Whether a config differs from a group's own in a part that the group has set.
fn overwrites(config: &GroupConfig, own: &GroupConfig) -> bool {
    (!own.kafka.is_empty() && own.kafka != config.kafka)
        || (!own.rocketmq.is_empty() && own.rocketmq != config.rocketmq)
        || own.retention_ms > config.retention_ms
}
