//! Serving of one native connection: its streams, the end of its login, and its shutdown.

use super::{
    handshake::{Handshake, Welcomed, logged_in},
    requests::RequestDispatcher,
    stream::{
        ClientFault, FrameReservationQueue, PendingResponse, Response, deferred_response, read_requests,
        write_responses,
    },
    throttle::Throttle,
};
use crate::{Gateway, bad_input::BadInput, clients::ConnectionSlot, routing::Refreshes};
use highwater_broker::{
    Broker,
    operations::{Leaseholder, ReplyOwner},
    quota::{CloseSignal, Pools},
    runtime::{BytePermit, Phase},
    security::auth::{Caller, LOGIN_BYTES_MAX, Proof},
    session::Session,
};
use highwater_protocol::{
    api::{Code, Kind, Message, RefreshToken, Refused},
    clock,
    wire::{Connection, Frame, FrameStream, sequence::FetchSequences},
};
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, mpsc, watch},
    time::timeout,
};

/// Time that a client has to receive its last responses, or a rejection, before its connection is closed.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the responses to a client whose login has ended: it may have changed its own password.
const REVOCATION_GRACE: Duration = Duration::from_millis(250);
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
    fetch_sequences: Rc<FetchSequences>,
    throttle: Throttle,
    holder: Leaseholder,
    reply_owner: ReplyOwner,
    request_permits: Arc<Semaphore>,
    /// The caller with its newest token.
    refreshed: watch::Sender<Caller>,
    closed: watch::Sender<bool>,
}

impl Gateway {
    /// Serves a connection on the current thread until it closes. `slot` counts it against the node's connection limit.
    pub async fn serve_native(self, connection: Arc<dyn Connection>, slot: ConnectionSlot, caller: Caller) {
        self.serve_connection(connection, slot, caller, false, None).await;
    }

