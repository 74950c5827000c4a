//! Frames of the native protocol. A frame has a fixed-size header, an encoded message and a body (raw record batches).

use crate::{
    advice::Advice,
    api::{Kind, Message},
    limits,
};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Version of the frame header. Messages evolve by adding fields, so this number changes only with the layout of the
/// header itself.
pub const VERSION: u8 = 1;
/// Bytes of the fixed header.
pub const HEADER_LEN: usize = 16;
/// Size limit of a request's encoded message, in bytes: it bounds what a decoder allocates for names and lists.
pub const MESSAGE_BYTES_MAX: u32 = limits::FRAME_MESSAGE_BYTES_MAX;
/// Size limit of a body, in bytes: the batches of one fetch response or of one produce request.
pub const BODY_BYTES_MAX: u32 = limits::FRAME_BODY_BYTES_MAX;

/// The fixed-size header at the start of each frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The kind of the frame's message.
    pub kind: Kind,
    /// The correlation id, chosen by the requester and repeated in the response.
    pub correlation_id: u32,
    /// Length of the encoded message, in bytes.
    pub message_len: u32,
    /// Length of the body, in bytes.
    pub body_len: u32,
}

/// A decoded frame: its message and its raw body.
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    /// The correlation id, chosen by the requester and repeated in the response.
    pub correlation_id: u32,
    /// The decoded message.
    pub message: Message,
    /// Record batches. An outgoing body may have several parts, so that they need not be concatenated; a decoded body
    /// has at most one.
    pub body: Vec<Bytes>,
}

/// A malformed frame. The connection that carried it is closed, with this error's message as the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header has an unsupported version.
    #[error("unsupported frame version {found}: expected {VERSION}")]
    Version {
        /// The version received.
        found: u8,
    },
    /// The header names a kind of message that this side does not know.
    #[error("unknown frame kind {found}")]
    UnknownKind {
        /// The kind received.
        found: u8,
    },
    /// The message or the body is longer than its limit.
    #[error("frame {part} is too large: {len} bytes, the limit is {max}")]
    TooLong {
        /// The part that is too long: `message` or `body`.
        part: &'static str,
        /// The length that the header declares, in bytes.
        len: u32,
        /// The limit on that part's length, in bytes.
        max: u32,
    },
    /// The frame ends before its header is complete, or before the length that the header declares.
    #[error("frame is truncated: got {found} of {expected} bytes")]
    Truncated {
        /// Bytes received.
        found: usize,
        /// Bytes expected.
        expected: usize,
    },
    /// The message does not decode as the kind in the header.
    #[error("failed to decode {kind:?} message: {reason}")]
    InvalidMessage {
        /// The message kind that the header declares.
        kind: Kind,
        /// The decoder's error message.
        reason: String,
    },
}

impl Advice for FrameError {
    fn advice(&self) -> String {
        match self {
            Self::Version { .. } | Self::UnknownKind { .. } => {
                "upgrade the client or the node so that they are at most one version apart".into()
            }
            Self::TooLong { max, .. } => format!("send or request at most {max} bytes at a time"),
            Self::Truncated { .. } | Self::InvalidMessage { .. } => {
                "report this to the maintainers of the peer's software: it encodes frames incorrectly".into()
            }
        }
    }
}

impl Header {
    /// Reads a request's header, rejecting lengths over the limits before any buffer is allocated.
    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        Self::decode_with_limit(MESSAGE_BYTES_MAX, bytes)
    }

    /// Reads a header, rejecting a message longer than `message_bytes_max`.
    pub fn decode_with_limit(message_bytes_max: u32, mut bytes: &[u8]) -> Result<Self, FrameError> {
        if bytes.len() < HEADER_LEN {
            return Err(FrameError::Truncated { found: bytes.len(), expected: HEADER_LEN });
        }

        let version = bytes.get_u8();
        if version != VERSION {
            return Err(FrameError::Version { found: version });
        }

        let kind = bytes.get_u8();
        let kind = Kind::from_u8(kind).ok_or(FrameError::UnknownKind { found: kind })?;
        let _flags = bytes.get_u16();
        let header =
            Self { kind, correlation_id: bytes.get_u32(), message_len: bytes.get_u32(), body_len: bytes.get_u32() };

        if header.message_len > message_bytes_max {
            return Err(FrameError::TooLong { part: "message", len: header.message_len, max: message_bytes_max });
        }
        if header.body_len > BODY_BYTES_MAX {
            return Err(FrameError::TooLong { part: "body", len: header.body_len, max: BODY_BYTES_MAX });
        }
        Ok(header)
    }

    /// Returns the length of message and body together, in bytes.
    pub fn payload_len(&self) -> usize {
        self.message_len as usize + self.body_len as usize
    }
}

impl Frame {
    /// Creates a frame without a body.
    pub fn new(correlation_id: u32, message: impl Into<Message>) -> Self {
        Self { correlation_id, message: message.into(), body: Vec::new() }
    }

    /// Sets the frame's body.
    pub fn with_body(mut self, body: Vec<Bytes>) -> Self {
        self.body = body;
        self
    }

    /// Encodes header and message into one buffer; the parts of the body are sent after it.
    pub fn encode_without_body(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(128);
        out.put_bytes(0, HEADER_LEN);
        self.message.encode(&mut out);

        let message_len = u32::try_from(out.len() - HEADER_LEN).expect("encoded message is smaller than 4 GiB");
        let body_len = u32::try_from(self.body.iter().map(Bytes::len).sum::<usize>())
            .expect("bodies are bounded by BODY_BYTES_MAX");

        let mut header = &mut out[..HEADER_LEN];
        header.put_u8(VERSION);
        header.put_u8(self.message.kind() as u8);
        header.put_u16(0);
        header.put_u32(self.correlation_id);
        header.put_u32(message_len);
        header.put_u32(body_len);
        out.freeze()
    }

    /// Decodes what follows a header: `payload` holds exactly the message and the body.
    pub fn decode(header: Header, payload: Bytes) -> Result<Self, FrameError> {
        if payload.len() != header.payload_len() {
            return Err(FrameError::Truncated { found: payload.len(), expected: header.payload_len() });
        }

        let encoded = payload.slice(..header.message_len as usize);
        let body = payload.slice(header.message_len as usize..);
        let message = Message::decode(header.kind, &encoded)
            .map_err(|reason| FrameError::InvalidMessage { kind: header.kind, reason })?;
        let body = if body.is_empty() { Vec::new() } else { vec![body] };
        Ok(Self { correlation_id: header.correlation_id, message, body })
    }

    /// Returns the body as one slice, concatenating its parts if there are several.
    pub fn body(&self) -> Bytes {
        match self.body.as_slice() {
            [] => Bytes::new(),
            [part] => part.clone(),
            parts => parts.concat().into(),
        }
    }
}
