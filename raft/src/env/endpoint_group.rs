//! Several QUIC endpoints on one UDP port, each on a runtime of its own.
//!
//! The first byte of a datagram's destination connection id, modulo the number of endpoints, names its endpoint. On
//! Linux each endpoint has a socket, and the kernel steers datagrams by that rule. Elsewhere, and in simulation, the
//! first endpoint receives for all.
//!
//! **Invariant:** an endpoint sees only its own datagrams; it would respond to others with a stateless reset. They are
//! forwarded, since the kernel may refuse to steer, and receive offload (GRO) merges datagrams of several connections.

#[cfg(target_os = "linux")]
mod reuse_port;
mod socket;

use super::{Env, EnvKind, RandomConnectionIdGenerator, Socket, udp};
use quinn::{ClientConfig, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, ServerConfig};
use socket::GroupSocket;
use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::runtime::Handle;

/// Maximum number of endpoints on a port. More connections to a peer would fill their packets less well.
pub(crate) const ENDPOINTS_MAX: usize = 8;

/// An endpoint, with the runtime that receives its datagrams.
#[derive(Clone, Debug)]
pub struct PlacedEndpoint {
    /// The endpoint.
    pub quic: Endpoint,
    runtime: Handle,
}

impl PlacedEndpoint {
    /// Calls `spawn` in the context of the endpoint's runtime. quinn runs a connection's driver, which encrypts, sends
    /// and decrypts its packets, on the runtime that dials or accepts the connection.
    pub(crate) fn enter<T>(&self, spawn: impl FnOnce() -> T) -> T {
        let _context = self.runtime.enter();
        spawn()
    }
}

impl Env {
    /// Creates an endpoint on the port of `socket` for each of the first eight `runtimes`, or one on the current
    /// runtime if there are none. Several endpoints ignore the generator of connection ids in `config`.
    ///
    /// # Errors
    /// When a runtime cannot register its socket.
    #[doc(hidden)]
    pub fn endpoint_group(
        &self,
        config: EndpointConfig,
        server: ServerConfig,
        socket: Socket,
        runtimes: &[Handle],
    ) -> io::Result<Vec<PlacedEndpoint>> {
        let count = runtimes.len().min(ENDPOINTS_MAX);
        if count <= 1 {
            let runtime = runtimes.first().cloned().unwrap_or_else(Handle::current);
            let _context = runtime.enter();
            let quic = self.endpoint(config, Some(server), socket)?;
            return Ok(vec![PlacedEndpoint { quic, runtime: runtime.clone() }]);
        }

        let sockets = match socket {
            Socket::Simulated(socket) => vec![socket],
            Socket::Real(socket) => {
                let register = |(socket, runtime): (_, &Handle)| {
                    let _context = runtime.enter();
                    udp::wrap(socket)
                };
                share_port(socket, count).into_iter().zip(runtimes).map(register).collect::<io::Result<_>>()?
            }
        };

        let payload_bytes_max = usize::try_from(config.get_max_udp_payload_size()).unwrap_or(usize::MAX);
        let members = GroupSocket::group(&sockets, count, payload_bytes_max);
        let mut endpoints = Vec::new();
        for (index, (socket, runtime)) in members.into_iter().zip(runtimes).enumerate() {
            let mut config = config.clone();
            self.seed_endpoint(&mut config);
            let env = self.clone();
            config.cid_generator(move || {
                Box::new(SteeredIdGenerator { random: RandomConnectionIdGenerator(env.clone()), index, count })
            });

            let _context = runtime.enter();
            let quic = Endpoint::new_with_abstract_socket(
                config,
                Some(server.clone()),
                Arc::new(socket),
                self.quic_runtime(),
            )?;
            endpoints.push(PlacedEndpoint { quic, runtime: runtime.clone() });
        }
        Ok(endpoints)
    }

    /// Makes outgoing connections arrive at the remote endpoint `index`, modulo the number of endpoints there.
    pub(crate) fn steer_connections(&self, config: &mut ClientConfig, index: usize) {
        let env = self.clone();
        config.initial_dst_cid_provider(Arc::new(move || {
            let mut id = env.random_bytes();
            id[0] = u8::try_from(index).unwrap_or(0);
            ConnectionId::new(&id)
        }));
    }

    /// Simulation: makes the node spread its endpoints and connections as if it had `count` threads for them.
    #[doc(hidden)]
    pub fn simulate_runtimes(&self, count: usize) {
        if let EnvKind::Simulated { runtimes, .. } = &*self.0 {
            runtimes.store(count, Relaxed);
        }
    }

    /// Returns the current runtime as often as [`simulate_runtimes`](Self::simulate_runtimes) has set.
    #[doc(hidden)]
    pub fn simulated_runtimes(&self) -> Vec<Handle> {
        match &*self.0 {
            EnvKind::Simulated { runtimes, .. } => (0..runtimes.load(Relaxed)).map(|_| Handle::current()).collect(),
            EnvKind::Real(_) => Vec::new(),
        }
    }
}

/// Returns `count` sockets on the port of `first`, or only `first` if the system cannot share a port.
#[cfg(target_os = "linux")]
fn share_port(first: std::net::UdpSocket, count: usize) -> Vec<std::net::UdpSocket> {
    let others = reuse_port::bind_beside(&first, count).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to open several sockets on a UDP port; one thread receives all its packets");
        Vec::new()
    });
    std::iter::once(first).chain(others).collect()
}

#[cfg(not(target_os = "linux"))]
fn share_port(first: std::net::UdpSocket, _count: usize) -> Vec<std::net::UdpSocket> {
    vec![first]
}

/// The bit of a packet's first byte that marks a long header (RFC 8999, section 5).
const LONG_HEADER_BIT: u8 = 0x80;
/// The offset of the destination connection id in a long header.
const LONG_HEADER_ID_OFFSET: u8 = 6;
/// The offset of the destination connection id in a short header.
const SHORT_HEADER_ID_OFFSET: u8 = 1;

/// Returns which of `count` endpoints a datagram belongs to.
fn endpoint_for(datagram: &[u8], count: usize) -> usize {
    let is_long = datagram.first().is_some_and(|flags| flags & LONG_HEADER_BIT != 0);
    let offset = if is_long { LONG_HEADER_ID_OFFSET } else { SHORT_HEADER_ID_OFFSET };
    datagram.get(usize::from(offset)).map_or(0, |byte| usize::from(*byte) % count)
}

/// A generator of connection ids that lead to the endpoint `index` of `count`.
struct SteeredIdGenerator {
    random: RandomConnectionIdGenerator,
    index: usize,
    count: usize,
}

impl ConnectionIdGenerator for SteeredIdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        loop {
            let id = self.random.generate_cid();
            if usize::from(id[0]) % self.count == self.index {
                return id;
            }
        }
    }

    fn cid_len(&self) -> usize {
        self.random.cid_len()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
