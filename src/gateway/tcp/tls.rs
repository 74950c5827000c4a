//! TLS on TCP listeners. Plaintext and TLS share a port, and are told apart by the client's first byte: no frame of a
//! supported protocol starts like a TLS handshake.

use crate::revocation::{ClientTrust, TrustWatch};
use arc_swap::ArcSwapOption;
use highwater_broker::runtime::Env;
use rustls::{PeerIncompatible, ServerConfig};
use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::oneshot,
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

/// The first byte of a TLS handshake. As the first byte of a frame's length it would announce at least 369 MB.
const TLS_HANDSHAKE_BYTE: u8 = 22;
/// Timeout for a client's TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A listener's TLS mode and its current certificate. Clones share the certificate.
#[derive(Clone)]
pub(crate) struct Tls {
    /// Absent if TLS is off, or on a node without certificates.
    config: Arc<ArcSwapOption<ServerConfig>>,
    is_required: bool,
    /// The verifier of client certificates, and the spawner of the tasks that watch it.
    trust: Option<(ClientTrust, Env)>,
}

/// What TLS has established about a connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Security {
    pub(crate) is_encrypted: bool,
    /// The name in the client's verified certificate.
    pub(crate) certificate: Option<String>,
}

/// The reason why a connection does not satisfy its listener's TLS mode.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("plaintext connection to a listener that requires TLS; enable TLS in the client")]
    Plaintext,
    #[error("client started a TLS handshake, but this listener has tls = \"off\" or no certificate")]
    TlsOff,
    #[error("TLS handshake timed out")]
    TimedOut,
    #[error(
        "the client cannot verify this node's type of key, as with Ed25519 in BoringSSL; issue the certificate again \
         with `highwater cert node`, which creates an ECDSA key"
    )]
    KeyType,
    #[error(transparent)]
    Failed(io::Error),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::PeerIncompatible(PeerIncompatible::NoSignatureSchemesInCommon)) => Self::KeyType,
            _ => Self::Failed(error),
        }
    }
}

impl Tls {
    /// Accepts plaintext only.
    pub(crate) fn off() -> Self {
        Self { config: Arc::default(), is_required: false, trust: None }
    }

    /// Accepts TLS with `config`. Names clients as `trust` does, and ends the connections that it revokes.
    pub(crate) fn new(config: ServerConfig, is_required: bool, trust: ClientTrust, env: Env) -> Self {
        Self { config: Arc::new(ArcSwapOption::new(Some(Arc::new(config)))), is_required, trust: Some((trust, env)) }
    }

    /// Uses `config` from the next handshake on.
    pub(crate) fn install(&self, config: ServerConfig) {
        self.config.store(Some(config.into()));
    }

    /// Waits for the client's first byte, without a timeout, and runs the handshake if the client has started one.
    pub(crate) async fn accept(&self, socket: TcpStream) -> Result<Stream, HandshakeError> {
        let mut first_byte = [0];
        if socket.peek(&mut first_byte).await? == 0 {
            // The client has left, and the first read tells so.
            return Ok(Stream::Plain(socket));
        }

        let trust = self.trust.as_ref().map(|(trust, env)| (trust.watch(), env));
        match (self.config.load_full(), first_byte[0] == TLS_HANDSHAKE_BYTE) {
            (Some(config), true) => {
                let handshake = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(config).accept(socket));
                let stream = handshake.await.map_err(|_| HandshakeError::TimedOut)??;
                Ok(Stream::Tls(Box::new(Encrypted::new(stream, trust))))
            }
            (None, true) => Err(HandshakeError::TlsOff),
            (_, false) if self.is_required => Err(HandshakeError::Plaintext),
            (_, false) => Ok(Stream::Plain(socket)),
        }
    }
}

/// An accepted connection.
pub(crate) enum Stream {
    Plain(TcpStream),
    Tls(Box<Encrypted>),
}

/// A connection with TLS.
pub(crate) struct Encrypted {
    stream: TlsStream<TcpStream>,
    /// The name in the client's verified certificate.
    certificate: Option<String>,
    /// Resolves when that certificate is revoked. It is absent afterwards, and for a client without one.
    revocation: Option<oneshot::Receiver<String>>,
    /// The reason why the connection transfers nothing more.
    revoked: Option<String>,
}

impl Encrypted {
    fn new(stream: TlsStream<TcpStream>, trust: Option<(TrustWatch, &Env)>) -> Self {
        let (socket, connection) = stream.get_ref();
        let Some(((trust, env), chain)) = trust.zip(connection.peer_certificates()) else {
            return Self { stream, certificate: None, revocation: None, revoked: None };
        };

        let certificate = trust.name_in(chain);
        let address = socket.peer_addr().map_or(String::new(), |address| address.to_string());
        let revoked = trust.revoked(chain.to_vec(), address);
        let (mut sender, revocation) = oneshot::channel();
        env.spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                reason = revoked => drop(sender.send(reason)),
            }
        });
        Self { stream, certificate, revocation: Some(revocation), revoked: None }
    }

    /// Fails once the client's certificate is revoked, which also wakes the task.
    fn check_certificate(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if let Some(Poll::Ready(reason)) = self.revocation.as_mut().map(|it| Pin::new(it).poll(context)) {
            (self.revocation, self.revoked) = (None, reason.ok());
        }
        self.revoked.clone().map_or(Ok(()), |reason| Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason)))
    }
}

impl Stream {
    /// Returns the addresses of the connection's local end and of its client.
    #[cfg(feature = "rocketmq")]
    pub(crate) fn addresses(&self) -> io::Result<(std::net::SocketAddr, std::net::SocketAddr)> {
        let socket = match self {
            Self::Plain(socket) => socket,
            Self::Tls(it) => it.stream.get_ref().0,
        };
        Ok((socket.local_addr()?, socket.peer_addr()?))
    }

    pub(crate) fn security(&self) -> Security {
        let Self::Tls(encrypted) = self else { return Security::default() };
        Security { is_encrypted: true, certificate: encrypted.certificate.clone() }
    }
}

/// Calls a method of the plaintext or the TLS stream.
macro_rules! delegate {
    ($stream:ident.$method:ident($context:ident $(, $argument:ident)*)) => {
        match $stream.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).$method($context $(, $argument)*),
            Stream::Tls(encrypted) => {
                encrypted.check_certificate($context)?;
                Pin::new(&mut encrypted.stream).$method($context $(, $argument)*)
            }
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_read(context, buffer))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_shutdown(context))
    }
}
