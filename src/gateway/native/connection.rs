//! Serving of one native connection: the `Hello` handshake, its streams, and its shutdown.

use super::{
    requests::RequestDispatcher,
    stream::{ClientFault, FrameReservationQueue, Response, read_requests, receive_request, write_responses},
};
use crate::{
    api::{Code, Kind, Message, Refused, Welcome},
    auth::Caller,
    broker::{Broker, Leaseholder},
    clock,
    gateway::{Gateway, bad_input::BadInput, clients::ConnectionSlot},
    limits,
    quota::Pools,
    runtime::{BytePermit, Phase},
    session::Session,
    wire::{Connection, Frame, FrameStream, StreamClosed},
};
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, mpsc, watch},
    time::timeout,
};

/// The oldest protocol version that this node supports.
const VERSION_MIN: u16 = 1;
/// The newest protocol version that this node supports; clients of this version accept larger responses
/// ([`limits::RESPONSE_MESSAGE_BYTES_MAX`]).
const VERSION_MAX: u16 = 2;

/// Size limit of a `Hello`, in bytes: a client that has not completed the handshake gets little memory.
const HELLO_BYTES_MAX: usize = 4096;
/// Longest wait for the `Hello` of a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a client has to receive its last responses, or a rejection, before its connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum in-flight requests of a connection, over all its streams.
const REQUESTS_PER_CONNECTION_MAX: u32 = 4096;

/// The state that the streams of one connection share.
struct ServedConnection {
    gateway: Gateway,
    connection: Arc<dyn Connection>,
    /// The agreed protocol version.
    version: u16,
    broker: Broker,
    pools: Pools,
    session: Session,
    holder: Leaseholder,
    request_permits: Arc<Semaphore>,
    closed: watch::Sender<bool>,
}

