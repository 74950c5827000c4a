//! Clients in the same process: the same frames over channels, no port.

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
        let seat = self.0.clients.admit(None).expect("clients in this process are not counted against the limit");
        self.start(move || gateway.serve(Arc::new(here), seat, Caller::in_process()));
        there
    }
}
