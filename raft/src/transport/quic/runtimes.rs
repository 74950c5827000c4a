//! The placement of an endpoint and its connections on runtimes.
//!
//! quinn runs a connection's driver, which encrypts, sends and decrypts its packets, on the runtime that dials or
//! accepts the connection. Only the socket's receive loop is shared by all connections.

use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};
use tokio::runtime::Handle;

/// The runtimes of one endpoint: the first receives from the socket, and the others take its connections in turn.
/// Without any, everything runs on the caller's runtime.
#[derive(Clone, Default)]
pub(super) struct Runtimes {
    handles: Arc<[Handle]>,
    dialled: Arc<AtomicUsize>,
    /// The latest remote addresses of inbound connections, each with its turn.
    accepted: Arc<Mutex<VecDeque<(SocketAddr, usize)>>>,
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

    /// Calls `spawn` in the context of the runtime for a peer's inbound connections. These start at the other end of
    /// the list, so that they share no runtime with outbound ones while there are enough.
    pub(super) fn for_inbound(&self, remote: SocketAddr, spawn: impl FnOnce()) {
        let turn = self.inbound_turn(remote);
        let _context = self.for_connections().rev().nth(turn % self.connection_runtimes()).map(Handle::enter);
        spawn();
    }

    /// Gives a peer's data and bulk connections one turn, or the idle bulk connections would take every second runtime.
    fn inbound_turn(&self, remote: SocketAddr) -> usize {
        const REMEMBERED_MAX: usize = 256;
        let mut accepted = self.accepted.lock();
        if let Some((_, turn)) = accepted.iter().find(|(address, _)| *address == remote) {
            return *turn;
        }
        let turn = accepted.front().map_or(0, |(_, turn)| turn.wrapping_add(1));
        accepted.truncate(REMEMBERED_MAX);
        accepted.push_front((remote, turn));
        turn
    }

    fn for_connections(&self) -> impl DoubleEndedIterator<Item = &Handle> + ExactSizeIterator {
        self.handles.iter().skip(1)
    }

    fn connection_runtimes(&self) -> usize {
        self.for_connections().len().max(1)
    }
}
