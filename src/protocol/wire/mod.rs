//! The native protocol: its frames, and the ordered streams that carry them. Client and gateway share it; only `quic`
//! and `tcp` use sockets.
//!
//! ```text
//! 0         1      2       4                8             12         16
//! ├ version ┼ kind ┼ flags ┼ correlation_id ┼ message_len ┼ body_len ┤ message (rmp-serde map) │ body (record batches)
//! ```
//! All integers are big-endian. Messages are maps with one-letter names: a reader skips unknown fields and gives
//! missing ones their defaults, so versions N and N−1 understand each other.
//!
//! A client opens a connection (ALPN `highwater/1`), then streams. The first frame of a connection's first stream
//! is [`Hello`]; requests may follow on any stream. **Responses on one stream arrive in the order of its requests**, so
//! produce, each long poll and each subscription have streams of their own. After [`Subscribe`] the broker sends
//! [`Delivery`] frames on that stream within the credit (records and bytes) that the client granted.
//!
//! [`Hello`]: crate::api::Hello
//! [`Subscribe`]: crate::api::Subscribe
//! [`Delivery`]: crate::api::Delivery

mod frame;
#[cfg(feature = "net")]
mod framing;
pub mod pace;
#[cfg(feature = "net")]
pub mod quic;
#[cfg(any(test, feature = "testing"))]
pub mod samples;
pub mod sequence;
#[cfg(feature = "net")]
pub mod socket;
mod stream;
#[cfg(feature = "net")]
pub mod tcp;
#[cfg(test)]
mod tests;

pub use frame::{BODY_BYTES_MAX, Frame, FrameError, HEADER_LEN, Header, MESSAGE_BYTES_MAX, VERSION};
pub use stream::{
    AdmissionCheck, BadFrame, Connection, FrameReceiver, FrameSender, FrameStream, MemoryConnection, StreamClosed,
    Traffic, memory_connection,
};
