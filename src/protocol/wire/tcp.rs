//! The native protocol over TLS on TCP, for networks without UDP. HTTP/2 provides the streams and their flow control.
//!
//! Each frame stream is a `POST` request and its response, whose bodies are the two directions. The first request of a
//! connection has no bodies: a side closes the connection by sending trailers there, with the `reason`. Both sides send
//! pings.

use super::{
    Connection, FrameStream, StreamClosed, Traffic,
    framing::{ByteReceiver, ByteSender, Side},
    pace::{SLOW_ROUND_TRIP, SLOW_SILENCE_MAX},
    quic::{
        CERTIFICATE_REQUIRED_ALERT, CERTIFICATE_REQUIRED_MESSAGE, CLIENT_CONNECTION_WINDOW, CLIENT_STREAM_WINDOW,
        IDLE_TIMEOUT, KEEP_ALIVE_INTERVAL, STREAM_WINDOW, STREAMS_MAX, UNTRUSTED_CERTIFICATE_ALERTS,
    },
    socket::{Meter, SharedLink, Socket},
};
use crate::types::CauseTag;
use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use h2::{
    Ping, PingPong, Reason, RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
    server::SendResponse,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri};
use rustls::pki_types::{CertificateDer, ServerName};
use std::{
    future::{pending, poll_fn},
    io,
    net::SocketAddr,
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::AsyncBufReadExt as _,
    net::TcpStream,
    sync::{Mutex, mpsc, watch},
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Size limit of an HTTP/2 frame, in bytes.
const FRAME_BYTES_MAX: u32 = 256 << 10;
/// The most bytes that a node buffers for sending on one stream.
const NODE_SEND_BUFFER_BYTES: usize = 128 << 10;
/// Size limit of the headers of a request, and of the trailers, in bytes.
const HEADER_BYTES_MAX: u32 = 16 << 10;
const REASON_HEADER: &str = "reason";
/// The time for which a closed connection waits for the peer to receive the reason.
const LINGER: Duration = Duration::from_millis(500);

/// The reason why a connection is closed, once it is. Dropping this closes it.
struct Closing(watch::Sender<Option<String>>);

impl Closing {
    fn close(&self, reason: &str) {
        self.0.send_if_modified(|closed| closed.is_none() && closed.replace(reason.to_owned()).is_none());
    }

    async fn closed(&self) -> StreamClosed {
        let mut closed = self.0.subscribe();
        StreamClosed(closed.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone()).unwrap_or_default())
    }

    /// Returns the error for a stream that has failed, by itself or with its connection.
    async fn explain(&self, error: Option<h2::Error>) -> StreamClosed {
        match error {
            Some(error) if error.is_io() || error.is_go_away() => self.closed().await,
            _ => StreamClosed(self.0.borrow().clone().unwrap_or_else(|| "stream closed by peer".into())),
        }
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        self.close("closed locally");
    }
}

type ByteStream = (Sender, Receiver);

/// A connection over TCP. It is closed when it and all its streams are dropped.
pub struct TcpConnection {
    meter: Arc<Meter>,
    closing: Arc<Closing>,
    role: Role,
}

enum Role {
    Client(SendRequest<Bytes>),
    Node { streams: Mutex<mpsc::Receiver<(SendStream<Bytes>, Body)>>, window: watch::Sender<u32> },
}

/// Connects to `address`, whose certificate must be valid for `name`. The caller sets the deadline.
pub async fn connect(
    tls: Arc<rustls::ClientConfig>,
    address: SocketAddr,
    name: &str,
    link: Arc<SharedLink>,
) -> Result<TcpConnection, StreamClosed> {
    let failed = |reason: String| StreamClosed(format!("failed to connect to {address} over TCP: {reason}"));
    let handshake = async {
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut stream = TlsConnector::from(tls).connect(name, socket).await?;
        // The node rejects a client's certificate only now.
        stream.fill_buf().await?;
        Ok::<_, io::Error>(stream)
    };
    let stream = handshake.await.map_err(|error| failed(describe(&error)))?;
    let (stream, meter) = Socket::new(stream.into(), link);

    let mut settings = h2::client::Builder::new();
    settings.initial_window_size(CLIENT_STREAM_WINDOW).initial_connection_window_size(CLIENT_CONNECTION_WINDOW);
    settings.max_frame_size(FRAME_BYTES_MAX).enable_push(false).max_local_error_reset_streams(None);
    let (requests, mut connection) = settings.handshake(stream).await.map_err(|error| failed(error.to_string()))?;
    let control = open(requests.clone()).await.map_err(|error| failed(error.to_string()))?;

    let silence = until_silent(connection.ping_pong(), meter.clone(), Some(requests.clone()));
    Ok(TcpConnection { closing: spawn_driver(connection, silence, control), meter, role: Role::Client(requests) })
}

