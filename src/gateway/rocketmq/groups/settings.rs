//! The settings of a consumer group. Its coordinator stores the JSON object that an administrator has sent, which
//! RocketMQ calls a subscription group's config.

use super::{coordinator, read};
use crate::rocketmq::{Context, Error};
use highwater_broker::operations::on_demand::GroupQueue;
use highwater_protocol::{api, types::GroupName};
use serde::Deserialize;
use serde_json::{Map, Value};
use std::time::Duration;

const RETRIES_DEFAULT: u32 = 16;
/// Number of retries after which the delay of an exponential policy stops growing.
const EXPONENTIAL_STEPS_MAX: usize = 32;

/// The fields of a group's config, whether or not they have an effect.
pub(in crate::rocketmq) type GroupConfig = Map<String, Value>;

/// The settings that have an effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSettings {
    /// Whether the messages of one message group are delivered one at a time, in order.
    pub fifo: bool,
    /// The number of deliveries after the first, before a message becomes a dead letter.
    pub retries_max: u32,
    /// Whether the group may receive messages.
    pub is_enabled: bool,
    /// The delay before each retry, of which the last repeats; `None` for RocketMQ's default. Never empty.
    pub retry_delays: Option<Vec<Duration>>,
}

impl Default for GroupSettings {
    fn default() -> Self {
        Self { fifo: false, retries_max: RETRIES_DEFAULT, is_enabled: true, retry_delays: None }
    }
}

impl GroupSettings {
    /// Returns the settings that apply to the group's work queues.
    pub fn queue(&self) -> GroupQueue {
        GroupQueue { is_fifo: self.fifo, retries_max: self.retries_max }
    }

    pub fn parse(config: &GroupConfig) -> Result<Self, Error> {
        let fields = ConfigFields::deserialize(&Value::Object(config.clone()))
            .map_err(|error| Error::invalid(format!("invalid config of a subscription group: {error}")))?;
        Ok(Self {
            fifo: fields.consume_message_orderly.unwrap_or(false),
            retries_max: fields.retry_max_times.unwrap_or(RETRIES_DEFAULT),
            is_enabled: fields.consume_enable.unwrap_or(true),
            retry_delays: fields.group_retry_policy.and_then(RetryPolicy::delays),
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ConfigFields {
    consume_message_orderly: Option<bool>,
    retry_max_times: Option<u32>,
    consume_enable: Option<bool>,
    group_retry_policy: Option<RetryPolicy>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RetryPolicy {
    r#type: Option<String>,
    customized_retry_policy: Option<ListedDelays>,
    exponential_retry_policy: Option<ExponentialDelays>,
}

/// Delays in milliseconds.
#[derive(Deserialize)]
struct ListedDelays {
    #[serde(default)]
    next: Vec<u64>,
}

/// Delays in milliseconds.
#[derive(Deserialize)]
struct ExponentialDelays {
    initial: u64,
    max: u64,
    multiplier: u64,
}

impl RetryPolicy {
    fn delays(self) -> Option<Vec<Duration>> {
        let delays_ms = match self.r#type.as_deref() {
            Some("EXPONENTIAL") => {
                let ExponentialDelays { initial, max, multiplier } = self.exponential_retry_policy?;
                let next = |ms: &u64| (*ms < max).then(|| ms.saturating_mul(multiplier).min(max));
                std::iter::successors(Some(initial.min(max)), next).take(EXPONENTIAL_STEPS_MAX).collect()
            }
            _ => self.customized_retry_policy?.next,
        };
        (!delays_ms.is_empty()).then(|| delays_ms.into_iter().map(Duration::from_millis).collect())
    }
}

/// Reads a group's settings from its coordinator. A group without a config has the defaults.
pub(in crate::rocketmq) async fn settings(context: &Context, group: &GroupName) -> Result<GroupSettings, Error> {
    config(context, group).await?.map_or_else(|| Ok(GroupSettings::default()), |config| GroupSettings::parse(&config))
}

/// Reads a group's config from its coordinator.
pub(in crate::rocketmq) async fn config(context: &Context, group: &GroupName) -> Result<Option<GroupConfig>, Error> {
    let request = api::ReadGroup { group: group.clone(), with_clients: false, partitions: Vec::new() };
    Ok(serde_json::from_str(&read(&coordinator(context, group), request).await?.settings).ok())
}

/// Replaces or removes a group's config.
pub async fn set_config(context: &Context, group: &GroupName, config: Option<GroupConfig>) -> Result<(), Error> {
    let settings = config.map(|config| Value::Object(config).to_string()).unwrap_or_default();
    coordinator(context, group).request(api::ConfigureGroup { group: group.clone(), settings }.into()).await?;
    Ok(())
}
