//! The messages of `apache.rocketmq.v2`, with only the fields that the gateway reads or writes.
//!
//! Enums are plain numbers, the members of a `oneof` are optional fields, and a map is a list of its entries: the
//! encoding is the same. Every response has its status in field 1, so [`StatusResponse`] is a valid one of each.

mod calls;
mod settings;

pub(crate) use calls::*;
pub(crate) use settings::*;

use bytes::Bytes;
use std::time::Duration;

/// Values of the enum `MessageType`.
pub(crate) mod message_type {
    pub(crate) const NORMAL: i32 = 1;
    pub(crate) const FIFO: i32 = 2;
    pub(crate) const DELAY: i32 = 3;
    pub(crate) const TRANSACTION: i32 = 4;
}

/// Values of the enum `Encoding`.
pub(crate) mod encoding {
    pub(crate) const IDENTITY: i32 = 1;
    pub(crate) const GZIP: i32 = 2;
}

/// The outcome of a call, or of one of its entries. gRPC's own status is OK even if this one is not.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Status {
    #[prost(int32, tag = "1")]
    pub(crate) code: i32,
    #[prost(string, tag = "2")]
    pub(crate) message: String,
}

/// A `google.protobuf.Duration`, or a `google.protobuf.Timestamp`: the time since 1970.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Time {
    #[prost(int64, tag = "1")]
    pub(crate) seconds: i64,
    #[prost(int32, tag = "2")]
    pub(crate) nanos: i32,
}

/// A topic or a consumer group.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Resource {
    /// Returned to the client, and otherwise ignored, as by RocketMQ.
    #[prost(string, tag = "1")]
    pub(crate) namespace: String,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Broker {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// An encoded `Endpoints` message.
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) endpoints: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct MessageQueue {
    #[prost(message, optional, tag = "1")]
    pub(crate) topic: Option<Resource>,
    #[prost(int32, tag = "2")]
    pub(crate) id: i32,
    #[prost(int32, tag = "3")]
    pub(crate) permission: i32,
    #[prost(message, optional, tag = "4")]
    pub(crate) broker: Option<Broker>,
    #[prost(int32, repeated, tag = "5")]
    pub(crate) accept_message_types: Vec<i32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Message {
    #[prost(message, optional, tag = "1")]
    pub(crate) topic: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) user_properties: Vec<Property>,
    #[prost(message, optional, tag = "3")]
    pub(crate) system_properties: Option<SystemProperties>,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) body: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Property {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) value: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SystemProperties {
    #[prost(string, optional, tag = "1")]
    pub(crate) tag: Option<String>,
    #[prost(string, repeated, tag = "2")]
    pub(crate) keys: Vec<String>,
    #[prost(string, tag = "3")]
    pub(crate) message_id: String,
    #[prost(message, optional, tag = "4")]
    pub(crate) body_digest: Option<Digest>,
    #[prost(int32, tag = "5")]
    pub(crate) body_encoding: i32,
    #[prost(int32, tag = "6")]
    pub(crate) message_type: i32,
    #[prost(message, optional, tag = "7")]
    pub(crate) born_timestamp: Option<Time>,
    #[prost(string, tag = "8")]
    pub(crate) born_host: String,
    #[prost(message, optional, tag = "9")]
    pub(crate) store_timestamp: Option<Time>,
    #[prost(message, optional, tag = "11")]
    pub(crate) delivery_timestamp: Option<Time>,
    #[prost(string, optional, tag = "12")]
    pub(crate) receipt_handle: Option<String>,
    #[prost(int32, tag = "13")]
    pub(crate) queue_id: i32,
    #[prost(int64, optional, tag = "14")]
    pub(crate) queue_offset: Option<i64>,
    #[prost(int32, optional, tag = "16")]
    pub(crate) delivery_attempt: Option<i32>,
    #[prost(string, optional, tag = "17")]
    pub(crate) message_group: Option<String>,
    #[prost(string, optional, tag = "18")]
    pub(crate) trace_context: Option<String>,
    #[prost(message, optional, tag = "19")]
    pub(crate) orphaned_transaction_recovery_duration: Option<Time>,
    #[prost(string, optional, tag = "21")]
    pub(crate) lite_topic: Option<String>,
    #[prost(int32, optional, tag = "22")]
    pub(crate) priority: Option<i32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Digest {
    #[prost(int32, tag = "1")]
    pub(crate) algorithm: i32,
    #[prost(string, tag = "2")]
    pub(crate) checksum: String,
}

impl Time {
    pub(crate) fn from_millis(ms: i64) -> Self {
        // Java's client throws an exception for a time outside the years 1 to 9999.
        let ms = ms.clamp(0, 253_402_300_799_999);
        Self { seconds: ms / 1_000, nanos: i32::try_from(ms % 1_000 * 1_000_000).unwrap_or(0) }
    }

    pub(crate) fn millis(&self) -> i64 {
        self.seconds.saturating_mul(1_000).saturating_add(i64::from(self.nanos) / 1_000_000)
    }

    /// Returns the duration; `None` if it is negative.
    pub(crate) fn duration(&self) -> Option<Duration> {
        u64::try_from(self.millis()).ok().map(Duration::from_millis)
    }
}

impl From<Duration> for Time {
    fn from(duration: Duration) -> Self {
        Self::from_millis(i64::try_from(duration.as_millis()).unwrap_or(i64::MAX))
    }
}
