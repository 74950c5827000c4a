//! The start of a native connection: an optional login, then `Hello` and `Welcome`.
//!
//! **Invariant:** until its `Welcome`, a client has one stream, small frames and one deadline.

use super::{
    connection::{CLOSE_TIMEOUT, install_admission_check},
    stream::{ClientFault, FrameReservationQueue, receive_request},
};
use crate::{Gateway, clients::ConnectionSlot};
use highwater_broker::{
    Broker,
    quota::{ClientRegistration, Pools},
    security::auth::{Caller, Channel, Exchange, LOGIN_TIMEOUT, Proof, Step},
};
use highwater_protocol::{
    api::{Code, ErrorCode, Hello, Kind, LogIn, LoggedIn, LoginChallenge, Message, Refused, Welcome},
    clock, limits,
    wire::{Connection, Frame, FrameStream, StreamClosed},
};
use std::time::Duration;
use tokio::time::{timeout, timeout_at};

/// The oldest protocol version that this node supports.
const VERSION_MIN: u16 = 1;
/// The newest protocol version that this node supports. Clients accept larger responses from version 2 on
/// ([`limits::RESPONSE_MESSAGE_BYTES_MAX`]), the additions of feature level 4 from version 3 on, and roles from 4 on.
const VERSION_MAX: u16 = 4;
/// Size limit of a `Hello`, in bytes: a client that has not completed the handshake gets little memory.
const HELLO_BYTES_MAX: usize = 4096;
/// Most SASL exchanges of a connection: a client may try both SCRAM mechanisms.
const EXCHANGES_MAX: u32 = 2;

/// A handshake in progress.
pub(super) struct Handshake<'a> {
    gateway: &'a Gateway,
    pools: &'a Pools,
    slot: &'a mut ConnectionSlot,
    caller: Caller,
    requires_login: bool,
    exchange: Option<Exchange>,
    exchange_count: u32,
}

/// A client that has been sent its `Welcome`.
pub(super) struct Welcomed {
    /// The stream of the handshake, which now carries requests.
    pub(super) stream: (FrameStream, FrameReservationQueue),
    /// The agreed protocol version.
    pub(super) version: u16,
    pub(super) broker: Broker,
    pub(super) registration: ClientRegistration,
}

impl<'a> Handshake<'a> {
    pub(super) fn new(
        gateway: &'a Gateway,
        pools: &'a Pools,
        slot: &'a mut ConnectionSlot,
        caller: Caller,
        requires_login: bool,
    ) -> Self {
        Self { gateway, pools, slot, caller, requires_login, exchange: None, exchange_count: 0 }
    }

    /// Runs the handshake, and closes the connection if it fails.
    pub(super) async fn run(mut self, connection: &dyn Connection) -> Option<Welcomed> {
        let result = self.exchange_frames(connection).await;
        let closed = result.inspect_err(|error| {
            tracing::debug!(from = self.caller.address, %error, "connection closed before handshake completed");
            connection.close(&error.0);
        });
        closed.ok()
    }

    async fn exchange_frames(&mut self, connection: &dyn Connection) -> Result<Welcomed, StreamClosed> {
        let (gateway, pools) = (self.gateway, self.pools);
        let deadline = clock::now() + LOGIN_TIMEOUT;
        let timed_out = || {
            let reason = format!("timed out after {} s waiting for Hello", LOGIN_TIMEOUT.as_secs());
            ClientFault { request: None, reason }
        };

        let stream =
            timeout_at(deadline, connection.accept()).await.map_err(|_| self.record_fault(None, timed_out()))??;
        let (mut stream, admissions) = install_admission_check(stream, &gateway.0.broker, pools, HELLO_BYTES_MAX);
        let (frame, error) = loop {
            let received = timeout_at(deadline, receive_request(&mut *stream.receiver, &admissions, pools)).await;
            let frame = received.unwrap_or_else(|_| Err(timed_out())).map_err(|it| self.record_fault(None, it))??;

            let (response, _permit) = match (admissions.pop(), &frame.message) {
                (Err(error), _) => break (frame, error),
                (Ok(permit), Message::LogIn(request)) if self.may_log_in() => (self.log_in(request).await, permit),
                (Ok(_), Message::Hello(hello)) => match self.welcome(hello) {
                    Ok((welcome, broker, registration)) => {
                        let version = welcome.version;
                        stream.sender.send(vec![Frame::new(frame.correlation_id, welcome)]).await?;
                        let stream = install_admission_check(stream, &gateway.0.broker, pools, usize::MAX);
                        return Ok(Welcomed { stream, version, broker, registration });
                    }
                    Err(error) => break (frame, error),
                },
                (Ok(_), other) => {
                    let message = format!("expected Hello as the first message, got {:?}", other.kind());
                    break (frame, Refused::new(Code::BadRequest, message));
                }
            };

            let response = Frame::new(frame.correlation_id, response.unwrap_or_else(Message::from));
            let sent = timeout_at(deadline, stream.sender.send(vec![response])).await;
            sent.map_err(|_| self.record_fault(None, timed_out()))??;
        };

        let (request, version) = match &frame.message {
            Message::Hello(hello) => (Some(Kind::Hello), Some(hello.version_max)),
            // The stand-in for a frame that was not admitted.
            Message::Done(_) => (None, None),
            other => (Some(other.kind()), None),
        };
        let closed = self.record_fault(version, ClientFault { request, reason: error.message.clone() });
        stream.sender.send(vec![Frame::new(frame.correlation_id, error)]).await?;
        // Closing at once could discard the rejection before the client has read it.
        let _ = timeout(CLOSE_TIMEOUT, stream.receiver.receive()).await;
        // Close before the stream is dropped, or the client would see only a closed stream, without the reason.
        connection.close(&closed.0);
        Err(closed)
    }

