//! TCP listener for Kafka's protocol. Plaintext and TLS share a port, and are told apart by the client's first byte: no
//! valid frame starts like a TLS handshake.

use super::frames::IDLE_TIMEOUT;
use crate::{
    auth::{AdmissionPolicy, Caller, admission_policy},
    config::{Listener, TlsMode},
    gateway::{Certificates, Gateway, ListenError, clients::ConnectionSlot},
    runtime::{Phase, run_critical},
    tls,
};
use arc_swap::ArcSwapOption;
use rustls::ServerConfig;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;

/// The first byte of a TLS handshake. As the first byte of a frame it would announce a length of at least 369 MB.
const TLS_HANDSHAKE_BYTE: u8 = 22;
/// Timeout for a client's TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed accept, for example when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// State shared by a listener's connections.
#[derive(Clone)]
struct ListenerState {
    /// The listener's TLS config; absent if TLS is off, or on a node without certificates.
    tls: Arc<ArcSwapOption<ServerConfig>>,
    needs_tls: bool,
    caller: Caller,
    /// The index of this listener among the node's Kafka listeners.
    listener_index: usize,
}

impl Gateway {
    /// Accepts Kafka clients until the node starts to shut down, and returns the bound address. `listener_index` is the
    /// listener's index among the node's Kafka listeners. Must be called within a tokio runtime.
    pub async fn listen_kafka(
        &self,
        listener: &Listener,
        listener_index: usize,
        certificates: &Certificates,
    ) -> Result<SocketAddr, ListenError> {
        let auth = match admission_policy(listener)? {
            AdmissionPolicy::Anonymous => "none",
            AdmissionPolicy::ClientCertificate => "client certificate",
        };
        let needs_tls = listener.tls_mode() == TlsMode::Required;
        let tls = self.load_tcp_tls(listener, certificates)?;

        let bind_error = |error: std::io::Error| ListenError::Bind { bind: listener.bind, reason: error.to_string() };
        let socket = TcpListener::bind(listener.bind).await.map_err(bind_error)?;
        let address = socket.local_addr().map_err(bind_error)?;

        tracing::info!(listener = %address, auth, manage = listener.manage, "listening for Kafka clients");

        let state =
            ListenerState { tls, needs_tls, caller: Caller::for_listener(address, listener.manage), listener_index };
        self.0.env.spawn(run_critical(
            self.0.env.clone(),
            "the Kafka listener",
            self.clone().accept_kafka(socket, state),
        ));
        Ok(address)
    }

    async fn accept_kafka(self, socket: TcpListener, state: ListenerState) {
        let mut draining = std::pin::pin!(self.0.phases.wait_for(Phase::Draining));
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut draining => return,
                accepted = socket.accept() => accepted,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "failed to accept Kafka connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };

            match self.0.clients.admit(Some(address.ip())) {
                Ok(slot) => {
                    let gateway = self.clone();
                    let state = state.clone();
                    // Detached from this runtime, so that only the connection's arbiter polls the socket.
                    let Ok(stream) = stream.into_std() else { continue };
                    self.spawn_on_arbiter(move || gateway.handshake_kafka(stream, address, slot, state));
                }
                Err(reason) => self.0.clients.record_rejection("too_many", &address.to_string(), reason),
            }
        }
    }

    async fn handshake_kafka(
        self,
        stream: std::net::TcpStream,
        address: SocketAddr,
        slot: ConnectionSlot,
        state: ListenerState,
    ) {
        let address = address.to_string();
        let Ok(stream) = TcpStream::from_std(stream) else { return };
        // Each response is written in one go, so Nagle's algorithm would only delay them.
        let _ = stream.set_nodelay(true);

        let mut first_byte = [0];
        tokio::select! {
            biased;
            peeked = stream.peek(&mut first_byte) => if !matches!(peeked, Ok(1)) {
                return;
            },
            () = slot.silence_expired(IDLE_TIMEOUT) => return,
            () = self.0.phases.wait_for(Phase::Closing) => return,
        }

        let caller = Caller { address, ..state.caller };
        match (state.tls.load_full(), first_byte[0] == TLS_HANDSHAKE_BYTE) {
            (Some(tls), true) => match timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await {
                Ok(Ok(stream)) => {
                    let presented = stream.get_ref().1.peer_certificates().and_then(|presented| presented.first());
                    let caller = Caller { certificate: presented.and_then(tls::name_in), ..caller };
                    self.serve_kafka(stream, slot, caller, state.listener_index).await;
                }
                Ok(Err(error)) => self.0.clients.record_rejection("handshake", &caller.address, &error.to_string()),
                Err(_) => self.0.clients.record_rejection("handshake", &caller.address, "TLS handshake timed out"),
            },
            (_, false) if state.needs_tls => {
                let reason = "plaintext connection to a listener that requires TLS; set security.protocol=SSL";
                self.0.clients.record_rejection("handshake", &caller.address, reason);
            }
            (_, false) => self.serve_kafka(stream, slot, caller, state.listener_index).await,
            (None, true) => {
                self.0.clients.record_rejection(
                    "handshake",
                    &caller.address,
                    "client started a TLS handshake, but this listener has tls = \"off\" or no certificate",
                );
            }
        }
    }
}
