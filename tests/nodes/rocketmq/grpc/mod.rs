//! The gRPC protocol, through an HTTP/2 client on an in-memory stream.

mod bad_input;
pub(super) mod client;
mod consumers;
mod producers;