impl Gateway {
    /// Serves a connection on the current thread until it closes. `slot` counts it against the node's connection limit.
    pub(in crate::gateway) async fn serve_native(
        self,
        connection: Arc<dyn Connection>,
        mut slot: ConnectionSlot,
        mut caller: Caller,
    ) {
        let pools = self.0.pools.for_connection();
        let (first, version) = match self.exchange_hello(&*connection, &pools, &mut slot, &mut caller).await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!(from = caller.address, %error, "connection closed before handshake completed");
                return connection.close(&error.0);
            }
        };

        let broker = self.broker_for(caller, &pools);
        let served = Rc::new(ServedConnection {
            gateway: self.clone(),
            connection,
            version,
            pools,
            session: Session::start(broker.clone()),
            holder: broker.new_leaseholder(),
            request_permits: Arc::new(Semaphore::new(REQUESTS_PER_CONNECTION_MAX as usize)),
            closed: watch::Sender::new(false),
            broker,
        });
        let ServedConnection { connection, broker, pools, session, holder, request_permits, closed, .. } = &*served;
        let caller = broker.caller();

        let mut stream_count = 0;
        let mut serve_stream = |(stream, admissions)| {
            stream_count += 1;
            served.clone().serve_stream(stream_count, stream, admissions);
        };
        serve_stream(first);

        let mut closing = std::pin::pin!(self.0.phases.wait_for(Phase::Closing));
        let mut session_stopped = std::pin::pin!(session.closed());
        loop {
            tokio::select! {
                biased;
                () = &mut closing => {
                    session.drain();
                    // All responses have been sent once every request permit is free again.
                    let idle = request_permits.acquire_many(REQUESTS_PER_CONNECTION_MAX);
                    let _ = timeout(CLOSE_TIMEOUT, idle).await;
                    connection.close("this node is shutting down");
                    break;
                }
                reason = &mut session_stopped => {
                    tracing::warn!(from = caller.address, reason, "session stopped unexpectedly; closing connection");
                    connection.close(reason);
                    break;
                }
                stream = connection.accept() => match stream {
                    Ok(stream) => serve_stream(install_admission_check(stream, broker, pools, usize::MAX)),
                    Err(reason) => {
                        tracing::debug!(from = caller.address, %reason, "connection closed");
                        break;
                    }
                },
            }
        }

        closed.send_replace(true);
        holder.release_all();
        session.close();
    }

    /// Exchanges `Hello` and `Welcome`. Returns the first stream, which then carries requests, and the agreed protocol
    /// version.
    async fn exchange_hello(
        &self,
        connection: &dyn Connection,
        pools: &Pools,
        slot: &mut ConnectionSlot,
        caller: &mut Caller,
    ) -> Result<((FrameStream, FrameReservationQueue), u16), StreamClosed> {
        let hello = async {
            let (mut stream, admissions) = match connection.accept().await {
                Ok(stream) => install_admission_check(stream, &self.0.broker, pools, HELLO_BYTES_MAX),
                Err(closed) => return Ok(Err(closed)),
            };
            let frame = receive_request(&mut *stream.receiver, &admissions, pools).await?;
            Ok(frame.map(|frame| (stream, frame, admissions)))
        };
        let hello = timeout(HELLO_TIMEOUT, hello).await.unwrap_or_else(|_| {
            let reason = format!("timed out after {} s waiting for Hello", HELLO_TIMEOUT.as_secs());
            Err(ClientFault { request: None, reason })
        });
        let (mut stream, frame, admissions) = hello.map_err(|fault| {
            self.record_native_fault("hello", caller, None, &fault);
            StreamClosed(fault.reason)
        })??;

        let response = match (admissions.pop(), &frame.message) {
            (Err(error), _) => Err(error),
            (Ok(_), Message::Hello(hello)) => {
                caller.client.clone_from(&hello.client_name);
                slot.set_client_name(&hello.client_name)
                    .and_then(|()| self.negotiate_version(hello.version_min, hello.version_max))
            }
            (Ok(_), other) => Err(Refused::new(
                Code::BadRequest,
                format!("expected Hello as the first message, got {:?}", other.kind()),
            )),
        };

        match response {
            Ok(welcome) => {
                let version = welcome.version;
                stream.sender.send(vec![Frame::new(frame.correlation_id, welcome)]).await?;
                Ok((install_admission_check(stream, &self.0.broker, pools, usize::MAX), version))
            }
            Err(error) => {
                let closed = StreamClosed(error.message.clone());
                let (request, version) = match &frame.message {
                    Message::Hello(hello) => (Some(Kind::Hello), Some(hello.version_max)),
                    // The stand-in for a frame that was not admitted.
                    Message::Done(_) => (None, None),
                    other => (Some(other.kind()), None),
                };
                self.record_native_fault("hello", caller, version, &ClientFault { request, reason: closed.0.clone() });
                stream.sender.send(vec![Frame::new(frame.correlation_id, error)]).await?;
                // Closing at once could discard the rejection before the client has read it.
                let _ = timeout(CLOSE_TIMEOUT, stream.receiver.receive()).await;
                // Close before the stream is dropped, or the client would see only a closed stream, without the reason.
                connection.close(&closed.0);
                Err(closed)
            }
        }
    }

    fn negotiate_version(&self, min: u16, max: u16) -> Result<Welcome, Refused> {
        let version = max.min(VERSION_MAX);
        if min > max || version < min.max(VERSION_MIN) {
            return Err(Refused::new(
                Code::UnsupportedVersion,
                format!(
                    "unsupported protocol version: client supports {min} to {max}, this node supports {VERSION_MIN} to \
                     {VERSION_MAX}; use a client and a broker that are at most one version apart"
                ),
            ));
        }

        let state = &self.0;
        Ok(Welcome {
            version,
            node: state.broker.node(),
            cluster_id: state.broker.cluster_id(),
            batch_bytes_max: limits::BATCH_BYTES_MAX,
            feature_level: limits::FEATURE_LEVEL,
        })
    }

    /// Logs a connection that is closed because of its client, and counts it under `label`.
    fn record_native_fault(&self, label: &'static str, caller: &Caller, version: Option<u16>, fault: &ClientFault) {
        let request = fault.request.map(|kind| format!("{kind:?}"));
        let input = BadInput {
            protocol: "native",
            address: &caller.address,
            client: &caller.client,
            request: request.as_deref(),
            version: version.map(i32::from),
            reason: &fault.reason,
        };
        self.0.clients.record_bad_input(label, &input);
    }
}

