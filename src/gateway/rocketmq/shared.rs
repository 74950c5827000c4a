//! The state that all RocketMQ connections of a node share.

use crate::client::Client;
use std::sync::OnceLock;

/// Node-wide state of the gateway, for both protocols.
#[derive(Default)]
pub(in crate::gateway) struct Shared {
    /// The client behind [`Context::node_client`](super::Context::node_client).
    pub(super) node_client: OnceLock<Client>,
    pub(super) read_ahead: OnceLock<super::remoting::ReadAhead>,
    pub(super) check_turns: super::transactions::CheckTurns,
}
