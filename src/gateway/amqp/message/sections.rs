//! The sections of an encoded message, and the envelope that stores those which a record has no place for.

use crate::amqp::protocol::{
    Error,
    codec::{Described, Encode, List, Reader, Value, Writer, descriptor},
};
use bytes::Bytes;

/// The start of an envelope: a byte that UTF-8 never has, so that protocols with text headers leave it out, and a
/// version.
const ENVELOPE_PREFIX: [u8; 2] = [0xff, 1];

/// A list or map section.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Section<'a> {
    /// The section with its descriptor; empty if the message lacks it.
    pub(super) encoded: &'a [u8],
    pub(super) items: List<'a>,
}

/// The sections of a message, without its delivery annotations.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sections<'a> {
    pub(super) header: Section<'a>,
    pub(super) annotations: Section<'a>,
    pub(super) properties: Section<'a>,
    pub(super) application_properties: Section<'a>,
    /// All body sections, with their descriptors. Their content is not checked.
    pub(super) body: &'a [u8],
    pub(super) footer: Section<'a>,
}

impl<'a> Sections<'a> {
    /// Splits a message. The order of its sections is not checked, since some clients do not keep it.
    pub(super) fn parse(message: &'a [u8]) -> Result<Self, Error> {
        let mut sections = Self::default();
        let mut body = 0..0;
        let mut reader = Reader::new(message);

        while !reader.rest().is_empty() {
            let start = message.len() - reader.rest().len();
            let Value::Described(section) = reader.value()? else {
                return Err(Error::malformed("a message has a value that is not a section"));
            };
            let end = message.len() - reader.rest().len();

            let slot = match section.descriptor {
                descriptor::HEADER => &mut sections.header,
                descriptor::DELIVERY_ANNOTATIONS => continue,
                descriptor::MESSAGE_ANNOTATIONS => &mut sections.annotations,
                descriptor::PROPERTIES => &mut sections.properties,
                descriptor::APPLICATION_PROPERTIES => &mut sections.application_properties,
                descriptor::FOOTER => &mut sections.footer,
                descriptor::DATA | descriptor::SEQUENCE | descriptor::VALUE if body.is_empty() || body.end == start => {
                    body = if body.is_empty() { start..end } else { body.start..end };
                    continue;
                }
                _ => return Err(Error::malformed("a message has an unknown section, or two bodies")),
            };
            if !slot.encoded.is_empty() {
                return Err(Error::malformed("a message has a section twice"));
            }
            *slot = Section { encoded: &message[start..end], items: items(section)? };
        }

        Ok(Self { body: &message[body], ..sections })
    }

    /// Returns the value of a message annotation.
    pub(super) fn annotation(&self, name: &str) -> Option<Value<'a>> {
        let mut entries = self.annotations.items;
        while !entries.is_empty() {
            let (key, value) = (entries.value().ok()?, entries.encoded().ok()?);
            if key.text() == Some(name) {
                return Reader::new(value).value().ok();
            }
        }
        None
    }
}

fn items(section: Described<'_>) -> Result<List<'_>, Error> {
    let is_list = matches!(section.descriptor, descriptor::HEADER | descriptor::PROPERTIES);
    match (section.value()?, is_list) {
        (Value::List(items), true) | (Value::Map(items), false) => Ok(items),
        (Value::Null, _) => Ok(List::default()),
        _ => Err(Error::malformed("a section of a message has the wrong type")),
    }
}

/// The fields of a message's header that a sender sets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Header {
    pub(super) durable: bool,
    pub(super) priority: Option<u8>,
    pub(super) ttl_ms: Option<u32>,
}

impl Header {
    pub(super) fn decode(mut fields: List<'_>) -> Result<Self, Error> {
        Ok(Self {
            durable: fields.or_default("durable")?,
            priority: fields.optional("priority")?,
            ttl_ms: fields.optional("ttl")?,
        })
    }

    pub(super) fn write(self, delivery_count: u32, writer: &mut Writer) {
        let delivery_count = (delivery_count > 0).then_some(delivery_count);
        let Self { durable, priority, ttl_ms } = &self;
        writer.composite(descriptor::HEADER, &[durable, priority, ttl_ms, &Value::Null, &delivery_count]);
    }
}

/// The fields of a message's properties section that the gateway reads or writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Standard<'a> {
    pub(super) message_id: Option<Value<'a>>,
    /// The sender's own claim, if it is text. The gateway does not compare it with the login.
    pub(super) user_id: Option<&'a str>,
    pub(super) to: Option<&'a str>,
    pub(super) subject: Option<&'a str>,
    pub(super) reply_to: Option<&'a str>,
    pub(super) correlation_id: Option<Value<'a>>,
    pub(super) content_type: Option<&'a str>,
    pub(super) expiry_ms: Option<i64>,
    pub(super) created_ms: Option<i64>,
    pub(super) group_id: Option<&'a str>,
    pub(super) group_sequence: Option<u32>,
}

impl<'a> Standard<'a> {
    pub(super) fn decode(mut fields: List<'a>) -> Result<Self, Error> {
        Ok(Self {
            message_id: fields.nested(Ok)?,
            user_id: match fields.value()? {
                Value::Binary(bytes) if !bytes.is_empty() => str::from_utf8(bytes).ok(),
                _ => None,
            },
            to: fields.optional("to")?,
            subject: fields.optional("subject")?,
            reply_to: fields.optional("reply-to")?,
            correlation_id: fields.nested(Ok)?,
            content_type: fields.optional("content-type")?,
            expiry_ms: fields.skip(1)?.optional("absolute-expiry-time")?,
            created_ms: fields.optional("creation-time")?,
            group_id: fields.optional("group-id")?,
            group_sequence: fields.optional("group-sequence")?,
        })
    }

