//! The node's counters and its latest measurements, for the console.

use crate::{
    Broker,
    controller::machine::{Metadata, Topic},
};
use highwater_protocol::{
    api::{Activity, Coverage, InspectTopic, Refused, Statistics, TopicInspection, TopicReader, TopicSizes},
    construct,
    types::{
        security::Operation,
        setting_table::SettingDef,
        settings::{self, UNLIMITED},
        tiering,
    },
};

impl Broker {
    pub(super) fn read_statistics(&self) -> Statistics {
        let metrics = self.metrics();
        construct!(Statistics {
            produce_records: metrics.produce_records.get(),
            produce_bytes: metrics.produce_bytes.get(),
            fetch_bytes: metrics.fetch_bytes.get(),
            lag_records: metrics.group_lag_records.sum(),
            produce_latencies: metrics.produce_seconds.counts(),
            coverage: Some(self.coverage()),
            resources: metrics.activity.storage.load_full().map(|storage| storage.resources),
        })
    }

    pub(super) fn read_activity(&self) -> Activity {
        let latest = self.metrics.activity.latest_interval().map(|interval| interval.activity.clone());
        construct!(Activity { coverage: self.coverage(), ..latest.unwrap_or_default() })
    }

    fn coverage(&self) -> Coverage {
        let metadata = self.controller.metadata();
        let activity = &self.metrics.activity;
        construct!(Coverage {
            cluster_nodes: metadata.nodes.len() as u64,
            // The other Raft groups are the coordinators and the controller.
            cluster_partitions: metadata.topics.values().map(|topic| topic.partitions.len() as u64).sum(),
            cluster_coordinators: metadata.coordinators,
            led_partitions: activity.latest_interval().map_or(0, |interval| interval.led_partitions),
            lag_coordinators: activity.readers.load().coordinators.clone(),
        })
    }

    pub(super) fn read_topic_sizes(&self) -> TopicSizes {
        let storage = self.metrics.activity.storage.load_full();
        let sizes = storage.iter().flat_map(|storage| &storage.topic_bytes).map(|(topic, bytes)| (*topic, *bytes));
        let visible = sizes.filter(|(topic, _)| self.may(Operation::Describe, (*topic).into()));
        construct!(TopicSizes { topics: visible.collect() })
    }

    pub(super) fn inspect_topic(&self, InspectTopic { topic }: &InspectTopic) -> Result<TopicInspection, Refused> {
        let metadata = self.controller.metadata();
        let topic = super::topics::find_topic(&metadata, topic)?;

        let readers = self.metrics.activity.readers.load_full();
        let is_visible = |reader: &&TopicReader| self.may(Operation::Describe, (&reader.group).into());
        let readers = readers.by_topic.get(&topic.id).into_iter().flatten().filter(is_visible).cloned().collect();
        Ok(construct!(TopicInspection { settings: self.effective_settings(&metadata, topic), readers }))
    }

    /// Returns the value that applies to a topic, for each setting that has a default.
    fn effective_settings(&self, metadata: &Metadata, topic: &Topic) -> Vec<(String, String)> {
        let (own, retention) = (&topic.settings, &self.config.retention);
        let tiered = metadata.tiering_of(topic.id);

        let limit = |limit: Option<u64>| limit.map_or_else(|| UNLIMITED.to_owned(), |limit| limit.to_string());
        let value = |setting: &SettingDef| match setting.name {
            settings::RETENTION_MS => limit(own.retention_ms(retention.ms.0)),
            settings::RETENTION_BYTES => limit(own.retention_bytes(retention.bytes.0)),
            settings::DELETE_GRACE_MS => own.delete_grace_ms(self.config.topics.delete_grace_ms).to_string(),
            // A topic may inherit these.
            tiering::REMOTE_STORAGE_ENABLE => tiered.is_some().to_string(),
            tiering::LOCAL_RETENTION_MS => limit(tiered.and_then(|tiering| tiering.local_ms)),
            tiering::LOCAL_RETENTION_BYTES => limit(tiered.and_then(|tiering| tiering.local_bytes)),
            _ => setting.value_in(|name| own.get(name)).unwrap_or_default().to_owned(),
        };
        SettingDef::general().map(|setting| (setting.name.to_owned(), value(setting))).collect()
    }
}
