//! Frames of the AMQP and SASL layers. Decoders take a frame without its four-byte size, and encoders write it.

use super::{
    Error, Performative,
    codec::{Decode, Encode, List, Reader, Symbols, Value, Writer, descriptor},
    condition,
};
use bytes::Bytes;

/// The bytes with which each side starts the AMQP layer.
pub const AMQP_HEADER: [u8; 8] = *b"AMQP\x00\x01\x00\x00";
/// The bytes with which each side starts the SASL layer.
pub const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";

/// Size of a frame's size field, in bytes. It is also the unit of the offset of the frame's body.
const WORD_BYTES: usize = 4;
/// Offset of the body in a frame without an extended header, in words.
const BODY_OFFSET_MIN: u8 = 2;

/// Size of a frame without its payload up to which the payload shares its buffer, in bytes.
const SHARED_OVERHEAD_BYTES_MAX: usize = 256;

/// The type of a frame.
#[derive(Clone, Copy, Debug)]
pub(super) enum Layer {
    Amqp = 0,
    Sasl = 1,
}

/// A frame of the AMQP layer.
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    pub channel: u16,
    /// Absent in a heartbeat.
    pub performative: Option<Performative>,
    /// The part of a message that a `transfer` carries.
    pub payload: Bytes,
}

impl Frame {
    pub fn decode(frame: Bytes) -> Result<Self, Error> {
        let (channel, body) = split(&frame, Layer::Amqp)?;
        let mut reader = Reader::new(body);
        let performative = if body.is_empty() { None } else { Some(Performative::decode(reader.value()?)?) };

        // A payload is accounted for by its own size, so it must not keep a much larger frame alive.
        let payload = match frame.len() - reader.rest().len() {
            ..=SHARED_OVERHEAD_BYTES_MAX => frame.slice_ref(reader.rest()),
            _ => Bytes::copy_from_slice(reader.rest()),
        };
        Ok(Self { channel, performative, payload })
    }
}

#[cfg(any(test, feature = "testing"))]
impl Frame {
    pub fn new(channel: u16, performative: Performative) -> Self {
        Self { channel, performative: Some(performative), payload: Bytes::new() }
    }

    pub fn to_bytes(&self) -> Bytes {
        let mut writer = Writer::default();
        let body = self.performative.as_ref().map(|body| body as &dyn Encode);
        write(&mut writer, Layer::Amqp, self.channel, body, self.payload.len());
        writer.raw(&self.payload);
        writer.0.into()
    }
}

/// Returns a frame's channel and body.
fn split(frame: &[u8], layer: Layer) -> Result<(u16, &[u8]), Error> {
    let invalid = |problem: String| Error::new(condition::FRAMING_ERROR, problem);
    let [offset, kind, high, low, ..] = *frame else { return Err(invalid("frame shorter than 8 bytes".into())) };
    if kind != layer as u8 {
        return Err(invalid(format!("expected a frame of type {}, found type {kind}", layer as u8)));
    }

    let body = (offset >= BODY_OFFSET_MIN).then(|| frame.get((usize::from(offset) - 1) * WORD_BYTES..)).flatten();
    let body = body.ok_or_else(|| invalid(format!("data offset {offset} is outside the frame")))?;
    Ok((u16::from_be_bytes([high, low]), body))
}

/// Writes a frame up to its payload of `payload_len` bytes, which must follow. Returns the size of the frame.
pub(super) fn write(
    writer: &mut Writer,
    layer: Layer,
    channel: u16,
    body: Option<&dyn Encode>,
    payload_len: usize,
) -> usize {
    let start = writer.0.len();
    let [high, low] = channel.to_be_bytes();
    writer.raw(&[0, 0, 0, 0, BODY_OFFSET_MIN, layer as u8, high, low]);
    if let Some(body) = body {
        writer.put(body);
    }

    let size = writer.0.len() - start + payload_len;
    writer.0[start..start + WORD_BYTES].copy_from_slice(&u32::try_from(size).unwrap_or(u32::MAX).to_be_bytes());
    size
}

/// A frame of the SASL layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SaslFrame {
    Mechanisms(Vec<String>),
    Init { mechanism: String, response: Option<Bytes> },
    Challenge(Bytes),
    Response(Bytes),
    Outcome { code: SaslCode, data: Option<Bytes> },
}

/// The result of a SASL exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaslCode {
    Ok = 0,
    /// The credentials are wrong.
    Auth = 1,
    /// A system error, which may be permanent or temporary.
    Sys = 2,
    SysPerm = 3,
    SysTemp = 4,
}

impl SaslFrame {
    pub fn decode(frame: &[u8]) -> Result<Self, Error> {
        let (_, body) = split(frame, Layer::Sasl)?;
        let (descriptor, mut fields) = List::described(Reader::new(body).value()?)?;
        Ok(match descriptor {
            descriptor::SASL_MECHANISMS => Self::Mechanisms(fields.or_default("sasl-server-mechanisms")?),
            descriptor::SASL_INIT => {
                Self::Init { mechanism: fields.required("mechanism")?, response: fields.optional("initial-response")? }
            }
            descriptor::SASL_CHALLENGE => Self::Challenge(fields.or_default("challenge")?),
            descriptor::SASL_RESPONSE => Self::Response(fields.or_default("response")?),
            descriptor::SASL_OUTCOME => {
                Self::Outcome { code: fields.required("code")?, data: fields.optional("additional-data")? }
            }
            _ => return Err(Error::malformed(&format!("unknown SASL frame {descriptor:#x}"))),
        })
    }

    pub fn to_bytes(&self) -> Bytes {
        let mut writer = Writer::default();
        write(&mut writer, Layer::Sasl, 0, Some(self), 0);
        writer.0.into()
    }
}

impl Encode for SaslFrame {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Mechanisms(names) => writer.composite(descriptor::SASL_MECHANISMS, &[&Symbols(names)]),
            Self::Init { mechanism, response } => {
                writer.composite(descriptor::SASL_INIT, &[&Value::Symbol(mechanism), response]);
            }
            Self::Challenge(challenge) => writer.composite(descriptor::SASL_CHALLENGE, &[challenge]),
            Self::Response(response) => writer.composite(descriptor::SASL_RESPONSE, &[response]),
            Self::Outcome { code, data } => writer.composite(descriptor::SASL_OUTCOME, &[&(*code as u8), data]),
        }
    }
}

impl Decode<'_> for SaslCode {
    fn decode(value: Value<'_>) -> Option<Self> {
        [Self::Ok, Self::Auth, Self::Sys, Self::SysPerm, Self::SysTemp].get(usize::from(u8::decode(value)?)).copied()
    }
}
