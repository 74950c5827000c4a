//! The identity of an HTTP request's client: from its certificate, or from its `Authorization` header.
//!
//! **Invariant:** while security is off, a listener without `require_login` ignores that header, which a proxy or a
//! scraper may send for other reasons.

use super::incoming::Peer;
use axum::{
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use highwater_broker::{
    Broker,
    config::Listener,
    security::auth::{Caller, Proof, Resource},
};
use highwater_protocol::{
    api::{Code, ErrorCode, Refused},
    sasl::messages::strip_scheme,
    types::security::{Operation, SecurityMode},
};

/// Decides what the clients of one HTTP listener may see.
pub(crate) struct HttpAccess {
    broker: Broker,
    caller: Caller,
    requires_login: bool,
}

impl HttpAccess {
    pub(crate) fn new(broker: Broker, listener: &Listener) -> Self {
        Self { broker, caller: Caller::for_listener(listener.bind, false), requires_login: listener.require_login }
    }

    /// Checks that the client may describe the cluster, as metrics do.
    pub(crate) async fn check_describe(&self, peer: &Peer, headers: &HeaderMap) -> Result<(), Refused> {
        let broker = self.broker_for(peer, headers).await?;
        broker.map_or(Ok(()), |broker| broker.check(Operation::Describe, Resource::Cluster))
    }

    /// Like [`check_describe`](Self::check_describe), but a missing permission is not audited.
    pub(crate) async fn may_describe(&self, peer: &Peer, headers: &HeaderMap) -> bool {
        let broker = self.broker_for(peer, headers).await;
        broker.is_ok_and(|broker| broker.is_none_or(|broker| broker.may(Operation::Describe, Resource::Cluster)))
    }

    /// Returns the broker handle of the request's client, or `None` if the listener is open to all.
    async fn broker_for(&self, peer: &Peer, headers: &HeaderMap) -> Result<Option<Broker>, Refused> {
        let mode = self.broker.assumed_security_mode();
        if mode == SecurityMode::Off && !self.requires_login {
            return Ok(None);
        }

        let certificate = peer.security().certificate;
        let caller = Caller { address: peer.address.to_string(), certificate, ..self.caller.clone() };
        let caller = self.broker.authenticator().identify(caller);

        let caller = match headers.get(header::AUTHORIZATION) {
            None => caller,
            Some(credentials) => match self.log_in(&caller, credentials, peer.is_private()).await {
                Ok(logged_in) => logged_in,
                Err(error) if self.requires_login || mode == SecurityMode::Enforce => return Err(error),
                Err(_) => {
                    self.broker.log_ignored_login(&caller, "an Authorization header");
                    caller
                }
            },
        };

        if self.requires_login && caller.login.as_ref().is_none_or(|login| *login.proof() == Proof::Certificate) {
            return Err(Refused::with_error_code(ErrorCode::LOGIN_REQUIRED, "login required"));
        }
        Ok(Some(self.broker.for_caller(caller)))
    }

    /// Logs in with the value of an `Authorization` header.
    pub(crate) async fn log_in(
        &self,
        caller: &Caller,
        credentials: &HeaderValue,
        is_private: bool,
    ) -> Result<Caller, Refused> {
        let authenticator = self.broker.authenticator();
        let credentials = credentials.to_str().unwrap_or_default();
        let basic = strip_scheme(credentials, "Basic").and_then(|it| String::from_utf8(STANDARD.decode(it).ok()?).ok());

        let problem = if !is_private {
            "passwords and tokens require TLS; set tls = \"required\" on this listener"
        } else if let Some(token) = strip_scheme(credentials, "Bearer") {
            return authenticator.login_with_token(caller, "Bearer", token).await;
        } else if let Some((user, password)) = basic.as_deref().and_then(|basic| basic.split_once(':')) {
            return authenticator.login_with_password(caller, "Basic", user, password).await;
        } else {
            "invalid Authorization header; use Basic or Bearer"
        };

        self.broker.audit().login_failed(caller, "none", None, problem);
        Err(Refused::with_error_code(ErrorCode::LOGIN_FAILED, format!("login failed: {problem}")))
    }
}

/// Builds the response to a request that was denied.
pub(crate) fn denial_response(error: &Refused, peer: &Peer, headers: &HeaderMap) -> Response {
    let is_anonymous = !headers.contains_key(header::AUTHORIZATION) && peer.security().certificate.is_none();
    let status = match error.error_code() {
        ErrorCode::LOGIN_THROTTLED => StatusCode::TOO_MANY_REQUESTS,
        ErrorCode::LOGIN_FAILED | ErrorCode::LOGIN_REQUIRED | ErrorCode::LOGIN_REVOKED => StatusCode::UNAUTHORIZED,
        _ if error.code != Code::Denied => StatusCode::SERVICE_UNAVAILABLE,
        _ if is_anonymous => StatusCode::UNAUTHORIZED,
        _ => StatusCode::FORBIDDEN,
    };

    let mut response = (status, format!("{}\n", error.message)).into_response();
    if status == StatusCode::UNAUTHORIZED {
        for challenge in ["Basic realm=\"highwater\", charset=\"UTF-8\"", "Bearer realm=\"highwater\""] {
            response.headers_mut().append(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
    }
    response
}
