//! A Kafka cluster as a source. General clients hide batches and markers, so this one sends the requests itself, in
//! the highest versions that it shares with each broker.

mod connection;
mod epochs;
mod fetch;
mod groups;
mod metadata;
mod security;
mod settings;
mod tls;
mod versions;

use super::{Leader, Position, Url};
use crate::{
    Network, Node,
    error::{Error, Result},
};
use connection::Connection;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use highwater_broker::controller::Controller;
use highwater_protocol::types::TopicPartition;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use versions::{Limitation, Request};

/// Time after which a request that any broker can serve is sent to the next one too.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;

pub(crate) struct Kafka {
    url: Url,
    network: Option<Arc<dyn Network>>,
    pool: Arc<Semaphore>,
    controller: Controller,
    /// The address of each broker, from the latest metadata.
    brokers: RefCell<BTreeMap<u32, String>>,
    /// The connections without a request in flight, by address.
    idle: RefCell<BTreeMap<String, Vec<Connection>>>,
    /// The address that has last responded to a request for any broker.
    preferred: RefCell<Option<String>>,
    /// The size of fetches from each broker whose quota has recently held one back.
    throttled_fetch_bytes: RefCell<BTreeMap<u32, u32>>,
    /// The protections that any broker has lacked.
    limitations: RefCell<BTreeSet<Limitation>>,
    /// The leader and the position at which each partition was last found not to have diverged.
    compared: RefCell<BTreeMap<TopicPartition, (Leader, Position)>>,
    /// Whether listings may lack groups, and the time until which that is taken to hold.
    hides_groups: Cell<Option<(bool, Instant)>>,
    /// The time until which the topic of the groups' offsets is taken to be hidden.
    hides_coordinators_until: Cell<Option<Instant>>,
    /// The most groups in one request for offsets. It falls if their offsets do not fit into a response.
    groups_per_request: Cell<usize>,
}

impl Kafka {
    pub(super) fn new(node: &Node, url: Url) -> Self {
        let (network, pool) = (node.service.network.clone(), node.response_pool.clone());
        Self {
            url,
            network,
            pool,
            controller: node.service.controller.clone(),
            brokers: RefCell::default(),
            idle: RefCell::default(),
            preferred: RefCell::default(),
            throttled_fetch_bytes: RefCell::default(),
            limitations: RefCell::default(),
            compared: RefCell::default(),
            hides_groups: Cell::default(),
            hides_coordinators_until: Cell::default(),
            groups_per_request: Cell::new(groups::GROUPS_PER_REQUEST_MAX),
        }
    }

    pub(super) fn limitations(&self) -> Vec<String> {
        let mut limitations = self.limitations.borrow().clone();
        if limitations.contains(&Limitation::NoTopicIds) {
            limitations.remove(&Limitation::FetchesByName);
        }
        limitations.into_iter().map(|limitation| limitation.note().into()).collect()
    }

    /// Returns the version in which a broker is sent a request; `None` if it serves none that the mirror can use.
    async fn version<R: Request>(&self, address: &str) -> Result<Option<i16>> {
        let version_of = |connection: &Connection| connection.versions.of::<R>();
        if let Some(version) = self.idle.borrow().get(address).and_then(|idle| idle.last()).map(version_of) {
            return Ok(version);
        }
        let connection = Connection::open(address, self).await?;
        let version = version_of(&connection);
        self.idle.borrow_mut().entry(address.into()).or_default().push(connection);
        Ok(version)
    }

    async fn required_version<R: Request>(&self, address: &str) -> Result<i16> {
        let version = self.version::<R>(address).await?;
        if version.is_none() {
            // A new connection shows whether the broker has been upgraded.
            self.idle.borrow_mut().remove(address);
        }
        version.ok_or_else(|| unsupported::<R>(address))
    }

    /// Sends a request whose content does not depend on its version.
    async fn call<R: Request>(&self, address: &str, request: &R) -> Result<R::Response> {
        let version = self.required_version::<R>(address).await?;
        Ok(self.call_in_version(address, version, request).await?.0)
    }

    /// Returns the response with its share of the node's pool.
    async fn call_in_version<R: Request>(
        &self,
        address: &str,
        version: i16,
        request: &R,
    ) -> Result<(R::Response, OwnedSemaphorePermit)> {
        let mut connection = match self.take_idle(address, R::API_KEY.value()).await {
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

    /// Waits for the throttle time of the last request with this API key, and returns a connection that the broker
    /// reads from. Other requests do not wait: a quota of bytes concerns only fetches.
    async fn take_idle(&self, address: &str, api_key: i16) -> Option<Connection> {
        let throttles = |idle: &Vec<Connection>| {
            idle.iter()
                .filter_map(Connection::throttle)
                .filter(|(key, _)| *key == api_key)
                .map(|(_, until)| until)
                .max()
        };
        let until = self.idle.borrow().get(address).and_then(throttles);
        if let Some(until) = until {
            tokio::time::sleep_until(until).await;
        }

        let mut idle = self.idle.borrow_mut();
        let idle = idle.get_mut(address)?;
        idle.retain(|connection| !connection.has_expired());
        let position = idle.iter().rposition(|connection| connection.throttle().is_none())?;
        Some(idle.remove(position))
    }

    /// Sends a request to one broker after the other, until one responds.
    async fn call_any<R: Request>(&self, request: &R) -> Result<R::Response> {
        self.try_brokers(async |address| self.call(address, request).await).await
    }

    /// Like [`call_any`](Self::call_any), for a request that not all brokers serve. Returns `None` if this one does
    /// not.
    async fn call_optional<R: Request>(&self, request: &R) -> Result<Option<R::Response>> {
        self.try_brokers(async |address| match self.version::<R>(address).await? {
            Some(version) => Ok(Some(self.call_in_version(address, version, request).await?.0)),
            None => Ok(None),
        })
        .await
    }

    async fn try_brokers<T>(&self, call: impl AsyncFn(&str) -> Result<T>) -> Result<T> {
        let mut addresses = Vec::from_iter(self.preferred.take());
        for address in self.url.addresses.iter().chain(self.brokers.borrow().values()) {
            addresses.extend(Some(address.clone()).filter(|address| !addresses.contains(address)));
        }

        let call = &call;
        let mut addresses = addresses.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut first_error = None;
        loop {
            attempts.extend(addresses.next().map(|address| async move { (call(&address).await, address) }));
            match tokio::time::timeout(HEDGE_DELAY, attempts.next()).await {
                Ok(Some((Ok(response), address))) => {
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
}

fn unsupported<R: Request>(address: &str) -> Error {
    let (name, versions) = (R::NAME, R::VERSIONS);
    Error::Invalid(format!(
        "{address} serves none of the versions {} to {} of {name}; a mirror needs Kafka 2.4 or later",
        versions.start(),
        versions.end()
    ))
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
        76 => ("its version of Fetch is too old for zstd", false),
        _ => ("unexpected error", true),
    };
    let message = format!("the source has refused {action}: {cause} (Kafka error {code})");
    Err(if is_transient { Error::Unavailable(message) } else { Error::Invalid(message) })
}
