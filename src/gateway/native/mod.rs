//! The native protocol: QUIC from the network, channels within this process, and the same frames over both.

mod connection;
mod handshake;
mod in_process;
mod listener;
mod replies;
mod requests;
mod routed;
mod stream;
mod throttle;

pub use listener::NativeListener;
