//! A message from a client, as the parts of a record.

use super::{
    DestinationKind, annotation, header, properties,
    sections::{BodyForm, Envelope, Header, Sections, Standard},
    special::Special,
};
use crate::amqp::protocol::{Error, Value};
use bytes::Bytes;
use highwater_client::{CONTENT_TYPE_HEADER, Record};
use highwater_protocol::{
    api::{REPLY_ID_HEADER, REPLY_TO_HEADER, ReplyAddress},
    batch::RecordHeader,
    types::{EXPIRY_HEADER, PRIORITY_DEFAULT, PRIORITY_HEADER, PRIORITY_MAX, TopicName},
};
use smallvec::SmallVec;

/// A decoded message. Its key, value and text headers are slices of the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    /// The address of the destination, which an anonymous link needs.
    pub(crate) to: Option<String>,
    /// The kind of that destination, if a JMS client has sent the message.
    pub(crate) kind: Option<DestinationKind>,
    /// The time before which the message must not be delivered, in milliseconds since 1970, if that is in the future.
    pub(crate) delivery_time_ms: Option<u64>,
    /// Whether the message has such a time, which may have passed.
    pub(crate) is_scheduled: bool,
    /// The id by which the destination recognizes a repeated send.
    pub(crate) duplicate_id: Option<Bytes>,
    pub(crate) key: Option<Bytes>,
    pub(crate) value: Option<Bytes>,
    pub(crate) headers: Vec<RecordHeader>,
}

impl Message {
    /// Decodes the payload of a delivery that has arrived at `now_ms`.
    pub(crate) fn decode(payload: &Bytes, now_ms: u64) -> Result<Self, Error> {
        let sections = Sections::parse(payload)?;
        let header = Header::decode(sections.header.items)?;
        let standard = Standard::decode(sections.properties.items)?;
        let (form, value) = BodyForm::of(sections.body);

        let mut headers = Vec::with_capacity(8);
        let others = properties::to_headers(sections.application_properties.items, payload, &mut headers)?;
        let special = Special::read(&sections, &mut headers, now_ms)?;
        add_fields(header, &standard, payload, now_ms, &mut headers);
        headers.push(RecordHeader::new(header::ENVELOPE, Envelope::encode(form, &sections, &others)));

        let number = |name| u64::try_from(sections.annotation(name)?.integer()?).ok();
        // Artemis numbers a topic 0 and a queue 1.
        let routing_type = number(annotation::ROUTING_TYPE).and_then(|number| 1_u64.checked_sub(number));
        let kind = match routing_type.or_else(|| number(annotation::DESTINATION_KIND)) {
            Some(0) => Some(DestinationKind::Queue),
            Some(1) => Some(DestinationKind::Topic),
            Some(2) => Some(DestinationKind::TemporaryQueue),
            Some(3) => Some(DestinationKind::TemporaryTopic),
            _ => None,
        };
        let delivery_time_ms = number(annotation::DELIVERY_TIME)
            .or_else(|| number(annotation::DELIVERY_DELAY).map(|delay_ms| now_ms.saturating_add(delay_ms)))
            .or(special.delivery_time_ms);

        let mut message = Self {
            to: standard.to.map(str::to_owned),
            kind,
            delivery_time_ms: delivery_time_ms.filter(|time_ms| *time_ms > now_ms),
            is_scheduled: delivery_time_ms.is_some_and(|time_ms| time_ms > 0),
            duplicate_id: special.duplicate_id,
            key: standard.group_id.map(|group| payload.slice_ref(group.as_bytes())).or(special.group),
            value: value.map(|value| payload.slice_ref(value)),
            headers,
        };
        message.release_if_oversized(payload);
        Ok(message)
    }

    /// Copies the slices if the payload is mostly something else, such as delivery annotations. A record is accounted
    /// for by its own size, so it must not keep a much larger buffer alive.
    fn release_if_oversized(&mut self, payload: &Bytes) {
        let name_bytes: usize = self.headers.iter().map(|header| header.name.len()).sum();
        let values = self.headers.iter_mut().map(|header| &mut header.value).chain([&mut self.key, &mut self.value]);
        let mut values: SmallVec<&mut Bytes, 16> = values.flatten().collect();
        if payload.len() / 2 > name_bytes + values.iter().map(|value| value.len()).sum::<usize>() {
            values.iter_mut().for_each(|value| **value = Bytes::copy_from_slice(value));
        }
    }