/// Runs a node's side of the handshake, and also returns the client's certificates. The client may send `window` bytes
/// that have not been read. The caller sets the deadline.
pub async fn accept(
    socket: TcpStream,
    tls: Arc<rustls::ServerConfig>,
    window: u32,
) -> io::Result<(TcpConnection, Option<Vec<CertificateDer<'static>>>)> {
    socket.set_nodelay(true)?;
    let stream = TlsAcceptor::from(tls).accept(socket).await?;
    let chain = stream.get_ref().1.peer_certificates().map(<[_]>::to_vec);
    let (stream, meter) = Socket::new(stream.into(), Arc::default());

    let mut settings = h2::server::Builder::new();
    settings.initial_window_size(STREAM_WINDOW).initial_connection_window_size(window);
    settings.max_frame_size(FRAME_BYTES_MAX).max_send_buffer_size(NODE_SEND_BUFFER_BYTES);
    settings.max_concurrent_streams(STREAMS_MAX + 1).max_pending_accept_reset_streams(STREAMS_MAX as usize);
    settings.max_header_list_size(HEADER_BYTES_MAX);
    let mut connection = settings.handshake(stream).await.map_err(io::Error::other)?;
    let first = connection.accept().await.ok_or(io::ErrorKind::UnexpectedEof)?;
    let control = first.and_then(respond).map_err(io::Error::other)?;

    let silence = until_silent(connection.ping_pong(), meter.clone(), None);
    let (accepted, streams) = mpsc::channel(STREAMS_MAX as usize);
    let (window, mut widened) = watch::channel(window);
    let serve = async move {
        loop {
            tokio::select! {
                biased;
                Ok(()) = widened.changed() => connection.set_target_window_size(*widened.borrow()),
                request = connection.accept() => match request.transpose()? {
                    // A stream that is dropped here is reset.
                    Some(request) => drop(respond(request).map(|stream| accepted.try_send(stream))),
                    None => return Ok(()),
                },
            }
        }
    };
    let role = Role::Node { streams: Mutex::new(streams), window };
    Ok((TcpConnection { closing: spawn_driver(serve, silence, control), meter, role }, chain))
}

async fn open(requests: SendRequest<Bytes>) -> Result<(SendStream<Bytes>, Body), h2::Error> {
    let mut request = Request::new(());
    (*request.method_mut(), *request.uri_mut()) = (Method::POST, Uri::from_static("https://highwater/"));
    let (response, sender) = requests.ready().await?.send_request(request, false)?;
    Ok((sender, Body::Awaited(response)))
}

fn respond(
    (request, mut response): (Request<RecvStream>, SendResponse<Bytes>),
) -> Result<(SendStream<Bytes>, Body), h2::Error> {
    Ok((response.send_response(Response::new(()), false)?, Body::Open(request.into_body())))
}

/// Words the failure of a handshake as the same failure over QUIC.
fn describe(error: &io::Error) -> String {
    let alert = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::AlertReceived(alert)) => u8::from(*alert),
        Some(rustls::Error::InvalidCertificate(_)) => UNTRUSTED_CERTIFICATE_ALERTS[0],
        _ => return error.to_string(),
    };
    match alert {
        CERTIFICATE_REQUIRED_ALERT => CERTIFICATE_REQUIRED_MESSAGE.into(),
        _ if UNTRUSTED_CERTIFICATE_ALERTS.contains(&alert) => CauseTag::UntrustedCertificate.attach(error.to_string()),
        _ => error.to_string(),
    }
}

