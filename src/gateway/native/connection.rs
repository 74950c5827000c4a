//! Serving of one native connection: the `Hello` handshake, its streams, and its shutdown.

use super::{
    requests::RequestDispatcher,
    stream::{FrameReservationQueue, Response, read_requests, write_responses},
};
use crate::{
    api::{Code, Kind, Message, Refused, Welcome},
    auth::Caller,
    broker::{Broker, Leaseholder},
    gateway::{Gateway, clients::ConnectionSlot},
    limits,
    quota::Pools,
    runtime::Phase,
    session::Session,
    wire::{Connection, Frame, FrameStream, StreamClosed},
};
use std::{sync::Arc, time::Duration};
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

        let broker = self.0.broker.for_caller(caller);
        let caller = broker.caller();
        let header_bytes_max = match version {
            ..2 => limits::FRAME_MESSAGE_BYTES_MAX,
            2.. => limits::RESPONSE_MESSAGE_BYTES_MAX,
        };
        let session = Session::start(broker.clone());
        let holder = broker.new_leaseholder();
        let closed = watch::Sender::new(false);
        let request_permits = Arc::new(Semaphore::new(REQUESTS_PER_CONNECTION_MAX as usize));

        let mut stream_count = 0;
        let mut serve_stream = |(stream, admissions)| {
            stream_count += 1;
            let request_permits = request_permits.clone();
            let closed = closed.subscribe();
            self.serve_stream(
                stream_count,
                stream,
                admissions,
                &connection,
                (&broker, header_bytes_max),
                (&session, &holder),
                request_permits,
                closed,
            );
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
                    Ok(stream) => serve_stream(install_admission_check(stream, &self.0.broker, &pools, usize::MAX)),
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
        let timed_out = |_| StreamClosed(format!("timed out after {} s waiting for Hello", HELLO_TIMEOUT.as_secs()));
        let hello = async {
            let (mut stream, admissions) =
                install_admission_check(connection.accept().await?, &self.0.broker, pools, HELLO_BYTES_MAX);
            let frame = stream.receiver.receive().await?;
            Ok((stream, frame, admissions))
        };
        let (mut stream, frame, admissions) = timeout(HELLO_TIMEOUT, hello).await.map_err(timed_out)??;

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
                self.0.clients.record_rejection("hello", &caller.address, &closed.0);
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
        })
    }

    #[expect(clippy::too_many_arguments, reason = "per-connection state that only this function needs")]
    fn serve_stream(
        &self,
        stream_id: u64,
        stream: FrameStream,
        admissions: FrameReservationQueue,
        connection: &Arc<dyn Connection>,
        (broker, header_bytes_max): (&Broker, u32),
        (session, holder): (&Session, &Leaseholder),
        request_permits: Arc<Semaphore>,
        closed: watch::Receiver<bool>,
    ) {
        let (request_sender, request_receiver) = mpsc::unbounded_channel();
        let (pushes, push_receiver) = mpsc::unbounded_channel();
        let broker = broker.clone();
        let session = session.clone();
        let to_close = connection.clone();
        let mut dispatcher = RequestDispatcher {
            broker,
            session: session.clone(),
            holder: holder.clone(),
            header_bytes_max,
            response_pool: self.0.pools.response.clone(),
            stream_id,
            pushes,
            connection: to_close,
            is_subscribed: false,
        };

        let reader_session = session.clone();
        let reading = {
            let closed = closed.clone();
            async move {
                let handle = move |frame: Frame, admission| match admission {
                    Ok(permit) => dispatcher.dispatch(frame, permit),
                    Err(error) => Some(Response::from(error).into()),
                };
                read_requests(stream.receiver, admissions, request_permits, request_sender, closed, handle).await;
                reader_session.report_stream_closed(stream_id);
            }
        };

        let writer_session = session.clone();
        let mut closed = closed;
        let writing = async move {
            let writing = write_responses(stream.sender, request_receiver, push_receiver, |bytes| {
                writer_session.report_bytes_written(stream_id, bytes)
            });
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => {}
                () = writing => {}
            }
        };

        self.0.env.spawn_local(reading);
        self.0.env.spawn_local(writing);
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

    stream.receiver.set_gate(Box::new(move |header, bytes| {
        let kind = header.kind;
        let len = header.payload_len();
        let violation = if len > frame_bytes_max {
            Some(format!("first frame is too large: expected a Hello of at most {frame_bytes_max} bytes, got {len}"))
        } else if header.body_len > 0 && kind != Kind::Produce {
            Some(format!("unexpected body in {kind:?} request; only Produce carries batches"))
        } else {
            None
        };
        let admitted = match violation {
            Some(reason) => Err(Refused::new(Code::BadRequest, reason)),
            None => pools.admit(kind, bytes.len(), len),
        };

        // Counted here, since a rejected frame arrives without its message.
        if let (Kind::Produce, Err(error)) = (kind, &admitted) {
            broker.record_produce_rejection(error);
        }

        let is_admitted = admitted.is_ok();
        if bytes.start == 0 {
            gate_admissions.push(admitted)
        } else {
            gate_admissions.extend_last_reservation(admitted)
        }
        is_admitted
    }));
    (stream, admissions)
}
