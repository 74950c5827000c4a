//! Typed access to records: values through serde, text, headers and times.

use super::{Delivery, Record};
use bytes::Bytes;
use highwater_protocol::{
    Error, ErrorKind, Result,
    types::{TopicName, time_from_ms, time_to_ms},
};
use serde::{Serialize, de::DeserializeOwned};
use std::time::SystemTime;

/// Name of the header with the media type of a record's value.
pub const CONTENT_TYPE_HEADER: &str = "content-type";
const JSON: &str = "application/json";
const MSGPACK: &str = "application/msgpack";
/// Nesting at which decoding fails instead of exhausting the stack. It is the limit that `serde_json` has.
const MSGPACK_DEPTH_MAX: usize = 128;

type Source = Box<dyn std::error::Error + Send + Sync>;

impl Record {
    /// Creates a record whose value is JSON, with the header `content-type: application/json`.
    ///
    /// ```
    /// # mod highwater { pub use {highwater_client::*, highwater_protocol::{types::*, *}}; }
    /// use highwater::{Delivery, Record, TopicName};
    ///
    /// const ORDERS: TopicName = TopicName::from_static("orders");
    /// let record = Record::json(ORDERS, &("apples", 2))?.key("ada");
    ///
    /// let delivery = Delivery::from(record);
    /// assert_eq!(delivery.json::<(&str, u32)>()?, ("apples", 2));
    /// # Ok::<_, highwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if JSON cannot represent the value, as with a map whose keys are lists.
    pub fn json(topic: TopicName, value: &(impl Serialize + ?Sized)) -> Result<Self> {
        Self::encoded(topic, JSON, serde_json::to_vec(value).map_err(Source::from))
    }

    /// Creates a record whose value is MessagePack, with the header `content-type: application/msgpack`. Structs are
    /// written as maps, so that they can gain fields and other languages can read them.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the value's serialization fails.
    pub fn msgpack(topic: TopicName, value: &(impl Serialize + ?Sized)) -> Result<Self> {
        Self::encoded(topic, MSGPACK, rmp_serde::to_vec_named(value).map_err(Source::from))
    }

    fn encoded(topic: TopicName, content_type: &'static str, value: Result<Vec<u8>, Source>) -> Result<Self> {
        let value = value.map_err(|source| {
            let message = format!("failed to encode a record for topic {topic} as {content_type}");
            Error::new(ErrorKind::Invalid, message).with_source(source)
        })?;
        Ok(Self::new(topic, value).header(CONTENT_TYPE_HEADER, content_type))
    }

    /// Creates a record with a null value, which by convention marks its key as deleted.
    pub fn tombstone(topic: TopicName, key: impl Into<Bytes>) -> Self {
        Self { value: None, ..Self::new(topic, Bytes::new()).key(key) }
    }

    /// Sets the timestamp, which is stored in whole milliseconds. Default: the time of sending.
    #[must_use]
    pub fn at(self, time: SystemTime) -> Self {
        self.timestamp(time_to_ms(time))
    }

    /// Sets the time from which work queues no longer deliver the record. Ordinary consumers still get it.
    #[must_use]
    pub fn expires(self, time: SystemTime) -> Self {
        self.expires_at(u64::try_from(time_to_ms(time)).unwrap_or(0))
    }

    /// Schedules the record for a later time. `schedule` is the topic that
    /// [`Admin::ensure_schedule`](super::Admin::ensure_schedule) returned for the record's topic. A time in the past
    /// means at once; the broker rejects a time that is more than ten years ahead.
    #[must_use]
    pub fn scheduled(self, schedule: &TopicName, time: SystemTime) -> Self {
        // Rounded up, because a record must not arrive early.
        let ms = time_to_ms(time);
        let ms = ms.saturating_add((time_from_ms(ms) < time).into());
        self.deliver_at(schedule, u64::try_from(ms).unwrap_or(0))
    }
}

impl From<Record> for Delivery {
    /// Converts a record as if it were the first of its partition, for unit tests of handlers.
    fn from(record: Record) -> Self {
        Self {
            topic: record.topic,
            partition: record.partition.unwrap_or(0),
            offset: 0,
            timestamp: record.timestamp.unwrap_or(0),
            key: record.key,
            value: record.value,
            headers: record.headers,
            leader_epoch: 0,
            attempt: 1,
            redelivered: false,
        }
    }
}

