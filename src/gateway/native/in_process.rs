//! Connections of clients in the node's own process, which exchange native frames over channels instead of a socket.

use crate::{
    auth::Caller,
    gateway::Gateway,
    wire::{MemoryConnection, memory_connection},
};
use std::sync::Arc;

impl Gateway {
    /// Opens an in-process connection to this node.
    pub fn connect(&self) -> MemoryConnection {
        let (here, there) = memory_connection();
        let gateway = self.clone();
        let seat = self.0.clients.admit(None).expect("in-process clients are exempt from the connection limit");
        self.start(move || gateway.serve(Arc::new(here), seat, Caller::in_process()));
        there
    }
}
