//! The login at the start of each connection, and the replacement of its token before that expires.

use super::pool::{NodeConnection, unexpected_response};
use crate::{
    credentials::{Credentials, Source, TokenProvider},
    error::RequestError,
};
use highwater_protocol::{
    api::{Code, ErrorCode, LogIn, LoggedIn, Message, RefreshToken, Refused, SecretText},
    clock,
    sasl::{Failure, Mechanism, messages, scram},
    types::{CauseTag, security::ScramMechanism},
    wire::{Frame, FrameStream, StreamClosed},
};
use parking_lot::Mutex;
use std::{sync::Weak, time::Duration};

/// Time that a login may take in addition to the dial: a node delays failures, and may have to fetch keys.
pub(crate) const LOGIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Shortest delay between two calls of a token provider for one connection.
const REFRESH_DELAY_MIN: Duration = Duration::from_millis(250);

/// Logs a client's connections in.
pub(crate) struct Authentication {
    credentials: Credentials,
    /// The password as the last successful login salted it: computing that takes milliseconds.
    salted: Mutex<Option<SaltedPassword>>,
}

#[derive(Clone)]
struct SaltedPassword {
    mechanism: ScramMechanism,
    salt: Vec<u8>,
    iterations: u32,
    bytes: Vec<u8>,
}

/// The stream on which a connection logs in.
pub(crate) struct LoginStream<'a> {
    pub(crate) stream: &'a mut FrameStream,
    /// The node, as errors name it.
    pub(crate) label: &'a str,
    pub(crate) client_name: &'a str,
}

impl LoginStream<'_> {
    async fn call(&mut self, mechanism: Mechanism, data: Vec<u8>) -> Result<Message, RequestError> {
        let request =
            LogIn { mechanism: mechanism.name().into(), data: data.into(), client_name: self.client_name.into() };
        let response = match self.stream.sender.send(vec![Frame::new(0, request)]).await {
            Ok(()) => self.stream.receiver.receive().await,
            Err(closed) => Err(closed),
        };

        match response.map(|frame| frame.message) {
            Ok(Message::Refused(refused)) => Err(RequestError::Refused { refused }),
            Ok(message) => Ok(message),
            Err(StreamClosed(reason)) if CauseTag::UnknownLoginFrame.is_in(&reason) => {
                let why = format!("{} runs an older release, which has no logins; upgrade all nodes", self.label);
                Err(RequestError::Refused { refused: Refused::new(Code::Unsupported, why) })
            }
            Err(StreamClosed(why)) => Err(RequestError::Unreachable { node: self.label.to_owned(), why }),
        }
    }

    async fn send_token(&mut self, token: &str) -> Result<LoggedIn, RequestError> {
        let mut response = self.call(Mechanism::OAuthBearer, messages::bearer(token)).await?;
        if let Message::LoginChallenge(_) = response {
            response = self.call(Mechanism::OAuthBearer, messages::BEARER_REJECTION_RESPONSE.to_vec()).await?;
        }
        self.expect_logged_in(response)
    }

    fn expect_logged_in(&self, response: Message) -> Result<LoggedIn, RequestError> {
        match response {
            Message::LoggedIn(logged_in) => Ok(logged_in),
            other => Err(unexpected_response(self.label, "LogIn", &other)),
        }
    }
}

impl Authentication {
    pub(crate) fn new(credentials: Credentials) -> Self {
        Self { credentials, salted: Mutex::default() }
    }

    /// Logs in on a connection's first stream. Returns what keeps the login from expiring, if that is possible.
    pub(crate) async fn log_in(&self, mut stream: LoginStream<'_>) -> Result<Option<TokenRefresh>, RequestError> {
        match &self.credentials.0 {
            Source::Password { user, password } => {
                // Kafka's tools may have given the user a password for one mechanism only.
                let (first, second) = match self.salted.lock().as_ref().map(|salted| salted.mechanism) {
                    Some(ScramMechanism::Sha512) => (ScramMechanism::Sha512, ScramMechanism::Sha256),
                    _ => (ScramMechanism::Sha256, ScramMechanism::Sha512),
                };
                match self.prove_password(&mut stream, first, user, password).await {
                    Err(error) if error.error_code() == Some(ErrorCode::LOGIN_FAILED) => {
                        self.prove_password(&mut stream, second, user, password).await.map(|()| None)
                    }
                    result => result.map(|()| None),
                }
            }
            Source::Token(token) => stream.send_token(token).await.map(|_| None),
            Source::Provider(provider) => {
                // The provider may recover, so this is no final rejection.
                let token = provider().await.map_err(|error| RequestError::Unreachable {
                    node: stream.label.to_owned(),
                    why: format!("no token to log in with: {error}"),
                })?;
                let lifetime_ms = stream.send_token(&token).await?.lifetime_ms;
                Ok(lifetime_ms.map(|lifetime_ms| TokenRefresh { provider: provider.clone(), token, lifetime_ms }))
            }
        }
    }