/// Runs a connection on the current runtime until either side closes it, or the peer is silent.
fn spawn_driver(
    connection: impl Future<Output = Result<(), h2::Error>> + Send + 'static,
    silence: impl Future<Output = Duration> + Send + 'static,
    (mut control, mut peer_control): (SendStream<Bytes>, Body),
) -> Arc<Closing> {
    let closing = Closing(watch::Sender::new(None));
    let shared = Arc::new(Closing(closing.0.clone()));
    tokio::spawn(async move {
        let mut connection = pin!(connection);
        let mut peer_reason = pin!(async {
            let trailers = async { peer_control.stream().await.ok()?.trailers().await.ok()? }.await;
            let Some(reason) = trailers.and_then(|mut it| it.remove(REASON_HEADER)) else { return pending().await };
            String::from_utf8_lossy(reason.as_bytes()).into_owned()
        });

        tokio::select! {
            biased;
            StreamClosed(reason) = closing.closed() => {
                let _ = control.send_trailers(trailers_with(&reason));
                let _ = timeout(LINGER, connection).await;
            }
            reason = &mut peer_reason => closing.close(&reason),
            result = &mut connection => {
                let failure = result.err().map_or("peer disconnected".into(), |error| error.to_string());
                closing.close(&peer_reason.now_or_never().unwrap_or(failure));
            }
            waited = silence => {
                closing.close(&format!("idle timeout: nothing received from peer for {} s", waited.as_secs()));
            }
        }
    });
    shared
}

fn trailers_with(reason: &str) -> HeaderMap {
    let value = HeaderValue::from_bytes(reason.replace(char::is_control, " ").as_bytes());
    HeaderMap::from_iter(value.map(|value| (HeaderName::from_static(REASON_HEADER), value)))
}

fn idle_timeout(meter: &Meter) -> Duration {
    if meter.traffic().is_slow { SLOW_SILENCE_MAX } else { IDLE_TIMEOUT }
}

/// Sends pings until the peer has neither sent nor accepted a byte for the idle timeout. On a slow link, the response
/// to a ping may itself take longer, and so may the silence.
///
/// Only one ping can be outstanding. While its response is overdue, a client shows that it is alive by opening empty
/// streams with `requests`.
async fn until_silent(pings: Option<PingPong>, meter: Arc<Meter>, requests: Option<SendRequest<Bytes>>) -> Duration {
    const CHECK_INTERVAL: Duration = Duration::from_millis(200);
    /// The bytes of other slow connections which show that they fill the link's queue.
    const COMPETING_BYTES_MIN: u64 = 32 << 10;

    let Some(mut pings) = pings else { return pending().await };
    // The first ping is early, so that a slow link is known before the first transfer stalls.
    let mut pause = CHECK_INTERVAL;
    loop {
        sleep(pause).await;
        meter.announce_ping();
        let slow_link_bytes = meter.slow_link_bytes();
        let mut _empty_stream;
        let mut pong = pin!(pings.ping(Ping::opaque()));
        let mut activity = meter.peer_activity();
        // Checks are counted, so that a pause of this process is not taken for the peer's silence.
        let mut silence = std::mem::replace(&mut pause, KEEP_ALIVE_INTERVAL);
        let mut waited = Duration::ZERO;
        while timeout(CHECK_INTERVAL, &mut pong).await.is_err() {
            let previous = std::mem::replace(&mut activity, meter.peer_activity());
            silence = if activity == previous { silence + CHECK_INTERVAL } else { Duration::ZERO };
            let is_starved = meter.slow_link_bytes() >= slow_link_bytes + COMPETING_BYTES_MIN;
            if (silence.is_zero() || is_starved) && waited >= SLOW_ROUND_TRIP {
                meter.record_ping(waited);
            }
            waited += CHECK_INTERVAL;
            if waited.as_millis().is_multiple_of(KEEP_ALIVE_INTERVAL.as_millis()) {
                _empty_stream = requests.clone().and_then(|requests| open(requests).now_or_never());
            }
            if silence >= idle_timeout(&meter) {
                return silence;
            }
        }
        meter.record_ping(waited);
    }
}

impl TcpConnection {
    /// Resolves when the connection is closed, by either side.
    pub async fn closed(&self) -> StreamClosed {
        self.closing.closed().await
    }

    pub(super) async fn open_bytes(&self) -> Result<ByteStream, StreamClosed> {
        let Role::Client(requests) = &self.role else { return Err(StreamClosed("only clients open streams".into())) };
        self.wrap(open(requests.clone()).map(Result::ok)).await
    }

