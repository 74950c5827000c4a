//! Kafka's replication throttles, which `kafka-reassign-partitions.sh` sets and clears. They are the only broker configs
//! that can be altered. The rates limit all moves from or to their node, whatever replicas the topics list as throttled.

use super::{
    alter_configs::{ConfigEdit, DELETE, SET},
    client::Client,
    error::{ApiError, ErrorCode},
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::types::security::Operation;

/// Limits of the moves that a node sends and receives, in bytes per second.
pub(super) const SEND_RATE: &str = "leader.replication.throttled.rate";
pub(super) const RECEIVE_RATE: &str = "follower.replication.throttled.rate";
/// Limit of moves between the directories of one broker. A node has one directory, so this is never set.
const LOG_DIRS_RATE: &str = "replica.alter.log.dirs.io.max.bytes.per.second";

/// Alters the configs of the broker `name`.
pub(super) async fn alter_broker(
    client: &Client,
    name: &str,
    edits: Vec<ConfigEdit<'_>>,
    validate_only: bool,
) -> Result<(), ApiError> {
    client.check(Operation::AlterConfigs, Resource::Cluster)?;
    let invalid_request = |message: &str| Err(ApiError(ErrorCode::InvalidRequest, message.into()));
    if name != client.broker.node().to_string() {
        return invalid_request("only this broker's configs can be altered; name a broker, and send the request to it");
    }

    let current = client.broker.move_rates();
    let (mut send, mut receive) = current;
    for (name, operation, value) in edits {
        match (name, operation) {
            (SEND_RATE, _) => send = parse_rate(name, operation, value)?,
            (RECEIVE_RATE, _) => receive = parse_rate(name, operation, value)?,
            (LOG_DIRS_RATE, DELETE) => {}
            (LOG_DIRS_RATE, _) => return invalid_request("a node has one data directory; omit the log dirs throttle"),
            _ => return invalid_request("only replication throttles can be altered; edit the node's config file"),
        }
    }

    if validate_only || (send, receive) == current {
        return Ok(());
    }
    client.broker.set_move_rates(send, receive).await.map_err(ApiError::for_cluster)
}

fn parse_rate(name: &str, operation: i8, value: Option<&str>) -> Result<Option<u64>, ApiError> {
    let rate = value.and_then(|value| value.trim().parse::<i64>().ok()).filter(|rate| *rate > 0);
    match (operation, rate) {
        (DELETE, _) => Ok(None),
        (SET, Some(rate)) => Ok(Some(rate.cast_unsigned())),
        _ => Err(ApiError(ErrorCode::InvalidConfig, format!("invalid value for {name}: set it to at least 1 byte/s"))),
    }
}
