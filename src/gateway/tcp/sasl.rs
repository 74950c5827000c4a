//! The login of one connection, whatever frames its SASL messages: the exchange in progress, the limits before login,
//! and the end of a login.
//!
//! **Invariants**
//! - Until [`Sasl::is_admitted`], a gateway serves nothing but its handshake, in frames of at most
//!   [`Sasl::frame_bytes_max`].
//! - A connection does not outlive its credential, even if its client is silent or waits for records.

use futures_util::future::OptionFuture;
use highwater_broker::{
    Broker,
    security::auth::{Caller, Channel, Exchange, LOGIN_BYTES_MAX, LOGIN_TIMEOUT, Step},
};
use highwater_protocol::{
    api::{Code, Refused},
    clock,
    sasl::Mechanism,
};
use std::{net::SocketAddr, time::Duration};
use tokio::time::{Instant, sleep_until};

/// Least time between two re-authentications of a connection, each of which costs a line in the audit log.
const REAUTHENTICATION_INTERVAL: Duration = Duration::from_secs(1);

/// The login state of a connection.
pub struct Sasl {
    /// The node's handle, which has no rights.
    broker: Broker,
    caller: Caller,
    /// Whether the connection is encrypted.
    pub(crate) channel: Channel,
    /// Whether the listener requires a login.
    pub(crate) is_required: bool,
    exchange: Option<Exchange>,
    /// Whether an exchange has succeeded.
    has_logged_in: bool,
    /// The mechanism of credentials that were ignored because the ACLs are not enforced.
    ignored_mechanism: Option<&'static str>,
    /// When the connection is closed unless its first login has succeeded.
    deadline: Option<Instant>,
    expires_at: Option<Instant>,
    reauthenticated_at: Option<Instant>,
}

/// The server's message in an exchange.
pub(crate) struct Reply {
    pub(crate) message: Vec<u8>,
    /// The time after which the connection is closed unless the client has logged in again.
    pub(crate) lifetime: Option<Duration>,
}

/// The reason why a connection must be closed at once.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginEnded {
    #[error("no login within {} s", LOGIN_TIMEOUT.as_secs())]
    TimedOut,
    #[error("the login has expired, and the client has not re-authenticated")]
    Expired,
    #[error("{}", .0.message)]
    Revoked(Refused),
}

impl Sasl {
    /// Creates the state of a new connection. A client certificate names its user, but is not a required login.
    pub fn new(broker: Broker, caller: Caller, channel: Channel, is_required: bool) -> Self {
        let caller = broker.authenticator().identify(caller);
        let deadline = is_required.then(|| clock::now() + LOGIN_TIMEOUT);
        Self {
            broker,
            caller,
            channel,
            is_required,
            exchange: None,
            has_logged_in: false,
            ignored_mechanism: None,
            deadline,
            expires_at: None,
            reauthenticated_at: None,
        }
    }

    /// Returns the client, with its latest login.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Records the name that the client gives itself.
    pub(crate) fn set_client_name(&mut self, name: String) {
        self.caller.client = name;
    }

    /// Whether an exchange has started and not ended.
    pub(crate) fn is_in_exchange(&self) -> bool {
        self.exchange.is_some()
    }

    /// Whether the client may make requests other than those of the handshake.
    pub(crate) fn is_admitted(&self) -> bool {
        !self.is_in_exchange() && (!self.is_required || self.has_logged_in)
    }

    /// Returns the size limit of a frame while the client is not admitted.
    pub(crate) fn frame_bytes_max(&self) -> Option<usize> {
        (!self.is_admitted()).then_some(LOGIN_BYTES_MAX)
    }

    /// Returns the mechanisms that this connection offers.
    pub(crate) fn mechanisms(&self) -> Vec<Mechanism> {
        let offered = |channel| self.broker.authenticator().mechanisms(channel);
        let is_offered = |mechanism: &Mechanism| offered(self.channel_for(mechanism.name())).contains(mechanism);
        Mechanism::ALL.iter().copied().filter(is_offered).collect()
    }

