//! One HTTP/2 connection: its limits, its login and its end. Each call runs in a task of its own, which ends when the
//! client resets its stream or the connection closes.

use super::{
    call,
    session::{SESSIONS_MAX, Sessions},
};
use crate::{
    Gateway,
    bad_input::BadInput,
    clients::ConnectionSlot,
    pace::ResponsePace,
    rocketmq::{access::Access, groups::EnabledGroups},
    tcp::{Sasl, StreamEnded},
};
use futures_util::{FutureExt, task::AtomicWaker};
use highwater_broker::{
    quota::Pools,
    runtime::{Env, Phase},
    security::auth::{GatewayProtocol, LOGIN_BYTES_MAX},
};
use highwater_protocol::{clock, limits};
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::{
    error::Error as _,
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{self, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf, ReadHalf, WriteHalf},
    sync::{Notify, Semaphore},
    time::{sleep, timeout},
};

/// The name of the protocol in logs, and of its clients where connections are counted.
const PROTOCOL: &str = "rocketmq_grpc";
/// The most concurrent calls of a connection. Clients queue further ones.
const STREAMS_MAX: u32 = 1_024;
/// The most bytes of a call's metadata.
const HEADER_BYTES_MAX: u32 = 8 << 10;
/// The most unread bytes of a connection, and of one of its calls.
const WINDOW_BYTES: u32 = 2 * limits::MIB;
pub(super) const CALL_WINDOW_BYTES: u32 = 128 * limits::KIB;
/// Longest time without a call. Clients send a heartbeat every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The time between two checks for silent clients.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// Longest wait for the calls in flight when the node closes a connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The byte stream of a connection. It is boxed, so that hyper's generic code is compiled once.
pub trait Transport: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Transport for T {}

/// The state that the calls of a connection share.
pub(super) struct Connection {
    pub(super) gateway: Gateway,
    pub(super) pools: Pools,
    pub(super) access: Access,
    pub(super) sessions: Sessions,
    pub(super) enabled_groups: EnabledGroups,
    pub(super) pace: Mutex<ResponsePace>,
    /// Limits the telemetry streams, whose requests count against no pool.
    pub(super) telemetry_slots: Arc<Semaphore>,
    /// The part of the window that calls may fill while they wait for memory. The rest lets the other calls go on.
    pub(super) waiting_bytes: Semaphore,
    is_admitted: AtomicBool,
    /// Wakes the reader that waits for the first login.
    admitted: AtomicWaker,
    /// Notified if the client does not read its responses.
    pub(super) stalled: Notify,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
}

