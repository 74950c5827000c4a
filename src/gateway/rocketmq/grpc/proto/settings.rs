//! The messages of the `Telemetry` stream.

use super::{Message, Resource, Status, Time};

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TelemetryCommand {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
    #[prost(message, optional, tag = "2")]
    pub(crate) settings: Option<Settings>,
    #[prost(message, optional, tag = "5")]
    pub(crate) recover_orphaned_transaction: Option<RecoverOrphanedTransaction>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RecoverOrphanedTransaction {
    #[prost(message, optional, tag = "1")]
    pub(crate) message: Option<Message>,
    #[prost(string, tag = "2")]
    pub(crate) transaction_id: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Settings {
    #[prost(int32, optional, tag = "1")]
    pub(crate) client_type: Option<i32>,
    #[prost(message, optional, tag = "3")]
    pub(crate) backoff_policy: Option<RetryPolicy>,
    #[prost(message, optional, tag = "4")]
    pub(crate) request_timeout: Option<Time>,
    #[prost(message, optional, tag = "5")]
    pub(crate) publishing: Option<Publishing>,
    #[prost(message, optional, tag = "6")]
    pub(crate) subscription: Option<Subscription>,
    #[prost(message, optional, tag = "8")]
    pub(crate) metric: Option<Metric>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Publishing {
    #[prost(message, repeated, tag = "1")]
    pub(crate) topics: Vec<Resource>,
    #[prost(int32, tag = "2")]
    pub(crate) max_body_size: i32,
    #[prost(bool, tag = "3")]
    pub(crate) validate_message_type: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Subscription {
    #[prost(message, optional, tag = "1")]
    pub(crate) group: Option<Resource>,
    #[prost(bool, optional, tag = "3")]
    pub(crate) fifo: Option<bool>,
    #[prost(int32, optional, tag = "4")]
    pub(crate) receive_batch_size: Option<i32>,
    #[prost(message, optional, tag = "5")]
    pub(crate) long_polling_timeout: Option<Time>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RetryPolicy {
    #[prost(int32, tag = "1")]
    pub(crate) max_attempts: i32,
    #[prost(message, optional, tag = "2")]
    pub(crate) exponential_backoff: Option<ExponentialBackoff>,
    #[prost(message, optional, tag = "3")]
    pub(crate) customized_backoff: Option<CustomizedBackoff>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ExponentialBackoff {
    #[prost(message, optional, tag = "1")]
    pub(crate) initial: Option<Time>,
    #[prost(message, optional, tag = "2")]
    pub(crate) max: Option<Time>,
    #[prost(float, tag = "3")]
    pub(crate) multiplier: f32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct CustomizedBackoff {
    #[prost(message, repeated, tag = "1")]
    pub(crate) next: Vec<Time>,
}

/// Empty, which turns off the client's export of metrics.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Metric {}
