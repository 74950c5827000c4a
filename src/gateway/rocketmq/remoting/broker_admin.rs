//! The requests of tools about the broker: its config and its statistics. The whole cluster counts as one broker.

use super::{Command, Connection, Response, Status, relay};
use crate::rocketmq::{
    Context, Error,
    deliveries::{self, PERIODS_S, Sums},
    names, publish,
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::types::{Position, TopicName, security::Operation};
use serde_json::{Map, json};
use std::{rc::Rc, time::Duration};

/// Longest wait for the traffic figures of the nodes.
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(1);
/// The names of [`PERIODS_S`] in request 315.
const PERIOD_NAMES: [&str; 3] = ["statsMinute", "statsHour", "statsDay"];
/// Figures without which the dashboard fails or `mqadmin clusterList` prints `null`. They are 0 unless they are measured.
const REQUIRED_FIGURES: [&str; 7] = [
    "getTotalTps",
    "getTransferredTps",
    "pageCacheLockTimeMills",
    "pullThreadPoolQueueHeadWaitTimeMills",
    "pullThreadPoolQueueSize",
    "sendThreadPoolQueueHeadWaitTimeMills",
    "sendThreadPoolQueueSize",
];

/// Describes this node's behaviour with the names of RocketMQ's settings (request 26).
pub(super) async fn config(connection: Rc<Connection>, _: Command) -> Result<Response, Error> {
    let context = connection.context();
    let broker = context.broker();
    broker.check(Operation::DescribeConfigs, Resource::Cluster)?;

    let address = connection.store_host();
    let (retention_ms, _) = broker.default_retention();
    let levels: Vec<_> = publish::LEVEL_DELAYS_S.iter().map(|seconds| format!("{seconds}s")).collect();
    let settings: [(&str, &dyn ToString); 15] = [
        ("autoCreateSubscriptionGroup", &true),
        ("autoCreateTopicEnable", &broker.auto_creates_topics()),
        ("brokerClusterName", &names::CLUSTER),
        ("brokerIP1", &address.ip()),
        ("brokerId", &0),
        ("brokerName", &names::BROKER),
        ("brokerRole", &"SYNC_MASTER"),
        ("enablePropertyFilter", &true),
        ("fileReservedTime", &retention_ms.div_euclid(3_600_000)),
        ("flushDiskType", &"SYNC_FLUSH"),
        ("listenPort", &address.port()),
        ("maxMessageSize", &publish::BODY_BYTES_MAX),
        ("messageDelayLevel", &levels.join(" ")),
        ("regionId", &names::REGION),
        ("traceOn", &true),
    ];
    let lines = settings.map(|(name, value)| [name, "=", &value.to_string(), "\n"].concat());
    Ok(Response::ok().body(lines.concat()))
}

/// Reports the version, and the rates of writes and deliveries if the caller may describe the cluster (request 28).
pub(super) async fn runtime_info(connection: Rc<Connection>, _: Command) -> Result<Response, Error> {
    let context = connection.context();
    let mut table = Map::from_iter(REQUIRED_FIGURES.map(|name| (name.to_owned(), "0".into())));
    table.insert("brokerActive".into(), context.broker().node_fault().is_none().to_string().into());
    table.insert("brokerVersionDesc".into(), concat!("highwater-", env!("CARGO_PKG_VERSION")).into());

    if context.broker().may(Operation::Describe, Resource::Cluster) {
        let produced = tokio::time::timeout(2 * ACTIVITY_TIMEOUT, produce_rate(&context));
        let (produced, delivered) = tokio::join!(produced, relay::delivered(&context, None));
        let delivered = Some(deliveries::rate(delivered));
        for (name, rate) in [("putTps", produced.ok()), ("getTransferredTps", delivered), ("getTotalTps", delivered)] {
            table.extend(rate.map(|rate| (name.to_owned(), format!("{rate:.2}").into())));
        }
    }
    Ok(Response::ok().json(&json!({ "table": table })))
}

/// Returns the records per second that the nodes have recently stored, for clients of any protocol.
async fn produce_rate(context: &Context) -> f64 {
    let mut rate = 0.0;
    for activity in context.client().admin().activity(ACTIVITY_TIMEOUT).await.values() {
        let records: u64 = activity.topics.iter().map(|topic| topic.produce_records).sum();
        rate += records as f64 * 1_000.0 / activity.interval_ms.max(1) as f64;
    }
    rate
}

/// Counts the messages of the last minute, hour and day that a topic has stored or a group has received (request 315).
pub(super) async fn stats(connection: Rc<Connection>, request: Command) -> Result<Response, Error> {
    let context = connection.context();
    let sums = match request.text("statsName")? {
        "TOPIC_PUT_NUMS" => stored(&context, &request.topic("statsKey")?.stored_topic()?).await?,
        "GROUP_GET_NUMS" => delivered(&context, request.text("statsKey")?).await?,
        name => {
            let remark = format!("the statistic {name:.100} does not exist; use TOPIC_PUT_NUMS or GROUP_GET_NUMS");
            return Ok(Response::status(Status::SYSTEM_ERROR, remark));
        }
    };

    let mut body = Map::new();
    for ((name, seconds), sum) in PERIOD_NAMES.into_iter().zip(PERIODS_S).zip(sums) {
        body.insert(name.into(), json!({ "sum": sum, "tps": sum as f64 / f64::from(seconds), "avgpt": 0.0 }));
    }
    Ok(Response::ok().json(&body))
}

/// Counts a topic's messages from their offsets.
async fn stored(context: &Context, topic: &TopicName) -> Result<Sums, Error> {
    let admin = context.client().admin();
    let now_ms = context.env().now_ms().cast_signed();
    let ends = admin.list_offsets(topic, Position::Latest).await?;

    let mut sums = Sums::default();
    for (sum, seconds) in sums.iter_mut().zip(PERIODS_S) {
        let starts = admin.list_offsets(topic, Position::Time(now_ms - 1_000 * i64::from(seconds))).await?;
        let count = |(partition, start): (&u32, &u64)| ends.get(partition).map_or(0, |end| end.saturating_sub(*start));
        *sum = starts.iter().map(count).sum();
    }
    Ok(sums)
}

/// Counts the deliveries of `TOPIC@GROUP`.
async fn delivered(context: &Context, key: &str) -> Result<Sums, Error> {
    let invalid = || Error::invalid(format!("invalid statsKey \"{key:.100}\"; use TOPIC@GROUP"));
    let (topic, group) = key.split_once('@').ok_or_else(invalid)?;
    let topic = names::topic(topic)?.stored_topic()?;
    let group = names::group(group)?;

    context.broker().check(Operation::Describe, (&topic).into())?;
    context.broker().check(Operation::Describe, (&group).into())?;
    Ok(relay::delivered(context, Some((group, vec![topic]))).await)
}
