//! TCP listener for Kafka's protocol. Plaintext and TLS share a port, and are told apart by the client's first byte: no
//! valid frame starts like a TLS handshake.

use crate::{
    auth::{Admission, Caller, admission},
    config::Listener,
    gateway::{Certificates, Gateway, ListenError, clients::Seat},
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
const HANDSHAKE: u8 = 22;
/// Timeout for a client's first byte, and for its TLS handshake.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The delay after a failed accept, for example when file descriptors run out.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// State shared by a listener's connections.
#[derive(Clone)]
struct Shared {
    /// The listener's TLS config; absent on a node without certificates.
    tls: Arc<ArcSwapOption<ServerConfig>>,
    needs_tls: bool,
    caller: Caller,
    /// The index of this listener among the node's Kafka listeners.
    listener: usize,
}

impl Gateway {
    /// Accepts Kafka clients until the node starts to shut down, and returns the bound address. `listener_index` is the
    /// listener's index among the node's Kafka listeners. Must be called within a tokio runtime.
    pub async fn listen_kafka(
        &self,
        listener: &Listener,
        place: usize,
        certificates: &Certificates,
    ) -> Result<SocketAddr, ListenError> {
        let needs_tls = admission(listener)? == Admission::Certificate;
        let answer = |mut tls: ServerConfig| {
            // The config's ALPN name is that of the native protocol, which Kafka clients do not offer.
            tls.alpn_protocols.clear();
            Some(Arc::new(tls))
        };

        let tls = Arc::new(ArcSwapOption::empty());
        match certificates.identity().and_then(|own| Ok((certificates.answer(&own, listener)?, own))) {
            Ok((config, identity)) => {
                tls.store(answer(config));
                self.note_end(listener, &identity);
                let renewed = tls.clone();
                let take = move |config| renewed.store(answer(config));
                let renewal = self.clone().renew(certificates.clone(), listener.clone(), take);
                self.0.env.spawn(run_critical(self.0.env.clone(), "the certificate reload task", renewal));
            }
            Err(error) if needs_tls => return Err(error.into()),
            Err(error) => tracing::debug!(%error, "no usable certificate: Kafka listener accepts plaintext only"),
        }

        let refused = |error: std::io::Error| ListenError::Bind { bind: listener.bind, why: error.to_string() };
        let socket = TcpListener::bind(listener.bind).await.map_err(refused)?;
        let address = socket.local_addr().map_err(refused)?;

        let auth = if needs_tls { "client certificate" } else { "none" };
        tracing::info!(listener = %address, auth, manage = listener.manage, "listening for Kafka clients");
        self.0.broker.announce_rack();

        let shared = Shared { tls, needs_tls, caller: Caller::at(address, listener.manage), listener: place };
        self.0.env.spawn(run_critical(
            self.0.env.clone(),
            "the Kafka listener",
            self.clone().accept_kafka(socket, shared),
        ));
        Ok(address)
    }

    async fn accept_kafka(self, socket: TcpListener, shared: Shared) {
        let mut draining = std::pin::pin!(self.0.phases.reached(Phase::Draining));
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
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                    continue;
                }
            };

            match self.0.clients.admit(Some(address.ip())) {
                Ok(seat) => {
                    let gateway = self.clone();
                    let shared = shared.clone();
                    // Detached from this runtime, so that only the connection's arbiter polls the socket.
                    let Ok(stream) = stream.into_std() else { continue };
                    self.start(move || gateway.greet_kafka(stream, address, seat, shared));
                }
                Err(why) => self.0.clients.refused("too_many", &address.to_string(), why),
            }
        }
    }

    async fn greet_kafka(self, stream: std::net::TcpStream, address: SocketAddr, seat: Seat, shared: Shared) {
        let address = address.to_string();
        let Ok(stream) = TcpStream::from_std(stream) else { return };
        // Each response is written in one go, so Nagle's algorithm would only delay them.
        let _ = stream.set_nodelay(true);

        let mut first = [0];
        let Ok(Ok(1)) = timeout(HANDSHAKE_WAIT_MAX, stream.peek(&mut first)).await else { return };

        let caller = Caller { address, ..shared.caller };
        match (shared.tls.load_full(), first[0] == HANDSHAKE) {
            (Some(tls), true) => match timeout(HANDSHAKE_WAIT_MAX, TlsAcceptor::from(tls).accept(stream)).await {
                Ok(Ok(stream)) => {
                    let shown = stream.get_ref().1.peer_certificates().and_then(|shown| shown.first());
                    let caller = Caller { certificate: shown.and_then(tls::name_in), ..caller };
                    self.serve_kafka(stream, seat, caller, shared.listener).await;
                }
                Ok(Err(error)) => self.0.clients.refused("handshake", &caller.address, &error.to_string()),
                Err(_) => tracing::debug!(from = caller.address, "TLS handshake timed out"),
            },
            (_, false) if shared.needs_tls => {
                let why =
                    "plaintext connection to a listener that requires client certificates; set security.protocol=SSL";
                self.0.clients.refused("handshake", &caller.address, why);
            }
            (_, false) => self.serve_kafka(stream, seat, caller, shared.listener).await,
            (None, true) => {
                self.0.clients.refused(
                    "handshake",
                    &caller.address,
                    "client started a TLS handshake, but this node has no certificate",
                );
            }
        }
    }
}
