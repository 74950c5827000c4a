//! Access keys, with which RocketMQ's clients sign their requests. Verifying a signature takes the secret itself, so
//! unlike for passwords and tokens, the cluster stores it.

use super::{InvalidSecurity, UserName, Verifier, check_text};
use serde::{Deserialize, Serialize};
use std::{fmt, ops::RangeInclusive, str::FromStr, sync::Arc};

/// Accepted lengths of an id, in bytes.
const ID_BYTES: RangeInclusive<usize> = 1..=128;
/// Accepted lengths of a secret, in bytes. Shorter ones are too easy to guess.
const SECRET_BYTES: RangeInclusive<usize> = 8..=256;

/// The public part of an access key, which RocketMQ calls `accessKey`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AccessKeyId(Arc<str>);

impl AccessKeyId {
    /// Returns the id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for AccessKeyId {
    type Err = InvalidSecurity;

    /// The error does not repeat the text, which may be a secret.
    fn from_str(text: &str) -> Result<Self, InvalidSecurity> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
        if ID_BYTES.contains(&text.len()) && text.bytes().all(is_allowed) {
            return Ok(Self(text.into()));
        }
        let (min, max) = ID_BYTES.into_inner();
        Err(InvalidSecurity::new(format!(
            "invalid access key id; use {min} to {max} letters, digits, '.', '_', '-' and '@'"
        )))
    }
}

impl TryFrom<String> for AccessKeyId {
    type Error = InvalidSecurity;

    fn try_from(text: String) -> Result<Self, InvalidSecurity> {
        text.parse()
    }
}

impl From<AccessKeyId> for String {
    fn from(id: AccessKeyId) -> Self {
        id.as_str().to_owned()
    }
}

impl fmt::Display for AccessKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// An access key, whose signatures log a client in as a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// The key's id, which is unique in the cluster.
    #[serde(rename = "i")]
    pub id: AccessKeyId,
    /// The user whose rights the key's holder has.
    #[serde(rename = "u")]
    pub user: UserName,
    /// The key of the signatures, which RocketMQ calls `secretKey`.
    #[serde(rename = "s")]
    pub secret: Verifier,
    /// A note on the key's purpose.
    #[serde(rename = "d", default)]
    pub description: String,
}

impl AccessKey {
    pub(super) fn validate(&self) -> Result<(), InvalidSecurity> {
        if !SECRET_BYTES.contains(&self.secret.0.len()) {
            let (min, max) = SECRET_BYTES.into_inner();
            return Err(InvalidSecurity::new(format!("the secret of an access key must have {min} to {max} bytes")));
        }
        check_text("description", &self.description)
    }
}