    pub(super) async fn accept_bytes(&self) -> Result<ByteStream, StreamClosed> {
        let Role::Node { streams, .. } = &self.role else { return Err(self.closed().await) };
        self.wrap(async { streams.lock().await.recv().await }).await
    }

    async fn wrap(
        &self,
        stream: impl Future<Output = Option<(SendStream<Bytes>, Body)>>,
    ) -> Result<ByteStream, StreamClosed> {
        let stream = tokio::select! {
            biased;
            closed = self.closed() => return Err(closed),
            stream = stream => stream,
        };
        let Some((stream, body)) = stream else {
            self.closing.close("peer disconnected");
            return Err(self.closed().await);
        };
        let sender = Sender { stream, closing: self.closing.clone(), meter: self.meter.clone() };
        Ok((sender, Receiver { body, closing: self.closing.clone(), meter: self.meter.clone() }))
    }
}

impl Connection for TcpConnection {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move { Ok(Side::Client.frame_stream(self.open_bytes().await?)) })
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move { Ok(Side::Node.frame_stream(self.accept_bytes().await?)) })
    }

    fn close(&self, reason: &str) {
        self.closing.close(reason);
    }

    fn traffic(&self) -> Traffic {
        self.meter.traffic()
    }

    fn widen_receive_window(&self) -> bool {
        let Role::Node { window, .. } = &self.role else { return false };
        window.send_modify(|bytes| *bytes = bytes.saturating_add(STREAM_WINDOW).min(i32::MAX.cast_unsigned()));
        true
    }
}

pub(super) struct Sender {
    meter: Arc<Meter>,
    stream: SendStream<Bytes>,
    closing: Arc<Closing>,
}

impl ByteSender for Sender {
    async fn write(&mut self, chunks: &mut [Bytes]) -> Result<usize, StreamClosed> {
        if let Some(reason) = self.closing.0.borrow().clone() {
            return Err(StreamClosed(reason));
        }

        let chunk = &mut chunks[0];
        self.stream.reserve_capacity(chunk.len());
        while self.stream.capacity() == 0 {
            match poll_fn(|context| self.stream.poll_capacity(context)).await {
                Some(Ok(_)) => {}
                failed => return Err(self.closing.explain(failed.and_then(Result::err)).await),
            }
        }
        let piece = chunk.split_to(self.stream.capacity().min(chunk.len()).min(self.meter.piece_bytes()));
        match self.stream.send_data(piece, false) {
            Ok(()) => Ok(usize::from(chunk.is_empty())),
            Err(error) => Err(self.closing.explain(Some(error)).await),
        }
    }

    fn traffic(&self) -> Traffic {
        self.meter.traffic()
    }

    fn reset(&mut self) {
        self.stream.send_reset(Reason::CANCEL);
    }

    fn close_connection(&self, reason: &str) {
        self.closing.close(reason);
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let _ = self.stream.send_data(Bytes::new(), true);
    }
}

/// The body of a request or of a response.
enum Body {
    Awaited(ResponseFuture),
    Open(RecvStream),
}

impl Body {
    async fn stream(&mut self) -> Result<&mut RecvStream, h2::Error> {
        loop {
            match self {
                Self::Awaited(response) => *self = Self::Open(response.await?.into_body()),
                Self::Open(stream) => return Ok(stream),
            }
        }
    }

    async fn read(&mut self) -> Result<Option<Bytes>, h2::Error> {
        let stream = self.stream().await?;
        let Some(chunk) = stream.data().await.transpose()? else { return Ok(None) };
        stream.flow_control().release_capacity(chunk.len())?;
        Ok(Some(chunk))
    }
}

pub(super) struct Receiver {
    meter: Arc<Meter>,
    body: Body,
    closing: Arc<Closing>,
}

impl ByteReceiver for Receiver {
    fn traffic(&self) -> Traffic {
        self.meter.traffic()
    }

    async fn read(&mut self) -> Result<Option<Bytes>, StreamClosed> {
        match self.body.read().await {
            Ok(chunk) => Ok(chunk),
            Err(error) => Err(self.closing.explain(Some(error)).await),
        }
    }

    fn close_connection(&self, reason: &str) {
        self.closing.close(reason);
    }
}