impl Delivery {
    /// Creates the first delivery of a record, for unit tests of handlers. Any [`Record`] converts with `into`.
    pub fn new(topic: TopicName, value: impl Into<Bytes>) -> Self {
        Record::new(topic, value).into()
    }

    /// Decodes the value as JSON, whatever its `content-type`.
    ///
    /// # Errors
    /// [`ErrorKind::Decode`] if the value is null or does not match `T`.
    pub fn json<'a, T: serde::Deserialize<'a>>(&'a self) -> Result<T> {
        let value = self.required("value", &self.value)?;
        serde_json::from_slice(value).map_err(|source| self.decode_error("value", "JSON", source.into()))
    }

    /// Decodes the value as MessagePack, whatever its `content-type`.
    ///
    /// # Errors
    /// [`ErrorKind::Decode`] if the value is null, does not match `T`, or continues after it.
    pub fn msgpack<T: DeserializeOwned>(&self) -> Result<T> {
        let mut unread = self.required("value", &self.value)?;
        let mut decoder = rmp_serde::Deserializer::new(&mut unread);
        decoder.set_max_depth(MSGPACK_DEPTH_MAX);

        // Every text starts with a valid MessagePack integer, so only the rest shows that it is something else.
        let source = match T::deserialize(&mut decoder) {
            Ok(value) if unread.is_empty() => return Ok(value),
            Ok(_) => format!("{} bytes follow the first value", unread.len()).into(),
            Err(error) => error.into(),
        };
        Err(self.decode_error("value", "MessagePack", source))
    }

    /// Decodes the value as MessagePack if its `content-type` header says so, and otherwise as JSON.
    ///
    /// # Errors
    /// [`ErrorKind::Decode`] if the value is null or does not match `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T> {
        // Besides ours, `application/x-msgpack` and `application/vnd.msgpack` are in use.
        let media_type = self.header_text(CONTENT_TYPE_HEADER).and_then(|header| header.split(';').next());
        match media_type.is_some_and(|name| name.trim().to_ascii_lowercase().ends_with("msgpack")) {
            true => self.msgpack(),
            false => self.json(),
        }
    }

    /// Returns the value as text.
    ///
    /// # Errors
    /// [`ErrorKind::Decode`] if the value is null or not UTF-8.
    pub fn text(&self) -> Result<&str> {
        self.utf8("value", &self.value)
    }

    /// Returns the key as text.
    ///
    /// # Errors
    /// [`ErrorKind::Decode`] if the record has no key, or the key is not UTF-8.
    pub fn key_text(&self) -> Result<&str> {
        self.utf8("key", &self.key)
    }

    /// Returns the value of the last header with this name; `None` if there is none, or its value is null.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        self.headers.iter().rfind(|header| header.name == name)?.value.as_ref()
    }

    /// Like [`header`](Self::header), but also `None` if the value is not UTF-8.
    pub fn header_text(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.header(name)?).ok()
    }

    /// Returns the record's timestamp.
    pub fn time(&self) -> SystemTime {
        time_from_ms(self.timestamp)
    }

    fn utf8<'a>(&self, part: &str, bytes: &'a Option<Bytes>) -> Result<&'a str> {
        std::str::from_utf8(self.required(part, bytes)?)
            .map_err(|source| self.decode_error(part, "text", source.into()))
    }

    fn required<'a>(&self, part: &str, bytes: &'a Option<Bytes>) -> Result<&'a [u8]> {
        bytes.as_deref().ok_or_else(|| {
            let message = format!("record {}/{}:{} has no {part}", self.topic, self.partition, self.offset);
            Error::new(ErrorKind::Decode, message).with_advice(format!("check for a null {part} before decoding it"))
        })
    }

    fn decode_error(&self, part: &str, format: &str, source: Source) -> Error {
        let Self { topic, partition, offset, .. } = self;
        let message = format!("failed to decode the {part} of record {topic}/{partition}:{offset} as {format}");
        Error::new(ErrorKind::Decode, message).with_source(source)
    }
}
