//! Heartbeats (34), unregistration (35), the list of consumers (38) and the notice of its changes (40), with the
//! consumer groups that a connection uses.
//!
//! Version 2 of the heartbeat is not advertised, so clients send their subscriptions every time.

use super::{Command, Connection, Response, Status, transactions};
use crate::{
    api::GroupClient,
    gateway::rocketmq::{
        Error, ErrorKind,
        groups::{Commit, Group, Membership},
        names,
    },
    limits,
    types::{GroupName, TopicPartition},
};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    cell::{RefCell, RefMut},
    collections::BTreeMap,
    rc::Rc,
};

const NOTIFY_CONSUMER_IDS_CHANGED: i32 = 40;
/// Maximum number of consumer groups that one connection uses at a time.
const GROUPS_MAX: usize = 1_000;
/// Maximum bytes of the heartbeat data that a connection keeps, for all its groups.
const SUBSCRIPTION_BYTES_MAX: usize = 2 << 20;

/// The consumer groups of a connection. Dropping it makes their members leave.
#[derive(Default)]
pub(in crate::gateway::rocketmq) struct State {
    groups: RefCell<BTreeMap<GroupName, Consumer>>,
}

struct Consumer {
    group: Rc<Group>,
    /// Absent before the first heartbeat, and after unregistration.
    membership: Option<Membership>,
    subscriptions: BTreeMap<String, Rc<Subscription>>,
    subscription_bytes: usize,
}

