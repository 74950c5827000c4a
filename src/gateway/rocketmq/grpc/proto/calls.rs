//! The requests and responses of every call but `Telemetry`.

use super::{Message, MessageQueue, Resource, Status, Time};
use bytes::Bytes;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct QueryRouteRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) topic: Option<Resource>,
    /// An encoded `Endpoints` message.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) endpoints: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct QueryRouteResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) message_queues: Vec<MessageQueue>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct QueryAssignmentRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) topic: Option<Resource>,
    #[prost(message, optional, tag = "2")]
    pub(crate) group: Option<Resource>,
    /// An encoded `Endpoints` message.
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) endpoints: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct QueryAssignmentResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) assignments: Vec<Assignment>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Assignment {
    #[prost(message, optional, tag = "1")]
    pub(crate) message_queue: Option<MessageQueue>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HeartbeatRequest {
    #[prost(int32, tag = "2")]
    pub(crate) client_type: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct NotifyClientTerminationRequest {}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SendMessageRequest {
    #[prost(message, repeated, tag = "1")]
    pub(crate) messages: Vec<Message>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SendMessageResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) entries: Vec<SendResultEntry>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SendResultEntry {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
    #[prost(string, tag = "2")]
    pub(crate) message_id: String,
    #[prost(string, tag = "3")]
    pub(crate) transaction_id: String,
    #[prost(int64, tag = "4")]
    pub(crate) offset: i64,
    #[prost(string, tag = "5")]
    pub(crate) recall_handle: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct EndTransactionRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) topic: Option<Resource>,
    #[prost(string, tag = "3")]
    pub(crate) transaction_id: String,
    #[prost(int32, tag = "4")]
    pub(crate) resolution: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RecallMessageRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) topic: Option<Resource>,
    #[prost(string, tag = "2")]
    pub(crate) recall_handle: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RecallMessageResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
    #[prost(string, tag = "2")]
    pub(crate) message_id: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ReceiveMessageRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) group: Option<Resource>,
    #[prost(message, optional, tag = "2")]
    pub(crate) message_queue: Option<QueueTopic>,
    #[prost(message, optional, tag = "3")]
    pub(crate) filter_expression: Option<FilterExpression>,
    #[prost(int32, tag = "4")]
    pub(crate) batch_size: i32,
    #[prost(message, optional, tag = "5")]
    pub(crate) invisible_duration: Option<Time>,
    #[prost(bool, tag = "6")]
    pub(crate) auto_renew: bool,
    #[prost(message, optional, tag = "7")]
    pub(crate) long_polling_timeout: Option<Time>,
    #[prost(string, optional, tag = "8")]
    pub(crate) attempt_id: Option<String>,
}

/// The part of a [`MessageQueue`] that counts in a request.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct QueueTopic {
    #[prost(message, optional, tag = "1")]
    pub(crate) topic: Option<Resource>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct FilterExpression {
    #[prost(int32, tag = "1")]
    pub(crate) kind: i32,
    #[prost(string, tag = "2")]
    pub(crate) expression: String,
}

/// Has exactly one of its fields.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ReceiveMessageResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
    #[prost(message, optional, tag = "2")]
    pub(crate) message: Option<Message>,
    #[prost(message, optional, tag = "3")]
    pub(crate) delivery_timestamp: Option<Time>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AckMessageRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) group: Option<Resource>,
    #[prost(message, optional, tag = "2")]
    pub(crate) topic: Option<Resource>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) entries: Vec<AckMessageEntry>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AckMessageResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) entries: Vec<AckMessageResultEntry>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AckMessageEntry {
    #[prost(string, tag = "1")]
    pub(crate) message_id: String,
    #[prost(string, tag = "2")]
    pub(crate) receipt_handle: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AckMessageResultEntry {
    #[prost(string, tag = "1")]
    pub(crate) message_id: String,
    #[prost(string, tag = "2")]
    pub(crate) receipt_handle: String,
    #[prost(message, optional, tag = "3")]
    pub(crate) status: Option<Status>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ChangeInvisibleDurationRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) group: Option<Resource>,
    #[prost(message, optional, tag = "2")]
    pub(crate) topic: Option<Resource>,
    #[prost(string, tag = "3")]
    pub(crate) receipt_handle: String,
    #[prost(message, optional, tag = "4")]
    pub(crate) invisible_duration: Option<Time>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ChangeInvisibleDurationResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<Status>,
    #[prost(string, tag = "2")]
    pub(crate) receipt_handle: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ForwardMessageToDeadLetterQueueRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) group: Option<Resource>,
    #[prost(message, optional, tag = "2")]
    pub(crate) topic: Option<Resource>,
    #[prost(string, tag = "3")]
    pub(crate) receipt_handle: String,
}
