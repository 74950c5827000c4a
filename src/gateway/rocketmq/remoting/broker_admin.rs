//! The requests of tools about the broker: its config and its statistics. The whole cluster counts as one broker.

use super::{Command, Connection, Response, Status};
use crate::rocketmq::{Context, Error, names, publish};
use highwater_broker::security::auth::Resource;
use highwater_protocol::types::{Position, security::Operation};
use serde_json::{Map, json};
use std::{rc::Rc, time::Duration};

/// Longest wait for the traffic figures of the nodes.
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(1);
/// The periods of request 315, with their lengths in seconds.
const PERIODS: [(&str, u32); 3] = [("statsMinute", 60), ("statsHour", 3_600), ("statsDay", 86_400)];
/// Figures that are not measured, and without which the dashboard fails or `mqadmin clusterList` prints `null`.
const UNMEASURED: [&str; 7] = [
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

/// Reports the version, and the rate of writes if the caller may describe the cluster (request 28).
pub(super) async fn runtime_info(connection: Rc<Connection>, _: Command) -> Result<Response, Error> {
    let context = connection.context();
    let mut table = Map::from_iter(UNMEASURED.map(|name| (name.to_owned(), "0".into())));
    table.insert("brokerActive".into(), context.broker().node_fault().is_none().to_string().into());
    table.insert("brokerVersionDesc".into(), concat!("highwater-", env!("CARGO_PKG_VERSION")).into());

    if context.broker().may(Operation::Describe, Resource::Cluster)
        && let Ok(rate) = tokio::time::timeout(2 * ACTIVITY_TIMEOUT, produce_rate(&context)).await
    {
        table.insert("putTps".into(), format!("{rate:.2}").into());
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

/// Counts a topic's messages of the last minute, hour and day, from their offsets (request 315).
pub(super) async fn stats(connection: Rc<Connection>, request: Command) -> Result<Response, Error> {
    let name = request.text("statsName")?;
    if name != "TOPIC_PUT_NUMS" {
        let remark = format!("the statistic {name:.100} does not exist; Highwater has only TOPIC_PUT_NUMS");
        return Ok(Response::status(Status::SYSTEM_ERROR, remark));
    }

    let context = connection.context();
    let admin = context.client().admin();
    let topic = request.topic("statsKey")?.stored_topic()?;
    let now_ms = context.env().now_ms().cast_signed();
    let ends = admin.list_offsets(&topic, Position::Latest).await?;

    let mut body = Map::new();
    for (period, seconds) in PERIODS {
        let starts = admin.list_offsets(&topic, Position::Time(now_ms - 1_000 * i64::from(seconds))).await?;
        let count = |(partition, start): (&u32, &u64)| ends.get(partition).map_or(0, |end| end.saturating_sub(*start));
        let sum: u64 = starts.iter().map(count).sum();
        body.insert(period.into(), json!({ "sum": sum, "tps": sum as f64 / f64::from(seconds), "avgpt": 0.0 }));
    }
    Ok(Response::ok().json(&body))
}
