//! What the cluster stores to verify passwords and tokens. It never has the passwords and tokens themselves.

use super::{InvalidSecurity, UserName, check_text};
use serde::{Deserialize, Serialize};
use std::{fmt, ops::RangeInclusive, str::FromStr};

/// Accepted iteration counts of a SCRAM credential: the same as Kafka's.
pub const SCRAM_ITERATIONS: RangeInclusive<u32> = 4_096..=16_384;
/// Longest salt, in bytes. Kafka's tools generate about 26.
const SALT_BYTES_MAX: usize = 128;
/// Length of a token's SHA-256 hash, in bytes.
const TOKEN_HASH_BYTES: usize = 32;

/// A salt, key or hash. `Debug` hides it; `==` does not run in constant time, so it is not for checking a login.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Verifier(pub Vec<u8>);

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

coded_enum! {
    /// Hash function of a SCRAM credential.
    ScramMechanism, "SCRAM mechanism" {
        /// SHA-256.
        Sha256 = 1, "SCRAM-SHA-256";
        /// SHA-512.
        Sha512 = 2, "SCRAM-SHA-512";
    }
}

/// What a server needs to verify a password with SCRAM (RFC 5802).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScramCredential {
    /// The hash function.
    #[serde(rename = "m")]
    pub mechanism: ScramMechanism,
    /// Iterations of the key derivation, within [`SCRAM_ITERATIONS`].
    #[serde(rename = "i")]
    pub iterations: u32,
    /// Salt of the key derivation.
    #[serde(rename = "s")]
    pub salt: Verifier,
    /// The RFC's `StoredKey`.
    #[serde(rename = "k")]
    pub stored_key: Verifier,
    /// The RFC's `ServerKey`.
    #[serde(rename = "v")]
    pub server_key: Verifier,
}

impl ScramCredential {
    pub(super) fn validate(&self) -> Result<(), InvalidSecurity> {
        let key_bytes = match self.mechanism {
            ScramMechanism::Sha256 => 32,
            ScramMechanism::Sha512 => 64,
        };
        let reason = if !SCRAM_ITERATIONS.contains(&self.iterations) {
            let (min, max) = SCRAM_ITERATIONS.into_inner();
            format!("invalid number of SCRAM iterations {}; use {min} to {max}", self.iterations)
        } else if !(1..=SALT_BYTES_MAX).contains(&self.salt.0.len()) {
            format!("a SCRAM salt must have 1 to {SALT_BYTES_MAX} bytes")
        } else if self.stored_key.0.len() != key_bytes || self.server_key.0.len() != key_bytes {
            format!("the keys of {} must have {key_bytes} bytes", self.mechanism)
        } else {
            return Ok(());
        };
        Err(InvalidSecurity::new(reason))
    }
}

/// Public id of a token, written as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TokenId(pub u64);

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for TokenId {
    type Err = InvalidSecurity;

    /// The error does not repeat the text, which may be a whole token.
    fn from_str(text: &str) -> Result<Self, InvalidSecurity> {
        let is_well_formed = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = u64::from_str_radix(text, 16).ok().filter(|_| is_well_formed);
        id.map(Self).ok_or_else(|| InvalidSecurity::new("invalid token id: expected 16 hexadecimal digits"))
    }
}

/// A revocable token, which logs its bearer in as a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token's id, chosen at random by its creator.
    #[serde(rename = "i")]
    pub id: TokenId,
    /// The user whose rights the bearer has.
    #[serde(rename = "u")]
    pub user: UserName,
    /// SHA-256 hash of the token's secret.
    #[serde(rename = "h")]
    pub hash: Verifier,
    /// Time at which the token expires, in milliseconds since 1970.
    #[serde(rename = "e", default)]
    pub expires_at_ms: Option<u64>,
    /// A note on the token's purpose.
    #[serde(rename = "d", default)]
    pub description: String,
}

impl Token {
    pub(super) fn validate(&self) -> Result<(), InvalidSecurity> {
        if self.hash.0.len() != TOKEN_HASH_BYTES {
            return Err(InvalidSecurity::new(format!("the hash of a token must have {TOKEN_HASH_BYTES} bytes")));
        }
        check_text("description", &self.description)
    }
}
