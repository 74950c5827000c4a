//! The placement of an endpoint and its connections on runtimes.
//!
//! quinn runs a connection's driver, which encrypts, sends and decrypts its packets, on the runtime that dials or
//! accepts the connection. Only the socket's receive loop is shared by all connections.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};
use tokio::runtime::Handle;

/// The runtimes of one endpoint: the first receives from the socket, and the others take its connections in turn.
/// Without any, everything runs on the caller's runtime.
#[derive(Clone, Default)]
pub(super) struct Runtimes {
    handles: Arc<[Handle]>,
    dialled: Arc<AtomicUsize>,
    accepted: Arc<AtomicUsize>,
}

impl Runtimes {
    pub(super) fn new(handles: Vec<Handle>) -> Self {
        Self { handles: handles.into(), ..Self::default() }
    }

    /// Calls `spawn` in the context of the socket's runtime.
    pub(super) fn for_socket<T>(&self, spawn: impl FnOnce() -> T) -> T {
        let _context = self.handles.first().map(Handle::enter);
        spawn()
    }

    /// Calls `spawn` in the context of the runtime for the next peer's outbound connections.
    pub(super) fn for_outbound(&self, spawn: impl FnOnce()) {
        let turn = self.dialled.fetch_add(1, Relaxed);
        let _context = self.for_connections().nth(turn % self.connection_runtimes()).map(Handle::enter);
        spawn();
    }

    /// Calls `spawn` in the context of the runtime for the next inbound connection. These start at the other end of
    /// the list, so that they share no runtime with outbound ones while there are enough.
    pub(super) fn for_inbound(&self, spawn: impl FnOnce()) {
        let turn = self.accepted.fetch_add(1, Relaxed);
        let _context = self.for_connections().rev().nth(turn % self.connection_runtimes()).map(Handle::enter);
        spawn();
    }

    fn for_connections(&self) -> impl DoubleEndedIterator<Item = &Handle> + ExactSizeIterator {
        self.handles.iter().skip(1)
    }

    fn connection_runtimes(&self) -> usize {
        self.for_connections().len().max(1)
    }
}
