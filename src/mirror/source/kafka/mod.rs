//! A Kafka cluster as a source. General clients hide batches and markers, so this one sends the requests itself, in
//! versions that Kafka has had since 3.1.

mod connection;
mod fetch;
mod groups;
mod security;
mod settings;

use super::{Leader, Topic, Url};
use crate::{
    Network, Node,
    error::{Error, Result, printable},
};
use connection::Connection;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use highwater_protocol::{
    construct,
    types::{Address, TopicId, TopicName},
};
use kafka_wire::{
    MetadataRequest, RequestResponsePair, metadata_request::MetadataRequestTopic,
    metadata_response::MetadataResponseTopic,
};
use std::{cell::RefCell, collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The first version with topic ids, which show that a topic has been recreated.
const FETCH_VERSION: i16 = 13;
const BROKERS_MAX: usize = 1_000;
/// Time after which a request that any broker can serve is sent to the next one too.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;

pub(crate) struct Kafka {
    url: Url,
    network: Option<Arc<dyn Network>>,
    pool: Arc<Semaphore>,
    /// The address of each broker, from the latest metadata.
    brokers: RefCell<BTreeMap<u32, String>>,
    /// The connections without a request in flight, by address.
    idle: RefCell<BTreeMap<String, Vec<Connection>>>,
    /// The address that has last responded to a request for any broker.
    preferred: RefCell<Option<String>>,
}

impl Kafka {
    pub(super) fn new(node: &Node, url: Url) -> Self {
        let (network, pool) = (node.service.network.clone(), node.response_pool.clone());
        Self {
            url,
            network,
            pool,
            brokers: RefCell::default(),
            idle: RefCell::default(),
            preferred: RefCell::default(),
        }
    }

    async fn call<R: RequestResponsePair>(
        &self,
        address: &str,
        version: i16,
        request: &R,
    ) -> Result<(R::Response, OwnedSemaphorePermit)> {
        let idle = self.idle.borrow_mut().get_mut(address).and_then(Vec::pop);
        let mut connection = match idle.filter(|connection| !connection.has_expired()) {
            Some(connection) => connection,
            None => Connection::open(address, self).await?,
        };

        let response = connection.call(version, request).await;
        match response {
            Ok(_) => self.idle.borrow_mut().entry(address.into()).or_default().push(connection),
            // The broker may have restarted, which has broken the other connections too.
            Err(_) => drop(self.idle.borrow_mut().remove(address)),
        }
        response
    }

    /// Sends a request to one broker after the other, until one responds.
    async fn call_any<R: RequestResponsePair>(&self, version: i16, request: &R) -> Result<R::Response> {
        let mut addresses = Vec::from_iter(self.preferred.take());
        for address in self.url.addresses.iter().chain(self.brokers.borrow().values()) {
            addresses.extend(Some(address.clone()).filter(|address| !addresses.contains(address)));
        }

        let mut addresses = addresses.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut first_error = None;
        loop {
            attempts
                .extend(addresses.next().map(async |address| (self.call(&address, version, request).await, address)));
            match tokio::time::timeout(HEDGE_DELAY, attempts.next()).await {
                Ok(Some((Ok((response, _)), address))) => {
                    self.preferred.replace(Some(address));
                    return Ok(response);
                }
                // A rejected login says more than a broker that is down.
                Ok(Some((Err(error), _))) => first_error = first_error.filter(|_| error.is_transient()).or(Some(error)),
                Ok(None) => return Err(first_error.expect("a URL has at least one address")),
                Err(_) => {}
            }
        }
    }

    fn address_of(&self, broker: u32) -> Result<String> {
        let address = self.brokers.borrow().get(&broker).cloned();
        address.ok_or_else(|| Error::Unavailable(format!("the source does not list its broker {broker}")))
    }

    pub(super) async fn topics(&self, names: Option<Vec<TopicName>>) -> Result<Vec<Topic>> {
        let to_request = |name: &TopicName| construct!(MetadataRequestTopic { name: Some(name.as_str().into()) });
        let topics = names.map(|names| names.iter().map(to_request).collect());
        let response =
            self.call_any(12, &construct!(MetadataRequest { topics, allow_auto_topic_creation: false })).await?;

        let brokers = response.brokers.iter().take(BROKERS_MAX).filter_map(|broker| {
            let (host, port) = (broker.host.trim_matches(['[', ']']), broker.port);
            let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
            Some((u32::try_from(broker.node_id).ok()?, printable(address.parse::<Address>().ok()?)))
        });
        let brokers: BTreeMap<_, _> = brokers.collect();
        let is_known = |address: &String| brokers.values().chain(&self.url.addresses).any(|known| known == address);
        self.idle.borrow_mut().retain(|address, _| is_known(address));
        self.brokers.replace(brokers);

        let existing =
            response.topics.into_iter().filter(|it| !it.is_internal && it.error_code != UNKNOWN_TOPIC_OR_PARTITION);
        Ok(existing.map(to_topic).collect())
    }
}

fn to_topic(topic: MetadataResponseTopic) -> Topic {
    let mut leaders = vec![None; topic.partitions.len()];
    for partition in &topic.partitions {
        let leader = u32::try_from(partition.leader_id).ok().zip(u64::try_from(partition.leader_epoch).ok());
        if let Some(slot) = usize::try_from(partition.partition_index).ok().and_then(|index| leaders.get_mut(index)) {
            *slot = leader.map(|(node, epoch)| Leader { node, epoch });
        }
    }

    let id = TopicId(*topic.topic_id.as_bytes());
    let lacks_id = || {
        (id.0 == [0; 16])
            .then(|| Error::Invalid("it has no id at the source; a mirror needs Kafka 3.1 or later".into()))
    };
    let replicas = topic.partitions.iter().map(|partition| partition.replica_nodes.len()).min();
    Topic {
        name: printable(topic.name.as_deref().unwrap_or_default()),
        id,
        replication_factor: replicas.and_then(|count| u32::try_from(count).ok()).unwrap_or(1),
        leaders,
        error: check(topic.error_code, "describing the topic").err().or_else(lacks_id),
        ..Topic::default()
    }
}

/// Converts Kafka's error code for `action`. A code that is not known to need a person is taken to be transient.
fn check(code: i16, action: &str) -> Result<()> {
    let (cause, is_transient) = match code {
        0 => return Ok(()),
        UNKNOWN_TOPIC_OR_PARTITION | 100 => ("it does not know the topic", true),
        5 | 6 | 74 | 75 | 78 => ("the partition's leader is changing", true),
        14..=16 => ("a group coordinator is unavailable", true),
        88 => ("a transaction is committing offsets", true),
        2 | 56 => ("its log is damaged, or its disk has failed", true),
        29..=31 => ("the mirror's user lacks the permission", false),
        33 | 34 | 58 => ("wrong user, password or mechanism", false),
        _ => ("unexpected error", true),
    };
    let message = format!("the source has refused {action}: {cause} (Kafka error {code})");
    Err(if is_transient { Error::Unavailable(message) } else { Error::Invalid(message) })
}
