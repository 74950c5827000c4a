//! AMQP 1.0 without I/O: its type system and frames, and the state machine of a connection with its sessions and links.
//!
//! Nothing here knows the broker, a clock or a socket. A driver exchanges the protocol headers and the [`SaslFrame`]s,
//! then passes frames and [`Command`]s to a [`Connection`], and takes [`Event`]s and bytes from it.

pub mod codec;
mod connection;
mod error;
mod frame;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod interface;
mod outcome;
mod output;
mod performative;
mod terminus;
#[cfg(test)]
mod tests;

pub use self::error::Error;
pub use self::{
    codec::{Fields, Value},
    connection::Connection,
    error::condition,
    frame::*,
    interface::*,
    outcome::*,
    performative::*,
    terminus::*,
};
