//! Messages with which a client logs in. They come before `Hello`, which a listener that requires a login rejects
//! otherwise.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A SASL message or a token. `Debug` hides it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretText(pub String);

impl From<Vec<u8>> for SecretText {
    /// Converts a SASL message; those of all supported mechanisms are UTF-8.
    fn from(message: Vec<u8>) -> Self {
        Self(String::from_utf8_lossy(&message).into_owned())
    }
}

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

/// Starts or continues a SASL exchange.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogIn {
    /// Name of the mechanism; it is read only from the first message of an exchange.
    #[serde(rename = "m", default)]
    pub mechanism: String,
    /// The client's SASL message.
    #[serde(rename = "d", default)]
    pub data: SecretText,
    /// Self-reported name of the client, for the audit log.
    #[serde(rename = "n", default)]
    pub client_name: String,
}

/// Response to [`LogIn`] if the exchange continues.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LoginChallenge {
    /// The node's SASL message.
    #[serde(rename = "d", default)]
    pub data: SecretText,
}

/// Response to the last [`LogIn`] of an exchange, and to [`RefreshToken`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LoggedIn {
    /// The node's last SASL message; empty except for SCRAM.
    #[serde(rename = "d", default)]
    pub data: SecretText,
    /// Time after which the node closes the connection unless its token is replaced, in milliseconds.
    #[serde(rename = "t", default)]
    pub lifetime_ms: Option<u64>,
}

/// Replaces the token of a connection by another one of the same user.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RefreshToken {
    /// The new token or JWT.
    #[serde(rename = "t", default)]
    pub token: SecretText,
}
