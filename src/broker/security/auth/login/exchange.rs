//! The server's side of one SASL exchange: bytes in, and bytes or a caller out.

use super::{Account, Attempt, Authenticator, LOGIN_BYTES_MAX, Rejection, login_failed};
use crate::security::auth::{Caller, Login};
use highwater_protocol::{
    api::Refused,
    clock,
    sasl::{Failure, Mechanism, messages, scram},
    types::security::ScramMechanism,
};
use std::time::Duration;

/// A SASL exchange in progress.
pub struct Exchange {
    authenticator: Authenticator,
    mechanism: Mechanism,
    caller: Caller,
    state: State,
    /// Whether a wrong password of `PLAIN` leaves the caller as it is, instead of failing.
    ignores_wrong_password: bool,
}

enum State {
    Started,
    /// SCRAM awaits the client's proof.
    Challenged(Box<(scram::Server, Account)>),
    /// Every further message fails.
    Ended,
}

/// The result of a client's message.
#[allow(clippy::large_enum_variant, reason = "a step is matched at once, and never stored")]
pub enum Step {
    /// The client must respond to these bytes.
    Challenge(Vec<u8>),
    /// The client has logged in.
    Done {
        /// The last bytes for the client; empty except for SCRAM.
        response: Vec<u8>,
        /// The client, with its user.
        caller: Caller,
        /// The time after which the login expires, if it does.
        lifetime: Option<Duration>,
    },
}

impl Exchange {
    pub(super) fn new(authenticator: Authenticator, mechanism: Mechanism, caller: Caller) -> Self {
        Self { authenticator, mechanism, caller, state: State::Started, ignores_wrong_password: false }
    }

    /// Lets a wrong password of `PLAIN` end in [`Step::Done`] with an unchanged caller.
    #[must_use]
    pub fn ignoring_wrong_password(self) -> Self {
        Self { ignores_wrong_password: true, ..self }
    }

    /// Handles the client's next message. An exchange ends with its second message at the latest, and also if this
    /// future is dropped.
    ///
    /// # Errors
    /// See [`Authenticator`].
    pub async fn step(&mut self, message: &[u8]) -> Result<Step, Refused> {
        let attempt = Attempt { caller: &self.caller, mechanism: self.mechanism.name(), started: clock::now() };
        let authenticator = &self.authenticator;
        let mut response = Vec::new();

        let result = match (std::mem::replace(&mut self.state, State::Ended), self.mechanism) {
            (State::Ended, _) => return Err(login_failed()),
            _ if message.len() > LOGIN_BYTES_MAX => Err(Failure("the SASL message is too large").into()),
            (State::Challenged(challenged), _) => {
                let (server, account) = *challenged;
                authenticator.check_throttle(&account).and_then(|()| {
                    let verified = server.verify(message).map(|signature| response = signature);
                    authenticator.record_password(account, verified)
                })
            }
            (State::Started, Mechanism::ScramSha256 | Mechanism::ScramSha512) => match self.start_scram(message) {
                Ok((server, account)) => {
                    let challenge = server.challenge();
                    self.state = State::Challenged(Box::new((server, account)));
                    return Ok(Step::Challenge(challenge));
                }
                Err(rejection) => Err(rejection),
            },
            (State::Started, Mechanism::Plain) => match messages::parse_plain(message) {
                Ok((user, password)) if self.ignores_wrong_password => {
                    let caller = authenticator.login_or_ignore_password(&self.caller, user, password).await?;
                    return Ok(self.done(response, caller.unwrap_or_else(|| self.caller.clone())));
                }
                Ok((user, password)) => {
                    let caller = authenticator.login_with_password(&self.caller, attempt.mechanism, user, password);
                    return caller.await.map(|caller| self.done(response, caller));
                }
                Err(_) if self.ignores_wrong_password => return Ok(self.done(response, self.caller.clone())),
                Err(failure) => Err(failure.into()),
            },
            (State::Started, Mechanism::OAuthBearer) => verify_bearer_message(authenticator, message).await,
        };

        match authenticator.conclude(attempt, result).await {
            Ok(caller) => Ok(self.done(response, caller)),
            // RFC 7628 reports the failure in a challenge first.
            Err(error) if self.mechanism == Mechanism::OAuthBearer && !error.code.is_retriable() => {
                Ok(Step::Challenge(messages::BEARER_REJECTION.to_vec()))
            }
            Err(error) => Err(error),
        }
    }

    fn start_scram(&self, message: &[u8]) -> Result<(scram::Server, Account), Rejection> {
        let mechanism =
            if self.mechanism == Mechanism::ScramSha256 { ScramMechanism::Sha256 } else { ScramMechanism::Sha512 };
        let first = scram::ClientFirst::parse(message)?;
        let account = self.authenticator.find_account(&self.caller, &first.user, &[mechanism])?;
        Ok((scram::Server::new(first, account.credential.clone(), &scram::new_nonce()), account))
    }

    fn done(&self, response: Vec<u8>, caller: Caller) -> Step {
        Step::Done { response, lifetime: self.authenticator.lifetime(&caller), caller }
    }
}

async fn verify_bearer_message(authenticator: &Authenticator, message: &[u8]) -> Result<Login, Rejection> {
    let (identity, token) = messages::parse_bearer(message)?;
    authenticator.verify_bearer(token, identity.as_deref()).await
}
