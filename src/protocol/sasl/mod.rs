//! The SASL mechanisms as pure functions of bytes, for clients and nodes: SCRAM (RFC 5802, RFC 7677), PLAIN (RFC 4616)
//! and OAUTHBEARER (RFC 7628), the format of Highwater's tokens, and the signatures of access keys.
//!
//! **Invariants**
//! - No error and no `Debug` output contains any part of a message.
//! - Secrets are compared in constant time.
//! - Names and passwords are UTF-8 without SASLprep, as in Kafka.
//!
//! Not here: users, rate limits and the audit log (`auth`).

pub mod messages;
pub mod scram;
pub mod signature;
pub mod token;

use crate::types::security::ScramMechanism;
use ring::rand::{SecureRandom as _, SystemRandom};
use subtle::ConstantTimeEq as _;

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// `SCRAM-SHA-256`.
    ScramSha256,
    /// `SCRAM-SHA-512`.
    ScramSha512,
    /// `PLAIN`: a user with a password or a token.
    Plain,
    /// `OAUTHBEARER`: a JWT or a token.
    OAuthBearer,
}

impl Mechanism {
    /// All mechanisms.
    pub const ALL: &[Self] = &[Self::ScramSha256, Self::ScramSha512, Self::Plain, Self::OAuthBearer];

    /// Returns the mechanism's registered name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ScramSha256 => "SCRAM-SHA-256",
            Self::ScramSha512 => "SCRAM-SHA-512",
            Self::Plain => "PLAIN",
            Self::OAuthBearer => "OAUTHBEARER",
        }
    }

    /// Finds the mechanism with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|mechanism| mechanism.name() == name)
    }
}

impl From<ScramMechanism> for Mechanism {
    fn from(mechanism: ScramMechanism) -> Self {
        match mechanism {
            ScramMechanism::Sha256 => Self::ScramSha256,
            ScramMechanism::Sha512 => Self::ScramSha512,
        }
    }
}

/// The reason why a login failed. A node logs it, but does not tell the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Failure(pub &'static str);

impl Failure {
    /// A message does not follow the mechanism's grammar.
    pub const MALFORMED: Self = Self("malformed SASL message");
    /// The password or its proof does not match.
    pub const WRONG_PASSWORD: Self = Self("wrong password");
    /// The client asked to act as another user than the one it authenticates as.
    pub const OTHER_IDENTITY: Self = Self("the authorization id differs from the user");
}

/// Returns bytes from the operating system's secure generator.
///
/// # Panics
/// If the operating system has no such generator; TLS would not work either.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system should provide random numbers");
    bytes
}

/// Compares two secrets in a time that depends only on their lengths.
fn secrets_match(left: &[u8], right: &[u8]) -> bool {
    left.ct_eq(right).into()
}

fn as_text(message: &[u8]) -> Result<&str, Failure> {
    std::str::from_utf8(message).map_err(|_| Failure::MALFORMED)
}

/// Splits a GS2 header (RFC 5801) from a message. Returns the authorization id, if any, and the rest of the message.
fn split_gs2_header(message: &str) -> Result<(Option<String>, &str), Failure> {
    let (binding, rest) = message.split_once(',').ok_or(Failure::MALFORMED)?;
    let (identity, rest) = rest.split_once(',').ok_or(Failure::MALFORMED)?;
    if !matches!(binding, "n" | "y") {
        return Err(Failure("channel binding is not supported"));
    }

    match identity {
        "" | "a=" => Ok((None, rest)),
        _ => Ok((Some(unescape_name(identity.strip_prefix("a=").ok_or(Failure::MALFORMED)?)?), rest)),
    }
}

fn escape_name(name: &str) -> String {
    name.replace('=', "=3D").replace(',', "=2C")
}

fn unescape_name(escaped: &str) -> Result<String, Failure> {
    let is_valid = escaped.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"));
    if escaped.is_empty() || !is_valid {
        return Err(Failure::MALFORMED);
    }
    Ok(escaped.replace("=2C", ",").replace("=3D", "="))
}

#[cfg(test)]
mod tests;
