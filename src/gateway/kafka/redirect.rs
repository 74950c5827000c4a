//! Sends clients away from a node that cannot serve.
//!
//! Clients keep asking the broker that they used last for metadata, as long as it responds, and no error code makes them
//! ask another. A closed connection does. The first requests still get their responses, so that a client learns of the
//! other brokers, and a tool that asks once sees what this node knows.

use super::handler::CloseReason;
use highwater_broker::Broker;
use highwater_protocol::clock;
use std::{cell::Cell, time::Duration};
use tokio::time::Instant;

/// API keys of the requests that a client sends to any broker: Metadata, FindCoordinator and InitProducerId.
const ANY_BROKER_APIS: [i16; 3] = [3, 10, 22];
/// Time for which a connection gets responses to those requests from a node that cannot serve.
const GRACE: Duration = Duration::from_secs(1);

/// The state of one connection.
#[derive(Default)]
pub(super) struct Redirector {
    /// When the client first asked while this node could not serve.
    asked_at: Cell<Option<Instant>>,
}

impl Redirector {
    /// Fails if the connection is to be closed instead of responding to a request.
    pub(super) fn check(&self, broker: &Broker, api_key: i16) -> Result<(), CloseReason> {
        if !ANY_BROKER_APIS.contains(&api_key) {
            return Ok(());
        }
        if !broker.is_member() {
            return Err("this node was removed from its cluster; the client must ask another".into());
        }
        let Some(fault) = broker.node_fault() else {
            self.asked_at.set(None);
            return Ok(());
        };

        let asked_at = self.asked_at.get().unwrap_or_else(clock::now);
        self.asked_at.set(Some(asked_at));
        // Clients forget the brokers that a response does not list.
        if asked_at.elapsed() < GRACE && broker.has_heard_from_a_peer() {
            return Ok(());
        }
        Err(format!("this node cannot serve ({}); the client must ask another", fault.name()).into())
    }
}