    /// Writes a copy of a section without its expiry time. Returns `None`, and writes nothing, if it has none.
    pub(super) fn write_without_expiry(mut fields: List<'_>, writer: &mut Writer) -> Option<()> {
        const EXPIRY_POSITION: usize = 8;
        const FIELD_COUNT: usize = 13;
        let mut lookahead = fields;
        lookahead.skip(EXPIRY_POSITION).ok()?.value().ok()?.integer().filter(|ms| *ms > 0)?;

        let mut values = [Value::Null; FIELD_COUNT];
        for value in &mut values {
            *value = fields.value().ok()?;
        }
        values[EXPIRY_POSITION] = Value::Null;
        writer.composite(descriptor::PROPERTIES, &values.each_ref().map(|value| value as &dyn Encode));
        Some(())
    }

    pub(super) fn write(&self, writer: &mut Writer) {
        writer.composite(
            descriptor::PROPERTIES,
            &[
                &self.message_id,
                &self.user_id.map(|user| Value::Binary(user.as_bytes())),
                &self.to.map(Value::String),
                &self.subject.map(Value::String),
                &self.reply_to.map(Value::String),
                &self.correlation_id,
                &self.content_type.map(Value::Symbol),
                &Value::Null,
                &self.expiry_ms.map(Value::Timestamp),
                &self.created_ms.map(Value::Timestamp),
                &self.group_id.map(Value::String),
                &self.group_sequence,
            ],
        );
    }
}

/// The way in which a record's value stands for a message's body. The numbers are stored in envelopes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BodyForm {
    /// The value holds the encoded body sections, and is null if there are none.
    Sections = 0,
    /// The body is a string, or null.
    String = 1,
    /// The body is one data section.
    Data = 2,
    /// The body is a binary value.
    Binary = 3,
}

impl BodyForm {
    /// Returns the form of the body sections, and the record's value.
    pub(super) fn of(body: &[u8]) -> (Self, Option<&[u8]>) {
        let mut reader = Reader::new(body);
        let only = match reader.value() {
            Ok(Value::Described(section)) if reader.rest().is_empty() => Some((section.descriptor, section.value())),
            _ => None,
        };
        match only {
            Some((descriptor::VALUE, Ok(Value::String(text)))) => (Self::String, Some(text.as_bytes())),
            Some((descriptor::VALUE, Ok(Value::Null))) => (Self::String, None),
            Some((descriptor::VALUE, Ok(Value::Binary(bytes)))) => (Self::Binary, Some(bytes)),
            Some((descriptor::DATA, Ok(Value::Binary(bytes)))) => (Self::Data, Some(bytes)),
            _ => (Self::Sections, (!body.is_empty()).then_some(body)),
        }
    }

    /// Whether a value can have this form. A client of another protocol may have changed it and kept the headers.
    fn fits(self, value: Option<&[u8]>) -> bool {
        match (self, value) {
            (Self::Sections | Self::String, None) | (Self::Data | Self::Binary, Some(_)) => true,
            (Self::Data | Self::Binary, None) => false,
            (Self::String, Some(text)) => str::from_utf8(text).is_ok(),
            (Self::Sections, Some(body)) => Sections::parse(body).is_ok_and(|it| it.body.len() == body.len()),
        }
    }

    /// Writes what precedes a value of this form in a message.
    pub(super) fn write_prefix(self, value: Option<&[u8]>, writer: &mut Writer) {
        if self != Self::Sections {
            writer.descriptor(if self == Self::Data { descriptor::DATA } else { descriptor::VALUE });
        }
        match (self, value) {
            (Self::Sections, _) => {}
            (_, None) => writer.put(&Value::Null),
            (Self::String, Some(text)) => writer.string_prefix(text.len()),
            (Self::Data | Self::Binary, Some(bytes)) => writer.binary_prefix(bytes.len()),
        }
    }
}

/// The value of the envelope header: its prefix, the body's form, and the sections other than the body. Its
/// application properties are only those that no header can hold.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envelope<'a> {
    pub(super) form: BodyForm,
    pub(super) header: Header,
    pub(super) sections: Sections<'a>,
}

impl<'a> Envelope<'a> {
    /// `application_properties` is an encoded section, or empty.
    pub(super) fn encode(form: BodyForm, sections: &Sections<'_>, application_properties: &[u8]) -> Bytes {
        let Sections { header, annotations, properties, footer, .. } = sections;
        let parts: [&[u8]; 7] = [
            &ENVELOPE_PREFIX,
            &[form as u8],
            header.encoded,
            annotations.encoded,
            properties.encoded,
            application_properties,
            footer.encoded,
        ];
        parts.concat().into()
    }

    /// Returns `None` unless the envelope is valid and fits the record's value.
    pub(super) fn decode(envelope: &'a [u8], value: Option<&[u8]>) -> Option<Self> {
        let (form, sections) = envelope.strip_prefix(&ENVELOPE_PREFIX)?.split_first()?;
        let forms = [BodyForm::Sections, BodyForm::String, BodyForm::Data, BodyForm::Binary];
        let form = forms.get(usize::from(*form)).copied().filter(|form| form.fits(value))?;
        let sections = Sections::parse(sections).ok()?;
        Some(Self { form, header: Header::decode(sections.header.items).ok()?, sections })
    }
}
