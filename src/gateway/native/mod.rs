//! The native protocol: QUIC from the network, channels within this process, and the same frames over both.

mod connection;
mod in_process;
mod listener;
mod requests;
mod stream;

pub use listener::NativeListener;

pub use crate::released::node::native::*;