    /// Whether wrong credentials leave the client as it is, instead of failing.
    pub(crate) fn ignores_foreign_credentials(&self) -> bool {
        !self.is_required && !self.has_logged_in && self.broker.ignores_foreign_credentials()
    }

    /// Records that the client has credentials which enforcement would reject, or cannot be verified.
    pub(crate) fn ignore_credentials(&mut self, mechanism: &'static str) {
        self.ignored_mechanism = Some(mechanism);
    }

    /// Returns the channel that decides whether a mechanism is offered. While foreign passwords are ignored, `PLAIN`
    /// needs no TLS from this machine.
    fn channel_for(&self, mechanism: &str) -> Channel {
        let is_local = self.caller.address.parse::<SocketAddr>().is_ok_and(|it| it.ip().to_canonical().is_loopback());
        let is_exempt = is_local && mechanism == Mechanism::Plain.name() && self.ignores_foreign_credentials();
        if is_exempt { Channel::Encrypted } else { self.channel }
    }

    /// Starts an exchange; fails if the connection does not offer the mechanism.
    pub(crate) async fn start(&mut self, mechanism: &str) -> Result<(), Refused> {
        let mut exchange = self.broker.authenticator().start(mechanism, self.channel_for(mechanism), &self.caller)?;
        if self.ignores_foreign_credentials() {
            exchange = exchange.ignoring_wrong_password();
        }
        if self.channel == Channel::Plaintext && mechanism == Mechanism::Plain.name() {
            self.ignore_credentials("PLAIN without TLS");
        }
        // A re-authentication has no deadline: it may have to wait for the responses to earlier requests.
        if self.has_logged_in {
            if let Some(previous) = self.reauthenticated_at {
                sleep_until(previous + REAUTHENTICATION_INTERVAL).await;
            }
            self.reauthenticated_at = Some(clock::now());
        } else {
            self.deadline.get_or_insert(clock::now() + LOGIN_TIMEOUT);
        }
        self.exchange = Some(exchange);
        Ok(())
    }

    /// Passes the client's message to the exchange. After an error the connection must be closed.
    pub(crate) async fn step(&mut self, message: &[u8]) -> Result<Reply, Refused> {
        let exchange = self.exchange.as_mut().ok_or_else(|| Refused::new(Code::BadRequest, "no login in progress"))?;
        match exchange.step(message).await? {
            Step::Challenge(message) => Ok(Reply { message, lifetime: None }),
            Step::Done { response, caller, lifetime } => {
                if caller.login == self.caller.login && !self.has_logged_in {
                    self.ignore_credentials(Mechanism::Plain.name());
                }
                self.caller = caller;
                self.exchange = None;
                self.has_logged_in = true;
                self.deadline = None;
                self.expires_at = lifetime.and_then(|lifetime| clock::now().checked_add(lifetime));
                Ok(Reply { message: response, lifetime })
            }
        }
    }

    /// Resolves when the connection must be closed. Call it again after an exchange has started or ended.
    pub(crate) fn ended(&self) -> impl Future<Output = LoginEnded> + use<> {
        let broker = self.broker.for_caller(self.caller.clone());
        let (deadline, expires_at, ignored) = (self.deadline, self.expires_at, self.ignored_mechanism);
        async move {
            let log_ignored = broker.keep_logging_ignored_login(ignored.unwrap_or_default());
            let ended = tokio::select! {
                biased;
                Some(()) = OptionFuture::from(deadline.map(sleep_until)) => return LoginEnded::TimedOut,
                Some(()) = OptionFuture::from(expires_at.map(sleep_until)) => LoginEnded::Expired,
                error = broker.revoked() => LoginEnded::Revoked(error),
                never = log_ignored, if ignored.is_some() => never,
            };
            broker.audit().login_ended(broker.caller(), &ended.to_string());
            ended
        }
    }
}
