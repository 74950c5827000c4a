//! Connections of clients in the node's own process, which exchange native frames over channels instead of a socket.

use crate::Gateway;
use highwater_broker::security::auth::Caller;
use highwater_protocol::wire::{MemoryConnection, memory_connection};
use std::sync::Arc;

impl Gateway {
    /// Opens an in-process connection to this node, with all rights.
    #[cfg(any(test, feature = "testing"))]
    pub fn connect(&self) -> MemoryConnection {
        self.connect_as(Caller::in_process())
    }

    /// Opens an in-process connection to this node, with the rights of a caller.
    pub fn connect_as(&self, caller: Caller) -> MemoryConnection {
        let (server, client) = memory_connection();
        let gateway = self.clone();
        let slot = self.0.clients.admit(None).expect("in-process clients are exempt from the connection limit");
        self.spawn_on_arbiter(move || gateway.serve_native(Arc::new(server), slot, caller));
        client
    }
}
