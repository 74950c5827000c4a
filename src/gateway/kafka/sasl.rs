//! SaslHandshake and SaslAuthenticate, which frame a SASL exchange. A client may repeat them on an open connection to
//! re-authenticate (KIP-368).
//!
//! After a SaslHandshake of version 0, the messages of the exchange have only a length prefix, and a failure closes the
//! connection without a response.

use super::{
    error::ErrorCode,
    frames::Closed,
    handler::{EncodedResponse, RawRequest, encode_response},
    wire::{SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse, message},
};
use crate::tcp::{Reply, Sasl};
use highwater_protocol::api::Refused;

/// The response to a step of a login, and whether the connection is closed after it.
pub(super) struct LoginResponse {
    pub(super) response: Option<EncodedResponse>,
    pub(super) closed: Option<Closed>,
}

pub(super) async fn handshake(sasl: &mut Sasl, raw: &RawRequest) -> Result<LoginResponse, Closed> {
    let rejected = |reason| Closed::rejected(Some((raw.api_key, raw.version)), reason);
    let request = raw.decode::<SaslHandshakeRequest>().map_err(rejected)?;

    let code = match sasl.is_in_exchange() {
        true => ErrorCode::IllegalSaslState,
        false => sasl.start(&request.mechanism).await.map_or(ErrorCode::UnsupportedSaslMechanism, |()| ErrorCode::None),
    };
    let mechanisms = sasl.mechanisms().iter().map(|mechanism| mechanism.name().into()).collect();
    let response = message!(SaslHandshakeResponse { error_code: code.into(), mechanisms });
    let response = encode_response::<SaslHandshakeRequest>(raw.correlation_id, raw.version, &response);
    Ok(LoginResponse { response: response.map_err(rejected)?, closed: None })
}

pub(super) async fn authenticate(sasl: &mut Sasl, raw: &RawRequest) -> Result<LoginResponse, Closed> {
    let rejected = |reason| Closed::rejected(Some((raw.api_key, raw.version)), reason);
    let request = raw.decode::<SaslAuthenticateRequest>().map_err(rejected)?;
    let failure = |code: ErrorCode, message: &str| {
        message!(SaslAuthenticateResponse { error_code: code.into(), error_message: Some(message.into()) })
    };

    let mut closed = None;
    let response = match sasl.is_in_exchange() {
        false => failure(ErrorCode::IllegalSaslState, "SaslAuthenticate without a SaslHandshake"),
        true => match sasl.step(&request.auth_bytes).await {
            Ok(Reply { message, lifetime }) => {
                // At least 1, because 0 means that the login never expires.
                let to_ms = |lifetime: std::time::Duration| lifetime.as_millis().try_into().unwrap_or(i64::MAX).max(1);
                let session_lifetime_ms = lifetime.filter(|_| raw.version >= 1).map_or(0, to_ms);
                message!(SaslAuthenticateResponse {
                    auth_bytes: message.into(),
                    session_lifetime_ms,
                    error_message: None
                })
            }
            // Clients give up on any error code, but retry after a closed connection.
            Err(error) if error.code.is_retriable() => return Err(login_failed(&error)),
            Err(error) => {
                closed = Some(login_failed(&error));
                failure(ErrorCode::SaslAuthenticationFailed, &error.message)
            }
        },
    };

    let response = encode_response::<SaslAuthenticateRequest>(raw.correlation_id, raw.version, &response);
    Ok(LoginResponse { response: response.map_err(rejected)?, closed })
}

/// Handles a message of an exchange that a SaslHandshake of version 0 has started.
pub(super) async fn authenticate_unframed(sasl: &mut Sasl, message: &[u8]) -> Result<LoginResponse, Closed> {
    let Reply { message, .. } = sasl.step(message).await.map_err(|error| login_failed(&error))?;
    let prefix = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
    let response = Some(EncodedResponse { chunks: vec![prefix.to_vec().into(), message.into()], permit: None });
    Ok(LoginResponse { response, closed: None })
}

/// The audit log has the failure, so it is not logged again as bad input.
fn login_failed(error: &Refused) -> Closed {
    Closed::ordinary(format!("login failed: {}", error.message))
}