impl ServedConnection {
    /// Starts the tasks that read a stream's requests and write its responses.
    fn serve_stream(self: Rc<Self>, stream_id: u64, stream: FrameStream, admissions: FrameReservationQueue) {
        let FrameStream { sender, receiver } = stream;
        let (request_sender, requests) = mpsc::unbounded_channel();
        let (push_sender, pushes) = mpsc::unbounded_channel();
        let mut dispatcher = RequestDispatcher {
            broker: self.broker.clone(),
            session: self.session.clone(),
            holder: self.holder.clone(),
            header_bytes_max: match self.version {
                ..2 => limits::FRAME_MESSAGE_BYTES_MAX,
                2.. => limits::RESPONSE_MESSAGE_BYTES_MAX,
            },
            stream_id,
            pushes: push_sender,
            is_subscribed: false,
        };

        let env = self.gateway.0.env.clone();
        let served = self.clone();
        env.spawn_local(async move {
            let handle = move |frame: Frame, admission| match admission {
                Ok(permit) => dispatcher.dispatch(frame, permit),
                Err(error) => Ok(Some(Response::from(error).into())),
            };
            let memory = (admissions, served.pools.clone());
            let request_permits = served.request_permits.clone();
            let closed = served.closed.subscribe();
            served
                .close_on_fault(read_requests(receiver, memory, request_permits, request_sender, closed, handle).await);
            served.session.report_stream_closed(stream_id);
        });

        env.spawn_local(async move {
            let accounts = (self.broker.metrics().clone(), self.pools.clone());
            let on_written = |bytes| self.session.report_bytes_written(stream_id, bytes);
            let mut closed = self.closed.subscribe();
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => {}
                result = write_responses(sender, requests, pushes, accounts, on_written) => self.close_on_fault(result),
            }
        });
    }

    fn close_on_fault(&self, result: Result<(), ClientFault>) {
        if let Err(fault) = result {
            self.gateway.record_native_fault("bad_input", self.broker.caller(), Some(self.version), &fault);
            self.connection.close(&fault.reason);
        }
    }
}

/// Installs a stream's admission check, which reserves a frame's bytes in a memory pool before they are buffered, and
/// rejects frames of more than `frame_bytes_max` bytes. Returns the stream, and the queue of the check's results.
fn install_admission_check(
    mut stream: FrameStream,
    broker: &Broker,
    pools: &Pools,
    frame_bytes_max: usize,
) -> (FrameStream, FrameReservationQueue) {
    let admissions = FrameReservationQueue::default();
    let broker = broker.clone();
    let pools = pools.clone();
    let gate_admissions = admissions.clone();
    let mut frame_started = clock::now();

    stream.receiver.set_gate(Box::new(move |header, bytes| {
        let kind = header.kind;
        let len = header.payload_len();
        let violation = if len > frame_bytes_max {
            Some(format!("first frame is too large: expected a Hello of at most {frame_bytes_max} bytes, got {len}"))
        } else if header.body_len > 0 && !kind.carries_batches() {
            Some(format!("unexpected body in {kind:?} request; only Produce carries batches"))
        } else {
            None
        };
        let now = clock::now();
        if bytes.start == 0 {
            frame_started = now;
        }
        let admitted = match violation {
            Some(reason) => Err(Refused::new(Code::BadRequest, reason)),
            None if bytes.start > 0 && gate_admissions.is_last_overdrawn() => Ok(BytePermit::for_internal_request()),
            None => pools.admit(kind, bytes.clone(), len, now - frame_started),
        };

        // Counted here, since a rejected frame arrives without its message.
        if let (Kind::Produce, Err(error)) = (kind, &admitted) {
            broker.record_produce_rejection(error);
        }

        let is_admitted = admitted.is_ok();
        if bytes.start == 0 {
            gate_admissions.push(kind, bytes.end, admitted)
        } else {
            gate_admissions.extend_last_reservation(bytes.end, admitted)
        }
        is_admitted
    }));
    (stream, admissions)
}