    /// Converts the message to a record. Its timestamp is left to the node, since the client's clock may be wrong.
    pub(crate) fn into_record(self, topic: TopicName) -> Record {
        Record { topic, partition: None, timestamp: None, key: self.key, value: self.value, headers: self.headers }
    }
}

/// Adds the headers that show a message's fields to the broker, to selectors and to other protocols.
fn add_fields(header: Header, standard: &Standard<'_>, payload: &Bytes, now_ms: u64, headers: &mut Vec<RecordHeader>) {
    let slice = |text: &str| payload.slice_ref(text.as_bytes());
    let message_id = standard.message_id.and_then(|id| match id {
        Value::String(text) if !text.starts_with(ID_PREFIX) => Some(format!("{ID_PREFIX}AMQP_NO_PREFIX:{text}").into()),
        id => id_text(id, payload),
    });
    let correlation_id = standard.correlation_id.and_then(|id| id_text(id, payload));

    // Native requesters and responders match a reply to its request by this header.
    let is_reply_address = |address: Option<&str>| address.is_some_and(|it| it.parse::<ReplyAddress>().is_ok());
    let reply_id = match (is_reply_address(standard.to), is_reply_address(standard.reply_to)) {
        (true, _) => correlation_id.clone(),
        (false, true) => correlation_id.clone().or_else(|| message_id.clone()),
        (false, false) => None,
    };

    let priority = header.priority.map(|it| it.min(PRIORITY_MAX)).filter(|it| *it != PRIORITY_DEFAULT);
    let absolute_expiry_ms = standard.expiry_ms.and_then(|ms| u64::try_from(ms).ok()).filter(|ms| *ms > 0);
    let relative_expiry_ms = header.ttl_ms.filter(|ms| *ms > 0).map(|ms| now_ms.saturating_add(ms.into()));

    let fields = [
        (header::MESSAGE_ID, message_id),
        (header::CORRELATION_ID, correlation_id),
        (header::SUBJECT, standard.subject.map(slice)),
        (header::TIMESTAMP, standard.created_ms.map(|ms| ms.to_string().into())),
        (header::DELIVERY_MODE, (!header.durable).then(|| "NON_PERSISTENT".into())),
        (header::USER_ID, standard.user_id.map(slice)),
        (header::GROUP_ID, standard.group_id.map(slice)),
        (header::GROUP_SEQUENCE, standard.group_sequence.map(|number| number.cast_signed().to_string().into())),
        (CONTENT_TYPE_HEADER, standard.content_type.map(slice)),
        (REPLY_TO_HEADER, standard.reply_to.map(slice)),
        (REPLY_ID_HEADER, reply_id),
        (PRIORITY_HEADER, priority.map(|priority| priority.to_string().into())),
        (EXPIRY_HEADER, absolute_expiry_ms.or(relative_expiry_ms).map(|ms| ms.to_string().into())),
    ];
    headers.extend(fields.into_iter().filter_map(|(name, value)| Some(RecordHeader::new(name, value?))));
}

/// The start of every JMS message id.
pub(super) const ID_PREFIX: &str = "ID:";

/// Returns an id as a JMS application sees it, according to the AMQP JMS mapping.
fn id_text(id: Value<'_>, payload: &Bytes) -> Option<Bytes> {
    const TYPE_PREFIXES: [&str; 5] = ["AMQP_STRING:", "AMQP_UUID:", "AMQP_ULONG:", "AMQP_BINARY:", "AMQP_NO_PREFIX:"];
    let has_type = |text: &str| TYPE_PREFIXES.iter().any(|prefix| text.starts_with(prefix));

    let text = match id {
        Value::String(text) if text.strip_prefix(ID_PREFIX).is_some_and(has_type) => format!("AMQP_STRING:{text}"),
        Value::String(text) => return Some(payload.slice_ref(text.as_bytes())),
        Value::Ulong(number) => format!("AMQP_ULONG:{number}"),
        Value::Uuid(bytes) => format!("AMQP_UUID:{}", uuid::Uuid::from_bytes(bytes)),
        Value::Binary(bytes) => {
            let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
            let digits = digits.map(|digit| char::from(b"0123456789ABCDEF"[usize::from(digit)]));
            "AMQP_BINARY:".chars().chain(digits).collect()
        }
        _ => return None,
    };
    Some(format!("{ID_PREFIX}{text}").into())
}
