//! The brokers and topics of a Kafka cluster.
//!
//! **Invariant:** a topic that had no id when it was first mirrored keeps its substitute id, even after an upgrade of
//! the source has given it a real one.

use super::{Kafka, UNKNOWN_TOPIC_OR_PARTITION, check, versions::Limitation};
use crate::{
    error::{Result, printable},
    source::{Leader, Topic},
};
use highwater_protocol::{
    construct,
    types::{Address, TopicId, TopicName},
};
use kafka_wire::{MetadataRequest, metadata_request::MetadataRequestTopic, metadata_response::MetadataResponseTopic};
use ring::digest::{SHA256, digest};
use std::collections::BTreeMap;

const BROKERS_MAX: usize = 1_000;
/// The first bytes of a substitute id. Kafka's own ids are random.
const SUBSTITUTE_PREFIX: &[u8] = b"byname";
/// Stands for the epoch of a leader whose broker reports none.
pub(super) const UNKNOWN_EPOCH: u64 = u64::MAX;

impl Kafka {
    pub(in crate::source) async fn topics(&self, names: Option<Vec<TopicName>>) -> Result<Vec<Topic>> {
        let to_request = |name: &TopicName| construct!(MetadataRequestTopic { name: Some(name.as_str().into()) });
        let topics = names.map(|names| names.iter().map(to_request).collect());
        let response = self.call_any(&construct!(MetadataRequest { topics, allow_auto_topic_creation: false })).await?;

        let brokers = response.brokers.iter().take(BROKERS_MAX).filter_map(|broker| {
            let (host, port) = (broker.host.trim_matches(['[', ']']), broker.port);
            let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
            Some((u32::try_from(broker.node_id).ok()?, printable(address.parse::<Address>().ok()?)))
        });
        let brokers: BTreeMap<_, _> = brokers.collect();
        let is_known = |address: &String| brokers.values().chain(&self.url.addresses).any(|known| known == address);
        self.idle.borrow_mut().retain(|address, _| is_known(address));
        self.brokers.replace(brokers);

        let cluster = response.cluster_id.as_deref().unwrap_or_default();
        let exists =
            |topic: &&MetadataResponseTopic| !topic.is_internal && topic.error_code != UNKNOWN_TOPIC_OR_PARTITION;
        Ok(response.topics.iter().filter(exists).map(|topic| to_topic(topic, self.id_of(cluster, topic))).collect())
    }

    fn id_of(&self, cluster: &str, topic: &MetadataResponseTopic) -> TopicId {
        let name = topic.name.as_deref().unwrap_or_default();
        let id = TopicId(*topic.topic_id.as_bytes());
        let copied_id = self
            .controller
            .with_metadata(|metadata| Some(metadata.mirrors.topics.get(&metadata.topics.get(name)?.id)?.source_id));
        if id.0 != [0; 16] && !copied_id.is_some_and(is_substitute) {
            return id;
        }

        if topic.error_code == 0 {
            self.limitations.borrow_mut().insert(Limitation::NoTopicIds);
        }
        substitute_id(cluster, name)
    }
}

/// Derives an id from a topic's name. It includes the cluster's id, so that another cluster's topic is not taken for
/// it.
fn substitute_id(cluster: &str, name: &str) -> TopicId {
    let hash = digest(&SHA256, format!("{cluster}/{name}").as_bytes());
    let mut id = [0; 16];
    id.iter_mut().zip(SUBSTITUTE_PREFIX.iter().chain(hash.as_ref())).for_each(|(slot, byte)| *slot = *byte);
    TopicId(id)
}

/// Whether the source does not know a topic by this id.
pub(super) fn is_substitute(id: TopicId) -> bool {
    id.0.starts_with(SUBSTITUTE_PREFIX)
}

fn to_topic(topic: &MetadataResponseTopic, id: TopicId) -> Topic {
    let mut leaders = vec![None; topic.partitions.len()];
    for partition in &topic.partitions {
        let epoch = u64::try_from(partition.leader_epoch).unwrap_or(UNKNOWN_EPOCH);
        if let Some(slot) = usize::try_from(partition.partition_index).ok().and_then(|index| leaders.get_mut(index)) {
            *slot = u32::try_from(partition.leader_id).ok().map(|node| Leader { node, epoch });
        }
    }

    let replicas = topic.partitions.iter().map(|partition| partition.replica_nodes.len()).min();
    Topic {
        name: printable(topic.name.as_deref().unwrap_or_default()),
        id,
        replication_factor: replicas.and_then(|count| u32::try_from(count).ok()).unwrap_or(1),
        leaders,
        error: check(topic.error_code, "describing the topic").err(),
        ..Topic::default()
    }
}