    fn record_fault(&self, version: Option<u16>, fault: ClientFault) -> StreamClosed {
        self.gateway.record_native_fault("hello", &self.caller, version, &fault);
        StreamClosed(fault.reason)
    }

    fn has_logged_in(&self) -> bool {
        self.caller.login.as_ref().is_some_and(|login| *login.proof() != Proof::Certificate)
    }

    fn may_log_in(&self) -> bool {
        self.exchange.is_some() || (self.exchange_count < EXCHANGES_MAX && !self.has_logged_in())
    }

    async fn log_in(&mut self, request: &LogIn) -> Result<Message, Refused> {
        let mut exchange = match self.exchange.take() {
            Some(exchange) => exchange,
            None => {
                self.exchange_count += 1;
                self.caller.client.clone_from(&request.client_name);
                self.gateway.0.broker.authenticator().start(&request.mechanism, Channel::Encrypted, &self.caller)?
            }
        };

        Ok(match exchange.step(request.data.0.as_bytes()).await? {
            Step::Challenge(data) => {
                self.exchange = Some(exchange);
                LoginChallenge { data: data.into() }.into()
            }
            Step::Done { response, caller, lifetime } => {
                self.caller = caller;
                logged_in(response, lifetime).into()
            }
        })
    }

    fn welcome(&mut self, hello: &Hello) -> Result<(Welcome, Broker, ClientRegistration), Refused> {
        self.caller.client.clone_from(&hello.client_name);
        self.slot.set_client_name(&hello.client_name)?;
        let version = negotiate_version(hello.version_min, hello.version_max)?;

        let broker = &self.gateway.0.broker;
        if self.requires_login && !self.has_logged_in() {
            broker.audit().login_failed(&self.caller, "none", None, "the listener requires a login");
            let message = "login required: this listener accepts only clients with a password or a token";
            return Err(Refused::with_error_code(ErrorCode::LOGIN_REQUIRED, message));
        }

        let welcome = Welcome {
            version,
            node: broker.node(),
            cluster_id: broker.cluster_id(),
            batch_bytes_max: limits::BATCH_BYTES_MAX,
            feature_level: limits::FEATURE_LEVEL,
            time_ms: self.gateway.0.env.now_ms(),
            allows_bulk_connection: false,
            supports_fetch_sequences: true,
        };
        let mut broker = self.gateway.broker_for(self.caller.clone(), self.pools);
        // TLS accepts the certificate of a disabled user. Clients would retry if the connection were just closed.
        if let Some(error) = broker.check_login().err().filter(|error| error.error_code() == ErrorCode::LOGIN_REVOKED) {
            broker.audit().login_ended(&self.caller, &error.message);
            return Err(Refused::with_error_code(ErrorCode::LOGIN_FAILED, format!("login failed: {}", error.message)));
        }
        let registration = broker.register_native_client()?;
        let allows_bulk_connection = !registration.has_connection_quota() && self.gateway.0.clients.has_spare_slots();
        Ok((Welcome { allows_bulk_connection, ..welcome }, broker, registration))
    }
}

pub(super) fn logged_in(data: Vec<u8>, lifetime: Option<Duration>) -> LoggedIn {
    let lifetime_ms = lifetime.map(|lifetime| u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX));
    LoggedIn { data: data.into(), lifetime_ms }
}

fn negotiate_version(min: u16, max: u16) -> Result<u16, Refused> {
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
    Ok(version)
}
