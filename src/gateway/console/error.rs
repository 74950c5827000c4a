//! The error of a request, with its HTTP status.

use super::{
    pages,
    schema::{Field, Schema, Shape},
};
use axum::{
    Json,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use highwater_client::{AdminError, ConsumeError, LookupError, ProduceError, RequestError, SendError, WorkError};
use highwater_protocol::{
    ErrorKind,
    api::{ErrorCode, Refused},
    types::{NameError, security::InvalidSecurity},
};
use serde::Serialize;

/// The characters that a long message keeps at each end. Messages may quote a client's text of any length.
const KEPT_CHARS: usize = 250;

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request has failed.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Error {
    #[serde(skip)]
    pub(super) status: StatusCode,
    pub(super) code: &'static str,
    pub(super) message: String,
    pub(super) advice: String,
}

impl Error {
    pub(super) fn new(
        status: StatusCode,
        code: &'static str,
        message: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self { status, code, message: abridge(message.into()), advice: abridge(advice.into()) }
    }

    pub(super) fn invalid(message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_request", message, advice)
    }

    pub(super) fn not_found(message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", message, advice)
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message, "check the cluster's health")
    }

    /// Builds the response to a request for `path`: JSON under `/api`, else a page.
    pub(super) fn respond(&self, path: &str) -> Response {
        if !super::api::contains(path) {
            return (self.status, pages::error_page(self)).into_response();
        }

        let mut response = (self.status, Json(self)).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            // A challenge for Basic would make browsers ask for a password, and send it with every later request.
            let challenge = HeaderValue::from_static("Bearer realm=\"highwater\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

fn abridge(text: String) -> String {
    match (text.char_indices().nth(KEPT_CHARS), text.char_indices().nth_back(KEPT_CHARS)) {
        (Some((end, _)), Some((start, _))) if end < start => format!("{}…{}", &text[..end], &text[start..]),
        _ => text,
    }
}

impl Schema for Error {
    fn shape() -> Shape {
        let fields = vec![
            Field::of::<String>("code", "A stable name for the kind of error, such as `unknown_topic`."),
            Field::of::<String>("message", "What has failed."),
            Field::of::<String>("advice", "What to do about it."),
        ];
        Shape::Object { name: "Error", doc: "Why a request has failed.", fields, is_input: false }
    }
}

impl From<highwater_protocol::Error> for Error {
    fn from(error: highwater_protocol::Error) -> Self {
        let (status, code) = match error.kind() {
            ErrorKind::NotFound => (StatusCode::NOT_FOUND, "not_found"),
            ErrorKind::AlreadyExists | ErrorKind::Conflict | ErrorKind::Lost => (StatusCode::CONFLICT, "conflict"),
            ErrorKind::Invalid | ErrorKind::OutOfRange => (StatusCode::BAD_REQUEST, "invalid_request"),
            ErrorKind::Denied => (StatusCode::FORBIDDEN, "denied"),
            ErrorKind::Overloaded => (StatusCode::TOO_MANY_REQUESTS, "overloaded"),
            ErrorKind::TimedOut => (StatusCode::GATEWAY_TIMEOUT, "timed_out"),
            ErrorKind::Unsupported => (StatusCode::NOT_IMPLEMENTED, "unsupported"),
            ErrorKind::Internal | ErrorKind::Damaged => (StatusCode::INTERNAL_SERVER_ERROR, "internal"),
            _ => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        };
        let code = error.code().and_then(ErrorCode::name).unwrap_or(code);
        match error.code() {
            Some(ErrorCode::LOGIN_FAILED | ErrorCode::LOGIN_REQUIRED | ErrorCode::LOGIN_REVOKED) => {
                Self::new(StatusCode::UNAUTHORIZED, code, error.to_string(), "log in with a valid password or token")
            }
            _ => Self::new(status, code, error.to_string(), error.advice()),
        }
    }
}

macro_rules! from_client_errors {
    ($($error:ty),*) => {$(
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                highwater_protocol::Error::from(error).into()
            }
        }
    )*};
}

from_client_errors!(AdminError, ConsumeError, LookupError, NameError, ProduceError, Refused, RequestError);
from_client_errors!(SendError, WorkError);

impl From<InvalidSecurity> for Error {
    fn from(error: InvalidSecurity) -> Self {
        Self::invalid(error.to_string(), "correct the value")
    }
}
