//! The QUIC part of `Env`: sockets, timers, tasks and randomness of an endpoint.
//!
//! On a real node sockets and randomness are the operating system's. In simulation sockets come from the source given
//! to [`Env::take_sockets_from`], and quinn's random numbers come from the seed. The exception is random bytes inside
//! TLS (keys, nonces, the order of extensions): they change the content of packets, never their number, length or time.

use super::{Env, EnvKind};
use quinn::{
    AsyncUdpSocket, ClientConfig, ConnectionError, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig,
    ServerConfig, TransportErrorCode,
};
use std::{
    fmt, io,
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

/// A source of simulated UDP sockets and name look-ups.
pub trait Datagrams: Send + Sync + 'static {
    /// Binds a socket on this host.
    ///
    /// # Errors
    /// When the address is in use or does not belong to this host.
    fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>>;

    /// Resolves `host:port`; `None` leaves the look-up to the operating system.
    fn look_up(&self, _address: &str) -> Option<Vec<SocketAddr>> {
        None
    }
}

/// A bound UDP socket.
pub enum Socket {
    /// An operating system socket that no runtime drives yet.
    Real(UdpSocket),
    /// A simulated socket.
    Simulated(Arc<dyn AsyncUdpSocket>),
}

impl Socket {
    /// Returns the bound address.
    ///
    /// # Errors
    /// When the operating system cannot report the socket's address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Socket::Real(socket) => socket.local_addr(),
            Socket::Simulated(socket) => socket.local_addr(),
        }
    }
}

impl Env {
    /// Simulation: sets the source of UDP sockets; called once per node.
    pub fn take_sockets_from(&self, datagrams: Arc<dyn Datagrams>) {
        if let EnvKind::Simulated { datagrams: slot, .. } = &*self.0 {
            let _ = slot.set(datagrams);
        }
    }

    /// Binds a socket and returns it with the buffer size in bytes that the system granted. Calls `real` to bind,
    /// except in a simulation with a source of sockets, where the size is `usize::MAX`.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub fn bind_udp(
        &self,
        address: SocketAddr,
        bind_real: impl FnOnce(SocketAddr) -> io::Result<(UdpSocket, usize)>,
    ) -> io::Result<(Socket, usize)> {
        if let EnvKind::Simulated { datagrams, .. } = &*self.0
            && let Some(datagrams) = datagrams.get()
        {
            return Ok((Socket::Simulated(datagrams.bind(address)?), usize::MAX));
        }
        bind_real(address).map(|(socket, granted)| (Socket::Real(socket), granted))
    }

    /// Resolves `host:port` to its socket addresses.
    ///
    /// # Errors
    /// When the name cannot be resolved.
    pub async fn look_up(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let EnvKind::Simulated { datagrams, .. } = &*self.0
            && let Some(addresses) = datagrams.get().and_then(|datagrams| datagrams.look_up(address))
        {
            return Ok(addresses);
        }
        Ok(tokio::net::lookup_host(address).await?.collect())
    }

    /// Creates a QUIC endpoint whose tasks run in this `Env`. Must be called on the thread that drives it.
    ///
    /// # Errors
    /// When the runtime cannot register the socket.
    pub fn endpoint(
        &self,
        mut config: EndpointConfig,
        server: Option<ServerConfig>,
        socket: Socket,
    ) -> io::Result<Endpoint> {
        self.seed_endpoint(&mut config);
        let runtime = self.quic_runtime();
        match socket {
            Socket::Real(socket) => Endpoint::new(config, server, socket, runtime),
            Socket::Simulated(socket) => Endpoint::new_with_abstract_socket(config, server, socket, runtime),
        }
    }

    pub(super) fn quic_runtime(&self) -> Arc<dyn quinn::Runtime> {
        Arc::new(EnvRuntime(self.clone()))
    }

    /// Simulation: derives an endpoint's random numbers and connection ids from the seed.
    pub(super) fn seed_endpoint(&self, config: &mut EndpointConfig) {
        if self.is_simulated() {
            let mut seed = [0; 32];
            seed.chunks_mut(16).for_each(|half| half.copy_from_slice(&self.random_bytes()));
            let env = self.clone();
            config.rng_seed(Some(seed)).cid_generator(move || Box::new(RandomConnectionIdGenerator(env.clone())));
        }
    }

    /// Simulation: derives the initial connection ids of outgoing connections from the seed.
    pub fn seed_connection_ids(&self, config: &mut ClientConfig) {
        if self.is_simulated() {
            let env = self.clone();
            config.initial_dst_cid_provider(Arc::new(move || RandomConnectionIdGenerator(env.clone()).generate_cid()));
        }
    }
}

/// A generator of random QUIC connection ids of eight bytes, drawn from an `Env`.
pub struct RandomConnectionIdGenerator(pub Env);

impl ConnectionIdGenerator for RandomConnectionIdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&self.0.random_u64().to_be_bytes())
    }

    fn cid_len(&self) -> usize {
        size_of::<u64>()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The runtime that quinn is given: it uses tokio's timers and sockets, and spawns tasks through [`Env`].
struct EnvRuntime(Env);

impl fmt::Debug for EnvRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EnvRuntime")
    }
}

impl quinn::Runtime for EnvRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn quinn::AsyncTimer>> {
        quinn::TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        super::udp::wrap(socket)
    }

    fn now(&self) -> Instant {
        quinn::TokioRuntime.now()
    }
}

/// Whether [`quinn::Incoming::accept`] failed only because the first packet could not be decrypted. This is no
/// attempt to connect, and has nothing to do with certificates: a late packet of a finished handshake looks like this.
pub fn is_stray_packet(error: &ConnectionError) -> bool {
    let ConnectionError::TransportError(error) = error else { return false };
    error.code == TransportErrorCode::PROTOCOL_VIOLATION && error.reason == "authentication failed"
}