    /// Serves a connection. If it is routed, `refreshes` has the logins that its entry node accepts later.
    pub async fn serve_connection(
        self,
        connection: Arc<dyn Connection>,
        mut slot: ConnectionSlot,
        caller: Caller,
        requires_login: bool,
        refreshes: Option<Refreshes>,
    ) {
        let pools = self.0.pools.for_connection();
        let welcomed = Handshake::new(&self, &pools, &mut slot, caller, requires_login).run(&*connection).await;
        let Some(Welcomed { stream: first, version, broker, registration }) = welcomed else { return };
        let close_signal = CloseSignal::default();
        registration.close_on(&close_signal);

        let served = Rc::new(ServedConnection {
            gateway: self.clone(),
            throttle: Throttle::new(broker.meter().clone(), connection.clone()),
            connection,
            version,
            pools,
            session: Session::start(broker.clone()),
            fetch_sequences: Rc::default(),
            holder: broker.new_leaseholder(),
            reply_owner: broker.new_reply_owner(),
            request_permits: Arc::new(Semaphore::new(REQUESTS_PER_CONNECTION_MAX as usize)),
            refreshed: watch::Sender::new(broker.caller().clone()),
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
        let mut following = std::pin::pin!(served.follow_refreshes(refreshes));
        let mut revoked = std::pin::pin!(served.revoked());
        let mut closed_by_administrator = std::pin::pin!(close_signal.raised());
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
                error = &mut following => {
                    connection.close(&error.message);
                    break;
                }
                error = &mut revoked => {
                    broker.audit().login_ended(caller, &error.message);
                    served.close_after_responses(&error.message).await;
                    break;
                }
                reason = &mut closed_by_administrator => {
                    served.close_after_responses(reason).await;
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

    /// Logs a connection that is closed because of its client, and counts it under `label`.
    pub(super) fn record_native_fault(
        &self,
        label: &'static str,
        caller: &Caller,
        version: Option<u16>,
        fault: &ClientFault,
    ) {
        let request = fault.request.map(|kind| format!("{kind:?}"));
        let input = BadInput {
            request: request.as_deref(),
            version: version.map(i32::from),
            ..BadInput::new("native", &caller.address, &caller.client, &fault.reason)
        };
        self.0.clients.record_bad_input(label, &input);
    }
}

impl ServedConnection {
    /// Closes the connection after a moment for its responses: its own request may be the reason.
    async fn close_after_responses(&self, reason: &str) {
        // Holding all permits stops new requests.
        let _ = timeout(REVOCATION_GRACE, async {
            let _idle = self.request_permits.acquire_many(REQUESTS_PER_CONNECTION_MAX).await;
            std::future::pending::<()>().await;
        })
        .await;
        self.connection.close(reason);
    }

    /// Resolves when the connection's newest login has expired or was revoked.
    async fn revoked(&self) -> Refused {
        let mut refreshed = self.refreshed.subscribe();
        loop {
            let caller = refreshed.borrow_and_update().clone();
            tokio::select! {
                biased;
                _ = refreshed.changed() => {}
                error = self.broker.for_caller(caller).revoked() => return error,
            }
        }
    }

    /// Adopts the new logins of a routed connection. Resolves if this node cannot confirm one.
    async fn follow_refreshes(&self, refreshes: Option<Refreshes>) -> Refused {
        if let Some(mut refreshes) = refreshes {
            while let Some(caller) = refreshes.next().await {
                // The rights of a connection are those of its first user.
                if caller.principal() != self.broker.caller().principal() {
                    return Refused::new(Code::BadRequest, "a connection cannot change its user");
                }
                // `revoked` must not see a login that this node does not know yet.
                if let Err(error) = self.broker.catch_up_with_login(&caller).await {
                    return error;
                }
                self.refreshed.send_replace(caller);
            }
        }
        std::future::pending().await
    }

    fn refresh_token(self: Rc<Self>, request: RefreshToken, permit: BytePermit) -> PendingResponse {
        let caller = self.broker.caller();
        if !caller.login.as_ref().is_some_and(|login| matches!(login.proof(), Proof::Token(_) | Proof::External)) {
            return Refused::new(Code::BadRequest, "this connection did not log in with a token").into();
        }

        deferred_response(async move {
            let _permit = permit;
            let authenticator = self.broker.authenticator();
            match authenticator.login_with_token(self.broker.caller(), "OAUTHBEARER", &request.token.0).await {
                Ok(caller) => {
                    let lifetime = authenticator.lifetime(&caller);
                    self.refreshed.send_replace(caller);
                    Response::new(logged_in(Vec::new(), lifetime))
                }
                Err(error) => error.into(),
            }
        })
    }

    /// Starts the tasks that read a stream's requests and write its responses.
    fn serve_stream(self: Rc<Self>, stream_id: u64, stream: FrameStream, admissions: FrameReservationQueue) {
        let FrameStream { sender, receiver } = stream;
        let (request_sender, requests) = mpsc::unbounded_channel();
        let (push_sender, pushes) = mpsc::unbounded_channel();
        let mut dispatcher = RequestDispatcher {
            broker: self.broker.clone(),
            session: self.session.clone(),
            fetch_sequences: self.fetch_sequences.clone(),
            holder: self.holder.clone(),
            reply_owner: self.reply_owner.clone(),
            version: self.version,
            stream_id,
            pushes: push_sender,
            is_subscribed: false,
        };

        let env = self.gateway.0.env.clone();
        let served = self.clone();
        env.spawn_local(async move {
            let refreshing = served.clone();
            let handle = move |frame: Frame, admission| match admission {
                Ok(permit) => match frame.message {
                    Message::RefreshToken(request) => Ok(Some(refreshing.clone().refresh_token(request, permit))),
                    _ => dispatcher.dispatch(frame, permit),
                },
                Err(error) => Ok(Some(Response::from(error).into())),
            };
            let memory = (admissions, served.pools.clone());
            let request_permits = served.request_permits.clone();
            let closed = served.closed.subscribe();
            served.close_on_fault(
                read_requests(receiver, memory, &served.throttle, request_permits, request_sender, closed, handle)
                    .await,
            );
            served.session.report_stream_closed(stream_id);
        });

        env.spawn_local(async move {
            let accounts = (self.broker.metrics().clone(), self.pools.clone(), &self.throttle);
            let on_written = |bytes| self.session.report_bytes_written(stream_id, bytes);
            let mut closed = self.closed.subscribe();
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => {}
                result = write_responses(sender, requests, pushes, accounts, on_written) => self.close_on_fault(result),
            }
            // A fetch that has waited for its turn in a sequence may reach the session after the reader's report.
            self.session.report_stream_closed(stream_id);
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
/// rejects frames of more than `frame_bytes_max` bytes; a login has its own limit. Returns the stream, and the queue of
/// the check's results.
pub(super) fn install_admission_check(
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
        let is_login = matches!(kind, Kind::LogIn | Kind::RefreshToken);
        let violation = if is_login && len > LOGIN_BYTES_MAX {
            Some(format!("{kind:?} is too large: {len} bytes, the limit is {LOGIN_BYTES_MAX}"))
        } else if !is_login && len > frame_bytes_max {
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
        if let (Kind::Produce | Kind::ProduceWithIds, Err(error)) = (kind, &admitted) {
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