/// The filter that a consumer has declared for a topic in its last heartbeat.
pub(super) struct Subscription {
    /// `TAG` or `SQL92`.
    pub(super) kind: String,
    pub(super) expression: String,
    /// The client's `subVersion`, which rises when it changes the filter.
    pub(super) version: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HeartbeatData {
    #[serde(rename = "clientID")]
    client_id: String,
    producer_data_set: Option<Vec<ProducerData>>,
    consumer_data_set: Option<Vec<ConsumerData>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProducerData {
    group_name: String,
}

/// The enums are names in the Java and Go clients, and numbers in the C++ client.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ConsumerData {
    group_name: String,
    #[serde(default)]
    consume_type: Value,
    #[serde(default)]
    message_model: Value,
    #[serde(default)]
    consume_from_where: Value,
    subscription_data_set: Option<Vec<SubscriptionData>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SubscriptionData {
    topic: String,
    sub_string: Option<String>,
    expression_type: Option<String>,
    /// A number, or its text in the C++ client.
    #[serde(default)]
    sub_version: Value,
}

impl ConsumerData {
    /// Whether each client reads all partitions, and keeps its offsets itself.
    fn is_broadcasting(&self) -> bool {
        self.message_model == 0 || self.message_model.as_str().is_some_and(|it| it.eq_ignore_ascii_case("BROADCASTING"))
    }

    fn subscriptions(&self) -> BTreeMap<String, Rc<Subscription>> {
        let mut subscriptions = BTreeMap::new();
        for data in self.subscription_data_set.iter().flatten() {
            let kind = data.expression_type.as_deref().filter(|kind| !kind.is_empty()).unwrap_or("TAG").to_owned();
            let expression = data.sub_string.clone().unwrap_or_default();
            let version = data.sub_version.as_i64().or_else(|| data.sub_version.as_str()?.parse().ok()).unwrap_or(0);
            subscriptions.insert(data.topic.clone(), Rc::new(Subscription { kind, expression, version }));
        }
        subscriptions
    }

    /// Describes the consumer as request 203 does, without the subscriptions that exceed the coordinator's limit.
    fn details(&self, request: &Command, subscriptions: &BTreeMap<String, Rc<Subscription>>) -> String {
        let mut details = json!({
            "language": request.language,
            "version": request.version,
            "consumeType": self.consume_type,
            "messageModel": if self.is_broadcasting() { "BROADCASTING" } else { "CLUSTERING" },
            "consumeFromWhere": self.consume_from_where,
            "subscriptionTable": {},
        });

        let mut bytes = details.to_string().len();
        for (topic, it) in subscriptions {
            let entry = json!({ "topic": topic, "expressionType": it.kind, "subString": it.expression });
            let entry_bytes = json!({ topic: entry }).to_string().len();
            if bytes + entry_bytes <= limits::GROUP_TEXT_BYTES_MAX {
                bytes += entry_bytes;
                details["subscriptionTable"][topic] = entry;
            }
        }
        details.to_string()
    }
}

/// Handles request 34. It succeeds once the client is listed in all its consumer groups.
pub(super) async fn heartbeat(connection: Rc<Connection>, request: Command) -> Result<Response, Error> {
    let heartbeat: HeartbeatData = request.json()?;
    for producer in heartbeat.producer_data_set.iter().flatten() {
        transactions::producer_seen(&connection, &producer.group_name);
    }

    // A group that is rejected does not keep the client out of its other groups.
    let consumers = heartbeat.consumer_data_set.iter().flatten();
    let renewals = consumers.map(|data| renew(&connection, &heartbeat.client_id, &request, data));
    let outcomes = join_all(renewals.map(async |joined| joined?.await)).await;
    outcomes.into_iter().collect::<Result<(), Error>>()?;
    Ok(Response::ok())
}

/// Stores a consumer's subscriptions, and starts or renews its member. The future resolves when that has joined.
fn renew(
    connection: &Rc<Connection>,
    client_id: &str,
    request: &Command,
    data: &ConsumerData,
) -> Result<impl Future<Output = Result<(), Error>> + use<>, Error> {
    let name = names::group(&data.group_name)?;
    let subscriptions = data.subscriptions();
    let size = |(topic, it): (&String, &Rc<Subscription>)| {
        size_of::<(String, Subscription)>() + topic.len() + it.kind.len() + it.expression.len()
    };
    let bytes = client_id.len() + subscriptions.iter().map(size).sum::<usize>();
    check_subscription_bytes(connection, &name, bytes)?;

    // A broadcasting consumer commits nothing, so its topics would only show a lag that does not exist. A name that no
    // topic can have fails in the consumer's pulls.
    let with_offsets = subscriptions.keys().filter(|_| !data.is_broadcasting());
    let topics = with_offsets.filter_map(|topic| names::topic(topic).ok()?.stored_topic().ok()).collect();
    let client = GroupClient {
        id: client_id.to_owned(),
        address: connection.peer_address().to_string(),
        details: data.details(request, &subscriptions),
    };

    let notified = Rc::downgrade(connection);
    let notice = Command::new(NOTIFY_CONSUMER_IDS_CHANGED).field("consumerGroup", &data.group_name);
    // A client that misses a notice rebalances within 20 seconds anyway.
    let on_change = Box::new(move || drop(notified.upgrade().map(|connection| connection.push(notice.clone()))));

    let mut consumer = consumer(connection, &name)?;
    let membership = Membership::renew(consumer.membership.take(), &consumer.group, client, topics, on_change);
    let joined = membership.joined();
    consumer.membership = Some(membership);
    consumer.subscriptions = subscriptions;
    consumer.subscription_bytes = bytes;
    Ok(joined)
}

fn check_subscription_bytes(connection: &Connection, group: &GroupName, bytes: usize) -> Result<(), Error> {
    let groups = connection.state.membership.groups.borrow();
    let others = groups.iter().filter(|(name, _)| *name != group).map(|(_, consumer)| consumer.subscription_bytes);
    if others.sum::<usize>() + bytes > SUBSCRIPTION_BYTES_MAX {
        return Err(Error::invalid(format!(
            "the subscriptions of this connection exceed {SUBSCRIPTION_BYTES_MAX} bytes; use several client instances"
        )));
    }
    Ok(())
}

/// Handles request 35. Clients send it on each of their connections, and are gone when the last member has left.
pub(super) async fn unregister(connection: Rc<Connection>, request: Command) -> Result<Response, Error> {
    if let Some(group) = request.get("producerGroup") {
        transactions::producer_left(&connection, group);
    }
    let Some(group) = request.get("consumerGroup").filter(|group| !group.is_empty()) else { return Ok(Response::ok()) };
    let group = names::group(group)?;

    let membership = connection.state.membership.groups.borrow_mut().get_mut(&group).and_then(|consumer| {
        consumer.subscriptions.clear();
        consumer.subscription_bytes = 0;
        consumer.membership.take()
    });
    if let Some(membership) = membership {
        membership.leave().await;
    }
    Ok(Response::ok())
}

/// Handles request 38. During an election it waits instead of failing: the Go client takes an error for an empty group.
pub(super) async fn list_consumers(connection: Rc<Connection>, request: Command) -> Result<Response, Error> {
    let name = request.group("consumerGroup")?;
    let group = group(&connection, &name)?;
    let joined = consumer(&connection, &name)?.membership.as_ref().map(Membership::joined);
    if let Some(joined) = joined {
        joined.await?;
    }

    let clients = group.clients().await?;
    if clients.is_empty() {
        let remark = format!("consumer group {name} has no RocketMQ consumers; send a heartbeat first");
        return Ok(Response::status(Status::SYSTEM_ERROR, remark));
    }
    Ok(Response::ok().json(&json!({ "consumerIdList": clients })))
}

/// Returns the filter for the topic of this name, as the client spells it, from the connection's last heartbeat.
pub(super) fn subscription(connection: &Connection, group: &GroupName, topic: &str) -> Option<Rc<Subscription>> {
    connection.state.membership.groups.borrow().get(group)?.subscriptions.get(topic).cloned()
}

/// Commits an offset; see [`Group::commit`].
pub(super) fn commit(
    connection: &Connection,
    name: &GroupName,
    partition: TopicPartition,
    offset: u64,
) -> Result<Commit, Error> {
    Ok(group(connection, name)?.commit(partition, offset))
}

/// Reads a committed offset, after the connection's own commits.
pub(super) async fn committed(
    connection: &Connection,
    name: &GroupName,
    partition: TopicPartition,
) -> Result<Option<u64>, Error> {
    group(connection, name)?.committed(partition).await
}

/// Returns the connection's handle to a consumer group.
pub(super) fn group(connection: &Connection, name: &GroupName) -> Result<Rc<Group>, Error> {
    Ok(consumer(connection, name)?.group.clone())
}

fn consumer<'a>(connection: &'a Connection, name: &GroupName) -> Result<RefMut<'a, Consumer>, Error> {
    let mut groups = connection.state.membership.groups.borrow_mut();
    if groups.len() >= GROUPS_MAX && !groups.contains_key(name) {
        // A live member, an unfinished commit and a running request each hold the handle.
        groups.retain(|_, consumer| Rc::strong_count(&consumer.group) > 1);
        if groups.len() >= GROUPS_MAX {
            let message = format!("this connection uses {GROUPS_MAX} consumer groups; use several client instances");
            return Err(Error::new(ErrorKind::Overloaded, message));
        }
    }

    let create = || Consumer {
        group: Rc::new(Group::new(connection.context(), name.clone())),
        membership: None,
        subscriptions: BTreeMap::new(),
        subscription_bytes: 0,
    };
    let mut consumer = RefMut::map(groups, |groups| groups.entry(name.clone()).or_insert_with(create));
    if !consumer.group.has_caller_of(&connection.context()) {
        *consumer = create();
    }
    Ok(consumer)
}