    async fn prove_password(
        &self,
        stream: &mut LoginStream<'_>,
        mechanism: ScramMechanism,
        user: &str,
        password: &str,
    ) -> Result<(), RequestError> {
        let label = stream.label;
        let invalid = |failure: Failure| RequestError::Unreachable {
            node: label.to_owned(),
            why: format!("invalid SCRAM response: {failure}"),
        };

        let client = scram::Client::new(mechanism, user, scram::new_nonce());
        let challenge = match stream.call(mechanism.into(), client.first_message()).await? {
            Message::LoginChallenge(challenge) => challenge.data.0,
            other => return Err(unexpected_response(label, "LogIn", &other)),
        };

        let mut salted = self.salted.lock().clone();
        let last = client.respond(challenge.as_bytes(), |salt, iterations| {
            salted.take_if(|it| it.mechanism != mechanism || it.salt != salt || it.iterations != iterations);
            let compute = || {
                let bytes = scram::salt_password(mechanism, password.as_bytes(), salt, iterations);
                SaltedPassword { mechanism, salt: salt.to_vec(), iterations, bytes }
            };
            salted.get_or_insert_with(compute).bytes.clone()
        });
        let last = last.map_err(invalid)?;

        let response = stream.call(mechanism.into(), last.message.clone()).await?;
        last.verify(stream.expect_logged_in(response)?.data.0.as_bytes()).map_err(invalid)?;
        *self.salted.lock() = salted;
        Ok(())
    }
}

/// A connection's token, and the source of its successors.
pub(crate) struct TokenRefresh {
    provider: TokenProvider,
    token: String,
    lifetime_ms: u64,
}

impl TokenRefresh {
    /// Replaces the connection's token whenever it is about to expire. Returns if it does expire: the node then closes
    /// the connection, and the next one logs in again.
    pub(crate) async fn run(mut self, connection: Weak<NodeConnection>) {
        let expiry = |lifetime_ms| clock::now() + Duration::from_millis(lifetime_ms).min(crate::TIMEOUT_MAX);
        let mut expires_at = expiry(self.lifetime_ms);
        while let Some(remaining) = expires_at.checked_duration_since(clock::now()) {
            tokio::time::sleep((remaining / 2).max(REFRESH_DELAY_MIN)).await;
            let token = match tokio::time::timeout(LOGIN_TIMEOUT, (self.provider)()).await {
                Ok(Ok(token)) if token != self.token => token,
                Ok(Err(error)) => {
                    tracing::warn!(%error, "failed to get a new token");
                    continue;
                }
                Ok(Ok(_)) | Err(_) => continue,
            };

            let Some(connection) = connection.upgrade().filter(|connection| !connection.is_broken()) else { return };
            let response = connection.call(RefreshToken { token: SecretText(token.clone()) }, LOGIN_TIMEOUT).await;
            match response.map(|frame| frame.message) {
                Ok(Message::LoggedIn(LoggedIn { lifetime_ms: Some(lifetime_ms), .. })) => {
                    self.token = token;
                    expires_at = expiry(lifetime_ms);
                }
                Ok(_) => return,
                Err(error) => tracing::warn!(node = %connection.node(), %error, "failed to replace the token"),
            }
        }
    }
}

/// Returns the rejection in an error that logging in again would not fix.
pub(crate) fn login_rejection(error: &RequestError) -> Option<&Refused> {
    let RequestError::Refused { refused } = error else { return None };
    matches!(refused.error_code(), ErrorCode::LOGIN_FAILED | ErrorCode::LOGIN_REQUIRED).then_some(refused)
}