impl Connection {
    fn new(gateway: Gateway, sasl: &Sasl) -> Self {
        let pools = gateway.0.rocketmq.pools.for_connection();
        Self {
            access: Access::new(gateway.clone(), pools.clone(), sasl, GatewayProtocol::RocketMqGrpc),
            gateway,
            pools,
            sessions: Sessions::default(),
            enabled_groups: EnabledGroups::default(),
            pace: Mutex::new(ResponsePace::new(&sasl.caller().address)),
            telemetry_slots: Arc::new(Semaphore::new(SESSIONS_MAX)),
            waiting_bytes: Semaphore::new((WINDOW_BYTES - 2 * CALL_WINDOW_BYTES) as usize),
            is_admitted: AtomicBool::new(!sasl.is_required),
            admitted: AtomicWaker::new(),
            stalled: Notify::new(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
        }
    }

    /// Records that a call was authenticated, which lifts the limit on the bytes that are read.
    pub(super) fn admit(&self) {
        if !self.is_admitted.swap(true, Ordering::AcqRel) {
            self.admitted.wake();
        }
    }

    /// Resolves when the node starts to shut down.
    pub(super) async fn draining(&self) {
        self.gateway.0.phases.wait_for(Phase::Draining).await;
    }

    async fn run(self: &Arc<Self>, stream: Box<dyn Transport>) -> StreamEnded {
        let (reader, writer) = tokio::io::split(stream);
        let reader = LoginGate { reader, connection: self.clone(), bytes_left: LOGIN_BYTES_MAX };
        let reader = super::authority::ValidAuthority::new(reader);
        let writer = CountingWriter { writer, connection: self.clone() };
        let service = service_fn(|request| call::serve(self.clone(), request).map(Ok::<_, !>).boxed_local());
        let http = http2::Builder::new(Spawner(self.gateway.0.env.clone()))
            .auto_date_header(false)
            .max_concurrent_streams(STREAMS_MAX)
            // A client may cancel all its calls at once, as when their deadlines pass.
            .max_pending_accept_reset_streams(STREAMS_MAX as usize)
            .max_header_list_size(HEADER_BYTES_MAX)
            .initial_connection_window_size(WINDOW_BYTES)
            .initial_stream_window_size(CALL_WINDOW_BYTES)
            .serve_connection(TokioIo::new(tokio::io::join(reader, writer)), service);
        let mut http = pin!(http);

        let reason = tokio::select! {
            biased;
            result = &mut http => return closed_by_client(result),
            reason = self.access.ended() => return StreamEnded::Rejected(reason),
            () = self.stalled.notified() => return StreamEnded::rejected("client is not reading responses"),
            () = self.draining() => "this node is shutting down".into(),
            () = self.expire_sessions() => format!("idle timeout: no request for {} s", IDLE_TIMEOUT.as_secs()),
        };

        // The client sends its next calls on another connection.
        http.as_mut().graceful_shutdown();
        let _ = timeout(CLOSE_TIMEOUT, http).await;
        StreamEnded::Ordinary(reason)
    }

    /// Ends the sessions of silent clients, until the connection has been idle for too long.
    async fn expire_sessions(&self) {
        let mut last_call = clock::now();
        while clock::now() < last_call + IDLE_TIMEOUT {
            sleep(EXPIRY_INTERVAL).await;
            self.enabled_groups.forget_unused();
            last_call = self.sessions.expire().unwrap_or(last_call);
        }
    }
}

impl Gateway {
    /// Serves a connection until it closes.
    pub async fn serve_rocketmq_grpc(self, stream: Box<dyn Transport>, sasl: Sasl, mut slot: ConnectionSlot) {
        let address = &sasl.caller().address;
        // Every instance of a client has an id of its own, so ids do not tell programs apart.
        if let Err(error) = slot.set_client_name(PROTOCOL) {
            return self.0.clients.record_rejection("too_many", address, &error.message);
        }

        let connection = Arc::new(Connection::new(self.clone(), &sasl));
        let closed = connection.run(stream).await;
        let client = connection.sessions.end_all().unwrap_or_default();

        match closed {
            StreamEnded::Ordinary(reason) => tracing::debug!(from = address, reason, "RocketMQ gRPC connection closed"),
            StreamEnded::Rejected(reason) => {
                self.0.clients.record_bad_input("bad_input", &BadInput::new(PROTOCOL, address, &client, &reason));
            }
        }
    }
}

fn closed_by_client(result: hyper::Result<()>) -> StreamEnded {
    let Err(error) = result else { return StreamEnded::Ordinary("connection closed by client".into()) };
    match error.source() {
        Some(cause) if !cause.is::<io::Error>() => {
            StreamEnded::Rejected(format!("{cause}; this listener serves only RocketMQ's gRPC protocol, over HTTP/2"))
        }
        _ => StreamEnded::Ordinary(error.to_string()),
    }
}

/// Runs hyper's tasks on the connection's arbiter.
#[derive(Clone)]
struct Spawner(Env);

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, call: F) {
        self.0.spawn_local(call);
    }
}

struct CountingWriter {
    writer: WriteHalf<Box<dyn Transport>>,
    connection: Arc<Connection>,
}

impl AsyncWrite for CountingWriter {
    fn poll_write(self: Pin<&mut Self>, context: &mut task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = task::ready!(Pin::new(&mut self.writer).poll_write_vectored(context, slices))?;
        self.connection.sent_bytes.fetch_add(written as u64, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.writer.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}

/// A reader that pauses after [`LOGIN_BYTES_MAX`] until a required login has succeeded.
struct LoginGate {
    reader: ReadHalf<Box<dyn Transport>>,
    connection: Arc<Connection>,
    bytes_left: usize,
}

impl AsyncRead for LoginGate {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.bytes_left == 0 {
            self.connection.admitted.register(context.waker());
        }
        if self.connection.is_admitted.load(Ordering::Acquire) {
            let filled = buffer.filled().len();
            task::ready!(Pin::new(&mut self.reader).poll_read(context, buffer))?;
            self.connection.received_bytes.fetch_add((buffer.filled().len() - filled) as u64, Ordering::Relaxed);
            return Poll::Ready(Ok(()));
        }
        if self.bytes_left == 0 {
            return Poll::Pending;
        }

        let mut allowed = ReadBuf::new(buffer.initialize_unfilled_to(self.bytes_left.min(buffer.remaining())));
        task::ready!(Pin::new(&mut self.reader).poll_read(context, &mut allowed))?;
        let read = allowed.filled().len();
        buffer.advance(read);
        self.bytes_left -= read;
        Poll::Ready(Ok(()))
    }
}
