//! Listener for the native protocol over QUIC, and over TCP on the same port number.

use crate::revocation::{Chain, ClientTrust, TrustWatch};
use crate::{Certificates, Gateway, ListenError, check_admission, clients::ConnectionSlot};
use arc_swap::ArcSwap;
use highwater_broker::{
    config::Listener,
    quota::Pools,
    runtime::{Env, Phase, run_critical},
    security::auth::Caller,
};
use highwater_protocol::{
    limits,
    tls::Identity,
    wire::{
        Connection,
        quic::{self, NetworkPath, QuicConnection, server_config},
        tcp,
    },
};
use highwater_raft::env::{RandomConnectionIdGenerator, is_stray_packet};
use quinn::{Endpoint, EndpointConfig, Incoming, ServerConfig};
use std::{io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// Timeout for a connection's handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A listener for the native protocol.
pub struct NativeListener {
    /// The endpoints on the listener's port; at least one.
    endpoints: Vec<Endpoint>,
}

/// What a listener's config says about each of its clients.
#[derive(Clone)]
struct ClientPolicy {
    caller: Caller,
    requires_login: bool,
    trust: ClientTrust,
}

impl Gateway {
    /// Accepts native clients until the node starts to shut down. Must be called within a tokio runtime, which drives
    /// the socket unless the node has enough arbiters to share that work.
    pub fn listen_native(
        &self,
        listener: &Listener,
        certificates: &Certificates,
    ) -> Result<NativeListener, ListenError> {
        let auth = check_admission(listener)?;
        let bind_error =
            |error: &dyn std::fmt::Display| ListenError::Bind { bind: listener.bind, reason: error.to_string() };

        let identity = &certificates.identity_of(listener)?;
        let quic_configs = |tls: rustls::ServerConfig| {
            let config = |way| server_config(tls.clone(), way).map(Arc::new);
            config(NetworkPath::Loopback).and_then(|loopback| Ok((loopback, config(NetworkPath::Remote)?)))
        };
        let tls = certificates.server_config(identity, listener)?;
        let tcp_tls = Arc::new(ArcSwap::from_pointee(tls.clone()));
        let (loopback, network) = quic_configs(tls).map_err(|error| bind_error(&error))?;

        let env = &self.0.env;
        let (socket, granted) = env.bind_udp(listener.bind, quic::bind).map_err(|error| bind_error(&error))?;
        if granted < quic::SOCKET_BUFFER_BYTES {
            tracing::warn!(
                bytes = granted,
                "UDP receive buffer is small; raise it with: {}",
                quic::socket_buffer_command()
            );
        }

        // The sockets for peers are on the first arbiters, so these take the last.
        let mut runtimes = self.0.arbiters.network_runtimes(env);
        runtimes.reverse();
        let group = env.endpoint_group(endpoint_config(identity, env), (*network).clone(), socket, &runtimes);
        let group = group.map_err(|error| bind_error(&error))?;
        let endpoints: Vec<Endpoint> = group.into_iter().map(|endpoint| endpoint.quic).collect();
        self.record_certificate_expiry(listener, identity);

        let loopback = Arc::new(ArcSwap::new(loopback));
        let current_loopback = loopback.clone();
        let listening = endpoints.clone();
        let current_tcp_tls = tcp_tls.clone();
        let install = move |tls: rustls::ServerConfig| {
            current_tcp_tls.store(Arc::new(tls.clone()));
            if let Ok((loopback, network)) = quic_configs(tls) {
                current_loopback.store(loopback);
                listening.iter().for_each(|endpoint| endpoint.set_server_config(Some((*network).clone())));
            }
        };
        let trust = ClientTrust::new(self.0.broker.clone(), listener, certificates.client_verifier(listener)?);
        self.spawn_certificate_reload(certificates.clone(), listener.clone(), trust.clone(), install);

        tracing::info!(listener = %listener.bind, auth, manage = listener.manage, "listening for clients");
        let caller = self.0.broker.caller_for_listener(listener);
        let policy = ClientPolicy { caller, requires_login: listener.require_login, trust };
        if let Some(socket) = endpoints[0].local_addr().ok().and_then(|address| self.bind_native_tcp(listener, address))
        {
            let policy = policy.clone();
            let accepting = self.clone().accept_sockets(socket, move |gateway, socket, address, slot| {
                gateway.handshake_native_tcp((socket, address), tcp_tls, slot, policy)
            });
            let env = env.clone();
            self.spawn_on_arbiter(move || run_critical(env, "the native listener on TCP", accepting));
        }
        for endpoint in &endpoints {
            let (gateway, env, endpoint) = (self.clone(), env.clone(), endpoint.clone());
            let (loopback, policy) = (loopback.clone(), policy.clone());
            self.spawn_on_arbiter(move || {
                run_critical(env, "the native listener", gateway.accept_native(endpoint, loopback, policy))
            });
        }
        Ok(NativeListener { endpoints })
    }

    /// Binds the TCP port, if it is free. Configs of earlier releases may use it otherwise, so that is no error.
    fn bind_native_tcp(&self, listener: &Listener, address: SocketAddr) -> Option<TcpListener> {
        let bind = || {
            let mut others = self.0.broker.listeners().iter().filter(|other| !other.protocol().uses_udp());
            if others.any(|other| other.bind.port() == address.port()) {
                return Err(io::Error::other("another listener has this port"));
            }
            let socket = std::net::TcpListener::bind(address)?;
            socket.set_nonblocking(true)?;
            TcpListener::from_std(socket)
        };
        let bound = (listener.tcp && !self.0.env.is_simulated()).then(bind)?;
        let warn = |error: &io::Error| {
            let advice = "free the port, or set tcp = false";
            tracing::warn!(listener = %address, %error, "native clients cannot use TCP; {advice}");
        };
        bound.inspect_err(warn).ok()
    }

    async fn accept_native(self, endpoint: Endpoint, loopback: Arc<ArcSwap<ServerConfig>>, policy: ClientPolicy) {
        let mut draining = std::pin::pin!(self.0.phases.wait_for(Phase::Draining));
        loop {
            let incoming = tokio::select! {
                biased;
                () = &mut draining => return endpoint.set_server_config(None),
                incoming = endpoint.accept() => incoming,
            };
            // The node would keep leading partitions that no client can reach.
            let Some(incoming) = incoming else {
                return self.0.env.fail("the native listener stopped: socket failed".into());
            };

            let is_loopback = NetworkPath::for_address(incoming.remote_address()) == NetworkPath::Loopback;
            let trust = policy.trust.watch();
            self.admit(incoming, is_loopback.then(|| loopback.load_full()), (policy.clone(), trust));
        }
    }

    /// Admits or rejects an incoming connection. `config`, if given, replaces the endpoint's QUIC config for this
    /// connection.
    fn admit(&self, incoming: Incoming, config: Option<Arc<ServerConfig>>, policy: (ClientPolicy, TrustWatch)) {
        let clients = &self.0.clients;
        if clients.is_half_full() && !incoming.remote_address_validated() {
            // An error means that it was validated meanwhile.
            let _ = incoming.retry();
            return;
        }

        let address = incoming.remote_address();
        let slot = match clients.admit(Some(address.ip())) {
            Ok(slot) => slot,
            Err(reason) => {
                clients.record_rejection("too_many", &address.to_string(), reason);
                return incoming.refuse();
            }
        };

        let gateway = self.clone();
        // Accepted on the connection's arbiter, so that its packets are built on that thread too. That is the next one
        // in turn: clients choose their socket at random, so a few busy ones would often share its arbiter.
        self.spawn_on_arbiter(move || gateway.handshake_native(incoming, config, slot, policy));
    }

    async fn handshake_native(
        self,
        incoming: Incoming,
        config: Option<Arc<ServerConfig>>,
        slot: ConnectionSlot,
        (policy, trust): (ClientPolicy, TrustWatch),
    ) {
        let address = incoming.remote_address().to_string();
        let connecting = match config {
            Some(config) => incoming.accept_with(config),
            None => incoming.accept(),
        };

        let reason = match timeout(HANDSHAKE_TIMEOUT, async { connecting?.await }).await {
            Ok(Ok(connection)) => {
                let window = window_bytes(&self.0.pools, self.connections());
                let chain = connection.peer_identity().and_then(|it| it.downcast::<Chain>().ok());
                let connection = Arc::new(QuicConnection::new(connection).with_window(window));
                self.serve_verified(connection, (address, chain.map(|chain| *chain)), slot, (policy, trust)).await;
                return;
            }
            Ok(Err(error)) if is_rejection(&error) => {
                return self.0.clients.record_rejection("handshake", &address, &error.to_string());
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {} s", HANDSHAKE_TIMEOUT.as_secs()),
        };
        tracing::debug!(address, reason, "QUIC handshake abandoned");
    }

    async fn handshake_native_tcp(
        self,
        (socket, address): (TcpStream, SocketAddr),
        tls: Arc<ArcSwap<rustls::ServerConfig>>,
        slot: ConnectionSlot,
        policy: ClientPolicy,
    ) {
        let (trust, address) = (policy.trust.watch(), address.to_string());
        let accept = tcp::accept(socket, tls.load_full(), window_bytes(&self.0.pools, self.connections()));
        match timeout(HANDSHAKE_TIMEOUT, accept).await {
            Ok(Ok((connection, chain))) => {
                self.serve_verified(Arc::new(connection), (address, chain), slot, (policy, trust)).await;
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                self.0.clients.record_rejection("handshake", &address, &error.to_string());
            }
            // Health checks only connect, and a client drops TCP when QUIC succeeds.
            _ => tracing::debug!(address, "TCP handshake abandoned"),
        }
    }

    /// Serves a client whose handshake is complete, for as long as its certificate is accepted.
    async fn serve_verified(
        self,
        connection: Arc<dyn Connection>,
        (address, chain): (String, Option<Chain>),
        slot: ConnectionSlot,
        (policy, trust): (ClientPolicy, TrustWatch),
    ) {
        let certificate = chain.as_ref().and_then(|chain| trust.name_in(chain));
        let caller = Caller { address: address.clone(), certificate, ..policy.caller };
        let caller = self.0.broker.authenticator().identify(caller);
        let close_if_revoked = async {
            if let Some(chain) = chain {
                connection.close(&trust.revoked(chain, address).await);
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = close_if_revoked => {}
            () = self.serve_connection(connection.clone(), slot, caller, policy.requires_login, None) => {}
        }
    }
}

/// Computes the flow-control window of a new connection, in bytes for each direction, from the number of open
/// connections. A node with small pools has little memory for windows too.
fn window_bytes(pools: &Pools, connections: u32) -> u32 {
    let budget = u32::try_from(2 * (pools.produce.limit() + pools.response.limit())).unwrap_or(u32::MAX);
    let share = budget.min(limits::CONNECTION_WINDOWS_BYTES) / connections.max(1);
    share.clamp(limits::CONNECTION_WINDOW_BYTES_MIN, limits::CONNECTION_WINDOW_BYTES_MAX)
}

/// Builds an endpoint config that resets connections from before a restart at once, sparing their clients a timeout:
/// the stateless reset key survives restarts (RFC 9000, 10.3), and no connection id is rejected as foreign.
fn endpoint_config(identity: &Identity, env: &Env) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(identity.derived_key("stateless reset")));
    let env = env.clone();
    config.cid_generator(move || Box::new(RandomConnectionIdGenerator(env.clone())));
    quic::allow_large_packets(&mut config);
    config
}

/// Whether either side has rejected a QUIC handshake, as opposed to a client that has disconnected or timed out.
fn is_rejection(error: &quinn::ConnectionError) -> bool {
    use quinn::ConnectionError as E;
    match error {
        // A client dials several addresses in parallel, and closes all but the first to respond.
        E::ConnectionClosed(close) if close.error_code == quinn::TransportErrorCode::APPLICATION_ERROR => false,
        E::TransportError(_) | E::ConnectionClosed(_) | E::VersionMismatch => !is_stray_packet(error),
        _ => false,
    }
}

impl NativeListener {
    /// Returns the address that the listener is bound to.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.endpoints[0].local_addr()
    }

    /// Closes all remaining connections, and waits up to a second until their clients have been notified.
    pub async fn close(&self) {
        let mut closing = Vec::new();
        for endpoint in &self.endpoints {
            endpoint.close(quinn::VarInt::from_u32(0), b"this node is shutting down");
            closing.push(endpoint.wait_idle());
        }
        let _ = timeout(Duration::from_secs(1), futures_util::future::join_all(closing)).await;
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn quic_flow_control_window_shrinks_as_the_number_of_connections_grows() {
        let pools = super::Pools::new(&Default::default());
        assert_eq!([0, 16, 64, 256, 10_000].map(|open| super::window_bytes(&pools, open) >> 20), [16, 16, 4, 1, 1]);
    }
}
